//! The auditor: on the node that leads the system range, and nowhere else, it has every range hashed by all its replicas now
//! and then, compares, and says what follows (docs/design/durability.md, "Checking that replicas agree").
//!
//! One range after the other, so that the load does not depend on how many there are. A range that was never checked, or
//! has another descriptor than at its last check (a split, a new replica), or has a replica on a store that started
//! again, comes soon, and at once if it was cut off a range whose replicas differ; all others once in the interval.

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

/// How long one range's check may take: some hundred MiB at the rate at which stores hash.
const CHECK_TIME: Duration = Duration::from_secs(120);
/// How often the ranges are listed.
const LIST_EVERY: Duration = Duration::from_secs(900);
const LIST_TIME: Duration = Duration::from_secs(20);
/// What changed comes after so long, at most.
const SOON: Duration = Duration::from_secs(600);
/// How often it is asked whether the system range is led here now.
const ELSEWHERE: Duration = Duration::from_secs(30);
/// Between two checks, at least: so many ranges cost as little as few.
const GAP: Duration = Duration::from_secs(2);
/// A replica may take so much longer than another.
const LAGGARD: Duration = Duration::from_secs(3);
/// How often a range that differs without a majority is looked at again, and a listing that failed is tried again.
const AGAIN: Duration = Duration::from_secs(30);

/// See the module's page.
pub(super) struct ConsistencyChecker {
    pub(super) cluster: Arc<Cluster>,
    pub(super) router: Router,
    pub(super) store: StoreHandle,
    /// Tells the placement driver, which runs where this does.
    pub(super) keeper: Arc<RangeWorker>,
    /// How often each range is checked.
    pub(super) every: Duration,
}

/// What is known of a range.
struct Known {
    span: KeySpan,
    generation: Generation,
    /// The start numbers of its replicas' stores, added up: what was found before a start is not known after it.
    starts: u64,
    /// Its replicas differed, and were not found the same since.
    differs: bool,
    /// And they had no majority.
    diverged: bool,
    due: Duration,
}

impl Known {
    /// How long its next check can wait after what this one found; nothing if it could not be made.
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

/// What the auditor remembers. It begins anew where the system range is led next.
#[derive(Default)]
struct Memory {
    ranges: BTreeMap<RangeId, Known>,
    /// When they are listed next.
    list_at: Duration,
}

impl Memory {
    /// Takes in which ranges there are. `start`: the start number of a store.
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
                // If it was cut off while they were hashed, no store was told anything of it.
                (now.differs, now.diverged, now.due) = (true, *diverged, Duration::ZERO);
            }
            self.ranges.insert(range, now);
        }
    }
}

impl ConsistencyChecker {
    /// Checks, until it is dropped.
    pub(super) async fn run(self) {
        let mut memory = Memory::default();
        // Tests ask for short intervals.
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
                    // The known ones are checked all the same: a record that cannot be read must not end that.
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
                    // What was cut off it meanwhile is found by a new listing.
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

    /// One range: has it hashed, compares, and has done what follows.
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

    /// What the replicas hashed. Once one has answered, the others have as long again: a store that was away, and got its
    /// replica by a snapshot, will not answer at all.
    async fn surveys(&self, range: &RangeDescriptor, check: CheckId, deadline: Duration) -> Vec<ChunkedHash> {
        let asked = range.replicas.iter().map(|replica| async move {
            let survey = self.cluster.survey(replica.store, range.range, check, deadline).await;
            let survey = survey.inspect_err(|why| tracing::debug!(store = %replica.store, why, "no hash")).ok();
            // Another member may listen where a lost one did, and must not count twice.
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

    /// Gives up what most of the range's replicas contradict. The placement driver replaces it.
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

/// Where a difference begins, for people.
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

    /// A range on three stores, and what is known of it when all are in their first start.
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
            // It is listed in between.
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
