//! Buffered writes and their commit, with other transactions in the way.

use std::time::Duration;

use flotilla_kv::{KvError, RetryReason, Router, TxnConfig, TxnOptions};
use flotilla_sim::Cluster;
use flotilla_types::{Outcome, Priority, Strength, Wait, Write};

use super::{LONG, key, run, stored, two_ranges, value};

const PROPOSALS: &str = "flotilla_proposals_total";

async fn put(router: &Router, name: &str, deadline: Duration) -> Result<(), KvError> {
    let write = Write::Put { key: key(name), value: "other".into() };
    router.write(router.request_id()?, write, deadline).await.map(drop)
}

/// Starts clients on every store that read `a` without a pause, and so push every write of it.
fn start_readers(cluster: &mut Cluster) {
    for store in [1, 2, 3, 1, 2, 3] {
        let read = |router: Router, deadline| async move {
            while router.get(key("a"), deadline).await.is_ok() {}
            Ok(())
        };
        cluster.start(store, LONG, read).unwrap();
    }
    cluster.run_for(Duration::from_millis(50));
}

#[test]
fn buffered_write_blocks_no_request_and_its_rollback_writes_nothing() {
    let mut cluster = two_ranges(TxnConfig::default());
    assert_eq!(stored(&mut cluster, "a"), None);
    // The split is followed by proposals of its own.
    cluster.run_for(Duration::from_secs(2));
    let before = cluster.count(PROPOSALS);
    run(&mut cluster, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        txn.write(key("a"), value("1"), Wait::Block, deadline).await?;
        assert!(txn.handle().is_some(), "the client needs the handle before the commit");
        assert_eq!(router.begin(TxnOptions::default())?.get(key("a"), Wait::Error, deadline).await?, None);
        txn.rollback().await;
        Ok(())
    });
    cluster.run_for(Duration::from_millis(100));
    assert_eq!(cluster.count(PROPOSALS), before);
}

#[test]
fn readers_cannot_keep_a_commit_from_succeeding() {
    // The range refreshes a read of `b` itself. The coordinator has to refresh a read of `z`.
    for read in ["b", "z"] {
        let mut cluster = two_ranges(TxnConfig::default());
        start_readers(&mut cluster);
        run(&mut cluster, |router, deadline| async move {
            let mut txn = router.begin(TxnOptions::default())?;
            txn.get(key(read), Wait::Block, deadline).await?;
            txn.increment(key("a"), 1, Wait::Block, deadline).await?;
            router.clock().sleep(Duration::from_millis(20)).await;
            let read_at = txn.read_timestamp().unwrap();
            assert!(txn.commit(deadline).await?.at > read_at, "the commit was not pushed");
            Ok(())
        });
    }
}

#[test]
fn pushed_commit_fails_if_a_read_has_changed() {
    for read in ["b", "z"] {
        let mut cluster = two_ranges(TxnConfig::default());
        let committed = run(&mut cluster, |router, deadline| async move {
            let mut txn = router.begin(TxnOptions::default())?;
            txn.get(key(read), Wait::Block, deadline).await?;
            txn.write(key("a"), value("1"), Wait::Block, deadline).await?;
            put(&router, read, deadline).await?;
            router.get(key("a"), deadline).await?;
            Ok(txn.commit(deadline).await)
        });
        let Err(KvError::RetryTxn { reason: RetryReason::RefreshFailed, key: changed, .. }) = committed else {
            panic!("{read}: {committed:?}")
        };
        assert_eq!((changed, stored(&mut cluster, "a")), (Some(key(read)), None));
    }
}

#[test]
fn reads_that_a_one_phase_commit_refreshed_push_later_writes() {
    run(&mut two_ranges(TxnConfig::default()), |router, deadline| async move {
        // Write skew: each transaction reads the key that the other writes.
        let (mut first, mut second) = (router.begin(TxnOptions::default())?, router.begin(TxnOptions::default())?);
        first.get(key("b"), Wait::Block, deadline).await?;
        second.get(key("a"), Wait::Block, deadline).await?;
        first.write(key("a"), value("1"), Wait::Block, deadline).await?;
        second.write(key("b"), value("2"), Wait::Block, deadline).await?;
        first.commit(deadline).await?;
        let committed = second.commit(deadline).await;
        assert!(matches!(committed, Err(KvError::RetryTxn { .. })), "{committed:?}");
        Ok(())
    });
}

