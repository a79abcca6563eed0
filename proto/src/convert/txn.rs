//! Conversions for transactional requests, results and rejections.

use bytes::Bytes;
use flotilla_types::{
    AbortCause, AbortedBy, Command, Compare, ConditionalOp, ConditionalTxn, EndKind, EndTxn, GatewayId, InFlightWrite,
    Increment, Isolation, Key, KeySpan, LockIf, LockOp, LockOptions, LockedBy, OnePhaseCommit, Outcome, Priority,
    PushKind, PushTxn, QueryTxn, RecordOp, RefreshSpan, RequestId, Resolve, ResolveTarget, Seq, SeqRange, Staged,
    Staging, Strength, Timestamp, TxnHeader, TxnId, TxnMeta, TxnOp, TxnRejection, Wait, WaitsFor,
};

use super::request::key_in;
use super::scan::{scan_many_in, scan_many_out};
use super::{WireError, key_out, required};
use crate::internal::{self as wire, range_error::Kind, range_request, txn_locks, txn_record_step, txn_step};
use crate::v1;

pub(super) fn id_out(id: TxnId) -> Bytes {
    Bytes::copy_from_slice(&id.0)
}

pub(super) fn id_in(bytes: &[u8]) -> Result<TxnId, WireError> {
    TxnId::try_from(bytes).map_err(|error| WireError::new(error.to_string()))
}

pub(super) fn timestamp_in(timestamp: Option<v1::Timestamp>, name: &'static str) -> Result<Timestamp, WireError> {
    required(timestamp, name).map(Into::into)
}

impl From<Isolation> for v1::Isolation {
    fn from(isolation: Isolation) -> Self {
        match isolation {
            Isolation::ReadCommitted => Self::ReadCommitted,
            Isolation::Snapshot => Self::Snapshot,
            Isolation::Serializable => Self::Serializable,
        }
    }
}

impl From<v1::Isolation> for Isolation {
    /// Maps `Unspecified` to the default, `Serializable`.
    fn from(isolation: v1::Isolation) -> Self {
        match isolation {
            v1::Isolation::ReadCommitted => Self::ReadCommitted,
            v1::Isolation::Snapshot => Self::Snapshot,
            v1::Isolation::Serializable | v1::Isolation::Unspecified => Self::Serializable,
        }
    }
}

impl From<Priority> for v1::Priority {
    fn from(priority: Priority) -> Self {
        match priority {
            Priority::Low => Self::Low,
            Priority::Normal => Self::Normal,
            Priority::High => Self::High,
        }
    }
}

impl From<v1::Priority> for Priority {
    /// Maps `Unspecified` to the default, `Normal`.
    fn from(priority: v1::Priority) -> Self {
        match priority {
            v1::Priority::Low => Self::Low,
            v1::Priority::Normal | v1::Priority::Unspecified => Self::Normal,
            v1::Priority::High => Self::High,
        }
    }
}

impl From<Wait> for v1::WaitPolicy {
    fn from(wait: Wait) -> Self {
        match wait {
            Wait::Block => Self::Block,
            Wait::Error => Self::Error,
            Wait::Skip => Self::Skip,
        }
    }
}

impl From<v1::WaitPolicy> for Wait {
    /// Maps `Unspecified` to the default, `Block`.
    fn from(wait: v1::WaitPolicy) -> Self {
        match wait {
            v1::WaitPolicy::Block | v1::WaitPolicy::Unspecified => Self::Block,
            v1::WaitPolicy::Error => Self::Error,
            v1::WaitPolicy::Skip => Self::Skip,
        }
    }
}

impl From<&TxnMeta> for wire::TxnMeta {
    fn from(meta: &TxnMeta) -> Self {
        Self {
            id: id_out(meta.id),
            anchor: key_out(&meta.anchor),
            anchored: Some(meta.anchored_at.into()),
            min_ts: Some(meta.min_ts.into()),
            isolation: v1::Isolation::from(meta.isolation).into(),
            priority: v1::Priority::from(meta.priority).into(),
            commit_id: Bytes::copy_from_slice(&meta.commit_id.0),
            gateway_store: meta.gateway.store,
            gateway_boot: meta.gateway.boot,
        }
    }
}

impl TryFrom<wire::TxnMeta> for TxnMeta {
    type Error = WireError;

