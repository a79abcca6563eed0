//! The rules of parallel commit and transaction records, tested one by one at a single range.
//!
//! The simulator also finds violations of these rules (docs/design/simulation.md), but a failure here names the rule.

use std::time::Duration;

use bytes::Bytes;
use flotilla_range::liveness::LivenessConfig;
use flotilla_storage::engine::{Engine as _, WriteBatch};
use flotilla_storage::mvcc;
use flotilla_types::{
    Admin, BatchOp, Command, EndKind, EndTxn, InFlightWrite, Increment, Isolation, KeySpan, LockIf, Outcome, Priority,
    PushKind, PushResult, QueryTxn, RangeError, RangeReply, RecordOp, RefreshSpan, Reply, RequestId, Resolve,
    ResolveTarget, Seq, SeqRange, Staged, Staging, Strength, Timestamp, TxnHeader, TxnMeta, TxnOp, TxnOpResult,
    TxnRejection, TxnState, Wait, Write,
};

use crate::world::txns::{
    end, exec, header, lock_timestamp, meta, new_request_id, now, push, query_intent, record, recover, resolve, stage,
    try_exec, txn, write,
};
use crate::world::{USER, World, put, text, user};

fn intent_found(found: bool) -> Reply {
    Reply::Txn { result: TxnOpResult::IntentFound(found), locked: None }
}

fn ended(at: Timestamp) -> Reply {
    Reply::Ended(Outcome::Committed { at })
}

const ABORTED: Reply = Reply::Ended(Outcome::Aborted);

fn state(world: &mut World, meta: &TxnMeta) -> Option<TxnState> {
    let query = QueryTxn { meta: meta.clone(), abort_if_open: false, waits_for: None };
    let Reply::Queried { status, .. } = exec(world, record(RecordOp::Query(query))) else { panic!("queried") };
    status
}

fn world() -> World {
    let mut world = World::new();
    world.write(1, put("a", "1")).unwrap();
    world.write(2, put("k", "1")).unwrap();
    world
}

#[test]
fn missing_intent_is_never_written_at_or_below_query_timestamp() {
    let mut world = world();
    let meta = meta(&world, 10, "a");
    let at = now(&world);
    assert_eq!(exec(&mut world, txn(&meta, at, 0, query_intent("k", 1, at))), intent_found(false));
    let late = exec(&mut world, txn(&meta, at, 1, write("k", "2")));
    assert!(lock_timestamp(&late) > at, "{late:?}");
    assert_eq!(
        exec(&mut world, txn(&meta, at, 0, query_intent("k", 1, at))),
        intent_found(false),
        "the intent is above the queried timestamp"
    );
    assert_eq!(exec(&mut world, txn(&meta, at, 0, query_intent("k", 1, lock_timestamp(&late)))), intent_found(true));
}

#[test]
fn key_stays_absent_up_to_the_write_timestamp_of_a_lock_that_is_gone() {
    let mut world = world();
    let holder = TxnMeta { isolation: Isolation::ReadCommitted, ..meta(&world, 10, "a") };
    let (other, at) = (meta(&world, 11, "a"), now(&world));
    let later = at.plus(Duration::from_millis(1));
    let mut header = Box::new(TxnHeader { write: later, ..header(&holder, at, 1) });
    header.locking.condition = LockIf::Absent;
    exec(&mut world, Command::Txn { header, op: TxnOp::Get { key: user("new"), lock: Some(Strength::Exclusive) } });
    exec(&mut world, resolve(&holder, Outcome::Aborted, "new", &[]));
    let written = exec(&mut world, txn(&other, at, 1, write("new", "1")));
    assert!(lock_timestamp(&written) > later, "{written:?}");
}

