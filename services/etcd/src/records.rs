//! The stored values of a keyspace. See `layout` for their keys.

use bytes::Bytes;
use flotilla_types::{Row, Timestamp};
use prost::Message;

use crate::protocol::{KeyValue, ResponseHeader};
use crate::{EtcdError, KeyRange, Result};

/// The largest value that is stored in the row of its key, in bytes.
pub(crate) const INLINE_BYTES_MAX: usize = 256;
/// The memory of a decoded change and of its node in an overlay, without the key and the values.
pub(crate) const CHANGE_OVERHEAD_BYTES: usize = 384;

pub(crate) fn decode<T: Message + Default>(row: &Row) -> Result<T> {
    T::decode(row.value.clone()).map_err(|error| EtcdError::corrupt(format_args!("cannot decode {}: {error}", row.key)))
}

pub(crate) fn encode(record: &impl Message) -> Bytes {
    record.encode_to_vec().into()
}

/// One version of a key.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Record {
    #[prost(int64, tag = "1")]
    pub(crate) create_revision: i64,
    #[prost(int64, tag = "2")]
    pub(crate) mod_revision: i64,
    #[prost(int64, tag = "3")]
    pub(crate) version: i64,
    #[prost(int64, tag = "4")]
    pub(crate) lease: i64,
    /// `None` if the value is a [`LargeValue`] in the checkpoint from which this record was read.
    #[prost(bytes = "bytes", optional, tag = "5")]
    pub(crate) value: Option<Bytes>,
    #[prost(uint32, tag = "6")]
    pub(crate) value_bytes: u32,
}

impl Record {
    pub(crate) const fn has_large_value(&self) -> bool {
        self.value_bytes as usize > INLINE_BYTES_MAX
    }

    /// Returns the record as the row of its key stores it.
    pub(crate) fn without_large_value(&self) -> Self {
        Self { value: self.value.clone().filter(|_| !self.has_large_value()), ..*self }
    }

    pub(crate) fn loaded_bytes(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len)
    }

    /// Converts the record for a response. A value that is not loaded becomes empty.
    pub(crate) fn into_key_value(self, key: Bytes) -> KeyValue {
        let Self { create_revision, mod_revision, version, lease, value, .. } = self;
        KeyValue { key, create_revision, mod_revision, version, value: value.unwrap_or_default(), lease }
    }
}

/// A value that is stored apart from its key.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct LargeValue {
    /// Shows whether the two rows still belong together after a recovery.
    #[prost(int64, tag = "1")]
    pub(crate) mod_revision: i64,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) value: Bytes,
}

/// The keys of a range, or only those that are attached to one lease.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Selection {
    #[prost(message, required, tag = "1")]
    pub(crate) range: KeyRange,
    /// 0 selects the keys regardless of their lease.
    #[prost(int64, tag = "2")]
    pub(crate) lease: i64,
}

impl Selection {
    pub(crate) const fn range(range: KeyRange) -> Self {
        Self { range, lease: 0 }
    }

    pub(crate) const fn lease(lease: i64) -> Self {
        Self { range: KeyRange::ALL, lease }
    }

    pub(crate) fn matches(&self, key: &[u8], record: &Record) -> bool {
        self.range.contains(key) && (self.lease == 0 || self.lease == record.lease)
    }
}

/// The put or the deletion of one key.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Change {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    /// `None` for a deletion. The value is always included.
    #[prost(message, optional, tag = "2")]
    pub(crate) current: Option<Record>,
    /// `None` if the key did not exist. A value that is omitted is in the checkpoint of the entry.
    #[prost(message, optional, tag = "3")]
    pub(crate) previous: Option<Record>,
}

impl Change {
    /// Returns 1 if this creates its key, -1 if it deletes it, and otherwise 0.
    pub(crate) fn count_difference(&self) -> i64 {
        i64::from(self.current.is_some()) - i64::from(self.previous.is_some())
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let values = [&self.current, &self.previous].into_iter().flatten().map(Record::loaded_bytes);
        CHANGE_OVERHEAD_BYTES + self.key.len() + values.sum::<usize>()
    }
}

/// A deletion of too many keys to list them in the log.
///
/// It deletes the selected keys of its entry's checkpoint, except for those that its revision has changed before. That
/// checkpoint is at the preceding revision, and the entry has no other revision.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct BulkDelete {
    #[prost(message, required, tag = "1")]
    pub(crate) selection: Selection,
    /// The number of the revision's changes that precede this deletion.
    #[prost(uint32, tag = "2")]
    pub(crate) position: u32,
}

/// The writes of one request.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Revision {
    /// In the order of the request's operations.
    #[prost(message, repeated, tag = "1")]
    pub(crate) changes: Vec<Change>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) bulk_deletes: Vec<BulkDelete>,
}

