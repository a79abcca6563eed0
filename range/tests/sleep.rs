//! Idle ranges fall asleep, use no resources, and wake when they are needed (docs/design/leases.md, section 7).

use std::time::Duration;

use flotilla_range::event::Event;
use flotilla_range::liveness::LivenessConfig;
use flotilla_types::{Command, RangeId, Read, ReadAt, StoreId, WriteResult, keys};

use crate::merges::{RIGHT, merge_at, split_in_two};
use crate::world::{USER, World, get, put, text, user};

const RANGES: usize = 4_000;

fn asleep(world: &World) -> usize {
    world.nodes.values().filter(|node| !node.down).map(|node| node.raftstore.asleep_count()).sum()
}

fn settled() -> World {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    world.run_until("all ranges sleep", World::all_asleep);
    world
}

fn terms(world: &World) -> Vec<u64> {
    world.nodes[&StoreId(1)].raftstore.status().iter().map(|range| range.term.0).collect()
}

#[test]
fn idle_ranges_fall_asleep_and_send_nothing() {
    let mut world = settled();
    let (terms_before, sent) = (terms(&world), world.range_messages);
    world.run_for(Duration::from_secs(130));
    assert_eq!(world.descriptor_lookups, 0);
    assert!(world.all_asleep());
    assert_eq!(world.range_messages, sent, "a sleeping range sends no messages");
    assert_eq!(terms(&world), terms_before);
}

#[test]
fn ranges_fall_asleep_with_long_heartbeat_interval() {
    let times = LivenessConfig::with_one_pace(Duration::from_secs(5), Duration::from_millis(1500));
    let mut world = World::with_times(times);
    world.write(1, put("k", "1")).unwrap();
    world.run_until("all ranges sleep", World::all_asleep);
}

/// The peers still support the suspended store, so they would never elect another leader for its sleeping ranges.
#[test]
fn long_suspension_transfers_sleeping_leaders() {
    let mut world = settled();
    let leader = world.leader(USER).unwrap();
    world.nodes.get_mut(&leader).unwrap().events.push(Event::Suspended(true));
    world.run_until("another leader", |world| world.leader(USER).is_some_and(|now| now != leader));
}

#[test]
fn leased_read_wakes_no_replica_but_write_does() {
    let mut world = settled();
    let leader = world.leader(USER).unwrap();
    let caller = world.submit(leader, get("k"));
    world.tick();
    assert!(matches!(world.responses.get(&caller), Some(Ok(_))));
    assert!(world.all_asleep());
    let sleeping = asleep(&world);
    assert_eq!(world.write(2, put("k", "2")), Ok(WriteResult::Done));
    assert!(asleep(&world) < sleeping);
    world.run_until("all ranges sleep again", World::all_asleep);
    assert_eq!(text(world.get("k")), Some("2".to_owned()));
}

#[test]
fn gets_keep_a_user_range_awake() {
    let mut world = settled();
    assert_eq!(world.write(2, put("k", "2")), Ok(WriteResult::Done));
    for _ in 0..150 {
        assert_eq!(text(world.get("k")), Some("2".to_owned()));
        world.run_for(Duration::from_millis(100));
        assert!(!world.all_asleep());
    }
    world.run_until("all ranges sleep again", World::all_asleep);
}

#[test]
fn system_range_falls_asleep_while_it_is_polled() {
    let mut world = World::new();
    world.run_until("the system range has a leader", |world| world.leader(RangeId::SYSTEM).is_some());
    let leader = world.leader(RangeId::SYSTEM).unwrap();
    let is_asleep = |world: &World| world.nodes[&leader].raftstore.status_of(RangeId::SYSTEM).unwrap().asleep;
    assert!(!is_asleep(&world));
    for _ in 0..60 {
        let read = Command::Read { at: ReadAt::Leaseholder, read: Read::Get { key: keys::system("polled") } };
        world.request_to(leader, RangeId::SYSTEM, read).unwrap();
        world.run_for(Duration::from_millis(500));
    }
    assert!(is_asleep(&world));
}

