//! Transaction edge cases that the random workloads rarely or never produce: duplicate and invalid request ids, crashes
//! during a parallel commit, and reads implied by failed operations.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{Condition, KvError, RetryReason, Router, ScanRequest, TxnOptions, TxnResult};
use flotilla_sim::{Cluster, Pending};
use flotilla_types::{
    BatchOp, Compare, ConditionalOp, ConditionalTxn, Key, KeySpan, Outcome, RequestId, Strength, Wait, Write, keys,
};
use parking_lot::Mutex;

const LONG: Duration = Duration::from_secs(20);

fn key(name: &str) -> Key {
    keys::user(name.as_bytes())
}

/// Starts three stores with a split at `m`. Store 1 leads both ranges.
fn cluster(seed: u64) -> Cluster {
    let mut cluster = Cluster::new(seed, 3);
    assert!(cluster.split(&key("m")));
    for _ in 0..10 {
        if cluster.leader(&key("a")) == Some(1) && cluster.leader(&key("z")) == Some(1) {
            break;
        }
        cluster.transfer(&key("a"), 1);
        cluster.transfer(&key("z"), 1);
        cluster.run_for(Duration::from_secs(1));
    }
    assert_eq!((cluster.leader(&key("a")), cluster.leader(&key("z"))), (Some(1), Some(1)));
    cluster
}

fn wait<T>(cluster: &mut Cluster, pending: &Pending<T>) -> Option<Result<T, KvError>> {
    cluster.wait(pending, LONG).map(|response| response.result)
}

fn id(cluster: &mut Cluster, ahead_ms: u64) -> RequestId {
    let query = |router: Router, _| async move { router.clock().now().map_err(KvError::from) };
    let call_handle = (1..=3).find_map(|gateway| cluster.start(gateway, LONG, query)).unwrap();
    let now = wait(cluster, &call_handle).unwrap().unwrap();
    RequestId::new(now.wall / 1_000_000 + ahead_ms, 77, 7)
}

fn transact(cluster: &mut Cluster, gateway: u64, id: RequestId, one_shot: &ConditionalTxn) -> Pending<TxnResult> {
    let one_shot = one_shot.clone();
    let call = move |router: Router, deadline| async move { router.transact(id, &one_shot, deadline).await };
    // Fall back to another gateway if this one is down.
    let begin = |gateway| cluster.start(gateway, LONG, call.clone());
    [gateway, 1, 2, 3].into_iter().find_map(begin).unwrap()
}

fn counter(cluster: &mut Cluster, name: &str) -> i64 {
    let key = key(name);
    let call = |router: Router, deadline| {
        let key = key.clone();
        async move { router.get(key, deadline).await }
    };
    let call_handle = (1..=3).find_map(|gateway| cluster.start(gateway, LONG, call)).unwrap();
    let row = wait(cluster, &call_handle).expect("no response").expect("read failed").row;
    row.map_or(0, |row| i64::from_be_bytes(row.value[..].try_into().unwrap()))
}

fn both() -> ConditionalTxn {
    let success = vec![ConditionalOp::Increment(key("a"), 1), ConditionalOp::Increment(key("z"), 1)];
    ConditionalTxn { success, ..ConditionalTxn::default() }
}

#[test]
fn acknowledged_parallel_commit_survives_gateway_crash() {
    for seed in 0..12 {
        let mut cluster = cluster(seed);
        // The gateway crashes before it can change the staged record to committed.
        let id = id(&mut cluster, 0);
        let first = transact(&mut cluster, 2, id, &both());
        assert!(matches!(wait(&mut cluster, &first), Some(Ok(_))), "seed {seed}");
        cluster.crash(2, Duration::from_secs(60));
        cluster.run_for(Duration::from_secs(12));
        assert_eq!((counter(&mut cluster, "a"), counter(&mut cluster, "z")), (1, 1), "seed {seed}");
        assert_eq!(cluster.failures(), Vec::<String>::new());
    }
}

