//! Guards and other conditions, and explicit statements, with every way to commit.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{Condition, KvError, OnRollback, Owner, RetryReason, Router, TxnConfig, TxnOptions};
use flotilla_sim::Cluster;
use flotilla_types::{Isolation, Key, KeySpan, Strength, Timestamp, Wait, Write, keys};

const LONG: Duration = Duration::from_secs(30);
pub(crate) const KEPT: Owner = Owner { name: "kept", on_rollback: OnRollback::Keep };
const REMOVED: Owner = Owner { name: "removed", on_rollback: OnRollback::Remove };

fn guard() -> Condition {
    Condition::Guard(KeySpan::point(key("guarded")))
}

fn key(name: &str) -> Key {
    keys::user(name.as_bytes())
}

async fn put(router: &Router, name: &str, deadline: Duration) -> Result<(), KvError> {
    let write = Write::Put { key: key(name), value: Bytes::from_static(b"other") };
    router.write(router.request_id()?, write, deadline).await.map(drop)
}

/// The transaction's limit allows its own timestamp. A later read of the written key then forces the commit above it.
#[test]
fn a_pushed_commit_respects_guards_and_the_commit_deadline() {
    for (one_phase, parallel_commit) in [(true, true), (false, true), (false, false)] {
        let config = TxnConfig { one_phase, parallel_commit, ..TxnConfig::default() };
        let mut cluster = Cluster::with_txn_config(1, 3, config);
        for (has_deadline, changes_guarded_key) in [(false, false), (false, true), (true, false)] {
            let done = cluster.call(1, LONG, |router, deadline| async move {
                let mut txn = router.begin(TxnOptions::default())?;
                txn.get(key("read"), Wait::Block, deadline).await?;
                let limit = router.get(key("guarded"), deadline).await?.timestamp;
                if has_deadline {
                    txn.set_commit_deadline(limit);
                } else {
                    txn.rely_on(KEPT, guard(), limit);
                }
                txn.write(key("written"), Some(Bytes::new()), Wait::Block, deadline).await?;
                if changes_guarded_key {
                    put(&router, "guarded", deadline).await?;
                }
                router.get(key("written"), deadline).await?;
                txn.commit(deadline).await
            });
            match done.unwrap().result {
                Ok(_) => assert!(!has_deadline && !changes_guarded_key, "{config:?}"),
                Err(KvError::RetryTxn { .. }) => assert!(has_deadline || changes_guarded_key, "{config:?}"),
                Err(error) => panic!("{error}"),
            }
        }
    }
}

