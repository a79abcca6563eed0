//! Lock records, which are stored in the lock table (the engine keys with the prefix `04`).
//!
//! A lock that carries a provisional value is an intent. The value is stored in the lock and becomes an MVCC version
//! only when the transaction commits, so the versions never contain uncommitted data.

use bytes::Bytes;

use super::{Seq, SeqRange, TxnMeta, is_ignored};
use crate::{RecordError, RecordReader, RecordWriter, Timestamp};

const VERSION: u8 = 1;

/// Maximum number of superseded entries in a lock's history.
pub const HISTORY_MAX: usize = 64;

/// The strength of a lock, from weakest to strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Strength {
    /// Blocks writes and exclusive locks of other transactions. Any number of transactions may share the lock.
    Shared,
    /// Blocks all writes and locks of other transactions.
    Exclusive,
    /// An exclusive lock with a provisional value, which becomes a version on commit.
    Intent,
}

/// One transaction's lock on one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockRecord {
    /// The transaction that holds the lock.
    pub txn: TxnMeta,
    /// A lower bound on the transaction's commit timestamp.
    pub ts: Timestamp,
    /// The leaseholder's clock when the lock was acquired, which shows that the holder was alive at that time. May be
    /// above `ts`, because a transaction keeps its snapshot while it waits for a lock.
    pub acquired_at: Timestamp,
    /// The sequence number of the last operation that acquired or updated the lock.
    pub seq: Seq,
    /// The lock's current strength.
    pub strength: Strength,
    /// The provisional value of an intent. `None` for a deletion, and for locks that are not intents.
    pub value: Option<Bytes>,
    /// Earlier states of the lock, oldest first. Needed for savepoint rollbacks and for reads at an earlier sequence
    /// number.
    pub history: Vec<(Seq, Strength, Option<Bytes>)>,
}

/// The value that a transaction reads from its own lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OwnValue {
    /// The lock holds no visible write. The read falls through to the committed versions.
    NotWritten,
    /// The transaction's own write. `None` is a deletion.
    Value(Option<Bytes>),
}

impl LockRecord {
    /// Returns the newest write with a sequence number at or below `seq` that was not rolled back.
    #[must_use]
    pub fn own_value(&self, seq: Seq, ignored: &[SeqRange]) -> OwnValue {
        let newest = (self.seq, self.strength, &self.value);
        let older = self.history.iter().rev().map(|(seq, strength, value)| (*seq, *strength, value));
        let mut seen = std::iter::once(newest).chain(older);
        let found =
            seen.find(|(at, strength, _)| *strength == Strength::Intent && *at <= seq && !is_ignored(ignored, *at));
        found.map_or(OwnValue::NotWritten, |(_, _, value)| OwnValue::Value(value.clone()))
    }

    /// Returns the value to commit: the newest write that was not rolled back.
    #[must_use]
    pub fn final_value(&self, ignored: &[SeqRange]) -> OwnValue {
        self.own_value(Seq(u32::MAX), ignored)
    }

    /// Encodes the lock in its on-disk format.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let record = self.txn.write(RecordWriter::new(VERSION)).timestamp(self.ts).timestamp(self.acquired_at);
        let record = entry(record, self.seq, self.strength, self.value.as_ref()).u32(self.history.len() as u32);
        let record = self
            .history
            .iter()
            .fold(record, |record, (seq, strength, value)| entry(record, *seq, *strength, value.as_ref()));
        record.finish().into()
    }

    /// Decodes a lock record.
    ///
    /// # Errors
    /// Fails if the record is corrupt or has an unsupported version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("lock", VERSION, bytes)?;
        let txn = TxnMeta::read(&mut record)?;
        let (ts, acquired_at) = (record.timestamp()?, record.timestamp()?);
        let (seq, strength, value) = read_entry(&mut record)?;
        let count = record.u32()?;
        let history = (0..count).map(|_| read_entry(&mut record)).collect::<Result<_, _>>()?;
        record.end()?;
        Ok(Self { txn, ts, acquired_at, seq, strength, value, history })
    }
}

fn entry(record: RecordWriter, seq: Seq, strength: Strength, value: Option<&Bytes>) -> RecordWriter {
    let strength = match strength {
        Strength::Shared => 1,
        Strength::Exclusive => 2,
        Strength::Intent => 3,
    };
    record.u32(seq.0).u8(strength).u8(u8::from(value.is_some())).bytes(value.map_or(&[][..], |value| &value[..]))
}

fn read_entry(record: &mut RecordReader<'_>) -> Result<(Seq, Strength, Option<Bytes>), RecordError> {
    let seq = Seq(record.u32()?);
    let strength = match record.u8()? {
        1 => Strength::Shared,
        2 => Strength::Exclusive,
        3 => Strength::Intent,
        _ => return record.reject("unknown lock strength"),
    };
    let has_value = record.flag()?;
    let value = Bytes::copy_from_slice(record.bytes()?);
    Ok((seq, strength, has_value.then_some(value)))
}