    fn try_from(meta: wire::TxnMeta) -> Result<Self, WireError> {
        let (isolation, priority) = (meta.isolation().into(), meta.priority().into());
        let commit_id = RequestId::try_from(&meta.commit_id[..]).map_err(|error| WireError::new(error.to_string()))?;
        Ok(Self {
            id: id_in(&meta.id)?,
            anchor: key_in(meta.anchor)?,
            anchored_at: timestamp_in(meta.anchored, "a transaction's anchor timestamp")?,
            min_ts: timestamp_in(meta.min_ts, "a transaction's start timestamp")?,
            isolation,
            priority,
            commit_id,
            gateway: GatewayId { store: meta.gateway_store, boot: meta.gateway_boot },
        })
    }
}

fn meta_in(meta: Option<wire::TxnMeta>) -> Result<TxnMeta, WireError> {
    required(meta, "a transaction's metadata")?.try_into()
}

pub(super) fn ignored_out(ignored: &[SeqRange]) -> Vec<wire::SeqRange> {
    ignored.iter().map(|range| wire::SeqRange { from: range.from.0, to: range.to.0 }).collect()
}

pub(super) fn ignored_in(ignored: Vec<wire::SeqRange>) -> Vec<SeqRange> {
    ignored.into_iter().map(|range| SeqRange { from: Seq(range.from), to: Seq(range.to) }).collect()
}

pub(super) fn spans_out(spans: &[KeySpan]) -> Vec<wire::KeySpan> {
    spans.iter().map(Into::into).collect()
}

pub(super) fn spans_in(spans: Vec<wire::KeySpan>) -> Result<Vec<KeySpan>, WireError> {
    spans.into_iter().map(TryInto::try_into).collect()
}

impl From<&TxnHeader> for wire::TxnHeader {
    fn from(header: &TxnHeader) -> Self {
        Self {
            meta: Some((&header.meta).into()),
            read: Some(header.read.into()),
            write: Some(header.write.into()),
            limit: Some(header.limit.into()),
            seq: header.seq.0,
            read_seq: header.read_seq.map(|seq| seq.0),
            ignored: ignored_out(&header.ignored),
            reacquire_below: header.reacquire_below.0,
            keep_from: header.keep_from.0,
            recent_views: header.recent_views.iter().map(|seq| seq.0).collect(),
            can_forward: header.can_forward,
            historical: header.historical,
            wait: v1::WaitPolicy::from(header.wait).into(),
            lock_if: condition_out(header.locking.condition).into(),
            newest: header.locking.newest,
            omit_values: header.locking.omit_values,
            held: header.held.iter().map(|(key, granted_at)| held_out(key, *granted_at)).collect(),
            staging: header.staging.as_deref().map(staging_out),
            durable: header.durable,
            has_unreplicated_locks: header.has_unreplicated_locks,
            has_unlocked_reads: header.has_unlocked_reads,
            needs_leader: header.needs_leader,
        }
    }
}

impl TryFrom<wire::TxnHeader> for TxnHeader {
    type Error = WireError;

    fn try_from(header: wire::TxnHeader) -> Result<Self, WireError> {
        let (wait, condition) = (header.wait().into(), condition_in(header.lock_if()));
        let read = timestamp_in(header.read, "a transaction's read timestamp")?;
        let limit = timestamp_in(header.limit, "a transaction's uncertainty limit")?;
        if limit < read {
            return Err(WireError::new("a transaction's uncertainty limit is below its read timestamp"));
        }
        Ok(Self {
            meta: meta_in(header.meta)?,
            read,
            write: timestamp_in(header.write, "a transaction's write timestamp")?,
            limit,
            seq: Seq(header.seq),
            read_seq: header.read_seq.map(Seq),
            ignored: ignored_in(header.ignored),
            reacquire_below: Seq(header.reacquire_below),
            keep_from: Seq(header.keep_from),
            recent_views: header.recent_views.into_iter().map(Seq).collect(),
            can_forward: header.can_forward,
            historical: header.historical,
            wait,
            locking: LockOptions { condition, newest: header.newest, omit_values: header.omit_values },
            held: header.held.into_iter().map(held_in).collect::<Result<_, _>>()?,
            staging: header.staging.map(staging_in).transpose()?.map(Box::new),
            durable: header.durable,
            has_unreplicated_locks: header.has_unreplicated_locks,
            has_unlocked_reads: header.has_unlocked_reads,
            needs_leader: header.needs_leader,
        })
    }
}

