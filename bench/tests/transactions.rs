//! Tests that the transactional workloads report their results and detect injected faults, against a fake cluster.

use flotilla_client::Reason;

use crate::fake::{Cluster, Fault};
use crate::harness::{bench, metrics, result};

fn number(value: &serde_json::Value) -> f64 {
    value.as_f64().unwrap_or_else(|| panic!("{value} is not a number"))
}

/// Returns the number of successful operations of `kind` in the first run.
fn operations(report: &serde_json::Value, kind: &str) -> f64 {
    let kinds = report["runs"][0]["kinds"].as_array().unwrap();
    kinds.iter().find(|found| found["kind"] == kind).map_or(0.0, |found| number(&found["operations"]))
}

#[tokio::test(flavor = "multi_thread")]
async fn bank_total_is_preserved_despite_ambiguous_commits() {
    for lock in [&[][..], &["--lock"], &["--lock", "--random-order"]] {
        let cluster = Cluster::start(2).await;
        let lost = [("commit", Fault::LoseResponse), ("commit", Fault::LoseRequest)];
        cluster.inject_at(lost.into_iter().cycle().take(10));
        let options = [&["--clients", "4", "--accounts", "20"], lock].concat();
        let (output, report) = bench(&cluster, "bank", &options).await;
        let line = result(&output);
        assert!(output.status.success(), "{line}");
        assert!(line.contains("ok=true") && line.contains("final_total=20000"), "{line}");
        let run = &report["runs"][0];
        assert!(number(&run["checks"]) > 0.0 && run["checks_wrong"] == 0, "{run}");
        assert!(operations(&report, "transfer") > 0.0, "{run}");
        assert_eq!(cluster.world().rows.len(), 20);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bank_detects_lost_writes() {
    let cluster = Cluster::start(1).await;
    cluster.inject_at(std::iter::repeat_n(("commit", Fault::LoseWrite), 50));
    let (output, report) = bench(&cluster, "bank", &["--clients", "4"]).await;
    let line = result(&output);
    assert_eq!(output.status.code(), Some(1), "{line}");
    assert!(line.contains("ok=false"), "{line}");
    let run = &report["runs"][0];
    assert!(number(&run["checks_wrong"]) > 0.0, "{run}");
}

#[tokio::test(flavor = "multi_thread")]
async fn bank_fails_if_no_transfer_succeeds() {
    let cluster = Cluster::start(1).await;
    cluster.inject_at(std::iter::repeat_n(("txn write_many", Fault::Reject(Reason::Invalid)), 100_000));
    let (output, report) = bench(&cluster, "bank", &["--clients", "4"]).await;
    let run = &report["runs"][0];
    assert!(run["checks_wrong"] == 0 && operations(&report, "transfer") == 0.0, "{run}");
    assert_eq!(output.status.code(), Some(1), "{}", result(&output));
}

#[tokio::test(flavor = "multi_thread")]
async fn counter_accounts_for_acknowledged_and_ambiguous_increments() {
    for interactive in [&[][..], &["--interactive"]] {
        let cluster = Cluster::start(2).await;
        let options = [&["--clients", "4"], interactive].concat();
        let (output, report) = bench(&cluster, "counter", &options).await;
        let run = &report["runs"][0];
        assert!(output.status.success(), "{run}");
        assert_eq!(run["grown"], run["acknowledged"]);
        assert!(run["slowest_client_share"].is_number(), "{run}");
    }
    // With a single client there are no conflicts, so every commit whose response is lost has taken effect.
    let cluster = Cluster::start(2).await;
    cluster.world().outcomes_forgotten = true;
    cluster.inject_at(std::iter::repeat_n(("commit", Fault::LoseResponse), 3));
    let options = ["--clients", "1", "--interactive", "--duration", "2s"];
    let (output, report) = bench(&cluster, "counter", &options).await;
    let run = &report["runs"][0];
    assert!(output.status.success(), "{run}");
    assert_eq!(run["unknown"], 3);
    assert_eq!(number(&run["grown"]), number(&run["acknowledged"]) + 3.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn counter_detects_lost_increment() {
    let cluster = Cluster::start(1).await;
    cluster.inject_at([("commit", Fault::LoseWrite)]);
    let (output, report) = bench(&cluster, "counter", &["--clients", "2", "--interactive"]).await;
    let run = &report["runs"][0];
    assert_eq!(output.status.code(), Some(1), "{run}");
    assert_eq!(number(&run["grown"]) + 1.0, number(&run["acknowledged"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn ycsb_workloads_run_their_defined_operations() {
    let mixes: [(&str, &[&str]); 6] = [
        ("a", &["get", "put"]),
        ("b", &["get", "put"]),
        ("C", &["get"]),
        ("d", &["get", "insert"]),
        ("e", &["scan", "insert"]),
        ("f", &["get", "modify"]),
    ];
    let cluster = Cluster::start(2).await;
    for (mix, kinds) in mixes {
        // Run long enough to see the operations that make up only 5% of a mix.
        let options =
            ["--workload", mix, "--records", "500", "--value-size", "64", "--clients", "4", "--duration", "1s"];
        let (output, report) = bench(&cluster, "ycsb", &options).await;
        let line = result(&output);
        assert!(output.status.success(), "{line}");
        let run = &report["runs"][0];
        assert_eq!(run["kinds"].as_array().unwrap().len(), kinds.len(), "{run}");
        assert!(kinds.iter().all(|kind| operations(&report, kind) > 0.0), "{run}");
        let inserted = number(&run["final_records"]) - 500.0;
        assert_eq!(inserted > 0.0, kinds.contains(&"insert"), "{run}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_records_fail_the_run() {
    let cluster = Cluster::start(1).await;
    let (output, report) = bench(&cluster, "ycsb", &["--workload", "c", "--skip-load", "--clients", "2"]).await;
    assert_eq!(output.status.code(), Some(1), "{report}");
    assert!(report["runs"][0]["errors"]["MISSING"].as_u64() > Some(0), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn txn_alternates_puts_and_transactions_over_split_ranges() {
    let cluster = Cluster::start(1).await;
    let options = ["--split", "--ranges", "3", "--keys", "4", "--clients", "2", "--rounds", "2"];
    let (output, report) = bench(&cluster, "txn", &options).await;
    let line = result(&output);
    assert!(output.status.success(), "{line}");
    assert_eq!(cluster.world().count("split"), 3);
    let run = &report["runs"][0];
    assert!(operations(&report, "put") > 0.0 && operations(&report, "transact") > 0.0, "{run}");
    assert!(number(&run["p50_ratio"]) > 0.0 && number(&run["puts_per_second_alone"]) > 0.0, "{run}");
    let world = cluster.world();
    assert!((0..3).all(|range| world.rows.keys().any(|key| key.starts_with(format!("txn/000{range}/").as_bytes()))));
}

#[tokio::test(flavor = "multi_thread")]
async fn cpu_per_mode_is_unknown_if_one_scrape_fails() {
    let cluster = Cluster::start(1).await;
    let http = metrics([Some(1), None, Some(3), Some(4), Some(5)]).await;
    let (_, report) = bench(&cluster, "txn", &["--clients", "2", "--rounds", "2", "--http", &http]).await;
    let run = &report["runs"][0];
    assert!(number(&run["server_cpu_us_per_operation"]) > 0.0, "the CPU time of the whole run is still known: {run}");
    assert!(run["server_cpu_us_per_put"].is_null() && run["server_cpu_us_per_transaction"].is_null(), "{run}");
}
