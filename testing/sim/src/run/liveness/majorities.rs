//! Decides from the true state of the cluster which ranges a gateway must be able to use during a fault.
//!
//! Two stores are *linked* if both are healthy, and messages arrive in both directions. A range has a *connected
//! majority* if a quorum of its intact voters are all linked with each other. Raft promises nothing for less: the centre
//! of a star reaches a quorum, but its log may be too short to win an election.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_storage::state::MergeState;
use flotilla_types::{KeySpan, RangeDescriptor, RangeId, StoreId};

use crate::run::final_checks::recovery;
use crate::world::World;

/// What determines whether one range can serve.
struct Range {
    /// The newest descriptor, and then those that its healthy members have applied. A member that has missed the commit
    /// of a membership change still needs the quorum of the configuration before it.
    configurations: Vec<RangeDescriptor>,
    /// The stores whose replica is quarantined or inconsistent, or overlaps one that is quarantined.
    damaged: BTreeSet<StoreId>,
    /// The left range of the merge for which this range is frozen.
    frozen_for: Option<RangeId>,
}

impl Range {
    fn is_quorum(&self, configuration: &RangeDescriptor, chosen: impl Fn(StoreId) -> bool) -> bool {
        configuration.is_quorum(|voter| chosen(voter.store) && !self.damaged.contains(&voter.store))
    }
}

/// The healthy stores, their links and the configurations of all ranges at one moment.
pub(super) struct Majorities {
    pub(super) healthy: Vec<StoreId>,
    cut: BTreeSet<(StoreId, StoreId)>,
    ranges: BTreeMap<RangeId, Range>,
}

impl Majorities {
    /// Observes the cluster. A store that is down counts as unhealthy even if it is not in `unhealthy`.
    pub(super) fn observe(world: &World, unhealthy: &[StoreId]) -> Self {
        let healthy: Vec<_> = world.up().into_iter().filter(|store| !unhealthy.contains(store)).collect();
        let new = |newest| Range { configurations: vec![newest], damaged: BTreeSet::new(), frozen_for: None };
        let mut ranges: BTreeMap<_, _> = recovery::ranges(world).into_iter().map(|(id, it)| (id, new(it))).collect();
        for (store, node) in healthy.iter().filter_map(|store| Some((*store, world.node(*store)?))) {
            for status in node.raftstore.status() {
                // The ranges that were split off later get no replica here until the quarantined one is removed.
                let is_blocked = |range: &&mut Range| {
                    let newest = &range.configurations[0];
                    status.is_quarantined
                        && newest.range != status.descriptor.range
                        && newest.span.overlaps(&status.descriptor.span)
                };
                ranges.values_mut().filter(is_blocked).for_each(|range| range.damaged.extend([store]));
                let Some(range) = ranges.get_mut(&status.descriptor.range) else { continue };
                if let Some(MergeState::Frozen { left, .. }) = status.merge {
                    range.frozen_for = Some(left);
                }
                let is_member = range.configurations[0].on_store(store).is_some();
                if is_member && !range.configurations.contains(&status.descriptor) {
                    range.configurations.push(status.descriptor);
                }
            }
            for (id, replica) in node.raftstore.unhealthy_replicas() {
                let Some(range) = ranges.get_mut(&id) else { continue };
                range.damaged.extend(range.configurations[0].replica(replica).map(|replica| replica.store));
            }
        }
        Self { healthy, cut: world.network.cut.clone(), ranges }
    }

    /// Returns the spans of all ranges.
    pub(super) fn spans(&self) -> impl Iterator<Item = &KeySpan> {
        self.ranges.values().map(|range| &range.configurations[0].span)
    }

    /// Returns the spans of the ranges that need not serve the requests of `gateway`.
    pub(super) fn unavailable_spans(&self, gateway: StoreId) -> Vec<KeySpan> {
        let groups = self.linked_groups();
        let serves = |range: &Range| self.has_majority(range, &groups) && self.reaches_any_leader(gateway, range);
        let left_of = |range: &Range| self.ranges.get(&range.frozen_for?);
        let unavailable = self.ranges.values().filter(|range| !serves(range) || !left_of(range).is_none_or(serves));
        unavailable.map(|range| range.configurations[0].span.clone()).collect()
    }

    fn are_linked(&self, a: StoreId, b: StoreId) -> bool {
        [(a, b), (b, a)].iter().all(|link| self.healthy.contains(&link.0) && !self.cut.contains(link))
    }

    /// Returns all sets of stores that are linked with each other.
    fn linked_groups(&self) -> Vec<Vec<StoreId>> {
        let mut groups = vec![Vec::new()];
        for store in &self.healthy {
            let fitting = groups.iter().filter(|group| group.iter().all(|other| self.are_linked(*store, *other)));
            let extended: Vec<_> = fitting.map(|group| [&group[..], &[*store]].concat()).collect();
            groups.extend(extended);
        }
        groups
    }

    fn has_majority(&self, range: &Range, groups: &[Vec<StoreId>]) -> bool {
        // The largest groups come last.
        let mut groups = groups.iter().rev();
        groups.any(|group| range.configurations.iter().all(|it| range.is_quorum(it, |store| group.contains(&store))))
    }

    /// Returns whether `gateway` reaches each store that could lead `range`, directly or through one relay.
    fn reaches_any_leader(&self, gateway: StoreId, range: &Range) -> bool {
        let could_lead = |store: StoreId| {
            let has_quorum = |it: &RangeDescriptor| range.is_quorum(it, |voter| self.are_linked(store, voter));
            range.configurations.iter().any(|it| it.on_store(store).is_some() && has_quorum(it))
        };
        let reaches = |to| self.healthy.iter().any(|via| self.are_linked(gateway, *via) && self.are_linked(*via, to));
        self.healthy.iter().all(|store| !could_lead(*store) || reaches(*store))
    }
}
