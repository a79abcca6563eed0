//! The harness with real processes that it starts itself: both stores compared, and what needs a cluster of its own.
//!
//! `make test` installs etcd and builds `flotilla` first; who runs this alone does both before.

#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use serde_json::Value;

fn bench(options: &[&str], json: &Path) -> (Output, Value) {
    let mut harness = Command::new(env!("CARGO_BIN_EXE_flotilla-bench"));
    // With its default of a second etcd loses its leader, and some operations, when the machine stands still.
    harness.env("ETCD_ELECTION_TIMEOUT", "5000");
    let output = harness.args(options).arg("--json").arg(json).output().unwrap();
    let report = std::fs::read(json).map_or(Value::Null, |bytes| serde_json::from_slice(&bytes).unwrap());
    (output, report)
}

/// Processes whose command line names a directory.
fn processes_in(dir: &Path) -> usize {
    let named = |entry: std::io::Result<std::fs::DirEntry>| {
        let command = std::fs::read(entry.ok()?.path().join("cmdline")).ok()?;
        String::from_utf8_lossy(&command).contains(dir.to_str()?).then_some(())
    };
    std::fs::read_dir("/proc").unwrap().filter_map(named).count()
}

fn wait_until(what: &str, holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < Duration::from_secs(60), "a minute passed without: {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn both_stores_are_measured_compared_and_gone_in_the_end() {
    let dir = tempfile::tempdir().unwrap();
    let stores = dir.path().join("stores");
    std::fs::create_dir(&stores).unwrap();
    let quick = ["--rounds", "2", "--clients", "1,8", "--duration", "400ms", "--warm-up", "100ms"];
    let small = ["--keys", "2000", "--ranges", "3", "--stores", stores.to_str().unwrap()];
    let options = [&["versus", "etcd"][..], &quick, &small].concat();
    let (output, report) = bench(&options, &dir.path().join("report.json"));
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}\n{}", String::from_utf8_lossy(&output.stderr));

    let lines: Vec<&str> = text.lines().filter(|line| line.starts_with("ratio ")).collect();
    let cells = ["get", "stream-get", "put", "stream-put"]
        .iter()
        .flat_map(|cell| [1, 8].map(|n| format!("{cell} clients={n}")));
    let cells: Vec<String> = cells.collect();
    assert_eq!(lines.len(), cells.len(), "{text}");
    for (line, cell) in lines.iter().zip(cells) {
        assert!(line.starts_with(&format!("ratio workload={cell} throughput=")), "{line}");
        let figures = line.split(' ').skip(3).map(|pair| pair.split_once('=').unwrap().1.parse::<f64>().unwrap());
        assert!(figures.inspect(|figure| assert!(*figure > 0.0, "{line}")).count() == 4, "{line}");
    }
    assert_eq!(text.lines().last(), lines.last().copied());
    assert_eq!(text.lines().filter(|line| line.starts_with("raised workload=")).count(), 4, "{text}");

    let measurements = report["measurements"].as_array().unwrap();
    assert_eq!(
        measurements.len(),
        2 * 2 * (3 + 2 + 2 + 1),
        "two rounds, two numbers of clients, the sides of each operation"
    );
    let cell = |run: &Value| format!("{} {}", run["operation"].as_str().unwrap(), run["clients"]);
    let mut order: Vec<String> = measurements.iter().map(cell).collect();
    order.dedup();
    assert_eq!(order[..4], ["get 1", "stream-get 1", "get 8", "stream-get 8"], "streams come beside calls");
    assert!(report["sides"].as_array().unwrap().iter().all(|side| side["syncs"] == true), "{}", report["sides"]);
    assert_eq!(processes_in(&stores), 0);
    assert_eq!(std::fs::read_dir(&stores).unwrap().count(), 0);
}

#[test]
fn no_server_outlives_a_harness_that_is_ended() {
    for signal in ["KILL", "TERM"] {
        let dir = tempfile::tempdir().unwrap();
        let options = ["versus", "etcd", "--stores", dir.path().to_str().unwrap()];
        let mut harness = Command::new(env!("CARGO_BIN_EXE_flotilla-bench")).args(options).spawn().unwrap();
        // The harness itself names the directory too.
        wait_until("three nodes run", || processes_in(dir.path()) == 1 + 3);
        let killed = Command::new("kill").args(["-s", signal, &harness.id().to_string()]).status().unwrap();
        assert!(killed.success());
        harness.wait().unwrap();
        wait_until("they are gone", || processes_in(dir.path()) == 0);
        let left = std::fs::read_dir(dir.path()).unwrap().count();
        assert!(signal == "KILL" || left == 0, "who is asked to end cleans up");
    }
}

#[test]
fn a_program_that_ends_is_told_with_its_last_words() {
    let dir = tempfile::tempdir().unwrap();
    let options = ["versus", "etcd", "--etcd", "false", "--stores", dir.path().to_str().unwrap()];
    let (output, _) = bench(&options, &dir.path().join("report.json"));
    let errors = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{errors}");
    assert!(errors.contains(" of etcd ended with exit status: 1"), "{errors}");
}

