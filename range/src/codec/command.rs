//! The replicated commands inside a Raft entry, and their encoding.
//!
//! A command carries the result of evaluation, not the request. Applying it reads only the range's own lease and
//! bounds, so every replica makes the same change. The encoding is stored in the Raft log and must stay readable.

use bytes::Bytes;
use flotilla_storage::state::{decode_restore_state, decode_store_list, encode_restore_state, encode_store_list};
use flotilla_types::{
    CheckId, Generation, Key, KeySpan, RangeDescriptor, RecordError, RecordReader, RecordWriter, ReplicaId, RequestId,
    RestoreState, SplitExpiry, StoreId, Timestamp,
};

use crate::codec::edit::Edit;
use crate::codec::merge::MergeCommand;
use crate::gc::GarbagePeriod;

/// The format version, which is the first byte of a command. The second byte is one of the tags below.
const VERSION: u8 = 1;
const LEASE_START: u8 = 1;
const WRITE: u8 = 2;
const CHANGE_REPLICAS: u8 = 3;
const CHECK: u8 = 4;
const END_LEASE: u8 = 5;
const SPLIT: u8 = 6;
const DEDUP_GC: u8 = 7;
const EDIT: u8 = 8;
const GC: u8 = 9;
const CLOSE: u8 = 10;
const SET_SUCCESSORS: u8 = 11;
const SET_RESTORE_STATE: u8 = 12;
const CLEAR_VERSIONS: u8 = 13;
const ADD_GARBAGE: u8 = 14;
const SET_READ_LEASE_HOLDERS: u8 = 15;
const MERGE: u8 = 23;
const SET_SPLIT_EXPIRY: u8 = 24;
/// Encoded size of a `Write` without its changes, in bytes.
const WRITE_HEADER_BYTES: usize = 18;
/// Encoded size of an `Edit` without its edits, in bytes.
const EDIT_HEADER_BYTES: usize = 5;
/// Encoded size of a `Close`, in bytes. Many entries carry one, so its buffer is sized exactly.
const CLOSE_BYTES: usize = 13;
/// Maximum number of changes for which decoding allocates in advance. The count in a corrupt command may be huge.
const RESERVED_MAX: usize = 4096;

