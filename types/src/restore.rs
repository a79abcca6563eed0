//! The protocol between a restore job and the ranges that it loads (docs/design/durability.md, "Offline ranges").
//!
//! A job takes its ranges *offline*: they reject clients, and accept only that job's operations for its current phase.
//!
//! ```text
//!  no state, or an earlier job has ended ──► Loading ──► Clearing ──► Ended
//!                    │                          └───────────────────────▲
//!                    └──────────────────► ReadOnly ─────────────────────┘
//! ```
//!
//! A range's state never moves backwards, so it also rejects the delayed requests of a former owner of the job. A
//! standby writes a key again and again, and therefore divides `Loading` into *steps*.

use std::fmt;

use bytes::Bytes;

use crate::{Key, KeySpan};

/// The progress of a restore job in one range. The range is offline in every phase except `Ended`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RestorePhase {
    /// The job checks that the range is empty, and writes rows.
    Loading,
    /// The job has failed or was cancelled, and deletes the rows that it wrote.
    Clearing,
    /// The job has demoted the cluster. The leaseholder still serves reads. Needs cluster version 16.
    ReadOnly,
    /// The job no longer uses the range.
    Ended,
}

impl fmt::Display for RestorePhase {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Loading => "loading",
            Self::Clearing => "clearing",
            Self::ReadOnly => "read-only",
            Self::Ended => "ended",
        })
    }
}

/// The latest restore job that has used a range. States are ordered by job, phase and step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RestoreState {
    /// The id of the job. Later jobs have higher ids.
    pub job: u64,
    /// The phase of the job in this range.
    pub phase: RestorePhase,
    /// The last step of `Loading` that has reached this range, and zero in the other phases. Any other value than zero
    /// needs cluster version 16.
    pub step: u64,
}

impl RestoreState {
    /// Returns the state at the beginning of `phase`.
    #[must_use]
    pub const fn new(job: u64, phase: RestorePhase) -> Self {
        Self { job, phase, step: 0 }
    }

    /// Returns whether a range in this state rejects the writes of clients.
    #[must_use]
    pub fn is_offline(self) -> bool {
        self.phase != RestorePhase::Ended
    }

    /// Returns whether a range may change from `current` to this state. The state must increase, and only the job that
    /// took a range offline may change it.
    #[must_use]
    pub fn may_follow(self, current: Option<Self>) -> bool {
        if self.phase == RestorePhase::Clearing || self.step > 0 {
            // A range loses its state in a recovery from a lost quorum, and may then hold the writes of clients.
            return current.is_some_and(|it| (it.job, it.phase) == (self.job, RestorePhase::Loading) && self > it);
        }
        current.is_none_or(|current| self > current && (self.job == current.job || !current.is_offline()))
    }
}

/// An operation of a restore job on one range. Every operation is idempotent, and so needs no request id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoreOp {
    /// Advances the range's state. The response is `Reply::Admin`, with the descriptor as of the change.
    SetPhase {
        /// A key of the range.
        key: Key,
        /// The whole span that the job restores. The state of a range that extends beyond it does not change.
        span: KeySpan,
        /// The new phase.
        phase: RestorePhase,
        /// The new step.
        step: u64,
    },
    /// Writes rows at a current timestamp, in phase `Loading`.
    Load {
        /// The keys, sorted and distinct, with their values. `None` deletes a key, and needs cluster version 16.
        rows: Vec<(Key, Option<Bytes>)>,
        /// The step in which the range must be.
        step: u64,
    },
    /// Scans one page of a span for a key whose newest version has a value, in phase `Loading`. The response is
    /// `Reply::Scan`, with at most one row. In phase `ReadOnly`, it has none, and only shows that the page has no
    /// intents.
    FirstRow(KeySpan),
    /// Deletes the first keys of a span, in phase `Clearing`. The response is `WriteResult::Deleted`.
    Clear(KeySpan),
}

impl RestoreOp {
    /// Returns the keys that the range must own, or `None` if there are no rows to load.
    #[must_use]
    pub fn span(&self) -> Option<KeySpan> {
        match self {
            Self::SetPhase { key, .. } => Some(KeySpan::point(key.clone())),
            Self::Load { rows, .. } => Some(KeySpan { start: rows.first()?.0.clone(), end: rows.last()?.0.next() }),
            Self::FirstRow(span) | Self::Clear(span) => Some(span.clone()),
        }
    }
}
