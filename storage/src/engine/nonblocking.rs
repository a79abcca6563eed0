//! A reader that fails selected reads with `WouldBlock` instead of performing them.
//!
//! The raftstore uses it to bound the work of a read. Tests and the simulator use it to model a block cache.

use bytes::Bytes;

use crate::engine::{Cursor, EngineError, Reader};

/// Wraps a [`Reader`], and fails each lookup or cursor move with [`EngineError::WouldBlock`] unless a predicate allows
/// it.
///
/// The predicate receives the physical key at which the operation starts.
pub struct NonBlocking<'a, F> {
    reader: &'a dyn Reader,
    allows: F,
}

impl<'a, F: Fn(&[u8]) -> bool> NonBlocking<'a, F> {
    /// Creates a reader that performs the operations on `reader` for which `allows` returns true.
    pub const fn new(reader: &'a dyn Reader, allows: F) -> Self {
        Self { reader, allows }
    }
}

fn check(allowed: bool) -> Result<(), EngineError> {
    if allowed { Ok(()) } else { Err(EngineError::WouldBlock) }
}

impl<F: Fn(&[u8]) -> bool> Reader for NonBlocking<'_, F> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        check((self.allows)(key))?;
        self.reader.get(key)
    }

    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        Box::new(NonBlockingCursor { cursor: self.reader.cursor(lower, upper), allows: &self.allows })
    }

    fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        check((self.allows)(seek))?;
        self.reader.first_in_prefix(seek, upper)
    }
}

struct NonBlockingCursor<'a, F> {
    cursor: Box<dyn Cursor + 'a>,
    allows: &'a F,
}

impl<F: Fn(&[u8]) -> bool> Cursor for NonBlockingCursor<'_, F> {
    fn seek(&mut self, key: &[u8]) -> Result<bool, EngineError> {
        check((self.allows)(key))?;
        self.cursor.seek(key)
    }

    fn seek_before(&mut self, key: &[u8]) -> Result<bool, EngineError> {
        check((self.allows)(key))?;
        self.cursor.seek_before(key)
    }

    fn next(&mut self) -> Result<bool, EngineError> {
        check((self.allows)(self.cursor.key()))?;
        self.cursor.next()
    }

    fn prev(&mut self) -> Result<bool, EngineError> {
        check((self.allows)(self.cursor.key()))?;
        self.cursor.prev()
    }

    fn key(&self) -> &[u8] {
        self.cursor.key()
    }

    fn value(&self) -> &[u8] {
        self.cursor.value()
    }

    fn deleted_skipped(&self) -> u64 {
        self.cursor.deleted_skipped()
    }
}
