//! Replicas that exist by name only: they have a log and a term, but neither span nor data. They vote and do nothing else. A message
//! for an unknown replica makes one; a snapshot, or the split of its parent, makes it live.

use flotilla_storage::engine::Reader;
use flotilla_storage::keys;
use flotilla_storage::log::{HardState, LogHead, LogOp, LogPos};
use flotilla_storage::state::{LeaseState, decode_replica_id};
use flotilla_types::{LogIndex, RangeId, ReplicaId};

use super::RaftStore;
use crate::iteration::IterationOutput;
use crate::raft::{Ctx, Group, GroupBoot};

/// A replica without state.
pub(super) struct Uninit {
    pub(super) me: ReplicaId,
    pub(super) group: Group,
}

impl RaftStore {
    /// A message for a replica: if nothing of the range is here, it begins to exist. If an older one is, that one was
    /// removed: a store holds one replica of a range, and ids are never used twice.
    pub(super) fn meet(
        &mut self,
        ctx: &Ctx<'_>,
        range: RangeId,
        to: ReplicaId,
        engine: &dyn Reader,
        turn: &mut IterationOutput,
    ) {
        if self.replicas.contains_key(&range) || self.lost.contains_key(&range) || self.unborn.contains_key(&range) {
            // A lost replica must not begin anew under its old id: it may have acknowledged what it has lost. Nor one that waits for its
            // parent to make it again.
            return self.told_removed(ctx, range, to, turn);
        }
        let older = self.uninit.get(&range).is_some_and(|uninit| uninit.me < to) && !self.incoming.is_receiving(range);
        let free = older || !self.uninit.contains_key(&range);
        if !free || to == ReplicaId(0) || self.closing.contains_key(&range) {
            return;
        }
        // Unreadable is as good as gone: nothing is lost by waiting.
        let Ok(tombstone) = engine.get(&keys::replica_tombstone(range)) else { return };
        let next = tombstone.map(|bytes| decode_replica_id(&bytes));
        if next.is_some_and(|next| !next.is_ok_and(|next| next <= to)) {
            return;
        }
        self.forget_numbers(range, turn);
        let (trunc, hard) = (LogPos::default(), HardState::default());
        let head =
            LogHead { replica: to, split_origin: None, hard, hard_last: trunc, lead_support: None, trunc, last: trunc };
        if self.start_uninit(range, head, ctx.mono) {
            // Its first answer waits for its first term, which is written behind this.
            turn.log_ops.push(LogOp::Create { range, replica: to, split_origin: None, trunc, hard });
        }
    }

    /// Starts the group of a replica without state.
    pub(super) fn start_uninit(&mut self, range: RangeId, head: LogHead, mono: std::time::Duration) -> bool {
        let boot = GroupBoot {
            range,
            me: head.replica,
            store: self.config.store,
            descriptor: None,
            head,
            applied: LogPos::default(),
            lease: LeaseState::default(),
            commit_at_least: LogIndex(0),
            mono,
        };
        match Group::start(&boot, &self.config.group, std::sync::Arc::clone(&self.log)) {
            Ok(group) => {
                self.uninit.insert(range, Uninit { me: head.replica, group });
                true
            }
            Err(why) => {
                tracing::error!(%range, %why, "a replica without state could not be started");
                false
            }
        }
    }

    pub(super) fn turn_of_uninit(&mut self, ctx: &Ctx<'_>, range: RangeId, turn: &mut IterationOutput) {
        while let Some(uninit) = self.uninit.get_mut(&range)
            && let Some(mut ready) = uninit.group.ready(ctx)
        {
            let ended = ready.snapshot.is_some();
            self.snapshot_ready(range, &ready, turn);
            turn.log(range, &mut ready);
            self.send(ctx, range, ready.sends, turn);
            if ended {
                break;
            }
        }
        turn.awaits_log |= self.uninit.get(&range).is_some_and(|uninit| uninit.group.awaits_log());
        self.discard_refused(range, turn);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use flotilla_storage::memory::MemoryEngine;
    use flotilla_types::{StoreId, Timestamp};
    use raft::eraftpb::{Message, MessageType};

    use super::*;
    use crate::event::{AppendSeq, Effect, Event, Now};
    use crate::gc::GcConfig;
    use crate::liveness::SupportView;
    use crate::message::{Envelope, PeerMessage};
    use crate::raft::{GroupConfig, wire};
    use crate::raftstore::RaftStoreConfig;
    use crate::raftstore::boot::tests::NoLog;

    const RANGE: RangeId = RangeId(9);

    /// Replica 1 asks another one for its vote.
    fn asks(to: u64, term: u64) -> Event {
        let mut message = Message::default();
        (message.from, message.to, message.term, message.index, message.log_term) = (1, to, term, 10, 5);
        message.set_msg_type(MessageType::MsgRequestVote);
        let (from, to) = (ReplicaId(1), ReplicaId(to));
        let envelope = Envelope { range: RANGE, from, to, lead_epoch: 0, message: wire::write(message) };
        Event::Message { from: StoreId(1), message: PeerMessage::Raft(envelope) }
    }

    #[test]
    fn a_replica_in_the_place_of_an_older_one_votes_once_its_own_log_is_durable() {
        let engine = MemoryEngine::new();
        let group = Arc::new(GroupConfig::default());
        let config = RaftStoreConfig { store: StoreId(3), boot: 1, group, gc: GcConfig::default() };
        let (mut fleet, _) = RaftStore::boot(config, &engine, Arc::new(NoLog), &[], Duration::ZERO).unwrap();
        let now = Now { hlc: Timestamp::from_wall(1_000), mono: Duration::ZERO };
        let mut step = |event| fleet.step(vec![event], now, &engine, &SupportView::default());
        let votes = |effects: &[Effect]| effects.iter().any(|effect| matches!(effect, Effect::Send { .. }));
        let mut logged = |event| {
            let effects = step(event);
            assert!(!votes(&effects), "its vote is not durable: {effects:?}");
            let ticket =
                |effect: &Effect| if let Effect::Append { seq: ticket, .. } = effect { Some(*ticket) } else { None };
            effects.iter().find_map(ticket)
        };
        let (older, newer): (Option<AppendSeq>, Option<AppendSeq>) = (logged(asks(7, 6)), logged(asks(8, 7)));
        assert_eq!(logged(Event::Persisted(older.unwrap())), None);
        assert!(votes(&step(Event::Persisted(newer.unwrap()))));
    }
}
