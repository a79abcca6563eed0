//! RocksDB's counts of the entries that iterators step over. They are kept per thread, and are enabled by default.

use rocksdb::perf::{PerfContext, PerfMetric};

/// The entries that RocksDB's iterators have stepped over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Skipped {
    /// RocksDB tombstones (`internal_delete_skipped_count`).
    pub deleted: u64,
    /// Other entries, whether they were returned or hidden by a newer one (`internal_key_skipped_count`).
    pub entries: u64,
}

impl Skipped {
    /// Calls `work`, and returns its result with the entries that it stepped over on this thread.
    pub fn during<T>(work: impl FnOnce() -> T) -> (T, Self) {
        let counter = SkipCounter::start();
        (work(), counter.skipped())
    }
}

/// Counts the entries that the current thread steps over from its creation on.
pub(super) struct SkipCounter {
    context: PerfContext,
    before: Skipped,
}

impl SkipCounter {
    pub(super) fn start() -> Self {
        let context = PerfContext::default();
        Self { before: total(&context), context }
    }

    /// Returns [`Skipped::deleted`] alone, which a scan reads for every row.
    pub(super) fn deleted(&self) -> u64 {
        self.context.metric(PerfMetric::InternalDeleteSkippedCount) - self.before.deleted
    }

    fn skipped(&self) -> Skipped {
        let Skipped { deleted, entries } = total(&self.context);
        Skipped { deleted: deleted - self.before.deleted, entries: entries - self.before.entries }
    }
}

fn total(context: &PerfContext) -> Skipped {
    Skipped {
        deleted: context.metric(PerfMetric::InternalDeleteSkippedCount),
        entries: context.metric(PerfMetric::InternalKeySkippedCount),
    }
}
