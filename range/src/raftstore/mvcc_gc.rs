//! The store-wide part of MVCC garbage collection (docs/design/durability.md, "MVCC garbage collection").
//!
//! Leaders raise their GC thresholds (`replica::leader::gc`) with the settings and protected timestamps held here. Once
//! a threshold is flushed, it is published to the engine's compaction filter and may start a tombstone GC scan.
//!
//! A sleeping leader has no timers, and a range whose data was deleted may never receive another request. The store
//! therefore scans sleeping ranges for garbage, and wakes those whose garbage has become collectable. While a disk is
//! nearly full, it scans faster, wakes a range as soon as it has garbage of any age, and raises thresholds more often.

use std::collections::VecDeque;
use std::time::Duration;

use flotilla_storage::engine::EngineError;
use flotilla_types::{GcTtls, Protections, RangeDescriptor, RangeId, Timestamp};

use super::snapshots::Snapshots;
use super::table::ReplicaTable;
use super::tombstone_gc::{PAGE_INTERVAL, TombstoneGc};
use crate::event::Effect;
use crate::flush::RaisedThreshold;
use crate::gc::{GcConfig, max_threshold};
use crate::iteration::IterationOutput;
use crate::raft::Ctx;
use crate::replica::Replica;

/// The pause between two pages of the scan of sleeping ranges, unless a disk is nearly full.
const IDLE_PAGE_INTERVAL: Duration = Duration::from_millis(100);
/// The longest GC interval while a disk is nearly full.
const LOW_SPACE_INTERVAL: Duration = Duration::from_secs(15);

/// The garbage collection state that all ranges of a store share.
pub(super) struct MvccGc {
    config: GcConfig,
    /// The configured interval. That of `config` is shorter while a disk is nearly full.
    interval: Duration,
    /// The protected timestamps as this store last read them.
    protections: Protections,
    /// The TTLs that replace that of `config`.
    span_ttls: GcTtls,
    /// Whether `config` has the cluster's TTL.
    ttl_is_known: bool,
    tombstones: TombstoneGc,
    /// Whether the disk of this store or of a live peer is nearly full. A peer holds the same garbage, and depends on
    /// the leaders here to raise the threshold.
    low_on_space: bool,
    /// The leaders that have yet to estimate their garbage, and when the next page is read.
    estimate_queue: VecDeque<RangeId>,
    next_estimate_at: Duration,
    /// When `check_sleeping_leaders` is next due.
    next_check_at: Duration,
}

impl MvccGc {
    pub(super) fn new(config: GcConfig, mono: Duration) -> Self {
        Self {
            config,
            interval: config.interval,
            protections: Protections::default(),
            span_ttls: GcTtls::default(),
            ttl_is_known: false,
            tombstones: TombstoneGc::default(),
            low_on_space: false,
            estimate_queue: VecDeque::new(),
            next_estimate_at: mono,
            next_check_at: mono + config.interval,
        }
    }

    pub(super) fn set_protections(&mut self, protections: Protections) {
        self.protections = protections;
    }

    pub(super) const fn set_ttl(&mut self, ttl: Duration) {
        (self.config.ttl, self.ttl_is_known) = (ttl, true);
    }

    pub(super) fn set_span_ttls(&mut self, ttls: GcTtls) {
        self.span_ttls = ttls;
    }

    pub(super) const fn cluster_ttl(&self) -> Duration {
        self.config.ttl
    }

    /// Returns the configuration with the TTL of a replica's range.
    pub(super) fn config_of(&self, replica: &Replica) -> GcConfig {
        GcConfig { ttl: self.span_ttls.of(&replica.descriptor().span, self.config.ttl), ..self.config }
    }

    /// Runs a leader's periodic work, which includes proposing a higher GC threshold.
    pub(super) fn run_maintenance(&self, ctx: &Ctx<'_>, replica: &mut Replica, out: &mut IterationOutput) {
        // Without the cluster's TTL, proceed as if the protections had never been read, which raises no threshold.
        let unread = Protections::default();
        let protections = if self.ttl_is_known { &self.protections } else { &unread };
        replica.run_maintenance(ctx, &self.config_of(replica), protections, &mut out.effects);
    }

    /// Publishes a threshold that is now durable, and schedules the tombstone GC scan if the leader requested one.
    pub(super) fn threshold_flushed(
        &mut self,
        range: RangeId,
        raised: RaisedThreshold,
        replicas: &ReplicaTable,
        out: &mut IterationOutput,
    ) {
        // A quarantined replica is skipped, because compacting a corrupt SST would stop the whole engine.
        if let Some(replica) = replicas.get_healthy(range) {
            // The threshold applies to the current span. Keys that were split off in the meantime wait for their own
            // range's next threshold.
            //
            // HAZARD: range merges must not widen the span here, because the other half's threshold may not be flushed.
            out.effects.extend(publish(replica.descriptor(), raised.threshold, raised.garbage));
        }
        if raised.tombstone_gc {
            self.tombstones.add(range, raised.threshold);
        }
    }

    /// Advances tombstone GC, if it has work that is due. The error names the range that could not be read.
    pub(super) fn collect_tombstones(
        &mut self,
        ctx: &Ctx<'_>,
        replicas: &ReplicaTable,
        snapshots: &Snapshots,
        out: &mut IterationOutput,
    ) -> Result<(), (RangeId, EngineError)> {
        self.tombstones.run(ctx, replicas, snapshots, out)
    }

    /// Records that a Raft snapshot has replaced the data of a range.
    pub(super) fn on_restored(&mut self, range: RangeId) {
        self.tombstones.on_restored(range);
    }