pub(super) fn step_out(header: &TxnHeader, op: &TxnOp) -> range_request::Command {
    use txn_step::Op;
    let was_read = matches!(op, TxnOp::Write { was_read: true, .. });
    let op = match op {
        TxnOp::Get { key, lock } => Op::Get(wire::TxnGet { key: key_out(key), lock: lock_out(*lock).into() }),
        TxnOp::GetMany { keys, lock, bytes_max } => Op::GetMany(wire::GetMany {
            keys: keys.iter().map(key_out).collect(),
            lock: lock_out(*lock).into(),
            bytes_max: *bytes_max,
        }),
        TxnOp::Locks { keys, op } => {
            Op::Locks(wire::TxnLocks { keys: keys.iter().map(key_out).collect(), op: Some(lock_op_out(*op)) })
        }
        TxnOp::Commit(commit) => Op::Commit(wire::OnePhaseCommit {
            writes: writes_out(&commit.writes),
            locks: commit.locks.iter().map(key_out).collect(),
            has_all_reads: commit.reads.is_some(),
            reads: spans_out(commit.read_spans()),
            commit_max: commit.commit_max.map(Into::into),
        }),
        TxnOp::ScanMany(scan) => Op::ScanMany(scan_many_out(scan)),
        TxnOp::Scan { span, reverse, rows_max, bytes_max } => Op::Scan(wire::Scan {
            at: None,
            span: Some(span.into()),
            reverse: *reverse,
            rows_max: *rows_max,
            bytes_max: *bytes_max,
        }),
        TxnOp::Write { key, value, .. } => Op::Write(wire::KeyValue { key: key_out(key), value: value.clone() }),
        TxnOp::Batch { writes } => Op::Batch(wire::Batch { ops: writes_out(writes) }),
        TxnOp::QueryIntent { key, seq, at } => {
            Op::QueryIntent(wire::QueryIntent { key: key_out(key), seq: seq.0, at: Some((*at).into()) })
        }
        TxnOp::CompareAndSet { key, expected, new } => {
            let (expected, new) = (expected.clone(), new.clone());
            Op::CompareAndSet(wire::CompareAndSwap { key: key_out(key), expected, new })
        }
        TxnOp::Increment(increment) => Op::Increment(increment.into()),
        TxnOp::FindRolledBack { span } => Op::FindRolledBack(span.into()),
        TxnOp::DeleteRange { span, keys_max } => {
            Op::DeleteRange(wire::DeleteRange { span: Some(span.into()), keys_max: *keys_max })
        }
        TxnOp::Refresh { spans, to } => {
            Op::Refresh(wire::Refresh { spans: spans.iter().map(refresh_span_out).collect(), to: Some((*to).into()) })
        }
    };
    range_request::Command::Txn(wire::TxnStep { header: Some(header.into()), op: Some(op), was_read })
}

pub(super) fn step_in(step: wire::TxnStep) -> Result<Command, WireError> {
    use txn_step::Op;
    let header: Box<TxnHeader> = Box::new(required(step.header, "a transaction's header")?.try_into()?);
    let op = match required(step.op, "a transaction's operation")? {
        Op::Get(get) => TxnOp::Get { lock: lock_in(get.lock()), key: key_in(get.key)? },
        Op::GetMany(get) => {
            let (lock, keys) = (lock_in(get.lock()), keys_in(get.keys)?);
            check_ascending(keys.iter())?;
            TxnOp::GetMany { keys, lock, bytes_max: get.bytes_max }
        }
        Op::Locks(locks) => {
            let keys = keys_in(locks.keys)?;
            check_ascending(keys.iter())?;
            TxnOp::Locks { keys, op: lock_op_in(required(locks.op, "an operation on locks")?)? }
        }
        Op::Commit(commit) => {
            let (writes, locks) = (writes_in(commit.writes)?, keys_in(commit.locks)?);
            check_ascending(writes.iter().map(|(key, _)| key))?;
            let reads = commit.has_all_reads.then(|| spans_in(commit.reads)).transpose()?;
            TxnOp::Commit(Box::new(OnePhaseCommit {
                writes,
                locks,
                reads,
                commit_max: commit.commit_max.map(Into::into),
            }))
        }
        Op::ScanMany(scan) => TxnOp::ScanMany(Box::new(scan_many_in(scan)?)),
        Op::Scan(scan) => TxnOp::Scan {
            span: required(scan.span, "a scan's span")?.try_into()?,
            reverse: scan.reverse,
            rows_max: scan.rows_max,
            bytes_max: scan.bytes_max,
        },
        Op::Write(write) => TxnOp::Write { key: key_in(write.key)?, value: write.value, was_read: step.was_read },
        Op::Batch(batch) => {
            let writes = writes_in(batch.ops)?;
            if writes.is_empty() {
                return Err(WireError::new("a batch is empty"));
            }
            TxnOp::Batch { writes }
        }
        Op::QueryIntent(query_intent) => TxnOp::QueryIntent {
            key: key_in(query_intent.key)?,
            seq: Seq(query_intent.seq),
            at: timestamp_in(query_intent.at, "a QueryIntent's timestamp")?,
        },
        Op::CompareAndSet(swap) => {
            TxnOp::CompareAndSet { key: key_in(swap.key)?, expected: swap.expected, new: swap.new }
        }
        Op::Increment(increment) => TxnOp::Increment(increment.try_into()?),
        Op::FindRolledBack(span) => TxnOp::FindRolledBack { span: span.try_into()? },
        Op::DeleteRange(delete) => TxnOp::DeleteRange {
            span: required(delete.span, "a range delete's span")?.try_into()?,
            keys_max: delete.keys_max,
        },
        Op::Refresh(refresh) if refresh.spans.is_empty() => return Err(WireError::new("a refresh has no spans")),
        Op::Refresh(refresh) => TxnOp::Refresh {
            spans: refresh.spans.into_iter().map(refresh_span_in).collect::<Result<_, _>>()?,
            to: timestamp_in(refresh.to, "a refresh's end timestamp")?,
        },
    };
    if header.staging.is_some() && !matches!(op, TxnOp::Batch { .. } | TxnOp::Increment(_)) {
        return Err(WireError::new("only a batch or an increment can stage a transaction record"));
    }
    Ok(Command::Txn { header, op })
}

