//! Uninitialized replicas that nothing initializes or removes (docs/design/durability.md, "Destruction").

use std::time::Duration;

use flotilla_range::event::Event;
use flotilla_range::message::{PeerMessage, RaftHeartbeat};
use flotilla_storage::log::LogStore;
use flotilla_types::{LogIndex, RangeId, ReplicaId, StoreId, Term};

use crate::splits::{get, split, write};
use crate::world::{USER, World};

fn has_log(world: &World, store: StoreId, range: RangeId) -> bool {
    world.disk(store).1.heads().iter().any(|(other, _)| *other == range)
}

#[test]
fn learner_that_misses_its_removal_before_its_first_snapshot_leaves_no_log() {
    let (mut world, learner) = (World::with(&[1, 2, 3], 4), StoreId(4));
    // The leader sends no snapshot to a replica that does not respond.
    world.cut_ranges.extend([1, 2, 3].map(|to| (learner, StoreId(to))));
    world.configure(USER, &[1, 2, 3], &[4]);
    world.run_until("an uninitialized learner", |world| has_log(world, learner, USER));
    world.kill(learner);
    world.configure(USER, &[1, 2, 3], &[]);
    world.run_for(Duration::from_millis(100));
    world.restart(learner);
    assert!(has_log(&world, learner, USER) && world.snapshots == 0);
    world.run_until("the removal of the log", |world| !has_log(world, learner, USER));

    world.cut_ranges.clear();
    world.configure(USER, &[1, 2, 3], &[4]);
    world.run_until("a new learner", |world| world.nodes[&learner].raftstore.status_of(USER).is_some());
}

#[test]
fn split_child_continues_with_the_term_at_which_it_was_unloaded() {
    let (mut world, store, child, term) = (World::with(&[1], 2), StoreId(1), RangeId(101), Term(20));
    write(&mut world, 1, "z", "old");
    let (from, to, zero) = (ReplicaId(2), ReplicaId(1), LogIndex(0));
    let heartbeat = RaftHeartbeat { range: child, from, to, term, commit: zero, sleep_at: zero, keep_from: zero };
    let message = PeerMessage::RaftHeartbeats(vec![heartbeat]);
    world.nodes.get_mut(&store).unwrap().push(Event::Message { from: StoreId(2), message });
    world.run_until("an uninitialized child", |world| has_log(world, store, child));
    world.run_until("the removal of the log", |world| !has_log(world, store, child));

    split(&mut world, "m", child.0);
    assert_eq!(get(&mut world, "z"), Some("old".to_owned()));
    assert!(world.nodes[&store].raftstore.status_of(child).unwrap().term > term);
}
