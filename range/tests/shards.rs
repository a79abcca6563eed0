//! Stores with several shards: handovers, their races with the replica lifecycle, and what stays per store.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_range::event::{CallerId, Event, FlushMark, ShardId};
use flotilla_storage::log::LogStore;
use flotilla_types::{Admin, Command, ConfTarget, RangeId, ReportCursor, StoreId};

use crate::merges::{self, split_in_two, stop_at_barrier};
use crate::splits::{compare, get, owner, split, write};
use crate::world::txns::new_request_id;
use crate::world::{USER, World, put, user};

const STORES: [StoreId; 3] = [StoreId(1), StoreId(2), StoreId(3)];
const SECOND: Duration = Duration::from_secs(1);
/// With four shards, the user range starts on `USER_SHARD`, and `CHILD` on `CHILD_SHARD`.
const USER_SHARD: ShardId = ShardId(1);
const CHILD: RangeId = RangeId(102);
const CHILD_SHARD: ShardId = ShardId(2);

fn four_shards(stores: u64) -> World {
    let mut world = World::with_shards(4, stores, 0);
    write(&mut world, 1, "z", "old");
    world
}

fn submit_put(world: &mut World, range: RangeId, key: &str, n: u32) -> CallerId {
    let (leader, id) = (world.leader(range).unwrap(), new_request_id(world, n));
    world.submit_to(leader, range, Command::Write { id, write: put(key, "new") })
}

fn has_replica(world: &World, store: StoreId, range: RangeId) -> bool {
    world.nodes[&store].raftstore.status_of(range).is_some()
}

fn has_log(world: &World, store: StoreId, range: RangeId) -> bool {
    world.disk(store).1.heads().iter().any(|(other, _)| *other == range)
}

#[test]
fn leader_moves_with_its_lease_its_callers_and_its_appends_in_flight() {
    let mut world = four_shards(3);
    let (leader, away) = (world.leader(USER).unwrap(), world.follower());
    let term = world.nodes[&leader].raftstore.status_of(USER).unwrap().term;
    // With one follower cut off, the write commits only once the leader knows that its own append is durable.
    World::isolate(&[1, 2, 3], away, &mut world.cut_ranges);
    world.shard(leader, USER_SHARD).misses_syncs = true;
    let caller = submit_put(&mut world, USER, "z", 2);
    world.run_for(SECOND / 5);
    assert!(!world.responses.contains_key(&caller));
    world.hand_over(leader, USER, ShardId(3));
    assert!(merges::response(&mut world, caller).is_ok());
    assert_eq!(get(&mut world, "z"), Some("new".to_owned()));
    assert_eq!(world.nodes[&leader].raftstore.status_of(USER).unwrap().term, term);
}

#[test]
fn moved_replica_truncates_its_log_after_the_next_flush_and_not_before() {
    let mut world = four_shards(3);
    let store = world.leader(USER).unwrap();
    let truncated = |world: &World| world.nodes[&store].raftstore.status_of(USER).unwrap().truncated;
    let before = truncated(&world);
    (2..100).for_each(|n| write(&mut world, n, "z", "new"));
    // A flush that began before these writes may still report all changes that the new shard has made so far.
    let stale = FlushMark(world.shard(store, ShardId(3)).written);
    world.hand_over(store, USER, ShardId(3));
    world.tick();
    world.nodes.get_mut(&store).unwrap().push_to(ShardId(3), Event::Flushed(stale));
    world.run_for(2 * SECOND);
    assert_eq!(truncated(&world), before);
    world.flush(store);
    world.run_until("the truncation", |world| truncated(world).0 > before.0 + 64);
}

#[test]
fn replica_in_transit_is_visible_and_gets_the_events_that_were_sent_meanwhile() {
    let mut world = four_shards(3);
    let leader = world.leader(USER).unwrap();
    world.shard(leader, ShardId(3)).is_blocked = true;
    world.hand_over(leader, USER, ShardId(3));
    assert_eq!(world.leader(USER), Some(leader));
    let caller = submit_put(&mut world, USER, "z", 2);
    world.run_for(SECOND / 5);
    assert!(!world.responses.contains_key(&caller));
    world.shard(leader, ShardId(3)).is_blocked = false;
    assert!(merges::response(&mut world, caller).is_ok());
}

#[test]
fn follower_that_misses_a_withdrawal_in_transit_still_holds_an_election() {
    let mut world = four_shards(3);
    let leader = world.leader(USER).unwrap();
    let followers: Vec<_> = STORES.into_iter().filter(|store| *store != leader).collect();
    world.run_until("sleep", World::all_asleep);
    for store in &followers {
        world.request_handover(*store, USER, ShardId(3));
        world.step_once(*store, USER_SHARD);
        world.shard(*store, USER_SHARD).is_blocked = true;
    }
    // The new shards see the withdrawal before the replicas arrive, and the old ones after they have left.
    world.kill(leader);
    world.run_for(5 * SECOND);
    followers.iter().for_each(|store| world.shard(*store, USER_SHARD).is_blocked = false);
    world.run_until("a new leader", |world| world.leader(USER).is_some());
    assert_eq!(world.shard_of(followers[0], USER), ShardId(3));
}

