//! Counts the syncs and frames of writes that share rounds of consensus, and checks who waits for that in virtual time.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, Router, TxnOptions, WatchRequest};
use flotilla_sim::{Cluster, Pending};
use flotilla_sql_lite::data_span;
use flotilla_types::{ConfTarget, Key, KeySpan, StoreId, Strength, Wait, Write, keys};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::sql::harness::{Recorder, SqlCluster, with_stack};

const LONG: Duration = Duration::from_secs(30);
const ONE_WAY: Duration = Duration::from_micros(200);
/// An upper bound for a round of consensus, with its sync and its iterations.
const ROUND: Duration = Duration::from_micros(900);

fn key(range: u8, row: u32) -> Key {
    keys::user(&[&[range][..], &row.to_be_bytes()].concat())
}

fn lead(cluster: &mut Cluster, key: &Key, store: u64) {
    assert!(cluster.leader(key) == Some(store) || cluster.transfer(key, store));
}

/// Creates one range for each of `leaders`.
fn with_leaders(mut cluster: Cluster, leaders: &[u64]) -> Cluster {
    for (range, leader) in (0..).zip(leaders) {
        assert!(cluster.split(&key(range, 0)));
        lead(&mut cluster, &key(range, 0), *leader);
    }
    cluster.run_for(Duration::from_secs(3));
    for (range, _) in (0..).zip(leaders) {
        (1..=3).for_each(|store| cluster.put(store, &key(range, 0), "", LONG).unwrap().result.unwrap());
    }
    cluster
}

fn nearby(leaders: &[u64]) -> Cluster {
    with_leaders(Cluster::over_datacenters(1, 3, ONE_WAY), leaders)
}

fn syncs_and_frames(cluster: &Cluster) -> [f64; 2] {
    ["log syncs", "Raft frames"].map(|name| cluster.count(name) as f64)
}

fn each_since(cluster: &Cluster, before: [f64; 2], operations: u32) -> [f64; 2] {
    assert_eq!(cluster.failures(), Vec::<String>::new());
    [0, 1].map(|at| (syncs_and_frames(cluster)[at] - before[at]) / f64::from(operations))
}

/// Commits a transaction that writes `rows` in the ranges 0 and 1. Its record is in range 0.
fn commit(cluster: &mut Cluster, rows: [u32; 2]) {
    let committed = cluster.start(1, LONG, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        for (range, row) in (0..).zip(rows) {
            txn.write(key(range, row), Some(Bytes::from_static(b"v")), Wait::Block, deadline).await?;
        }
        txn.commit(deadline).await
    });
    cluster.poll_calls();
    cluster.wait(&committed.unwrap(), LONG).unwrap().result.unwrap();
    // This starts the task of the clean-up.
    cluster.poll_calls();
}

/// Starts a client that writes `keys` one after another, with up to `pause` before each. It returns its total time.
fn start_puts(cluster: &mut Cluster, store: u64, keys: Vec<Key>, pause: Duration, seed: u64) -> Pending<Duration> {
    let puts = |router: Router, deadline| async move {
        let (started, mut random) = (router.clock().mono(), ChaCha8Rng::seed_from_u64(seed));
        for key in keys {
            if !pause.is_zero() {
                router.clock().sleep(pause.mul_f64(random.random())).await;
            }
            router.write(router.request_id()?, Write::Put { key, value: Bytes::new() }, deadline).await?;
        }
        Ok::<_, KvError>(router.clock().mono().saturating_sub(started))
    };
    cluster.start(store, LONG, puts).unwrap()
}

#[test]
fn tpc_b_with_local_leaders_takes_at_most_five_syncs() {
    const TRANSACTIONS: u32 = 100;
    with_stack(|| {
        let mut sql = SqlCluster::with_delay(1, ONE_WAY);
        let session = sql.connect_read_committed(1);
        let tables = ["accounts", "tellers", "branches"];
        let create = tables.map(|name| format!("CREATE TABLE {name} (id int PRIMARY KEY, balance int); ")).concat();
        sql.run(&session, &format!("{create} CREATE TABLE history (account int)"));
        for name in tables {
            let fill = format!("INSERT INTO {name} SELECT g, 0 FROM generate_series(0, 99) g");
            let oid = sql.run(&session, &format!("{fill}; SELECT '{name}'::regclass::oid"));
            let start = data_span(&[oid[0].parse().unwrap()]).start;
            assert!(sql.cluster.split(&start));
            lead(&mut sql.cluster, &start, 1);
        }
        sql.cluster.run_for(Duration::from_secs(8));
        // With ten branches, a transaction often meets the intents of the previous two.
        for (branches, syncs_max) in [(100, 5.0), (10, 5.5)] {
            let (session, router) = (Arc::clone(&session.session), sql.cluster.router(1).unwrap());
            let before = syncs_and_frames(&sql.cluster);
            sql.call(1, async move {
                let mut random = ChaCha8Rng::seed_from_u64(1);
                for id in 0..TRANSACTIONS {
                    let branch: u32 = random.random_range(0..branches);
                    let text = format!(
                        "BEGIN; UPDATE accounts SET balance = balance + 1 WHERE id = {id};
                         UPDATE tellers SET balance = balance + 1 WHERE id = {id};
                         UPDATE branches SET balance = balance + 1 WHERE id = {branch};
                         INSERT INTO history VALUES ({id}); COMMIT"
                    );
                    session.lock().await.simple_query(&text, &mut Recorder::default()).await.unwrap();
                    router.clock().sleep(2 * ROUND).await;
                }
            });
            let [syncs, frames] = each_since(&sql.cluster, before, TRANSACTIONS);
            eprintln!("{branches} branches: {syncs} syncs, {frames} frames");
            assert!(syncs <= syncs_max && frames <= 8.0);
        }
    });
}