#[test]
fn parallel_commit_with_missing_write_is_aborted() {
    for seed in 0..6 {
        let mut cluster = cluster(seed);
        for _ in 0..10 {
            if cluster.leader(&key("z")) == Some(3) {
                break;
            }
            cluster.transfer(&key("z"), 3);
            cluster.run_for(Duration::from_secs(1));
        }
        assert_eq!(cluster.leader(&key("z")), Some(3));
        let id = id(&mut cluster, 0);
        // Warm the gateway's range cache.
        for name in ["a", "z"] {
            assert_eq!(cluster.put(2, &key(&format!("{name}-known")), "x", LONG).unwrap().result, Ok(()));
        }
        cluster.cut(2, 3);
        let _first = transact(&mut cluster, 2, id, &both());
        cluster.run_for(Duration::from_millis(60));
        cluster.crash(2, Duration::from_secs(60));
        cluster.run_for(Duration::from_secs(12));
        assert_eq!((counter(&mut cluster, "a"), counter(&mut cluster, "z")), (0, 0), "seed {seed}");
        assert_eq!(cluster.failures(), Vec::<String>::new());
    }
}

/// Sends copies of one request through several gateways under crashes, partitions and message loss, and checks that it
/// takes effect exactly once.
fn check_duplicates(seed: u64) {
    // Use only seeds with the long GC TTL. With a short TTL, the request id would expire during the test.
    let mut cluster = cluster(seed / 3 * 9 + seed % 3);
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut roll = move |below: u64| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state % below
    };
    if roll(2) == 0 {
        cluster.transfer(&key("z"), 1 + roll(3));
        cluster.run_for(Duration::from_secs(1));
    }
    assert_eq!(cluster.put(1, &key("guard"), "x", LONG).unwrap().result, Ok(()));
    let mut done = 0;
    for round in 0..6 {
        // A transaction with comparisons is deduplicated by its dedup record, and one without by the versions it wrote.
        let compares = vec![Compare { key: key("guard"), expected: Some(Bytes::from_static(b"x")) }];
        let one_shot = if roll(2) == 0 { both() } else { ConditionalTxn { compares, ..both() } };
        let id = id(&mut cluster, 0);
        let id = RequestId::new(id.issued_ms(), 77, round);
        let mut calls: Vec<_> =
            (0..=roll(3)).map(|_| (roll(4000), 1 + roll(3))).map(|(at, gateway)| (at, Some(gateway))).collect();
        // `None` injects one fault at a random point.
        calls.push((roll(9000), None));
        calls.sort_unstable();
        let (mut began, mut pending) = (0, Vec::new());
        for (at, gateway) in calls {
            cluster.run_for(Duration::from_micros(at - began));
            began = at;
            match gateway {
                Some(gateway) => {
                    let one_shot = one_shot.clone();
                    let call =
                        move |router: Router, deadline| async move { router.transact(id, &one_shot, deadline).await };
                    pending.extend(cluster.start(gateway, LONG, call));
                }
                None if roll(3) == 0 => cluster.degrade_network(0.15, 0.3),
                None if roll(2) == 0 => cluster.crash(1 + roll(3), Duration::from_millis(200 + roll(9000))),
                None => cluster.cut(1 + roll(3), 1 + roll(3)),
            }
        }
        cluster.run_for(Duration::from_millis(roll(12_000)));
        cluster.heal();
        cluster.run_for(Duration::from_secs(2));
        // Retry until the request succeeds. The counters then show whether it took effect more than once.
        let mut last = None;
        for _ in 0..20 {
            let call_handle = transact(&mut cluster, 1 + roll(3), id, &one_shot);
            last = wait(&mut cluster, &call_handle);
            cluster.run_for(Duration::from_secs(1));
            if matches!(last, Some(Ok(_))) {
                break;
            }
        }
        assert!(matches!(last, Some(Ok(_))), "seed {seed}, round {round}: the request never succeeded: {last:?}");
        done += 1;
        cluster.run_for(Duration::from_secs(8));
        let counters = (counter(&mut cluster, "a"), counter(&mut cluster, "z"));
        assert_eq!(counters, (done, done), "seed {seed}, round {round}");
        drop(pending);
    }
    assert_eq!(cluster.failures(), Vec::<String>::new());
}

