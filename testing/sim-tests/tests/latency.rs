//! Counts the WAN round trips and the Raft commands that each kind of transaction needs.
//!
//! The cluster is otherwise idle and every message has a fixed delay, so latency in virtual time measures sequential
//! round trips. That number is a property of the protocol, so it is asserted. Use `make bench` to measure real
//! machines.
//!
//! `cargo test --workspace --test sim latency:: -- --nocapture` prints the table.

#![allow(clippy::print_stdout, reason = "the tests print their measurements")]

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{GetManyRequest, KeyWrite, KvError, Router, Trace, Txn, TxnOptions};
use flotilla_sim::Cluster;
use flotilla_types::{
    BatchOp, Compare, ConditionalOp, ConditionalTxn, Isolation, Key, Strength, Wait, Write, WriteResult, keys,
};
use futures::future::try_join_all;

/// One-way delay between datacenters.
const ONE_WAY: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between measurements, long enough for the previous transaction's asynchronous cleanup to finish.
const PAUSE: Duration = Duration::from_millis(400);
const ROUNDS: usize = 21;
/// The store in the client's datacenter.
const GATEWAY: u64 = 1;
/// Start keys of six ranges. Single-range requests use the first, and multi-range requests use the other five.
const RANGES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

fn key(range: &str, n: usize) -> Key {
    keys::user(format!("{range}/{n}").as_bytes())
}

/// Returns ten keys in one range.
fn single_range_keys() -> Vec<Key> {
    (0..10).map(|n| key(RANGES[0], n)).collect()
}

/// Returns ten keys spread over five ranges.
fn multi_range_keys() -> Vec<Key> {
    (0..10).map(|n| key(RANGES[1 + n % 5], n)).collect()
}

/// A kind of request whose latency is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Request {
    Put,
    BatchInOneRange,
    ComparedInOneRange,
    BatchOverRanges,
    GetsAndPuts,
    ComparedOverRanges,
    InteractiveOnePut,
    InteractiveTenPuts,
    UnbufferedTenPuts,
    ReadModifyWrite,
    LockedBatch,
    Inserts,
    /// A batch over five ranges, sent while the previous batch still holds its locks on the same keys.
    BatchRepeated,
}

/// Each request kind, its label, and its maximum round trips with the leaders in (1) the client's datacenter, (2) one
/// remote datacenter, (3) all three datacenters.
const REQUESTS: [(Request, &str, [f64; 3]); 13] = [
    (Request::Put, "one put", [1.0, 2.0, 1.0]),
    (Request::BatchInOneRange, "batch: 10 keys, one range", [1.0, 2.0, 1.0]),
    (Request::ComparedInOneRange, "comparison and 10 puts, one range", [1.0, 2.0, 1.0]),
    (Request::BatchOverRanges, "batch: 10 keys, 5 ranges", [1.0, 2.0, 2.0]),
    (Request::GetsAndPuts, "5 gets and 10 puts, 5 ranges", [1.0, 3.0, 3.0]),
    // The batch waits until the previous one has committed its record and resolved its locks.
    (Request::BatchRepeated, "batch: 10 keys, 5 ranges, repeated immediately", [3.0, 4.0, 6.0]),
    (Request::ComparedOverRanges, "5 comparisons and 10 puts, 5 ranges", [2.0, 5.0, 5.0]),
    (Request::InteractiveOnePut, "interactive: one put", [1.0, 2.0, 1.0]),
    (Request::InteractiveTenPuts, "interactive: 10 puts, 5 ranges", [1.0, 2.0, 2.0]),
    (Request::UnbufferedTenPuts, "interactive: 10 puts, 5 ranges, unbuffered", [11.0, 22.0, 20.0]),
    (Request::ReadModifyWrite, "interactive: get for update and put", [1.0, 3.0, 1.0]),
    (Request::LockedBatch, "interactive: lock 10 keys and put them, 5 ranges", [1.0, 3.0, 3.0]),
    (Request::Inserts, "interactive: insert 10 keys, 5 ranges", [1.0, 3.0, 3.0]),
];
/// Allowance, in round trips, for local work: fsyncs, raftstore iterations and messages within a node.
const LOCAL_WORK: f64 = 0.2;

