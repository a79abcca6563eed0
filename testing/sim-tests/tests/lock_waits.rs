//! Cluster tests of transactions that encounter each other's locks: long waits, deadlocks and non-blocking reads.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, Router, ScanRequest, TxnOptions};
use flotilla_sim::{Cluster, Pending};
use flotilla_types::{
    BatchOp, Compare, ConditionalOp, ConditionalTxn, Isolation, Key, KeySpan, Strength, Wait, Write, keys,
};
use futures::future::{BoxFuture, join};

const LONG: Duration = Duration::from_secs(30);

fn key() -> Key {
    keys::user(b"k")
}

fn result_of<T>(cluster: &mut Cluster, pending: &Pending<T>) -> Result<T, KvError> {
    cluster.wait(pending, LONG).unwrap().result
}

/// Returns a transaction that locks the key, sleeps for `think_time`, writes the key and commits.
fn locker(
    strength: Strength,
    think_time: Duration,
) -> impl Fn(Router, Duration) -> BoxFuture<'static, Result<(), KvError>> + Clone {
    move |router, deadline| {
        Box::pin(async move {
            let mut txn = router.begin(TxnOptions::default())?;
            txn.get_and_lock(key(), strength, Wait::Block, deadline).await?;
            router.clock().sleep(think_time).await;
            txn.write(key(), Some(Bytes::from_static(b"v")), Wait::Block, deadline).await?;
            txn.commit(deadline).await.map(drop)
        })
    }
}

#[test]
fn long_wait_for_first_lock_does_not_expire_transaction() {
    let mut cluster = Cluster::new(5, 3);
    assert_eq!(cluster.put(1, &key(), "x", LONG).unwrap().result, Ok(()));
    // A transaction sends no heartbeats before its first lock. The second and third transactions wait for that lock for
    // longer than the 5 s heartbeat timeout.
    let mut waiting = Vec::new();
    for (gateway, think_time) in [(1, 7000), (2, 500), (3, 500)] {
        waiting.push(
            cluster.start(gateway, LONG, locker(Strength::Exclusive, Duration::from_millis(think_time))).unwrap(),
        );
        cluster.run_for(Duration::from_millis(50));
    }
    for waiting in waiting {
        assert_eq!(result_of(&mut cluster, &waiting), Ok(()));
    }
}

#[test]
fn lock_wait_can_be_repeated_although_its_last_response_is_lost() {
    let mut cluster = Cluster::over_datacenters(1, 3, Duration::from_millis(1));
    assert_eq!(cluster.put(1, &key(), "x", LONG).unwrap().result, Ok(()));
    let leader = cluster.leader(&key()).unwrap();
    let holder = cluster.start(leader, LONG, locker(Strength::Exclusive, Duration::from_secs(4))).unwrap();
    cluster.run_for(Duration::from_millis(50));
    let waits = |router: Router, deadline: Duration| async move {
        let (mut txn, soon) = (router.begin(TxnOptions::default())?, router.clock().mono() + Duration::from_secs(3));
        let step = txn.get_and_lock(key(), Strength::Exclusive, Wait::Block, soon).await;
        assert!(matches!(step, Err(KvError::Locked(_))), "{step:?}");
        txn.get_and_lock(key(), Strength::Exclusive, Wait::Block, deadline).await?;
        txn.commit(deadline).await.map(drop)
    };
    let gateway = leader % 3 + 1;
    let waiter = cluster.start(gateway, LONG, waits).unwrap();
    // The first attempt has timed out at the range by then, and the second is waiting.
    cluster.run_for(Duration::from_millis(2400));
    cluster.cut(leader, gateway);
    cluster.run_for(Duration::from_millis(700));
    cluster.reconnect(leader, gateway);
    assert_eq!(result_of(&mut cluster, &holder), Ok(()));
    assert_eq!(result_of(&mut cluster, &waiter), Ok(()));
}

#[test]
fn lock_wait_that_times_out_names_holder() {
    let waits = |router: Router, deadline: Duration| async move {
        let (timeout, value) = (Duration::from_millis(1500), Bytes::from_static(b"v"));
        let mut holder = router.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() })?;
        holder.write(key(), Some(value.clone()), Wait::Block, deadline).await?;
        let mut waiter = router.begin(TxnOptions::default())?;
        let locked = waiter.get_and_lock(key(), Strength::Exclusive, Wait::Error, deadline).await.map(drop);
        assert!(matches!(&locked, Err(KvError::Locked(by)) if by.key == key()), "{locked:?}");

        let began = router.clock().mono();
        let step = waiter.get_and_lock(key(), Strength::Exclusive, Wait::Block, began + timeout).await.map(drop);
        let waited = router.clock().mono().saturating_sub(began);
        assert_eq!(step, locked);
        assert!(timeout / 2 < waited && waited <= timeout, "{waited:?}");

        let (id, put_deadline) = (router.request_id()?, router.clock().mono() + timeout);
        let put = router.write(id, Write::Put { key: key(), value }, put_deadline).await.map(drop);
        assert_eq!(put, locked);

        // The timeout has left the transaction usable.
        holder.rollback().await;
        waiter.get_and_lock(key(), Strength::Exclusive, Wait::Block, deadline).await?;
        waiter.commit(deadline).await.map(drop)
    };
    let mut cluster = Cluster::new(1, 3);
    assert_eq!(cluster.put(1, &key(), "x", LONG).unwrap().result, Ok(()));
    let waits = cluster.start(1, LONG, waits).unwrap();
    assert_eq!(result_of(&mut cluster, &waits), Ok(()));
}

