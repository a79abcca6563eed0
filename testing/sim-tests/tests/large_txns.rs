//! Cluster tests of large transactions: streamed writes, condensed locks, and their cleanup.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{
    ChunkLimits, GetManyRequest, KeyWrite, KvError, RetryReason, Router, SpanScan, Txn, TxnConfig, TxnOptions,
    WatchRequest,
};
use flotilla_sim::Cluster;
use flotilla_types::{Isolation, Key, KeySpan, ScanOutput, Strength, Wait, keys};
use futures::future::try_join_all;

const LONG: Duration = Duration::from_secs(30);
const LEVELS: [Isolation; 3] = [Isolation::ReadCommitted, Isolation::Snapshot, Isolation::Serializable];

/// Returns the key of a row. Even and odd numbers are in different ranges.
fn key(n: u32) -> Key {
    keys::user(format!("{}{n:04}", ["a", "z"][n as usize % 2]).as_bytes())
}

fn inserts(numbers: Range<u32>) -> Vec<KeyWrite> {
    numbers.map(|n| KeyWrite { key: key(n), value: Some(Bytes::from_static(b"new")), must_be_absent: true }).collect()
}

/// Starts three stores with two ranges, in which a transaction knows about a dozen locks exactly.
fn cluster() -> Cluster {
    let mut cluster = Cluster::with_txn_config(1, 3, TxnConfig { exact_locks_bytes_max: 2000, ..TxnConfig::default() });
    assert!(cluster.split(&keys::user(b"m")));
    cluster
}

async fn lock(txn: &mut Txn, numbers: Range<u32>, deadline: Duration) -> Result<(), KvError> {
    let request =
        GetManyRequest { keys: numbers.map(key).collect(), lock: Some(Strength::Exclusive), bytes_max: 1 << 20 };
    txn.get_many(request, Wait::Error, deadline).await.map(drop)
}

/// Returns whether another transaction holds a lock on the key of row `n`.
async fn is_locked(router: &Router, n: u32, deadline: Duration) -> Result<bool, KvError> {
    let mut txn = router.begin(TxnOptions::default())?;
    let locked = lock(&mut txn, n..n + 1, deadline).await;
    txn.rollback_and_confirm(deadline).await;
    if matches!(locked, Err(KvError::Locked(_))) { Ok(true) } else { locked.map(|()| false) }
}

/// Waits until `store` has no locks. No request touches their keys meanwhile.
fn await_no_locks(cluster: &mut Cluster, store: u64, seconds_max: u32) {
    for _ in 0..seconds_max {
        cluster.run_for(Duration::from_secs(1));
        if cluster.locked_keys(store).is_empty() {
            return;
        }
    }
    panic!("{} locks are left", cluster.locked_keys(store).len());
}

fn exists(cluster: &mut Cluster, n: u32) -> bool {
    cluster.get(1, &key(n), LONG).unwrap().result.unwrap().is_some()
}

#[test]
fn condensed_locks_are_released_by_a_rollback_to_a_savepoint_and_resolved_after_the_commit() {
    for isolation in LEVELS {
        let mut cluster = cluster();
        let done = cluster.call(1, LONG, move |router, deadline| async move {
            let mut txn = router.begin(TxnOptions { isolation, ..TxnOptions::default() })?;
            let mut savepoint = None;
            for start in [0, 100] {
                savepoint = Some(txn.savepoint()?);
                for first in (start..start + 50).step_by(10) {
                    lock(&mut txn, first..first + 10, deadline).await?;
                    txn.stream_writes(&inserts(first + 50..first + 60), Wait::Block, deadline).await?;
                }
                assert_eq!(txn.finish_writes(Wait::Block, deadline).await?, []);
                txn.show_writes();
            }
            txn.rollback_and_unlock(savepoint.unwrap(), deadline).await?;
            for n in [0, 49, 50, 99, 100, 149, 150, 199] {
                assert_eq!(is_locked(&router, n, deadline).await?, n < 100, "{isolation:?}, row {n}");
            }
            txn.commit(deadline).await.map(drop)
        });
        assert_eq!(done.unwrap().result, Ok(()), "{isolation:?}");
        await_no_locks(&mut cluster, 1, 3);
        assert_eq!([49, 50, 99, 150].map(|n| exists(&mut cluster, n)), [false, true, true, false], "{isolation:?}");
        assert_eq!(cluster.failures(), Vec::<String>::new());
    }
}

