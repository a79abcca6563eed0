//! Clock polls lower the uncertainty limit, and keep real-time order when the clocks are skewed.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{ChunkLimits, GetManyRequest, KvError, RetryReason, Router, ScanRequest, SpanScan, Txn, TxnOptions};
use flotilla_sim::Cluster;
use flotilla_types::{Isolation, Key, KeySpan, Strength, Timestamp, Wait, Write, keys};
use futures::future::{BoxFuture, Either, join, select, try_join};
use futures::{FutureExt, TryFutureExt};

const LONG: Duration = Duration::from_secs(30);

fn key() -> Key {
    keys::user(b"key")
}

/// Returns a cluster whose stores 4 and 5 have no replicas. They get few messages, so their clocks stay apart.
fn cluster() -> Cluster {
    Cluster::over_datacenters(1, 5, Duration::from_millis(1))
}

/// Begins a statement that is going to wait outside its transaction.
fn statement(router: &Router) -> Result<Txn, KvError> {
    let mut txn = router.begin(TxnOptions { isolation: Isolation::ReadCommitted, ..TxnOptions::default() })?;
    txn.begin_statement()?;
    txn.start_clock_poll();
    Ok(txn)
}

/// Waits for longer than a poll takes, and for much less than the maximum clock offset.
async fn pause(router: &Router) {
    // The task of the poll starts only at the simulator's next event, which the first timer provides.
    for ms in [1, 40] {
        router.clock().sleep(Duration::from_millis(ms)).await;
    }
}

async fn commit(router: &Router, value: u8, deadline: Duration) -> Result<Timestamp, KvError> {
    let mut txn = router.begin(TxnOptions::default())?;
    txn.write(key(), Some(Bytes::from(vec![value])), Wait::Block, deadline).await?;
    Ok(txn.commit(deadline).await?.at)
}

async fn read(txn: &mut Txn, deadline: Duration) -> Result<Option<u8>, KvError> {
    Ok(txn.get(key(), Wait::Block, deadline).await?.map(|row| row.value[0]))
}

fn move_lease(cluster: &mut Cluster) {
    let to = cluster.leader(&key()).unwrap() % 3 + 1;
    assert!(cluster.transfer(&key(), to));
}

#[test]
fn a_statement_ignores_a_commit_that_follows_its_poll_and_need_not_wait() {
    let done = cluster().call(5, LONG, |router, deadline| async move {
        commit(&router, 1, deadline).await?;
        let (mut txn, began) = (statement(&router)?, router.clock().mono());
        pause(&router).await;
        commit(&router, 2, deadline).await?;
        assert_eq!(read(&mut txn, deadline).await?, Some(1));
        txn.end_uncertainty(vec![KeySpan::ALL], deadline).await?;
        assert!(router.clock().mono() < began + router.clock().max_offset());
        txn.begin_statement()?;
        read(&mut txn, deadline).await
    });
    assert_eq!(done.unwrap().result.unwrap(), Some(2));
}

#[test]
fn a_statement_joins_a_poll_with_its_second_read_or_its_first_lock() {
    for (reads, lock, expected) in [(1, None, Some(1)), (2, None, None), (1, Some(Strength::Shared), None)] {
        let done = cluster().call(5, LONG, move |router, deadline| async move {
            let mut txn = router.begin(TxnOptions { isolation: Isolation::ReadCommitted, ..TxnOptions::default() })?;
            txn.begin_statement()?;
            for number in 0..reads {
                let request = GetManyRequest { keys: vec![keys::user(&[number])], lock, bytes_max: 1024 };
                txn.get_many(request, Wait::Block, deadline).await?;
            }
            pause(&router).await;
            commit(&router, 1, deadline).await?;
            read(&mut txn, deadline).await
        });
        assert_eq!(done.unwrap().result, Ok(expected), "{reads} reads with {lock:?}");
    }
}

#[test]
fn a_statement_sees_an_earlier_commit_from_a_faster_clock_after_a_poll_and_a_lease_transfer() {
    let (mut cluster, mut was_above_snapshot) = (cluster(), false);
    cluster.step_clock(4, 100);
    for value in 0..4 {
        let committed =
            cluster.call(4, LONG, move |router, deadline| async move { commit(&router, value, deadline).await });
        let mut txn = statement(&cluster.router(5).unwrap()).unwrap();
        was_above_snapshot |= txn.read_timestamp() < Some(committed.unwrap().result.unwrap());
        let paused = cluster.call(5, LONG, |router, _| async move {
            pause(&router).await;
            Ok(())
        });
        assert!(paused.is_some());
        if value >= 2 {
            move_lease(&mut cluster);
        }
        let seen = cluster.call(5, LONG, move |_, deadline| async move { read(&mut txn, deadline).await });
        assert_eq!(seen.unwrap().result.unwrap(), Some(value));
        cluster.run_for(Duration::from_millis(330));
    }
    assert!(was_above_snapshot, "the clocks were not skewed enough to test anything");
}

