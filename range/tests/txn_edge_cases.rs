//! Adversarial cases for transactions at one range: reused request ids, delayed duplicates and expired records.

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{
    Command, Compare, ConditionalOp, ConditionalTxn, EndKind, Increment, Isolation, KeySpan, LockOptions, Outcome,
    Priority, PushKind, PushResult, PushTxn, RangeError, RecordOp, Reply, Seq, SeqRange, Strength, TxnHeader, TxnMeta,
    TxnOp, TxnOpResult, TxnRejection, Wait, Write, WriteResult,
};

use crate::world::txns::{
    end, exec, header, lock_timestamp, meta, new_request_id, now, query_intent, record, recover, resolve, stage,
    try_exec, txn, write,
};
use crate::world::{self, USER, World, put, user};

fn counter(world: &mut World, key: &str) -> i64 {
    world.get(key).map_or(0, |bytes| i64::from_be_bytes(bytes[..].try_into().unwrap()))
}

/// Builds a transaction that increments the counter `n` if `guard` equals "x".
fn guarded() -> ConditionalTxn {
    ConditionalTxn {
        compares: vec![Compare { key: user("guard"), expected: Some(Bytes::from_static(b"x")) }],
        success: vec![ConditionalOp::Increment(user("n"), 1)],
        failure: Vec::new(),
    }
}

#[test]
fn conditional_txn_is_not_repeated_after_its_dedup_record_expires() {
    let mut world = World::new();
    world.write(1, put("guard", "x")).unwrap();
    let command = Command::Write { id: new_request_id(&world, 2), write: Write::ConditionalTxn(Box::new(guarded())) };
    let first = try_exec(&mut world, command.clone()).unwrap().reply;
    assert!(matches!(first, Reply::Write(WriteResult::ConditionalTxn { succeeded: Some(true), .. })), "{first:?}");
    assert_eq!(counter(&mut world, "n"), 1);
    // A retry finds the dedup record while it exists.
    try_exec(&mut world, command.clone()).unwrap();
    assert_eq!(counter(&mut world, "n"), 1);
    world.run_busy_for(Duration::from_secs(100));
    let again = try_exec(&mut world, command);
    assert_eq!(counter(&mut world, "n"), 1, "one request id, two effects: {again:?}");
    assert!(matches!(again, Err(RangeError::TooOld { .. })), "{again:?}");
}

#[test]
fn reusing_range_delete_id_for_txn_quarantines_no_replica() {
    let mut world = World::new();
    world.write(1, put("guard", "x")).unwrap();
    let id = new_request_id(&world, 2);
    let span = KeySpan::new(user("guard"), user("h")).unwrap();
    try_exec(&mut world, Command::Write { id, write: Write::DeleteRange { span, keys_max: 10 } }).unwrap();
    let leader = world.leader(USER).unwrap();
    world.may_quarantine = Some(leader);
    let response = try_exec(&mut world, Command::Write { id, write: Write::ConditionalTxn(Box::new(guarded())) });
    (0..100).for_each(|_| world.tick());
    assert_eq!(world.quarantined, [], "a client request quarantined the leader: {response:?}");
}

#[test]
fn reusing_txn_id_for_range_delete_quarantines_no_replica() {
    let mut world = World::new();
    world.write(1, put("guard", "x")).unwrap();
    let id = new_request_id(&world, 2);
    try_exec(&mut world, Command::Write { id, write: Write::ConditionalTxn(Box::new(guarded())) }).unwrap();
    let leader = world.leader(USER).unwrap();
    world.may_quarantine = Some(leader);
    let span = KeySpan::new(user("guard"), user("h")).unwrap();
    let response = try_exec(&mut world, Command::Write { id, write: Write::DeleteRange { span, keys_max: 10 } });
    (0..100).for_each(|_| world.tick());
    assert_eq!(world.quarantined, [], "a client request quarantined the leader: {response:?}");
}

