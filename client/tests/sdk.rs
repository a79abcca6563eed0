//! Tests of the SDK's key-value and admin operations, with injected faults.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_client::{Batch, Client, Discovery, Error, Reason, ScanOptions, Span, Swap, TxnOptions};
use flotilla_types::RequestId;

use crate::fake::{CLUSTER_SECONDS, Cluster, Fault, RETRY_AFTER, options};

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

async fn read(client: &Client, key: &str) -> Option<Bytes> {
    client.get(bytes(key)).await.unwrap().map(|found| found.value)
}

/// Runs each test twice: with unary RPCs and with the shared stream.
macro_rules! unary_and_streaming {
    ($($name:ident)*) => {
        mod unary {
            $(#[tokio::test]
            async fn $name() {
                super::$name(false).await;
            })*
        }
        mod streaming {
            $(#[tokio::test]
            async fn $name() {
                super::$name(true).await;
            })*
        }
    };
}

unary_and_streaming! {
    reads_see_writes
    write_is_retried_with_same_id_and_applied_once
    request_ids_use_cluster_time
    request_ids_ignore_old_response_timestamps
    future_request_id_is_replaced_once
    oversized_request_is_rejected_locally
    permanent_rejection_is_final_but_keeps_ambiguity
    rejected_resumed_write_stays_ambiguous
    unavailable_range_is_retried_until_deadline
    non_waiting_client_gets_retry_delay
    overloaded_node_is_throttled_locally
    client_fails_over_to_discovered_nodes
    scan_resumes_at_same_timestamp
    ambiguous_admin_request_is_not_retried
}

async fn reads_see_writes(streams: bool) {
    let cluster = Cluster::start_for(2, streams).await;
    let client = cluster.client().await;
    let when = client.put("a", "1").await.unwrap();
    let found = client.get("a").await.unwrap().unwrap();
    assert_eq!((found.value, found.written_at), (bytes("1"), when));
    client.batch(Batch::new().put("b", "2").put("c", "3").delete("a")).await.unwrap();
    assert_eq!((read(&client, "a").await, read(&client, "c").await), (None, Some(bytes("3"))));
    client.delete("b").await.unwrap();
    assert_eq!(read(&client, "b").await, None);
    let swapped = client.compare_and_swap("c", Some(bytes("3")), Some(bytes("4"))).await.unwrap();
    assert!(matches!(swapped, Swap::Swapped(_)));
    assert_eq!(client.compare_and_swap("c", None, None).await.unwrap(), Swap::Mismatch(Some(bytes("4"))));
}

async fn write_is_retried_with_same_id_and_applied_once(streams: bool) {
    let cluster = Cluster::start_for(3, streams).await;
    let client = cluster.client().await;
    cluster.inject([Fault::LoseResponse, Fault::Reject(Reason::Ambiguous), Fault::Hang]);
    let when = client.put("a", "1").await.unwrap();
    assert_eq!(when, client.get("a").await.unwrap().unwrap().written_at);
    let world = cluster.world();
    let ids: Vec<_> =
        world.requests.iter().filter(|(_, method, _)| *method == "put").map(|(_, _, id)| id.clone()).collect();
    assert_eq!(ids.len(), 4);
    assert!(ids.iter().all(|id| *id == ids[0]));
    let nodes: Vec<_> = world.requests.iter().map(|(node, ..)| *node).collect();
    assert_ne!(nodes[0], nodes[1], "the retry must go to another node");
}

async fn request_ids_use_cluster_time(streams: bool) {
    let cluster = Cluster::start_for(1, streams).await;
    let client = cluster.client().await;
    client.put("a", "1").await.unwrap();
    let id = RequestId::try_from(&cluster.world().requests[0].2[..]).unwrap();
    assert!(id.issued_ms().abs_diff(CLUSTER_SECONDS * 1000) < 10_000, "{}", id.issued_ms());
}

