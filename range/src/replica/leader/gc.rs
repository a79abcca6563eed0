//! Reports a range's MVCC garbage and decides when to raise its GC threshold (docs/design/durability.md, "MVCC garbage
//! collection").
//!
//! The leader learns how much a write overwrites from the reads that evaluate it. Blind puts read nothing, so they
//! are sampled (see `eval::recent_writes`). It adds that garbage to the replicated estimate (`gc::estimate`). When
//! enough is older than the TTL, it proposes a higher threshold. A sleeping range is woken for this by its store
//! (`raftstore::mvcc_gc`).

use std::time::Duration;

use flotilla_storage::engine::{EngineError, Reader};
use flotilla_storage::locks;
use flotilla_types::{Isolation, Key, KeySpan, LockRecord, RangeError, RequestId, Timestamp, Write};

use super::metered_reader::MeteredReader;
use crate::codec::command::{Command, Versions};
use crate::codec::edit::Edit;
use crate::codec::entry::EntryCommand;
use crate::eval::ISSUE_TIME_SLACK;
use crate::eval::recent_writes::WriteHint;
use crate::event::{Effect, ReadHandle, ReadTask};
use crate::gc::{Garbage, GarbagePeriod, GcConfig, GcRules, max_threshold};
use crate::raft::Ctx;
use crate::replica::apply::{self, RangeState};
use crate::replica::core::{ReplicaCore, internal};

/// How often per GC interval an awake leader compares its garbage with the TTL.
const CHECKS_PER_INTERVAL: u32 = 4;
/// How often a leader tries again to raise the threshold for a merge that old protections, or a lock, have blocked.
const PROTECTIONS_RETRY: Duration = Duration::from_millis(100);
const LOCK_SEARCH_RETRY: Duration = Duration::from_secs(1);
/// Garbage is reported once there is this much, or one part in `REPORT_AT_ONE_IN` of a small range. Each report makes
/// every replica write the estimate.
const REPORT_BYTES: u64 = 4 << 10;
const REPORT_AT_ONE_IN: u64 = 8;
/// Approximate size of a version in addition to its key and value.
const VERSION_OVERHEAD_BYTES: u64 = 40;

/// The result of the search for the oldest lock, with the time at which it began.
type OldestLock = (Timestamp, Result<Option<Timestamp>, EngineError>);

/// The leader's part in garbage collection.
#[derive(Debug)]
pub(in crate::replica) struct GarbageTracker {
    /// The garbage that is not in the log yet. An election loses it.
    unreported: Option<GarbagePeriod>,
    /// The search for the oldest lock that the read pool is running before the threshold is raised.
    oldest_lock: Option<ReadHandle<OldestLock>>,
    run_at: Duration,
    /// The highest threshold proposed in this term. It may still be applied.
    proposed: Timestamp,
    /// The threshold may be raised only with a view of the protected timestamps that is at least this recent.
    protections_needed: Timestamp,
    /// The threshold for which the clearing of a span is waiting, if any.
    requested: Option<Timestamp>,
    /// The threshold for which a merge is waiting, if any. The next `Gc` does not go beyond it.
    exact: Option<Timestamp>,
}

fn tombstone(key: &Key) -> Garbage {
    Garbage { bytes: key.as_bytes().len() as u64 + VERSION_OVERHEAD_BYTES, tombstones: 1 }
}

/// Counting garbage.
impl GarbageTracker {
    pub(super) const fn new(mono: Duration) -> Self {
        Self {
            unreported: None,
            oldest_lock: None,
            run_at: mono,
            proposed: Timestamp::ZERO,
            protections_needed: Timestamp::ZERO,
            requested: None,
            exact: None,
        }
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
        let tombstones = versions.changes.iter().filter(|(_, value)| value.is_none()).map(|(key, _)| tombstone(key));
        self.record(versions.timestamp, tombstones.fold(Garbage { bytes: overwritten, tombstones: 0 }, Garbage::plus));
    }

    /// Records the versions that a transaction's new locks or versions overwrite, assuming that it commits, as most do.
    pub(super) fn record_txn_writes(&mut self, reader: &MeteredReader<'_>, edits: &[Edit], at: Timestamp) {
        if edits.iter().any(|edit| matches!(edit, Edit::PutLock { .. } | Edit::Version { .. })) {
            self.record(at, Garbage { bytes: reader.point_bytes(), tombstones: 0 });
        }
    }

    /// Records the MVCC tombstones that a transaction's commit, or the resolution of its intents, writes.
    pub(super) fn record_commit(&mut self, command: &Command) {
        let Command::Edit(edits) = command else { return };
        for edit in edits {
            if let Edit::Version { key, timestamp, value: None, .. } = edit {
                self.record(*timestamp, tombstone(key));
            }
        }
    }

