//! How replicas react to the result of a consistency check (docs/design/durability.md, "Consistency checks").

use std::time::Duration;

use flotilla_range::event::Event;
use flotilla_types::{Admin, CheckId, Command, RangeError, RangeId, Reply, SplitExpiry, StoreId};

use crate::world::txns::try_exec;
use crate::world::{USER, World, get, put, text, user};

const CHILD: RangeId = RangeId(101);

fn report_inconsistent(world: &mut World, store: StoreId) {
    let replica = world.descriptor().unwrap().on_store(store).unwrap().replica;
    world.may_quarantine = Some(store);
    let reason = "the hash differs".to_owned();
    world.nodes.get_mut(&store).unwrap().push(Event::Inconsistent { range: USER, replica, reason });
}

fn report_diverged(world: &mut World, range: RangeId, diverged: bool) {
    world.nodes.values_mut().for_each(|node| node.push(Event::Diverged { range, diverged }));
    world.tick();
}

/// Crashes and restarts all stores as soon as they would acknowledge their verdicts. Unflushed writes are lost.
fn crash_all(world: &mut World) {
    world.run_until("durable verdicts", |world| world.nodes.values().all(|node| node.raftstore.verdicts_are_durable()));
    let stores: Vec<_> = world.nodes.keys().copied().collect();
    stores.iter().for_each(|store| world.kill(*store));
    stores.iter().for_each(|store| world.restart(*store));
}

/// Returns the number of replicas on each store whose range has diverged.
fn diverged_counts(world: &World) -> Vec<usize> {
    world.nodes.values().map(|node| node.raftstore.diverged_ranges().len()).collect()
}

/// Builds a split that moves the key `k` to `CHILD`.
fn split(world: &World) -> Command {
    let generation = world.descriptor().unwrap().generation;
    Command::Admin(Admin::Split { generation, key: user("k"), right: CHILD, expiry: SplitExpiry::NONE })
}

/// Reads the key `k` from the child's leader.
fn get_of_child(world: &mut World) -> Option<String> {
    let Ok(Reply::Get(row)) = world.call_of(CHILD, &get("k")) else { panic!("not a get") };
    text(row.map(|row| row.value))
}

#[test]
fn inconsistent_leader_transfers_leadership_before_quarantine() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    report_inconsistent(&mut world, leader);
    let split_request = world.submit(leader, split(&world));
    world.run_until("the replica is quarantined", |world| world.quarantined == [USER]);
    let quarantined_at = world.time;
    assert!(
        matches!(world.responses[&split_request], Err(RangeError::NotLeaseholder { .. })),
        "an inconsistent leader must not split"
    );
    world.run_until("another leader", |world| world.leader(USER).is_some_and(|next| next != leader));
    assert!(
        world.time < quarantined_at + Duration::from_millis(200),
        "leadership was transferred without waiting for lease expiry"
    );
    assert_eq!(text(world.get("k")), Some("1".to_owned()));
    world.write(2, put("k", "2")).unwrap();
    let status = world.nodes[&leader].raftstore.status_of(USER).unwrap();
    assert!(status.is_quarantined);
}

#[test]
fn result_for_other_replica_is_ignored() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    let other = world.descriptor().unwrap().next_replica;
    let reason = "the replica has since been replaced".to_owned();
    world.nodes.get_mut(&leader).unwrap().push(Event::Inconsistent { range: USER, replica: other, reason });
    (0..1000).for_each(|_| world.tick());
    assert_eq!(text(world.get("k")), Some("1".to_owned()));
}

#[test]
fn diverged_range_rejects_requests_until_consistent() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    report_diverged(&mut world, USER, true);
    let leader = world.leader(USER).unwrap();
    for command in [
        get("k"),
        Command::Write { id: flotilla_types::RequestId::new(1_000_000_000, 1, 1), write: put("k", "2") },
        split(&world),
    ] {
        assert_eq!(world.request(leader, command), Err(RangeError::Diverged { range: USER }));
    }
    report_diverged(&mut world, USER, false);
    assert_eq!(text(world.get("k")), Some("1".to_owned()));
}

#[test]
fn child_of_diverged_range_rejects_requests_until_consistent() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    world.submit(leader, split(&world));
    // The split is in the leader's log, but no follower has received it yet.
    world.tick();
    report_diverged(&mut world, USER, true);
    world.run_until("the child is led", |world| world.leader(CHILD) == Some(leader));
    assert_eq!(world.request_to(leader, CHILD, get("k")), Err(RangeError::Diverged { range: CHILD }));
    crash_all(&mut world);
    assert_eq!(diverged_counts(&world), [2; 3]);
    report_diverged(&mut world, CHILD, false);
    assert_eq!(get_of_child(&mut world), Some("1".to_owned()));
}

#[test]
fn child_of_inconsistent_replica_is_quarantined_too() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    world.submit(leader, split(&world));
    world.tick();
    report_inconsistent(&mut world, leader);
    world.run_until("both halves are quarantined", |world| world.quarantined == [CHILD, USER]);
    crash_all(&mut world);
    assert_eq!(world.quarantined[2..], [USER, CHILD]);
    assert_eq!(get_of_child(&mut world), Some("1".to_owned()));
}

#[test]
fn divergence_and_its_end_survive_a_crash() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    report_diverged(&mut world, USER, true);
    assert!(!world.nodes[&StoreId(1)].raftstore.verdicts_are_durable(), "no flush has been reported yet");
    crash_all(&mut world);
    assert_eq!(diverged_counts(&world), [1; 3]);
    assert_eq!(try_exec(&mut world, get("k")), Err(RangeError::Diverged { range: USER }));
    report_diverged(&mut world, USER, false);
    crash_all(&mut world);
    assert_eq!(text(world.get("k")), Some("1".to_owned()));
    report_diverged(&mut world, USER, false);
    assert!(world.nodes[&StoreId(1)].raftstore.verdicts_are_durable(), "an unchanged verdict needs no flush");
}

#[test]
fn inconsistent_replica_stays_quarantined_until_it_is_replaced() {
    for crashes_first in [true, false] {
        let mut world = World::with(&[1, 2, 3], 4);
        world.write(1, put("k", "1")).unwrap();
        let store = StoreId(3);
        let replica = world.descriptor().unwrap().on_store(store).unwrap().replica;
        report_inconsistent(&mut world, store);
        world.run_until("the replica is quarantined", |world| world.quarantined == [USER]);
        if crashes_first {
            crash_all(&mut world);
        }
        assert_eq!(world.nodes[&store].raftstore.unhealthy_replicas(), [(USER, replica)]);
        world.move_to(&[1, 2, 4]);
        world.move_to(&[1, 2, 3]);
        crash_all(&mut world);
        assert_eq!(world.nodes[&store].raftstore.unhealthy_replicas(), [], "the new replica has no verdict");
    }
}

#[test]
fn verdict_is_neither_hashed_nor_sent_in_snapshots() {
    let mut world = World::with(&[1], 2);
    world.write(1, put("k", "1")).unwrap();
    report_diverged(&mut world, USER, true);
    world.configure(USER, &[1, 2], &[]);
    world.call(&Command::Admin(Admin::Check { check: CheckId(1) })).unwrap();
    world.run_until("two hashes", |world| world.hashes.len() == 2);
    let hashes: Vec<_> = world.hashes.values().map(|hash| hash.hash).collect();
    assert_eq!(hashes[0], hashes[1]);
    crash_all(&mut world);
    assert_eq!(diverged_counts(&world), [1, 0]);
}
