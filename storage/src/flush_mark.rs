//! The flush mark: one record that shows how much of the KV engine's history is durable (docs/design/durability.md,
//! "Apply").
//!
//! The store counts its engine writes and periodically stores the count under [`keys::flush_mark`]. A crash loses only
//! a suffix of the writes, so once the record is visible in flushed data, all earlier writes are flushed too. One read
//! per store thus replaces one read per range. The count restarts at each boot, so the record includes the boot number.

use bytes::Bytes;
use flotilla_types::{RecordReader, RecordWriter};

use crate::engine::{Engine, EngineError, WriteBatch};
use crate::keys;

const VERSION: u8 = 1;

/// Writes a flush mark stating that `count` engine writes of boot number `boot` precede it.
///
/// # Errors
/// Fails on an I/O error or a full disk.
pub fn put(engine: &dyn Engine, boot: u32, count: u64) -> Result<(), EngineError> {
    let mut batch = WriteBatch::default();
    batch.put(keys::flush_mark(), Bytes::from(RecordWriter::new(VERSION).u32(boot).u64(count).finish()));
    engine.write(&batch)
}

/// Returns the count in the newest flushed mark: at least that many writes of this boot would survive a crash. Returns
/// zero if no mark of this boot has been flushed.
///
/// # Errors
/// Fails if the mark cannot be read or decoded.
pub fn flushed(engine: &dyn Engine, boot: u32) -> Result<u64, EngineError> {
    let Some(bytes) = engine.get_flushed(&keys::flush_mark())? else { return Ok(0) };
    let read = || {
        let mut record = RecordReader::new("flush mark", VERSION, &bytes)?;
        let found = (record.u32()?, record.u64()?);
        record.end()?;
        Ok(found)
    };
    let (mark_boot, count) = read().map_err(|error: flotilla_types::RecordError| EngineError::Corrupt {
        action: "read the flush mark",
        cause: error.to_string(),
    })?;
    Ok(if mark_boot == boot { count } else { 0 })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::MemoryEngine;

    #[test]
    fn mark_counts_only_when_flushed_and_from_the_same_boot() {
        let engine = MemoryEngine::new();
        assert_eq!(flushed(&engine, 1), Ok(0));
        put(&engine, 1, 7).unwrap();
        assert_eq!(flushed(&engine, 1), Ok(0), "not flushed yet");
        engine.flush().unwrap();
        put(&engine, 1, 9).unwrap();
        assert_eq!(flushed(&engine, 1), Ok(7));
        assert_eq!(flushed(&engine, 2), Ok(0), "a mark from another boot is ignored");
    }
}
