//! Delivers responses from the raftstore thread to the callers' runtime, in one batch per iteration.
//!
//! Waking each caller from the raftstore thread would take the runtime's queue lock, and often wake a sleeping thread,
//! once per response. Instead, a task on the runtime wakes the callers back to back, which also lets their outgoing
//! messages be batched.

use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::callers::Answer;

/// Maximum number of queued batches. If the runtime falls further behind, the raftstore thread wakes callers directly.
const TURNS_MAX: usize = 64;

/// The responses of one iteration, each with its caller's channel.
pub(crate) type Turn = Vec<(oneshot::Sender<Answer>, Answer)>;

/// Hands batches of responses to a task on the runtime. The task exits when this value is dropped.
pub(crate) struct Answers(mpsc::Sender<Turn>);

impl Answers {
    pub(crate) fn start(runtime: &Handle) -> Self {
        let (to, mut turns) = mpsc::channel(TURNS_MAX);
        runtime.spawn(async move {
            while let Some(turn) = turns.recv().await {
                tell(turn);
            }
        });
        Self(to)
    }

    pub(crate) fn give(&self, turn: Turn) {
        if let Err(refused) = self.0.try_send(turn) {
            tell(refused.into_inner());
        }
    }
}

fn tell(turn: Turn) {
    for (caller, answer) in turn {
        // The send fails if the caller has stopped waiting.
        let _ = caller.send(answer);
    }
}
