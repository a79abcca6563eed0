//! The consistency checker: periodically has all replicas of each range hash their data, compares the hashes, and
//! quarantines replicas that disagree with the majority (docs/design/durability.md, "Consistency checks").
//!
//! Each node checks the ranges that it leads, one at a time, so the capacity for checks grows with the cluster. It
//! learns of them from the reports that its store keeps for the placement driver, which cost nothing for idle ranges. A
//! range is due:
//!
//! - immediately, if it was split off a range whose replicas differ;
//! - within `PRIORITY_DELAY`, if this node has not checked it yet, its descriptor has changed, or one of its stores has
//!   restarted;
//! - otherwise once per `consistency_check.interval`.
//!
//! In addition, every node rechecks the ranges that its own store knows to have diverged, and has its store verify
//! all its files once per interval.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::{KvError, Router};
use flotilla_range::check::{CheckOutcome, ChunkedHash, compare, first_difference};
use flotilla_storage::keys;
use flotilla_types::{CheckId, Key, KeySpan, RangeDescriptor, RangeId, ReplicaHash, ReplicaId, ReportCursor, StoreId};
use futures::future::join_all;

use super::Cluster;
use crate::store::StoreHandle;

/// Timeout for putting a check into the Raft log.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// A replica must have begun its hash this long after that. One that skips the check's log entry by applying a snapshot
/// never does.
const START_TIMEOUT: Duration = Duration::from_secs(3);
/// The checker waits for a replica as long as that is working on its hash, up to this time. It suffices for the largest
/// range at the lowest rate.
const HASH_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// Maximum delay before a new or changed range is due, and before a failed check is retried.
const PRIORITY_DELAY: Duration = Duration::from_secs(600);
/// Longest time between two polls for the ranges that the store leads.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum pause between two checks, which bounds the cost of many small ranges. Each check wakes its range.
const CHECK_GAP_MIN: Duration = Duration::from_secs(2);
/// Delay before rechecking a range that has no majority.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// A follower rechecks a diverged range only once in this many rounds. It needs a check of its own only if it has
/// missed the result of the leader's.
const FOLLOWER_RECHECK_ROUNDS: u32 = 4;

/// The background task that schedules and evaluates consistency checks.
#[derive(Clone)]
pub(super) struct ConsistencyChecker {
    pub(super) cluster: Arc<Cluster>,
    pub(super) router: Router,
    pub(super) store: StoreHandle,
    /// Interval between checks of each range, or zero for no checks. `run` keeps it equal to the cluster setting.
    pub(super) interval: Duration,
}

/// A range whose replicas differed in a check, and were not all equal in a later one.
struct Mismatch {
    /// The span at the time of that check.
    span: KeySpan,
    /// Whether a check found no majority.
    diverged: bool,
}

/// The check schedule of the ranges that this store leads, or has led. It is not persisted. Times are monotonic.
#[derive(Default)]
struct Schedule {
    /// The latest reported descriptor of each range, and when its next check is due.
    ranges: BTreeMap<RangeId, (RangeDescriptor, Duration)>,
    by_due: BTreeSet<(Duration, RangeId)>,
    mismatches: BTreeMap<RangeId, Mismatch>,
    /// The boot counters of the stores of those ranges. A store that restarts may miss the result of a check.
    boots: BTreeMap<StoreId, u32>,
    cursor: ReportCursor,
    /// When the cursor is next reset. That restores a range that was removed only because the store did not respond.
    reset_at: Duration,
}

impl Schedule {
    fn insert(&mut self, descriptor: RangeDescriptor, due: Duration) {
        let range = descriptor.range;
        if let Some((_, before)) = self.ranges.insert(range, (descriptor, due)) {
            self.by_due.remove(&(before, range));
        }
        self.by_due.insert((due, range));
    }

    /// Forgets a range that this store no longer leads.
    fn remove(&mut self, range: RangeId) {
        if let Some((_, due)) = self.ranges.remove(&range) {
            self.by_due.remove(&(due, range));
        }
        self.mismatches.remove(&range);
    }