/// Splits the user range while a follower's shard of it is blocked, until a message has created the child there.
fn split_after_first_message() -> (World, StoreId) {
    let mut world = four_shards(3);
    let store = world.follower();
    world.shard(store, USER_SHARD).is_blocked = true;
    split(&mut world, "m", CHILD.0);
    write(&mut world, 2, "y", "new");
    world.run_until("an uninitialized child", |world| has_log(world, store, CHILD));
    assert!(!has_replica(&world, store, CHILD));
    (world, store)
}

#[test]
fn split_initializes_the_child_that_a_message_has_created_on_another_shard() {
    let (mut world, store) = split_after_first_message();
    world.shard(store, USER_SHARD).is_blocked = false;
    world.run_until("the child", |world| has_replica(world, store, CHILD));
    compare(&mut world, 1);
    assert_eq!((world.shard_of(store, CHILD), world.snapshots), (CHILD_SHARD, 0));
}

#[test]
fn split_child_survives_a_crash_on_its_way_to_another_shard() {
    for (is_adopted, is_flushed) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut world, store) = split_after_first_message();
        world.shard(store, CHILD_SHARD).is_blocked = !is_adopted;
        world.shard(store, USER_SHARD).is_blocked = false;
        let end = |world: &World| world.nodes[&store].raftstore.status_of(USER).unwrap().descriptor.span.end;
        world.run_until("the split", |world| end(world) == user("m"));
        world.run_for(SECOND / 10);
        assert_eq!(has_replica(&world, store, CHILD), is_adopted);
        if is_flushed {
            world.flush(store);
        }
        world.kill(store);
        // The number of shards is not stored, and may change.
        world.shards = 3;
        world.restart(store);
        world.run_until("the child", |world| has_replica(world, store, CHILD));
        compare(&mut world, 1);
    }
}

#[test]
fn snapshot_waits_until_another_shard_has_destroyed_the_replica_that_it_overlaps() {
    let (mut world, stale) = (World::with_shards(4, 4, 0), StoreId(3));
    world.shard(stale, USER_SHARD).is_blocked = true;
    write(&mut world, 1, "z", "old");
    world.move_to(&[1, 2, 4]);
    split(&mut world, "m", CHILD.0);
    let (generation, sent) = (owner(&mut world, &user("z")).generation, world.snapshots);
    let target = ConfTarget { voters: (1..=4).map(StoreId).collect(), learners: Default::default() };
    world.call_of(CHILD, &Command::Admin(Admin::ChangeReplicas { generation, target })).unwrap();
    world.run_until("a snapshot", |world| world.snapshots > sent);
    world.run_for(SECOND * 5);
    assert_eq!(world.snapshots, sent + 1, "the blocked replica asks for no other");
    assert!(has_replica(&world, stale, USER) && !has_replica(&world, stale, CHILD));
    world.shard(stale, USER_SHARD).is_blocked = false;
    world.run_until("the snapshot", |world| has_replica(world, stale, CHILD));
    assert!(!has_replica(&world, stale, USER));
}

#[test]
fn destroyed_replica_keeps_its_range_on_its_shard_until_its_log_is_removed() {
    let mut world = four_shards(4);
    let store = world.follower();
    let others: Vec<_> = (1..=4).filter(|other| *other != store.0).collect();
    world.hand_over(store, USER, ShardId(3));
    world.held_flushes.insert(store);
    world.move_to(&others);
    world.run_until("the destruction", |world| !has_replica(world, store, USER));
    world.run_for(SECOND);
    assert_eq!(world.shard_of(store, USER), ShardId(3));
    world.held_flushes.clear();
    world.run_until("the release", |world| world.shard_of(store, USER) == USER_SHARD);
    assert!(!has_log(&world, store, USER));
    world.move_to(&[1, 2, 3, 4]);
    world.run_until("a new replica", |world| has_replica(world, store, USER));
}

#[test]
fn both_replicas_of_a_merge_stay_on_one_shard_even_across_a_restart() {
    let mut world = split_in_two(World::with_shards(5, 3, 0));
    let is_together = |world: &World, store| world.shard_of(store, USER) == world.shard_of(store, merges::RIGHT);
    assert!(STORES.iter().all(|store| !is_together(&world, *store)));
    let (leader, caller) = stop_at_barrier(&mut world);
    for range in [USER, merges::RIGHT] {
        STORES.into_iter().for_each(|store| world.request_handover(store, range, ShardId(4)));
        world.run_for(SECOND / 20);
        assert!(STORES.iter().all(|store| is_together(&world, *store)));
    }
    let restarted = STORES.into_iter().find(|store| *store != leader).unwrap();
    world.kill(restarted);
    world.held_flushes.clear();
    assert!(merges::response(&mut world, caller).is_ok());
    world.restart(restarted);
    assert!(is_together(&world, restarted));
    world.run_until("the merge", |world| !has_replica(world, restarted, merges::RIGHT));
    compare(&mut world, 1);
}

