//! Queues and topics, on their own and as steps of a transaction.

use flotilla_proto::reason::Reason::Fenced;
use flotilla_proto::v1::{self, txn_request::Step, txn_response::Reply};
use tonic::transport::Channel;

use super::{LONG, pair, put_op, request_id, start, task, txn, txn_failures, value};
use crate::test_node::{reason, text};

async fn claim(node: Channel) -> v1::ClaimedTask {
    let claimed = ok!(node, Queues.claim, ClaimRequest { queue: "q".into(), wait_ms: LONG });
    let [task] = claimed.tasks.try_into().unwrap();
    task
}

/// Returns the numbers of ready, claimed, delayed and dead tasks.
async fn stats(node: &Channel) -> [u64; 4] {
    let stats = ok!(node, Queues.stats, QueueStatsRequest { queue: "q".into() });
    [stats.ready, stats.claimed, stats.delayed, stats.dead]
}

fn offsets(first_offset: u64, last_offset: u64) -> v1::Acknowledgement {
    v1::Acknowledgement { topic: "t".into(), subscription: "s".into(), first_offset, last_offset }
}

#[tokio::test]
async fn task_is_retried_and_completed_once() {
    let (server, node) = start(|_| {}).await;
    let waiting = tokio::spawn(claim(node.clone()));
    assert_eq!(ok!(node, Queues.claim, ClaimRequest { queue: "q".into() }).tasks, []);
    let (tasks, id) = (vec![task("now"), v1::NewTask { delay_ms: 3_600_000, ..task("later") }], request_id());
    let enqueue = || {
        rpc!(node, Queues.enqueue, EnqueueRequest { queue: "q".into(), tasks: tasks.clone(), request_id: id.clone() })
    };
    let enqueued = enqueue().await.unwrap();
    assert_eq!(enqueue().await.unwrap(), enqueued);
    let first = waiting.await.unwrap();
    assert_eq!((first.payload, first.attempt, stats(&node).await), (text("now"), 1, [0, 1, 1, 0]));

    ok!(node, Queues.extend, ExtendRequest { queue: "q".into(), claim: first.claim.clone(), lease_ms: 100 });
    let second = claim(node.clone()).await;
    fails!(Fenced, node, Queues.extend, ExtendRequest { queue: "q".into(), claim: first.claim });
    ok!(node, Queues.fail, FailRequest { queue: "q".into(), claim: second.claim, retry_after_ms: Some(0) });
    let third = claim(node.clone()).await;
    ok!(node, Queues.fail, FailRequest { queue: "q".into(), claim: third.claim, error: "bad".into(), permanent: true });
    let dead = ok!(node, Queues.dead_letters, DeadLettersRequest { queue: "q".into() }).tasks.remove(0);
    assert_eq!((&dead.task_id, dead.attempts, &dead.error[..]), (&enqueued.task_ids[0], 3, "bad"));
    let rest =
        ok!(node, Queues.dead_letters, DeadLettersRequest { queue: "q".into(), after_task_id: Some(dead.task_id) });
    assert_eq!(rest.tasks, []);

    ok!(node, Queues.requeue_dead_letters, ChangeDeadLettersRequest { queue: "q".into(), task_ids: enqueued.task_ids });
    let (last, id) = (claim(node.clone()).await.claim.unwrap(), request_id());
    let complete = |id, result| {
        let (claims, writes) = (vec![last.clone()], vec![put_op("result", result)]);
        rpc!(node, Queues.complete, CompleteRequest { queue: "q".into(), claims, writes, request_id: id })
    };
    assert_eq!(complete(id.clone(), "once").await.unwrap(), complete(id, "once").await.unwrap());
    assert_eq!(reason(&complete(None, "twice").await.unwrap_err()), Fenced);
    assert_eq!(value(&node, "result").await.unwrap(), "once");

    let tasks = vec![v1::NewTask { attempts_max: 1, ..task("") }];
    let ids = ok!(node, Queues.enqueue, EnqueueRequest { queue: "q".into(), tasks }).task_ids;
    ok!(node, Queues.fail, FailRequest { queue: "q".into(), claim: claim(node.clone()).await.claim });
    assert_eq!(stats(&node).await, [0, 0, 1, 1]);
    ok!(node, Queues.delete_dead_letters, ChangeDeadLettersRequest { queue: "q".into(), task_ids: ids });
    assert_eq!(stats(&node).await, [0, 0, 1, 0]);
    server.node.stop().await.unwrap();
}

