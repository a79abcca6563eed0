//! The keys and values of the catalog. They lie in the SQL keyspace under table id 0, which no table has.

use std::sync::LazyLock;

use bytes::Bytes;
use flotilla_sql_types::codec::{relation_span, storage_span};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Oid, StorageId};
use flotilla_types::{Key, KeySpan, RequestId, Timestamp};
use serde::Serialize;
use serde::de::DeserializeOwned;
use smallvec::SmallVec;

static PREFIX: LazyLock<Key> = LazyLock::new(|| relation_span(Oid::NONE).start);

fn key(kind: u8, suffix: &[u8]) -> Key {
    Key::new([PREFIX.as_bytes(), &[kind], suffix].concat())
}

/// Returns the span between two keys of one kind. They share an allocation, because each transaction needs such spans.
fn span_between(kind: u8, start: &[u8], end: &[u8]) -> KeySpan {
    let mut both = SmallVec::<u8, 64>::new();
    for part in [PREFIX.as_bytes(), &[kind], start, PREFIX.as_bytes(), &[kind], end] {
        both.extend_from_slice_copy(part);
    }
    let mut rest = Bytes::from_owner(both);
    KeySpan { start: Key::new(rest.split_to(PREFIX.as_bytes().len() + 1 + start.len())), end: Key::new(rest) }
}

/// Returns the key of the catalog's version and its schema change window.
pub(super) fn state() -> Key {
    key(b's', &[])
}

pub(super) fn descriptor(id: Oid) -> Key {
    key(b'd', &id.0.to_be_bytes())
}

/// Returns the id for which [`descriptor`] or [`statistics`] has returned `key`.
pub fn id_of(key: &Key) -> Option<Oid> {
    key.as_bytes().last_chunk().map(|id| Oid(u32::from_be_bytes(*id)))
}

pub fn descriptors() -> KeySpan {
    let start = key(b'd', &[]);
    KeySpan { end: start.prefix_end(), start }
}

/// Returns the key that lists the ids of the descriptors that catalog version `version` has changed. It has no value if
/// they are too many. The keys are used again after 256 versions.
pub(super) fn changed_ids(version: u64) -> Key {
    key(b'v', &version.to_le_bytes()[..1])
}

/// Returns the key that a schema change locks while it commits. It never has a value.
pub(super) fn commit_turn() -> Key {
    key(b'c', &[])
}

/// Returns the key that the schema changes of one user lock before [`commit_turn`]. It never has a value.
pub(super) fn turn_of_user(user: &str) -> Key {
    key(b'u', user.as_bytes())
}

/// Returns the span of the key that is deleted when an epoch of a relation's readers or writers ends. It has no value.
pub(super) fn epoch(relation: Oid, writes: bool, epoch: u64) -> KeySpan {
    let mut end = [0; 14];
    end[..4].copy_from_slice(&relation.0.to_be_bytes());
    end[4] = writes.into();
    end[5..13].copy_from_slice(&epoch.to_be_bytes());
    span_between(b'e', &end[..13], &end)
}

/// Returns the key that is deleted when a role is dropped. It never has a value. It is a system key like that of the
/// roles, so that their changes stay within the system keyspace, which a full disk does not block.
pub(super) fn role_removal(name: &str) -> Key {
    flotilla_types::keys::system(&format!("role-removal/{name}"))
}

/// Returns the key of a table lock, given its encoded `LockId`. It never has a value.
pub(super) fn lock(id: &[u8]) -> Key {
    key(b'l', id)
}

/// Returns the span whose first key is deleted when a level of a table lock is taken exclusively. It never has a value.
/// The spans of consecutive levels are adjacent.
pub(super) fn lock_revocation(object: Oid, level: u8) -> KeySpan {
    let [a, b, c, d] = object.0.to_be_bytes();
    span_between(b'k', &[a, b, c, d, level], &[a, b, c, d, level + 1])
}

/// Returns a key that belongs to the schema change window with the start `window`.
fn in_window(window: Timestamp, kind: u8, id: &[u8]) -> Key {
    key(b'w', &[&window.wall.to_be_bytes()[..], &[kind], id].concat())
}

/// Returns the keys of all windows before the one that starts at `window`.
pub(super) fn earlier_windows(window: Timestamp) -> KeySpan {
    KeySpan { start: key(b'w', &[]), end: key(b'w', &window.wall.to_be_bytes()) }
}

