//! Tests of the scenarios, which start real Flotilla and etcd processes.
//!
//! They need `etcd` on the PATH and the `flotilla` binary next to `flotilla-bench`. `make test` provides both.
//! It runs only the comparison with etcd, which covers the code that all scenarios share.

#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use serde_json::Value;

fn bench(options: &[&str], json: &Path) -> (Output, Value) {
    let mut benchmark = Command::new(env!("CARGO_BIN_EXE_flotilla-bench"));
    // With the default election timeout of one second, a stall of the machine makes etcd lose its leader and fail
    // operations.
    benchmark.env("ETCD_ELECTION_TIMEOUT", "5000");
    let output = benchmark.args(options).args(["--allow-unoptimised", "--json"]).arg(json).output().unwrap();
    let report = std::fs::read(json).map_or(Value::Null, |bytes| serde_json::from_slice(&bytes).unwrap());
    (output, report)
}

/// Counts the processes whose command line contains `dir`.
fn processes_in(dir: &Path) -> usize {
    let dir = dir.to_str().unwrap();
    let commands = procfs::process::all_processes().unwrap().filter_map(|process| process.ok()?.cmdline().ok());
    commands.filter(|command| command.iter().any(|argument| argument.contains(dir))).count()
}

fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < Duration::from_secs(60), "timed out waiting until {description}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn versus_compares_both_systems_and_cleans_up() {
    let dir = tempfile::tempdir().unwrap();
    let stores = dir.path().join("stores");
    std::fs::create_dir(&stores).unwrap();
    let quick = ["--rounds", "1", "--clients", "4", "--duration", "300ms", "--warm-up", "100ms"];
    let small = ["--keys", "2000", "--ranges", "3", "--stores", stores.to_str().unwrap()];
    let options = [&["versus", "etcd"][..], &quick, &small].concat();
    let (output, report) = bench(&options, &dir.path().join("report.json"));
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}\n{}", String::from_utf8_lossy(&output.stderr));

    let lines: Vec<&str> = text.lines().filter(|line| line.starts_with("ratio ")).collect();
    let cells = ["get", "stream-get", "scan", "put", "stream-put", "zipf", "stream-zipf", "hot-key", "stream-hot-key"];
    assert_eq!(lines.len(), cells.len(), "{text}");
    for (line, cell) in lines.iter().zip(cells) {
        assert!(line.starts_with(&format!("ratio workload={cell} clients=4 throughput=")), "{line}");
        let fields = line.split(' ').skip(3).map(|pair| pair.split_once('=').unwrap().1.parse::<f64>().unwrap());
        assert!(fields.inspect(|field| assert!(*field > 0.0, "{line}")).count() == 4, "{line}");
    }
    assert_eq!(text.lines().last(), lines.last().copied());
    assert_eq!(text.lines().filter(|line| line.starts_with("raised workload=")).count(), 2, "{text}");

    assert_eq!(text.starts_with("warning: an unoptimised build of flotilla-bench"), cfg!(unoptimised), "{text}");
    assert_eq!(report["unoptimised"][0] == "flotilla-bench", cfg!(unoptimised));

    let measurements = report["measurements"].as_array().unwrap();
    assert_eq!(measurements.len(), 9 + 5 + 2, "every operation on Flotilla, the unary ones on etcd, and raised puts");
    for measurement in measurements {
        let kinds = measurement["run"]["kinds"].as_array().unwrap().iter().map(|kind| kind["kind"].as_str().unwrap());
        let expected: &[&str] = match measurement["operation"].as_str().unwrap().trim_start_matches("stream-") {
            "get" => &["get"],
            "scan" => &["scan"],
            "zipf" => &["get", "put"],
            _ => &["put"],
        };
        // On a stalled machine, a mix may have completed only one operation.
        assert!(kinds.clone().count() > 0 && kinds.clone().all(|kind| expected.contains(&kind)), "{measurement}");
    }
    assert!(report["sides"].as_array().unwrap().iter().all(|side| side["syncs"] == true), "{}", report["sides"]);
    assert_eq!(processes_in(&stores), 0);
    assert_eq!(std::fs::read_dir(&stores).unwrap().count(), 0);
}

