//! The rules of parallel commit and of records, one by one, at a range: each test fails if the rule that it names is broken.
//! The simulation finds such breaks, too, after some dozen seeds (docs/design/simulation.md); here they have a name.

use std::time::Duration;

use bytes::Bytes;
use flotilla_storage::engine::{Engine as _, WriteBatch};
use flotilla_storage::mvcc;
use flotilla_types::{
    Admin, BatchOp, Command, EndKind, EndTxn, InFlightWrite, Increment, Isolation, KeySpan, Outcome, Priority,
    PushKind, PushResult, QueryTxn, RangeError, RangeReply, RecordOp, Reply, RequestId, Resolve, ResolveTarget, Seq,
    SeqRange, Staged, Strength, Timestamp, TxnHeader, TxnMeta, TxnOp, TxnOpResult, TxnRejection, TxnState, Write,
};

use crate::world::txns::{
    born, end, header, laid, meta, now, once, prove, push, record, recover, resolve, stage, told, txn, write,
};
use crate::world::{USER, World, put, text, user};

fn proven(there: bool) -> Reply {
    Reply::Txn { result: TxnOpResult::IntentFound(there), locked: None }
}

fn ended(at: Timestamp) -> Reply {
    Reply::Ended(Outcome::Committed { at })
}

const ABORTED: Reply = Reply::Ended(Outcome::Aborted);

fn state(world: &mut World, meta: &TxnMeta) -> Option<TxnState> {
    let query = QueryTxn { meta: meta.clone(), abort_if_open: false, waits_for: None };
    let Reply::Queried { status, .. } = told(world, record(RecordOp::Query(query))) else { panic!("queried") };
    status
}

fn world() -> World {
    let mut world = World::new();
    world.write(1, put("a", "1")).unwrap();
    world.write(2, put("k", "1")).unwrap();
    world
}

#[test]
fn what_was_missing_at_a_timestamp_never_comes_at_or_below_it_not_even_from_its_own_transaction() {
    let mut world = world();
    let meta = meta(&world, 10, "a");
    let at = now(&world);
    assert_eq!(told(&mut world, txn(&meta, at, 0, prove("k", 1, at))), proven(false));
    let late = told(&mut world, txn(&meta, at, 1, write("k", "2")));
    assert!(laid(&late) > at, "{late:?}");
    assert_eq!(told(&mut world, txn(&meta, at, 0, prove("k", 1, at))), proven(false), "it lies above");
    assert_eq!(told(&mut world, txn(&meta, at, 0, prove("k", 1, laid(&late)))), proven(true));
}

#[test]
fn a_write_is_proven_by_its_number_and_timestamp_and_not_while_it_is_under_way() {
    let mut world = world();
    let meta = meta(&world, 10, "a");
    let at = now(&world);
    let leader = world.leader(USER).unwrap();
    let wrote = world.ask(leader, txn(&meta, at, 1, write("k", "2")));
    let proof = world.ask(leader, txn(&meta, at, 0, prove("k", 1, at)));
    world.run_until("both answers", |world| [wrote, proof].iter().all(|token| world.answers.contains_key(token)));
    let locked = laid(&world.answers[&wrote].clone().unwrap().reply);
    assert_eq!(locked, at);
    assert_eq!(world.answers[&proof].clone().unwrap().reply, proven(true), "it waited for the write");
    assert_eq!(told(&mut world, txn(&meta, at, 0, prove("k", 2, at))), proven(false), "another number");
    let before = Timestamp { wall: at.wall - 1, logical: 0 };
    assert_eq!(told(&mut world, txn(&meta, at, 0, prove("k", 1, before))), proven(false), "above");
}

#[test]
fn a_final_record_is_not_overruled_by_a_recovery_that_comes_late() {
    let mut world = world();
    let meta = meta(&world, 10, "a");
    let at = now(&world);
    let locked = laid(&told(&mut world, txn(&meta, at, 1, write("k", "2"))));
    assert_eq!(told(&mut world, stage(&meta, locked, &[("k", 1)])), Reply::Staged);
    assert_eq!(told(&mut world, recover(&meta, at.minus(Duration::from_secs(1)), false)), Reply::Alive, "of another");
    let higher = now(&world);
    assert_eq!(told(&mut world, end(&meta, EndKind::Commit(higher), &["k"])), ended(higher));
    assert_eq!(told(&mut world, recover(&meta, locked, false)), ended(higher));
    assert_eq!(told(&mut world, recover(&meta, locked, true)), ended(higher));
    told(&mut world, resolve(&meta, Outcome::Committed { at: higher }, "k", &[]));
    told(&mut world, record(RecordOp::Collect { meta: meta.clone() }));
    assert_eq!(told(&mut world, recover(&meta, locked, false)), ended(higher));
    assert_eq!(text(world.get("k")).as_deref(), Some("2"));
}

