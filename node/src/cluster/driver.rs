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
const TICK: Duration = Duration::from_secs(1);
/// Interval at which store states are updated on other nodes, so that a new leader already knows which stores are
/// unreachable. A node is notified immediately when it becomes the leader.
const STANDBY_TICK: Duration = Duration::from_secs(5);
/// Interval at which stores are polled for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which all ranges are scanned even if no change is known.
const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(3600);
/// Maximum number of concurrent operators. Each moves at most one replica.
const OPERATORS_MAX: usize = 16;
/// Timeout of an operator. After it, the next scan plans the range again.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(60);
const SCAN_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for polling a store. A store that misses it is polled again in the next round.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// Time without contact after which a store receives no new replicas.
const SUSPECT_AFTER: Duration = Duration::from_secs(3);

/// The background task that plans and executes replica moves.
pub(super) struct Driver {
    pub(super) router: Router,
    pub(super) store: StoreHandle,
    pub(super) peers: Arc<Peers>,
    pub(super) range_worker: Arc<RangeWorker>,
    pub(super) config: CheckerConfig,
    pub(super) settings: tokio::sync::watch::Receiver<Option<flotilla_system::settings::ClusterSettings>>,
}

/// State that the driver keeps between rounds.
#[derive(Default)]
struct DriverState {
    /// Monotonic time at which each store was last known to be alive.
    last_alive: BTreeMap<StoreId, Duration>,
    store_states: BTreeMap<StoreId, StoreState>,
    /// The target configuration of each range that has an operator in flight.
    pending: BTreeMap<RangeId, ConfTarget>,
    /// Number of consecutive failed operators per range. Ranges with fewer failures are planned first.
    failed_attempts: BTreeMap<RangeId, u32>,
    last_poll: Option<Duration>,
    last_scan: Option<Duration>,
    /// The report of each store at the time of the last scan.
    reports: BTreeMap<StoreId, StoreReport>,
    /// Stores that are connected but missed the last poll (for example with a hung disk or thread), or that reach too
    /// few other stores.
    unresponsive: BTreeSet<StoreId>,
    /// Whether a scan is needed, because something changed or the last scan left work undone.
    needs_scan: bool,
}

/// A store's response to a poll.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct StoreReport {
    /// Number of descriptor changes on the store since it started.
    changes: u64,
    /// Whether the store lacks the disk space for another replica.
    disk_full: bool,
}

impl DriverState {
    /// Records that the operator for `range` has finished.
    fn operator_finished(&mut self, range: RangeId, succeeded: bool) {
        self.pending.remove(&range);
        if succeeded {
            self.failed_attempts.remove(&range);
        } else {
            *self.failed_attempts.entry(range).or_default() += 1;
        }
    }

    /// Keeps a store that this node cannot reach in the suspect state, rather than dead, if most other stores reach it.
    /// The store keeps its replicas but receives no new ones, because its free space is unknown.
    ///
    /// `reached` holds the stores that this node reaches, and `others` those that each responding store reaches. If
    /// none of several stores responded, this node is more likely the one that is partitioned, and all unreachable
    /// stores stay suspect.
    fn update_indirect_liveness(&mut self, others: &[Vec<u64>], reached: &BTreeSet<StoreId>, mono: Duration) {
        let partitioned = others.is_empty() && self.last_alive.len() > reached.len() + 1;
        for (store, last_alive) in self.last_alive.iter_mut().filter(|(store, _)| !reached.contains(*store)) {
            let reaching = others.iter().filter(|reaches| reaches.contains(&store.0)).count();
            if partitioned || reaching * 2 > others.len() {
                *last_alive = (*last_alive).max(mono.saturating_sub(SUSPECT_AFTER));
            }
        }
    }

    fn store_state(&self, store: StoreId) -> StoreState {
        let disk_full = self.reports.get(&store).is_some_and(|report| report.disk_full);
        match self.store_states.get(&store) {
            Some(StoreState::Up) if disk_full => StoreState::Full,
            health => health.copied().unwrap_or(StoreState::Suspect),
        }
    }
}

