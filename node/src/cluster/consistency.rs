//! The consistency checker: periodically has all replicas of each range hash their data, compares the hashes, and
//! quarantines replicas that disagree with the majority (docs/design/durability.md, "Checking that replicas agree"). It
//! is active only on the node that leads the system range.
//!
//! Ranges are checked one at a time, so the load does not depend on their number. A range is due:
//!
//! - immediately, if it was split off a range whose replicas differ;
//! - within `PRIORITY_DELAY`, if it was never checked, its descriptor has changed, or one of its stores has restarted;
//! - otherwise once per configured interval.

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
use super::range_worker::RangeWorker;
use crate::store::StoreHandle;

/// Timeout of one range's check. Stores can hash a few hundred MiB in this time.
const CHECK_TIME: Duration = Duration::from_secs(120);
/// Interval at which the list of ranges is refreshed.
const LIST_EVERY: Duration = Duration::from_secs(900);
const LIST_TIME: Duration = Duration::from_secs(20);
/// Maximum delay before a new or changed range is due, and before a failed check is retried.
const SOON: Duration = Duration::from_secs(600);
/// Interval at which a node that does not lead the system range checks whether it has become the leader.
const ELSEWHERE: Duration = Duration::from_secs(30);
/// Minimum pause between two checks, which bounds the load regardless of the number of ranges.
const GAP: Duration = Duration::from_secs(2);
/// Minimum time to wait for the remaining replicas after one has returned its hash.
const LAGGARD: Duration = Duration::from_secs(3);
/// Delay before rechecking a range that has no majority, and before retrying a failed listing.
const AGAIN: Duration = Duration::from_secs(30);

/// The background task that schedules and evaluates consistency checks.
pub(super) struct ConsistencyChecker {
    pub(super) cluster: Arc<Cluster>,
    pub(super) router: Router,
    pub(super) store: StoreHandle,
    /// Used to wake the placement driver, which runs on the same node.
    pub(super) keeper: Arc<RangeWorker>,
    /// Interval between checks of each range.
    pub(super) every: Duration,
}

/// The check history of one range, and when its next check is due.
struct Known {
    span: KeySpan,
    generation: Generation,
    /// Sum of the boot counters of the range's stores. A change means that a store has restarted and lost the results
    /// of earlier checks.
    starts: u64,
    /// A check found a mismatch, and no later check found all replicas equal.
    differs: bool,
    /// A check found no majority, and no later check found all replicas equal.
    diverged: bool,
    due: Duration,
}

impl Known {
    /// Records the result of a check (`None` if it failed) and returns the delay until the next one.
    fn pause(&mut self, found: Option<&CheckOutcome>, every: Duration) -> Duration {
        match found {
            Some(CheckOutcome::Consistent) => (self.differs, self.diverged) = (false, false),
            Some(CheckOutcome::Inconsistent(_)) => self.differs = true,
            Some(CheckOutcome::NoMajority) => (self.differs, self.diverged) = (true, true),
            Some(CheckOutcome::Inconclusive | CheckOutcome::Incomplete) | None => {}
        }
        let pause = match found {
            _ if self.diverged => AGAIN,
            Some(CheckOutcome::Inconclusive) | None => SOON,
            Some(_) => every,
        };
        pause.min(every)
    }
}

/// The check schedule. It is not persisted: a new leader of the system range starts with an empty one.
#[derive(Default)]
struct Memory {
    ranges: BTreeMap<RangeId, Known>,
    /// Monotonic time at which the ranges are listed next.
    list_at: Duration,
}

impl Memory {
    /// Replaces the set of ranges with a new listing. New and changed ranges become due at `soon`. `boot` returns the
    /// boot counter of a store.
    fn learn(&mut self, ranges: Vec<RangeDescriptor>, soon: Duration, start: impl Fn(StoreId) -> u32) {
        let mut known = std::mem::take(&mut self.ranges);
        let disputed = known.values().filter(|known| known.differs);
        let disputed: Vec<_> = disputed.map(|known| (known.span.clone(), known.diverged)).collect();
        for RangeDescriptor { range, span, generation, replicas, .. } in ranges {
            let starts: u64 = replicas.iter().map(|replica| u64::from(start(replica.store))).sum();
            let mut now = Known { span, generation, starts, differs: false, diverged: false, due: soon };
            if let Some(before) = known.remove(&range) {
                let same = (before.generation, before.starts) == (generation, starts);
                now.due = if same { before.due } else { before.due.min(soon) };
                (now.differs, now.diverged) = (before.differs, before.diverged);
            } else if let Some((_, diverged)) = disputed.iter().find(|(span, _)| span.contains(&now.span.start)) {
                // If the split happened during the parent's check, no store has been told about this range's mismatch.
                (now.differs, now.diverged, now.due) = (true, *diverged, Duration::ZERO);
            }
            self.ranges.insert(range, now);
        }
    }
}

