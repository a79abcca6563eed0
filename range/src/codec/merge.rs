//! The replicated commands of a range merge (docs/design/merges.md).
//!
//! The left range absorbs its right neighbour, and the log of the left range decides, as in two-phase commit:
//!
//! ```text
//!  left:   Begin ─────────────────────────┬─► Commit
//!            │            every store     └─► Abort ─────────────────► Finish
//!            ▼            has flushed both      ▼                        ▲
//!  right:  Freeze ────────┘                   Unfreeze ─ new generation ─┘
//! ```
//!
//! An *attempt* is identified by the left range and the log index of its `Begin`. Every later command names it, so a
//! delayed command of one attempt has no effect on the next.

use flotilla_storage::state::{Applied, Replacements, Thresholds};
use flotilla_types::{
    Generation, LogIndex, RangeDescriptor, RangeId, RecordError, RecordReader, RecordWriter, Timestamp,
};

use crate::gc::GarbagePeriod;

const BEGIN: u8 = 1;
const FREEZE: u8 = 2;
const COMMIT: u8 = 3;
const ABORT: u8 = 4;
const UNFREEZE: u8 = 5;
const FINISH: u8 = 6;

/// One step of a merge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MergeCommand {
    /// Starts an attempt in the left range. The range keeps serving, but its span and its replicas cannot change.
    Begin {
        /// The generation that the left range must have.
        generation: Generation,
        /// The right neighbour, which has its replicas on the same stores.
        right: RangeDescriptor,
    },
    /// Stops the right range from starting leases. An `EndLease` follows in the same entry.
    Freeze {
        /// The left range.
        left: RangeId,
        /// The index of the `Begin` in the log of the left range.
        attempt: LogIndex,
        /// The generation that the right range must have.
        generation: Generation,
    },
    /// Widens the left range, and removes the right one. An `EndLease` follows in the same entry.
    Commit {
        /// The index of the `Begin`.
        attempt: LogIndex,
        /// The state in which the right range is frozen.
        right: FrozenState,
    },
    /// Decides, in the left range, that the attempt will never commit.
    Abort {
        /// The index of the `Begin`.
        attempt: LogIndex,
    },
    /// Lets the right range start leases again after an abort. It increments the generation even if the range is not
    /// frozen, so that a delayed `Freeze` fails. It is the only command that needs no lease.
    Unfreeze {
        /// The left range.
        left: RangeId,
        /// The index of the `Begin` in the log of the left range.
        attempt: LogIndex,
        /// The generation that the right range must have.
        generation: Generation,
    },
    /// Ends an aborted attempt in the left range, once the right range has a later generation.
    Finish {
        /// The index of the `Begin`.
        attempt: LogIndex,
    },
}

/// The part of a frozen range's replicated state that the merged range takes over. The `Commit` carries it, so that
/// applying the entry reads no other replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FrozenState {
    /// Upper bound of all timestamps that any lease of the range has served or resolved.
    pub read_floor: Timestamp,
    /// The applied state. Its position and checksum are not used.
    pub applied: Applied,
    /// The GC threshold and the dedup floor.
    pub thresholds: Thresholds,
    /// The latest restore and recovery.
    pub replacements: Replacements,
    /// The estimated garbage above the GC threshold.
    pub garbage: Option<GarbagePeriod>,
}

impl FrozenState {
    pub(crate) fn write(&self, record: RecordWriter) -> RecordWriter {
        let record = record.timestamp(self.read_floor).bytes(&self.applied.encode());
        let record = record.bytes(&self.thresholds.encode()).bytes(&self.replacements.encode());
        GarbagePeriod::write_optional(self.garbage, record)
    }

    pub(crate) fn read(record: &mut RecordReader<'_>) -> Result<Self, RecordError> {
        Ok(Self {
            read_floor: record.timestamp()?,
            applied: Applied::decode(record.bytes()?)?,
            thresholds: Thresholds::decode(record.bytes()?)?,
            replacements: Replacements::decode(record.bytes()?)?,
            garbage: GarbagePeriod::read_optional(record)?,
        })
    }
}

impl MergeCommand {
    pub(super) fn write(&self, record: RecordWriter) -> RecordWriter {
        match self {
            Self::Begin { generation, right } => record.u8(BEGIN).u64(generation.0).bytes(&right.encode()),
            Self::Freeze { left, attempt, generation } => {
                record.u8(FREEZE).u64(left.0).u64(attempt.0).u64(generation.0)
            }
            Self::Commit { attempt, right } => right.write(record.u8(COMMIT).u64(attempt.0)),
            Self::Abort { attempt } => record.u8(ABORT).u64(attempt.0),
            Self::Unfreeze { left, attempt, generation } => {
                record.u8(UNFREEZE).u64(left.0).u64(attempt.0).u64(generation.0)
            }
            Self::Finish { attempt } => record.u8(FINISH).u64(attempt.0),
        }
    }

    pub(super) fn read(record: &mut RecordReader<'_>) -> Result<Self, RecordError> {
        Ok(match record.u8()? {
            BEGIN => {
                Self::Begin { generation: Generation(record.u64()?), right: RangeDescriptor::decode(record.bytes()?)? }
            }
            FREEZE => Self::Freeze {
                left: RangeId(record.u64()?),
                attempt: LogIndex(record.u64()?),
                generation: Generation(record.u64()?),
            },
            COMMIT => Self::Commit { attempt: LogIndex(record.u64()?), right: FrozenState::read(record)? },
            ABORT => Self::Abort { attempt: LogIndex(record.u64()?) },
            UNFREEZE => Self::Unfreeze {
                left: RangeId(record.u64()?),
                attempt: LogIndex(record.u64()?),
                generation: Generation(record.u64()?),
            },
            FINISH => Self::Finish { attempt: LogIndex(record.u64()?) },
            _ => return record.reject("unknown merge step"),
        })
    }
}