#[test]
fn an_aborted_record_stays_so_whatever_copy_comes() {
    let mut world = world();
    let meta = meta(&world, 10, "a");
    let at = now(&world);
    let locked = laid(&told(&mut world, txn(&meta, at, 1, write("k", "2"))));
    assert_eq!(told(&mut world, stage(&meta, locked, &[("k", 1), ("l", 1)])), Reply::Staged);
    assert_eq!(told(&mut world, recover(&meta, locked, false)), ABORTED);
    let beat = record(RecordOp::Heartbeat { meta: meta.clone(), lock_spans: Vec::new() });
    for copy in [
        stage(&meta, locked, &[("k", 1), ("l", 1)]),
        end(&meta, EndKind::Commit(locked), &["k"]),
        recover(&meta, locked, true),
        beat,
    ] {
        assert_eq!(told(&mut world, copy.clone()), ABORTED, "{copy:?}");
    }
}

#[test]
fn what_is_staged_is_staged_once_and_neither_heartbeats_nor_pushes_change_it() {
    let mut world = world();
    let meta = meta(&world, 10, "a");
    let at = now(&world);
    let locked = laid(&told(&mut world, txn(&meta, at, 1, write("k", "2"))));
    let in_flight = vec![InFlightWrite { key: user("k"), seq: Seq(1) }];
    let staging = Some(TxnState::Staging(Staged { at: locked, in_flight: in_flight.clone() }));
    assert_eq!(told(&mut world, stage(&meta, locked, &[("k", 1)])), Reply::Staged);
    let beat = record(RecordOp::Heartbeat { meta: meta.clone(), lock_spans: Vec::new() });
    assert_eq!(told(&mut world, beat), Reply::Alive);
    assert_eq!(state(&mut world, &meta), staging);
    let later = now(&world);
    assert_eq!(told(&mut world, stage(&meta, later, &[("l", 2)])), Reply::Staged);
    assert_eq!(state(&mut world, &meta), staging);
    // It may have been acknowledged at `locked`: a reader that began above has to wait, one that began below passes.
    let above = PushKind::Timestamp { above: locked, limit: locked };
    assert_eq!(told(&mut world, push(&meta, above)), Reply::Pushed(PushResult::Waiting { waits_for: vec![] }));
    assert_eq!(
        told(&mut world, push(&meta, PushKind::Uncertainty { limit: locked })),
        Reply::Pushed(PushResult::Waiting { waits_for: vec![] })
    );
    let below = locked.minus(Duration::from_millis(1));
    let passes = PushKind::Timestamp { above: below, limit: below };
    assert_eq!(told(&mut world, push(&meta, passes)), Reply::Pushed(PushResult::Passed));
    assert_eq!(told(&mut world, push(&meta, PushKind::End)), Reply::Pushed(PushResult::Waiting { waits_for: vec![] }));
    // Nobody hears of its coordinator: whoever pushes has to prove it.
    world.pass(Duration::from_secs(7));
    let indeterminate = Reply::Pushed(PushResult::Indeterminate(Staged { at: locked, in_flight }));
    assert_eq!(told(&mut world, push(&meta, PushKind::End)), indeterminate);
    assert_eq!(state(&mut world, &meta), staging);
}

#[test]
fn a_pushed_transaction_commits_above_the_push_also_under_the_next_lease_and_what_was_staged_before_may_stay() {
    let mut world = world();
    // It gives way to readers, and has to refresh up there.
    let weak = TxnMeta { priority: Priority::Low, ..meta(&world, 10, "a") };
    let staged = meta(&world, 11, "b");
    let at = now(&world);
    let pushed = laid(&told(&mut world, txn(&weak, at, 1, write("k", "2"))));
    let other = laid(&told(&mut world, txn(&staged, at, 1, write("l", "2"))));
    assert_eq!(told(&mut world, stage(&staged, other, &[("l", 1)])), Reply::Staged);
    let p = now(&world);
    let kind = PushKind::Timestamp { above: p, limit: p };
    assert_eq!(told(&mut world, push(&weak, kind)), Reply::Pushed(PushResult::Passed));
    let refused = |answer: &Result<RangeReply, RangeError>| matches!(answer, Err(RangeError::Txn(TxnRejection::Pushed { above })) if *above >= p);
    let answer = once(&mut world, end(&weak, EndKind::Commit(pushed), &["k"]));
    assert!(refused(&answer), "{answer:?}");
    let heir = world.follower();
    once(&mut world, Command::Admin(Admin::TransferLeader { to: heir })).unwrap();
    world.run_until("the heir leads", |world| world.leader(USER) == Some(heir));
    world.write(3, put("z", "1")).unwrap();
    let answer = once(&mut world, end(&weak, EndKind::Commit(p), &["k"]));
    assert!(refused(&answer), "{answer:?}");
    assert_eq!(told(&mut world, end(&staged, EndKind::Commit(other), &["l"])), ended(other));
    let above = now(&world);
    assert_eq!(told(&mut world, end(&weak, EndKind::Commit(above), &["k"])), ended(above));
}

