//! Lock strengths, lock records, and the options of the requests that acquire locks.
//!
//! Replicated locks are stored in the lock table (the engine keys with the prefix `04`). A lock that carries a
//! provisional value is an intent. The value is stored in the lock and becomes an MVCC version only when the
//! transaction commits, so the versions never contain uncommitted data.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Seq, SeqRange, TxnMeta, is_ignored};
use crate::{Key, RecordError, RecordReader, RecordWriter, Timestamp, TxnId};

const VERSION: u8 = 4;

/// Maximum number of superseded values in a lock. It exceeds the number of savepoints that a SQL transaction can have,
/// because some drivers create one for each statement and release none.
pub const HISTORY_MAX: usize = 16 << 10;

/// The strength of a lock, from weakest to strongest. The first four are PostgreSQL's row-level locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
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

/// A transaction that waits for the lock of another one, as the leader of the key's range sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockWait {
    /// The waiting transaction.
    pub waiter: TxnId,
    /// The transaction that holds the lock.
    pub holder: TxnId,
    /// The locked key, or the first one if the request waits for several locks of `holder` in one range. It is
    /// [abbreviated](Key::abbreviated).
    pub key: Key,
    /// For how long the waiter has waited for the present holders of the key.
    pub time: Duration,
    /// The requested strength, if the waiter is in the key's queue to lock an existing row ([`LockIf::Present`]).
    pub row_lock: Option<Strength>,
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
    /// batch is rejected if one of its keys has a version above the read timestamp. From cluster version 16 on, a
    /// one-phase commit with [`LockIf::Absent`] is rejected with `WriteTooOld` if one of its keys exists.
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

    /// Returns the timestamps in their encoded order, each with the one from which its distance is stored.
    const fn timestamps(&self) -> [(Timestamp, Timestamp); 4] {
        [(self.ts, self.txn.min_ts), (self.since, self.ts), (self.written_at, self.ts), (self.acquired_at, self.ts)]
    }

    /// Returns the numbers between the timestamps and the writes. `NOT_GRANTED` becomes zero.
    fn numbers(&self) -> impl Iterator<Item = u64> {
        let grants = self.grants.0.map(|seq| seq.0.wrapping_add(1));
        [self.seq.0].into_iter().chain(grants).chain([self.writes.len() as u32]).map(u64::from)
    }

    /// Returns the encoded size without the version. A buffer of the exact size needs a single allocation.
    fn encoded_bytes(&self) -> usize {
        let timestamps = self.timestamps().map(|(value, base)| RecordWriter::timestamp_near_size(value, base));
        let writes = self.writes.iter().map(|(seq, value)| {
            let value_bytes = match self.external.get(seq) {
                Some(size) => RecordWriter::varint_size(u64::from(*size) + 1),
                None => 1 + RecordWriter::compact_size(value.as_deref()),
            };
            RecordWriter::varint_size(seq.0.into()) + value_bytes
        });
        let numbers = self.numbers().map(RecordWriter::varint_size);
        self.txn.encoded_bytes() + timestamps.into_iter().chain(numbers).chain(writes).sum::<usize>()
    }

    /// Encodes the lock in its on-disk format. The format is compact, because every replica logs, flushes and compacts
    /// a lock for each key that a transaction writes, and most keys and values are shorter than the rest of the lock.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut record = self.txn.write(RecordWriter::with_capacity(VERSION, self.encoded_bytes()));
        for (value, base) in self.timestamps() {
            record = record.timestamp_near(value, base);
        }
        record = self.numbers().fold(record, RecordWriter::varint);
        for (seq, value) in &self.writes {
            record = match self.external.get(seq) {
                Some(size) => record.varint(seq.0.into()).varint(u64::from(*size) + 1),
                None => record.varint(seq.0.into()).varint(0).compact(value.as_deref()),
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
        let ts = record.timestamp_near(txn.min_ts)?;
        let since = record.timestamp_near(ts)?;
        let (written_at, acquired_at) = (record.timestamp_near(ts)?, record.timestamp_near(ts)?);
        let (seq, mut grants) = (Seq(record.varint_u32()?), Grants::default());
        for granted in &mut grants.0 {
            *granted = Seq(record.varint_u32()?.wrapping_sub(1));
        }
        let (count, mut external) = (record.varint_u32()?, BTreeMap::new());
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
    let seq = Seq(record.varint_u32()?);
    let Some(size) = record.varint_u32()?.checked_sub(1) else {
        return Ok((seq, record.compact()?.map(Bytes::copy_from_slice)));
    };
    external.insert(seq, size);
    Ok((seq, Some(Bytes::new())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoded_size_is_known_in_advance() {
        let txn = TxnMeta {
            id: TxnId([1; 16]),
            anchor: Key::new("anchor"),
            anchored_at: Timestamp::ZERO,
            min_ts: Timestamp::ZERO,
            isolation: crate::Isolation::Serializable,
            priority: crate::Priority::Normal,
            commit_id: crate::RequestId([1; 16]),
            gateway: crate::GatewayId::UNKNOWN,
        };
        let lock = LockRecord::intent(txn, Timestamp::ZERO, Seq(1), Some("value".into()));
        assert_eq!(lock.encode().len(), 1 + lock.encoded_bytes());
        assert_eq!(lock.encode().len(), 65);

        let gateway = crate::GatewayId { store: 3, boot: u32::MAX };
        let txn = TxnMeta { commit_id: crate::RequestId([2; 16]), anchored_at: Timestamp::MAX, gateway, ..lock.txn };
        let writes = vec![(Seq(1), Some(Bytes::new())), (Seq(200), None), (Seq(70_000), Some(vec![7; 300].into()))];
        let (external, acquired_at) = ([(Seq(1), 1 << 20)].into(), Timestamp::from_wall(1 << 40));
        let lock = LockRecord::new(txn, Timestamp::from_wall(9), Seq(70_000), Strength::Removal);
        let lock = LockRecord { writes, external, acquired_at, ..lock };
        assert_eq!(lock.encode().len(), 1 + lock.encoded_bytes());
        assert_eq!(LockRecord::decode(&lock.encode()), Ok(lock));
    }

    #[test]
    fn conflicts_are_those_of_postgresql() {
        let row = |held: Strength| Strength::ALL.map(|wanted| if held.conflicts_with(wanted) { 'X' } else { '.' });
        let table = Strength::ALL.map(|held| String::from_iter(row(held)));
        assert_eq!(table, ["...XX", "..XXX", ".XXXX", "XXXXX", "XXXXX"]);
    }
}