impl Revision {
    pub(crate) fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.bulk_deletes.is_empty()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let bulk = self.bulk_deletes.iter().map(|delete| CHANGE_OVERHEAD_BYTES + delete.selection.range.size_bytes());
        self.changes.iter().map(Change::memory_bytes).chain(bulk).sum()
    }
}

/// Names a snapshot of the data rows: read at its timestamp, they hold the keys as of its revision.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Checkpoint {
    #[prost(int64, tag = "1")]
    pub(crate) revision: i64,
    #[prost(fixed64, tag = "2")]
    wall: u64,
    #[prost(uint32, tag = "3")]
    logical: u32,
}

impl Checkpoint {
    pub(crate) const fn new(revision: i64, timestamp: Timestamp) -> Self {
        Self { revision, wall: timestamp.wall, logical: timestamp.logical }
    }

    pub(crate) const fn timestamp(self) -> Timestamp {
        Timestamp { wall: self.wall, logical: self.logical }
    }
}

/// The revisions of one append. There is at least one.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Entry {
    /// The revision before the first one.
    #[prost(int64, tag = "1")]
    pub(crate) after: i64,
    /// The checkpoint on which the requests were evaluated. Its revision is at most `after`, and ends an entry.
    #[prost(message, required, tag = "2")]
    pub(crate) checkpoint: Checkpoint,
    #[prost(message, repeated, tag = "3")]
    pub(crate) revisions: Vec<Revision>,
}

impl Entry {
    pub(crate) fn last_revision(&self) -> i64 {
        self.after + self.revisions.len() as i64
    }

    /// Returns the revisions with their numbers.
    pub(crate) fn numbered(&self) -> impl Iterator<Item = (i64, &Revision)> {
        (self.after + 1..).zip(&self.revisions)
    }

    pub(crate) fn changes(&self) -> impl Iterator<Item = &Change> {
        self.revisions.iter().flat_map(|revision| &revision.changes)
    }

    pub(crate) fn bulk_deletes(&self) -> impl Iterator<Item = &Selection> {
        self.revisions.iter().flat_map(|revision| &revision.bulk_deletes).map(|delete| &delete.selection)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.revisions.iter().map(Revision::memory_bytes).sum()
    }
}

/// Whether a keyspace serves requests, and why not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub(crate) enum State {
    Serving = 0,
    Importing = 1,
    Dropping = 2,
    /// The rows come from a backup, so their timestamps are not those that the checkpoints name.
    Restored = 3,
    /// Some of the rows may have lost writes in a recovery from a lost quorum.
    Recovered = 4,
}

/// Where the keys of a log's first revision come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub(crate) enum Origin {
    /// The keyspace was created without keys.
    Empty = 0,
    /// That revision had events in the etcd cluster from which the keys were imported.
    Import = 1,
    Reset = 2,
}

/// The end of the log. Every change of a keyspace replaces it with a compare-and-swap, which fences older sequencers.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Head {
    /// A random number that distinguishes the keyspace from earlier ones of its name.
    #[prost(fixed64, tag = "1")]
    pub(crate) id: u64,
    #[prost(enumeration = "State", tag = "2")]
    pub(crate) state: i32,
    /// Increases whenever another writer takes over.
    #[prost(uint64, tag = "3")]
    pub(crate) epoch: u64,
    /// Increases with every write of the head.
    #[prost(uint64, tag = "4")]
    pub(crate) index: u64,
    /// The last index of the previous epoch. Its sequencer learns from this whether its last append has committed.
    #[prost(uint64, tag = "5")]
    pub(crate) previous_epoch_index: u64,
    #[prost(int64, tag = "6")]
    pub(crate) revision: i64,
    /// The lowest revision that can be read, or -1 before the first compaction.
    #[prost(sint64, tag = "7")]
    pub(crate) compact_revision: i64,
    /// The revision at which the keyspace was created, imported or reset. The log has only later ones.
    #[prost(int64, tag = "8")]
    pub(crate) log_start: i64,
    #[prost(enumeration = "Origin", tag = "9")]
    pub(crate) origin: i32,
    /// A time at or after that of every recovery that the rows were repaired for, in nanoseconds since the Unix epoch.
    #[prost(fixed64, tag = "10")]
    pub(crate) established_at: u64,
    /// The newest checkpoint. Its revision is at least `log_start`.
    #[prost(message, required, tag = "11")]
    pub(crate) checkpoint: Checkpoint,
    /// The time for which sequencers have served the keyspace, in nanoseconds. Leases expire by this clock.
    #[prost(uint64, tag = "12")]
    pub(crate) lease_clock: u64,
    /// A random number that the writer of this epoch has chosen, by which it recognises its own writes.
    #[prost(fixed64, tag = "13")]
    pub(crate) writer: u64,
}