#[test]
fn held_clean_up_ends_without_another_request() {
    let mut cluster = nearby(&[1, 1]);
    commit(&mut cluster, [1, 1]);
    cluster.run_for(3 * ROUND);
    assert_eq!(cluster.locked_keys(1), [key(0, 1), key(1, 1)]);
    cluster.run_for(Duration::from_millis(20));
    assert_eq!(cluster.locked_keys(1), []);
}

#[test]
fn request_that_meets_an_intent_does_not_wait_for_a_timer() {
    for leader in [1, 2] {
        let mut cluster = nearby(&[1, leader]);
        // The request arrives before the explicit commit, while that is held, and while the resolution is held.
        let cases = [0, 2, 13].into_iter().flat_map(|ms| [(ms, 0, false), (ms, 1, false), (ms, 1, true)]);
        for (row, (after_ms, range, locks)) in (1..).zip(cases) {
            commit(&mut cluster, [row, row]);
            let read = cluster.start(1, LONG, |router, deadline| async move {
                router.clock().sleep(Duration::from_millis(after_ms)).await;
                let (started, key) = (router.clock().mono(), key(range, row));
                if locks {
                    let mut txn = router.begin(TxnOptions::default())?;
                    txn.get_and_lock(key, Strength::Exclusive, Wait::Block, deadline).await?;
                } else {
                    assert!(router.get(key, deadline).await?.row.is_some());
                }
                Ok(router.clock().mono().saturating_sub(started))
            });
            cluster.poll_calls();
            let taken = cluster.wait(&read.unwrap(), LONG).unwrap().result.unwrap();
            assert!(taken <= 3 * ROUND, "leader {leader}, case {row}: {taken:?}");
            cluster.run_for(Duration::from_millis(30));
        }
    }
}

#[test]
fn clean_up_of_a_hot_or_watched_key_is_not_held() {
    let mut cluster = nearby(&[1, 1]);
    for row in 1..20 {
        commit(&mut cluster, [row, 1]);
        cluster.run_for(2 * ROUND);
        assert!(row == 1 || cluster.locked_keys(1).is_empty(), "transaction {row}");
    }
    let request = WatchRequest { span: KeySpan::point(key(1, 50)), after: None, previous_values: false };
    let watch = cluster.call(2, LONG, |router, deadline| async move { router.watch(request, deadline).await });
    let _watch = watch.unwrap().result.unwrap();
    cluster.run_for(Duration::from_millis(100));
    commit(&mut cluster, [50, 50]);
    cluster.run_for(2 * ROUND);
    assert_eq!(cluster.locked_keys(1), []);
}

#[test]
fn puts_on_a_busy_store_share_rounds() {
    const PUTS: u32 = 20;
    let [idle, busy] = [false, true].map(|is_busy| {
        let (mut cluster, mut random) = (nearby(&[1; 4]), ChaCha8Rng::seed_from_u64(1));
        cluster.set_busy(is_busy);
        let before = syncs_and_frames(&cluster);
        let start = |client: u32| {
            let keys = (0..PUTS).map(|_| key(random.random_range(0..4), client)).collect();
            start_puts(&mut cluster, u64::from(client % 3 + 1), keys, ROUND, client.into())
        };
        for client in Vec::from_iter((0..64).map(start)) {
            cluster.wait(&client, LONG).unwrap().result.unwrap();
        }
        each_since(&cluster, before, 64 * PUTS)
    });
    eprintln!("syncs and frames: {idle:?} on an idle store, {busy:?} on a busy one");
    assert!(busy[0] <= 0.8 * idle[0] && busy[1] <= 0.8 * idle[1]);
}

#[test]
fn write_waits_neither_on_an_idle_store_nor_alone_nor_for_a_distant_range() {
    const PUTS: u32 = 50;
    // Range 0 has only a local replica, and range 1 needs the other datacenters.
    let mut cluster = with_leaders(Cluster::over_datacenters(1, 3, Duration::from_millis(5)), &[1, 1]);
    let target = ConfTarget { voters: [StoreId(1)].into_iter().collect(), learners: Default::default() };
    let change = |router: Router, deadline| async move { router.change_replicas(&key(0, 0), target, deadline).await };
    cluster.call(1, LONG, change).unwrap().result.unwrap();
    let mut measure = |is_busy, other_range, others: u32| {
        cluster.set_busy(is_busy);
        for other in 1..=others {
            start_puts(&mut cluster, 1, vec![key(other_range, other); 5], 10 * ROUND, other.into());
        }
        let client = start_puts(&mut cluster, 1, vec![key(0, 0); PUTS as usize], Duration::ZERO, 0);
        let taken = cluster.wait(&client, LONG).unwrap().result.unwrap();
        cluster.run_for(Duration::from_millis(300));
        taken / PUTS
    };
    measure(false, 0, 0);
    let alone = measure(false, 0, 0);
    let others = [measure(false, 0, 8), measure(true, 0, 0), measure(true, 1, 8)];
    assert!(others.iter().all(|taken| *taken <= alone * 5 / 4), "{others:?} instead of {alone:?}");
}
