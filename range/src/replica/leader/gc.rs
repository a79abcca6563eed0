//! Estimates a range's MVCC garbage and decides when to raise its GC threshold (docs/design/durability.md,
//! "MVCC garbage collection").
//!
//! The leader learns how much a write overwrites from the reads that evaluate it. Blind puts read nothing, so they
//! are sampled (see `eval::recent_writes`). Garbage from earlier terms is found by a paged background scan. When enough
//! garbage is older than the TTL, the leader proposes a higher threshold, and compactions then drop the versions below
//! it. A sleeping range is woken for this by its store (`raftstore::mvcc_gc`).

use std::time::Duration;

use flotilla_storage::engine::{EngineError, Reader};
use flotilla_storage::{keys, locks, mvcc};
use flotilla_types::{KeySpan, Protections, RangeError, RequestId, Timestamp, Write};

use super::metered_reader::MeteredReader;
use crate::codec::command::{Command, Versions};
use crate::codec::edit::Edit;
use crate::eval::ISSUE_TIME_SLACK;
use crate::eval::recent_writes::WriteHint;
use crate::event::{Effect, ReadHandle, ReadTask};
use crate::flush::RaisedThreshold;
use crate::gc::{GarbageByAge, GcConfig, max_threshold};
use crate::raft::Ctx;
use crate::replica::apply::{self, RangeState};
use crate::replica::core::ReplicaCore;

/// Versions per page of the background scan. After a restart many ranges scan on the same thread of the read pool, so a
/// page is kept to about 0.1 ms.
const PAGE_VERSIONS: usize = 256;
/// Pages that are scanned before the threshold is reconsidered.
const PAGES_PER_PASS: u32 = 32;
const PAGE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of writes that are recorded individually between two runs. Further writes are merged into the last
/// one.
const MAX_RECENT_WRITES: usize = 64;
/// Approximate size of a version in addition to its key and value.
const VERSION_OVERHEAD_BYTES: u64 = 40;

/// The garbage that one write created.
#[derive(Debug, Clone, Copy)]
struct Overwrite {
    at: Timestamp,
    bytes: u64,
    tombstones: u64,
}

/// The result of the search for the oldest lock, with the time at which it began.
type OldestLock = (Timestamp, Result<Option<Timestamp>, EngineError>);

/// The leader's estimate of its range's garbage.
#[derive(Debug)]
pub(super) struct GarbageTracker {
    /// Bytes of garbage, by the time at which it was overwritten.
    bytes: GarbageByAge,
    /// MVCC tombstones for which no tombstone GC has been requested, by timestamp.
    tombstones: GarbageByAge,
    /// Writes since the last run, not yet added to the histograms.
    recent: Vec<Overwrite>,
    /// The scan for garbage from earlier terms, or `None` once it has finished.
    scan: Option<GarbageScan>,
    /// The search for the oldest lock that the read pool is running before the threshold is raised.
    oldest_lock: Option<ReadHandle<OldestLock>>,
    /// Whether `run` has yet to be called. The first call only schedules the next one.
    first_run: bool,
    /// The TTL at the last call of `run`.
    ttl: Duration,
    run_at: Duration,
    /// The highest threshold proposed in this term. It may still be applied.
    proposed: Timestamp,
    /// The threshold may be raised only with a view of the protected timestamps that is at least this recent.
    protections_needed: Timestamp,
    /// The threshold for which the clearing of a span is waiting, if any.
    requested: Option<Timestamp>,
}

impl GarbageTracker {
    pub(super) fn new(mono: Duration) -> Self {
        Self {
            bytes: GarbageByAge::NONE,
            tombstones: GarbageByAge::NONE,
            recent: Vec::new(),
            scan: Some(GarbageScan::default()),
            oldest_lock: None,
            first_run: true,
            ttl: Duration::MAX,
            run_at: mono,
            proposed: Timestamp::ZERO,
            protections_needed: Timestamp::ZERO,
            requested: None,
        }
    }

