//! The per-range state records in the KV engine, and their encodings. Each record starts with a version byte.

use bytes::Bytes;
use flotilla_types::{
    LogIndex, RangeDescriptor, RangeId, RecordError, RecordReader, RecordWriter, ReplicaId, RestorePhase, RestoreState,
    StoreId, Term, Timestamp,
};

use crate::log::{HardState, LogPos};

const VERSION: u8 = 1;
const APPLIED_BYTES: usize = 49;

/// A replica's applied state. It is written in the same batch as the effects of the entries that it covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Applied {
    /// The last applied entry.
    pub pos: LogPos,
    /// The closed timestamp. No further write is applied at or below it, except by resolving an existing intent at or
    /// below it.
    pub closed: Timestamp,
    /// An upper bound for the timestamps of the range's versions. It never decreases, and both sides of a split inherit
    /// it. Watches and incremental backups skip a range that has no version above their start.
    pub newest_version: Timestamp,
    /// Running checksum of all applied commands.
    pub checksum: u64,
    /// Whether this state was installed by a Raft snapshot, whose log reset may not be durable yet. Consistency checks
    /// ignore this flag.
    pub via_snapshot: bool,
}

impl Applied {
    /// Encodes the record.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let record = RecordWriter::with_capacity(VERSION, APPLIED_BYTES).u64(self.pos.index.0).u64(self.pos.term.0);
        let record = record.timestamp(self.closed).timestamp(self.newest_version);
        record.u64(self.checksum).u8(u8::from(self.via_snapshot)).finish().into()
    }

    /// Decodes the record.
    ///
    /// # Errors
    /// Fails if the record is malformed or has an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("applied", VERSION, bytes)?;
        let pos = LogPos { index: LogIndex(record.u64()?), term: Term(record.u64()?) };
        let (closed, newest_version) = (record.timestamp()?, record.timestamp()?);
        let state = Self { pos, closed, newest_version, checksum: record.u64()?, via_snapshot: record.flag()? };
        record.end()?;
        Ok(state)
    }
}

/// The range's current lease, as recorded by the applied lease commands (docs/design/leases.md, 3.5).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LeaseState {
    /// The Raft term of the latest `LeaseStart`.
    pub term: Term,
    /// The leaseholder: the leader of that term.
    pub replica: ReplicaId,
    /// The leaseholder's store.
    pub store: StoreId,
    /// The start of the lease. All writes under this lease have timestamps at or above it.
    pub start: Timestamp,
    /// Whether an `EndLease` has ended the lease.
    pub ended: bool,
    /// The highest timestamp at which any ended lease served a read.
    pub read_floor: Timestamp,
    /// The lease sequence number, which each `LeaseStart` increments.
    pub seq: u64,
}

impl LeaseState {
    /// Encodes the record.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let record = RecordWriter::new(VERSION).u64(self.term.0).u64(self.replica.0).u64(self.store.0);
        let record = record.timestamp(self.start).u8(u8::from(self.ended)).timestamp(self.read_floor);
        record.u64(self.seq).finish().into()
    }

    /// Decodes the record.
    ///
    /// # Errors
    /// Fails if the record is malformed or has an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("lease", VERSION, bytes)?;
        let state = Self {
            term: Term(record.u64()?),
            replica: ReplicaId(record.u64()?),
            store: StoreId(record.u64()?),
            start: record.timestamp()?,
            ended: record.flag()?,
            read_floor: record.timestamp()?,
            seq: record.u64()?,
        };
        record.end()?;
        Ok(state)
    }
}

/// The thresholds below which the range may have discarded old versions and dedup records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Thresholds {
    /// The GC threshold. Reads at or below it are rejected. It starts at zero and never decreases.
    pub gc: Timestamp,
    /// Request ids issued before this time (milliseconds since the Unix epoch) are rejected as too old, because their
    /// dedup records may have been removed.
    pub dedup_floor_ms: u64,
}

impl Thresholds {
    /// Encodes the record.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        RecordWriter::new(VERSION).timestamp(self.gc).u64(self.dedup_floor_ms).finish().into()
    }

    /// Decodes the record.
    ///
    /// # Errors
    /// Fails if the record is malformed or has an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("thresholds", VERSION, bytes)?;
        let state = Self { gc: record.timestamp()?, dedup_floor_ms: record.u64()? };
        record.end()?;
        Ok(state)
    }
}

