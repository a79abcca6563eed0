//! Tests of transactions through the public gRPC API, on a single node with several ranges.

use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_client::{Batch, Error, Lock, TxnOptions, Writes};
use flotilla_kv::TxnConfig;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::outcome_response::Outcome;
use flotilla_proto::v1::{self, transact_op::Op, txn_request::Step, txn_response::Reply};
use flotilla_types::keys;
use futures::StreamExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::test_node::{self, TestNode, eventually, reason, text};

/// Starts a single-node cluster with splits at `c`, `e` and `g`.
async fn start_with_splits() -> TestNode {
    start_with_txn_config(TxnConfig::default()).await
}

async fn start_with_txn_config(txn: TxnConfig) -> TestNode {
    let mut server = test_node::start_initialized(|config| config.gateway.txn = txn).await;
    for split_key in ["c", "e", "g"] {
        server
            .admin
            .split(v1::SplitRequest { key: keys::user(split_key.as_bytes()).into_bytes(), lifetime_ms: None })
            .await
            .unwrap();
    }
    server
}

impl TestNode {
    async fn value(&mut self, key: &str) -> Option<String> {
        let reply =
            self.kv.get(v1::GetRequest { key: name(key), at: None, ..Default::default() }).await.unwrap().into_inner();
        reply.value.map(|value| String::from_utf8(value.to_vec()).unwrap())
    }

    async fn put(&mut self, key: &str, value: &str) -> v1::Timestamp {
        let put = v1::PutRequest { key: name(key), value: text(value), request_id: None, ..Default::default() };
        self.kv.put(put).await.unwrap().into_inner().timestamp.unwrap()
    }

    async fn txn(&self, begin: v1::TxnBegin) -> Txn {
        let (steps, requests) = mpsc::channel(4);
        let mut kv = self.kv.clone();
        let responses = kv.txn(ReceiverStream::new(requests)).await.unwrap().into_inner();
        let mut txn = Txn { id: Bytes::new(), steps, responses, handle: None, failures: 0 };
        let Reply::Begun(begun) = txn.step(Step::Begin(begin)).await else { panic!("begin failed") };
        txn.id = begun.txn_id;
        txn
    }
}

/// The client side of one `Kv.Txn` stream.
struct Txn {
    id: Bytes,
    steps: mpsc::Sender<v1::TxnRequest>,
    responses: Streaming<v1::TxnResponse>,
    handle: Option<Bytes>,
    failures: u32,
}

impl Txn {
    async fn send(&mut self, request: v1::TxnRequest) -> Reply {
        self.steps.send(request).await.unwrap();
        let response = self.responses.message().await.unwrap().unwrap();
        self.handle = response.handle.or(self.handle.take());
        let reply = response.reply.unwrap();
        self.failures += u32::from(matches!(reply, Reply::Failure(_)));
        reply
    }

    async fn step(&mut self, step: Step) -> Reply {
        self.send(v1::TxnRequest { step: Some(step), ..Default::default() }).await
    }

    async fn get(&mut self, key: &str) -> Option<String> {
        self.get_or_failure(key).await.unwrap()
    }

    async fn get_or_failure(&mut self, key: &str) -> Result<Option<String>, String> {
        match self.step(Step::Get(v1::TxnGet { key: name(key), lock: 0 })).await {
            Reply::Value(value) => Ok(value.value.map(|value| String::from_utf8(value.to_vec()).unwrap())),
            Reply::Failure(failure) => Err(failure.reason),
            other => panic!("{other:?}"),
        }
    }

    async fn put(&mut self, key: &str, value: &str) -> Reply {
        self.step(Step::Put(v1::BatchPut { key: name(key), value: text(value) })).await
    }

    async fn commit(&mut self) -> Reply {
        self.step(Step::Commit(v1::TxnCommit { failures: self.failures })).await
    }
}

/// Pads `key` to a typical length, because RocksDB's filters treat short keys differently.
fn name(key: &str) -> Bytes {
    format!("{key}/of a usual length").into()
}