#[test]
fn a_commit_that_needs_no_refresh_is_moved_above_the_push_and_its_locks_hold_up_to_there() {
    let mut world = world();
    let weak = TxnMeta { isolation: Isolation::ReadCommitted, ..meta(&world, 10, "a") };
    let (other, at) = (meta(&world, 11, "b"), now(&world));
    told(&mut world, txn(&weak, at, 1, write("a", "2")));
    told(&mut world, txn(&weak, at, 2, TxnOp::Get { key: user("k"), lock: Some(Strength::Exclusive) }));
    let p = now(&world);
    let kind = PushKind::Timestamp { above: p, limit: p };
    assert_eq!(told(&mut world, push(&weak, kind)), Reply::Pushed(PushResult::Passed));
    let local = vec![user("a"), user("k")];
    let commit = EndTxn { local, ..EndTxn::new(weak, EndKind::Commit(at), Vec::new()) };
    let commit = record(RecordOp::End(commit));
    let done = told(&mut world, commit.clone());
    let Reply::Ended(Outcome::Committed { at: moved }) = done else { panic!("{done:?}") };
    assert!(moved > p, "{moved} is at or below the push to {p}");
    assert_eq!(told(&mut world, commit), ended(moved), "a copy");
    let late = laid(&told(&mut world, txn(&other, at, 1, write("k", "2"))));
    assert!(late > moved, "{late} is at or below {moved}, up to which k was locked");
}

#[test]
fn a_stray_lock_above_the_commit_and_a_write_that_was_taken_back_only_go() {
    let mut world = world();
    let meta = meta(&world, 10, "a");
    let at = now(&world);
    let locked = laid(&told(&mut world, txn(&meta, at, 1, write("k", "2"))));
    let taken_back = laid(&told(&mut world, txn(&meta, at, 2, write("l", "3"))));
    let commit = locked.max(taken_back);
    let stray = now(&world).max(commit.next());
    told(&mut world, txn(&meta, stray, 3, write("m", "4")));
    let ignored = [SeqRange { from: Seq(2), to: Seq(2) }];
    for key in ["k", "l", "m"] {
        told(&mut world, resolve(&meta, Outcome::Committed { at: commit }, key, &ignored));
    }
    assert_eq!(text(world.get("k")).as_deref(), Some("2"));
    assert_eq!((world.get("l"), world.get("m")), (None, None));
}

#[test]
fn an_intention_is_done_once_whoever_comes_again_and_however_the_first_one_ended() {
    for by_recovery in [false, true] {
        let mut world = world();
        let intention = born(&world, 99);
        let mine = TxnMeta { commit_id: intention, ..meta(&world, 10, "a") };
        let twin = TxnMeta { commit_id: intention, ..meta(&world, 11, "a") };
        let at = now(&world);
        let locked = laid(&told(&mut world, txn(&mine, at, 1, write("k", "2"))));
        assert_eq!(told(&mut world, stage(&mine, locked, &[("k", 1)])), Reply::Staged);
        let verdict =
            if by_recovery { recover(&mine, locked, true) } else { end(&mine, EndKind::Commit(locked), &["k"]) };
        assert_eq!(told(&mut world, verdict), ended(locked));
        told(&mut world, resolve(&mine, Outcome::Committed { at: locked }, "k", &[]));
        told(&mut world, record(RecordOp::Collect { meta: mine.clone() }));
        world.write(50, put("k", "of another")).unwrap();
        let already = |answer: &Result<RangeReply, RangeError>| matches!(answer, Err(RangeError::Txn(TxnRejection::AlreadyCommitted { at, .. })) if *at == locked);
        let later = now(&world);
        for copy in [
            txn(&twin, later, 1, write("k", "2")),
            stage(&twin, later, &[("k", 1)]),
            end(&twin, EndKind::Commit(later), &["k"]),
        ] {
            let answer = once(&mut world, copy.clone());
            assert!(already(&answer), "{copy:?}: {answer:?}");
        }
        assert_eq!(text(world.get("k")).as_deref(), Some("of another"));
    }
}

