//! The table of a shard's replicas.
//!
//! A store holds at most one replica of a range, in one of three forms:
//!
//! - **Initialized:** it has a span, data and a running Raft group.
//! - **Uninitialized:** it has a log and a term, but no span or data. It can only vote. A message to an unknown replica
//!   creates one, and a snapshot or the split of its parent initializes it.
//! - **Unstartable:** it has data, but its Raft group could not be started. It is quarantined and ignores all messages
//!   until its removal is proven. A replica that is quarantined while it runs stays initialized.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_storage::log::{LogHead, LogPos};
use flotilla_storage::state::LeaseState;
use flotilla_types::{LogIndex, RangeDescriptor, RangeId, ReplicaDescriptor, ReplicaId, StoreId};

use super::peers::Peers;
use crate::event::Effect;
use crate::raft::{Group, GroupBoot, GroupConfig, LogRead, QuarantineReason, Role};
use crate::replica::Replica;
use crate::replica::apply::RangeState;
use crate::util::hash::{RangeMap, RangeSet};

/// A replica whose Raft group could not be started.
pub(super) struct Unstartable {
    pub(super) id: ReplicaId,
    pub(super) descriptor: RangeDescriptor,
}

/// All replicas of a shard. Methods refer to initialized replicas unless their name or doc says otherwise.
///
/// The table also maintains the set of peer stores. A method that can change that set returns the [`Effect::Peers`] to
/// emit, if it did.
pub(super) struct ReplicaTable {
    store: StoreId,
    group_config: Arc<GroupConfig>,
    log: Arc<dyn LogRead>,
    initialized: RangeMap<Box<Replica>>,
    uninit: BTreeMap<RangeId, Group>,
    unstartable: BTreeMap<RangeId, Unstartable>,
    /// The replicas that were Raft leaders when they were last processed.
    leaders: RangeSet,
    /// The replicas that were quarantined, or that found a follower to be damaged or to have diverged.
    suspects: BTreeSet<RangeId>,
    peers: Peers,
    /// The ranges whose replica has changed in a way that concerns the other shards.
    changed: BTreeSet<RangeId>,
}

impl ReplicaTable {
    pub(super) fn new(store: StoreId, group_config: Arc<GroupConfig>, log: Arc<dyn LogRead>, peers: Peers) -> Self {
        Self {
            store,
            group_config,
            log,
            initialized: RangeMap::default(),
            uninit: BTreeMap::new(),
            unstartable: BTreeMap::new(),
            leaders: RangeSet::default(),
            suspects: BTreeSet::new(),
            peers,
            changed: BTreeSet::new(),
        }
    }

    pub(super) const fn store(&self) -> StoreId {
        self.store
    }

    pub(super) fn len(&self) -> usize {
        self.initialized.len()
    }

    pub(super) fn get(&self, range: RangeId) -> Option<&Replica> {
        self.initialized.get(&range).map(Box::as_ref)
    }

    pub(super) fn get_mut(&mut self, range: RangeId) -> Option<&mut Replica> {
        self.initialized.get_mut(&range).map(Box::as_mut)
    }

    /// Returns the range's replica unless it is quarantined.
    pub(super) fn get_healthy(&self, range: RangeId) -> Option<&Replica> {
        self.get(range).filter(|replica| replica.group().quarantine_reason().is_none())
    }

