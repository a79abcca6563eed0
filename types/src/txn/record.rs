//! Transaction records. The record is stored at the transaction's anchor key and is the only authority on its outcome.
//!
//! A [`TxnRecord`] exists while the transaction is in progress or has committed locks left to resolve. A smaller
//! [`TxnDedupRecord`] then replaces it, so that retries still find the outcome (docs/design/transactions.md, "The
//! record").
//!
//! There is a second type of dedup record, defined in the `range` crate, which stores the result of a non-transactional
//! `DeleteRange` request. Both types use the same engine keys, and their first byte distinguishes them.

use bytes::Bytes;

use super::{Outcome, Seq, SeqRange, TxnMeta, read_id, read_ignored, write_ignored};
use crate::{Key, KeySpan, RecordError, RecordReader, RecordWriter, Timestamp, TxnId};

const RECORD_VERSION: u8 = 3;
/// The first byte of a [`TxnDedupRecord`]. Must differ from that of a `DeleteRange` dedup record.
const DEDUP_VERSION: u8 = 2;

/// A write that has been sent, but is not yet known to be replicated.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct InFlightWrite {
    /// The key that was written.
    pub key: Key,
    /// The sequence number that the write's intent carries.
    pub seq: Seq,
}

/// The condition of a parallel commit: the transaction is committed at `at` if every in-flight write has an intent at
/// or below `at`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Staged {
    /// The provisional commit timestamp.
    pub at: Timestamp,
    /// The writes that were in flight when the staging record was written.
    pub in_flight: Vec<InFlightWrite>,
}

/// The status in a [`TxnRecord`]. An aborted transaction has a [`TxnDedupRecord`] instead.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum TxnStatus {
    /// The transaction is in progress.
    Pending,
    /// The coordinator has sent all writes and started a parallel commit. The transaction is implicitly committed if
    /// the [`Staged`] condition holds, so a pusher must run recovery instead of aborting it. The coordinator itself may
    /// still abort the record, as long as it has not acknowledged the commit to its client.
    Staging(Staged),
    /// The transaction committed at this timestamp. Some of its locks may be unresolved.
    Committed(Timestamp),
}

/// The record of a transaction that is in progress or has locks left to resolve. Its engine key has the prefix `03` and
/// the type byte `t` (storage/src/keys.rs).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnRecord {
    /// The transaction's status.
    pub status: TxnStatus,
    /// The transaction's metadata.
    pub meta: TxnMeta,
    /// The time of the coordinator's last heartbeat, by the clock of the anchor range's leaseholder.
    pub heartbeat: Timestamp,
    /// The sequence numbers of writes that were rolled back.
    pub ignored: Vec<SeqRange>,
    /// Spans that cover the transaction's known locks, except those that the commit has resolved.
    pub lock_spans: Vec<KeySpan>,
}

impl TxnRecord {
    /// Encodes the record in its on-disk format.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let (status, at, in_flight) = match &self.status {
            TxnStatus::Pending => (1, Timestamp::ZERO, &[][..]),
            TxnStatus::Committed(at) => (2, *at, &[][..]),
            TxnStatus::Staging(staged) => (3, staged.at, &staged.in_flight[..]),
        };
        // The keys of a transaction usually have similar lengths.
        let keys = 1 + 2 * self.lock_spans.len() + in_flight.len();
        let capacity = 128 + keys * (8 + self.meta.anchor.as_bytes().len().min(64));
        let record = self.meta.write(RecordWriter::with_capacity(RECORD_VERSION, capacity).u8(status).timestamp(at));
        let record = write_ignored(record.timestamp(self.heartbeat), &self.ignored).u32(self.lock_spans.len() as u32);
        let spans = self.lock_spans.iter();
        let record = spans.fold(record, |record, span| record.bytes(span.start.as_bytes()).bytes(span.end.as_bytes()));
        let writes = in_flight.iter();
        writes
            .fold(record.u32(in_flight.len() as u32), |record, write| {
                record.bytes(write.key.as_bytes()).u32(write.seq.0)
            })
            .finish()
            .into()
    }

    /// Returns whether an encoded record has the status `Committed`, without decoding it.
    #[must_use]
    pub fn is_committed(bytes: &[u8]) -> bool {
        bytes.starts_with(&[RECORD_VERSION, 2])
    }

    /// Decodes a transaction record.
    ///
    /// # Errors
    /// Fails if the record is corrupt or has an unsupported version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("transaction", RECORD_VERSION, bytes)?;
        let (status, at) = (record.u8()?, record.timestamp()?);
        let meta = TxnMeta::read(&mut record)?;
        let (heartbeat, ignored) = (record.timestamp()?, read_ignored(&mut record)?);
        let count = record.u32()?;
        let span = |record: &mut RecordReader<'_>| {
            let (start, end) = (Key::new(record.bytes()?.to_vec()), Key::new(record.bytes()?.to_vec()));
            KeySpan::new(start, end).or_else(|_| record.reject("a span is empty"))
        };
        let lock_spans = (0..count).map(|_| span(&mut record)).collect::<Result<_, _>>()?;
        let count = record.u32()?;
        let write = |record: &mut RecordReader<'_>| {
            Ok(InFlightWrite { key: Key::new(record.bytes()?.to_vec()), seq: Seq(record.u32()?) })
        };
        let in_flight = (0..count).map(|_| write(&mut record)).collect::<Result<_, RecordError>>()?;
        let status = match status {
            1 => TxnStatus::Pending,
            2 => TxnStatus::Committed(at),
            3 => TxnStatus::Staging(Staged { at, in_flight }),
            _ => return record.reject("unknown transaction status"),
        };
        record.end()?;
        Ok(Self { status, meta, heartbeat, ignored, lock_spans })
    }
}

