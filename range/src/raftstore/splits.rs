//! Children of splits (docs/design/durability.md, "Splits").
//!
//! The engine batch that narrows the parent makes the child; the log batch of the same turn carries its `Create` with a
//! birth record, before it promises anything. After a crash the engine may stand before the split while the child's log
//! is there with all that it promised: the child is *unborn* until the parent's replay, which the birth proves to be
//! committed, makes it again.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_storage::engine::Reader;
use flotilla_storage::keys;
use flotilla_storage::log::{HardState, LogHead, LogOp, SplitOrigin};
use flotilla_storage::state::{decode_replica_id, encode_replica_id};
use flotilla_types::{LogIndex, RangeId, ReplicaId};

use super::RaftStore;
use super::destroy::Lost;
use crate::event::Effect;
use crate::iteration::IterationOutput;
use crate::raft::{Ctx, Group, GroupBoot, Role};
use crate::raftstore::boot::INITIAL;
use crate::raftstore::flush::PostFlushAction;
use crate::replica::apply::SplitChild;
use crate::replica::{Replica, write_records};

impl RaftStore {
    /// A split was just applied into the turn's batch; what is written here lands in the same one.
    pub(super) fn born(
        &mut self,
        ctx: &Ctx<'_>,
        parent: RangeId,
        born: SplitChild,
        engine: &dyn Reader,
        turn: &mut IterationOutput,
    ) {
        let Some(cut) = self.replicas.get(&parent) else { return };
        let (parent_replica, leads) = (cut.id(), cut.group.role().role == Role::Leader);
        let (wrong, diverged) = (cut.wrong.clone(), cut.diverged);
        let descriptor = &born.state.descriptor;
        let range = descriptor.range;
        let Some(me) = descriptor.on_store(self.config.store).map(|replica| replica.replica) else { return };
        if self.has_newer(range, me, engine) {
            // That one was removed already, or is about to get a snapshot: what the parent held of its keys goes.
            for (start, end) in keys::spans(range, &descriptor.span) {
                turn.batch.delete_range(start, end);
            }
            return;
        }
        write_records(&born.state, me, &mut turn.batch);
        let split_origin = SplitOrigin { parent, parent_replica, at: born.at };
        let head = self.head_of_child(range, me, split_origin, turn);
        turn.acts.push(PostFlushAction::ClearSplitOrigin { range });
        let boot = GroupBoot {
            range,
            me,
            store: self.config.store,
            descriptor: Some(descriptor),
            head,
            applied: INITIAL,
            lease: born.state.lease,
            commit_at_least: self.proven(range, me),
            mono: ctx.mono,
        };
        match Group::start(&boot, &self.config.group, Arc::clone(&self.log)) {
            Ok(mut group) => {
                if leads {
                    group.campaign_eagerly(ctx);
                }
                let mut child = Replica::new(group, born.state);
                child.born = Some(ctx.mono);
                // What a check found of the parent's replica was found of these keys, too.
                (child.wrong, child.diverged) = (wrong, diverged);
                if self.peers.count(&[], &child.state.descriptor.replicas) {
                    turn.effects.push(Effect::Peers(self.peers.stores()));
                }
                self.replicas.insert(range, Box::new(child));
                self.touched.insert(range);
            }
            Err(why) => {
                self.lost.insert(range, Lost { me, descriptor: born.state.descriptor });
                turn.effects.push(Effect::Quarantined { range, reason: why.to_string() });
            }
        }
    }

    /// Before anything is heard in this process: the parents' logs bring them to the cuts that births prove. Else a parent
    /// could be removed, by the first message, before it made its child again.
    pub(super) fn replay_births(&mut self, ctx: &Ctx<'_>, engine: &dyn Reader, turn: &mut IterationOutput) {
        loop {
            // Grandchildren have their turn once their parents are here.
            let births = self
                .unborn
                .values()
                .filter_map(|head| head.split_origin)
                .filter(|split_origin| self.replays(split_origin));
            let parents: BTreeSet<_> = births.map(|split_origin| split_origin.parent).collect();
            let applied = |fleet: &Self| -> Vec<_> {
                parents.iter().map(|parent| fleet.replicas.get(parent).map(|of| of.state.applied.pos)).collect()
            };
            let before = applied(self);
            for parent in &parents {
                self.turn_of(ctx, *parent, engine, turn);
            }
            // Nothing left, or nothing that goes on without the others.
            if applied(self) == before {
                return;
            }
        }
    }

