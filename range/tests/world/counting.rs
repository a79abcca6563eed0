//! An engine reader that counts the entries read through it.

use std::cell::Cell;

use bytes::Bytes;
use flotilla_storage::engine::{Cursor, EngineError, Reader};

/// Wraps a reader or a cursor, and counts each lookup and each cursor movement.
pub struct Counting<'a, T> {
    pub inner: T,
    pub reads: &'a Cell<u64>,
}

impl<T> Counting<'_, T> {
    fn count<R>(&self, result: R) -> R {
        self.reads.set(self.reads.get() + 1);
        result
    }
}

impl Reader for Counting<'_, &dyn Reader> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.count(self.inner.get(key))
    }

    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        Box::new(Counting { inner: self.inner.cursor(lower, upper), reads: self.reads })
    }

    fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        self.count(self.inner.first_in_prefix(seek, upper))
    }
}

impl Cursor for Counting<'_, Box<dyn Cursor + '_>> {
    fn seek(&mut self, key: &[u8]) -> Result<bool, EngineError> {
        let found = self.inner.seek(key);
        self.count(found)
    }

    fn seek_before(&mut self, key: &[u8]) -> Result<bool, EngineError> {
        let found = self.inner.seek_before(key);
        self.count(found)
    }

    fn next(&mut self) -> Result<bool, EngineError> {
        let found = self.inner.next();
        self.count(found)
    }

    fn prev(&mut self) -> Result<bool, EngineError> {
        let found = self.inner.prev();
        self.count(found)
    }

    fn key(&self) -> &[u8] {
        self.inner.key()
    }

    fn value(&self) -> &[u8] {
        self.inner.value()
    }

    fn deleted_skipped(&self) -> u64 {
        self.inner.deleted_skipped()
    }
}