#[test]
fn query_intent_waits_for_write_and_matches_seq_and_timestamp() {
    let mut world = world();
    let meta = meta(&world, 10, "a");
    let at = now(&world);
    let leader = world.leader(USER).unwrap();
    let wrote = world.submit(leader, txn(&meta, at, 1, write("k", "2")));
    let proof = world.submit(leader, txn(&meta, at, 0, query_intent("k", 1, at)));
    world.run_until("both responses", |world| [wrote, proof].iter().all(|caller| world.responses.contains_key(caller)));
    let locked = lock_timestamp(&world.responses[&wrote].clone().unwrap().reply);
    assert_eq!(locked, at);
    assert_eq!(world.responses[&proof].clone().unwrap().reply, intent_found(true), "the query waited for the write");
    assert_eq!(
        exec(&mut world, txn(&meta, at, 0, query_intent("k", 2, at))),
        intent_found(false),
        "a different sequence number"
    );
    let before = Timestamp { wall: at.wall - 1, logical: 0 };
    assert_eq!(
        exec(&mut world, txn(&meta, at, 0, query_intent("k", 1, before))),
        intent_found(false),
        "the intent is above the queried timestamp"
    );
}

#[test]
fn late_recovery_does_not_override_final_record() {
    let mut world = world();
    let meta = meta(&world, 10, "a");
    let at = now(&world);
    let locked = lock_timestamp(&exec(&mut world, txn(&meta, at, 1, write("k", "2"))));
    assert_eq!(exec(&mut world, stage(&meta, locked, &[("k", 1)])), Reply::Staged);
    assert_eq!(
        exec(&mut world, recover(&meta, at.minus(Duration::from_secs(1)), false)),
        Reply::Alive,
        "wrong timestamp"
    );
    let higher = now(&world);
    assert_eq!(exec(&mut world, end(&meta, EndKind::Commit(higher), &["k"])), ended(higher));
    assert_eq!(exec(&mut world, recover(&meta, locked, false)), ended(higher));
    assert_eq!(exec(&mut world, recover(&meta, locked, true)), ended(higher));
    exec(&mut world, resolve(&meta, Outcome::Committed { at: higher }, "k", &[]));
    exec(&mut world, record(RecordOp::Collect { metas: vec![meta.clone()] }));
    assert_eq!(exec(&mut world, recover(&meta, locked, false)), ended(higher));
    assert_eq!(text(world.get("k")).as_deref(), Some("2"));
}

#[test]
fn aborted_record_ignores_delayed_duplicates() {
    let mut world = world();
    let meta = meta(&world, 10, "a");
    let at = now(&world);
    let locked = lock_timestamp(&exec(&mut world, txn(&meta, at, 1, write("k", "2"))));
    assert_eq!(exec(&mut world, stage(&meta, locked, &[("k", 1), ("l", 1)])), Reply::Staged);
    assert_eq!(exec(&mut world, recover(&meta, locked, false)), ABORTED);
    let heartbeat = record(RecordOp::Heartbeat { meta: meta.clone(), lock_spans: Vec::new() });
    for copy in [
        stage(&meta, locked, &[("k", 1), ("l", 1)]),
        end(&meta, EndKind::Commit(locked), &["k"]),
        recover(&meta, locked, true),
        heartbeat,
    ] {
        assert_eq!(exec(&mut world, copy.clone()), ABORTED, "{copy:?}");
    }
}

#[test]
fn staged_record_is_unchanged_by_restaging_heartbeats_and_pushes() {
    let mut world = world();
    let meta = meta(&world, 10, "a");
    let at = now(&world);
    let locked = lock_timestamp(&exec(&mut world, txn(&meta, at, 1, write("k", "2"))));
    let in_flight = vec![InFlightWrite { key: user("k"), seq: Seq(1) }];
    let staging = Some(TxnState::Staging(Staged { at: locked, in_flight: in_flight.clone() }));
    assert_eq!(exec(&mut world, stage(&meta, locked, &[("k", 1)])), Reply::Staged);
    let heartbeat = record(RecordOp::Heartbeat { meta: meta.clone(), lock_spans: Vec::new() });
    assert_eq!(exec(&mut world, heartbeat), Reply::Alive);
    assert_eq!(state(&mut world, &meta), staging);
    let later = now(&world);
    assert_eq!(exec(&mut world, stage(&meta, later, &[("l", 2)])), Reply::Staged);
    assert_eq!(state(&mut world, &meta), staging);
    // The commit may have been acknowledged at `locked`. A reader that began at or above it must wait; an earlier
    // reader may pass.
    let above = PushKind::Timestamp { above: locked, limit: locked };
    let waiting = Reply::Pushed(PushResult::Waiting { waits_for: vec![], is_staged: true });
    assert_eq!(exec(&mut world, push(&meta, above)), waiting);
    assert_eq!(exec(&mut world, push(&meta, PushKind::Uncertainty { limit: locked })), waiting);
    let below = locked.minus(Duration::from_millis(1));
    let passes = PushKind::Timestamp { above: below, limit: below };
    assert_eq!(exec(&mut world, push(&meta, passes)), Reply::Pushed(PushResult::Passed));
    assert_eq!(exec(&mut world, push(&meta, PushKind::End)), waiting);
    // The coordinator has stopped heartbeating, so a pusher must recover the transaction.
    world.run_for(Duration::from_secs(7));
    let indeterminate = Reply::Pushed(PushResult::Indeterminate(Staged { at: locked, in_flight }));
    assert_eq!(exec(&mut world, push(&meta, PushKind::End)), indeterminate);
    assert_eq!(state(&mut world, &meta), staging);
}