#[test]
fn large_transaction_outwaits_an_overloaded_range() {
    let mut cluster = cluster();
    cluster.reject_commits(50);
    let done = cluster.call(1, LONG, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        txn.stream_writes(&inserts(0..10), Wait::Block, deadline).await?;
        txn.commit(deadline).await.map(drop)
    });
    assert_eq!(done.unwrap().result, Ok(()));
    assert!(exists(&mut cluster, 9));
}

#[test]
fn large_row_is_rewritten_many_times_under_a_savepoint() {
    let mut cluster = cluster();
    let done = cluster.call(1, LONG, |router, deadline| async move {
        let (mut txn, mut outer) = (router.begin(TxnOptions::default())?, None);
        for round in 0..12_u8 {
            let statement = txn.savepoint()?;
            let write = KeyWrite { key: key(0), value: Some(vec![round; 2 << 20].into()), must_be_absent: false };
            txn.stream_writes(&[write], Wait::Block, deadline).await?;
            txn.finish_writes(Wait::Block, deadline).await?;
            txn.show_writes();
            txn.release(statement);
            if round == 1 {
                outer = Some(txn.savepoint()?);
            }
        }
        txn.rollback_to(outer.unwrap())?;
        txn.commit(deadline).await.map(drop)
    });
    assert_eq!(done.unwrap().result, Ok(()));
    assert_eq!(cluster.get(1, &key(0), LONG).unwrap().result.unwrap().unwrap().as_bytes()[0], 1);
}

#[test]
fn every_open_savepoint_keeps_its_value_of_a_large_row() {
    let mut cluster = cluster();
    let done = cluster.call(1, LONG, |router, deadline| async move {
        let (mut txn, mut savepoints) = (router.begin(TxnOptions::default())?, Vec::new());
        for round in 0..12_u8 {
            txn.write(key(0), Some(vec![round; 2 << 20].into()), Wait::Block, deadline).await?;
            savepoints.push(txn.savepoint()?);
        }
        txn.rollback_and_unlock(savepoints[7], deadline).await?;
        assert_eq!(txn.get(key(0), Wait::Block, deadline).await?.unwrap().value[0], 7);
        txn.rollback_to(savepoints[3])?;
        txn.commit(deadline).await.map(drop)
    });
    assert_eq!(done.unwrap().result, Ok(()));
    assert_eq!(cluster.get(1, &key(0), LONG).unwrap().result.unwrap().unwrap().as_bytes()[0], 3);
}

#[test]
fn serializable_batches_do_not_conflict_with_a_write_between_their_keys() {
    let mut cluster = Cluster::with_txn_config(1, 3, TxnConfig::default());
    let long_key = |n: u32| keys::user(format!("{n:04}{}", "x".repeat(400)).as_bytes());
    let done = cluster.call(1, LONG, move |router, deadline| async move {
        let insert = |n| KeyWrite { key: long_key(n), value: Some(vec![1; 1000].into()), must_be_absent: true };
        let mut txn = router.begin(TxnOptions { isolation: Isolation::Serializable, ..TxnOptions::default() })?;
        // The keys of the even rows exceed every limit for exact reads.
        for first in (0..6000).step_by(200) {
            txn.write_many((first..first + 200).step_by(2).map(insert).collect(), Wait::Block, deadline).await?;
        }
        let mut other = router.begin(TxnOptions::default())?;
        other.write_many(vec![insert(11)], Wait::Block, deadline).await?;
        other.commit(deadline).await?;
        txn.forward_to(router.clock().now()?, deadline).await
    });
    assert_eq!(done.unwrap().result, Ok(()));
}

