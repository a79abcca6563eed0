//! The keys and values of the catalog. They lie in the SQL keyspace under table id 0, which no table has.

use bytes::Bytes;
use flotilla_types::{Key, KeySpan};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec::relation_span;
use crate::error::{Result, SqlError, error};
use crate::schema::Oid;

fn key(kind: u8, suffix: &[u8]) -> Key {
    Key::new([relation_span(Oid::NONE).start.as_bytes(), &[kind], suffix].concat())
}

/// Returns the key of the catalog's version and its schema change window.
pub(super) fn state() -> Key {
    key(b's', &[])
}

pub(super) fn descriptor(id: Oid) -> Key {
    key(b'd', &id.0.to_be_bytes())
}

pub(crate) fn descriptors() -> KeySpan {
    let start = key(b'd', &[]);
    KeySpan { end: start.prefix_end(), start }
}

/// Returns the key on which a schema change holds an intent while it scans a table. It never has a value.
pub(super) fn table_lock(id: Oid) -> Key {
    key(b'l', &id.0.to_be_bytes())
}

/// Returns the key that exists while the writers of a table must take its lock.
pub(super) fn table_lock_request(id: Oid) -> Key {
    key(b'q', &id.0.to_be_bytes())
}

pub(super) fn id_counter() -> Key {
    key(b'i', &[])
}

pub(super) fn row_id_counter() -> Key {
    key(b'r', &[])
}

pub(super) fn advisory_lock(database: Oid, lock: &[u8]) -> Key {
    key(b'a', &[&database.0.to_be_bytes(), lock].concat())
}

/// Returns the key that records how a restore has ended. `first_id` is the first id that the restore reserved.
pub(crate) fn restore_outcome(first_id: u32) -> Key {
    key(b'o', &first_id.to_be_bytes())
}

pub(crate) fn encode(record: &impl Serialize) -> Result<Bytes> {
    serde_json::to_vec(record).map(Bytes::from).map_err(SqlError::internal)
}

pub(crate) fn decode<T: DeserializeOwned>(value: &[u8]) -> Result<T> {
    serde_json::from_slice(value).map_err(|cause| {
        error!(DATA_CORRUPTED, "a catalog record is corrupt, or was written by an incompatible version: {cause}")
    })
}
