//! MVCC garbage collection: old versions are removed, and reads that would need them are rejected
//! (docs/design/durability.md, "MVCC garbage collection").

use std::time::Duration;

use bytes::Bytes;
use flotilla_range::event::Event;
use flotilla_range::gc::GcConfig;
use flotilla_storage::engine::{Engine, Reader};
use flotilla_storage::keys as physical;
use flotilla_types::{
    Admin, BatchOp, CheckId, Command, Generation, KeySpan, Protection, Protections, RangeError, RangeId, Read, ReadAt,
    Reply, RequestId, SplitExpiry, StoreId, Timestamp, TxnHeader, TxnOp, TxnOpResult, Write,
};

use crate::world::txns::{header, meta, now};
use crate::world::{USER, World, put, text, user};

const TTL: Duration = Duration::from_secs(10);
const SHORT: GcConfig =
    GcConfig { ttl: TTL, interval: Duration::from_secs(2), min_garbage_bytes: 1, min_tombstones: u64::MAX };

fn world() -> World {
    World::with_gc(SHORT)
}

fn stores() -> impl Iterator<Item = StoreId> {
    (1..=3).map(StoreId)
}

/// Counts the versions of a key in a store's engine.
fn versions(world: &World, store: StoreId, key: &str) -> usize {
    let (start, end) = physical::version_span(&KeySpan::point(user(key)));
    let mut cursor = world.disk(store).0.cursor(&start, &end);
    let (mut valid, mut count) = (cursor.seek(&start).unwrap(), 0);
    while valid {
        count += 1;
        valid = cursor.next().unwrap();
    }
    count
}

fn everywhere(world: &World, key: &str) -> Vec<usize> {
    stores().map(|store| versions(world, store, key)).collect()
}

fn collect(world: &World) {
    stores().for_each(|store| world.disk(store).0.compact_all());
}

fn threshold(world: &World, store: StoreId) -> Timestamp {
    world.nodes[&store].raftstore.status_of(USER).unwrap().gc_threshold
}

fn flush(world: &mut World) {
    stores().for_each(|store| world.flush(store));
    world.tick();
}

/// Reads a key at the given timestamp from the range's leader.
fn read_at(world: &mut World, range: RangeId, key: &str, at: Timestamp) -> Result<Option<String>, RangeError> {
    world.run_until("a leader", |world| world.leader(range).is_some());
    let leader = world.leader(range).unwrap();
    let at = ReadAt::Timestamp { timestamp: at, limit: at };
    match world.request_to(leader, range, Command::Read { at, read: Read::Get { key: user(key) } })?.reply {
        Reply::Get(row) => Ok(text(row.map(|row| row.value))),
        other => panic!("a get returned {other:?}"),
    }
}

#[test]
fn overwritten_version_is_readable_then_rejected_then_collected() {
    let mut world = world();
    world.write(1, put("k", "1")).unwrap();
    let first = now(&world);
    world.run_busy_for(Duration::from_secs(1));
    world.write(2, put("k", "2")).unwrap();
    let second = now(&world);
    world.write(3, put("gone", "1")).unwrap();
    world.write(4, Write::Delete { key: user("gone") }).unwrap();
    world.run_busy_for(Duration::from_secs(6));
    flush(&mut world);
    collect(&world);
    assert_eq!(read_at(&mut world, USER, "k", first), Ok(Some("1".to_owned())), "younger than the TTL");
    world.run_busy_for(Duration::from_secs(14));
    let leader = world.leader(USER).unwrap();
    let limit = threshold(&world, leader);
    assert!(limit > second && limit < now(&world).minus(TTL), "{limit}");
    for at in [first, second, limit] {
        let expected = Err(RangeError::BelowGcThreshold { timestamp: at, threshold: limit });
        assert_eq!(read_at(&mut world, USER, "k", at), expected);
    }
    assert_eq!(read_at(&mut world, USER, "k", limit.next()), Ok(Some("2".to_owned())));
    assert_eq!(read_at(&mut world, USER, "gone", limit.next()), Ok(None));
    assert_eq!(everywhere(&world, "k"), [2, 2, 2], "versions are only removed by a later compaction");
    flush(&mut world);
    collect(&world);
    assert_eq!((everywhere(&world, "k"), everywhere(&world, "gone")), (vec![1; 3], vec![0; 3]));
    assert_eq!(text(world.get("k")), Some("2".to_owned()));
    assert_eq!(world.get("gone"), None);
    assert!(world.counts["flotilla_gc_thresholds_raised_total"] > 0);
}

