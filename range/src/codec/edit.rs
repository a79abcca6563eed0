//! The changes that transactions make, as carried in the Raft log. Locks and records are already encoded, so a replica
//! applies an edit without evaluating anything.

use bytes::Bytes;
use flotilla_storage::engine::{Change, WriteBatch};
use flotilla_storage::{keys, mvcc};
use flotilla_types::{
    Key, LockRecord, RecordError, RecordReader, RecordWriter, RequestId, Seq, Strength, Timestamp, TxnId,
};

const PUT_LOCK: u8 = 1;
const RELEASE: u8 = 2;
const PUT_VERSION: u8 = 3;
const RECORD: u8 = 4;
const DROP_RECORD: u8 = 5;
const FINISH: u8 = 6;
const EXTERNAL_VALUE: u8 = 7;

/// One change to a lock, a version or a transaction record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Edit {
    /// Writes a lock, replacing the transaction's existing lock of the same kind (shared or not) on that key.
    PutLock {
        /// The locked key.
        key: Key,
        /// The transaction that holds the lock.
        txn: TxnId,
        /// Whether the lock is shared.
        shared: bool,
        /// The encoded `LockRecord`.
        lock: Bytes,
    },
    /// Removes a lock.
    Release {
        /// The locked key.
        key: Key,
        /// The transaction that holds the lock.
        txn: TxnId,
        /// Whether the lock is shared.
        shared: bool,
    },
    /// Writes or removes an earlier value of an intent that is stored outside the lock.
    ExternalValue {
        /// The locked key.
        key: Key,
        /// The transaction that holds the lock.
        txn: TxnId,
        /// The sequence number of the write.
        seq: Seq,
        /// The value, or `None` to remove it.
        value: Option<Bytes>,
    },
    /// Writes an MVCC version.
    Version {
        /// The key to write.
        key: Key,
        /// The commit timestamp.
        timestamp: Timestamp,
        /// The value, or `None` for an MVCC tombstone.
        value: Option<Bytes>,
        /// The logical request that wrote the version, stored for deduplication.
        request: RequestId,
    },
    /// Writes a transaction record.
    Record {
        /// The transaction's anchor key.
        anchor: Key,
        /// The transaction.
        txn: TxnId,
        /// The encoded `TxnRecord`.
        record: Bytes,
    },
    /// Removes a transaction record.
    DropRecord {
        /// The transaction's anchor key.
        anchor: Key,
        /// The transaction.
        txn: TxnId,
    },
    /// Writes the dedup record that holds a transaction's outcome.
    Finish {
        /// The transaction's anchor key.
        anchor: Key,
        /// The id of the transaction, or of the logical request that it carried out.
        id: RequestId,
        /// The encoded `TxnDedupRecord`.
        record: Bytes,
    },
}

/// Returns the strength that selects the lock key. Intents and exclusive locks have the same key.
const fn strength(shared: bool) -> Strength {
    if shared { Strength::Shared } else { Strength::Exclusive }
}

impl Edit {
    /// Returns the edit that writes `lock` on `key`.
    #[must_use]
    pub fn put_lock(key: &Key, lock: &LockRecord) -> Self {
        let shared = lock.strength().is_shared();
        Self::PutLock { key: key.clone(), txn: lock.txn.id, shared, lock: lock.encode() }
    }

    /// Returns the edit that removes `lock` from `key`.
    #[must_use]
    pub fn release(key: &Key, lock: &LockRecord) -> Self {
        Self::Release { key: key.clone(), txn: lock.txn.id, shared: lock.strength().is_shared() }
    }

    /// Returns the logical key that the edit changes: the data key or the anchor.
    #[must_use]
    pub const fn key(&self) -> &Key {
        match self {
            Self::PutLock { key, .. } | Self::Release { key, .. } | Self::Version { key, .. } => key,
            Self::ExternalValue { key, .. } => key,
            Self::Record { anchor, .. } | Self::DropRecord { anchor, .. } | Self::Finish { anchor, .. } => anchor,
        }
    }

    /// Adds the edit to an engine write batch.
    pub(crate) fn apply(&self, batch: &mut WriteBatch) {
        match self {
            Self::PutLock { key, txn, shared, lock } => {
                batch.push(Change::Put(&keys::inline_lock(key, strength(*shared), *txn), lock));
            }
            Self::Release { key, txn, shared } => {
                batch.push(Change::Delete(&keys::inline_lock(key, strength(*shared), *txn)));
            }
            Self::ExternalValue { key, txn, seq, value } => match value {
                Some(value) => batch.push(Change::Put(&keys::external_value(key, *txn, *seq), value)),
                None => batch.delete(keys::external_value(key, *txn, *seq)),
            },
            Self::Version { key, timestamp, value, request } => {
                mvcc::write(batch, key, *timestamp, value.as_deref(), Some(*request));
            }
            Self::Record { anchor, txn, record } => batch.push(Change::Put(&keys::txn_record(anchor, *txn), record)),
            Self::DropRecord { anchor, txn } => batch.delete(keys::txn_record(anchor, *txn)),
            Self::Finish { anchor, id, record } => batch.push(Change::Put(&keys::dedup_record(anchor, *id), record)),
        }
    }