#[test]
fn push_outlives_lease_but_does_not_affect_staged_txn() {
    let mut world = world();
    // A low-priority transaction is pushed by readers, and must refresh to the higher timestamp.
    let weak = TxnMeta { priority: Priority::Low, ..meta(&world, 10, "a") };
    let staged = meta(&world, 11, "b");
    let at = now(&world);
    let pushed = lock_timestamp(&exec(&mut world, txn(&weak, at, 1, write("k", "2"))));
    let other = lock_timestamp(&exec(&mut world, txn(&staged, at, 1, write("l", "2"))));
    assert_eq!(exec(&mut world, stage(&staged, other, &[("l", 1)])), Reply::Staged);
    let p = now(&world);
    let kind = PushKind::Timestamp { above: p, limit: p };
    assert_eq!(exec(&mut world, push(&weak, kind)), Reply::Pushed(PushResult::Passed));
    let rejected = |response: &Result<RangeReply, RangeError>| matches!(response, Err(RangeError::Txn(TxnRejection::Pushed { above })) if *above >= p);
    let response = try_exec(&mut world, end(&weak, EndKind::Commit(pushed), &["k"]));
    assert!(rejected(&response), "{response:?}");
    let transferee = world.follower();
    try_exec(&mut world, Command::Admin(Admin::TransferLeader { to: transferee })).unwrap();
    world.run_until("the transferee leads", |world| world.leader(USER) == Some(transferee));
    world.write(3, put("z", "1")).unwrap();
    let response = try_exec(&mut world, end(&weak, EndKind::Commit(p), &["k"]));
    assert!(rejected(&response), "{response:?}");
    assert_eq!(exec(&mut world, end(&staged, EndKind::Commit(other), &["l"])), ended(other));
    let above = now(&world);
    assert_eq!(exec(&mut world, end(&weak, EndKind::Commit(above), &["k"])), ended(above));
}

#[test]
fn readers_push_a_pending_txn_until_its_commit_is_rejected() {
    let mut world = world();
    let (writer, at) = (meta(&world, 10, "a"), now(&world));
    let locked = lock_timestamp(&exec(&mut world, txn(&writer, at, 1, write("k", "2"))));
    let above = now(&world).max(locked);
    let limit = above.plus(Duration::from_millis(100));
    let pushed = exec(&mut world, push(&writer, PushKind::Timestamp { above, limit }));
    assert_eq!(pushed, Reply::Pushed(PushResult::Passed));
    world.run_for(Duration::from_millis(300));
    let rejected = try_exec(&mut world, end(&writer, EndKind::Commit(locked), &["k"]));
    assert_eq!(rejected, Err(RangeError::Txn(TxnRejection::Pushed { above: limit })), "above the reader's uncertainty");
    let later = now(&world);
    let waiting = Reply::Pushed(PushResult::Waiting { waits_for: vec![], is_staged: false });
    assert_eq!(exec(&mut world, push(&writer, PushKind::Timestamp { above: later, limit: later })), waiting);
    assert_eq!(exec(&mut world, end(&writer, EndKind::Commit(limit.next()), &["k"])), ended(limit.next()));
}

