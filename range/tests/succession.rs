//! Successor lists: how they are replicated, and that they decide who leads after a failure (docs/design/leases.md,
//! section 8).

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_range::event::Event;
use flotilla_range::raftstore::RangeStatus;
use flotilla_types::{Admin, CheckId, Command, RangeError, RangeId, Reply, SplitExpiry, StoreId, Term};

use crate::world::{USER, World, put, user};

/// The store that leads all ranges before it fails.
const OLD: StoreId = StoreId(1);

fn set_successors(world: &mut World, range: RangeId, stores: &[u64]) -> Result<Reply, RangeError> {
    let stores = stores.iter().copied().map(StoreId).collect();
    world.call_of(range, &Command::Admin(Admin::SetSuccessors { stores }))
}

fn status(world: &World, store: u64, range: RangeId) -> RangeStatus {
    world.nodes[&StoreId(store)].raftstore.status_of(range).unwrap()
}

fn successors(world: &World, store: u64, range: RangeId) -> Vec<u64> {
    status(world, store, range).successors.iter().map(|store| store.0).collect()
}

fn transfer(world: &mut World, range: RangeId, to: StoreId) {
    world.call_of(range, &Command::Admin(Admin::TransferLeader { to })).unwrap();
    world.run_until("the transfer", |world| world.leader(range) == Some(to));
}

/// Returns a cluster in which `OLD` leads 24 ranges, which take turns in using the given successor lists.
fn led_by_old(stores: u64, lists: &[&[u64]]) -> World {
    let mut world = World::replicated_on(stores, 19);
    for (range, list) in ranges(&world).into_iter().zip(lists.iter().cycle()) {
        transfer(&mut world, range, OLD);
        set_successors(&mut world, range, list).unwrap();
    }
    world.run_for(Duration::from_secs(1));
    world
}

fn ranges(world: &World) -> Vec<RangeId> {
    world.nodes[&OLD].raftstore.status().iter().map(|status| status.descriptor.range).collect()
}

/// Gives the links one-way delays between 20 and 140 ms.
fn spread_over_continents(world: &mut World) {
    let stores: Vec<_> = world.nodes.keys().copied().collect();
    for (from, to) in stores.iter().flat_map(|from| stores.iter().map(move |to| (*from, *to))) {
        world.latency.insert((from, to), Duration::from_millis(20 + 40 * ((from.0 + to.0) % 4)));
    }
    world.run_for(Duration::from_secs(2));
}

/// Returns the leader and term of each range if one election replaces `OLD` by the first voter that is not `gone`.
fn predicted(world: &World, gone: &[u64]) -> BTreeMap<RangeId, (StoreId, Term)> {
    let predict = |status: RangeStatus| {
        let order = status.descriptor.election_order(&status.successors);
        let first = order.into_iter().find(|store| !gone.contains(&store.0)).unwrap();
        (status.descriptor.range, (first, status.term.next()))
    };
    world.nodes[&OLD].raftstore.status().into_iter().map(predict).collect()
}

fn leaders(world: &World) -> BTreeMap<RangeId, (StoreId, Term)> {
    let up = world.nodes.iter().filter(|(_, node)| !node.down);
    let replicas = up.flat_map(|(store, node)| node.raftstore.status().into_iter().map(move |status| (*store, status)));
    replicas.filter(|(_, status)| status.leads).map(|(store, led)| (led.descriptor.range, (store, led.term))).collect()
}

/// Kills the stores in `dead`, and asserts that each range elects its first live successor at the first attempt.
fn assert_fails_over_as_predicted(world: &mut World, dead: &[u64]) {
    let expected = predicted(world, dead);
    dead.iter().for_each(|store| world.kill(StoreId(*store)));
    world.run_for(Duration::from_secs(9));
    assert_eq!(leaders(world), expected);
}

#[test]
fn first_successor_wins_in_awake_and_sleeping_ranges() {
    for (asleep, distant) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut world = led_by_old(3, &[&[2, 3], &[3, 2], &[]]);
        if distant {
            spread_over_continents(&mut world);
        }
        if asleep {
            world.run_until("all ranges sleep", World::all_asleep);
        }
        assert_fails_over_as_predicted(&mut world, &[1]);
    }
}