/// A replicated command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Starts the lease of a term. It is the leader's first proposal in that term (docs/design/leases.md, 3.5).
    LeaseStart {
        /// The leader's replica.
        replica: ReplicaId,
        /// The leader's store.
        store: StoreId,
        /// Start of the lease. All writes of the term are at or above this timestamp.
        start: Timestamp,
    },
    /// Writes MVCC versions directly, without locks or a transaction record.
    Write(Versions),
    /// Applies a transaction's changes to locks, versions and its record atomically.
    Edit(Vec<Edit>),
    /// One step of a membership change. This command appears only in the context of a raft-rs configuration change
    /// entry.
    ChangeReplicas {
        /// The new descriptor. Its generation is one above the current one.
        descriptor: RangeDescriptor,
    },
    /// Ends the lease of a term early. The leader serves nothing in that term once it has evaluated this command
    /// (docs/design/leases.md, 3.5).
    EndLease {
        /// The highest timestamp at which a read was served in the term.
        floor: Timestamp,
    },
    /// Splits the range in two.
    Split {
        /// The new descriptor of this range. Its generation is one above the current one.
        left: RangeDescriptor,
        /// The descriptor of the new range, which has the same replicas.
        right: RangeDescriptor,
        /// Upper bound of all reads served on the right half. That half serves no reads from the evaluation of the
        /// split until its own first lease.
        floor: Timestamp,
    },
    /// Replaces the split expiry in the descriptor, and increments the generation.
    SetSplitExpiry {
        /// The generation that the descriptor must have.
        generation: Generation,
        /// The new expiry.
        expiry: SplitExpiry,
    },
    /// One step of a merge of two ranges.
    Merge(Box<MergeCommand>),
    /// Makes every replica hash its state as of this entry, for a consistency check.
    Check {
        /// Identifies the consistency check.
        check: CheckId,
    },
    /// Deletes the dedup records of requests that are no longer retried (docs/design/durability.md, "Requests take
    /// effect once"). The leader lists the records, so that followers need not scan for them and all replicas delete
    /// the same ones.
    DedupGc {
        /// The new dedup floor, in milliseconds since the Unix epoch. A request that relies on a dedup record is
        /// rejected as too old if it was issued before the floor. The floor never decreases.
        floor_ms: u64,
        /// Anchor key and request id of each record to delete. All of these requests were issued before the floor.
        records: Vec<(Key, RequestId)>,
    },
    /// Advances the closed timestamp. The leader's later proposals and all later leases are above it.
    Close {
        /// The closed timestamp. No further write is applied at or below it, except by resolving an existing intent.
        at: Timestamp,
    },
    /// Raises the GC threshold, so that old versions can be garbage-collected (docs/design/durability.md,
    /// "MVCC garbage collection").
    Gc {
        /// The new threshold. Reads at or below it are rejected. A value below the current threshold has no effect.
        threshold: Timestamp,
        /// Whether each replica runs a GC scan, after which it may compact the range.
        scan: bool,
    },
    /// Adds to the estimate of the range's MVCC garbage. It is usually in the entry whose writes create that garbage.
    AddGarbage(GarbagePeriod),
    /// Replaces the successor list (docs/design/leases.md, section 8).
    SetSuccessors {
        /// The stores that campaign first, in order.
        stores: Box<[StoreId]>,
    },
    /// Replaces the list of stores that hold read leases (docs/design/read-leases.md).
    SetReadLeaseHolders {
        /// The stores, in ascending order.
        stores: Box<[StoreId]>,
    },
    /// Advances the restore state (docs/design/durability.md, "Offline ranges").
    SetRestoreState {
        /// The new state.
        state: RestoreState,
        /// The new start of the range's history. It is above all reads and resolved timestamps so far.
        at: Timestamp,
    },
    /// Removes all versions of a span that nothing reads above the GC threshold.
    ClearVersions {
        /// The keys to remove.
        span: KeySpan,
    },
}

/// MVCC versions that one request writes atomically.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Versions {
    /// The timestamp of all the versions.
    pub timestamp: Timestamp,
    /// Keys and their new values. `None` writes an MVCC tombstone. Each version is stored with the request id.
    pub changes: Vec<(Key, Option<Bytes>)>,
    /// Anchor key and encoded dedup record, for a request whose response cannot be reconstructed from its versions.
    pub dedup_record: Option<(Key, Bytes)>,
}