#[test]
#[ignore = "slow; run by `make test-scenarios`"]
fn etcd_api_compares_every_workload() {
    let dir = tempfile::tempdir().unwrap();
    let quick = ["--rounds", "1", "--clients", "4", "--duration", "1s", "--warm-up", "100ms", "--keys", "1000"];
    let options = [&["versus", "etcd-api", "--stores", dir.path().to_str().unwrap()][..], &quick].concat();
    let (output, report) = bench(&options, &dir.path().join("report.json"));
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}\n{}", String::from_utf8_lossy(&output.stderr));
    let lines: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("ratio workload=")).collect();
    let cells: Vec<&str> = lines.iter().map(|line| line.split_once(" clients=4 ").unwrap().0).collect();
    let mixed = ["get-during-puts kind=get", "get-during-puts kind=put"];
    assert_eq!(cells, ["get kind=get", "put kind=put", mixed[0], mixed[1], "update kind=transact", "watch kind=event"]);
    assert_eq!(report["series"].as_array().unwrap().len(), 2 * 5, "two systems and five workloads");
}

#[test]
fn servers_exit_when_the_benchmark_is_killed() {
    for signal in ["KILL", "TERM"] {
        let dir = tempfile::tempdir().unwrap();
        let options = ["versus", "etcd", "--allow-unoptimised", "--stores", dir.path().to_str().unwrap()];
        let mut benchmark = Command::new(env!("CARGO_BIN_EXE_flotilla-bench")).args(options).spawn().unwrap();
        // The command line of `flotilla-bench` itself also contains the directory.
        wait_until("three nodes run", || processes_in(dir.path()) == 1 + 3);
        let killed = Command::new("kill").args(["-s", signal, &benchmark.id().to_string()]).status().unwrap();
        assert!(killed.success());
        benchmark.wait().unwrap();
        wait_until("all nodes have exited", || processes_in(dir.path()) == 0);
        let left = std::fs::read_dir(dir.path()).unwrap().count();
        assert!(signal == "KILL" || left == 0, "SIGTERM must remove the stores");
    }
}

#[test]
fn server_exit_is_reported_with_its_status() {
    let dir = tempfile::tempdir().unwrap();
    let options = ["versus", "etcd", "--etcd", "false", "--stores", dir.path().to_str().unwrap()];
    let (output, _) = bench(&options, &dir.path().join("report.json"));
    let errors = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{errors}");
    assert!(errors.contains(" of etcd exited unexpectedly (exit status: 1)"), "{errors}");
}

#[test]
fn scenarios_refuse_unoptimised_builds() {
    let dir = tempfile::tempdir().unwrap();
    // A child process writes the script. If this process did, a concurrent fork could inherit the open file, and
    // executing the script would fail with ETXTBSY.
    let write = r#"printf '#!/bin/sh\necho "flotilla 1.0.0 (unoptimised)"\n' > slow && chmod +x slow"#;
    assert!(Command::new("sh").args(["-c", write]).current_dir(dir.path()).status().unwrap().success());
    let programs = if cfg!(unoptimised) { "flotilla-bench and ./slow" } else { "./slow" };
    for scenario in ["failover", "contention", "versus etcd"] {
        let mut benchmark = Command::new(env!("CARGO_BIN_EXE_flotilla-bench"));
        benchmark.args(scenario.split(' ')).args(["--flotilla", "./slow", "--stores", "."]).current_dir(dir.path());
        let output = benchmark.output().unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{scenario}: {errors}");
        assert!(errors.contains(&format!("an unoptimised build of {programs} gives")), "{scenario}: {errors}");
        assert!(errors.contains("--allow-unoptimised"), "{scenario}: {errors}");
    }
}