#[test]
fn a_statement_ignores_a_later_commit_of_earlier_intents() {
    let done = cluster().call(5, LONG, |router, deadline| async move {
        let mut writer = statement(&router)?;
        writer.write(key(), Some(Bytes::from(vec![1])), Wait::Block, deadline).await?;
        writer.flush_writes(Wait::Block, deadline).await?;
        let mut reader = statement(&router)?;
        pause(&router).await;
        writer.commit(deadline).await?;
        read(&mut reader, deadline).await
    });
    assert_eq!(done.unwrap().result.unwrap(), None);
}

#[test]
fn a_scan_of_several_chunks_waits_only_for_a_poll() {
    let mut cluster = cluster();
    for name in [b"a", b"b"] {
        assert_eq!(cluster.put(5, &keys::user(name), "value", LONG).unwrap().result, Ok(()));
    }
    let done = cluster.call(5, LONG, |router, deadline| async move {
        let request = ScanRequest { span: keys::user_span(), reverse: false, rows_max: 0, bytes_max: 1, at: None };
        let began = router.clock().mono();
        let (chunk, ()) = join(router.scan(request, deadline), pause(&router)).await;
        assert!(chunk?.resume.is_some());
        assert!(router.clock().mono() < began + router.clock().max_offset());
        Ok(())
    });
    done.unwrap().result.unwrap();
}

/// That store might have acknowledged a commit at any timestamp within the maximum offset.
#[test]
fn the_limit_stays_if_a_store_is_unknown_or_does_not_respond() {
    for is_unknown in [false, true] {
        let mut cluster = cluster();
        if is_unknown {
            cluster.add_store(6);
        } else {
            cluster.cut(4, 5);
        }
        let done = cluster.call(5, LONG, |router, deadline| async move {
            let (mut txn, began) = (statement(&router)?, router.clock().now()?);
            pause(&router).await;
            txn.end_uncertainty(vec![KeySpan::ALL], deadline).await?;
            Ok(txn.read_timestamp() > Some(began.plus(router.clock().max_offset() / 2)))
        });
        assert_eq!(done.unwrap().result, Ok(true), "unknown: {is_unknown}");
    }
}

/// Overwrites the key until the future is dropped.
async fn keep_writing(router: &Router, deadline: Duration) -> Result<(), KvError> {
    loop {
        router.write(router.request_id()?, Write::Put { key: key(), value: Bytes::from(vec![1]) }, deadline).await?;
    }
}

/// Runs a step on a key that is overwritten between any two of its attempts. Returns whether the transaction has moved
/// to its uncertainty limit.
fn beside_writers(step: fn(&mut Txn, Duration) -> BoxFuture<'_, Result<(), KvError>>) -> Result<bool, KvError> {
    let mut cluster = cluster();
    // Polls fail, so the limit is far above the timestamps of the first attempts.
    cluster.cut(4, 5);
    let done = cluster.call(5, LONG, move |router, deadline| async move {
        let reader = async {
            let mut txn = router.begin(TxnOptions::default())?;
            // After an earlier read, the range cannot move the read timestamp itself.
            txn.get(keys::user(b"other"), Wait::Block, deadline).await?;
            let limit = txn.read_timestamp().map(|read| read.plus(router.clock().max_offset()));
            pause(&router).await;
            step(&mut txn, deadline).await?;
            Ok(txn.read_timestamp() >= limit)
        };
        let writers = try_join(keep_writing(&router, deadline), keep_writing(&router, deadline));
        match select(reader.boxed(), writers.boxed()).await {
            Either::Left((result, _)) => result,
            Either::Right((result, _)) => panic!("a writer has stopped: {result:?}"),
        }
    });
    done.unwrap().result
}

#[test]
fn every_read_that_writers_keep_overtaking_ends_at_the_uncertainty_limit() {
    let get = beside_writers(|txn, deadline| read(txn, deadline).map_ok(drop).boxed());
    let get_many = beside_writers(|txn, deadline| {
        let request = GetManyRequest { keys: vec![key()], lock: None, bytes_max: 1024 };
        txn.get_many(request, Wait::Block, deadline).map_ok(drop).boxed()
    });
    let scan = beside_writers(|txn, deadline| {
        let request = ScanRequest { span: keys::user_span(), reverse: false, rows_max: 0, bytes_max: 1024, at: None };
        txn.scan(request, Wait::Block, deadline).map_ok(drop).boxed()
    });
    let span_scan = beside_writers(|txn, deadline| {
        let mut scan = SpanScan::new([keys::user_span()].into(), false, None);
        let limits =
            ChunkLimits { rows_max: 0, span_rows_max: 0, bytes_max: 1024, ahead_bytes: 0, is_restartable: false };
        async move {
            txn.begin_statement()?;
            txn.next_chunk(&mut scan, limits, Wait::Block, deadline).await.map(drop)
        }
        .boxed()
    });
    assert_eq!([get, get_many, scan, span_scan], [Ok(true), Ok(true), Ok(true), Ok(true)]);
}

#[test]
fn a_locking_read_that_writers_keep_overtaking_restarts_its_transaction() {
    let locked = beside_writers(|txn, deadline| {
        txn.get_and_lock(key(), Strength::Exclusive, Wait::Block, deadline).map_ok(drop).boxed()
    });
    assert!(matches!(locked, Err(KvError::RetryTxn { reason: RetryReason::WriteTooOld, .. })), "{locked:?}");
}
