//! Damaged engines: one with a corrupt block, and range records that contradict the Raft log.

use bytes::Bytes;
use flotilla_storage::engine::{Cursor, Engine, EngineError, Reader, WriteBatch};
use flotilla_storage::keys::{self, RangeRecord};
use flotilla_storage::state::{Applied, LeaseState};
use flotilla_types::RangeId;

/// A change to the applied state and the lease of a replica.
pub type AlterState = fn(&mut Applied, &mut LeaseState);

/// Rewrites the applied state and the lease of `range` in `engine`.
pub fn alter_state(engine: &dyn Engine, range: RangeId, alter: AlterState) {
    let key = |record| keys::range_record(range, record);
    let mut applied = Applied::decode(&engine.get(&key(RangeRecord::Applied)).unwrap().unwrap()).unwrap();
    let mut lease = LeaseState::decode(&engine.get(&key(RangeRecord::Lease)).unwrap().unwrap()).unwrap();
    alter(&mut applied, &mut lease);
    let mut batch = WriteBatch::default();
    batch.put(key(RangeRecord::Applied), applied.encode());
    batch.put(key(RangeRecord::Lease), lease.encode());
    engine.write(&batch).unwrap();
}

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
