//! Memory that a turn will need. Over very many ranges it is far from the processor, which would wait for one piece after the other; asked
//! for all of them before it needs any, it fetches many at a time.

use std::hint::black_box;

use flotilla_storage::log::LogEntry;
use flotilla_types::RangeId;

use super::RaftStore;
use crate::event::Event;
use crate::message::PeerMessage;

/// Bytes that the processor fetches at once, and how many such of an entry are asked for: from there on it reads ahead by itself.
const LINE: usize = 64;
const LINES: usize = 8;

/// Looks at entries that are about to be applied. A follower got them one by one, up to a heartbeat ago.
pub(super) fn look_at_entries(entries: &[LogEntry]) {
    let lines = entries.iter().flat_map(|entry| entry.data.iter().step_by(LINE).take(LINES));
    black_box(lines.fold(0, |seen, next| seen ^ next));
}

impl RaftStore {
    /// Looks at the replicas that these events are for.
    pub(super) fn look_ahead(&self, events: &[Event]) {
        let look = |range: &RangeId| self.replicas.get(range).map_or(0, |replica| replica.glance());
        let seen = events.iter().map(|event| match event {
            Event::Message { message: PeerMessage::Raft(envelope), .. } => look(&envelope.range),
            Event::Message { message: PeerMessage::Acks(acks), .. } => {
                acks.iter().fold(0, |seen, ack| seen ^ look(&ack.range))
            }
            Event::Request { request, .. } => look(&request.range),
            _ => 0,
        });
        // Nothing is made of it, and the compiler is not to find out.
        black_box(seen.fold(0, |seen, next| seen ^ next));
    }
}
