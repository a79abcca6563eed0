//! Conversions for `RangeReply`.

use flotilla_types::{
    Key, PushResult, RangeReply, Reply, ReplyWaits, Row, ScanResult, Seq, Timestamp, TxnOpResult, TxnState, WaitsFor,
    WriteResult,
};

use super::scan::{scanned_in, scanned_out};
use super::{WireError, key_out, required, txn};
use crate::internal::{self as wire, push_reply, query_reply::State, range_reply, txn_reply, write_reply};
use crate::v1;

impl From<Row> for v1::Row {
    /// Keeps the full logical key. The public API strips the keyspace prefix separately.
    fn from(row: Row) -> Self {
        Self { key: row.key.into_bytes(), value: row.value, timestamp: Some(row.timestamp.into()) }
    }
}

impl TryFrom<v1::Row> for Row {
    type Error = WireError;

    fn try_from(row: v1::Row) -> Result<Self, WireError> {
        let timestamp = required(row.timestamp, "a row's timestamp")?.into();
        Ok(Self { key: Key::new(row.key), value: row.value, timestamp })
    }
}

impl From<RangeReply> for wire::RangeReply {
    fn from(reply: RangeReply) -> Self {
        let body = match reply.reply {
            Reply::Get(row) => range_reply::Reply::Get(wire::GetReply { row: row.map(Into::into) }),
            Reply::Scan(scan) => range_reply::Reply::Scan(scan.into()),
            Reply::Protected => range_reply::Reply::Protected(wire::Empty {}),
            Reply::LocalLimit { limit, resume } => range_reply::Reply::LocalLimit(wire::LocalLimitReply {
                limit: Some(limit.into()),
                resume: resume.map(Key::into_bytes),
            }),
            Reply::Write(result) => range_reply::Reply::Write(wire::WriteReply { result: Some(result_out(result)) }),
            Reply::Txn { result, locked } => range_reply::Reply::Txn(wire::TxnReply {
                locked: locked.map(Into::into),
                result: Some(op_result_out(result)),
            }),
            Reply::Ended(outcome) => range_reply::Reply::Ended(txn::outcome_out(outcome)),
            Reply::Staged => range_reply::Reply::Staged(wire::Empty {}),
            Reply::Alive => range_reply::Reply::Alive(wire::Empty {}),
            Reply::Pushed(result) => range_reply::Reply::Pushed(wire::PushReply { result: Some(pushed_out(result)) }),
            Reply::Queried { status, waits_for } => range_reply::Reply::Queried(queried_out(status, &waits_for)),
            Reply::Collected => range_reply::Reply::Collected(wire::Empty {}),
            Reply::Resolved { resume, should_yield } => {
                range_reply::Reply::Resolved(wire::ResolveReply { resume: resume.map(Key::into_bytes), should_yield })
            }
            Reply::Feed(feed) => range_reply::Reply::Feed((*feed).into()),
            Reply::Bulk(bulk) => range_reply::Reply::Bulk(bulk.into()),
            Reply::Admin(descriptors) => range_reply::Reply::Admin(wire::AdminReply {
                descriptors: descriptors.iter().map(Into::into).collect(),
            }),
        };
        let ReplyWaits { lock_micros: lock_wait_micros, consensus_micros } = reply.waits;
        Self { timestamp: Some(reply.timestamp.into()), reply: Some(body), lock_wait_micros, consensus_micros }
    }
}

fn result_out(result: WriteResult) -> write_reply::Result {
    match result {
        WriteResult::Done => write_reply::Result::Done(wire::Empty {}),
        WriteResult::ConditionFailed { actual } => {
            write_reply::Result::ConditionFailed(wire::ConditionFailed { actual })
        }
        WriteResult::Number(value) => write_reply::Result::Number(value),
        WriteResult::ConditionalTxn { succeeded, rows } => {
            let row = |row: Option<Row>| wire::GetReply { row: row.map(Into::into) };
            let rows = rows.map(|rows| wire::ConditionalTxnRows { rows: rows.into_iter().map(row).collect() });
            write_reply::Result::ConditionalTxn(wire::ConditionalTxnResult { succeeded, rows })
        }
        WriteResult::Deleted { keys, resume } => {
            write_reply::Result::Deleted(wire::Deleted { keys, resume: resume.as_ref().map(key_out) })
        }
    }
}

