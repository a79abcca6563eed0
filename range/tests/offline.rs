//! Ranges that a restore job has taken offline (docs/design/durability.md, "Offline ranges").

use std::time::Duration;

use bytes::Bytes;
use flotilla_range::event::{CallerId, Event};
use flotilla_types::RestorePhase::{Clearing, Ended, Loading};
use flotilla_types::{
    Admin, Command, EndKind, Key, KeySpan, OnePhaseCommit, Outcome, RangeError, RangeId, Read, ReadAt, Reply,
    RestoreOp, RestorePhase, SplitExpiry, StoreId, Strength, TxnOp, WriteResult, keys,
};

use crate::world::txns::{
    end, exec, header, lock_timestamp, meta, new_request_id, now, query_intent, resolve, try_exec, txn, write,
};
use crate::world::{USER, World, get, put, text, user};

const JOB: u64 = 7;
const CHILD: RangeId = RangeId(101);
const SPAN: KeySpan = KeySpan { start: keys::USER, end: Key::MAX };
const OFFLINE: RangeError = RangeError::Offline { range: USER, job: JOB };

fn set_phase(job: u64, phase: RestorePhase) -> Command {
    Command::Restore { job, op: RestoreOp::SetPhase { key: keys::USER, span: SPAN, phase, step: 0 } }
}

const fn restore(op: RestoreOp) -> Command {
    Command::Restore { job: JOB, op }
}

fn load(keys: &[&str]) -> Command {
    restore(RestoreOp::Load {
        rows: keys.iter().map(|key| (user(key), Some(Bytes::from_static(b"restored")))).collect(),
        step: 0,
    })
}

fn split(world: &World) -> Command {
    Command::Admin(Admin::Split {
        generation: world.descriptor().unwrap().generation,
        key: user("m"),
        right: CHILD,
        expiry: SplitExpiry::NONE,
    })
}

/// Returns a cluster with an empty user range, and the range's leader.
fn started() -> (World, StoreId) {
    let mut world = World::with(&[1, 2, 3], 4);
    assert_eq!(world.get("k"), None);
    let leader = world.leader(USER).unwrap();
    (world, leader)
}

/// Like `started`, with the user range offline for `JOB`.
fn loading() -> (World, StoreId) {
    let (mut world, leader) = started();
    exec(&mut world, set_phase(JOB, Loading));
    (world, leader)
}

fn response(world: &mut World, caller: CallerId) -> Result<Reply, RangeError> {
    world.run_until("a response", |world| world.responses.contains_key(&caller));
    world.responses[&caller].clone().map(|response| response.reply)
}

#[track_caller]
fn assert_invalid(world: &mut World, command: Command, expected: &str) {
    let result = try_exec(world, command);
    assert!(matches!(&result, Err(RangeError::Invalid { message }) if message.contains(expected)), "{result:?}");
}

fn found_keys(reply: Reply) -> Vec<Key> {
    let Reply::Scan(found) = reply else { panic!("{reply:?}") };
    found.rows.into_iter().map(|row| row.key).collect()
}

#[test]
fn clients_are_rejected_until_the_job_ends() {
    let (mut world, _) = loading();
    assert_eq!(found_keys(exec(&mut world, restore(RestoreOp::FirstRow(SPAN)))), []);
    exec(&mut world, load(&["a", "k"]));
    let (meta, at) = (meta(&world, 1, "k"), now(&world));
    let commit = OnePhaseCommit { writes: vec![(user("k"), None)], locks: Vec::new(), reads: None, commit_max: None };
    for command in [
        get("k"),
        Command::Write { id: new_request_id(&world, 2), write: put("k", "client") },
        txn(&meta, at, 1, TxnOp::Get { key: user("k"), lock: None }),
        txn(&meta, at, 1, TxnOp::Get { key: user("k"), lock: Some(Strength::Exclusive) }),
        txn(&meta, at, 1, write("k", "client")),
        txn(&meta, at, 1, TxnOp::Commit(Box::new(commit))),
    ] {
        assert_eq!(try_exec(&mut world, command), Err(OFFLINE));
    }
    exec(&mut world, Command::Read { at: ReadAt::Leaseholder, read: Read::Protect { span: SPAN, timestamp: at } });
    exec(&mut world, set_phase(JOB, Ended));
    assert_eq!(text(world.get("k")).as_deref(), Some("restored"));
}