/// The reason why a pusher aborted a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AbortCause {
    /// The coordinator stopped sending heartbeats.
    HeartbeatExpired,
    /// The transaction was chosen as the victim of a deadlock.
    Deadlock,
    /// The pusher had a higher priority.
    Priority,
}

/// Describes the push that aborted a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct AbortedBy {
    /// The reason for the abort.
    pub cause: AbortCause,
    /// The pushing transaction. `None` if the pusher was non-transactional or did not wait for locks.
    pub pusher: Option<TxnId>,
}

impl AbortedBy {
    fn write(aborted: Option<&Self>, record: RecordWriter) -> RecordWriter {
        let Some(Self { cause, pusher }) = aborted else { return record.u8(0) };
        let cause = match cause {
            AbortCause::HeartbeatExpired => 1,
            AbortCause::Deadlock => 2,
            AbortCause::Priority => 3,
        };
        record.u8(cause).bytes(pusher.as_ref().map_or(&[], |pusher| &pusher.0))
    }

    fn read(record: &mut RecordReader<'_>) -> Result<Option<Self>, RecordError> {
        let cause = match record.u8()? {
            0 => return Ok(None),
            1 => AbortCause::HeartbeatExpired,
            2 => AbortCause::Deadlock,
            3 => AbortCause::Priority,
            _ => return record.reject("unknown abort cause"),
        };
        let pusher = match record.bytes()? {
            [] => None,
            id => match id.try_into() {
                Ok(id) => Some(TxnId(id)),
                Err(_) => return record.reject("an id is not 16 bytes long"),
            },
        };
        Ok(Some(Self { cause, pusher }))
    }
}

/// The dedup record of a finished transaction, kept so that retries find the outcome.
///
/// Its engine key has the prefix `03` and the type byte `f` (storage/src/keys.rs), and ends with the transaction id or,
/// for a committed one-shot transaction, with the client's request id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnDedupRecord {
    /// The transaction's outcome.
    pub outcome: Outcome,
    /// The transaction's id. Differs from the id in the record's key if that is a client's request id.
    pub txn: TxnId,
    /// The time at which the transaction ended, by the clock of the anchor range's leaseholder. The record may be
    /// garbage-collected once no request that old can still arrive.
    pub end: Timestamp,
    /// The sequence numbers of writes that were rolled back.
    pub ignored: Vec<SeqRange>,
    /// For a conditional transaction, whether its comparisons were true.
    pub succeeded: Option<bool>,
    /// If a pusher aborted the transaction, the pusher and the cause.
    pub aborted_by: Option<AbortedBy>,
}

impl TxnDedupRecord {
    /// Returns whether an encoded dedup record is a `TxnDedupRecord`, as opposed to the record of a `DeleteRange`.
    #[must_use]
    pub fn is_txn_dedup_record(bytes: &[u8]) -> bool {
        bytes.first() == Some(&DEDUP_VERSION)
    }

