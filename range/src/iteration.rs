//! Collects the output of one raftstore iteration over all ranges, and orders it into a list of effects.
//!
//! All ranges share one engine batch, one log append and one heartbeat message per peer. The cost of a write, a sync or
//! a message is therefore paid once per iteration and not once per range.

use std::collections::BTreeMap;
use std::mem::take;

use flotilla_storage::engine::WriteBatch;
use flotilla_storage::log::LogOp;
use flotilla_types::{RangeId, StoreId};

use crate::event::{AppendSeq, Effect, Event};
use crate::flush::{FlushQueue, PostFlushAction};
use crate::message::{MergeMessage, PeerMessage, RaftHeartbeat, RaftHeartbeatResponse};
use crate::raft::{GroupReady, Outbox};

/// The capacity that a list of events or effects keeps after a large iteration.
pub(crate) const KEPT_CAPACITY: usize = 1024;

/// The output of one iteration, grouped by kind until [`finish`](Self::finish) orders it. The next
/// iteration uses the same lists again.
#[derive(Default)]
pub(crate) struct IterationOutput {
    /// Completed engine batches, interleaved with the effects that read the engine between them.
    engine_effects: Vec<Effect>,
    /// The engine changes of all ranges since the last effect that reads the engine.
    pub(crate) batch: WriteBatch,
    /// A reusable buffer in which one range stages its changes before adding them to `batch`. Empty between ranges.
    pub(crate) scratch_batch: WriteBatch,
    pub(crate) log_ops: Vec<LogOp>,
    /// The Raft readies, by range and ready number, that are persisted when `log_ops` are durable.
    pub(crate) readies: Vec<(RangeId, u64)>,
    /// Whether a group can make progress as soon as the log is durable.
    pub(crate) awaits_log: bool,
    /// Messages to send once `log_ops` are durable.
    acks: Vec<(StoreId, PeerMessage)>,
    /// Messages to send immediately.
    pub(crate) messages: Vec<(StoreId, PeerMessage)>,
    pub(crate) heartbeats: BTreeMap<StoreId, Vec<RaftHeartbeat>>,
    pub(crate) heartbeat_responses: BTreeMap<StoreId, Vec<RaftHeartbeatResponse>>,
    /// All effects that have no more specific field.
    pub(crate) effects: Vec<Effect>,
    /// Replies to the commands that this iteration applied.
    pub(crate) replies: Vec<Effect>,
    /// The ranges that applied entries.
    pub(crate) applied: Vec<RangeId>,
    /// The number of entries that those ranges applied.
    pub(crate) entries_applied: u64,
    /// The keys of the bulk requests that were evaluated, and the range of the last such request.
    pub(crate) bulk_keys: usize,
    pub(crate) last_bulk_range: Option<RangeId>,
    /// The bytes that gets have read when they were dispatched.
    pub(crate) immediate_bytes: u64,
    /// Actions to run once this iteration's engine changes are flushed.
    pub(crate) post_flush: Vec<PostFlushAction>,
    /// Whether a replica has arrived from another shard. The iteration then has an engine write and a log append, even
    /// if they are empty. Once these are durable, so is everything that the other shard did for the replica.
    pub(crate) has_adopted: bool,
}

impl IterationOutput {
    /// Adds a group's outgoing messages. The caller has already filled in the heartbeat fields that the group leaves
    /// empty.
    pub(crate) fn send(&mut self, outbox: Outbox) {
        let messages = outbox.messages.into_iter();
        self.messages.extend(messages.map(|(to, envelope)| (to, PeerMessage::Raft(envelope))));
        for (to, heartbeat) in outbox.heartbeats {
            self.heartbeats.entry(to).or_default().push(heartbeat);
        }
        for (to, response) in outbox.heartbeat_responses {
            self.heartbeat_responses.entry(to).or_default().push(response);
        }
    }

    /// Adds a message of a merge from this store, `from`. The receiver may be the same store.
    pub(crate) fn send_merge(&mut self, from: StoreId, to: StoreId, message: MergeMessage) {
        let message = PeerMessage::Merge(Box::new(message));
        if to == from {
            self.effects.push(Effect::Forward(Box::new(Event::Message { from, message })));
        } else {
            self.messages.push((to, message));
        }
    }

