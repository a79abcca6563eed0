//! Locks, fences, sessions, barriers, queues and topics on one node.

use std::time::Duration;

use flotilla_client::{
    Batch, Branch, ClaimOptions, Client, LockOptions, NewTask, Reason, Retry, Span, Transact, TxnOptions,
};
use flotilla_types::RequestId;

use super::{LONG_TTL, reason, wait_for_waiters};
use crate::test_node::{TIMEOUT, eventually, single_node_client, soon, start_initialized};

/// The cases share a node, because starting one takes longer than most of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recipes_work_through_the_sdk() {
    let server = start_initialized(|_| {}).await;
    let client = single_node_client(&server.node).await;
    Box::pin(abandoned_acquisitions_are_released(&client)).await;
    Box::pin(every_write_of_a_fenced_client_carries_the_fence(&client)).await;
    Box::pin(what_a_session_owns_ends_with_it(&client)).await;
    Box::pin(transactions_move_a_task_through_a_topic_once(&client)).await;
    Box::pin(resumed_requests_take_effect_once(&client)).await;
    soon("the example", Box::pin(super::example::tour(client))).await.unwrap();
    server.node.stop().await.unwrap();
}

async fn abandoned_acquisitions_are_released(client: &Client) {
    let session = client.session(LONG_TTL).await.unwrap();
    let first = session.try_lock("l").await.unwrap().unwrap();
    assert!(session.try_lock("l").await.unwrap().is_none());
    let briefly = LockOptions { wait: Duration::from_millis(20), ..LockOptions::default() };
    assert!(session.lock_with("l", briefly).await.unwrap().is_none());
    assert_eq!(client.lock_state("l").await.unwrap().waiters, 0);
    tokio::select! {
        _ = session.lock("l") => panic!("the lock has two holders"),
        () = wait_for_waiters(client, "l", 1) => {}
    }
    wait_for_waiters(client, "l", 0).await;

    let token = first.fence().token;
    drop(first);
    let second = soon("the lock", session.campaign("l", "a")).await.unwrap();
    assert!(second.fence().token > token);
    let mut observer = client.observe_lock("l");
    assert_eq!(observer.next().await.unwrap().holder.unwrap().value, "a");
    second.proclaim("b").await.unwrap();
    assert_eq!(soon("a new value", observer.next()).await.unwrap().holder.unwrap().value, "b");
    drop((second, session));
    assert_eq!(soon("the release", observer.next()).await.unwrap().holder, None);
}

async fn every_write_of_a_fenced_client_carries_the_fence(client: &Client) {
    let guard = client.session(LONG_TTL).await.unwrap().lock("f/l").await.unwrap();
    let fenced = client.fenced(guard.fence());
    let (queue, topic) = (fenced.queue("f/q"), fenced.topic("f/t"));
    let subscription = topic.subscription("s");
    let offset = client.topic("f/t").subscription("s").create().await.unwrap();
    let write = async |offset| {
        [
            fenced.put("f/a", "1").await.err(),
            fenced.delete("f/a").await.err(),
            fenced.compare_and_swap("f/a", None, Some("2".into())).await.err(),
            fenced.delete_range(Span::prefix("f/")).await.err(),
            fenced.batch(Batch::new().put("f/b", "3")).await.err(),
            fenced.increment("f/c", 1).await.err(),
            fenced.transact(Transact::new().success(Branch::new().put("f/d", "4"))).await.err(),
            fenced.run(TxnOptions::default(), |txn| async move { txn.put("f/e", "5").await }).await.err(),
            queue.enqueue(["x", "y"].map(NewTask::new)).await.err(),
            {
                let task = soon("a task", client.queue("f/q").claim(ClaimOptions::default())).await.unwrap().remove(0);
                queue.complete([task.claim], Batch::new()).await.err()
            },
            topic.publish(["x", "y"]).await.err(),
            subscription.acknowledge(offset..=offset, Batch::new()).await.err(),
        ]
    };
    let errors = Box::pin(write(offset)).await;
    assert!(errors.iter().all(Option::is_none), "{errors:?}");
    guard.release().await.unwrap();
    assert_eq!(Box::pin(write(offset + 1)).await.map(|error| error?.reason()), [Some(Reason::Fenced); 12]);
}

