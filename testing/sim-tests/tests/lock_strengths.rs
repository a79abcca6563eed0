//! Lock strengths, the handover and the loss of unreplicated locks, and their release at savepoints.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{GetManyRequest, KvError, RetryReason, Router, Txn, TxnConfig, TxnOptions};
use flotilla_sim::Cluster;
use flotilla_types::{Isolation, Key, Strength, Wait, Write, keys};
use futures::future::{Either, join, select};

const LONG: Duration = Duration::from_secs(30);
const LEVELS: [Isolation; 3] = [Isolation::ReadCommitted, Isolation::Snapshot, Isolation::Serializable];

fn key(name: &str) -> Key {
    keys::user(name.as_bytes())
}

fn value(text: &'static str) -> Option<Bytes> {
    Some(Bytes::from_static(text.as_bytes()))
}

fn run<T: Send + 'static, F>(cluster: &mut Cluster, call: impl FnOnce(Router, Duration) -> F) -> T
where
    F: Future<Output = Result<T, KvError>> + Send + 'static,
{
    cluster.call(1, LONG, call).unwrap().result.unwrap()
}

/// Starts a cluster in which the keys `a` and `z` exist, in different ranges.
fn cluster() -> Cluster {
    let mut cluster = Cluster::with_txn_config(1, 3, TxnConfig::default());
    assert!(cluster.split(&key("m")));
    for name in ["a", "z"] {
        assert_eq!(cluster.put(1, &key(name), "old", LONG).unwrap().result, Ok(()));
    }
    cluster
}

fn begin(router: &Router, isolation: Isolation) -> Result<Txn, KvError> {
    router.begin(TxnOptions { isolation, ..TxnOptions::default() })
}

/// Locks a row without waiting, and returns its value.
async fn lock(txn: &mut Txn, name: &str, strength: Strength, deadline: Duration) -> Result<Option<Bytes>, KvError> {
    let request = GetManyRequest { keys: vec![key(name)], lock: Some(strength), bytes_max: 1 << 20 };
    let mut rows = txn.lock_rows(request, Wait::Error, deadline).await?;
    Ok(rows.pop().flatten().map(|row| row.value))
}

/// Returns whether another transaction could lock a row now.
async fn is_free(router: &Router, name: &str, strength: Strength, deadline: Duration) -> Result<bool, KvError> {
    let mut txn = begin(router, Isolation::ReadCommitted)?;
    let before = txn.savepoint()?;
    match lock(&mut txn, name, strength, deadline).await {
        Err(KvError::Locked(_)) => Ok(false),
        locked => locked.and(txn.rollback_and_unlock(before, deadline).await).map(|()| true),
    }
}

async fn write(router: &Router, write: Write, deadline: Duration) -> Result<(), KvError> {
    router.write(router.request_id()?, write, deadline).await.map(drop)
}

#[test]
fn key_share_lock_coexists_with_puts_but_not_with_deletions() {
    for (isolation, unbuffered) in LEVELS.into_iter().flat_map(|level| [(level, false), (level, true)]) {
        run(&mut cluster(), move |router, deadline| async move {
            let (mut first, mut second) = (begin(&router, isolation)?, begin(&router, Isolation::ReadCommitted)?);
            lock(&mut first, "a", Strength::KeyShared, deadline).await?;
            let options = TxnOptions { isolation: Isolation::ReadCommitted, unbuffered, ..TxnOptions::default() };
            let mut writer = router.begin(options)?;
            writer.write(key("a"), value("new"), Wait::Error, deadline).await?;
            assert_eq!(lock(&mut second, "a", Strength::KeyShared, deadline).await?, value("old"));
            assert!(!is_free(&router, "a", Strength::Shared, deadline).await?);
            let deleted = writer.write(key("a"), None, Wait::Error, deadline).await;
            assert!(matches!(deleted, Err(KvError::Locked(_))), "{deleted:?}");
            writer.commit(deadline).await?;
            second.commit(deadline).await?;
            first.commit(deadline).await
        });
    }
}

