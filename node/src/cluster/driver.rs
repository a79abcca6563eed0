//! The placement driver: tracks store health, passes the stores and ranges to [`flotilla_placement::check`], and
//! executes the resulting operators. It is active only on the node that leads the system range, and is never on the
//! request path.
//!
//! Planning requires a scan of all addressing records. The driver therefore polls the stores once a minute, and scans
//! only if a descriptor or a store's state has changed, or after `FULL_SCAN_INTERVAL`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::{KvError, Router};
use flotilla_placement::{
    CheckerConfig, ClusterView, Operator, RangeView, StoreState, StoreView, Urgency, check, without_unhealthy,
};
use flotilla_proto::internal as wire;
use flotilla_range::raft::Support as _;
use flotilla_types::{ConfTarget, Key, KeySpan, RangeDescriptor, RangeId, ReplicaId, StoreId};
use futures::future::join_all;
use tokio::task::JoinSet;

use super::range_worker::RangeWorker;
use crate::peer::Peers;
use crate::store::StoreHandle;

/// Interval at which store states are updated on the leader of the system range.
const EVERY: Duration = Duration::from_secs(1);
/// Interval at which store states are updated on other nodes, so that a new leader already knows which stores are
/// unreachable. A node is notified immediately when it becomes the leader.
const ELSEWHERE: Duration = Duration::from_secs(5);
/// Interval at which stores are polled for changes.
const ASK_EVERY: Duration = Duration::from_secs(60);
/// Interval at which all ranges are scanned even if no change is known.
const FULL_EVERY: Duration = Duration::from_secs(3600);
/// Maximum number of concurrent operators. Each moves at most one replica.
const OPERATORS_MAX: usize = 16;
/// Timeout of an operator. After it, the next scan plans the range again.
const OPERATOR_TIME: Duration = Duration::from_secs(60);
const LOOK_TIME: Duration = Duration::from_secs(20);
/// Timeout for polling a store. A store that misses it is polled again in the next round.
const ASK_TIME: Duration = Duration::from_secs(2);
/// Time without contact after which a store receives no new replicas.
const SUSPECT_AFTER: Duration = Duration::from_secs(3);

/// The background task that plans and executes replica moves.
pub(super) struct Driver {
    pub(super) router: Router,
    pub(super) store: StoreHandle,
    pub(super) peers: Arc<Peers>,
    pub(super) keeper: Arc<RangeWorker>,
    pub(super) config: CheckerConfig,
    /// Time without contact after which a store is dead and its replicas are replaced. The effective value is at least
    /// `SUSPECT_AFTER + TICK`.
    pub(super) dead_after: Duration,
}

/// State that the driver keeps between rounds.
#[derive(Default)]
struct Memory {
    /// Monotonic time at which each store was last known to be alive.
    heard: BTreeMap<StoreId, Duration>,
    states: BTreeMap<StoreId, StoreState>,
    pending: BTreeMap<RangeId, ConfTarget>,
    /// Number of consecutive failed operators per range. Ranges with fewer failures are planned first.
    given_up: BTreeMap<RangeId, u32>,
    asked: Option<Duration>,
    looked: Option<Duration>,
    /// The report of each store at the time of the last scan.
    said: BTreeMap<StoreId, Said>,
    /// Stores that are connected but missed the last poll (for example with a hung disk or thread), or that reach too
    /// few other stores.
    mute: BTreeSet<StoreId>,
    /// Whether a scan is needed, because something changed or the last scan left work undone.
    restless: bool,
}

/// A store's response to a poll.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Said {
    /// Counter of range changes on the store.
    changes: u64,
    /// Whether the store lacks the disk space for another replica.
    full: bool,
}

impl Memory {
    /// Records that the operator for `range` has finished, successfully if `done`.
    fn ended(&mut self, range: RangeId, done: bool) {
        self.pending.remove(&range);
        if done {
            self.given_up.remove(&range);
        } else {
            *self.given_up.entry(range).or_default() += 1;
        }
    }

    /// Keeps a store that this node cannot reach in the suspect state, rather than dead, if most other stores reach it.
    /// The store keeps its replicas but receives no new ones, because its free space is unknown.
    ///
    /// `others` holds the stores reached by each responding store. If none of several stores responded, this node is
    /// more likely the one that is partitioned, and all unreachable stores stay suspect.
    fn hear_through(&mut self, others: &[Vec<u64>], reached: &BTreeSet<StoreId>, mono: Duration) {
        let cut_off = others.is_empty() && self.heard.len() > reached.len() + 1;
        for (store, heard) in self.heard.iter_mut().filter(|(store, _)| !reached.contains(*store)) {
            let reaching = others.iter().filter(|reaches| reaches.contains(&store.0)).count();
            if cut_off || reaching * 2 > others.len() {
                *heard = (*heard).max(mono.saturating_sub(SUSPECT_AFTER));
            }
        }
    }