#[test]
fn offline_follower_serves_no_historical_reads() {
    let (mut world, leader) = started();
    let (at, follower) = (now(&world), world.follower());
    let read = Command::Read { at: ReadAt::Timestamp { timestamp: at, limit: at }, read: Read::Get { key: user("k") } };
    world.run_busy_for(Duration::from_secs(5));
    world.request(follower, read.clone()).unwrap();
    exec(&mut world, set_phase(JOB, Loading));
    let applied = |world: &World, store| world.nodes[&store].raftstore.status_of(USER).unwrap().applied;
    let offline_at = applied(&world, leader);
    world.run_until("the follower is offline", |world| applied(world, follower) >= offline_at);
    assert!(matches!(world.request(follower, read.clone()), Err(RangeError::NotLeaseholder { .. })));
    assert_eq!(world.request(leader, read), Err(OFFLINE));
}

#[test]
fn writes_that_queue_behind_a_phase_change_see_the_new_phase() {
    let (mut world, leader) = started();
    let [before, after] =
        [(1, "b"), (2, "a")].map(|(n, key)| Command::Write { id: new_request_id(&world, n), write: put(key, "v") });
    let commands = [
        before,
        set_phase(JOB, Loading),
        after,
        restore(RestoreOp::FirstRow(SPAN)),
        set_phase(JOB, Ended),
        load(&["k"]),
    ];
    let [before, _, after, first_row, _, late_load] = commands.map(|command| world.submit(leader, command));
    assert_eq!(response(&mut world, before), Ok(Reply::Write(WriteResult::Done)));
    assert_eq!(response(&mut world, after), Err(OFFLINE));
    assert_eq!(response(&mut world, first_row).map(found_keys), Ok(vec![user("b")]));
    assert!(matches!(response(&mut world, late_load), Err(RangeError::Invalid { .. })));
}

#[test]
fn search_for_rows_waits_for_a_transaction_that_commits_while_the_range_is_offline() {
    let (mut world, leader) = started();
    let (meta, began) = (meta(&world, 1, "k"), now(&world));
    let at = lock_timestamp(&exec(&mut world, txn(&meta, began, 1, write("k", "client"))));
    let blocked = world.submit(leader, Command::Write { id: new_request_id(&world, 2), write: put("k", "blocked") });
    exec(&mut world, set_phase(JOB, Loading));
    let late = Command::Write { id: new_request_id(&world, 3), write: put("k", "late") };
    assert_eq!(try_exec(&mut world, late), Err(OFFLINE), "a new request does not join the lock wait queue");
    let first_row = world.submit(leader, restore(RestoreOp::FirstRow(SPAN)));
    exec(&mut world, txn(&meta, at, 1, query_intent("k", 1, at)));
    exec(&mut world, end(&meta, EndKind::Commit(at), &["k"]));
    exec(&mut world, resolve(&meta, Outcome::Committed { at }, "k", &[]));
    assert_eq!(response(&mut world, first_row).map(found_keys), Ok(vec![user("k")]));
    assert_eq!(response(&mut world, blocked), Err(OFFLINE));
}

#[test]
fn state_only_increases_and_each_operation_needs_its_phase() {
    let (mut world, _) = started();
    assert_invalid(&mut world, load(&["k"]), "has not taken the range offline");
    assert_invalid(&mut world, set_phase(JOB, Clearing), "has not taken the range offline");
    for command in [set_phase(JOB, Loading), set_phase(JOB, Loading), set_phase(JOB + 1, Ended), load(&["a", "k"])] {
        exec(&mut world, command);
    }
    assert_invalid(&mut world, load(&["a", "z", "k"]), "ascending");
    assert_invalid(&mut world, set_phase(JOB + 1, Loading), "offline for job 7");
    assert_invalid(&mut world, restore(RestoreOp::Clear(SPAN)), "'loading'");
    exec(&mut world, set_phase(JOB, Clearing));
    assert_invalid(&mut world, load(&["k"]), "'clearing'");
    assert_invalid(&mut world, set_phase(JOB, Loading), "'clearing'");
    let cleared = exec(&mut world, restore(RestoreOp::Clear(SPAN)));
    assert_eq!(cleared, Reply::Write(WriteResult::Deleted { keys: 2, resume: None }));
    exec(&mut world, set_phase(JOB, Ended));
    assert_invalid(&mut world, restore(RestoreOp::Clear(SPAN)), "'ended'");
    exec(&mut world, set_phase(JOB + 2, Ended));
    exec(&mut world, set_phase(JOB, Ended));
    assert_invalid(&mut world, set_phase(JOB + 2, Loading), "'ended'");
    assert_invalid(&mut world, set_phase(JOB + 1, Loading), "the later restore job 9");
    assert_eq!(world.get("k"), None);
}

