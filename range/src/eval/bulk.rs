//! Evaluates the loads of SQL indexes (docs/design/sql.md, "Bulk operations").

use bytes::Bytes;
use flotilla_storage::mvcc;
use flotilla_types::{BulkReply, Key, KeySpan, RangeError, RangeReply, Reply, SkipReason, Timestamp};

use super::outcome::{EvalError, Evaluated};
use super::txn::conflicts;
use super::txn::lock_view::LockView;
use crate::codec::command::{Command, Versions};

/// Evaluates a `BulkOp::Load` whose keys lie in `span`, on the reader of `locks`. `floor` is the minimum write
/// timestamp. The result is a proposal even if no row is written, so that a deposed leader cannot respond.
pub(crate) fn load(
    locks: LockView<'_>,
    span: &KeySpan,
    rows: &[(Key, Bytes)],
    as_of: Timestamp,
    floor: Timestamp,
    should_yield: bool,
) -> Result<Evaluated, EvalError> {
    // The latch and the check of the range's bounds covered only the span from the first key to the last.
    if !rows.is_sorted_by(|a, b| a.0 < b.0) {
        let message = "the rows to load are not in ascending key order, or contain a key twice".to_owned();
        return Err(RangeError::Invalid { message }.into());
    }
    let mut timestamp = floor.max(as_of.next());
    // For each row that is not to be written, the reason to report, if any.
    let mut unwritten: Vec<Option<Option<SkipReason>>> = vec![None; rows.len()];
    mvcc::newest_of_sorted(locks.reader, rows, |position, newest| {
        timestamp = timestamp.max(newest.timestamp);
        let is_same = newest.value.as_ref() == Some(&rows[position].1);
        unwritten[position] = match newest.value {
            _ if newest.timestamp > as_of => Some((!is_same).then_some(SkipReason::Superseded)),
            Some(_) => Some(Some(if is_same { SkipReason::SameValue } else { SkipReason::OtherValue })),
            None => None,
        };
    })?;
    let has_locks = !conflicts::for_span_write(locks, span)?.is_empty();
    let (mut changes, mut skipped) = (Vec::with_capacity(rows.len()), Vec::new());
    for ((position, (key, value)), unwritten) in (0_u32..).zip(rows).zip(unwritten) {
        match unwritten {
            Some(reason) => skipped.extend(reason.map(|reason| (position, reason))),
            None if has_locks && !locks.on_key(key)?.is_empty() => skipped.push((position, SkipReason::Locked)),
            None => changes.push((key.clone(), Some(value.clone()))),
        }
    }
    let reply = RangeReply::new(timestamp, Reply::Bulk(BulkReply::Loaded { skipped, should_yield }));
    Ok(Evaluated::Propose(Command::Write(Versions { timestamp, changes, dedup_record: None }), reply))
}
