//! Remembers where transactions write whose refresh can fail (docs/design/watch.md, "Cost to writers").
//!
//! A resolved timestamp above the start of such a transaction forces that refresh, so the watches of these keys resolve
//! behind the clock. Ranges that nobody watches keep this state too, because opening a watch resolves the present.
//! It is only a hint: an error either way costs a restart or some latency.

use std::time::Duration;

use flotilla_types::{Key, KeySpan, Keyspace, Timestamp, TxnHeader};

/// How long a write is remembered. Only a transaction that follows a longer pause meets a watch without a lag.
const RETENTION: Duration = Duration::from_secs(300);
/// Maximum number of indexes that are tracked separately. Further ones share the last entry.
const SPANS_MAX: usize = 16;
/// The number of bytes of a key that are kept.
const KEY_BYTES_MAX: usize = 64;

/// For each SQL index, and for the other keys together, a span that covers the writes, and the time of the last one.
#[derive(Debug, Default)]
pub(super) struct RefreshingWriters(Vec<(KeySpan, Timestamp)>);

impl RefreshingWriters {
    /// Records that a transaction locks or writes `key`, if its refresh can fail.
    pub(super) fn record(&mut self, header: &TxnHeader, key: &Key, now: Timestamp) {
        // The gateway retries one-shots and coordination requests itself, and lock handovers wait on watches.
        if !header.has_unlocked_reads
            || header.meta.is_one_shot()
            || matches!(key.keyspace(), Keyspace::Coordination | Keyspace::Etcd)
        {
            return;
        }
        self.0.retain(|(_, at)| now.since(*at) < RETENTION);
        let short = &key.as_bytes()[..key.as_bytes().len().min(KEY_BYTES_MAX)];
        let written = || KeySpan::prefix(Key::new(short.to_vec()));
        let position = self.0.iter().position(|(span, _)| span.start.index_prefix() == key.index_prefix());
        match self.0.get_mut(position.unwrap_or(SPANS_MAX - 1)) {
            Some((span, at)) if span.contains(key) => *at = now,
            Some((span, at)) => (*span, *at) = (span.hull(&written()), now),
            None => self.0.push((written(), now)),
        }
    }

    /// Like [`Self::record`], for the start of each of `spans`. The bounds of a run in one index cover all of it.
    pub(super) fn record_all(&mut self, header: &TxnHeader, spans: &[KeySpan], now: Timestamp) {
        for run in spans.chunk_by(|a, b| a.start.precedes_in_index(&b.start)) {
            run[..1].iter().chain(run[1..].last()).for_each(|span| self.record(header, &span.start, now));
        }
    }

    /// Returns the time until which further such writes to `span` are expected, or zero if there were none.
    pub(super) fn expected_until(&self, span: &KeySpan) -> Timestamp {
        let overlapping = self.0.iter().filter(|(written, _)| written.overlaps(span));
        overlapping.map(|(_, at)| at.plus(RETENTION)).max().unwrap_or_default()
    }
}