impl v1::LockStrength {
    /// Returns the strength of the lock that a read acquires, or `None` for a non-locking read.
    #[must_use]
    pub const fn strength(self) -> Option<Strength> {
        match self {
            Self::Unspecified => None,
            Self::Share => Some(Strength::Shared),
            Self::Update => Some(Strength::Exclusive),
        }
    }
}

const fn lock_out(lock: Option<Strength>) -> wire::Strength {
    match lock {
        None => wire::Strength::Unspecified,
        Some(Strength::KeyShared) => wire::Strength::KeyShared,
        Some(Strength::Shared) => wire::Strength::Shared,
        Some(Strength::NoKeyExclusive) => wire::Strength::NoKeyExclusive,
        Some(Strength::Exclusive) => wire::Strength::Exclusive,
        Some(Strength::Removal) => wire::Strength::Removal,
    }
}

fn lock_in(lock: wire::Strength) -> Option<Strength> {
    Strength::ALL.into_iter().find(|strength| lock_out(Some(*strength)) == lock)
}

const fn condition_out(condition: LockIf) -> wire::LockIf {
    match condition {
        LockIf::Always => wire::LockIf::Unspecified,
        LockIf::Present => wire::LockIf::Present,
        LockIf::Absent => wire::LockIf::Absent,
    }
}

const fn condition_in(condition: wire::LockIf) -> LockIf {
    match condition {
        wire::LockIf::Unspecified => LockIf::Always,
        wire::LockIf::Present => LockIf::Present,
        wire::LockIf::Absent => LockIf::Absent,
    }
}

fn refresh_span_out(refresh: &RefreshSpan) -> wire::RefreshSpan {
    let RefreshSpan { span, from, has_unreplicated_locks } = refresh;
    wire::RefreshSpan {
        span: Some(span.into()),
        from: Some((*from).into()),
        has_unreplicated_locks: *has_unreplicated_locks,
    }
}

fn refresh_span_in(refresh: wire::RefreshSpan) -> Result<RefreshSpan, WireError> {
    Ok(RefreshSpan {
        span: required(refresh.span, "a refresh's span")?.try_into()?,
        from: timestamp_in(refresh.from, "a refresh's start timestamp")?,
        has_unreplicated_locks: refresh.has_unreplicated_locks,
    })
}

fn held_out(key: &Key, granted_at: Timestamp) -> wire::HeldLock {
    wire::HeldLock { key: key_out(key), granted_at: Some(granted_at.into()) }
}

fn held_in(held: wire::HeldLock) -> Result<(Key, Timestamp), WireError> {
    Ok((key_in(held.key)?, timestamp_in(held.granted_at, "a lock's timestamp")?))
}

fn lock_op_out(op: LockOp) -> txn_locks::Op {
    match op {
        LockOp::Validate { at } => txn_locks::Op::Validate(at.into()),
        LockOp::Release => txn_locks::Op::Release(true),
        LockOp::QueryWait { holder } => txn_locks::Op::QueryWait(id_out(holder)),
        LockOp::QueryQueue { strength } => txn_locks::Op::QueryQueue(lock_out(Some(strength)).into()),
        LockOp::CancelWait { holder } => txn_locks::Op::CancelWait(id_out(holder)),
    }
}

