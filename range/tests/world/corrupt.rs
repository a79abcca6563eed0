//! An engine with one corrupt block.

use bytes::Bytes;
use flotilla_storage::engine::{Cursor, EngineError, Reader};

/// Fails every cursor whose bounds contain `key`. All other reads succeed.
pub struct CorruptAt<'a> {
    pub engine: &'a dyn Reader,
    pub key: Option<&'a [u8]>,
}

impl Reader for CorruptAt<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.engine.get(key)
    }

    fn cursor<'a>(&'a self, lower: &[u8], upper: &[u8]) -> Box<dyn Cursor + 'a> {
        let is_hit = self.key.is_some_and(|key| lower <= key && key < upper);
        if is_hit { Box::new(FailingCursor) } else { self.engine.cursor(lower, upper) }
    }

    fn first_in_prefix(&self, seek: &[u8], upper: &[u8]) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        self.engine.first_in_prefix(seek, upper)
    }
}

struct FailingCursor;

impl Cursor for FailingCursor {
    fn seek(&mut self, _: &[u8]) -> Result<bool, EngineError> {
        self.next()
    }

    fn seek_before(&mut self, _: &[u8]) -> Result<bool, EngineError> {
        self.next()
    }

    fn next(&mut self) -> Result<bool, EngineError> {
        Err(EngineError::Corrupt { action: "iterate over keys", cause: "injected fault".to_owned() })
    }

    fn prev(&mut self) -> Result<bool, EngineError> {
        self.next()
    }

    fn key(&self) -> &[u8] {
        &[]
    }

    fn value(&self) -> &[u8] {
        &[]
    }
}