#[test]
fn aborted_transaction_cannot_commit_in_one_phase() {
    let mut cluster = two_ranges(TxnConfig::default());
    run(&mut cluster, |router, deadline| async move {
        let mut queried = router.begin(TxnOptions::default())?;
        queried.write(key("a"), value("1"), Wait::Block, deadline).await?;
        assert_eq!(router.outcome(&queried.handle().unwrap(), deadline).await?, Some(Outcome::Aborted));

        let mut pushed = router.begin(TxnOptions::default())?;
        pushed.increment(key("b"), 1, Wait::Block, deadline).await?;
        let mut urgent = router.begin(TxnOptions { priority: Priority::High, ..TxnOptions::default() })?;
        urgent.get_and_lock(key("b"), Strength::Exclusive, Wait::Block, deadline).await?;
        urgent.rollback().await;

        for txn in [queried, pushed] {
            let committed = txn.commit(deadline).await;
            assert!(matches!(committed, Err(KvError::TxnAborted { .. })), "{committed:?}");
        }
        Ok(())
    });
    assert_eq!([stored(&mut cluster, "a"), stored(&mut cluster, "b")], [None, None]);
}

#[test]
fn one_phase_commit_hands_its_locks_to_the_next_waiter() {
    let mut cluster = Cluster::over_datacenters(1, 3, Duration::from_millis(1));
    assert_eq!(cluster.put(1, &key("other"), "x", LONG).unwrap().result, Ok(()));
    let (proposals, pushes) = (cluster.count(PROPOSALS), cluster.count("flotilla_txn_pushes_total"));
    let increment = |router: Router, deadline| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        let sum = txn.increment(key("a"), 1, Wait::Block, deadline).await?;
        txn.commit(deadline).await.map(|_| sum)
    };
    let clients = [1, 1, 1].map(|store| cluster.start(store, LONG, increment).unwrap());
    let mut sums = clients.map(|client| cluster.wait(&client, LONG).unwrap().result.unwrap());
    sums.sort_unstable();
    assert_eq!(sums, [1, 2, 3]);
    assert_eq!(cluster.count(PROPOSALS) - proposals, 3);
    assert_eq!(cluster.count("flotilla_txn_pushes_total"), pushes, "a waiter was not woken by the commit");
}

#[test]
fn commit_waits_for_the_locks_of_buffered_writes_until_its_deadline() {
    let mut cluster = two_ranges(TxnConfig::default());
    run(&mut cluster, |router, deadline| async move {
        let mut holder = router.begin(TxnOptions::default())?;
        holder.get_and_lock(key("a"), Strength::Shared, Wait::Block, deadline).await?;
        for other in ["b", "z"] {
            let mut txn = router.begin(TxnOptions::default())?;
            txn.write(key("a"), value("1"), Wait::Block, deadline).await?;
            txn.write(key(other), value("1"), Wait::Block, deadline).await?;
            let committed = txn.commit(router.clock().mono() + Duration::from_millis(500)).await;
            assert!(matches!(&committed, Err(KvError::Locked(by)) if by.key == key("a")), "{committed:?}");
        }
        Ok(())
    });
    assert_eq!(["a", "b", "z"].map(|name| stored(&mut cluster, name)), [None, None, None]);
}

#[test]
fn blocked_flush_fails_only_its_step() {
    let mut cluster = two_ranges(TxnConfig { buffer_bytes_max: 400, ..TxnConfig::default() });
    run(&mut cluster, |router, deadline| async move {
        let mut holder = router.begin(TxnOptions::default())?;
        holder.get_and_lock(key("z"), Strength::Exclusive, Wait::Block, deadline).await?;
        let mut txn = router.begin(TxnOptions::default())?;
        txn.write(key("a"), value("1"), Wait::Block, deadline).await?;
        txn.write(key("z"), value("1"), Wait::Block, deadline).await?;
        let soon = router.clock().mono() + Duration::from_millis(500);
        let written = txn.write(key("b"), value("1"), Wait::Block, soon).await;
        assert!(matches!(&written, Err(KvError::Locked(by)) if by.key == key("z")), "{written:?}");
        holder.rollback().await;
        txn.commit(deadline).await
    });
    assert_eq!(["a", "b", "z"].map(|name| stored(&mut cluster, name).is_some()), [true, false, true]);
}

