//! Invalid arguments, admission and timeouts.

use std::time::Duration;

use flotilla_proto::reason::{EXECUTION_TIMEOUT_HEADER, Reason};
use flotilla_proto::v1;
use futures::stream;

use super::{LONG, acquire, clients, next, session, start, task, wait_for_waiters};
use crate::test_node::{eventually, reason, soon, text};

#[tokio::test]
async fn invalid_arguments_are_rejected() {
    let (server, node) = start(|_| {}).await;
    let (id, name) = (session(&node).await, || "name".to_owned());
    for name in [String::new(), "a\0holder".to_owned(), "a".repeat(513)] {
        fails!(Invalid, node, Locks.observe, GetLockRequest { name });
    }
    for time in [1, u64::MAX] {
        fails!(Invalid, node, Sessions.create, CreateSessionRequest { ttl_ms: time });
        fails!(Invalid, node, Queues.claim, ClaimRequest { queue: name(), lease_ms: time, wait_ms: time });
    }
    fails!(Invalid, node, Sessions.keep_alive, KeepAliveRequest { session: text("short") });
    fails!(Invalid, node, Kv.put, PutRequest { session: Some(text("")) });
    fails!(
        Invalid,
        node,
        Locks.acquire,
        AcquireRequest { name: name(), session: id.clone(), request_id: Some(text("")) }
    );
    fails!(
        TooLarge,
        node,
        Locks.acquire,
        AcquireRequest { name: name(), session: id.clone(), value: vec![0; 1025].into() }
    );
    fails!(Invalid, node, Locks.proclaim, ProclaimRequest {});
    fails!(Invalid, node, Groups.join, JoinGroupRequest { group: name() });
    fails!(Invalid, node, Barriers.enter, EnterBarrierRequest { name: name(), session: id });
    for tasks in [Vec::new(), vec![task(""); 1025], vec![v1::NewTask { delay_ms: u64::MAX, ..task("") }]] {
        fails!(Invalid, node, Queues.enqueue, EnqueueRequest { queue: name(), tasks });
    }
    fails!(Invalid, node, Queues.claim, ClaimRequest { queue: name(), tasks_max: 257 });
    fails!(Invalid, node, Queues.complete, CompleteRequest { queue: name(), claims: vec![v1::TaskClaim::default()] });
    fails!(Invalid, node, Queues.fail, FailRequest { queue: name() });
    fails!(TooLarge, node, Topics.publish, PublishRequest { topic: name(), payloads: vec![vec![0; 2 << 20].into()] });
    fails!(Invalid, node, Topics.acknowledge, AcknowledgeRequest {});
    server.node.stop().await.unwrap();
}

#[tokio::test]
async fn waits_and_keepalives_have_their_own_limits() {
    let (mut server, node) =
        start(|config| (config.gateway.admission.in_flight_max, config.gateway.admission.watchers_max) = (2, 2)).await;
    let (holder, waiter) = (session(&node).await, session(&node).await);
    acquire(&node, "l", &holder).await;
    let watch = ok!(node, Watches.watch, WatchRequest {});
    let waiting =
        tokio::spawn(rpc!(node, Locks.acquire, AcquireRequest { name: "l".into(), session: waiter, wait_ms: LONG }));
    wait_for_waiters(&node, "l", 1).await;
    fails!(Overloaded, node, Groups.observe, GetGroupRequest { group: "g".into() });
    fails!(Overloaded, node, Barriers.wait, WaitBarrierRequest { name: "b".into(), wait_ms: 1 });
    drop(watch);
    eventually("a free slot", || async { rpc!(node, Watches.watch, WatchRequest {}).await.ok() }).await;

    let txns = [server.kv.txn(stream::pending()).await.unwrap(), server.kv.txn(stream::pending()).await.unwrap()];
    fails!(Overloaded, node, Sessions.create, CreateSessionRequest {});
    ok!(node, Sessions.keep_alive, KeepAliveRequest { session: holder });
    drop(txns);
    server.node.stop().await.unwrap();
    assert_eq!(reason(&waiting.await.unwrap().unwrap_err()), Reason::NodeNotServing);
}

#[tokio::test]
async fn waits_outlast_the_default_timeout_but_not_that_of_the_client() {
    let (server, node) = start(|config| config.gateway.admission.timeout = Duration::from_secs(8)).await;
    let mut watch = ok!(node, Watches.watch, WatchRequest { progress_interval_ms: 100 });
    let claim = tokio::spawn(rpc!(node, Queues.claim, ClaimRequest { queue: "q".into(), wait_ms: LONG }));
    let mut brief = tonic::Request::new(v1::ClaimRequest { queue: "q".into(), wait_ms: LONG, ..Default::default() });
    brief.metadata_mut().insert(EXECUTION_TIMEOUT_HEADER, "9500m".parse().unwrap());
    assert_eq!(clients::Queues::new(node.clone()).claim(brief).await.unwrap().into_inner().tasks, []);

    let at = ok!(node, Queues.enqueue, EnqueueRequest { queue: "q".into(), tasks: vec![task("")] }).timestamp.unwrap();
    assert_eq!(claim.await.unwrap().unwrap().tasks.len(), 1);
    let progress = async { while next(&mut watch).await.cursor.unwrap().timestamp.unwrap().wall < at.wall {} };
    soon("the cursor of an idle watch to advance", progress).await;
    server.node.stop().await.unwrap();
}
