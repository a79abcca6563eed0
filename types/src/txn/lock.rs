//! Lock strengths, lock records, and the options of the requests that acquire locks.
//!
//! Replicated locks are stored in the lock table (the engine keys with the prefix `04`). A lock that carries a
//! provisional value is an intent. The value is stored in the lock and becomes an MVCC version only when the
//! transaction commits, so the versions never contain uncommitted data.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Seq, SeqRange, TxnMeta, is_ignored};
use crate::{RecordError, RecordReader, RecordWriter, Timestamp, TxnId};

const VERSION: u8 = 3;
/// The kinds of a write in the encoded lock.
const DELETION: u8 = 0;
const INLINE_VALUE: u8 = 1;
const EXTERNAL_VALUE: u8 = 2;
/// The encoded size of a lock without its version, anchor and writes, and of a write without its value, in bytes.
const FIXED_BYTES: usize = 146;
const WRITE_BYTES: usize = 9;

/// Maximum number of superseded values in a lock. It exceeds the number of savepoints that a SQL transaction can have,
/// because some drivers create one for each statement and release none.
pub const HISTORY_MAX: usize = 16 << 10;

/// The strength of a lock, from weakest to strongest. The first four are PostgreSQL's row-level locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Strength {
    /// `FOR KEY SHARE`: keeps the key from being deleted or locked exclusively. Others may still change its value.
    KeyShared,
    /// `FOR SHARE`: blocks all writes. Any number of transactions may share the lock.
    Shared,
    /// `FOR NO KEY UPDATE`: blocks all writes, and all locks except `KeyShared`. A put has this strength.
    NoKeyExclusive,
    /// `FOR UPDATE`: blocks all writes and locks. A deletion has this strength.
    Exclusive,
    /// Conflicts like `Exclusive`, and announces a deletion that may still be buffered at the gateway. A read with
    /// [`LockIf::Absent`] waits for it.
    Removal,
}

impl Strength {
    /// All strengths, in ascending order.
    pub const ALL: [Self; 5] = [Self::KeyShared, Self::Shared, Self::NoKeyExclusive, Self::Exclusive, Self::Removal];

    /// Returns the strength that a write of `value` needs. `None` is a deletion.
    #[must_use]
    pub const fn of_write(value: Option<&Bytes>) -> Self {
        if value.is_some() { Self::NoKeyExclusive } else { Self::Exclusive }
    }

    /// Returns whether several transactions can hold a lock of this strength on one key.
    #[must_use]
    pub const fn is_shared(self) -> bool {
        matches!(self, Self::KeyShared | Self::Shared)
    }

    /// Returns whether locks of these strengths exclude each other (PostgreSQL manual, "Row-Level Locks").
    #[must_use]
    pub fn conflicts_with(self, other: Self) -> bool {
        match self.max(other) {
            Self::KeyShared | Self::Shared => false,
            Self::NoKeyExclusive => self.min(other) != Self::KeyShared,
            Self::Exclusive | Self::Removal => true,
        }
    }
}

/// The strengths at which a transaction has locked a key, each with the sequence number of the request. A rollback to a
/// savepoint can therefore undo an upgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Grants([Seq; Strength::ALL.len()]);

/// Marks a strength that was not granted. No transaction reaches this sequence number.
const NOT_GRANTED: Seq = Seq(u32::MAX);

impl Default for Grants {
    fn default() -> Self {
        Self([NOT_GRANTED; Strength::ALL.len()])
    }
}

impl Grants {
    /// Records that request `seq` has acquired `strength`, unless an earlier request did and was not rolled back.
    pub fn insert(&mut self, strength: Strength, seq: Seq, ignored: &[SeqRange]) {
        let granted = &mut self.0[strength as usize];
        if *granted == NOT_GRANTED || is_ignored(ignored, *granted) {
            *granted = seq;
        }
    }

    /// Returns the highest strength whose request is not in `ignored`, if there is one.
    #[must_use]
    pub fn strongest(&self, ignored: &[SeqRange]) -> Option<Strength> {
        let is_held = |seq: Seq| seq != NOT_GRANTED && !is_ignored(ignored, seq);
        Strength::ALL.into_iter().rfind(|strength| is_held(self.0[*strength as usize]))
    }

    /// Removes the strengths whose requests were rolled back.
    pub fn remove_ignored(&mut self, ignored: &[SeqRange]) {
        self.0 = self.0.map(|seq| if is_ignored(ignored, seq) { NOT_GRANTED } else { seq });
    }
}

/// The keys that a locking read locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LockIf {
    /// Every key, whether it exists or not.
    #[default]
    Always,
    /// The keys that exist. An absent key is read as without a lock.
    Present,
    /// The keys that do not exist. The read of an existing key waits only for an intent or a [`Strength::Removal`].
    Absent,
}

