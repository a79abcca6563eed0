//! The consistency checker: periodically has all replicas of each range hash their data, compares the hashes, and
//! quarantines replicas that disagree with the majority (docs/design/durability.md, "Consistency checks"). The schedule
//! runs only on the node that leads the system range.
//!
//! Ranges are checked one at a time, so the load does not depend on their number. A range is due:
//!
//! - immediately, if it was split off a range whose replicas differ;
//! - within `PRIORITY_DELAY`, if it was never checked, its descriptor has changed, or one of its stores has restarted;
//! - otherwise once per `consistency_check.interval`.
//!
//! In addition, every node rechecks the ranges that its own store knows to have diverged.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_kv::{KvError, Router};
use flotilla_range::check::{CheckOutcome, ChunkedHash, compare, first_difference};
use flotilla_storage::keys;
use flotilla_types::{CheckId, Generation, Key, KeySpan, RangeDescriptor, RangeId, ReplicaHash, ReplicaId, StoreId};
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;

use super::Cluster;
use crate::store::StoreHandle;

/// Timeout of one range's check. Stores can hash a few hundred MiB in this time.
const CHECK_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval at which the list of ranges is refreshed.
const LIST_INTERVAL: Duration = Duration::from_secs(900);
const LIST_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum delay before a new or changed range is due, and before a failed check is retried.
const PRIORITY_DELAY: Duration = Duration::from_secs(600);
/// Interval at which a node that does not lead the system range checks whether it has become the leader.
const STANDBY_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum pause between two checks, which bounds the load regardless of the number of ranges.
const CHECK_GAP_MIN: Duration = Duration::from_secs(2);
/// Minimum time to wait for the remaining replicas after one has returned its hash.
const STRAGGLER_WAIT_MIN: Duration = Duration::from_secs(3);
/// Delay before rechecking a range that has no majority, and before retrying a failed listing.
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

/// The check history of one range, and when its next check is due.
struct RangeSchedule {
    span: KeySpan,
    generation: Generation,
    /// Sum of the boot counters of the range's stores. A change means that a store has restarted, and may have
    /// missed the result of a check.
    boots: u64,
    /// A check found a mismatch, and no later check found all replicas equal.
    differs: bool,
    /// A check found no majority, and no later check found all replicas equal.
    diverged: bool,
    /// Monotonic time at which the next check is due.
    due: Duration,
}

impl RangeSchedule {
    /// Records the result of a check (`None` if it failed) and returns the delay until the next one.
    fn record(&mut self, outcome: Option<&CheckOutcome>, interval: Duration) -> Duration {
        match outcome {
            Some(CheckOutcome::Consistent) => (self.differs, self.diverged) = (false, false),
            Some(CheckOutcome::Inconsistent(_)) => self.differs = true,
            Some(CheckOutcome::NoMajority) => (self.differs, self.diverged) = (true, true),
            Some(CheckOutcome::Inconclusive | CheckOutcome::Incomplete) | None => {}
        }
        let pause = match outcome {
            // The stores that have received this verdict recheck the range sooner.
            _ if self.diverged => PRIORITY_DELAY,
            Some(CheckOutcome::Inconclusive) | None => PRIORITY_DELAY,
            Some(_) => interval,
        };
        pause.min(interval)
    }
}

/// The check schedule. It is not persisted: a new leader of the system range starts with an empty one.
#[derive(Default)]
struct Schedule {
    ranges: BTreeMap<RangeId, RangeSchedule>,
    /// Monotonic time at which the ranges are listed next.
    list_at: Duration,
}

impl Schedule {
    /// Makes the listing and every check due at the monotonic time `latest` or earlier.
    fn bring_forward(&mut self, latest: Duration) {
        self.list_at = self.list_at.min(latest);
        self.ranges.values_mut().for_each(|known| known.due = known.due.min(latest));
    }

