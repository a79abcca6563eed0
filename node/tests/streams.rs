//! Tests of `Kv.Stream`: each operation behaves like its unary RPC and is independent of the others.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_node::config::NodeConfig;
use flotilla_node::run::Node;
use flotilla_proto::codec::SmallBuffers;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::stream_operation::Operation;
use flotilla_proto::v1::stream_result::Reply;
use flotilla_proto::v1::{self, txn_request::Step};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::test_node::{Served, cluster, get, is_member, put, reason, text};

/// Both halves of a `Kv.Stream`.
struct Talk {
    to: mpsc::Sender<v1::StreamRequest>,
    answers: Streaming<v1::StreamResponse>,
}

impl Talk {
    async fn begin(at: &mut Served) -> Self {
        let (to, requests) = mpsc::channel(16);
        let answers = at.kv.stream(ReceiverStream::new(requests)).await.unwrap().into_inner();
        Self { to, answers }
    }

    /// Sends `operations` in one message, with consecutive IDs starting at `first`.
    async fn send(&self, first: u64, operations: impl IntoIterator<Item = Operation>) {
        self.send_within(first, 0, operations).await;
    }

    async fn send_within(&self, first: u64, timeout_ms: u64, operations: impl IntoIterator<Item = Operation>) {
        let numbered = (first..).zip(operations);
        let operations = numbered
            .map(|(number, operation)| v1::StreamOperation {
                operation_id: number,
                timeout_ms,
                operation: Some(operation),
            })
            .collect();
        self.to.send(v1::StreamRequest { operations }).await.unwrap();
    }

    /// Receives exactly `count` results, keyed by operation ID.
    async fn answers(&mut self, count: usize) -> BTreeMap<u64, Reply> {
        let answers = self.answers_until(|answers| answers.len() >= count).await;
        assert_eq!(answers.len(), count);
        answers
    }

    async fn answers_until(&mut self, enough: impl Fn(&BTreeMap<u64, Reply>) -> bool) -> BTreeMap<u64, Reply> {
        let mut answers = BTreeMap::new();
        while !enough(&answers) {
            for answer in self.answers.message().await.unwrap().expect("the stream ended").results {
                assert!(answers.insert(answer.operation_id, answer.reply.unwrap()).is_none(), "answered twice");
            }
        }
        answers
    }
}

fn failure(answer: &Reply) -> (Reason, bool) {
    let Reply::Failure(failure) = answer else { panic!("{answer:?} is no failure") };
    let reason: Reason = failure.reason.parse().unwrap();
    assert_eq!(tonic::Code::from(failure.code), reason.code());
    (reason, failure.retry_after_ms.is_some())
}