#[test]
fn retried_first_write_forwards_snapshot_like_first_attempt() {
    let mut world = World::new();
    let increment = TxnOp::Increment(Increment { key: user("n"), by: 1 });
    let swap = TxnOp::CompareAndSet { key: user("c"), expected: None, new: Some(Bytes::from_static(b"x")) };
    let delete = TxnOp::DeleteRange { span: KeySpan { start: user("d"), end: user("e") }, keys_max: 9 };
    let id = new_request_id(&world, 1);
    exec(&mut world, Command::Write { id, write: put("d", "1") });
    for (n, op) in (1..).zip([write("w", "1"), increment, swap, delete]) {
        let meta = TxnMeta { isolation: Isolation::Snapshot, ..meta(&world, 10 * n, "w") };
        let at = now(&world);
        let key = op.span().start;
        // Another write commits after the transaction's snapshot.
        world.run_busy_for(Duration::from_secs(1));
        let other = match op {
            TxnOp::DeleteRange { .. } => put("d", "2"),
            _ => Write::Delete { key },
        };
        let id = new_request_id(&world, 10 * n + 1);
        let committed = try_exec(&mut world, Command::Write { id, write: other }).unwrap().timestamp;
        let header = TxnHeader { can_forward: true, ..header(&meta, at, 1) };
        let first = try_exec(&mut world, Command::Txn { header: Box::new(header.clone()), op: op.clone() }).unwrap();
        assert!(first.timestamp >= committed, "{op:?}: the write must be above the committed version");
        let again = try_exec(&mut world, Command::Txn { header: Box::new(header), op: op.clone() }).unwrap();
        assert!(again.timestamp >= committed, "{op:?}: {} and then {}", first.timestamp, again.timestamp);
    }
}

#[test]
fn no_write_lands_below_read_served_through_log() {
    let mut world = World::new();
    world.write(1, put("a", "1")).unwrap();
    world.write(2, put("k", "1")).unwrap();
    world.end_support();
    let gets = ConditionalTxn {
        success: vec![ConditionalOp::Get(user("a")), ConditionalOp::Get(user("b"))],
        ..ConditionalTxn::default()
    };
    // This compare-and-swap fails and returns the current value, so it acts as a read.
    let swap = Write::CompareAndSwap { key: user("k"), expected: None, new: None };
    for (n, key, read) in [(10, "a", Write::ConditionalTxn(Box::new(gets))), (20, "k", swap)] {
        // The writer's gateway chose its timestamp shortly before the read.
        let (meta, before) = (meta(&world, n, key), now(&world));
        let read = Command::Write { id: new_request_id(&world, n + 1), write: read };
        let read_at = try_exec(&mut world, read).unwrap().timestamp;
        let locked = lock_timestamp(&exec(&mut world, txn(&meta, before, 1, write(key, "2"))));
        assert!(locked > read_at, "{key}: {locked} is at or below the read at {read_at}");
    }
}

#[test]
fn committed_txn_with_expired_record_is_not_reported_aborted() {
    let mut world = World::new();
    world.write(1, put("a", "1")).unwrap();
    let meta = TxnMeta { commit_id: new_request_id(&world, 3), ..meta(&world, 2, "a") };
    let at = now(&world);
    let locked = lock_timestamp(&exec(&mut world, txn(&meta, at, 1, write("k", "2"))));
    assert_eq!(exec(&mut world, stage(&meta, locked, &[("k", 1)])), Reply::Staged);
    // While the coordinator is unreachable, the transaction is recovered, its locks are resolved and its record is
    // collected.
    exec(&mut world, recover(&meta, locked, true));
    exec(&mut world, resolve(&meta, Outcome::Committed { at: locked }, "k", &[]));
    exec(&mut world, record(RecordOp::Collect { metas: vec![meta.clone()] }));
    assert_eq!(world::text(world.get("k")).as_deref(), Some("2"));
    world.run_busy_for(Duration::from_secs(100));
    // A coordinator that abandons a staged commit sends this abort, and reports the result to its client.
    let response = try_exec(&mut world, end(&meta, EndKind::Abort, &["k"]));
    assert!(!matches!(&response, Ok(reply) if reply.reply == Reply::Ended(Outcome::Aborted)), "{response:?}");
}

