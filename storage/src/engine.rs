//! The interface of the KV engine: the ordered key-value store that holds the state of all replicas of one store.
//!
//! Both implementations, [`crate::rocks`] and [`crate::memory`], guarantee the following:
//! - A [`WriteBatch`] is atomic, and after a crash the engine is in a state that it had at some earlier instant
//!   (docs/design/durability.md, law 1).
//! - A write is not durable by itself. [`Engine::flush`] makes all earlier writes durable.
//! - [`Engine::get_flushed`] sees only data that would survive a crash.
//! - [`Engine::ingest`] is atomic, and durable when it returns. The caller must flush first, or a crash could
//!   keep the ingested data but lose earlier writes.
//!
//! Any call may block on disk I/O, so never call the engine from a tokio thread.

mod batch;
pub mod nonblocking;
pub mod sorted;
pub(crate) mod sst;

use std::sync::Arc;

use bytes::Bytes;
use thiserror::Error;

pub use self::batch::{Change, WriteBatch};
use self::sst::SstFile;
use crate::gc::GcThresholds;
use crate::keys::PhysicalSpan;

/// The size at which a data block of an SST ends, in bytes before compression.
pub const SST_BLOCK_BYTES: usize = 8 << 10;

/// A failure of the KV engine. Except after [`EngineError::WouldBlock`], callers do not retry: they mark the
/// replica as damaged or stop the store.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum EngineError {
    /// The disk reported an I/O error, or the engine rejects writes after an earlier one.
    #[error("failed to {action}: {cause}")]
    Io {
        /// The operation that failed, as a verb phrase such as "write a batch".
        action: &'static str,
        /// The underlying error message.
        cause: String,
    },
    /// A checksum does not match, or a record cannot be decoded.
    #[error("corrupt data while trying to {action}: {cause}")]
    Corrupt {
        /// The operation that failed, as a verb phrase such as "read a lock".
        action: &'static str,
        /// A description of the corruption.
        cause: String,
    },
    /// A compaction has met a damaged SST, after which the engine rejects all writes. The damage is recorded, so the
    /// engine works without compactions once it is opened again. Holds the error of the compaction.
    #[error("a compaction has found a damaged file: {0}")]
    NeedsReopen(String),
    /// The disk is full.
    #[error("the disk is full")]
    DiskFull,
    /// A read on a non-blocking reader failed, because the data is not in memory or takes too long to read. Nothing is
    /// wrong with the engine, and the read succeeds on an ordinary reader.
    #[error("the read cannot be completed without blocking")]
    WouldBlock,
}

/// A bidirectional iterator over the keys in the bounds [lower, upper) that were passed to [`Reader::cursor`].
///
/// Each positioning call returns whether the cursor is now on a key. `key` and `value` are valid from a call that
/// returned `Ok(true)` until the next positioning call.
pub trait Cursor {
    /// Moves to the first key within the bounds that is at or above `key`.
    ///
    /// # Errors
    /// Fails on a read error, after which the cursor must not be used.
    fn seek(&mut self, key: &[u8]) -> Result<bool, EngineError>;
    /// Moves to the last key within the bounds that is strictly below `key`.
    ///
    /// # Errors
    /// Fails on a read error, after which the cursor must not be used.
    fn seek_before(&mut self, key: &[u8]) -> Result<bool, EngineError>;
    /// Moves to the next key.
    ///
    /// # Errors
    /// Fails on a read error, after which the cursor must not be used.
    fn next(&mut self) -> Result<bool, EngineError>;
    /// Moves to the previous key.
    ///
    /// # Errors
    /// Fails on a read error, after which the cursor must not be used.
    fn prev(&mut self) -> Result<bool, EngineError>;
    /// Returns the key at the current position.
    fn key(&self) -> &[u8];
    /// Returns the value at the current position.
    fn value(&self) -> &[u8];
    /// Returns how many deleted keys the engine has stepped over since the cursor was created. RocksDB keeps a
    /// tombstone of each until it is compacted. The count may include the steps of other cursors on the same thread.
    ///
    /// A cursor that wraps another cursor must forward this call.
    fn deleted_skipped(&self) -> u64 {
        0
    }
}

/// Read access to the engine's live state or to an engine snapshot.
pub trait Reader {
    /// Returns the value of `key`, or `None` if the key does not exist.
    ///
    /// # Errors
    /// Fails on an I/O error or corrupt data.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;
    /// Creates an unpositioned cursor over [lower, upper).
    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a>;
    /// Returns the first key-value pair in [seek, upper) whose key has the same [`crate::keys::filter_prefix`] as
    /// `seek`.
    ///
    /// This finds the newest version of a key at or below a timestamp, or the first lock on a key, and uses the prefix
    /// bloom filters. `seek` must therefore be a complete version or lock key. A bare prefix finds nothing.
    ///
    /// # Errors
    /// Fails on an I/O error or corrupt data.
    fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError>;
}

