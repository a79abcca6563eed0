//! The write buffer: the writes that a transaction has accepted but not yet sent to their ranges.
//!
//! The buffer keeps the newest write of each key, and the older ones that a rollback to a savepoint could restore. The
//! savepoints divide the writes into *layers* by their sequence numbers. A flush sends one layer after another, so that
//! a later rollback can undo some layers and keep others:
//!
//! ```text
//!   put a=1   put b=1   savepoint   put a=2   put a=3   delete c
//!   └─── layer: a=1, b=1 ───┘       └──── layer: a=3, c deleted ────┘
//! ```
//!
//! Its size is limited per transaction and per user. A write that does not fit is not an error: the caller flushes the
//! buffer, or sends the write itself. This module sends nothing.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_types::budget::{Reservation, Share};
use flotilla_types::{Key, KeySpan, Row, Seq, Timestamp};

/// A key and its new value. `None` deletes the key.
pub(crate) type Mutation = (Key, Option<Bytes>);

/// Approximate memory that one write occupies in addition to its key and value, in bytes.
const OVERHEAD_BYTES: usize = 160;

/// The limit that keeps a write out of the buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Full {
    Transaction,
    Gateway,
}

/// The buffered writes between two savepoints.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Layer {
    /// The last write of each key, in key order.
    pub(crate) writes: Vec<Mutation>,
    /// The highest sequence number of these writes.
    pub(crate) last: Seq,
}

/// The unsent writes of one transaction.
#[derive(Debug)]
pub(crate) struct WriteBuffer {
    /// The writes of each key, oldest first. Never empty.
    writes: BTreeMap<Key, Vec<(Seq, Option<Bytes>)>>,
    /// The memory that is reserved for `writes`.
    memory: Reservation,
    bytes_max: usize,
}

/// Returns the size of a write as the transaction's limits count it, in bytes.
pub(crate) fn write_bytes(key: &Key, value: Option<&Bytes>) -> usize {
    key.as_bytes().len() + value.map_or(0, Bytes::len)
}

/// Returns the memory that a write occupies at the gateway, in bytes.
pub(crate) fn cost(key: &Key, value: Option<&Bytes>) -> usize {
    write_bytes(key, value) + OVERHEAD_BYTES
}