fn lock_op_in(op: txn_locks::Op) -> Result<LockOp, WireError> {
    Ok(match op {
        txn_locks::Op::Validate(at) => LockOp::Validate { at: at.into() },
        txn_locks::Op::Release(_) => LockOp::Release,
        txn_locks::Op::QueryWait(holder) => LockOp::QueryWait { holder: id_in(&holder)? },
        txn_locks::Op::QueryQueue(strength) => {
            LockOp::QueryQueue { strength: required(strength.try_into().ok().and_then(lock_in), "query_queue")? }
        }
        txn_locks::Op::CancelWait(holder) => LockOp::CancelWait { holder: id_in(&holder)? },
    })
}

fn keys_in(keys: Vec<Bytes>) -> Result<Vec<Key>, WireError> {
    keys.into_iter().map(key_in).collect()
}

fn writes_out(writes: &[(Key, Option<Bytes>)]) -> Vec<wire::KeyValue> {
    writes.iter().map(|(key, value)| wire::KeyValue { key: key_out(key), value: value.clone() }).collect()
}

fn writes_in(writes: Vec<wire::KeyValue>) -> Result<Vec<(Key, Option<Bytes>)>, WireError> {
    writes.into_iter().map(|write| Ok((key_in(write.key)?, write.value))).collect()
}

/// Rejects the keys of a batch unless there is at least one and they are distinct and in ascending order.
fn check_ascending<'a>(keys: impl ExactSizeIterator<Item = &'a Key>) -> Result<(), WireError> {
    if keys.len() > 0 && keys.is_sorted_by(|a, b| a < b) {
        return Ok(());
    }
    Err(WireError::new("the keys of a batch are missing, repeated or out of order"))
}

impl From<&Increment> for wire::Increment {
    fn from(increment: &Increment) -> Self {
        Self { key: key_out(&increment.key), by: increment.by }
    }
}

impl TryFrom<wire::Increment> for Increment {
    type Error = WireError;

    fn try_from(increment: wire::Increment) -> Result<Self, WireError> {
        Ok(Self { key: key_in(increment.key)?, by: increment.by })
    }
}

pub(super) fn record_out(op: &RecordOp) -> range_request::Command {
    use txn_record_step::Op;
    let op = match op {
        RecordOp::End(end) => Op::End(wire::EndTxn {
            commit_max: end.commit_max.map(Into::into),
            meta: Some((&end.meta).into()),
            commit_at: if let EndKind::Commit(at) = end.kind { Some(at.into()) } else { None },
            stage: if let EndKind::Stage(staged) = &end.kind { Some(staged_out(staged)) } else { None },
            succeeded: end.succeeded,
            lock_spans: spans_out(&end.lock_spans),
            ignored: ignored_out(&end.ignored),
            local: end.local.iter().map(key_out).collect(),
        }),
        RecordOp::Heartbeat { meta, lock_spans } => {
            Op::Heartbeat(wire::Heartbeat { meta: Some(meta.into()), lock_spans: spans_out(lock_spans) })
        }
        RecordOp::Push(push) => Op::Push(push_out(push)),
        RecordOp::Query(QueryTxn { meta, abort_if_open, waits_for }) => Op::Query(wire::QueryTxn {
            meta: Some(meta.into()),
            abort_if_open: *abort_if_open,
            waits_for: waits_for.as_ref().map(wait_edge_out),
        }),
        RecordOp::Recover { meta, at, all_intents_found } => Op::Recover(wire::Recover {
            meta: Some(meta.into()),
            at: Some((*at).into()),
            all_intents_found: *all_intents_found,
        }),
        RecordOp::Collect { metas } => Op::Collect(wire::Collect { metas: metas.iter().map(Into::into).collect() }),
    };
    range_request::Command::Record(wire::TxnRecordStep { op: Some(op) })
}

pub(super) fn record_in(step: wire::TxnRecordStep) -> Result<Command, WireError> {
    use txn_record_step::Op;
    let op = match required(step.op, "a transaction record operation")? {
        Op::End(end) => RecordOp::End(EndTxn {
            commit_max: end.commit_max.map(Into::into),
            meta: meta_in(end.meta)?,
            kind: match (end.commit_at, end.stage) {
                (_, Some(staged)) => EndKind::Stage(staged_in(staged)?),
                (Some(at), None) => EndKind::Commit(at.into()),
                (None, None) => EndKind::Abort,
            },
            succeeded: end.succeeded,
            lock_spans: spans_in(end.lock_spans)?,
            ignored: ignored_in(end.ignored),
            local: end.local.into_iter().map(key_in).collect::<Result<_, _>>()?,
        }),
        Op::Heartbeat(heartbeat) => {
            RecordOp::Heartbeat { meta: meta_in(heartbeat.meta)?, lock_spans: spans_in(heartbeat.lock_spans)? }
        }
        Op::Push(push) => RecordOp::Push(push_in(push)?),
        Op::Query(query) => RecordOp::Query(QueryTxn {
            meta: meta_in(query.meta)?,
            abort_if_open: query.abort_if_open,
            waits_for: query.waits_for.map(wait_edge_in).transpose()?,
        }),
        Op::Recover(recover) => RecordOp::Recover {
            meta: meta_in(recover.meta)?,
            at: timestamp_in(recover.at, "a provisional commit timestamp")?,
            all_intents_found: recover.all_intents_found,
        },
        Op::Collect(collect) if collect.metas.is_empty() => return Err(WireError::new("a collect names no record")),
        Op::Collect(collect) => {
            RecordOp::Collect { metas: collect.metas.into_iter().map(TxnMeta::try_from).collect::<Result<_, _>>()? }
        }
    };
    Ok(Command::Record(Box::new(op)))
}

