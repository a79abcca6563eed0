//! Accounting for CPU time, so that a statement yields, and can be cancelled, however expensive its rows are.
//!
//! Work is estimated in steps. A step is about the cost of processing one byte, a few nanoseconds at most. Unlike a
//! clock, this is cheap to read and gives the same schedule in every run of the simulator.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::yield_now;
use crate::value::Datum;

/// The work after which other tasks may run.
const STEPS_PER_YIELD: usize = 4 << 20;

/// The work that a statement has done since it last yielded. Clones share the count, and belong to one task.
#[derive(Debug, Clone, Default)]
pub(crate) struct WorkMeter(Arc<AtomicUsize>);

impl WorkMeter {
    /// Maximum work of something that cannot yield, such as the evaluation of one expression.
    pub(crate) const STEPS_MAX: usize = 256 << 20;

    pub(crate) fn steps(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn add(&self, steps: usize) {
        // There is only one writer, so this needs no atomic addition, which would be slow for each node of each row.
        self.0.store(self.steps().saturating_add(steps), Ordering::Relaxed);
    }

    /// Accounts for reading or building `values`.
    pub(crate) fn add_values(&self, values: &[Datum]) {
        self.add(values.iter().map(Datum::work_steps).sum());
    }

    /// Lets other tasks run if there has been enough work. Every loop over rows calls this.
    pub(crate) async fn yield_if_due(&self) {
        if self.steps() >= STEPS_PER_YIELD {
            self.0.store(0, Ordering::Relaxed);
            yield_now().await;
        }
    }
}