fn value(round: usize) -> Bytes {
    Bytes::from(format!("{round:0100}"))
}

fn puts(keys: Vec<Key>, round: usize) -> Vec<ConditionalOp> {
    keys.into_iter().map(|key| ConditionalOp::Write(key, Some(value(round)))).collect()
}

impl Request {
    async fn perform(self, router: &Router, round: usize, deadline: Duration) -> Result<(), KvError> {
        match self {
            Self::Put => write(router, Write::Put { key: key(RANGES[0], 0), value: value(round) }, deadline).await,
            Self::BatchInOneRange => batch(router, single_range_keys(), round, deadline).await,
            Self::BatchOverRanges | Self::BatchRepeated => batch(router, multi_range_keys(), round, deadline).await,
            Self::ComparedInOneRange => {
                let compares = vec![Compare { key: key(RANGES[0], 99), expected: None }];
                transact(
                    router,
                    ConditionalTxn { compares, success: puts(single_range_keys(), round), ..ConditionalTxn::default() },
                    deadline,
                )
                .await
            }
            Self::GetsAndPuts => {
                let gets = RANGES[1..].iter().map(|range| ConditionalOp::Get(key(range, 99)));
                let success = gets.chain(puts(multi_range_keys(), round)).collect();
                transact(router, ConditionalTxn { success, ..ConditionalTxn::default() }, deadline).await
            }
            Self::ComparedOverRanges => {
                let compare = |range: &&str| Compare { key: key(range, 99), expected: None };
                let compares = RANGES[1..].iter().map(compare).collect();
                transact(
                    router,
                    ConditionalTxn { compares, success: puts(multi_range_keys(), round), ..ConditionalTxn::default() },
                    deadline,
                )
                .await
            }
            Self::InteractiveOnePut => interactive(router, vec![key(RANGES[0], 0)], false, round, deadline).await,
            Self::InteractiveTenPuts => interactive(router, multi_range_keys(), false, round, deadline).await,
            Self::UnbufferedTenPuts => interactive(router, multi_range_keys(), true, round, deadline).await,
            Self::ReadModifyWrite => update(router, vec![key(RANGES[0], 0)], round, deadline).await,
            Self::LockedBatch => update(router, multi_range_keys(), round, deadline).await,
            Self::Inserts => {
                let keys = (0..10).map(|n| key(RANGES[1 + n % 5], 1000 * (round + 1) + n));
                let inserts =
                    keys.map(|key| KeyWrite { key, value: Some(value(round)), must_be_absent: true }).collect();
                let mut txn = router.begin(TxnOptions::default())?;
                txn.write_many(inserts, Wait::Block, deadline).await?;
                txn.commit(deadline).await.map(drop)
            }
        }
    }
}

async fn write(router: &Router, write: Write, deadline: Duration) -> Result<(), KvError> {
    let (result, _) = router.write(router.request_id()?, write, deadline).await?;
    assert_eq!(result, WriteResult::Done);
    Ok(())
}

async fn batch(router: &Router, keys: Vec<Key>, round: usize, deadline: Duration) -> Result<(), KvError> {
    let ops = keys.into_iter().map(|key| BatchOp::Put { key, value: value(round) }).collect();
    write(router, Write::Batch { ops }, deadline).await
}

async fn transact(router: &Router, one_shot: ConditionalTxn, deadline: Duration) -> Result<(), KvError> {
    let done = router.transact(router.request_id()?, &one_shot, deadline).await?;
    assert!(done.succeeded, "a comparison failed");
    assert_eq!(done.rows.len(), one_shot.success.len(), "the transaction needed a retry");
    Ok(())
}

/// Reads and locks the keys in one batch, and then writes them.
async fn update(router: &Router, keys: Vec<Key>, round: usize, deadline: Duration) -> Result<(), KvError> {
    let mut txn = router.begin(TxnOptions::default())?;
    let request = GetManyRequest { keys: keys.clone(), lock: Some(Strength::Exclusive), bytes_max: 1 << 20 };
    txn.get_many(request, Wait::Block, deadline).await?;
    for key in keys {
        txn.write(key, Some(value(round)), Wait::Block, deadline).await?;
    }
    txn.commit(deadline).await.map(drop)
}

