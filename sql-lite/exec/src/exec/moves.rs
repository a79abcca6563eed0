//! Lets a READ COMMITTED statement follow a row whose primary key has changed since its snapshot (ADR 0052).
//!
//! An update that changes a primary key also deletes a *move marker*, which is a key of this form:
//!
//! ```text
//!  08 table 0  old-row-key  time  new-row-key
//! ```
//!
//! In a table that is homed by row, a change of the region is a move too, and the marker is kept in the old region.
//!
//! The key never has a value, so no scan returns it, and garbage collection removes its tombstone. A statement that
//! finds a row changed or gone searches for a tombstone under the row's key that is newer than its snapshot.
//!
//! The time orders the moves of one row, because each is made under the row's lock. It is the same for all moves of one
//! statement, so that `SET id = id + 1` is not taken for a chain of moves.

use flotilla_sql_types::codec::{MOVE_MARKERS, region_of, region_span, relation_of, storage_span};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::Oid;
use flotilla_types::{Key, KeySpan, Row, Strength, Timestamp, Wait};

use crate::transaction::{KeyLock, Transaction};

/// Maximum size of the keys in a marker, in bytes. A row with a longer key counts as deleted when it moves.
const ROW_KEY_BYTES_MAX: usize = 4 << 10;
const TIME_BYTES: usize = 12;

/// Returns the marker for a row that moves at the time `at`, or `None` if its keys are too long.
pub(super) fn marker(old: &Key, new: &Key, at: Timestamp) -> Option<Key> {
    let from = markers(relation_of(old)?, old).filter(|_| new.as_bytes().len() <= ROW_KEY_BYTES_MAX)?.start;
    let (wall, logical) = (at.wall.to_be_bytes(), at.logical.to_be_bytes());
    Some(Key::new([from.as_bytes(), &wall[..], &logical[..], new.as_bytes()].concat()))
}

/// Returns the span of the markers for moves away from `key`, or `None` if it is too long to have any.
fn markers(table: Oid, key: &Key) -> Option<KeySpan> {
    let all = match region_of(key) {
        Some(region) => region_span(table, MOVE_MARKERS, region),
        None => storage_span(table, MOVE_MARKERS),
    };
    let prefix = || Key::new([all.start.as_bytes(), key.as_bytes()].concat());
    (key.as_bytes().len() <= ROW_KEY_BYTES_MAX).then(|| KeySpan::prefix(prefix()))
}

/// Finds the moves of a table's rows after the snapshot `since`. The caller must have tried to lock each key that it
/// passes, so that the key's last writer has ended.
pub(super) struct Moves<'a> {
    pub(super) table: Oid,
    pub(super) since: Timestamp,
    pub(super) txn: &'a Transaction,
}

impl Moves<'_> {
    /// Returns whether a row has moved away from any of `keys`.
    pub(super) async fn any(&self, keys: &[Key]) -> Result<bool> {
        let spans = keys.iter().filter_map(|key| markers(self.table, key)).collect();
        Ok(self.txn.find_write(spans, self.since).await?.is_some())
    }

    /// Follows and locks the row that had `key` in the snapshot. `row` is what locking that key has returned, and is
    /// returned if the row has not moved. The result is `None` if the row was deleted.
    pub(super) async fn follow(
        &self,
        mut key: Key,
        mut row: Option<Row>,
        strength: Strength,
        wait: Wait,
    ) -> Result<Option<Row>> {
        let mut time = Vec::new();
        while let Some(mut span) = markers(self.table, &key) {
            let prefix_bytes = span.start.as_bytes().len();
            if !time.is_empty() {
                // Earlier moves away from this key were those of other rows.
                span.start = Key::new([span.start.as_bytes(), &time[..]].concat()).prefix_end();
            }
            let Some(marker) = self.first(span).await? else { break };
            let parts = marker.as_bytes().get(prefix_bytes..).and_then(|rest| rest.split_at_checked(TIME_BYTES));
            let (at, new) = parts.ok_or_else(|| SqlError::internal("a move marker is too short"))?;
            (time, key) = (at.to_vec(), Key::new(new.to_vec()));
            row = self.txn.lock_in_order(vec![key.clone()], KeyLock::Present(strength), wait).await?.pop().flatten();
        }
        Ok(row)
    }

    /// Returns the first marker in `span` that is newer than the snapshot.
    async fn first(&self, mut span: KeySpan) -> Result<Option<Key>> {
        let mut first = None;
        while let Some(marker) = self.txn.find_write(vec![span.clone()], self.since).await? {
            (span.end, first) = (marker.clone(), Some(marker));
        }
        Ok(first)
    }
}