impl WriteBuffer {
    /// Creates an empty buffer that may hold `bytes_max` bytes of `memory`.
    pub(crate) fn new(bytes_max: usize, memory: &Share) -> Self {
        Self { writes: BTreeMap::new(), memory: memory.reservation(), bytes_max }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Returns the memory that this buffer draws from, which also covers the transaction's writes in flight.
    pub(crate) const fn share(&self) -> &Share {
        self.memory.share()
    }

    pub(crate) fn contains(&self, key: &Key) -> bool {
        self.writes.contains_key(key)
    }

    /// Returns the key's newest write as a row with the provisional timestamp `at`. `Some(None)` is a deletion, and
    /// `None` means that the buffer has no write of the key.
    pub(crate) fn row(&self, key: &Key, at: Timestamp) -> Option<Option<Row>> {
        let (_, value) = self.writes.get(key)?.last()?;
        Some(value.clone().map(|value| Row { key: key.clone(), value, timestamp: at }))
    }

    /// Returns the newest write of each key in `span`, in key order.
    pub(crate) fn newest_in<'a>(
        &'a self,
        span: &KeySpan,
    ) -> impl Iterator<Item = (&'a Key, Option<&'a Bytes>)> + use<'a> {
        let inside = self.writes.range::<Key, _>(&span.start..(&span.end).max(&span.start));
        inside.filter_map(|(key, writes)| Some((key, writes.last()?.1.as_ref())))
    }

    /// Applies the buffered writes to `rows`, which must be all stored rows of `span` in scan order.
    pub(crate) fn overlay(&self, span: &KeySpan, reverse: bool, at: Timestamp, rows: &mut Vec<Row>) {
        if self.newest_in(span).next().is_none() {
            return;
        }
        rows.retain(|row| !self.contains(&row.key));
        let row =
            |(key, value): (&Key, Option<&Bytes>)| Some(Row { key: key.clone(), value: value?.clone(), timestamp: at });
        rows.extend(self.newest_in(span).filter_map(row));
        rows.sort_by(|a, b| if reverse { b.key.cmp(&a.key) } else { a.key.cmp(&b.key) });
    }

    /// Adds writes of distinct keys with the sequence number `seq`, which must be higher than all earlier ones. They
    /// replace the writes of their keys since the newest `savepoint`.
    ///
    /// # Errors
    /// Adds none of the writes if they would exceed a limit.
    pub(crate) fn insert(&mut self, seq: Seq, writes: &[Mutation], savepoint: Option<Seq>) -> Result<(), Full> {
        let bytes: usize = writes.iter().map(|(key, value)| cost(key, value.as_ref())).sum();
        if self.memory.amount() + bytes > self.bytes_max {
            return Err(Full::Transaction);
        }
        self.memory.try_grow(bytes).map_err(|_| Full::Gateway)?;
        let mut freed = 0;
        for (key, value) in writes {
            // Copy the key and the value, which may be slices that keep a much larger receive buffer alive.
            let earlier = self.writes.entry(key.detached()).or_insert_with(|| Vec::with_capacity(1));
            let newest = earlier.last().map(|(written, _)| *written);
            assert!(newest < Some(seq), "a write with {seq:?} was buffered after one with {newest:?}");
            let kept = earlier.partition_point(|(written, _)| Some(*written) <= savepoint);
            freed += earlier.drain(kept..).map(|(_, value)| cost(key, value.as_ref())).sum::<usize>();
            earlier.push((seq, value.as_deref().map(Bytes::copy_from_slice)));
        }
        self.memory.shrink(freed);
        Ok(())
    }

    /// Returns the oldest layer that has writes, given the sequence numbers of the open savepoints in ascending order.
    /// Without savepoints, that is the newest write of every key.
    pub(crate) fn oldest_layer(&self, savepoints: &[Seq]) -> Option<Layer> {
        let oldest = self.writes.values().filter_map(|writes| Some(writes.first()?.0)).min()?;
        let end = savepoints.iter().copied().find(|savepoint| oldest <= *savepoint).unwrap_or(Seq(u32::MAX));
        let mut layer = Layer { writes: Vec::new(), last: oldest };
        for (key, writes) in &self.writes {
            if let Some((seq, value)) = writes.iter().rfind(|(seq, _)| *seq <= end) {
                layer.last = layer.last.max(*seq);
                layer.writes.push((key.clone(), value.clone()));
            }
        }
        Some(layer)
    }

    /// Removes the writes whose sequence numbers `is_removed` selects.
    pub(crate) fn remove(&mut self, is_removed: impl Fn(Seq) -> bool) {
        let mut freed = 0;
        self.writes.retain(|key, writes| {
            let removed = writes.extract_if(.., |(seq, _)| is_removed(*seq));
            freed += removed.map(|(_, value)| cost(key, value.as_ref())).sum::<usize>();
            !writes.is_empty()
        });
        self.memory.shrink(freed);
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::budget::{Budget, Consumer};
    use proptest::prelude::*;

    use super::*;

    fn put(key: u8, value: u8) -> Mutation {
        (Key::new(vec![key]), Some(Bytes::from(vec![value])))
    }

    #[test]
    fn buffers_share_the_memory_of_their_user() {
        let one_write = 2 + OVERHEAD_BYTES;
        let memory = Budget::with_reserve(4 * one_write + 1, 0);
        let buffer = |user| WriteBuffer::new(2 * one_write, &memory.share(&Consumer::user(user, false)));
        let [mut first, mut second] = ["alice"; 2].map(buffer);
        assert_eq!(first.insert(Seq(1), &[put(1, 0), put(2, 0)], None), Ok(()));
        assert_eq!(first.insert(Seq(2), &[put(3, 0)], None), Err(Full::Transaction));
        assert_eq!(second.insert(Seq(1), &[put(1, 0), put(2, 0)], None), Err(Full::Gateway));
        assert!(second.is_empty(), "a batch that does not fit adds nothing");
        assert_eq!(buffer("bob").insert(Seq(1), &[put(1, 0)], None), Ok(()));
        drop(first);
        for seq in 1..10 {
            assert_eq!(second.insert(Seq(seq), &[put(1, 0)], None), Ok(()));
        }
        assert_eq!(memory.used(), one_write, "an overwritten value is freed");
    }

    proptest! {
        /// Compares the buffer with a model that copies the whole state at every savepoint. Applying the layers in
        /// order must pass through the state at each savepoint.
        #[test]
        fn layers_agree_with_the_reference_model(steps in prop::collection::vec((0u8..8, 0u8..5, any::<u8>()), 0..60)) {
            let memory = Budget::new(usize::MAX);
            let mut buffer = WriteBuffer::new(usize::MAX / 2, &memory.share(&Consumer::Node));
            let (mut model, mut saved, mut savepoints) = (BTreeMap::new(), Vec::new(), Vec::<Seq>::new());
            for (seq, (kind, key, value)) in (1..).map(Seq).zip(steps) {
                let depth = usize::from(value) % savepoints.len().max(1);
                match kind {
                    0..5 => {
                        let (key, value) = put(key, value);
                        let write = (key, value.filter(|_| kind > 0));
                        buffer.insert(seq, std::slice::from_ref(&write), savepoints.last().copied()).unwrap();
                        model.insert(write.0, write.1);
                    }
                    5 => {
                        savepoints.push(seq);
                        saved.push(model.clone());
                    }
                    6 if !savepoints.is_empty() => {
                        buffer.remove(|written| written > savepoints[depth]);
                        model.clone_from(&saved[depth]);
                        savepoints.truncate(depth + 1);
                    }
                    _ => savepoints.truncate(depth),
                }
                saved.truncate(savepoints.len());
                let newest = buffer.newest_in(&KeySpan::ALL).map(|(key, value)| (key.clone(), value.cloned()));
                prop_assert_eq!(&newest.collect::<BTreeMap<_, _>>(), &model);
            }
            let mut flushed = BTreeMap::new();
            for (end, expected) in savepoints.iter().copied().zip(saved).chain([(Seq(u32::MAX), model)]) {
                if let Some(layer) = buffer.oldest_layer(&savepoints).filter(|layer| layer.last <= end) {
                    buffer.remove(|seq| seq <= layer.last);
                    flushed.extend(layer.writes);
                }
                prop_assert_eq!(&flushed, &expected);
            }
            prop_assert_eq!(memory.used(), 0);
        }
    }
}