/// Runs a scenario and checks that it succeeds and leaves no processes behind. Returns its `result` lines, without the
/// common prefix, and its JSON report.
fn run_scenario(workload: &str, options: &[&str]) -> (Vec<String>, Value) {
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

/// Returns the numeric value of the field `name` in a `result` line.
fn field(line: &str, name: &str) -> f64 {
    let found = line.split(' ').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    found.and_then(|field| field.parse().ok()).unwrap_or_else(|| panic!("no {name} in: {line}"))
}

#[test]
#[ignore = "slow; run by `make test-scenarios`"]
fn breakdown_reports_write_steps_and_components() {
    // With two clients on one key, each write has to wait for the other client's log entry.
    let quick = ["--clients", "1,2", "--duration", "1s", "--warm-up", "100ms", "--keys", "1", "--ranges", "1"];
    let (lines, report) = run_scenario("breakdown", &quick);
    assert_eq!(lines.len(), 2 * (2 + 8), "2 client counts, with 2 no-op and 8 real operations: {lines:#?}");
    let select = lines.iter().find(|line| line.starts_with("operation=select ok=true clients=1 ")).unwrap();
    assert!(field(select, "allocations") > 1.0 && field(select, "context_switches") > 1.0, "{select}");
    let put = lines.iter().find(|line| line.starts_with("operation=put ok=true clients=2 ")).unwrap();
    let steps: f64 = ["queue", "evaluate", "log_sync", "quorum", "rest"].iter().map(|step| field(put, step)).sum();
    assert!((steps - field(put, "mean")).abs() <= 5.0, "the steps must add up to the mean, apart from rounding: {put}");
    let puts = report["series"].as_array().unwrap().iter().find(|series| series["name"] == "put").unwrap();
    let steps = puts["runs"][1]["write_steps"].as_array().unwrap();
    let counts: Vec<f64> = steps.iter().take(4).map(|step| step["count"].as_f64().unwrap()).collect();
    let same = |count: &f64| (count - counts[0]).abs() <= 6.0 + counts[0] / 4.0;
    assert!(counts.iter().all(same), "step counts may differ only by writes that overlap a scrape: {counts:?}");
    let components = report["components"].as_array().unwrap();
    assert_eq!(components.len(), 2 * 3, "2 batch sizes for the disk, the log and the engine: {components:?}");
    assert!(components.iter().all(|part| part["writes"].as_u64() > Some(0)), "{components:?}");
}

#[test]
#[ignore = "slow; run by `make test-scenarios`"]
fn contention_compares_each_case_with_its_baseline() {
    let quick = ["--rounds", "1", "--duration", "100ms", "--warm-up", "0s"];
    let small = ["--keys", "200", "--ranges", "1", "--accounts", "200"];
    let (lines, _) = run_scenario("contention", &[&quick[..], &small].concat());
    assert_eq!(lines.len(), 9 + 3 + 2, "the cases of the counter, the bank, and gets and puts: {lines:#?}");
    let line = |case: &str| lines.iter().find(|line| line.starts_with(&format!("ok=true case={case} "))).unwrap();
    for (case, baseline) in
        [("counter-run-8", "counter-run-1"), ("bank-large", "bank"), ("point-during-export", "point")]
    {
        assert!(line(case).contains(&format!(" baseline={baseline} ")), "{lines:#?}");
        // The rates are rounded to integers, and the ratio to hundredths.
        let [rate, base] = [case, baseline].map(|case| field(line(case), "operations_per_second"));
        let possible = (rate - 0.5) / (base + 0.5) - 0.01..=(rate + 0.5) / (base - 0.5).max(0.0) + 0.01;
        assert!(possible.contains(&field(line(case), "ratio")), "{lines:#?}");
    }
}

#[test]
#[ignore = "slow; run by `make test-scenarios`"]
fn txn_cost_reports_cpu_relative_to_puts() {
    let (lines, _) = run_scenario("txn-cost", &["--clients", "4", "--duration", "200ms", "--warm-up", "100ms"]);
    assert_eq!(lines.len(), 4, "1 and 10 keys, over unary RPCs and streams: {lines:#?}");
    assert!(lines.iter().all(|line| line.starts_with("ok=true ") && field(line, "times") >= 0.0), "{lines:#?}");
}

#[test]
#[ignore = "slow; run by `make test-scenarios`"]
fn tls_cost_compares_a_secure_cluster_with_an_insecure_one() {
    let quick = ["--clients", "4", "--keys", "200", "--rounds", "1", "--duration", "1s", "--warm-up", "100ms"];
    let (lines, _) = run_scenario("tls-cost", &quick);
    assert_eq!(lines.len(), 2, "streams and unary RPCs: {lines:#?}");
    assert!(lines.iter().all(|line| line.starts_with("ok=true ") && field(line, "ratio") > 0.0), "{lines:#?}");
}

#[test]
#[ignore = "slow; run by `make test-scenarios`"]
fn scale_out_measures_each_size_at_a_fixed_capacity() {
    let quick = ["--nodes", "3,6", "--duration", "3s", "--warm-up", "500ms", "--service-time", "2ms"];
    let small = ["--keys-per-node", "500", "--kv-clients", "8", "--tpcc-clients", "1"];
    let (lines, report) = run_scenario("scale-out", &[&quick[..], &small].concat());
    assert_eq!(report["capacity"], "service-time");
    let nodes: Vec<f64> = lines.iter().map(|line| field(line, "nodes")).collect();
    assert_eq!(nodes, [3.0, 6.0, 3.0, 6.0], "both sizes, for kv and TPC-C: {lines:#?}");
    for line in &lines {
        // An operation is at least one request, which one node sends and one receives.
        assert!(field(line, "operations_per_second") <= 250.0 * field(line, "nodes"), "{line}");
        assert!(field(line, "messages_per_operation") > 0.0 && field(line, "server_cpu") > 0.0, "{line}");
    }
}

#[test]
#[ignore = "slow; run by `make test-scenarios`"]
fn idle_reports_every_state() {
    let (lines, _) = run_scenario("idle", &["--ranges", "10,20", "--duration", "1s", "--settle", "0s"]);
    let states = ["asleep", "awake", "a-node-dies", "a-node-is-dead"];
    let expected = ["10", "20"].iter().flat_map(|ranges| states.map(|state| format!("ranges={ranges} state={state} ")));
    assert!(lines.iter().zip(expected).filter(|(line, start)| line.starts_with(start)).count() == 8, "{lines:#?}");
}

#[test]
#[ignore = "slow; run by `make test-scenarios`"]
fn coordination_reports_every_part() {
    let quick = ["--rounds", "1", "--round-duration", "1s", "--duration", "2s", "--warm-up", "0s", "--settle", "0s"];
    let small = ["--rate", "50", "--ranges", "3", "--watchers", "50", "--idle-ranges", "20", "--workers", "2"];
    let (lines, report) = run_scenario("coordination", &[quick, small].concat());
    let figure = |part: &str, case: &str, name: &str| {
        let line = lines.iter().find(|line| line.starts_with(&format!("ok=true part={part} case={case} ")));
        field(line.unwrap_or_else(|| panic!("no case {case} of {part}: {lines:#?}")), name)
    };
    for case in ["flotilla-3", "etcd-3"] {
        let [send, ack] = ["from_send_p50_ms", "from_ack_p50_ms"].map(|name| figure("watch-latency", case, name));
        assert!(send > ack, "a put is sent before it is acknowledged: {lines:#?}");
    }
    assert_eq!(figure("watchers", "one-node", "watchers"), 50.0);
    assert!(figure("idle-watch", "watched", "asleep_at_end") > 0.0, "{lines:#?}");
    assert!(["batch-1", "batch-16"].iter().all(|case| figure("queue", case, "tasks") > 0.0), "{lines:#?}");
    let lock = &report["parts"][3]["cases"];
    let [flotilla, etcd, ratio] = [0, 1, 2].map(|case| lock[case]["handover_p50_ms"].as_f64().unwrap());
    assert!((ratio - etcd / flotilla).abs() < 1e-6, "a ratio above 1 must favour Flotilla: {lock}");
}

#[test]
#[ignore = "slow; run by `make test-scenarios`"]
fn failover_recovers_from_each_fault() {
    let (lines, _) = run_scenario("failover", &["--runs", "1", "--ranges", "3", "--round-trips-ms", "0"]);
    let find = |text: String| lines.iter().find(|line| line.contains(&text)).unwrap_or_else(|| panic!("{lines:#?}"));
    for fault in ["kill", "pause", "cut"] {
        for client in ["sdk", "forwarded", "sql", "locks"] {
            let line = find(format!("fault={fault} client={client} "));
            assert!(field(line, "worst_ms") >= 500.0, "support must expire before the client continues: {line}");
        }
    }
    for fault in ["stall", "cpu"] {
        assert_eq!(field(find(format!("fault={fault} elections=")), "elections"), 0.0);
    }
}

#[test]
#[ignore = "slow; run by `make test-scenarios`"]
fn versus_postgres_reports_each_load_generator_at_both_levels() {
    // The stores are in the default directory, to which PostgreSQL's user has access.
    let options = "versus postgres --workloads tpcb-one-client,sysbench-insert,tpcc,join --rounds 1 --clients 2 \
                   --duration 2s --warm-up 0s --scale 1 --sysbench-rows 1000 --warehouses 1 --join-rows 1000";
    let (dir, options) = (tempfile::tempdir().unwrap(), options.split(' ').collect::<Vec<_>>());
    let (output, report) = bench(&options, &dir.path().join("report.json"));
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}\n{}", String::from_utf8_lossy(&output.stderr));
    for level in ["read-committed", "serializable"] {
        let line = text.lines().find(|line| line.contains(&format!(" isolation={level} "))).expect(level);
        for workload in ["tpcb_one_client", "sysbench_insert", "tpcc"] {
            assert!(field(line, &format!("{workload}_ratio")) > 0.0, "{line}");
        }
    }
    for system in ["postgres", "flotilla"] {
        let measurements = report["rounds"][0][system]["transactions"].as_array().unwrap();
        assert_eq!(measurements.len(), 6);
        assert!(measurements.iter().all(|one| one["context_switches"].as_f64() > Some(0.0)), "{measurements:#?}");
    }
}