#[test]
fn commit_without_refresh_moves_above_push_and_extends_locks() {
    let mut world = world();
    let weak = TxnMeta { isolation: Isolation::ReadCommitted, ..meta(&world, 10, "a") };
    let (other, at) = (meta(&world, 11, "b"), now(&world));
    exec(&mut world, txn(&weak, at, 1, write("a", "2")));
    let (durable, lock) = (Box::new(TxnHeader { durable: true, ..header(&weak, at, 2) }), Some(Strength::Exclusive));
    exec(&mut world, Command::Txn { header: durable, op: TxnOp::Get { key: user("k"), lock } });
    let p = now(&world);
    let kind = PushKind::Timestamp { above: p, limit: p };
    assert_eq!(exec(&mut world, push(&weak, kind)), Reply::Pushed(PushResult::Passed));
    let local = vec![user("a"), user("k")];
    let commit = EndTxn { local, ..EndTxn::new(weak, EndKind::Commit(at), Vec::new()) };
    let commit = record(RecordOp::End(commit));
    let done = exec(&mut world, commit.clone());
    let Reply::Ended(Outcome::Committed { at: moved }) = done else { panic!("{done:?}") };
    assert!(moved > p, "{moved} is at or below the push to {p}");
    assert_eq!(exec(&mut world, commit), ended(moved), "a duplicate");
    let late = lock_timestamp(&exec(&mut world, txn(&other, at, 1, write("k", "2"))));
    assert!(late > moved, "{late} is at or below {moved}, up to which k was locked");
}

#[test]
fn resolution_drops_stray_and_rolled_back_intents() {
    let mut world = world();
    let meta = meta(&world, 10, "a");
    let at = now(&world);
    let locked = lock_timestamp(&exec(&mut world, txn(&meta, at, 1, write("k", "2"))));
    let taken_back = lock_timestamp(&exec(&mut world, txn(&meta, at, 2, write("l", "3"))));
    let commit = locked.max(taken_back);
    let stray = now(&world).max(commit.next());
    exec(&mut world, txn(&meta, stray, 3, write("m", "4")));
    let ignored = [SeqRange { from: Seq(2), to: Seq(2) }];
    for key in ["k", "l", "m"] {
        exec(&mut world, resolve(&meta, Outcome::Committed { at: commit }, key, &ignored));
    }
    assert_eq!(text(world.get("k")).as_deref(), Some("2"));
    assert_eq!((world.get("l"), world.get("m")), (None, None));
}

#[test]
fn logical_request_commits_once_across_txn_retries() {
    for by_recovery in [false, true] {
        let mut world = world();
        let logical_request = new_request_id(&world, 99);
        let mine = TxnMeta { commit_id: logical_request, ..meta(&world, 10, "a") };
        let retry = TxnMeta { commit_id: logical_request, ..meta(&world, 11, "a") };
        let at = now(&world);
        let locked = lock_timestamp(&exec(&mut world, txn(&mine, at, 1, write("k", "2"))));
        assert_eq!(exec(&mut world, stage(&mine, locked, &[("k", 1)])), Reply::Staged);
        let verdict =
            if by_recovery { recover(&mine, locked, true) } else { end(&mine, EndKind::Commit(locked), &["k"]) };
        assert_eq!(exec(&mut world, verdict), ended(locked));
        exec(&mut world, resolve(&mine, Outcome::Committed { at: locked }, "k", &[]));
        exec(&mut world, record(RecordOp::Collect { metas: vec![mine.clone()] }));
        world.write(50, put("k", "other")).unwrap();
        let already = |response: &Result<RangeReply, RangeError>| matches!(response, Err(RangeError::Txn(TxnRejection::AlreadyCommitted { at, .. })) if *at == locked);
        let later = now(&world);
        for copy in [
            txn(&retry, later, 1, write("k", "2")),
            stage(&retry, later, &[("k", 1)]),
            end(&retry, EndKind::Commit(later), &["k"]),
        ] {
            let response = try_exec(&mut world, copy.clone());
            assert!(already(&response), "{copy:?}: {response:?}");
        }
        assert_eq!(text(world.get("k")).as_deref(), Some("other"));
    }
}