/// What a workload told programs, a line each, after it had run with a cluster of its own.
fn lines_of(workload: &str, options: &[&str]) -> (Vec<String>, Value) {
    let dir = tempfile::tempdir().unwrap();
    let stores = dir.path().join("stores");
    std::fs::create_dir(&stores).unwrap();
    let options = [&[workload, "--stores", stores.to_str().unwrap()], options].concat();
    let (output, report) = bench(&options, &dir.path().join("report.json"));
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}\n{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(processes_in(&stores), 0);
    let start = format!("result workload={workload} ");
    (text.lines().filter_map(|line| line.strip_prefix(&start)).map(str::to_owned).collect(), report)
}

/// A figure of a line for programs.
fn figure(line: &str, name: &str) -> f64 {
    let found = line.split(' ').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    found.and_then(|figure| figure.parse().ok()).unwrap_or_else(|| panic!("no {name} in: {line}"))
}

#[test]
fn the_parts_of_an_operation_are_told_beside_what_they_cost_alone() {
    // Two clients of one key: each write waits for an entry that is not its own.
    let quick = ["--clients", "1,2", "--duration", "1s", "--warm-up", "100ms", "--keys", "1", "--ranges", "1"];
    let (lines, report) = lines_of("limits", &quick);
    assert_eq!(lines.len(), 2 * (2 + 6), "two numbers of clients, empty calls and operations: {lines:#?}");
    let put = lines.iter().find(|line| line.starts_with("operation=put ok=true clients=2 ")).unwrap();
    let steps: f64 = ["queue", "evaluate", "log_sync", "quorum", "rest"].iter().map(|step| figure(put, step)).sum();
    assert!((steps - figure(put, "mean")).abs() <= 5.0, "but for rounding the steps are the whole: {put}");
    let puts = report["series"].as_array().unwrap().iter().find(|series| series["name"] == "put").unwrap();
    let steps = puts["runs"][1]["write_steps"].as_array().unwrap();
    let counts: Vec<f64> = steps.iter().take(4).map(|step| step["count"].as_f64().unwrap()).collect();
    let same = |count: &f64| (count - counts[0]).abs() <= 6.0 + counts[0] / 4.0;
    assert!(counts.iter().all(same), "but for those that end while three nodes are asked, twice: {counts:?}");
    let alone = report["alone"].as_array().unwrap();
    assert_eq!(alone.len(), 2 * 3, "the disk, the log and the engine: {alone:?}");
    assert!(alone.iter().all(|part| part["writes"].as_u64() > Some(0)), "{alone:?}");
}

#[test]
fn transactions_are_priced_in_puts() {
    let (lines, _) = lines_of("price", &["--clients", "4", "--duration", "200ms", "--warm-up", "100ms"]);
    assert_eq!(lines.len(), 4, "of one key and of ten, by calls and on streams: {lines:#?}");
    assert!(lines.iter().all(|line| line.starts_with("ok=true ") && figure(line, "times") >= 0.0), "{lines:#?}");
}

#[test]
fn the_same_load_is_put_on_ten_times_as_many_ranges() {
    let quick = ["--ranges-max", "10", "--rounds", "1", "--duration", "500ms", "--warm-up", "100ms", "--keys", "2000"];
    let (lines, _) = lines_of("scaling", &[&quick[..], &["--clients", "8", "--in-flight", "64"]].concat());
    let ranges: Vec<f64> = lines.iter().map(|line| figure(line, "ranges")).collect();
    assert_eq!(ranges, [1.0, 10.0, 1.0, 10.0], "by calls and on streams: {lines:#?}");
    // Over ten ranges few puts stand beside entries that the cluster makes for itself.
    let least = |line: &str| if line.contains("ranges=1 ") { 1.0 } else { 0.0 };
    assert!(lines.iter().all(|line| figure(line, "writes_per_entry") >= least(line)), "{lines:#?}");
}

#[test]
fn ranges_at_rest_are_watched_in_all_their_states() {
    let (lines, _) = lines_of("idle", &["--ranges", "10,20", "--duration", "1s", "--settle", "0s"]);
    let states = ["asleep", "awake", "a-node-dies", "a-node-is-dead"];
    let expected = ["10", "20"].iter().flat_map(|ranges| states.map(|state| format!("ranges={ranges} state={state} ")));
    assert!(lines.iter().zip(expected).filter(|(line, start)| line.starts_with(start)).count() == 8, "{lines:#?}");
}

#[test]
fn a_range_is_written_again_after_each_fault() {
    let (lines, _) = lines_of("failover", &["--runs", "1", "--ranges", "3", "--settings", "short"]);
    let gaps: Vec<f64> = lines.iter().map(|line| figure(line, "worst_ms")).collect();
    assert_eq!(gaps.len(), 4, "{lines:#?}");
    assert!(lines.iter().all(|line| figure(line, "ranges") == 1.0), "one of three ranges was led there: {lines:#?}");
    assert!(gaps[..3].iter().all(|gap| *gap >= 500.0), "a lease runs out before another node leads: {lines:#?}");
}

#[test]
fn clients_far_from_a_leader_wait_for_the_way() {
    let (lines, _) = lines_of("geo", &["--duration", "1s", "--warm-up", "200ms"]);
    assert_eq!(lines.len(), 3 * 3 * 2, "clients and leaders in three regions, puts and gets: {lines:#?}");
    assert!(lines.iter().all(|line| figure(line, "p50_ms") >= figure(line, "distance_ms")), "{lines:#?}");
}
