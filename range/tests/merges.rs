//! Merges of neighbouring ranges, with faults at every step (docs/design/merges.md).

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_range::event::{CallerId, Event, ShardId};
use flotilla_range::gc::GcConfig;
use flotilla_range::message::{MergeBody, MergeMessage, MergeRequest, MergeResponse, PeerMessage};
use flotilla_range::raftstore::RangeStatus;
use flotilla_storage::keys::{self as physical, RangeRecord};
use flotilla_storage::log::LogStore;
use flotilla_storage::mvcc;
use flotilla_storage::state::MergeState;
use flotilla_types::{
    Admin, ChangesRequest, Command, ConfTarget, FeedMessage, FeedReply, FeedRequest, FeedUpdate, Isolation, Key,
    KeySpan, LockOp, Outcome, Protection, RangeDescriptor, RangeError, RangeId, RangeReply, Read, ReadAt, Reply,
    RequestId, RestoreOp, RestorePhase, SegmentId, SplitExpiry, StallCause, StoreId, Strength, SubscriptionId,
    Timestamp, TxnHeader, TxnMeta, TxnOp, Write, keys,
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::splits::{call, compare, get, owner, split, write};
use crate::world::txns::{self, exec, header, lock_timestamp, meta, new_request_id, now, resolve, txn};
use crate::world::{self, CrashPoint, USER, World, user};

/// The range from "m" on, which the user range absorbs.
pub(crate) const RIGHT: RangeId = RangeId(101);
const STORES: [StoreId; 3] = [StoreId(1), StoreId(2), StoreId(3)];

pub(crate) fn split_in_two(mut world: World) -> World {
    split(&mut world, "m", RIGHT.0);
    write(&mut world, 1, "a", "left");
    write(&mut world, 2, "z", "right");
    world
}

fn status(world: &World, store: StoreId, range: RangeId) -> Option<RangeStatus> {
    world.nodes[&store].raftstore.status_of(range)
}

pub(crate) fn merge_state(world: &World, store: StoreId, range: RangeId) -> Option<MergeState> {
    status(world, store, range)?.merge
}

fn is_frozen(world: &World, store: StoreId) -> bool {
    matches!(merge_state(world, store, RIGHT), Some(MergeState::Frozen { .. }))
}

/// Sends one request to merge the range that starts at `key` into its left neighbour. Returns the store of that
/// neighbour's leader.
fn request_merge_at(world: &mut World, key: &Key) -> (StoreId, CallerId) {
    let right = owner(world, key);
    let mut found = None;
    world.run_until("a leader of the left range", |world| {
        let mut up = world.nodes.iter().filter(|(_, node)| !node.down);
        found = up.find_map(|(store, node)| {
            let is_left = |status: &RangeStatus| status.leads && status.descriptor.span.end >= *key;
            let mut led = node.raftstore.status().into_iter().filter(is_left).map(|status| status.descriptor);
            Some((*store, led.find(|left| left.span.start < *key)?))
        });
        found.is_some()
    });
    let (store, left) = found.unwrap();
    let merge = Admin::Merge { generation: left.generation, right: Box::new(right) };
    (store, world.submit_to(store, left.range, Command::Admin(merge)))
}

fn request_merge(world: &mut World) -> (StoreId, CallerId) {
    request_merge_at(world, &user("m"))
}

pub(crate) fn response(world: &mut World, caller: CallerId) -> Result<RangeReply, RangeError> {
    world.run_until("a response", |world| world.responses.contains_key(&caller));
    world.responses[&caller].clone()
}

fn try_merge(world: &mut World) -> Result<RangeReply, RangeError> {
    let (_, caller) = request_merge(world);
    response(world, caller)
}

/// Repeats the request until no range starts at `key`, as the placement driver does.
pub(crate) fn merge_at(world: &mut World, key: &Key) {
    for _ in 0..50 {
        if owner(world, key).span.start != *key {
            return;
        }
        let (_, caller) = request_merge_at(world, key);
        if response(world, caller).is_err() {
            world.run_for(Duration::from_millis(200));
        }
    }
    panic!("a range still starts at {key}");
}

#[track_caller]
fn assert_retry_later<T: std::fmt::Debug>(result: Result<T, RangeError>, expected: &str) {
    assert!(matches!(&result, Err(RangeError::NotReady { reason, .. }) if reason.contains(expected)), "{result:?}");
}

/// Waits until no attempt is in progress, and the three stores have the same ranges and a log for nothing else.
fn settle(world: &mut World) {
    world.run_until("the stores to agree", |world| {
        let descriptors = |store: StoreId| -> Option<Vec<RangeDescriptor>> {
            let all = world.nodes[&store].raftstore.status();
            let is_settled =
                all.iter().all(|status| status.merge.is_none()) && world.disk(store).1.heads().len() == all.len();
            is_settled.then(|| all.into_iter().map(|status| status.descriptor).collect())
        };
        descriptors(STORES[0])
            .is_some_and(|first| STORES.iter().all(|store| descriptors(*store).as_ref() == Some(&first)))
    });
}

/// Asserts that nothing is left of the right range, and that all stores have the same data for both halves.
fn assert_merged(world: &mut World) {
    settle(world);
    for store in STORES {
        assert_eq!(status(world, store, RIGHT), None);
        for record in RangeRecord::ALL {
            let key = physical::range_record(RIGHT, record);
            assert_eq!(world.engine(store).get(&key).unwrap(), None, "{record:?} on {store}");
        }
    }
    assert_eq!([get(world, "a"), get(world, "z")], [Some("left".to_owned()), Some("right".to_owned())]);
    compare(world, 1);
}

/// Starts a merge, and holds it back at the flush of the left range's leader. The other stores have passed the barrier.
pub(crate) fn stop_at_barrier(world: &mut World) -> (StoreId, CallerId) {
    let (leader, caller) = request_merge(world);
    world.held_flushes.insert(leader);
    world.run_until("the freeze", |world| STORES.iter().all(|store| is_frozen(world, *store)));
    world.run_for(Duration::from_millis(200));
    (leader, caller)
}

/// Merges while one store is down that has passed the barrier, and returns that store.
fn merge_without_one_store(world: &mut World) -> StoreId {
    let (_, caller) = stop_at_barrier(world);
    let away = world.follower();
    world.kill(away);
    world.held_flushes.clear();
    response(world, caller).unwrap();
    away
}

/// Truncates the log of the left range, so that a store that is down needs a snapshot.
fn truncate(world: &mut World) {
    world.run_for(Duration::from_secs(4));
    let leader = world.leader(USER).unwrap();
    world.flush(leader);
    world.tick();
    world.nodes.get_mut(&leader).unwrap().push(Event::Pinned(vec![USER]));
    world.tick();
    let status = status(world, leader, USER).unwrap();
    assert_eq!(status.truncated, status.applied);
}

#[test]
fn merged_range_serves_both_halves_and_survives_a_restart() {
    let mut world = split_in_two(World::new());
    let (left, right) = (owner(&mut world, &user("a")), owner(&mut world, &user("m")));
    let merged = left.merge(&right).unwrap();
    assert_eq!(try_merge(&mut world).unwrap().reply, Reply::Admin(vec![merged.clone()]));
    write(&mut world, 3, "y", "merged");
    assert_merged(&mut world);
    assert_eq!(world.counts["flotilla_range_merges_total"], 1);
    let again = world.call(&Command::Admin(Admin::Merge { generation: left.generation, right: Box::new(right) }));
    assert_eq!(again, Err(RangeError::GenerationMismatch { current: Box::new(merged) }));
    let strayed = world.request_to(STORES[0], RIGHT, world::get("z"));
    assert!(matches!(strayed, Err(RangeError::RangeNotFound { .. })), "{strayed:?}");
    STORES.into_iter().for_each(|store| world.kill(store));
    STORES.into_iter().for_each(|store| world.restart(store));
    assert_eq!(get(&mut world, "y"), Some("merged".to_owned()));
}

#[test]
fn sleeping_ranges_shrink_to_one_and_leave_no_log_behind() {
    let mut world = World::with_ranges(8);
    world.run_until("all ranges to sleep", |world| world.all_asleep() && world.leader(USER).is_some());
    let before = world.nodes[&STORES[0]].raftstore.replica_count();
    for n in [8, 1, 3, 2, 7, 4, 6, 5] {
        merge_at(&mut world, &user(&format!("{n:08}")));
    }
    settle(&mut world);
    assert_eq!(world.nodes[&STORES[0]].raftstore.replica_count(), before - 8);
    assert_eq!(owner(&mut world, &user("z")).span, KeySpan { start: keys::USER, end: Key::MAX });
    world.run_until("all ranges to sleep again", World::all_asleep);
}

#[test]
fn impossible_merges_are_rejected_without_a_freeze() {
    let mut world = split_in_two(World::with(&[1, 2, 3], 4));
    let (_, far) = split(&mut world, "t", 102);
    let merge = |world: &mut World, range, right: &RangeDescriptor| {
        world.run_until("a leader", |world| world.leader(range).is_some());
        let leader = world.leader(range).unwrap();
        let generation = status(world, leader, range).unwrap().descriptor.generation;
        world.request_to(leader, range, Command::Admin(Admin::Merge { generation, right: Box::new(right.clone()) }))
    };
    assert!(matches!(merge(&mut world, USER, &far), Err(RangeError::Invalid { .. })), "not the neighbour");
    let system = owner(&mut world, &keys::SYSTEM);
    let meta2 = owner(&mut world, &keys::META2).range;
    assert!(matches!(merge(&mut world, meta2, &system), Err(RangeError::Invalid { .. })), "a fixed boundary");
    let (generation, key) = (system.generation, keys::range_id_counter());
    let inside = Admin::Split { generation, key: key.clone(), right: RangeId(103), expiry: SplitExpiry::NONE };
    world.call_of(system.range, &Command::Admin(inside)).unwrap();
    let rest = owner(&mut world, &key);
    assert!(matches!(merge(&mut world, system.range, &rest), Err(RangeError::Invalid { .. })), "system ranges");

    let stale = owner(&mut world, &user("m"));
    world.configure(RIGHT, &[1, 2, 3], &[4]);
    assert!(matches!(try_merge(&mut world), Err(RangeError::Invalid { .. })), "other stores");
    assert_retry_later(merge(&mut world, USER, &stale), "has changed");

    world.configure(RIGHT, &[1, 2, 3], &[]);
    let span = owner(&mut world, &user("m")).span;
    let op = RestoreOp::SetPhase { key: user("m"), span, phase: RestorePhase::Loading, step: 0 };
    world.call_of(RIGHT, &Command::Restore { job: 7, op }).unwrap();
    assert_retry_later(try_merge(&mut world), "offline");
    assert!(!world.counts.contains_key("flotilla_range_merges_aborted_total"));
}

#[test]
fn store_that_does_not_flush_aborts_the_merge() {
    let mut world = split_in_two(World::new());
    let (left, right) = (owner(&mut world, &user("a")), owner(&mut world, &user("m")));
    let slow = world.follower();
    world.held_flushes.insert(slow);
    let (leader, caller) = request_merge(&mut world);
    world.run_until("the freeze", |world| STORES.iter().all(|store| is_frozen(world, *store)));

    write(&mut world, 3, "b", "the left range serves");
    let (generation, voters) = (left.generation, STORES.into_iter().collect());
    let target = ConfTarget { voters, learners: [StoreId(4)].into_iter().collect() };
    let split = Admin::Split { generation, key: user("c"), right: RangeId(102), expiry: SplitExpiry::NONE };
    for admin in [split, Admin::ChangeReplicas { generation, target }] {
        assert_retry_later(world.request(leader, Command::Admin(admin)), "a merge is in progress");
    }
    for read in STORES.map(|store| world.submit_to(store, RIGHT, world::get("z"))) {
        assert!(response(&mut world, read).is_err(), "a frozen range serves nothing");
    }

    assert_retry_later(response(&mut world, caller), &format!("aborted: node {} has yet to flush", slow.0));
    settle(&mut world);
    assert_eq!(owner(&mut world, &user("m")), RangeDescriptor { generation: right.generation.next(), ..right });
    write(&mut world, 4, "y", "the right range serves again");
    world.held_flushes.clear();
    try_merge(&mut world).unwrap();
    assert_merged(&mut world);
    assert_eq!(world.counts["flotilla_range_merges_aborted_total"], 1);
}

#[test]
fn range_that_stays_frozen_is_reported_as_stalled() {
    let mut world = split_in_two(World::new());
    let causes = |world: &World, range: RangeId| -> Vec<StallCause> {
        let stalls = world.nodes.values().flat_map(|node| node.raftstore.registry().stalls());
        stalls.filter(|stall| stall.range == range).map(|stall| stall.cause).collect()
    };
    // Messages within a store are never dropped.
    let (to, from) = (world.follower(), world.leader(RIGHT).unwrap());
    let transfer = world.submit_to(from, RIGHT, Command::Admin(Admin::TransferLeader { to }));
    response(&mut world, transfer).unwrap();
    stop_at_barrier(&mut world);
    assert_eq!(causes(&world, RIGHT), [], "a short freeze is normal");
    world.drops_merge_messages = true;
    world.run_for(Duration::from_secs(15));
    assert_eq!((causes(&world, USER), causes(&world, RIGHT)), (vec![], vec![StallCause::Frozen]));
    world.drops_merge_messages = false;
    world.run_until("the end of the stall", |world| causes(world, RIGHT).is_empty());
}

#[test]
fn every_caller_of_a_blocked_merge_learns_which_node_it_waits_for() {
    let mut world = split_in_two(World::new());
    let leaders = [USER, RIGHT].map(|range| world.leader(range));
    let away = STORES.into_iter().find(|store| !leaders.contains(&Some(*store))).unwrap();
    world.kill(away);
    let (_, first) = request_merge(&mut world);
    world.run_for(Duration::from_millis(200));
    let (_, second) = request_merge(&mut world);
    for caller in [second, first] {
        assert_retry_later(response(&mut world, caller), &format!("on node {} is behind or does not respond", away.0));
    }
}

#[test]
fn messages_of_an_aborted_attempt_have_no_effect() {
    let mut world = split_in_two(World::new());
    let first = owner(&mut world, &user("m"));
    let (leader, caller) = stop_at_barrier(&mut world);
    let Some(MergeState::Preparing { attempt, .. }) = merge_state(&world, leader, USER) else { panic!("no attempt") };
    assert_retry_later(response(&mut world, caller), "aborted");
    settle(&mut world);
    let deliver = |world: &mut World, right: &RangeDescriptor, body| {
        for (from, to) in STORES.into_iter().flat_map(|from| STORES.map(|to| (from, to))) {
            let message = PeerMessage::Merge(Box::new(MergeMessage { left: USER, right: right.clone(), body }));
            world.nodes.get_mut(&to).unwrap().push(Event::Message { from, message });
        }
        world.run_for(Duration::from_millis(200));
    };
    deliver(&mut world, &first, MergeBody::Request(MergeRequest::Freeze { attempt }));
    assert!(STORES.iter().all(|store| !is_frozen(&world, *store)));

    let second = owner(&mut world, &user("m"));
    let (_, caller) = stop_at_barrier(&mut world);
    for right in [&first, &second] {
        deliver(&mut world, right, MergeBody::Request(MergeRequest::Unfreeze { attempt }));
        deliver(&mut world, right, MergeBody::Response(MergeResponse::Frozen { attempt, state: Default::default() }));
    }
    assert!(STORES.iter().all(|store| is_frozen(&world, *store)), "neither unfrozen nor merged");
    world.held_flushes.clear();
    response(&mut world, caller).unwrap();
    assert_merged(&mut world);
}

#[test]
#[expect(clippy::print_stdout, reason = "names the case that fails")]
fn merge_survives_a_fault_at_every_step() {
    type Reached = fn(&World, StoreId) -> bool;
    let steps: [(&str, Reached); 6] = [
        ("begun", |world, leader| merge_state(world, leader, USER).is_some()),
        ("frozen on one store", |world, _| STORES.iter().any(|store| is_frozen(world, *store))),
        ("frozen on all stores", |world, _| STORES.iter().all(|store| is_frozen(world, *store))),
        ("commit proposed", |world, leader| !world.nodes[&leader].leads(USER)),
        ("commit applied", |world, leader| status(world, leader, RIGHT).is_none()),
        ("aborted", |world, leader| matches!(merge_state(world, leader, USER), Some(MergeState::Aborted { .. }))),
    ];
    for (step, is_reached) in steps {
        for fault in ["transfer", "leader crash", "follower crash", "power failure"] {
            println!("{fault} when {step}");
            let mut world = split_in_two(World::new());
            let follower = world.follower();
            world.held_flushes.extend((step == "aborted").then_some(follower));
            let (leader, _) = request_merge(&mut world);
            world.run_until(step, |world| is_reached(world, leader));
            world.held_flushes.clear();
            let victims = match fault {
                "leader crash" => vec![leader],
                "follower crash" => vec![follower],
                "power failure" => STORES.to_vec(),
                _ => {
                    world.submit(leader, Command::Admin(Admin::TransferLeader { to: follower }));
                    Vec::new()
                }
            };
            victims.iter().for_each(|store| world.kill(*store));
            if victims.len() == 1 {
                // Two stores cannot pass the barrier, but they must end the freeze.
                assert_eq!(get_eventually(&mut world, "z"), "right");
            }
            victims.iter().for_each(|store| world.restart(*store));
            settle(&mut world);
            merge_at(&mut world, &user("m"));
            assert_merged(&mut world);
        }
    }
}

/// Reads a key from whichever range serves it, while a merge may be in progress.
fn get_eventually(world: &mut World, key: &str) -> String {
    let Reply::Get(row) = call_eventually(world, &user(key), &world::get(key)) else { panic!("not a row") };
    world::text(row.map(|row| row.value)).unwrap()
}

/// Like `splits::call`, but does not wait for the leader of a range that may cease to exist.
fn call_eventually(world: &mut World, key: &Key, command: &Command) -> Reply {
    for _ in 0..100 {
        let range = owner(world, key).range;
        if let Ok(response) = world.request_to(world.leader(range).unwrap(), range, command.clone()) {
            return response.reply;
        }
    }
    panic!("no range serves {key}");
}

#[test]
fn snapshot_takes_a_replica_over_the_merge_whenever_its_store_crashes() {
    use CrashPoint::{AfterIngest, AfterReset, BeforeIngest, BeforeReset};
    for point in [None, Some(BeforeIngest), Some(AfterIngest), Some(BeforeReset), Some(AfterReset)] {
        let mut world = split_in_two(World::new());
        let away = merge_without_one_store(&mut world);
        write(&mut world, 3, "y", "merged");
        truncate(&mut world);
        world.crash_at = point.map(|point| (away, point));
        world.restart(away);
        if point.is_some() {
            world.run_until("the crash", |world| world.nodes[&away].down);
            world.restart(away);
        }
        assert_merged(&mut world);
        assert!(world.snapshots > 0);
    }
}

/// At the old boundary, the snapshot of the left range does not overlap the frozen replica. That replica then blocks
/// the snapshot of the new range.
#[test]
fn store_catches_up_with_a_merge_and_a_new_split() {
    for key in ["g", "m", "t"] {
        for needs_snapshot in [false, true] {
            let mut world = split_in_two(World::new());
            let away = merge_without_one_store(&mut world);
            split(&mut world, key, 102);
            write(&mut world, 3, "y", "split again");
            if needs_snapshot {
                truncate(&mut world);
            }
            world.restart(away);
            assert_merged(&mut world);
            assert_eq!(world.snapshots > 0, needs_snapshot, "split at {key}");
        }
    }
}

#[test]
fn rocksdb_ingests_a_snapshot_that_covers_part_of_the_absorbed_range() {
    let mut world = split_in_two(World::new().on_disk());
    let away = merge_without_one_store(&mut world);
    split(&mut world, "t", 102);
    truncate(&mut world);
    world.restart(away);
    assert_merged(&mut world);
    assert!(world.snapshots > 0);
}

#[test]
fn crash_replays_a_merge_and_a_split_at_the_same_key() {
    let mut world = split_in_two(World::new());
    let (leader, caller) = stop_at_barrier(&mut world);
    world.held_flushes.extend(STORES);
    world.flush(leader);
    response(&mut world, caller).unwrap();
    split(&mut world, "m", 102);
    write(&mut world, 3, "y", "split again");
    STORES.into_iter().for_each(|store| world.kill(store));
    world.held_flushes.clear();
    STORES.into_iter().for_each(|store| world.restart(store));
    assert_merged(&mut world);
    assert_eq!(get(&mut world, "y"), Some("split again".to_owned()));
}

#[test]
fn frozen_replica_is_destroyed_after_its_store_has_lost_the_left_range() {
    let mut world = split_in_two(World::with(&[1, 2, 3], 4));
    let away = merge_without_one_store(&mut world);
    let others: Vec<_> = (1..=4).filter(|store| *store != away.0).collect();
    world.configure(USER, &others, &[]);
    world.restart(away);
    assert!(is_frozen(&world, away));
    world.run_for(Duration::from_secs(65));
    world.run_until("both replicas are gone", |world| {
        world.disk(away).1.heads().iter().all(|(range, _)| ![USER, RIGHT].contains(range))
    });
    assert!(mvcc::newest(&world.disk(away).0, &user("z")).unwrap().is_none());
    assert_eq!(get(&mut world, "z"), Some("right".to_owned()));
}

#[test]
fn inconsistent_right_replica_quarantines_the_left_one() {
    let mut world = split_in_two(World::new());
    let (_, caller) = stop_at_barrier(&mut world);
    let store = world.follower();
    world.may_quarantine = Some(store);
    let replica = status(&world, store, RIGHT).unwrap().descriptor.on_store(store).unwrap().replica;
    world.nodes.get_mut(&store).unwrap().push(Event::Inconsistent {
        range: RIGHT,
        replica,
        reason: "injected".to_owned(),
    });
    world.held_flushes.clear();
    response(&mut world, caller).unwrap();
    world.run_until("both quarantines", |world| world.quarantined == [RIGHT, USER]);
    assert_eq!(status(&world, store, USER).unwrap().descriptor.span.end, user("m"));
    assert_eq!(get(&mut world, "z"), Some("right".to_owned()));
}

#[test]
fn measurement_of_the_left_half_is_not_taken_for_the_size_of_the_merged_range() {
    let mut world = World::new();
    world.hold_measurements = true;
    let mut world = split_in_two(world);
    write(&mut world, 3, "y", &"x".repeat(10_000));
    world.run_for(Duration::from_secs(2));

    // The result must arrive after the step that applies the `Commit`, and before the one that ends the term.
    let (leader, caller) = request_merge(&mut world);
    world.shard(leader, ShardId(0)).is_blocked = true;
    while !world.responses.contains_key(&caller) {
        world.tick();
        world.step_once(leader, ShardId(0));
    }
    response(&mut world, caller).unwrap();
    world.hold_measurements = false;
    world.tick();
    world.shard(leader, ShardId(0)).is_blocked = false;

    let size = |world: &World| status(world, world.leader(USER)?, USER)?.size_bytes;
    world.run_until("the size", |world| size(world).is_some());
    assert!(size(&world) > Some(5_000), "{:?}", size(&world));
}

#[test]
fn retries_after_a_merge_take_effect_once() {
    let mut world = split_in_two(World::new());
    write(&mut world, 3, "p", "deleted once");
    let swap = Write::CompareAndSwap { key: user("y"), expected: None, new: Some("mine".into()) };
    let delete = Write::DeleteRange { span: KeySpan::new(user("n"), user("q")).unwrap(), keys_max: 10 };
    let commands = [(4, swap), (5, delete)].map(|(n, write)| Command::Write { id: new_request_id(&world, n), write });
    let first = commands.each_ref().map(|command| call(&mut world, &user("y"), command));
    write(&mut world, 6, "p", "written since");
    try_merge(&mut world).unwrap();
    assert_eq!(commands.each_ref().map(|command| call(&mut world, &user("y"), command)), first);
    assert_eq!(get(&mut world, "p"), Some("written since".to_owned()));
}

#[test]
fn writes_stay_above_a_read_that_the_right_range_has_served() {
    let mut world = split_in_two(World::new());
    let (older, at) = (meta(&world, 3, "z"), now(&world).plus(Duration::from_millis(240)));
    let read = Command::Read { at: ReadAt::Timestamp { timestamp: at, limit: at }, read: Read::Get { key: user("z") } };
    world.submit_to(world.leader(RIGHT).unwrap(), RIGHT, read);
    try_merge(&mut world).unwrap();
    assert!(now(&world) < at, "the clock alone must not keep the write above the read");
    assert!(lock_timestamp(&exec(&mut world, txn(&older, older.min_ts, 1, txns::write("z", "later")))) > at);
}

#[test]
fn locks_survive_and_their_waiters_are_redirected() {
    let mut world = split_in_two(World::new());
    let holder = TxnMeta { isolation: Isolation::ReadCommitted, ..meta(&world, 3, "z") };
    let mut lock = |seq, op| lock_timestamp(&world.call_of(RIGHT, &txn(&holder, holder.min_ts, seq, op)).unwrap());
    let written_at = lock(1, txns::write("z", "intent"));
    let granted_at = lock(2, TxnOp::Get { key: user("y"), lock: Some(Strength::Exclusive) });
    let put = Command::Write { id: new_request_id(&world, 4), write: world::put("z", "blocked") };
    let waiter = world.submit_to(world.leader(RIGHT).unwrap(), RIGHT, put.clone());
    let Reply::Admin(merged) = try_merge(&mut world).unwrap().reply else { panic!("no descriptor") };
    let redirect = response(&mut world, waiter);
    assert!(matches!(&redirect, Err(RangeError::RangeMismatch { known, .. }) if *known == merged), "{redirect:?}");

    let header = Box::new(TxnHeader { held: [(user("y"), granted_at)].into(), ..header(&holder, granted_at, 3) });
    let op = TxnOp::Locks { keys: vec![user("y")], op: LockOp::Validate { at: granted_at } };
    exec(&mut world, Command::Txn { header, op });
    assert!(txns::try_exec(&mut world, put).is_err(), "the intent still blocks");
    exec(&mut world, resolve(&holder, Outcome::Committed { at: written_at }, "z", &[]));
    assert_eq!(get(&mut world, "z"), Some("intent".to_owned()));
}

#[test]
fn watch_segments_end_and_catch_up_from_the_merged_range() {
    let mut world = split_in_two(World::new());
    let send = |world: &mut World, store, request| {
        let Reply::Feed(reply) = world.request(store, Command::Feed(Box::new(request))).unwrap().reply else {
            panic!("not a feed reply")
        };
        *reply
    };
    let segment = SegmentId(1);
    let feeds = [(USER, "a", 1), (RIGHT, "z", 2)].map(|(range, key, id)| {
        let (store, feed) = (world.leader(range).unwrap(), RequestId([id; 16]));
        let add = FeedUpdate::Add { is_passive: false, segment, range, span: KeySpan::point(user(key)) };
        send(&mut world, store, FeedRequest::Update { feed, sequence: 0, updates: vec![(SubscriptionId(1), add)] });
        (store, feed)
    });
    let after = now(&world);
    world.tick();
    write(&mut world, 3, "z", "newer than all versions of the left range");
    try_merge(&mut world).unwrap();
    for (store, feed) in feeds {
        let FeedReply::Messages { messages, .. } = send(&mut world, store, FeedRequest::Poll { feed, sequence: 0 })
        else {
            panic!("no messages")
        };
        assert!(matches!(messages[0].1, FeedMessage::Started { .. }), "{messages:?}");
        assert_eq!(messages.last().unwrap().1, FeedMessage::Ended(segment));
    }
    assert_eq!(get(&mut world, "a"), Some("left".to_owned()));
    let (span, up_to) = (KeySpan::new(user("a"), Key::MAX).unwrap(), now(&world));
    let request = ChangesRequest { span, after, up_to, start_up_to: up_to, bytes_max: 1 << 20 };
    let leader = world.leader(USER).unwrap();
    let FeedReply::Changes(page) = send(&mut world, leader, FeedRequest::Changes(request)) else { panic!("no page") };
    assert_eq!(page.changes.into_iter().map(|change| change.key).collect::<Vec<_>>(), [user("z")]);
}

#[test]
fn merge_waits_until_both_ranges_may_have_the_same_gc_threshold() {
    let (ttl, interval) = (Duration::from_secs(5), Duration::from_secs(1));
    let mut world =
        split_in_two(World::with_gc(GcConfig { ttl, interval, min_garbage_bytes: 1, ..GcConfig::default() }));
    let (timestamp, spans) = (now(&world), vec![KeySpan::point(user("z"))]);
    let id = new_request_id(&world, 3);
    world.protections.push(Protection { id, spans, timestamp, expires: Timestamp::MAX, owner: String::new() });
    world.tick();
    world.write(4, Write::Delete { key: user("b") }).unwrap();
    world.run_busy_for(Duration::from_secs(12));
    let threshold = |world: &World, range| status(world, world.leader(range).unwrap(), range).unwrap().gc_threshold;
    let higher = threshold(&world, USER);
    assert!(higher > timestamp);
    assert_retry_later(try_merge(&mut world), "GC threshold");
    assert!(threshold(&world, RIGHT) < timestamp);
    world.protections.clear();
    merge_at(&mut world, &user("m"));
    assert_merged(&mut world);
    assert!(threshold(&world, USER) >= higher);
}

#[test]
fn random_merges_splits_and_crashes_lose_no_acknowledged_write() {
    let mut merges = 0;
    for seed in 0..10 {
        let (mut rng, mut world) = (ChaCha8Rng::seed_from_u64(seed), World::new());
        let mut written = BTreeMap::new();
        for n in 0..40 {
            let key = format!("k{}", rng.random_range(0..4));
            let range = owner(&mut world, &user(&key));
            match rng.random_range(0..8) {
                0..=3 if range.span.start == user(&key) => _ = request_merge_at(&mut world, &user(&key)),
                0..=3 => {
                    let (generation, right) = (range.generation, RangeId(u64::from(200 + n)));
                    let split = Admin::Split { generation, key: user(&key), right, expiry: SplitExpiry::NONE };
                    world.submit_to(world.leader(range.range).unwrap(), range.range, Command::Admin(split));
                }
                4 => {
                    let store = STORES[rng.random_range(0..3)];
                    world.kill(store);
                    world.restart(store);
                }
                _ => {
                    let put = Command::Write { id: new_request_id(&world, n), write: world::put(&key, &n.to_string()) };
                    call_eventually(&mut world, &user(&key), &put);
                    written.insert(key, n.to_string());
                }
            }
            (0..rng.random_range(0..30)).for_each(|_| world.tick());
        }
        // The last request may not have started an attempt yet.
        world.run_for(Duration::from_secs(2));
        settle(&mut world);
        for (key, value) in written {
            assert_eq!(get_eventually(&mut world, &key), value, "seed {seed}, {key}");
        }
        compare(&mut world, 1);
        merges += world.counts.get("flotilla_range_merges_total").copied().unwrap_or_default();
    }
    assert!(merges >= 10, "only {merges} merges");
}
