//! Sessions, locks, fenced writes, groups and barriers.

use bytes::Bytes;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::{self, txn_request::Step};
use tonic::transport::Channel;

use super::{
    LONG, acquire, begin_with, next, pair, put_op, request_id, session, start, task, txn_failures, value,
    wait_for_waiters,
};
use crate::test_node::{reason, text};

fn transact_put(key: &str) -> Vec<v1::TransactOp> {
    vec![v1::TransactOp { op: Some(v1::transact_op::Op::Put(pair(key, ""))) }]
}

#[tokio::test]
async fn keys_are_deleted_with_their_session() {
    let (server, node) = start(|_| {}).await;
    let id = request_id();
    let lease = ok!(node, Sessions.create, CreateSessionRequest { request_id: id.clone() });
    assert_eq!(lease.ttl_ms, 10_000);
    assert_eq!(ok!(node, Sessions.create, CreateSessionRequest { request_id: id }), lease);
    assert_eq!(ok!(node, Sessions.keep_alive, KeepAliveRequest { session: lease.session.clone() }), lease);

    let owner = || Some(lease.session.clone());
    ok!(node, Kv.put, PutRequest { key: text("a"), session: owner() });
    ok!(node, Kv.batch, BatchRequest { ops: vec![put_op("b", ""), put_op("kept", "")], session: owner() });
    ok!(node, Kv.compare_and_swap, CompareAndSwapRequest { key: text("c"), new: Some(text("")), session: owner() });
    ok!(node, Kv.transact, TransactRequest { success: transact_put("d"), session: owner() });
    ok!(node, Kv.put, PutRequest { key: text("kept") });
    let keys = async || -> Vec<Bytes> {
        next(&mut ok!(node, Kv.scan, ScanRequest {})).await.rows.into_iter().map(|row| row.key).collect()
    };
    assert_eq!(keys().await, ["a", "b", "c", "d", "kept"]);
    for _ in 0..2 {
        ok!(node, Sessions.close, CloseSessionRequest { session: lease.session.clone() });
    }
    fails!(SessionExpired, node, Kv.put, PutRequest { key: text("a"), session: owner() });
    fails!(SessionExpired, node, Sessions.keep_alive, KeepAliveRequest { session: lease.session });
    assert_eq!(keys().await, ["kept"]);
    server.node.stop().await.unwrap();
}

#[tokio::test]
async fn lock_passes_to_its_waiters_in_order() {
    let (server, node) = start(|_| {}).await;
    let (session, ids) = (session(&node).await, [request_id(), request_id(), request_id()]);
    let acquire = |n: usize, wait_ms| {
        let (id, session) = (ids[n].clone(), session.clone());
        rpc!(node, Locks.acquire, AcquireRequest { name: "l".into(), session, request_id: id, wait_ms })
    };
    let release = async |n: usize| {
        let id = ids[n].clone();
        ok!(node, Locks.release, ReleaseRequest { name: "l".into(), session: session.clone(), request_id: id }).released
    };
    let mut observer = ok!(node, Locks.observe, GetLockRequest { name: "l".into() });
    assert_eq!(next(&mut observer).await.holder, None);
    let first = acquire(0, 0).await.unwrap().fence.unwrap();
    assert_eq!(acquire(0, 0).await.unwrap().fence.unwrap(), first);
    assert_eq!(next(&mut observer).await.holder.unwrap().token, first.token);
    ok!(node, Locks.proclaim, ProclaimRequest { fence: Some(first.clone()), value: text("address") });
    let holder = v1::LockHolder { session: session.clone(), token: first.token, value: text("address") };
    assert_eq!(next(&mut observer).await.holder, Some(holder));

    let busy = ok!(node, Locks.acquire, AcquireRequest { name: "l".into(), session: session.clone() });
    assert_eq!(busy, v1::AcquireResponse { fence: None, queued: false });
    assert_eq!(acquire(1, 1).await.unwrap(), v1::AcquireResponse { fence: None, queued: true });
    let last = tokio::spawn(acquire(2, LONG));
    wait_for_waiters(&node, "l", 2).await;
    assert_eq!([release(0).await, release(0).await], [true, false]);
    let second = acquire(1, LONG).await.unwrap().fence.unwrap();
    assert!(release(1).await);
    let third = last.await.unwrap().unwrap().fence.unwrap();
    let tokens = [&first, &second, &third].map(|fence| flotilla_types::Timestamp::from(fence.token.unwrap()));
    assert!(tokens[0] < tokens[1] && tokens[1] < tokens[2], "{tokens:?}");
    assert_eq!(reason(&acquire(0, LONG).await.unwrap_err()), Reason::Fenced);
    fails!(Fenced, node, Locks.proclaim, ProclaimRequest { fence: Some(first) });
    server.node.stop().await.unwrap();
}

