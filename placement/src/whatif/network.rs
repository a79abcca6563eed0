//! The nodes and datacenters of a cluster: which are running, which reach each other, and how long that takes.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_types::{Locality, StoreId};
use rustc_hash::FxHashMap;

use super::loss::{Loss, LossError};
use crate::{ClusterSnapshot, StoreSnapshot};

/// The position of a datacenter in [`Network::datacenters`].
pub(super) type Datacenter = usize;

/// A node of a [`Network`].
#[derive(Clone)]
pub(super) struct Node<'a> {
    pub(super) store: &'a StoreSnapshot,
    pub(super) datacenter: Datacenter,
    /// False if the node is down at present, or has been lost.
    pub(super) live: bool,
}

/// The nodes and links of a snapshot, less those that have been lost.
#[derive(Clone)]
pub(super) struct Network<'a> {
    nodes: Vec<Node<'a>>,
    /// The position of each store in `nodes`.
    positions: FxHashMap<StoreId, usize>,
    datacenters: Vec<Locality>,
    /// Indexed by the two datacenters.
    round_trips: Vec<Vec<Option<Duration>>>,
    /// The lost links, in both directions.
    cut: BTreeSet<(Datacenter, Datacenter)>,
    log_sync: Duration,
}

impl<'a> Network<'a> {
    pub(super) fn new(snapshot: &'a ClusterSnapshot) -> Self {
        let datacenters: BTreeSet<_> = snapshot.stores.iter().map(|store| store.locality.datacenter()).collect();
        let datacenters = Vec::from_iter(datacenters);
        let node = |store: &'a StoreSnapshot| {
            let own = store.locality.datacenter();
            Node { store, datacenter: datacenters.partition_point(|other| *other < own), live: store.state.is_live() }
        };
        let nodes: Vec<_> = snapshot.stores.iter().map(node).collect();

        let round_trip = |a: Datacenter, b: Datacenter| {
            let measured = |from: Datacenter, to: Datacenter| {
                snapshot.round_trips.get(&(datacenters[from].clone(), datacenters[to].clone())).copied()
            };
            // The only node of a datacenter has no peer to measure, and is its own gateway.
            let alone = a == b && nodes.iter().filter(|node| node.live && node.datacenter == a).count() == 1;
            measured(a, b).or_else(|| measured(b, a)).or(alone.then_some(Duration::ZERO))
        };
        let all = || 0..datacenters.len();
        let round_trips = all().map(|a| all().map(|b| round_trip(a, b)).collect()).collect();

        let syncs = nodes.iter().filter(|node| node.live).map(|node| node.store.health.log_sync);
        let mut syncs: Vec<_> = syncs.filter(|sync| !sync.is_zero()).collect();
        syncs.sort_unstable();
        let log_sync = syncs.get(syncs.len() / 2).copied().unwrap_or_default();

