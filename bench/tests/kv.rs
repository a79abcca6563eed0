//! Tests of the `kv` workload, the load modes, the reports and the command line, against a fake cluster.

use std::process::Command;

use flotilla_client::Reason;

use crate::fake::{Cluster, Fault};
use crate::harness::{bench, metrics};

#[tokio::test(flavor = "multi_thread")]
async fn kv_loads_measures_and_reports() {
    let cluster = Cluster::start(2).await;
    let http = metrics((1..).map(Some)).await;
    let options = ["--load", "--keys", "1000", "--clients", "1,8", "--read-share", "0.5", "--http", &http];
    let (output, report) = bench(&cluster, "kv", &options).await;
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}\n{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(cluster.world().rows.len(), 1000);
    let runs = report["runs"].as_array().unwrap();
    assert_eq!(runs.len(), 2);
    assert_eq!(runs[1]["clients"], 8);
    assert!(runs[1]["kinds"][0]["operations"].as_u64() > Some(0));
    assert_eq!(runs[0]["write_steps"][0]["mean_us"], 1000.0);
    assert!(runs[0]["server_cpu_us_per_operation"].as_f64() > Some(0.0));
    let fsyncs = runs[0]["fsyncs_per_second"].as_f64().unwrap() * runs[0]["seconds"].as_f64().unwrap();
    assert_eq!(fsyncs.round(), 100.0);
    assert!(text.contains("p99.9"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn run_survives_loss_of_a_metrics_endpoint() {
    let cluster = Cluster::start(1).await;
    let http = metrics([Some(1)]).await;
    let (output, report) = bench(&cluster, "kv", &["--load", "--clients", "2", "--http", &http]).await;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let run = &report["runs"][0];
    assert!(run["operations_per_second"].as_f64() > Some(0.0) && run["fsyncs_per_second"].is_null(), "{run}");
}

#[tokio::test(flavor = "multi_thread")]
async fn server_metrics_are_unknown_after_a_counter_reset() {
    let cluster = Cluster::start(1).await;
    let [again, other] = [metrics([Some(9), Some(2)]).await, metrics([Some(10), Some(20)]).await];
    let (_, report) = bench(&cluster, "kv", &["--clients", "2", "--http", &format!("{again},{other}")]).await;
    let run = &report["runs"][0];
    assert!(run["operations_per_second"].as_f64() > Some(0.0), "{run}");
    assert!(run["server_cpu_us_per_operation"].is_null() && run["fsyncs_per_second"].is_null(), "{run}");
    assert_eq!(run["write_steps"], serde_json::json!([]));
}

#[test]
fn invalid_options_are_rejected_before_the_run() {
    for (line, expected) in [
        (["kv", "--json", "/nowhere/report.json"], "directory '/nowhere' does not exist"),
        (["idle", "--ranges", "1000,1500"], "1500 is not a positive multiple of 1000"),
    ] {
        let output = Command::new(env!("CARGO_BIN_EXE_flotilla-bench")).args(line).output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(2) && stderr.contains(expected), "{stderr}");
    }
}

#[test]
fn completion_scripts_cover_subcommands_and_options() {
    for shell in ["bash", "zsh", "fish"] {
        let output = Command::new(env!("CARGO_BIN_EXE_flotilla-bench")).args(["completion", shell]).output().unwrap();
        assert!(output.status.success(), "{shell}: {}", String::from_utf8_lossy(&output.stderr));
        let script = String::from_utf8(output.stdout).unwrap();
        for word in ["flotilla-bench", "txn-cost", "breakdown", "html", "read-share"] {
            assert!(script.contains(word), "the {shell} script does not mention {word}");
        }
    }
}

#[test]
fn bash_completes_the_options_of_a_subcommand() {
    let script = r#"source <("$0" completion bash); COMP_WORDS=(flotilla-bench kv --read-sh); COMP_CWORD=2
        _flotilla__bench flotilla-bench --read-sh kv; echo "${COMPREPLY[@]}""#;
    let output = Command::new("bash").args(["-c", script, env!("CARGO_BIN_EXE_flotilla-bench")]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), "--read-share", "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_operations_are_counted_by_reason_and_fail_the_run() {
    let cluster = Cluster::start(1).await;
    cluster.inject(std::iter::repeat_n(Fault::Reject(Reason::DiskFull), 1_000_000));
    let (output, report) = bench(&cluster, "kv", &["--read-share", "0", "--clients", "2"]).await;
    assert_eq!(output.status.code(), Some(1));
    assert!(report["runs"][0]["errors"]["DISK_FULL"].as_u64() > Some(0), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn per_client_connections_are_spread_over_nodes() {
    let cluster = Cluster::start(3).await;
    let options = ["--connection-per-client", "--clients", "6", "--read-share", "0"];
    let (output, report) = bench(&cluster, "kv", &options).await;
    assert!(output.status.success(), "{report}");
    let world = cluster.world();
    let puts = |node| world.requests.iter().filter(|(to, method, _)| (*to, *method) == (node, "put")).count();
    assert!((0..3).all(|node| puts(node) > 0), "{:?}", [puts(0), puts(1), puts(2)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn open_loop_counts_rejections_and_includes_queueing_delay() {
    let cluster = Cluster::start(1).await;
    cluster.inject(std::iter::repeat_n(Fault::Reject(Reason::Overloaded), 1_000_000));
    let (output, report) = bench(&cluster, "kv", &["--rate", "100", "--no-wait"]).await;
    assert!(output.status.success(), "a rejection is not an error: {report}");
    let run = &report["runs"][0];
    assert!(run["rejected"].as_u64() > Some(0) && run["errors"] == serde_json::json!({}), "{run}");

    // One client cannot sustain this rate, so operations start long after they are due, and some never start.
    let cluster = Cluster::start(1).await;
    let options = ["--rate", "100000", "--clients", "1", "--timeout", "200ms", "--duration", "2s"];
    let (_, report) = bench(&cluster, "kv", &options).await;
    let run = &report["runs"][0];
    assert!(run["kinds"][0]["p50_us"].as_u64() > Some(100_000), "{run}");
    assert!(run["unsent"].as_u64() > Some(1_000), "{run}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rejections_fail_a_closed_loop_unless_no_wait_is_set() {
    // Without `--no-wait`, the SDK retries until the timeout.
    for (options, code) in [(&["--timeout", "200ms", "--duration", "2s"][..], 1), (&["--no-wait"], 0)] {
        let cluster = Cluster::start(1).await;
        cluster.inject(std::iter::repeat_n(Fault::Reject(Reason::Overloaded), 1_000_000));
        let (output, report) = bench(&cluster, "kv", &[&["--clients", "2"], options].concat()).await;
        let run = &report["runs"][0];
        assert_eq!(output.status.code(), Some(code), "{run}");
        let rejected = if code == 0 { &run["rejected"] } else { &run["errors"]["REJECTED"] };
        assert!(rejected.as_u64() > Some(0), "{run}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn knee_multiples_overload_the_target() {
    let cluster = Cluster::start(1).await;
    // A factor of 100 overloads the target even if the machine was slow while the knee was measured.
    let options =
        ["--clients", "1", "--ramp", "--rate", "1000", "--knee-multiples", "100", "--no-wait", "--timeout", "200ms"];
    let (output, report) = bench(&cluster, "kv", &options).await;
    let text = String::from_utf8(output.stdout).unwrap();
    let knee = text.lines().find_map(|line| line.strip_prefix("knee workload=kv clients=1 rate="));
    let knee: u64 = knee.unwrap_or_else(|| panic!("{text}")).parse().unwrap();
    let last = report["runs"].as_array().unwrap().last().unwrap();
    assert_eq!(last["rate"], knee * 100, "{text}");
    assert!(last["unsent"].as_u64() > Some(0), "{last}");
    assert!(text.contains("offered/knee"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn compare_warns_about_different_options() {
    let cluster = Cluster::start(1).await;
    let (_, streams) = bench(&cluster, "kv", &["--clients", "1"]).await;
    let (_, calls) = bench(&cluster, "kv", &["--clients", "1", "--unary"]).await;
    let dir = tempfile::tempdir().unwrap();
    let stderr = |before: &serde_json::Value, after: &serde_json::Value| {
        let files = [("before.json", before), ("after.json", after)].map(|(name, report)| {
            let path = dir.path().join(name);
            std::fs::write(&path, report.to_string()).unwrap();
            path
        });
        let compare = Command::new(env!("CARGO_BIN_EXE_flotilla-bench")).arg("compare").args(files).output().unwrap();
        String::from_utf8(compare.stderr).unwrap()
    };
    let mut again = [streams.clone(), streams.clone()];
    (again[0]["figure"], again[1]["figure"]) = (1.into(), 2.into());
    let warning = stderr(&again[0], &again[1]);
    assert!(!warning.contains("different options"), "{warning}");
    let warning = stderr(&streams, &calls);
    assert!(warning.contains("different options: unary changed from false to true"), "{warning}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_are_compared_and_rendered_as_html() {
    let cluster = Cluster::start(1).await;
    let (_, mut report) = bench(&cluster, "kv", &["--clients", "1,2", "--duration", "2s"]).await;
    report["workload"] = "a<b".into();
    let dir = tempfile::tempdir().unwrap();
    let (json, html) = (dir.path().join("report.json"), dir.path().join("report.html"));
    std::fs::write(&json, report.to_string()).unwrap();
    let run = async |command: &str, other: &std::path::Path| {
        let program = env!("CARGO_BIN_EXE_flotilla-bench");
        let output = tokio::process::Command::new(program).arg(command).arg(&json).arg(other).output().await.unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    let lines = run("compare", &json).await;
    assert_eq!(lines.lines().count(), 4, "expected gets and puts for 1 and 2 clients: {lines}");
    assert!(lines.lines().all(|line| line.ends_with("throughput=1.00 p50=1.00 p99=1.00 cpu=-")), "{lines}");
    run("html", &html).await;
    let page = std::fs::read_to_string(&html).unwrap();
    assert_eq!(page.matches("<svg").count(), 4);
    assert!(page.contains("a&lt;b get p50") && !page.contains("a<b"), "labels must be HTML-escaped");
}