    /// Makes the ranges that `is_affected` selects due at `latest` or earlier.
    fn bring_forward(&mut self, latest: Duration, is_affected: impl Fn(&RangeDescriptor) -> bool) {
        for (range, (descriptor, due)) in &mut self.ranges {
            if *due > latest && is_affected(descriptor) {
                self.by_due.remove(&(std::mem::replace(due, latest), *range));
                self.by_due.insert((latest, *range));
            }
        }
    }

    /// Adds or updates a range that this store leads. A new or changed one becomes due at `soon`. `boot` returns the
    /// boot counter of a store.
    fn update_range(&mut self, descriptor: RangeDescriptor, soon: Duration, boot: impl Fn(StoreId) -> u32) {
        for replica in descriptor.replicas.iter() {
            self.boots.entry(replica.store).or_insert_with(|| boot(replica.store));
        }
        let due = match self.ranges.get(&descriptor.range) {
            Some((known, _)) if known.generation == descriptor.generation => return,
            Some((_, due)) => soon.min(*due),
            None => match self.mismatches.values().find(|parent| parent.span.contains(&descriptor.span.start)) {
                // If the split happened during the parent's check, no store has been told about this range's mismatch.
                Some(parent) => {
                    let inherited = Mismatch { span: descriptor.span.clone(), diverged: parent.diverged };
                    self.mismatches.insert(descriptor.range, inherited);
                    Duration::ZERO
                }
                None => soon,
            },
        };
        self.insert(descriptor, due);
    }

    /// Makes the ranges of the stores that have restarted due at `soon`.
    fn update_boots(&mut self, soon: Duration, boot: impl Fn(StoreId) -> u32) {
        let mut restarted = BTreeSet::new();
        for (store, known) in &mut self.boots {
            if std::mem::replace(known, boot(*store)) != *known {
                restarted.insert(*store);
            }
        }
        if !restarted.is_empty() {
            self.bring_forward(soon, |range| range.replicas.iter().any(|replica| restarted.contains(&replica.store)));
        }
    }

    /// Records the result of a check (`None` if it failed) that ended at `mono`, and schedules the next one.
    fn record(&mut self, range: RangeId, outcome: Option<&CheckOutcome>, interval: Duration, mono: Duration) {
        let Some((descriptor, _)) = self.ranges.get(&range).cloned() else { return };
        match outcome {
            Some(CheckOutcome::Consistent) => drop(self.mismatches.remove(&range)),
            Some(found @ (CheckOutcome::Inconsistent(_) | CheckOutcome::NoMajority)) => {
                let diverged = *found == CheckOutcome::NoMajority || self.has_diverged(range);
                self.mismatches.insert(range, Mismatch { span: descriptor.span.clone(), diverged });
            }
            Some(CheckOutcome::Inconclusive | CheckOutcome::Incomplete) | None => {}
        }
        let pause = match outcome {
            // The stores that have received this verdict recheck the range sooner.
            _ if self.has_diverged(range) => PRIORITY_DELAY,
            Some(CheckOutcome::Inconclusive) | None => PRIORITY_DELAY,
            Some(_) => interval,
        };
        self.insert(descriptor, mono + pause.min(interval));
    }

    fn has_diverged(&self, range: RangeId) -> bool {
        self.mismatches.get(&range).is_some_and(|mismatch| mismatch.diverged)
    }
}

impl ConsistencyChecker {
    /// Runs checks at the interval that the cluster settings give, until the task is aborted.
    pub(super) async fn run(mut self) {
        // An alert on the increase of a counter would miss the first event of a series that did not exist before.
        metrics::counter!("flotilla_range_checks_total", "result" => label(&CheckOutcome::NoMajority)).increment(0);
        metrics::counter!("flotilla_replicas_damaged_total").increment(0);
        let mut schedule = Schedule::default();
        loop {
            let current = self.interval;
            let changed = self.cluster.system.wait_for_settings(|new| new.consistency_check_interval != current);
            let settings = tokio::select! {
                settings = changed => settings,
                () = self.run_checks(&mut schedule), if !current.is_zero() => return,
                () = self.run_file_checks(), if !current.is_zero() => return,
            };
            self.interval = settings.consistency_check_interval;
            if !self.interval.is_zero() {
                schedule.bring_forward(self.store.clock().mono() + self.interval, |_| true);
            }
        }
    }