#[test]
fn duplicate_requests_through_several_gateways_apply_once() {
    let seeds = std::env::var("FLOTILLA_DUPLICATE_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(30);
    let first = std::env::var("FLOTILLA_DUPLICATE_FIRST_SEED").ok().and_then(|first| first.parse().ok()).unwrap_or(0);
    (first..first + seeds).for_each(check_duplicates);
}

#[test]
fn multi_range_request_with_future_id_is_rejected() {
    for micros in (0..40).map(|step| 250 * step) {
        let mut cluster = cluster(micros % 7);
        let id = id(&mut cluster, 20_000);
        // The gateway crashes at a varying step, and the client retries through another gateway.
        let first = transact(&mut cluster, 2, id, &both());
        cluster.run_for(Duration::from_micros(micros));
        cluster.crash(2, Duration::from_secs(60));
        drop(first);
        let second = transact(&mut cluster, 3, id, &both());
        let done = wait(&mut cluster, &second);
        assert!(matches!(done, Some(Err(KvError::FutureTimestamp { .. }))), "crashed after {micros} µs: {done:?}");
        cluster.run_for(Duration::from_secs(12));
        assert_eq!((counter(&mut cluster, "a"), counter(&mut cluster, "z")), (0, 0), "crashed after {micros} µs");
        assert_eq!(cluster.failures(), Vec::<String>::new());
    }
}

#[test]
fn retry_reports_the_branch_that_took_effect() {
    let mut cluster = cluster(3);
    assert_eq!(cluster.put(1, &key("a"), "x", LONG).unwrap().result, Ok(()));
    let id = id(&mut cluster, 0);
    // Hold a lock on `z`, so that the first attempt blocks after its comparison.
    let hold = |router: Router, deadline: Duration| async move {
        let mut txn = router.begin(TxnOptions { unbuffered: true, ..TxnOptions::default() })?;
        txn.write(key("z"), Some(Bytes::from_static(b"held")), Wait::Block, deadline).await?;
        router.clock().sleep(Duration::from_millis(300)).await;
        txn.rollback().await;
        Ok(())
    };
    let _holder = cluster.start(1, LONG, hold).unwrap();
    cluster.run_for(Duration::from_millis(40));
    let one_shot = ConditionalTxn {
        compares: vec![Compare { key: key("a"), expected: Some(Bytes::from_static(b"x")) }],
        success: vec![ConditionalOp::Increment(key("z"), 1)],
        failure: Vec::new(),
    };
    let first = transact(&mut cluster, 2, id, &one_shot);
    cluster.run_for(Duration::from_millis(40));
    assert!(!first.is_complete());
    // The comparison becomes false, and the client retries through another gateway.
    assert_eq!(cluster.put(3, &key("a"), "y", LONG).unwrap().result, Ok(()));
    let second = transact(&mut cluster, 3, id, &one_shot);
    let second = wait(&mut cluster, &second).unwrap();
    let first = wait(&mut cluster, &first).unwrap();
    cluster.run_for(Duration::from_secs(5));
    let z = counter(&mut cluster, "z");
    if let Ok(second) = &second {
        assert!(second.succeeded == (z == 1), "the retry returned {second:?} (first: {first:?}), but z is {z}");
    }
}

#[test]
fn expired_request_id_fails_fast_as_ambiguous() {
    // Seed 3 has a GC TTL of 8 s.
    let mut cluster = cluster(3);
    let old = id(&mut cluster, 0);
    for _ in 0..20 {
        for name in ["a", "z"] {
            assert_eq!(cluster.put(1, &key(name), "x", LONG).unwrap().result, Ok(()));
        }
        cluster.run_for(Duration::from_secs(1));
    }
    // Writing a key twice makes the router execute the transaction step by step.
    let steps = ["a", "z", "z"].map(|name| ConditionalOp::Write(key(name), Some(Bytes::from_static(b"old")))).to_vec();
    let (began, one_shot) = (cluster.now(), ConditionalTxn { success: steps, ..ConditionalTxn::default() });
    let call_handle = transact(&mut cluster, 1, old, &one_shot);
    let result = wait(&mut cluster, &call_handle).unwrap();
    assert!(matches!(result, Err(KvError::Ambiguous { .. })), "{result:?}");
    assert!(cluster.now() - began < Duration::from_secs(1));
}

#[test]
fn commit_wait_applies_to_duplicate_requests() {
    let mut cluster = cluster(3);
    let id = id(&mut cluster, 0);
    for gateway in [2, 3] {
        for name in ["a-known", "z-known"] {
            assert_eq!(cluster.put(gateway, &key(name), "x", LONG).unwrap().result, Ok(()));
        }
    }
    // A causality token from a fast clock makes this transaction read at a future timestamp.
    let ahead = |router: Router, deadline: Duration| async move {
        let token = Some(router.clock().now()?.plus(Duration::from_millis(220)));
        let mut txn = router.begin(TxnOptions { causality_token: token, ..TxnOptions::default() })?;
        txn.get(key("a"), Wait::Block, deadline).await.map(drop)
    };
    let _reader = cluster.start(1, LONG, ahead).unwrap();
    cluster.run_for(Duration::from_millis(5));
    // The write must commit above that read. The copy that commits performs a commit wait. The other copy finds the
    // transaction committed and must wait too.
    let copy = || {
        let one_shot = both();
        move |router: Router, deadline| async move {
            let done = router.transact(id, &one_shot, deadline).await?;
            Ok((done.at, router.clock().now()?))
        }
    };
    let first = cluster.start(2, LONG, copy()).unwrap();
    cluster.run_for(Duration::from_millis(60));
    let second = cluster.start(3, LONG, copy()).unwrap();
    for pending in [first, second] {
        let (at, clock) = wait(&mut cluster, &pending).unwrap().unwrap();
        assert!(clock >= at, "commit at {at} was reported too early, at {clock}");
    }
}

#[test]
fn skipped_key_is_not_refreshed() {
    let mut cluster = cluster(3);
    for name in ["q1", "q2"] {
        assert_eq!(cluster.put(1, &key(name), "job", LONG).unwrap().result, Ok(()));
    }
    // Two workers take jobs from a queue with SKIP LOCKED.
    let other = |router: Router, deadline: Duration| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        txn.get_and_lock(key("q1"), Strength::Exclusive, Wait::Skip, deadline).await?;
        router.clock().sleep(Duration::from_millis(100)).await;
        // Read the job outside the transaction, which pushes the delete to a higher timestamp and forces a refresh.
        assert!(router.get(key("q1"), deadline).await?.row.is_some());
        txn.write(key("q1"), None, Wait::Block, deadline).await?;
        txn.commit(deadline).await.map(drop)
    };
    let other = cluster.start(1, LONG, other).unwrap();
    cluster.run_for(Duration::from_millis(50));
    let mine = |router: Router, deadline: Duration| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        assert_eq!(txn.get_and_lock(key("q1"), Strength::Exclusive, Wait::Skip, deadline).await?, None);
        assert!(txn.get_and_lock(key("q2"), Strength::Exclusive, Wait::Skip, deadline).await?.is_some());
        router.clock().sleep(Duration::from_millis(100)).await;
        assert!(router.get(key("q2"), deadline).await?.row.is_some());
        txn.write(key("q2"), None, Wait::Block, deadline).await?;
        txn.commit(deadline).await.map(drop)
    };
    let mine = cluster.start(2, LONG, mine).unwrap();
    assert_eq!(wait(&mut cluster, &other), Some(Ok(())));
    assert_eq!(wait(&mut cluster, &mine), Some(Ok(())));
}

