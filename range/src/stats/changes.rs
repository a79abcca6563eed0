//! The latest report of each range that a store leads, ordered by when it last changed.
//!
//! Each change gives its range the next sequence number, and a poll returns the reports above the caller's cursor. The
//! store keeps no state per caller, so a lost response or a second driver needs no special handling.

use std::collections::BTreeMap;
use std::ops::Bound;

use flotilla_types::{RangeChanges, RangeId, RangeLoad, RangeReport, ReportCursor, StoreId, keys};

use crate::util::hash::RangeMap;

/// The maximum number of ranges in one response.
const PAGE_RANGES_MAX: usize = 1000;
/// A size or a rate has changed noticeably if it differs by this share, and by the respective absolute amount.
const SIZE_TOLERANCE: f32 = 0.05;
const LOAD_TOLERANCE: f32 = 0.1;
const BYTES_NEGLIGIBLE: f32 = 1024.0;
const REQUESTS_NEGLIGIBLE: f32 = 1.0;
const MAIN_GATEWAY_SHARE: f32 = 0.9;

/// The reports of one run of a store.
#[derive(Debug)]
pub(crate) struct ChangeLog {
    /// The position of the latest change.
    head: ReportCursor,
    reports: BTreeMap<u64, Box<RangeReport>>,
    sequence_of: RangeMap<u64>,
}

impl ChangeLog {
    /// Creates the log of a store that has started `boot` times.
    pub(crate) fn new(boot: u32) -> Self {
        // Run 0 is reserved for the default cursor.
        let head = ReportCursor { run: u64::from(boot) + 1, sequence: 0 };
        Self { head, reports: BTreeMap::new(), sequence_of: RangeMap::default() }
    }

    /// Replaces the range's report if `report` differs noticeably from it.
    pub(crate) fn update(&mut self, report: RangeReport) {
        let range = report.descriptor.range;
        let previous = self.sequence_of.get(&range).and_then(|sequence| self.reports.get(sequence));
        if previous.is_none_or(|previous| has_changed(previous, &report)) {
            self.remove(range);
            self.head.sequence += 1;
            self.sequence_of.insert(range, self.head.sequence);
            self.reports.insert(self.head.sequence, Box::new(report));
        }
    }

    /// Forgets a range that this store no longer leads. Its next leader reports it.
    pub(crate) fn remove(&mut self, range: RangeId) {
        if let Some(sequence) = self.sequence_of.remove(&range) {
            self.reports.remove(&sequence);
        }
    }

    /// Returns one page of the reports after `cursor`, or of all reports if this log did not issue that cursor.
    pub(crate) fn after(&self, cursor: ReportCursor) -> RangeChanges {
        let is_known = cursor.run == self.head.run && cursor.sequence <= self.head.sequence;
        let from = if is_known { Bound::Excluded(cursor.sequence) } else { Bound::Unbounded };
        let mut changed = self.reports.range((from, Bound::Unbounded));
        let ranges = changed.by_ref().take(PAGE_RANGES_MAX).map(|(_, report)| RangeReport::clone(report)).collect();
        let next = changed.next().map(|(sequence, _)| ReportCursor { sequence: sequence - 1, ..self.head });
        RangeChanges { cursor: next.unwrap_or(self.head), more: next.is_some(), ranges, ..RangeChanges::default() }
    }
}

fn has_changed(old: &RangeReport, new: &RangeReport) -> bool {
    let size_changed = match (old.size_bytes, new.size_bytes) {
        (Some(old), Some(new)) => differs(old as f32, new as f32, SIZE_TOLERANCE, BYTES_NEGLIGIBLE),
        (old, new) => old != new,
    };
    let load_changed = match (old.load, new.load) {
        // The change to zero is always reported, because it is the last one before the range is left alone.
        (Some(before), Some(after)) if after != RangeLoad::default() => {
            differs(before.requests, after.requests, LOAD_TOLERANCE, REQUESTS_NEGLIGIBLE)
                || differs(before.written_bytes, after.written_bytes, LOAD_TOLERANCE, BYTES_NEGLIGIBLE)
                || gain(&old.gateways, &new.gateways) > (after.requests * LOAD_TOLERANCE).max(REQUESTS_NEGLIGIBLE)
                || main_gateway(new).is_some_and(|gateway| main_gateway(old) != Some(gateway))
        }
        (before, after) => before != after,
    };
    size_changed
        || load_changed
        || (old.term, old.descriptor.generation) != (new.term, new.descriptor.generation)
        || (old.is_diverged, old.is_offline) != (new.is_diverged, new.is_offline)
        || (&old.successors, &old.lagging, &old.split) != (&new.successors, &new.lagging, &new.split)
        || old.read_lease_holders != new.read_lease_holders
}

