//! Tests of the CLI's output and exit statuses against a fake cluster.

#![allow(clippy::unwrap_used, missing_docs, reason = "test helpers may panic")]

#[path = "../../client/tests/fake/mod.rs"]
#[allow(dead_code, reason = "the SDK's tests use the remaining items")]
mod fake;

use std::fs;

use clap::Parser;
use flotilla_cli::{Command, Failure, Outcome, execute};
use flotilla_client::Reason;
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};

use crate::fake::{Cluster, Fault};

#[derive(Parser)]
struct Line {
    #[command(subcommand)]
    command: Command,
}

struct Output {
    outcome: Result<Outcome, Failure>,
    text: String,
}

async fn flotilla(cluster: &Cluster, line: &[&str]) -> Output {
    let host = format!("--host={}", cluster.addresses.join(","));
    let words = ["flotilla"].into_iter().chain(line.iter().copied()).chain([host.as_str(), "--insecure"]);
    let command = Line::try_parse_from(words).unwrap_or_else(|error| panic!("{error}")).command;
    let mut text = Vec::new();
    let outcome = execute(command, &mut text).await;
    Output { outcome, text: String::from_utf8(text).unwrap() }
}

fn done(output: &Output) -> &str {
    assert!(matches!(output.outcome, Ok(Outcome::Done)), "{:?}", output.outcome);
    &output.text
}

#[tokio::test]
async fn single_key_commands_work() {
    let cluster = Cluster::start(2).await;
    done(&flotilla(&cluster, &["kv", "put", "apple", "red"]).await);
    assert_eq!(done(&flotilla(&cluster, &["kv", "get", "apple"]).await), "red\n");
    done(&flotilla(&cluster, &["kv", "put", "--hex", "ff00", "0a"]).await);
    assert_eq!(done(&flotilla(&cluster, &["kv", "get", "--hex", "ff00"]).await), "0a\n");
    let json = flotilla(&cluster, &["kv", "get", "apple", "--json"]).await;
    let json: serde_json::Value = serde_json::from_str(done(&json)).unwrap();
    assert_eq!(json["value"], "red");
    let scanned = flotilla(&cluster, &["kv", "scan"]).await;
    assert_eq!(done(&scanned), "apple\tred\n\\xff\\x00\t\\n\n");
    let swapped = flotilla(&cluster, &["kv", "cas", "apple", "--expect", "blue", "--set", "green"]).await;
    assert!(matches!(swapped.outcome, Ok(Outcome::Negative)));
    assert_eq!(swapped.text, "not swapped: the value is red\n");
    done(&flotilla(&cluster, &["kv", "cas", "apple", "--expect", "red", "--set", "green"]).await);
    done(&flotilla(&cluster, &["kv", "del", "apple"]).await);
    assert!(matches!(flotilla(&cluster, &["kv", "get", "apple"]).await.outcome, Ok(Outcome::Negative)));
}

#[tokio::test]
async fn errors_exit_with_status_2_and_rejections_have_hints() {
    let cluster = Cluster::start(1).await;
    for line in [&["kv", "put", "--hex", "xy", "00"][..], &["kv", "del", "b", "--to", "a"]] {
        let failure = flotilla(&cluster, line).await.outcome.unwrap_err();
        assert_eq!(failure.status(), 2, "{failure}");
    }
    cluster.inject([Fault::Reject(Reason::DiskFull)]);
    let failure = flotilla(&cluster, &["kv", "put", "a", "1"]).await.outcome.unwrap_err();
    assert_eq!(failure.status(), 2, "status 1 is reserved for negative results");
    assert!(failure.hint().unwrap().contains("disk space"));
}

