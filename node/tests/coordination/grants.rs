//! The grants that each request needs, the sessions of other users, and revocation.

use flotilla_client::{Access, Span};
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::{self, txn_request::Step};
use futures::FutureExt as _;
use futures::future::join_all;
use tonic::transport::Channel;

use super::locks::fenced_writes;
use super::watch::events;
use super::{LONG, acquire, final_reason, put_op, request_id, session, txn, txn_failures, wait_for_waiters};
use crate::test_node::secure::SecureNode;
use crate::test_node::{reason, text};

/// Creates a user with grants on prefixes, and connects as that user.
async fn new_user(cluster: &SecureNode, name: &str, grants: &[(Access, &'static str)]) -> Channel {
    let grants: Vec<_> = grants.iter().map(|(access, prefix)| (*access, Span::prefix(*prefix))).collect();
    cluster.user(name, &grants).await;
    cluster.channel(Some(name)).await
}

/// Sends every request that names an object, and checks that it is denied unless `granted` includes what it needs.
async fn check_requests(user: &Channel, name: &str, granted: &[Access]) {
    macro_rules! needs {
        ($access:ident, $($rpc:tt)*) => {
            rpc!(user, $($rpc)*).map(|result| (Access::$access, stringify!($($rpc)*), result.err())).boxed()
        };
    }
    let (start, end, name) = (text(name), Some(text(&format!("{name}z"))), || name.to_owned());
    let offsets = || v1::Acknowledgement { topic: name(), ..Default::default() };
    let requests = [
        needs!(Read, Watches.watch, WatchRequest { start, end }),
        needs!(ReadWrite, Locks.acquire, AcquireRequest { name: name() }),
        needs!(ReadWrite, Locks.release, ReleaseRequest { name: name() }),
        needs!(ReadWrite, Locks.proclaim, ProclaimRequest { fence: Some(v1::Fence { name: name(), token: None }) }),
        needs!(Read, Locks.get, GetLockRequest { name: name() }),
        needs!(Read, Locks.observe, GetLockRequest { name: name() }),
        needs!(ReadWrite, Groups.join, JoinGroupRequest { group: name() }),
        needs!(ReadWrite, Groups.leave, LeaveGroupRequest { group: name() }),
        needs!(Read, Groups.get, GetGroupRequest { group: name() }),
        needs!(Read, Groups.observe, GetGroupRequest { group: name() }),
        needs!(ReadWrite, Barriers.raise, RaiseBarrierRequest { name: name() }),
        needs!(ReadWrite, Barriers.lower, LowerBarrierRequest { name: name() }),
        needs!(Read, Barriers.wait, WaitBarrierRequest { name: name(), wait_ms: 1 }),
        needs!(ReadWrite, Barriers.enter, EnterBarrierRequest { name: name() }),
        needs!(ReadWrite, Barriers.leave, LeaveBarrierRequest { name: name() }),
        needs!(Write, Queues.enqueue, EnqueueRequest { queue: name() }),
        needs!(ReadWrite, Queues.claim, ClaimRequest { queue: name() }),
        needs!(ReadWrite, Queues.complete, CompleteRequest { queue: name() }),
        needs!(ReadWrite, Queues.fail, FailRequest { queue: name() }),
        needs!(ReadWrite, Queues.extend, ExtendRequest { queue: name() }),
        needs!(Read, Queues.stats, QueueStatsRequest { queue: name() }),
        needs!(Read, Queues.dead_letters, DeadLettersRequest { queue: name() }),
        needs!(ReadWrite, Queues.requeue_dead_letters, ChangeDeadLettersRequest { queue: name() }),
        needs!(ReadWrite, Queues.delete_dead_letters, ChangeDeadLettersRequest { queue: name() }),
        needs!(Write, Topics.publish, PublishRequest { topic: name() }),
        needs!(ReadWrite, Topics.subscribe, SubscriptionRequest { topic: name() }),
        needs!(ReadWrite, Topics.unsubscribe, SubscriptionRequest { topic: name() }),
        needs!(Read, Topics.pull, PullRequest { topic: name() }),
        needs!(ReadWrite, Topics.acknowledge, AcknowledgeRequest { acknowledgement: Some(offsets()) }),
        needs!(Read, Topics.get, GetTopicRequest { topic: name() }),
        needs!(Write, Queues.complete, CompleteRequest { queue: "w/q".into(), writes: vec![put_op(&name(), "")] }),
        needs!(Write, Topics.acknowledge, AcknowledgeRequest { writes: vec![put_op(&name(), "")] }),
    ];
    for (needed, request, error) in join_all(requests).await {
        let is_denied = error.as_ref().map(reason) == Some(Reason::PermissionDenied);
        assert_eq!(is_denied, !granted.contains(&needed), "{request} on {}: {error:?}", name());
    }
    let steps = [
        (Access::Write, Step::Enqueue(v1::TxnEnqueue { queue: name(), tasks: Vec::new() })),
        (Access::ReadWrite, Step::Complete(v1::TxnComplete { queue: name(), claims: Vec::new() })),
        (Access::Write, Step::Publish(v1::TxnPublish { topic: name(), payloads: Vec::new() })),
        (Access::ReadWrite, Step::Acknowledge(offsets())),
    ];
    join_all(steps.map(async |(needed, step)| {
        let expected = if granted.contains(&needed) { Reason::Invalid } else { Reason::PermissionDenied };
        assert_eq!(txn_failures(user, vec![step.clone()]).await, [expected], "{step:?}");
    }))
    .await;
}

#[tokio::test]
async fn each_request_needs_its_grants() {
    let cluster = SecureNode::start(|_| {}).await;
    let grants = [(Access::Read, "read/"), (Access::Write, "write/"), (Access::ReadWrite, "w/")];
    let alice = new_user(&cluster, "alice", &grants).await;
    fails!(PermissionDenied, alice, Watches.watch, WatchRequest { start: text("read/") });
    check_requests(&alice, "read/x", &[Access::Read]).await;
    check_requests(&alice, "write/x", &[Access::Write]).await;
    check_requests(&alice, "w/x", &[Access::Read, Access::Write, Access::ReadWrite]).await;
    let fence = v1::Fence { name: "write/x".into(), token: None };
    assert_eq!(fenced_writes(&alice, &fence).await, [Some(Reason::PermissionDenied); 10]);

    // The record of this transaction is in the coordination keyspace.
    let enqueue = Step::Enqueue(v1::TxnEnqueue { queue: "write/q".into(), tasks: vec![super::task("")] });
    let handle = txn(&alice, vec![enqueue]).await.remove(0).handle.unwrap();
    let outcome = ok!(alice, Kv.outcome, OutcomeRequest { handle: handle.clone() }).outcome();
    assert_eq!(outcome, v1::outcome_response::Outcome::Committed);
    fails!(PermissionDenied, new_user(&cluster, "bob", &grants).await, Kv.outcome, OutcomeRequest { handle });
    cluster.server.node.stop().await.unwrap();
}

#[tokio::test]
async fn sessions_are_private_and_revocation_ends_streams_and_waits() {
    let cluster = SecureNode::start(|_| {}).await;
    let grants = [(Access::ReadWrite, "a"), (Access::ReadWrite, "b")];
    let (alice, bob) = (new_user(&cluster, "alice", &grants).await, new_user(&cluster, "bob", &grants).await);
    let own = session(&alice).await;
    acquire(&alice, "a", &own).await;
    fails!(SessionExpired, bob, Sessions.keep_alive, KeepAliveRequest { session: own.clone() });
    fails!(SessionExpired, bob, Locks.acquire, AcquireRequest { name: "a".into(), session: own.clone() });
    fails!(SessionExpired, bob, Locks.release, ReleaseRequest { name: "a".into(), session: own.clone() });
    fails!(SessionExpired, bob, Kv.put, PutRequest { key: text("a"), session: Some(own.clone()) });
    ok!(bob, Sessions.close, CloseSessionRequest { session: own.clone() });
    let root = cluster.certs.channel(&cluster.server.node, Some("root")).await;
    ok!(root, Sessions.keep_alive, KeepAliveRequest { session: own.clone() });

    let id = request_id();
    ok!(alice, Locks.acquire, AcquireRequest { name: "b".into(), session: own.clone(), request_id: id.clone() });
    assert!(ok!(alice, Locks.release, ReleaseRequest { name: "b".into(), session: own, request_id: id }).released);

    let revoked = ok!(bob, Watches.watch, WatchRequest { start: text("a"), end: Some(text("b")) });
    let mut kept = ok!(bob, Watches.watch, WatchRequest { start: text("b"), end: Some(text("c")) });
    let observer = ok!(bob, Locks.observe, GetLockRequest { name: "a".into() });
    let waiting =
        rpc!(bob, Locks.acquire, AcquireRequest { name: "a".into(), session: session(&bob).await, wait_ms: LONG });
    let waiting = tokio::spawn(waiting);
    wait_for_waiters(&alice, "a", 1).await;
    cluster.root.revoke(Access::Read, &Span::prefix("a"), "bob").await.unwrap();
    let ended =
        [final_reason(revoked).await, final_reason(observer).await, reason(&waiting.await.unwrap().unwrap_err())];
    assert_eq!(ended, [Reason::PermissionDenied; 3]);
    ok!(alice, Kv.put, PutRequest { key: text("b") });
    assert_eq!(events(&mut kept, 1).await[0].key, "b");
    cluster.root.drop_user("bob", false).await.unwrap();
    assert_eq!(final_reason(kept).await, Reason::Unauthenticated);
    cluster.server.node.stop().await.unwrap();
}