#[test]
fn dead_sleeping_leader_is_replaced_and_rejoins() {
    let mut world = settled();
    let leader = world.leader(USER).unwrap();
    world.kill(leader);
    let died = world.time;
    world.run_until("another leader", |world| world.leader(USER).is_some());
    let took = world.time - died;
    assert!(took < Duration::from_millis(3800), "{took:?}");
    world.write(3, put("k", "3")).unwrap();
    world.run_until("the survivors sleep", World::all_asleep);
    world.restart(leader);
    assert_eq!(text(world.get("k")), Some("3".to_owned()));
    world.run_until("all three sleep", World::all_asleep);
    let follower = world.nodes[&leader].raftstore.status_of(USER).unwrap();
    assert_eq!(follower.leader, world.leader(USER));
    assert_eq!(follower.applied, follower.last);
}

#[test]
fn ranges_are_reported_as_leaderless_only_without_a_quorum() {
    for survivor_leads in [true, false] {
        let mut world = settled();
        let survivor = if survivor_leads { world.leader(USER).unwrap() } else { world.follower() };
        let others: Vec<_> = world.nodes.keys().copied().filter(|store| *store != survivor).collect();
        let leaderless_after = |world: &mut World, seconds| {
            world.run_for(Duration::from_secs(seconds));
            world.leaderless(survivor).len()
        };
        assert_eq!(leaderless_after(&mut world, 0), 0);
        world.kill(others[0]);
        assert_eq!(leaderless_after(&mut world, 20), 0);
        world.kill(others[1]);
        let all = world.nodes[&survivor].raftstore.replica_count();
        for seconds in [4, 1, 1, 1, 1, 20] {
            assert_eq!(leaderless_after(&mut world, seconds), all, "survivor_leads={survivor_leads}");
        }
        world.restart(others[1]);
        assert_eq!(leaderless_after(&mut world, 10), 0);
    }
}

#[test]
fn write_to_a_sleeping_range_is_counted_once_per_replica() {
    let mut world = settled();
    world.counts.clear();
    world.write(2, put("k", "2")).unwrap();
    world.run_until("all ranges sleep again", World::all_asleep);
    let count = |name: &str| world.counts.get(format!("flotilla_{name}_total").as_str()).copied().unwrap_or_default();
    assert_eq!([count("proposals"), count("proposals_committed"), count("leader_changes")], [1, 1, 0]);
    // The leader may add entries of its own, such as closed timestamps.
    assert!(count("entries_applied") > 0 && count("entries_applied") % 3 == 0, "{:?}", world.counts);
}

#[test]
fn returning_follower_catches_up_and_sleeps() {
    let mut world = settled();
    let leader = world.leader(USER).unwrap();
    let other = world.follower();
    world.kill(other);
    world.write(4, put("k", "4")).unwrap();
    world.run_until("the two sleep", World::all_asleep);
    world.restart(other);
    world.run_until("all three sleep", World::all_asleep);
    let applied = |store: StoreId| world.nodes[&store].raftstore.status_of(USER).unwrap().applied;
    assert_eq!(applied(other), applied(leader));
    assert_eq!(world.leader(USER), Some(leader), "the leader kept its lease");
}

/// What a store misses while its sleeping replica is removed.
#[derive(Debug, Clone, Copy)]
enum Outage {
    /// The messages of ranges. It keeps supporting the leader's store.
    RangeMessages,
    /// All messages. It withdraws its support, but the other stores do not, so it cannot win an election.
    AllMessages,
}