/// The options of a locking read or a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LockOptions {
    /// The keys that a read locks. With a condition, it also overtakes the waiters if no holder blocks it. A batch of
    /// writes with [`LockIf::Absent`] writes nothing if one of its keys exists. With either condition, a SERIALIZABLE
    /// batch is rejected if one of its keys has a version above the read timestamp.
    pub condition: LockIf,
    /// Whether a version above the read timestamp is no conflict: a read returns it, and a put or delete is placed
    /// above it. Only for READ COMMITTED.
    pub newest: bool,
    /// Whether a read returns its rows with empty values.
    pub omit_values: bool,
}

impl LockOptions {
    /// Returns whether a deadlock fails only the request, and not its transaction. This is so for the row locks of SQL.
    #[must_use]
    pub fn survives_deadlock(self) -> bool {
        self.condition != LockIf::Always && !self.omit_values
    }
}

/// An operation on existing locks or waits of a transaction. All of them are idempotent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockOp {
    /// Verifies the locks against `TxnHeader::held`, and keeps later holders and writers of the keys above `at`. With
    /// `TxnHeader::durable`, also replicates the locks.
    Validate {
        /// The timestamp at which the transaction is about to commit.
        at: Timestamp,
    },
    /// Removes the strengths and values that were rolled back, and withdraws the transaction's earlier requests.
    Release,
    /// Checks whether the transaction is waiting, at this moment, for a lock of `holder` on one of the keys.
    QueryWait {
        /// The transaction that is thought to block it.
        holder: TxnId,
    },
    /// Checks whether another transaction is waiting, at this moment, for a conflicting lock on one of the keys.
    QueryQueue {
        /// The strength that this transaction is about to request.
        strength: Strength,
    },
    /// Fails the request `TxnHeader::seq` with `TxnRejection::Deadlock`, if it is still waiting for a lock of `holder`
    /// on one of the keys.
    CancelWait {
        /// The next transaction in the deadlock's cycle.
        holder: TxnId,
    },
}

/// One transaction's lock on one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockRecord {
    /// The transaction that holds the lock.
    pub txn: TxnMeta,
    /// For an intent, the timestamp of its first write, which is a lower bound on the transaction's commit timestamp.
    /// Otherwise a timestamp above the commits of the key's earlier holders.
    ///
    /// Later writes leave it as it is. One that was rolled back can arrive at any time, and if it raised the intent
    /// above the commit timestamp, readers would miss the earlier value and lock resolution would discard it.
    pub ts: Timestamp,
    /// For an intent, the timestamp of its last write. That write counts only for a commit at or above it.
    pub written_at: Timestamp,
    /// The first value of `ts`. A lock that was lost with a lease and then acquired again has a higher one.
    pub since: Timestamp,
    /// The leaseholder's clock when the lock was acquired, which shows that the holder was alive at that time. May be
    /// above `ts`, because a transaction keeps its snapshot while it waits for a lock.
    pub acquired_at: Timestamp,
    /// The highest sequence number of the operations that have changed the lock. Older requests are stale.
    pub seq: Seq,
    /// The strengths that locking reads and deletions have acquired.
    pub grants: Grants,
    /// The provisional values with their sequence numbers, oldest first. `None` is a deletion. All but the last are
    /// kept for rollbacks to savepoints, and for reads at an earlier sequence number.
    pub writes: Vec<(Seq, Option<Bytes>)>,
    /// The writes whose values are stored under engine keys of their own, with the sizes of those values in bytes. In
    /// `writes`, they have empty values.
    pub external: BTreeMap<Seq, u32>,
}

/// The value that a transaction reads from its own lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OwnValue {
    /// The lock holds no visible write. The read falls through to the committed versions.
    NotWritten,
    /// The transaction's own write. `None` is a deletion.
    Value(Option<Bytes>),
    /// The transaction's own write, whose value is not in the lock.
    External {
        /// The sequence number of the write.
        seq: Seq,
        /// The size of the value, in bytes.
        size: u32,
    },
}

impl LockRecord {
    /// Creates a lock without a value, which request `seq` has acquired at `at`.
    #[must_use]
    pub fn new(txn: TxnMeta, at: Timestamp, seq: Seq, strength: Strength) -> Self {
        let mut grants = Grants::default();
        grants.insert(strength, seq, &[]);
        let (writes, external) = (Vec::new(), BTreeMap::new());
        Self { txn, ts: at, written_at: at, since: at, acquired_at: at, seq, grants, writes, external }
    }

    /// Creates an intent, which request `seq` has written at `at`.
    #[must_use]
    pub fn intent(txn: TxnMeta, at: Timestamp, seq: Seq, value: Option<Bytes>) -> Self {
        let strength = Strength::of_write(value.as_ref());
        Self { writes: vec![(seq, value)], ..Self::new(txn, at, seq, strength) }
    }