    fn state(&self, store: StoreId) -> StoreState {
        let full = self.said.get(&store).is_some_and(|said| said.full);
        match self.states.get(&store) {
            Some(StoreState::Up) if full => StoreState::Full,
            state => state.copied().unwrap_or(StoreState::Suspect),
        }
    }
}

impl Driver {
    /// Runs the driver until the task is aborted.
    pub(super) async fn run(self) {
        let mut memory = Memory { restless: true, ..Memory::default() };
        let mut operators = JoinSet::new();
        let mut pause = Duration::ZERO;
        loop {
            let mut moved = false;
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.keeper.moved.notified() => (memory.restless, moved) = (true, true),
                Some(done) = operators.join_next() => {
                    if let Ok((range, done)) = done {
                        memory.ended(range, done);
                    }
                    memory.restless = true;
                }
            }
            self.note_stores(&mut memory);
            let leads = self.store.inspect_range(RangeId::SYSTEM).await.is_some_and(|status| status.leads);
            // The notification of a new leadership arrives before the leader can serve, so check again soon.
            pause = if leads || moved { EVERY } else { ELSEWHERE };
            if !leads {
                // Running operators continue in their ranges. The next leader sees their progress in the descriptors.
                memory.looked = None;
                memory.mute.clear();
                memory.restless = true;
                continue;
            }
            if let Err(error) = self.look(&mut memory, &mut operators).await {
                tracing::debug!(%error, "the ranges could not be looked at");
                memory.restless = true;
            }
        }
    }

    fn note_stores(&self, memory: &mut Memory) {
        let (mono, support) = (self.store.clock().mono(), self.store.support());
        let mut states = BTreeMap::new();
        for member in self.peers.directory.members() {
            let store = member.store;
            let alive = store == self.store.store()
                || (self.peers.is_up(store) && !memory.mute.contains(&store))
                || support.given(store).is_some_and(|given| given.active);
            let heard = memory.heard.entry(store).or_insert(mono);
            if alive {
                *heard = mono;
            }
            let silent = mono.saturating_sub(*heard);
            let state = match silent {
                _ if silent < SUSPECT_AFTER => StoreState::Up,
                // A store known only through other stores always appears silent for `SUSPECT_AFTER`. That alone must
                // not make it dead.
                _ if silent < self.dead_after.max(SUSPECT_AFTER + EVERY) => StoreState::Suspect,
                _ => StoreState::Dead,
            };
            states.insert(store, state);
        }
        if states != memory.states {
            memory.states = states;
            memory.restless = true;
        }
    }

    async fn look(&self, memory: &mut Memory, operators: &mut JoinSet<(RangeId, bool)>) -> Result<(), KvError> {
        let mono = self.store.clock().mono();
        let over = |at: Option<Duration>, time| at.is_none_or(|at| mono.saturating_sub(at) >= time);
        // Rate-limit the rounds, because the operators of one round immediately trigger the next.
        let restless = memory.restless && over(memory.asked, EVERY / 2);
        if !(restless || over(memory.asked, ASK_EVERY)) || operators.len() >= OPERATORS_MAX {
            return Ok(());
        }
        memory.asked = Some(mono);
        memory.restless = false;
        let (lost, said) = self.ask_stores(memory).await;
        // Update the states again, because a store that responded is alive.
        self.note_stores(memory);
        if !restless && lost.is_empty() && said == memory.said && !over(memory.looked, FULL_EVERY) {
            return Ok(());
        }
        (memory.looked, memory.said) = (Some(mono), said);
        let ranges = self.router.ranges(&KeySpan::ALL, mono + LOOK_TIME).await?;
        let starts: BTreeMap<RangeId, Key> =
            ranges.iter().map(|range| (range.range, range.span.start.clone())).collect();
        let replaced: Vec<_> = ranges.iter().filter_map(|range| replacement(range, &lost, memory)).collect();
        let mut view = self.view(memory, ranges);
        // Remove quarantined replicas first. A later round brings those ranges back to full replication.
        view.ranges.retain(|range| !replaced.iter().any(|operator| operator.range == range.descriptor.range));
        for operator in replaced.into_iter().chain(check(&view, &self.config)) {
            if operators.len() >= OPERATORS_MAX {
                memory.restless = true;
                break;
            }
            let Some(start) = starts.get(&operator.range) else { continue };
            memory.pending.insert(operator.range, operator.target.clone());
            operators.spawn(carry_out(self.router.clone(), start.clone(), operator));
        }
        Ok(())
    }

    /// Polls this store and all connected ones. Returns their quarantined replicas by range, and each store's report. A
    /// store that does not respond keeps its previous report.
    async fn ask_stores(
        &self,
        memory: &mut Memory,
    ) -> (BTreeMap<RangeId, BTreeSet<ReplicaId>>, BTreeMap<StoreId, Said>) {
        let mut reached = self.peers.reached();
        memory.mute = reached.clone();
        reached.insert(self.store.store());
        let asked = memory.mute.iter().copied().map(|store| {
            self.peers.ask(store, ASK_TIME, move |mut client: wire::peer_client::PeerClient<_>| async move {
                client
                    .unhealthy_replicas(wire::UnhealthyReplicasRequest {})
                    .await
                    .map(|answer| (store, answer.into_inner()))
            })
        });
        let answers: Vec<_> = join_all(asked).await.into_iter().filter_map(Result::ok).collect();
        let (mut found, changes) = self.store.out_of_order().await;
        let mut said = memory.said.clone();
        said.insert(self.store.store(), Said { changes, full: self.store.is_full() });
        let mut others = Vec::new();
        for (store, answer) in answers {
            if takes_part(&answer.reached, &reached) {
                memory.mute.remove(&store);
                others.push(answer.reached);
            }
            said.insert(store, Said { changes: answer.changes, full: answer.disk_full });
            // The first range has no addressing record, so its newest descriptor must come from the stores that host
            // it.
            if let Some(Ok(root)) = answer.root.map(RangeDescriptor::try_from) {
                self.peers.directory.learn_root(root);
            }
            found.extend(answer.replicas.iter().map(|broken| (RangeId(broken.range_id), ReplicaId(broken.replica_id))));
        }
        memory.hear_through(&others, &reached, self.store.clock().mono());
        let mut lost: BTreeMap<RangeId, BTreeSet<ReplicaId>> = BTreeMap::new();
        for (range, replica) in found {
            lost.entry(range).or_default().insert(replica);
        }
        (lost, said)
    }

    fn view(&self, memory: &Memory, ranges: Vec<RangeDescriptor>) -> ClusterView {
        let members = self.peers.directory.members();
        let stores = members.into_iter().map(|member| StoreView {
            store: member.store,
            locality: member.contact.locality,
            state: memory.state(member.store),
        });
        let ranges = ranges.into_iter().map(|descriptor| RangeView {
            pending: memory.pending.get(&descriptor.range).cloned(),
            failed_attempts: memory.given_up.get(&descriptor.range).copied().unwrap_or_default(),
            descriptor,
        });
        ClusterView { stores: stores.collect(), ranges: ranges.collect() }
    }
}