impl Driver {
    /// Runs the driver until the task is aborted.
    pub(super) async fn run(self) {
        let mut state = DriverState { needs_scan: true, ..DriverState::default() };
        let mut operators = JoinSet::new();
        let mut pause = Duration::ZERO;
        loop {
            let mut notified = false;
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.range_worker.placement_changed.notified() => (state.needs_scan, notified) = (true, true),
                Some(joined) = operators.join_next() => {
                    if let Ok((range, succeeded)) = joined {
                        state.operator_finished(range, succeeded);
                    }
                    state.needs_scan = true;
                }
            }
            self.update_store_states(&mut state);
            let leads = self.store.inspect_range(RangeId::SYSTEM).await.is_some_and(|status| status.leads);
            // The notification of a new leadership arrives before the leader can serve, so check again soon.
            pause = if leads || notified { TICK } else { STANDBY_TICK };
            if !leads {
                // Running operators continue in their ranges. The next leader sees their progress in the descriptors.
                state.last_scan = None;
                state.unresponsive.clear();
                state.needs_scan = true;
                continue;
            }
            if let Err(error) = self.run_round(&mut state, &mut operators).await {
                tracing::debug!(%error, "placement round failed");
                state.needs_scan = true;
            }
        }
    }

    fn update_store_states(&self, state: &mut DriverState) {
        let (mono, support) = (self.store.clock().mono(), self.store.support());
        let mut store_states = BTreeMap::new();
        for member in self.peers.directory.members() {
            let store = member.store;
            let alive = store == self.store.store()
                || (self.peers.is_up(store) && !state.unresponsive.contains(&store))
                || support.given(store).is_some_and(|given| given.active);
            let last_alive = state.last_alive.entry(store).or_insert(mono);
            if alive {
                *last_alive = mono;
            }
            let silent_for = mono.saturating_sub(*last_alive);
            let health = match silent_for {
                _ if silent_for < SUSPECT_AFTER => StoreState::Up,
                // A store known only through other stores always appears silent for `SUSPECT_AFTER`. That alone must
                // not make it dead.
                _ if silent_for < self.settings.borrow().map_or(Duration::MAX, |settings| settings.dead_after) => {
                    StoreState::Suspect
                }
                _ => StoreState::Dead,
            };
            store_states.insert(store, health);
        }
        if store_states != state.store_states {
            state.store_states = store_states;
            state.needs_scan = true;
        }
    }

    async fn run_round(
        &self,
        state: &mut DriverState,
        operators: &mut JoinSet<(RangeId, bool)>,
    ) -> Result<(), KvError> {
        let mono = self.store.clock().mono();
        let elapsed = |at: Option<Duration>, time| at.is_none_or(|at| mono.saturating_sub(at) >= time);
        // Rate-limit the rounds, because the operators of one round immediately trigger the next.
        let needs_scan = state.needs_scan && elapsed(state.last_poll, TICK / 2);
        if !(needs_scan || elapsed(state.last_poll, POLL_INTERVAL)) || operators.len() >= OPERATORS_MAX {
            return Ok(());
        }
        state.last_poll = Some(mono);
        state.needs_scan = false;
        let (quarantined, reports) = self.poll_stores(state).await;
        // Update the states again, because a store that responded is alive.
        self.update_store_states(state);
        if !needs_scan
            && quarantined.is_empty()
            && reports == state.reports
            && !elapsed(state.last_scan, FULL_SCAN_INTERVAL)
        {
            return Ok(());
        }
        (state.last_scan, state.reports) = (Some(mono), reports);
        let ranges = self.router.ranges(&KeySpan::ALL, mono + SCAN_TIMEOUT).await?;
        let starts: BTreeMap<RangeId, Key> =
            ranges.iter().map(|range| (range.range, range.span.start.clone())).collect();
        let removals: Vec<_> =
            ranges.iter().filter_map(|range| remove_quarantined(range, &quarantined, state)).collect();
        let mut view = self.view(state, ranges);
        // Remove quarantined replicas first. A later round brings those ranges back to full replication.
        view.ranges.retain(|range| !removals.iter().any(|operator| operator.range == range.descriptor.range));
        for operator in removals.into_iter().chain(check(&view, &self.config)) {
            if operators.len() >= OPERATORS_MAX {
                state.needs_scan = true;
                break;
            }
            let Some(start) = starts.get(&operator.range) else { continue };
            state.pending.insert(operator.range, operator.target.clone());
            operators.spawn(execute(self.router.clone(), start.clone(), operator));
        }
        Ok(())
    }

    /// Polls this store and all connected ones. Returns their quarantined replicas by range, and each store's report. A
    /// store that does not respond keeps its previous report.
    async fn poll_stores(
        &self,
        state: &mut DriverState,
    ) -> (BTreeMap<RangeId, BTreeSet<ReplicaId>>, BTreeMap<StoreId, StoreReport>) {
        let mut reached = self.peers.reachable();
        state.unresponsive = reached.clone();
        reached.insert(self.store.store());
        let polls = state.unresponsive.iter().copied().map(|store| {
            self.peers.call(store, POLL_TIMEOUT, move |mut client: wire::peer_client::PeerClient<_>| async move {
                client
                    .unhealthy_replicas(wire::UnhealthyReplicasRequest {})
                    .await
                    .map(|response| (store, response.into_inner()))
            })
        });
        let responses: Vec<_> = join_all(polls).await.into_iter().filter_map(Result::ok).collect();
        let (mut found, changes) = self.store.unhealthy_replicas().await;
        let mut reports = state.reports.clone();
        reports.insert(self.store.store(), StoreReport { changes, disk_full: self.store.is_disk_full() });
        let mut others = Vec::new();
        for (store, response) in responses {
            if reaches_majority(&response.reached, &reached) {
                state.unresponsive.remove(&store);
                others.push(response.reached);
            }
            reports.insert(store, StoreReport { changes: response.changes, disk_full: response.disk_full });
            // The meta1 range has no addressing record, so its newest descriptor must come from the stores that host
            // it.
            if let Some(Ok(root)) = response.root.map(RangeDescriptor::try_from) {
                self.peers.directory.learn_root(root);
            }
            found.extend(
                response.replicas.iter().map(|replica| (RangeId(replica.range_id), ReplicaId(replica.replica_id))),
            );
        }
        state.update_indirect_liveness(&others, &reached, self.store.clock().mono());
        let mut quarantined: BTreeMap<RangeId, BTreeSet<ReplicaId>> = BTreeMap::new();
        for (range, replica) in found {
            quarantined.entry(range).or_default().insert(replica);
        }
        (quarantined, reports)
    }

    fn view(&self, state: &DriverState, ranges: Vec<RangeDescriptor>) -> ClusterView {
        let members = self.peers.directory.members();
        let stores = members.into_iter().map(|member| StoreView {
            store: member.store,
            locality: member.contact.locality,
            state: state.store_state(member.store),
        });
        let ranges = ranges.into_iter().map(|descriptor| RangeView {
            pending: state.pending.get(&descriptor.range).cloned(),
            failed_attempts: state.failed_attempts.get(&descriptor.range).copied().unwrap_or_default(),
            descriptor,
        });
        ClusterView { stores: stores.collect(), ranges: ranges.collect() }
    }
}