#[test]
fn key_share_lock_ignores_a_put_after_the_snapshot_but_not_a_deletion() {
    for isolation in [Isolation::Snapshot, Isolation::Serializable] {
        run(&mut cluster(), move |router, deadline| async move {
            let mut txn = begin(&router, isolation)?;
            for name in ["a", "z"] {
                txn.get(key(name), Wait::Block, deadline).await?;
            }
            router.clock().sleep(router.clock().max_offset() * 3).await;
            write(&router, Write::Put { key: key("a"), value: "new".into() }, deadline).await?;
            write(&router, Write::Delete { key: key("z") }, deadline).await?;
            assert_eq!(lock(&mut txn, "a", Strength::KeyShared, deadline).await?, value("old"));
            let deleted = lock(&mut txn, "z", Strength::KeyShared, deadline).await;
            assert!(matches!(deleted, Err(KvError::RetryTxn { .. })), "{isolation:?}: {deleted:?}");
            Ok(())
        });
    }
}

#[test]
fn row_lock_at_read_committed_returns_the_newest_version_and_keeps_the_snapshot() {
    run(&mut cluster(), |router, deadline| async move {
        let mut txn = begin(&router, Isolation::ReadCommitted)?;
        txn.begin_statement()?;
        txn.get(key("a"), Wait::Block, deadline).await?;
        let snapshot = txn.read_timestamp();
        write(&router, Write::Put { key: key("a"), value: "new".into() }, deadline).await?;
        assert_eq!(lock(&mut txn, "a", Strength::NoKeyExclusive, deadline).await?, value("new"));
        txn.write(key("a"), value("newer"), Wait::Block, deadline).await?;
        txn.flush_writes(Wait::Block, deadline).await?;
        assert_eq!(txn.read_timestamp(), snapshot);

        txn.write_covered(vec![(key("c"), value("own"))], deadline).await?;
        let own = GetManyRequest { keys: vec![key("c")], lock: Some(Strength::Exclusive), bytes_max: 1 << 20 };
        assert!(txn.lock_rows(own, Wait::Skip, deadline).await?[0].is_some(), "a buffered row must not be skipped");

        // An absent row is not locked.
        assert_eq!(lock(&mut txn, "b", Strength::Exclusive, deadline).await?, None);
        let mut inserter = begin(&router, Isolation::ReadCommitted)?;
        inserter.write(key("b"), value("new"), Wait::Error, deadline).await?;
        assert_eq!(lock(&mut txn, "b", Strength::Exclusive, deadline).await?, None);
        txn.commit(deadline).await
    });
}

/// Begins a transaction that writes `a`, and locks `z` or also writes it.
fn open_holder(cluster: &mut Cluster, isolation: Isolation, writes: bool) -> Txn {
    run(cluster, move |router, deadline| async move {
        let mut txn = begin(&router, isolation)?;
        txn.write(key("a"), value("new"), Wait::Block, deadline).await?;
        lock(&mut txn, "z", Strength::Exclusive, deadline).await?;
        if writes {
            txn.write(key("z"), value("new"), Wait::Block, deadline).await?;
        }
        Ok(txn)
    })
}

#[test]
fn locks_survive_a_split_a_transfer_and_idleness() {
    for (isolation, writes) in LEVELS.into_iter().zip([false, true, false]) {
        for event in ["split", "transfer", "idleness"] {
            let mut cluster = cluster();
            let txn = open_holder(&mut cluster, isolation, writes);
            let next = cluster.leader(&key("z")).unwrap() % 3 + 1;
            match event {
                "split" => assert!(cluster.split(&key("y"))),
                "transfer" => assert!(cluster.transfer(&key("z"), next)),
                _ => cluster.run_for(Duration::from_secs(20)),
            }
            run(&mut cluster, move |router, deadline| async move {
                assert!(!is_free(&router, "z", Strength::KeyShared, deadline).await?, "{isolation:?}, {event}");
                txn.commit(deadline).await
            });
            assert_eq!(cluster.failures(), Vec::<String>::new());
        }
    }
}

#[test]
fn lock_lost_in_a_crash_fails_the_commit_below_serializable() {
    for (isolation, writes) in [(Isolation::ReadCommitted, false), (Isolation::Snapshot, true)] {
        let mut cluster = cluster();
        for (name, store) in [("a", 1), ("z", 3)] {
            assert!(cluster.leader(&key(name)) == Some(store) || cluster.transfer(&key(name), store));
        }
        let txn = open_holder(&mut cluster, isolation, writes);
        cluster.crash(3, Duration::from_secs(1));
        cluster.run_for(Duration::from_secs(10));
        let committed = run(&mut cluster, move |_, deadline| async move { Ok(txn.commit(deadline).await) });
        let is_lost = matches!(committed, Err(KvError::RetryTxn { reason: RetryReason::LocksLost, .. }));
        assert!(is_lost, "{isolation:?}: {committed:?}");
        assert_eq!(cluster.get(1, &key("a"), LONG).unwrap().result, Ok(Some("old".to_owned())));
    }
}