#[test]
fn successor_that_fails_with_the_leader_is_skipped() {
    for (asleep, distant) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut world = led_by_old(5, &[&[2, 3, 4, 5], &[2, 5, 4, 3], &[4, 2, 3, 5], &[2, 4, 5, 3], &[5]]);
        if distant {
            spread_over_continents(&mut world);
        }
        if asleep {
            world.run_until("all ranges sleep", World::all_asleep);
        }
        // Store 2 keeps its support for up to one heartbeat interval longer than the leader.
        world.kill(OLD);
        world.run_for(Duration::from_millis(450));
        assert_fails_over_as_predicted(&mut world, &[1, 2]);
    }
}

#[test]
fn failover_does_not_wait_for_the_next_liveness_heartbeat() {
    let mut world = led_by_old(3, &[&[2, 3], &[3, 2]]);
    let count = ranges(&world).len();
    world.kill(OLD);
    world.run_until("support is withdrawn", |world| status(world, 2, USER).leader.is_none());
    world.run_for(Duration::from_millis(120));
    assert_eq!(leaders(&world).len(), count);
}

#[test]
fn successor_with_a_shorter_log_takes_over_from_the_winner() {
    let mut world = led_by_old(3, &[&[3, 2]]);
    world.cut_ranges.insert((OLD, StoreId(3)));
    world.write(1, put("0", "only on stores 1 and 2")).unwrap();
    world.kill(OLD);
    world.run_until("a leader", |world| world.leader(USER).is_some());
    assert_eq!(world.leader(USER), Some(StoreId(2)));
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.leader(USER), Some(StoreId(3)));
    assert!(world.get("0").is_some());
}

#[test]
fn winner_keeps_leadership_when_it_gets_a_new_list() {
    let mut world = led_by_old(5, &[&[3, 2, 4, 5]]);
    // The winner cannot transfer to store 3 yet, although that store is live.
    World::isolate(&[1, 2, 4, 5], StoreId(3), &mut world.cut_ranges);
    world.kill(OLD);
    world.run_until("a leader", |world| world.leader(USER).is_some());
    set_successors(&mut world, USER, &[4, 3, 5]).unwrap();
    world.cut_ranges.clear();
    world.run_for(Duration::from_secs(5));
    assert_eq!(world.leader(USER), Some(StoreId(2)));
}

#[test]
fn requested_transfer_is_not_undone_by_the_list() {
    let mut world = led_by_old(3, &[&[3, 2]]);
    transfer(&mut world, USER, StoreId(2));
    world.run_for(Duration::from_secs(5));
    assert_eq!(world.leader(USER), Some(StoreId(2)));
}

#[test]
fn stale_entries_of_a_list_are_ignored() {
    // Store 9 has no replica, store 1 is the leader itself, and store 4 of the user range is about to lose its vote.
    let mut world = led_by_old(4, &[&[9, 1, 4, 3, 2]]);
    world.configure(USER, &[1, 2, 3], &[4]);
    world.run_for(Duration::from_secs(1));
    assert_fails_over_as_predicted(&mut world, &[1]);
    assert_eq!(world.leader(USER), Some(StoreId(3)));
}

#[test]
fn list_survives_a_restart() {
    let mut world = led_by_old(3, &[&[2, 3], &[3, 2]]);
    // Store 2 reads its lists from the engine, and store 3 replays them from the log.
    world.flush(StoreId(2));
    for store in [2, 3].map(StoreId) {
        world.kill(store);
        world.restart(store);
        world.run_for(Duration::from_secs(10));
    }
    assert_fails_over_as_predicted(&mut world, &[1]);
}

