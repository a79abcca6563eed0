//! Tests of the public gRPC API over a real socket, using the generated client instead of the SDK: results, limits and
//! error reasons.

use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_proto::v1::{self, batch_op};
use flotilla_types::{RequestId, keys};
use tonic::Request;
use tonic::transport::Channel;
use tonic_types::StatusExt;

use crate::test_node::{eventually, get, http_get, put, reason, start, start_initialized, text};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn basic_operations_work() {
    let mut server = start_initialized(|_| {}).await;
    let written = server.kv.put(put("a", "1")).await.unwrap().into_inner().timestamp.unwrap();
    let read = server.kv.get(get("a")).await.unwrap().into_inner();
    assert_eq!((read.value, read.written_at), (Some(text("1")), Some(written)));
    assert_eq!(server.kv.get(get("b")).await.unwrap().into_inner().value, None);

    let swap = |expected: Option<&str>, new: Option<&str>| v1::CompareAndSwapRequest {
        key: text("a"),
        expected: expected.map(text),
        new: new.map(text),
        request_id: None,
        ..Default::default()
    };
    let swapped = server.kv.compare_and_swap(swap(Some("0"), Some("2"))).await.unwrap().into_inner();
    assert_eq!((swapped.swapped, swapped.actual), (false, Some(text("1"))));
    assert!(server.kv.compare_and_swap(swap(Some("1"), Some("2"))).await.unwrap().into_inner().swapped);

    let put_op =
        |key: &str| v1::BatchOp { op: Some(batch_op::Op::Put(v1::BatchPut { key: text(key), value: text("x") })) };
    let delete_op = v1::BatchOp { op: Some(batch_op::Op::Delete(v1::BatchDelete { key: text("a") })) };
    let ops = vec![put_op("b"), put_op("c"), put_op("d"), delete_op];
    server.kv.batch(v1::BatchRequest { ops, request_id: None, ..Default::default() }).await.unwrap();

    let scan = v1::ScanRequest { chunk_bytes: 8, ..Default::default() };
    assert_eq!(keys_of(&mut server.kv, scan.clone()).await, ["b", "c", "d"]);
    assert_eq!(keys_of(&mut server.kv, v1::ScanRequest { reverse: true, ..scan.clone() }).await, ["d", "c", "b"]);
    assert_eq!(keys_of(&mut server.kv, v1::ScanRequest { rows_max: 2, ..scan.clone() }).await, ["b", "c"]);

    let delete = v1::DeleteRangeRequest {
        start: text("b"),
        end: Some(text("d")),
        keys_max: 0,
        request_id: None,
        ..Default::default()
    };
    assert_eq!(server.kv.delete_range(delete).await.unwrap().into_inner().keys, Some(2));
    server.kv.delete(v1::DeleteRequest { key: text("d"), request_id: None, ..Default::default() }).await.unwrap();
    assert!(keys_of(&mut server.kv, scan).await.is_empty());
    server.node.stop().await.unwrap();
}