/// Writes one SST for later ingestion. An unfinished file stays on disk until [`Engine::discard_ssts`] removes it.
pub trait SstBuilder: Send + Sync {
    /// Adds key-value pairs. The keys must be ascending and greater than all keys added before.
    ///
    /// # Errors
    /// Fails on an I/O error, a full disk, or keys that are out of order.
    fn add(&mut self, pairs: &[(Vec<u8>, Bytes)]) -> Result<(), EngineError>;
    /// Finishes the file. Ingesting it will clear [start, end) and then write its pairs, which must lie in that span.
    ///
    /// # Errors
    /// Fails on an I/O error or a full disk.
    fn finish(self: Box<Self>, start: &[u8], end: &[u8]) -> Result<(), EngineError>;
}

/// The KV engine of a store, shared by all of the store's threads.
pub trait Engine: Reader + Send + Sync + 'static {
    /// Takes an engine snapshot: a consistent read-only view of the current state.
    ///
    /// Until it is dropped, the snapshot pins the files it needs and delays GC thresholds that are published later.
    fn snapshot(&self) -> Box<dyn Reader + Send>;
    /// Applies a batch atomically to the live state. The batch is not durable until the next flush.
    ///
    /// # Errors
    /// Fails on an I/O error or a full disk, in which case nothing was applied.
    fn write(&self, batch: &WriteBatch) -> Result<(), EngineError>;
    /// Flushes the memtables, making all earlier writes durable.
    ///
    /// # Errors
    /// Fails on an I/O error, after which the engine rejects all writes.
    fn flush(&self) -> Result<(), EngineError>;
    /// Returns the value that `key` would have after a crash at this moment.
    ///
    /// # Errors
    /// Fails on an I/O error or corrupt data.
    fn get_flushed(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;
    /// Starts an SST called `name` for a later [`Engine::ingest`].
    ///
    /// # Errors
    /// Fails on an I/O error or a full disk.
    fn begin_sst(&self, name: &str) -> Result<Box<dyn SstBuilder>, EngineError>;
    /// Builds a complete SST called `name` in one call.
    ///
    /// # Errors
    /// Fails on an I/O error, a full disk, or keys that are out of order.
    fn build_sst(&self, name: &str, file: &SstFile) -> Result<(), EngineError> {
        let mut builder = self.begin_sst(name)?;
        builder.add(&file.pairs)?;
        builder.finish(&file.start, &file.end)
    }
    /// Ingests the named SSTs atomically. They are durable when the call returns.
    ///
    /// The caller must first flush all writes that overlap the files.
    ///
    /// # Errors
    /// Fails on an I/O error, or if a file is missing or corrupt.
    fn ingest(&self, names: &[String]) -> Result<(), EngineError>;
    /// Deletes all SSTs, finished or not, that have not been ingested and whose name starts with `prefix`.
    ///
    /// # Errors
    /// Fails on an I/O error.
    fn discard_ssts(&self, prefix: &str) -> Result<(), EngineError>;
    /// Compacts `span` to reclaim the disk space of deleted data. Blocks until done, which may take long.
    /// [`Engine::check_health`] reports a failure, as it does for [`Engine::collect`].
    fn reclaim(&self, span: &PhysicalSpan);
    /// Returns the GC thresholds that this engine's compaction filters use.
    fn gc(&self) -> &Arc<GcThresholds>;
    /// Compacts `span` down to the bottommost level to drop versions that the active GC thresholds make invisible.
    ///
    /// Blocks until done, which may take long. As in an automatic compaction, some garbage may remain (see
    /// [`crate::gc::Collector`]).
    fn collect(&self, span: &PhysicalSpan);
    /// Estimates the size in bytes of each span. Unflushed writes may be missing, and deleted data may still count.
    fn approximate_bytes(&self, spans: &[PhysicalSpan]) -> Vec<u64>;
    /// Returns how close the engine is to a write stall, in percent. At 100, the engine delays writes until flushes and
    /// compactions catch up. Cheap enough to call many times a second.
    fn backlog(&self) -> u8;
    /// Reports whether the write load is currently low. Once it has been low for as long as an L0 compaction would
    /// take, the engine starts one early. Call this periodically: the engine decides only during the call.
    ///
    /// # Errors
    /// Fails on an I/O error or a full disk. A failure affects only performance.
    fn set_low_write_load(&self, low: bool) -> Result<(), EngineError>;
    /// Rebuilds the parts of in-memory indexes that were given up. Call this periodically on a background thread. It
    /// affects only the cost of reads, and usually returns at once.
    fn maintain(&self) {}
    /// Verifies that the engine can still keep its data. Call this periodically: no other call reports a deleted file,
    /// and only a write reports a failed compaction. An engine without files and background work has nothing to check.
    ///
    /// # Errors
    /// Fails if a background flush or compaction has failed, or if a file that the engine needs is missing.
    fn check_health(&self) -> Result<(), EngineError> {
        Ok(())
    }
    /// Returns the size of the engine's data in bytes, for replica placement and admission control.
    fn used_bytes(&self) -> u64;
    /// Returns the engine's current memory usage.
    fn memory(&self) -> EngineMemory;
}

/// Memory usage of the engine, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EngineMemory {
    /// Bytes in the block cache.
    pub cache: u64,
    /// Bytes in memtables.
    pub memtables: u64,
}