impl TryFrom<wire::RangeReply> for RangeReply {
    type Error = WireError;

    fn try_from(reply: wire::RangeReply) -> Result<Self, WireError> {
        use range_reply::Reply as R;
        let timestamp: Timestamp = required(reply.timestamp, "a reply's timestamp")?.into();
        let waits = ReplyWaits { lock_micros: reply.lock_wait_micros, consensus_micros: reply.consensus_micros };
        let reply = match required(reply.reply, "a reply's content")? {
            R::Get(get) => Reply::Get(get.row.map(Row::try_from).transpose()?),
            R::Scan(scan) => Reply::Scan(scan.try_into()?),
            R::Protected(wire::Empty {}) => Reply::Protected,
            R::LocalLimit(wire::LocalLimitReply { limit, resume }) => {
                Reply::LocalLimit { limit: required(limit, "a local limit")?.into(), resume: resume.map(Key::new) }
            }
            R::Write(write) => Reply::Write(match required(write.result, "a write's result")? {
                write_reply::Result::Done(wire::Empty {}) => WriteResult::Done,
                write_reply::Result::ConditionFailed(failed) => WriteResult::ConditionFailed { actual: failed.actual },
                write_reply::Result::Number(value) => WriteResult::Number(value),
                write_reply::Result::ConditionalTxn(conditional_txn) => {
                    let row = |get: wire::GetReply| get.row.map(Row::try_from).transpose();
                    let rows =
                        conditional_txn.rows.map(|rows| rows.rows.into_iter().map(row).collect::<Result<_, _>>());
                    WriteResult::ConditionalTxn { succeeded: conditional_txn.succeeded, rows: rows.transpose()? }
                }
                write_reply::Result::Deleted(deleted) => {
                    WriteResult::Deleted { keys: deleted.keys, resume: deleted.resume.map(Key::new) }
                }
            }),
            R::Txn(reply) => Reply::Txn {
                result: op_result_in(required(reply.result, "a transaction operation's result")?)?,
                locked: reply.locked.map(Into::into),
            },
            R::Ended(outcome) => Reply::Ended(txn::outcome_in(Some(outcome))?),
            R::Staged(wire::Empty {}) => Reply::Staged,
            R::Alive(wire::Empty {}) => Reply::Alive,
            R::Pushed(pushed) => Reply::Pushed(pushed_in(required(pushed.result, "a push's result")?)?),
            R::Queried(queried) => queried_in(queried)?,
            R::Collected(wire::Empty {}) => Reply::Collected,
            R::Resolved(wire::ResolveReply { resume, should_yield }) => {
                Reply::Resolved { resume: resume.map(Key::new), should_yield }
            }
            R::Feed(feed) => Reply::Feed(Box::new(feed.try_into()?)),
            R::Bulk(bulk) => Reply::Bulk(bulk.try_into()?),
            R::Admin(admin) => {
                Reply::Admin(admin.descriptors.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?)
            }
        };
        Ok(Self { timestamp, reply, waits })
    }
}

impl From<ScanResult> for wire::ScanReply {
    fn from(scan: ScanResult) -> Self {
        let (walls, logicals) = scan.rows.iter().map(|row| (row.timestamp.wall, row.timestamp.logical)).unzip();
        let (keys, values) = scan.rows.into_iter().map(|row| (row.key.into_bytes(), row.value)).unzip();
        Self { keys, values, walls, logicals, resume: scan.resume.map(Key::into_bytes), skipped: scan.skipped }
    }
}

impl TryFrom<wire::ScanReply> for ScanResult {
    type Error = WireError;

