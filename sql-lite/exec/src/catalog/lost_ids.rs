//! Moves the counters of object ids and row ids past the ids that a recovery from a lost quorum may have lost.
//!
//! A table with the id of a lost one would show that table's surviving rows, and a row with the id of an existing one
//! would overwrite it. This cannot wait for a job, so each process checks the counters before it first uses them.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{KvError, ScanRequest};
use flotilla_sql_types::codec::relation_of;
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{Descriptor, Oid};
use flotilla_types::{Key, KeySpan, Purpose, Timestamp, Write, counter};

use super::{Catalog, keys};

/// The assumed maximum numbers of object ids and of row ids that the last surviving copy of a counter has missed.
const LOST_IDS_MAX: i64 = 1 << 20;
const LOST_ROW_IDS_MAX: i64 = 1 << 40;
const LOST_TEMPORARY_IDS_MAX: i64 = 1 << 28;

impl Catalog {
    /// Raises each counter that has not been written since a recovery replaced its range.
    pub(super) async fn skip_lost_ids(&self, deadline: Duration) -> Result<()> {
        let (ids, row_ids) = (keys::id_counter(), keys::row_id_counter());
        while let Some(stale) = self.read_if_stale(&ids, deadline).await? {
            let used = i64::from(self.last_known_id(deadline).await?.0.saturating_sub(Oid::FIRST_USER.0));
            self.replace(&ids, stale.bytes, stale.value.max(used) + LOST_IDS_MAX, deadline).await?;
        }
        while let Some(stale) = self.read_if_stale(&row_ids, deadline).await? {
            // The time in microseconds is above the ids in use even if the whole counter is lost.
            let floor = (stale.recovered_at.wall / 1000).cast_signed();
            self.replace(&row_ids, stale.bytes, floor.max(stale.value + LOST_ROW_IDS_MAX), deadline).await?;
        }
        Ok(())
    }

    /// Like [`Self::skip_lost_ids`], for the storage ids of temporary relations.
    pub(super) async fn skip_lost_temporary_ids(&self, deadline: Duration) -> Result<()> {
        let key = keys::temporary_storage_counter();
        while let Some(stale) = self.read_if_stale(&key, deadline).await? {
            self.replace(&key, stale.bytes, stale.value + LOST_TEMPORARY_IDS_MAX, deadline).await?;
        }
        Ok(())
    }

    async fn read_if_stale(&self, key: &Key, deadline: Duration) -> Result<Option<StaleCounter>> {
        let row = self.router().get(key.clone(), deadline).await?.row;
        let recovered_at = self.router().recovered_at(key, deadline).await?;
        if row.as_ref().map_or(Timestamp::ZERO, |row| row.timestamp) >= recovered_at {
            return Ok(None);
        }
        let bytes = row.map(|row| row.value);
        let value = counter::decode(key, bytes.as_ref()).map_err(SqlError::internal)?;
        Ok(Some(StaleCounter { bytes, value, recovered_at }))
    }

    /// Attempts a compare-and-swap. The caller's next read shows whether the counter has been raised.
    async fn replace(&self, key: &Key, expected: Option<Bytes>, new: i64, deadline: Duration) -> Result<()> {
        let (router, new) = (self.router().for_purpose(Purpose::FreeSpace), Bytes::copy_from_slice(&new.to_be_bytes()));
        let swap = Write::CompareAndSwap { key: key.clone(), expected, new: Some(new) };
        match router.write(router.request_id()?, swap, deadline).await {
            Ok(_) | Err(KvError::Ambiguous { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the highest id of a descriptor, of its storage, or of a relation that still has rows.
    async fn last_known_id(&self, deadline: Duration) -> Result<Oid> {
        let snapshot = self.current(deadline).await?;
        let storage = snapshot.descriptors().flat_map(Descriptor::storage).map(|(_, storage)| Oid(storage.short()));
        let known = snapshot.descriptors().map(|it| it.header().id).chain(storage).fold(Oid::NONE, Oid::max);
        let mut span = KeySpan { start: flotilla_types::keys::SQL, end: flotilla_types::keys::SQL_TEMPORARY };
        while span.start < span.end {
            let request = ScanRequest { span: span.clone(), reverse: true, rows_max: 1, bytes_max: 1 << 20, at: None };
            let chunk = self.router().scan(request, deadline).await?;
            if let Some(row) = chunk.rows.first() {
                return Ok(known.max(relation_of(&row.key).unwrap_or(Oid::NONE)));
            }
            span.end = chunk.resume.unwrap_or_else(|| span.start.clone());
        }
        Ok(known)
    }
}

/// A counter whose later values may have been lost.
struct StaleCounter {
    /// The stored value, or `None` if there is none.
    bytes: Option<Bytes>,
    value: i64,
    recovered_at: Timestamp,
}