async fn what_a_session_owns_ends_with_it(client: &Client) {
    let session = client.session(LONG_TTL).await.unwrap();
    let (owned, barrier) = (client.owned_by(&session), client.barrier("b"));
    owned.put("a", "").await.unwrap();
    owned.compare_and_swap("b", None, Some("".into())).await.unwrap();
    owned.batch(Batch::new().put("c", "")).await.unwrap();
    owned.transact(Transact::new().success(Branch::new().put("d", ""))).await.unwrap();
    assert_eq!(reason(owned.increment("e", 1).await), Some(Reason::Invalid));
    assert_eq!(reason(owned.begin(TxnOptions::default()).await), Some(Reason::Invalid));
    let keys = async || client.get_many(["a", "b", "c", "d", "e"]).await.unwrap().iter().flatten().count();
    assert_eq!(keys().await, 4);
    for member in ["x", "y"] {
        session.join_group("g", member, "address").await.unwrap();
    }
    session.leave_group("g", "x").await.unwrap();
    let mut observer = client.observe_group("g");
    assert_eq!(observer.next().await.unwrap().iter().map(|member| &member.name).collect::<Vec<_>>(), ["y"]);
    assert!(barrier.raise(Some(&session)).await.unwrap());
    assert!(!barrier.wait(Duration::ZERO).await.unwrap());

    drop(session);
    assert!(barrier.wait(TIMEOUT).await.unwrap());
    assert_eq!(soon("an empty group", observer.next()).await.unwrap(), []);
    eventually("the keys to be deleted", async || (keys().await == 0).then_some(())).await;
    assert_eq!(reason(owned.put("a", "").await), Some(Reason::SessionExpired));
}

async fn resumed_requests_take_effect_once(client: &Client) {
    let (name, session) = ("resumed", client.session(LONG_TTL).await.unwrap());
    let guard = session.try_lock(name).await.unwrap().unwrap();
    let [join, proclaim, claim] = [1, 2, 3].map(|n| RequestId::new(guard.fence().token.wall / 1_000_000, 1, n));
    let joined_at = session.resuming(join).join_group(name, "m", "").await.unwrap();
    session.leave_group(name, "m").await.unwrap();
    assert_eq!(session.resuming(join).join_group(name, "m", "").await.unwrap(), joined_at);
    assert!(client.group_members(name).await.unwrap().is_empty());

    client.resuming(proclaim).proclaim(guard.fence(), "old").await.unwrap();
    guard.proclaim("new").await.unwrap();
    client.resuming(proclaim).proclaim(guard.fence(), "old").await.unwrap();
    assert_eq!(client.lock_state(name).await.unwrap().holder.unwrap().value, "new");

    // This id has found no task and never will, so the wait has to continue with a new one.
    let queue = client.resuming(claim).queue(name);
    assert!(queue.claim(ClaimOptions { wait: Duration::ZERO, ..ClaimOptions::default() }).await.unwrap().is_empty());
    client.queue(name).enqueue([NewTask::new("x")]).await.unwrap();
    assert_eq!(soon("a task", queue.claim(ClaimOptions::default())).await.unwrap().len(), 1);
    session.close().await.unwrap();
}

async fn transactions_move_a_task_through_a_topic_once(client: &Client) {
    let (queue, subscription) = (client.queue("q"), &client.topic("t").subscription("s"));
    let offset = subscription.create().await.unwrap();
    let claim = async || soon("a task", queue.claim(ClaimOptions::default())).await.unwrap().remove(0);
    let enqueue = client.run(TxnOptions::default(), |txn| async move { txn.enqueue("q", [NewTask::new("x")]).await });
    let (stale, ids) = tokio::join!(claim(), enqueue);
    assert_eq!(ids.unwrap().value, [&stale.claim.task_id]);
    queue.extend(&stale.claim, LONG_TTL).await.unwrap();
    queue.fail(&stale.claim, "broken", Retry::After(Duration::ZERO)).await.unwrap();
    let current = claim().await;
    assert_eq!(current.attempt, 2);

    for (task, expected) in [(&stale, Some(Reason::Fenced)), (&current, None)] {
        let forward = client.run(TxnOptions::default(), |txn| async move {
            txn.publish("t", [task.payload.clone()]).await?;
            txn.complete("q", [task.claim.clone()]).await
        });
        assert_eq!(reason(forward.await), expected);
    }
    let messages = subscription.pull(10, TIMEOUT).await.unwrap();
    assert_eq!(messages.iter().map(|message| &message.payload).collect::<Vec<_>>(), ["x"]);
    for expected in [None, Some(Reason::Fenced)] {
        let consume = client.run(TxnOptions::default(), |txn| async move {
            txn.increment("consumed", 1).await?;
            txn.acknowledge(subscription, offset..=offset).await
        });
        assert_eq!(reason(consume.await), expected);
    }
    assert_eq!(client.increment("consumed", 0).await.unwrap(), 1);
}
