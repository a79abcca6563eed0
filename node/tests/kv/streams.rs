//! Tests of `Kv.Stream`: each operation behaves like its unary RPC and is independent of the others.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_node::config::NodeConfig;
use flotilla_proto::codec::SmallBuffers;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::stream_operation::Operation;
use flotilla_proto::v1::stream_result::Reply;
use flotilla_proto::v1::{self, txn_request::Step};
use flotilla_types::budget::Budget;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::test_node::{TIMEOUT, TestNode, get, put, reason, start_initialized, start_node, text, wait_for_membership};

/// Both halves of a `Kv.Stream`.
struct TestStream {
    sender: mpsc::Sender<v1::StreamRequest>,
    responses: Streaming<v1::StreamResponse>,
}

impl TestStream {
    async fn begin(server: &mut TestNode) -> Self {
        let (sender, requests) = mpsc::channel(16);
        let responses = server.kv.stream(ReceiverStream::new(requests)).await.unwrap().into_inner();
        Self { sender, responses }
    }

    /// Sends `operations` in one message, with consecutive IDs starting at `first`.
    async fn send(&self, first: u64, operations: impl IntoIterator<Item = Operation>) {
        self.send_within(first, 0, operations).await;
    }

    async fn send_within(&self, first: u64, timeout_ms: u64, operations: impl IntoIterator<Item = Operation>) {
        let numbered = (first..).zip(operations);
        let operations = numbered
            .map(|(operation_id, operation)| v1::StreamOperation {
                operation_id,
                timeout_ms,
                operation: Some(operation),
            })
            .collect();
        self.sender.send(v1::StreamRequest { operations }).await.unwrap();
    }

    /// Receives exactly `count` results, keyed by operation ID.
    async fn receive(&mut self, count: usize) -> BTreeMap<u64, Reply> {
        let responses = self.receive_until(|responses| responses.len() >= count).await;
        assert_eq!(responses.len(), count);
        responses
    }

    async fn receive_until(&mut self, enough: impl Fn(&BTreeMap<u64, Reply>) -> bool) -> BTreeMap<u64, Reply> {
        let mut responses = BTreeMap::new();
        while !enough(&responses) {
            for result in self.responses.message().await.unwrap().expect("the stream ended").results {
                assert!(responses.insert(result.operation_id, result.reply.unwrap()).is_none(), "duplicate result");
            }
        }
        responses
    }
}

fn failure(result: &Reply) -> (Reason, bool) {
    let Reply::Failure(failure) = result else { panic!("{result:?} is not a failure") };
    let reason: Reason = failure.reason.parse().unwrap();
    assert_eq!(tonic::Code::from(failure.code), reason.code());
    (reason, failure.retry_after_ms.is_some())
}