#[test]
fn failed_compare_with_skip_locked_counts_as_read() {
    // Only an unbuffered transaction sends the operation to the range. A buffered one locks the key and reads it.
    for unbuffered in [true, false] {
        let mut cluster = cluster(3);
        // Write skew: each transaction writes its own key because the other's key is absent.
        let one = |mine: &'static str, others: &'static str| {
            move |router: Router, deadline: Duration| async move {
                let mut txn = router.begin(TxnOptions { unbuffered, ..TxnOptions::default() })?;
                let (one, two) = (Some(Bytes::from_static(b"1")), Some(Bytes::from_static(b"2")));
                let (swapped, _) = txn.compare_and_set(key(others), one.clone(), two, Wait::Skip, deadline).await?;
                assert!(!swapped);
                router.clock().sleep(Duration::from_millis(100)).await;
                txn.write(key(mine), one, Wait::Block, deadline).await?;
                txn.commit(deadline).await.map(drop)
            }
        };
        let pending = [("a", "b"), ("b", "a")].map(|(mine, others)| cluster.start(1, LONG, one(mine, others)).unwrap());
        let done = pending.map(|pending| wait(&mut cluster, &pending).unwrap());
        assert_eq!(done.iter().filter(|done| done.is_ok()).count(), 1, "{done:?}");
    }
}