/// Ranges reject a range deletion whose id was issued more than a minute ago, so ids must use the current time.
async fn request_ids_ignore_old_response_timestamps(streams: bool) {
    const HOUR: Duration = Duration::from_secs(3600);
    let cluster = Cluster::start_for(1, streams).await;
    let client = cluster.client().await;
    for key in ["a", "b", "c"] {
        client.put(key, "1").await.unwrap();
    }
    let first = RequestId::try_from(&cluster.world().requests[0].2[..]).unwrap();
    let mut scan = client.scan(Span::all(), ScanOptions::default());
    scan.next().await.unwrap();
    let past = ScanOptions { at: scan.timestamp(), ..ScanOptions::default() };
    let txn = client.begin(TxnOptions::default()).await.unwrap();
    txn.get("a").await.unwrap();
    cluster.world().pass(HOUR);

    // Each put checks the current estimate of the cluster time, and its response refreshes it.
    let assert_issued_now = async |after: &str| {
        client.put("d", "1").await.unwrap();
        let id = RequestId::try_from(&cluster.world().requests.last().unwrap().2[..]).unwrap();
        let now_ms = (CLUSTER_SECONDS + HOUR.as_secs()) * 1000;
        assert!(id.issued_ms().abs_diff(now_ms) < 10_000, "after {after}: {}", id.issued_ms());
    };
    client.get("a").await.unwrap();
    scan.collect().await.unwrap();
    assert_issued_now("a long scan").await;
    client.scan(Span::all(), past).collect().await.unwrap();
    assert_issued_now("a historical scan").await;
    txn.commit().await.unwrap();
    assert_issued_now("a long transaction").await;
    client.resuming(first).put("a", "1").await.unwrap();
    assert_issued_now("a resumed write").await;
}

async fn future_request_id_is_replaced_once(streams: bool) {
    const HOUR: Duration = Duration::from_secs(3600);
    let cluster = Cluster::start_for(1, streams).await;
    let client = cluster.client().await;
    // Advance the clock, to detect whether the client fetches the cluster time again.
    cluster.world().pass(HOUR);
    cluster.inject([Fault::Reject(Reason::FutureTimestamp)]);
    client.put("a", "1").await.unwrap();
    cluster.inject([Fault::Reject(Reason::FutureTimestamp)]);
    client.delete_range(Span::all()).await.unwrap();
    // The client tries only one new id.
    cluster.inject([Fault::Reject(Reason::FutureTimestamp); 2]);
    assert_eq!(client.delete("a").await.unwrap_err().reason(), Some(Reason::FutureTimestamp));
    let world = cluster.world();
    assert_eq!(["put", "delete_range", "delete"].map(|method| world.count(method)), [2; 3]);
    let issue_times: Vec<u64> =
        world.requests[..2].iter().map(|(.., id)| RequestId::try_from(&id[..]).unwrap().issued_ms()).collect();
    assert!(issue_times[0] + 3_590_000 < issue_times[1], "{issue_times:?}");
}

async fn oversized_request_is_rejected_locally(streams: bool) {
    let cluster = Cluster::start_for(1, streams).await;
    let client = cluster.client().await;
    let error = client.put("a", vec![0; 18 << 20]).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::TooLarge), "{error:?}");
    let txn = client.begin(TxnOptions::default()).await.unwrap();
    txn.put("a", "1").await.unwrap();
    assert_eq!(txn.put("b", vec![0; 18 << 20]).await.unwrap_err().reason(), Some(Reason::TooLarge));
    txn.commit().await.unwrap();
    assert_eq!(read(&client, "a").await, Some(bytes("1")), "the transaction survives the oversized step");
}

async fn permanent_rejection_is_final_but_keeps_ambiguity(streams: bool) {
    let cluster = Cluster::start_for(2, streams).await;
    let client = cluster.client().await;
    cluster.inject([Fault::Reject(Reason::TooLarge)]);
    let error = client.put("a", "1").await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::TooLarge));
    assert_eq!(cluster.world().requests.len(), 1);

    // The first attempt may still be in flight when the second is rejected.
    cluster.inject([Fault::LoseRequest, Fault::Reject(Reason::DiskFull)]);
    let Error::Ambiguous { request_id: Some(id), .. } = client.put("a", "1").await.unwrap_err() else {
        panic!("not ambiguous")
    };
    let when = client.resuming(id).put("a", "1").await.unwrap();
    assert_eq!(client.resuming(id).put("a", "1").await.unwrap(), when, "the write is applied once");

    // The same applies if the second attempt of a compare-and-swap finds a mismatch.
    cluster.inject([Fault::LoseRequest]);
    let error = client.compare_and_swap("a", None, Some(bytes("2"))).await.unwrap_err();
    assert!(error.is_ambiguous());
    cluster.inject([Fault::LoseResponse]);
    let swapped = client.compare_and_swap("a", Some(bytes("1")), Some(bytes("2"))).await.unwrap();
    assert!(matches!(swapped, Swap::Swapped(_)), "a successful retry resolves the ambiguity");
}