#[test]
fn unflushed_threshold_collects_nothing() {
    let mut world = world();
    world.write(1, put("k", "1")).unwrap();
    world.write(2, put("k", "2")).unwrap();
    world.run_until("all have both", |world| everywhere(world, "k") == [2, 2, 2]);
    flush(&mut world);
    world.run_busy_for(Duration::from_secs(20));
    let follower = world.follower();
    assert!(threshold(&world, follower) > Timestamp::ZERO, "applied, not flushed");
    world.disk(follower).0.compact_all();
    assert_eq!(versions(&world, follower, "k"), 2, "not published before it is flushed");
    world.kill(follower);
    world.restart(follower);
    assert_eq!(versions(&world, follower, "k"), 2);
    world.run_until("the follower reapplies the threshold", |world| threshold(world, follower) > Timestamp::ZERO);
    world.flush(follower);
    world.tick();
    world.disk(follower).0.compact_all();
    assert_eq!(versions(&world, follower, "k"), 1);
    // A restart publishes the threshold that it finds in the engine.
    world.kill(follower);
    world.restart(follower);
    assert!(world.disk(follower).0.gc().active_for(&user("k")).is_some());
}

#[test]
fn replicas_hash_equal_regardless_of_gc_progress() {
    let mut world = world();
    for n in 0..40 {
        world.write(n, put(&format!("k{}", n % 4), &n.to_string())).unwrap();
    }
    world.write(90, Write::Delete { key: user("k3") }).unwrap();
    world.run_busy_for(Duration::from_secs(20));
    flush(&mut world);
    world.disk(StoreId(1)).0.compact_all();
    world.disk(StoreId(2)).0.compact_part(&mut |key| key.len() % 2 == 0 || key.ends_with(&[0xff]));
    assert_ne!(versions(&world, StoreId(1), "k0"), versions(&world, StoreId(3), "k0"));
    assert!(world.call(&Command::Admin(Admin::Check { check: CheckId(7) })).is_ok());
    world.run_until("all hashed", |world| world.hashes.len() == 3);
    let found: Vec<_> = world.hashes.values().map(|hash| (hash.applied, hash.hash, hash.pairs)).collect();
    assert!(found.windows(2).all(|pair| pair[0] == pair[1]), "{found:?}");
}

#[test]
fn split_child_inherits_gc_threshold() {
    let mut world = world();
    world.write(1, put("m", "1")).unwrap();
    world.write(2, put("m", "2")).unwrap();
    world.run_busy_for(Duration::from_secs(20));
    let leader = world.leader(USER).unwrap();
    let limit = threshold(&world, leader);
    let split =
        Admin::Split { generation: Generation(1), key: user("c"), right: RangeId(77), expiry: SplitExpiry::NONE };
    assert!(world.call(&Command::Admin(split)).is_ok());
    let expected = |threshold| Err(RangeError::BelowGcThreshold { timestamp: limit, threshold });
    assert_eq!(read_at(&mut world, RangeId(77), "m", limit), expected(limit));
    let left = threshold(&world, leader);
    assert_eq!(read_at(&mut world, USER, "a", limit), expected(left));
}