fn staging_out(staging: &Staging) -> wire::Staging {
    let in_flight = staging.in_flight.iter().map(in_flight_out).collect();
    wire::Staging { in_flight, lock_spans: spans_out(&staging.lock_spans) }
}

fn staging_in(staging: wire::Staging) -> Result<Staging, WireError> {
    let in_flight = staging.in_flight.into_iter().map(in_flight_in).collect::<Result<_, _>>()?;
    Ok(Staging { in_flight, lock_spans: spans_in(staging.lock_spans)? })
}

fn in_flight_out(write: &InFlightWrite) -> wire::InFlightWrite {
    wire::InFlightWrite { key: key_out(&write.key), seq: write.seq.0 }
}

fn in_flight_in(write: wire::InFlightWrite) -> Result<InFlightWrite, WireError> {
    Ok(InFlightWrite { key: key_in(write.key)?, seq: Seq(write.seq) })
}

pub(super) fn staged_out(staged: &Staged) -> wire::Staged {
    wire::Staged { at: Some(staged.at.into()), in_flight: staged.in_flight.iter().map(in_flight_out).collect() }
}

pub(super) fn staged_in(staged: wire::Staged) -> Result<Staged, WireError> {
    let in_flight = staged.in_flight.into_iter().map(in_flight_in).collect::<Result<_, _>>()?;
    Ok(Staged { at: timestamp_in(staged.at, "a provisional commit timestamp")?, in_flight })
}

pub(super) fn conditional_out(conditional_txn: &ConditionalTxn) -> wire::ConditionalTxn {
    let compare = |compare: &Compare| v1::Compare { key: key_out(&compare.key), expected: compare.expected.clone() };
    wire::ConditionalTxn {
        compare: conditional_txn.compares.iter().map(compare).collect(),
        success: conditional_txn.success.iter().map(conditional_op_out).collect(),
        failure: conditional_txn.failure.iter().map(conditional_op_out).collect(),
    }
}

fn conditional_op_out(step: &ConditionalOp) -> v1::TransactOp {
    use v1::transact_op::Op;
    let op = match step {
        ConditionalOp::Get(key) => Op::Get(key_out(key)),
        ConditionalOp::Write(key, Some(value)) => Op::Put(v1::BatchPut { key: key_out(key), value: value.clone() }),
        ConditionalOp::Write(key, None) => Op::Delete(key_out(key)),
        ConditionalOp::Increment(key, by) => Op::Increment(v1::TransactIncrement { key: key_out(key), by: *by }),
    };
    v1::TransactOp { op: Some(op) }
}

pub(super) fn conditional_in(conditional_txn: wire::ConditionalTxn) -> Result<ConditionalTxn, WireError> {
    let compare = |compare: v1::Compare| Ok(Compare { key: key_in(compare.key)?, expected: compare.expected });
    Ok(ConditionalTxn {
        compares: conditional_txn.compare.into_iter().map(compare).collect::<Result<_, WireError>>()?,
        success: conditional_txn.success.into_iter().map(conditional_op_in).collect::<Result<_, _>>()?,
        failure: conditional_txn.failure.into_iter().map(conditional_op_in).collect::<Result<_, _>>()?,
    })
}

fn conditional_op_in(step: v1::TransactOp) -> Result<ConditionalOp, WireError> {
    use v1::transact_op::Op;
    Ok(match required(step.op, "a conditional transaction's operation")? {
        Op::Get(key) => ConditionalOp::Get(key_in(key)?),
        Op::Put(put) => ConditionalOp::Write(key_in(put.key)?, Some(put.value)),
        Op::Delete(key) => ConditionalOp::Write(key_in(key)?, None),
        Op::Increment(increment) => ConditionalOp::Increment(key_in(increment.key)?, increment.by),
    })
}