#[test]
fn outcome_query_of_strict_transaction_waits_out_max_offset() {
    let mut cluster = cluster(3);
    let known = Arc::new(Mutex::new(None));
    let handle = Arc::clone(&known);
    let commit = move |router: Router, deadline: Duration| {
        let handle = Arc::clone(&handle);
        async move {
            let mut txn = router.begin(TxnOptions { strict: true, ..TxnOptions::default() })?;
            txn.write(key("a"), Some(Bytes::from_static(b"1")), Wait::Block, deadline).await?;
            *handle.lock() = txn.handle();
            txn.commit(deadline).await.map(drop)
        }
    };
    let committed = cluster.start(1, LONG, commit).unwrap();
    // After 100 ms the record is committed and the gateway is in its commit wait.
    cluster.run_for(Duration::from_millis(100));
    let handle = known.lock().clone().unwrap();
    let query = move |router: Router, deadline: Duration| {
        let handle = handle.clone();
        async move {
            let outcome = router.outcome(&handle, deadline).await?;
            Ok((outcome, router.clock().physical(), router.clock().max_offset()))
        }
    };
    let call_handle = cluster.start(2, LONG, query).unwrap();
    assert!(!committed.is_complete(), "the commit wait ended before the outcome query");
    let (outcome, clock, offset) = wait(&mut cluster, &call_handle).unwrap().unwrap();
    let Some(Outcome::Committed { at }) = outcome else { panic!("{outcome:?}") };
    assert!(clock >= at.plus(offset), "commit at {at} was reported too early, at {clock}");
}

#[test]
fn retried_empty_range_delete_deletes_nothing() {
    let mut cluster = cluster(3);
    let id = id(&mut cluster, 0);
    let delete = move |router: Router, deadline: Duration| async move {
        let span = KeySpan::new(key("a"), key("z")).unwrap();
        router.delete_range_atomically(id, span, 0, &[], deadline).await.map(|response| response.keys)
    };
    let first = cluster.start(1, LONG, delete).unwrap();
    assert_eq!(wait(&mut cluster, &first), Some(Ok(Some(0))));
    assert_eq!(cluster.put(1, &key("m"), "later", LONG).unwrap().result, Ok(()));
    let copy = cluster.start(2, LONG, delete).unwrap();
    assert_eq!(wait(&mut cluster, &copy), Some(Ok(None)));
    assert_eq!(cluster.get(1, &key("m"), LONG).unwrap().result, Ok(Some("later".to_owned())));
}

