//! Sample transactional commands, replies and errors, which [`super::samples`] includes.

use bytes::Bytes;
use flotilla_types::{
    AbortCause, AbortedBy, Command, Compare, ConditionalOp, ConditionalTxn, EndKind, EndTxn, InFlightWrite, Increment,
    Isolation, Key, KeySpan, LockIf, LockOp, LockOptions, LockedBy, OnePhaseCommit, Outcome, Priority, PushKind,
    PushResult, PushTxn, QueryTxn, RangeError, RecordOp, RefreshSpan, Reply, RequestId, Resolve, ResolveTarget, Row,
    ScanResult, Seq, SeqRange, Staged, Staging, Strength, Timestamp, TxnHeader, TxnId, TxnMeta, TxnOp, TxnOpResult,
    TxnRejection, TxnState, Wait, WaitsFor, Write, WriteResult, keys,
};
use flotilla_types::{PackedRows, Processing, RowPacker, ScanMany, ScanOutput, Scanned};

fn key(n: u8) -> Key {
    keys::user(&[n])
}

fn at(n: u64) -> Timestamp {
    Timestamp { wall: n, logical: n as u32 }
}

fn span() -> KeySpan {
    KeySpan { start: key(1), end: key(9) }
}

fn meta(isolation: Isolation, priority: Priority) -> TxnMeta {
    let (id, commit_id) = (TxnId([3; 16]), RequestId([4; 16]));
    TxnMeta {
        id,
        anchor: key(1),
        anchored_at: at(2),
        min_ts: at(1),
        isolation,
        priority,
        commit_id,
        gateway: flotilla_types::GatewayId { store: 7, boot: 9 },
    }
}

fn header(wait: Wait) -> TxnHeader {
    TxnHeader {
        meta: meta(Isolation::Serializable, Priority::Normal),
        read: at(5),
        write: at(6),
        limit: at(9),
        seq: Seq(7),
        read_seq: (wait == Wait::Error).then_some(Seq(0)),
        ignored: vec![SeqRange { from: Seq(2), to: Seq(4) }],
        reacquire_below: Seq(2),
        keep_from: Seq(1),
        recent_views: vec![Seq(0), Seq(2)],
        can_forward: true,
        historical: true,
        wait,
        durable: wait == Wait::Skip,
        locking: match wait {
            Wait::Block => LockOptions::default(),
            Wait::Error => LockOptions { condition: LockIf::Present, newest: true, omit_values: false },
            Wait::Skip => LockOptions { condition: LockIf::Absent, newest: false, omit_values: true },
        },
        held: [(key(1), at(4))].into(),
        staging: None,
        has_unreplicated_locks: wait == Wait::Error,
        has_unlocked_reads: wait == Wait::Block,
        needs_leader: wait == Wait::Error,
    }
}

fn waits_for() -> WaitsFor {
    WaitsFor {
        holder: meta(Isolation::Snapshot, Priority::Low),
        key: key(4),
        kind: PushKind::Uncertainty { limit: at(7) },
    }
}

fn staged() -> Staged {
    Staged { at: at(4), in_flight: vec![InFlightWrite { key: key(2), seq: Seq(3) }] }
}

fn conditional_txn() -> ConditionalTxn {
    let compares = vec![
        Compare { key: key(1), expected: None },
        Compare { key: key(2), expected: Some(Bytes::from_static(b"x")) },
    ];
    let success =
        vec![ConditionalOp::Write(key(1), Some(Bytes::from_static(b"y"))), ConditionalOp::Increment(key(3), -2)];
    ConditionalTxn { compares, success, failure: vec![ConditionalOp::Get(key(1)), ConditionalOp::Write(key(2), None)] }
}

