//! The part of MVCC garbage collection that the ranges share (docs/design/durability.md, "MVCC garbage collection").
//!
//! - It holds the settings and the protected timestamps with which leaders raise their GC thresholds
//!   (`replica::leader::gc`).
//! - It wakes the sleeping leaders whose garbage has become collectable. They have no timers, and a range whose data
//!   was deleted may never receive another request. Ranges without garbage are never visited.
//! - It paces the GC scans (`replica::gc_scan`), one range after the other.
//!
//! The lists of ranges here are only hints. `observe` adds a range whenever it is processed, and a range that has left
//! or has no more work is dropped when its turn comes.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{GcTtls, Protections, RangeDescriptor, RangeId, RangeSettings, RateLimiter, Timestamp};
use parking_lot::Mutex;

use super::health::StoreHealth;
use super::snapshots::Snapshots;
use super::table::ReplicaTable;
use crate::event::Effect;
use crate::gc::{GcConfig, GcRules};
use crate::iteration::IterationOutput;
use crate::raft::Ctx;
use crate::rate::{BURST, StoreLoad};
use crate::replica::{PageStatus, Replica};
use crate::util::hash::RangeSet;

/// The longest GC interval while a disk is nearly full.
const LOW_SPACE_INTERVAL: Duration = Duration::from_secs(15);
/// The pause after a page of a scan could not be read or used.
const PAGE_RETRY_AFTER: Duration = Duration::from_millis(50);
/// How often a page in the read pool is polled. A finished page causes an iteration, but a cancelled one does not.
const PAGE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The garbage collection state that the ranges share.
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
    is_disk_full: bool,
    /// Whether the disk of this store or of a live peer is nearly full. A peer holds the same garbage, and depends on
    /// the leaders here to raise the threshold.
    low_on_space: bool,
    /// The sleeping leaders that will have enough garbage once it is older than the TTL.
    sleeping: BTreeSet<RangeId>,
    /// When `check_sleeping_leaders` last examined them.
    checked_at: Duration,
    /// The replicas with a scan to run, in order and as a set. Only the first one reads.
    scans: VecDeque<RangeId>,
    queued: RangeSet,
    next_page_at: Duration,
    scan_bytes_per_second: u64,
    limiter: Arc<Mutex<RateLimiter>>,
}

impl MvccGc {
    /// `limiter` must be the same for all ranges of the store.
    pub(super) fn new(config: GcConfig, limiter: Arc<Mutex<RateLimiter>>, mono: Duration) -> Self {
        Self {
            config,
            interval: config.interval,
            protections: Protections::default(),
            span_ttls: GcTtls::default(),
            ttl_is_known: false,
            is_disk_full: false,
            low_on_space: false,
            sleeping: BTreeSet::new(),
            checked_at: mono,
            scans: VecDeque::new(),
            queued: RangeSet::default(),
            next_page_at: mono,
            scan_bytes_per_second: RangeSettings::DEFAULT.gc_bytes_per_second,
            limiter,
        }
    }

    pub(super) fn set_protections(&mut self, protections: Protections) {
        self.protections = protections;
    }

