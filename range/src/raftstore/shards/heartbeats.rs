//! Combines the Raft heartbeats of all shards into one message per peer (docs/design/leases.md, 7.1).
//!
//! Shards do not iterate at the same instant, so each holds its heartbeats and heartbeat responses back for a moment.
//! Every shard that has added some waits for the same deadline, and the first to reach it sends them all. A stalled
//! shard therefore delays nobody else's heartbeats. Delaying a message is always safe.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::StoreId;
use parking_lot::Mutex;

use crate::iteration::IterationOutput;
use crate::message::{RaftHeartbeat, RaftHeartbeatResponse};

/// Heartbeats wait for at most the heartbeat interval divided by this.
const DELAYS_PER_INTERVAL: u32 = 100;

#[derive(Debug, Default)]
struct Waiting {
    heartbeats: BTreeMap<StoreId, Vec<RaftHeartbeat>>,
    responses: BTreeMap<StoreId, Vec<RaftHeartbeatResponse>>,
    /// The monotonic time at which to send them, if there are any.
    deadline: Option<Duration>,
}

/// One shard's access to the waiting heartbeats, which its clones share.
#[derive(Debug, Clone)]
pub(super) struct HeartbeatCoalescer {
    waiting: Arc<Mutex<Waiting>>,
    delay: Duration,
    /// The deadline of the heartbeats that this shard has added.
    deadline: Option<Duration>,
}

impl HeartbeatCoalescer {
    pub(super) fn new(heartbeat_interval: Duration) -> Self {
        Self { waiting: Arc::default(), delay: heartbeat_interval / DELAYS_PER_INTERVAL, deadline: None }
    }

    pub(super) const fn next_wake(&self) -> Option<Duration> {
        self.deadline
    }

    /// Takes the heartbeats out of an iteration's output, and puts in those of all shards if they are due.
    pub(super) fn exchange(&mut self, mono: Duration, out: &mut IterationOutput) {
        let has_new = !out.heartbeats.is_empty() || !out.heartbeat_responses.is_empty();
        if !has_new && self.deadline.is_none_or(|at| mono < at) {
            return;
        }
        let mut waiting = self.waiting.lock();
        move_all(&mut out.heartbeats, &mut waiting.heartbeats);
        move_all(&mut out.heartbeat_responses, &mut waiting.responses);
        self.deadline = has_new.then(|| *waiting.deadline.get_or_insert(mono + self.delay));
        if waiting.deadline.is_some_and(|at| at <= mono) {
            let Waiting { heartbeats, responses, .. } = std::mem::take(&mut *waiting);
            (out.heartbeats, out.heartbeat_responses, self.deadline) = (heartbeats, responses, None);
        }
    }
}

fn move_all<T>(from: &mut BTreeMap<StoreId, Vec<T>>, to: &mut BTreeMap<StoreId, Vec<T>>) {
    std::mem::take(from).into_iter().for_each(|(store, items)| to.entry(store).or_default().extend(items));
}
