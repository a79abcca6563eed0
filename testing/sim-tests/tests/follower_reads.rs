//! Cluster tests of closed timestamps: follower reads, and the effect on long-running transactions.

#![allow(clippy::print_stdout, reason = "the tests print their measurements")]

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{AsOf, KvError, RetryReason, Router, Txn, TxnOptions};
use flotilla_sim::Cluster;
use flotilla_types::{Key, Timestamp, Wait, keys};

const LONG: Duration = Duration::from_secs(10);

fn key(name: &str) -> Key {
    keys::user(name.as_bytes())
}

/// Splits at `m` and makes store 1 the leader of both ranges.
fn in_two_ranges(mut cluster: Cluster) -> Cluster {
    assert!(cluster.split(&key("m")));
    for name in ["a", "z"] {
        while cluster.leader(&key(name)) != Some(1) {
            cluster.transfer(&key(name), 1);
            cluster.run_for(Duration::from_secs(1));
        }
    }
    cluster
}

/// Runs a client call on a gateway. Returns its result and latency.
fn call<T: Send + 'static, F>(
    cluster: &mut Cluster,
    gateway: u64,
    call: impl FnOnce(Router, Duration) -> F,
) -> (Result<T, KvError>, Duration)
where
    F: Future<Output = Result<T, KvError>> + Send + 'static,
{
    // The task first runs at the next event of the simulation, which may be many milliseconds away.
    let timed = |router: Router, deadline: Duration| {
        let future = call(router.clone(), deadline);
        async move {
            let began = router.clock().mono();
            let result = future.await;
            Ok::<_, KvError>((result, router.clock().mono() - began))
        }
    };
    let pending = cluster.start(gateway, LONG, timed).expect("the gateway is down");
    cluster.wait(&pending, LONG * 2).expect("no response").result.unwrap()
}

/// Writes to both ranges for the given time, so that their closed timestamps advance.
fn write_background_load(cluster: &mut Cluster, time: Duration) {
    let until = cluster.now() + time;
    while cluster.now() < until {
        for name in ["b", "y"] {
            assert_eq!(cluster.put(1, &key(name), "x", LONG).unwrap().result, Ok(()));
        }
        cluster.run_for(Duration::from_millis(100));
    }
}

fn begin(cluster: &mut Cluster, read: &str) -> Txn {
    let read = key(read);
    let begun = call(cluster, 2, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() })?;
        txn.get(read, Wait::Block, deadline).await.map(|_| txn)
    });
    begun.0.unwrap()
}

fn add(cluster: &mut Cluster, mut txn: Txn, name: &str, by: i64) -> (Txn, Result<i64, KvError>) {
    let key = key(name);
    let added = call(cluster, 2, |_, deadline| async move {
        let added = txn.increment(key, by, Wait::Block, deadline).await;
        Ok((txn, added))
    });
    added.0.unwrap()
}

fn number(cluster: &mut Cluster, name: &str) -> i64 {
    let key = key(name);
    let (response, _) = call(cluster, 1, |router, deadline| async move { router.get(key, deadline).await });
    response.unwrap().row.map_or(0, |row| i64::from_be_bytes(row.value[..].try_into().unwrap()))
}

/// The seeds enable different commit optimisations. Seeds 3 to 5 are skipped because their GC TTL is too short.
#[test]
fn long_transaction_refreshes_above_closed_timestamp() {
    for (seed, changes) in (0..3).chain(6..12).zip([false, false, true].into_iter().cycle()) {
        let mut cluster = in_two_ranges(Cluster::new(seed, 3));
        let mut txn = begin(&mut cluster, "a");
        let read = txn.read_timestamp().unwrap();
        write_background_load(&mut cluster, Duration::from_secs(6));
        if changes {
            cluster.put(1, &key("a"), "changed", LONG).unwrap().result.unwrap();
            write_background_load(&mut cluster, Duration::from_secs(4));
        }
        let (done, _) = call(&mut cluster, 2, |_, deadline| async move {
            for name in ["c", "z"] {
                txn.write(key(name), Some(Bytes::from_static(b"late")), Wait::Block, deadline).await?;
            }
            txn.commit(deadline).await
        });
        match done {
            Ok(committed) if !changes => {
                assert!(committed.at > read.plus(Duration::from_secs(2)), "seed {seed}: {read} {}", committed.at);
                let late = cluster.get(3, &key("z"), LONG).unwrap().result;
                assert_eq!(late, Ok(Some("late".to_owned())), "seed {seed}");
            }
            Err(KvError::RetryTxn { reason: RetryReason::RefreshFailed, .. }) if changes => {}
            done => panic!("seed {seed}: {done:?}"),
        }
        assert_eq!(cluster.failures(), Vec::<String>::new());
    }
}