/// Begins a transaction that holds a lock on `key` until the returned stream is dropped.
async fn lock(server: &mut TestNode, key: &str) -> (mpsc::Sender<v1::TxnRequest>, Streaming<v1::TxnResponse>) {
    let (sender, steps) = mpsc::channel(2);
    let begin = Step::Begin(v1::TxnBegin { unbuffered: true, ..Default::default() });
    for step in [begin, Step::Put(v1::BatchPut { key: text(key), value: text("locked") })] {
        sender.send(v1::TxnRequest { step: Some(step), ..Default::default() }).await.unwrap();
    }
    let mut responses = server.kv.txn(ReceiverStream::new(steps)).await.unwrap().into_inner();
    for _ in 0..2 {
        responses.message().await.unwrap().unwrap();
    }
    (sender, responses)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_operation_gets_result_and_invalid_ones_fail_alone() {
    let mut server = start_initialized(|config| config.gateway.admission.limits.value_bytes = 1 << 20).await;
    let mut stream = TestStream::begin(&mut server).await;
    stream.send(1, [Operation::Put(put("a", "1"))]).await;
    assert!(matches!(stream.receive(1).await[&1], Reply::Put(v1::PutResponse { timestamp: Some(_) })));
    let delete = v1::BatchOp { op: Some(v1::batch_op::Op::Delete(v1::BatchDelete { key: text("gone") })) };
    let swap = v1::CompareAndSwapRequest { key: text("a"), expected: None, new: None, ..Default::default() };
    let read = v1::TransactOp { op: Some(v1::transact_op::Op::Get(text("a"))) };
    let operations = [
        Operation::Get(get("a")),
        Operation::Delete(v1::DeleteRequest { key: text("b"), ..Default::default() }),
        Operation::CompareAndSwap(swap),
        Operation::Batch(v1::BatchRequest { ops: vec![delete], ..Default::default() }),
        Operation::Increment(v1::IncrementRequest { key: text("n"), by: 7, ..Default::default() }),
        Operation::Transact(v1::TransactRequest { success: vec![read], ..Default::default() }),
        Operation::Put(put("a", &"v".repeat((1 << 20) + 1))),
        Operation::Put(v1::PutRequest { request_id: Some(text("short")), ..put("a", "2") }),
        Operation::Batch(v1::BatchRequest::default()),
    ];
    stream.send(10, operations).await;
    // An operation from a newer protocol version decodes as an empty one.
    let unknown = v1::StreamOperation { operation_id: 30, ..Default::default() };
    stream.sender.send(v1::StreamRequest { operations: vec![unknown] }).await.unwrap();
    // Closing the request half must not lose the outstanding results.
    drop(stream.sender);
    let mut responses = BTreeMap::new();
    while let Some(message) = stream.responses.message().await.unwrap() {
        responses.extend(message.results.into_iter().map(|result| (result.operation_id, result.reply.unwrap())));
    }
    assert_eq!(responses.len(), 10);
    assert!(matches!(&responses[&10], Reply::Get(got) if got.value == Some(text("1"))));
    assert!(matches!(&responses[&11], Reply::Delete(_)));
    assert!(matches!(&responses[&12], Reply::CompareAndSwap(swap) if !swap.swapped && swap.actual == Some(text("1"))));
    assert!(matches!(&responses[&13], Reply::Batch(_)));
    assert!(matches!(&responses[&14], Reply::Increment(counter) if counter.value == 7));
    assert!(matches!(&responses[&15], Reply::Transact(done) if done.results[0].value == Some(text("1"))));
    assert_eq!(failure(&responses[&16]), (Reason::TooLarge, false));
    for operation_id in [17, 18, 30] {
        assert_eq!(failure(&responses[&operation_id]), (Reason::Invalid, false), "{operation_id}");
    }
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_operation_times_out_without_blocking_others() {
    let mut server = start_initialized(|_| {}).await;
    let (sender, _steps) = lock(&mut server, "a").await;
    let mut stream = TestStream::begin(&mut server).await;
    stream.send_within(0, 60_000, [Operation::Put(put("a", "1")), Operation::Put(put("b", "1"))]).await;
    assert!(matches!(stream.receive(1).await[&1], Reply::Put(_)));
    stream.send_within(2, 1_850, [Operation::Put(put("a", "2"))]).await;
    // The reason is LOCKED only if the range responds within a fraction of a second before the deadline. The simulator
    // checks that in `lock_wait_that_times_out_names_holder`.
    let reason = failure(&stream.receive(1).await[&2]).0;
    let timeouts = [Reason::Locked, Reason::Ambiguous, Reason::DeadlineExceeded, Reason::RangeUnavailable];
    assert!(timeouts.contains(&reason), "{reason}");
    drop(sender);
    assert!(matches!(stream.receive(1).await[&0], Reply::Put(_)));
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overloaded_node_rejects_operations_but_keeps_stream() {
    let mut server = start_initialized(|config| config.gateway.admission.in_flight_max = 3).await;
    let (sender, _steps) = lock(&mut server, "a").await;
    let mut stream = TestStream::begin(&mut server).await;
    stream.send(0, (0..5).map(|_| Operation::Put(put("a", "1")))).await;
    let rejected = stream.receive(3).await;
    assert!(rejected.values().all(|result| failure(result) == (Reason::Overloaded, true)), "{rejected:?}");
    drop(sender);
    assert!(stream.receive(2).await.values().all(|result| matches!(result, Reply::Put(_))));
    stream.send(9, [Operation::Get(get("a"))]).await;
    assert!(matches!(&stream.receive(1).await[&9], Reply::Get(got) if got.value == Some(text("1"))));
    server.node.stop().await.unwrap();
}

/// Blocks `puts` puts on a lock. Asserts that a later get still completes, and that all other operations succeed once
/// the lock is released.
async fn assert_none_rejected(server: &mut TestNode, puts: usize, rest: &[Operation]) {
    let timeout_ms = u64::try_from(TIMEOUT.as_millis()).unwrap();
    let (sender, _steps) = lock(server, "a").await;
    let mut stream = TestStream::begin(server).await;
    stream.send_within(0, timeout_ms, (0..puts).map(|_| Operation::Put(put("a", "1")))).await;
    stream.send_within(5000, timeout_ms, [Operation::Get(get("b"))]).await;
    let mut responses = stream.receive_until(|responses| responses.contains_key(&5000)).await;
    stream.send_within(2000, timeout_ms, rest.iter().cloned()).await;
    // This RPC uses the same connection, so the node has received the earlier messages when it returns.
    server.admin.status(v1::StatusRequest {}).await.unwrap();
    drop(sender);
    responses.extend(stream.receive(puts + 1 + rest.len() - responses.len()).await);
    let rejected = responses.values().find(|result| !matches!(result, Reply::Put(_) | Reply::Get(_)));
    assert!(rejected.is_none(), "{rejected:?}");
}

/// The user has slots for exactly one full stream and the blocking transaction. If it kept reading the stream, it would
/// have to reject operations.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_stream_applies_backpressure_instead_of_rejecting() {
    let mut server = start_initialized(|config| config.gateway.admission.in_flight_max = Budget::limit_for(1025)).await;
    let mut rest = vec![Operation::Get(get("b")); 100];
    rest.insert(0, Operation::Put(put("a", "2")));
    assert_none_rejected(&mut server, 1023, &rest).await;
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_limit_grows_while_operations_wait_for_lock() {
    let mut server = start_initialized(|_| {}).await;
    assert_none_rejected(&mut server, 1024, &[]).await;
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_message_ends_stream_after_earlier_results() {
    let server = start_initialized(|_| {}).await;
    // A `BatchDelete` key has the same field number as the operations of a `StreamRequest`, so the node decodes these
    // messages as one valid operation followed by garbage.
    let operation =
        v1::StreamOperation { operation_id: 1, timeout_ms: 0, operation: Some(Operation::Put(put("a", "1"))) };
    let first = Bytes::from(prost::Message::encode_to_vec(&operation));
    let messages = [first, Bytes::from_static(b"\xff\xff")].map(|key| v1::BatchDelete { key });
    let channel = tonic::transport::Channel::from_shared(format!("http://{}", server.node.client_address())).unwrap();
    let mut raw = tonic::client::Grpc::new(channel.connect_lazy());
    raw.ready().await.unwrap();
    let codec = SmallBuffers::<v1::BatchDelete, v1::StreamResponse>::default();
    let path = tonic::codegen::http::uri::PathAndQuery::from_static("/flotilla.v1.Kv/Stream");
    let request = tonic::Request::new(tokio_stream::iter(messages));
    let mut responses = raw.streaming(request, path, codec).await.unwrap().into_inner();
    let results = responses.message().await.unwrap().unwrap().results;
    assert!(matches!(results[0].reply, Some(Reply::Put(_))));
    assert_eq!(reason(&responses.message().await.unwrap_err()), Reason::Invalid);
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_ends_stream_cleanly() {
    let mut server = start_initialized(|_| {}).await;
    let mut stream = TestStream::begin(&mut server).await;
    stream.send(0, (0..100).map(|n| Operation::Put(put(&format!("{n}"), "1")))).await;
    let responses = stream.receive(100).await;
    assert!(responses.values().all(|result| matches!(result, Reply::Put(_))));
    server.node.stop().await.unwrap();
    assert!(
        stream.responses.message().await.unwrap().is_none(),
        "the stream ends cleanly although the client has not closed its half"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_leader_returns_leader_hint() {
    let mut server = start_initialized(|_| {}).await;
    let dir = tempfile::tempdir().unwrap();
    let mut config = NodeConfig::local(dir.path().to_owned());
    config.gateway.join = vec![server.node.peer_address().to_string()];
    let other = start_node(config).await;
    wait_for_membership(&other).await;
    let first = server.node.client_address().to_string();
    let address = format!("http://{}", other.client_address());
    server.kv = v1::kv_client::KvClient::connect(address).await.unwrap();
    let mut stream = TestStream::begin(&mut server).await;
    let hint = loop {
        stream.send(0, [Operation::Get(get("a"))]).await;
        let message = stream.responses.message().await.unwrap().unwrap();
        if let Some(leader) = message.leaders.into_iter().next() {
            break leader;
        }
    };
    assert_eq!(hint, v1::RangeLeader { start: Bytes::new(), end: None, address: first });
    let scanned = server.kv.scan(v1::ScanRequest::default()).await.unwrap();
    assert_eq!(v1::RangeLeader::from_metadata(scanned.metadata()), Some(hint));
    drop(scanned);
    other.stop().await.unwrap();
    server.node.stop().await.unwrap();
}