#[test]
#[ignore = "slow; run by `make test-scenarios`"]
fn versus_postgres_large_gets_equal_results_and_reports_multiples() {
    let options = "versus postgres-large --rows 2000 --tpch-scale 0.01 --executions 1 --point-clients 1";
    let (dir, options) = (tempfile::tempdir().unwrap(), options.split(' ').collect::<Vec<_>>());
    let (output, _) = bench(&options, &dir.path().join("report.json"));
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}\n{}", String::from_utf8_lossy(&output.stderr));
    let line = text.lines().last().unwrap();
    assert_eq!(field(line, "tpch_equal"), 22.0, "{line}");
    for name in ["copy_multiple", "update_multiple", "tpch_geomean", "tpch_worst"] {
        assert!(field(line, name) > 0.0, "{line}");
    }
}

#[test]
#[ignore = "slow; run by `make test-scenarios`"]
fn geo_latency_is_at_least_the_network_minimum() {
    let (lines, _) = run_scenario("geo", &["--duration", "1s", "--warm-up", "200ms"]);
    let plain = lines.iter().filter(|line| line.contains("operation=put ") || line.contains("operation=get ")).count();
    assert_eq!(plain, 3 * 3 * 2, "3 client regions, 3 leader regions, puts and gets: {lines:#?}");
    assert_eq!(lines.len() - plain, 2 * 9, "2 client regions, 9 batches and transactions: {lines:#?}");
    assert!(lines.iter().all(|line| field(line, "p50_ms") >= field(line, "distance_ms")), "{lines:#?}");
}