    fn record(&mut self, at: Timestamp, garbage: Garbage) {
        if garbage.bytes > 0 {
            self.unreported = Some(GarbagePeriod::at(at, garbage).join(self.unreported));
        }
    }

    /// Records the part of the garbage that a GC scan has `found` above the threshold, but that the estimate lacks. A
    /// long transaction, for example, is counted when it writes, but makes garbage only as of its commit.
    pub(in crate::replica) fn on_scanned(&mut self, core: &ReplicaCore, found: GarbagePeriod) {
        let amount = found.amount.minus(core.state.gc.estimate().below(Timestamp::MAX));
        if amount.bytes >= REPORT_BYTES {
            self.unreported = Some(GarbagePeriod { amount, ..found }.join(self.unreported));
        }
    }

    pub(in crate::replica) fn has_unreported(&self) -> bool {
        self.unreported.is_some_and(|garbage| garbage.amount.bytes >= REPORT_BYTES)
    }

    /// Returns the command that adds the recorded garbage to the estimate, unless that is too little.
    pub(super) fn take_report(&mut self, core: &ReplicaCore, config: &GcConfig) -> Option<EntryCommand> {
        let garbage = self.unreported.take_if(|garbage| {
            let share = core.size.bytes().map_or(u64::MAX, |size| size / REPORT_AT_ONE_IN);
            garbage.amount.bytes >= REPORT_BYTES.min(share).min(config.min_garbage_bytes)
        })?;
        Some(internal(&Command::AddGarbage(garbage)))
    }
}

/// Raising the threshold.
impl GarbageTracker {
    /// Returns when `run` is due, or `None` if there is no garbage.
    pub(super) fn next_wake(&self, core: &ReplicaCore) -> Option<Duration> {
        (core.state.gc.has_garbage() || self.requested.is_some() || self.exact.is_some()).then_some(self.run_at)
    }

    /// Returns when `run` is due, if a merge or the clearing of a span is waiting for it.
    pub(in crate::replica) fn next_requested_run(&self, core: &ReplicaCore) -> Option<Duration> {
        ((self.requested.is_some() || self.exact.is_some()) && super::may_run_maintenance(core)).then_some(self.run_at)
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
        self.run_at = self.run_at.min(mono);
    }

    /// Like `request_threshold`, but raises the threshold only to `at`.
    pub(super) fn request_exact_threshold(&mut self, at: Timestamp, mono: Duration) {
        // The caller repeats the request while it waits, which must not make every iteration run.
        let delay = if self.exact.replace(at) == Some(at) { LOCK_SEARCH_RETRY } else { Duration::ZERO };
        if self.proposed < at {
            self.run_at = self.run_at.min(mono + delay);
        }
    }

    pub(super) fn on_threshold_applied(&mut self, threshold: Timestamp) {
        self.requested.take_if(|requested| *requested <= threshold);
        self.exact.take_if(|exact| *exact <= threshold);
    }

    /// Returns whether the threshold should be raised now, unless a lock prevents that.
    pub(in crate::replica) fn is_due(&self, core: &ReplicaCore, ctx: &Ctx<'_>, rules: &GcRules<'_>) -> bool {
        self.next_wake(core).is_some() && self.next_threshold(core, rules, ctx.now, None).is_some()
    }

    /// Returns the threshold to propose at the time `now`, if one is safe and worthwhile. `lock` is the timestamp of
    /// the oldest lock.
    fn next_threshold(
        &self,
        core: &ReplicaCore,
        rules: &GcRules<'_>,
        now: Timestamp,
        lock: Option<Timestamp>,
    ) -> Option<Timestamp> {
        let GcRules { config, protections, .. } = rules;
        // The protections must include every acknowledged one. Each was acknowledged either by this leader, which
        // `protections_needed` covers, or before its lease started.
        if protections.as_of < core.state.lease.start.max(self.protections_needed) {
            return None;
        }
        let (current, protected) = (core.state.thresholds.gc, protections.min_timestamp(core.span()));
        let highest = max_threshold(now.min(protections.as_of), config.ttl, protected, lock);
        if let Some(exact) = self.exact.filter(|exact| current < *exact && *exact <= highest) {
            return Some(exact);
        }
        // The steps are measured against the replicated threshold, so that elections neither delay nor multiply them.
        let is_worthwhile = highest >= current.plus(config.interval)
            && rules.justifies_raise(core.state.gc.estimate(), highest, core.size.bytes());
        let is_requested = self.requested.is_some_and(|requested| requested <= highest);
        (highest > current && (is_worthwhile || is_requested)).then_some(highest)
    }