async fn keys_of(kv: &mut KvClient<Channel>, scan: v1::ScanRequest) -> Vec<String> {
    let mut stream = kv.scan(scan).await.unwrap().into_inner();
    let (mut keys, mut timestamp) = (Vec::new(), None);
    while let Some(chunk) = stream.message().await.unwrap() {
        assert_eq!(*timestamp.get_or_insert(chunk.timestamp), chunk.timestamp, "all chunks are read at one timestamp");
        keys.extend(chunk.rows.iter().map(|row| String::from_utf8(row.key.to_vec()).unwrap()));
    }
    keys
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_are_deduplicated_and_scan_chunks_are_bounded() {
    let mut server = start_initialized(|_| {}).await;
    let now_ms = server.kv.put(put("x", "first")).await.unwrap().into_inner().timestamp.unwrap().wall / 1_000_000;
    let id = Some(Bytes::copy_from_slice(&RequestId::new(now_ms, 7, 1).0));
    let once = v1::PutRequest { request_id: id.clone(), ..put("x", "once") };
    let first = server.kv.put(once.clone()).await.unwrap().into_inner();
    server.kv.put(put("x", "between")).await.unwrap();
    assert_eq!(server.kv.put(once).await.unwrap().into_inner(), first, "a retry returns the original response");
    assert_eq!(server.kv.get(get("x")).await.unwrap().into_inner().value, Some(text("between")));

    let large = "v".repeat(700 << 10);
    for n in 0..4 {
        server.kv.put(put(&format!("large/{n}"), &large)).await.unwrap();
    }
    server.kv.put(put("larger", &"w".repeat(3 << 20))).await.unwrap();
    let mut chunks =
        server.kv.scan(v1::ScanRequest { start: text("l"), ..Default::default() }).await.unwrap().into_inner();
    let mut sizes = Vec::new();
    while let Some(chunk) = chunks.message().await.unwrap() {
        let bytes: usize = chunk.rows.iter().map(|row| row.key.len() + row.value.len()).sum();
        assert!(bytes <= 1 << 20 || chunk.rows.len() == 1, "{bytes} bytes in {} rows", chunk.rows.len());
        sizes.push(chunk.rows.len());
    }
    assert_eq!(sizes.iter().sum::<usize>(), 6, "{sizes:?}");
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_requests_are_rejected_with_reasons() {
    let mut server = start(|_| {}).await;
    let error = server.kv.get(get("a")).await.unwrap_err();
    assert_eq!(reason(&error), Reason::NotInitialized);
    let status = server.admin.status(v1::StatusRequest {}).await.unwrap().into_inner();
    assert!(status.cluster_id.is_empty());
    server.node.stop().await.unwrap();

    let mut server = start_initialized(|config| config.gateway.admission.limits.value_bytes = 1 << 20).await;
    assert_eq!(reason(&server.admin.init(v1::InitRequest::default()).await.unwrap_err()), Reason::AlreadyInitialized);
    let long = "k".repeat((16 << 10) + 1);
    assert_eq!(reason(&server.kv.get(get(&long)).await.unwrap_err()), Reason::TooLarge);
    let error = server.kv.put(put("a", &"v".repeat((1 << 20) + 1))).await.unwrap_err();
    assert_eq!(reason(&error), Reason::TooLarge);
    assert!(error.message().contains("1048576"), "{}", error.message());
    server.kv.put(put(&"k".repeat(16 << 10), &"v".repeat(1 << 20))).await.unwrap();

    let bad_id = v1::PutRequest { request_id: Some(text("short")), ..put("a", "1") };
    assert_eq!(reason(&server.kv.put(bad_id).await.unwrap_err()), Reason::Invalid);
    let from_the_future = RequestId::new(9_000_000_000_000, 1, 1).0;
    let future = v1::PutRequest { request_id: Some(Bytes::copy_from_slice(&from_the_future)), ..put("a", "1") };
    assert_eq!(reason(&server.kv.put(future).await.unwrap_err()), Reason::FutureTimestamp);

    let batch = |keys: &[&str]| {
        let delete = |key: &&str| v1::BatchOp { op: Some(batch_op::Op::Delete(v1::BatchDelete { key: text(key) })) };
        v1::BatchRequest { ops: keys.iter().map(delete).collect(), request_id: None, ..Default::default() }
    };
    assert_eq!(reason(&server.kv.batch(batch(&[])).await.unwrap_err()), Reason::Invalid);
    assert_eq!(reason(&server.kv.batch(batch(&["a", "a"])).await.unwrap_err()), Reason::Invalid);
    let empty = v1::BatchRequest { ops: vec![v1::BatchOp { op: None }], ..Default::default() };
    assert_eq!(reason(&server.kv.batch(empty).await.unwrap_err()), Reason::Invalid);
    server.admin.split(v1::SplitRequest { key: keys::user(b"m").into_bytes(), lifetime_ms: None }).await.unwrap();
    server.kv.batch(batch(&["a", "z"])).await.unwrap();

    let backwards = v1::ScanRequest { start: text("b"), end: Some(text("a")), ..Default::default() };
    assert_eq!(reason(&server.kv.scan(backwards).await.unwrap_err()), Reason::Invalid);
    let future = v1::Timestamp { wall: u64::MAX / 2, logical: 0 };
    let ahead = v1::ScanRequest { at: Some(future), ..Default::default() };
    let mut stream = server.kv.scan(ahead).await.unwrap().into_inner();
    assert_eq!(reason(&stream.message().await.unwrap_err()), Reason::FutureTimestamp);

    let target = v1::ChangeReplicasRequest { range_id: 1, voters: vec![1, 77], learners: vec![] };
    assert_eq!(reason(&server.admin.change_replicas(target).await.unwrap_err()), Reason::NodeNotFound);
    let transfer = v1::TransferLeaderRequest { range_id: 999, to_store: 1 };
    assert_eq!(reason(&server.admin.transfer_leader(transfer).await.unwrap_err()), Reason::RangeNotFound);
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overloaded_node_returns_retry_delay_and_deadlines_are_enforced() {
    let mut server = start_initialized(|config| config.gateway.admission.in_flight_max = 1).await;
    for n in 0..12 {
        server.kv.put(put(&format!("{n}"), &"v".repeat(900 << 10))).await.unwrap();
    }
    // A scan that the client does not read keeps its slot, because it blocks once a few chunks are buffered.
    let held = server.kv.scan(v1::ScanRequest { chunk_bytes: 1, ..Default::default() }).await.unwrap();
    let status = server.kv.get(get("0")).await.unwrap_err();
    assert_eq!(reason(&status), Reason::Overloaded);
    assert!(status.get_details_retry_info().and_then(|info| info.retry_delay).is_some());
    drop(held);
    let mut request = Request::new(put("late", "1"));
    request.set_timeout(Duration::from_nanos(1));
    assert!(server.kv.put(request).await.is_err());
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_endpoints_report_whether_node_serves() {
    let server = start_initialized(|_| {}).await;
    let channel = Channel::from_shared(format!("http://{}", server.node.client_address())).unwrap().connect_lazy();
    let mut health = tonic_health::pb::health_client::HealthClient::new(channel);
    let is_serving = async || {
        let request = tonic_health::pb::HealthCheckRequest { service: "flotilla.v1.Kv".to_owned() };
        health.check(request).await.ok().filter(|response| response.get_ref().status == 1)
    };
    eventually("the health service to report that the node serves", is_serving).await;
    let http = server.node.http_address().unwrap();
    let page = http_get(http, "/readyz").await;
    assert!(page.starts_with("HTTP/1.0 200") || page.starts_with("HTTP/1.1 200"), "{page}");
    assert!(http_get(http, "/debug/pprof/profile").await.contains("404"), "profiling is off by default");
    server.node.stop().await.unwrap();

    let fresh = start(|config| config.gateway.profiling = true).await;
    let http = fresh.node.http_address().unwrap();
    assert!(http_get(http, "/debug/pprof/profile?seconds=0").await.contains("400"));
    assert!(http_get(http, "/healthz").await.contains(" 200 "), "the process is alive before init");
    let page = http_get(http, "/readyz").await;
    assert!(page.contains("503") && page.contains("flotilla init"), "{page}");
    fresh.node.stop().await.unwrap();
}
