//! Leadership that is handed over: see `world` for what it moves between.

use std::time::Duration;

use flotilla_range::event::Event;
use flotilla_types::{Admin, Command, RangeError, RangeId, StoreId};

use crate::world::{USER, World, get, put, text};

fn others(leader: StoreId) -> Vec<StoreId> {
    (1..=3).map(StoreId).filter(|store| *store != leader).collect()
}

/// A range whose leader has just begun to hand over, and to whom.
fn handing_over() -> (World, StoreId, StoreId) {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    let to = others(leader)[0];
    world.ask(leader, Command::Admin(Admin::TransferLeader { to }));
    world.tick();
    (world, leader, to)
}

#[test]
fn a_leader_hands_over_and_the_next_one_serves_at_once() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    for n in 2..10 {
        let leader = world.leader(USER).unwrap();
        let to = others(leader)[n as usize % 2];
        let token = world.ask(leader, Command::Admin(Admin::TransferLeader { to }));
        let began = world.time;
        world.run_until("the hand-over", |world| world.leader(USER) == Some(to));
        assert!(world.time - began < Duration::from_millis(500), "no lease is waited for");
        assert!(world.answers[&token].is_ok(), "{:?}", world.answers[&token]);
        world.write(n, put("k", &n.to_string())).unwrap();
        assert_eq!(text(world.get("k")), Some(n.to_string()));
    }
}

#[test]
fn who_comes_while_leadership_moves_waits_for_the_next_leader() {
    let (mut world, leader, to) = handing_over();
    let refused = world.answer(leader, get("k"));
    assert!(matches!(refused, Err(RangeError::NotLeaseholder { leader: Some(next), .. }) if next == to), "{refused:?}");
    // Where it is sent, it is served, also before that one may serve.
    let served = world.answer(to, get("k"));
    assert!(served.is_ok(), "{served:?}");
}

#[test]
fn who_was_just_handed_a_range_writes_at_once_also_without_who_led_it_before() {
    let takes = |world: &mut World, n| {
        let began = world.time;
        world.write(n, put("k", "2")).unwrap();
        world.time - began
    };
    // Before the new leader's first heartbeat, which tells the others what is committed, and after it.
    for pause in [100, 300] {
        let (mut world, before, to) = handing_over();
        world.run_until("the hand-over", |world| world.leader(USER) == Some(to));
        assert!(takes(&mut world, 2) < Duration::from_millis(100));
        world.pass(Duration::from_millis(pause));
        world.kill(before);
        assert!(takes(&mut world, 3) < Duration::from_millis(100));
    }
}

#[test]
fn a_target_that_is_no_voter_or_is_away_is_refused_and_the_lease_goes_on() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    let transfer = |world: &mut World, to| world.answer(leader, Command::Admin(Admin::TransferLeader { to }));
    assert!(transfer(&mut world, leader).is_ok(), "nothing to do");
    assert!(matches!(transfer(&mut world, StoreId(9)), Err(RangeError::Invalid { .. })));
    let away = others(leader)[0];
    world.kill(away);
    // Until its support has ended.
    world.pass(Duration::from_secs(5));
    assert!(matches!(transfer(&mut world, away), Err(RangeError::Overloaded { .. })));
    assert_eq!(world.leader(USER), Some(leader));
    assert_eq!(text(world.get("k")), Some("1".to_owned()));
}

#[test]
fn a_hand_over_whose_target_dies_ends_with_a_leader_all_the_same() {
    let (mut world, _, to) = handing_over();
    world.kill(to);
    world.run_until("a leader", |world| world.leader(USER).is_some());
    world.write(2, put("k", "2")).unwrap();
    assert_eq!(text(world.get("k")), Some("2".to_owned()));
}

/// Its peers support the store all the while, and may not ask for votes against it; nor may it ask itself.
#[test]
fn a_leader_that_is_deposed_while_its_store_is_suspended_frees_its_followers() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    World::isolate(&[1, 2, 3], leader, &mut world.cut_ranges);
    world.pass(Duration::from_secs(1));
    world.nodes.get_mut(&leader).unwrap().push(Event::Suspended(true));
    world.run_until("it is deposed", |world| !world.nodes[&leader].leads(USER));
    world.cut_ranges.clear();
    world.run_until("another leads", |world| world.leader(USER).is_some());
}

#[test]
fn a_store_that_drains_ends_up_leading_nothing() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    world.nodes.get_mut(&leader).unwrap().events.push(Event::Drain);
    let began = world.time;
    world.run_until("it leads nothing", |world| world.nodes[&leader].fleet.leader_count() == 0);
    assert!(world.time - began < Duration::from_secs(1));
    world.kill(leader);
    world.write(2, put("k", "2")).unwrap();
}

#[test]
fn what_a_store_led_that_drains_is_shared_among_the_others() {
    let mut world = World::new();
    let (drains, rest) = (StoreId(1), others(StoreId(1)));
    for range in (1..=5).map(RangeId) {
        world.call_of(range, &Command::Admin(Admin::TransferLeader { to: drains })).unwrap();
        world.run_until("the hand-over", |world| world.leader(range) == Some(drains));
    }
    world.nodes.get_mut(&drains).unwrap().events.push(Event::Drain);
    world.run_until("both others lead some", |world| {
        rest.iter().all(|store| world.nodes[store].fleet.leader_count() > 0)
    });
}

#[test]
fn a_drain_is_not_done_before_who_waits_for_the_next_leader_was_answered() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    world.nodes.get_mut(&leader).unwrap().events.push(Event::Drain);
    world.tick();
    let token = world.ask(leader, get("k"));
    world.run_until("the drain", |world| world.nodes[&leader].fleet.transferable_leaders() == 0);
    assert!(world.answers.contains_key(&token));
}

#[test]
fn a_membership_change_that_removes_the_leader_hands_over_first() {
    let mut world = World::with(&[1, 2, 3], 4);
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    let mut next: Vec<_> = others(leader).into_iter().map(|store| store.0).collect();
    next.push(4);
    world.move_to(&next);
    assert_ne!(world.leader(USER), Some(leader));
    assert_eq!(text(world.get("k")), Some("1".to_owned()));
    // All of them, from one replica to another.
    world.move_to(&[4]);
    world.move_to(&[2]);
    assert_eq!(text(world.get("k")), Some("1".to_owned()));
}