#[test]
fn what_was_forgotten_cannot_come_again() {
    let mut world = world();
    let (old, intention) = (meta(&world, 10, "a"), born(&world, 99));
    let until = world.time + Duration::from_secs(100);
    let mut n = 1000;
    // Something ends now and then, so that there is something to forget.
    while world.time < until {
        let other = meta(&world, n, "a");
        told(&mut world, end(&other, EndKind::Abort, &[]));
        n += 1;
        world.pass(Duration::from_secs(2));
    }
    let at = now(&world);
    let young = TxnMeta { commit_id: intention, ..meta(&world, 11, "a") };
    for of in [old, young] {
        for copy in [stage(&of, at, &[("k", 1)]), end(&of, EndKind::Commit(at), &["k"])] {
            let answer = once(&mut world, copy);
            assert!(matches!(answer, Err(RangeError::TooOld { .. })), "{of:?}: {answer:?}");
        }
    }
}

#[test]
fn a_write_that_comes_late_is_not_looked_for_among_very_many_versions() {
    let mut world = world();
    let born = world.time - Duration::from_secs(70);
    let id = RequestId::new(born.as_millis() as u64, 9, 99);
    let late = Command::Write { id, write: Write::Increment(Increment { key: user("n"), by: 1 }) };
    let (leader, at, mut batch) = (world.leader(USER).unwrap(), now(&world), WriteBatch::default());
    for n in 1..=5000 {
        mvcc::write(&mut batch, &user("n"), at.minus(Duration::from_micros(n)), Some(&[0; 8]), None);
    }
    world.disk(leader).0.write(&batch).unwrap();
    let answer = once(&mut world, late);
    assert!(matches!(answer, Err(RangeError::TooOld { .. })), "{answer:?}");
}

#[test]
fn a_refresh_is_a_promise_and_fails_on_versions_and_on_intents() {
    let mut world = world();
    let (mine, other) = (meta(&world, 10, "a"), meta(&world, 11, "b"));
    let from = now(&world);
    world.write(20, put("other", "1")).unwrap();
    let to = now(&world);
    let refresh = |key: &str| TxnOp::Refresh { span: KeySpan::point(user(key)), from, to };
    assert!(once(&mut world, txn(&mine, from, 0, refresh("k"))).is_ok());
    let above = laid(&told(&mut world, txn(&other, from, 1, write("k", "2"))));
    assert!(above > to, "{above} is at or below what was promised up to {to}");
    let failed = |answer: Result<RangeReply, RangeError>| {
        assert!(matches!(answer, Err(RangeError::Txn(TxnRejection::RefreshFailed { .. }))), "{answer:?}");
    };
    failed(once(&mut world, txn(&mine, from, 0, refresh("other"))));
    let intent = laid(&told(&mut world, txn(&other, from, 2, write("l", "2"))));
    assert!(intent <= to);
    failed(once(&mut world, txn(&mine, from, 0, refresh("l"))));
}

#[test]
fn a_write_lies_above_what_others_read_and_a_late_copy_overwrites_nothing() {
    let mut world = world();
    let (mine, other) = (meta(&world, 10, "a"), meta(&world, 11, "b"));
    let at = now(&world);
    assert!(once(&mut world, txn(&other, at, 1, TxnOp::Get { key: user("k"), lock: None })).is_ok());
    let before = at.minus(Duration::from_millis(1));
    let first = laid(&told(&mut world, txn(&mine, before, 1, write("k", "first"))));
    assert!(first > at, "{first} is at or below the read at {at}");
    told(&mut world, txn(&mine, before, 2, write("k", "between")));
    told(&mut world, txn(&mine, before, 3, write("k", "second")));
    // Nothing is remembered of the first one any more.
    let copy = once(&mut world, txn(&mine, before, 1, write("k", "first")));
    assert!(matches!(copy, Err(RangeError::Txn(TxnRejection::StaleWrite { .. }))), "{copy:?}");
    let seen = told(&mut world, txn(&mine, first, 4, TxnOp::Get { key: user("k"), lock: None }));
    let Reply::Txn { result: TxnOpResult::Row(Some(row)), .. } = seen else { panic!("{seen:?}") };
    assert_eq!(&row.value[..], b"second");
}