    /// Replaces the set of ranges with a new listing. New and changed ranges become due at `soon`. `boot` returns the
    /// boot counter of a store.
    fn update_ranges(&mut self, ranges: Vec<RangeDescriptor>, soon: Duration, boot: impl Fn(StoreId) -> u32) {
        let mut known = std::mem::take(&mut self.ranges);
        let mismatched = known.values().filter(|known| known.differs);
        let mismatched: Vec<_> = mismatched.map(|known| (known.span.clone(), known.diverged)).collect();
        for RangeDescriptor { range, span, generation, replicas, .. } in ranges {
            let boots: u64 = replicas.iter().map(|replica| u64::from(boot(replica.store))).sum();
            let mut current = RangeSchedule { span, generation, boots, differs: false, diverged: false, due: soon };
            if let Some(before) = known.remove(&range) {
                let same = (before.generation, before.boots) == (generation, boots);
                current.due = if same { before.due } else { before.due.min(soon) };
                (current.differs, current.diverged) = (before.differs, before.diverged);
            } else if let Some((_, diverged)) = mismatched.iter().find(|(span, _)| span.contains(&current.span.start)) {
                // If the split happened during the parent's check, no store has been told about this range's mismatch.
                (current.differs, current.diverged, current.due) = (true, *diverged, Duration::ZERO);
            }
            self.ranges.insert(range, current);
        }
    }
}

