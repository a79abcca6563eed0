//! Tests of the SDK's transactions, with injected faults.

use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_client::{
    Branch, Client, Compared, Error, Outcome, Reason, Span, Transact, Txn, TxnHandle, TxnOptions, Wait, Writes,
};

use crate::fake::{Cluster, Fault};

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn default() -> TxnOptions {
    TxnOptions::default()
}

/// Increments a decimal number with a get and a put.
async fn bump(txn: &Txn, key: &str) -> Result<u32, Error> {
    let found = txn.get(bytes(key)).await?;
    let next = found.map_or(0, |found| std::str::from_utf8(&found.value).unwrap().parse().unwrap()) + 1;
    txn.put(bytes(key), next.to_string()).await?;
    Ok(next)
}

#[tokio::test]
async fn writes_are_visible_to_self_at_once_and_to_others_after_commit() {
    let cluster = Cluster::start(2).await;
    let client = cluster.client().await;
    client.put("old", "1").await.unwrap();
    let txn = client.begin(default()).await.unwrap();
    assert!(txn.get("old").await.unwrap().is_some());
    assert!(txn.handle().await.is_none(), "nothing is locked yet");
    for i in 0..5 {
        txn.put(format!("k{i}"), "v").await.unwrap();
    }
    txn.delete("old").await.unwrap();
    assert_eq!(txn.increment("n", 7).await.unwrap(), 7);
    assert_eq!(txn.compare_and_set("k0", Some(bytes("v")), Some(bytes("w"))).await.unwrap(), Compared::Set);
    assert_eq!(txn.compare_and_set("k0", None, None).await.unwrap(), Compared::Mismatch(Some(bytes("w"))));
    assert_eq!(txn.get_for_update("k0").await.unwrap().unwrap().value, bytes("w"));
    assert_eq!(txn.get_for_share("old").await.unwrap(), None);
    let keys = |rows: Vec<flotilla_client::Row>| rows.into_iter().map(|row| row.key).collect::<Vec<_>>();
    let all: Vec<_> = (0..5).map(|i| bytes(&format!("k{i}"))).collect();
    assert_eq!(keys(txn.scan(Span::prefix("k")).collect().await.unwrap()), all);
    let last: Vec<_> = all.iter().rev().take(3).cloned().collect();
    assert_eq!(keys(txn.scan(Span::prefix("k")).reverse().rows_max(3).collect().await.unwrap()), last);
    assert_eq!(txn.delete_range(Span::prefix("k4")).await.unwrap(), 1);
    assert_eq!(client.get("k0").await.unwrap(), None, "others see nothing yet");
    let handle = txn.handle().await.unwrap();
    let at = txn.commit().await.unwrap();
    assert_eq!(client.get("k0").await.unwrap().unwrap().written_at, at);
    assert_eq!(client.get("k4").await.unwrap(), None);
    let handle = TxnHandle::new(handle.as_bytes().clone());
    assert_eq!(client.outcome(&handle).await.unwrap(), Outcome::Committed(at));
}

#[tokio::test]
async fn transaction_survives_lock_error_and_rolls_back_to_savepoint() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let txn = client.begin(default()).await.unwrap();
    txn.put("a", "1").await.unwrap();
    txn.savepoint("s").await.unwrap();
    txn.put("a", "2").await.unwrap();
    cluster.inject_at([("txn put", Fault::Reject(Reason::Locked)), ("txn put", Fault::Reject(Reason::DiskFull))]);
    let Error::Rejected { reason: Reason::Locked, conflict: Some(conflict), .. } =
        txn.with_wait(Wait::Error).put("b", "1").await.unwrap_err()
    else {
        panic!("expected a LOCKED error with a conflict")
    };
    assert_eq!(conflict.key, Some(bytes("contended")));
    assert!(txn.get("a").await.is_ok(), "LOCKED leaves the transaction usable");
    txn.put("b", "1").await.unwrap_err();
    assert_eq!(txn.get("a").await.unwrap_err().reason(), Some(Reason::TxnFailed));
    txn.rollback_to("s").await.unwrap();
    txn.release("s").await.unwrap();
    assert_eq!(txn.rollback_to("s").await.unwrap_err().reason(), Some(Reason::Invalid));
    txn.commit().await.unwrap();
    assert_eq!(cluster.world().value(b"a"), Some(bytes("1")));
    assert_eq!(cluster.world().value(b"b"), None);
}