#[test]
fn retry_of_possibly_collected_write_is_rejected() {
    let mut world = world();
    let id = RequestId::new(world.time.as_millis() as u64, 1, 1);
    let old = Command::Write { id, write: put("k", "old") };
    assert!(world.call(&old).is_ok());
    world.write(2, put("k", "new")).unwrap();
    world.run_busy_for(Duration::from_secs(20));
    flush(&mut world);
    collect(&world);
    let leader = world.leader(USER).unwrap();
    let again = world.request(leader, old);
    assert!(matches!(again, Err(RangeError::TooOld { .. })), "{again:?}");
    assert_eq!(text(world.get("k")), Some("new".to_owned()));
}

#[test]
fn leader_collects_garbage_of_earlier_terms_and_skips_gc_without_garbage() {
    let mut world = world();
    for n in 0..40 {
        let key = |at: u32| user(&format!("{:04}", n / 2 * 50 + at));
        let ops = (0..50).map(|at| BatchOp::Put { key: key(at), value: Bytes::from(n.to_string()) });
        world.write(n, Write::Batch { ops: ops.collect() }).unwrap();
    }
    let transferee = world.follower();
    assert!(world.call(&Command::Admin(Admin::TransferLeader { to: transferee })).is_ok());
    world.run_until("the transferee leads", |world| world.leader(USER) == Some(transferee));
    assert_eq!(threshold(&world, transferee), Timestamp::ZERO);
    world.run_busy_for(Duration::from_secs(45));
    assert!(threshold(&world, transferee) > Timestamp::ZERO);
    let (limit, raised) = (threshold(&world, transferee), world.counts["flotilla_gc_thresholds_raised_total"]);
    world.run_busy_for(Duration::from_secs(30));
    assert_eq!(threshold(&world, transferee), limit, "new keys create no garbage");
    assert_eq!(world.counts["flotilla_gc_thresholds_raised_total"], raised);
}

fn asleep(world: &World) -> bool {
    world.nodes.values().all(|node| node.raftstore.status_of(USER).is_some_and(|status| status.asleep))
}

/// Returns a cluster whose user range is asleep and holds one overwritten version.
fn asleep_on_garbage(gc: GcConfig) -> World {
    let mut world = World::with_gc(gc);
    world.write(1, put("k", "1")).unwrap();
    world.write(2, put("k", "2")).unwrap();
    world.run_until("the range sleeps", asleep);
    world
}

fn stay_asleep_for(world: &mut World, time: Duration) {
    let until = world.time + time;
    while world.time < until {
        world.tick();
        assert!(asleep(world));
    }
}

#[test]
fn sleeping_range_wakes_once_when_its_garbage_is_collectable() {
    let mut world = asleep_on_garbage(GcConfig { ttl: TTL * 3, ..SHORT });
    stay_asleep_for(&mut world, TTL);
    world.run_until("the threshold is raised", |world| stores().all(|store| threshold(world, store) > Timestamp::ZERO));
    world.run_until("the range sleeps again", asleep);
    stay_asleep_for(&mut world, TTL * 2);
}

#[test]
fn sleeping_leader_collects_garbage_of_earlier_terms() {
    let mut world = World::with_gc(GcConfig { ttl: TTL * 3, interval: TTL, ..SHORT });
    let ops = (0..600).map(|n| BatchOp::Put { key: user(&format!("a{n}")), value: Bytes::new() });
    world.write(1, Write::Batch { ops: ops.collect() }).unwrap();
    world.write(2, put("k", "1")).unwrap();
    world.write(3, put("k", "2")).unwrap();
    let transferee = world.follower();
    assert!(world.call(&Command::Admin(Admin::TransferLeader { to: transferee })).is_ok());
    world.run_until("the transferee leads", |world| world.leader(USER) == Some(transferee));
    world.run_until("the range sleeps", asleep);
    stay_asleep_for(&mut world, TTL);
    world.run_until("the threshold is raised", |world| threshold(world, transferee) > Timestamp::ZERO);
}