impl ConsistencyChecker {
    /// Runs checks at the interval that the cluster settings give, until the task is aborted.
    pub(super) async fn run(mut self) {
        // An alert on the increase of a counter would miss the first event of a series that did not exist before.
        metrics::counter!("flotilla_range_checks_total", "result" => label(&CheckOutcome::NoMajority)).increment(0);
        let mut schedule = Schedule::default();
        loop {
            let current = self.interval;
            let changed = self.cluster.system.wait_for_settings(|new| new.consistency_check_interval != current);
            let settings = tokio::select! {
                settings = changed => settings,
                () = self.run_checks(&mut schedule), if !current.is_zero() => return,
            };
            self.interval = settings.consistency_check_interval;
            if !self.interval.is_zero() {
                schedule.bring_forward(self.store.clock().mono() + self.interval);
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
        let (gap, list_interval) = (CHECK_GAP_MIN.min(self.interval / 4), LIST_INTERVAL.min(self.interval));
        let mut pause = gap;
        loop {
            tokio::time::sleep(pause).await;
            pause = gap;
            if !self.store.inspect_range(RangeId::SYSTEM).await.is_some_and(|status| status.leads) {
                *schedule = Schedule::default();
                pause = STANDBY_INTERVAL.min(self.interval);
                continue;
            }
            let mono = self.store.clock().mono();
            if schedule.list_at <= mono {
                let listed = self.list(schedule).await;
                schedule.list_at = mono + if listed.is_ok() { list_interval } else { RETRY_DELAY.min(list_interval) };
                if let Err(error) = listed {
                    // Keep checking the known ranges: an unreadable addressing record must not stop all checks.
                    tracing::debug!(%error, "cannot list ranges for consistency checks");
                }
            }
            let next = schedule.ranges.iter().min_by_key(|(_, known)| known.due);
            let Some((range, known)) = next.filter(|(_, known)| known.due <= mono) else {
                let due = next.map_or(schedule.list_at, |(_, known)| known.due.min(schedule.list_at));
                pause = due.saturating_sub(mono).clamp(gap, list_interval);
                continue;
            };
            let (range, start) = (*range, known.span.start.clone());
            tracing::debug!(%range, "starting consistency check");
            let outcome = self.check(&start).await;
            if let Err(error) = &outcome {
                tracing::debug!(%range, %error, "consistency check failed to run");
            }
            if let Some(known) = schedule.ranges.get_mut(&range) {
                let differed = known.differs;
                known.due = self.store.clock().mono() + known.record(outcome.as_ref().ok(), self.interval);
                if known.differs && !differed {
                    // List the ranges again, to find any that were split off during the check.
                    schedule.list_at = Duration::ZERO;
                }
            }
        }
    }

    async fn list(&self, schedule: &mut Schedule) -> Result<(), KvError> {
        let mono = self.store.clock().mono();
        let ranges = self.router.ranges(&KeySpan::ALL, mono + LIST_TIMEOUT).await?;
        let soon = mono + PRIORITY_DELAY.min(self.interval / 10);
        schedule.update_ranges(ranges, soon, |store| self.cluster.peers.directory.boot(store));
        Ok(())
    }

    /// Checks the range that contains `start`: proposes the check, compares the hashes, and acts on the result.
    async fn check(&self, start: &Key) -> Result<CheckOutcome, KvError> {
        let check = CheckId(rand::random());
        let deadline = self.store.clock().mono() + CHECK_TIMEOUT;
        let range = self.router.check(start, check, deadline).await?;
        tracing::debug!(range = %range.range, %start, "consistency check is in the Raft log");
        let chunked_hashes = self.collect_hashes(&range, check, deadline).await;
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

    /// Collects the replicas' hashes. After each hash arrives, waits for the rest only as long as the check has taken
    /// so far, and at least `STRAGGLER_WAIT_MIN`. A replica that skipped the check's log entry by applying a snapshot
    /// never responds.
    async fn collect_hashes(&self, range: &RangeDescriptor, check: CheckId, deadline: Duration) -> Vec<ChunkedHash> {
        let requests = range.replicas.iter().map(|replica| async move {
            let chunked = self.cluster.replica_hash(replica.store, range.range, check, deadline).await;
            let chunked = chunked
                .inspect_err(|reason| tracing::debug!(store = %replica.store, reason, "cannot fetch replica hash"))
                .ok();
            // Another node may have taken over a lost node's address. Its replica must not be counted twice.
            chunked.filter(|chunked| chunked.hash.replica == replica.replica)
        });
        let mut requests: FuturesUnordered<_> = requests.collect();
        let mut chunked_hashes = Vec::new();
        let started = Instant::now();
        let mut until = started + CHECK_TIMEOUT;
        while let Ok(Some(chunked)) = tokio::time::timeout_at(until.into(), requests.next()).await {
            if let Some(chunked) = chunked {
                chunked_hashes.push(chunked);
                let now = Instant::now();
                until = now + (now - started).max(STRAGGLER_WAIT_MIN);
            }
        }
        chunked_hashes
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

    /// Returns a range on three stores, and the schedule after a listing in which every store is in its first boot.
    fn listed() -> (RangeDescriptor, Schedule) {
        let (range, mut schedule) = (range_on(3), Schedule::default());
        schedule.update_ranges(vec![range.clone()], PRIORITY_DELAY, |_| 1);
        (range, schedule)
    }

    #[test]
    fn store_restart_makes_its_ranges_due_soon() {
        let (range, mut schedule) = listed();
        schedule.ranges.get_mut(&RangeId(7)).unwrap().due = DAY;
        schedule.update_ranges(vec![range.clone()], PRIORITY_DELAY, |_| 1);
        assert_eq!(schedule.ranges[&RangeId(7)].due, DAY);
        schedule.update_ranges(vec![range], PRIORITY_DELAY, |store| if store == StoreId(2) { 2 } else { 1 });
        assert_eq!(schedule.ranges[&RangeId(7)].due, PRIORITY_DELAY);
    }

    #[test]
    fn diverged_range_is_rechecked_until_consistent() {
        let (range, mut schedule) = listed();
        let mut pause = |outcome: Option<CheckOutcome>| {
            // The ranges are listed again between checks.
            schedule.update_ranges(vec![range.clone()], PRIORITY_DELAY, |_| 1);
            schedule.ranges.get_mut(&RangeId(7)).unwrap().record(outcome.as_ref(), DAY)
        };
        assert_eq!(pause(Some(CheckOutcome::Inconclusive)), PRIORITY_DELAY);
        assert_eq!(
            pause(Some(CheckOutcome::Incomplete)),
            DAY,
            "a large range or a store that is down must not cause rapid retries"
        );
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
        for (outcome, due, retry_delay) in [
            (CheckOutcome::Consistent, PRIORITY_DELAY, DAY),
            (CheckOutcome::Inconsistent(vec![ReplicaId(2)]), Duration::ZERO, DAY),
            (CheckOutcome::NoMajority, Duration::ZERO, PRIORITY_DELAY),
        ] {
            let (range, mut schedule) = listed();
            schedule.ranges.get_mut(&RangeId(7)).unwrap().record(Some(&outcome), DAY);
            let (left, right) = range.split(&Key::new("m"), RangeId(8)).unwrap();
            schedule.update_ranges(vec![left, right], PRIORITY_DELAY, |_| 1);
            let split_off = schedule.ranges.get_mut(&RangeId(8)).unwrap();
            assert_eq!(split_off.due, due, "{outcome:?}");
            assert_eq!(split_off.record(Some(&CheckOutcome::Incomplete), DAY), retry_delay, "{outcome:?}");
        }
    }
}