    /// Returns whether the lock has a provisional value.
    #[must_use]
    pub const fn is_intent(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Returns the strength with which the lock blocks other transactions.
    #[must_use]
    pub fn strength(&self) -> Strength {
        self.strength_without(&[]).unwrap_or(Strength::KeyShared)
    }

    /// Returns the strength that remains without the requests in `ignored`, or `None` if nothing does.
    #[must_use]
    pub fn strength_without(&self, ignored: &[SeqRange]) -> Option<Strength> {
        let writes = self.writes.iter().filter(|(seq, _)| !is_ignored(ignored, *seq));
        writes.map(|(_, value)| Strength::of_write(value.as_ref())).max().max(self.grants.strongest(ignored))
    }

    /// Returns the newest write with a sequence number at or below `seq` that was not rolled back.
    #[must_use]
    pub fn own_value(&self, seq: Seq, ignored: &[SeqRange]) -> OwnValue {
        let found = self.writes.iter().rfind(|(at, _)| *at <= seq && !is_ignored(ignored, *at));
        let Some((seq, value)) = found else { return OwnValue::NotWritten };
        match self.external.get(seq) {
            Some(size) => OwnValue::External { seq: *seq, size: *size },
            None => OwnValue::Value(value.clone()),
        }
    }

    /// Returns the value to commit: the newest write that was not rolled back.
    #[must_use]
    pub fn final_value(&self, ignored: &[SeqRange]) -> OwnValue {
        self.own_value(Seq(u32::MAX), ignored)
    }

    /// Returns the encoded size without the version. A buffer of the exact size needs a single allocation.
    fn encoded_bytes(&self) -> usize {
        let writes = self.writes.iter().map(|(_, value)| WRITE_BYTES + value.as_ref().map_or(0, Bytes::len));
        FIXED_BYTES + self.txn.anchor.as_bytes().len() + writes.sum::<usize>()
    }

    /// Encodes the lock in its on-disk format.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let record = RecordWriter::with_capacity(VERSION, self.encoded_bytes());
        let record = self.txn.write(record).timestamp(self.ts).timestamp(self.since);
        let record = record.timestamp(self.written_at).timestamp(self.acquired_at).u32(self.seq.0);
        let mut record = self.grants.0.iter().fold(record, |record, seq| record.u32(seq.0));
        record = record.u32(self.writes.len() as u32);
        for (seq, value) in &self.writes {
            record = match (self.external.get(seq), value) {
                (Some(size), _) => record.u32(seq.0).u8(EXTERNAL_VALUE).u32(*size),
                (None, Some(value)) => record.u32(seq.0).u8(INLINE_VALUE).bytes(value),
                (None, None) => record.u32(seq.0).u8(DELETION).bytes(&[]),
            };
        }
        record.finish().into()
    }

    /// Decodes a lock record.
    ///
    /// # Errors
    /// Fails if the record is corrupt or has an unsupported version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("lock", VERSION, bytes)?;
        let txn = TxnMeta::read(&mut record)?;
        let (ts, since) = (record.timestamp()?, record.timestamp()?);
        let (written_at, acquired_at) = (record.timestamp()?, record.timestamp()?);
        let (seq, mut grants) = (Seq(record.u32()?), Grants::default());
        for granted in &mut grants.0 {
            *granted = Seq(record.u32()?);
        }
        let (count, mut external) = (record.u32()?, BTreeMap::new());
        let writes: Vec<_> = (0..count).map(|_| read_write(&mut record, &mut external)).collect::<Result<_, _>>()?;
        if !writes.is_sorted_by(|older, newer| older.0 < newer.0) {
            return record.reject("the writes are out of order");
        }
        record.end()?;
        Ok(Self { txn, ts, written_at, since, acquired_at, seq, grants, writes, external })
    }
}

fn read_write(
    record: &mut RecordReader<'_>,
    external: &mut BTreeMap<Seq, u32>,
) -> Result<(Seq, Option<Bytes>), RecordError> {
    let seq = Seq(record.u32()?);
    match record.u8()? {
        DELETION => record.bytes().map(|_| (seq, None)),
        INLINE_VALUE => Ok((seq, Some(Bytes::copy_from_slice(record.bytes()?)))),
        EXTERNAL_VALUE => {
            external.insert(seq, record.u32()?);
            Ok((seq, Some(Bytes::new())))
        }
        _ => record.reject("unknown kind of write"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoded_size_is_known_in_advance() {
        let txn = TxnMeta {
            id: TxnId([1; 16]),
            anchor: crate::Key::new("anchor"),
            anchored_at: Timestamp::ZERO,
            min_ts: Timestamp::ZERO,
            isolation: crate::Isolation::Serializable,
            priority: crate::Priority::Normal,
            commit_id: crate::RequestId([1; 16]),
        };
        let lock = LockRecord::intent(txn, Timestamp::ZERO, Seq(1), Some("value".into()));
        assert_eq!(lock.encode().len(), 1 + lock.encoded_bytes());
    }

    #[test]
    fn conflicts_are_those_of_postgresql() {
        let row = |held: Strength| Strength::ALL.map(|wanted| if held.conflicts_with(wanted) { 'X' } else { '.' });
        let table = Strength::ALL.map(|held| String::from_iter(row(held)));
        assert_eq!(table, ["...XX", "..XXX", ".XXXX", "XXXXX", "XXXXX"]);
    }
}