/// Writes the key, holds the lock for 75 s and commits.
async fn writer(router: Router, deadline: Duration) -> Result<(), KvError> {
    let mut txn = router.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() })?;
    txn.write(key(), Some(Bytes::from_static(b"v")), Wait::Block, deadline).await?;
    router.clock().sleep(Duration::from_secs(75)).await;
    txn.commit(deadline).await.map(drop)
}

async fn reader(router: Router, deadline: Duration) -> Result<(), KvError> {
    let mut txn = router.begin(TxnOptions::default())?;
    txn.get(key(), Wait::Block, deadline).await?;
    txn.commit(deadline).await.map(drop)
}

#[test]
fn lock_wait_may_outlast_dedup_window() {
    let lock = |think_time| locker(Strength::Exclusive, Duration::from_secs(think_time));
    assert_long_wait_succeeds(lock(75), lock(0));
}

#[test]
fn pushed_writer_may_outlast_dedup_window() {
    assert_long_wait_succeeds(writer, reader);
}

fn assert_long_wait_succeeds<A, B>(
    holds: impl Fn(Router, Duration) -> A + 'static,
    waits: impl Fn(Router, Duration) -> B + 'static,
) where
    A: Future<Output = Result<(), KvError>> + Send + 'static,
    B: Future<Output = Result<(), KvError>> + Send + 'static,
{
    let long = Duration::from_secs(100);
    let mut cluster = Cluster::new(1, 3);
    assert_eq!(cluster.put(1, &key(), "x", LONG).unwrap().result, Ok(()));
    let holder = cluster.start(1, long, holds).unwrap();
    cluster.run_for(Duration::from_millis(50));
    let waiting = cluster.start(2, long, waits).unwrap();
    // Other transactions create dedup records. These expire after a minute, which raises the dedup floor.
    for _ in 0..80 {
        let other = |router: Router, deadline: Duration| async move {
            let compares = vec![Compare { key: keys::user(b"a"), expected: None }];
            let success = vec![ConditionalOp::Write(keys::user(b"b"), Some(Bytes::from_static(b"1")))];
            let one_shot = ConditionalTxn { compares, success, ..ConditionalTxn::default() };
            router.transact(router.request_id()?, &one_shot, deadline).await.map(drop)
        };
        let done = cluster.start(3, LONG, other).unwrap();
        cluster.run_for(Duration::from_secs(1));
        assert_eq!(done.take().unwrap().result, Ok(()));
    }
    assert_eq!(holder.take().unwrap().result, Ok(()));
    assert_eq!(waiting.take().unwrap().result, Ok(()));
}

