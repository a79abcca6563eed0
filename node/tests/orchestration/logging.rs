//! Tests what real processes log and export during a start, a graceful restart and an outage.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_client::{Client, Discovery, Options, TxnOptions};
use flotilla_node::observability::reference::{Metric, MetricType};
use flotilla_proto::v1::{self, kv_client::KvClient};
use rustix::process::Signal;
use serde_json::Value;

use crate::debug_zip::{assert_absent, unzip};
use crate::test_node::process::{json_lines, message};
use crate::test_node::{Process, eventually, flotilla};

/// Returns the sorted messages of all warnings and errors, each up to its first semicolon. Omits those about how the
/// test has built and started the binary.
fn warnings(log: &str) -> Vec<String> {
    let severe = json_lines(log).filter(|line| line["level"] == "WARN" || line["level"] == "ERROR");
    let mut messages: Vec<_> = severe.map(|line| message(&line).split(';').next().unwrap().to_owned()).collect();
    messages.retain(|message| !message.starts_with("running with --insecure") && !message.contains("unoptimised"));
    messages.sort();
    messages
}

/// Runs a client command against `node`, and returns whether it succeeded.
async fn succeeds(node: &Process, line: &str) -> bool {
    flotilla(node.client_address(), line).await.0 == 0
}

/// Checks that every sample has help text, and the type and the labels that the reference gives.
fn assert_matches_reference(page: &str) {
    for sample in page.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (name, rest) = sample.split_at(sample.find(['{', ' ']).unwrap());
        let metric = Metric::named(name).or_else(|| Metric::named(name.rsplit_once('_')?.0));
        let Metric { name, metric_type, labels, help } = metric.unwrap_or_else(|| panic!("undocumented: {sample}"));
        let header = format!("# HELP {name} {help}\n# TYPE {name} {}\n", metric_type.name());
        assert!(page.contains(&header), "the page lacks: {header}");
        // Label values are quoted, so every other part is a label name with its punctuation.
        let names = rest.split('"').step_by(2).filter_map(|part| part[1..].strip_suffix('='));
        let names = names.filter(|label| *metric_type != MetricType::Histogram || *label != "le");
        assert_eq!(names.collect::<BTreeSet<_>>(), labels.iter().copied().collect(), "{sample}");
    }
}

