//! Bounds the memory allocations of the most frequent requests, so that new features cannot make them slower unnoticed.
//!
//! The counts are those of a whole node in a child process, including HTTP/2, Raft and RocksDB. Raise a bound only for
//! a cost that the request needs. `flotilla-bench breakdown` measures the same on a cluster (docs/performance.md).

use std::io::Write as _;
use std::time::{Duration, Instant};

use flotilla_proto::v1::{self, kv_client::KvClient};
use tokio_postgres::NoTls;

use crate::test_node::{Process, get, ports, put, text};

// These are about 10% above the measured counts.
const GET_MAX: u64 = 53;
const PUT_MAX: u64 = 90;
const SELECT_MAX: u64 = 48;
const SCAN_MAX: u64 = 135;
/// The number of requests in one measurement.
const REQUESTS: u64 = 200;
/// The node's other work only ever adds allocations, so a measurement above the bound is repeated for this long. That
/// outlasts the schema change window, in which every statement also reads the catalog's version.
const PATIENCE: Duration = Duration::from_secs(60);

async fn allocations(node: &Process) -> u64 {
    node.metric("flotilla_allocations_total").await.unwrap()
}

/// Runs `request` repeatedly, prints its allocations, and returns whether they are at most `bound`.
async fn is_within(node: &Process, name: &str, bound: u64, request: impl AsyncFn()) -> bool {
    // The first requests fill caches and buffers.
    for _ in 0..20 {
        request().await;
    }
    let (mut per_scrape, mut lowest) = (u64::MAX, u64::MAX);
    for _ in 0..3 {
        let before = allocations(node).await;
        per_scrape = per_scrape.min(allocations(node).await - before);
    }
    let deadline = Instant::now() + PATIENCE;
    while lowest > bound && Instant::now() < deadline {
        let before = allocations(node).await;
        for _ in 0..REQUESTS {
            request().await;
        }
        lowest = lowest.min((allocations(node).await - before).saturating_sub(per_scrape) / REQUESTS);
    }
    // Unlike `eprintln!`, this is also shown if the test passes. A count of zero means that jemalloc does not count.
    let line = format!("allocations per {name}: {lowest}, at most {bound}\n");
    std::io::stderr().write_all(line.as_bytes()).unwrap();
    (1..=bound).contains(&lowest)
}

#[tokio::test]
async fn gets_puts_selects_and_scans_stay_within_their_allocations() {
    let (dir, sql_address) = (tempfile::tempdir().unwrap(), ports::reserve());
    // Without thread caches, jemalloc counts every allocation at once.
    let builder = Process::single_node(dir.path()).env("MALLOC_CONF", "tcache:false");
    let node = builder.option("sql-listen", sql_address).spawn();
    node.wait_for_text("Press Ctrl-C").await;
    let kv = &KvClient::connect(format!("http://{}", node.client_address())).await.unwrap();
    let value = &"v".repeat(256);
    for number in 0..100 {
        kv.clone().put(put(&format!("row {number:03}"), value)).await.unwrap();
    }

    let get_key = async || assert!(kv.clone().get(get("row 050")).await.unwrap().into_inner().value.is_some());
    let put_key = async || assert!(kv.clone().put(put("written", value)).await.is_ok());
    let scan = async || {
        let span = v1::ScanRequest { start: text("row"), end: Some(text("s")), ..v1::ScanRequest::default() };
        let mut chunks = kv.clone().scan(span).await.unwrap().into_inner();
        assert_eq!(chunks.message().await.unwrap().unwrap().rows.len(), 100);
        assert!(chunks.message().await.unwrap().is_none());
    };
    let mut within_bounds = vec![
        is_within(&node, "unary get", GET_MAX, get_key).await,
        is_within(&node, "unary put", PUT_MAX, put_key).await,
        is_within(&node, "scan of 100 rows", SCAN_MAX, scan).await,
    ];

    // This comes last, because a node does more periodic work for some seconds after a schema change.
    let url = format!("postgresql://root@{sql_address}/flotilla");
    let (sql, connection) = tokio_postgres::connect(&url, NoTls).await.unwrap();
    tokio::spawn(connection);
    sql.batch_execute("CREATE TABLE t (k int PRIMARY KEY, v text); INSERT INTO t VALUES (1, 'v')").await.unwrap();
    let (sql, statement) = (&sql, &sql.prepare("SELECT v FROM t WHERE k = $1").await.unwrap());
    let select = async || assert_eq!(sql.query(statement, &[&1_i32]).await.unwrap().len(), 1);
    within_bounds.push(is_within(&node, "prepared point SELECT", SELECT_MAX, select).await);
    assert_eq!(within_bounds, [true; 4], "a request allocates more than its bound; see the counts above");
}

#[tokio::test]
async fn bulk_statements_stay_within_their_allocations_for_each_row() {
    const ROWS: u64 = 60_000;
    let (dir, sql_address) = (tempfile::tempdir().unwrap(), ports::reserve());
    let builder = Process::single_node(dir.path()).env("MALLOC_CONF", "tcache:false");
    let node = builder.option("sql-listen", sql_address).spawn();
    node.wait_for_text("Press Ctrl-C").await;
    let url = format!("postgresql://root@{sql_address}/flotilla");
    let (sql, connection) = tokio_postgres::connect(&url, NoTls).await.unwrap();
    tokio::spawn(connection);
    let insert = format!("INSERT INTO t SELECT k, k * 7919 % 1009, 'text' FROM generate_series(1, {ROWS}) k");
    // Without statistics, the node would collect them during the measurement.
    for statement in ["CREATE TABLE t (k int PRIMARY KEY, n int, v text)", &insert, "ANALYZE t"] {
        sql.batch_execute(statement).await.unwrap();
    }
    // The resolution of intents is left out. A read that waited for it would resolve some of them a second time, and
    // how many depends on timing. `make costs` includes it.
    for (statement, bound) in [("CREATE INDEX ON t (n)", 2), ("DELETE FROM t WHERE k > 0", 30)] {
        let before = allocations(&node).await;
        sql.batch_execute(statement).await.unwrap();
        let count = allocations(&node).await - before;
        let line = format!("allocations per row of {statement}: {:.1}, at most {bound}\n", count as f64 / ROWS as f64);
        std::io::stderr().write_all(line.as_bytes()).unwrap();
        assert!(count <= bound * ROWS, "{line}");
    }
}
