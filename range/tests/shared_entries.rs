//! The commands of transactions that wait in order to share a Raft entry.

use std::time::Duration;

use bytes::Bytes;
use flotilla_range::event::{CallerId, Event};
use flotilla_types::{Command, OnePhaseCommit, Origin, Outcome, RangeRequest, TxnOp, WorkClass};

use crate::world::txns::{exec, lock_timestamp, meta, new_request_id, now, resolve, txn, write};
use crate::world::{USER, World, get, put, text, user};

fn started() -> World {
    let mut world = World::new();
    world.write(1, put("z", "1")).unwrap();
    world
}

fn entries(world: &World) -> u64 {
    world.counts["flotilla_proposals_total"]
}

fn submit(world: &mut World, class: WorkClass, command: Command) -> CallerId {
    let (leader, origin) = (world.leader(USER).unwrap(), Origin { class, ..Origin::default() });
    world.submit_from(leader, leader, RangeRequest { range: USER, timeout: Duration::from_secs(3), origin, command })
}

fn succeed(world: &mut World, callers: &[CallerId]) {
    world.run_until("all responses", |world| callers.iter().all(|caller| world.responses.contains_key(caller)));
    assert!(callers.iter().all(|caller| world.responses[caller].is_ok()));
}

/// Writes an intent on the key `k`, and returns the command that resolves it as committed.
fn intent(world: &mut World) -> Command {
    let (writer, at) = (meta(world, 2, "k"), now(world));
    let at = lock_timestamp(&exec(world, txn(&writer, at, 1, write("k", "new"))));
    resolve(&writer, Outcome::Committed { at }, "k", &[])
}

#[test]
fn background_resolution_joins_the_next_entry_or_gives_up_waiting() {
    for has_other_write in [true, false] {
        let mut world = started();
        let resolution = intent(&mut world);
        let before = entries(&world);
        let mut callers = vec![submit(&mut world, WorkClass::Background, resolution)];
        world.tick();
        assert_eq!(entries(&world), before);
        if has_other_write {
            let other = Command::Write { id: new_request_id(&world, 3), write: put("other", "v") };
            callers.push(submit(&mut world, WorkClass::Foreground, other));
        }
        (0..2).for_each(|_| world.tick());
        assert_eq!(entries(&world), before + 1);
        succeed(&mut world, &callers);
        assert_eq!(entries(&world), before + 1);
        assert_eq!(text(world.get("k")), Some("new".to_owned()));
    }
}

#[test]
fn background_resolution_does_not_wait_if_a_request_needs_its_keys() {
    for is_write in [false, true] {
        for arrives_first in [false, true] {
            let mut world = started();
            let resolution = intent(&mut world);
            let overwrite = Command::Write { id: new_request_id(&world, 3), write: put("k", "newer") };
            let blocked = if is_write { overwrite } else { get("k") };
            let mut requests = [(WorkClass::Background, resolution), (WorkClass::Foreground, blocked)];
            if arrives_first {
                requests.reverse();
            }
            let before = entries(&world);
            let callers = requests.map(|(class, command)| {
                let caller = submit(&mut world, class, command);
                world.tick();
                caller
            });
            assert_eq!(entries(&world), before + 1, "write: {is_write}, arrives first: {arrives_first}");
            succeed(&mut world, &callers);
        }
    }
}

#[test]
fn background_resolution_of_a_hot_key_does_not_wait() {
    let mut world = started();
    world.write(4, put("k", "old")).unwrap();
    let resolution = intent(&mut world);
    let before = entries(&world);
    submit(&mut world, WorkClass::Background, resolution);
    world.tick();
    assert_eq!(entries(&world), before + 1);
}

#[test]
fn busy_store_batches_commits() {
    let [at_once, together] = [false, true].map(|is_busy| {
        let mut world = started();
        let leader = world.leader(USER).unwrap();
        world.nodes.get_mut(&leader).unwrap().push(Event::Busy(is_busy));
        let (before, mut callers) = (entries(&world), Vec::new());
        for n in 0..20 {
            let key = format!("k{n}");
            let writes = vec![(user(&key), Some(Bytes::from_static(b"v")))];
            let commit = OnePhaseCommit { writes, locks: Vec::new(), reads: Some(Vec::new()), commit_max: None };
            let command = txn(&meta(&world, 10 + n, &key), now(&world), 1, TxnOp::Commit(Box::new(commit)));
            callers.push(world.submit(leader, command));
            world.tick();
        }
        succeed(&mut world, &callers);
        entries(&world) - before
    });
    assert!(together * 3 <= at_once * 2, "{together} instead of {at_once}");
}
