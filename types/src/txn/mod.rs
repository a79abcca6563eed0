//! Transaction types: metadata, locks, records, and the requests that a coordinator sends to ranges.
//!
//! A transaction reads from a snapshot and writes intents. A single write to its transaction record, which is stored at
//! its anchor key, commits all the intents at one timestamp. The protocol is described in docs/design/transactions.md.

mod conditional;
mod lock;
mod one_phase;
mod record;
mod request;
mod scan;

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use conditional::{Compare, ConditionalOp, ConditionalTxn};
pub use lock::{Grants, HISTORY_MAX, LockIf, LockOp, LockOptions, LockRecord, LockWait, OwnValue, Strength};
pub use one_phase::OnePhaseCommit;
pub use record::{AbortCause, AbortedBy, InFlightWrite, Staged, TxnDedupRecord, TxnRecord, TxnStatus};
pub use request::{
    EndKind, EndTxn, Increment, LockedBy, PushKind, PushResult, PushTxn, QueryTxn, RecordOp, RefreshSpan, Resolve,
    ResolveTarget, Staging, TxnHeader, TxnOp, TxnOpResult, TxnRejection, WaitsFor,
};
pub use scan::{PackedRows, Processing, RowPacker, ScanMany, ScanOutput, Scanned};

use crate::{Key, RecordError, RecordReader, RecordWriter, RequestId, StoreId, Timestamp, TxnId};

/// The sequence number of an operation within a transaction. Increases, and is never reused under one transaction id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Seq(pub u32);

impl Seq {
    /// Returns the next sequence number.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// An inclusive range of sequence numbers whose writes were undone by a rollback to a savepoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SeqRange {
    /// The first ignored sequence number.
    pub from: Seq,
    /// The last ignored sequence number.
    pub to: Seq,
}

/// Returns whether the write with sequence number `seq` was rolled back. `ignored` is sorted, and has no overlaps.
#[must_use]
pub fn is_ignored(ignored: &[SeqRange], seq: Seq) -> bool {
    ignored.get(ignored.partition_point(|range| range.to < seq)).is_some_and(|range| range.from <= seq)
}

/// The isolation level of a transaction (Adya 1999; docs/design/transactions.md, "Isolation").
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub enum Isolation {
    /// Each statement sees the data committed before that statement began.
    ReadCommitted,
    /// All statements see the data committed before the first one began. Of two concurrent transactions that write the
    /// same key, one fails.
    Snapshot,
    /// The result is equivalent to running the transactions one at a time.
    #[default]
    Serializable,
}

/// The priority of a transaction, which decides who yields in a conflict.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub enum Priority {
    /// Yields to transactions of higher priority.
    Low,
    /// The default. Waits for conflicting transactions of the same priority.
    #[default]
    Normal,
    /// Aborts conflicting transactions of lower priority. Intended for administrative work.
    High,
}

/// The behaviour of a request that encounters another transaction's lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Wait {
    /// Waits in the lock wait queue.
    #[default]
    Block,
    /// Fails immediately (`NOWAIT`).
    Error,
    /// Skips the locked key (`SKIP LOCKED`).
    Skip,
}

/// Identifies one run of the process that coordinates a transaction, so that its locks can expire as soon as it has
/// failed (docs/design/transactions.md, "The record").
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct GatewayId {
    /// The id of the node's store, or 0 for a dedicated gateway. It is narrow because every lock contains it.
    pub store: u32,
    /// The store's boot counter, or the random number that a dedicated gateway draws when it starts.
    pub boot: u32,
}

impl GatewayId {
    /// A process that never counts as failed. Its transactions expire only when their heartbeats stop.
    pub const UNKNOWN: Self = Self { store: 0, boot: 0 };

    /// Returns the id of the process that runs `store`, or [`Self::UNKNOWN`] if the store's id does not fit.
    #[must_use]
    pub fn new(store: StoreId, boot: u32) -> Self {
        u32::try_from(store.0).map_or(Self::UNKNOWN, |store| Self { store, boot })
    }

    /// Returns the process's store, which is [`StoreId::GATEWAY`] for a dedicated gateway.
    #[must_use]
    pub fn store(self) -> StoreId {
        StoreId(self.store.into())
    }
}

/// Set in the stored priority of a [`TxnMeta`] if a [`GatewayId`] follows.
const HAS_GATEWAY: u8 = 0x80;

/// The transaction metadata that is stored in every lock and in the transaction record.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct TxnMeta {
    /// The transaction's id. A restart uses a new id.
    pub id: TxnId,
    /// The key at which the transaction record is stored: the first key locked, or the lowest key of a one-shot
    /// transaction.
    pub anchor: Key,
    /// The coordinator's clock reading when it chose the anchor key. A range refuses to create the record once this is
    /// older than the dedup records that it retains, so a delayed request cannot revive a finished transaction.
    pub anchored_at: Timestamp,
    /// The timestamp at which the transaction began.
    pub min_ts: Timestamp,
    /// The isolation level.
    pub isolation: Isolation,
    /// The priority in conflicts.
    pub priority: Priority,
    /// The deduplication id: at most one transaction commits per id. For a one-shot transaction, which the gateway
    /// retries under new transaction ids, this is the client's request id. Otherwise it equals `id`.
    pub commit_id: RequestId,
    /// The process that coordinates the transaction.
    pub gateway: GatewayId,
}