    fn try_from(scan: wire::ScanReply) -> Result<Self, WireError> {
        let wire::ScanReply { keys, values, walls, logicals, resume, skipped } = scan;
        if [values.len(), walls.len(), logicals.len()] != [keys.len(); 3] {
            return Err(WireError::new("a scan's keys, values and timestamps differ in number"));
        }
        let timestamps = walls.into_iter().zip(logicals).map(|(wall, logical)| Timestamp { wall, logical });
        let parts = keys.into_iter().zip(values).zip(timestamps);
        let rows = parts.map(|((key, value), timestamp)| Row { key: Key::new(key), value, timestamp }).collect();
        Ok(Self { rows, resume: resume.map(retained_key), skipped })
    }
}

/// Copies a key that a transaction keeps until it ends, as a lock or as the bound of a read. A slice would keep the
/// whole response in memory, and with it every chunk of a long scan.
fn retained_key(key: bytes::Bytes) -> Key {
    Key::new(key).detached()
}

fn op_result_out(result: TxnOpResult) -> txn_reply::Result {
    use txn_reply::Result as OpResult;
    match result {
        TxnOpResult::Row(row) => OpResult::Row(wire::GetReply { row: row.map(Into::into) }),
        TxnOpResult::Rows(scan) => OpResult::Rows(scan.into()),
        TxnOpResult::Scanned(scanned) => OpResult::Scanned(scanned_out(*scanned)),
        TxnOpResult::Written => OpResult::Written(wire::Empty {}),
        TxnOpResult::Compared { swapped, actual } => OpResult::Compared(wire::Compared { swapped, actual }),
        TxnOpResult::WrittenShouldYield => OpResult::WrittenShouldYield(wire::Empty {}),
        TxnOpResult::WrittenUpTo(key) => OpResult::WrittenUpTo(key.into_bytes()),
        TxnOpResult::Number(value) => OpResult::Number(value),
        TxnOpResult::Deleted { keys, resume } => OpResult::Deleted(wire::DeletedKeys {
            keys: keys.into_iter().map(Key::into_bytes).collect(),
            resume: resume.map(Key::into_bytes),
        }),
        TxnOpResult::Refreshed { done, resume } => {
            OpResult::Refreshed(wire::Refreshed { done: done as u32, resume: resume.map(Key::into_bytes) })
        }
        TxnOpResult::IntentFound(found) => OpResult::IntentFound(found),
        TxnOpResult::Waiting(is_waiting) => OpResult::Waiting(is_waiting),
        TxnOpResult::CancellableWait(seq) => OpResult::CancellableWait(seq.0),
    }
}

fn op_result_in(result: txn_reply::Result) -> Result<TxnOpResult, WireError> {
    use txn_reply::Result as OpResult;
    Ok(match result {
        OpResult::Row(get) => TxnOpResult::Row(get.row.map(Row::try_from).transpose()?),
        OpResult::Rows(scan) => TxnOpResult::Rows(scan.try_into()?),
        OpResult::Scanned(scanned) => TxnOpResult::Scanned(Box::new(scanned_in(scanned)?)),
        OpResult::Written(wire::Empty {}) => TxnOpResult::Written,
        OpResult::Compared(wire::Compared { swapped, actual }) => TxnOpResult::Compared { swapped, actual },
        OpResult::WrittenShouldYield(wire::Empty {}) => TxnOpResult::WrittenShouldYield,
        OpResult::WrittenUpTo(key) => TxnOpResult::WrittenUpTo(Key::new(key)),
        OpResult::Number(value) => TxnOpResult::Number(value),
        OpResult::Deleted(deleted) => TxnOpResult::Deleted {
            keys: deleted.keys.into_iter().map(retained_key).collect(),
            resume: deleted.resume.map(retained_key),
        },
        OpResult::Refreshed(refreshed) => {
            TxnOpResult::Refreshed { done: refreshed.done as usize, resume: refreshed.resume.map(Key::new) }
        }
        OpResult::IntentFound(found) => TxnOpResult::IntentFound(found),
        OpResult::Waiting(is_waiting) => TxnOpResult::Waiting(is_waiting),
        OpResult::CancellableWait(seq) => TxnOpResult::CancellableWait(Seq(seq)),
    })
}

