//! Read leases: replicas that serve linearizable reads without the leader (docs/design/read-leases.md).

use std::time::Duration;

use bytes::Bytes;
use flotilla_range::event::{CallerId, Event, ReadClass};
use flotilla_range::gc::GcConfig;
use flotilla_types::{
    Admin, BulkOp, BulkReply, Command, Key, KeySpan, OnePhaseCommit, Outcome, RangeError, RangeId, RangeReply, Read,
    ReadAt, RefreshSpan, Reply, RestoreOp, RestorePhase, SequenceOp, StoreId, Timestamp, TxnOp, TxnOpResult,
    TxnRejection, Write, keys,
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::merges::{RIGHT, merge_at, response};
use crate::splits;
use crate::world::txns::{self, exec, lock_timestamp, meta, new_request_id, now, resolve, txn};
use crate::world::{USER, World, get, put, text, user};

const STORES: [u64; 4] = [1, 2, 3, 4];
/// The store whose replica does not vote.
const LEARNER: StoreId = StoreId(4);
/// The support duration of the test cluster.
const LEASE: Duration = Duration::from_millis(2500);
/// A write that waits for no lease takes less than this.
const PROMPT: Duration = Duration::from_millis(100);

fn name_holders(world: &mut World, range: RangeId, stores: &[u64]) {
    let stores = stores.iter().copied().map(StoreId).collect();
    world.call_of(range, &Command::Admin(Admin::SetReadLeaseHolders { stores })).unwrap();
}

/// Returns the stores that do not lead `range`.
fn holders(world: &World, range: RangeId) -> Vec<StoreId> {
    let leader = world.leader(range).unwrap();
    world.nodes.keys().copied().filter(|store| *store != leader).collect()
}

/// Reads `key` at one store. Returns `None` if the store does not serve the read.
fn read_in(world: &mut World, store: StoreId, range: RangeId, key: &str) -> Option<String> {
    match world.request_to(store, range, get(key)).map(|reply| reply.reply) {
        Ok(Reply::Get(row)) => Some(text(row.map(|row| row.value)).unwrap_or_default()),
        Err(RangeError::NoReadLease { .. } | RangeError::NotLeaseholder { .. }) => None,
        Err(RangeError::RangeMismatch { .. } | RangeError::RangeNotFound { .. }) => None,
        other => panic!("{other:?}"),
    }
}

fn read(world: &mut World, store: StoreId, key: &str) -> Option<String> {
    read_in(world, store, USER, key)
}

/// Waits until `store` serves `key`. The first value that it returns must be `expected`.
#[track_caller]
fn await_read(world: &mut World, store: StoreId, range: RangeId, key: &str, expected: &str) {
    let value = (0..2000).find_map(|_| read_in(world, store, range, key));
    assert_eq!(value.as_deref(), Some(expected), "{key} on {store}");
}

#[track_caller]
fn await_holders(world: &mut World, range: RangeId, key: &str, expected: &str) {
    world.run_until("a leader", |world| world.leader(range).is_some());
    for store in holders(world, range) {
        await_read(world, store, range, key, expected);
    }
}

/// Returns three voters and a learner that all hold read leases, with the keys "k" and "z".
fn with_holders() -> World {
    with_holders_and_gc(GcConfig::default())
}

fn with_holders_and_gc(gc: GcConfig) -> World {
    let mut world = World::build_with(&[1, 2, 3], 4, gc);
    world.configure(USER, &[1, 2, 3], &[4]);
    world.write(1, put("k", "old")).unwrap();
    world.write(2, put("z", "old")).unwrap();
    name_holders(&mut world, USER, &STORES);
    await_holders(&mut world, USER, "k", "old");
    world
}

fn count(world: &World, metric: &str) -> u64 {
    world.counts.get(metric).copied().unwrap_or_default()
}

fn timed_write(world: &mut World, n: u32, key: &str, value: &str) -> Duration {
    let started = world.time;
    splits::write(world, n, key, value);
    world.time - started
}

#[test]
fn holders_of_a_sleeping_range_serve_reads_without_any_message() {
    let mut world = with_holders();
    world.run_until("all ranges sleep", World::all_asleep);
    let (sent, served) = (world.range_messages, count(&world, "flotilla_read_lease_reads_total"));
    let span = KeySpan { start: user("a"), end: user("zz") };
    for round in 0..4 {
        world.run_for(LEASE);
        for store in holders(&world, USER) {
            let (reader, at) = (meta(&world, round, "k"), now(&world));
            let scan = Read::Scan { span: span.clone(), reverse: false, rows_max: 0, bytes_max: 1000 };
            let refresh = TxnOp::Refresh { spans: vec![RefreshSpan::new(span.clone(), at.minus(LEASE))], to: at };
            assert_eq!(read(&mut world, store, "k").as_deref(), Some("old"));
            for command in [
                Command::Read { at: ReadAt::Leaseholder, read: scan },
                txn(&reader, at, 1, TxnOp::Get { key: user("k"), lock: None }),
                txn(&reader, at, 2, refresh),
            ] {
                world.request(store, command).unwrap();
            }
        }
    }
    assert_eq!(count(&world, "flotilla_read_lease_reads_total") - served, 4 * 3 * 4);
    assert_eq!(world.range_messages, sent);
    assert!(world.all_asleep());
}

#[test]
fn holder_sees_each_acknowledged_write_of_any_kind() {
    let mut world = with_holders();
    let leader = world.leader(USER).unwrap();
    // The learner gets the log late, so only its block can keep it from returning the previous value.
    world.latency.insert((leader, LEARNER), Duration::from_millis(50));
    world.write(3, put("k", "put")).unwrap();
    await_read(&mut world, LEARNER, USER, "k", "put");

    world.write(4, Write::DeleteRange { span: KeySpan { start: user("a"), end: user("m") }, keys_max: 10 }).unwrap();
    await_read(&mut world, LEARNER, USER, "k", "");

    let (writer, at) = (meta(&world, 5, "k"), now(&world));
    let writes = vec![(user("k"), Some("one phase".into()))];
    let commit = OnePhaseCommit { writes, locks: Vec::new(), reads: Some(Vec::new()), commit_max: None };
    exec(&mut world, txn(&writer, at, 1, TxnOp::Commit(Box::new(commit))));
    await_read(&mut world, LEARNER, USER, "k", "one phase");

    let (writer, at) = (meta(&world, 6, "k"), now(&world));
    let at = lock_timestamp(&exec(&mut world, txn(&writer, at, 1, txns::write("k", "intent"))));
    world.run_for(PROMPT * 3);
    assert_eq!(read(&mut world, LEARNER, "k"), None, "only the leader can push the transaction");
    assert_eq!(read(&mut world, LEARNER, "z").as_deref(), Some("old"));
    exec(&mut world, resolve(&writer, Outcome::Committed { at }, "k", &[]));
    await_read(&mut world, LEARNER, USER, "k", "intent");

    let span = KeySpan { start: keys::USER, end: Key::MAX };
    let op = RestoreOp::SetPhase { key: keys::USER, span, phase: RestorePhase::Loading, step: 0 };
    exec(&mut world, Command::Restore { job: 7, op });
    assert!((0..10).all(|_| read(&mut world, LEARNER, "z").is_none()), "the range is offline");
}

#[test]
fn write_lands_above_a_holders_read_unless_that_was_its_own() {
    let mut world = with_holders();
    let (writer, early) = (meta(&world, 1, "k"), now(&world));
    world.run_for(PROMPT);
    let (reader, late) = (meta(&world, 2, "z"), now(&world));
    for key in ["k", "z"] {
        world.request(LEARNER, txn(&reader, late, 1, TxnOp::Get { key: user(key), lock: None })).unwrap();
    }
    let mut write = |meta, at, key| lock_timestamp(&exec(&mut world, txn(meta, at, 2, txns::write(key, "new"))));
    assert_eq!(write(&writer, early, "k"), late.next());
    assert_eq!(write(&writer, early, "unread"), early);
    assert_eq!(write(&reader, late, "z"), late);
}

#[test]
fn local_limit_is_above_all_versions_and_waits_only_for_earlier_transactions() {
    let mut world = with_holders();
    let leader = world.leader(USER).unwrap();
    let ask = |reader| {
        let span = KeySpan { start: user("a"), end: user("y") };
        Command::Read { at: ReadAt::Leaseholder, read: Read::LocalLimit { span, reader } }
    };
    let limit = |reply: RangeReply| match reply.reply {
        Reply::LocalLimit { limit, resume: None } => limit,
        other => panic!("{other:?}"),
    };
    let (writer, early) = (meta(&world, 5, "k"), now(&world));
    world.run_for(PROMPT);
    let Reply::Get(Some(row)) = exec(&mut world, get("k")) else { panic!("the key is missing") };
    for store in [leader, LEARNER] {
        assert!((row.timestamp..now(&world)).contains(&limit(world.request(store, ask(None)).unwrap())));
    }
    let written = lock_timestamp(&exec(&mut world, txn(&writer, early, 1, txns::write("b", "intent"))));
    assert_eq!(written, early, "the requests have counted as reads");
    world.run_for(PROMPT);
    assert!(matches!(world.request(LEARNER, ask(None)), Err(RangeError::NoReadLease { .. })));
    world.request(LEARNER, ask(Some(writer.id))).unwrap();

    let waiting = world.submit(leader, ask(None));
    world.run_for(PROMPT / 2);
    let (later, at) = (meta(&world, 6, "c"), now(&world));
    exec(&mut world, txn(&later, at, 1, txns::write("c", "intent")));
    assert!(!world.responses.contains_key(&waiting));
    let at = now(&world).plus(PROMPT);
    exec(&mut world, resolve(&writer, Outcome::Committed { at }, "b", &[]));
    assert_eq!(limit(response(&mut world, waiting).unwrap()), at);
}

#[test]
fn refresh_at_a_holder_fails_after_a_write() {
    let mut world = with_holders();
    let (reader, from) = (meta(&world, 1, "k"), now(&world));
    world.run_for(PROMPT);
    world.write(3, put("k", "new")).unwrap();
    await_holders(&mut world, USER, "k", "new");
    let to = now(&world);
    let mut refresh = |key| {
        let spans = vec![RefreshSpan::new(KeySpan::point(user(key)), from)];
        world.request(LEARNER, txn(&reader, from, 1, TxnOp::Refresh { spans, to })).map(|reply| reply.reply)
    };
    assert!(matches!(refresh("k"), Err(RangeError::Txn(TxnRejection::RefreshFailed { .. }))));
    assert!(matches!(refresh("z"), Ok(Reply::Txn { result: TxnOpResult::Refreshed { resume: None, .. }, .. })));
}

#[test]
fn holder_sees_a_bulk_load_and_a_clearing_and_rejects_reads_below_the_gc_threshold() {
    let (ttl, interval) = (Duration::from_secs(10), Duration::from_secs(2));
    let gc = GcConfig { ttl, interval, min_garbage_bytes: u64::MAX, min_tombstones: u64::MAX };
    let mut world = with_holders_and_gc(gc);
    world.latency.insert((world.leader(USER).unwrap(), LEARNER), Duration::from_millis(50));
    await_read(&mut world, LEARNER, USER, "a", "");
    let (rows, as_of) = ([(user("a"), Bytes::from("loaded"))].into_iter().collect(), now(&world));
    exec(&mut world, Command::Bulk(BulkOp::Load { rows, as_of }));
    await_read(&mut world, LEARNER, USER, "a", "loaded");

    let unused_since = now(&world);
    let clear = Command::Bulk(BulkOp::Clear { span: KeySpan::point(user("a")), unused_since });
    while exec(&mut world, clear.clone()) != Reply::Bulk(BulkReply::Cleared) {
        assert!(now(&world) < unused_since.plus(ttl * 2), "the span is not cleared");
        world.run_for(Duration::from_secs(1));
    }
    await_read(&mut world, LEARNER, USER, "a", "");
    let at = ReadAt::Timestamp { timestamp: as_of, limit: as_of.next() };
    let old = world.request(LEARNER, Command::Read { at, read: Read::Get { key: user("a") } });
    assert!(matches!(old, Err(RangeError::NoReadLease { .. })), "{old:?}");
}

#[test]
fn write_lands_above_a_read_that_is_still_in_the_holders_read_pool() {
    let mut world = with_holders();
    world.write(3, put("cold key", "old")).unwrap();
    await_holders(&mut world, USER, "cold key", "old");
    let (writer, early) = (meta(&world, 4, "cold key"), now(&world));
    world.run_for(PROMPT);
    let pool = world.pool(LEARNER);
    (pool.cold, pool.stalled) = (Some("cold"), vec![ReadClass::Point]);
    let reader = world.submit(LEARNER, get("cold key"));
    world.run_until_queued(LEARNER);

    let written = lock_timestamp(&exec(&mut world, txn(&writer, early, 1, txns::write("cold key", "new"))));
    assert!(!world.responses.contains_key(&reader), "the write does not wait for the read");
    world.resume_pool(LEARNER);
    let reply = response(&mut world, reader).unwrap();
    assert!(matches!(&reply.reply, Reply::Get(Some(row)) if row.value == "old"), "{reply:?}");
    assert!(early < reply.timestamp && reply.timestamp < written, "{reply:?}, written at {written}");
}

#[test]
fn holder_that_needs_a_snapshot_serves_again_only_after_it() {
    let mut world = with_holders();
    let leader = world.leader(USER).unwrap();
    World::isolate(&STORES, LEARNER, &mut world.cut);
    (3..10).for_each(|n| splits::write(&mut world, n, "k", "new"));
    world.run_for(LEASE * 2);
    let status = |world: &World, store: StoreId| world.nodes[&store].raftstore.status_of(USER).unwrap();
    for _ in 0..10 {
        world.nodes.get_mut(&leader).unwrap().push(Event::Pinned(vec![USER]));
        world.run_for(PROMPT);
        world.flush(leader);
    }
    assert!(status(&world, leader).truncated > status(&world, LEARNER).last, "the log still has the writes");
    let snapshots = world.snapshots;
    world.cut.clear();
    let value = (0..10_000).find_map(|_| read(&mut world, LEARNER, "k"));
    assert_eq!(value.as_deref(), Some("new"));
    assert!(world.snapshots > snapshots);
}

#[test]
fn concurrent_writes_of_one_key_wait_for_one_round_trip_together() {
    let mut world = with_holders();
    let (leader, one_way) = (world.leader(USER).unwrap(), Duration::from_millis(100));
    world.latency.extend([((leader, LEARNER), one_way), ((LEARNER, leader), one_way)]);
    let (started, mut callers) = (world.time, Vec::new());
    for n in 0..10 {
        callers.push(world.submit(leader, Command::Write { id: new_request_id(&world, n), write: put("k", "new") }));
        world.tick();
    }
    assert_eq!(read(&mut world, leader, "k").as_deref(), Some("old"), "the leader's reads do not wait");
    for caller in callers {
        response(&mut world, caller).unwrap();
    }
    assert!((one_way * 2..one_way * 4).contains(&(world.time - started)), "{:?}", world.time - started);
}

#[test]
fn sequence_needs_no_round_while_it_has_reserved_values() {
    let mut world = with_holders();
    let advance = || Write::Sequence {
        key: user("s"),
        op: SequenceOp::Advance { by: 1, ahead: 100, always_reserves: false, not_before: Some(Timestamp::ZERO) },
    };
    for n in 10..30 {
        world.write(n, advance()).unwrap();
    }
    world.run_for(PROMPT);
    let grants = count(&world, "flotilla_read_lease_grants_total");
    assert!(count(&world, "flotilla_sequence_requests_from_memory_total") > 0 && grants > 16);
    for n in 30..60 {
        world.write(n, advance()).unwrap();
    }
    assert_eq!(count(&world, "flotilla_read_lease_grants_total"), grants);
}

#[test]
fn failed_holder_delays_writes_once_and_serves_nothing_stale() {
    let mut world = with_holders();
    World::isolate(&STORES, LEARNER, &mut world.cut);
    let (leader, started) = (world.leader(USER).unwrap(), world.time);
    let write = world.submit(leader, Command::Write { id: new_request_id(&world, 3), write: put("k", "new") });
    let mut last_read = Timestamp::ZERO;
    while !world.responses.contains_key(&write) {
        if let Ok(reply) = world.request(LEARNER, get("k")) {
            last_read = reply.timestamp;
        }
    }
    let delay = world.time - started;
    assert!(delay > PROMPT && delay <= LEASE + PROMPT, "{delay:?}");
    assert!(Timestamp::ZERO < last_read && last_read < response(&mut world, write).unwrap().timestamp);
    assert_eq!(read(&mut world, LEARNER, "k"), None);
    for n in 4..10 {
        assert!(timed_write(&mut world, n, &format!("other {n}"), "x") < PROMPT);
        world.run_for(LEASE / 4);
    }
    assert_eq!(count(&world, "flotilla_read_lease_timeouts_total"), 1);
    world.cut.clear();
    await_holders(&mut world, USER, "k", "new");
}

#[test]
fn holder_that_failed_while_the_range_slept_delays_no_write() {
    let mut world = with_holders();
    world.run_until("all ranges sleep", World::all_asleep);
    world.kill(LEARNER);
    world.run_for(LEASE * 2);
    assert!(timed_write(&mut world, 3, "k", "new") < PROMPT);
}

#[test]
fn holder_that_shuts_down_delays_no_write() {
    let mut world = with_holders();
    world.nodes.get_mut(&LEARNER).unwrap().push(Event::Drain);
    assert_eq!(read(&mut world, LEARNER, "k"), None);
    world.run_for(PROMPT);
    world.kill(LEARNER);
    assert!(timed_write(&mut world, 3, "k", "new") < PROMPT);
}

#[test]
fn restarted_holder_gets_a_new_lease_and_delays_no_write() {
    let mut world = with_holders();
    world.run_until("all ranges sleep", World::all_asleep);
    world.flush(LEARNER);
    world.kill(LEARNER);
    world.restart(LEARNER);
    assert_eq!(read(&mut world, LEARNER, "k"), None, "a grant does not survive a restart");
    await_read(&mut world, LEARNER, USER, "k", "old");
    assert!(timed_write(&mut world, 3, "k", "new") < PROMPT);
    await_holders(&mut world, USER, "k", "new");
}

#[test]
fn holder_cut_off_with_the_old_leader_misses_no_write_of_the_new_one() {
    let mut world = with_holders();
    world.run_until("all ranges sleep", World::all_asleep);
    let old = world.leader(USER).unwrap();
    let others: Vec<_> = holders(&world, USER).into_iter().filter(|store| *store != LEARNER).collect();
    for (far, near) in others.iter().flat_map(|far| [(*far, old), (*far, LEARNER)]) {
        world.cut.extend([(far, near), (near, far)]);
    }
    world.run_until("a new leader", |world| others.iter().any(|store| world.nodes[store].leads(USER)));
    assert_eq!(read(&mut world, LEARNER, "k"), None);
}

#[test]
fn transfer_revokes_the_leases_without_waiting_for_them() {
    let mut world = with_holders();
    let (old, to) = (world.leader(USER).unwrap(), world.follower());
    // The learner learns of the new term late.
    world.cut_ranges.insert((to, LEARNER));
    let started = world.time;
    world.request(old, Command::Admin(Admin::TransferLeader { to })).unwrap();
    world.run_until("the transfer", |world| world.leader(USER) == Some(to));
    world.write(3, put("k", "new")).unwrap();
    assert!(world.time - started < PROMPT * 3, "{:?}", world.time - started);
    assert_eq!(read(&mut world, LEARNER, "k"), None);
    world.cut_ranges.clear();
    await_holders(&mut world, USER, "k", "new");
}

#[test]
fn transfer_waits_for_the_lease_of_a_silent_holder() {
    let mut world = with_holders();
    let (old, to) = (world.leader(USER).unwrap(), world.follower());
    World::isolate(&STORES, LEARNER, &mut world.cut);
    world.request(old, Command::Admin(Admin::TransferLeader { to })).unwrap();
    assert_eq!(read(&mut world, LEARNER, "k"), None);
}

#[test]
fn leases_follow_a_split_and_a_merge() {
    let mut world = with_holders();
    let leader = world.leader(USER).unwrap();
    world.latency.insert((leader, LEARNER), Duration::from_millis(50));
    splits::split(&mut world, "m", RIGHT.0);
    assert!(timed_write(&mut world, 3, "z", "split") < LEASE / 2);
    assert_eq!(read(&mut world, LEARNER, "z"), None, "the parent serves no key of the child");
    await_holders(&mut world, RIGHT, "z", "split");
    await_holders(&mut world, USER, "k", "old");

    merge_at(&mut world, &user("m"));
    assert!(timed_write(&mut world, 4, "z", "merged") < LEASE / 2);
    assert_eq!(read_in(&mut world, LEARNER, RIGHT, "z"), None);
    await_holders(&mut world, USER, "z", "merged");
    assert_eq!(count(&world, "flotilla_read_lease_timeouts_total"), 0);
}

#[test]
fn former_holders_redirect_reads_and_delay_no_write() {
    let mut world = with_holders();
    let voter = world.follower();
    name_holders(&mut world, USER, &[voter.0]);
    world.run_for(PROMPT);
    let error = world.request(LEARNER, get("k")).unwrap_err();
    assert!(matches!(&error, RangeError::NoReadLease { holders, .. } if *holders == [voter]), "{error:?}");
    world.kill(LEARNER);
    assert!(timed_write(&mut world, 3, "k", "new") < PROMPT);
    name_holders(&mut world, USER, &[]);
    world.run_for(PROMPT);
    assert!(matches!(world.request(voter, get("k")), Err(RangeError::NotLeaseholder { .. })));
    name_holders(&mut world, USER, &[voter.0]);
    world.run_for(PROMPT);
    assert_eq!(read(&mut world, voter, "k").as_deref(), Some("new"), "its new grants must be newer than its old ones");
    let unsorted = Admin::SetReadLeaseHolders { stores: vec![StoreId(2), StoreId(1)] };
    assert!(matches!(world.call(&Command::Admin(unsorted)), Err(RangeError::Invalid { .. })));
}

/// Checks reads of one key at all stores against its writes, by their timestamps.
#[derive(Default)]
struct History {
    /// The requests in flight, each with the newest version that had been acknowledged or read when it began.
    in_flight: Vec<(CallerId, Timestamp)>,
    newest: Timestamp,
    writes: Vec<Timestamp>,
    /// The version that each read returned, and the read's timestamp.
    reads: Vec<(Timestamp, Timestamp)>,
}

impl History {
    fn collect(&mut self, world: &World) {
        for (caller, known) in self.in_flight.extract_if(.., |(caller, _)| world.responses.contains_key(caller)) {
            let Ok(reply) = &world.responses[&caller] else { continue };
            let version = if let Reply::Get(row) = &reply.reply {
                let version = row.as_ref().map_or(Timestamp::ZERO, |row| row.timestamp);
                self.reads.push((version, reply.timestamp));
                version
            } else {
                self.writes.push(reply.timestamp);
                reply.timestamp
            };
            assert!(version >= known, "{caller:?} has version {version}, but {known} was known before it began");
            self.newest = self.newest.max(version);
        }
    }
}

#[test]
fn reads_at_all_stores_are_linearizable_under_faults() {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let (mut world, mut history) = (World::with_shards(2, 3, 0), History::default());
    world.ahead.insert(StoreId(2), Duration::from_millis(100));
    name_holders(&mut world, USER, &[1, 2, 3]);
    world.rotates_replicas = true;
    for n in 0..4000 {
        let mut pick = || StoreId(rng.random_range(1..=3));
        let (store, other) = (pick(), pick());
        match (n % 800, world.leader(USER)) {
            (100, Some(leader)) => drop(world.submit(leader, Command::Admin(Admin::TransferLeader { to: store }))),
            (300, _) if n % 1600 == 300 => World::isolate(&[1, 2, 3], store, &mut world.cut),
            (400, _) => drop(world.cut_ranges.insert((store, other))),
            (500, _) => world.cut_ranges.clear(),
            _ if n % 1600 == 1100 => world.cut.clear(),
            _ if n % 50 == 0 => drop(world.latency.insert((store, other), Duration::from_millis(n as u64 % 60))),
            (_, Some(leader)) if rng.random_range(0..40) == 0 => {
                let write = Command::Write { id: new_request_id(&world, n), write: put("k", "value") };
                history.in_flight.push((world.submit(leader, write), history.newest));
            }
            _ => history.in_flight.push((world.submit(store, get("k")), history.newest)),
        }
        world.tick();
        history.collect(&world);
    }
    for (version, at) in &history.reads {
        let missed = history.writes.iter().find(|written| version < *written && *written <= at);
        assert_eq!(missed, None, "a read at {at} returned the version at {version}");
    }
    let served = count(&world, "flotilla_read_lease_reads_total");
    assert!(served > 300 && history.writes.len() > 10, "{served} reads at holders, {} writes", history.writes.len());
}
