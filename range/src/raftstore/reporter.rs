//! Keeps the statistics of a store's leaders current, and answers the placement driver's polls.
//!
//! A leader is *active* from the moment it is processed until it sleeps, its load has decayed to zero and its size is
//! known. Only active leaders are visited: once per second to update their rates and schedule measurements, and on each
//! poll to detect changes. An idle range therefore costs nothing. Visiting a leader reads its state and never wakes it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::RangeId;

use super::shards::Registry;
use super::table::ReplicaTable;
use crate::event::{Effect, ShardId};
use crate::iteration::IterationOutput;
use crate::replica::Replica;
use crate::stats::leader::SplitLimits;
use crate::stats::load::LoadMeter;
use crate::stats::measure::{MeasureJob, Measurement};
use crate::util::hash::{RangeMap, RangeSet};
use crate::util::shared_count::SharedCount;

/// The interval at which the active leaders are updated.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of measurements in progress on a store. Each holds an engine snapshot.
pub const MEASUREMENTS_MAX: usize = 8;

/// The state for the statistics of one shard's ranges.
pub(super) struct Reporter {
    shard: ShardId,
    limits: SplitLimits,
    /// Holds the reports of all shards.
    registry: Arc<Registry>,
    /// The active leaders, and the ranges that lost leadership since the last update.
    active: RangeSet,
    /// The start of the current interval.
    updated_at: Duration,
    /// The ranges that wanted a measurement at the last update. Oversized ranges come first.
    to_measure: VecDeque<RangeId>,
    /// The number of the latest measurement. Its lowest bits are the shard, so numbers are unique on the store.
    last_measurement: u64,
    /// The reads that the shard has recently served under read leases, and when their rates were last updated. Only a
    /// poll updates them, so they need no timer.
    leased_reads: RangeMap<LoadMeter>,
    leased_reads_at: Duration,
    /// Shared by all shards, because a measurement may end on another one than it started on.
    measurements_running: SharedCount,
}

impl Reporter {
    pub(super) fn new(
        shard: ShardId,
        registry: Arc<Registry>,
        measurements_running: SharedCount,
        mono: Duration,
    ) -> Self {
        Self {
            shard,
            leased_reads: RangeMap::default(),
            leased_reads_at: mono,
            limits: SplitLimits::NONE,
            registry,
            active: RangeSet::default(),
            updated_at: mono,
            to_measure: VecDeque::new(),
            last_measurement: u64::from(shard.0),
            measurements_running,
        }
    }

    /// Returns the limits that apply to a replica's range.
    pub(super) fn limits(&self, replica: &Replica) -> SplitLimits {
        self.limits.for_span(&replica.descriptor().span)
    }

    /// Sets the limits. If the size limit changed, every leader is compared with it at the next update.
    pub(super) fn set_limits(&mut self, limits: SplitLimits, replicas: &mut ReplicaTable, mono: Duration) {
        if std::mem::replace(&mut self.limits, limits).bytes == limits.bytes {
            return;
        }
        for replica in replicas.iter_mut() {
            if let Some((stats, _)) = replica.stats_mut() {
                stats.on_size_limit_changed();
                self.activate(replica.descriptor().range, mono);
            }
        }
    }

    /// Records that a range that this store leads, or led until now, may have changed.
    pub(super) fn activate(&mut self, range: RangeId, mono: Duration) {
        if self.active.is_empty() {
            self.updated_at = mono;
        }
        self.active.insert(range);
    }

    pub(super) fn is_active(&self, range: RangeId) -> bool {
        self.active.contains(&range)
    }

    /// Stops visiting a replica that leaves the shard, and returns the size limit that applied to it. Its report stays.
    pub(super) fn detach(&mut self, range: RangeId) -> u64 {
        self.active.remove(&range);
        self.limits.bytes
    }

    /// Takes over a replica from another shard, whose size limit was `size_limit`.
    pub(super) fn adopt(&mut self, replica: &mut Replica, size_limit: u64, mono: Duration) {
        if let Some((stats, _)) = replica.stats_mut().filter(|_| size_limit != self.limits.bytes) {
            stats.on_size_limit_changed();
        }
        self.activate(replica.descriptor().range, mono);
    }

    pub(super) fn active_count(&self) -> usize {
        self.active.len()
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        (!self.active.is_empty()).then_some(self.updated_at + UPDATE_INTERVAL)
    }

    /// Updates the active leaders if the interval is over, and deactivates those that will not change any more.
    pub(super) fn update_if_due(&mut self, replicas: &mut ReplicaTable, mono: Duration) {
        if self.next_wake().is_none_or(|at| mono < at) {
            return;
        }
        let interval = mono - std::mem::replace(&mut self.updated_at, mono);
        self.to_measure.clear();
        let mut active = std::mem::take(&mut self.active);
        active.retain(|range| {
            let stays = replicas.get_mut(*range).is_some_and(|replica| self.update(replica, interval, mono));
            if !stays {
                self.refresh_report(*range, replicas);
            }
            stays
        });
        // Iterating over a hash set takes time proportional to its capacity.
        active.shrink_to(active.len() * 2);
        self.active = active;
    }

