//! Leadership transfers: on request, during a drain, and as part of a membership change.

use std::time::Duration;

use flotilla_range::event::Event;
use flotilla_types::{Admin, Command, RangeError, RangeId, StoreId};

use crate::world::{USER, World, get, put, text};

fn others(leader: StoreId) -> Vec<StoreId> {
    (1..=3).map(StoreId).filter(|store| *store != leader).collect()
}

/// Starts a leadership transfer and returns the cluster, the leader and the transferee.
fn handing_over() -> (World, StoreId, StoreId) {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    let to = others(leader)[0];
    world.submit(leader, Command::Admin(Admin::TransferLeader { to }));
    world.tick();
    (world, leader, to)
}

#[test]
fn transferee_serves_without_waiting_for_lease_expiry() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    for n in 2..10 {
        let leader = world.leader(USER).unwrap();
        let to = others(leader)[n as usize % 2];
        let caller = world.submit(leader, Command::Admin(Admin::TransferLeader { to }));
        let began = world.time;
        world.run_until("the transfer", |world| world.leader(USER) == Some(to));
        assert!(world.time - began < Duration::from_millis(500), "a transfer does not wait for the lease to expire");
        assert!(world.responses[&caller].is_ok(), "{:?}", world.responses[&caller]);
        world.write(n, put("k", &n.to_string())).unwrap();
        assert_eq!(text(world.get("k")), Some(n.to_string()));
    }
}

#[test]
fn request_during_transfer_waits_for_next_leader() {
    let (mut world, leader, to) = handing_over();
    let rejected = world.request(leader, get("k"));
    assert!(
        matches!(rejected, Err(RangeError::NotLeaseholder { leader: Some(next), .. }) if next == to),
        "{rejected:?}"
    );
    // The transferee serves the redirected request, even if the request arrives before its lease starts.
    let served = world.request(to, get("k"));
    assert!(served.is_ok(), "{served:?}");
}

#[test]
fn new_leader_writes_immediately_even_without_old_leader() {
    let takes = |world: &mut World, n| {
        let began = world.time;
        world.write(n, put("k", "2")).unwrap();
        world.time - began
    };
    // Kill the old leader both before and after the new leader's first heartbeat, which announces the commit index.
    for pause in [100, 300] {
        let (mut world, before, to) = handing_over();
        world.run_until("the transfer", |world| world.leader(USER) == Some(to));
        assert!(takes(&mut world, 2) < Duration::from_millis(100));
        world.run_for(Duration::from_millis(pause));
        world.kill(before);
        assert!(takes(&mut world, 3) < Duration::from_millis(100));
    }
}

#[test]
fn transfer_to_non_voter_or_dead_store_is_rejected() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    let transfer = |world: &mut World, to| world.request(leader, Command::Admin(Admin::TransferLeader { to }));
    assert!(transfer(&mut world, leader).is_ok(), "nothing to do");
    assert!(matches!(transfer(&mut world, StoreId(9)), Err(RangeError::Invalid { .. })));
    let away = others(leader)[0];
    world.kill(away);
    // Wait for support for the dead store to expire.
    world.run_for(Duration::from_secs(5));
    assert!(matches!(transfer(&mut world, away), Err(RangeError::NotReady { .. })));
    assert_eq!(world.leader(USER), Some(leader));
    assert_eq!(text(world.get("k")), Some("1".to_owned()));
}

#[test]
fn range_recovers_when_transferee_dies() {
    let (mut world, _, to) = handing_over();
    world.kill(to);
    world.run_until("a leader", |world| world.leader(USER).is_some());
    world.write(2, put("k", "2")).unwrap();
    assert_eq!(text(world.get("k")), Some("2".to_owned()));
}

/// The peers keep supporting the suspended store, so they may not campaign, and a suspended store may not campaign
/// either. The range recovers only if the former leader releases its followers.
#[test]
fn suspended_deposed_leader_releases_its_followers() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    World::isolate(&[1, 2, 3], leader, &mut world.cut_ranges);
    world.run_for(Duration::from_secs(1));
    world.nodes.get_mut(&leader).unwrap().push(Event::Suspended(true));
    world.run_until("the leader is deposed", |world| !world.nodes[&leader].leads(USER));
    world.cut_ranges.clear();
    world.run_until("another leader", |world| world.leader(USER).is_some());
}

#[test]
fn draining_store_transfers_all_leaderships() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    world.nodes.get_mut(&leader).unwrap().events.push(Event::Drain);
    let began = world.time;
    world.run_until("the store leads no range", |world| world.nodes[&leader].raftstore.leader_count() == 0);
    assert!(world.time - began < Duration::from_secs(1));
    world.kill(leader);
    world.write(2, put("k", "2")).unwrap();
}

#[test]
fn drain_spreads_leaderships_over_other_stores() {
    let mut world = World::new();
    let (drains, rest) = (StoreId(1), others(StoreId(1)));
    for range in (1..=6).map(RangeId) {
        world.call_of(range, &Command::Admin(Admin::TransferLeader { to: drains })).unwrap();
        world.run_until("the transfer", |world| world.leader(range) == Some(drains));
    }
    world.nodes.get_mut(&drains).unwrap().events.push(Event::Drain);
    world.run_until("both others lead some", |world| {
        rest.iter().all(|store| world.nodes[store].raftstore.leader_count() > 0)
    });
}

#[test]
fn drain_waits_for_requests_that_await_next_leader() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    world.nodes.get_mut(&leader).unwrap().events.push(Event::Drain);
    world.tick();
    let caller = world.submit(leader, get("k"));
    world.run_until("the drain", |world| world.nodes[&leader].raftstore.transferable_leaders() == 0);
    assert!(world.responses.contains_key(&caller));
}

#[test]
fn removing_leader_transfers_leadership_first() {
    let mut world = World::with(&[1, 2, 3], 4);
    world.write(1, put("k", "1")).unwrap();
    let leader = world.leader(USER).unwrap();
    let mut next: Vec<_> = others(leader).into_iter().map(|store| store.0).collect();
    next.push(4);
    world.move_to(&next);
    assert_ne!(world.leader(USER), Some(leader));
    assert_eq!(text(world.get("k")), Some("1".to_owned()));
    // Shrink the range to one replica, then move that replica to another store.
    world.move_to(&[4]);
    world.move_to(&[2]);
    assert_eq!(text(world.get("k")), Some("1".to_owned()));
}