impl Head {
    /// Returns the head of an empty keyspace that is created at `now`.
    pub(crate) fn initial(id: u64, now: Timestamp) -> Self {
        let checkpoint = Checkpoint::new(1, now);
        let empty = Self { id, checkpoint, established_at: now.wall, ..Self::default() };
        Self { epoch: 1, index: 1, revision: 1, compact_revision: -1, log_start: 1, ..empty }
    }

    /// Returns this head with a log that starts at `at`, above `highest_revision`. That revision is also the compact
    /// revision, so every client lists its keys again.
    ///
    /// The rows do not show the revisions and epochs that were issued after a backup, after an earlier restore of it,
    /// or by lost nodes. The revision and the epoch are therefore at least the Unix time in microseconds.
    ///
    /// HAZARD: the results are above those only if the clock is right, and if the keyspace has had fewer than one
    /// revision or takeover per microsecond since its log last started in this way.
    pub(crate) fn above_lost_history(self, highest_revision: i64, at: Timestamp) -> Self {
        let micros = at.since(Timestamp::ZERO).as_micros() as u64;
        let revision = highest_revision.saturating_add(1).max(micros.cast_signed());
        let (epoch, checkpoint) = (self.epoch.max(micros), Checkpoint::new(revision, at));
        Self { epoch, revision, compact_revision: revision, log_start: revision, checkpoint, ..self }
    }

    /// Returns whether the keyspace has ever had a key.
    pub(crate) fn has_had_keys(&self) -> bool {
        self.revision > if self.origin() == Origin::Empty { self.log_start } else { 1 }
    }

    /// Returns the head with which a new writer fences the one that wrote this head.
    pub(crate) const fn next_epoch(&self, writer: u64) -> Self {
        Self { epoch: self.epoch + 1, index: self.index + 1, previous_epoch_index: self.index, writer, ..*self }
    }

    /// Returns the header of a response at this head, without the id of the endpoint.
    pub(crate) const fn response_header(&self) -> ResponseHeader {
        ResponseHeader { cluster_id: self.id, member_id: 0, revision: self.revision, raft_term: self.epoch }
    }

    /// Returns the lowest revision from which a watcher can start.
    pub(crate) fn watch_floor(&self) -> i64 {
        match self.origin() {
            Origin::Import => self.compact_revision.max(self.log_start + 1),
            Origin::Empty | Origin::Reset => self.compact_revision,
        }
    }

    /// Returns whether the log of `other` continues, or is continued by, the log of this head.
    pub(crate) const fn has_same_log(&self, other: &Self) -> bool {
        self.id == other.id && self.log_start == other.log_start
    }
}

/// How far the log is applied to the data rows. Every checkpoint locks and rewrites it.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Applied {
    /// See [`Head::id`].
    #[prost(fixed64, tag = "1")]
    pub(crate) id: u64,
    #[prost(int64, tag = "2")]
    pub(crate) revision: i64,
    /// Whether the rows also hold a part of what follows `revision`, and so are of no use without the log.
    #[prost(bool, tag = "3")]
    pub(crate) is_partial: bool,
}

impl Applied {
    /// The id during a reset, which fences all checkpoints.
    pub(crate) const RESETTING: u64 = 0;
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Lease {
    #[prost(int64, tag = "1")]
    pub(crate) id: i64,
    #[prost(int64, tag = "2")]
    pub(crate) ttl_seconds: i64,
    /// The value of [`Head::lease_clock`] at which the lease expires.
    #[prost(uint64, tag = "3")]
    pub(crate) deadline: u64,
    /// The user that has created the lease. Empty without authentication, and after an import.
    #[prost(string, tag = "4")]
    pub(crate) owner: String,
    /// The owner's `Rights::user_id`. `None` in a lease from before cluster version 16.
    #[prost(fixed64, optional, tag = "5")]
    pub(crate) owner_id: Option<u64>,
    /// The fingerprint of rights of the owner that allow writing all attached keys, if any are known to.
    #[prost(fixed64, optional, tag = "6")]
    pub(crate) covered_by: Option<u64>,
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_epoch_grows_if_one_backup_is_restored_twice_in_a_second() {
        let first = Timestamp::ZERO.plus(Duration::from_secs(1_800_000_000));
        let backed_up = Head::initial(1, first.minus(Duration::from_secs(60)));
        let seen = backed_up.above_lost_history(1, first).next_epoch(7);
        assert!(backed_up.above_lost_history(1, first.plus(Duration::from_millis(10))).epoch > seen.epoch);
    }
}
