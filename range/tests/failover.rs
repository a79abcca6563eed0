//! What happens to requests and transactions when a store loses its support (docs/design/leases.md, 2.13 and 8.7).

use std::time::Duration;

use flotilla_range::liveness::LivenessConfig;
use flotilla_types::{
    Admin, Command, GatewayId, KeySpan, Outcome, PushKind, PushResult, RangeError, RecordOp, Reply, StoreId, TxnMeta,
    WriteResult,
};

use crate::world::txns::{exec, meta, new_request_id, now, push, record, stage, txn, write};
use crate::world::{USER, World, get, put, user};

const MS: Duration = Duration::from_millis(1);
const TIMES: LivenessConfig = LivenessConfig::DEFAULT;

/// Returns three stores at the fast pace. Store 1 leads the user range, and its successors are 2 and 3.
fn active() -> World {
    let mut world = World::with_times(TIMES);
    world.call(&Command::Admin(Admin::TransferLeader { to: StoreId(1) })).unwrap();
    world.run_until("the transfer", |world| world.leader(USER) == Some(StoreId(1)));
    world.call(&Command::Admin(Admin::SetSuccessors { stores: vec![StoreId(2), StoreId(3)] })).unwrap();
    world.write(1, put("k", "old")).unwrap();
    world.run_for(TIMES.bound_lead);
    world
}

#[test]
fn first_successor_holds_requests_until_it_leads() {
    let mut world = active();
    world.kill(StoreId(1));
    let (killed, is_redirect) = (world.time, |result| matches!(result, Err(RangeError::NotLeaseholder { .. })));
    assert!(is_redirect(world.request(StoreId(2), get("k"))), "the leader has missed no heartbeat yet");
    world.run_for(MS * 750);
    assert!(is_redirect(world.request(StoreId(3), get("k"))), "another voter is the successor");
    let command = Command::Write { id: new_request_id(&world, 2), write: put("k", "new") };
    assert_eq!(world.request(StoreId(2), command).map(|reply| reply.reply), Ok(Reply::Write(WriteResult::Done)));
    let took = world.time - killed;
    assert!(took > TIMES.support_duration - TIMES.heartbeat_interval && took < MS * 1200, "{took:?}");
}

#[test]
fn successor_with_a_shorter_log_does_not_delay_the_election() {
    let mut world = active();
    world.cut_ranges.insert((StoreId(1), StoreId(2)));
    world.write(2, put("k", "only on stores 1 and 3")).unwrap();
    world.kill(StoreId(1));
    let has_no_leader = |world: &World| world.nodes[&StoreId(3)].raftstore.status_of(USER).unwrap().leader.is_none();
    world.run_until("support is withdrawn", has_no_leader);
    world.run_for(MS * 150);
    assert_eq!(world.leader(USER), Some(StoreId(3)));
}

#[test]
fn transactions_of_a_failed_gateway_expire_with_its_support_but_staged_ones_need_recovery() {
    let mut world = active();
    let on_third = |meta| TxnMeta { gateway: GatewayId { store: 3, boot: 1 }, ..meta };
    let (pending, staged, at) = (on_third(meta(&world, 10, "a")), on_third(meta(&world, 11, "b")), now(&world));
    exec(&mut world, txn(&pending, at, 1, write("a", "1")));
    exec(&mut world, txn(&staged, at, 1, write("b", "1")));
    let staged_at = now(&world);
    exec(&mut world, stage(&staged, staged_at, &[("b", 1)]));
    let pushed = |world: &mut World, meta: &TxnMeta| match exec(world, push(meta, PushKind::End)) {
        Reply::Pushed(result) => result,
        reply => panic!("{reply:?}"),
    };
    world.kill(StoreId(3));
    world.run_for(MS * 700);
    assert!([&pending, &staged].iter().all(|meta| matches!(pushed(&mut world, meta), PushResult::Waiting { .. })));
    world.run_for(MS * 400);
    assert!(matches!(pushed(&mut world, &pending), PushResult::Final { outcome: Outcome::Aborted, .. }));
    assert!(matches!(pushed(&mut world, &staged), PushResult::Indeterminate(_)));
    // A store that shares no range has no support either, but can coordinate transactions.
    let later = on_third(meta(&world, 12, "c"));
    assert!(matches!(pushed(&mut world, &later), PushResult::Waiting { .. }));
}

/// A gateway with a stalled disk sends until its support ends, and a successor holds these requests until it leads.
#[test]
fn heartbeat_that_is_evaluated_just_after_the_failure_of_its_gateway_is_no_sign_of_life() {
    let mut world = active();
    let on_third = |meta| TxnMeta { gateway: GatewayId { store: 3, boot: 1 }, ..meta };
    let (held, alive) = (on_third(meta(&world, 10, "a")), on_third(meta(&world, 11, "b")));
    world.kill(StoreId(3));
    let is_aborted = [(held, MS * 1200), (alive, MS * 1000)].map(|(meta, pause)| {
        world.run_for(pause);
        let heartbeat = RecordOp::Heartbeat { meta: meta.clone(), lock_spans: Vec::new() };
        assert_eq!(exec(&mut world, record(heartbeat)), Reply::Alive);
        matches!(exec(&mut world, push(&meta, PushKind::End)), Reply::Pushed(PushResult::Final { .. }))
    });
    assert_eq!(is_aborted, [true, false]);
}

#[test]
fn only_an_old_transaction_with_many_locks_outlasts_the_failure_of_its_gateway() {
    let mut world = active();
    let on_third = |meta| TxnMeta { gateway: GatewayId { store: 3, boot: 1 }, ..meta };
    let (few, many) = (KeySpan::point(user("a")), KeySpan { start: user("a"), end: user("z") });
    let heartbeat = |world: &mut World, meta: &TxnMeta, span: &KeySpan| {
        let op = RecordOp::Heartbeat { meta: meta.clone(), lock_spans: vec![span.clone()] };
        assert_eq!(exec(world, record(op)), Reply::Alive);
    };
    let (old, costly) = (on_third(meta(&world, 10, "a")), on_third(meta(&world, 11, "a")));
    for second in 0..12 {
        world.run_for(MS * 1000 * second.min(1));
        heartbeat(&mut world, &old, &few);
        heartbeat(&mut world, &costly, &many);
    }
    let large = on_third(meta(&world, 12, "a"));
    heartbeat(&mut world, &large, &many);
    world.kill(StoreId(3));
    world.run_for(MS * 1200);
    let is_aborted = |world: &mut World, meta: &TxnMeta| {
        matches!(exec(world, push(meta, PushKind::End)), Reply::Pushed(PushResult::Final { .. }))
    };
    assert_eq!([&old, &large, &costly].map(|meta| is_aborted(&mut world, meta)), [true, true, false]);
    for _ in 0..17 {
        world.run_for(MS * 250);
        is_aborted(&mut world, &costly);
    }
    assert!(is_aborted(&mut world, &costly));
}