#[test]
fn sleeping_range_is_not_woken_for_protected_garbage() {
    let mut world = World::with_gc(SHORT);
    let first = overwritten(&mut world);
    record(&mut world, first, first.plus(HOUR));
    world.run_until("the range sleeps", asleep);
    stay_asleep_for(&mut world, TTL * 2);
}

#[test]
fn full_disk_is_collected_soon_after_the_ttl_is_lowered() {
    let mut world = World::with_gc(GcConfig { ttl: HOUR * 24, interval: HOUR, min_garbage_bytes: 10_000, ..SHORT });
    world.write(1, put("small", "v")).unwrap();
    world.run_busy_for(Duration::from_secs(4));
    world.write(2, put("first sample", "v")).unwrap();
    world.write(3, put("k", &"v".repeat(20_000))).unwrap();
    // The delete is too small to be sampled, but makes all the garbage.
    world.write(4, Write::Delete { key: user("k") }).unwrap();
    stores().for_each(|store| world.fill(store, true));
    // The leader records the garbage under the long TTL.
    world.run_for(Duration::from_secs(50));
    world.change_settings(|settings| settings.gc_ttl = TTL);
    world.run_for(TTL + Duration::from_secs(20));
    assert!(stores().all(|store| threshold(&world, store) > Timestamp::ZERO), "the threshold is raised");
}

#[test]
fn the_ttl_of_a_span_replaces_that_of_the_cluster() {
    let ttl = flotilla_types::GcTtl::new(Duration::from_secs(240)).unwrap();
    for cluster_ttl in [TTL, HOUR] {
        let mut world = World::with_gc(GcConfig { ttl: cluster_ttl, ..SHORT });
        let ttls = flotilla_types::GcTtls::new([(flotilla_types::keys::USER, Some(ttl))]);
        world.nodes.values_mut().for_each(|node| node.push(Event::GcTtls(ttls.clone())));
        world.write(1, put("k", "1")).unwrap();
        world.write(2, Write::Delete { key: user("k") }).unwrap();
        world.run_for(ttl.get() - TTL);
        assert!(stores().all(|store| threshold(&world, store) == Timestamp::ZERO), "{cluster_ttl:?}");
        world.run_for(4 * TTL);
        assert!(stores().all(|store| threshold(&world, store) > Timestamp::ZERO), "{cluster_ttl:?}");
    }
}

#[test]
fn leader_raises_threshold_for_follower_with_full_disk() {
    let mut world = asleep_on_garbage(SHORT);
    let follower = world.follower();
    world.fill(follower, true);
    world.run_until("the follower's threshold is raised", |world| threshold(world, follower) > Timestamp::ZERO);
}

#[test]
fn snapshot_carries_gc_threshold() {
    let mut world = World::build_with(&[1, 2, 3], 4, SHORT);
    world.write(1, put("k", "1")).unwrap();
    world.write(2, put("k", "2")).unwrap();
    world.run_busy_for(Duration::from_secs(20));
    flush(&mut world);
    collect(&world);
    world.move_to(&[2, 3, 4]);
    assert_eq!(versions(&world, StoreId(4), "k"), 1);
    let limit = threshold(&world, StoreId(4));
    assert!(limit > Timestamp::ZERO);
    assert!(world.call(&Command::Admin(Admin::TransferLeader { to: StoreId(4) })).is_ok());
    world.run_until("the transferee leads", |world| world.leader(USER) == Some(StoreId(4)));
    let rejected = read_at(&mut world, USER, "k", limit);
    assert!(matches!(rejected, Err(RangeError::BelowGcThreshold { .. })), "{rejected:?}");
}

const HOUR: Duration = Duration::from_secs(3600);

/// Adds a protected timestamp to the record that the stores read.
fn record(world: &mut World, timestamp: Timestamp, expires: Timestamp) {
    let spans = vec![KeySpan { start: user("a"), end: user("z") }];
    world.protections.push(Protection { id: RequestId([7; 16]), spans, timestamp, expires, owner: String::new() });
}

