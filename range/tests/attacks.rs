//! What an adversary would try against transactions at a range.

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{
    Command, Compare, ConditionalOp, ConditionalTxn, EndKind, Increment, Isolation, KeySpan, Outcome, RangeError,
    RecordOp, Reply, Seq, SeqRange, TxnHeader, TxnMeta, TxnOp, TxnOpResult, Wait, Write, WriteResult,
};

use crate::world::txns::{born, end, header, laid, meta, now, once, record, recover, resolve, stage, told, txn, write};
use crate::world::{self, USER, World, put, user};

fn counter(world: &mut World, key: &str) -> i64 {
    world.get(key).map_or(0, |bytes| i64::from_be_bytes(bytes[..].try_into().unwrap()))
}

/// If `guard` is x, the counter goes up.
fn guarded() -> ConditionalTxn {
    ConditionalTxn {
        compares: vec![Compare { key: user("guard"), expected: Some(Bytes::from_static(b"x")) }],
        success: vec![ConditionalOp::Increment(user("n"), 1)],
        failure: Vec::new(),
    }
}

#[test]
fn a_conditional_transaction_whose_record_was_forgotten_is_not_done_a_second_time() {
    let mut world = World::new();
    world.write(1, put("guard", "x")).unwrap();
    let command = Command::Write { id: born(&world, 2), write: Write::ConditionalTxn(Box::new(guarded())) };
    let first = once(&mut world, command.clone()).unwrap().reply;
    assert!(matches!(first, Reply::Write(WriteResult::ConditionalTxn { succeeded: Some(true), .. })), "{first:?}");
    assert_eq!(counter(&mut world, "n"), 1);
    // While its record is there a repetition finds it.
    once(&mut world, command.clone()).unwrap();
    assert_eq!(counter(&mut world, "n"), 1);
    world.pass_busy(Duration::from_secs(100));
    let again = once(&mut world, command);
    assert_eq!(counter(&mut world, "n"), 1, "one request id, two effects: {again:?}");
    assert!(matches!(again, Err(RangeError::TooOld { .. })), "{again:?}");
}

#[test]
fn a_request_id_used_for_a_range_delete_and_then_for_a_transaction_costs_no_replica() {
    let mut world = World::new();
    world.write(1, put("guard", "x")).unwrap();
    let id = born(&world, 2);
    let span = KeySpan::new(user("guard"), user("h")).unwrap();
    once(&mut world, Command::Write { id, write: Write::DeleteRange { span, keys_max: 10 } }).unwrap();
    let leader = world.leader(USER).unwrap();
    world.may_lose = Some(leader);
    let answer = once(&mut world, Command::Write { id, write: Write::ConditionalTxn(Box::new(guarded())) });
    (0..100).for_each(|_| world.tick());
    assert_eq!(world.lost, [], "a client's request costs the leader its replica: {answer:?}");
}

#[test]
fn a_request_id_used_for_a_transaction_and_then_for_a_range_delete_costs_no_replica() {
    let mut world = World::new();
    world.write(1, put("guard", "x")).unwrap();
    let id = born(&world, 2);
    once(&mut world, Command::Write { id, write: Write::ConditionalTxn(Box::new(guarded())) }).unwrap();
    let leader = world.leader(USER).unwrap();
    world.may_lose = Some(leader);
    let span = KeySpan::new(user("guard"), user("h")).unwrap();
    let answer = once(&mut world, Command::Write { id, write: Write::DeleteRange { span, keys_max: 10 } });
    (0..100).for_each(|_| world.tick());
    assert_eq!(world.lost, [], "a client's request costs the leader its replica: {answer:?}");
}

#[test]
fn a_first_write_that_is_repeated_moves_the_snapshot_as_far_as_the_first_try_did() {
    let mut world = World::new();
    let increment = TxnOp::Increment(Increment { key: user("n"), by: 1 });
    let swap = TxnOp::CompareAndSet { key: user("c"), expected: None, new: Some(Bytes::from_static(b"x")) };
    let delete = TxnOp::DeleteRange { span: KeySpan { start: user("d"), end: user("e") }, keys_max: 9 };
    let id = born(&world, 1);
    told(&mut world, Command::Write { id, write: put("d", "1") });
    for (n, op) in (1..).zip([write("w", "1"), increment, swap, delete]) {
        let meta = TxnMeta { isolation: Isolation::Snapshot, ..meta(&world, 10 * n, "w") };
        let at = now(&world);
        let key = op.span().start;
        // Somebody commits after the snapshot was taken.
        world.pass_busy(Duration::from_secs(1));
        let other = match op {
            TxnOp::DeleteRange { .. } => put("d", "2"),
            _ => Write::Delete { key },
        };
        let id = born(&world, 10 * n + 1);
        let committed = once(&mut world, Command::Write { id, write: other }).unwrap().timestamp;
        let header = TxnHeader { can_forward: true, ..header(&meta, at, 1) };
        let first = once(&mut world, Command::Txn { header: Box::new(header.clone()), op: op.clone() }).unwrap();
        assert!(first.timestamp >= committed, "{op:?}: it builds on what was committed");
        let again = once(&mut world, Command::Txn { header: Box::new(header), op: op.clone() }).unwrap();
        assert!(again.timestamp >= committed, "{op:?}: {} and then {}", first.timestamp, again.timestamp);
    }
}