/// Begins a transaction that holds a lock on `key` until the returned stream is dropped.
async fn lock(at: &mut Served, key: &str) -> (mpsc::Sender<v1::TxnRequest>, Streaming<v1::TxnResponse>) {
    let (to, steps) = mpsc::channel(1);
    let step = Step::Put(v1::BatchPut { key: text(key), value: text("locked") });
    to.send(v1::TxnRequest { step: Some(step), ..Default::default() }).await.unwrap();
    let mut answers = at.kv.txn(ReceiverStream::new(steps)).await.unwrap().into_inner();
    answers.message().await.unwrap().unwrap();
    (to, answers)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_operation_is_answered_and_a_bad_one_fails_alone() {
    let mut at = cluster(|config| config.door.limits.value_bytes = 1 << 20).await;
    let mut talk = Talk::begin(&mut at).await;
    talk.send(1, [Operation::Put(put("a", "1"))]).await;
    assert!(matches!(talk.answers(1).await[&1], Reply::Put(v1::PutResponse { timestamp: Some(_) })));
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
    talk.send(10, operations).await;
    // An operation from a newer protocol version decodes as an empty one.
    let unknown = v1::StreamOperation { operation_id: 30, ..Default::default() };
    talk.to.send(v1::StreamRequest { operations: vec![unknown] }).await.unwrap();
    // Closing the request half must not lose the outstanding results.
    drop(talk.to);
    let mut answers = BTreeMap::new();
    while let Some(message) = talk.answers.message().await.unwrap() {
        answers.extend(message.results.into_iter().map(|answer| (answer.operation_id, answer.reply.unwrap())));
    }
    assert_eq!(answers.len(), 10);
    assert!(matches!(&answers[&10], Reply::Get(got) if got.value == Some(text("1"))));
    assert!(matches!(&answers[&11], Reply::Delete(_)));
    assert!(matches!(&answers[&12], Reply::CompareAndSwap(met) if !met.swapped && met.actual == Some(text("1"))));
    assert!(matches!(&answers[&13], Reply::Batch(_)));
    assert!(matches!(&answers[&14], Reply::Increment(counter) if counter.value == 7));
    assert!(matches!(&answers[&15], Reply::Transact(done) if done.results[0].value == Some(text("1"))));
    assert_eq!(failure(&answers[&16]), (Reason::TooLarge, false));
    for number in [17, 18, 30] {
        assert_eq!(failure(&answers[&number]), (Reason::Invalid, false), "{number}");
    }
    at.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_that_waits_holds_up_no_other_and_ends_at_its_own_deadline() {
    let mut at = cluster(|_| {}).await;
    let (to, _steps) = lock(&mut at, "a").await;
    let mut talk = Talk::begin(&mut at).await;
    talk.send_within(0, 60_000, [Operation::Put(put("a", "1")), Operation::Put(put("b", "1"))]).await;
    assert!(matches!(talk.answers(1).await[&1], Reply::Put(_)));
    // An eighth of the timeout is reserved for returning the error. A stalled machine may miss that margin and get an
    // ambiguous result, but not three times in a row.
    for number in 2.. {
        talk.send_within(number, 1_850, [Operation::Put(put("a", "2"))]).await;
        let reason = failure(&talk.answers(1).await[&number]).0;
        if reason == Reason::Locked {
            break;
        }
        assert!(number < 4, "{reason}");
    }
    drop(to);
    assert!(matches!(talk.answers(1).await[&0], Reply::Put(_)));
    at.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_node_refuses_operations_and_not_the_stream() {
    let mut at = cluster(|config| config.door.in_flight_max = 3).await;
    let (to, _steps) = lock(&mut at, "a").await;
    let mut talk = Talk::begin(&mut at).await;
    talk.send(0, (0..5).map(|_| Operation::Put(put("a", "1")))).await;
    let refused = talk.answers(3).await;
    assert!(refused.values().all(|answer| failure(answer) == (Reason::Overloaded, true)), "{refused:?}");
    drop(to);
    assert!(talk.answers(2).await.values().all(|answer| matches!(answer, Reply::Put(_))));
    talk.send(9, [Operation::Get(get("a"))]).await;
    assert!(matches!(&talk.answers(1).await[&9], Reply::Get(got) if got.value == Some(text("1"))));
    at.node.stop().await.unwrap();
}

/// Blocks `puts` puts on a lock. Asserts that a later get still completes, and that all other operations succeed once
/// the lock is released. Retries, because on a loaded machine the adaptive limit may briefly reject operations.
async fn nothing_is_refused(at: &mut Served, puts: usize, rest: &[Operation]) {
    for tries in 1.. {
        let (to, _steps) = lock(at, "a").await;
        let mut talk = Talk::begin(at).await;
        talk.send_within(0, 60_000, (0..puts).map(|_| Operation::Put(put("a", "1")))).await;
        talk.send_within(5000, 60_000, [Operation::Get(get("b"))]).await;
        let mut answers = talk.answers_until(|answers| answers.contains_key(&5000)).await;
        talk.send_within(2000, 60_000, rest.iter().cloned()).await;
        // This RPC uses the same connection, so the node has received the earlier messages when it returns.
        at.admin.status(v1::StatusRequest {}).await.unwrap();
        drop(to);
        answers.extend(talk.answers(puts + 1 + rest.len() - answers.len()).await);
        let refused = answers.values().find(|answer| !matches!(answer, Reply::Put(_) | Reply::Get(_)));
        if refused.is_none() {
            return;
        }
        assert!(tries < 5, "{refused:?}");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// The node has slots for exactly one full stream and the blocking transaction. If it kept reading the stream, it would
/// have to reject operations.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_sends_too_much_is_held_back_and_not_refused() {
    let mut at = cluster(|config| config.door.in_flight_max = 1025).await;
    let mut rest = vec![Operation::Get(get("b")); 100];
    rest.insert(0, Operation::Put(put("a", "2")));
    nothing_is_refused(&mut at, 1023, &rest).await;
    at.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operations_that_wait_for_a_lock_do_not_hold_up_others() {
    let mut at = cluster(|_| {}).await;
    nothing_is_refused(&mut at, 1024, &[]).await;
    at.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_makes_no_sense_ends_the_stream_after_what_came_before_was_answered() {
    let at = cluster(|_| {}).await;
    // A `BatchDelete` key has the same field number as the operations of a `StreamRequest`, so the node decodes these
    // messages as one valid operation followed by garbage.
    let operation =
        v1::StreamOperation { operation_id: 1, timeout_ms: 0, operation: Some(Operation::Put(put("a", "1"))) };
    let first = Bytes::from(prost::Message::encode_to_vec(&operation));
    let messages = [first, Bytes::from_static(b"\xff\xff")].map(|key| v1::BatchDelete { key });
    let channel = tonic::transport::Channel::from_shared(format!("http://{}", at.node.client_address())).unwrap();
    let mut raw = tonic::client::Grpc::new(channel.connect_lazy());
    raw.ready().await.unwrap();
    let codec = SmallBuffers::<v1::BatchDelete, v1::StreamResponse>::default();
    let path = tonic::codegen::http::uri::PathAndQuery::from_static("/flotilla.v1.Kv/Stream");
    let request = tonic::Request::new(tokio_stream::iter(messages));
    let mut answers = raw.streaming(request, path, codec).await.unwrap().into_inner();
    let answered = answers.message().await.unwrap().unwrap().results;
    assert!(matches!(answered[0].reply, Some(Reply::Put(_))));
    assert_eq!(reason(&answers.message().await.unwrap_err()), Reason::Invalid);
    at.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_stops_answers_what_it_has_begun_and_ends_the_stream() {
    let mut at = cluster(|_| {}).await;
    let mut talk = Talk::begin(&mut at).await;
    talk.send(0, (0..100).map(|n| Operation::Put(put(&format!("{n}"), "1")))).await;
    let answers = talk.answers(100).await;
    assert!(answers.values().all(|answer| matches!(answer, Reply::Put(_))));
    at.node.stop().await.unwrap();
    assert!(
        talk.answers.message().await.unwrap().is_none(),
        "in good order, although the client has not ended its half"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_asks_the_wrong_node_is_told_of_a_better_one() {
    let mut at = cluster(|_| {}).await;
    let dir = tempfile::tempdir().unwrap();
    let mut config = NodeConfig::local(dir.path().to_owned());
    config.join = vec![at.node.peer_address().to_string()];
    let other = Node::start(config, None).await.unwrap();
    is_member(&other).await;
    let first = at.node.client_address().to_string();
    let address = format!("http://{}", other.client_address());
    at.kv = v1::kv_client::KvClient::connect(address).await.unwrap();
    let mut talk = Talk::begin(&mut at).await;
    let told = loop {
        talk.send(0, [Operation::Get(get("a"))]).await;
        let message = talk.answers.message().await.unwrap().unwrap();
        if let Some(leader) = message.leaders.into_iter().next() {
            break leader;
        }
    };
    assert_eq!(told, v1::RangeLeader { start: Bytes::new(), end: None, address: first });
    other.stop().await.unwrap();
    at.node.stop().await.unwrap();
}