#[test]
fn delayed_duplicate_of_rejected_write_does_not_commit() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    let (other, mine) = (meta(&world, 2, "k"), meta(&world, 3, "m"));
    let at = now(&world);
    exec(&mut world, txn(&other, at, 1, write("k", "other")));
    let first = lock_timestamp(&exec(&mut world, txn(&mine, at, 1, write("m", "mine"))));
    // With `Wait::Error`, the first attempt is delayed and the retry fails because the key is locked. The transaction
    // continues and marks the sequence number as ignored, which makes the delayed attempt harmless.
    let rejected = TxnHeader { wait: Wait::Error, ..header(&mine, at, 2) };
    // The other transaction aborts.
    exec(&mut world, end(&other, EndKind::Abort, &["k"]));
    let ignored = [SeqRange { from: Seq(2), to: Seq(2) }];
    exec(&mut world, resolve(&other, Outcome::Aborted, "k", &ignored));
    // The delayed first attempt arrives.
    let late = exec(&mut world, Command::Txn { header: Box::new(rejected), op: write("k", "late") });
    let Reply::Txn { locked: Some(stray), result: TxnOpResult::Written } = late else { panic!("{late:?}") };
    // The transaction commits without listing k among its locks.
    let commit = first.max(stray).max(now(&world));
    let done = exec(&mut world, end(&mine, EndKind::Commit(commit), &["m"]));
    assert_eq!(done, Reply::Ended(Outcome::Committed { at: commit }));
    // A request that encounters the lock on k learns the outcome and resolves the lock.
    exec(&mut world, resolve(&mine, Outcome::Committed { at: commit }, "k", &ignored));
    assert_eq!(
        world::text(world.get("k")).as_deref(),
        Some("1"),
        "the write was reported as failed and must not commit"
    );
}

#[test]
fn delayed_rolled_back_write_keeps_the_earlier_value_of_its_intent() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    let (mine, at) = (meta(&world, 2, "k"), now(&world));
    let commit = lock_timestamp(&exec(&mut world, txn(&mine, at, 1, write("k", "mine"))));
    let later = commit.plus(Duration::from_millis(50));
    let late = Box::new(TxnHeader { write: later, ..header(&mine, at, 2) });
    assert_eq!(lock_timestamp(&exec(&mut world, Command::Txn { header: late, op: write("k", "late") })), later);
    // A parallel commit at the lower timestamp must not count the second write.
    let found = exec(&mut world, txn(&mine, commit, 0, query_intent("k", 2, commit)));
    assert_eq!(found, Reply::Txn { result: TxnOpResult::IntentFound(false), locked: None });
    exec(&mut world, resolve(&mine, Outcome::Committed { at: commit }, "k", &[SeqRange { from: Seq(2), to: Seq(2) }]));
    assert_eq!(world::text(world.get("k")).as_deref(), Some("mine"));
}

#[test]
fn requests_over_large_intents_stop_when_their_command_is_full() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    let (mine, at, names) = (meta(&world, 2, "a"), now(&world), ["a", "b", "c"]);
    for name in names {
        exec(&mut world, txn(&mine, at, 1, write(name, &"x".repeat(4 << 20))));
    }
    let locking = LockOptions { omit_values: true, ..LockOptions::default() };
    let upgrade = TxnOp::GetMany { keys: names.map(user).into(), lock: Some(Strength::Removal), bytes_max: 1 << 20 };
    let header = Box::new(TxnHeader { locking, ..header(&mine, at, 2) });
    let Reply::Txn { result: TxnOpResult::Rows(found), .. } = exec(&mut world, Command::Txn { header, op: upgrade })
    else {
        panic!("the locking read has returned no rows")
    };
    assert_eq!(found.resume, Some(user("c")));
    let deleted =
        exec(&mut world, txn(&mine, at, 3, TxnOp::Batch { writes: names.map(|name| (user(name), None)).into() }));
    assert!(matches!(&deleted, Reply::Txn { result: TxnOpResult::WrittenUpTo(key), .. } if *key == user("c")));
}

#[test]
fn announced_commit_yields_only_to_a_push_that_breaks_a_deadlock() {
    let mut world = World::new();
    world.write(1, put("k", "old")).unwrap();
    let (mine, other, at) = (meta(&world, 2, "k"), meta(&world, 3, "o"), now(&world));
    exec(&mut world, txn(&mine, at, 1, write("k", "mine")));
    let announced = try_exec(&mut world, end(&mine, EndKind::ANNOUNCE, &[]));
    assert!(matches!(announced, Err(RangeError::Txn(TxnRejection::Pushed { .. }))), "{announced:?}");
    world.run_for(Duration::from_secs(1));
    for pusher in [None, Some(other)] {
        let (above, passes) = (now(&world), pusher.is_some());
        let (kind, priority) = (PushKind::Timestamp { above, limit: above }, Priority::Normal);
        let push = PushTxn { pushee: mine.clone(), kind, pusher, priority, lock_acquired_at: at, force: true };
        assert_eq!(exec(&mut world, record(RecordOp::Push(push))) == Reply::Pushed(PushResult::Passed), passes);
    }
}
