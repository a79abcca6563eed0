//! Accounting for CPU time, so that a statement yields, and can be cancelled, however expensive its rows are.
//!
//! Work is estimated in steps. A step is about the cost of processing one byte, a few nanoseconds at most. Unlike a
//! clock, this is cheap to read and gives the same schedule in every run of the simulator.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::channel::oneshot;
use parking_lot::Mutex;

use super::yield_now;
use crate::error::Result;
use crate::value::Datum;

/// The work after which other tasks may run.
const STEPS_PER_YIELD: usize = 4 << 20;

/// The queue in which the statements of one user wait when they yield. They return to the scheduler one after the
/// other, so other users wait behind a few of them, however many there are.
#[derive(Debug, Default)]
pub(crate) struct Turns(Mutex<Option<oneshot::Receiver<()>>>);

impl Turns {
    async fn wait(&self) {
        // Dropping the sender lets the next statement go on, also if this one is cancelled while it waits.
        let (_sender, receiver) = oneshot::channel();
        let previous = self.0.lock().replace(receiver);
        if let Some(previous) = previous {
            let _ = previous.await;
        }
        yield_now().await;
    }
}

/// The work that a statement has done since it last yielded. Clones share the count, and belong to one task.
#[derive(Debug, Clone, Default)]
pub(crate) struct WorkMeter(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    steps: AtomicUsize,
    /// The value of `steps` when the statement was last known not to be interrupted.
    checked: AtomicUsize,
    turns: Arc<Turns>,
}

impl WorkMeter {
    /// Maximum work of something that cannot yield, such as the evaluation of one expression.
    pub(crate) const STEPS_MAX: usize = 256 << 20;
    /// The work after which something that cannot yield checks whether it has been interrupted.
    pub(crate) const STEPS_PER_CHECK: usize = 1 << 20;

    /// Creates the meter of a session whose user has the queue `turns`.
    pub(crate) fn new(turns: Arc<Turns>) -> Self {
        Self(Arc::new(Counts { turns, ..Counts::default() }))
    }

    pub(crate) fn steps(&self) -> usize {
        self.0.steps.load(Ordering::Relaxed)
    }

    pub(crate) fn add(&self, steps: usize) {
        // There is only one writer, so this needs no atomic addition, which would be slow for each node of each row.
        self.0.steps.store(self.steps().saturating_add(steps), Ordering::Relaxed);
    }

    /// Calls `check` if there has been enough work since it last succeeded.
    pub(super) fn check_if_due(&self, check: impl FnOnce() -> Result<()>) -> Result<()> {
        if self.steps().saturating_sub(self.0.checked.load(Ordering::Relaxed)) >= Self::STEPS_PER_CHECK {
            check()?;
            self.0.checked.store(self.steps(), Ordering::Relaxed);
        }
        Ok(())
    }

    /// Accounts for reading or building `values`.
    pub(crate) fn add_values(&self, values: &[Datum]) {
        self.add(values.iter().map(Datum::work_steps).sum());
    }

    /// Lets other tasks run if there has been enough work. Every loop over rows calls this.
    pub(crate) async fn yield_if_due(&self) {
        if self.steps() >= STEPS_PER_YIELD {
            self.0.steps.store(0, Ordering::Relaxed);
            self.0.checked.store(0, Ordering::Relaxed);
            // This future is part of that of every row, which must stay small.
            Box::pin(self.0.turns.wait()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn the_statements_of_a_user_resume_one_at_a_time_and_in_order() {
        let turns = Turns::default();
        let mut waiting: Vec<_> = (0..4).map(|_| Box::pin(turns.wait())).collect();
        assert!(waiting.iter_mut().all(|wait| wait.now_or_never().is_none()));
        while !waiting.is_empty() {
            assert!(waiting[1..].iter_mut().all(|wait| wait.now_or_never().is_none()));
            let mut first = waiting.remove(0);
            assert!((0..2).any(|_| (&mut first).now_or_never().is_some()));
        }
    }
}