#[tokio::test]
async fn run_retries_after_conflicts() {
    let cluster = Cluster::start(2).await;
    let client = cluster.client().await;
    cluster.inject_at([
        ("txn get", Fault::Reject(Reason::RetryTxn)),
        ("txn put", Fault::Reject(Reason::TxnAborted)),
        ("txn put", Fault::Reject(Reason::RangeUnavailable)),
        ("commit", Fault::Reject(Reason::RetryTxn)),
    ]);
    let done = client.run(default(), |txn| async move { bump(&txn, "a").await }).await.unwrap();
    assert_eq!((done.value, done.attempts), (1, 5));
    assert_eq!(client.get("a").await.unwrap().unwrap().written_at, done.timestamp);
    assert_eq!(cluster.world().count("outcome"), 0, "no commit was ambiguous");

    // The closure is rerun even if it replaces or swallows the step's error.
    cluster.inject_at([("txn put", Fault::Reject(Reason::RetryTxn)), ("txn put", Fault::Reject(Reason::RetryTxn))]);
    let mut runs = 0;
    let done = client.run(default(), |txn| {
        runs += 1;
        async move {
            match bump(&txn, "a").await {
                Err(_) if runs == 1 => Err(Error::BadResponse { message: "the closure's own error" }),
                Err(_) => Ok(0),
                done => done,
            }
        }
    });
    assert_eq!(done.await.unwrap().value, 2);
    assert_eq!(runs, 3);
}

#[tokio::test]
async fn run_retries_a_blocked_commit_and_then_locks_the_contended_key_of_a_batch() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    cluster.inject_at([("commit", Fault::Reject(Reason::Locked)), ("commit", Fault::Reject(Reason::RetryTxn))]);
    let done = client.run(default(), |txn| async move {
        let found = txn.get_many(["a", "contended"]).await?;
        txn.write_many(Writes::new().put("a", "1").delete("b")).await.map(|()| found)
    });
    let done = done.await.unwrap();
    assert_eq!((done.value, done.attempts), (vec![None, None], 3));
    let counts = ["txn get_many", "txn get_many with lock"].map(|step| cluster.world().count(step));
    assert_eq!(counts, [3, 1]);
    assert_eq!(cluster.world().value(b"a"), Some(bytes("1")));
}

#[tokio::test]
async fn concurrent_increments_are_not_lost() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client().await;
    let one = |client: Client| async move {
        for _ in 0..10 {
            client.run(default(), |txn| async move { bump(&txn, "a").await }).await.unwrap();
        }
    };
    let tasks: Vec<_> = (0..8).map(|_| tokio::spawn(one(client.clone()))).collect();
    for task in tasks {
        task.await.unwrap();
    }
    assert_eq!(cluster.world().value(b"a"), Some(bytes("80")));
}

#[tokio::test]
async fn successful_commit_with_lost_response_is_not_retried() {
    for fault in [Fault::LoseResponse, Fault::Hang] {
        let cluster = Cluster::start(3).await;
        // A commit may wait for locks for half of the timeout.
        let client = cluster.client().await.with_timeout(Duration::from_secs(6));
        cluster.inject_at([("commit", fault)]);
        let done = client.run(default(), |txn| async move { bump(&txn, "a").await }).await.unwrap();
        assert_eq!((done.value, done.attempts), (1, 1), "{fault:?}");
        let found = client.get("a").await.unwrap().unwrap();
        assert_eq!((found.value, found.written_at), (bytes("1"), done.timestamp));
        let world = cluster.world();
        let node_of = |method: &str| world.requests.iter().find(|(_, requests, _)| *requests == method).unwrap().0;
        assert_ne!(node_of("commit"), node_of("outcome"), "the outcome query must go to another node");
    }
}

#[tokio::test]
async fn lost_commit_is_aborted_before_retry() {
    let cluster = Cluster::start(2).await;
    let client = cluster.client().await;
    cluster.inject_at([("commit", Fault::LoseRequest), ("commit", Fault::Reject(Reason::Ambiguous))]);
    let done = client.run(default(), |txn| async move { bump(&txn, "a").await }).await.unwrap();
    assert_eq!((done.value, done.attempts), (1, 3));
    assert_eq!(cluster.world().count("outcome"), 2);

    // An explicit commit reports the abort to its caller.
    cluster.inject_at([("commit", Fault::LoseRequest)]);
    let txn = client.begin(default()).await.unwrap();
    txn.put("a", "9").await.unwrap();
    assert_eq!(txn.commit().await.unwrap_err().reason(), Some(Reason::TxnAborted));
    assert_eq!(cluster.world().value(b"a"), Some(bytes("1")));
}

