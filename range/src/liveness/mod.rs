//! Store liveness: tracks which stores support this one, and which stores it supports (docs/design/leases.md, section
//! 2).
//!
//! Two stores that share a range support each other for bounded periods, and leader leases are built on that support.
//! No single range, record or process is on the path of every renewal. [`Liveness`] is the pure state machine of one
//! store: it takes events and the time, and returns effects. The node drives it from a dedicated thread, so that a busy
//! raftstore cannot delay support, and publishes a [`SupportView`] to the raftstore.
//!
//! ```text
//!                                                    record durable, if the epoch is new
//!  tick ──► Heartbeat{epoch, until ≤ bound} ──► supporter ──► HeartbeatResponse{epoch, until}
//!  supporter's clock ≥ until ──► record := (epoch + 1, inactive) durable ──► SupportWithdrawn
//! ```
//!
//! Safety depends on making state durable before acting on it: the HLC upper bound before a heartbeat requests support
//! up to it, a new epoch before it is granted, and a withdrawal before any replica drops its lead support.
//! A heartbeat itself waits for no write, so support can be much shorter than a tolerated disk stall (`pace`).
//! [`ClockWatch`] detects when the store's own clock cannot be trusted (docs/design/leases.md, 1.4).
//! The heartbeats also carry the measurements by which a store compares its health with that of its peers (`health`).
//!
//! Not implemented: omitting unchanged hints from a heartbeat.

mod failures;
mod health;
mod pace;
mod records;
mod state;
#[cfg(test)]
mod tests;
mod view;
mod watch;

pub use health::{Delays, FILE_DELAY_MAX, HealthReport, HealthVerdict, LocalHealth};
pub use pace::LivenessConfig;
pub use records::{decode_bound, decode_support, encode_bound, encode_support};
pub use state::{
    Heartbeat, HeartbeatResponse, Liveness, LivenessEffect, LivenessEvent, LivenessMessage, LivenessNow, LogWriteSeq,
    RestoreError, SupportRecord,
};
pub use view::{SupportHint, SupportView};
pub use watch::{ClockVerdict, ClockWatch, SuspendReason};
