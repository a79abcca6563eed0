//! The way back of answers: from the fleet's thread to the callers' runtime, one hand-over for each turn.
//!
//! Waking each caller from the fleet's thread costs a queue's lock and often a sleeping thread's wake-up, for each of them. Here the
//! runtime wakes them itself, one after the other, so that what they send leaves together, too.

use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::callers::Answer;

/// Turns whose answers wait. A runtime that is further behind is woken by each answer itself.
const TURNS_MAX: usize = 64;

/// Answers and who waits for them.
pub(crate) type Turn = Vec<(oneshot::Sender<Answer>, Answer)>;

/// See the module's page. The task behind it ends with it.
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
        // Who gave up waiting is not told.
        let _ = caller.send(answer);
    }
}