#[tokio::test]
async fn subscription_receives_messages_until_it_acknowledges_them() {
    let (server, node) = start(|_| {}).await;
    let pull = |wait_ms| rpc!(node, Topics.pull, PullRequest { topic: "t".into(), subscription: "s".into(), wait_ms });
    ok!(node, Topics.subscribe, SubscriptionRequest { topic: "t".into(), subscription: "s".into() });
    let waiting = tokio::spawn(pull(LONG));
    assert_eq!(pull(1).await.unwrap().messages, []);
    let published =
        ok!(node, Topics.publish, PublishRequest { topic: "t".into(), payloads: vec![text("a"), text("b")] });
    let message =
        |offset, payload| v1::TopicMessage { offset, payload: text(payload), published_at: published.timestamp };
    assert_eq!(waiting.await.unwrap().unwrap().messages, [message(0, "a"), message(1, "b")]);

    let writes = vec![put_op("result", "a")];
    ok!(node, Topics.acknowledge, AcknowledgeRequest { acknowledgement: Some(offsets(0, 0)), writes });
    fails!(Fenced, node, Topics.acknowledge, AcknowledgeRequest { acknowledgement: Some(offsets(0, 1)) });
    fails!(Invalid, node, Topics.acknowledge, AcknowledgeRequest { acknowledgement: Some(offsets(1, u64::MAX)) });
    assert_eq!(value(&node, "result").await.unwrap(), "a");
    assert_eq!(pull(0).await.unwrap().messages, [message(1, "b")]);
    let state = ok!(node, Topics.get, GetTopicRequest { topic: "t".into() });
    assert_eq!((state.next_offset, state.cursors["s"]), (2, 1));
    ok!(node, Topics.unsubscribe, SubscriptionRequest { topic: "t".into(), subscription: "s".into() });
    fails!(SubscriptionNotFound, node, Topics.pull, PullRequest { topic: "t".into(), subscription: "s".into() });
    server.node.stop().await.unwrap();
}

#[tokio::test]
async fn fenced_step_prevents_the_commit_until_it_is_rolled_back() {
    let (server, node) = start(|_| {}).await;
    ok!(node, Topics.subscribe, SubscriptionRequest { topic: "t".into(), subscription: "s".into() });
    let enqueue = Step::Enqueue(v1::TxnEnqueue { queue: "q".into(), tasks: vec![task("")] });
    let publish = Step::Publish(v1::TxnPublish { topic: "t".into(), payloads: vec![text("")] });
    let enqueued = txn(&node, vec![enqueue, publish]).await.remove(0).reply.unwrap();
    let claimed = claim(node.clone()).await.claim.unwrap();
    assert_eq!(enqueued, Reply::Enqueued(v1::TxnEnqueued { task_ids: vec![claimed.task_id.clone()] }));

    let complete = Step::Complete(v1::TxnComplete { queue: "q".into(), claims: vec![claimed] });
    let put = |value| Step::Put(pair("result", value));
    let (save, undo) = (|| Step::Savepoint("s".into()), || Step::RollbackTo("s".into()));
    for step in [complete, Step::Acknowledge(offsets(0, 0))] {
        assert_eq!(txn_failures(&node, vec![step.clone(), put("once")]).await, []);
        for steps in [
            vec![put("twice"), step.clone()],
            vec![put("twice"), step.clone(), save(), undo()],
            vec![put("twice"), save(), step.clone(), Step::Release("s".into()), save(), undo()],
        ] {
            assert_eq!(txn_failures(&node, steps).await, [Fenced, Fenced]);
        }
        assert_eq!(value(&node, "result").await.unwrap(), "once");
        assert_eq!(txn_failures(&node, vec![save(), step, undo(), put("skipped")]).await, [Fenced]);
        assert_eq!(value(&node, "result").await.unwrap(), "skipped");
    }
    server.node.stop().await.unwrap();
}