#[test]
fn list_travels_in_snapshots_and_is_checked_for_consistency() {
    for list in [[4, 2], [2, 4]] {
        let mut world = World::with(&[1, 2, 3], 4);
        transfer(&mut world, USER, OLD);
        set_successors(&mut world, USER, &list).unwrap();
        world.configure(USER, &[1, 2, 4], &[]);
        world.call(&Command::Admin(Admin::Check { check: CheckId(1) })).unwrap();
        world.run_until("three hashes", |world| world.hashes.len() == 3);
        let hashes: Vec<_> = world.hashes.values().map(|hash| hash.hash).collect();
        assert_eq!((successors(&world, 4, USER), &hashes[1..]), (list.to_vec(), &hashes[..2]));
        world.run_for(Duration::from_secs(2));
        world.kill(OLD);
        world.run_until("a leader", |world| world.leader(USER).is_some());
        assert_eq!(world.leader(USER), Some(StoreId(list[0])));
    }
}

#[test]
fn both_halves_of_a_split_inherit_the_list() {
    for list in [[2, 3], [3, 2]] {
        let (mut world, right) = (World::new(), RangeId(77));
        transfer(&mut world, USER, OLD);
        set_successors(&mut world, USER, &list).unwrap();
        let generation = world.descriptor().unwrap().generation;
        world
            .call(&Command::Admin(Admin::Split { generation, key: user("m"), right, expiry: SplitExpiry::NONE }))
            .unwrap();
        world.run_for(Duration::from_secs(2));
        assert_eq!(world.leader(right), Some(OLD), "the first election of a range is not a failover");
        world.flush(StoreId(3));
        world.kill(StoreId(3));
        world.restart(StoreId(3));
        assert_eq!([USER, right].map(|range| successors(&world, 3, range)), [list; 2]);
        world.run_for(Duration::from_secs(10));
        world.kill(OLD);
        world.run_for(Duration::from_secs(5));
        assert_eq!([USER, right].map(|range| world.leader(range)), [Some(StoreId(list[0])); 2]);
    }
}

#[test]
fn setting_a_list_keeps_the_generation_and_repeating_it_proposes_nothing() {
    let mut world = World::new();
    transfer(&mut world, USER, OLD);
    let before = status(&world, 1, USER);
    assert_eq!(set_successors(&mut world, USER, &[3, 2]), Ok(Reply::Admin(vec![before.descriptor])));
    let last = status(&world, 1, USER).last;
    set_successors(&mut world, USER, &[3, 2]).unwrap();
    assert_eq!(status(&world, 1, USER).last, last);
    for invalid in [vec![2, 3, 2], (1..=17).collect()] {
        assert!(matches!(set_successors(&mut world, USER, &invalid), Err(RangeError::Invalid { .. })));
    }
    // The applied list is restored while another one is in flight.
    world.submit(OLD, Command::Admin(Admin::SetSuccessors { stores: Vec::new() }));
    set_successors(&mut world, USER, &[3, 2]).unwrap();
    world.run_for(Duration::from_secs(1));
    assert_eq!(successors(&world, 2, USER), [3, 2]);
}

#[test]
fn draining_store_transfers_to_the_first_live_successor() {
    let mut world = led_by_old(5, &[&[2, 3, 4, 5], &[2, 5, 4, 3], &[4, 2, 3, 5], &[]]);
    world.kill(StoreId(2));
    world.run_for(Duration::from_secs(5));
    let expected = predicted(&world, &[1, 2]);
    world.nodes.get_mut(&OLD).unwrap().push(Event::Drain);
    world.run_for(Duration::from_secs(1));
    assert_eq!(leaders(&world), expected);
}

#[test]
fn stores_that_drain_together_do_not_pass_leadership_back_and_forth() {
    let mut world = led_by_old(3, &[&[2, 1, 3]]);
    let count = ranges(&world).len();
    [1, 2].map(StoreId).iter().for_each(|store| world.nodes.get_mut(store).unwrap().push(Event::Drain));
    world.run_until("store 3 leads all ranges", |world| world.nodes[&StoreId(3)].raftstore.leader_count() == count);
}

#[test]
fn leader_that_is_removed_transfers_to_its_first_successor() {
    for list in [[2, 3], [3, 2]] {
        let mut world = World::new();
        transfer(&mut world, USER, OLD);
        set_successors(&mut world, USER, &list).unwrap();
        world.configure(USER, &[2, 3], &[]);
        assert_eq!(world.leader(USER), Some(StoreId(list[0])));
    }
}
