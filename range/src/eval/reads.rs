//! Non-locking reads, which the raftstore evaluates if they are short and the read pool otherwise
//! (docs/design/reads.md).

use std::cell::Cell;

use flotilla_storage::engine::Reader;
use flotilla_storage::engine::nonblocking::NonBlocking;
use flotilla_storage::mvcc::ReadWindow;
use flotilla_types::{Change, FeedReply, Key, LockRecord, RangeReply, Read, Reply, Row, TxnOpResult};

use super::outcome::{EvalError, Evaluated};
use super::txn::conflicts::{self, PushedTxns};
use super::txn::lock_view::LockView;

/// Maximum number of lookups and cursor moves of a read on the raftstore thread. They are enough for a scan of 100 rows
/// with two versions each. Handing such a scan to the pool would cost more than finishing it, because the pool starts
/// again from the first row.
const SHORT_READ_OPERATIONS: u32 = 256;

/// Returns a reader that fails with `WouldBlock` once a read has turned out not to be short.
pub(crate) fn if_short(reader: &dyn Reader) -> impl Reader {
    let operations = Cell::new(0);
    NonBlocking::new(reader, move |_: &[u8]| operations.replace(operations.get() + 1) < SHORT_READ_OPERATIONS)
}

/// Evaluates a non-transactional read on the reader of `locks`, unless intents block it. For a scan, only the part that
/// the reply covers is checked, and the reply is shortened if that part has too many locks.
pub(crate) fn unless_blocked(
    locks: LockView<'_>,
    read: &Read,
    window: ReadWindow,
    pushed_txns: &PushedTxns,
) -> Result<Evaluated, EvalError> {
    let mut result = super::read(locks.reader, read, window);
    // Only intents block a non-locking read, and they are always replicated.
    if !locks.replicated || matches!(result, Err(EvalError::WouldBlock)) {
        return result.map(Evaluated::Respond);
    }
    let conflict = |key: &Key, lock: &LockRecord| conflicts::blocking_read(locks, key, lock, window, None, pushed_txns);
    let blockers = match (read, result.as_mut().map(|reply| &mut reply.reply)) {
        (Read::Get { key }, _) => conflicts::on_key(locks, key, conflict)?,
        (Read::Scan { span, reverse, .. }, Ok(Reply::Scan(scanned))) => {
            conflicts::in_span(locks, span, *reverse, scanned, conflict)?
        }
        (Read::Scan { .. } | Read::Protect { .. }, _) => Vec::new(),
    };
    if blockers.is_empty() { result.map(Evaluated::Respond) } else { Ok(Evaluated::Blocked(blockers)) }
}

/// Estimates the memory that the rows in the reply to a read occupy, in bytes.
pub(crate) fn reply_bytes(reply: &RangeReply) -> usize {
    if let Reply::Feed(feed) = &reply.reply
        && let FeedReply::Changes(page) = &**feed
    {
        return page.changes.iter().map(Change::memory_bytes).sum();
    }
    let rows = match &reply.reply {
        Reply::Get(row) | Reply::Txn { result: TxnOpResult::Row(row), .. } => row.as_slice(),
        Reply::Scan(scanned) | Reply::Txn { result: TxnOpResult::Rows(scanned), .. } => &scanned.rows,
        _ => &[],
    };
    rows.iter().map(|row| size_of::<Row>() + row.size_bytes() as usize).sum()
}