    /// Moves a ready's log operations, and the acknowledgements that depend on them, into this iteration's append.
    pub(crate) fn append(&mut self, range: RangeId, ready: &mut GroupReady) {
        self.log_ops.extend(ready.log_ops.drain(..));
        self.acks.extend(ready.acks.drain(..).map(|(to, envelope)| (to, PeerMessage::Raft(envelope))));
        self.readies.extend(ready.number.map(|number| (range, number)));
    }

    /// Adds an effect that reads the engine. The effect sees all changes added so far, and none that are added later.
    pub(crate) fn push_engine_read(&mut self, effect: Effect) {
        self.close_batch();
        self.engine_effects.push(effect);
    }

    /// Returns whether the engine reflects everything applied so far, because this iteration has no pending changes.
    pub(crate) fn engine_is_current(&self) -> bool {
        self.batch.is_empty() && self.engine_effects.is_empty()
    }

    fn close_batch(&mut self) {
        if !self.batch.is_empty() {
            self.engine_effects.push(Effect::Write(take(&mut self.batch)));
        }
    }

    /// Moves the output to `ordered` in execution order: tasks for the read pool, engine writes, the log append,
    /// messages, other effects, and finally the replies to applied commands. Counts the engine changes in `flushes` and
    /// queues the post-flush actions there. The caller must drain `applied` afterwards.
    ///
    /// `append` is the sequence number of the log append, or `None` if there is nothing to append.
    pub(crate) fn finish(&mut self, append: Option<AppendSeq>, flushes: &mut FlushQueue, ordered: &mut Vec<Effect>) {
        // All fields are named, so that a new one cannot carry over into the next iteration unnoticed.
        let Self {
            engine_effects,
            batch,
            scratch_batch,
            log_ops,
            readies,
            awaits_log,
            acks,
            messages,
            heartbeats,
            heartbeat_responses,
            effects,
            replies,
            applied: _,
            entries_applied,
            bulk_keys,
            last_bulk_range,
            immediate_bytes,
            post_flush,
            has_adopted,
        } = self;
        assert!(append.is_some() || log_ops.is_empty(), "{} log operations have no append", log_ops.len());
        assert!(readies.is_empty(), "{} readies have no append", readies.len());
        if take(has_adopted) || !batch.is_empty() {
            engine_effects.push(Effect::Write(take(batch)));
        }
        // A task must see the engine as the iteration saw it when it checked the read. The iteration's own writes may
        // already destroy the replica.
        ordered.extend(effects.extract_if(.., |effect| matches!(effect, Effect::Read(_))));
        engine_effects.iter().filter(|effect| matches!(effect, Effect::Write(_))).for_each(|_| flushes.count_change());
        ordered.append(engine_effects);
        flushes.push(take(post_flush));
        let acks = take(acks);
        if let Some(seq) = append {
            ordered.push(Effect::Append { seq, ops: take(log_ops), acks });
        }
        while let Some((to, batch)) = heartbeats.pop_first() {
            messages.push((to, PeerMessage::RaftHeartbeats(batch)));
        }
        while let Some((to, batch)) = heartbeat_responses.pop_first() {
            messages.push((to, PeerMessage::RaftHeartbeatResponses(batch)));
        }
        ordered.extend(messages.drain(..).map(|(to, message)| Effect::Send { to, message }));
        messages.shrink_to(KEPT_CAPACITY);
        effects.iter().filter(|effect| matches!(effect, Effect::Ingest { .. })).for_each(|_| flushes.count_change());
        for list in [effects, replies] {
            ordered.append(list);
            list.shrink_to(KEPT_CAPACITY);
        }
        if *entries_applied > 0 {
            ordered.push(Effect::Count("flotilla_entries_applied_total", take(entries_applied)));
        }
        (*scratch_batch, *awaits_log, *bulk_keys, *last_bulk_range) = (WriteBatch::default(), false, 0, None);
        *immediate_bytes = 0;
    }
}
