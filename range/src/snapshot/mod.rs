//! Snapshots: the content of a range on its way to a replica that the log cannot bring up to date any more.
//!
//! ```text
//!  leader's fleet ─► SendSnapshot ─► frames ═ bulk lane ═► intake ─► SnapshotReceived ─► receiver's fleet
//!  (outgoing)                       SnapshotSent ◄─┘                  (incoming) ─► Ingest ─► Ingested ─► log reset
//! ```

pub mod frames;
mod incoming;
mod outgoing;
pub mod receiver;

pub(crate) use incoming::{IncomingSnapshots, Stage};
pub(crate) use outgoing::{CATCH_UP_BYTES_MAX, LogSize, OutgoingSnapshots, Transfer};