/// Encodes an ordered list of stores: a range's successors, or the holders of its read leases.
#[must_use]
pub fn encode_store_list(stores: &[StoreId]) -> Bytes {
    let record = RecordWriter::new(VERSION).u32(stores.len() as u32);
    stores.iter().fold(record, |record, store| record.u64(store.0)).finish().into()
}

/// Decodes a record written by [`encode_store_list`].
///
/// # Errors
/// Fails if the record is malformed or has an unknown version.
pub fn decode_store_list(bytes: &[u8]) -> Result<Box<[StoreId]>, RecordError> {
    let mut record = RecordReader::new("store list", VERSION, bytes)?;
    let stores = (0..record.u32()?).map(|_| record.u64().map(StoreId)).collect::<Result<_, _>>()?;
    record.end()?;
    Ok(stores)
}

/// The latest restore and the latest recovery from a lost quorum that have replaced a range's data. The default stands
/// for neither, and is not stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Replacements {
    /// The latest restore job that has used the range since its last recovery.
    pub restore: Option<RestoreState>,
    /// The time of the last recovery, or of the last phase change of a restore if that is later. A watch cannot
    /// continue from below it.
    pub history_start: Timestamp,
    /// The time of the last recovery, or zero. The range may lack successors of the versions below it.
    pub recovered_at: Timestamp,
}

impl Replacements {
    /// Encodes the record.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let record = RecordWriter::new(VERSION).timestamp(self.history_start).timestamp(self.recovered_at);
        record.bytes(&self.restore.map(encode_restore_state).unwrap_or_default()).finish().into()
    }

    /// Decodes the record.
    ///
    /// # Errors
    /// Fails if the record is malformed or has an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("replacements", VERSION, bytes)?;
        let (history_start, recovered_at) = (record.timestamp()?, record.timestamp()?);
        let restore = Some(record.bytes()?).filter(|bytes| !bytes.is_empty()).map(decode_restore_state).transpose()?;
        record.end()?;
        Ok(Self { restore, history_start, recovered_at })
    }
}

/// Encodes a range's restore state.
#[must_use]
pub fn encode_restore_state(state: RestoreState) -> Bytes {
    let phase = match state.phase {
        RestorePhase::Loading => 1,
        RestorePhase::Clearing => 2,
        RestorePhase::Ended => 3,
        RestorePhase::ReadOnly => 4,
    };
    let record = RecordWriter::new(VERSION).u64(state.job);
    if state.step == 0 { record.u8(phase) } else { record.u8(5).u64(state.step) }.finish().into()
}

/// Decodes a record written by [`encode_restore_state`].
///
/// # Errors
/// Fails if the record is malformed or has an unknown version.
pub fn decode_restore_state(bytes: &[u8]) -> Result<RestoreState, RecordError> {
    let mut record = RecordReader::new("restore state", VERSION, bytes)?;
    let job = record.u64()?;
    let (phase, step) = match record.u8()? {
        1 => (RestorePhase::Loading, 0),
        2 => (RestorePhase::Clearing, 0),
        3 => (RestorePhase::Ended, 0),
        4 => (RestorePhase::ReadOnly, 0),
        5 => (RestorePhase::Loading, record.u64()?),
        _ => return record.reject("unknown phase"),
    };
    record.end()?;
    Ok(RestoreState { job, phase, step })
}

/// A range's part in a merge (docs/design/merges.md). `attempt` is the index of the entry that began the attempt in the
/// log of the left range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MergeState {
    /// This range will absorb its right neighbour, unless it aborts.
    Preparing {
        /// The attempt.
        attempt: LogIndex,
        /// The neighbour, as it must be when it is frozen.
        right: RangeDescriptor,
    },
    /// This range has aborted the attempt, and must make sure that its neighbour does not stay frozen.
    Aborted {
        /// The attempt.
        attempt: LogIndex,
        /// The neighbour that the attempt named.
        right: RangeDescriptor,
    },
    /// This range starts no lease, because its left neighbour may absorb it.
    Frozen {
        /// The attempt.
        attempt: LogIndex,
        /// The neighbour.
        left: RangeId,
    },
}

