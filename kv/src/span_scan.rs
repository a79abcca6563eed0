//! The state of a scan of many spans, which [`Txn::next_chunk`](crate::Txn::next_chunk) advances
//! (docs/design/reads.md, "Scans of many spans").
//!
//! The spans are divided into *parts*, usually one for each range. Each part has at most one request in flight, and
//! keeps its results until all parts before it have been returned:
//!
//! ```text
//!   part 1   chunk, chunk, request in flight, unread spans     ◄── the caller takes chunks from here
//!   part 2   chunk, request in flight, unread spans
//!   part 3   unread spans, of any number of ranges
//! ```
//!
//! A part's unread spans change only when a response is accepted, together with its chunk. So no key is returned twice
//! or left out, however often requests are repeated.

use std::collections::VecDeque;
use std::task::{Context, Poll};

use bytes::Bytes;
use flotilla_types::{Key, KeySpan, PackedRows, RangeReply, RowPacker, ScanOutput, Timestamp};
use futures::FutureExt;
use futures::future::BoxFuture;

use crate::router::send::Failed;
use crate::state::txn::buffer::Mutation;

/// A scan of spans in any number of ranges. Dropping it cancels its requests.
pub struct SpanScan {
    pub(crate) reverse: bool,
    pub(crate) program: Option<Bytes>,
    pub(crate) parts: VecDeque<Part>,
    pub(crate) has_deferred_limit: bool,
    /// The transaction's count of writes at the last step.
    pub(crate) write_count: u64,
    /// The keys of the result that was returned last.
    last_spans: Vec<KeySpan>,
    /// See [`Self::expect_reads`].
    later_reads: Vec<KeySpan>,
}

/// The limits of one step of a [`SpanScan`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkLimits {
    /// Maximum number of rows in a response, or 0 for no limit. It can be exceeded if the transaction has written.
    pub rows_max: u64,
    /// If not 0, the rest of a span may be skipped after so many rows. Only that many rows of each span are then sure
    /// to be consecutive, but the whole span counts as read.
    pub span_rows_max: u64,
    /// The size at which a response ends, in bytes.
    pub bytes_max: u64,
    /// The memory for the responses that are requested ahead, in addition to the next one, in bytes. With 0, a request
    /// is only sent when its result is needed.
    pub ahead_bytes: u64,
    /// Whether the statement can be repeated if an uncertain version invalidates its reads. The scan then does not wait
    /// for the uncertainty limit.
    pub is_restartable: bool,
}

#[derive(Default)]
pub(crate) struct Part {
    /// The accepted results that have not been returned.
    pub(crate) chunks: VecDeque<Chunk>,
    /// The keys after those of `chunks`.
    pub(crate) spans: VecDeque<KeySpan>,
    /// The request for the first of `spans`.
    pub(crate) request: Option<Request>,
    pub(crate) has_started: bool,
    /// Whether a node has declined to run the program on `spans`.
    pub(crate) is_declined: bool,
    /// Whether a response that was requested ahead has been too large to keep, so that none is requested again.
    pub(crate) has_large_rows: bool,
    /// The number of consecutive responses without a row. See [`grown_limit`].
    pub(crate) empty_responses: u32,
}

pub(crate) struct Chunk {
    pub(crate) output: ScanOutput,
    /// The keys that were read for `output`.
    pub(crate) spans: Vec<KeySpan>,
}

/// A range's reply, and the position in the scan at which the spans that were sent to it end. `None` if the reply was
/// too large to keep.
pub(crate) type Response = Result<Option<(RangeReply, Key)>, Failed>;

pub(crate) struct Request {
    /// The read timestamp in the request's header.
    pub(crate) read: Timestamp,
    pub(crate) bytes_max: u64,
    /// The buffered writes in the request's spans when it was sent, in the order of the scan.
    pub(crate) own_writes: Vec<Mutation>,
    /// Whether an earlier step has sent the request, with its own deadline.
    pub(crate) is_inherited: bool,
    pub(crate) sending: BoxFuture<'static, Response>,
    pub(crate) response: Option<Response>,
}

impl Request {
    /// Returns whether the response has arrived.
    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> bool {
        if self.response.is_none()
            && let Poll::Ready(response) = self.sending.poll_unpin(context)
        {
            self.response = Some(response);
        }
        self.response.is_some()
    }
}

impl Part {
    /// Discards the request and the chunks, whose keys become unread again.
    pub(crate) fn rewind(&mut self) {
        self.request = None;
        for chunk in self.chunks.drain(..).rev() {
            chunk.spans.into_iter().rev().for_each(|span| self.spans.push_front(span));
        }
    }