#[tokio::test]
async fn unresolvable_commit_is_ambiguous_and_not_retried() {
    let cluster = Cluster::start(2).await;
    let client = cluster.client().await;
    cluster.world().outcomes_forgotten = true;
    cluster.inject_at([("commit", Fault::LoseResponse)]);
    let error = client.run(default(), |txn| async move { bump(&txn, "a").await }).await.unwrap_err();
    let Error::CommitUnknown { handle, .. } = &error else { panic!("{error:?}") };
    assert!(error.is_ambiguous());
    assert_eq!(cluster.world().count("begin"), 1);
    cluster.world().outcomes_forgotten = false;
    assert!(matches!(client.outcome(handle).await.unwrap(), Outcome::Committed(_)));

    // The commit is also ambiguous if the outcome query keeps failing until the deadline.
    cluster.inject_at([("commit", Fault::LoseRequest)]);
    cluster.inject([Fault::Reject(Reason::RangeUnavailable); 1000]);
    let hurried = client.with_timeout(Duration::from_secs(3));
    let began = Instant::now();
    let error = hurried.run(default(), |txn| async move { bump(&txn, "b").await }).await.unwrap_err();
    assert!(matches!(error, Error::CommitUnknown { .. }), "{error:?}");
    assert!(began.elapsed() < Duration::from_secs(30));
    assert_eq!(cluster.world().count("begin"), 2);
}

#[tokio::test]
async fn broken_stream_before_commit_is_not_ambiguous() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client().await;
    cluster.inject_at([("txn put", Fault::LoseResponse), ("begin", Fault::Hang), ("txn get", Fault::LoseRequest)]);
    let done = client.run(default(), |txn| async move { bump(&txn, "a").await }).await.unwrap();
    assert_eq!((done.value, done.attempts), (1, 3), "a begin that fails is not an attempt");
    assert_eq!(cluster.world().count("outcome"), 0);

    // If the node dies during the transaction, the retry uses another node.
    let shared_cluster = parking_lot::Mutex::new(cluster);
    let done = client.run(default(), |txn| {
        let shared_cluster = &shared_cluster;
        async move {
            let next = bump(&txn, "a").await?;
            {
                let mut cluster = shared_cluster.lock();
                let node = cluster.world().requests.last().unwrap().0;
                if cluster.alive() == 3 {
                    cluster.kill(node);
                }
            }
            txn.put("b", "1").await?;
            Ok::<_, Error>(next)
        }
    });
    let done = done.await.unwrap();
    let cluster = shared_cluster.into_inner();
    assert_eq!((done.value, done.attempts), (2, 2));

    // A read-only transaction needs no outcome query.
    cluster.inject_at([("commit", Fault::LoseResponse)]);
    let read = client.run(default(), |txn| async move { txn.get("a").await }).await.unwrap();
    assert_eq!((read.value.unwrap().value, read.attempts), (bytes("2"), 2));
    assert_eq!(cluster.world().count("outcome"), 0);
}

#[tokio::test]
async fn closure_error_rolls_back_and_is_returned() {
    #[derive(Debug)]
    enum Own {
        InsufficientFunds,
        Cluster,
    }
    impl From<Error> for Own {
        fn from(_: Error) -> Self {
            Self::Cluster
        }
    }
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let mut runs = 0;
    let error = client.run(default(), |txn| {
        runs += 1;
        async move {
            txn.put("a", "1").await?;
            Err::<(), _>(Own::InsufficientFunds)
        }
    });
    assert!(matches!(error.await, Err(Own::InsufficientFunds)));
    assert_eq!(runs, 1);
    rolled_back(&cluster, &client, 1).await;
    assert_eq!(cluster.world().value(b"a"), None);

    // A permanent error is not retried.
    cluster.inject_at([("txn put", Fault::Reject(Reason::TooLarge))]);
    let error = client.run(default(), |txn| async move { Ok::<_, Own>(txn.put("a", "1").await?) });
    assert!(matches!(error.await, Err(Own::Cluster)));
    assert_eq!(cluster.world().count("begin"), 2);
}

/// Waits until `count` transactions have ended, and asserts that all were rolled back.
async fn rolled_back(cluster: &Cluster, client: &Client, count: usize) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while cluster.world().ended.len() < count {
        assert!(Instant::now() < deadline, "an abandoned transaction is still open");
        client.get("a").await.unwrap();
    }
    assert!(cluster.world().ended.values().all(Option::is_none));
}