#[test]
fn commit_below_dedup_floor_is_rejected() {
    let mut world = world();
    let (old, logical_request) = (meta(&world, 10, "a"), new_request_id(&world, 99));
    let until = world.time + Duration::from_secs(100);
    let mut n = 1000;
    // End a transaction now and then, so that there are dedup records to expire.
    while world.time < until {
        let other = meta(&world, n, "a");
        exec(&mut world, end(&other, EndKind::Abort, &[]));
        n += 1;
        world.run_for(Duration::from_secs(2));
    }
    let at = now(&world);
    let young = TxnMeta { commit_id: logical_request, ..meta(&world, 11, "a") };
    for of in [old, young] {
        for copy in [stage(&of, at, &[("k", 1)]), end(&of, EndKind::Commit(at), &["k"])] {
            let response = try_exec(&mut world, copy);
            assert!(matches!(response, Err(RangeError::TooOld { .. })), "{of:?}: {response:?}");
        }
    }
}

#[test]
fn old_retry_is_rejected_rather_than_scanning_many_versions() {
    let mut world = world();
    let issued = world.time - Duration::from_secs(70);
    let id = RequestId::new(issued.as_millis() as u64, 9, 99);
    let late = Command::Write { id, write: Write::Increment(Increment { key: user("n"), by: 1 }) };
    let (leader, at, mut batch) = (world.leader(USER).unwrap(), now(&world), WriteBatch::default());
    for n in 1..=5000 {
        mvcc::write(&mut batch, &user("n"), at.minus(Duration::from_micros(n)), Some(&[0; 8]), None);
    }
    world.disk(leader).0.write(&batch).unwrap();
    let response = try_exec(&mut world, late);
    assert!(matches!(response, Err(RangeError::TooOld { .. })), "{response:?}");
}

#[test]
fn refresh_blocks_later_writes_and_fails_on_versions_and_intents() {
    let mut world = world();
    let (mine, other) = (meta(&world, 10, "a"), meta(&world, 11, "b"));
    let from = now(&world);
    world.write(20, put("other", "1")).unwrap();
    let to = now(&world);
    let refresh = |key: &str| TxnOp::Refresh { spans: vec![RefreshSpan::new(KeySpan::point(user(key)), from)], to };
    assert!(try_exec(&mut world, txn(&mine, from, 0, refresh("k"))).is_ok());
    let above = lock_timestamp(&exec(&mut world, txn(&other, from, 1, write("k", "2"))));
    assert!(above > to, "{above} is at or below the refreshed timestamp {to}");
    let failed = |response: Result<RangeReply, RangeError>| {
        assert!(matches!(response, Err(RangeError::Txn(TxnRejection::RefreshFailed { .. }))), "{response:?}");
    };
    failed(try_exec(&mut world, txn(&mine, from, 0, refresh("other"))));
    let intent = lock_timestamp(&exec(&mut world, txn(&other, from, 2, write("l", "2"))));
    assert!(intent <= to);
    // With the wait policy `Block`, the refresh would push the intent's owner instead.
    let no_wait = TxnHeader { wait: Wait::Error, ..header(&mine, from, 0) };
    failed(try_exec(&mut world, Command::Txn { header: Box::new(no_wait), op: refresh("l") }));
}

#[test]
fn write_lands_above_reads_and_stale_duplicate_is_rejected() {
    let mut world = world();
    let (mine, other) = (meta(&world, 10, "a"), meta(&world, 11, "b"));
    let at = now(&world);
    assert!(try_exec(&mut world, txn(&other, at, 1, TxnOp::Get { key: user("k"), lock: None })).is_ok());
    let before = at.minus(Duration::from_millis(1));
    let first = lock_timestamp(&exec(&mut world, txn(&mine, before, 1, write("k", "first"))));
    assert!(first > at, "{first} is at or below the read at {at}");
    exec(&mut world, txn(&mine, before, 2, write("k", "between")));
    exec(&mut world, txn(&mine, before, 3, write("k", "second")));
    // The intent no longer holds any trace of the first write.
    let copy = try_exec(&mut world, txn(&mine, before, 1, write("k", "first")));
    assert!(matches!(copy, Err(RangeError::Txn(TxnRejection::StaleWrite { .. }))), "{copy:?}");
    let seen = exec(&mut world, txn(&mine, first, 4, TxnOp::Get { key: user("k"), lock: None }));
    let Reply::Txn { result: TxnOpResult::Row(Some(row)), .. } = seen else { panic!("{seen:?}") };
    assert_eq!(&row.value[..], b"second");
}