#[test]
fn rollback_releases_the_later_locks_upgrades_and_intents() {
    for (isolation, durable_locks) in LEVELS.into_iter().flat_map(|level| [(level, false), (level, true)]) {
        let mut cluster = cluster();
        run(&mut cluster, move |router, deadline| async move {
            let mut txn = router.begin(TxnOptions { isolation, durable_locks, ..TxnOptions::default() })?;
            lock(&mut txn, "a", Strength::Shared, deadline).await?;
            let before = txn.savepoint()?;
            lock(&mut txn, "a", Strength::Exclusive, deadline).await?;
            txn.write(key("z"), None, Wait::Block, deadline).await?;
            txn.flush_writes(Wait::Block, deadline).await?;
            assert!(!is_free(&router, "a", Strength::Shared, deadline).await?);

            txn.rollback_and_unlock(before, deadline).await?;
            assert!(is_free(&router, "a", Strength::Shared, deadline).await?, "{isolation:?}");
            assert!(!is_free(&router, "a", Strength::NoKeyExclusive, deadline).await?, "{isolation:?}");
            assert!(is_free(&router, "z", Strength::Exclusive, deadline).await?, "{isolation:?}");
            txn.commit(deadline).await
        });
        assert_eq!(cluster.get(1, &key("z"), LONG).unwrap().result, Ok(Some("old".to_owned())));
    }
}

/// After the crash, the range knows only the upgrade, so releasing that would also drop the lock from before it.
#[test]
fn rollback_keeps_an_earlier_lock_that_was_lost_and_acquired_again() {
    let mut cluster = cluster();
    for (name, store) in [("a", 1), ("z", 3)] {
        assert!(cluster.leader(&key(name)) == Some(store) || cluster.transfer(&key(name), store));
    }
    let mut txn = run(&mut cluster, |router, deadline| async move {
        let mut txn = begin(&router, Isolation::Serializable)?;
        txn.write(key("a"), value("new"), Wait::Block, deadline).await?;
        lock(&mut txn, "z", Strength::KeyShared, deadline).await?;
        Ok(txn)
    });
    cluster.crash(3, Duration::from_secs(1));
    cluster.run_for(Duration::from_secs(10));
    run(&mut cluster, move |router, deadline| async move {
        let before = txn.savepoint()?;
        lock(&mut txn, "z", Strength::Exclusive, deadline).await?;
        let now = router.clock().now()?;
        txn.forward_to(now, deadline).await?;
        txn.rollback_and_unlock(before, deadline).await?;
        assert!(!is_free(&router, "z", Strength::Removal, deadline).await?);
        txn.commit(deadline).await
    });
}

/// The edge of the first wait is still registered when the second one begins.
#[test]
fn wait_that_has_ended_is_not_part_of_a_deadlock() {
    run(&mut cluster(), |router, deadline| async move {
        let mut first = begin(&router, Isolation::ReadCommitted)?;
        let mut second = begin(&router, Isolation::ReadCommitted)?;
        lock(&mut first, "a", Strength::Exclusive, deadline).await?;
        lock(&mut second, "z", Strength::Exclusive, deadline).await?;
        let (before, pause) = (first.savepoint()?, Duration::from_millis(200));
        {
            let cancelled = pin!(first.get_and_lock(key("z"), Strength::Exclusive, Wait::Block, deadline));
            let is_waiting = matches!(select(cancelled, router.clock().sleep(pause)).await, Either::Right(_));
            assert!(is_waiting, "the step must wait for the lock");
        }
        first.rollback_and_unlock(before, deadline).await?;
        let commits_later = async {
            router.clock().sleep(pause).await;
            first.commit(deadline).await
        };
        let waits = second.get_and_lock(key("a"), Strength::Exclusive, Wait::Block, deadline);
        let (committed, locked) = join(commits_later, waits).await;
        committed.and(locked)?;
        second.commit(deadline).await
    });
}