#[test]
fn locks_of_one_user_leave_memory_for_the_locks_of_others() {
    let config = TxnConfig { lock_memory_max: 128 << 10, ..TxnConfig::default() };
    run(&mut two_ranges(config), |router, deadline| async move {
        // Each transaction locks one key of 10 KiB, which reserves 8 KiB.
        let (mut open, mut rejected) = (Vec::new(), Vec::new());
        for (n, user) in ["alice"; 13].into_iter().chain(["bob"]).enumerate() {
            let router = router.charged_to(&flotilla_types::budget::Consumer::user(user, false));
            let mut txn = router.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() })?;
            match txn.write(key(&format!("a{n:010240}")), value("1"), Wait::Block, deadline).await {
                Err(KvError::OutOfMemory { .. }) => rejected.push(n),
                written => written.map(|()| open.push(txn))?,
            }
        }
        assert_eq!((rejected, open.len()), (vec![12], 13));
        Ok(())
    });
}

#[test]
fn buffered_writes_commit_without_memory_for_their_locks() {
    let config = TxnConfig { lock_memory_max: 0, ..TxnConfig::default() };
    run(&mut two_ranges(config), |router, deadline| async move {
        let charged = router.charged_to(&flotilla_types::budget::Consumer::user("alice", false));
        let mut txn = charged.begin(TxnOptions::default())?;
        for name in ["a", "z"] {
            txn.write(key(&name.repeat(5000)), value("1"), Wait::Block, deadline).await?;
        }
        txn.commit(deadline).await
    });
}

#[test]
fn locks_beyond_a_users_share_of_memory_are_condensed() {
    let config = TxnConfig { lock_memory_max: 128 << 10, ..TxnConfig::default() };
    run(&mut two_ranges(config), |router, deadline| async move {
        let charged = router.charged_to(&flotilla_types::budget::Consumer::user("alice", false));
        let mut txn = charged.begin(TxnOptions::default())?;
        for n in 0..40 {
            txn.get_and_lock(key(&format!("a{n:02}{:05000}", 0)), Strength::Exclusive, Wait::Block, deadline).await?;
        }
        txn.commit(deadline).await
    });
}

#[test]
fn reads_beyond_a_users_share_of_memory_are_validated_as_one_span() {
    let config = TxnConfig { read_memory_max: 32 << 10, ..TxnConfig::default() };
    run(&mut two_ranges(config), |router, deadline| async move {
        let charged = router.charged_to(&flotilla_types::budget::Consumer::user("alice", false));
        // The share for reads is 24 KiB, and the span of one key has twice its length.
        for (length, is_merged) in [(1000, false), (10_000, true)] {
            let mut txn = charged.begin(TxnOptions::default())?;
            for name in ["a", "c"] {
                txn.get(key(&name.repeat(length)), Wait::Block, deadline).await?;
            }
            put(&router, "b", deadline).await?;
            // This write must land above the other one, so the commit refreshes the reads.
            put(&router, "z", deadline).await?;
            txn.write(key("z"), value("1"), Wait::Block, deadline).await?;
            let committed = txn.commit(deadline).await;
            assert_eq!(matches!(committed, Err(KvError::RetryTxn { .. })), is_merged, "{committed:?}");
        }
        Ok(())
    });
}

#[test]
fn buffered_writes_count_against_the_limits() {
    let config = TxnConfig { bytes_max: 100, buffer_memory_max: 520, ..TxnConfig::default() };
    run(&mut two_ranges(config), |router, deadline| async move {
        let is_too_large = |written| matches!(written, Err(KvError::TxnTooLarge { .. }));
        let mut txn = router.begin(TxnOptions::default())?;
        assert!(is_too_large(txn.write(key("a"), value(&"x".repeat(100)), Wait::Block, deadline).await));
        drop(txn);
        let mut txn = router.begin(TxnOptions::default())?;
        txn.increment(key("a"), 1, Wait::Block, deadline).await?;
        txn.write(key("b"), value("1"), Wait::Block, deadline).await?;

        // These two writes fill their share of the memory, so another transaction's write takes its lock at once.
        let mut other = router.begin(TxnOptions::default())?;
        other.write(key("z"), value("1"), Wait::Block, deadline).await?;
        let mut reader = router.begin(TxnOptions::default())?;
        let read = reader.get_and_lock(key("z"), Strength::Exclusive, Wait::Error, deadline).await;
        assert!(matches!(read, Err(KvError::Locked(_))), "{read:?}");

        assert!(is_too_large(txn.write(key("c"), value(&"x".repeat(90)), Wait::Block, deadline).await));
        Ok(())
    });
}
