//! Domain types shared by all Flotilla crates.
//!
//! - Identifiers: [`NodeId`], [`StoreId`], [`RangeId`], [`ReplicaId`], [`RequestId`] and [`TxnId`].
//! - The keyspace: [`Key`], [`KeySpan`] and the well-known prefixes in [`keys`].
//! - Time: [`Timestamp`] and the hybrid logical clock [`Hlc`].
//! - Ranges: [`RangeDescriptor`], and the protocol between a gateway and a range ([`RangeRequest`], [`RangeReply`] and
//!   [`RangeError`]).
//! - Transactions: [`TxnMeta`], [`TxnOp`] and [`RecordOp`], and the stored [`LockRecord`] and [`TxnRecord`].
//! - Watches and coordination: [`FeedRequest`], [`Change`] and [`Fence`].
//! - Offline ranges: [`RestoreState`] and [`RestoreOp`].
//! - Loading and clearing the spans of SQL indexes: [`BulkOp`].
//! - What stores report to the placement driver: [`StoreReport`] and [`RangeReport`].
//! - The cluster settings that stores act on: [`RangeSettings`].
//! - Limits on the resources that clients share: [`budget`]. Limits on rates: [`RateLimiter`], [`RateLimit`].
//! - The rules that the simulator can omit: [`SafetyRule`], [`SafetySwitches`].
//! - The binary encoding of stored records: [`RecordWriter`] and [`RecordReader`].
//!
//! # Invariants
//!
//! This crate depends on no other Flotilla crate. It performs no I/O, never blocks and never reads a system clock, so
//! the node and the deterministic simulator use it unchanged.
//!
//! Input from the network, the disk or a user is validated when it is converted into these types. Code behind that
//! boundary may rely on the invariants that each type documents.
//!
//! The `encode` methods define on-disk formats. Existing bytes must stay readable.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod backup_location;
mod blocks;
pub mod budget;
mod bulk;
pub mod condensed;
pub mod counter;
mod descriptor;
mod descriptor_record;
mod error;
mod feed;
mod fence;
mod gc_ttl;
mod hash;
mod hlc;
mod id;
mod key;
mod limits;
mod locality;
mod member;
mod origin;
mod protection;
mod rate;
mod record;
mod report;
mod request;
mod restore;
mod row;
mod safety_rule;
mod settings;
mod trace;
mod txn;
mod version;

pub use backup_location::BackupLocation;
pub use blocks::ByteBlocks;
pub use bulk::{BulkOp, BulkReply, SkipReason};
pub use condensed::CondensedSpans;
pub use descriptor::{ConfTarget, DescriptorError, RangeDescriptor, ReplicaDescriptor, ReplicaKind, SplitExpiry};
pub use error::RangeError;
pub use feed::{
    Change, ChangesPage, ChangesRequest, FeedMessage, FeedReply, FeedRequest, FeedUpdate, SegmentId, SubscriptionId,
};
pub use fence::Fence;
pub use gc_ttl::{GcTtl, GcTtls};
pub use hash::stable_hash;
pub use hlc::{ClockError, Hlc, Timestamp, TimestampError, milliseconds, nanoseconds, rounded};
pub use id::{
    ClusterId, Generation, IdError, LogIndex, NodeId, RangeId, ReplicaId, RequestId, StoreId, StoreUuid, Term, TxnId,
};
pub use key::{Key, KeySpan, Keyspace, SpanError, keys};
pub use limits::Limits;
pub use locality::{Locality, LocalityError, Tier};
pub use member::{Contact, Member};
pub use origin::{Account, Origin, Purpose, WorkClass};
pub use protection::{Protection, Protections};
pub use rate::{RateLimit, RateLimiter};
pub use record::{RecordError, RecordReader, RecordWriter};
pub use report::{
    HealthProblem, PeerStatus, RangeChanges, RangeLoad, RangeReport, ReportCursor, SplitAdvice, Stall, StallCause,
    StoreHealth, StoreReport,
};
pub use request::{
    Admin, BatchOp, CLOSED_TIMESTAMP_LAG, CheckId, Command, PASSIVE_LAG, RangeReply, RangeRequest, Read, ReadAt,
    ReplicaHash, Reply, ReplyWaits, SequenceOp, TxnState, Write, WriteResult,
};
pub use restore::{RestoreOp, RestorePhase, RestoreState};
pub use row::{Row, ScanResult};
pub use safety_rule::{SafetyRule, SafetySwitches};
pub use settings::{RangeSettings, SNAPSHOTS_RECEIVED_MAX, SNAPSHOTS_SENT_MAX};
pub use trace::{TraceContext, TraceParent, TraceParentError};
pub use txn::{
    AbortCause, AbortedBy, Compare, ConditionalOp, ConditionalTxn, EndKind, EndTxn, Grants, HISTORY_MAX, InFlightWrite,
    Increment, Isolation, LockIf, LockOp, LockOptions, LockRecord, LockWait, LockedBy, OnePhaseCommit, Outcome,
    OwnValue, Priority, PushKind, PushResult, PushTxn, QueryTxn, RecordOp, RefreshSpan, Resolve, ResolveTarget, Seq,
    SeqRange, Staged, Staging, Strength, TxnDedupRecord, TxnHeader, TxnMeta, TxnOp, TxnOpResult, TxnRecord,
    TxnRejection, TxnStatus, Wait, WaitsFor, is_ignored,
};
pub use txn::{GatewayId, PackedRows, Processing, RowPacker, ScanMany, ScanOutput, Scanned};
pub use version::{ClusterVersion, VersionRange};