/// Returns whether a responding store reaches more than half of the stores that this node reaches. Each node dials its
/// own connections, so a store that can only accept them receives leaders' messages but can never reply.
fn takes_part(reaches: &[u64], reached: &BTreeSet<StoreId>) -> bool {
    let common = reaches.iter().filter(|store| reached.contains(&StoreId(**store))).count();
    // Older versions do not report which stores they reach.
    reaches.is_empty() || common * 2 > reached.len()
}

/// Returns an operator that removes the range's quarantined replicas, if it has any and they can be removed now.
fn replacement(
    descriptor: &RangeDescriptor,
    lost: &BTreeMap<RangeId, BTreeSet<ReplicaId>>,
    memory: &Memory,
) -> Option<Operator> {
    let range = descriptor.range;
    if memory.pending.contains_key(&range) {
        return None;
    }
    let lives = |store: StoreId| memory.states.get(&store).is_some_and(|state| *state != StoreState::Dead);
    let target = without_unhealthy(descriptor, lost.get(&range)?, lives)?;
    tracing::info!(%range, ?target, "a replica that is out of order is taken out of its range");
    Some(Operator { range, generation: descriptor.generation, urgency: Urgency::Replace, target })
}

/// Executes an operator. Returns its range and whether it succeeded.
async fn carry_out(router: Router, start: Key, operator: Operator) -> (RangeId, bool) {
    let Operator { range, urgency, target, .. } = operator;
    tracing::debug!(%range, ?urgency, ?target, "an operator begins");
    let deadline = router.clock().mono() + OPERATOR_TIME;
    let done = router.change_replicas(&start, target, deadline).await;
    match &done {
        Ok(_) => metrics::counter!("flotilla_operators_done_total").increment(1),
        Err(error) => {
            tracing::info!(%range, ?urgency, %error, "an operator was given up");
            metrics::counter!("flotilla_operators_failed_total").increment(1);
            // Back off, so that a range that cannot make progress is not retried immediately.
            tokio::time::sleep(EVERY).await;
        }
    }
    (range, done.is_ok())
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Locality, ReplicaKind};

    use super::*;
    use crate::fixture::range_on;

    /// Returns a view of stores 1 to 5, and of one range with voters on stores 1 to 3 and a learner on store 4.
    fn with_a_learner_on_4(memory: &Memory) -> ClusterView {
        let view = |n| StoreView { store: StoreId(n), locality: Locality::default(), state: memory.state(StoreId(n)) };
        let mut descriptor = range_on(4);
        descriptor.replicas[3].kind = ReplicaKind::Learner;
        ClusterView {
            stores: (1..=5).map(view).collect(),
            ranges: vec![RangeView { descriptor, pending: None, failed_attempts: 0 }],
        }
    }

    #[test]
    fn a_store_that_can_be_called_and_cannot_call_is_not_taken_for_alive() {
        let takes_part = |reaches: &[u64], stores: u64| takes_part(reaches, &(1..=stores).map(StoreId).collect());
        assert!(!takes_part(&[4, 5, 6], 6), "a datacenter of three that is cut off");
        assert!(takes_part(&[], 6), "an older version");
        assert!(takes_part(&[2, 3, 4, 5, 6], 6), "only the driver's node is not reached");
        assert!(!takes_part(&[3], 3) && takes_part(&[2, 3], 3));
        assert!(!takes_part(&[2], 2) && takes_part(&[1, 2], 2));
        assert!(takes_part(&[1, 2, 3, 4, 5], 2), "the driver's node reaches few itself");
    }

    #[test]
    fn a_store_that_only_the_drivers_node_does_not_reach_is_heard_of_through_the_others() {
        let long_ago = Duration::from_secs(1);
        let mut memory = Memory { heard: (1..=6).map(|n| (StoreId(n), long_ago)).collect(), ..Memory::default() };
        let others = [vec![1, 2, 3, 4, 5], vec![1, 2, 3, 4]];
        memory.hear_through(&others, &[1, 2, 3].map(StoreId).into(), long_ago * 1000);
        let heard_of = |n| memory.heard[&StoreId(n)] > long_ago;
        assert!(heard_of(4), "both others reach it");
        assert!(!heard_of(5) && !heard_of(6), "one of them reaches it, or none");
        assert!(!heard_of(3), "it is reached from here, and speaks for itself");
        assert_eq!(memory.heard[&StoreId(4)] + SUSPECT_AFTER, long_ago * 1000, "it gets no replicas");
        memory.hear_through(&[], &[StoreId(1)].into(), long_ago * 1000);
        assert!(memory.heard[&StoreId(6)] > long_ago, "nobody answered, which is no word against it");
        let mut pair = Memory { heard: (1..=2).map(|n| (StoreId(n), long_ago)).collect(), ..Memory::default() };
        pair.hear_through(&[], &[StoreId(1)].into(), long_ago * 1000);
        assert_eq!(pair.heard[&StoreId(2)], long_ago, "there is nobody else who could have answered");
    }

    #[test]
    fn a_store_that_says_it_is_full_is_passed_over() {
        let state = |n| if n == 2 { StoreState::Dead } else { StoreState::Up };
        let mut memory = Memory { states: (1..=5).map(|n| (StoreId(n), state(n))).collect(), ..Memory::default() };
        let chosen = |memory: &Memory| check(&with_a_learner_on_4(memory), &CheckerConfig::default())[0].target.clone();
        assert_eq!(chosen(&memory).voters, [1, 3, 4].map(StoreId).into(), "the learner is there already");
        memory.said.insert(StoreId(4), Said { changes: 0, full: true });
        assert_eq!(chosen(&memory).voters, [1, 3, 5].map(StoreId).into());
        memory.said.insert(StoreId(2), Said { changes: 0, full: true });
        assert_eq!(memory.state(StoreId(2)), StoreState::Dead, "what it said last does not keep it alive");
    }
}