    pub(super) const fn set_settings(&mut self, settings: &RangeSettings) {
        (self.config.ttl, self.ttl_is_known) = (settings.gc_ttl, true);
        self.scan_bytes_per_second = settings.gc_bytes_per_second;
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

    fn rules(&self, ctx: &Ctx<'_>, replica: &Replica) -> GcRules<'_> {
        let is_disk_full = self.low_on_space && replica.has_full_disk(ctx, self.is_disk_full);
        GcRules { config: self.config_of(replica), protections: &self.protections, is_disk_full }
    }

    /// Runs a leader's periodic work, which includes proposing a higher GC threshold.
    pub(super) fn run_maintenance(&self, ctx: &Ctx<'_>, replica: &mut Replica, out: &mut IterationOutput) {
        // Without the cluster's TTL, proceed as if the protections had never been read, which raises no threshold.
        let unread = Protections::default();
        let protections = if self.ttl_is_known { &self.protections } else { &unread };
        let rules = GcRules { protections, ..self.rules(ctx, replica) };
        replica.run_maintenance(ctx, &rules, &mut out.effects);
    }

    /// Returns whether a leader must be awake to raise its threshold.
    pub(super) fn keeps_awake(&self, ctx: &Ctx<'_>, replica: &Replica) -> bool {
        self.ttl_is_known && replica.is_gc_due(ctx, &self.rules(ctx, replica))
    }

    /// Records the work that a replica needs from the store. Called whenever it has been processed.
    pub(super) fn observe(&mut self, ctx: &Ctx<'_>, replica: &Replica) {
        let range = replica.descriptor().range;
        if replica.needs_gc_scan() && self.queued.insert(range) {
            self.scans.push_back(range);
        }
        if self.sleeps_on_garbage(ctx, replica) {
            self.sleeping.insert(range);
        }
    }

    fn sleeps_on_garbage(&self, ctx: &Ctx<'_>, replica: &Replica) -> bool {
        replica.is_asleep() && replica.state().gc.has_garbage() && replica.has_enough_garbage(&self.rules(ctx, replica))
    }

    /// Returns the sleeping leaders that must be woken to raise their thresholds, twice per GC interval.
    pub(super) fn check_sleeping_leaders(
        &mut self,
        ctx: &Ctx<'_>,
        is_disk_full: bool,
        replicas: &ReplicaTable,
    ) -> Vec<RangeId> {
        let low_on_space = is_disk_full || ctx.support.full_disks().keys().any(|peer| ctx.support.supports(*peer));
        if low_on_space && !self.low_on_space {
            // Less garbage is enough from now on.
            self.sleeping.extend(replicas.leaders());
        }
        (self.is_disk_full, self.low_on_space) = (is_disk_full, low_on_space);
        self.config.interval = if low_on_space { self.interval.min(LOW_SPACE_INTERVAL) } else { self.interval };
        if self.next_check().is_none_or(|at| ctx.mono < at) {
            return Vec::new();
        }
        self.checked_at = ctx.mono;
        let mut sleeping = std::mem::take(&mut self.sleeping);
        sleeping.retain(|range| replicas.get(*range).is_some_and(|replica| self.sleeps_on_garbage(ctx, replica)));
        self.sleeping = sleeping;
        let is_due = |range: &RangeId| replicas.get(*range).is_some_and(|replica| self.keeps_awake(ctx, replica));
        self.sleeping.iter().copied().filter(is_due).collect()
    }

    fn next_check(&self) -> Option<Duration> {
        (!self.sleeping.is_empty()).then(|| self.checked_at + self.config.interval / 2)
    }

    /// Writes the page that the read pool has finished, and starts the next one if the rate limit allows it. Call it
    /// before the iteration applies entries. Returns the range if its pass has ended or failed, so that it must be
    /// processed.
    pub(super) fn scan(
        &mut self,
        ctx: &Ctx<'_>,
        health: &StoreHealth,
        replicas: &mut ReplicaTable,
        snapshots: &Snapshots,
        out: &mut IterationOutput,
    ) -> Option<RangeId> {
        while let Some(range) = self.scans.front()
            && !replicas.get(*range).is_some_and(Replica::needs_gc_scan)
        {
            self.queued.remove(range);
            self.scans.pop_front();
        }
        let range = *self.scans.front()?;
        let replica = replicas.get_mut(range)?;
        if snapshots.is_receiving(range) {
            replica.cancel_gc_page();
            self.scans.rotate_left(1);
            self.next_page_at = self.next_page_at.max(ctx.mono + PAGE_RETRY_AFTER);
            return None;
        }
        // Deletes are foreground requests too. A scan that yielded to them after it has fallen behind would never catch
        // up, and its work is at most a few times theirs.
        let yields = !replica.is_gc_scan_behind() && !self.is_disk_full;
        match replica.poll_gc_page(out) {
            Some(PageStatus::Reading) => {
                self.next_page_at = ctx.mono + PAGE_POLL_INTERVAL;
                return None;
            }
            Some(PageStatus::Failed) => {
                self.next_page_at = ctx.mono + PAGE_RETRY_AFTER;
                return Some(range);
            }
            Some(PageStatus::Written { cost, is_last }) => {
                let load = StoreLoad { backlog: health.backlog(), has_many_requests: yields && ctx.has_many_requests };
                let rate = load.limit(self.scan_bytes_per_second);
                self.next_page_at =
                    ctx.mono + self.limiter.lock().charge(RateLimiter::cost(cost, rate), BURST, ctx.mono);
                if is_last {
                    self.scans.rotate_left(1);
                    return Some(range);
                }
            }
            None => {}
        }
        if self.next_page_at <= ctx.mono {
            replica.start_gc_page(&mut out.effects);
            self.next_page_at = ctx.mono + PAGE_POLL_INTERVAL;
        }
        None
    }

    /// Returns the number of replicas that wait for a scan or are running one.
    pub(super) fn pending_scans(&self) -> usize {
        self.scans.len()
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        (!self.scans.is_empty()).then_some(self.next_page_at).into_iter().chain(self.next_check()).min()
    }
}

/// Returns the effect that publishes a durable GC threshold, or `None` if the range has no threshold yet.
pub(super) fn publish(descriptor: &RangeDescriptor, threshold: Timestamp) -> Option<Effect> {
    (threshold > Timestamp::ZERO).then(|| Effect::PublishGc { span: descriptor.span.clone(), threshold })
}