impl ConsistencyChecker {
    /// Runs checks until the task is aborted.
    pub(super) async fn run(self) {
        let mut memory = Memory::default();
        // Scale the pauses down for the short intervals that tests configure.
        let (gap, list_every) = (GAP.min(self.every / 4), LIST_EVERY.min(self.every));
        let mut pause = gap;
        loop {
            tokio::time::sleep(pause).await;
            pause = gap;
            if !self.store.inspect_range(RangeId::SYSTEM).await.is_some_and(|status| status.leads) {
                memory = Memory::default();
                pause = ELSEWHERE.min(self.every);
                continue;
            }
            let mono = self.store.clock().mono();
            if memory.list_at <= mono {
                let listed = self.list(&mut memory).await;
                memory.list_at = mono + if listed.is_ok() { list_every } else { AGAIN.min(list_every) };
                if let Err(error) = listed {
                    // Keep checking the known ranges: an unreadable addressing record must not stop all checks.
                    tracing::debug!(%error, "the ranges could not be listed");
                }
            }
            let next = memory.ranges.iter().min_by_key(|(_, known)| known.due);
            let Some((range, known)) = next.filter(|(_, known)| known.due <= mono) else {
                let due = next.map_or(memory.list_at, |(_, known)| known.due.min(memory.list_at));
                pause = due.saturating_sub(mono).clamp(gap, list_every);
                continue;
            };
            let (range, start) = (*range, known.span.start.clone());
            tracing::debug!(%range, "a check begins");
            let found = self.check(&start).await;
            if let Err(error) = &found {
                tracing::debug!(%range, %error, "the range could not be checked");
            }
            if let Some(known) = memory.ranges.get_mut(&range) {
                let differed = known.differs;
                known.due = self.store.clock().mono() + known.pause(found.as_ref().ok(), self.every);
                if known.differs && !differed {
                    // List the ranges again, to find any that were split off during the check.
                    memory.list_at = Duration::ZERO;
                }
            }
        }
    }

    async fn list(&self, memory: &mut Memory) -> Result<(), KvError> {
        let mono = self.store.clock().mono();
        let ranges = self.router.ranges(&KeySpan::ALL, mono + LIST_TIME).await?;
        let soon = mono + SOON.min(self.every / 10);
        memory.learn(ranges, soon, |store| self.cluster.peers.directory.boot(store));
        Ok(())
    }

    /// Checks the range that contains `start`: proposes the check, compares the hashes, and acts on the result.
    async fn check(&self, start: &Key) -> Result<CheckOutcome, KvError> {
        let check = CheckId(rand::random());
        let deadline = self.store.clock().mono() + CHECK_TIME;
        let range = self.router.check(start, check, deadline).await?;
        tracing::debug!(range = %range.range, %start, "a check is in the log");
        let surveys = self.surveys(&range, check, deadline).await;
        let hashes: Vec<ReplicaHash> = surveys.iter().map(|survey| survey.hash).collect();
        let finding = compare(&range, &hashes);
        metrics::counter!("flotilla_range_checks_total", "found" => label(&finding)).increment(1);
        match &finding {
            CheckOutcome::Inconclusive | CheckOutcome::Incomplete => {}
            CheckOutcome::Consistent => self.tell_diverged(&range, false).await,
            CheckOutcome::Inconsistent(wrong) => self.replace(&range, wrong, &surveys).await,
            CheckOutcome::NoMajority => {
                let other = surveys.iter().find(|survey| survey.hash.hash != surveys[0].hash.hash);
                let differs = other.and_then(|other| first_difference(&surveys[0].chunks, &other.chunks));
                let differs = differs.map_or_else(String::new, |key| at(&key));
                tracing::error!(
                    range = %range.range, ?hashes, differs,
                    "the replicas of a range differ and no majority says which is right: it serves nobody until a person \
                     decides (docs/guides/operations.md)"
                );
                self.tell_diverged(&range, true).await;
            }
        }
        Ok(finding)
    }

    /// Collects the replicas' hashes. After each hash arrives, waits for the rest only as long as the check has taken
    /// so far, and at least `STRAGGLER_WAIT_MIN`. A replica that skipped the check's log entry by applying a snapshot
    /// never responds.
    async fn surveys(&self, range: &RangeDescriptor, check: CheckId, deadline: Duration) -> Vec<ChunkedHash> {
        let asked = range.replicas.iter().map(|replica| async move {
            let survey = self.cluster.survey(replica.store, range.range, check, deadline).await;
            let survey = survey.inspect_err(|why| tracing::debug!(store = %replica.store, why, "no hash")).ok();
            // Another node may have taken over a lost node's address. Its replica must not be counted twice.
            survey.filter(|survey| survey.hash.replica == replica.replica)
        });
        let mut asked: FuturesUnordered<_> = asked.collect();
        let mut surveys = Vec::new();
        let began = Instant::now();
        let mut until = began + CHECK_TIME;
        while let Ok(Some(survey)) = tokio::time::timeout_at(until.into(), asked.next()).await {
            if let Some(survey) = survey {
                surveys.push(survey);
                let now = Instant::now();
                until = now + (now - began).max(LAGGARD);
            }
        }
        surveys
    }