    /// Returns when `run` is due, or `None` if there is no known or possible garbage.
    pub(super) fn next_wake(&self) -> Option<Duration> {
        let has_garbage = !self.recent.is_empty() || !self.bytes.is_empty() || !self.tombstones.is_empty();
        (self.scan.is_some() || has_garbage || self.requested.is_some()).then_some(self.run_at)
    }

    /// Returns whether the known garbage, of any age, is enough to justify raising the threshold.
    pub(super) fn has_enough(&self, config: &GcConfig) -> bool {
        let recent: u64 = self.recent.iter().map(|write| write.bytes).sum();
        recent + self.bytes.up_to(Timestamp::MAX) >= config.min_garbage_bytes.max(1)
    }

    /// Returns whether `threshold` would make enough of the known garbage collectable to justify proposing it.
    pub(super) fn is_due(&self, config: &GcConfig, threshold: Timestamp) -> bool {
        let recent = self.recent.iter().filter(|write| write.at <= threshold);
        let (bytes, tombstones) = recent.fold((0, 0), |sum, write| (sum.0 + write.bytes, sum.1 + write.tombstones));
        bytes + self.bytes.up_to(threshold) >= config.min_garbage_bytes.max(1)
            || tombstones + self.tombstones.up_to(threshold) >= config.min_tombstones.max(1)
    }

    /// Returns whether the scan for garbage from earlier terms is incomplete.
    pub(super) const fn is_scanning(&self) -> bool {
        self.scan.is_some()
    }

    /// Records the garbage of a write that was evaluated on `reader`: the versions that it overwrites and its own
    /// tombstones.
    pub(super) fn record_write(
        &mut self,
        reader: &MeteredReader<'_>,
        write: &Write,
        versions: &Versions,
        hint: WriteHint,
    ) {
        let overwritten =
            if matches!(write, Write::DeleteRange { .. }) { reader.scan_bytes() } else { reader.point_bytes() };
        let sample_weight = if let WriteHint::Sampled(writes) = hint { writes } else { 1 };
        self.record_versions(versions, overwritten * sample_weight);
    }

    /// Records the MVCC tombstones among `versions`, and the `overwritten` bytes of older versions.
    pub(super) fn record_versions(&mut self, versions: &Versions, overwritten: u64) {
        let mut garbage = Overwrite { at: versions.timestamp, bytes: overwritten, tombstones: 0 };
        for (key, _) in versions.changes.iter().filter(|(_, value)| value.is_none()) {
            garbage.bytes += key.as_bytes().len() as u64 + VERSION_OVERHEAD_BYTES;
            garbage.tombstones += 1;
        }
        self.record(garbage);
    }

    /// Records the versions that a transaction's new locks or versions overwrite, assuming that it commits, as most do.
    pub(super) fn record_txn_writes(&mut self, reader: &MeteredReader<'_>, edits: &[Edit], at: Timestamp) {
        if edits.iter().any(|edit| matches!(edit, Edit::PutLock { .. } | Edit::Version { .. })) {
            self.record(Overwrite { at, bytes: reader.point_bytes(), tombstones: 0 });
        }
    }

    /// Records the MVCC tombstones that a transaction's commit, or the resolution of its intents, writes.
    pub(super) fn record_commit(&mut self, command: &Command) {
        let Command::Edit(edits) = command else { return };
        for edit in edits {
            if let Edit::Version { key, timestamp, value: None, .. } = edit {
                let bytes = key.as_bytes().len() as u64 + VERSION_OVERHEAD_BYTES;
                self.record(Overwrite { at: *timestamp, bytes, tombstones: 1 });
            }
        }
    }

    fn record(&mut self, new: Overwrite) {
        let is_full = self.recent.len() >= MAX_RECENT_WRITES;
        match self.recent.last_mut() {
            _ if new.bytes == 0 => {}
            Some(last) if is_full => {
                last.at = last.at.max(new.at);
                last.bytes += new.bytes;
                last.tombstones += new.tombstones;
            }
            _ => self.recent.push(new),
        }
    }

