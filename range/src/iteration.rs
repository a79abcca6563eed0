//! What one turn of the fleet gathers over all its ranges, and the order in which it leaves.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_storage::engine::{Reader, WriteBatch};
use flotilla_storage::log::LogOp;
use flotilla_types::{RangeId, StoreId};

use crate::event::{AppendSeq, Effect};
use crate::message::{PeerMessage, RaftHeartbeat, RaftHeartbeatResponse};
use crate::raft::{GroupReady, Outbox};
use crate::raftstore::flush::{AfterFlush, PostFlushAction};

/// When ranges have read for so long in a turn, no further request is begun in it. A thousand reads from a slow disk take seconds, in which
/// no entry would be confirmed, no deadline kept and no lease renewed.
const READING_MAX: Duration = Duration::from_millis(50);

/// The effects of a turn, by kind.
#[derive(Default)]
pub(crate) struct IterationOutput {
    /// Engine changes, and looks at the engine between them.
    done: Vec<Effect>,
    /// Engine changes of all ranges since the last look.
    pub(crate) batch: WriteBatch,
    /// Empty between two ranges: the room for what one of them adds.
    pub(crate) own: WriteBatch,
    pub(crate) log_ops: Vec<LogOp>,
    /// Groups that wait for the log, with their number.
    pub(crate) numbers: Vec<(RangeId, u64)>,
    /// One of them wants to hear at once when the log is durable.
    pub(crate) awaits_log: bool,
    /// To send then.
    acks: Vec<(StoreId, PeerMessage)>,
    pub(crate) messages: Vec<(StoreId, PeerMessage)>,
    pub(crate) beats: BTreeMap<StoreId, Vec<RaftHeartbeat>>,
    pub(crate) heartbeat_responses: BTreeMap<StoreId, Vec<RaftHeartbeatResponse>>,
    pub(crate) effects: Vec<Effect>,
    /// Answers to what the batch writes.
    pub(crate) replies: Vec<Effect>,
    /// Ranges that applied something.
    pub(crate) applied: Vec<RangeId>,
    /// What may be done once the batch is flushed.
    pub(crate) acts: Vec<PostFlushAction>,
    /// At which `time_spent` of the engine no further request is begun. None before `limit_reading`.
    reading_ends: Option<Duration>,
}

impl IterationOutput {
    /// From now on reads count. Those before do not, so that the first range always has time for a request.
    pub(crate) fn limit_reading(&mut self, engine: &dyn Reader) {
        self.reading_ends = Some(engine.time_spent() + READING_MAX);
    }

    /// Whether another request may be begun.
    pub(crate) fn has_time(&self, engine: &dyn Reader) -> bool {
        self.reading_ends.is_none_or(|ends| engine.time_spent() < ends)
    }

    /// Takes up a group's messages. The fleet has filled in the beats.
    pub(crate) fn send(&mut self, sends: Outbox) {
        let messages = sends.messages.into_iter();
        self.messages.extend(messages.map(|(to, envelope)| (to, PeerMessage::Raft(envelope))));
        for (to, beat) in sends.heartbeats {
            self.beats.entry(to).or_default().push(beat);
        }
        for (to, reply) in sends.heartbeat_responses {
            self.heartbeat_responses.entry(to).or_default().push(reply);
        }
    }

    /// Takes up what a group gives to the log.
    pub(crate) fn log(&mut self, range: RangeId, ready: &mut GroupReady) {
        self.log_ops.append(&mut ready.log_ops);
        self.acks.extend(ready.acks.drain(..).map(|(to, envelope)| (to, PeerMessage::Raft(envelope))));
        self.numbers.extend(ready.number.map(|number| (range, number)));
    }

    /// Looks at the engine as it is after everything that was gathered so far.
    pub(crate) fn look(&mut self, effect: Effect) {
        self.close_batch();
        self.done.push(effect);
    }

    /// Whether the engine shows all that was applied so far.
    pub(crate) fn changes_nothing(&self) -> bool {
        self.batch.is_empty() && self.done.is_empty()
    }

    fn close_batch(&mut self) {
        if !self.batch.is_empty() {
            self.done.push(Effect::Write(std::mem::take(&mut self.batch)));
        }
    }

    /// The effects in order: write, append, send, the rest, reply. `append` names the log write, if there is one.
    pub(crate) fn finish(mut self, append: Option<AppendSeq>, flush: &mut AfterFlush) -> Vec<Effect> {
        self.close_batch();
        let mut effects = self.done;
        effects.iter().filter(|effect| matches!(effect, Effect::Write(_))).for_each(|_| flush.count());
        flush.wait(self.acts);
        effects.extend(append.map(|ticket| Effect::Append { seq: ticket, ops: self.log_ops, acks: self.acks }));
        effects.extend(self.messages.into_iter().map(|(to, message)| Effect::Send { to, message }));
        let beats = self.beats.into_iter().map(|(to, beats)| (to, PeerMessage::RaftHeartbeats(beats)));
        let replies = self
            .heartbeat_responses
            .into_iter()
            .map(|(to, replies)| (to, PeerMessage::RaftHeartbeatResponses(replies)));
        effects.extend(beats.chain(replies).map(|(to, message)| Effect::Send { to, message }));
        self.effects.iter().filter(|effect| matches!(effect, Effect::Ingest { .. })).for_each(|_| flush.count());
        effects.extend(self.effects);
        effects.extend(self.replies);
        effects
    }
}