    /// Once per GC interval, queues the sleeping leaders that have not estimated their garbage, and returns those that
    /// must be woken to raise their thresholds.
    pub(super) fn check_sleeping_leaders(&mut self, ctx: &Ctx<'_>, replicas: &ReplicaTable) -> Vec<RangeId> {
        if ctx.mono < self.next_check_at {
            return Vec::new();
        }
        self.next_check_at = ctx.mono + self.config.interval;
        let sleeping = || replicas.leaders().filter_map(|range| replicas.get(range)).filter(|it| it.is_asleep());
        let range_of = |replica: &Replica| replica.descriptor().range;
        if self.estimate_queue.is_empty() && !self.low_on_space {
            self.estimate_queue.extend(sleeping().filter(|replica| replica.is_scanning_for_garbage()).map(range_of));
        }
        // Garbage that a scan finds below the threshold is not counted, and so would not trigger a compaction.
        let is_being_scanned = |range: &RangeId| !self.low_on_space && self.estimate_queue.front() == Some(range);
        let due = sleeping().filter(|replica| self.is_due(ctx, replica)).map(range_of);
        due.filter(|range| !is_being_scanned(range)).collect()
    }

    /// Returns whether a leader knows of enough garbage that is older than the TTL and not protected.
    fn is_due(&self, ctx: &Ctx<'_>, replica: &Replica) -> bool {
        let protected = self.protections.min_timestamp(&replica.descriptor().span);
        // Only idle ranges are checked, and they have no locks.
        let config = self.config_of(replica);
        let threshold = max_threshold(ctx.now.min(self.protections.as_of), config.ttl, protected, None);
        self.ttl_is_known && replica.is_gc_due(&config, threshold)
    }

    /// Lets one leader read one page to estimate its garbage, even if it is asleep. Returns the range if it must be
    /// woken: to raise its GC threshold, or because the read failed and quarantined it.
    pub(super) fn estimate(
        &mut self,
        ctx: &Ctx<'_>,
        disk_full: bool,
        replicas: &mut ReplicaTable,
        out: &mut IterationOutput,
    ) -> Option<RangeId> {
        let low_on_space = disk_full || ctx.support.full_disks().keys().any(|peer| ctx.support.supports(*peer));
        if std::mem::replace(&mut self.low_on_space, low_on_space) != low_on_space {
            self.estimate_queue.clear();
            self.config.interval = if low_on_space { self.interval.min(LOW_SPACE_INTERVAL) } else { self.interval };
        }
        match self.next_estimate() {
            Some(at) if at <= ctx.mono && low_on_space => self.estimate_in_turn(ctx, disk_full, replicas, out),
            Some(at) if at <= ctx.mono => self.estimate_first(ctx, replicas, out),
            _ => None,
        }
    }

    /// Serves the leaders round-robin, so that the garbage of any range is found soon.
    fn estimate_in_turn(
        &mut self,
        ctx: &Ctx<'_>,
        disk_full: bool,
        replicas: &mut ReplicaTable,
        out: &mut IterationOutput,
    ) -> Option<RangeId> {
        self.next_estimate_at = ctx.mono + PAGE_INTERVAL;
        let Some(range) = self.estimate_queue.pop_front() else {
            self.estimate_queue.extend(replicas.leaders());
            return None;
        };
        let replica = replicas.get_mut(range).filter(|replica| replica.has_full_disk(ctx, disk_full))?;
        if replica.scan_for_garbage(ctx, &self.config_of(replica), &mut out.effects) {
            self.estimate_queue.push_back(range);
        }
        (replica.has_enough_garbage(&self.config) || !replica.group().usable()).then_some(range)
    }

    /// Scans one range after the other, so that each is woken only once, with a complete estimate.
    fn estimate_first(
        &mut self,
        ctx: &Ctx<'_>,
        replicas: &mut ReplicaTable,
        out: &mut IterationOutput,
    ) -> Option<RangeId> {
        self.next_estimate_at = ctx.mono + IDLE_PAGE_INTERVAL;
        let range = self.estimate_queue.pop_front()?;
        let replica = replicas.get_mut(range)?;
        if replica.scan_for_garbage(ctx, &self.config_of(replica), &mut out.effects) {
            self.estimate_queue.push_front(range);
        }
        replica.group().quarantine_reason().map(|_| range)
    }

    /// Returns whether an idle leader must stay awake to raise its threshold. If one of the range's disks is nearly
    /// full, it also stays awake until its garbage is older than the GC TTL.
    pub(super) fn keeps_awake(&self, ctx: &Ctx<'_>, disk_full: bool, replica: &Replica) -> bool {
        self.is_due(ctx, replica) || (replica.has_full_disk(ctx, disk_full) && replica.has_enough_garbage(&self.config))
    }

    fn next_estimate(&self) -> Option<Duration> {
        (self.low_on_space || !self.estimate_queue.is_empty()).then_some(self.next_estimate_at)
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        [self.tombstones.next_wake(), self.next_estimate(), Some(self.next_check_at)].into_iter().flatten().min()
    }
}

/// Returns the effect that publishes a durable GC threshold, or `None` if the range has no threshold yet. `garbage` is
/// the estimated number of bytes below the threshold, or 0 if unknown.
pub(super) fn publish(descriptor: &RangeDescriptor, threshold: Timestamp, garbage: u64) -> Option<Effect> {
    (threshold > Timestamp::ZERO).then(|| Effect::PublishGc { span: descriptor.span.clone(), threshold, garbage })
}