#[test]
fn leader_without_lease_does_not_acknowledge_resolution() {
    let mut world = world();
    let old = world.leader(USER).unwrap();
    World::isolate(&[1, 2, 3], old, &mut world.cut);
    World::isolate(&[1, 2, 3], old, &mut world.cut_liveness);
    // A new leader could hold locks that the old one does not know about.
    let elsewhere = |world: &World| world.nodes.iter().any(|(store, node)| *store != old && node.leads(USER));
    world.run_until("another leader", elsewhere);
    let meta = meta(&world, 10, "a");
    let at = now(&world);
    let caller = world.submit(old, resolve(&meta, Outcome::Committed { at }, "k", &[]));
    world.run_for(Duration::from_secs(8));
    assert!(!matches!(world.responses.get(&caller), Some(Ok(_))), "{:?}", world.responses.get(&caller));
}

#[test]
fn deposed_leader_does_not_serve_a_transaction_that_has_written_at_its_successor() {
    let mut world =
        World::with_times(LivenessConfig::with_one_pace(Duration::from_millis(500), Duration::from_millis(100)));
    world.write(1, put("k", "1")).unwrap();
    let (old, mine, other, at) =
        (world.leader(USER).unwrap(), meta(&world, 10, "k"), meta(&world, 11, "k"), now(&world));
    World::isolate(&[1, 2, 3], old, &mut world.cut);
    let successor =
        |world: &World| world.nodes.iter().find(|(store, node)| **store != old && node.leads(USER)).map(|it| *it.0);
    world.run_until("another leader", |world| successor(world).is_some());
    world.request(successor(&world).unwrap(), txn(&mine, at, 1, write("k", "2"))).unwrap();

    let get = TxnOp::Get { key: user("k"), lock: None };
    let historical = Box::new(TxnHeader { historical: true, ..header(&other, at, 1) });
    let served = world.request(old, Command::Txn { header: historical, op: get.clone() });
    assert!(served.is_ok() && world.nodes[&old].leads(USER), "the old lease must cover the timestamp: {served:?}");
    let read = world.request(old, txn(&mine, at, 2, get));
    assert!(read.is_err(), "the transaction has missed its own write: {read:?}");
}

#[test]
fn large_intents_are_resolved_in_batches() {
    let mut world = world();
    let meta = meta(&world, 10, "a");
    let (at, large) = (now(&world), "x".repeat(3 << 20));
    let names = ["l1", "l2", "l3", "l4", "l5"];
    for (name, seq) in names.iter().zip(1..) {
        exec(&mut world, txn(&meta, at, seq, write(name, &large)));
    }
    let commit = now(&world);
    let span = ResolveTarget::Span(KeySpan::new(user("l"), user("m")).unwrap());
    // An entry must fit into a message. One value exceeds the limit for a span, and three exceed that for keys.
    let keys = ResolveTarget::Keys(names.map(user).into());
    for (target, resume) in [(span, Some(user("l2"))), (keys.clone(), Some(user("l5"))), (keys, None)] {
        let outcome = Outcome::Committed { at: commit };
        let resolve = Resolve { meta: meta.clone(), outcome, ignored: Vec::new(), target };
        let reply = exec(&mut world, Command::Resolve(Box::new(resolve)));
        assert_eq!(reply, Reply::Resolved { resume, should_yield: false });
    }
    for name in names {
        assert_eq!(world.get(name).map(|value| value.len()), Some(large.len()), "{name}");
    }
}

#[test]
fn range_delete_does_not_carry_the_large_values_that_a_savepoint_keeps() {
    let mut world = world();
    let meta = meta(&world, 10, "a");
    let (at, large) = (now(&world), "x".repeat(3 << 20));
    let names = ["l1", "l2", "l3", "l4", "l5"];
    for (value, seqs) in [(&large[..], 1..), ("small", 6..)] {
        for (name, seq) in names.iter().zip(seqs) {
            exec(&mut world, txn(&meta, at, seq, write(name, value)));
        }
    }
    let delete = TxnOp::DeleteRange { span: KeySpan::new(user("l"), user("m")).unwrap(), keys_max: 100 };
    // The savepoint lies between the large values and the small ones.
    let header = Box::new(TxnHeader { keep_from: Seq(6), ..header(&meta, at, 11) });
    let Reply::Txn { result: response, .. } = exec(&mut world, Command::Txn { header, op: delete }) else {
        panic!("deleted")
    };
    assert_eq!(response, TxnOpResult::Deleted { keys: names.map(user).into(), resume: None });
}

