//! Follows the writes to spans whose refresh has taken several requests (docs/design/transactions.md).
//!
//! A commit refreshes again each time that a reader has pushed it, and readers wait for its last attempt. If every
//! refresh had to examine all keys, the commit of a transaction that has scanned a large table would hold up those
//! readers for as long as a scan takes, and a schema change would miss its commit deadline.
//!
//! A leader knows its own writes, but could bound those of earlier leaders only by trusting their clocks, on which
//! serializability must not depend. A span therefore counts only after the read pool has checked all its versions.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use flotilla_storage::engine::Reader;
use flotilla_storage::mvcc::{self, Changed};
use flotilla_types::{Key, KeySpan, RefreshSpan, Timestamp, TxnOp};

/// Maximum number of spans. Each write is compared with all of them.
const SPANS_MAX: usize = 8;
/// Maximum size of a span's two keys together, in bytes.
const SPAN_BYTES_MAX: usize = 512;

/// The number of chunks that one refresh checks. The check starts after the first refresh, and has to catch up.
/// Until it is complete, each refresh also reads a chunk itself, so this many keys are checked for each that is read
/// twice.
const CHUNKS_PER_REFRESH: usize = 8;

/// The spans that a leader follows. The oldest is first.
#[derive(Debug, Default)]
pub(super) struct LargeSpans(VecDeque<LargeSpan>);

/// A span that is followed. Clones share the progress of its check.
#[derive(Debug, Clone)]
pub(super) struct LargeSpan {
    span: KeySpan,
    /// An upper bound for the timestamps of this leader's versions in the span, including proposed ones, and for those
    /// of all versions before `unchecked`.
    newest: Timestamp,
    /// The key at which the check continues, or `None` if it is complete.
    unchecked: Arc<Mutex<Option<Key>>>,
}

impl LargeSpan {
    fn unchecked(&self) -> MutexGuard<'_, Option<Key>> {
        self.unchecked.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks further keys for versions above the bound. Makes no progress past such a version or a read error.
    pub(super) fn check(&self, reader: &dyn Reader) {
        for _ in 0..CHUNKS_PER_REFRESH {
            let Some(start) = self.unchecked().clone() else { return };
            let rest = KeySpan { start, end: self.span.end.clone() };
            let Ok(Changed::Nothing { resume }) = mvcc::changed_in(reader, &rest, self.newest, Timestamp::MAX) else {
                return;
            };
            let mut unchecked = self.unchecked();
            // Another task may have got further.
            if unchecked.as_ref() == Some(&rest.start) {
                *unchecked = resume;
            }
        }
    }
}

impl LargeSpans {
    /// Starts to follow `span`, in which this leader has written no version above `newest`.
    pub(super) fn insert(&mut self, span: &KeySpan, newest: Timestamp) {
        let is_known = self.0.iter().any(|known| known.span.covers(span));
        if is_known || span.start.as_bytes().len() + span.end.as_bytes().len() > SPAN_BYTES_MAX {
            return;
        }
        if self.0.len() == SPANS_MAX {
            self.0.pop_front();
        }
        // The keys are slices of a request, which they would keep in memory.
        let span = KeySpan { start: span.start.detached(), end: span.end.detached() };
        let unchecked = Arc::new(Mutex::new(Some(span.start.clone())));
        self.0.push_back(LargeSpan { span, newest, unchecked });
    }

    /// Records that a version of `key` is about to be written at timestamp `at`.
    pub(super) fn record_write(&mut self, key: &Key, at: Timestamp) {
        for LargeSpan { span, newest, .. } in &mut self.0 {
            if span.contains(key) {
                *newest = at.max(*newest);
            }
        }
    }

    /// Returns a span whose check the read pool should continue along with `op`.
    pub(super) fn needing_check(&self, op: &TxnOp) -> Option<LargeSpan> {
        let TxnOp::Refresh { spans, .. } = op else { return None };
        let is_refreshed = |known: &LargeSpan| spans.iter().any(|read| known.span.covers(&read.span));
        self.0.iter().find(|known| is_refreshed(known) && known.unchecked().is_some()).cloned()
    }

    /// Returns a refresh like `op` that checks only the locks of the spans without a later version, if there are such
    /// spans. It is valid only until the next command is proposed, which may turn one of those locks into a version.
    pub(super) fn shorten(&self, op: &TxnOp) -> Option<TxnOp> {
        let TxnOp::Refresh { spans, to } = op else { return None };
        let is_unchanged = |read: &RefreshSpan| {
            self.0.iter().any(|it| it.newest <= read.from && it.span.covers(&read.span) && it.unchecked().is_none())
        };
        if !spans.iter().any(is_unchanged) {
            return None;
        }
        let mut spans = spans.clone();
        for read in &mut spans {
            if is_unchanged(read) {
                read.from = Timestamp::MAX;
            }
        }
        Some(TxnOp::Refresh { spans, to: *to })
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::engine::{Engine, WriteBatch};
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_types::keys::user;

    use super::*;

    #[test]
    fn a_refresh_is_shortened_only_within_a_span_and_above_its_writes() {
        let span = |start: &[u8], end: &[u8]| KeySpan { start: user(start), end: user(end) };
        let is_shortened = |spans: &LargeSpans, span: KeySpan, from: u64| {
            let read = RefreshSpan::new(span, Timestamp::from_wall(from));
            spans.shorten(&TxnOp::Refresh { spans: vec![read], to: Timestamp::from_wall(99) }).is_some()
        };
        let mut spans = LargeSpans::default();
        spans.insert(&span(b"b", b"m"), Timestamp::from_wall(10));
        // An earlier leader with a fast clock has written above the bound.
        let (engine, mut batch) = (MemoryEngine::default(), WriteBatch::default());
        mvcc::write(&mut batch, &user(b"e"), Timestamp::from_wall(500), None, None);
        engine.write(&batch).unwrap();
        spans.0[0].check(&engine);
        assert!(!is_shortened(&spans, span(b"c", b"m"), 10));
        spans.0[0].check(&MemoryEngine::default());
        spans.record_write(&user(b"m"), Timestamp::from_wall(20));
        assert!(is_shortened(&spans, span(b"c", b"m"), 10));
        assert!(!is_shortened(&spans, span(b"c", b"m"), 9) && !is_shortened(&spans, span(b"c", b"n"), 10));
        spans.record_write(&user(b"d"), Timestamp::from_wall(30));
        assert!(!is_shortened(&spans, span(b"c", b"m"), 29) && is_shortened(&spans, span(b"c", b"m"), 30));
    }
}