fn kind_out(kind: PushKind) -> wire::PushKind {
    use wire::push_kind::Kind;
    let kind = match kind {
        PushKind::Timestamp { above, limit } => {
            Kind::Timestamp(wire::PushTimestamp { above: Some(above.into()), limit: Some(limit.into()) })
        }
        PushKind::Uncertainty { limit } => Kind::Uncertainty(limit.into()),
        PushKind::End => Kind::End(wire::Empty {}),
    };
    wire::PushKind { kind: Some(kind) }
}

fn kind_in(kind: Option<wire::PushKind>) -> Result<PushKind, WireError> {
    use wire::push_kind::Kind;
    Ok(match required(kind.and_then(|kind| kind.kind), "a push's kind")? {
        Kind::Timestamp(wanted) => PushKind::Timestamp {
            above: timestamp_in(wanted.above, "a push's timestamp")?,
            limit: timestamp_in(wanted.limit, "a push's uncertainty limit")?,
        },
        Kind::Uncertainty(limit) => PushKind::Uncertainty { limit: limit.into() },
        Kind::End(wire::Empty {}) => PushKind::End,
    })
}

fn push_out(push: &PushTxn) -> wire::PushTxn {
    wire::PushTxn {
        pushee: Some((&push.pushee).into()),
        kind: Some(kind_out(push.kind)),
        pusher: push.pusher.as_ref().map(Into::into),
        priority: v1::Priority::from(push.priority).into(),
        lock_acquired_at: Some(push.lock_acquired_at.into()),
        force: push.force,
    }
}

fn push_in(push: wire::PushTxn) -> Result<PushTxn, WireError> {
    Ok(PushTxn {
        priority: push.priority().into(),
        pushee: meta_in(push.pushee)?,
        kind: kind_in(push.kind)?,
        pusher: push.pusher.map(|pusher| meta_in(Some(pusher))).transpose()?,
        lock_acquired_at: timestamp_in(push.lock_acquired_at, "a lock's acquisition time")?,
        force: push.force,
    })
}

fn wait_edge_out(waits: &WaitsFor) -> wire::WaitsFor {
    wire::WaitsFor { holder: Some((&waits.holder).into()), key: key_out(&waits.key), kind: Some(kind_out(waits.kind)) }
}

fn wait_edge_in(waits: wire::WaitsFor) -> Result<WaitsFor, WireError> {
    Ok(WaitsFor { holder: meta_in(waits.holder)?, key: key_in(waits.key)?, kind: kind_in(waits.kind)? })
}

pub(super) fn wait_edges_out(waits_for: &[WaitsFor]) -> Vec<wire::WaitsFor> {
    waits_for.iter().map(wait_edge_out).collect()
}

pub(super) fn wait_edges_in(waits_for: Vec<wire::WaitsFor>) -> Result<Vec<WaitsFor>, WireError> {
    waits_for.into_iter().map(wait_edge_in).collect()
}

pub(super) fn aborted_by_out(by: AbortedBy) -> wire::AbortedBy {
    let cause = match by.cause {
        AbortCause::HeartbeatExpired => wire::aborted_by::Cause::HeartbeatExpired,
        AbortCause::Deadlock => wire::aborted_by::Cause::Deadlock,
        AbortCause::Priority => wire::aborted_by::Cause::Priority,
    };
    wire::AbortedBy { cause: cause.into(), other_txn_id: by.pusher.map(id_out).unwrap_or_default() }
}

/// Returns `None` for an unknown cause instead of failing, because the cause is only diagnostic.
pub(super) fn aborted_by_in(by: &wire::AbortedBy) -> Result<Option<AbortedBy>, WireError> {
    let cause = match by.cause() {
        wire::aborted_by::Cause::Unspecified => return Ok(None),
        wire::aborted_by::Cause::HeartbeatExpired => AbortCause::HeartbeatExpired,
        wire::aborted_by::Cause::Deadlock => AbortCause::Deadlock,
        wire::aborted_by::Cause::Priority => AbortCause::Priority,
    };
    let pusher = if by.other_txn_id.is_empty() { None } else { Some(id_in(&by.other_txn_id)?) };
    Ok(Some(AbortedBy { cause, pusher }))
}

pub(super) fn outcome_out(outcome: Outcome) -> wire::TxnOutcome {
    let committed_at = match outcome {
        Outcome::Committed { at } => Some(at.into()),
        Outcome::Aborted => None,
    };
    wire::TxnOutcome { committed_at }
}

