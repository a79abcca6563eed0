//! What a new leaseholder does about the unreplicated locks of the old one.

use std::time::Duration;

use flotilla_storage::locks;
use flotilla_types::{
    Admin, Command, Isolation, KeySpan, LockOp, Outcome, RangeError, RangeId, RefreshSpan, Seq, SeqRange, SplitExpiry,
    Strength, Timestamp, TxnHeader, TxnMeta, TxnOp, TxnRejection,
};

use crate::merges::response;
use crate::world::txns::{exec, header, lock_timestamp, meta, now, resolve, try_exec, txn, write};
use crate::world::{USER, World, put, user};

fn lock() -> TxnOp {
    TxnOp::Get { key: user("k"), lock: Some(Strength::Exclusive) }
}

fn refresh(meta: &TxnMeta, from: Timestamp, to: Timestamp) -> Command {
    let read = RefreshSpan { span: KeySpan::point(user("k")), from, has_unreplicated_locks: true };
    txn(meta, from, 0, TxnOp::Refresh { spans: vec![read], to })
}

fn on_locks(op: LockOp) -> TxnOp {
    TxnOp::Locks { keys: vec![user("k")], op }
}

/// Builds an operation that relies on the lock that was granted at `granted_at`.
fn relying(meta: &TxnMeta, granted_at: Timestamp, op: TxnOp) -> Command {
    let header = Box::new(TxnHeader { held: [(user("k"), granted_at)].into(), ..header(meta, granted_at, 2) });
    Command::Txn { header, op }
}

fn validate(meta: &TxnMeta, granted_at: Timestamp, at: Timestamp) -> Command {
    relying(meta, granted_at, on_locks(LockOp::Validate { at }))
}

fn read_committed(world: &World, n: u32) -> TxnMeta {
    TxnMeta { isolation: Isolation::ReadCommitted, ..meta(world, n, "k") }
}

#[test]
fn lock_that_a_duplicate_has_taken_again_is_not_valid() {
    let mut world = World::new();
    world.write(1, put("other", "1")).unwrap();
    let loser = read_committed(&world, 2);
    let granted_at = lock_timestamp(&exec(&mut world, txn(&loser, loser.min_ts, 1, lock())));
    exec(&mut world, validate(&loser, granted_at, granted_at));

    let leader = world.leader(USER).unwrap();
    world.kill(leader);
    world.write(3, put("other", "2")).unwrap();
    for has_duplicate in [false, true] {
        if has_duplicate {
            exec(&mut world, txn(&loser, loser.min_ts, 1, lock()));
        }
        let batch = TxnOp::Batch { writes: vec![(user("k"), None)] };
        for command in [validate(&loser, granted_at, now(&world)), relying(&loser, granted_at, batch)] {
            let result = try_exec(&mut world, command);
            assert!(matches!(result, Err(RangeError::Txn(TxnRejection::LocksLost))), "{result:?}");
        }
    }
}

#[test]
fn duplicates_around_a_release_change_nothing() {
    let mut world = World::new();
    world.write(1, put("other", "1")).unwrap();
    let (owner, at) = (read_committed(&world, 2), now(&world));
    let after_rollback = |seq, op| {
        let ignored = vec![SeqRange { from: Seq(1), to: Seq(1) }];
        Command::Txn { header: Box::new(TxnHeader { ignored, ..header(&owner, at, seq) }), op }
    };
    exec(&mut world, txn(&owner, at, 1, write("k", "rolled back")));
    exec(&mut world, after_rollback(2, on_locks(LockOp::Release)));
    let late = try_exec(&mut world, txn(&owner, at, 1, write("k", "rolled back")));
    assert!(matches!(late, Err(RangeError::Txn(TxnRejection::StaleWrite { .. }))), "{late:?}");

    let granted_at = lock_timestamp(&exec(&mut world, after_rollback(3, lock())));
    exec(&mut world, after_rollback(2, on_locks(LockOp::Release)));
    exec(&mut world, validate(&owner, granted_at, granted_at));
}