fn pushed_out(result: PushResult) -> push_reply::Result {
    match result {
        PushResult::Passed => push_reply::Result::Passed(wire::Empty {}),
        PushResult::Waiting { waits_for, is_staged } => {
            push_reply::Result::Waiting(wire::PushWaiting { waits_for: txn::wait_edges_out(&waits_for), is_staged })
        }
        PushResult::PusherAborted => push_reply::Result::PusherAborted(wire::Empty {}),
        PushResult::Indeterminate(staged) => push_reply::Result::Indeterminate(txn::staged_out(&staged)),
        PushResult::Final { outcome, ignored, lock_spans } => push_reply::Result::Final(wire::PushFinal {
            outcome: Some(txn::outcome_out(outcome)),
            ignored: txn::ignored_out(&ignored),
            lock_spans: txn::spans_out(&lock_spans),
        }),
    }
}

fn pushed_in(result: push_reply::Result) -> Result<PushResult, WireError> {
    Ok(match result {
        push_reply::Result::Passed(wire::Empty {}) => PushResult::Passed,
        push_reply::Result::Waiting(waiting) => {
            PushResult::Waiting { waits_for: txn::wait_edges_in(waiting.waits_for)?, is_staged: waiting.is_staged }
        }
        push_reply::Result::PusherAborted(wire::Empty {}) => PushResult::PusherAborted,
        push_reply::Result::Indeterminate(staged) => PushResult::Indeterminate(txn::staged_in(staged)?),
        push_reply::Result::Final(ended) => PushResult::Final {
            outcome: txn::outcome_in(ended.outcome)?,
            ignored: txn::ignored_in(ended.ignored),
            lock_spans: txn::spans_in(ended.lock_spans)?,
        },
    })
}

fn queried_out(status: Option<TxnState>, waits_for: &[WaitsFor]) -> wire::QueryReply {
    let of = |state: State| wire::QueryReply {
        state: state.into(),
        waits_for: txn::wait_edges_out(waits_for),
        ..wire::QueryReply::default()
    };
    match status {
        None => of(State::Unspecified),
        Some(TxnState::Open { recorded: false }) => of(State::Open),
        Some(TxnState::Open { recorded: true }) => of(State::Recorded),
        Some(TxnState::Staging(staged)) => {
            wire::QueryReply { staged: Some(txn::staged_out(&staged)), ..of(State::Staging) }
        }
        Some(TxnState::Ended { outcome, succeeded, aborted_by }) => wire::QueryReply {
            outcome: Some(txn::outcome_out(outcome)),
            succeeded,
            aborted_by: aborted_by.map(txn::aborted_by_out),
            ..of(State::Ended)
        },
    }
}

fn queried_in(queried: wire::QueryReply) -> Result<Reply, WireError> {
    let status = match queried.state() {
        State::Unspecified => None,
        State::Open => Some(TxnState::Open { recorded: false }),
        State::Recorded => Some(TxnState::Open { recorded: true }),
        State::Staging => {
            let staged = required(queried.staged, "a staging transaction's commit condition")?;
            Some(TxnState::Staging(txn::staged_in(staged)?))
        }
        State::Ended => {
            let aborted_by = queried.aborted_by.as_ref().map(txn::aborted_by_in).transpose()?.flatten();
            Some(TxnState::Ended {
                outcome: txn::outcome_in(queried.outcome)?,
                succeeded: queried.succeeded,
                aborted_by,
            })
        }
    };
    Ok(Reply::Queried { status, waits_for: txn::wait_edges_in(queried.waits_for)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resume_key_does_not_keep_its_frame() {
        let frame = bytes::Bytes::from(vec![0x10; 1024]);
        let reply = wire::ScanReply { resume: Some(frame.slice(..4)), ..wire::ScanReply::default() };
        let scan = ScanResult::try_from(reply).unwrap();
        assert!(frame.is_unique());
        assert_eq!(scan.resume, Some(Key::new(vec![0x10; 4])));
    }

    #[test]
    fn scan_with_an_incomplete_row_is_rejected() {
        let reply = wire::ScanReply { keys: vec!["k".into()], values: vec!["v".into()], ..wire::ScanReply::default() };
        assert!(ScanResult::try_from(reply).is_err());
    }
}