    /// Returns the number of bytes that `write` appends.
    pub(crate) fn encoded_bytes(&self) -> usize {
        // Every edit has a tag, a key and an id. The last two have a length.
        let rest = match self {
            Self::PutLock { lock, .. } => 5 + lock.len(),
            Self::Release { .. } => 1,
            Self::ExternalValue { value, .. } => 4 + RecordWriter::compact_size(value.as_deref()),
            Self::Version { value, .. } => 17 + value.as_ref().map_or(0, Bytes::len),
            Self::Record { record, .. } | Self::Finish { record, .. } => 4 + record.len(),
            Self::DropRecord { .. } => 0,
        };
        25 + self.key().as_bytes().len() + rest
    }

    pub(crate) fn write(&self, record: RecordWriter) -> RecordWriter {
        match self {
            Self::PutLock { key, txn, shared, lock } => {
                record.u8(PUT_LOCK).bytes(key.as_bytes()).bytes(&txn.0).u8(u8::from(*shared)).bytes(lock)
            }
            Self::Release { key, txn, shared } => {
                record.u8(RELEASE).bytes(key.as_bytes()).bytes(&txn.0).u8(u8::from(*shared))
            }
            Self::ExternalValue { key, txn, seq, value } => {
                record.u8(EXTERNAL_VALUE).bytes(key.as_bytes()).bytes(&txn.0).u32(seq.0).compact(value.as_deref())
            }
            Self::Version { key, timestamp, value, request } => {
                let record = record.u8(PUT_VERSION).bytes(key.as_bytes()).timestamp(*timestamp);
                let record = record.u8(u8::from(value.is_some())).bytes(value.as_deref().unwrap_or_default());
                record.bytes(&request.0)
            }
            Self::Record { anchor, txn, record: bytes } => {
                record.u8(RECORD).bytes(anchor.as_bytes()).bytes(&txn.0).bytes(bytes)
            }
            Self::DropRecord { anchor, txn } => record.u8(DROP_RECORD).bytes(anchor.as_bytes()).bytes(&txn.0),
            Self::Finish { anchor, id, record: bytes } => {
                record.u8(FINISH).bytes(anchor.as_bytes()).bytes(&id.0).bytes(bytes)
            }
        }
    }

    /// Reads an edit from `record`, which reads `bytes`. Keys, locks and values are slices of `bytes`, not copies.
    pub(crate) fn read(bytes: &Bytes, record: &mut RecordReader<'_>) -> Result<Self, RecordError> {
        let kind = record.u8()?;
        let key = Key::new(bytes.slice_ref(record.bytes()?));
        Ok(match kind {
            PUT_LOCK => {
                let (txn, shared) = (TxnId(id(record)?), record.flag()?);
                Self::PutLock { key, txn, shared, lock: bytes.slice_ref(record.bytes()?) }
            }
            RELEASE => Self::Release { key, txn: TxnId(id(record)?), shared: record.flag()? },
            EXTERNAL_VALUE => {
                let (txn, seq) = (TxnId(id(record)?), Seq(record.u32()?));
                Self::ExternalValue { key, txn, seq, value: record.compact()?.map(|value| bytes.slice_ref(value)) }
            }
            PUT_VERSION => {
                let (timestamp, present) = (record.timestamp()?, record.flag()?);
                let value = bytes.slice_ref(record.bytes()?);
                Self::Version { key, timestamp, value: present.then_some(value), request: RequestId(id(record)?) }
            }
            RECORD => {
                let txn = TxnId(id(record)?);
                Self::Record { anchor: key, txn, record: bytes.slice_ref(record.bytes()?) }
            }
            DROP_RECORD => Self::DropRecord { anchor: key, txn: TxnId(id(record)?) },
            FINISH => {
                let id = RequestId(id(record)?);
                Self::Finish { anchor: key, id, record: bytes.slice_ref(record.bytes()?) }
            }
            _ => return record.reject("unknown edit type"),
        })
    }
}

fn id(record: &mut RecordReader<'_>) -> Result<[u8; 16], RecordError> {
    match record.bytes()?.try_into() {
        Ok(id) => Ok(id),
        Err(_) => record.reject("id is not 16 bytes long"),
    }
}