    /// Acknowledges a protected timestamp at `timestamp`, whose protection record was written at `recorded`
    /// (docs/design/durability.md, "Protected timestamps"). The caller has checked that the lease covers a read at
    /// `recorded`. Every later lease therefore starts above it, and a leader raises the threshold only with protections
    /// read since its lease started, so later leaders will see the record.
    ///
    /// # Errors
    /// `BelowGcThreshold` if an applied or proposed threshold has already reached `timestamp`.
    pub(super) fn protect(
        &mut self,
        state: &RangeState,
        timestamp: Timestamp,
        recorded: Timestamp,
    ) -> Result<(), RangeError> {
        apply::check_above(state.thresholds.gc.max(self.proposed), timestamp)?;
        self.protections_needed = self.protections_needed.max(recorded);
        Ok(())
    }

    /// Makes a run due, and lets it raise the threshold if that can reach `at`, however little garbage is known.
    pub(super) fn request_threshold(&mut self, at: Timestamp, mono: Duration) {
        self.requested = Some(self.requested.map_or(at, |earlier| earlier.min(at)));
        (self.first_run, self.run_at) = (false, self.run_at.min(mono));
    }

    /// Drops the garbage below an applied threshold from the estimate.
    pub(super) fn on_threshold_applied(&mut self, raised: RaisedThreshold) {
        self.bytes.forget(raised.threshold);
        self.requested.take_if(|requested| *requested <= raised.threshold);
        if raised.tombstone_gc {
            self.tombstones.forget(raised.threshold);
        }
    }

    /// Updates the estimate and proposes a higher threshold if that is worthwhile. Before `next_wake`, it only
    /// handles the results of the read pool.
    pub(super) fn run(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        config: &GcConfig,
        protections: &Protections,
        effects: &mut Vec<Effect>,
    ) {
        self.finish_page(core, ctx, config);
        match ReadHandle::take_from(&mut self.oldest_lock) {
            Some(Ok((began, Ok(oldest)))) => {
                // Locks that the search has missed are less than half a TTL older than its beginning.
                let protected = protections.min_timestamp(core.span());
                let threshold = max_threshold(began.min(protections.as_of), config.ttl, protected, oldest);
                self.raise_threshold(core, ctx, config, protections.as_of, threshold, effects);
            }
            Some(Ok((_, Err(error)))) => return core.quarantine_unreadable(ctx, &error),
            Some(Err(_)) | None => {}
        }
        // The TTL and the interval are lowered to free a full disk, which must not wait for their old values.
        if config.ttl < std::mem::replace(&mut self.ttl, config.ttl) {
            self.bytes.limit_to(ctx.now);
            self.tombstones.limit_to(ctx.now);
        }
        self.run_at = self.run_at.min(ctx.mono + (2 * config.interval).max(PAGE_INTERVAL));
        if self.next_wake().is_none_or(|at| ctx.mono < at) {
            return;
        }
        if std::mem::take(&mut self.first_run) {
            // Stagger the ranges of a store, which often elect their leaders at the same time.
            let stagger = config.interval.mul_f64((core.range().0 % 16) as f64 / 16.0);
            self.run_at = ctx.mono + config.interval + stagger;
            return;
        }
        for write in std::mem::take(&mut self.recent) {
            self.bytes.add(config.ttl, write.at, write.bytes);
            self.tombstones.add(config.ttl, write.at, write.tombstones);
        }
        if self.scan_page(core, ctx, config, effects)
            && let Some(scan) = &mut self.scan
        {
            scan.pages += 1;
            if scan.pages % PAGES_PER_PASS != 0 && self.requested.is_none() {
                self.run_at = ctx.mono + PAGE_INTERVAL;
                return;
            }
        }
        self.run_at = ctx.mono + config.interval;
        // The search reads all locks, of which a large transaction may have a million in this range.
        let is_due = self.requested.is_some() || self.is_due(config, ctx.now.minus(config.ttl));
        if is_due && self.oldest_lock.is_none() {
            let (span, now) = (core.span().clone(), ctx.now);
            let (task, oldest) =
                ReadTask::background(core.range(), move |snapshot| (now, oldest_lock(snapshot, &span)));
            self.oldest_lock = Some(oldest);
            effects.push(Effect::Read(task));
        }
    }