/// Asks a range to acknowledge the protection of `timestamp`, which was recorded just now.
fn protect(world: &mut World, range: RangeId, timestamp: Timestamp) -> Result<Reply, RangeError> {
    let leader = world.leader(range).unwrap();
    let recorded = now(world);
    let at = ReadAt::Timestamp { timestamp: recorded, limit: recorded };
    let span = world.nodes[&leader].raftstore.status_of(range).unwrap().descriptor.span;
    let response = world.request_to(leader, range, Command::Read { at, read: Read::Protect { span, timestamp } });
    response.map(|reply| reply.reply)
}

/// Overwrites the key `k` and returns a timestamp at which it had its first value.
fn overwritten(world: &mut World) -> Timestamp {
    world.write(1, put("k", "1")).unwrap();
    world.run_busy_for(Duration::from_secs(1));
    let first = now(world);
    world.write(2, put("k", "2")).unwrap();
    first
}

#[test]
fn protected_timestamp_stays_readable_until_it_expires() {
    let mut world = world();
    let first = overwritten(&mut world);
    let expires = now(&world).plus(Duration::from_secs(60));
    record(&mut world, first, expires);
    assert_eq!(protect(&mut world, USER, first), Ok(Reply::Protected));
    world.run_busy_for(Duration::from_secs(50));
    flush(&mut world);
    collect(&world);
    assert_eq!(read_at(&mut world, USER, "k", first), Ok(Some("1".to_owned())));
    let leader = world.leader(USER).unwrap();
    assert!(threshold(&world, leader) < first);
    world.run_busy_for(Duration::from_secs(20));
    assert!(matches!(read_at(&mut world, USER, "k", first), Err(RangeError::BelowGcThreshold { .. })));
    assert!(matches!(protect(&mut world, USER, first), Err(RangeError::BelowGcThreshold { .. })), "too late");
}

#[test]
fn store_without_protections_raises_no_threshold() {
    let mut world = world();
    world.without_protections = stores().collect();
    let first = overwritten(&mut world);
    world.run_busy_for(Duration::from_secs(40));
    assert_eq!(read_at(&mut world, USER, "k", first), Ok(Some("1".to_owned())));
    world.without_protections.clear();
    world.run_busy_for(Duration::from_secs(5));
    assert!(read_at(&mut world, USER, "k", first).is_err());
}

#[test]
fn requested_threshold_asks_for_current_protections() {
    let mut world = World::with_gc(GcConfig { interval: HOUR, ..SHORT });
    world.write(1, put("k", "1")).unwrap();
    world.without_protections = stores().collect();
    let unused_since = now(&world);
    world.run_for(TTL * 2);
    let asked = |world: &World| world.counts.contains_key("requested reads of the protections");
    assert!(!asked(&world));
    let clear = flotilla_types::BulkOp::Clear { span: KeySpan::point(user("k")), unused_since };
    assert!(world.call(&Command::Bulk(clear)).is_ok());
    world.run_until("the leader asks", asked);
    world.without_protections.clear();
    world.run_for(Duration::from_millis(1500));
    assert!(threshold(&world, world.leader(USER).unwrap()) >= unused_since);
}