#[test]
fn failed_increment_counts_as_read() {
    // Only an unbuffered transaction sends the operation to the range. A buffered one locks the key and reads it.
    for unbuffered in [true, false] {
        let mut cluster = cluster(3);
        for name in ["a", "b"] {
            assert_eq!(cluster.put(1, &key(name), "off", LONG).unwrap().result, Ok(()));
        }
        // Write skew: each transaction turns its own key into a counter because the other's key is not one.
        let one = |mine: &'static str, others: &'static str| {
            move |router: Router, deadline: Duration| async move {
                let mut txn = router.begin(TxnOptions { unbuffered, ..TxnOptions::default() })?;
                let rejected = txn.increment(key(others), 1, Wait::Block, deadline).await;
                assert!(matches!(rejected, Err(KvError::Invalid { .. })), "{rejected:?}");
                router.clock().sleep(Duration::from_millis(100)).await;
                let zero = Some(Bytes::copy_from_slice(&0i64.to_be_bytes()));
                txn.write(key(mine), zero, Wait::Block, deadline).await?;
                txn.commit(deadline).await.map(drop)
            }
        };
        let pending = [("a", "b"), ("b", "a")].map(|(mine, others)| cluster.start(1, LONG, one(mine, others)).unwrap());
        let done = pending.map(|pending| wait(&mut cluster, &pending).unwrap());
        assert_eq!(done.iter().filter(|done| done.is_ok()).count(), 1, "{done:?}");
    }
}

#[test]
fn refresh_covers_last_key_of_large_scan() {
    let mut cluster = cluster(3);
    let put = |name: &str| BatchOp::Put { key: key(name), value: Bytes::from_static(b"x") };
    let reader = move |router: Router, deadline: Duration| async move {
        // Write more keys than a range refreshes in one request.
        let ops = (0..5000).map(|n| put(&format!("b{n:04}"))).collect();
        router.write(router.request_id()?, Write::Batch { ops }, deadline).await?;
        let mut txn = router.begin(TxnOptions::default())?;
        let span = KeySpan::new(key("b"), key("c")).unwrap();
        let request = ScanRequest { span, reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
        assert_eq!(txn.scan(request, Wait::Block, deadline).await?.rows.len(), 5000);
        // Overwriting `a` pushes the transaction's commit timestamp above this batch, which also changes the last key
        // read.
        let ops = vec![put("a"), put("b4999")];
        router.write(router.request_id()?, Write::Batch { ops }, deadline).await?;
        txn.write(key("a"), None, Wait::Block, deadline).await?;
        txn.commit(deadline).await.map(drop)
    };
    let reader = cluster.start(1, LONG, reader).unwrap();
    let done = wait(&mut cluster, &reader).unwrap();
    assert!(matches!(done, Err(KvError::RetryTxn { reason: RetryReason::RefreshFailed, .. })), "{done:?}");
}

#[test]
fn refresh_covers_overlapping_spans_across_a_split_that_the_gateway_has_not_seen() {
    let mut cluster = cluster(0);
    for (round, changed) in [None, Some("b"), Some("d"), Some("l"), Some("x"), None].into_iter().enumerate() {
        let begun = cluster.call(2, LONG, |router, deadline| async move {
            let mut txn = router.begin(TxnOptions::default())?;
            txn.get(key("z"), Wait::Block, deadline).await?;
            let read = txn.read_timestamp().unwrap();
            for (start, end) in [("a", "y"), ("c", "e")] {
                txn.rely_on(crate::guards::KEPT, Condition::Guard(KeySpan { start: key(start), end: key(end) }), read);
            }
            Ok(txn)
        });
        let mut txn = begun.unwrap().result.unwrap();
        assert_eq!(cluster.put(2, &key(changed.unwrap_or("y")), "new", LONG).unwrap().result, Ok(()));
        assert!(cluster.split(&key(&format!("c{round}"))));
        let checked = cluster.call(2, LONG, move |router, deadline| async move {
            let now = router.clock().now()?;
            txn.forward_to(now, deadline).await?;
            txn.check_guards(deadline).await
        });
        let conflict = match checked.unwrap().result {
            Ok(()) => None,
            Err(KvError::RetryTxn { reason: RetryReason::RefreshFailed, key, .. }) => key,
            Err(error) => panic!("{error}"),
        };
        assert_eq!(conflict, changed.map(key));
    }
}