impl TxnMeta {
    /// Returns whether this is a one-shot transaction: one that the client submitted as a single request, and that may
    /// be retried under another transaction id.
    #[must_use]
    pub fn is_one_shot(&self) -> bool {
        RequestId::from(self.id) != self.commit_id
    }

    /// Returns how long the transaction may hold back a historical read or a watch before its push is forced. A
    /// SERIALIZABLE commit may wait for an idle transaction, or for a long refresh. At the weaker levels the written
    /// keys are already locked and reads are not refreshed, so only a stalled coordinator takes this long.
    #[must_use]
    pub const fn force_push_age(&self) -> Duration {
        match self.isolation {
            Isolation::Serializable => Duration::from_secs(1),
            Isolation::Snapshot | Isolation::ReadCommitted => Duration::from_secs(5),
        }
    }

    /// Returns the commit id as it is stored: only if it differs from the transaction's id.
    fn stored_commit_id(&self) -> Option<&[u8]> {
        self.is_one_shot().then_some(&self.commit_id.0[..])
    }

    /// Returns the fields of the gateway's id, which are stored only if it is known.
    fn stored_gateway(&self) -> Option<[u64; 2]> {
        (self.gateway != GatewayId::UNKNOWN).then(|| [self.gateway.store.into(), self.gateway.boot.into()])
    }

    /// Returns the number of bytes that `write` appends.
    pub(crate) fn encoded_bytes(&self) -> usize {
        // A timestamp, the isolation level and the priority.
        const FIXED_BYTES: usize = 14;
        let strings = [Some(&self.id.0[..]), Some(self.anchor.as_bytes()), self.stored_commit_id()];
        let anchored_at = RecordWriter::timestamp_near_size(self.anchored_at, self.min_ts);
        let gateway = self.stored_gateway().into_iter().flatten().map(RecordWriter::varint_size).sum::<usize>();
        FIXED_BYTES + anchored_at + gateway + strings.into_iter().map(RecordWriter::compact_size).sum::<usize>()
    }

    pub(crate) fn write(&self, record: RecordWriter) -> RecordWriter {
        let isolation = match self.isolation {
            Isolation::ReadCommitted => 1,
            Isolation::Snapshot => 2,
            Isolation::Serializable => 3,
        };
        let priority = match self.priority {
            Priority::Low => 1,
            Priority::Normal => 2,
            Priority::High => 3,
        };
        let record = record.compact(Some(&self.id.0[..])).compact(Some(self.anchor.as_bytes()));
        let record = record.timestamp(self.min_ts).timestamp_near(self.anchored_at, self.min_ts);
        let record = match self.stored_gateway() {
            Some([store, boot]) => record.u8(isolation).u8(priority | HAS_GATEWAY).varint(store).varint(boot),
            None => record.u8(isolation).u8(priority),
        };
        record.compact(self.stored_commit_id())
    }

    pub(crate) fn read(record: &mut RecordReader<'_>) -> Result<Self, RecordError> {
        let (Some(Ok(id)), Some(anchor)) = (record.compact()?.map(<[u8; 16]>::try_from), record.compact()?) else {
            return record.reject("the transaction's id or anchor is malformed");
        };
        let (anchor, min_ts) = (Key::new(anchor.to_vec()), record.timestamp()?);
        let anchored_at = record.timestamp_near(min_ts)?;
        let isolation = match record.u8()? {
            1 => Isolation::ReadCommitted,
            2 => Isolation::Snapshot,
            3 => Isolation::Serializable,
            _ => return record.reject("unknown isolation level"),
        };
        let (priority, mut gateway) = (record.u8()?, GatewayId::UNKNOWN);
        if priority & HAS_GATEWAY != 0 {
            gateway = GatewayId { store: record.varint_u32()?, boot: record.varint_u32()? };
            if gateway == GatewayId::UNKNOWN {
                return record.reject("the gateway's id is malformed");
            }
        }
        let priority = match priority & !HAS_GATEWAY {
            1 => Priority::Low,
            2 => Priority::Normal,
            3 => Priority::High,
            _ => return record.reject("unknown priority"),
        };
        let commit_id = match record.compact()?.map(<[u8; 16]>::try_from) {
            None => RequestId(id),
            Some(Ok(commit_id)) if commit_id != id => RequestId(commit_id),
            Some(_) => return record.reject("the commit id is malformed"),
        };
        Ok(Self { id: TxnId(id), anchor, anchored_at, min_ts, isolation, priority, commit_id, gateway })
    }
}

fn read_id(record: &mut RecordReader<'_>) -> Result<TxnId, RecordError> {
    match record.bytes()?.try_into() {
        Ok(id) => Ok(TxnId(id)),
        Err(_) => record.reject("an id is not 16 bytes long"),
    }
}

fn write_ignored(record: RecordWriter, ignored: &[SeqRange]) -> RecordWriter {
    let record = record.u32(ignored.len() as u32);
    ignored.iter().fold(record, |record, range| record.u32(range.from.0).u32(range.to.0))
}

fn read_ignored(record: &mut RecordReader<'_>) -> Result<Vec<SeqRange>, RecordError> {
    let count = record.u32()?;
    (0..count).map(|_| Ok(SeqRange { from: Seq(record.u32()?), to: Seq(record.u32()?) })).collect()
}

/// The final outcome of a transaction. It never changes once it has been reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// All the transaction's writes took effect.
    Committed {
        /// The commit timestamp.
        at: Timestamp,
    },
    /// None of the transaction's writes took effect, and none ever will.
    Aborted,
}
