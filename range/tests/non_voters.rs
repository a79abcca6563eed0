//! Learners as permanent non-voting replicas, and as the first step of a move.

use std::time::Duration;

use flotilla_range::raftstore::RangeStatus;
use flotilla_types::{Admin, Command, RangeId, Read, ReadAt, ReplicaKind, Reply, SplitExpiry, StoreId};

use crate::world::txns::now;
use crate::world::{USER, World, put, text, user};

const NON_VOTER: StoreId = StoreId(4);
const RIGHT: RangeId = RangeId(77);

/// Returns five stores, of which the first three vote in the user range and the fourth has a non-voter.
fn with_non_voter() -> World {
    let mut world = World::with(&[1, 2, 3], 5);
    world.write(1, put("k", "1")).unwrap();
    world.configure(USER, &[1, 2, 3], &[4]);
    world.run_until("the snapshot", |world| has_caught_up(world, USER));
    world
}

fn status(world: &World, store: StoreId, range: RangeId) -> Option<RangeStatus> {
    world.nodes[&store].raftstore.status_of(range)
}

fn has_caught_up(world: &World, range: RangeId) -> bool {
    let last = world.leader(range).and_then(|leader| status(world, leader, range)).map(|status| status.last);
    status(world, NON_VOTER, range).is_some_and(|status| Some(status.applied) == last)
}

fn split(world: &mut World) {
    let generation = world.descriptor().unwrap().generation;
    world
        .call(&Command::Admin(Admin::Split { generation, key: user("m"), right: RIGHT, expiry: SplitExpiry::NONE }))
        .unwrap();
}

#[test]
fn range_with_a_non_voter_sleeps_and_truncates_its_logs() {
    let mut world = with_non_voter();
    (2..200).for_each(|n| drop(world.write(n, put("k", "2")).unwrap()));
    world.run_for(Duration::from_secs(1));
    (1..=4).for_each(|store| world.flush(StoreId(store)));
    world.run_until("all ranges sleep", World::all_asleep);
    let sent = world.range_messages;
    world.run_for(Duration::from_secs(20));
    assert_eq!(world.range_messages, sent);
    for store in (1..=4).map(StoreId) {
        let status = status(&world, store, USER).unwrap();
        assert!(status.last.0 - status.truncated.0 < 64, "{store}: {status:?}");
    }
}

#[test]
fn dead_non_voter_holds_nothing_up_and_catches_up_later() {
    let mut world = with_non_voter();
    world.kill(NON_VOTER);
    world.write(2, put("k", "2")).unwrap();
    world.configure(USER, &[1, 2, 5], &[4]);
    split(&mut world);
    world.run_for(Duration::from_secs(1));
    world.run_until("all ranges sleep", World::all_asleep);
    world.kill(world.leader(USER).unwrap());
    world.write(3, put("k", "3")).unwrap();
    world.restart(NON_VOTER);
    world.run_until("it catches up", |world| has_caught_up(world, USER) && has_caught_up(world, RIGHT));
}

#[test]
fn non_voter_neither_leads_nor_counts_towards_a_quorum() {
    let mut world = with_non_voter();
    let leader = world.leader(USER).unwrap();
    world.kill(leader);
    world.kill(StoreId(leader.0 % 3 + 1));
    world.run_for(Duration::from_secs(20));
    assert_eq!(world.leader(USER), None);
}

#[test]
fn split_gives_both_halves_a_non_voter_without_a_snapshot() {
    let mut world = with_non_voter();
    let snapshots = world.snapshots;
    split(&mut world);
    world.run_until("both halves", |world| has_caught_up(world, USER) && has_caught_up(world, RIGHT));
    let kind = |range| status(&world, NON_VOTER, range).unwrap().descriptor.on_store(NON_VOTER).unwrap().kind;
    assert_eq!(([USER, RIGHT].map(kind), world.snapshots), ([ReplicaKind::Learner; 2], snapshots));
}

#[test]
fn non_voter_serves_follower_reads() {
    let mut world = with_non_voter();
    let at = now(&world);
    world.run_busy_for(Duration::from_secs(6));
    let read = Command::Read { at: ReadAt::Timestamp { timestamp: at, limit: at }, read: Read::Get { key: user("k") } };
    let Reply::Get(row) = world.request(NON_VOTER, read).unwrap().reply else { panic!("a get returns a row") };
    assert_eq!(text(row.map(|row| row.value)), Some("1".to_owned()));
}

#[test]
fn non_voter_and_leader_swap_roles_without_a_snapshot() {
    let mut world = with_non_voter();
    let (snapshots, leader) = (world.snapshots, world.leader(USER).unwrap());
    let voters: Vec<_> = (1..=4).filter(|store| *store != leader.0).collect();
    world.configure(USER, &voters, &[leader.0]);
    world.call(&Command::Admin(Admin::TransferLeader { to: NON_VOTER })).unwrap();
    world.run_until("the former non-voter leads", |world| world.leader(USER) == Some(NON_VOTER));
    world.write(2, put("k", "2")).unwrap();
    let kind = world.descriptor().unwrap().on_store(leader).unwrap().kind;
    assert_eq!((kind, world.snapshots), (ReplicaKind::Learner, snapshots));
}

#[test]
fn new_range_moves_right_after_its_split_and_the_removed_replica_is_destroyed() {
    let mut world = with_non_voter();
    split(&mut world);
    let began = world.time;
    world.configure(RIGHT, &[1, 2, 5], &[]);
    assert!(world.time - began < Duration::from_secs(3), "the move took {:?}", world.time - began);
    world.run_for(Duration::from_millis(50));
    assert_eq!([StoreId(3), NON_VOTER].map(|store| status(&world, store, RIGHT)), [None, None]);
}