#[tokio::test]
async fn repeated_init_succeeds_but_failed_init_does_not() {
    let cluster = Cluster::start(1).await;
    cluster.inject([Fault::Reject(Reason::AlreadyInitialized)]);
    assert_eq!(done(&flotilla(&cluster, &["init"]).await), "the cluster is already initialized\n");
    cluster.inject([Fault::Reject(Reason::Invalid)]);
    assert_eq!(flotilla(&cluster, &["init"]).await.outcome.unwrap_err().status(), 2);
}

#[tokio::test]
async fn node_ls_prefers_a_server_that_is_not_cut_off() {
    let cluster = Cluster::start(3).await;
    for (cut_off, live) in [(vec![0, 1], 3), (vec![0, 2], 3), (vec![1, 2], 3), (vec![0, 1, 2], 1)] {
        cluster.world().cut_off = cut_off;
        let nodes = flotilla(&cluster, &["node", "ls"]).await;
        assert_eq!(done(&nodes).matches(" yes ").count(), live, "{}", nodes.text);
    }
}

#[tokio::test]
async fn cluster_and_range_commands_work() {
    let cluster = Cluster::start(3).await;
    assert!(done(&flotilla(&cluster, &["init"]).await).contains("07070707"));
    assert!(done(&flotilla(&cluster, &["status"]).await).contains("1 of 3 live"));
    let nodes = flotilla(&cluster, &["node", "ls"]).await;
    assert_eq!(done(&nodes).lines().count(), 4);
    let ranges = flotilla(&cluster, &["range", "ls"]).await;
    let second: Vec<_> = done(&ranges).lines().nth(2).unwrap().split_whitespace().collect();
    assert_eq!(second, ["2", "/user/m", "Max", "1", "1,2,3", "1", "12", "4096"]);
    let halves = flotilla(&cluster, &["range", "split", "t", "--json"]).await;
    assert!(done(&halves).lines().nth(1).unwrap().contains("\"start\":\"/user/t\""));
    assert_eq!(done(&flotilla(&cluster, &["range", "unsplit", "t"]).await).trim(), "ended 1 split");
    assert!(done(&flotilla(&cluster, &["range", "merge", "2", "--json"]).await).contains("\"range\":2"));
    done(&flotilla(&cluster, &["range", "transfer", "2", "--to", "3"]).await);
    done(&flotilla(&cluster, &["range", "replicas", "2", "--voters", "1,2,3"]).await);
}

#[tokio::test]
async fn txn_ls_shows_sessions_and_the_names_of_keys() {
    let cluster = Cluster::start(2).await;
    let listed = flotilla(&cluster, &["txn", "ls"]).await;
    let lines: Vec<String> = done(&listed).lines().map(|it| Vec::from_iter(it.split_whitespace()).join(" ")).collect();
    let (older, younger) = ("00000000000000000000000000000000", "01010101010101010101010101010101");
    assert_eq!(lines[1], format!("{older} 2.0s 1 app web 7 active 5 /user/a,… - DELETE \\u{{1b}}[2J"));
    let wait = "/sql/shop.public.orders@pk/k held by pid 7";
    assert_eq!(lines[2], format!("{younger} 1.0s 2 app web 8 active 5 /user/a,… {wait} DELETE \\u{{1b}}[2J"));
    assert_eq!(lines.len(), 3);
    let one = flotilla(&cluster, &["txn", "ls", "--node", "2", "--json"]).await;
    let one: serde_json::Value = serde_json::from_str(done(&one)).unwrap();
    assert_eq!((&one["txn"], &one["waits_for"][0]["holder"]), (&younger.into(), &older.into()));
    assert_eq!(flotilla(&cluster, &["txn", "ls", "--node", "3"]).await.outcome.unwrap_err().status(), 2);
    cluster.world().cut_off = vec![0];
    let part = flotilla(&cluster, &["txn", "ls"]).await;
    let failure = part.outcome.unwrap_err();
    assert_eq!((failure.status(), failure.to_string().contains("node 1")), (1, true), "{failure}");
    assert_eq!(part.text.lines().count(), 3, "the available rows are still printed");
}

