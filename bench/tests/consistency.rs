//! Tests that the `consistency` workload detects injected anomalies and reports no false positives.

use crate::fake::{Cluster, Fault};
use crate::harness::{bench, result};

#[tokio::test(flavor = "multi_thread")]
async fn correct_cluster_shows_no_anomaly() {
    let cluster = Cluster::start(2).await;
    let lost = [("commit", Fault::LoseResponse), ("commit", Fault::LoseRequest)];
    cluster.inject_at(lost.into_iter().cycle().take(10));
    let (output, report) = bench(&cluster, "consistency", &["--clients", "8"]).await;
    let line = result(&output);
    assert!(output.status.success(), "{line}\n{}", String::from_utf8_lossy(&output.stderr));
    let run = &report["runs"][0];
    assert!(run["committed"].as_u64() > Some(0), "{run}");
    assert_eq!((&run["anomalies"], &run["unknown"], &run["undecided"]), (&0.into(), &0.into(), &0.into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_write_is_reported_and_its_history_saved() {
    let cluster = Cluster::start(1).await;
    // Lose many writes: some of these transactions are read-only, or their writes are overwritten before any read.
    cluster.inject_at(std::iter::repeat_n(("commit", Fault::LoseWrite), 20));
    let options = ["--clients", "4", "--isolation", "snapshot,strict", "--duration", "2s"];
    let (output, report) = bench(&cluster, "consistency", &options).await;
    let line = result(&output);
    assert_eq!(output.status.code(), Some(1), "{line}");
    assert!(line.contains("ok=false") && !line.contains("anomalies=0"), "{line}");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(stderr.contains("ANOMALY") && stderr.contains("\n  T"), "{stderr}");
    let path = report["runs"][0]["histories"][0].as_str().unwrap();
    let history: serde_json::Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    std::fs::remove_file(path).unwrap();
    let shown = history["anomalies"][0]["transactions"][0].as_u64().unwrap();
    assert!(history["transactions"][usize::try_from(shown).unwrap()]["ops"].is_array());
}