#[tokio::test]
async fn dropped_or_cancelled_transaction_is_rolled_back() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let txn = client.begin(default()).await.unwrap();
    txn.put("a", "1").await.unwrap();
    drop(txn);
    rolled_back(&cluster, &client, 1).await;

    let txn = client.begin(default()).await.unwrap();
    txn.put("a", "1").await.unwrap();
    txn.rollback().await.unwrap();
    rolled_back(&cluster, &client, 2).await;

    // A cancelled step has an unknown result, so the transaction must fail.
    cluster.inject_at([("txn put", Fault::Hang)]);
    let txn = client.begin(default()).await.unwrap();
    assert!(tokio::time::timeout(Duration::from_millis(50), txn.put("a", "1")).await.is_err());
    assert_eq!(txn.get("a").await.unwrap_err().reason(), Some(Reason::TxnFailed));
    assert_eq!(txn.commit().await.unwrap_err().reason(), Some(Reason::TxnFailed));
    rolled_back(&cluster, &client, 3).await;
    assert_eq!(cluster.world().count("commit"), 0);
}

#[tokio::test]
async fn deadline_bounds_retries_and_hung_steps() {
    let cluster = Cluster::start(2).await;
    let client = cluster.client().await.with_timeout(Duration::from_secs(4));
    cluster.inject_at(std::iter::repeat_n(("commit", Fault::Reject(Reason::RetryTxn)), 100_000));
    let began = Instant::now();
    let error = client.run(default(), |txn| async move { bump(&txn, "a").await }).await.unwrap_err();
    // The deadline may expire during a backoff, a step or the commit.
    let in_time = matches!(
        error,
        Error::Rejected { reason: Reason::RetryTxn | Reason::TxnAborted, .. } | Error::Unreachable { .. }
    );
    assert!(in_time, "{error:?}");
    assert!(began.elapsed() < Duration::from_secs(40));
    let attempts = cluster.world().count("commit");
    assert!((3..400).contains(&attempts), "{attempts} attempts, with backoffs of up to 100 ms");

    cluster.world().step_faults.clear();
    cluster.inject_at([("txn get", Fault::Hang)]);
    let (hurried, began) = (client.with_timeout(Duration::from_millis(400)), Instant::now());
    hurried.run(default(), |txn| async move { bump(&txn, "a").await }).await.unwrap_err();
    assert!(began.elapsed() < Duration::from_secs(20));
    assert_eq!(cluster.world().value(b"a"), None);
}

#[tokio::test]
async fn one_shots_apply_once_and_report_ambiguity() {
    let cluster = Cluster::start(2).await;
    let client = cluster.client().await;
    cluster.inject([Fault::LoseResponse, Fault::LoseRequest]);
    assert_eq!(client.increment("n", 5).await.unwrap(), 5);
    assert_eq!(client.increment("n", -2).await.unwrap(), 3);
    client.put("text", "no counter").await.unwrap();
    assert_eq!(client.increment("text", 1).await.unwrap_err().reason(), Some(Reason::Invalid));

    let take = Transact::new()
        .compare("seat", None)
        .success(Branch::new().put("seat", "ada").increment("n", 1))
        .failure(Branch::new().get("seat"));
    let taken = client.transact(take.clone()).await.unwrap();
    assert_eq!(
        (taken.succeeded, taken.results),
        (true, vec![None, Some(Bytes::copy_from_slice(&4_i64.to_be_bytes()))])
    );
    let taken = client.transact(take.clone()).await.unwrap();
    assert_eq!((taken.succeeded, taken.results), (false, vec![Some(bytes("ada"))]));

    // The first attempt may still be in flight when the second one reads, and could find the seat free later.
    cluster.inject([Fault::LoseRequest]);
    assert!(client.transact(take.clone()).await.unwrap_err().is_ambiguous());
    client.delete("seat").await.unwrap();
    cluster.inject([Fault::LoseResponse]);
    let taken = client.transact(take).await.unwrap();
    assert_eq!((taken.succeeded, taken.results), (true, vec![]), "the retry was deduplicated, so it has no results");
    assert_eq!(client.increment("n", 0).await.unwrap(), 5);
}

#[tokio::test]
async fn retry_locks_contended_key() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    // The fake reports `contended` as the key of every conflict.
    cluster.inject_at([("commit", Fault::Reject(Reason::RetryTxn))]);
    let work = |txn: Txn| async move {
        txn.get("other").await?;
        txn.get("contended").await?;
        txn.put("contended", "1").await
    };
    assert_eq!(client.run(default(), work).await.unwrap().attempts, 2);
    let world = cluster.world();
    assert_eq!((world.count("txn get"), world.count("txn get with lock")), (3, 1));
}