fn begin() -> v1::TxnBegin {
    v1::TxnBegin::default()
}

/// Returns the options of a transaction whose writes lock their keys at once.
fn unbuffered() -> v1::TxnBegin {
    v1::TxnBegin { unbuffered: true, ..begin() }
}

fn failed(reply: &Reply) -> &str {
    if let Reply::Failure(failure) = reply { &failure.reason } else { panic!("{reply:?}") }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_become_visible_at_commit() {
    let mut server = start_with_splits().await;
    let mut txn = server.txn(begin()).await;
    assert_eq!(txn.get("a").await, None);
    for key in ["a", "c", "e", "g"] {
        assert!(matches!(txn.put(key, "1").await, Reply::Done(_)));
    }
    assert_eq!(txn.get("c").await.as_deref(), Some("1"), "a transaction reads its own writes");
    let scan = v1::TxnScan { start: text("a"), chunk_bytes: 0, ..Default::default() };
    let Reply::Scan(chunk) = txn.step(Step::Scan(scan)).await else { panic!() };
    let keys: Vec<_> = chunk.rows.iter().map(|row| row.key.clone()).collect();
    assert_eq!(keys, ["a", "c", "e", "g"].map(name));
    let handle = txn.handle.clone().unwrap();
    let Reply::Committed(committed) = txn.commit().await else { panic!() };
    for key in ["a", "c", "e", "g"] {
        assert_eq!(server.value(key).await.as_deref(), Some("1"));
    }
    let outcome = server.kv.outcome(v1::OutcomeRequest { handle }).await.unwrap().into_inner();
    assert_eq!((outcome.outcome(), outcome.timestamp), (Outcome::Committed, committed.timestamp));
    let before = server.put("a", "2").await;
    server.put("a", "3").await;
    let past = v1::GetRequest { key: name("a"), at: Some(before), ..Default::default() };
    assert_eq!(server.kv.get(past).await.unwrap().into_inner().value, Some(text("2")));
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnect_rolls_back_transaction() {
    let mut server = start_with_splits().await;
    let mut txn = server.txn(unbuffered()).await;
    txn.put("a", "1").await;
    txn.put("e", "1").await;
    let handle = txn.handle.clone().unwrap();
    drop(txn);
    // These puts wait for the transaction's locks.
    server.put("a", "2").await;
    server.put("e", "2").await;
    assert_eq!(server.value("a").await.as_deref(), Some("2"));
    let outcome = server.kv.outcome(v1::OutcomeRequest { handle }).await.unwrap().into_inner();
    assert_eq!(outcome.outcome(), Outcome::Aborted);
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_transaction_is_aborted_despite_live_client() {
    let mut server = start_with_txn_config(TxnConfig { age_max: Duration::from_secs(1), ..TxnConfig::default() }).await;
    let mut txn = server.txn(unbuffered()).await;
    // On a slow machine, either put may already fail.
    let first = txn.put("a", "1").await;
    let second = if matches!(first, Reply::Done(_)) { txn.put("e", "1").await } else { first };
    // These puts wait for the transaction's locks.
    server.put("a", "2").await;
    server.put("e", "2").await;
    let reply = if matches!(second, Reply::Done(_)) { txn.commit().await } else { second };
    assert_eq!(failed(&reply), "TXN_TOO_OLD");
    assert_eq!(server.value("a").await.as_deref(), Some("2"));
    let mut reader = server.txn(unbuffered()).await;
    eventually("the transaction to expire", async || reader.get_or_failure("a").await.err()).await;
    assert_eq!(reader.get_or_failure("a").await, Err("TXN_FAILED".to_owned()));
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_to_savepoint_undoes_only_later_writes() {
    let mut server = start_with_splits().await;
    let mut txn = server.txn(begin()).await;
    txn.put("a", "1").await;
    assert!(matches!(txn.step(Step::Savepoint("s".to_owned())).await, Reply::Done(_)));
    txn.put("a", "2").await;
    txn.put("e", "2").await;
    assert!(matches!(txn.step(Step::RollbackTo("s".to_owned())).await, Reply::Done(_)));
    assert_eq!(txn.get("a").await.as_deref(), Some("1"));
    assert_eq!(txn.get("e").await, None);
    assert_eq!(failed(&txn.step(Step::RollbackTo("t".to_owned())).await), "INVALID");
    txn.put("g", "3").await;
    assert!(matches!(txn.commit().await, Reply::Committed(_)));
    assert_eq!(server.value("a").await.as_deref(), Some("1"));
    assert_eq!(server.value("e").await, None);
    assert_eq!(server.value("g").await.as_deref(), Some("3"));
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_policies_apply_and_lock_error_names_holder() {
    let mut server = start_with_splits().await;
    server.put("a", "0").await;
    // Use durable locks, because on a loaded machine the range may elect a new leader during the test.
    let durable = v1::TxnBegin { durable_locks: true, ..begin() };
    let (mut holder, mut other) = (server.txn(durable).await, server.txn(begin()).await);
    let lock = v1::TxnGet { key: name("a"), lock: v1::LockStrength::Update.into() };
    assert!(matches!(holder.step(Step::Get(lock.clone())).await, Reply::Value(_)));
    let with_policy = |wait: v1::WaitPolicy| v1::TxnRequest {
        step: Some(Step::Get(lock.clone())),
        wait: wait.into(),
        ..Default::default()
    };
    let Reply::Failure(failure) = other.send(with_policy(v1::WaitPolicy::Error)).await else { panic!() };
    assert_eq!((&failure.reason[..], failure.key), ("LOCKED", Some(name("a"))));
    assert_eq!(failure.other_txn_id.as_ref(), Some(&holder.id));
    let Reply::Value(skipped) = other.send(with_policy(v1::WaitPolicy::Skip)).await else { panic!() };
    assert_eq!(skipped.value, None);
    assert_eq!(other.get("a").await.as_deref(), Some("0"), "a lock without an intent does not block readers");
    // The reason is LOCKED only if the range responds within a fraction of a second before the deadline. The simulator
    // checks that in `lock_wait_that_times_out_names_holder`. The other timeout errors fail the transaction.
    let sent = Instant::now();
    let reply = other.send(v1::TxnRequest { timeout_ms: 1_700, ..with_policy(v1::WaitPolicy::Block) }).await;
    assert!(sent.elapsed() >= Duration::from_secs(1), "the step did not wait: {reply:?}");
    if failed(&reply) != "LOCKED" {
        assert!(["RETRY_TXN", "DEADLINE_EXCEEDED", "RANGE_UNAVAILABLE"].contains(&failed(&reply)), "{reply:?}");
        other = server.txn(begin()).await;
    }
    assert!(matches!(holder.commit().await, Reply::Committed(_)));
    assert!(matches!(other.send(with_policy(v1::WaitPolicy::Block)).await, Reply::Value(_)));
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_error_names_conflicting_key_and_transaction() {
    let mut server = start_with_splits().await;
    server.put("a", "0").await;
    let (mut reader, mut writer) = (server.txn(begin()).await, server.txn(begin()).await);
    assert_eq!(reader.get("a").await.as_deref(), Some("0"));
    writer.put("a", "1").await;
    assert!(matches!(writer.commit().await, Reply::Committed(_)));
    assert!(matches!(reader.put("a", "2").await, Reply::Done(_)), "the write is buffered");
    let Reply::Failure(failure) = reader.commit().await else { panic!("its snapshot is too old") };
    assert_eq!((&failure.reason[..], failure.key), ("RETRY_TXN", Some(name("a"))));
    assert_eq!(failure.other_txn_id.as_ref(), Some(&writer.id), "{}", failure.message);
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn batched_steps_report_existing_keys_and_keep_to_the_size_limits() {
    let server = start_with_splits().await;
    let client = test_node::single_node_client(&server.node).await;
    let large = vec![0; 6 << 20];
    client.batch(Batch::new().put("a", "old").put("h", large)).await.unwrap();
    let txn = client.begin(TxnOptions::default()).await.unwrap();
    txn.write_many(Writes::new().insert("d", "new").put("f", "new").delete("f")).await.unwrap();
    let error = txn.write_many(Writes::new().put("b", "never").insert("a", "never")).await.unwrap_err();
    let Error::Rejected { reason: Reason::KeyExists, conflict: Some(conflict), .. } = error else {
        panic!("{error:?}")
    };
    assert_eq!(conflict.key, Some(text("a")));
    for too_large in [txn.get_many(["h"; 3]).await, txn.get_many(vec!["b"; 4097]).await] {
        assert_eq!(too_large.unwrap_err().reason(), Some(Reason::TooLarge));
    }
    let (keys, expected) = (["f", "d", "a", "b", "d"], [None, Some("new"), Some("old"), None, Some("new")]);
    let found = txn.get_many_with_lock(keys, Lock::Update).await.unwrap();
    let found: Vec<_> = found.into_iter().map(|found| found.map(|found| found.value)).collect();
    assert_eq!(found, expected.map(|value| value.map(text)));
    txn.commit().await.unwrap();
    assert_eq!(client.get_many(keys).await.unwrap(), found);
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn write_skew_aborts_one_transaction() {
    let server = start_with_splits().await;
    let (mut one, mut two) = (server.txn(begin()).await, server.txn(begin()).await);
    assert_eq!(one.get("a").await, None);
    assert_eq!(two.get("e").await, None);
    one.put("e", "1").await;
    two.put("a", "2").await;
    let ends = tokio::join!(one.commit(), two.commit());
    let committed = [&ends.0, &ends.1].into_iter().filter(|end| matches!(end, Reply::Committed(_))).count();
    assert_eq!(committed, 1, "{ends:?}");
    let failure = if matches!(ends.0, Reply::Committed(_)) { &ends.1 } else { &ends.0 };
    assert!(["RETRY_TXN", "TXN_ABORTED"].contains(&failed(failure)), "{failure:?}");
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn five_way_deadlock_across_ranges_has_one_victim() {
    let server = start_with_splits().await;
    let keys = ["a", "c", "d", "e", "g"];
    let mut txns = Vec::new();
    for key in keys {
        let mut txn = server.txn(unbuffered()).await;
        assert!(matches!(txn.put(key, "own").await, Reply::Done(_)));
        txns.push(txn);
    }
    let started = Instant::now();
    let waits = txns.into_iter().zip(keys.into_iter().cycle().skip(1)).map(|(mut txn, next)| async move {
        let reply = txn.put(next, "next").await;
        let done = matches!(reply, Reply::Done(_)) && matches!(txn.commit().await, Reply::Committed(_));
        (done, started.elapsed())
    });
    let ends = futures::future::join_all(waits).await;
    assert_eq!(ends.iter().filter(|(done, _)| !done).count(), 1, "{ends:?}");
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn savepoint_does_not_revive_aborted_transaction() {
    let server = start_with_splits().await;
    let mut txns = Vec::new();
    for key in ["a", "e"] {
        let mut txn = server.txn(unbuffered()).await;
        assert!(matches!(txn.put(key, "own").await, Reply::Done(_)));
        assert!(matches!(txn.step(Step::Savepoint("s".to_owned())).await, Reply::Done(_)));
        txns.push(txn);
    }
    // The survivor stays open until the victim has received its error. Otherwise the victim could acquire its lock.
    let waits = txns.iter_mut().zip(["e", "a"]).map(|(txn, next)| txn.put(next, "next"));
    let responses = futures::future::join_all(waits).await;
    let victim = responses.iter().position(|reply| !matches!(reply, Reply::Done(_))).expect("one is aborted");
    assert_eq!(failed(&responses[victim]), "TXN_ABORTED");
    assert!(matches!(responses[1 - victim], Reply::Done(_)));
    assert_eq!(failed(&txns[victim].step(Step::RollbackTo("s".to_owned())).await), "TXN_ABORTED");
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn increments_and_conditional_transactions_apply_once() {
    let mut server = start_with_splits().await;
    let id = flotilla_types::RequestId::new(now_ms(), 7, 1);
    let id = Some(Bytes::copy_from_slice(&id.0));
    let increment = v1::IncrementRequest { key: name("a"), by: 5, request_id: id.clone(), ..Default::default() };
    for _ in 0..2 {
        assert_eq!(
            server.kv.increment(increment.clone()).await.unwrap().into_inner().value,
            5,
            "a retry does not increment again"
        );
    }
    let op = |op| v1::TransactOp { op: Some(op) };
    let request = v1::TransactRequest {
        compare: vec![v1::Compare { key: name("c"), expected: None }],
        success: vec![
            op(Op::Put(v1::BatchPut { key: name("c"), value: text("1") })),
            op(Op::Increment(v1::TransactIncrement { key: name("a"), by: 1 })),
            op(Op::Put(v1::BatchPut { key: name("g"), value: text("1") })),
        ],
        failure: vec![op(Op::Get(name("c")))],
        request_id: None,
        ..Default::default()
    };
    let first = server.kv.transact(request.clone()).await.unwrap().into_inner();
    assert!(first.succeeded);
    assert_eq!(first.results[1].value, Some(Bytes::copy_from_slice(&6i64.to_be_bytes())));
    let second = server.kv.transact(request).await.unwrap().into_inner();
    assert!(!second.succeeded);
    assert_eq!(second.results[0].value, Some(text("1")));
    // A branch that writes a key twice is executed step by step. Its retry must still be deduplicated.
    let put = |key, value| op(Op::Put(v1::BatchPut { key: name(key), value: text(value) }));
    let id = flotilla_types::RequestId::new(now_ms(), 7, 2);
    let request = v1::TransactRequest {
        compare: vec![v1::Compare { key: name("h"), expected: None }],
        success: vec![put("b", "1"), put("h", "1"), put("h", "2")],
        request_id: Some(Bytes::copy_from_slice(&id.0)),
        ..Default::default()
    };
    for _ in 0..2 {
        assert!(server.kv.transact(request.clone()).await.unwrap().into_inner().succeeded);
    }
    let mut txn = server.txn(begin()).await;
    let delete = v1::TxnDeleteRange { start: text("a"), end: Some(text("z")) };
    assert_eq!(txn.step(Step::DeleteRange(delete)).await, Reply::Deleted(5));
    assert!(matches!(txn.commit().await, Reply::Committed(_)));
    assert_eq!(server.value("g").await, None);
    let error = server.kv.outcome(v1::OutcomeRequest { handle: text("nonsense") }).await.unwrap_err();
    assert_eq!(error.code(), tonic::Code::InvalidArgument);
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_across_ranges_is_atomic() {
    let mut server = start_with_splits().await;
    let mut writer = server.kv.clone();
    let puts = tokio::spawn(async move {
        for n in 0..40 {
            let op = |key: &&str| {
                let put = v1::BatchPut { key: name(key), value: text(&n.to_string()) };
                v1::BatchOp { op: Some(v1::batch_op::Op::Put(put)) }
            };
            let ops = ["a", "c", "e", "g"].iter().map(op).collect();
            writer.batch(v1::BatchRequest { ops, request_id: None, ..Default::default() }).await.unwrap();
        }
    });
    while !puts.is_finished() {
        let mut txn = server.txn(begin()).await;
        let mut seen = Vec::new();
        for key in ["a", "c", "e", "g"] {
            match txn.step(Step::Get(v1::TxnGet { key: name(key), lock: 0 })).await {
                Reply::Value(value) => seen.push(value.value),
                Reply::Failure(failure) if failure.reason == "RETRY_TXN" => break,
                other => panic!("{other:?}"),
            }
        }
        assert!(seen.windows(2).all(|pair| pair[0] == pair[1]), "{seen:?}");
        txn.step(Step::Rollback(v1::TxnRollback {})).await;
    }
    puts.await.unwrap();
    assert_eq!(server.value("g").await.as_deref(), Some("39"));
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn delete_range_is_atomic_and_deduplicated() {
    let mut server = start_with_splits().await;
    for key in ["a", "c", "e", "g"] {
        server.put(key, "1").await;
    }
    let mut holder = server.txn(unbuffered()).await;
    holder.put("e", "2").await;
    let id = Some(Bytes::from(flotilla_types::RequestId::new(now_ms(), 1, 1).0.to_vec()));
    let delete = |end: &str, id| v1::DeleteRangeRequest {
        start: text("a"),
        end: Some(text(end)),
        request_id: id,
        ..Default::default()
    };
    let mut short = tonic::Request::new(delete("z", None));
    short.set_timeout(Duration::from_millis(500));
    assert!(server.kv.delete_range(short).await.is_err(), "a key in the span is locked");
    assert_eq!(server.value("a").await.as_deref(), Some("1"), "nothing was removed");
    assert!(matches!(holder.commit().await, Reply::Committed(_)));
    let first = server.kv.delete_range(delete("z", id.clone())).await.unwrap().into_inner();
    assert_eq!((first.keys, first.resume), (Some(4), None));
    server.put("c", "3").await;
    let second = server.kv.delete_range(delete("z", id)).await.unwrap().into_inner();
    assert_eq!((second.keys, second.timestamp), (None, first.timestamp), "a retry is deduplicated");
    assert_eq!(server.value("c").await.as_deref(), Some("3"));
    server.put("g", "3").await;
    let id = Some(Bytes::from(flotilla_types::RequestId::new(now_ms(), 1, 2).0.to_vec()));
    let bounded = v1::DeleteRangeRequest { keys_max: 1, ..delete("z", id) };
    assert_eq!(server.kv.delete_range(bounded.clone()).await.unwrap().into_inner().keys, Some(1));
    let again = server.kv.delete_range(bounded).await.unwrap().into_inner();
    assert_eq!(
        (again.keys, again.resume),
        (None, Some(text("a"))),
        "a deduplicated retry must not claim that the span is finished"
    );
    assert_eq!(server.value("g").await.as_deref(), Some("3"));
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn historical_transaction_reads_old_versions_and_rejects_writes() {
    let mut server = start_with_splits().await;
    let before = server.put("a", "1").await;
    let after = server.put("a", "2").await;
    let mut past = server.txn(v1::TxnBegin { at: Some(before), ..begin() }).await;
    assert_eq!(past.get("a").await.as_deref(), Some("1"));
    assert_eq!(past.get("e").await, None);
    assert_eq!(failed(&past.put("e", "1").await), "INVALID");
    let Reply::Committed(committed) = past.commit().await else { panic!() };
    assert_eq!(committed.timestamp, Some(before));
    let hour_ago = v1::Timestamp { wall: before.wall - 3_600_000_000_000, logical: 0 };
    let mut long_past = server.txn(v1::TxnBegin { at: Some(hour_ago), ..begin() }).await;
    assert_eq!(long_past.get("a").await, None, "an hour ago there was nothing");
    let mut stale = server.txn(v1::TxnBegin { staleness_ms: 60_000, ..begin() }).await;
    let seen = stale.get("a").await;
    let Reply::Committed(v1::TxnCommitted { timestamp: Some(then) }) = stale.commit().await else { panic!() };
    let is_then = |wrote: &v1::Timestamp| (wrote.wall, wrote.logical) <= (then.wall, then.logical);
    let was_there = [(&after, "2"), (&before, "1")].into_iter().find(|(wrote, _)| is_then(wrote));
    assert_eq!(seen.as_deref(), was_there.map(|(_, value)| value));
    assert!(then.wall + 60_000_000_000 >= after.wall, "staler than the bound: {then:?}");
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn causality_token_orders_writes_and_far_future_token_is_rejected() {
    let mut server = start_with_splits().await;
    let token = server.put("a", "1").await;
    let ahead = v1::Timestamp { wall: token.wall + 100_000_000, logical: 0 };
    let put =
        |causality_token| v1::PutRequest { key: name("c"), value: text("1"), causality_token, ..Default::default() };
    let later = server.kv.put(put(Some(ahead))).await.unwrap().into_inner().timestamp.unwrap();
    assert!((later.wall, later.logical) > (ahead.wall, ahead.logical));
    let foreign = v1::Timestamp { wall: token.wall + 60_000_000_000, logical: 0 };
    let error = server.kv.put(put(Some(foreign))).await.unwrap_err();
    assert_eq!(error.code(), tonic::Code::InvalidArgument);
    server.node.stop().await.unwrap();
}

/// Returns the Unix time in milliseconds.
fn now_ms() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
    u64::try_from(since.as_millis()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn steps_after_failed_begin_are_not_executed() {
    let mut server = start_with_splits().await;
    let (steps, requests) = mpsc::channel(4);
    // Pipeline the steps without waiting for responses.
    let unknown = Step::Begin(v1::TxnBegin { isolation: 99, ..begin() });
    let put = Step::Put(v1::BatchPut { key: name("a"), value: text("1") });
    for step in [unknown, put, Step::Commit(v1::TxnCommit::default())] {
        steps.send(v1::TxnRequest { step: Some(step), ..Default::default() }).await.unwrap();
    }
    let mut responses = server.kv.txn(ReceiverStream::new(requests)).await.unwrap().into_inner();
    assert_eq!(failed(&responses.message().await.unwrap().unwrap().reply.unwrap()), "INVALID");
    assert!(responses.message().await.unwrap().is_none(), "the stream ends after a failed begin");
    assert_eq!(server.value("a").await, None);
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn many_pipelined_steps_do_not_close_shared_connection() {
    let server = start_with_splits().await;
    let mut holder = server.txn(unbuffered()).await;
    assert!(matches!(holder.put("a", "1").await, Reply::Done(_)));
    // The first put of each other transaction must block, so that its later steps pile up.
    let first = v1::TxnRequest { step: Some(Step::Begin(unbuffered())), ..Default::default() };
    let put = Step::Put(v1::BatchPut { key: name("a"), value: text("2") });
    let put = v1::TxnRequest { step: Some(put), ..Default::default() };
    let mut others = Vec::new();
    for _ in 0..60 {
        let (sending, mut sent) = mpsc::channel::<()>(1);
        let steps = std::iter::once((first.clone(), sending.clone()));
        let steps = futures::stream::iter(steps.chain(std::iter::repeat_n((put.clone(), sending), 1_000)));
        // Yield between steps, so that each is sent in its own HTTP/2 frame.
        let steps = steps.then(|(step, _)| async move {
            tokio::task::yield_now().await;
            step
        });
        others.push(server.kv.clone().txn(steps).await.unwrap());
        assert!(sent.recv().await.is_none());
    }
    assert!(matches!(holder.commit().await, Reply::Committed(_)));
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn transactional_writes_reserve_memory_but_are_not_rejected_for_it() {
    let mut server = test_node::start_initialized(|config| {
        config.gateway.admission.limits.request_bytes = 64 << 10;
        config.gateway.admission.in_flight_bytes_max = 64 << 10;
    })
    .await;
    // Only one such write fits into the write memory.
    let large = "x".repeat(40 << 10);
    let put = |key: &str| {
        let put = Step::Put(v1::BatchPut { key: name(key), value: text(&large) });
        v1::TxnRequest { step: Some(put), timeout_ms: 60_000, ..Default::default() }
    };
    let (mut holder, mut second, mut waiting) =
        (server.txn(unbuffered()).await, server.txn(unbuffered()).await, server.txn(unbuffered()).await);
    holder.put("a", "1").await;
    // Nothing competes for the memory, so this write has reserved it by the time that it waits for the lock.
    waiting.steps.send(put("a")).await.unwrap();
    eventually("the write to wait for the lock", async || {
        let listed = server.admin.transactions(v1::TransactionsRequest::default()).await.unwrap().into_inner();
        listed.waits.iter().any(|wait| wait.waiter == waiting.id).then_some(())
    })
    .await;
    let other = v1::PutRequest { key: name("c"), value: text(&large), ..Default::default() };
    let error = server.kv.put(other).await.expect_err("the blocked write did not reserve memory");
    assert_eq!(reason(&error), Reason::Overloaded);
    assert!(
        matches!(holder.put("g", &large).await, Reply::Done(_)),
        "the lock holder proceeds although its waiters hold the memory"
    );
    second.steps.send(put("e")).await.unwrap();
    assert!(matches!(holder.commit().await, Reply::Committed(_)));
    for txn in [&mut waiting, &mut second] {
        let reply = txn.responses.message().await.unwrap().unwrap().reply;
        assert!(matches!(reply, Some(Reply::Done(_))), "{reply:?}");
    }
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn pipelined_commit_after_failed_step_commits_nothing() {
    let mut server = start_with_splits().await;
    let too_long = "b".repeat(20 << 10);
    let put = |key: &str| Step::Put(v1::BatchPut { key: name(key), value: text("1") });
    let mut pipelined = server.txn(begin()).await;
    for step in [put("a"), put(&too_long), Step::Commit(v1::TxnCommit::default())] {
        pipelined.steps.send(v1::TxnRequest { step: Some(step), ..Default::default() }).await.unwrap();
    }
    let mut responses = Vec::new();
    while let Some(response) = pipelined.responses.message().await.unwrap() {
        responses.push(response.reply.unwrap());
    }
    assert!(matches!(responses[0], Reply::Done(_)));
    assert_eq!(responses[1..].iter().map(failed).collect::<Vec<_>>(), ["TOO_LARGE", "TXN_FAILED"]);
    assert_eq!(server.value("a").await, None);
    // A client that acknowledges the failure can commit the remaining steps.
    let mut txn = server.txn(begin()).await;
    txn.put("a", "2").await;
    assert_eq!(failed(&txn.put(&too_long, "2").await), "TOO_LARGE");
    assert!(matches!(txn.commit().await, Reply::Committed(_)));
    assert_eq!(server.value("a").await.as_deref(), Some("2"));
    server.node.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_ended_by_node_carries_reason() {
    let server = start_with_splits().await;
    let (mut large, mut idle) = (server.txn(begin()).await, server.txn(begin()).await);
    let put = Step::Put(v1::BatchPut { key: name("a"), value: vec![0; 18 << 20].into() });
    large.steps.send(v1::TxnRequest { step: Some(put), ..Default::default() }).await.unwrap();
    assert_eq!(reason(&large.responses.message().await.unwrap_err()), Reason::TooLarge);
    server.node.stop().await.unwrap();
    assert_eq!(reason(&idle.responses.message().await.unwrap_err()), Reason::NodeNotServing);
}

#[tokio::test(flavor = "multi_thread")]
async fn conditional_transaction_with_oversized_result_is_rejected() {
    let mut server = start_with_splits().await;
    let large = "x".repeat(6 << 20);
    server.put("a", &large).await;
    server.put("h", &large).await;
    let read = |key: &str| v1::TransactOp { op: Some(Op::Get(name(key))) };
    // Read within one range, then across two.
    for keys in [["a"; 8], ["a", "h", "a", "h", "a", "h", "a", "h"]] {
        let request = v1::TransactRequest { success: keys.map(read).into(), ..Default::default() };
        let error = server.kv.transact(request).await.unwrap_err();
        assert_eq!(error.code(), tonic::Code::InvalidArgument, "{}", error.message());
    }
    server.node.stop().await.unwrap();
}