#[test]
fn serializable_writer_conflicts_only_on_rows_whose_intents_it_has_rolled_back() {
    for rolls_back in [false, true] {
        let mut cluster = Cluster::with_txn_config(1, 3, TxnConfig::default());
        let long_key = |n: u32| keys::user(format!("{n:04}{}", "x".repeat(400)).as_bytes());
        let done = cluster.call(1, LONG, move |router, deadline| async move {
            let write = |n| KeyWrite { key: long_key(n), value: Some(Bytes::from_static(b"v")), must_be_absent: false };
            let mut txn = router.begin(TxnOptions { isolation: Isolation::Serializable, ..TxnOptions::default() })?;
            let savepoint = txn.savepoint()?;
            // The keys of the even rows exceed the limit for exact reads.
            for first in (0..6000).step_by(200) {
                let writes: Vec<_> = (first..first + 200).step_by(2).map(write).collect();
                let keys = writes.iter().map(|write| write.key.clone()).collect();
                txn.get_many(GetManyRequest { keys, lock: None, bytes_max: 1 << 20 }, Wait::Block, deadline).await?;
                txn.stream_writes(&writes, Wait::Block, deadline).await?;
                txn.finish_writes(Wait::Block, deadline).await?;
            }
            if rolls_back {
                txn.rollback_and_unlock(savepoint, deadline).await?;
            }
            let mut other = router.begin(TxnOptions::default())?;
            other.stream_writes(&[write(if rolls_back { 10 } else { 11 })], Wait::Block, deadline).await?;
            other.commit(deadline).await?;
            Ok(txn.forward_to(router.clock().now()?, deadline).await.is_ok())
        });
        assert_eq!(done.unwrap().result, Ok(!rolls_back));
    }
}

#[test]
fn snapshot_that_has_adopted_a_load_does_not_move_into_its_middle() {
    let mut cluster = cluster();
    let done = cluster.call(1, LONG, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions { isolation: Isolation::Snapshot, ..TxnOptions::default() })?;
        // This takes the snapshot, without a read.
        txn.commit_at_or_above(router.clock().now()?)?;
        for n in [0, 2] {
            router.clock().sleep(Duration::from_secs(1)).await;
            router.load_rows(&[(key(n), Bytes::from_static(b"loaded"))], router.clock().now()?, deadline).await?;
        }
        router.clock().sleep(Duration::from_secs(1)).await;
        txn.commit_at_or_above(router.clock().now()?)?;
        lock(&mut txn, 0..1, deadline).await?;
        let request = GetManyRequest { keys: vec![key(2)], lock: None, bytes_max: 1 << 20 };
        txn.get_many(request, Wait::Block, deadline).await.map(|rows| rows[0].is_some())
    });
    assert_eq!(done.unwrap().result, Ok(true));
}

#[test]
fn lost_lock_is_detected_before_it_is_condensed() {
    for isolation in LEVELS {
        let mut cluster = cluster();
        let leader = cluster.leader(&key(0)).unwrap();
        let gateway = leader % 3 + 1;
        let begun = cluster.call(gateway, LONG, move |router, deadline| async move {
            let mut txn = router.begin(TxnOptions { isolation, ..TxnOptions::default() })?;
            // The record is in the other range.
            lock(&mut txn, 1..2, deadline).await?;
            lock(&mut txn, 0..1, deadline).await.map(|()| txn)
        });
        let mut txn = begun.unwrap().result.unwrap();
        cluster.crash(leader, Duration::from_secs(60));
        let done = cluster.call(gateway, LONG, move |router, deadline| async move {
            let mut other = router.begin(TxnOptions::default())?;
            lock(&mut other, 0..1, deadline).await?;
            for first in (10..50).step_by(10) {
                lock(&mut txn, first..first + 10, deadline).await?;
            }
            Ok(())
        });
        let Err(KvError::RetryTxn { reason, .. }) = done.unwrap().result else { panic!("{isolation:?} has continued") };
        let is_serializable = isolation == Isolation::Serializable;
        assert_eq!(reason, if is_serializable { RetryReason::RefreshFailed } else { RetryReason::LocksLost });
    }
}

#[test]
fn gateway_crash_leaves_all_rows_or_none_and_no_locks() {
    for commits in [false, true] {
        let mut cluster = cluster();
        let pending = cluster.start(2, LONG, move |router, deadline| async move {
            let mut txn = router.begin(TxnOptions::default())?;
            txn.stream_writes(&inserts(0..600), Wait::Block, deadline).await?;
            // The spans of this heartbeat do not cover the second batch.
            router.clock().sleep(Duration::from_millis(1200)).await;
            txn.stream_writes(&inserts(600..1200), Wait::Block, deadline).await?;
            if commits {
                return txn.commit(deadline).await.map(|_| None);
            }
            txn.finish_writes(Wait::Block, deadline).await.map(|_| Some(txn))
        });
        let open = cluster.wait(&pending.unwrap(), LONG).unwrap().result.unwrap();
        cluster.crash(2, Duration::from_secs(600));
        await_no_locks(&mut cluster, 1, if commits { 40 } else { 60 });
        assert_eq!([0, 599, 600, 1199].map(|n| exists(&mut cluster, n)), [commits; 4]);
        assert_eq!(cluster.failures(), Vec::<String>::new());
        drop(open);
    }
}