async fn rejected_resumed_write_stays_ambiguous(streams: bool) {
    let cluster = Cluster::start_for(1, streams).await;
    let client = cluster.client().await;
    cluster.inject([Fault::LoseRequest, Fault::Reject(Reason::DiskFull)]);
    let Error::Ambiguous { request_id: Some(id), .. } = client.put("a", "1").await.unwrap_err() else {
        panic!("not ambiguous")
    };
    // The first attempt may still arrive, regardless of the result of this one.
    cluster.inject([Fault::Reject(Reason::DiskFull)]);
    assert!(client.resuming(id).put("a", "1").await.unwrap_err().is_ambiguous());
    let result = client.resuming(id).compare_and_swap("a", Some(bytes("0")), Some(bytes("1"))).await;
    assert!(result.unwrap_err().is_ambiguous());
}

async fn unavailable_range_is_retried_until_deadline(streams: bool) {
    let cluster = Cluster::start_for(2, streams).await;
    let client = cluster.client().await;
    cluster.inject([Fault::Reject(Reason::RangeUnavailable); 3]);
    client.put("a", "1").await.unwrap();

    // An attempt that the deadline cuts off is ambiguous, so none may begin close to it. With jitter, the first pause
    // takes 5 to 10 s. The second would take at least 10 s more, and so end after the deadline.
    let (timeout, mut options) = (Duration::from_secs(15), cluster.options());
    options.attempt_timeout = timeout;
    (options.backoff_min, options.backoff_max) = (Duration::from_secs(10), Duration::from_secs(20));
    let client = Client::connect(cluster.addresses.clone(), options).await.unwrap();
    // Open the connections to both nodes, because a new connection has less time to respond.
    for _ in 0..2 {
        client.put("a", "1").await.unwrap();
    }
    cluster.inject([Fault::Reject(Reason::RangeUnavailable); 1000]);
    let (began, earlier_puts) = (Instant::now(), cluster.world().count("put"));
    let error = client.with_timeout(timeout).put("a", "1").await.unwrap_err();
    assert!(began.elapsed() < Duration::from_secs(20));
    assert_eq!(error.reason(), Some(Reason::RangeUnavailable), "a rejection is not ambiguous: {error:?}");
    assert_eq!(cluster.world().count("put") - earlier_puts, 2);
}

async fn non_waiting_client_gets_retry_delay(streams: bool) {
    let cluster = Cluster::start_for(2, streams).await;
    cluster.inject([Fault::Reject(Reason::Overloaded)]);
    let patient = cluster.client().await;
    patient.put("a", "1").await.unwrap();
    assert_eq!(cluster.world().count("put"), 2);

    let mut options = cluster.options();
    options.wait_for_capacity = false;
    let client = Client::connect(cluster.addresses.clone(), options).await.unwrap();
    cluster.inject([Fault::Overloaded]);
    let error = client.put("b", "1").await.unwrap_err();
    assert!(
        matches!(error, Error::Rejected { reason: Reason::Overloaded, retry_after: Some(RETRY_AFTER), .. }),
        "{error:?}"
    );
    let world = cluster.world();
    assert_eq!((world.count("put"), world.value(b"b")), (3, None));
}

async fn overloaded_node_is_throttled_locally(streams: bool) {
    let cluster = Cluster::start_for(1, streams).await;
    let mut options = cluster.options();
    options.wait_for_capacity = false;
    let client = Client::connect(cluster.addresses.clone(), options).await.unwrap();
    cluster.inject(std::iter::repeat_n(Fault::Overloaded, 100));
    for _ in 0..100 {
        let error = client.put("a", "1").await.unwrap_err();
        assert!(matches!(error, Error::Rejected { reason: Reason::Overloaded, retry_after: Some(_), .. }), "{error:?}");
    }
    assert_eq!(cluster.world().count("put"), 2, "one rejection shrinks the window and the second closes it");
}

async fn client_fails_over_to_discovered_nodes(streams: bool) {
    let mut cluster = Cluster::start_for(3, streams).await;
    let mut with_learning = cluster.options();
    with_learning.discovery = Discovery::Auto;
    let client = Client::connect([cluster.addresses[0].clone()], with_learning).await.unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    let spread = |cluster: &Cluster| cluster.world().requests.iter().any(|(node, ..)| *node == 2);
    while !spread(&cluster) {
        assert!(Instant::now() < deadline, "the other nodes were never discovered");
        client.put("a", "1").await.unwrap();
    }
    cluster.kill(0);
    cluster.kill(1);
    for i in 0..20 {
        client.put(format!("k{i}"), "v").await.unwrap();
    }
    cluster.kill(2);
    let error = client.with_timeout(Duration::from_millis(500)).get("a").await.unwrap_err();
    assert!(matches!(error, Error::Unreachable { .. }), "{error:?}");
}