pub(super) fn commands() -> Vec<Command> {
    let value = Bytes::from_static(b"value");
    let op = |op| Command::Txn { header: Box::new(header(Wait::Block)), op };
    let record = |op| Command::Record(Box::new(op));
    let resolve = |outcome, target| {
        let (meta, ignored) = (meta(Isolation::Snapshot, Priority::High), vec![SeqRange { from: Seq(1), to: Seq(1) }]);
        Command::Resolve(Box::new(Resolve { meta, outcome, ignored, target }))
    };
    let end = |kind, local| {
        let (meta, lock_spans) = (meta(Isolation::ReadCommitted, Priority::Low), vec![span()]);
        record(RecordOp::End(EndTxn {
            commit_max: Some(Timestamp::ZERO.next()),
            meta,
            kind,
            lock_spans,
            ignored: Vec::new(),
            local,
            succeeded: Some(true),
        }))
    };
    let push = |kind, pusher| {
        let (pushee, priority) = (meta(Isolation::Serializable, Priority::Normal), Priority::High);
        record(RecordOp::Push(PushTxn {
            pushee,
            kind,
            pusher,
            priority,
            lock_acquired_at: at(8),
            force: kind == PushKind::End,
        }))
    };
    let commit = |reads: Option<Vec<KeySpan>>| {
        let writes = vec![(key(1), None), (key(2), Some(Bytes::from_static(b"two")))];
        op(TxnOp::Commit(Box::new(OnePhaseCommit {
            writes,
            locks: vec![key(3)],
            commit_max: reads.as_ref().map(|_| Timestamp::ZERO.next()),
            reads,
        })))
    };
    let own = || meta(Isolation::Serializable, Priority::Normal);
    let staging = Some(Box::new(Staging { in_flight: staged().in_flight, lock_spans: vec![span()] }));
    let locked_read = RefreshSpan { span: KeySpan::point(key(2)), from: at(2), has_unreplicated_locks: true };
    vec![
        op(TxnOp::Get { key: key(1), lock: None }),
        op(TxnOp::Get { key: key(1), lock: Some(Strength::Shared) }),
        op(TxnOp::Get { key: key(1), lock: Some(Strength::Exclusive) }),
        op(TxnOp::Get { key: key(1), lock: Some(Strength::KeyShared) }),
        op(TxnOp::Get { key: key(1), lock: Some(Strength::NoKeyExclusive) }),
        op(TxnOp::Get { key: key(1), lock: Some(Strength::Removal) }),
        op(TxnOp::Locks { keys: vec![key(1), key(2)], op: LockOp::Validate { at: at(4) } }),
        op(TxnOp::Locks { keys: vec![key(1)], op: LockOp::Release }),
        op(TxnOp::Locks { keys: vec![key(1)], op: LockOp::QueryWait { holder: TxnId([3; 16]) } }),
        op(TxnOp::Locks { keys: vec![key(1)], op: LockOp::QueryQueue { strength: Strength::Shared } }),
        op(TxnOp::Locks { keys: vec![key(1)], op: LockOp::CancelWait { holder: TxnId([3; 16]) } }),
        op(TxnOp::Scan { span: span(), reverse: true, rows_max: 3, bytes_max: 4 }),
        op(scan_many(None)),
        op(scan_many(Some(value.clone()))),
        op(TxnOp::Write { key: key(1), value: Some(value.clone()), was_read: true }),
        op(TxnOp::Write { key: key(1), value: None, was_read: false }),
        op(TxnOp::CompareAndSet { key: key(1), expected: Some(value), new: None }),
        op(TxnOp::Increment(Increment { key: key(1), by: -7 })),
        op(TxnOp::DeleteRange { span: span(), keys_max: 7 }),
        op(TxnOp::FindRolledBack { span: span() }),
        op(TxnOp::Refresh { spans: vec![RefreshSpan::new(span(), at(3)), locked_read], to: at(4) }),
        op(TxnOp::Batch { writes: vec![(key(1), None), (key(2), Some(Bytes::from_static(b"two")))] }),
        op(TxnOp::GetMany { keys: vec![key(1), key(2)], lock: Some(Strength::Shared), bytes_max: 9 }),
        commit(None),
        commit(Some(Vec::new())),
        commit(Some(vec![span()])),
        op(TxnOp::QueryIntent { key: key(1), seq: Seq(3), at: at(4) }),
        end(EndKind::Stage(staged()), Vec::new()),
        Command::Txn {
            header: Box::new(TxnHeader { staging, ..header(Wait::Block) }),
            op: TxnOp::Batch { writes: vec![(key(2), None)] },
        },
        record(RecordOp::Recover { meta: own(), at: at(4), all_intents_found: true }),
        Command::Write { id: RequestId([7; 16]), write: Write::ConditionalTxn(Box::new(conditional_txn())) },
        Command::Txn { header: Box::new(header(Wait::Error)), op: TxnOp::Get { key: key(1), lock: None } },
        Command::Txn { header: Box::new(header(Wait::Skip)), op: TxnOp::Get { key: key(1), lock: None } },
        end(EndKind::Commit(at(9)), vec![key(1), key(2)]),
        end(EndKind::Abort, Vec::new()),
        record(RecordOp::Heartbeat { meta: own(), lock_spans: vec![span()] }),
        push(PushKind::Timestamp { above: at(1), limit: at(2) }, None),
        push(PushKind::Uncertainty { limit: at(2) }, Some(meta(Isolation::Snapshot, Priority::Low))),
        push(PushKind::End, None),
        record(RecordOp::Query(QueryTxn { meta: own(), abort_if_open: true, waits_for: None })),
        record(RecordOp::Query(QueryTxn { meta: own(), abort_if_open: false, waits_for: Some(waits_for()) })),
        record(RecordOp::Collect { metas: vec![own(), meta(Isolation::Snapshot, Priority::Low)] }),
        resolve(Outcome::Committed { at: at(9) }, ResolveTarget::Keys(vec![key(1), key(3)])),
        resolve(Outcome::Aborted, ResolveTarget::Span(span())),
        Command::Write { id: RequestId([7; 16]), write: Write::Increment(Increment { key: key(1), by: i64::MIN }) },
    ]
}

