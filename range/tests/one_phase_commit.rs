//! The one-phase commit of an interactive transaction at one range: duplicates, pushes and refreshes.

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{
    BatchOp, Command, KeySpan, LockIf, OnePhaseCommit, Outcome, Priority, PushKind, PushResult, RangeError, RecordOp,
    Reply, Timestamp, TxnMeta, TxnOp, TxnRejection, Write,
};

use crate::world::txns::{exec, lock_timestamp, meta, now, push, stage, try_exec, txn, write};
use crate::world::{USER, World, put, text, user};

/// Builds a commit that writes `a`, from a transaction that has read `reads`, or more than the range can refresh.
fn commit(meta: &TxnMeta, read: Timestamp, reads: Option<&[&str]>) -> Command {
    let writes = vec![(user("a"), Some(Bytes::from_static(b"mine")))];
    let reads = reads.map(|keys| keys.iter().map(|key| KeySpan::point(user(key))).collect());
    txn(meta, read, 1, TxnOp::Commit(Box::new(OnePhaseCommit { writes, locks: Vec::new(), reads, commit_max: None })))
}

fn committed_at(reply: &Reply) -> Timestamp {
    let Reply::Ended(Outcome::Committed { at }) = reply else { panic!("{reply:?}") };
    *at
}

fn rejection(world: &mut World, command: Command) -> TxnRejection {
    match try_exec(world, command) {
        Err(RangeError::Txn(rejection)) => rejection,
        other => panic!("{other:?}"),
    }
}

fn started() -> World {
    let mut world = World::new();
    world.write(1, put("z", "1")).unwrap();
    world.run_busy_for(Duration::from_secs(1));
    world
}

#[test]
fn duplicate_commit_writes_nothing_under_a_new_leader_or_after_its_record_expires() {
    let mut world = started();
    let command = commit(&meta(&world, 2, "a"), now(&world), Some(&[]));
    let at = committed_at(&exec(&mut world, command.clone()));
    world.write(3, put("a", "later")).unwrap();
    let leader = world.leader(USER).unwrap();
    world.kill(leader);
    assert_eq!(committed_at(&exec(&mut world, command.clone())), at);
    world.restart(leader);
    world.run_busy_for(Duration::from_secs(100));
    let late = try_exec(&mut world, command);
    assert!(matches!(late, Err(RangeError::TooOld { .. })), "{late:?}");
    assert_eq!(text(world.get("a")).as_deref(), Some("later"));
}

#[test]
fn commit_of_an_absent_key_succeeds_again_as_a_duplicate_but_not_for_another_transaction() {
    let mut world = started();
    let [first, second] = [2, 3].map(|id| {
        let mut command = commit(&meta(&world, id, "a"), now(&world), Some(&[]));
        let Command::Txn { header, .. } = &mut command else { unreachable!() };
        header.locking.condition = LockIf::Absent;
        command
    });
    let at = committed_at(&exec(&mut world, first.clone()));
    assert_eq!(committed_at(&exec(&mut world, first)), at);
    assert!(matches!(rejection(&mut world, second), TxnRejection::WriteTooOld { existing, .. } if existing == at));
}

#[test]
fn commit_lands_above_a_push_and_its_refreshed_reads_push_later_writes() {
    let mut world = started();
    let (own, other, read) = (meta(&world, 2, "a"), meta(&world, 3, "b"), now(&world));
    world.run_busy_for(Duration::from_millis(100));
    let above = now(&world);
    let Command::Record(mut pusher) = push(&own, PushKind::Timestamp { above, limit: above }) else { panic!() };
    if let RecordOp::Push(push) = &mut *pusher {
        push.priority = Priority::High;
    }
    assert_eq!(exec(&mut world, Command::Record(pusher)), Reply::Pushed(PushResult::Passed));
    assert!(matches!(rejection(&mut world, commit(&own, read, None)), TxnRejection::Pushed { .. }));
    let at = committed_at(&exec(&mut world, commit(&own, read, Some(&["b"]))));
    assert!(at > above, "committed at {at}, but was pushed above {above}");
    assert!(lock_timestamp(&exec(&mut world, txn(&other, read, 1, write("b", "other")))) > at);
}

#[test]
fn only_a_committed_version_fails_the_refresh_permanently() {
    let mut world = started();
    let (own, other, read) = (meta(&world, 2, "a"), meta(&world, 3, "b"), now(&world));
    world.run_busy_for(Duration::from_millis(100));
    exec(&mut world, txn(&other, read, 1, write("b", "other")));
    world.write(4, put("c", "other")).unwrap();
    // This read pushes the commit above both writes.
    assert_eq!(world.get("a"), None);
    assert!(matches!(rejection(&mut world, commit(&own, read, Some(&["b"]))), TxnRejection::Pushed { .. }));
    assert!(matches!(rejection(&mut world, commit(&own, read, Some(&["c"]))), TxnRejection::RefreshFailed { .. }));
    assert_eq!(world.get("a"), None);
}

#[test]
fn delayed_commit_is_rejected_once_the_coordinator_has_moved_on() {
    for is_staged in [true, false] {
        let mut world = started();
        let (own, read) = (meta(&world, 2, "a"), now(&world));
        exec(
            &mut world,
            if is_staged { stage(&own, read, &[("a", 2)]) } else { txn(&own, read, 2, write("a", "mine")) },
        );
        assert!(matches!(rejection(&mut world, commit(&own, read, Some(&[]))), TxnRejection::StaleWrite { .. }));
    }
}

#[test]
fn refresh_of_a_long_scan_is_left_to_the_coordinator() {
    let mut world = started();
    let row = |n| BatchOp::Put { key: user(&format!("c{n:03}")), value: Bytes::from_static(b"old") };
    world.write(2, Write::Batch { ops: (0..300).map(row).collect() }).unwrap();
    world.run_busy_for(Duration::from_millis(100));
    let (own, read) = (meta(&world, 3, "a"), now(&world));
    world.run_busy_for(Duration::from_millis(100));
    // This read pushes the commit above its read timestamp.
    assert_eq!(world.get("a"), None);
    let after_scan_to = |end: &str| {
        let (writes, reads) = (vec![(user("a"), None)], Some(vec![KeySpan { start: user("c"), end: user(end) }]));
        txn(
            &own,
            read,
            1,
            TxnOp::Commit(Box::new(OnePhaseCommit { writes, locks: Vec::new(), reads, commit_max: None })),
        )
    };
    assert!(matches!(rejection(&mut world, after_scan_to("d")), TxnRejection::Pushed { .. }));
    assert!(committed_at(&exec(&mut world, after_scan_to("c005"))) > read);
}