impl Command {
    /// Encodes the command for the Raft log.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let record = match self {
            Self::Write(Versions { changes, dedup_record, .. }) => {
                let field = RecordWriter::compact_size;
                let size: usize =
                    changes.iter().map(|(key, new)| field(Some(key.as_bytes())) + field(new.as_deref())).sum();
                let dedup =
                    dedup_record.as_ref().map_or(0, |(anchor, dedup)| 8 + anchor.as_bytes().len() + dedup.len());
                RecordWriter::with_capacity(VERSION, WRITE_HEADER_BYTES + size + dedup)
            }
            Self::Edit(edits) => {
                let size: usize = edits.iter().map(Edit::encoded_bytes).sum();
                RecordWriter::with_capacity(VERSION, EDIT_HEADER_BYTES + size)
            }
            Self::Close { .. } => RecordWriter::with_capacity(VERSION, CLOSE_BYTES),
            _ => RecordWriter::new(VERSION),
        };
        match self {
            Self::LeaseStart { replica, store, start } => {
                record.u8(LEASE_START).u64(replica.0).u64(store.0).timestamp(*start).finish().into()
            }
            Self::Write(versions) => {
                let record = record.u8(WRITE).timestamp(versions.timestamp);
                let mut record = record.u32(versions.changes.len() as u32);
                for (key, value) in &versions.changes {
                    record = record.compact(Some(key.as_bytes())).compact(value.as_deref());
                }
                record = record.u8(u8::from(versions.dedup_record.is_some()));
                if let Some((anchor, dedup)) = &versions.dedup_record {
                    record = record.bytes(anchor.as_bytes()).bytes(dedup);
                }
                record.finish().into()
            }
            Self::Edit(edits) => {
                let record = record.u8(EDIT).u32(edits.len() as u32);
                edits.iter().fold(record, |record, edit| edit.write(record)).finish().into()
            }
            Self::ChangeReplicas { descriptor } => {
                record.u8(CHANGE_REPLICAS).bytes(&descriptor.encode()).finish().into()
            }
            Self::Split { left, right, floor } => {
                record.u8(SPLIT).bytes(&left.encode()).bytes(&right.encode()).timestamp(*floor).finish().into()
            }
            Self::SetSplitExpiry { generation, expiry } => {
                record.u8(SET_SPLIT_EXPIRY).u64(generation.0).u64(expiry.0).finish().into()
            }
            Self::Merge(step) => step.write(record.u8(MERGE)).finish().into(),
            Self::Check { check } => record.u8(CHECK).u64(check.0).finish().into(),
            Self::DedupGc { floor_ms, records } => {
                let mut record = record.u8(DEDUP_GC).u64(*floor_ms).u32(records.len() as u32);
                for (anchor, id) in records {
                    record = record.bytes(anchor.as_bytes()).bytes(&id.0);
                }
                record.finish().into()
            }
            Self::Gc { threshold, scan } => record.u8(GC).timestamp(*threshold).u8(u8::from(*scan)).finish().into(),
            Self::AddGarbage(garbage) => garbage.write(record.u8(ADD_GARBAGE)).finish().into(),
            Self::Close { at } => record.u8(CLOSE).timestamp(*at).finish().into(),
            Self::EndLease { floor } => record.u8(END_LEASE).timestamp(*floor).finish().into(),
            Self::SetRestoreState { state, at } => {
                record.u8(SET_RESTORE_STATE).bytes(&encode_restore_state(*state)).timestamp(*at).finish().into()
            }
            Self::ClearVersions { span } => {
                record.u8(CLEAR_VERSIONS).bytes(span.start.as_bytes()).bytes(span.end.as_bytes()).finish().into()
            }
            Self::SetReadLeaseHolders { stores } => {
                record.u8(SET_READ_LEASE_HOLDERS).bytes(&encode_store_list(stores)).finish().into()
            }
            Self::SetSuccessors { stores } => {
                record.u8(SET_SUCCESSORS).bytes(&encode_store_list(stores)).finish().into()
            }
        }
    }

    /// Decodes a command.
    ///
    /// # Errors
    /// The bytes are corrupt or have an unknown format version. The caller must quarantine the replica, because
    /// skipping the command would make replicas diverge.
    pub fn decode(bytes: &Bytes) -> Result<Self, RecordError> {
        let mut record = RecordReader::new("command", VERSION, bytes)?;
        let command = match record.u8()? {
            LEASE_START => {
                let (replica, store) = (ReplicaId(record.u64()?), StoreId(record.u64()?));
                Self::LeaseStart { replica, store, start: record.timestamp()? }
            }
            WRITE => Self::Write(decode_versions(bytes, &mut record)?),
            EDIT => {
                let count = record.u32()?;
                let mut edits = Vec::with_capacity(capacity(count, bytes));
                for _ in 0..count {
                    edits.push(Edit::read(bytes, &mut record)?);
                }
                Self::Edit(edits)
            }
            CHANGE_REPLICAS => Self::ChangeReplicas { descriptor: RangeDescriptor::decode(record.bytes()?)? },
            SPLIT => Self::Split {
                left: RangeDescriptor::decode(record.bytes()?)?,
                right: RangeDescriptor::decode(record.bytes()?)?,
                floor: record.timestamp()?,
            },
            SET_SPLIT_EXPIRY => {
                Self::SetSplitExpiry { generation: Generation(record.u64()?), expiry: SplitExpiry(record.u64()?) }
            }
            MERGE => Self::Merge(Box::new(MergeCommand::read(&mut record)?)),
            CHECK => Self::Check { check: CheckId(record.u64()?) },
            DEDUP_GC => decode_dedup_gc(&mut record)?,
            GC => Self::Gc { threshold: record.timestamp()?, scan: record.flag()? },
            ADD_GARBAGE => Self::AddGarbage(GarbagePeriod::read(&mut record)?),
            CLOSE => Self::Close { at: record.timestamp()? },
            END_LEASE => Self::EndLease { floor: record.timestamp()? },
            SET_READ_LEASE_HOLDERS => Self::SetReadLeaseHolders { stores: decode_store_list(record.bytes()?)? },
            SET_SUCCESSORS => Self::SetSuccessors { stores: decode_store_list(record.bytes()?)? },
            SET_RESTORE_STATE => {
                Self::SetRestoreState { state: decode_restore_state(record.bytes()?)?, at: record.timestamp()? }
            }
            CLEAR_VERSIONS => {
                let (start, end) = (Key::new(record.bytes()?.to_vec()), Key::new(record.bytes()?.to_vec()));
                let Ok(span) = KeySpan::new(start, end) else { return record.reject("the span to clear is empty") };
                Self::ClearVersions { span }
            }
            _ => return record.reject("unknown command type"),
        };
        record.end()?;
        Ok(command)
    }
}