/// Returns the gateway that sends nearly all of a range's requests. However few those are, the driver needs them for
/// its sum over many ranges. The leaders of the system ranges never follow their load.
fn main_gateway(report: &RangeReport) -> Option<StoreId> {
    let (gateway, requests) = *report.gateways.first().filter(|_| report.descriptor.span.start >= keys::SQL_TABLES)?;
    (requests >= MAIN_GATEWAY_SHARE * report.gateways.iter().map(|(_, rate)| rate).sum::<f32>()).then_some(gateway)
}

fn differs(old: f32, new: f32, tolerance: f32, negligible: f32) -> bool {
    (old - new).abs() > (old.max(new) * tolerance).max(negligible)
}

/// Returns the total increase in requests per second of those gateways whose rate rose.
fn gain(old: &[(StoreId, f32)], new: &[(StoreId, f32)]) -> f32 {
    let old_rate = |store: StoreId| old.iter().find(|(known, _)| *known == store).map_or(0.0, |(_, rate)| *rate);
    new.iter().map(|(store, rate)| (rate - old_rate(*store)).max(0.0)).sum()
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Generation, KeySpan, RangeDescriptor, ReplicaId, SplitExpiry, Term};

    use super::*;

    fn report(range: u64, size_bytes: u64) -> RangeReport {
        let descriptor = RangeDescriptor {
            range: RangeId(range),
            span: KeySpan::ALL,
            generation: Generation(1),
            replicas: Default::default(),
            next_replica: ReplicaId(1),
            split_expiry: SplitExpiry::NONE,
        };
        RangeReport {
            descriptor,
            term: Term(1),
            size_bytes: Some(size_bytes),
            load: Some(RangeLoad { requests: 100.0, written_bytes: 0.0 }),
            gateways: vec![(StoreId(1), 100.0)],
            successors: Vec::new(),
            read_lease_holders: Vec::new(),
            lagging: Vec::new(),
            split: None,
            is_diverged: false,
            is_offline: false,
        }
    }

    fn ids(changes: &RangeChanges) -> Vec<u64> {
        changes.ranges.iter().map(|report| report.descriptor.range.0).collect()
    }

    #[test]
    fn pages_miss_no_change_and_can_be_fetched_again() {
        let mut log = ChangeLog::new(0);
        (0..1500).for_each(|range| log.update(report(range, 0)));
        let first = log.after(ReportCursor::default());
        assert_eq!((ids(&first), first.more), ((0..1000).collect(), true));
        log.update(report(3, 1 << 20));
        log.remove(RangeId(1000));
        let second = log.after(first.cursor);
        assert_eq!((ids(&second), second.more), ((1001..1500).chain([3]).collect(), false));
        assert_eq!(log.after(first.cursor), second, "the response was lost");
        assert!(log.after(second.cursor).ranges.is_empty());
        assert!(log.after(ReportCursor { run: second.cursor.run + 1, ..second.cursor }).more, "another run");
    }

    #[test]
    fn small_changes_are_reported_once_they_add_up() {
        let mut log = ChangeLog::new(1);
        let mut is_reported = |report| {
            let cursor = log.head;
            log.update(report);
            !log.after(cursor).ranges.is_empty()
        };
        let sizes = [100_000, 102_000, 104_000, 106_000, 108_000];
        assert_eq!(sizes.map(|size| is_reported(report(1, size))), [true, false, false, true, false]);
        let moved = |rate: f32| RangeReport {
            gateways: vec![(StoreId(1), 100.0 - rate), (StoreId(2), rate)],
            ..report(1, 106_000)
        };
        assert_eq!([5.0, 30.0].map(|rate| is_reported(moved(rate))), [false, true]);
    }
}