    /// Returns the size of the chunks and of the expected response, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let span_bytes = |span: &KeySpan| span.start.as_bytes().len() + span.end.as_bytes().len();
        let size =
            |chunk: &Chunk| size_of::<Chunk>() + chunk.output.size_bytes() + chunk.spans.last().map_or(0, span_bytes);
        self.chunks.iter().map(size).sum::<usize>() as u64 + self.request.as_ref().map_or(0, |it| it.bytes_max)
    }
}

impl SpanScan {
    /// Returns the start of the first span that has not been read, if any.
    #[must_use]
    pub fn next_start(&self) -> Option<&Key> {
        Some(&self.parts.front()?.spans.front()?.start)
    }

    /// Creates a scan of `spans`, which must not be empty or overlap, and must be in the order of the scan. With a
    /// `program`, the leaseholders' nodes return its output instead of the rows.
    #[must_use]
    pub fn new(spans: VecDeque<KeySpan>, reverse: bool, program: Option<Bytes>) -> Self {
        let parts = VecDeque::from([Part { spans, ..Part::default() }]);
        let (last_spans, later_reads) = (Vec::new(), Vec::new());
        Self { reverse, program, parts, has_deferred_limit: false, write_count: 0, last_spans, later_reads }
    }

    /// Names other keys that the statement may read. If this scan waits for the uncertainty limit, that then also holds
    /// for them. This matters only if [`Txn::uses_local_limits`](crate::Txn::uses_local_limits).
    pub fn expect_reads(&mut self, spans: Vec<KeySpan>) {
        self.later_reads = spans;
    }

    /// Lets the keys on both sides of `key` be read concurrently, even within one range. Call this before the first
    /// step, with keys in the order of the scan.
    pub fn divide_at(&mut self, key: &Key) {
        self.divide_part(self.parts.len().saturating_sub(1), key);
    }

    /// Moves the spans of a part that come after the position `at` to a new part. The part must have no request.
    pub(crate) fn divide_part(&mut self, index: usize, at: &Key) {
        let Some(part) = self.parts.get_mut(index) else { return };
        let is_before = |span: &KeySpan| if self.reverse { span.end > *at } else { span.start < *at };
        let is_after = |span: &KeySpan| if self.reverse { span.start < *at } else { span.end > *at };
        if part.spans.front().is_some_and(is_before) && part.spans.back().is_some_and(is_after) {
            let before = take_before(&mut part.spans, at, self.reverse);
            let spans = std::mem::replace(&mut part.spans, before.into());
            self.parts.insert(index + 1, Part { spans, ..Part::default() });
        }
    }

    /// Returns whether all results have been returned.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.parts.iter().all(|part| part.chunks.is_empty() && part.spans.is_empty())
    }

    /// Returns the memory of the results that have been requested and not returned, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        self.parts.iter().map(Part::memory_bytes).sum()
    }

    /// Returns true, once, if the scan has relied on [`ChunkLimits::is_restartable`]. The caller must then call
    /// [`Txn::end_uncertainty`](crate::Txn::end_uncertainty) before it makes a restart impossible.
    pub fn take_deferred_limit(&mut self) -> bool {
        std::mem::take(&mut self.has_deferred_limit)
    }

    /// After [`ScanOutput::Declined`], removes the keys that the caller must read without the program. They are the next
    /// ones, and usually the rest of one range. The scan then continues after them.
    pub fn take_declined(&mut self) -> VecDeque<KeySpan> {
        self.parts.pop_front().map(|part| part.spans).unwrap_or_default()
    }

    /// Makes the scan read the result of the last step again, which must not have been empty. Frees all later results.
    pub fn repeat_last(&mut self) {
        self.parts.iter_mut().for_each(Part::rewind);
        if let Some(first) = self.parts.front_mut() {
            self.last_spans.drain(..).rev().for_each(|span| first.spans.push_front(span));
        }
    }

    /// Returns the keys for which no result has been returned, in the order of the scan.
    #[must_use]
    pub fn into_remaining(self) -> VecDeque<KeySpan> {
        let spans = |mut part: Part| {
            part.rewind();
            part.spans
        };
        self.parts.into_iter().flat_map(spans).collect()
    }

    /// Removes the next result that is not empty, if it has arrived.
    pub(crate) fn pop(&mut self) -> Option<ScanOutput> {
        loop {
            let first = self.parts.front_mut()?;
            match first.chunks.pop_front() {
                Some(chunk) if chunk.output.size_bytes() > 0 => {
                    self.last_spans = chunk.spans;
                    return Some(chunk.output);
                }
                Some(_) => {}
                None if first.spans.is_empty() => drop(self.parts.pop_front()),
                None => return first.is_declined.then_some(ScanOutput::Declined),
            }
        }
    }

    /// Returns the smallest span that covers the keys for which no response has been accepted.
    pub(crate) fn unread_hull(&self) -> Option<KeySpan> {
        let mut unread = self.parts.iter().flat_map(|part| &part.spans);
        let first = unread.next()?;
        Some(first.hull(unread.next_back().unwrap_or(first)))
    }

    /// Returns the keys for which no result has been returned, and those of [`Self::expect_reads`].
    pub(crate) fn spans_to_read(&self) -> impl Iterator<Item = &KeySpan> {
        let accepted = self.parts.iter().flat_map(|part| &part.chunks).flat_map(|chunk| &chunk.spans);
        accepted.chain(self.parts.iter().flat_map(|part| &part.spans)).chain(&self.later_reads)
    }

    pub(crate) fn requests(&mut self) -> impl Iterator<Item = &mut Request> {
        self.parts.iter_mut().filter_map(|part| part.request.as_mut())
    }
}

