//! What a new leaseholder does about the unreplicated locks of the old one.

use std::time::Duration;

use flotilla_types::{
    Command, Isolation, KeySpan, Outcome, RangeError, Strength, Timestamp, TxnHeader, TxnMeta, TxnOp, TxnRejection,
};

use crate::world::txns::{exec, header, lock_timestamp, meta, now, resolve, try_exec, txn};
use crate::world::{USER, World, put, user};

fn lock() -> TxnOp {
    TxnOp::Get { key: user("k"), lock: Some(Strength::Exclusive) }
}

fn refresh(meta: &TxnMeta, from: Timestamp, to: Timestamp) -> Command {
    let header = Box::new(TxnHeader { has_unreplicated_locks: true, ..header(meta, from, 0) });
    Command::Txn { header, op: TxnOp::Refresh { span: KeySpan::point(user("k")), from, to } }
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
    exec(&mut world, txn(&holder, holder.min_ts, 1, lock()));
    world.run_busy_for(Duration::from_millis(100));
    let committed = now(&world);
    exec(&mut world, resolve(&holder, Outcome::Committed { at: committed }, "k", &[]));

    // A delayed duplicate of the first request takes an unreplicated lock again, which proves nothing.
    exec(&mut world, txn(&loser, read, 1, lock()));
    let refreshed = try_exec(&mut world, refresh(&loser, read, committed));
    assert!(matches!(refreshed, Err(RangeError::Txn(TxnRejection::LocksLost))), "{refreshed:?}");
    let durable = Box::new(TxnHeader { durable: true, ..header(&loser, read, 0) });
    let replaced = lock_timestamp(&exec(&mut world, Command::Txn { header: durable, op: lock() }));
    assert!(replaced > committed, "the lock is at {replaced}, but another holder committed at {committed}");
}
