//! Delivers responses from the raftstore thread to the callers' runtime, in one batch per iteration.
//!
//! Waking each caller from the raftstore thread would take the runtime's queue lock, and often wake a sleeping thread,
//! once per response. Instead, a task on the runtime wakes the callers back to back, which also lets their outgoing
//! messages be batched.

use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::callers::RangeResult;

/// Maximum number of queued batches. If the runtime falls further behind, the raftstore thread wakes callers directly.
const BATCHES_MAX: usize = 64;

/// The responses of one iteration, each with its caller's channel.
pub(crate) type ResponseBatch = Vec<(oneshot::Sender<RangeResult>, RangeResult)>;

/// Hands batches of responses to a task on the runtime. The task exits when this value is dropped.
pub(crate) struct ResponseDispatcher(mpsc::Sender<ResponseBatch>);

impl ResponseDispatcher {
    pub(crate) fn start(runtime: &Handle) -> Self {
        let (sender, mut batches) = mpsc::channel(BATCHES_MAX);
        runtime.spawn(async move {
            while let Some(batch) = batches.recv().await {
                deliver(batch);
            }
        });
        Self(sender)
    }

    pub(crate) fn dispatch(&self, batch: ResponseBatch) {
        if let Err(error) = self.0.try_send(batch) {
            deliver(error.into_inner());
        }
    }
}

fn deliver(batch: ResponseBatch) {
    for (caller, result) in batch {
        // The send fails if the caller has stopped waiting.
        let _ = caller.send(result);
    }
}