/// The leader knows of the protection only through its own acknowledgement. The transferee last read the record just
/// before the protection was added. The protected timestamp is older than the TTL, as it would be after a restart with
/// a shorter TTL.
#[test]
fn next_leader_honours_acknowledged_protection() {
    let mut world = world();
    world.without_protections = stores().collect();
    let first = overwritten(&mut world);
    let transferee = world.follower();
    world.run_busy_for(TTL * 2);
    world.without_protections.remove(&transferee);
    world.run_busy_for(Duration::from_secs(2));
    world.without_protections.insert(transferee);
    let expires = now(&world).plus(HOUR);
    record(&mut world, first, expires);
    assert_eq!(protect(&mut world, USER, first), Ok(Reply::Protected));
    assert!(world.call(&Command::Admin(Admin::TransferLeader { to: transferee })).is_ok());
    world.run_until("the transferee leads", |world| world.leader(USER) == Some(transferee));
    world.run_busy_for(Duration::from_secs(20));
    assert_eq!(threshold(&world, transferee), Timestamp::ZERO, "the new leader has not read the protection yet");
    world.without_protections.clear();
    world.run_busy_for(Duration::from_secs(20));
    assert!(threshold(&world, transferee) < first);
    assert_eq!(read_at(&mut world, USER, "k", first), Ok(Some("1".to_owned())));
    world.protections.clear();
    world.run_busy_for(Duration::from_secs(5));
    assert!(threshold(&world, transferee) > first, "only the protection held the threshold back");
}

#[test]
fn both_halves_of_split_honour_acknowledged_protection() {
    let mut world = world();
    world.without_protections = stores().collect();
    let first = overwritten(&mut world);
    world.run_busy_for(TTL * 2);
    let leader = world.leader(USER).unwrap();
    // The leader last read the record just before this protection was added.
    let read = Protections { as_of: now(&world), list: Vec::new() };
    world.tick();
    assert_eq!(protect(&mut world, USER, first), Ok(Reply::Protected));
    world.nodes.get_mut(&leader).unwrap().push(Event::Protections(read));
    let split =
        Admin::Split { generation: Generation(1), key: user("c"), right: RangeId(77), expiry: SplitExpiry::NONE };
    assert!(world.call(&Command::Admin(split)).is_ok());
    world.run_until("a leader of the right half", |world| world.leader(RangeId(77)).is_some());
    for n in 0..20 {
        let id = RequestId::new(world.time.as_millis() as u64, 3, n);
        world.call_of(RangeId(77), &Command::Write { id, write: put("k", "3") }).unwrap();
        world.run_busy_for(Duration::from_secs(1));
    }
    assert_eq!(read_at(&mut world, RangeId(77), "k", first), Ok(Some("1".to_owned())));
    assert_eq!(threshold(&world, leader), Timestamp::ZERO);
}

#[test]
fn timestamp_below_proposed_threshold_cannot_be_protected() {
    let mut world = world();
    let first = overwritten(&mut world);
    let raised = |world: &World| world.counts.get("flotilla_gc_thresholds_raised_total").copied();
    world.run_busy_for(Duration::from_secs(9));
    let leader = world.leader(USER).unwrap();
    assert!(threshold(&world, leader) < first);
    // The lease stays valid, but nothing can commit.
    World::isolate(&[1, 2, 3], leader, &mut world.cut_ranges);
    let before = raised(&world);
    world.run_until("the leader proposes a threshold", |world| raised(world) != before);
    assert!(threshold(&world, leader) < first, "the threshold is not applied yet");
    assert!(matches!(protect(&mut world, USER, first), Err(RangeError::BelowGcThreshold { .. })));
    world.cut_ranges.clear();
    world.run_until("the threshold is applied", |world| threshold(world, leader) > first);
}

#[test]
fn bounded_staleness_read_moves_above_gc_threshold() {
    let mut world = world();
    let first = overwritten(&mut world);
    world.run_busy_for(Duration::from_secs(20));
    for store in stores() {
        assert!(threshold(&world, store) > first);
        let header = TxnHeader { can_forward: true, historical: true, ..header(&meta(&world, 1, "k"), first, 1) };
        let op = TxnOp::Get { key: user("k"), lock: None };
        let response = world.request(store, Command::Txn { header: Box::new(header), op }).map(|reply| reply.reply);
        let Ok(Reply::Txn { result: TxnOpResult::Row(Some(row)), .. }) = &response else { panic!("{response:?}") };
        assert_eq!(row.value, "2");
    }
}