#[test]
fn range_that_extends_beyond_the_span_keeps_its_state() {
    let (mut world, _) = started();
    let partial =
        |phase| restore(RestoreOp::SetPhase { key: user("k"), span: KeySpan::point(user("k")), phase, step: 0 });
    assert_invalid(&mut world, partial(Loading), "split it first");
    exec(&mut world, partial(Ended));
    exec(&mut world, set_phase(JOB, Loading));
}

#[test]
fn phase_change_behind_a_split_reports_the_left_half_and_the_right_half_stays_offline() {
    let (mut world, leader) = loading();
    let [_, ended] = [split(&world), set_phase(JOB, Ended)].map(|command| world.submit(leader, command));
    let Ok(Reply::Admin(descriptors)) = response(&mut world, ended) else { panic!("the job did not end") };
    assert_eq!(descriptors[0].span.end, user("m"));
    for store in [1, 2, 3].map(StoreId) {
        world.flush(store);
        world.kill(store);
        world.restart(store);
    }
    assert_eq!(world.get("k"), None);
    world.run_until("the child is led", |world| world.leader(CHILD).is_some());
    let read = world.request_to(world.leader(CHILD).unwrap(), CHILD, get("z"));
    assert_eq!(read, Err(RangeError::Offline { range: CHILD, job: JOB }));
}

#[test]
fn state_travels_in_snapshots() {
    let (mut world, _) = loading();
    world.move_to(&[4]);
    assert_eq!(world.request(StoreId(4), get("k")), Err(OFFLINE));
}

#[test]
fn leader_without_a_lease_rejects_only_after_confirming_its_leadership() {
    let (mut world, _) = loading();
    world.end_support();
    let leader = world.leader(USER).expect("a leader without a lease");
    assert_eq!(world.request(leader, get("k")), Err(OFFLINE));
    World::isolate(&[1, 2, 3], leader, &mut world.cut);
    for caller in [get("k"), restore(RestoreOp::Clear(SPAN))].map(|command| world.submit(leader, command)) {
        let result = response(&mut world, caller);
        assert!(matches!(result, Err(RangeError::NotLeaseholder { .. })), "{result:?}");
    }
}

#[test]
fn rows_are_loaded_above_a_tombstone_in_the_future() {
    for changes_leader in [false, true] {
        let (mut world, leader) = started();
        world.run_busy_for(Duration::from_secs(2));
        let (meta, ahead) = (meta(&world, 1, "k"), now(&world).plus(Duration::from_millis(200)));
        let mut header = header(&meta, now(&world), 1);
        header.write = ahead;
        let commit = OnePhaseCommit {
            writes: vec![(user("k"), None)],
            locks: Vec::new(),
            reads: Some(Vec::new()),
            commit_max: None,
        };
        let delete =
            world.submit(leader, Command::Txn { header: Box::new(header), op: TxnOp::Commit(Box::new(commit)) });
        exec(&mut world, set_phase(JOB, Loading));
        if changes_leader {
            world.call(&Command::Admin(Admin::TransferLeader { to: world.follower() })).unwrap();
        }
        assert!(now(&world) < ahead);
        assert!(try_exec(&mut world, load(&["k"])).unwrap().timestamp > ahead);
        assert_eq!(response(&mut world, delete), Ok(Reply::Ended(Outcome::Committed { at: ahead })));
    }
}

#[test]
fn loading_does_not_read_each_key_and_is_admitted_at_low_priority() {
    let (mut world, leader) = loading();
    world.run_for(Duration::from_secs(2));
    let rows = (0..1000).map(|number| (user(&format!("{number:03}")), Some(Bytes::new()))).collect();
    let before = world.engine_reads.get();
    exec(&mut world, restore(RestoreOp::Load { rows, step: 0 }));
    assert!(world.engine_reads.get() - before < 100);
    world.nodes.get_mut(&leader).unwrap().push(Event::Backlog(50));
    assert!(matches!(try_exec(&mut world, load(&["k"])), Err(RangeError::Overloaded { .. })));
    exec(&mut world, set_phase(JOB, Clearing));
    exec(&mut world, restore(RestoreOp::Clear(SPAN)));
}
