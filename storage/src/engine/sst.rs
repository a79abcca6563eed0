//! The contents of an SST. A received Raft snapshot enters the engine as SSTs (docs/design/durability.md, "Snapshots").

use bytes::Bytes;

/// The contents of an SST, or of part of one. All keys of a file have the same first byte (see [`crate::keys`]).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SstFile {
    /// Inclusive start of the span that ingestion clears first. All pairs lie in this span.
    pub start: Vec<u8>,
    /// Exclusive end of the span.
    pub end: Vec<u8>,
    /// The key-value pairs, sorted by key.
    pub pairs: Vec<(Vec<u8>, Bytes)>,
}