impl MergeState {
    /// Encodes the record.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let record = RecordWriter::new(VERSION);
        let record = match self {
            Self::Preparing { attempt, right } => record.u64(attempt.0).u8(1).bytes(&right.encode()),
            Self::Aborted { attempt, right } => record.u64(attempt.0).u8(2).bytes(&right.encode()),
            Self::Frozen { attempt, left } => record.u64(attempt.0).u8(3).u64(left.0),
        };
        record.finish().into()
    }

    /// Decodes the record.
    ///
    /// # Errors
    /// Fails if the record is malformed or has an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("merge state", VERSION, bytes)?;
        let attempt = LogIndex(record.u64()?);
        let state = match record.u8()? {
            1 => Self::Preparing { attempt, right: RangeDescriptor::decode(record.bytes()?)? },
            2 => Self::Aborted { attempt, right: RangeDescriptor::decode(record.bytes()?)? },
            3 => Self::Frozen { attempt, left: RangeId(record.u64()?) },
            _ => return record.reject("unknown step"),
        };
        record.end()?;
        Ok(state)
    }
}

/// What consistency checks have found about a store's replica of a range. The default, a healthy replica, is not
/// stored.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Verdict {
    /// Describes how the replica differs from the majority, if it does.
    pub inconsistency: Option<String>,
    /// Whether the range's replicas differ and no majority of them agrees.
    pub diverged: bool,
}

impl Verdict {
    /// Encodes the record.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let record = RecordWriter::new(VERSION).u8(u8::from(self.diverged));
        let record = match &self.inconsistency {
            Some(reason) => record.u8(1).bytes(reason.as_bytes()),
            None => record.u8(0),
        };
        record.finish().into()
    }

    /// Decodes the record.
    ///
    /// # Errors
    /// Fails if the record is malformed or has an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("verdict", VERSION, bytes)?;
        let mut verdict = Self { diverged: record.flag()?, inconsistency: None };
        if record.flag()? {
            let Ok(reason) = str::from_utf8(record.bytes()?) else { return record.reject("the reason is not UTF-8") };
            verdict.inconsistency = Some(reason.to_owned());
        }
        record.end()?;
        Ok(verdict)
    }
}

/// The replica tombstone of a range that was merged into its neighbour. It covers every replica id.
pub const ALL_REPLICAS: ReplicaId = ReplicaId(u64::MAX);

/// What a store remembers about a range of which it has no replica. The default stands for a missing record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReplicaTombstone {
    /// The lowest replica id that the store may still create. All lower ones are destroyed.
    pub next: ReplicaId,
    /// The term of the replica `next`, if it was unloaded while it was uninitialized, and otherwise 0.
    pub term: Term,
    /// The vote of the replica `next` in `term`, or 0.
    pub vote: ReplicaId,
}

impl ReplicaTombstone {
    /// Returns whether `replica` is destroyed.
    #[must_use]
    pub fn covers(&self, replica: ReplicaId) -> bool {
        replica < self.next
    }

    /// Returns the hard state with which `replica` must start if it has no log.
    #[must_use]
    pub fn hard_state(&self, replica: ReplicaId) -> HardState {
        let empty = HardState::default();
        if replica == self.next { HardState { term: self.term, vote: self.vote, ..empty } } else { empty }
    }

    /// Encodes the record.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        RecordWriter::new(VERSION).u64(self.next.0).u64(self.term.0).u64(self.vote.0).finish().into()
    }

    /// Decodes a record written by [`Self::encode`] or [`encode_replica_id`].
    ///
    /// # Errors
    /// Fails if the record is malformed or has an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        if let Ok(next) = decode_replica_id(bytes) {
            return Ok(Self { next, ..Self::default() });
        }
        let mut record = RecordReader::new("replica tombstone", VERSION, bytes)?;
        let tombstone =
            Self { next: ReplicaId(record.u64()?), term: Term(record.u64()?), vote: ReplicaId(record.u64()?) };
        record.end()?;
        Ok(tombstone)
    }
}

/// Encodes a replica id as a record. This is the format of both the replica id record and a [`ReplicaTombstone`]
/// without a term.
#[must_use]
pub fn encode_replica_id(replica: ReplicaId) -> Bytes {
    RecordWriter::new(VERSION).u64(replica.0).finish().into()
}