    /// Proposes `threshold`, which respects the protections as of `as_of`, if that is safe and worthwhile.
    fn raise_threshold(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        config: &GcConfig,
        as_of: Timestamp,
        threshold: Timestamp,
        effects: &mut Vec<Effect>,
    ) {
        let range = core.range();
        // The protections must include every acknowledged one. Each was acknowledged either by this leader, which
        // `protections_needed` covers, or before its lease started.
        if as_of < core.state.lease.start.max(self.protections_needed) {
            tracing::debug!(%range, %as_of, "skipping GC: protections may be stale");
            return;
        }
        let garbage = self.bytes.up_to(threshold);
        let tombstone_gc = self.tombstones.up_to(threshold) >= config.min_tombstones.max(1);
        let is_requested = self.requested.is_some_and(|requested| requested <= threshold);
        let worthwhile = is_requested || tombstone_gc || garbage >= config.min_garbage_bytes.max(1);
        if !worthwhile || threshold <= core.state.thresholds.gc {
            return;
        }
        // If the proposal is lost, the next run repeats it.
        match core.group.propose(ctx, core.encode_command(&Command::Gc { threshold, garbage, tombstone_gc })) {
            Ok(_) => {
                self.proposed = self.proposed.max(threshold);
                effects.push(Effect::Count("flotilla_gc_thresholds_raised_total", 1));
            }
            Err(error) => tracing::debug!(%range, %error, "could not propose a GC threshold"),
        }
    }

    /// Advances the scan for garbage from earlier terms: starts the next page, unless the read pool is still busy with
    /// the previous one. Returns whether the scan is incomplete.
    pub(super) fn scan_page(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        config: &GcConfig,
        effects: &mut Vec<Effect>,
    ) -> bool {
        self.finish_page(core, ctx, config);
        let Some(scan) = &mut self.scan else { return false };
        if scan.page.is_none() {
            let (span, from) = (core.span().clone(), scan.position.clone());
            let (task, page) = ReadTask::background(core.range(), move |snapshot| read_page(snapshot, &span, from));
            scan.page = Some(page);
            effects.push(Effect::Read(task));
        }
        true
    }

    /// Counts the garbage in the page that the read pool has scanned, if there is one.
    fn finish_page(&mut self, core: &mut ReplicaCore, ctx: &Ctx<'_>, config: &GcConfig) {
        let Some(scan) = &mut self.scan else { return };
        let Some(Ok(scanned)) = ReadHandle::take_from(&mut scan.page) else { return };
        let Page { garbage, next } = scanned.unwrap_or_else(|error| {
            core.quarantine_unreadable(ctx, &error);
            Page::default()
        });
        // Garbage of this term was counted when it was created.
        for Overwrite { at, bytes, tombstones } in garbage.into_iter().filter(|old| old.at < core.state.lease.start) {
            // Garbage below the threshold is already being dropped, but compactions do not drop tombstones.
            if at > core.state.thresholds.gc {
                self.bytes.add(config.ttl, at, bytes);
            }
            self.tombstones.add(config.ttl, at, tombstones);
        }
        match next {
            Some(next) => scan.position = next,
            None => self.scan = None,
        }
    }
}

/// A paged scan over all versions of a range.
#[derive(Debug, Default)]
struct GarbageScan {
    position: ScanPosition,
    /// The page that the read pool is scanning.
    page: Option<ReadHandle<Result<Page, EngineError>>>,
    /// The number of times that `run` has found more to scan.
    pages: u32,
}

#[derive(Debug, Clone, Default)]
struct ScanPosition {
    /// The engine key at which the next page starts, or `None` for the start of the range.
    resume_key: Option<Vec<u8>>,
    /// The key prefix and timestamp of the last version seen. Versions of a key are ordered from newest to oldest.
    previous: Option<(Vec<u8>, Timestamp)>,
}