async fn interactive(
    router: &Router,
    keys: Vec<Key>,
    unbuffered: bool,
    round: usize,
    deadline: Duration,
) -> Result<(), KvError> {
    let mut txn = router.begin(TxnOptions { unbuffered, ..TxnOptions::default() })?;
    for key in keys {
        txn.write(key, Some(value(round)), Wait::Block, deadline).await?;
    }
    txn.commit(deadline).await.map(drop)
}

/// Executes one request at the gateway and returns its latency.
fn time(cluster: &mut Cluster, request: Request, round: usize) -> Duration {
    let call = move |router: Router, deadline| async move {
        // Measure inside the task, because the simulator does not poll it until the next event.
        let begun = router.clock().mono();
        request.perform(&router, round, deadline).await?;
        Ok(router.clock().mono() - begun)
    };
    let completion = cluster.call(GATEWAY, TIMEOUT, call).expect("no response");
    completion.result.unwrap_or_else(|error| panic!("{request:?}: {error}"))
}

/// Starts three datacenters with six ranges. `leader` maps a range's index to the store that must lead it.
fn cluster(seed: u64, leader: impl Fn(usize) -> u64) -> Cluster {
    let mut cluster = Cluster::over_datacenters(seed, 3, ONE_WAY);
    for range in RANGES {
        assert!(cluster.split(&keys::user(range.as_bytes())), "failed to split at {range}");
    }
    for (index, range) in RANGES.iter().enumerate() {
        // A newly elected leader may reject a transfer, so retry.
        for _ in 0..10 {
            if cluster.leader(&key(range, 0)) != Some(leader(index)) {
                cluster.transfer(&key(range, 0), leader(index));
                cluster.run_for(Duration::from_millis(500));
            }
        }
        assert_eq!(cluster.leader(&key(range, 0)), Some(leader(index)), "the leader of {range}");
    }
    // Warm the gateway's range cache.
    for request in [Request::Put, Request::BatchOverRanges] {
        time(&mut cluster, request, 0);
    }
    cluster.run_for(PAUSE);
    cluster
}

