//! Tests what an operator can see of transactions and of the traffic between datacenters: `flotilla txn ls` and
//! `/metrics`. Runs its nodes in one process, separate from the other tests because the metrics recorder is global.

#![allow(clippy::unwrap_used, reason = "helpers of a test may unwrap as the test may")]

#[allow(dead_code, unused_imports, reason = "this program needs only a part of the fixture")]
mod test_node;

use std::future::Future;
use std::ops::RangeInclusive;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use clap::Parser;
use flotilla_cli::{Command, Outcome, execute};
use flotilla_client::{Client, TxnOptions};
use flotilla_node::observability::http::install_metrics;
use flotilla_node::run::Node;
use metrics_exporter_prometheus::PrometheusHandle;
use serde_json::Value;

use crate::test_node::{
    Cluster, TIMEOUT, enable_sql, http_get, single_node_client, stall_tolerant_config, try_start_node,
    wait_for_membership,
};

static METRICS: LazyLock<PrometheusHandle> = LazyLock::new(|| install_metrics().unwrap());

async fn eventually<T, F: Future<Output = Result<T, String>>>(what: &str, mut poll: impl FnMut() -> F) -> T {
    let start = Instant::now();
    loop {
        match poll().await {
            Ok(found) => return found,
            Err(last) => assert!(start.elapsed() < TIMEOUT, "timed out waiting for {what}; last error: {last}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

/// Returns the output of `flotilla txn ls`.
async fn listed(node: &Node, options: &[&str]) -> Result<String, String> {
    let host = format!("--host={}", node.client_address());
    let words = ["flotilla", "txn", "ls", "--insecure", &host].into_iter().chain(options.iter().copied());
    let command = Cli::try_parse_from(words).unwrap_or_else(|error| panic!("{error}")).command;
    let mut text = Vec::new();
    match execute(command, &mut text).await {
        Ok(Outcome::Done) => Ok(String::from_utf8(text).unwrap()),
        other => Err(format!("{other:?} after {}", String::from_utf8_lossy(&text))),
    }
}

async fn open(node: &Node) -> Result<Vec<Value>, String> {
    let text = listed(node, &["--json"]).await?;
    Ok(text.lines().map(|line| serde_json::from_str(line).unwrap()).collect())
}

/// Scrapes one sample from `node`. Both nodes share this process's counters, but each sets the gauges when it is
/// scraped.
async fn sample(node: &Node, name: &str) -> Result<f64, String> {
    find_sample(&http_get(node.http_address().unwrap(), "/metrics").await, name)
}

fn find_sample(page: &str, name: &str) -> Result<f64, String> {
    let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
    line.ok_or_else(|| format!("/metrics has no {name}"))
}

async fn at_least(node: &Node, name: &str, minimum: f64) {
    wait_for_sample(node, name, minimum..=f64::MAX).await;
}

async fn exactly(node: &Node, name: &str, value: f64) {
    wait_for_sample(node, name, value..=value).await;
}

async fn wait_for_sample(node: &Node, name: &str, expected: RangeInclusive<f64>) {
    let poll = || async {
        let value = sample(node, name).await?;
        if expected.contains(&value) { Ok(()) } else { Err(format!("{name} {value}")) }
    };
    eventually(name, poll).await;
}

async fn start(dir: &std::path::Path, join: &[&Node], metrics: PrometheusHandle) -> Node {
    let mut config = stall_tolerant_config(dir.to_owned());
    config.gateway.join = join.iter().map(|node| node.peer_address().to_string()).collect();
    enable_sql(&mut config);
    try_start_node(config, Some(metrics)).await.unwrap()
}

/// Returns a client that talks only to `node`, which is therefore the gateway of its transactions.
async fn client(node: &Node) -> Client {
    single_node_client(node).await.with_timeout(TIMEOUT)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_are_visible_in_cli_and_metrics() {
    let metrics = METRICS.clone();
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let one = start(dirs[0].path(), &[], metrics.clone()).await;
    one.init().await.unwrap();
    let two = start(dirs[1].path(), &[&one], metrics).await;
    wait_for_membership(&two).await;
    let (first, second) = (client(&one).await, client(&two).await);
    for client in [&first, &second] {
        let put = || async { client.put("warm", "up").await.map(drop).map_err(|error| error.to_string()) };
        eventually("a write", put).await;
    }

    // The lock of a locking read is not replicated, but blocks writers like any other.
    let idle = first.begin(TxnOptions::default()).await.unwrap();
    idle.get_for_update("warm").await.unwrap();
    at_least(&one, "flotilla_txn_row_lock_holder_age_seconds", 0.1).await;
    idle.commit().await.unwrap();

    // The holder locks two keys. The waiter locks a third, then waits for one of the holder's.
    let unbuffered = TxnOptions { unbuffered: true, ..TxnOptions::default() };
    let holder = first.begin(unbuffered).await.unwrap();
    holder.put("account/1", "held").await.unwrap();
    holder.put("account/2", "held").await.unwrap();
    let waiter = second.begin(unbuffered).await.unwrap();
    waiter.put("account/3", "held, too").await.unwrap();
    let waiting = tokio::spawn(async move {
        let done = waiter.put("account/2", "mine").await;
        (waiter, done)
    });
    let (holds, waits) = eventually("both transactions and the lock wait to be listed", || async {
        let mut open = open(&two).await?;
        // Sort by gateway. Start times are only accurate to a few milliseconds, so either may be listed first.
        open.sort_by_key(|txn| txn["node"].as_u64());
        match &open[..] {
            [holds, waits] if waits["waits_for"].as_array().is_some_and(|waits| !waits.is_empty()) => {
                Ok((holds.clone(), waits.clone()))
            }
            _ => Err(format!("{open:?}")),
        }
    })
    .await;
    assert_eq!((&holds["node"], &waits["node"]), (&1.into(), &2.into()), "each at its gateway");
    assert_eq!(holds["keys"], serde_json::json!(["/user/account/1", "/user/account/2"]));
    assert_eq!((&holds["locks"], &holds["anchor"], &waits["locks"]), (&2.into(), &"/user/account/1".into(), &1.into()));
    assert_eq!((&holds["isolation"], &holds["priority"]), (&"serializable".into(), &"normal".into()));
    assert_eq!(holds["waits_for"], serde_json::json!([]));
    let wait = &waits["waits_for"][0];
    assert_eq!((&wait["holder"], &wait["key"]), (&holds["txn"], &"/user/account/2".into()));
    let expected = format!("/user/account/2 held by {}", holds["txn"].as_str().unwrap());
    eventually("the table to show the lock wait", || async {
        let table = listed(&two, &[]).await?;
        if table.contains(&expected) { Ok(()) } else { Err(table) }
    })
    .await;
    assert_eq!(listed(&two, &["--node", "1", "--json"]).await.unwrap().lines().count(), 1);
    exactly(&one, "flotilla_txn_open", 1.0).await;
    exactly(&one, "flotilla_txn_locks_held", 2.0).await;
    exactly(&two, "flotilla_txn_locks_held", 1.0).await;
    // These gauges are set by the leader's periodic scan of its locks.
    at_least(&one, "flotilla_locks", 3.0).await;
    at_least(&one, "flotilla_gc_lock_age_seconds", 0.001).await;

    holder.commit().await.unwrap();
    let (waiter, done) = waiting.await.unwrap();
    done.unwrap();
    waiter.commit().await.unwrap();
    let strict = first.begin(TxnOptions { strict: true, ..TxnOptions::default() }).await.unwrap();
    strict.put("account/4", "seen by all").await.unwrap();
    strict.commit().await.unwrap();
    at_least(&one, "flotilla_txn_commit_wait_seconds_count", 1.0).await;
    at_least(&one, "flotilla_txn_commits_total{path=\"one_phase\"}", 1.0).await;
    let empty = || async {
        let open = open(&one).await?;
        if open.is_empty() { Ok(()) } else { Err(format!("{open:?}")) }
    };
    eventually("an empty list", empty).await;
    exactly(&two, "flotilla_txn_open", 0.0).await;
    exactly(&two, "flotilla_txn_locks_held", 0.0).await;
    at_least(&one, "flotilla_txn_lock_wait_seconds_count", 1.0).await;
    at_least(&one, "flotilla_txn_lock_wait_seconds_sum", 0.02).await;

    // A transaction writes a key that another client changed after the transaction read it.
    let reader = first.begin(TxnOptions::default()).await.unwrap();
    reader.get("account/1").await.unwrap();
    second.put("account/1", "newer").await.unwrap();
    reader.put("account/1", "too late").await.unwrap();
    at_least(&one, "flotilla_txn_buffer_bytes", 1.0).await;
    reader.commit().await.unwrap_err();
    at_least(&one, "flotilla_txn_refreshes_total{outcome=\"failed\"}", 1.0).await;
    at_least(&one, "flotilla_txn_restarts_total{reason=\"refresh_failed\"}", 1.0).await;
    at_least(&one, "flotilla_txn_aborts_total{reason=\"restart\"}", 1.0).await;
    let idle = first.begin(TxnOptions::default()).await.unwrap();
    idle.put("account/1", "taken back").await.unwrap();
    idle.rollback().await.unwrap();
    at_least(&one, "flotilla_txn_aborts_total{reason=\"rollback\"}", 1.0).await;

    // A deadlock: one of the two transactions is aborted.
    let (a, b) = (first.begin(unbuffered).await.unwrap(), second.begin(unbuffered).await.unwrap());
    a.put("account/1", "a").await.unwrap();
    b.put("account/2", "b").await.unwrap();
    let ends = tokio::join!(async { (a.put("account/2", "a").await.is_ok(), a.rollback().await.is_ok()).0 }, async {
        (b.put("account/1", "b").await.is_ok(), b.rollback().await.is_ok()).0
    },);
    assert_ne!(ends.0, ends.1, "exactly one transaction is aborted");
    at_least(&one, "flotilla_txn_deadlocks_total", 1.0).await;
    at_least(&one, "flotilla_txn_restarts_total{reason=\"aborted\"}", 1.0).await;

    assert_the_memory_of_a_running_statement_is_visible(&one).await;

    // With one node down, the listing shows the live node's transactions and names the missing node.
    let left = first.begin(unbuffered).await.unwrap();
    left.put("account/5", "open").await.unwrap();
    two.stop().await.unwrap();
    eventually("a partial listing that names the missing node", || async {
        match listed(&one, &[]).await {
            Err(part) if ["Data(", "node 2: ", "/user/account/5"].iter().all(|expected| part.contains(expected)) => {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    left.rollback().await.unwrap();
    one.stop().await.unwrap();
}

async fn assert_the_memory_of_a_running_statement_is_visible(node: &Node) {
    let url = format!("postgresql://root@{}/flotilla", node.sql_address().unwrap());
    let (client, connection) = tokio_postgres::connect(&url, tokio_postgres::NoTls).await.unwrap();
    let sleeps_after_sorting =
        "SELECT g, pg_sleep(600) FROM (SELECT g FROM generate_series(1, 150000) g ORDER BY -g) s";
    // Dropping the connection afterwards ends the statement.
    tokio::select! {
        result = connection => panic!("the connection ended: {result:?}"),
        result = client.batch_execute(sleeps_after_sorting) => panic!("the statement ended: {result:?}"),
        () = at_least(node, "flotilla_sql_memory_bytes", 1e6) => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn traffic_between_datacenters_is_measured() {
    // Rendered directly, because a scrape would overwrite the gauges that the other test reads.
    let metrics = METRICS.clone();
    let locality = |id: u64| ["dc=east,rack=1", "dc=west,rack=1", "dc=west,rack=2"][id as usize - 1].parse().unwrap();
    let cluster = Cluster::builder(3).configure(|id, config| config.gateway.locality = locality(id)).start().await;
    // A new node reads the registry through the first one, which then replicates its ranges.
    for (name, from, to, class) in [
        ("requests_forwarded_total", "west", "east", None),
        ("bytes_sent_total", "west", "east", Some("requests")),
        ("bytes_sent_total", "east", "west", Some("requests")),
        ("bytes_sent_total", "east", "west", Some("snapshot")),
        ("bytes_sent_total", "east", "west", Some("raft")),
        ("bytes_sent_total", "west", "west", Some("heartbeats")),
        ("round_trip_seconds_sum", "east", "west", None),
        ("round_trip_seconds_sum", "west", "west", None),
    ] {
        let class = class.map(|class| format!(",class=\"{class}\"")).unwrap_or_default();
        let series = format!("flotilla_locality_{name}{{from=\"dc={from}\",to=\"dc={to}\"{class}}}");
        eventually(&series, || async {
            if find_sample(&metrics.render(), &series)? > 0.0 { Ok(()) } else { Err("it is zero".to_owned()) }
        })
        .await;
    }
    assert!(!metrics.render().contains("from=\"dc=east\",to=\"dc=east\""), "a node sends nothing to itself");

    // The placement driver's gauges describe the whole cluster, and return to zero when it stops.
    let replicas = "flotilla_datacenter_replicas{datacenter=\"dc=west\"}";
    let reaches = async |expected: f64| {
        let value = find_sample(&metrics.render(), replicas)?;
        if value == expected { Ok(()) } else { Err(format!("it is {value}")) }
    };
    eventually(replicas, || reaches(12.0)).await;
    // The gauge also counts the replicas of operators that are still running.
    eventually("an operator to finish", || async {
        let is_done = |line: &str| line.starts_with("flotilla_operators_total{") && line.contains("done");
        if metrics.render().lines().any(is_done) { Ok(()) } else { Err("none has".to_owned()) }
    })
    .await;
    cluster.shut_down().await;
    eventually(replicas, || reaches(0.0)).await;
}