/// Decodes a record written by [`encode_replica_id`].
///
/// # Errors
/// Fails if the record is malformed or has an unknown version.
pub fn decode_replica_id(bytes: &[u8]) -> Result<ReplicaId, RecordError> {
    let mut record = RecordReader::new("replica id", VERSION, bytes)?;
    let replica = ReplicaId(record.u64()?);
    record.end()?;
    Ok(replica)
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Generation, Key, KeySpan, ReplicaDescriptor, ReplicaKind, SplitExpiry};
    use proptest::prelude::*;

    use super::*;

    fn timestamp() -> impl Strategy<Value = Timestamp> {
        (any::<u64>(), any::<u32>()).prop_map(|(wall, logical)| Timestamp { wall, logical })
    }

    proptest! {
        #[test]
        fn records_round_trip(n in any::<[u64; 4]>(), t in timestamp(), u in timestamp(), flag in any::<bool>()) {
            let pos = LogPos { index: LogIndex(n[0]), term: Term(n[1]) };
            let applied = Applied { pos, closed: t, newest_version: u, checksum: n[2], via_snapshot: flag };
            prop_assert_eq!(Applied::decode(&applied.encode()), Ok(applied));
            let lease = LeaseState {
                term: Term(n[0]),
                replica: ReplicaId(n[1]),
                store: StoreId(n[2]),
                start: t,
                ended: flag,
                read_floor: u,
                seq: n[3],
            };
            prop_assert_eq!(LeaseState::decode(&lease.encode()), Ok(lease));
            let thresholds = Thresholds { gc: t, dedup_floor_ms: n[3] };
            prop_assert_eq!(Thresholds::decode(&thresholds.encode()), Ok(thresholds));
            let successors: Box<[StoreId]> = n.iter().copied().map(StoreId).collect();
            prop_assert_eq!(decode_store_list(&encode_store_list(&successors)), Ok(successors));
            for phase in [RestorePhase::Loading, RestorePhase::Clearing, RestorePhase::ReadOnly, RestorePhase::Ended] {
                let step = if phase == RestorePhase::Loading { n[1] % 3 } else { 0 };
                let state = RestoreState { job: n[0], phase, step };
                prop_assert_eq!(decode_restore_state(&encode_restore_state(state)), Ok(state));
                let replacements = Replacements { restore: flag.then_some(state), history_start: t, recovered_at: u };
                prop_assert_eq!(Replacements::decode(&replacements.encode()), Ok(replacements));
            }
            let verdict = Verdict { inconsistency: (n[0] < n[1]).then(|| t.to_string()), diverged: flag };
            prop_assert_eq!(Verdict::decode(&verdict.encode()), Ok(verdict));
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            if let Ok(descriptor) = RangeDescriptor::decode(&bytes) {
                prop_assert_eq!(&descriptor.encode()[..], &bytes[..]);
            }
            let _ = (Applied::decode(&bytes), LeaseState::decode(&bytes), decode_replica_id(&bytes));
        }
    }

    #[test]
    fn descriptor_round_trips_and_truncation_is_rejected() {
        let replica = |n, kind| ReplicaDescriptor { replica: ReplicaId(n), store: StoreId(n + 10), kind };
        let descriptor = RangeDescriptor {
            range: RangeId(42),
            span: KeySpan::new(Key::new(&b"\x10a"[..]), Key::MAX).unwrap(),
            generation: Generation(9),
            replicas: [replica(1, ReplicaKind::Voter), replica(4, ReplicaKind::Learner)].into_iter().collect(),
            next_replica: ReplicaId(5),
            split_expiry: SplitExpiry::NONE,
        };
        let bytes = descriptor.encode();
        let attempt = LogIndex(12);
        for state in [
            MergeState::Preparing { attempt, right: descriptor.clone() },
            MergeState::Aborted { attempt, right: descriptor.clone() },
            MergeState::Frozen { attempt, left: RangeId(41) },
        ] {
            assert_eq!(MergeState::decode(&state.encode()), Ok(state));
        }
        assert_eq!(RangeDescriptor::decode(&bytes), Ok(descriptor));
        assert!((0..bytes.len()).all(|cut| RangeDescriptor::decode(&bytes[..cut]).is_err()));
    }
}