/// Measures all request kinds in rotation and returns the sorted latencies of each.
fn measure(cluster: &mut Cluster) -> BTreeMap<Request, Vec<Duration>> {
    let mut latencies: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for round in 0..ROUNDS {
        for (request, ..) in REQUESTS {
            if request == Request::BatchRepeated {
                time(cluster, request, round);
            }
            latencies.entry(request).or_default().push(time(cluster, request, round));
            // Vary the pause, so that requests do not align with the nodes' periodic work.
            cluster.run_for(PAUSE + Duration::from_millis(7) * u32::try_from(round).unwrap());
        }
    }
    assert_eq!(cluster.failures(), Vec::<String>::new());
    latencies.values_mut().for_each(|all| all.sort());
    latencies
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

fn print(title: &str, latencies: &BTreeMap<Request, Vec<Duration>>) {
    println!("\n{title}\n{:<56}{:>10}{:>10}{:>8}", "", "median ms", "worst ms", "ratio");
    let put = milliseconds(latencies[&Request::Put][ROUNDS / 2]);
    for (request, name, _) in REQUESTS {
        let all = &latencies[&request];
        let (median, worst) = (milliseconds(all[ROUNDS / 2]), milliseconds(all[ROUNDS - 1]));
        println!("{name:<56}{median:>10.2}{worst:>10.2}{:>8.2}", median / put);
    }
}

/// Asserts that no median latency exceeds its round trip limit in the given column of `REQUESTS`.
fn assert_round_trips(latencies: &BTreeMap<Request, Vec<Duration>>, index: usize) {
    for (request, name, round_trips) in REQUESTS {
        let taken = latencies[&request][ROUNDS / 2].as_secs_f64() / (2 * ONE_WAY).as_secs_f64();
        assert!(taken <= round_trips[index] + LOCAL_WORK, "{name}: {taken:.2} round trips");
    }
}

#[test]
fn one_shots_with_local_leaders_cost_about_one_put() {
    for seed in 0..5 {
        let latencies = measure(&mut cluster(seed, |_| GATEWAY));
        if seed == 0 {
            print("10 ms one way, all leaders in the client's datacenter", &latencies);
        }
        // Compare the slowest request of each kind with the fastest put.
        let ratio = |request: Request| {
            latencies[&request][ROUNDS - 1].as_secs_f64() / latencies[&Request::Put][0].as_secs_f64()
        };
        for request in [Request::BatchInOneRange, Request::ComparedInOneRange] {
            assert!(ratio(request) <= 1.1, "seed {seed}, {request:?}: {}", ratio(request));
        }
        for request in [Request::BatchOverRanges, Request::GetsAndPuts] {
            assert!(ratio(request) <= 1.3, "seed {seed}, {request:?}: {}", ratio(request));
        }
        assert_round_trips(&latencies, 0);
    }
}

#[test]
fn remote_leaders_add_one_round_trip_per_phase() {
    let latencies = measure(&mut cluster(0, |_| 2));
    print("10 ms one way, all leaders in one remote datacenter", &latencies);
    assert_round_trips(&latencies, 1);
}

#[test]
fn spread_leaders_cost_as_much_as_the_farthest() {
    let latencies = measure(&mut cluster(0, |index| u64::try_from(index).unwrap() % 3 + 1));
    print("10 ms one way, leaders in all three datacenters (single-range requests are local)", &latencies);
    assert_round_trips(&latencies, 2);
}

#[test]
fn transaction_in_one_range_takes_one_log_entry() {
    let mut cluster = cluster(0, |_| 2);
    for request in [Request::InteractiveOnePut, Request::ReadModifyWrite] {
        let entries = (0..ROUNDS).map(|round| {
            let before = cluster.count("flotilla_proposals_total");
            time(&mut cluster, request, round);
            // Include any cleanup that follows the commit.
            cluster.run_for(PAUSE);
            cluster.count("flotilla_proposals_total") - before
        });
        let mut entries: Vec<_> = entries.collect();
        entries.sort_unstable();
        // The counter also includes the other ranges' periodic entries, which fall into few of the rounds.
        assert_eq!((entries[0], entries[ROUNDS / 2]), (1, 1), "{request:?}: {entries:?}");
    }
}

const COMMANDS: &str = "flotilla_proposed_commands_total";
const LEVELS: [Isolation; 3] = [Isolation::Serializable, Isolation::Snapshot, Isolation::ReadCommitted];
/// Time after a commit by which its locks are resolved, but its record is not collected yet.
const RESOLVED_WITHIN: Duration = Duration::from_millis(250);
/// Time after a commit by which its record is collected.
const COLLECTED_WITHIN: Duration = Duration::from_secs(1);

/// Returns key number `n` of each of `count` ranges.
fn key_per_range(count: usize, n: usize) -> Vec<Key> {
    RANGES[1..=count].iter().map(|range| key(range, n)).collect()
}

/// Runs a call at the gateway, which must succeed.
fn succeed<T: Send + 'static, F>(cluster: &mut Cluster, call: impl FnOnce(Router, Duration) -> F) -> T
where
    F: Future<Output = Result<T, KvError>> + Send + 'static,
{
    cluster.call(GATEWAY, TIMEOUT, call).expect("no response").result.unwrap()
}

/// Returns the Raft commands of a call, and of its cleanup up to the collection of the record.
fn commands_of<T: Send + 'static, F>(cluster: &mut Cluster, call: impl FnOnce(Router, Duration) -> F) -> usize
where
    F: Future<Output = Result<T, KvError>> + Send + 'static,
{
    let before = cluster.count(COMMANDS);
    succeed(cluster, call);
    cluster.run_for(RESOLVED_WITHIN);
    assert_eq!(cluster.locked_keys(2), Vec::<Key>::new());
    usize::try_from(cluster.count(COMMANDS) - before).unwrap()
}

/// Locks the keys and writes them.
async fn lock_and_write(txn: &mut Txn, keys: Vec<Key>, deadline: Duration) -> Result<(), KvError> {
    let request = GetManyRequest { keys: keys.clone(), lock: Some(Strength::Exclusive), bytes_max: 1 << 20 };
    txn.get_many(request, Wait::Block, deadline).await?;
    let writes = keys.into_iter().map(|key| KeyWrite { key, value: Some(value(0)), must_be_absent: false }).collect();
    txn.write_many(writes, Wait::Block, deadline).await
}

/// Begins a transaction that writes one key in each of `count` ranges. With `flushes`, the writes become intents.
fn open_writer(cluster: &mut Cluster, isolation: Isolation, count: usize, flushes: bool) -> Txn {
    cluster.run_for(COLLECTED_WITHIN);
    succeed(cluster, move |router, deadline| async move {
        let mut txn = router.begin(TxnOptions { isolation, ..TxnOptions::default() })?;
        lock_and_write(&mut txn, key_per_range(count, 0), deadline).await?;
        if flushes {
            txn.flush_writes(Wait::Block, deadline).await?;
        }
        Ok(txn)
    })
}

#[test]
fn commit_takes_two_commands_per_range() {
    let mut cluster = cluster(0, |_| 2);
    for count in 1..=5 {
        let expected = if count == 1 { 1 } else { 2 * count };
        for isolation in LEVELS {
            // The commit writes a new key in each range, and one that may already have an intent.
            for flushes in [false, true] {
                let mut txn = open_writer(&mut cluster, isolation, count, flushes);
                let commands = commands_of(&mut cluster, move |_, deadline| async move {
                    let keys = [key_per_range(count, 0), key_per_range(count, 1)].concat();
                    lock_and_write(&mut txn, keys, deadline).await?;
                    txn.commit(deadline).await
                });
                assert_eq!(commands, expected, "{isolation:?}, {count} ranges, flushed: {flushes}");
            }
            let txn = open_writer(&mut cluster, isolation, count, true);
            let commands = commands_of(&mut cluster, move |_, deadline| txn.commit(deadline));
            assert_eq!(commands, count, "{isolation:?}: explicit commit of intents in {count} ranges");
        }
        let increments = key_per_range(count, 50).into_iter().map(|key| ConditionalOp::Increment(key, 1)).collect();
        for success in [puts(key_per_range(count, 0), 0), increments] {
            cluster.run_for(COLLECTED_WITHIN);
            let one_shot = ConditionalTxn { success, ..ConditionalTxn::default() };
            let call = move |router: Router, deadline| async move { transact(&router, one_shot, deadline).await };
            assert_eq!(commands_of(&mut cluster, call), expected, "one-shot over {count} ranges");
        }
    }
    assert_eq!(cluster.failures(), Vec::<String>::new());
}

#[test]
fn commit_of_thousands_of_keys_takes_two_commands_per_range() {
    let mut cluster = cluster(0, |_| 2);
    for isolation in [Isolation::Serializable, Isolation::ReadCommitted] {
        // The record is not staged, and one key of each range already has an intent.
        let mut txn = open_writer(&mut cluster, isolation, 2, true);
        let commands = commands_of(&mut cluster, move |_, deadline| async move {
            let keys: Vec<Key> = (0..1500).flat_map(|n| key_per_range(2, n)).collect();
            lock_and_write(&mut txn, keys, deadline).await?;
            txn.commit(deadline).await
        });
        assert_eq!(commands, 4, "{isolation:?}");
    }
    assert_eq!(cluster.failures(), Vec::<String>::new());
}

#[test]
fn locks_in_memory_are_released_without_a_command() {
    let mut cluster = cluster(0, |_| 2);
    for isolation in LEVELS {
        let mut txn = open_writer(&mut cluster, isolation, 2, false);
        let commands = commands_of(&mut cluster, move |_, deadline| async move {
            let (keys, lock) = (key_per_range(5, 1), Some(Strength::Shared));
            txn.get_many(GetManyRequest { keys, lock, bytes_max: 1 << 20 }, Wait::Block, deadline).await?;
            txn.commit(deadline).await
        });
        assert_eq!(commands, 4, "{isolation:?}");
        // The first of these keys is in the anchor's range, whose record has not been collected yet.
        let waits = cluster.count("flotilla_txn_lock_waits_total");
        for key in key_per_range(5, 1) {
            assert_eq!(cluster.put(GATEWAY, &key, "free", TIMEOUT).unwrap().result, Ok(()));
        }
        assert_eq!(cluster.count("flotilla_txn_lock_waits_total"), waits, "{isolation:?}");
    }
}

#[test]
fn records_of_many_commits_are_collected_by_one_command() {
    let mut cluster = cluster(0, |_| 2);
    cluster.run_for(COLLECTED_WITHIN);
    let commands = commands_of(&mut cluster, |router, deadline| async move {
        let batches: Vec<_> = (0..20).map(|n| batch(&router, key_per_range(2, n), 0, deadline)).collect();
        try_join_all(batches).await
    });
    assert_eq!(commands, 20 * 4);
    let before = cluster.count(COMMANDS);
    cluster.run_for(COLLECTED_WITHIN);
    assert_eq!(cluster.count(COMMANDS) - before, 1);
}

#[test]
fn slow_range_does_not_delay_the_release_of_locks_in_other_ranges() {
    let mut cluster = cluster(0, |_| 2);
    // This range precedes all others but the anchor's.
    let slow = key(RANGES[2], 0);
    cluster.delay_resolution(&slow, Duration::from_secs(1));
    for (flushes, commits) in [(false, true), (true, true), (true, false)] {
        let txn = open_writer(&mut cluster, Isolation::Serializable, 5, flushes);
        succeed(&mut cluster, move |_, deadline| async move {
            if commits {
                return txn.commit(deadline).await.map(drop);
            }
            txn.rollback().await;
            Ok(())
        });
        cluster.run_for(RESOLVED_WITHIN);
        assert_eq!(cluster.locked_keys(2), std::slice::from_ref(&slow), "flushed: {flushes}, committed: {commits}");
        cluster.run_for(Duration::from_secs(1));
        assert_eq!(cluster.locked_keys(2), Vec::<Key>::new());
    }
    assert_eq!(cluster.failures(), Vec::<String>::new());
}

#[test]
fn refresh_takes_one_request_per_range_and_one_round_trip() {
    let mut cluster = cluster(0, |_| 2);
    let (requests, time) = succeed(&mut cluster, |router, deadline| async move {
        let mut txn = router.begin(TxnOptions::default())?;
        let keys = (0..7).flat_map(|n| key_per_range(5, n)).collect();
        txn.get_many(GetManyRequest { keys, lock: None, bytes_max: 1 << 20 }, Wait::Block, deadline).await?;
        let (now, begun) = (router.clock().now()?, router.clock().mono());
        let (forwarded, trace) = Trace::collect(pin!(txn.forward_to(now, deadline))).await;
        forwarded.map(|()| (trace.attempts, router.clock().mono() - begun))
    });
    assert_eq!(requests, 5);
    assert!(time <= (2 * ONE_WAY).mul_f64(1.0 + LOCAL_WORK), "{time:?}");
}

/// With the leaders next to the gateway, only consensus takes a round trip.
#[test]
fn tpc_b_and_new_order_shapes_wait_for_consensus_once_at_every_level() {
    let mut cluster = cluster(0, |_| GATEWAY);
    for (round, isolation) in LEVELS.into_iter().enumerate() {
        for order_lines in [0, 10] {
            cluster.run_for(COLLECTED_WITHIN);
            let time = succeed(&mut cluster, move |router, deadline| async move {
                let (mut txn, wait) = (router.begin(TxnOptions { isolation, ..TxnOptions::default() })?, Wait::Block);
                let begun = router.clock().mono();
                for counter in key_per_range(3, 50) {
                    txn.increment(counter, 1, wait, deadline).await?;
                }
                txn.get(key(RANGES[1], 50), wait, deadline).await?;
                txn.write(key(RANGES[5], 1000 + 10 * round + order_lines), Some(value(0)), wait, deadline).await?;
                for line in 0..order_lines {
                    txn.get_and_lock(key(RANGES[0], line), Strength::Shared, wait, deadline).await?;
                    txn.get_and_lock(key(RANGES[4], line), Strength::Exclusive, wait, deadline).await?;
                    txn.write(key(RANGES[4], line), Some(value(round)), wait, deadline).await?;
                    txn.write(key(RANGES[5], 2000 + 10 * round + line), Some(value(0)), wait, deadline).await?;
                }
                txn.commit(deadline).await.map(|_| router.clock().mono() - begun)
            });
            let round_trips = time.as_secs_f64() / (2 * ONE_WAY).as_secs_f64();
            assert!((1.0..2.0).contains(&round_trips), "{isolation:?}, {order_lines} lines: {round_trips:.2}");
        }
    }
}

#[test]
fn new_order_with_remote_leaders_takes_no_command_before_its_commit() {
    let mut cluster = cluster(0, |_| 2);
    for (round, isolation) in LEVELS.into_iter().enumerate() {
        for lines in [5, 12] {
            cluster.run_for(COLLECTED_WITHIN);
            let (before, order) = (cluster.count(COMMANDS), 1000 * (round + 1) + 20 * lines);
            let txn = succeed(&mut cluster, move |router, deadline| async move {
                let (mut txn, wait) = (router.begin(TxnOptions { isolation, ..TxnOptions::default() })?, Wait::Block);
                txn.get(key(RANGES[0], 50), wait, deadline).await?;
                txn.increment(key(RANGES[1], 50), 1, wait, deadline).await?;
                txn.write(key(RANGES[2], order), Some(value(0)), wait, deadline).await?;
                for line in 0..lines {
                    txn.get(key(RANGES[3], line), wait, deadline).await?;
                    txn.get_and_lock(key(RANGES[4], line), Strength::Exclusive, wait, deadline).await?;
                    txn.write(key(RANGES[4], line), Some(value(round)), wait, deadline).await?;
                    txn.write(key(RANGES[5], order + line), Some(value(0)), wait, deadline).await?;
                }
                Ok(txn)
            });
            assert_eq!(cluster.count(COMMANDS), before, "{isolation:?}, {lines} lines");
            let time = succeed(&mut cluster, move |router, deadline| async move {
                let begun = router.clock().mono();
                txn.commit(deadline).await.map(|_| router.clock().mono() - begun)
            });
            assert!(time <= (2 * ONE_WAY).mul_f64(2.0 + LOCAL_WORK), "{isolation:?}, {lines} lines: {time:?}");
        }
    }
}

/// Readers next to the leader push the staging, and then the explicit commit, above their validations.
#[test]
fn third_validation_replicates_the_locks() {
    let mut cluster = cluster(0, |_| 2);
    let (written, locked) = (key(RANGES[1], 0), key(RANGES[5], 0));
    cluster.delay_resolution(&locked, Duration::from_secs(1));
    for has_readers in [false, true] {
        let mut txn = open_writer(&mut cluster, Isolation::ReadCommitted, 1, true);
        let read = written.clone();
        let reader = move |router: Router, deadline: Duration| async move {
            for _ in 0..if has_readers { 200 } else { 0 } {
                router.get(read.clone(), deadline).await?;
                router.clock().sleep(Duration::from_millis(2)).await;
            }
            Ok(())
        };
        let reader = cluster.start(2, TIMEOUT, reader).unwrap();
        let only_locked = locked.clone();
        succeed(&mut cluster, move |_, deadline| async move {
            txn.get_and_lock(only_locked, Strength::Shared, Wait::Block, deadline).await?;
            txn.write(key(RANGES[1], 1), Some(value(0)), Wait::Block, deadline).await?;
            txn.commit(deadline).await
        });
        assert_eq!(cluster.locked_keys(2).contains(&locked), has_readers);
        assert_eq!(cluster.wait(&reader, TIMEOUT).unwrap().result, Ok(()));
    }
    assert_eq!(cluster.failures(), Vec::<String>::new());
}
