//! An engine reader that counts what is read through it. The counts limit the work of one iteration and estimate how
//! much data a write turns into garbage.

use std::cell::Cell;

use bytes::Bytes;
use flotilla_storage::engine::{Cursor, EngineError, Reader};
use flotilla_storage::mvcc;

/// Wraps a [`Reader`] and counts the key and value bytes of its MVCC point lookups and cursor reads. Plain `get`s are
/// not counted.
pub(crate) struct MeteredReader<'a> {
    engine: &'a dyn Reader,
    point_bytes: Cell<u64>,
    scan_bytes: Cell<u64>,
    scan_steps: Cell<usize>,
}

impl<'a> MeteredReader<'a> {
    pub(crate) const fn new(engine: &'a dyn Reader) -> Self {
        Self { engine, point_bytes: Cell::new(0), scan_bytes: Cell::new(0), scan_steps: Cell::new(0) }
    }

    /// Returns the bytes of the versions that point lookups found, not counting MVCC tombstones.
    pub(super) const fn point_bytes(&self) -> u64 {
        self.point_bytes.get()
    }

    /// Returns the bytes read through cursors.
    pub(super) const fn scan_bytes(&self) -> u64 {
        self.scan_bytes.get()
    }

    /// Returns the bytes of point lookups and cursors together.
    pub(crate) const fn bytes(&self) -> u64 {
        self.point_bytes() + self.scan_bytes()
    }

    /// Returns the cost of all reads in bytes, including a fixed charge for each cursor step.
    pub(super) const fn cost(&self) -> usize {
        self.bytes() as usize + self.scan_steps.get() * mvcc::STEP_COST_BYTES
    }
}

impl Reader for MeteredReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.engine.get(key)
    }

    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        let cursor = self.engine.cursor(lower, upper);
        Box::new(MeteredCursor { cursor, bytes: &self.scan_bytes, steps: &self.scan_steps })
    }

    fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        let found = self.engine.first_in_prefix(seek, upper)?;
        if let Some((key, value)) = &found
            && !mvcc::is_deletion(value)?
        {
            self.point_bytes.set(self.point_bytes.get() + (key.len() + value.len()) as u64);
        }
        Ok(found)
    }
}

struct MeteredCursor<'a> {
    cursor: Box<dyn Cursor + 'a>,
    bytes: &'a Cell<u64>,
    steps: &'a Cell<usize>,
}

impl Cursor for MeteredCursor<'_> {
    fn seek(&mut self, key: &[u8]) -> Result<bool, EngineError> {
        self.cursor.seek(key)
    }

    fn seek_before(&mut self, key: &[u8]) -> Result<bool, EngineError> {
        self.cursor.seek_before(key)
    }

    fn next(&mut self) -> Result<bool, EngineError> {
        self.cursor.next()
    }

    fn prev(&mut self) -> Result<bool, EngineError> {
        self.cursor.prev()
    }

    fn key(&self) -> &[u8] {
        self.cursor.key()
    }

    fn value(&self) -> &[u8] {
        let value = self.cursor.value();
        self.bytes.set(self.bytes.get() + (self.cursor.key().len() + value.len()) as u64);
        self.steps.set(self.steps.get() + 1);
        value
    }

    fn deleted_skipped(&self) -> u64 {
        self.cursor.deleted_skipped()
    }
}
