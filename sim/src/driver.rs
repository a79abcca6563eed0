//! The simulated placement driver.
//!
//! As in the node, the driver runs on the leader of the system range: it reads the meta records, passes them to the
//! production placement checker, and executes the resulting operators. It also acts as the administrator who replaces a
//! fenced store with a new machine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_placement::{CheckerConfig, ClusterView, RangeView, StoreState, StoreView, check};
use flotilla_types::{ConfTarget, KeySpan, Locality, RangeDescriptor, RangeId, StoreId};

use crate::runtime::time::lock;
use crate::world::{Changes, World};

const SUSPECT_AFTER: Duration = Duration::from_secs(3);
/// Time after which a down store counts as dead: longer than most faults, but short enough for its replicas to be
/// replaced during a run.
const DEAD_AFTER: Duration = Duration::from_secs(10);
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(30);

/// Quarantined replicas, shared with the world.
type Quarantined = Arc<Mutex<BTreeSet<(StoreId, RangeId)>>>;
/// The target configuration of each range that has an operator (a membership change) in flight.
type Pending = Arc<Mutex<BTreeMap<RangeId, ConfTarget>>>;

/// The state of the placement driver between passes.
#[derive(Default)]
pub(crate) struct Driver {
    /// The store and boot count of the node that runs the driver, and that node's in-flight operators.
    owner: Option<(StoreId, u32, Pending)>,
    /// Fenced stores that have already been replaced.
    replaced: BTreeSet<StoreId>,
}

impl Driver {
    /// Starts one placement pass, if the system range has a leader. Called once a second.
    pub(crate) fn run_pass(&mut self, world: &mut World) {
        self.replace_machines(world);
        let leads = |store: &StoreId| {
            world.node(*store).is_some_and(|node| {
                node.raftstore.status().iter().any(|status| status.descriptor.range == RangeId::SYSTEM && status.leads)
            })
        };
        let Some(leader) = world.up().into_iter().find(leads) else { return };
        let boot = world.hosts.get(&leader).map_or(0, |host| host.disk.boot);
        if self.owner.as_ref().is_none_or(|(store, known_boot, _)| (*store, *known_boot) != (leader, boot)) {
            self.owner = Some((leader, boot, Pending::default()));
        }
        let Some((_, _, pending)) = &self.owner else { return };
        let Some(node) = world.node(leader) else { return };
        let (router, stores, quarantined) = (node.router.clone(), states(world), Arc::clone(&world.quarantined));
        world.executor.spawn(
            leader,
            operate(router, stores, quarantined, Arc::clone(pending), Arc::clone(&world.changes), world.seed),
        );
    }

    /// Adds an empty store for each fenced store. A store is fenced when it has lost synced data, and must not rejoin
    /// under its old id.
    fn replace_machines(&mut self, world: &mut World) {
        let fenced: Vec<_> = world.hosts.values().filter(|host| host.fenced.is_some()).map(|host| host.store).collect();
        for store in fenced {
            if self.replaced.insert(store) {
                let next = world.hosts.keys().next_back().map_or(StoreId(1), |last| StoreId(last.0 + 1));
                world.note(&format!("added {next} to replace {store}"));
                world.add_store(next, &[]);
            }
        }
    }
}

fn states(world: &World) -> Vec<StoreView> {
    let state = |host: &crate::node::Host| match &host.node {
        Some(_) => StoreState::Up,
        None if host.fenced.is_some() => StoreState::Dead,
        None => match world.now().saturating_sub(host.down_since) {
            down if down < SUSPECT_AFTER => StoreState::Up,
            down if down < DEAD_AFTER => StoreState::Suspect,
            _ => StoreState::Dead,
        },
    };
    let view =
        |host| StoreView { store: crate::node::Host::id(host), locality: Locality::default(), state: state(host) };
    world.hosts.values().map(view).collect()
}

/// Reads the meta records and executes the operators that the placement checker proposes, one at a time.
async fn operate(
    router: Router,
    stores: Vec<StoreView>,
    quarantined: Quarantined,
    pending: Pending,
    changes: Changes,
    seed: u64,
) {
    let deadline = router.clock().mono() + Duration::from_secs(5);
    let Ok(ranges) = router.ranges(&KeySpan::ALL, deadline).await else { return };
    let mut seen = BTreeSet::new();
    let ranges: Vec<_> = ranges.into_iter().filter(|range| seen.insert(range.range)).collect();
    let mut wanted: Vec<(RangeDescriptor, ConfTarget)> = Vec::new();
    {
        let in_flight = lock(&pending);
        let pending = |range: &RangeDescriptor| in_flight.get(&range.range).cloned();
        let views = ranges.iter().map(|range| RangeView {
            descriptor: range.clone(),
            pending: pending(range),
            failed_attempts: 0,
        });
        let view = ClusterView { stores, ranges: views.collect() };
        let config = CheckerConfig { seed, ..CheckerConfig::default() };
        // Forget a quarantined replica once its range has no replica on that store.
        let mut quarantined = lock(&quarantined);
        let gone = |(store, id): &(StoreId, RangeId)| {
            ranges.iter().any(|range| range.range == *id && range.on_store(*store).is_none())
        };
        quarantined.retain(|entry| !gone(entry));
        // Remove quarantined replicas first. The checker then sees an under-replicated range and adds a replacement.
        for range in ranges.iter().filter(|range| pending(range).is_none()) {
            let healthy_stores = |votes: bool| {
                let replicas = range.replicas.iter().filter(move |replica| replica.kind.votes_incoming() == votes);
                let stores = replicas.map(|replica| replica.store);
                stores.filter(|store| !quarantined.contains(&(*store, range.range))).collect::<Vec<_>>()
            };
            let (voters, learners) = (healthy_stores(true), healthy_stores(false));
            if voters.len() + learners.len() < range.replicas.len() && voters.len() >= 2 {
                let target =
                    ConfTarget { voters: voters.into_iter().collect(), learners: learners.into_iter().collect() };
                wanted.push((range.clone(), target));
            }
        }
        for operator in check(&view, &config) {
            let planned = wanted.iter().any(|(other, _)| other.range == operator.range);
            if let Some(range) = ranges.iter().find(|range| range.range == operator.range && !planned) {
                wanted.push((range.clone(), operator.target));
            }
        }
    }
    for (range, target) in wanted {
        lock(&pending).insert(range.range, target.clone());
        let deadline = router.clock().mono() + OPERATOR_TIMEOUT;
        // A failed operator is not retried here. The next pass plans the range again.
        let description = format!("{} to {:?}", range.range, target.voters);
        let done = router.change_replicas(&range.span.start, target, deadline).await;
        lock(&changes).push(("operators", description, done.map(drop)));
        lock(&pending).remove(&range.range);
    }
}