#[test]
fn nobody_writes_below_what_was_read_and_answered_through_the_log() {
    let mut world = World::new();
    world.write(1, put("a", "1")).unwrap();
    world.write(2, put("k", "1")).unwrap();
    world.end_support();
    let gets = ConditionalTxn {
        success: vec![ConditionalOp::Get(user("a")), ConditionalOp::Get(user("b"))],
        ..ConditionalTxn::default()
    };
    // It fails, and tells what is there.
    let swap = Write::CompareAndSwap { key: user("k"), expected: None, new: None };
    for (n, key, read) in [(10, "a", Write::ConditionalTxn(Box::new(gets))), (20, "k", swap)] {
        // A writer whose gateway chose its timestamp a little before.
        let (meta, before) = (meta(&world, n, key), now(&world));
        let read = Command::Write { id: born(&world, n + 1), write: read };
        let read_at = once(&mut world, read).unwrap().timestamp;
        let locked = laid(&told(&mut world, txn(&meta, before, 1, write(key, "2"))));
        assert!(locked > read_at, "{key}: {locked} is at or below the read at {read_at}");
    }
}

#[test]
fn a_committed_transaction_whose_record_was_forgotten_is_not_said_to_be_aborted() {
    let mut world = World::new();
    world.write(1, put("a", "1")).unwrap();
    let meta = TxnMeta { commit_id: born(&world, 3), ..meta(&world, 2, "a") };
    let at = now(&world);
    let locked = laid(&told(&mut world, txn(&meta, at, 1, write("k", "2"))));
    assert_eq!(told(&mut world, stage(&meta, locked, &[("k", 1)])), Reply::Staged);
    // Somebody recovers it, its locks are resolved, and its record is collected, while its coordinator is cut off.
    told(&mut world, recover(&meta, locked, true));
    told(&mut world, resolve(&meta, Outcome::Committed { at: locked }, "k", &[]));
    told(&mut world, record(RecordOp::Collect { meta: meta.clone() }));
    assert_eq!(world::text(world.get("k")).as_deref(), Some("2"));
    world.pass_busy(Duration::from_secs(100));
    // give_up_staged asks so, and tells its caller by the answer.
    let answer = once(&mut world, end(&meta, EndKind::Abort, &["k"]));
    assert!(!matches!(&answer, Ok(reply) if reply.reply == Reply::Ended(Outcome::Aborted)), "{answer:?}");
}

#[test]
fn a_copy_of_a_write_that_was_refused_as_locked_does_not_commit() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let (other, mine) = (meta(&world, 2, "k"), meta(&world, 3, "m"));
    let at = now(&world);
    told(&mut world, txn(&other, at, 1, write("k", "other")));
    let first = laid(&told(&mut world, txn(&mine, at, 1, write("m", "mine"))));
    // `Wait::Error`. The first attempt got no answer; the second is told that the key is locked. The router tells the caller
    // so, the transaction goes on, and takes the number back: that is what makes the copy harmless.
    let refused = TxnHeader { wait: Wait::Error, ..header(&mine, at, 2) };
    // The other one goes.
    told(&mut world, end(&other, EndKind::Abort, &["k"]));
    let ignored = [SeqRange { from: Seq(2), to: Seq(2) }];
    told(&mut world, resolve(&other, Outcome::Aborted, "k", &ignored));
    // Now the first attempt arrives.
    let late = told(&mut world, Command::Txn { header: Box::new(refused), op: write("k", "late") });
    let Reply::Txn { locked: Some(stray), result: TxnOpResult::Written } = late else { panic!("{late:?}") };
    // Its transaction commits, without a thought of k, a little later.
    let commit = first.max(stray).max(now(&world));
    let done = told(&mut world, end(&mine, EndKind::Commit(commit), &["m"]));
    assert_eq!(done, Reply::Ended(Outcome::Committed { at: commit }));
    // Whoever meets the lock on k learns that, and clears it.
    told(&mut world, resolve(&mine, Outcome::Committed { at: commit }, "k", &ignored));
    assert_eq!(world::text(world.get("k")).as_deref(), Some("1"), "the statement was told to have failed");
}