    /// Quarantines the replicas that disagree with the majority. The placement driver then replaces them.
    async fn replace(&self, range: &RangeDescriptor, wrong: &[ReplicaId], surveys: &[ChunkedHash]) {
        let right = surveys.iter().find(|survey| !wrong.contains(&survey.hash.replica));
        let Some(right) = right else { return };
        for survey in surveys.iter().filter(|survey| wrong.contains(&survey.hash.replica)) {
            let Some(replica) = range.replica(survey.hash.replica) else { continue };
            let differs = first_difference(&survey.chunks, &right.chunks).map_or_else(String::new, |key| at(&key));
            let why = format!(
                "a check at {} found {} with {} pairs here (hash {:016x}) and {} pairs elsewhere (hash {:016x}){differs}",
                survey.hash.applied,
                range.range,
                survey.hash.pairs,
                survey.hash.hash,
                right.hash.pairs,
                right.hash.hash
            );
            tracing::error!(store = %replica.store, replica = %replica.replica, why, "a replica is wrong and is given up");
            if let Err(why) = self.cluster.judge(replica.store, range.range, Some((replica.replica, why)), false).await
            {
                tracing::warn!(store = %replica.store, why, "the store could not be told; the next check will try again");
            }
        }
        self.keeper.moved.notify_one();
    }

    async fn tell_diverged(&self, range: &RangeDescriptor, diverged: bool) {
        let told = range.replicas.iter().map(|replica| self.cluster.judge(replica.store, range.range, None, diverged));
        for why in join_all(told).await.into_iter().filter_map(Result::err) {
            tracing::debug!(range = %range.range, why, "a store could not be told");
        }
    }
}

/// Describes the engine key at which two replicas start to differ, as a suffix for a log message.
fn at(physical: &[u8]) -> String {
    match keys::decode_version(physical) {
        Ok((key, timestamp)) => format!("; they differ at or behind {key} at {timestamp}"),
        Err(_) => "; they differ in the range's own records".to_owned(),
    }
}

const fn label(finding: &CheckOutcome) -> &'static str {
    match finding {
        CheckOutcome::Inconclusive => "nothing",
        CheckOutcome::Incomplete => "incomplete",
        CheckOutcome::Consistent => "same",
        CheckOutcome::Inconsistent(_) => "wrong",
        CheckOutcome::NoMajority => "no_majority",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::range_on;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    /// Returns a range on three stores, and the schedule after a listing in which every store is in its first boot.
    fn listed() -> (RangeDescriptor, Memory) {
        let (range, mut memory) = (range_on(3), Memory::default());
        memory.learn(vec![range.clone()], SOON, |_| 1);
        (range, memory)
    }

    #[test]
    fn the_ranges_of_a_store_that_started_again_come_soon_however_short_it_was_away() {
        let (range, mut memory) = listed();
        memory.ranges.get_mut(&RangeId(7)).unwrap().due = DAY;
        memory.learn(vec![range.clone()], SOON, |_| 1);
        assert_eq!(memory.ranges[&RangeId(7)].due, DAY);
        memory.learn(vec![range], SOON, |store| if store == StoreId(2) { 2 } else { 1 });
        assert_eq!(memory.ranges[&RangeId(7)].due, SOON);
    }

    #[test]
    fn a_range_without_a_majority_is_looked_at_again_and_again_until_its_replicas_are_the_same() {
        let (range, mut memory) = listed();
        let mut pause = |found: Option<CheckOutcome>| {
            // The ranges are listed again between checks.
            memory.learn(vec![range.clone()], SOON, |_| 1);
            memory.ranges.get_mut(&RangeId(7)).unwrap().pause(found.as_ref(), DAY)
        };
        assert_eq!(pause(Some(CheckOutcome::Inconclusive)), SOON);
        assert_eq!(pause(Some(CheckOutcome::Incomplete)), DAY, "it is too large, or a store is away for long");
        for found in
            [Some(CheckOutcome::NoMajority), Some(CheckOutcome::Inconclusive), Some(CheckOutcome::Incomplete), None]
        {
            assert_eq!(pause(found), AGAIN);
        }
        assert_eq!(pause(Some(CheckOutcome::Consistent)), DAY);
        assert_eq!(pause(None), SOON);
    }

    #[test]
    fn what_was_cut_off_a_range_whose_replicas_differ_comes_at_once() {
        for (found, due, again) in [
            (CheckOutcome::Consistent, SOON, DAY),
            (CheckOutcome::Inconsistent(vec![ReplicaId(2)]), Duration::ZERO, DAY),
            (CheckOutcome::NoMajority, Duration::ZERO, AGAIN),
        ] {
            let (range, mut memory) = listed();
            memory.ranges.get_mut(&RangeId(7)).unwrap().pause(Some(&found), DAY);
            let (left, right) = range.split(&Key::new("m"), RangeId(8)).unwrap();
            memory.learn(vec![left, right], SOON, |_| 1);
            let cut_off = memory.ranges.get_mut(&RangeId(8)).unwrap();
            assert_eq!(cut_off.due, due, "{found:?}");
            assert_eq!(cut_off.pause(Some(&CheckOutcome::Incomplete), DAY), again, "{found:?}");
        }
    }
}
