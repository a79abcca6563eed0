//! The running estimate of a range's size: the last measurement, plus the versions written since, minus the garbage
//! collected since.
//!
//! The size is that of the keys and values of all MVCC versions that the GC threshold leaves readable, before
//! compression. Followers update the estimate too, so leadership can return to a replica without another measurement.
//!
//! Locks count as well, so that a range splits while a large transaction fills it. Applying an entry reads nothing, so
//! a released lock is assumed to have the average size, and a lock that is rewritten counts twice. A measurement
//! corrects both errors, and so does finding that the range has no locks.

use crate::util::lazy_box::ConstDefault;

/// The size is measured again once GC has removed one part in this many. Written bytes are counted exactly, but the
/// amount of garbage is the leader's guess.
const REMEASURE_AFTER_COLLECTING_ONE_IN: u64 = 8;

/// A number of replicated locks, and the size of their keys and values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct LockSize {
    pub(crate) count: u64,
    pub(crate) bytes: u64,
}

impl LockSize {
    pub(crate) const fn add(&mut self, other: Self) {
        self.count += other.count;
        self.bytes += other.bytes;
    }

    /// Removes up to `count` locks of average size, and returns their size in bytes.
    pub(crate) fn release(&mut self, count: u64) -> u64 {
        let bytes = if count < self.count { self.bytes / self.count * count } else { self.bytes };
        *self = Self { count: self.count.saturating_sub(count), bytes: self.bytes - bytes };
        bytes
    }
}

/// One replica's estimate of its size. All fields are in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SizeEstimate {
    /// `None` after a restart, a split, a merge or a snapshot, until the replica leads and measures the range.
    bytes: Option<u64>,
    /// The part of `bytes` that is locks.
    locks: LockSize,
    /// The garbage that has been subtracted since the last measurement, or `u64::MAX` if another one is needed.
    collected: u64,
    /// The written bytes that may still be in memtables.
    unflushed: u64,
    written_since_flush: u64,
}

impl ConstDefault for SizeEstimate {
    const NEW: Self = Self {
        bytes: None,
        locks: LockSize { count: 0, bytes: 0 },
        collected: 0,
        unflushed: 0,
        written_since_flush: 0,
    };
    const NEW_REF: &'static Self = &Self::NEW;
}

impl SizeEstimate {
    pub(crate) const fn bytes(&self) -> Option<u64> {
        self.bytes
    }

    pub(crate) const fn unflushed(&self) -> u64 {
        self.unflushed
    }

    /// Returns whether the estimate exists and is close to the true size.
    pub(crate) fn is_reliable(&self) -> bool {
        self.bytes.is_some_and(|bytes| self.collected.saturating_mul(REMEASURE_AFTER_COLLECTING_ONE_IN) <= bytes)
    }

    pub(crate) fn on_written(&mut self, written: u64) {
        self.bytes = self.bytes.map(|bytes| bytes + written);
        self.unflushed += written;
        self.written_since_flush += written;
    }

    pub(crate) const fn has_locks(&self) -> bool {
        self.locks.count > 0
    }

    /// Records that locks were `written`, and then that a number of locks were `released`.
    pub(crate) fn on_locks_changed(&mut self, written: LockSize, released: u64) {
        self.locks.add(written);
        let freed = self.locks.release(released);
        self.bytes = self.bytes.map(|bytes| (bytes + written.bytes).saturating_sub(freed));
    }

    /// Subtracts the estimated `garbage`. If that is much, the size stays until it is measured: both halves of a split
    /// count the garbage of their parent, and a range that seemed empty would be merged.
    pub(crate) fn on_collected(&mut self, garbage: u64) {
        let rest = self.bytes.map(|bytes| bytes.saturating_sub(garbage));
        let next = Self { bytes: rest, collected: self.collected.saturating_add(garbage), ..*self };
        *self = if next.is_reliable() { next } else { Self { collected: u64::MAX, ..*self } };
    }

    /// Requires a measurement if a GC scan has found far fewer `bytes` than estimated.
    pub(crate) fn on_scanned(&mut self, bytes: u64) {
        if self.bytes.is_some_and(|estimate| bytes < estimate - estimate / REMEASURE_AFTER_COLLECTING_ONE_IN) {
            self.collected = u64::MAX;
        }
    }

    /// Records a flush of the engine. If it did not include all of the replica's writes, it is assumed to include those
    /// that preceded the previous flush.
    pub(crate) fn on_flushed(&mut self, includes_all: bool) {
        let recent = std::mem::take(&mut self.written_since_flush);
        self.unflushed = if includes_all { 0 } else { recent };
    }

    /// Discards the estimate, because the size of a span that was cleared is unknown.
    pub(crate) const fn on_cleared(&mut self) {
        self.bytes = None;
    }

    /// Discards the estimate, because a split or a merge has changed the span.
    pub(crate) const fn on_resized(&mut self) {
        self.bytes = None;
    }

    pub(crate) const fn on_measured(&mut self, bytes: u64, locks: LockSize) {
        (self.bytes, self.locks, self.collected) = (Some(bytes), locks, 0);
    }
}