    /// Rechecks the ranges that this store knows to have diverged, until the task is aborted.
    ///
    /// Only a check ends a divergence. This task therefore uses neither the settings nor the list of ranges, which a
    /// restarted node cannot read if the ranges that hold them have diverged.
    pub(super) async fn recheck_diverged(self) {
        for round in (0..FOLLOWER_RECHECK_ROUNDS).cycle() {
            let mut diverged = self.store.diverged_ranges().await;
            // The check of any other range needs meta1 and meta2, which sort first.
            diverged.sort_by_key(|status| status.descriptor.span.start.clone());
            for status in diverged {
                if (status.leads || round == 0)
                    && let Err(error) = self.check(&status.descriptor.span.start).await
                {
                    tracing::debug!(range = %status.descriptor.range, %error, "cannot recheck a diverged range");
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Runs checks at the current interval. Never returns.
    async fn run_checks(&self, schedule: &mut Schedule) {
        // Scale the pauses down for the short intervals that tests configure.
        let (gap, poll_interval) = (CHECK_GAP_MIN.min(self.interval / 4), POLL_INTERVAL.min(self.interval));
        let mut pause = gap;
        loop {
            tokio::time::sleep(pause).await;
            self.update(schedule).await;
            if let Some((range, start)) = self.next_due(schedule).await {
                tracing::debug!(%range, "starting consistency check");
                let outcome = self.check(&start).await;
                if let Err(error) = &outcome {
                    tracing::debug!(%range, %error, "consistency check failed to run");
                }
                schedule.record(range, outcome.as_ref().ok(), self.interval, self.store.clock().mono());
            }
            let wait = schedule.by_due.first().map(|(due, _)| due.saturating_sub(self.store.clock().mono()));
            // A range that was split off during a failed check is due as soon as it is known.
            pause = if schedule.mismatches.is_empty() { wait.unwrap_or(poll_interval) } else { gap };
            pause = pause.clamp(gap, poll_interval);
        }
    }

    /// Has the store verify its files at the current interval. Never returns.
    async fn run_file_checks(&self) {
        tokio::time::sleep(PRIORITY_DELAY.min(self.interval / 10)).await;
        loop {
            self.store.check_files();
            tokio::time::sleep(self.interval).await;
        }
    }

    /// Adds the changes since the last call to the schedule.
    async fn update(&self, schedule: &mut Schedule) {
        let mono = self.store.clock().mono();
        if schedule.reset_at <= mono {
            (schedule.cursor, schedule.reset_at) = (ReportCursor::default(), mono + self.interval);
        }
        let soon = mono + PRIORITY_DELAY.min(self.interval / 10);
        let boot = |store| self.cluster.peers.directory.boot(store);
        while let Some(changes) = self.store.range_changes(schedule.cursor).await {
            schedule.cursor = changes.cursor;
            changes.ranges.into_iter().for_each(|report| schedule.update_range(report.descriptor, soon, boot));
            if !changes.more {
                break;
            }
        }
        schedule.update_boots(soon, boot);
    }

    /// Returns the id and the start key of the range that has been due for longest, among those that this store leads.
    async fn next_due(&self, schedule: &mut Schedule) -> Option<(RangeId, Key)> {
        while let Some((_, range)) =
            schedule.by_due.first().copied().filter(|(due, _)| *due <= self.store.clock().mono())
        {
            match self.store.inspect_range(range).await {
                Some(status) if status.leads => return Some((range, status.descriptor.span.start)),
                // The store reports the range again if it leads it in a later term.
                _ => schedule.remove(range),
            }
        }
        None
    }

    /// Checks the range that contains `start`: proposes the check, compares the hashes, and acts on the result.
    async fn check(&self, start: &Key) -> Result<CheckOutcome, KvError> {
        let check = CheckId(rand::random());
        let deadline = self.store.clock().mono() + PROPOSE_TIMEOUT;
        let range = self.router.check(start, check, deadline).await?;
        tracing::debug!(range = %range.range, %start, "consistency check is in the Raft log");
        let chunked_hashes = self.collect_hashes(&range, check).await;
        let hashes: Vec<ReplicaHash> = chunked_hashes.iter().map(|chunked| chunked.hash).collect();
        let outcome = compare(&range, &hashes);
        metrics::counter!("flotilla_range_checks_total", "result" => label(&outcome)).increment(1);
        match &outcome {
            CheckOutcome::Inconclusive | CheckOutcome::Incomplete => {}
            CheckOutcome::Consistent => self.report_diverged(&range, false).await,
            CheckOutcome::Inconsistent(inconsistent) => self.quarantine(&range, inconsistent, &chunked_hashes).await,
            CheckOutcome::NoMajority => {
                let other = chunked_hashes.iter().find(|chunked| chunked.hash.hash != chunked_hashes[0].hash.hash);
                let difference = other.and_then(|other| first_difference(&chunked_hashes[0].chunks, &other.chunks));
                let differs = difference.map_or_else(String::new, |key| describe_difference(&key));
                tracing::error!(
                    range = %range.range, ?hashes, differs,
                    "replicas are inconsistent and no majority agrees; the range is unavailable until an operator \
                     repairs it (docs/guides/runbook.md)"
                );
                self.report_diverged(&range, true).await;
            }
        }
        Ok(outcome)
    }

    /// Collects the hashes of the replicas that compute one. Their stores may be busy with the checks of other leaders,
    /// or slowed down by their load, so the time that one replica takes says nothing about the others.
    async fn collect_hashes(&self, range: &RangeDescriptor, check: CheckId) -> Vec<ChunkedHash> {
        let mono = self.store.clock().mono();
        let (start_deadline, deadline) = (mono + START_TIMEOUT, mono + HASH_TIMEOUT);
        let requests = range.replicas.iter().map(|replica| async move {
            let chunked = self.cluster.replica_hash(replica.store, range.range, check, start_deadline, deadline).await;
            let chunked = chunked
                .inspect_err(|reason| tracing::debug!(store = %replica.store, reason, "cannot fetch replica hash"))
                .ok();
            // Another node may have taken over a lost node's address. Its replica must not be counted twice.
            chunked.filter(|chunked| chunked.hash.replica == replica.replica)
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Quarantines the replicas that disagree with the majority. The placement driver then replaces them.
    async fn quarantine(&self, range: &RangeDescriptor, inconsistent: &[ReplicaId], chunked_hashes: &[ChunkedHash]) {
        let majority = chunked_hashes.iter().find(|chunked| !inconsistent.contains(&chunked.hash.replica));
        let Some(majority) = majority else { return };
        for chunked in chunked_hashes.iter().filter(|chunked| inconsistent.contains(&chunked.hash.replica)) {
            let Some(replica) = range.replica(chunked.hash.replica) else { continue };
            let differs = first_difference(&chunked.chunks, &majority.chunks)
                .map_or_else(String::new, |key| describe_difference(&key));
            let reason = format!(
                "consistency check at {} of {}: this replica has {} key-value pairs (hash {:016x}), the majority has \
                 {} (hash {:016x}){differs}",
                chunked.hash.applied,
                range.range,
                chunked.hash.pairs,
                chunked.hash.hash,
                majority.hash.pairs,
                majority.hash.hash
            );
            tracing::error!(
                store = %replica.store, replica = %replica.replica, reason,
                "quarantining inconsistent replica"
            );
            if let Err(reason) =
                self.cluster.report_check(replica.store, range.range, Some((replica.replica, reason)), false).await
            {
                tracing::warn!(store = %replica.store, reason, "cannot quarantine replica; the next check will retry");
            }
        }
    }

    /// Reports to every store of `range` whether its replicas have diverged, meaning that no majority agrees.
    async fn report_diverged(&self, range: &RangeDescriptor, diverged: bool) {
        let reports =
            range.replicas.iter().map(|replica| self.cluster.report_check(replica.store, range.range, None, diverged));
        for reason in join_all(reports).await.into_iter().filter_map(Result::err) {
            tracing::debug!(range = %range.range, reason, "cannot report the check result to a store");
        }
    }
}

/// Describes the engine key at which two replicas start to differ, as a suffix for a log message.
fn describe_difference(physical: &[u8]) -> String {
    match keys::decode_version(physical) {
        Ok((key, timestamp)) => format!("; the first difference is at or after {key} at {timestamp}"),
        // Only the first key of the differing chunk is known, and the chunk may continue with versions.
        Err(_) => "; the first difference is in the range's metadata or its first MiB of data".to_owned(),
    }
}

const fn label(outcome: &CheckOutcome) -> &'static str {
    match outcome {
        CheckOutcome::Inconclusive => "inconclusive",
        CheckOutcome::Incomplete => "incomplete",
        CheckOutcome::Consistent => "consistent",
        CheckOutcome::Inconsistent(_) => "inconsistent",
        CheckOutcome::NoMajority => "no_majority",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::range_on;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    const RANGE: RangeId = RangeId(7);

    /// Returns a range on three stores, and a schedule that has learned of it while every store is in its first boot.
    fn reported() -> (RangeDescriptor, Schedule) {
        let (range, mut schedule) = (range_on(3), Schedule::default());
        schedule.update_range(range.clone(), PRIORITY_DELAY, |_| 1);
        (range, schedule)
    }

    fn due(schedule: &Schedule, range: RangeId) -> Duration {
        let due = schedule.ranges[&range].1;
        assert!(schedule.by_due.contains(&(due, range)) && schedule.by_due.len() == schedule.ranges.len());
        due
    }

    /// Records a check that ends at time zero, and returns when the next one is due.
    fn checked(schedule: &mut Schedule, range: RangeId, outcome: Option<&CheckOutcome>) -> Duration {
        schedule.record(range, outcome, DAY, Duration::ZERO);
        due(schedule, range)
    }

    #[test]
    fn store_restart_makes_its_ranges_due_soon() {
        let (range, mut schedule) = reported();
        checked(&mut schedule, RANGE, Some(&CheckOutcome::Consistent));
        schedule.update_range(range, PRIORITY_DELAY, |_| 1);
        schedule.update_boots(PRIORITY_DELAY, |store| if store == StoreId(9) { 2 } else { 1 });
        assert_eq!(due(&schedule, RANGE), DAY, "neither a new report nor the restart of another store counts");
        schedule.update_boots(PRIORITY_DELAY, |store| if store == StoreId(2) { 2 } else { 1 });
        assert_eq!(due(&schedule, RANGE), PRIORITY_DELAY);
    }

    #[test]
    fn diverged_range_is_rechecked_until_consistent() {
        let (_, mut schedule) = reported();
        let mut pause = |outcome: Option<CheckOutcome>| checked(&mut schedule, RANGE, outcome.as_ref());
        assert_eq!(pause(Some(CheckOutcome::Inconclusive)), PRIORITY_DELAY);
        assert_eq!(pause(Some(CheckOutcome::Incomplete)), DAY, "a store that is down must not cause rapid retries");
        for outcome in
            [Some(CheckOutcome::NoMajority), Some(CheckOutcome::Inconclusive), Some(CheckOutcome::Incomplete), None]
        {
            assert_eq!(pause(outcome), PRIORITY_DELAY);
        }
        assert_eq!(pause(Some(CheckOutcome::Consistent)), DAY);
        assert_eq!(pause(None), PRIORITY_DELAY);
    }

    #[test]
    fn range_split_off_inconsistent_range_is_due_immediately() {
        for (outcome, first_due, retry_delay) in [
            (CheckOutcome::Consistent, PRIORITY_DELAY, DAY),
            (CheckOutcome::Inconsistent(vec![ReplicaId(2)]), Duration::ZERO, DAY),
            (CheckOutcome::NoMajority, Duration::ZERO, PRIORITY_DELAY),
        ] {
            let (range, mut schedule) = reported();
            checked(&mut schedule, RANGE, Some(&outcome));
            let (left, right) = range.split(&Key::new("m"), RangeId(8)).unwrap();
            [left, right].into_iter().for_each(|half| schedule.update_range(half, PRIORITY_DELAY, |_| 1));
            assert_eq!(
                [RANGE, RangeId(8)].map(|half| due(&schedule, half)),
                [PRIORITY_DELAY, first_due],
                "{outcome:?}"
            );
            assert_eq!(checked(&mut schedule, RangeId(8), Some(&CheckOutcome::Incomplete)), retry_delay, "{outcome:?}");
        }
    }
}