/// The garbage versions in one page of the scan, and the position of the next page if there is one.
#[derive(Default)]
struct Page {
    garbage: Vec<Overwrite>,
    next: Option<ScanPosition>,
}

fn read_page(reader: &dyn Reader, span: &KeySpan, from: ScanPosition) -> Result<Page, EngineError> {
    let ScanPosition { resume_key, mut previous } = from;
    let (start, end) = keys::version_span(span);
    let mut cursor = reader.cursor(&start, &end);
    let mut valid = cursor.seek(&resume_key.unwrap_or(start))?;
    let (mut garbage, mut versions, mut page_bytes) = (Vec::new(), 0, 0);
    while valid && versions < PAGE_VERSIONS && page_bytes < mvcc::SCAN_BUDGET_BYTES as u64 {
        let bytes = (cursor.key().len() + cursor.value().len()) as u64;
        if let Some((prefix, at)) = keys::split_version(cursor.key()) {
            // A tombstone is garbage from its own timestamp on; a value from the timestamp of the next newer version.
            let is_tombstone = mvcc::is_deletion(cursor.value())?;
            let newer = previous.as_ref().filter(|(key, _)| key == prefix).map(|(_, at)| *at);
            if let Some(at) = if is_tombstone { Some(at) } else { newer } {
                garbage.push(Overwrite { at, bytes, tombstones: u64::from(is_tombstone) });
            }
            previous = Some((prefix.to_vec(), at));
        }
        valid = cursor.next()?;
        (versions, page_bytes) = (versions + 1, page_bytes + bytes);
        if cursor.deleted_skipped() >= mvcc::SCAN_BUDGET_DELETED {
            break;
        }
    }
    Ok(Page { garbage, next: valid.then(|| ScanPosition { resume_key: Some(cursor.key().to_vec()), previous }) })
}

/// Returns the lowest timestamp at which a transaction with a replicated lock in `span` may read or commit. The GC
/// threshold must stay below it. A long transaction reads far below its later locks.
fn oldest_lock(reader: &dyn Reader, span: &KeySpan) -> Result<Option<Timestamp>, EngineError> {
    let mut oldest = None::<Timestamp>;
    locks::each(reader, span, |_, lock| {
        let lowest = lock.ts.min(lock.txn.min_ts);
        oldest = Some(oldest.map_or(lowest, |oldest| oldest.min(lowest)));
        true
    })?;
    Ok(oldest)
}

/// Rejects a write so old that the version left by an earlier attempt could have been garbage-collected.
pub(super) fn check_request_age(state: &RangeState, id: RequestId) -> Result<(), RangeError> {
    let threshold = state.thresholds.gc;
    let floor = threshold.plus(ISSUE_TIME_SLACK);
    if threshold > Timestamp::ZERO && id.issued_ms().saturating_mul(1_000_000) < floor.wall {
        return Err(RangeError::TooOld { range: state.descriptor.range, floor });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use flotilla_storage::engine::{Engine, WriteBatch};
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_types::{Isolation, Key, LockRecord, Priority, Seq, TxnId, TxnMeta};

    use super::*;

    #[test]
    fn a_lock_counts_with_the_start_of_its_transaction() {
        let (key, started) = (Key::new(b"k".to_vec()), Timestamp::from_wall(7));
        let txn = TxnMeta {
            id: TxnId([1; 16]),
            anchor: key.clone(),
            anchored_at: started,
            min_ts: started,
            isolation: Isolation::Serializable,
            priority: Priority::Normal,
            commit_id: RequestId([1; 16]),
        };
        let lock = LockRecord::intent(txn, Timestamp::from_wall(900), Seq(1), None);
        let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::default());
        Edit::put_lock(&key, &lock).apply(&mut batch);
        engine.write(&batch).unwrap();
        assert_eq!(oldest_lock(&engine, &KeySpan::ALL), Ok(Some(started)));
    }
}