#[test]
#[ignore = "slow; run by `make test-scenarios`"]
fn adversity_loses_nothing_and_reports_the_gap_of_each_failover() {
    let page = tempfile::NamedTempFile::new().unwrap();
    let quick = ["--rate", "30", "--phase-duration", "6s", "--html", page.path().to_str().unwrap()];
    let small = ["--ranges", "6", "--keys", "600", "--sql-rows", "500"];
    let (lines, report) = run_scenario("adversity", &[quick, small].concat());
    assert!(field(&lines[0], "acknowledged") > 0.0 && field(&lines[0], "lost") == 0.0, "{lines:#?}");
    let (phases, page) = (report["phases"].as_array().unwrap(), std::fs::read_to_string(page).unwrap());
    assert_eq!((phases.len(), page.matches("<svg").count()), (8, 3));
    for name in ["disk-stall", "partition", "datacenter-loss"] {
        let phase = phases.iter().find(|phase| phase["phase"] == name).unwrap();
        assert!(phase["longest_gap_ms"].as_u64() >= Some(500), "a lease must expire before the failover: {phase}");
        assert!(page.contains(phase["observed"].as_str().unwrap()), "{phase}");
    }
}

#[test]
#[ignore = "slow; run by `make test-scenarios`"]
fn backup_is_measured_under_load_and_restored() {
    let quick = ["--keys", "2000", "--clients", "2", "--rounds", "1", "--duration", "500ms", "--warm-up", "100ms"];
    let (lines, report) = run_scenario("backup", &quick);
    assert_eq!(field(&lines[0], "rows"), 2000.0);
    assert!(["foreground_ratio", "restore_speedup"].iter().all(|name| field(&lines[0], name) > 0.0), "{lines:#?}");
    assert!(report["backup_bytes"].as_u64() > Some(0), "{}", report["backup_bytes"]);
}