/// Returns whether the stores that a responder `reaches` include more than half of those that this node has `reached`.
/// Each node dials its own connections, so a store that can only accept them receives leaders' messages but can never
/// reply.
fn reaches_majority(reaches: &[u64], reached: &BTreeSet<StoreId>) -> bool {
    let common = reaches.iter().filter(|store| reached.contains(&StoreId(**store))).count();
    // Older versions do not report which stores they reach.
    reaches.is_empty() || common * 2 > reached.len()
}

/// Returns an operator that removes the range's quarantined replicas, if it has any and they can be removed now.
fn remove_quarantined(
    descriptor: &RangeDescriptor,
    quarantined: &BTreeMap<RangeId, BTreeSet<ReplicaId>>,
    state: &DriverState,
) -> Option<Operator> {
    let range = descriptor.range;
    if state.pending.contains_key(&range) {
        return None;
    }
    let is_alive = |store: StoreId| state.store_states.get(&store).is_some_and(|health| *health != StoreState::Dead);
    let target = without_unhealthy(descriptor, quarantined.get(&range)?, is_alive)?;
    tracing::info!(%range, ?target, "removing quarantined replica from its range");
    Some(Operator { range, generation: descriptor.generation, urgency: Urgency::Replace, target })
}

/// Executes an operator. Returns its range and whether it succeeded.
async fn execute(router: Router, start: Key, operator: Operator) -> (RangeId, bool) {
    let Operator { range, urgency, target, .. } = operator;
    tracing::debug!(%range, ?urgency, ?target, "starting operator");
    let deadline = router.clock().mono() + OPERATOR_TIMEOUT;
    let result = router.change_replicas(&start, target, deadline).await;
    match &result {
        Ok(_) => metrics::counter!("flotilla_operators_done_total").increment(1),
        Err(error) => {
            tracing::info!(%range, ?urgency, %error, "operator failed");
            metrics::counter!("flotilla_operators_failed_total").increment(1);
            // Back off, so that a range that cannot make progress is not retried immediately.
            tokio::time::sleep(TICK).await;
        }
    }
    (range, result.is_ok())
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Locality, ReplicaKind};

    use super::*;
    use crate::fixture::range_on;

    /// Returns a view of stores 1 to 5, and of one range with voters on stores 1 to 3 and a learner on store 4.
    fn with_a_learner_on_4(state: &DriverState) -> ClusterView {
        let view =
            |n| StoreView { store: StoreId(n), locality: Locality::default(), state: state.store_state(StoreId(n)) };
        let mut descriptor = range_on(4);
        descriptor.replicas[3].kind = ReplicaKind::Learner;
        ClusterView {
            stores: (1..=5).map(view).collect(),
            ranges: vec![RangeView { descriptor, pending: None, failed_attempts: 0 }],
        }
    }

    #[test]
    fn store_that_cannot_dial_out_is_not_alive() {
        let reaches_majority =
            |reaches: &[u64], stores: u64| reaches_majority(reaches, &(1..=stores).map(StoreId).collect());
        assert!(!reaches_majority(&[4, 5, 6], 6), "three stores in a partitioned datacenter");
        assert!(reaches_majority(&[], 6), "an older version");
        assert!(reaches_majority(&[2, 3, 4, 5, 6], 6), "only the driver's node is not reached");
        assert!(!reaches_majority(&[3], 3) && reaches_majority(&[2, 3], 3));
        assert!(!reaches_majority(&[2], 2) && reaches_majority(&[1, 2], 2));
        assert!(reaches_majority(&[1, 2, 3, 4, 5], 2), "the driver's node itself reaches few stores");
    }

    #[test]
    fn store_reachable_only_by_others_stays_suspect() {
        let long_ago = Duration::from_secs(1);
        let mut state =
            DriverState { last_alive: (1..=6).map(|n| (StoreId(n), long_ago)).collect(), ..DriverState::default() };
        let others = [vec![1, 2, 3, 4, 5], vec![1, 2, 3, 4]];
        state.update_indirect_liveness(&others, &[1, 2, 3].map(StoreId).into(), long_ago * 1000);
        let is_alive = |n| state.last_alive[&StoreId(n)] > long_ago;
        assert!(is_alive(4), "both others reach it");
        assert!(!is_alive(5) && !is_alive(6), "one of them reaches it, or none");
        assert!(!is_alive(3), "a directly reachable store is not updated indirectly");
        assert_eq!(
            state.last_alive[&StoreId(4)] + SUSPECT_AFTER,
            long_ago * 1000,
            "an indirectly reachable store stays suspect"
        );
        state.update_indirect_liveness(&[], &[StoreId(1)].into(), long_ago * 1000);
        assert!(state.last_alive[&StoreId(6)] > long_ago, "without any response, this node may be the partitioned one");
        let mut pair =
            DriverState { last_alive: (1..=2).map(|n| (StoreId(n), long_ago)).collect(), ..DriverState::default() };
        pair.update_indirect_liveness(&[], &[StoreId(1)].into(), long_ago * 1000);
        assert_eq!(pair.last_alive[&StoreId(2)], long_ago, "with two stores there is no third party to consult");
    }

    #[test]
    fn full_store_receives_no_replicas() {
        let health = |n| if n == 2 { StoreState::Dead } else { StoreState::Up };
        let mut state =
            DriverState { store_states: (1..=5).map(|n| (StoreId(n), health(n))).collect(), ..DriverState::default() };
        let chosen =
            |state: &DriverState| check(&with_a_learner_on_4(state), &CheckerConfig::default())[0].target.clone();
        assert_eq!(chosen(&state).voters, [1, 3, 4].map(StoreId).into(), "the learner is there already");
        state.reports.insert(StoreId(4), StoreReport { changes: 0, disk_full: true });
        assert_eq!(chosen(&state).voters, [1, 3, 5].map(StoreId).into());
        state.reports.insert(StoreId(2), StoreReport { changes: 0, disk_full: true });
        assert_eq!(state.store_state(StoreId(2)), StoreState::Dead, "an old report does not keep a store alive");
    }
}