#[tokio::test]
async fn removed_nodes_are_dropped_unless_they_are_seeds() {
    let cluster = Cluster::start(3).await;
    let mut with_learning = cluster.options();
    with_learning.discovery = Discovery::Auto;
    with_learning.discovery_interval = Duration::from_millis(200);
    let client = Client::connect([cluster.addresses[0].clone()], with_learning).await.unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    let wait_for_targets = async |expected: &[usize]| {
        loop {
            cluster.world().requests.clear();
            // Run for longer than a node is excluded after one failure.
            let until = Instant::now() + Duration::from_millis(300);
            while Instant::now() < until {
                client.put("a", "1").await.unwrap();
            }
            let requests: BTreeSet<usize> = cluster.world().requests.iter().map(|(node, ..)| *node).collect();
            if requests.iter().eq(expected) {
                return;
            }
            assert!(Instant::now() < deadline, "{requests:?} received requests, expected {expected:?}");
        }
    };
    wait_for_targets(&[0, 1, 2]).await;
    cluster.world().node_addresses = vec![cluster.addresses[1].clone()];
    wait_for_targets(&[0, 1]).await;
}

#[tokio::test]
async fn maximum_timeout_does_not_overflow() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await.with_timeout(Duration::MAX);
    client.init().await.unwrap();
    client.put("a", "1").await.unwrap();
    assert_eq!(client.scan(Span::all(), ScanOptions::default()).collect().await.unwrap().len(), 1);
    client.run(TxnOptions::default(), |txn| async move { txn.get("a").await }).await.unwrap();
}

#[tokio::test]
async fn connect_reports_refused_connection() {
    let mut once = options();
    // Prevent a second attempt, which the deadline could cut off.
    once.backoff_min = once.timeout * 2;
    once.backoff_max = once.backoff_min;
    let error = Client::connect(["127.0.0.1:1"], once).await.err().unwrap();
    assert!(matches!(&error, Error::Unreachable { message } if message.contains("refused")), "{error}");
}

async fn scan_resumes_at_same_timestamp(streams: bool) {
    let cluster = Cluster::start_for(3, streams).await;
    let client = cluster.client().await;
    for i in 0..9 {
        client.put(format!("k{i}"), "old").await.unwrap();
    }
    for reverse in [false, true] {
        cluster.inject([Fault::BreakAfter(1), Fault::BreakAfter(2)]);
        let mut scan = client.scan(Span::prefix("k"), ScanOptions { reverse, ..ScanOptions::default() });
        let first = scan.next().await.unwrap().unwrap();
        client.put("k5x", "new").await.unwrap();
        let rest = scan.collect().await.unwrap();
        let mut keys: Vec<_> = std::iter::once(first).chain(rest).map(|row| row.key).collect();
        if reverse {
            keys.reverse();
        }
        assert_eq!(keys, (0..9).map(|i| bytes(&format!("k{i}"))).collect::<Vec<_>>());
        client.delete("k5x").await.unwrap();
    }
    let some = client.scan(Span::all(), ScanOptions { rows_max: 3, ..ScanOptions::default() });
    assert_eq!(some.collect().await.unwrap().len(), 3);
    let mut progress = Vec::new();
    assert_eq!(client.delete_range_with_progress(Span::all(), |keys| progress.push(keys)).await.unwrap(), 9);
    assert_eq!(progress, [3, 6, 9]);
    assert!(client.scan(Span::all(), ScanOptions::default()).collect().await.unwrap().is_empty());
}

async fn ambiguous_admin_request_is_not_retried(streams: bool) {
    let cluster = Cluster::start_for(2, streams).await;
    let client = cluster.client().await;
    cluster.inject([Fault::LoseResponse]);
    let error = client.transfer_leader(2, 3).await.unwrap_err();
    assert!(matches!(error, Error::Ambiguous { request_id: None, .. }), "{error:?}");
    cluster.inject([Fault::Reject(Reason::RangeUnavailable)]);
    client.transfer_leader(2, 3).await.unwrap();
    assert_eq!(client.nodes().await.unwrap().len(), 2);
    assert_eq!(client.ranges(&flotilla_types::KeySpan::ALL, 0).await.unwrap().len(), 2);
    assert_eq!(client.init().await.unwrap(), Bytes::from_static(&[7; 16]));
}