#[test]
fn scan_is_not_blocked_by_open_read_committed_writers() {
    let mut cluster = Cluster::new(1, 3);
    for n in 0..10 {
        let writes = move |router: Router, deadline: Duration| async move {
            let options = TxnOptions { isolation: Isolation::ReadCommitted, unbuffered: true, ..TxnOptions::default() };
            let mut txn = router.begin(options)?;
            txn.write(keys::user(&[b'k', n]), Some(Bytes::from_static(b"v")), Wait::Block, deadline).await?;
            router.clock().sleep(LONG).await;
            txn.commit(deadline).await.map(drop)
        };
        cluster.start(1, LONG, writes).unwrap();
    }
    cluster.run_for(Duration::from_millis(500));
    let span = KeySpan { start: keys::user(b"k"), end: keys::user(b"l") };
    let request = ScanRequest { span, reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
    let (soon, same) = (Duration::from_secs(1), request.clone());
    let scans = [
        cluster.start(2, soon, |router, deadline| async move {
            router.scan(request, deadline).await.map(|found| found.rows.len())
        }),
        cluster.start(2, soon, |router, deadline| async move {
            let mut txn = router.begin(TxnOptions::default())?;
            txn.scan(same, Wait::Block, deadline).await.map(|found| found.rows.len())
        }),
    ];
    cluster.run_for(soon);
    for scan in scans {
        assert_eq!(scan.unwrap().take().map(|completion| completion.result), Some(Ok(0)));
    }
}

#[test]
fn exactly_one_shared_lock_upgrade_survives_deadlock() {
    for seed in 0..20 {
        let mut cluster = Cluster::new(seed, 3);
        assert_eq!(cluster.put(1, &key(), "x", LONG).unwrap().result, Ok(()));
        let start =
            |gateway| cluster.start(gateway, LONG, locker(Strength::Shared, Duration::from_millis(100))).unwrap();
        let waiting: Vec<_> = [1, 2, 3].into_iter().map(start).collect();
        let results: Vec<_> = waiting.iter().map(|waiting| result_of(&mut cluster, waiting)).collect();
        let committed = results.iter().filter(|result| result.is_ok()).count();
        assert_eq!(committed, 1, "seed {seed}: {results:?}");
    }
}

#[test]
fn bypassed_lock_causes_no_false_deadlock() {
    for skips in [true, false] {
        let both = move |router: Router, deadline: Duration| async move {
            let options = TxnOptions { isolation: Isolation::ReadCommitted, unbuffered: true, ..TxnOptions::default() };
            let (mut first, mut second) = (router.begin(options.clone())?, router.begin(options)?);
            let done = keys::user(b"done");
            first.write(key(), Some(Bytes::from_static(b"v")), Wait::Block, deadline).await?;
            second.increment(done.clone(), 1, Wait::Block, deadline).await?;
            let found = if skips {
                second.get_and_lock(key(), Strength::Exclusive, Wait::Skip, deadline).await?
            } else {
                second.get(key(), Wait::Block, deadline).await?
            };
            assert_eq!(found, None);
            let waits = async {
                first.increment(done.clone(), 1, Wait::Block, deadline).await?;
                first.commit(deadline).await
            };
            // Stay open long enough for the first transaction to run deadlock detection.
            let stays_open = async {
                router.clock().sleep(Duration::from_millis(500)).await;
                second.commit(deadline).await
            };
            let (first, second) = join(waits, stays_open).await;
            first.and(second).map(drop)
        };
        let mut cluster = Cluster::new(1, 3);
        let both = cluster.start(1, LONG, both).unwrap();
        assert_eq!(result_of(&mut cluster, &both), Ok(()), "skips: {skips}");
    }
}

#[test]
fn chunked_scan_reads_one_snapshot() {
    let writer = |router: Router, deadline: Duration| async move {
        for n in 0u64.. {
            let value = Bytes::copy_from_slice(&n.to_be_bytes());
            let ops = [b"a", b"b", b"c", b"d"]
                .map(|key| BatchOp::Put { key: keys::user(key), value: value.clone() })
                .to_vec();
            router.write(router.request_id()?, Write::Batch { ops }, deadline).await?;
            router.clock().sleep(Duration::from_millis(10)).await;
        }
        Ok::<_, KvError>(())
    };
    for isolation in [Isolation::ReadCommitted, Isolation::Snapshot, Isolation::Serializable] {
        let reader = move |router: Router, deadline: Duration| async move {
            let mut txn = router.begin(TxnOptions { isolation, ..TxnOptions::default() })?;
            // Under READ COMMITTED, an earlier write must not pin the transaction's snapshot.
            txn.write(key(), Some(Bytes::from_static(b"v")), Wait::Block, deadline).await?;
            let (mut span, mut values) = (KeySpan { start: keys::user(b"a"), end: keys::user(b"e") }, Vec::new());
            loop {
                if values.len() == 2 {
                    txn.write(key(), Some(Bytes::from_static(b"w")), Wait::Block, deadline).await?;
                }
                let request = ScanRequest { span: span.clone(), reverse: false, rows_max: 0, bytes_max: 1, at: None };
                let chunk = txn.scan(request, Wait::Block, deadline).await?;
                values.extend(chunk.rows.into_iter().map(|row| row.value));
                let Some(next) = chunk.resume else { return Ok::<_, KvError>(values) };
                span.start = next;
                router.clock().sleep(Duration::from_millis(100)).await;
            }
        };
        let mut cluster = Cluster::new(1, 3);
        cluster.start(1, LONG, writer).unwrap();
        cluster.run_for(Duration::from_secs(1));
        let reader = cluster.start(2, LONG, reader).unwrap();
        let values = result_of(&mut cluster, &reader).unwrap();
        let [a, b, c, d] = &values[..] else { panic!("{isolation:?}: {values:?}") };
        assert!(a == b && c == d, "{isolation:?}: {values:?}");
        assert_eq!(
            b == c,
            isolation != Isolation::ReadCommitted,
            "only READ COMMITTED takes a new snapshot: {values:?}"
        );
    }
}

/// The first attempts of a one-shot write to all ranges at once, so these transactions deadlock in many ways.
#[test]
fn burst_of_conflicting_one_shots_over_several_ranges_commits() {
    let mut cluster = Cluster::over_datacenters(7, 3, Duration::from_micros(200));
    let register = |n: u64| keys::user(&[b'r', (n % 8) as u8]);
    for n in [2, 4, 6] {
        assert!(cluster.split(&register(n)) && cluster.transfer(&register(n), n / 2));
    }
    let start = |n: u64| {
        let write = |step| ConditionalOp::Write(register(n + step * 3), Some(Bytes::from(n.to_string())));
        let one_shot = ConditionalTxn { success: (0..2 + n % 3).map(write).collect(), ..ConditionalTxn::default() };
        let pending = cluster.start(1 + n % 3, Duration::from_secs(5), move |router, deadline| async move {
            router.transact(router.request_id()?, &one_shot, deadline).await.map(drop)
        });
        pending.unwrap()
    };
    let pending: Vec<_> = (0..32).map(start).collect();
    for pending in &pending {
        assert_eq!(result_of(&mut cluster, pending), Ok(()));
    }
}
