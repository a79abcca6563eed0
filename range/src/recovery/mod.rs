//! Recovery from the permanent loss of a quorum (docs/design/recovery.md).
//!
//! ```text
//!  survey ──────────► plan ──────────► stage ──────────► rewrite
//!  each running       a pure function  each running      each store at its next start,
//!  store              of the surveys   store             before the raftstore exists
//! ```
//!
//! Recovery never repairs a Raft group. It destroys all replicas of a span that has no quorum, and creates a new range
//! with one voter over the most recent surviving copy of the span's data. The running raftstore takes no part in this.
//!
//! The functions here use only the storage traits, so the node and the tests in virtual time run the same code. The
//! caller must make every surviving store reject the removed ones, and [`announce`] the plan to it, before it
//! stages the plan on any.

mod codec;
mod plan;
mod rewrite;
mod survey;
mod tail;
#[cfg(test)]
mod tests;
mod transactions;

pub use plan::{NodeSurvey, Plan, PlanError, PlannedRange, Source, plan};
pub use rewrite::{Staged, announce, rewrite, stage, staged};
pub use survey::{ReplicaSurvey, StoreSurvey, survey};
pub use transactions::{AffectedTxn, RecordState, TxnFragment};

use flotilla_storage::engine::EngineError;
use flotilla_storage::log::LogFatal;
use flotilla_types::{RangeId, RecordError};
use thiserror::Error;

use crate::raftstore::boot::BootError;

/// A store could not perform its part of a recovery. The operation can be repeated.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RecoveryError {
    /// The engine failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The Raft log could not be written.
    #[error(transparent)]
    Log(#[from] LogFatal),
    /// The state of a replica could not be loaded.
    #[error(transparent)]
    Replica(#[from] BootError),
    /// A stored record is corrupt.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The split that created this range is not in the engine yet, normally because the store has just started.
    #[error("the split that created {0} is still being applied; retry in a few seconds")]
    PendingSplit(RangeId),
}