pub(super) fn lock_request(window: Timestamp, id: RequestId) -> Key {
    in_window(window, b'q', &id.0)
}

pub(super) fn lock_requests(window: Timestamp) -> KeySpan {
    KeySpan::prefix(in_window(window, b'q', &[]))
}

pub(super) fn acknowledgement(window: Timestamp, node: RequestId) -> Key {
    in_window(window, b'n', &node.0)
}

pub(super) fn acknowledgements(window: Timestamp) -> KeySpan {
    KeySpan::prefix(in_window(window, b'n', &[]))
}

/// Returns the key of the record that lists the latest changes of statistics.
pub(super) fn statistics_head() -> Key {
    key(b'S', &[])
}

pub(super) fn statistics(table: Oid) -> Key {
    key(b'T', &table.0.to_be_bytes())
}

pub(super) fn all_statistics() -> KeySpan {
    KeySpan::prefix(key(b'T', &[]))
}

/// Returns the key of a table's count of changed rows, and of the claim of its automatic `ANALYZE`.
pub(super) fn statistics_activity(table: Oid) -> Key {
    key(b'M', &table.0.to_be_bytes())
}

/// Returns the key of the record that marks storage as unused, until its data has been cleared.
pub fn discarded(relation: Oid, storage: StorageId) -> Key {
    key(b'g', &[relation.0.to_be_bytes(), storage.short().to_be_bytes()].concat())
}

/// Reverses [`discarded`].
pub fn storage_of_discarded(key: &Key) -> Option<(Oid, StorageId)> {
    let (relation, storage) = key.as_bytes().strip_prefix(all_discarded(None).start.as_bytes())?.split_first_chunk()?;
    Some((Oid(u32::from_be_bytes(*relation)), StorageId(u32::from_be_bytes(storage.try_into().ok()?).into())))
}

/// Returns the span of the records of [`discarded`] for one relation, or for all.
pub fn all_discarded(relation: Option<Oid>) -> KeySpan {
    KeySpan::prefix(relation.map_or_else(|| key(b'g', &[]), |relation| key(b'g', &relation.0.to_be_bytes())))
}

/// Returns the key of the lease on a slot of temporary OIDs.
pub(super) fn temporary_lease(slot: u32) -> Key {
    key(b't', &slot.to_be_bytes())
}

pub(super) fn temporary_leases() -> KeySpan {
    KeySpan::prefix(key(b't', &[]))
}

/// Returns the key that is deleted when the lease on a slot is revoked. It never has a value.
pub(super) fn temporary_revocation(slot: u32) -> Key {
    key(b'R', &slot.to_be_bytes())
}

pub(super) fn temporary_storage_counter() -> Key {
    key(b'I', &[])
}

/// The value from which on [`id_counter`] means that the cluster is a standby, and leaves all ids to its primary.
pub const STANDBY_IDS: u64 = 1 << 48;

pub fn id_counter() -> Key {
    key(b'i', &[])
}

/// Returns the key of the record with each user's recent use of a quota.
pub(super) fn quota(name: &str) -> Key {
    key(b'Q', name.as_bytes())
}

/// Returns the key of the counter behind `txid_current()`.
pub(super) fn transaction_counter() -> Key {
    key(b'x', &[])
}

pub(super) fn row_id_counter() -> Key {
    key(b'r', &[])
}

/// Returns the key of an advisory lock. It never has a value. It lies under the database's id instead of the catalog's,
/// so that it is led in the database's home region.
pub(super) fn advisory_lock(database: Oid, lock: &[u8]) -> Key {
    Key::new([storage_span(database, StorageId(0)).start.as_bytes(), lock].concat())
}

/// Returns the key that records how a restore has ended. `first_id` is the first id that the restore reserved.
pub fn restore_outcome(first_id: u32) -> Key {
    key(b'o', &first_id.to_be_bytes())
}

pub fn encode(record: &impl Serialize) -> Result<Bytes> {
    serde_json::to_vec(record).map(Bytes::from).map_err(SqlError::internal)
}

pub fn decode<T: DeserializeOwned>(value: &[u8]) -> Result<T> {
    serde_json::from_slice(value).map_err(|cause| {
        error!(DATA_CORRUPTED, "a catalog record is corrupt, or was written by an incompatible version: {cause}")
    })
}