/// Removes and returns the keys that a scan reaches before the position `at`, which has the meaning of a resume key.
pub(crate) fn take_before(spans: &mut VecDeque<KeySpan>, at: &Key, reverse: bool) -> Vec<KeySpan> {
    let whole = spans.partition_point(|span| if reverse { span.start >= *at } else { span.end <= *at });
    let mut before: Vec<_> = spans.drain(..whole).collect();
    if let Some(span) = spans.front_mut().filter(|span| span.start < *at && *at < span.end) {
        before.push(if reverse {
            KeySpan { start: at.clone(), end: std::mem::replace(&mut span.end, at.clone()) }
        } else {
            KeySpan { start: std::mem::replace(&mut span.start, at.clone()), end: at.clone() }
        });
    }
    before
}

/// Returns the row limit of a request that follows `short_responses` with too few rows. A limit applies to the stored
/// rows, before the transaction's own deletions remove some. Without growth, each deletion could cost a request.
pub(crate) fn grown_limit(rows_max: u64, short_responses: u32) -> u64 {
    const GROWN_MAX: u64 = 4096;
    rows_max.saturating_mul(8_u64.saturating_pow(short_responses)).min(GROWN_MAX).max(rows_max)
}

/// Returns the position of a scan that has read all of `span`.
pub(crate) const fn far_end(span: &KeySpan, reverse: bool) -> &Key {
    if reverse { &span.start } else { &span.end }
}

/// Applies buffered writes to the stored rows that a scan has found before the position `at`. The writes must be in the
/// order of the scan, and those after `at` are ignored.
pub(crate) fn overlay(rows: PackedRows, writes: &[Mutation], at: &Key, reverse: bool) -> PackedRows {
    let writes = &writes[..writes.partition_point(|(key, _)| (key < at) != reverse)];
    if writes.is_empty() {
        return rows;
    }
    let (mut merged, mut stored) = (RowPacker::default(), rows.iter().peekable());
    for (key, value) in writes {
        let key = key.as_bytes();
        while let Some((before, value)) = stored.next_if(|(other, _)| if reverse { *other > key } else { *other < key })
        {
            merged.push(before, value);
        }
        stored.next_if(|(other, _)| *other == key);
        value.iter().for_each(|value| merged.push(key, value));
    }
    stored.for_each(|(key, value)| merged.push(key, value));
    merged.finish()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn parts_contain_each_key_once_and_in_order(
            bounds in prop::collection::btree_set(0..20_u8, 0..9),
            cuts in prop::collection::vec(0..20_u8, 0..5),
            reverse in any::<bool>(),
        ) {
            let (key, bounds) = (|byte: u8| Key::new(vec![byte]), Vec::from_iter(bounds));
            let span = |pair: &[u8]| KeySpan { start: key(pair[0]), end: key(pair[1]) };
            let mut spans: VecDeque<_> = bounds.windows(2).step_by(2).map(span).collect();
            let mut keys: Vec<_> = (0..20).map(key).collect();
            if reverse {
                spans.make_contiguous().reverse();
                keys.reverse();
            }
            let contents = |spans: &VecDeque<KeySpan>| -> Vec<Key> {
                spans.iter().flat_map(|span| keys.iter().filter(move |key| span.contains(key))).cloned().collect()
            };
            let mut scan = SpanScan::new(spans.clone(), reverse, None);
            cuts.into_iter().for_each(|cut| scan.divide_at(&key(cut)));
            let remaining = scan.into_remaining();
            prop_assert!(remaining.iter().all(|span| span.start < span.end));
            prop_assert_eq!(contents(&remaining), contents(&spans));
        }
    }
}