#[test]
fn oversized_command_is_rejected_and_range_continues() {
    let mut world = world();
    let value = Bytes::from(vec![0; 8 << 20]);
    let ops = (0..6).map(|n| BatchOp::Put { key: user(&format!("l{n}")), value: value.clone() }).collect();
    let rejected = world.write(3, Write::Batch { ops });
    assert!(matches!(rejected, Err(RangeError::Invalid { .. })), "{rejected:?}");
    world.write(4, put("k", "2")).unwrap();
}

#[test]
fn scan_and_refresh_of_many_keys_are_paginated() {
    let mut world = world();
    let ops = (0..5000).map(|n| BatchOp::Delete { key: user(&format!("l{n:04}")) }).collect();
    world.write(3, Write::Batch { ops }).unwrap();
    world.write(4, put("m", "1")).unwrap();
    let (meta, from) = (meta(&world, 10, "a"), now(&world));
    world.write(5, put("z", "1")).unwrap();
    let to = now(&world);
    let (mut rest, mut pieces) = (KeySpan::new(user("l"), user("n")).unwrap(), Vec::new());
    let scan = |span| TxnOp::Scan { span, reverse: false, rows_max: 1, bytes_max: 1 << 20 };
    while rest.start < rest.end {
        let spans = [KeySpan::point(user("b")), rest.clone()].map(|span| RefreshSpan::new(span, from)).to_vec();
        let refreshed = exec(&mut world, txn(&meta, from, 0, TxnOp::Refresh { spans, to }));
        let scanned = exec(&mut world, txn(&meta, from, 1, scan(rest.clone())));
        let Reply::Txn { result: TxnOpResult::Rows(found), .. } = scanned else { panic!("{scanned:?}") };
        let (done, resume) = (if found.resume.is_some() { 1 } else { 2 }, found.resume.clone());
        assert_eq!(refreshed, Reply::Txn { result: TxnOpResult::Refreshed { done, resume }, locked: None });
        pieces.push(found.rows.len());
        rest.start = found.resume.unwrap_or(rest.end.clone());
    }
    assert_eq!(pieces, [0, 1]);
}

/// Builds a batch that writes `k` with sequence number 1, and also stages the record at `at`.
fn write_and_stage(meta: &TxnMeta, at: Timestamp) -> Command {
    let in_flight = vec![InFlightWrite { key: user("k"), seq: Seq(1) }];
    let staging = Some(Box::new(Staging { in_flight, lock_spans: vec![KeySpan::point(user("k"))] }));
    let op = TxnOp::Batch { writes: vec![(user("k"), Some(Bytes::from_static(b"2")))] };
    Command::Txn { header: Box::new(TxnHeader { staging, ..header(meta, at, 1) }), op }
}

#[test]
fn write_stages_the_record_or_reports_a_higher_timestamp() {
    for obstacle in ["none", "read", "push"] {
        let mut world = world();
        let (meta, at) = (TxnMeta { isolation: Isolation::Snapshot, ..meta(&world, 10, "a") }, now(&world));
        if obstacle == "read" {
            exec(&mut world, txn(&meta, at, 0, query_intent("k", 1, at)));
        } else if obstacle == "push" {
            let pushed = exec(&mut world, push(&meta, PushKind::Timestamp { above: at, limit: at }));
            assert_eq!(pushed, Reply::Pushed(PushResult::Passed));
        }
        // The second request is a duplicate.
        for _ in 0..2 {
            let locked = lock_timestamp(&exec(&mut world, write_and_stage(&meta, at)));
            let is_staged = matches!(state(&mut world, &meta), Some(TxnState::Staging(_)));
            assert_eq!((is_staged, locked > at), (obstacle != "push", obstacle != "none"), "{obstacle}");
            assert_eq!(exec(&mut world, txn(&meta, at, 0, query_intent("k", 1, locked))), intent_found(true));
        }
    }
}