/// The second write to `z` is pushed above the closed timestamp, but its response is lost, so the coordinator does not
/// learn the new timestamp. Committing below that timestamp would lose the first write to `z`.
#[test]
fn rolling_back_ambiguous_write_keeps_earlier_write() {
    for seed in 0..6 {
        let mut cluster = in_two_ranges(Cluster::new(seed, 3));
        let txn = begin(&mut cluster, "a");
        let (txn, _) = add(&mut cluster, txn, "a", 1);
        let (mut txn, added) = add(&mut cluster, txn, "z", 1);
        assert_eq!(added, Ok(1));
        let savepoint = txn.savepoint().unwrap();
        write_background_load(&mut cluster, Duration::from_secs(6));
        // Store 3 must not relay the response either.
        cluster.cut(1, 2);
        cluster.cut(3, 2);
        let (mut txn, added) = add(&mut cluster, txn, "z", 10);
        assert!(matches!(added, Err(KvError::RetryTxn { .. })), "seed {seed}: {added:?}");
        cluster.reconnect(1, 2);
        cluster.reconnect(3, 2);
        cluster.run_for(Duration::from_secs(1));
        let (done, _) = call(&mut cluster, 2, |_, deadline| async move {
            txn.rollback_to(savepoint)?;
            txn.commit(deadline).await
        });
        cluster.run_for(Duration::from_secs(12));
        let expected = i64::from(done.is_ok());
        assert_eq!(
            (number(&mut cluster, "a"), number(&mut cluster, "z")),
            (expected, expected),
            "seed {seed}: {done:?}"
        );
    }
}

/// The one-way delay between stores is 10 ms, so a read that takes less than 2 ms was served locally.
#[test]
fn follower_read_stays_in_local_datacenter() {
    let mut cluster = in_two_ranges(Cluster::over_datacenters(1, 3, Duration::from_millis(10)));
    cluster.put(1, &key("a"), "1", LONG).unwrap().result.unwrap();
    cluster.put(1, &key("z"), "1", LONG).unwrap().result.unwrap();
    write_background_load(&mut cluster, Duration::from_secs(6));
    let reads = |as_of: Option<AsOf>| {
        move |router: Router, deadline| async move {
            let mut txn = router.begin(TxnOptions { as_of, ..TxnOptions::default() })?;
            let mut rows = Vec::new();
            for name in ["a", "z"] {
                rows.extend(txn.get(key(name), Wait::Block, deadline).await?.map(|row| row.value));
            }
            Ok((rows, txn.commit(deadline).await?.at))
        }
    };
    let now = |cluster: &mut Cluster| -> Timestamp {
        call(cluster, 2, |router, _| async move { Ok(router.clock().now()?) }).0.unwrap()
    };
    // Warm the gateway's range cache.
    call(&mut cluster, 2, reads(None)).0.unwrap();
    let (present, took_present) = call(&mut cluster, 2, reads(None));
    let began = now(&mut cluster);
    let (stale, took_stale) = call(&mut cluster, 2, reads(Some(AsOf::MaxStaleness(Duration::from_secs(10)))));
    let ((here, at), (there, _)) = (stale.unwrap(), present.unwrap());
    println!("two keys in two ranges: current read {took_present:?}, with 10 s staleness {took_stale:?}");
    assert_eq!(here, there);
    assert!(took_stale < Duration::from_millis(2), "{took_stale:?}");
    assert!(took_present > Duration::from_millis(39), "{took_present:?}");
    assert!(at > began.minus(Duration::from_secs(10)));
    let strict = AsOf::MaxStaleness(Duration::from_secs(1));
    let (fresh, took_fresh) = call(&mut cluster, 2, reads(Some(strict)));
    assert!(fresh.unwrap().1 > began.minus(Duration::from_secs(1)));
    assert!(took_fresh > Duration::from_millis(39), "{took_fresh:?}");
}