pub(super) fn outcome_in(outcome: Option<wire::TxnOutcome>) -> Result<Outcome, WireError> {
    let outcome = required(outcome, "a transaction's outcome")?;
    Ok(outcome.committed_at.map_or(Outcome::Aborted, |at| Outcome::Committed { at: at.into() }))
}

pub(super) fn resolve_out(resolve: &Resolve) -> range_request::Command {
    let (span, keys) = match &resolve.target {
        ResolveTarget::Span(span) => (Some(span.into()), Vec::new()),
        ResolveTarget::Keys(keys) => (None, keys.iter().map(key_out).collect()),
    };
    range_request::Command::Resolve(wire::Resolve {
        meta: Some((&resolve.meta).into()),
        outcome: Some(outcome_out(resolve.outcome)),
        ignored: ignored_out(&resolve.ignored),
        span,
        keys,
    })
}

pub(super) fn resolve_in(resolve: wire::Resolve) -> Result<Command, WireError> {
    let target = match resolve.span {
        Some(span) => ResolveTarget::Span(span.try_into()?),
        None => ResolveTarget::Keys(resolve.keys.into_iter().map(key_in).collect::<Result<_, _>>()?),
    };
    Ok(Command::Resolve(Box::new(Resolve {
        meta: meta_in(resolve.meta)?,
        outcome: outcome_in(resolve.outcome)?,
        ignored: ignored_in(resolve.ignored),
        target,
    })))
}

pub(super) fn rejection_out(rejection: TxnRejection) -> wire::RangeError {
    let of = |kind: Kind| wire::RangeError { kind: kind.into(), ..wire::RangeError::default() };
    let about = |kind: Kind, key: &Key| wire::RangeError { key: key_out(key), ..of(kind) };
    let at = |kind: Kind, timestamp: Timestamp| wire::RangeError { timestamp: Some(timestamp.into()), ..of(kind) };
    let by = |kind: Kind, by: &LockedBy| wire::RangeError { txn_id: Some(id_out(by.holder)), ..about(kind, &by.key) };
    match rejection {
        TxnRejection::WriteTooOld { key, existing, other } => wire::RangeError {
            timestamp: Some(existing.into()),
            txn_id: other.map(id_out),
            ..about(Kind::WriteTooOld, &key)
        },
        TxnRejection::Pushed { above } => at(Kind::TxnPushed, above),
        TxnRejection::RefreshFailed { key, other } => {
            wire::RangeError { txn_id: other.map(id_out), ..about(Kind::RefreshFailed, &key) }
        }
        TxnRejection::LocksLost => of(Kind::LocksLost),
        TxnRejection::Aborted => of(Kind::TxnAborted),
        TxnRejection::LockHeld(locked) => by(Kind::LockHeld, &locked),
        TxnRejection::LockTimeout(locked) => by(Kind::LockTimeout, &locked),
        TxnRejection::Deadlock(locked) => by(Kind::Deadlock, &locked),
        TxnRejection::StaleWrite { key } => about(Kind::StaleWrite, &key),
        TxnRejection::AlreadyCommitted { at: committed, succeeded } => {
            wire::RangeError { succeeded, ..at(Kind::AlreadyCommitted, committed) }
        }
    }
}

/// Returns `None` if the error is not a transaction rejection.
pub(super) fn rejection_in(error: &wire::RangeError) -> Result<Option<TxnRejection>, WireError> {
    let key = || key_in(error.key.clone());
    let timestamp = || timestamp_in(error.timestamp, "an error's timestamp");
    let other = || error.txn_id.as_deref().map(id_in).transpose();
    let by = || Ok::<_, WireError>(LockedBy { key: key()?, holder: required(other()?, "a lock's holder")? });
    Ok(Some(match error.kind() {
        Kind::WriteTooOld => TxnRejection::WriteTooOld { key: key()?, existing: timestamp()?, other: other()? },
        Kind::TxnPushed => TxnRejection::Pushed { above: timestamp()? },
        Kind::RefreshFailed => TxnRejection::RefreshFailed { key: key()?, other: other()? },
        Kind::LocksLost => TxnRejection::LocksLost,
        Kind::TxnAborted => TxnRejection::Aborted,
        Kind::LockHeld => TxnRejection::LockHeld(by()?),
        Kind::LockTimeout => TxnRejection::LockTimeout(by()?),
        Kind::Deadlock => TxnRejection::Deadlock(by()?),
        Kind::StaleWrite => TxnRejection::StaleWrite { key: key()? },
        Kind::AlreadyCommitted => TxnRejection::AlreadyCommitted { at: timestamp()?, succeeded: error.succeeded },
        _ => return Ok(None),
    }))
}