#[test]
fn staging_write_of_an_aborted_transaction_leaves_no_intent() {
    let mut world = world();
    let (meta, at) = (meta(&world, 10, "a"), now(&world));
    assert_eq!(exec(&mut world, end(&meta, EndKind::Abort, &[])), ABORTED);
    assert_eq!(try_exec(&mut world, write_and_stage(&meta, at)), Err(RangeError::Txn(TxnRejection::Aborted)));
    assert_eq!(exec(&mut world, txn(&meta, at, 0, query_intent("k", 1, at))), intent_found(false));
}

#[test]
fn commit_resolves_local_locks_even_after_a_recovery_and_keeps_the_record_for_the_others() {
    let mut world = world();
    let mut metas = Vec::new();
    for (n, is_recovered) in [(10, false), (11, true)] {
        world.run_for(Duration::from_millis(100));
        let (meta, at) = (meta(&world, n, "a"), now(&world));
        assert_eq!(lock_timestamp(&exec(&mut world, write_and_stage(&meta, at))), at);
        if is_recovered {
            assert_eq!(exec(&mut world, recover(&meta, at, true)), ended(at));
        }
        let commit = EndTxn::new(meta.clone(), EndKind::Commit(at), vec![KeySpan::point(user("z"))]);
        assert_eq!(exec(&mut world, record(RecordOp::End(EndTxn { local: vec![user("k")], ..commit }))), ended(at));
        assert_eq!(exec(&mut world, write_and_stage(&meta, at)), ended(at), "a delayed duplicate");
        let later = now(&world);
        assert_eq!(exec(&mut world, txn(&meta, at, 0, query_intent("k", 1, later))), intent_found(false));
        assert_eq!(text(world.get("k")).as_deref(), Some("2"));
        metas.push(meta);
    }
    let has_record = |world: &mut World, meta: &TxnMeta| match exec(world, push(meta, PushKind::End)) {
        Reply::Pushed(PushResult::Final { outcome: Outcome::Committed { .. }, lock_spans, .. }) => {
            !lock_spans.is_empty()
        }
        other => panic!("{other:?}"),
    };
    assert!(metas.iter().all(|meta| has_record(&mut world, meta)));
    assert_eq!(exec(&mut world, record(RecordOp::Collect { metas: metas.clone() })), Reply::Collected);
    assert!(!metas.iter().any(|meta| has_record(&mut world, meta)));
}

#[test]
fn earlier_values_leave_their_lock_and_are_deleted_with_it() {
    let mut world = world();
    let (meta, at) = (meta(&world, 10, "a"), now(&world));
    let external = |world: &World| {
        let (engine, _) = world.disk(world.leader(USER).unwrap());
        let is_stored = |seq: &u32| {
            let physical = flotilla_storage::keys::external_value(&user("l"), meta.id, Seq(*seq));
            flotilla_storage::engine::Reader::get(engine, &physical).unwrap().is_some()
        };
        (1..=7).filter(is_stored).collect::<Vec<u32>>()
    };
    let (mut commit, ignored) = (at, vec![SeqRange { from: Seq(3), to: Seq(7) }]);
    for seq in 1..=7 {
        let header = Box::new(TxnHeader { keep_from: Seq(1), ..header(&meta, at, seq) });
        commit = lock_timestamp(&exec(&mut world, Command::Txn { header, op: write("l", &format!("value {seq}")) }));
    }
    world.run_for(Duration::from_millis(100));
    assert_eq!(external(&world), [1, 2, 3, 4, 5, 6]);

    let header = Box::new(TxnHeader { ignored: ignored.clone(), ..header(&meta, at, 8) });
    let op = TxnOp::Locks { keys: vec![user("l")], op: flotilla_types::LockOp::Release };
    exec(&mut world, Command::Txn { header, op });
    world.run_for(Duration::from_millis(100));
    assert_eq!(external(&world), [1, 2]);

    exec(&mut world, resolve(&meta, Outcome::Committed { at: commit }, "l", &ignored));
    world.run_for(Duration::from_millis(100));
    assert_eq!((external(&world), world.get("l")), (Vec::new(), Some(Bytes::from_static(b"value 2"))));
}