/// Sends each kind of write with `fence`, for keys and names that start with `w/`. Returns the reasons of the failures.
pub(super) async fn fenced_writes(node: &Channel, fence: &v1::Fence) -> [Option<Reason>; 10] {
    let (fences, key, end) = (|| vec![fence.clone()], || text("w/key"), Some(text("w/l")));
    let errors = [
        rpc!(node, Kv.put, PutRequest { key: key(), fences: fences() }).await.err(),
        rpc!(node, Kv.delete, DeleteRequest { key: key(), fences: fences() }).await.err(),
        rpc!(node, Kv.compare_and_swap, CompareAndSwapRequest { key: key(), fences: fences() }).await.err(),
        rpc!(node, Kv.batch, BatchRequest { ops: vec![put_op("w/key", "")], fences: fences() }).await.err(),
        rpc!(node, Kv.increment, IncrementRequest { key: text("w/count"), by: 1, fences: fences() }).await.err(),
        rpc!(node, Kv.transact, TransactRequest { success: transact_put("w/key"), fences: fences() }).await.err(),
        rpc!(node, Kv.delete_range, DeleteRangeRequest { start: key(), end, fences: fences() }).await.err(),
        rpc!(node, Queues.enqueue, EnqueueRequest { queue: "w/q".into(), tasks: vec![task("")], fences: fences() })
            .await
            .err(),
        rpc!(node, Topics.publish, PublishRequest { topic: "w/t".into(), payloads: vec![key()], fences: fences() })
            .await
            .err(),
    ];
    let in_txn = txn_failures(node, vec![begin_with(fence), Step::Put(pair("w/txn", ""))]).await.pop();
    std::array::from_fn(|n| errors.get(n).map_or(in_txn, |error| error.as_ref().map(reason)))
}

#[tokio::test]
async fn every_kind_of_write_checks_its_fences() {
    let (server, node) = start(|_| {}).await;
    let session = session(&node).await;
    let (fence, id) = (acquire(&node, "l", &session).await, request_id());
    assert_eq!(fenced_writes(&node, &fence).await, [None; 10]);
    let increment = || {
        let (fences, id) = (vec![fence.clone()], id.clone());
        rpc!(node, Kv.increment, IncrementRequest { key: text("w/count"), by: 1, fences, request_id: id })
    };
    assert_eq!(increment().await.unwrap().value, 2);

    ok!(node, Sessions.close, CloseSessionRequest { session });
    assert_eq!(fenced_writes(&node, &fence).await, [Some(Reason::Fenced); 10]);
    assert_eq!(increment().await.unwrap().value, 2, "the retry of a committed write is not fenced");
    assert_eq!(value(&node, "w/key").await, None);

    fails!(Invalid, node, Kv.put, PutRequest { fences: vec![fence.clone(); 17] });
    fails!(Invalid, node, Kv.delete_range, DeleteRangeRequest { fences: vec![fence.clone()], resumable: true });
    assert_eq!(fenced_writes(&node, &v1::Fence { token: None, ..fence }).await, [Some(Reason::Invalid); 10]);
    server.node.stop().await.unwrap();
}

#[tokio::test]
async fn groups_and_barriers_follow_their_sessions() {
    let (server, node) = start(|_| {}).await;
    let (a, b) = (session(&node).await, session(&node).await);
    let member = |name: &str, session: &Bytes| v1::GroupMember {
        name: name.into(),
        session: session.clone(),
        value: text("address"),
    };
    ok!(node, Groups.join, JoinGroupRequest { group: "g".into(), member: Some(member("b", &b)) });
    fails!(KeyExists, node, Groups.join, JoinGroupRequest { group: "g".into(), member: Some(member("b", &a)) });
    let mut observer = ok!(node, Groups.observe, GetGroupRequest { group: "g".into() });
    assert_eq!(next(&mut observer).await.members, [member("b", &b)]);
    ok!(node, Groups.join, JoinGroupRequest { group: "g".into(), member: Some(member("a", &a)) });
    assert_eq!(next(&mut observer).await.members, [member("a", &a), member("b", &b)]);

    let raise = async |session| ok!(node, Barriers.raise, RaiseBarrierRequest { name: "b".into(), session }).raised;
    let wait = |wait_ms| rpc!(node, Barriers.wait, WaitBarrierRequest { name: "b".into(), wait_ms });
    assert_eq!([raise(None).await, raise(None).await], [true, false]);
    let since = wait(0).await.unwrap().since;
    ok!(node, Barriers.lower, LowerBarrierRequest { name: "b".into() });
    assert!(wait(0).await.unwrap().passed && raise(Some(b.clone())).await && !wait(1).await.unwrap().passed);
    assert!(ok!(node, Barriers.wait, WaitBarrierRequest { name: "b".into(), since }).passed);
    let lowered = tokio::spawn(wait(LONG));

    let enter = |session, wait_ms| {
        rpc!(node, Barriers.enter, EnterBarrierRequest { name: "d".into(), session, participants: 2, wait_ms })
    };
    let leave =
        |wait_ms| rpc!(node, Barriers.leave, LeaveBarrierRequest { name: "d".into(), session: a.clone(), wait_ms });
    assert!(!enter(a.clone(), 0).await.unwrap().passed);
    let entered = tokio::try_join!(enter(a.clone(), LONG), enter(b.clone(), LONG)).unwrap();
    assert!(entered.0.passed && entered.1.passed && !leave(1).await.unwrap().passed);
    let left = tokio::spawn(leave(LONG));

    ok!(node, Sessions.close, CloseSessionRequest { session: b });
    assert!(lowered.await.unwrap().unwrap().passed && left.await.unwrap().unwrap().passed);
    assert_eq!(next(&mut observer).await.members, [member("a", &a)]);
    ok!(node, Groups.leave, LeaveGroupRequest { group: "g".into(), member: "a".into(), session: a });
    assert_eq!(ok!(node, Groups.get, GetGroupRequest { group: "g".into() }).members, []);
    server.node.stop().await.unwrap();
}