/// Removes store 4's sleeping replica of `RIGHT` during `outage`, calls `then`, and expects the store to destroy it.
fn assert_missed_removal_is_detected(outage: Outage, then: fn(&mut World)) {
    let store = StoreId(4);
    for (voters, learners) in [(&[1, 2, 3][..], &[4][..]), (&[1, 2, 3, 4], &[])] {
        let mut world = split_in_two(World::with(&[1, 2, 3], 4));
        world.configure(RIGHT, voters, learners);
        let replica = |world: &World| world.nodes[&store].raftstore.status_of(RIGHT);
        world.run_until("all replicas sleep", |world| replica(world).is_some() && world.all_asleep());
        let links = match outage {
            Outage::RangeMessages => &mut world.cut_ranges,
            Outage::AllMessages => &mut world.cut,
        };
        World::isolate(&[1, 2, 3, 4], store, links);
        world.run_for(Duration::from_secs(10));
        world.configure(RIGHT, &[1, 2, 3], &[]);
        then(&mut world);
        world.run_for(Duration::from_secs(1));
        world.cut.clear();
        world.cut_ranges.clear();
        assert!(replica(&world).is_some_and(|status| status.asleep), "learners: {learners:?}");
        world.run_until("the removed replica is destroyed", |world| replica(world).is_none());
    }
}

#[test]
fn sleeping_replica_is_destroyed_if_the_messages_of_its_removal_are_lost() {
    assert_missed_removal_is_detected(Outage::RangeMessages, |_| {});
}

#[test]
fn sleeping_replica_is_destroyed_if_it_is_removed_during_a_partition() {
    assert_missed_removal_is_detected(Outage::AllMessages, |_| {});
}

#[test]
fn sleeping_replica_is_destroyed_if_it_misses_its_removal_and_a_merge() {
    for outage in [Outage::RangeMessages, Outage::AllMessages] {
        assert_missed_removal_is_detected(outage, |world| merge_at(world, &user("m")));
    }
}

#[test]
fn sleeping_replica_is_destroyed_while_its_store_follows_other_ranges_of_the_leader() {
    let mut world = split_in_two(World::new());
    world.run_until("all ranges sleep", World::all_asleep);
    assert_eq!(world.leader(RIGHT), world.leader(USER));
    let store = world.follower();
    let others: Vec<_> = (1..=3).filter(|other| *other != store.0).collect();
    World::isolate(&[1, 2, 3], store, &mut world.cut_ranges);
    world.configure(RIGHT, &others, &[]);
    world.run_for(Duration::from_secs(1));
    world.cut_ranges.clear();
    let replica = |world: &World| world.nodes[&store].raftstore.status_of(RIGHT);
    world.run_until("the removed replica is destroyed", |world| replica(world).is_none());
    assert_eq!(world.descriptor_lookups, 1);
}

#[test]
fn only_removed_replicas_are_looked_up_among_many_sleeping_ranges() {
    const REMOVED: usize = 100;
    let (mut world, store) = (World::with_ranges(RANGES as u64), StoreId(3));
    world.run_for(Duration::from_secs(61));
    assert!(world.all_asleep());
    let replicas = world.nodes[&store].raftstore.status();
    World::isolate(&[1, 2, 3], store, &mut world.cut_ranges);
    for follower in replicas.iter().rev().filter(|replica| !replica.leads).take(REMOVED) {
        world.configure(follower.descriptor.range, &[1, 2], &[]);
    }
    world.run_for(Duration::from_secs(1));
    world.cut_ranges.clear();
    let remaining = replicas.len() - REMOVED;
    world.run_until("the replicas are destroyed", |world| world.nodes[&store].raftstore.replica_count() == remaining);
    assert_eq!(world.descriptor_lookups as usize, REMOVED);
}