    /// Proposes a higher threshold if that is worthwhile. Before `next_wake`, it only handles the result of the read
    /// pool.
    pub(super) fn run(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        rules: &GcRules<'_>,
        effects: &mut Vec<Effect>,
    ) {
        match ReadHandle::take_from(&mut self.oldest_lock) {
            // Locks that the search has missed are less than half a TTL older than its beginning.
            Some(Ok((began, Ok(oldest)))) => {
                if let Some(threshold) = self.next_threshold(core, rules, began, oldest) {
                    self.propose(core, ctx, rules, threshold, effects);
                }
            }
            Some(Ok((_, Err(error)))) => return core.health.fail_maintenance(error.to_string()),
            Some(Err(_)) | None => {}
        }
        // The interval is lowered to free a full disk, which must not wait for its old value.
        let interval = rules.config.interval;
        if self.next_wake(core).is_none_or(|at| ctx.mono < at && at <= ctx.mono + interval) {
            return;
        }
        self.run_at = ctx.mono + interval / CHECKS_PER_INTERVAL;
        if self.oldest_lock.is_none() && self.is_due(core, ctx, rules) {
            // The search reads all locks, of which a large transaction may have a million in this range.
            self.run_at = ctx.mono + interval;
            let (span, now) = (core.span().clone(), ctx.now);
            let (task, oldest) =
                ReadTask::background(core.range(), move |snapshot| (now, oldest_lock(snapshot, &span)));
            self.oldest_lock = Some(oldest);
            effects.push(Effect::Read(task));
        } else if self.awaits_protections(core, ctx, rules) {
            self.run_at = self.run_at.min(ctx.mono + PROTECTIONS_RETRY);
            effects.push(Effect::ReadProtections);
        }
    }

    /// Returns whether a requested threshold is older than the TTL, but the protections were read too early for it.
    fn awaits_protections(&self, core: &ReplicaCore, ctx: &Ctx<'_>, rules: &GcRules<'_>) -> bool {
        let needed = core.state.lease.start.max(self.protections_needed);
        let mut wanted = self.requested.into_iter().chain(self.exact).filter(|at| *at > core.state.thresholds.gc);
        wanted.any(|at| {
            let expired = at.plus(rules.config.ttl);
            expired <= ctx.now && rules.protections.as_of < needed.max(expired)
        })
    }

    /// Proposes `threshold`. If the proposal is lost, a later run repeats it.
    fn propose(
        &mut self,
        core: &mut ReplicaCore,
        ctx: &Ctx<'_>,
        rules: &GcRules<'_>,
        threshold: Timestamp,
        effects: &mut Vec<Effect>,
    ) {
        let scan = rules.justifies_scan(core.state.gc.estimate(), threshold, core.size.bytes());
        match core.group.propose(ctx, core.encode_command(&Command::Gc { threshold, scan })) {
            Ok(_) => {
                self.proposed = self.proposed.max(threshold);
                effects.push(Effect::Count("flotilla_gc_thresholds_raised_total", 1));
            }
            Err(error) => tracing::debug!(range = %core.range(), %error, "could not propose a GC threshold"),
        }
    }
}

/// Returns whether `lock` holds back the GC threshold. A lock without a value never becomes a version, and at READ
/// COMMITTED its owner takes a new snapshot for each statement. A SQL session may hold such a lock for days.
pub(super) fn holds_back_gc(lock: &LockRecord) -> bool {
    lock.is_intent() || lock.txn.isolation != Isolation::ReadCommitted
}

/// Returns the lowest timestamp at which the owner of a lock in `span` that [`holds_back_gc`] may read or commit. The
/// GC threshold must stay below it. A long transaction reads far below its later locks.
fn oldest_lock(reader: &dyn Reader, span: &KeySpan) -> Result<Option<Timestamp>, EngineError> {
    let mut oldest = None::<Timestamp>;
    locks::each(reader, span, |_, lock| {
        if holds_back_gc(&lock) {
            let lowest = lock.ts.min(lock.txn.min_ts);
            oldest = Some(oldest.map_or(lowest, |oldest| oldest.min(lowest)));
        }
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
    use flotilla_types::{Priority, Seq, TxnId, TxnMeta};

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
            gateway: flotilla_types::GatewayId::UNKNOWN,
        };
        let lock = LockRecord::intent(txn, Timestamp::from_wall(900), Seq(1), None);
        let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::default());
        Edit::put_lock(&key, &lock).apply(&mut batch);
        engine.write(&batch).unwrap();
        assert_eq!(oldest_lock(&engine, &KeySpan::ALL), Ok(Some(started)));
    }
}
