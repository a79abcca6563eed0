//! The lifecycle of nodes: draining, decommissioning and removal (docs/design/cluster.md).
//!
//! ```text
//!  active ◄──► draining
//!    ▲            │
//!    │            ▼
//!    └───► decommissioning ───► removed
//! ```
//!
//! A node returns to active when it is recommissioned or its job is cancelled, and a draining node also when it
//! restarts.
//!
//! This module only decides each node's [`Membership`](flotilla_placement::Membership). The placement driver
//! [reads](read) it and moves the leaders and replicas. A job per node follows the driver's progress, and removes a
//! decommissioning node once it is empty.
//!
//! # Guarantees
//!
//! - The memberships of all nodes are one record, which every transition locks. A safety check therefore sees the
//!   effects of all earlier transitions, and of two concurrent requests that exclude each other, one is refused.
//! - A transition, the creation or cancellation of its job, and its event are one transaction. Repeating a request has
//!   no further effect.
//! - At least one node is active or draining. Removal is final.
//! - A node is either removed or recommissioned, never both: the removal is the last transaction of its job, and fails
//!   if the job was cancelled.

mod jobs;
mod progress;
mod record;
mod transitions;

pub use self::jobs::register_jobs;
pub use self::progress::{DriverProgress, Remaining, some_ranges};
pub use self::record::{Memberships, read};
pub use self::transitions::{Check, NodeChange, Nodes, check_known, last_recovery, tables_repaired_at};
