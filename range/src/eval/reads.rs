//! Non-locking reads, which the raftstore evaluates if they are short and the read pool otherwise
//! (docs/design/reads.md).

use std::cell::Cell;

use flotilla_storage::engine::Reader;
use flotilla_storage::engine::nonblocking::NonBlocking;
use flotilla_storage::mvcc::{ReadWindow, Scanner};
use flotilla_types::{
    Change, FeedReply, Key, KeySpan, LockRecord, RangeReply, Read, Reply, Row, ScanResult, Timestamp, TxnId, TxnOp,
    TxnOpResult,
};

use super::outcome::{EvalError, Evaluated};
use super::txn::conflicts::{self, PushedTxns};
use super::txn::lock_view::LockView;

/// Maximum number of lookups and cursor moves of a read on the raftstore thread. They are enough for a scan of 100 rows
/// with two versions each. Handing such a scan to the pool would cost more than finishing it, because the pool starts
/// again from the first row.
const SHORT_READ_OPERATIONS: u32 = 256;
/// The size from which a chunk of a scan usually takes more operations than that, in bytes.
const LONG_CHUNK_BYTES: u64 = 64 << 10;

/// Returns a reader that fails with `WouldBlock` once a read has turned out not to be short.
pub(crate) fn if_short(reader: &dyn Reader) -> impl Reader {
    limited(reader, SHORT_READ_OPERATIONS)
}

/// Like [`if_short`], but fails at once if `op` is unlikely to be short. The raftstore would otherwise read the start
/// of every chunk of a large scan in vain.
pub(crate) fn if_short_op<'a>(reader: &'a dyn Reader, op: &TxnOp) -> impl Reader + use<'a> {
    let is_long = matches!(op, TxnOp::ScanMany(scan) if scan.rows_max == 0
        && scan.bytes_max >= LONG_CHUNK_BYTES
        && (scan.is_continued || scan.spans.len() > SHORT_READ_OPERATIONS as usize));
    limited(reader, if is_long { 0 } else { SHORT_READ_OPERATIONS })
}

fn limited(reader: &dyn Reader, operations_max: u32) -> impl Reader {
    let operations = Cell::new(0);
    NonBlocking::new(reader, move |_: &[u8]| operations.replace(operations.get() + 1) < operations_max)
}

/// Evaluates a non-transactional read on the reader of `locks`, unless intents block it. For a scan, only the part that
/// the reply covers is checked, and the reply is shortened if that part has too many locks. `newest` is
/// at or above all versions in that reader.
pub(crate) fn unless_blocked(
    locks: LockView<'_>,
    scanner: &Scanner,
    read: &Read,
    window: ReadWindow,
    newest: Timestamp,
    pushed_txns: &PushedTxns,
) -> Result<Evaluated, EvalError> {
    if let Read::LocalLimit { span, reader } = read {
        return local_limit(locks, span, *reader, window, newest, pushed_txns);
    }
    let mut result = super::read(locks.reader, scanner, read, window);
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
        (Read::Scan { .. } | Read::Protect { .. } | Read::LocalLimit { .. }, _) => Vec::new(),
    };
    if blockers.is_empty() { result.map(Evaluated::Respond) } else { Ok(Evaluated::Blocked(blockers)) }
}

/// Returns `newest` as the uncertainty limit of `span`, unless an intent there may belong to an acknowledged commit.
/// Such an intent can become a version above `newest`, and above the clock of this store. `window` is that of a current
/// read at the arrival of the request.
fn local_limit(
    locks: LockView<'_>,
    span: &KeySpan,
    reader: Option<TxnId>,
    window: ReadWindow,
    newest: Timestamp,
    pushed_txns: &PushedTxns,
) -> Result<Evaluated, EvalError> {
    // Nothing is read, so an open transaction is only queried, and keeps its commit timestamp.
    let uncertain = ReadWindow { at: Timestamp::ZERO, limit: window.limit };
    // Writing an intent advances this store's clock to the coordinator's. A transaction that was anchored above the
    // clock therefore had no intent here when the request arrived. With continuous writes, waiting for such
    // transactions too would never end.
    let conflict = |key: &Key, lock: &LockRecord| {
        let is_earlier = lock.txn.anchored_at <= window.at;
        conflicts::blocking_read(locks, key, lock, uncertain, reader, pushed_txns).filter(|_| is_earlier)
    };
    let mut checked = ScanResult::default();
    let blockers =
        if locks.replicated { conflicts::in_span(locks, span, false, &mut checked, conflict)? } else { Vec::new() };
    if !blockers.is_empty() {
        return Ok(Evaluated::Blocked(blockers));
    }
    let reply = Reply::LocalLimit { limit: newest, resume: checked.resume };
    Ok(Evaluated::Respond(RangeReply::new(window.at, reply)))
}

/// Estimates the memory that the rows in the reply to a read occupy, in bytes.
pub(crate) fn reply_bytes(reply: &RangeReply) -> usize {
    if let Reply::Feed(feed) = &reply.reply
        && let FeedReply::Changes(page) = &**feed
    {
        return page.changes.iter().map(Change::memory_bytes).sum();
    }
    let rows = match &reply.reply {
        Reply::Txn { result: TxnOpResult::Scanned(scanned), .. } => return scanned.output.size_bytes(),
        Reply::Get(row) | Reply::Txn { result: TxnOpResult::Row(row), .. } => row.as_slice(),
        Reply::Scan(scanned) | Reply::Txn { result: TxnOpResult::Rows(scanned), .. } => &scanned.rows,
        _ => &[],
    };
    rows.iter().map(|row| size_of::<Row>() + row.size_bytes() as usize).sum()
}