        let positions = nodes.iter().enumerate().map(|(position, node)| (node.store.store, position)).collect();
        Self { nodes, positions, datacenters, round_trips, cut: BTreeSet::new(), log_sync }
    }

    /// Returns what remains after all of `losses`.
    pub(super) fn after(&self, losses: &[Loss]) -> Result<Self, LossError> {
        let mut degraded = self.clone();
        losses.iter().try_for_each(|loss| degraded.lose(loss))?;
        Ok(degraded)
    }

    /// Takes nodes or a link out of service.
    fn lose(&mut self, loss: &Loss) -> Result<(), LossError> {
        match loss {
            Loss::Node(store) => {
                let position = self.position(*store).ok_or_else(|| {
                    let ids = listed(self.nodes.iter().map(|node| node.store.store.0));
                    LossError(format!("there is no node {}: the nodes are {ids}", store.0))
                })?;
                self.nodes[position].live = false;
            }
            Loss::Locality(selector) => {
                for position in self.select(selector)? {
                    self.nodes[position].live = false;
                }
            }
            Loss::Link(a, b) => {
                let [from, to] = self.select_link(a, b)?;
                self.cut.extend(from.iter().flat_map(|&a| to.iter().flat_map(move |&b| [(a, b), (b, a)])));
            }
        }
        Ok(())
    }

    /// Returns the positions of the nodes that match `selector`. There is at least one.
    fn select(&self, selector: &Locality) -> Result<Vec<usize>, LossError> {
        let selected: Vec<_> =
            (0..self.nodes.len()).filter(|&position| self.nodes[position].store.locality.matches(selector)).collect();
        if !selected.is_empty() {
            return Ok(selected);
        }
        let localities = self.nodes.iter().map(|node| &node.store.locality);
        let localities: BTreeSet<_> = localities.filter(|locality| !locality.tiers.is_empty()).collect();
        Err(LossError(if localities.is_empty() {
            format!("no node is in {selector}: no node was started with --locality")
        } else {
            format!("no node is in {selector}: the localities are {}", listed(localities.into_iter()))
        }))
    }

    /// Returns the datacenters at the two ends of a link.
    pub(super) fn select_link(&self, a: &Locality, b: &Locality) -> Result<[BTreeSet<Datacenter>; 2], LossError> {
        let (from, to) = (self.select_datacenters(a)?, self.select_datacenters(b)?);
        if !from.is_disjoint(&to) {
            return Err(LossError(format!("{a} and {b} overlap: a link connects different datacenters")));
        }
        Ok([from, to])
    }

    /// Returns the datacenters that make up one end of a link.
    fn select_datacenters(&self, selector: &Locality) -> Result<BTreeSet<Datacenter>, LossError> {
        let selected = self.select(selector)?;
        let datacenters: BTreeSet<_> = selected.iter().map(|&position| self.nodes[position].datacenter).collect();
        if self.nodes.iter().filter(|node| datacenters.contains(&node.datacenter)).count() > selected.len() {
            return Err(LossError(format!(
                "{selector} is only part of a datacenter: each end of a link must be a datacenter or a region"
            )));
        }
        Ok(datacenters)
    }

    /// Returns all nodes, ordered by id.
    pub(super) fn nodes(&self) -> &[Node<'a>] {
        &self.nodes
    }

    /// Returns the position of a store in [`Self::nodes`], or `None` if it has been removed from the cluster.
    pub(super) fn position(&self, store: StoreId) -> Option<usize> {
        self.positions.get(&store).copied()
    }

    /// Returns all datacenters, ordered by locality.
    pub(super) fn datacenters(&self) -> &[Locality] {
        &self.datacenters
    }

    /// Returns the datacenters that can have clients: those with a node that is live at present. Losses do not change
    /// the result, so that the latencies before and after them describe the same clients.
    pub(super) fn client_datacenters(&self) -> Vec<Datacenter> {
        let live = self.nodes.iter().filter(|node| node.store.state.is_live());
        Vec::from_iter(live.map(|node| node.datacenter).collect::<BTreeSet<_>>())
    }

    pub(super) fn connected(&self, a: Datacenter, b: Datacenter) -> bool {
        !self.cut.contains(&(a, b))
    }

    pub(super) fn round_trip(&self, from: Datacenter, to: Datacenter) -> Option<Duration> {
        self.round_trips[from][to]
    }

    /// Returns the pairs of live datacenters without a round trip, each pair once.
    pub(super) fn round_trips_unknown(&self) -> Vec<(Locality, Locality)> {
        let live = self.client_datacenters();
        let pairs = live.iter().flat_map(|&a| live.iter().map(move |&b| (a, b)));
        let unknown = pairs.filter(|&(a, b)| a <= b && self.round_trip(a, b).is_none());
        unknown.map(|(a, b)| (self.datacenters[a].clone(), self.datacenters[b].clone())).collect()
    }

    /// Returns the median duration of a log sync on the stores that are live at present.
    pub(super) const fn log_sync(&self) -> Duration {
        self.log_sync
    }
}

/// Formats a list for an error message, shortened if the cluster is large. Localities contain commas themselves.
fn listed(items: impl ExactSizeIterator<Item = impl ToString>) -> String {
    const SHOWN_MAX: usize = 30;
    let omitted = items.len().saturating_sub(SHOWN_MAX);
    let shown = items.take(SHOWN_MAX).map(|item| item.to_string()).collect::<Vec<_>>().join("; ");
    if omitted == 0 { shown } else { format!("{shown} and {omitted} more") }
}
