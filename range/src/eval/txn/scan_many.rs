//! Scans of several spans in one request. Each span is read exactly as by a single scan.
//!
//! Few scans meet an intent of their own transaction. So the versions are packed first, and the request is evaluated
//! again row by row only if the locks then show that they have to be merged with such intents.

use std::cell::Cell;

use flotilla_storage::locks;
use flotilla_storage::mvcc::ScanBounds;
use flotilla_types::{
    Key, KeySpan, OwnValue, PackedRows, RowPacker, ScanMany, ScanOutput, ScanResult, Scanned, TxnOpResult,
};

use super::ops::{Evaluation, from_mvcc};
use crate::eval::outcome::{Blocker, EvalError, Evaluated};

/// The number of locks after which a request starts no further span.
const LOCKS_MAX: usize = 4096;

/// What the locks mean for the versions that a scan has read.
enum LockCheck {
    Irrelevant,
    Blocked(Vec<Blocker>),
    /// The transaction has written some of the keys, or there are too many locks for one request.
    Unresolved,
}

impl Evaluation<'_> {
    pub(super) fn scan_many(&self, scan: &ScanMany) -> Result<Evaluated, EvalError> {
        let bounds = ScanBounds { reverse: scan.reverse, rows_max: scan.rows_max, bytes_max: scan.bytes_max };
        let (rows, resume) = self
            .scanner
            .scan_packed(self.reader, &scan.spans, self.window(), bounds, scan.span_rows_max)
            .map_err(|error| from_mvcc(error, self.read))?;
        match self.check_locks(scan, resume.as_ref())? {
            LockCheck::Irrelevant => Ok(self.scanned(rows, resume)),
            LockCheck::Blocked(blockers) => Ok(Evaluated::Blocked(blockers)),
            LockCheck::Unresolved => self.scan_each(scan, resume.as_ref()),
        }
    }

    fn scanned(&self, rows: PackedRows, resume: Option<Key>) -> Evaluated {
        let scanned = Scanned { output: ScanOutput::Rows(rows), resume, skipped: self.scanner.skipped() };
        Evaluated::Respond(self.reply(TxnOpResult::Scanned(Box::new(scanned)), None))
    }

    /// Examines the locks on the requested keys before `resume`.
    fn check_locks(&self, scan: &ScanMany, resume: Option<&Key>) -> Result<LockCheck, EvalError> {
        // Only intents block a non-locking read or have values, and they are always replicated.
        if !self.locks.replicated || (scan.spans.len() > 1 && !locks::any(self.reader, &scan.hull())?) {
            return Ok(LockCheck::Irrelevant);
        }
        let (mut blockers, mut has_own_row, mut count) = (Vec::new(), false, 0);
        for span in spans_before(scan, resume) {
            let mut checked = ScanResult::default();
            self.locks.each(&span, scan.reverse, &mut checked, |key, lock| {
                count += 1;
                if blockers.is_empty() {
                    blockers.extend(self.blocks_read(key, lock, self.window()));
                }
                has_own_row |= lock.txn.id == self.header.meta.id && self.own_value(lock) != OwnValue::NotWritten;
                blockers.is_empty() && !has_own_row
            })?;
            if !blockers.is_empty() {
                return Ok(LockCheck::Blocked(blockers));
            }
            if has_own_row || checked.resume.is_some() || count > LOCKS_MAX {
                return Ok(LockCheck::Unresolved);
            }
        }
        Ok(LockCheck::Irrelevant)
    }

    /// Scans the requested keys before `end` span by span. The packed scan has shown that their versions are within
    /// the work limit.
    fn scan_each(&self, scan: &ScanMany, end: Option<&Key>) -> Result<Evaluated, EvalError> {
        let (mut rows, count) = (RowPacker::default(), Cell::new(0));
        let limit = |max: u64| if max == 0 { u64::MAX } else { max };
        for span in spans_before(scan, end) {
            if rows.is_full(scan.rows_max, scan.bytes_max) || count.get() > LOCKS_MAX {
                return Ok(self.scanned(rows.finish(), Some(if scan.reverse { span.end } else { span.start })));
            }
            let bounds = ScanBounds {
                reverse: scan.reverse,
                rows_max: (limit(scan.rows_max) - rows.count()).min(limit(scan.span_rows_max)),
                bytes_max: scan.bytes_max.saturating_sub(rows.size_bytes() as u64).max(1),
            };
            let (blockers, found, _) = self.scan_chunk(&span, bounds, |key, lock| {
                count.set(count.get() + 1);
                self.blocks_read(key, lock, self.window())
            })?;
            if !blockers.is_empty() {
                return Ok(Evaluated::Blocked(blockers));
            }
            found.rows.iter().for_each(|row| rows.push(row.key.as_bytes(), &row.value));
            if found.resume.is_some() && (found.rows.len() as u64) < limit(scan.span_rows_max) {
                return Ok(self.scanned(rows.finish(), found.resume));
            }
        }
        Ok(self.scanned(rows.finish(), end.cloned()))
    }
}

/// Returns the parts of the requested spans that come before the resume key `end`.
fn spans_before(scan: &ScanMany, end: Option<&Key>) -> impl Iterator<Item = KeySpan> {
    let before = match end {
        None => KeySpan::ALL,
        Some(end) if scan.reverse => KeySpan { start: end.clone(), end: Key::MAX },
        Some(end) => KeySpan { start: Key::MIN, end: end.clone() },
    };
    scan.spans.iter().map_while(move |span| span.intersection(&before))
}