/// Below SERIALIZABLE, a reader pushes the record without waiting, and the range moves the commit by itself.
#[test]
fn a_commit_that_the_range_moves_respects_guards_and_the_commit_deadline() {
    let mut cluster = Cluster::with_txn_config(1, 3, TxnConfig::default());
    for (has_deadline, changes_guarded_key) in [(false, false), (false, true), (true, false)] {
        let done = cluster.call(1, LONG, |router, deadline| async move {
            let options = TxnOptions { isolation: Isolation::Snapshot, unbuffered: true, ..TxnOptions::default() };
            let mut txn = router.begin(options)?;
            txn.write(key("written"), Some(Bytes::new()), Wait::Block, deadline).await?;
            let limit = router.get(key("guarded"), deadline).await?.timestamp;
            if has_deadline {
                txn.set_commit_deadline(limit);
            } else {
                txn.rely_on(KEPT, guard(), limit);
            }
            if changes_guarded_key {
                put(&router, "guarded", deadline).await?;
            }
            router.get(key("written"), deadline).await?;
            txn.commit(deadline).await
        });
        match done.unwrap().result {
            Ok(_) => assert!(!has_deadline && !changes_guarded_key),
            Err(KvError::RetryTxn { .. }) => assert!(has_deadline || changes_guarded_key),
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn a_guard_that_ends_above_the_uncertainty_limit_can_be_refreshed() {
    let mut cluster = Cluster::with_txn_config(1, 3, TxnConfig::default());
    let done = cluster.call(1, LONG, |router, deadline| async move {
        // Under SERIALIZABLE, the refresh of the reads would raise the limit first.
        let mut txn = router.begin(TxnOptions { isolation: Isolation::Snapshot, ..TxnOptions::default() })?;
        txn.write(key("written"), Some(Bytes::new()), Wait::Block, deadline).await?;
        txn.get(key("read"), Wait::Block, deadline).await?;
        router.clock().sleep(router.clock().max_offset() * 3).await;
        txn.rely_on(KEPT, guard(), router.get(key("guarded"), deadline).await?.timestamp);
        router.get(key("written"), deadline).await?;
        txn.commit(deadline).await
    });
    done.unwrap().result.unwrap();
}

#[test]
fn a_read_only_transaction_checks_its_guards_only_on_request() {
    let mut cluster = Cluster::with_txn_config(1, 3, TxnConfig::default());
    let done = cluster.call(1, LONG, |router, deadline| async move {
        let limit = router.get(key("guarded"), deadline).await?.timestamp;
        put(&router, "guarded", deadline).await?;
        let (mut checked, mut unchecked) = (router.begin(TxnOptions::default())?, router.begin(TxnOptions::default())?);
        for txn in [&mut checked, &mut unchecked] {
            txn.rely_on(KEPT, guard(), limit);
            txn.set_commit_deadline(limit);
            txn.get(key("guarded"), Wait::Block, deadline).await?;
        }
        let result = checked.check_guards(deadline).await;
        assert!(matches!(result, Err(KvError::RetryTxn { .. })), "{result:?}");
        let committed = unchecked.commit(deadline).await?;
        assert!(committed.at > limit, "{committed:?} must be above {limit}");
        Ok(())
    });
    done.unwrap().result.unwrap();
}

/// An earlier holder of the lock may commit at any timestamp at which it has read the key, even ahead of this clock.
#[test]
fn a_read_committed_statement_reads_above_the_earlier_readers_of_its_locked_keys() {
    let mut cluster = Cluster::with_txn_config(1, 3, TxnConfig::default());
    let done = cluster.call(1, LONG, |router, deadline| async move {
        let ahead = router.clock().now()?.plus(router.clock().max_offset() * 4 / 5);
        let mut earlier = router.begin(TxnOptions { causality_token: Some(ahead), ..TxnOptions::default() })?;
        let later = async {
            router.clock().sleep(Duration::from_millis(50)).await;
            let mut txn = router.begin(TxnOptions { isolation: Isolation::ReadCommitted, ..TxnOptions::default() })?;
            txn.get_and_lock(key("a"), Strength::Exclusive, Wait::Block, deadline).await?;
            txn.begin_statement().map(|()| txn.read_timestamp())
        };
        let (read, snapshot) = futures::future::join(earlier.get(key("a"), Wait::Block, deadline), later).await;
        read?;
        Ok((ahead, snapshot?))
    });
    let (ahead, snapshot) = done.unwrap().result.unwrap();
    assert!(snapshot > Some(ahead), "the statement reads at {snapshot:?}, but its key was read at {ahead}");
}

#[test]
fn the_steps_of_an_explicit_statement_share_a_snapshot_under_read_committed() {
    let mut cluster = Cluster::with_txn_config(1, 3, TxnConfig::default());
    let done = cluster.call(1, LONG, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions { isolation: Isolation::ReadCommitted, ..TxnOptions::default() })?;
        txn.begin_statement()?;
        txn.get(key("a"), Wait::Block, deadline).await?;
        // Beyond the uncertainty interval, the write is certainly later than the statement.
        router.clock().sleep(router.clock().max_offset() * 3).await;
        put(&router, "a", deadline).await?;
        assert_eq!(txn.get(key("a"), Wait::Block, deadline).await?, None);
        txn.begin_statement()?;
        txn.get(key("a"), Wait::Block, deadline).await
    });
    assert!(done.unwrap().result.unwrap().is_some());
}

/// Runs every sequence of four steps. The model is a list of all observations, which never share an entry.
#[test]
fn a_commit_fails_exactly_if_a_guard_that_is_still_relied_on_is_broken() {
    #[derive(Debug, Clone, Copy)]
    enum Step {
        Guard(Owner),
        RemoveOwner(Owner),
        Change,
        Savepoint,
        Rollback,
    }
    let kinds = [
        Step::Guard(KEPT),
        Step::Guard(REMOVED),
        Step::RemoveOwner(KEPT),
        Step::Change,
        Step::Savepoint,
        Step::Rollback,
    ];
    let mut cluster = Cluster::with_txn_config(1, 3, TxnConfig::default());
    for number in 0..kinds.len().pow(4) {
        let steps = [0, 1, 2, 3].map(|place| kinds[number / kinds.len().pow(place) % kinds.len()]);
        let done = cluster.call(1, LONG, move |router, deadline| async move {
            let mut txn = router.begin(TxnOptions::default())?;
            // Each observation has its owner, the number of its step, and whether the key has changed since.
            let (mut model, mut savepoint) = (Vec::<(Owner, usize, bool)>::new(), (txn.savepoint()?, 0));
            for (position, step) in steps.into_iter().enumerate() {
                match step {
                    Step::Guard(owner) => {
                        txn.rely_on(owner, guard(), router.get(key("guarded"), deadline).await?.timestamp);
                        model.push((owner, position, false));
                    }
                    Step::RemoveOwner(removed) => {
                        txn.remove_conditions(removed);
                        model.retain(|(owner, ..)| *owner != removed);
                    }
                    Step::Change => {
                        put(&router, "guarded", deadline).await?;
                        model.iter_mut().for_each(|(.., is_broken)| *is_broken = true);
                    }
                    Step::Savepoint => savepoint = (txn.savepoint()?, position),
                    Step::Rollback => {
                        txn.rollback_to(savepoint.0)?;
                        model.retain(|(owner, position, _)| *owner == KEPT || *position < savepoint.1);
                    }
                }
            }
            txn.write(key("written"), Some(Bytes::new()), Wait::Block, deadline).await?;
            let committed = txn.commit(deadline).await;
            assert_eq!(committed.is_err(), model.iter().any(|(.., is_broken)| *is_broken), "{steps:?}: {committed:?}");
            Ok(())
        });
        done.unwrap().result.unwrap();
    }
}

#[test]
fn every_commit_path_validates_the_lock_of_another_transaction() {
    for (one_phase, parallel_commit, local_commit) in
        [(true, true, true), (false, true, true), (false, false, true), (false, false, false)]
    {
        let config = TxnConfig { one_phase, parallel_commit, local_commit, ..TxnConfig::default() };
        let mut cluster = Cluster::with_txn_config(1, 3, config);
        for isolation in [Isolation::Serializable, Isolation::Snapshot, Isolation::ReadCommitted] {
            for (writes, is_lost) in [(false, false), (false, true), (true, false), (true, true)] {
                let done = cluster.call(1, LONG, move |router, deadline| async move {
                    let options = TxnOptions { durable_locks: true, ..TxnOptions::default() };
                    let (mut holder, mut next) = (router.begin(options.clone())?, router.begin(options)?);
                    next.get(key("read"), Wait::Block, deadline).await?;
                    holder.get_and_lock(key("lock"), Strength::Exclusive, Wait::Block, deadline).await?;
                    let grant = holder.await_grant(key("lock"), deadline).await?;
                    let mut txn = router.begin(TxnOptions { isolation, ..TxnOptions::default() })?;
                    txn.rely_on(KEPT, Condition::Lock(grant), Timestamp::ZERO);
                    if writes {
                        txn.write(key("written"), Some(Bytes::new()), Wait::Block, deadline).await?;
                    }
                    if is_lost {
                        holder.rollback().await;
                        next.get_and_lock(key("lock"), Strength::Exclusive, Wait::Block, deadline).await?;
                        let result = txn.commit(deadline).await;
                        assert!(matches!(result, Err(KvError::RetryTxn { reason: RetryReason::LocksLost, .. })));
                        return Ok(());
                    }
                    let committed = txn.commit(deadline).await?;
                    holder.rollback().await;
                    // The next holder is older than the commit, and must still be ordered after it.
                    next.get_and_lock(key("lock"), Strength::Exclusive, Wait::Block, deadline).await?;
                    assert!(next.commit(deadline).await?.at > committed.at);
                    Ok(())
                });
                assert_eq!(done.unwrap().result, Ok(()), "{config:?}, {isolation:?}, {writes}, {is_lost}");
            }
        }
    }
}