/// Checks `debug zip` through node 1 while the `absent` nodes do not respond and no range has a quorum.
async fn assert_diagnostics_without_quorum(one: &Process, absent: [&Process; 2]) {
    // A slow machine can miss the short timeout even for node 1. A replica knows its leader until an election timeout.
    let has_no_leader = |replicas: &String| replicas.contains(r#""leader":null"#);
    let files = eventually("the diagnostics of node 1", || async {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("debug.zip");
        assert!(!succeeds(one, &format!("debug zip {} --timeout 1s", path.display())).await);
        path.exists()
            .then(|| unzip(&path))
            .filter(|files| files.get("nodes/1/replicas.jsonl").is_some_and(has_no_leader))
    })
    .await;
    let absent = absent.map(|node| node.client_address().to_string());
    for failed in [absent[0].as_str(), absent[1].as_str(), "cluster/events.jsonl"] {
        assert!(files["summary.json"].contains(failed), "{failed} is not in {}", files["summary.json"]);
    }
    assert!(files["nodes/1/log.txt"].contains(r#"WARN  peers are unreachable: <redacted> peers="[s2]""#));
    assert!(files["nodes/1/metrics.txt"].contains("\nflotilla_peers_unreachable 2\n"));
    assert_absent(&files, &["private-"]);
}

#[tokio::test]
async fn slow_request_is_logged_if_its_client_cancels_it() {
    let dir = tempfile::tempdir().unwrap();
    let node = Process::single_node(dir.path()).env("RUST_LOG", "info").start().await;
    let set = || async { succeeds(&node, "settings set log.slow_request_threshold 100ms").await.then_some(()) };
    eventually("the setting", set).await;
    let client = Client::connect([node.client_address().to_string()], Options::insecure()).await.unwrap();
    let txn = client.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() }).await.unwrap();
    txn.put("locked", "uncommitted").await.unwrap();
    let kv = KvClient::connect(format!("http://{}", node.client_address())).await.unwrap();
    let line = eventually("the cancelled put", || async {
        let put = v1::PutRequest { key: "locked".into(), ..Default::default() };
        drop(tokio::time::timeout(Duration::from_millis(300), kv.clone().put(put)).await);
        json_lines(&node.log_so_far()).find(|line| line["fields"]["cancelled"] == true)
    })
    .await;
    let fields = &line["fields"];
    assert!(fields["operation"] == "put" && fields["failed"] == true && fields["request_id"].is_string(), "{line}");
}

#[tokio::test]
async fn only_faults_are_logged_as_warnings() {
    let dir = tempfile::tempdir().unwrap();
    let one = Process::node(&dir.path().join("1")).env("RUST_LOG", "info").start().await;
    let join = async |store: &str, filter: &str| {
        Process::node(&dir.path().join(store)).option("join", one.peer_address()).env("RUST_LOG", filter).start().await
    };
    assert!(succeeds(&one, "init --set log.slow_request_threshold=500ms").await);
    let two = join("2", "info,request=debug").await;
    two.wait_for_message("node is a member").await;
    let three = join("3", "info").await;
    eventually("three replicas of every range", || async { succeeds(&one, "node can-stop 1").await.then_some(()) })
        .await;

    assert!(succeeds(&two, "kv put private-key private-value").await);
    let is_put = |line: &Value| message(line).starts_with("request finished") && line["span"]["operation"] == "put";
    let span = &two.wait_for_line("the put", is_put).await["span"];
    assert!(span["user"] == "root" && span["request_id"].is_string(), "{span}");
    two.wait_for_line("its attempt", |line| message(line) == "attempt finished" && line["span"] == *span).await;

    three.stop().await;
    for process in [&one, &two, &three] {
        let text = process.log_so_far();
        assert!(warnings(&text).is_empty() && !text.contains("stalled") && !text.contains("private-"), "{text}");
    }

    // The client connects first: once the node has noticed the outage, requests fail fast.
    let mut options = Options::insecure();
    options.discovery = Discovery::Never;
    let client = Client::connect([one.client_address().to_string()], options).await.unwrap();
    client.put("private-key", "private-value").await.unwrap();
    // To the first node, a stopped process looks like a partition. No range has a quorum now.
    two.signal(Signal::STOP);
    client.with_timeout(Duration::from_secs(3)).put("private-key", "private-value").await.unwrap_err();
    // On a busy machine, earlier requests may have been slow too.
    let has_failed = |line: &Value| message(line).starts_with("slow request") && line["fields"]["failed"] == true;
    let slow = &one.wait_for_line("the slow request", has_failed).await["fields"];
    assert!(slow["operation"] == "put" && slow["request_id"].is_string() && slow["range"] == "r5", "{slow}");
    assert!(slow["last_failure"].is_string(), "{slow}");
    let unreachable = one.wait_for_message("peers are unreachable").await;
    assert_eq!(unreachable["fields"]["peers"], "[s2]", "node 3 has been away for longer, but on purpose");
    one.wait_for_message("replicas have no leader").await;
    one.wait_for_metric("flotilla_peers_unreachable", |peers| peers == 2).await;
    one.wait_for_metric("flotilla_replicas_leaderless", |replicas| replicas > 0).await;
    assert_diagnostics_without_quorum(&one, [&two, &three]).await;

    two.signal(Signal::CONT);
    let three = join("3", "info").await;
    one.wait_for_message("peers are no longer unreachable").await;
    one.wait_for_message("all replicas have a leader again").await;
    eventually("node 3 to catch up", || async { succeeds(&one, "node can-stop 2").await.then_some(()) }).await;
    assert_matches_reference(&one.metrics().await);
    let (one, three) = tokio::join!(one.final_log(), three.final_log());
    assert_eq!(warnings(&one), ["peers are unreachable", "replicas have no leader"]);
    assert!(!one.contains("private-"));
    assert!(warnings(&three).is_empty() && !three.contains("stalled"), "{three}");
}
