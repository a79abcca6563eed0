//! Raft snapshots: transfer a range's data to a replica that cannot catch up from the log.
//!
//! ```text
//!  leader:    SendSnapshot ─► FrameWriter ═══ bulk connection ═══╗      ─► SnapshotSent
//!  receiver:  SnapshotReceiver ◄═════════════════════════════════╝
//!               └─► SnapshotReceived ─► Ingest ─► Ingested ─► log reset
//! ```
//!
//! `frames` defines the wire format and `receiver` builds SSTs from it; the I/O layer runs both. `outgoing` and
//! `incoming` track the transfers of a store for the raftstore.

pub mod frames;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod incoming;
mod outgoing;
pub mod receiver;

pub(crate) use incoming::{IncomingSnapshots, Stage};
pub(crate) use outgoing::{CATCH_UP_BYTES_MAX, LogSize, OutgoingSnapshots, Transfer};
