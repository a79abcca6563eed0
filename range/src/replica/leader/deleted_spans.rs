//! The leader's cache of the spans in which all keys are deleted (docs/design/reads.md, "Deleted spans").
//!
//! A scan holds a read latch, so no write to its span is in flight, and every later write is evaluated by this leader.
//! A span that the scan has found therefore stays true until `record_write` divides it. A scan in the read pool has
//! released its latch, so the keys that are written until it returns are kept, and removed from what it has found.

use std::collections::VecDeque;

use flotilla_storage::mvcc::{DeletedSpans, Scanner};
use flotilla_types::Key;

use crate::event::Effect;

/// Maximum memory of the keys that were written during pooled scans, in bytes. An older scan's findings are discarded.
const WRITTEN_BYTES_MAX: usize = 256 << 10;

/// The deleted spans that scans have found under this lease.
#[derive(Debug, Default)]
pub(super) struct DeletedSpanCache {
    known: DeletedSpans,
    /// See `GroupConfig::deleted_keys_min`.
    keys_min: u64,
    has_pooled_scans: bool,
    /// The keys that were written last while `has_pooled_scans` was set, and their memory in bytes.
    written: VecDeque<Key>,
    written_bytes: usize,
    /// The number of keys that were ever added to `written`.
    writes: u64,
    /// The keys that scans have skipped since the last `maintain`.
    skipped: u64,
}

fn key_bytes(key: &Key) -> usize {
    size_of::<Key>() + key.as_bytes().len()
}

impl DeletedSpanCache {
    pub(super) fn new(keys_min: u64) -> Self {
        Self { keys_min, ..Self::default() }
    }

    /// Returns a scanner for a request that holds its latches.
    pub(super) fn scanner(&self) -> Scanner {
        Scanner::new(self.known.clone(), self.keys_min)
    }

    /// Adds what `scanner` has found, if no command was evaluated since its scans.
    pub(super) fn finish_scan(&mut self, scanner: Scanner) {
        self.skipped += scanner.skipped();
        self.known.insert_found(scanner.into_found());
    }

    /// Records that a scan enters the read pool, and returns the number to pass to `finish_pooled_scan`.
    pub(super) const fn start_pooled_scan(&mut self) -> u64 {
        self.has_pooled_scans = true;
        self.writes
    }

    /// Adds what `scanner` has found in the read pool, except for the keys that were written in the meantime.
    pub(super) fn finish_pooled_scan(&mut self, scanner: Scanner, writes_before: u64) {
        self.skipped += scanner.skipped();
        let found = scanner.into_found();
        let first_missed = self.written.len().checked_sub((self.writes - writes_before) as usize);
        if let Some(first) = first_missed.filter(|_| !found.is_empty()) {
            self.known.insert_found(found);
            self.written.range(first..).for_each(|key| self.known.remove(key));
        }
    }

    /// Records that a version of `key` is about to be written.
    pub(super) fn record_write(&mut self, key: &Key) {
        self.known.remove(key);
        if self.has_pooled_scans {
            (self.writes, self.written_bytes) = (self.writes + 1, self.written_bytes + key_bytes(key));
            self.written.push_back(key.detached());
            while self.written_bytes > WRITTEN_BYTES_MAX
                && let Some(oldest) = self.written.pop_front()
            {
                self.written_bytes -= key_bytes(&oldest);
            }
        }
    }

    /// Reports the skipped keys, and forgets the written ones if the range has no request in the read pool.
    pub(super) fn maintain(&mut self, is_pool_idle: bool, effects: &mut Vec<Effect>) {
        if self.skipped > 0 {
            effects.push(Effect::Count("flotilla_scan_keys_skipped_total", std::mem::take(&mut self.skipped)));
        }
        if is_pool_idle && std::mem::take(&mut self.has_pooled_scans) {
            (self.written, self.written_bytes) = (VecDeque::new(), 0);
        }
    }

    /// Releases memory before the range sleeps. The largest spans stay, because a queue may be polled rarely.
    pub(super) fn shrink(&mut self) {
        self.known.shrink();
    }
}