/// Returns the number of elements to reserve for a list in `command`. Its `count` is not trusted.
fn capacity(count: u32, command: &[u8]) -> usize {
    (count as usize).min(command.len()).min(RESERVED_MAX)
}

fn decode_dedup_gc(record: &mut RecordReader<'_>) -> Result<Command, RecordError> {
    let floor_ms = record.u64()?;
    let mut records = Vec::new();
    for _ in 0..record.u32()? {
        let anchor = Key::new(record.bytes()?.to_vec());
        let Ok(id) = record.bytes()?.try_into() else { return record.reject("request id is not 16 bytes long") };
        records.push((anchor, RequestId(id)));
    }
    Ok(Command::DedupGc { floor_ms, records })
}

/// Decodes the body of a `Write`. Keys and values are slices of `bytes`, not copies.
fn decode_versions(bytes: &Bytes, record: &mut RecordReader<'_>) -> Result<Versions, RecordError> {
    let timestamp = record.timestamp()?;
    let count = record.u32()?;
    let mut changes = Vec::with_capacity(capacity(count, bytes));
    for _ in 0..count {
        let Some(key) = record.compact()? else { return record.reject("a version has no key") };
        changes.push((Key::new(bytes.slice_ref(key)), record.compact()?.map(|value| bytes.slice_ref(value))));
    }
    let dedup_record = match record.flag()? {
        true => Some((Key::new(bytes.slice_ref(record.bytes()?)), bytes.slice_ref(record.bytes()?))),
        false => None,
    };
    Ok(Versions { timestamp, changes, dedup_record })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::samples;

    #[test]
    fn commands_round_trip_and_truncated_ones_are_rejected() {
        for command in samples::commands() {
            let bytes = command.encode();
            if let Command::Edit(edits) = &command {
                assert_eq!(bytes.len(), 1 + EDIT_HEADER_BYTES + edits.iter().map(Edit::encoded_bytes).sum::<usize>());
            }
            assert_eq!(Command::decode(&bytes), Ok(command));
            assert!((0..bytes.len()).all(|cut| Command::decode(&bytes.slice(..cut)).is_err()));
        }
    }
}