#[test]
fn a_leader_without_a_lease_does_not_say_by_itself_that_a_committed_transaction_has_no_locks() {
    let mut world = world();
    let old = world.leader(USER).unwrap();
    World::isolate(&[1, 2, 3], old, &mut world.cut);
    World::isolate(&[1, 2, 3], old, &mut world.cut_liveness);
    // Another one leads by now, and has such a lock.
    let elsewhere = |world: &World| world.nodes.iter().any(|(store, node)| *store != old && node.leads(USER));
    world.run_until("another leader", elsewhere);
    let meta = meta(&world, 10, "a");
    let at = now(&world);
    let token = world.ask(old, resolve(&meta, Outcome::Committed { at }, "k", &[]));
    world.pass(Duration::from_secs(8));
    assert!(!matches!(world.answers.get(&token), Some(Ok(_))), "{:?}", world.answers.get(&token));
}

#[test]
fn large_values_are_resolved_a_few_at_a_time() {
    let mut world = world();
    let meta = meta(&world, 10, "a");
    let (at, large) = (now(&world), "x".repeat(3 << 20));
    let names = ["l1", "l2", "l3", "l4", "l5"];
    for (name, seq) in names.iter().zip(1..) {
        told(&mut world, txn(&meta, at, seq, write(name, &large)));
    }
    let commit = now(&world);
    let span = ResolveTarget::Span(KeySpan::new(user("l"), user("m")).unwrap());
    // An entry has to fit into a message: the first three are more than its share.
    for (target, resume) in [(span, Some(user("l4"))), (ResolveTarget::Keys(names.map(user).into()), None)] {
        let outcome = Outcome::Committed { at: commit };
        let resolve = Resolve { meta: meta.clone(), outcome, ignored: Vec::new(), target };
        assert_eq!(told(&mut world, Command::Resolve(Box::new(resolve))), Reply::Resolved { resume });
    }
    for name in names {
        assert_eq!(world.get(name).map(|value| value.len()), Some(large.len()), "{name}");
    }
}

#[test]
fn a_range_delete_locks_a_few_keys_at_a_time_if_a_savepoint_keeps_their_large_values() {
    let mut world = world();
    let meta = meta(&world, 10, "a");
    let (at, large) = (now(&world), "x".repeat(3 << 20));
    let names = ["l1", "l2", "l3", "l4", "l5"];
    for (value, seqs) in [(&large[..], 1..), ("small", 6..)] {
        for (name, seq) in names.iter().zip(seqs) {
            told(&mut world, txn(&meta, at, seq, write(name, value)));
        }
    }
    let delete = TxnOp::DeleteRange { span: KeySpan::new(user("l"), user("m")).unwrap(), keys_max: 100 };
    // The savepoint lies between the large values and the small ones.
    let header = Box::new(TxnHeader { keep_from: Seq(6), ..header(&meta, at, 11) });
    let Reply::Txn { result: answer, .. } = told(&mut world, Command::Txn { header, op: delete }) else {
        panic!("deleted")
    };
    let keys = names[..2].iter().map(|name| user(name)).collect();
    assert_eq!(answer, TxnOpResult::Deleted { keys, resume: Some(user("l3")) });
}

#[test]
fn a_command_that_no_follower_could_take_is_refused_and_the_range_goes_on() {
    let mut world = world();
    let value = Bytes::from(vec![0; 8 << 20]);
    let ops = (0..6).map(|n| BatchOp::Put { key: user(&format!("l{n}")), value: value.clone() }).collect();
    let refused = world.write(3, Write::Batch { ops });
    assert!(matches!(refused, Err(RangeError::Invalid { .. })), "{refused:?}");
    world.write(4, put("k", "2")).unwrap();
}

#[test]
fn very_many_keys_are_scanned_and_refreshed_piece_by_piece() {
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
        let refreshed = told(&mut world, txn(&meta, from, 0, TxnOp::Refresh { span: rest.clone(), from, to }));
        let scanned = told(&mut world, txn(&meta, from, 1, scan(rest.clone())));
        let Reply::Txn { result: TxnOpResult::Rows(found), .. } = scanned else { panic!("{scanned:?}") };
        let resume = found.resume.clone();
        assert_eq!(refreshed, Reply::Txn { result: TxnOpResult::Refreshed { resume }, locked: None });
        pieces.push(found.rows.len());
        rest.start = found.resume.unwrap_or(rest.end.clone());
    }
    assert_eq!(pieces, [0, 1]);
}
