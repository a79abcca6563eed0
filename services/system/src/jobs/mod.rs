//! Jobs: long operations that survive the failure of the node that runs them. The design follows CockroachDB's
//! `pkg/jobs` (docs/design/adr/0019-system-state-in-polled-records.md).
//!
//! A job is a record ([`Job`]) and the code of its kind ([`JobKind`]). [`Jobs`] creates and controls the records. The
//! [`JobRunner`] of every node polls the unfinished ones, and adopts those whose lease is missing or has expired.
//!
//! ```text
//!  pending ──adopt──► running ─────────────────► succeeded
//!    ▲ │               ▲ │ │
//!    │ └──► paused ◄───┼─┘ │ cancel, or a permanent error
//!    └─resume─┴────────┘   ▼
//!                      cancelling ──clean-up──► cancelled, or failed
//! ```
//!
//! Pending and paused jobs can be cancelled too. A running or cancelling job is paused if its owners keep failing,
//! because it may be what makes them fail (see [`RunnerConfig::owner_failures_max`]).
//!
//! # Guarantees
//!
//! - Each adoption increments the job's epoch. Every write by an owner is a transaction that checks the epoch, so a
//!   former owner can store neither a checkpoint nor a result, whatever its clock says.
//! - A job's own writes can join that transaction. They then take effect exactly once.
//! - Everything else that a job does happens at least once, and two owners may overlap briefly.
//! - Every change of state is recorded in the event log, in the same transaction.

mod context;
mod job;
mod runner;
mod store;

pub use self::context::{JobContext, JobKind, JobUpdate};
pub use self::job::{Control, Job, JobId, JobState, Lease, NewJob, Progress, counted};
pub use self::runner::{JobRunner, RunnerConfig};
pub use self::store::Jobs;
pub(crate) use self::store::{find_job, unfinished_job};