#[test]
fn flapping_link_between_followers_causes_no_election() {
    let mut world = settled();
    let leader = world.leader(USER).unwrap();
    let others: Vec<_> = world.nodes.keys().copied().filter(|store| *store != leader).collect();
    // The partition may move the ranges that the two followers' stores lead, but not this one.
    let term = world.nodes[&leader].raftstore.status_of(USER).unwrap().term;
    for _ in 0..3 {
        world.cut.extend([(others[0], others[1]), (others[1], others[0])]);
        world.run_for(Duration::from_secs(5));
        world.cut.clear();
        world.run_for(Duration::from_secs(3));
    }
    let status = world.nodes[&leader].raftstore.status_of(USER).unwrap();
    assert_eq!((status.term, status.leads), (term, true));
}

#[test]
fn write_after_long_sleep_does_not_depose_leader() {
    let mut world = settled();
    world.run_for(Duration::from_secs(120));
    let before = terms(&world);
    world.write(5, put("k", "5")).unwrap();
    world.run_for(Duration::from_secs(10));
    assert_eq!(terms(&world), before, "a stale count of silent followers deposed the leader");
}

#[test]
fn all_ranges_sleep_again_after_cluster_restart() {
    let mut world = settled();
    let stores: Vec<_> = world.nodes.keys().copied().collect();
    stores.iter().for_each(|store| world.kill(*store));
    stores.iter().for_each(|store| world.restart(*store));
    assert_eq!(text(world.get("k")), Some("1".to_owned()));
    world.run_until("all ranges sleep", World::all_asleep);
    assert!(world.leader(USER).is_some());
}

#[test]
fn drain_transfers_sleeping_leaders() {
    let mut world = settled();
    let leader = world.leader(USER).unwrap();
    world.nodes.get_mut(&leader).unwrap().push(Event::Drain);
    world.run_until("the store leads no range", |world| world.nodes[&leader].raftstore.leader_count() == 0);
    assert_eq!(text(world.get("k")), Some("1".to_owned()));
}

#[test]
fn lost_heartbeat_responses_only_delay_sleep() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    let others: Vec<_> = world.nodes.keys().copied().filter(|store| *store != leader).collect();
    // Alternately drop each follower's responses to the leader.
    for round in 0..120 {
        world.cut = if round % 2 == 0 { [(others[0], leader)].into() } else { [(others[1], leader)].into() };
        world.run_for(Duration::from_millis(100));
    }
    world.cut.clear();
    world.run_until("all ranges sleep", World::all_asleep);
    assert_eq!(text(world.get("k")), Some("1".to_owned()));
}

#[test]
fn idle_ranges_send_nothing_and_dead_store_wakes_only_its_ranges() {
    let mut world = World::with_ranges(RANGES as u64);
    let all = |world: &World, stores: &[u64]| {
        stores.iter().map(|store| &world.nodes[&StoreId(*store)]).all(|node| {
            node.raftstore.asleep_count() == node.raftstore.replica_count()
                && node.raftstore.status().iter().all(|range| range.leader.is_some())
        })
    };
    for _ in 0..40 {
        world.run_for(Duration::from_secs(1));
        if all(&world, &[1, 2, 3]) {
            break;
        }
    }
    assert!(all(&world, &[1, 2, 3]), "all replicas sleep and know their leader");
    let led: Vec<_> = world.nodes.values().map(|node| node.raftstore.leader_count()).collect();
    assert_eq!(led.iter().sum::<usize>(), RANGES + 6, "{led:?}");
    let sent = world.range_messages;
    world.run_for(Duration::from_secs(20));
    assert_eq!(world.range_messages, sent);
    world.kill(StoreId(1));
    let mut most_awake = 0;
    for _ in 0..40 {
        world.run_for(Duration::from_millis(250));
        let node = &world.nodes[&StoreId(2)].raftstore;
        most_awake = most_awake.max(node.replica_count() - node.asleep_count());
    }
    assert!(most_awake <= led[0] + 200, "{most_awake} ranges woke; the dead store led {}", led[0]);
    let led: usize = [2, 3].iter().map(|store| world.nodes[&StoreId(*store)].raftstore.leader_count()).sum();
    assert_eq!(led, RANGES + 6);
}