#[tokio::test]
async fn protections_can_be_added_listed_renewed_and_released() {
    let cluster = Cluster::start(2).await;
    cluster.inject([Fault::LoseResponse]);
    let add = ["protection", "add", "--for", "2h", "--prefix", "a", "--at", "5.000000007,1", "--owner", "nightly"];
    let added = flotilla(&cluster, &[&add[..], &["--json"]].concat()).await;
    let added: serde_json::Value = serde_json::from_str(done(&added)).unwrap();
    assert_eq!((&added["timestamp"], &added["spans"][0]), (&"5.000000007,1".into(), &"[/user/a, /user/b)".into()));
    let id = added["protection"].as_str().unwrap();
    let listed = flotilla(&cluster, &["protection", "ls"]).await;
    assert_eq!(
        done(&listed).lines().count(),
        2,
        "the retried request must create only one protection: {}",
        listed.text
    );
    assert!(listed.text.contains(id) && listed.text.contains("nightly"), "{}", listed.text);
    let renewed = flotilla(&cluster, &["protection", "renew", id, "--for", "4h", "--json"]).await;
    let renewed: serde_json::Value = serde_json::from_str(done(&renewed)).unwrap();
    assert!(renewed["expires"].as_str() > added["expires"].as_str(), "{renewed} {added}");
    done(&flotilla(&cluster, &["protection", "release", id]).await);
    assert!(matches!(flotilla(&cluster, &["protection", "release", id]).await.outcome, Ok(Outcome::Negative)));
    let failure = flotilla(&cluster, &["protection", "renew", id, "--for", "4h"]).await.outcome.unwrap_err();
    assert!(failure.hint().unwrap().contains("protection ls"));
}

#[tokio::test]
async fn checksum_reports_differing_replicas() {
    let cluster = Cluster::start(1).await;
    let output = flotilla(&cluster, &["debug", "checksum"]).await;
    let failure = output.outcome.unwrap_err();
    assert_eq!((failure.status(), failure.to_string().contains("[2]")), (1, true), "{failure}");
    let lines: Vec<Vec<&str>> = output.text.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(lines[0], ["range", "replica", "store", "applied", "hash", "pairs", "error"]);
    assert_eq!(lines[4], ["2", "2", "2", "12", "0000000000000def", "3", "-"]);
    assert_eq!(lines.len(), 5);
}

#[tokio::test]
async fn checksum_does_not_report_unresponsive_store_as_differing() {
    let cluster = Cluster::start(1).await;
    let failure = flotilla(&cluster, &["debug", "checksum", "--range", "1"]).await.outcome.unwrap_err();
    let message = failure.to_string();
    assert!(
        failure.status() == 1 && message.contains("{3} did not respond") && !message.contains("differ"),
        "{message}"
    );
}

#[tokio::test]
async fn scan_without_limit_reports_truncation() {
    let cluster = Cluster::start(1).await;
    let add = |n: u32| cluster.world().rows.insert(format!("k{n:03}").into(), Default::default());
    (0..100).for_each(|n| drop(add(n)));
    assert_eq!(done(&flotilla(&cluster, &["kv", "scan"]).await).lines().count(), 100);
    add(100);
    let scanned = flotilla(&cluster, &["kv", "scan"]).await;
    let failure = scanned.outcome.unwrap_err();
    assert_eq!((failure.status(), scanned.text.lines().count()), (1, 100), "{failure}");
    for (limit, rows) in [("100", 100), ("0", 101)] {
        let scanned = flotilla(&cluster, &["kv", "scan", "--limit", limit]).await;
        assert_eq!(done(&scanned).lines().count(), rows);
    }
}