#[test]
fn delayed_release_keeps_a_lock_that_was_acquired_again_after_its_rollback_was_forgotten() {
    let mut world = World::new();
    world.write(1, put("other", "1")).unwrap();
    let (owner, at) = (read_committed(&world, 2), now(&world));
    exec(&mut world, txn(&owner, at, 1, lock()));
    let again = Box::new(TxnHeader { reacquire_below: Seq(3), ..header(&owner, at, 3) });
    let granted_at = lock_timestamp(&exec(&mut world, Command::Txn { header: again, op: lock() }));

    let ignored = vec![SeqRange { from: Seq(1), to: Seq(1) }];
    let delayed = Box::new(TxnHeader { ignored, ..header(&owner, at, 2) });
    exec(&mut world, Command::Txn { header: delayed, op: on_locks(LockOp::Release) });
    exec(&mut world, validate(&owner, granted_at, granted_at));
}

#[test]
fn lost_lock_fails_the_refresh_and_is_replaced_above_the_holders_in_between() {
    let mut world = World::new();
    world.write(1, put("k", "1")).unwrap();
    world.run_busy_for(Duration::from_secs(1));
    let (loser, read) = (meta(&world, 2, "k"), now(&world));
    exec(&mut world, txn(&loser, read, 1, lock()));
    exec(&mut world, refresh(&loser, read, read.next()));

    let leader = world.leader(USER).unwrap();
    world.kill(leader);
    world.write(3, put("other", "1")).unwrap();
    let holder = TxnMeta { isolation: Isolation::ReadCommitted, ..meta(&world, 4, "k") };
    let granted_at = lock_timestamp(&exec(&mut world, txn(&holder, holder.min_ts, 1, lock())));
    world.run_busy_for(Duration::from_millis(100));
    let committed = now(&world).max(granted_at);
    exec(&mut world, validate(&holder, granted_at, committed));
    exec(&mut world, resolve(&holder, Outcome::Committed { at: committed }, "k", &[]));

    // A delayed duplicate of the first request takes an unreplicated lock again, which proves nothing.
    exec(&mut world, txn(&loser, read, 1, lock()));
    let refreshed = try_exec(&mut world, refresh(&loser, read, committed));
    assert!(matches!(refreshed, Err(RangeError::Txn(TxnRejection::LocksLost))), "{refreshed:?}");
    let durable = Box::new(TxnHeader { durable: true, ..header(&loser, read, 0) });
    let replaced = lock_timestamp(&exec(&mut world, Command::Txn { header: durable, op: lock() }));
    assert!(replaced > committed, "the lock is at {replaced}, but another holder committed at {committed}");
}

/// The locks in the split's entry take effect, so the entry counts as accepted although the split does not.
#[test]
fn split_that_is_rejected_at_apply_fails_and_keeps_the_locks_that_it_handed_over() {
    let mut world = World::new();
    world.write(1, put("other", "1")).unwrap();
    let owner = read_committed(&world, 2);
    let granted_at = lock_timestamp(&exec(&mut world, txn(&owner, owner.min_ts, 1, lock())));
    let (leader, before) = (world.leader(USER).unwrap(), world.descriptor().unwrap());
    let is_replicated = |world: &World| !locks::of_key(&world.disk(leader).0, &user("k")).unwrap().is_empty();
    assert!(!is_replicated(&world));

    // Both are proposed at the same generation, and the first one increments it.
    let generation = before.generation;
    world.submit(leader, Command::Admin(Admin::SetSplitExpiry { generation, expiry: SplitExpiry::NEVER }));
    let split = Admin::Split { generation, key: user("c"), right: RangeId(101), expiry: SplitExpiry::NONE };
    let caller = world.submit(leader, Command::Admin(split));
    let result = response(&mut world, caller);
    assert!(result.is_err(), "{result:?}");
    assert!(is_replicated(&world), "the split was never proposed: {result:?}");
    assert_eq!(world.descriptor().unwrap().span, before.span);
    exec(&mut world, validate(&owner, granted_at, granted_at));
}
