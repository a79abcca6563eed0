//! The nouns of Flotilla: ids, keys, spans, timestamps, descriptors, requests and errors.
//!
//! The ground floor of the house: every other crate names these, and this one names none of them. Nothing
//! here does IO, waits, or asks a clock. Values that came from a network, a disk or a user become these
//! types at the door, so that the rooms behind it need not check again.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod descriptor;
mod descriptor_record;
mod error;
mod hlc;
mod id;
mod key;
mod limits;
mod locality;
mod protection;
mod record;
mod request;
mod txn;

pub use descriptor::{DescriptorError, RangeDescriptor, ReplicaDescriptor, ReplicaKind};
pub use error::RangeError;
pub use hlc::{ClockError, Hlc, Timestamp, TimestampError, milliseconds, nanoseconds};
pub use id::{
    ClusterId, Generation, IdError, LogIndex, NodeId, RangeId, ReplicaId, RequestId, StoreId, StoreUuid, Term, TxnId,
};
pub use key::{Key, KeySpan, Keyspace, SpanError, keys};
pub use limits::Limits;
pub use locality::{Locality, LocalityError, Tier};
pub use protection::{Protection, Protections};
pub use record::{RecordError, RecordReader, RecordWriter};
pub use request::{
    Admin, BatchOp, CLOSED_TIMESTAMP_LAG, CheckId, Command, ConfTarget, RangeReply, RangeRequest, Read, ReadAt,
    ReplicaHash, Reply, Row, ScanResult, TxnState, Write, WriteResult,
};
pub use txn::{
    AbortCause, AbortedBy, Compare, ConditionalOp, ConditionalTxn, EndKind, EndTxn, HISTORY_MAX, InFlightWrite,
    Increment, Isolation, LockRecord, LockedBy, Outcome, OwnValue, Priority, PushKind, PushResult, PushTxn, QueryTxn,
    RecordOp, Resolve, ResolveTarget, Seq, SeqRange, Staged, Strength, TxnDedupRecord, TxnHeader, TxnMeta, TxnOp,
    TxnOpResult, TxnRecord, TxnRejection, TxnStatus, Wait, WaitsFor, is_ignored,
};
