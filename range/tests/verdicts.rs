//! What follows from a check of a range's replicas (docs/design/durability.md, "Checking that replicas agree").

use std::time::Duration;

use flotilla_range::event::Event;
use flotilla_types::{Admin, Command, RangeError, RangeId, Reply, StoreId};

use crate::world::{USER, World, get, put, text, user};

const CHILD: RangeId = RangeId(101);

fn wrong(world: &mut World, store: StoreId) {
    let replica = world.descriptor().unwrap().on_store(store).unwrap().replica;
    world.may_lose = Some(store);
    let why = "it holds something else".to_owned();
    world.nodes.get_mut(&store).unwrap().push(Event::Inconsistent { range: USER, replica, reason: why });
}

fn tell_diverged(world: &mut World, range: RangeId, diverged: bool) {
    world.nodes.values_mut().for_each(|node| node.push(Event::Diverged { range, diverged }));
    world.tick();
}

/// Makes the key another range's.
fn split(world: &World) -> Command {
    let generation = world.descriptor().unwrap().generation;
    Command::Admin(Admin::Split { generation, key: user("k"), right: CHILD })
}

/// What the child's leader says, whoever that is.
fn get_of_child(world: &mut World) -> Option<String> {
    let Ok(Reply::Get(row)) = world.call_of(CHILD, &get("k")) else { panic!("not a get") };
    text(row.map(|row| row.value))
}

#[test]
fn a_leader_that_is_wrong_hands_over_before_it_is_given_up() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    wrong(&mut world, leader);
    let cut = world.ask(leader, split(&world));
    world.run_until("it is given up", |world| world.lost == [USER]);
    let given_up = world.time;
    assert!(matches!(world.answers[&cut], Err(RangeError::NotLeaseholder { .. })), "no part of it begins anew");
    world.run_until("another leads", |world| world.leader(USER).is_some_and(|next| next != leader));
    assert!(world.time < given_up + Duration::from_millis(200), "it was asked to lead before, and no lease ran out");
    assert_eq!(text(world.get("k")), Some("1".to_owned()));
    world.write(2, put("k", "2")).unwrap();
    let status = world.nodes[&leader].fleet.status_of(USER).unwrap();
    assert!(status.is_quarantined);
}

#[test]
fn a_verdict_on_another_replica_is_not_taken() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    let other = world.descriptor().unwrap().next_replica;
    let why = "it was replaced meanwhile".to_owned();
    world.nodes.get_mut(&leader).unwrap().push(Event::Inconsistent { range: USER, replica: other, reason: why });
    (0..1000).for_each(|_| world.tick());
    assert_eq!(text(world.get("k")), Some("1".to_owned()));
}

#[test]
fn a_range_without_a_majority_serves_nobody_until_it_is_the_same_again() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    tell_diverged(&mut world, USER, true);
    let leader = world.leader(USER).unwrap();
    for command in [
        get("k"),
        Command::Write { id: flotilla_types::RequestId::new(1_000_000_000, 1, 1), write: put("k", "2") },
        split(&world),
    ] {
        assert_eq!(world.answer(leader, command), Err(RangeError::Diverged { range: USER }));
    }
    tell_diverged(&mut world, USER, false);
    assert_eq!(text(world.get("k")), Some("1".to_owned()));
}

#[test]
fn what_is_cut_off_a_range_without_a_majority_serves_nobody_until_it_is_the_same() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    world.ask(leader, split(&world));
    // The cut is in the log, and no follower has it yet.
    world.tick();
    tell_diverged(&mut world, USER, true);
    world.run_until("the child is led", |world| world.leader(CHILD) == Some(leader));
    assert_eq!(world.answer_of(leader, CHILD, get("k")), Err(RangeError::Diverged { range: CHILD }));
    tell_diverged(&mut world, CHILD, false);
    assert_eq!(get_of_child(&mut world), Some("1".to_owned()));
}

#[test]
fn what_is_cut_off_a_wrong_replica_is_given_up_with_it() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    world.ask(leader, split(&world));
    world.tick();
    wrong(&mut world, leader);
    world.run_until("both halves are given up", |world| world.lost == [CHILD, USER]);
    assert_eq!(get_of_child(&mut world), Some("1".to_owned()));
}