#[tokio::test]
async fn import_and_export_round_trip() {
    let cluster = Cluster::start(3).await;
    let dir = TempDir::new().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let rows: Vec<String> = (0..500).map(|i| format!("{{\"key\":\"k{i:03}\",\"value\":\"v{i}\"}}\n")).collect();
    // The last line for a key must win, regardless of concurrency.
    let text = rows.concat() + "{\"key\":\"k007\",\"value\":\"again\"}\n";
    fs::write(path("in.jsonl"), text).unwrap();
    let output = flotilla(&cluster, &["kv", "import", &path("in.jsonl")]).await;
    assert_eq!(done(&output), "501 rows written\n");
    for file in ["out.jsonl", "out.csv"] {
        assert!(done(&flotilla(&cluster, &["kv", "export", &path(file)]).await).starts_with("500 rows"));
        let exported = fs::read_to_string(path(file)).unwrap();
        assert!(exported.lines().any(|line| line.contains("k007") && line.contains("again")));
        done(&flotilla(&cluster, &["kv", "del", "k", "--to", "l"]).await);
        done(&flotilla(&cluster, &["kv", "import", &path(file)]).await);
    }
    assert_eq!(cluster.world().rows.len(), 500);
    let piped = flotilla(&cluster, &["kv", "export", "--prefix", "k00", "--format", "csv"]).await;
    assert_eq!(done(&piped).lines().next(), Some("key,value"));
    assert_eq!(done(&piped).lines().count(), 11);
}

#[tokio::test]
async fn export_replaces_file_atomically() {
    let cluster = Cluster::start(1).await;
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("out.csv").display().to_string();
    done(&flotilla(&cluster, &["kv", "put", "a", "1"]).await);
    let export = ["kv", "export", file.as_str()];
    let (one, other) = tokio::join!(flotilla(&cluster, &export), flotilla(&cluster, &export));
    assert_eq!(done(&one), done(&other));
    done(&flotilla(&cluster, &["kv", "put", "--hex", "ff", "00"]).await);
    flotilla(&cluster, &export).await.outcome.unwrap_err();
    assert_eq!(fs::read_to_string(&file).unwrap(), "key,value\na,1\n");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[tokio::test]
async fn failed_import_reports_resume_line() {
    let cluster = Cluster::start(1).await;
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("rows.csv").display().to_string();
    fs::write(&file, "key,value\na,1\nb,2\nbad\nc,3\n").unwrap();
    let failure = flotilla(&cluster, &["kv", "import", &file]).await.outcome.unwrap_err();
    assert!(failure.to_string().contains("line 4 is invalid"), "{failure}");
    assert!(failure.to_string().contains("--from-line 4"), "{failure}");
    done(&flotilla(&cluster, &["kv", "import", &file, "--from-line", "5"]).await);
    assert_eq!(cluster.world().rows.len(), 3);
    let skipped = flotilla(&cluster, &["kv", "import", &file, "--skip-bad-lines"]).await;
    assert!(matches!(skipped.outcome, Ok(Outcome::Negative)));
    assert_eq!(skipped.text, "3 rows written, 1 invalid line skipped\n");

    cluster.inject([Fault::Reject(Reason::TooLarge)]);
    let failure = flotilla(&cluster, &["kv", "import", &file, "--in-flight", "1"]).await.outcome.unwrap_err();
    assert!(failure.to_string().contains("--from-line 2"), "{failure}");
}

#[tokio::test]
async fn command_gets_past_dead_backends_of_a_load_balancer() {
    let cluster = Cluster::start(1).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (host, node) = (format!("--host={}", listener.local_addr().unwrap()), cluster.addresses[0].clone());
    tokio::spawn(async move {
        let _dead = [listener.accept().await, listener.accept().await];
        loop {
            let (mut inbound, _) = listener.accept().await.unwrap();
            let mut outbound = TcpStream::connect(&node).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut inbound, &mut outbound).await });
        }
    });
    let command = Line::parse_from(["flotilla", "kv", "put", "a", "1", &host, "--insecure"]).command;
    assert_eq!(execute(command, &mut Vec::new()).await.unwrap(), Outcome::Done);
}