    /// Updates one range, and returns whether it stays active.
    fn update(&mut self, replica: &mut Replica, interval: Duration, mono: Duration) -> bool {
        let (limits, is_asleep) = (self.limits(replica), replica.is_asleep());
        let (range, span) = (replica.descriptor().range, replica.descriptor().span.clone());
        let Some((stats, size)) = replica.stats_mut() else { return false };
        stats.end_interval(&span, limits, interval, mono);
        if stats.wants_measurement(size, limits, mono) {
            if size.bytes().is_some_and(|bytes| bytes > limits.bytes) {
                self.to_measure.push_front(range);
            } else {
                self.to_measure.push_back(range);
            }
        }
        !is_asleep || !stats.is_settled(size, limits)
    }

    /// Starts queued measurements. Call it after the iteration has applied its entries.
    pub(super) fn start_measurements(
        &mut self,
        replicas: &mut ReplicaTable,
        mono: Duration,
        out: &mut IterationOutput,
    ) {
        while let Some(range) = self.to_measure.pop_front() {
            let Some(replica) = replicas.get_mut(range).filter(|it| it.group().usable() && !it.is_damaged()) else {
                continue;
            };
            let (limits, span) = (self.limits(replica), replica.descriptor().span.clone());
            let (gc_threshold, gc) = (replica.state().thresholds.gc, &replica.state().gc);
            // The garbage below the threshold still takes disk space. Its amount is unknown until a GC scan ends.
            let garbage = gc.scan().is_none().then(|| gc.estimate().unscanned().bytes);
            let wanted = replica.stats_mut().filter(|(stats, size)| stats.wants_measurement(size, limits, mono));
            let Some((stats, size)) = wanted else { continue };
            if !self.measurements_running.try_increment(MEASUREMENTS_MAX) {
                return self.to_measure.push_front(range);
            }
            self.last_measurement += u64::from(ShardId::COUNT_MAX);
            let number = self.last_measurement;
            stats.start_measurement(number);
            // An approximation is no better than an existing estimate.
            let slack = garbage.filter(|_| size.bytes().is_none()).map(|bytes| bytes.saturating_add(size.unflushed()));
            let job =
                MeasureJob { range, replica: replica.id(), number, span, gc_threshold, limit: limits.bytes, slack };
            out.push_engine_read(Effect::Measure(Box::new(job)));
        }
    }

    /// Handles the end of a measurement. `replica` is the local replica of its range, if there still is one.
    pub(super) fn on_measured(
        &mut self,
        replica: Option<&mut Replica>,
        number: u64,
        result: Option<Measurement>,
        mono: Duration,
        out: &mut IterationOutput,
    ) {
        self.measurements_running.subtract(1);
        if let Some(Measurement { bytes_read, .. }) = &result {
            out.effects.push(Effect::Count("flotilla_range_measurements_total", 1));
            out.effects.push(Effect::Count("flotilla_range_measured_bytes_total", *bytes_read));
        }
        let Some(replica) = replica else { return };
        let limits = self.limits(replica);
        if let Some((bytes, locks)) =
            replica.stats_mut().and_then(|(stats, _)| stats.finish_measurement(number, result, limits, mono))
        {
            replica.size_mut().on_measured(bytes, locks);
        }
    }

    /// Counts a read that a follower has served under its read lease.
    pub(super) fn record_leased_read(&mut self, range: RangeId, mono: Duration) {
        self.leased_reads.entry(range).or_insert_with(|| LoadMeter::new(mono)).record_request(None);
    }

    /// Brings the reports of all active leaders, and the rates of leased reads, up to date.
    pub(super) fn refresh_reports(&mut self, replicas: &ReplicaTable, mono: Duration) {
        self.active.iter().for_each(|range| self.refresh_report(*range, replicas));
        let interval = mono.saturating_sub(self.leased_reads_at);
        if interval < UPDATE_INTERVAL / 2 {
            return;
        }
        self.leased_reads_at = mono;
        self.leased_reads.retain(|range, meter| {
            meter.end_interval(interval, mono);
            replicas.get(*range).is_some() && !meter.is_idle()
        });
        let rates = self.leased_reads.iter().map(|(range, meter)| (*range, meter.request_rates().0 as u32));
        self.registry.set_leased_reads(self.shard, rates.filter(|(_, rate)| *rate > 0).collect());
    }

    fn refresh_report(&self, range: RangeId, replicas: &ReplicaTable) {
        match replicas.get(range).and_then(|replica| replica.report(self.limits(replica))) {
            Some(report) => self.registry.reports().update(report),
            None => self.registry.reports().remove(range),
        }
    }
}