    /// Encodes the record in its on-disk format.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let (kind, at) = match self.outcome {
            Outcome::Committed { at } => (1, at),
            Outcome::Aborted => (2, Timestamp::ZERO),
        };
        let record = RecordWriter::new(DEDUP_VERSION).u8(kind).timestamp(at).bytes(&self.txn.0);
        let succeeded = self.succeeded.map_or(2, u8::from);
        let record = write_ignored(record.timestamp(self.end), &self.ignored).u8(succeeded);
        let aborted = self.outcome == Outcome::Aborted;
        if aborted { AbortedBy::write(self.aborted_by.as_ref(), record) } else { record }.finish().into()
    }

    /// Decodes a transaction's dedup record.
    ///
    /// # Errors
    /// Fails if the record is corrupt or has an unsupported version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("transaction dedup", DEDUP_VERSION, bytes)?;
        let (kind, at) = (record.u8()?, record.timestamp()?);
        let outcome = match kind {
            1 => Outcome::Committed { at },
            2 => Outcome::Aborted,
            _ => return record.reject("unknown outcome tag"),
        };
        let txn = read_id(&mut record)?;
        let (end, ignored) = (record.timestamp()?, read_ignored(&mut record)?);
        let succeeded = match record.u8()? {
            0 => Some(false),
            1 => Some(true),
            2 => None,
            _ => return record.reject("invalid comparison result"),
        };
        let aborted_by = if outcome == Outcome::Aborted { AbortedBy::read(&mut record)? } else { None };
        record.end()?;
        Ok(Self { outcome, txn, end, ignored, succeeded, aborted_by })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Isolation, LockRecord, Priority, RequestId, Strength, keys};

    fn meta() -> TxnMeta {
        TxnMeta {
            id: TxnId([7; 16]),
            anchor: keys::user(b"a"),
            anchored_at: Timestamp::from_wall(4),
            min_ts: Timestamp::from_wall(3),
            isolation: Isolation::Snapshot,
            priority: Priority::Normal,
            commit_id: RequestId([8; 16]),
            gateway: crate::GatewayId::UNKNOWN,
        }
    }

    #[test]
    fn records_round_trip_and_truncation_is_rejected() {
        let (ts, ignored) = (Timestamp { wall: 9, logical: 2 }, vec![SeqRange { from: Seq(2), to: Seq(4) }]);
        let in_flight = vec![InFlightWrite { key: keys::user(b"b"), seq: Seq(9) }];
        let staging = TxnStatus::Staging(Staged { at: ts, in_flight });
        for status in [TxnStatus::Pending, TxnStatus::Committed(ts), staging] {
            let lock_spans = vec![KeySpan::point(keys::user(b"a")), KeySpan::ALL];
            let record = TxnRecord { status, meta: meta(), heartbeat: ts, ignored: ignored.clone(), lock_spans };
            let bytes = record.encode();
            assert_eq!(TxnRecord::is_committed(&bytes), record.status == TxnStatus::Committed(ts));
            assert_eq!(TxnRecord::decode(&bytes), Ok(record));
            assert!((0..bytes.len()).all(|cut| TxnRecord::decode(&bytes[..cut]).is_err()));
        }
        let by = |cause, pusher| Some(AbortedBy { cause, pusher });
        for (outcome, succeeded, aborted_by) in [
            (Outcome::Committed { at: ts }, Some(true), None),
            (Outcome::Aborted, None, None),
            (Outcome::Aborted, None, by(AbortCause::HeartbeatExpired, None)),
            (Outcome::Aborted, None, by(AbortCause::Deadlock, Some(TxnId([9; 16])))),
            (Outcome::Aborted, None, by(AbortCause::Priority, Some(TxnId([9; 16])))),
        ] {
            let (txn, ignored) = (TxnId([7; 16]), ignored.clone());
            let record = TxnDedupRecord { outcome, txn, end: ts, ignored, succeeded, aborted_by };
            let bytes = record.encode();
            assert!(TxnDedupRecord::is_txn_dedup_record(&bytes));
            assert_eq!(TxnDedupRecord::decode(&bytes), Ok(record));
            assert!((0..bytes.len()).all(|cut| TxnDedupRecord::decode(&bytes[..cut]).is_err()));
        }
        let writes = vec![(Seq(4), Some(Bytes::new())), (Seq(5), Some(Bytes::from_static(b"x"))), (Seq(7), None)];
        let external = [(Seq(4), 100)].into();
        let lock = LockRecord { writes, external, ..LockRecord::new(meta(), ts, Seq(3), Strength::Shared) };
        let bytes = lock.encode();
        assert_eq!(LockRecord::decode(&bytes), Ok(lock));
        assert!((0..bytes.len()).all(|cut| LockRecord::decode(&bytes[..cut]).is_err()));
    }

    proptest! {
        #[test]
        fn decoding_random_bytes_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let _ = (TxnRecord::decode(&bytes), TxnDedupRecord::decode(&bytes), LockRecord::decode(&bytes));
        }
    }
}