pub(super) fn replies() -> Vec<Reply> {
    let row = Row { key: key(1), value: Bytes::from_static(b"v"), timestamp: at(3) };
    let txn = |result| Reply::Txn { result, locked: Some(at(4)) };
    let ended = |outcome| PushResult::Final {
        outcome,
        ignored: vec![SeqRange { from: Seq(1), to: Seq(2) }],
        lock_spans: vec![span()],
    };
    let queried = |status| Reply::Queried { status, waits_for: vec![waits_for()] };
    let aborted =
        |aborted_by| queried(Some(TxnState::Ended { outcome: Outcome::Aborted, succeeded: None, aborted_by }));
    vec![
        Reply::Txn { result: TxnOpResult::Row(None), locked: None },
        txn(TxnOpResult::Row(Some(row.clone()))),
        txn(TxnOpResult::Rows(ScanResult { rows: vec![row.clone()], resume: Some(key(2)), skipped: 7 })),
        Reply::Write(WriteResult::ConditionalTxn { succeeded: Some(true), rows: Some(vec![None, Some(row)]) }),
        txn(scanned(ScanOutput::Rows(packed_row()))),
        txn(scanned(ScanOutput::Processed { output: Bytes::from_static(b"sum"), rows_read: 3 })),
        txn(scanned(ScanOutput::Declined)),
        txn(TxnOpResult::Written),
        txn(TxnOpResult::Compared { swapped: false, actual: Some(Bytes::new()) }),
        txn(TxnOpResult::Number(-1)),
        txn(TxnOpResult::Deleted { keys: vec![key(1)], resume: Some(key(2)) }),
        txn(TxnOpResult::Refreshed { done: 2, resume: None }),
        txn(TxnOpResult::Refreshed { done: 0, resume: Some(key(2)) }),
        Reply::Ended(Outcome::Committed { at: at(3) }),
        Reply::Ended(Outcome::Aborted),
        Reply::Alive,
        Reply::Pushed(PushResult::Passed),
        Reply::Pushed(PushResult::Waiting { waits_for: vec![waits_for()], is_staged: true }),
        Reply::Pushed(ended(Outcome::Aborted)),
        Reply::Pushed(ended(Outcome::Committed { at: at(3) })),
        queried(None),
        queried(Some(TxnState::Open { recorded: false })),
        queried(Some(TxnState::Open { recorded: true })),
        aborted(None),
        aborted(Some(AbortedBy { cause: AbortCause::HeartbeatExpired, pusher: None })),
        aborted(Some(AbortedBy { cause: AbortCause::Deadlock, pusher: Some(TxnId([6; 16])) })),
        aborted(Some(AbortedBy { cause: AbortCause::Priority, pusher: Some(TxnId([6; 16])) })),
        queried(Some(TxnState::Ended {
            outcome: Outcome::Committed { at: at(3) },
            succeeded: Some(false),
            aborted_by: None,
        })),
        queried(Some(TxnState::Staging(staged()))),
        Reply::Staged,
        Reply::Pushed(PushResult::Indeterminate(staged())),
        Reply::Pushed(PushResult::PusherAborted),
        txn(TxnOpResult::IntentFound(true)),
        txn(TxnOpResult::Waiting(true)),
        txn(TxnOpResult::CancellableWait(Seq(7))),
        txn(TxnOpResult::WrittenUpTo(key(2))),
        txn(TxnOpResult::WrittenShouldYield),
        Reply::Write(WriteResult::ConditionalTxn { succeeded: None, rows: None }),
        Reply::Collected,
        Reply::Resolved { resume: Some(key(1)), should_yield: true },
        Reply::Resolved { resume: None, should_yield: false },
        Reply::Write(WriteResult::Number(7)),
    ]
}