#[test]
fn splits_and_membership_changes_work_while_replicas_keep_moving() {
    let mut world = four_shards(4);
    world.rotates_replicas = true;
    world.move_to(&[2, 3, 4]);
    world.move_to(&[1, 2, 3, 4]);
    for n in 0..6 {
        split(&mut world, &format!("k{n}"), 100 + u64::from(n));
        write(&mut world, 10 + n, &format!("k{n}"), "new");
    }
    world.kill(StoreId(2));
    world.restart(StoreId(2));
    (0..6).for_each(|n| assert_eq!(get(&mut world, &format!("k{n}")), Some("new".to_owned())));
    assert!(world.counts["flotilla_raftstore_handovers_total"] > 100);
}

#[test]
fn busy_ranges_spread_evenly_although_they_start_on_one_shard() {
    let mut world = four_shards(3);
    let ranges: Vec<_> = (0..32).map(|n| (format!("k{n:02}"), RangeId(101 + 4 * n))).collect();
    ranges.iter().for_each(|(key, range)| drop(split(&mut world, key, range.0)));
    world.run_until("leaders", |world| ranges.iter().all(|(_, range)| world.leader(*range).is_some()));
    // The splits themselves were enough load to move some of the ranges.
    world.run_for(2 * SECOND);
    for store in STORES {
        ranges.iter().for_each(|(_, range)| world.hand_over(store, *range, USER_SHARD));
    }
    let mut callers = Vec::new();
    // Returns the entries that each shard of each store applies in two seconds of writes.
    let mut run = |world: &mut World| {
        for _ in 0..40 {
            for (key, range) in &ranges {
                callers.push(submit_put(world, *range, key, 100 + callers.len() as u32));
            }
            world.run_for(SECOND / 20);
        }
        STORES.map(|store| [0, 1, 2, 3].map(|shard| std::mem::take(&mut world.shard(store, ShardId(shard)).applied)))
    };
    let _ = [run(&mut world), run(&mut world)];
    let handovers = world.counts["flotilla_raftstore_handovers_total"];
    for applied in run(&mut world) {
        let total: u64 = applied.iter().sum();
        assert!(total >= 32 * 39 && applied.iter().all(|entries| entries * 100 <= total * 35), "{applied:?}");
    }
    let moved = world.counts["flotilla_raftstore_handovers_total"] - handovers;
    assert!(moved <= 3, "{moved} handovers on balanced stores");
    assert!(callers.iter().all(|caller| world.responses[caller].is_ok()), "a handover fails no request");
}

/// Returns a cluster with 32 more ranges, which all have a leader and sleep.
fn sleeping_ranges() -> (World, Vec<(String, RangeId)>) {
    let mut world = World::with_shards(4, 3, 32);
    let ranges: Vec<_> = (1..=32).map(|n| (format!("{n:08}"), RangeId(1000 + n))).collect();
    world.run_until("sleeping leaders", |world| {
        world.all_asleep() && ranges.iter().all(|(_, range)| world.leader(*range).is_some())
    });
    (world, ranges)
}

#[test]
fn heartbeats_of_all_shards_share_one_message_per_peer() {
    let (mut world, ranges) = sleeping_ranges();
    for ((key, range), n) in ranges.iter().zip(1..) {
        submit_put(&mut world, *range, key, n);
    }
    world.run_for(SECOND);
    let before = world.heartbeat_messages;
    world.run_for(2 * SECOND);
    let leaders: BTreeSet<_> = ranges.iter().map(|(_, range)| world.leader(*range).unwrap()).collect();
    let (peers, intervals) = (2, 4);
    let (sent, fewest) = (world.heartbeat_messages - before, leaders.len() as u32 * peers * intervals);
    assert!((fewest..2 * fewest).contains(&sent), "{sent} messages; separate shards would send {}", 4 * fewest);
}

#[test]
fn one_cursor_covers_the_reports_of_all_shards_and_a_handover_loses_none() {
    let (mut world, ranges) = sleeping_ranges();
    let store = world.leader(ranges[0].1).unwrap();
    let reported = |world: &mut World| -> BTreeSet<_> {
        let mono = world.time;
        let changes = world.nodes.get_mut(&store).unwrap().raftstore.range_changes(ReportCursor::default(), mono);
        changes.ranges.iter().map(|report| report.descriptor.range).collect()
    };
    let status = world.nodes[&store].raftstore.status();
    let led: BTreeSet<_> = status.iter().filter(|status| status.leads).map(|status| status.descriptor.range).collect();
    assert_eq!(reported(&mut world), led);
    led.iter().for_each(|range| world.request_handover(store, *range, ShardId(0)));
    world.run_for(3 * SECOND);
    assert!(led.iter().all(|range| world.shard_of(store, *range) == ShardId(0)));
    assert_eq!(reported(&mut world), led);
    world.nodes.get_mut(&store).unwrap().push(Event::Drain);
    world.run_until("the drain", |world| world.nodes[&store].raftstore.transferable_leaders() == 0);
}