/// Streams intents through store `gateway`, and returns the open transaction after its first heartbeat.
fn open_large_txn(cluster: &mut Cluster, gateway: u64) -> Txn {
    let begun = cluster.call(gateway, LONG, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        txn.stream_writes(&inserts(0..20), Wait::Block, deadline).await?;
        txn.finish_writes(Wait::Block, deadline).await.map(|_| txn)
    });
    let txn = begun.unwrap().result.unwrap();
    cluster.run_for(Duration::from_millis(1500));
    txn
}

#[test]
fn large_transaction_survives_without_heartbeats_while_it_blocks_no_request() {
    let mut cluster = cluster();
    let leader = cluster.leader(&key(0)).unwrap();
    let gateway = leader % 3 + 1;
    let txn = open_large_txn(&mut cluster, gateway);
    let others = || (1..=3).filter(move |store| *store != gateway);
    others().for_each(|store| cluster.cut(gateway, store));
    // The leader pushes the owner of old locks meanwhile, and so does this reader.
    cluster.run_for(Duration::from_secs(18));
    assert_eq!(cluster.get(leader, &key(0), LONG).unwrap().result, Ok(None));
    others().for_each(|store| cluster.reconnect(gateway, store));
    cluster.run_for(Duration::from_secs(5));
    let done = cluster.call(gateway, LONG, move |_, deadline| async move { txn.commit(deadline).await.map(drop) });
    assert_eq!(done.unwrap().result, Ok(()));
    assert!(exists(&mut cluster, 0));
}

#[test]
fn large_transaction_of_a_dead_gateway_blocks_a_writer_only_briefly() {
    let mut cluster = cluster();
    let leader = cluster.leader(&key(0)).unwrap();
    let open = open_large_txn(&mut cluster, leader % 3 + 1);
    cluster.crash(leader % 3 + 1, Duration::from_secs(600));
    let began = cluster.now();
    assert_eq!(cluster.put(leader, &key(0), "other", LONG).unwrap().result, Ok(()));
    assert!(cluster.now() - began < Duration::from_secs(8), "the write took {:?}", cluster.now() - began);
    drop(open);
}

#[test]
fn streamed_batches_share_their_round_trips() {
    let mut cluster = Cluster::over_datacenters(1, 3, Duration::from_millis(20));
    assert!(cluster.split(&keys::user(b"m")));
    let done = cluster.call(1, LONG, |router, deadline| async move {
        let (mut txn, mut times) = (router.begin(TxnOptions::default())?, Vec::new());
        // The first round fills the range cache.
        for (start, batches) in [(0, 1), (10, 1), (20, 16)] {
            let began = router.clock().mono();
            for first in (start..).step_by(10).take(batches) {
                // A key that a batch deletes and inserts again costs no further request.
                let mut writes = inserts(first..first + 10);
                writes.insert(0, KeyWrite { key: key(first), value: None, must_be_absent: false });
                txn.stream_writes(&writes, Wait::Block, deadline).await?;
            }
            txn.finish_writes(Wait::Block, deadline).await?;
            times.push(router.clock().mono() - began);
        }
        txn.commit(deadline).await.map(|_| times)
    });
    let times = done.unwrap().result.unwrap();
    assert!(times[2] <= 3 * times[1], "one batch took {:?}, and 16 took {:?}", times[1], times[2]);
}

#[test]
fn streamed_writes_pause_only_while_their_store_has_many_other_requests() {
    const WORK: Duration = Duration::from_millis(200);
    for (reads, pauses) in [(10, false), (300, true)] {
        let done = cluster().call(1, LONG, move |router, deadline| async move {
            let mut txn = router.begin(TxnOptions::default())?;
            router.get(key(4), deadline).await?;
            try_join_all((0..reads).map(|_| router.get(key(4), deadline))).await?;
            txn.stream_writes(&inserts(0..1), Wait::Block, deadline).await?;
            txn.finish_writes(Wait::Block, deadline).await?;
            router.clock().sleep(WORK).await;
            let began = router.clock().mono();
            txn.stream_writes(&inserts(2..3), Wait::Block, deadline).await?;
            Ok(router.clock().mono() - began)
        });
        let time = done.unwrap().result.unwrap();
        assert_eq!(time > WORK, pauses, "the batch took {time:?} after {reads} reads");
    }
}