pub(super) fn errors() -> Vec<RangeError> {
    let by = || LockedBy { key: key(1), holder: TxnId([6; 16]) };
    let rejections = [
        TxnRejection::WriteTooOld { key: key(1), existing: at(2), other: None },
        TxnRejection::WriteTooOld { key: key(1), existing: at(2), other: Some(TxnId([6; 16])) },
        TxnRejection::Pushed { above: at(2) },
        TxnRejection::RefreshFailed { key: key(1), other: None },
        TxnRejection::RefreshFailed { key: key(1), other: Some(TxnId([6; 16])) },
        TxnRejection::LocksLost,
        TxnRejection::Aborted,
        TxnRejection::LockHeld(by()),
        TxnRejection::LockTimeout(by()),
        TxnRejection::Deadlock(by()),
        TxnRejection::StaleWrite { key: key(1) },
        TxnRejection::AlreadyCommitted { at: at(2), succeeded: None },
        TxnRejection::AlreadyCommitted { at: at(2), succeeded: Some(true) },
    ];
    rejections.into_iter().map(RangeError::Txn).collect()
}

fn scan_many(program: Option<Bytes>) -> TxnOp {
    let own_writes = vec![(key(2), None), (key(1), Some(Bytes::new()))];
    let processing = program.map(|program| Processing { program, own_writes, input_bytes_max: 6 });
    let spans = vec![KeySpan::point(key(2)), KeySpan::point(key(1))];
    let (reverse, is_continued) = (true, true);
    let scan = ScanMany { spans, reverse, rows_max: 3, span_rows_max: 4, bytes_max: 5, is_continued, processing };
    TxnOp::ScanMany(Box::new(scan))
}

fn scanned(output: ScanOutput) -> TxnOpResult {
    TxnOpResult::Scanned(Box::new(Scanned { output, resume: Some(key(2)), skipped: 7 }))
}

fn packed_row() -> PackedRows {
    let mut rows = RowPacker::default();
    rows.push(b"key", b"value");
    rows.finish()
}