    pub(super) fn ranges(&self) -> impl Iterator<Item = RangeId> {
        self.initialized.keys().copied()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Replica> {
        self.initialized.values().map(Box::as_ref)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Replica> {
        self.initialized.values_mut().map(Box::as_mut)
    }

    /// Returns the Raft group of the range's initialized or uninitialized replica.
    pub(super) fn group_mut(&mut self, range: RangeId) -> Option<&mut Group> {
        match self.initialized.get_mut(&range) {
            Some(replica) => Some(replica.group_mut()),
            None => self.uninit.get_mut(&range),
        }
    }

    /// Returns the id and descriptor of the range's initialized or unstartable replica. These are the forms that own a
    /// span in the engine.
    pub(super) fn with_data(&self, range: RangeId) -> Option<(ReplicaId, &RangeDescriptor)> {
        let initialized = self.get(range).map(|replica| (replica.id(), replica.descriptor()));
        initialized.or_else(|| self.unstartable.get(&range).map(|replica| (replica.id, &replica.descriptor)))
    }

    /// Returns a range whose local data overlaps the span of `descriptor`. The initialized replica of the descriptor's
    /// own range does not count, and neither does the one that it [absorbs](Self::absorbed_by).
    pub(super) fn overlapping(&self, descriptor: &RangeDescriptor) -> Option<RangeId> {
        let absorbed = self.absorbed_by(descriptor).map(|right| right.range);
        let is_other =
            |existing: &&RangeDescriptor| existing.range != descriptor.range && Some(existing.range) != absorbed;
        let others = self.iter().map(|replica| replica.descriptor()).filter(is_other);
        let mut existing = others.chain(self.unstartable().map(|replica| &replica.descriptor));
        existing.find(|existing| existing.span.overlaps(&descriptor.span)).map(|existing| existing.range)
    }

    /// Returns the replica that has frozen the replica of `right`, and may still apply the commit of that merge.
    pub(super) fn left_of_frozen(&self, right: RangeId) -> Option<&Replica> {
        let right = self.get(right)?.state();
        self.get(right.frozen_for()?.0).filter(|left| left.state().has_frozen(right))
    }

    /// Returns the descriptor of the frozen replica whose keys a snapshot with the descriptor `merged` takes over, at
    /// least in part. The flush barrier lets a replica miss only one merge, so there is no second one.
    pub(super) fn absorbed_by(&self, merged: &RangeDescriptor) -> Option<&RangeDescriptor> {
        let left = self.get(merged.range)?.state();
        let right = self.get(left.merge_partner()?)?.state();
        let is_later = merged.generation > right.descriptor.generation;
        (left.has_frozen(right) && is_later && merged.span.overlaps(&right.descriptor.span))
            .then_some(&right.descriptor)
    }

    /// Starts the Raft group for a replica with the given applied state. The log is known to be committed through at
    /// least `commit_at_least`.
    pub(super) fn start_group(
        &self,
        state: &RangeState,
        me: ReplicaId,
        head: LogHead,
        commit_at_least: LogIndex,
        mono: Duration,
    ) -> Result<Group, QuarantineReason> {
        let boot = GroupBoot {
            range: state.descriptor.range,
            me,
            store: self.store,
            descriptor: Some(&state.descriptor),
            successors: &state.successors,
            head,
            applied: state.applied.pos,
            lease: state.lease,
            commit_at_least,
            mono,
        };
        Group::start(&boot, &self.group_config, Arc::clone(&self.log))
    }

    /// Adds a replica of a range that has none on this store.
    #[must_use]
    pub(super) fn insert(&mut self, replica: Replica) -> Option<Effect> {
        let range = replica.descriptor().range;
        self.assert_vacant(range, replica.id());
        let peers = self.peers.update(&[], &replica.descriptor().replicas);
        self.initialized.insert(range, Box::new(replica));
        self.note_change(range);
        peers
    }

    /// Removes and returns a replica.
    pub(super) fn remove(&mut self, range: RangeId) -> Option<(Box<Replica>, Option<Effect>)> {
        let (replica, _) = self.detach(range)?;
        self.note_change(range);
        let peers = self.peers.update(&replica.descriptor().replicas, &[]);
        Some((replica, peers))
    }

    /// Removes a replica that stays on the store. Returns it, and whether it is a [suspect](Self::mark_suspect).
    pub(super) fn detach(&mut self, range: RangeId) -> Option<(Box<Replica>, bool)> {
        let replica = self.initialized.remove(&range)?;
        self.leaders.remove(&range);
        Some((replica, self.suspects.remove(&range)))
    }

    /// Adds a replica that another shard has detached.
    pub(super) fn attach(&mut self, replica: Box<Replica>, is_suspect: bool) {
        let range = replica.descriptor().range;
        self.assert_vacant(range, replica.id());
        self.initialized.insert(range, replica);
        self.suspects.extend(is_suspect.then_some(range));
        self.refresh_role(range);
    }

    /// Records that the form, the span or the merge partner of the range's replica may have changed.
    pub(super) fn note_change(&mut self, range: RangeId) {
        self.changed.insert(range);
    }

    pub(super) fn has_changes(&self) -> bool {
        !self.changed.is_empty()
    }

    pub(super) fn take_changes(&mut self) -> BTreeSet<RangeId> {
        std::mem::take(&mut self.changed)
    }

    /// Installs the state of an ingested snapshot. An uninitialized replica becomes initialized.
    #[must_use]
    pub(super) fn restore(&mut self, range: RangeId, state: RangeState) -> Option<Effect> {
        self.note_change(range);
        let Some(replica) = self.initialized.get_mut(&range) else {
            let group = self.uninit.remove(&range)?;
            return self.insert(Replica::new(group, state));
        };
        let peers = self.peers.update(&replica.descriptor().replicas, &state.descriptor.replicas);
        replica.restore(state);
        peers
    }

    /// Records that a replica applied a new descriptor. `before` lists the replicas of the previous one.
    #[must_use]
    pub(super) fn descriptor_changed(&mut self, range: RangeId, before: &[ReplicaDescriptor]) -> Option<Effect> {
        self.note_change(range);
        let replica = self.initialized.get(&range)?;
        self.peers.update(before, &replica.descriptor().replicas)
    }

    pub(super) const fn peers_mut(&mut self) -> &mut Peers {
        &mut self.peers
    }

    /// Updates the set of leaders from the replica's current Raft role. Returns whether it leads, or did until now.
    pub(super) fn refresh_role(&mut self, range: RangeId) -> bool {
        if self.get(range).is_some_and(|replica| replica.group().role().role == Role::Leader) {
            self.leaders.insert(range);
            true
        } else {
            self.leaders.remove(&range)
        }
    }

    pub(super) fn is_leader(&self, range: RangeId) -> bool {
        self.leaders.contains(&range)
    }

    pub(super) fn leaders(&self) -> impl ExactSizeIterator<Item = RangeId> {
        self.leaders.iter().copied()
    }

    /// Records that a replica was quarantined, or found a follower to be damaged or to have diverged.
    pub(super) fn mark_suspect(&mut self, range: RangeId) {
        self.suspects.insert(range);
    }

    /// Returns the replicas that were passed to `mark_suspect`, ordered by range id.
    pub(super) fn suspects(&self) -> impl Iterator<Item = &Replica> {
        self.suspects.iter().filter_map(|range| self.get(*range))
    }

    pub(super) fn uninit_id(&self, range: RangeId) -> Option<ReplicaId> {
        self.uninit.get(&range).map(Group::me)
    }

    /// Returns the ranges that have an uninitialized replica, in order of id.
    pub(super) fn uninit_ranges(&self) -> impl ExactSizeIterator<Item = RangeId> {
        self.uninit.keys().copied()
    }

    pub(super) fn uninit(&self, range: RangeId) -> Option<&Group> {
        self.uninit.get(&range)
    }

    pub(super) fn uninit_mut(&mut self, range: RangeId) -> Option<&mut Group> {
        self.uninit.get_mut(&range)
    }

    /// Starts an uninitialized replica, replacing any previous uninitialized replica of the range. Returns whether it
    /// started; a failure is logged.
    pub(super) fn start_uninit(&mut self, range: RangeId, head: LogHead, mono: Duration) -> bool {
        assert!(self.with_data(range).is_none(), "{range} has data and cannot start uninitialized as {}", head.replica);
        let boot = GroupBoot {
            range,
            me: head.replica,
            store: self.store,
            descriptor: None,
            successors: &[],
            head,
            applied: LogPos::default(),
            lease: LeaseState::default(),
            commit_at_least: LogIndex(0),
            mono,
        };
        match Group::start(&boot, &self.group_config, Arc::clone(&self.log)) {
            Ok(group) => {
                self.uninit.insert(range, group);
                true
            }
            Err(reason) => {
                tracing::error!(%range, %reason, "could not start an uninitialized replica");
                false
            }
        }
    }

    pub(super) fn remove_uninit(&mut self, range: RangeId) -> Option<Group> {
        self.uninit.remove(&range)
    }

    pub(super) fn insert_unstartable(&mut self, replica: Unstartable) {
        self.assert_vacant(replica.descriptor.range, replica.id);
        self.note_change(replica.descriptor.range);
        self.unstartable.insert(replica.descriptor.range, replica);
    }

    /// Removes and returns the range's unstartable replica if its id is below `next`.
    pub(super) fn remove_unstartable(&mut self, range: RangeId, next: ReplicaId) -> Option<Unstartable> {
        self.unstartable.get(&range).filter(|replica| replica.id < next)?;
        self.note_change(range);
        self.unstartable.remove(&range)
    }

    /// Returns the unstartable replicas, ordered by range id.
    pub(super) fn unstartable(&self) -> impl ExactSizeIterator<Item = &Unstartable> {
        self.unstartable.values()
    }

    /// Returns the id of the range's replica, in any of the three forms.
    pub(super) fn any_id(&self, range: RangeId) -> Option<ReplicaId> {
        self.with_data(range).map(|(id, _)| id).or_else(|| self.uninit_id(range))
    }

    fn assert_vacant(&self, range: RangeId, new: ReplicaId) {
        let existing = self.any_id(range);
        assert!(existing.is_none(), "cannot add {new} of {range}: the store already holds {existing:?}");
    }
}