    /// Whether the store knows a later replica of the child's range, so that this one must not come to be.
    fn has_newer(&self, range: RangeId, me: ReplicaId, engine: &dyn Reader) -> bool {
        let uninit = self.uninit.get(&range).is_some_and(|uninit| uninit.me > me);
        let here = self.replicas.contains_key(&range) || self.lost.contains_key(&range);
        let buried = match engine.get(&keys::replica_tombstone(range)) {
            Ok(Some(next)) => decode_replica_id(&next).is_ok_and(|next| next > me),
            _ => false,
        };
        uninit || here || buried || self.closing.contains_key(&range)
    }

    /// The child's log: the one that a restart found, or a new one, which keeps what a replica without state voted.
    fn head_of_child(
        &mut self,
        range: RangeId,
        me: ReplicaId,
        split_origin: SplitOrigin,
        turn: &mut IterationOutput,
    ) -> LogHead {
        if let Some(head) = self.unborn.remove(&range).filter(|head| head.replica == me) {
            return head;
        }
        if let Some(arrival) = self.incoming.cancel(range) {
            turn.effects.push(Effect::Discard { files: arrival.files });
        }
        let before = self.uninit.remove(&range).filter(|uninit| uninit.me == me);
        let before = before.map(|uninit| uninit.group.hard()).filter(|hard| hard.term >= INITIAL.term);
        let fresh = HardState { term: INITIAL.term, vote: ReplicaId(0), commit: INITIAL.index };
        let hard = before.map_or(fresh, |hard| HardState { commit: INITIAL.index, ..hard });
        self.forget_numbers(range, turn);
        turn.log_ops.push(LogOp::Create { range, replica: me, split_origin: Some(split_origin), trunc: INITIAL, hard });
        let split_origin = Some(split_origin);
        LogHead {
            replica: me,
            split_origin,
            hard,
            hard_last: INITIAL,
            lead_support: None,
            trunc: INITIAL,
            last: INITIAL,
        }
    }

    /// The births that wait for this replica prove that its log is committed up to here.
    pub(super) fn proven(&self, range: RangeId, me: ReplicaId) -> LogIndex {
        let births = self.unborn.values().filter_map(|head| head.split_origin);
        let own = births.filter(|split_origin| split_origin.parent == range && split_origin.parent_replica == me);
        own.map(|split_origin| split_origin.at).max().unwrap_or_default()
    }

    /// The split that made the range is durable in the engine.
    pub(super) fn drop_birth(&self, range: RangeId, turn: &mut IterationOutput) {
        if self.replicas.contains_key(&range) {
            turn.log_ops.push(LogOp::ClearSplitOrigin { range });
        }
    }

    /// An unborn replica whose parent is gone will never be; somebody proved that it is not needed.
    pub(super) fn forget_unborn(&mut self, range: RangeId, next: ReplicaId, turn: &mut IterationOutput) {
        if self.unborn.get(&range).is_some_and(|head| head.replica < next && !self.is_expected(head)) {
            self.unborn.remove(&range);
            turn.batch.put(keys::replica_tombstone(range), encode_replica_id(next));
            turn.acts.push(PostFlushAction::RemoveLog { range });
            turn.effects.push(Effect::Flush);
            self.closing.insert(range, None);
        }
    }

    /// A parent is lost or gone: what it should have made again will never be, and waits to be replaced like it.
    pub(super) fn lose_unborn_of(&self, parent: RangeId, turn: &mut IterationOutput) {
        let children = self
            .unborn
            .iter()
            .filter(|(_, head)| head.split_origin.is_some_and(|split_origin| split_origin.parent == parent));
        for (range, _) in children.filter(|(_, head)| !self.is_expected(head)) {
            let why = "its log is here, and the split that made it cannot be replayed any more".to_owned();
            turn.effects.push(Effect::Quarantined { range: *range, reason: why });
        }
    }

    /// Whether the parent's replay will come to the birth.
    pub(super) fn is_expected(&self, head: &LogHead) -> bool {
        let Some(split_origin) = head.split_origin else { return false };
        let unborn =
            self.unborn.get(&split_origin.parent).filter(|parent| parent.replica == split_origin.parent_replica);
        self.replays(&split_origin) || unborn.is_some_and(|parent| self.is_expected(parent))
    }

    /// Whether the parent is here, and its log still has to come to the birth.
    fn replays(&self, split_origin: &SplitOrigin) -> bool {
        let parent =
            self.replicas.get(&split_origin.parent).filter(|parent| parent.id() == split_origin.parent_replica);
        parent.is_some_and(|parent| {
            parent.group.quarantine_reason().is_none() && parent.state.applied.pos.index < split_origin.at
        })
    }
}