#[test]
fn a_suspended_scan_repeats_its_requests_after_a_write() {
    let mut cluster = cluster();
    for n in [0, 2] {
        cluster.put(1, &key(n), "old", LONG).unwrap().result.unwrap();
    }
    let done = cluster.call(1, LONG, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        txn.begin_statement()?;
        let mut scan = SpanScan::new([KeySpan { start: key(0), end: key(4) }].into(), false, None);
        // Each response has one row, and the next one is requested ahead.
        let limits =
            ChunkLimits { rows_max: 0, span_rows_max: 0, bytes_max: 1, ahead_bytes: 1 << 20, is_restartable: false };
        let mut values = Vec::new();
        while let Some(ScanOutput::Rows(rows)) = txn.next_chunk(&mut scan, limits, Wait::Block, deadline).await? {
            values.extend(rows.iter().map(|(_, value)| Bytes::copy_from_slice(value)));
            if values.len() == 1 {
                let write = [KeyWrite { key: key(2), value: Some(Bytes::from_static(b"new")), must_be_absent: false }];
                txn.stream_writes(&write, Wait::Block, deadline).await?;
                txn.finish_writes(Wait::Block, deadline).await?;
                txn.show_writes();
            }
        }
        Ok(values)
    });
    assert_eq!(done.unwrap().result.unwrap(), [Bytes::from_static(b"old"), Bytes::from_static(b"new")]);
}

/// Streams a batch and waits for it. Returns for how long the next batch then waits until it is accepted.
async fn pause_after_batch(router: &Router, txn: &mut Txn, at: u32, deadline: Duration) -> Result<Duration, KvError> {
    txn.stream_writes(&inserts(at..at + 10), Wait::Block, deadline).await?;
    txn.finish_writes(Wait::Block, deadline).await?;
    let began = router.clock().mono();
    txn.stream_writes(&inserts(at + 10..at + 20), Wait::Block, deadline).await?;
    Ok(router.clock().mono() - began)
}

#[test]
fn streamed_writes_pause_only_beside_many_other_requests() {
    let mut cluster = Cluster::over_datacenters(1, 3, Duration::from_millis(20));
    let done = cluster.call(1, LONG, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        let alone = pause_after_batch(&router, &mut txn, 0, deadline).await?;
        let mut readers = Vec::new();
        for _ in 0..250 {
            let mut reader = router.begin(TxnOptions::default())?;
            readers.push(async move { reader.get(key(1000), Wait::Block, deadline).await });
        }
        try_join_all(readers).await?;
        let beside = pause_after_batch(&router, &mut txn, 20, deadline).await?;
        txn.commit(deadline).await.map(|_| (alone, beside))
    });
    let (alone, beside) = done.unwrap().result.unwrap();
    // The pause exceeds the round of consensus that the batch before it has taken.
    let round_trip = Duration::from_millis(40);
    assert!(alone < round_trip && beside > round_trip, "{alone:?} alone, and {beside:?} beside the readers");
}

#[test]
fn a_watch_gets_every_write_of_a_transaction_with_long_keys() {
    let done = cluster().call(1, LONG, |router, deadline| async move {
        let request = WatchRequest { span: KeySpan::prefix(keys::user(b"a")), after: None, previous_values: false };
        let (mut watch, mut txn) = (router.watch(request, deadline).await?, router.begin(TxnOptions::default())?);
        let long_key = |n: u32| keys::user(format!("a{n}").repeat(4000).as_bytes());
        let write = |n| KeyWrite { key: long_key(n), value: Some(Bytes::from_static(b"new")), must_be_absent: true };
        let writes: Vec<KeyWrite> = (0..8).map(write).collect();
        txn.stream_writes(&writes, Wait::Block, deadline).await?;
        txn.finish_writes(Wait::Block, deadline).await?;
        router.clock().sleep(Duration::from_secs(2)).await;
        txn.commit(deadline).await?;
        let mut received: Vec<Key> = Vec::new();
        while received.len() < writes.len() {
            received.extend(watch.next().await?.events.into_iter().map(|event| event.change.key));
        }
        Ok::<_, KvError>(received.into_iter().eq((0..8).map(long_key)))
    });
    assert!(done.unwrap().result.unwrap());
}
