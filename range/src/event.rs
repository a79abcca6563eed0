//! The inputs ([`Event`]) and outputs ([`Effect`]) of the raftstore.
//!
//! The raftstore does no I/O itself. An I/O layer (the node, the simulator or a test) drives it in a loop:
//!
//! 1. Take all pending events and call `RaftStore::step` once.
//! 2. Execute the returned effects in order. The order carries the durability guarantees: for example, a reply follows
//!    the engine write that it acknowledges.
//! 3. If `RaftStore::has_work` is true, step again immediately. Otherwise wait for an event or until
//!    `RaftStore::next_wake`.
//!
//! A store with several shards has one such loop for each, and `Registry::route` divides the events among them. Each
//! shard has its own [`AppendSeq`] and [`FlushMark`]. The log writer must sync the appends of all shards in the order
//! of their submission.

mod reads;
mod routing;

use std::time::Duration;

use flotilla_storage::SstFile;
use flotilla_storage::engine::WriteBatch;
use flotilla_storage::keys::PhysicalSpan;
use flotilla_storage::log::LogOp;
use flotilla_types::{
    CheckId, GcTtls, Key, KeySpan, Protections, PushResult, PushTxn, RangeDescriptor, RangeError, RangeId, RangeReply,
    RangeRequest, RangeSettings, ReplicaId, StoreId, Timestamp, TxnId,
};

pub use self::reads::{FinishedRead, PoolFull, ReadClass, ReadHandle, ReadTask, Readers};
pub(crate) use self::reads::{PooledReads, Waiter};
pub(crate) use self::routing::Destination;
pub use self::routing::ShardId;
use crate::message::{PeerMessage, SnapshotHeader, SnapshotId};
use crate::stats::measure::{MeasureError, MeasureJob, Measurement};

/// The clock readings that are used throughout one step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// A fresh reading of the store's HLC, at or below the durable HLC upper bound.
    pub hlc: Timestamp,
    /// Monotonic time since the process started. It paces retries and timers; safety never depends on it
    /// (docs/design/leases.md, 1.5).
    pub mono: Duration,
}

/// Identifies a request so that its reply can be routed to the caller. The I/O layer assigns it, and it must be unique
/// among the requests in flight on all shards: the reply may come from another shard than the one that got the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallerId(pub u64);

impl CallerId {
    /// The caller of the requests that a leader sends to itself. The I/O layer discards their replies.
    pub const NONE: Self = Self(u64::MAX);
}

/// The sequence number of a shard's submission to the log writer. Each [`Effect::Append`] increments it by one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct AppendSeq(pub u64);

/// The number of a shard's engine changes since startup. The first [`Effect::Write`] or [`Effect::Ingest`] has mark 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct FlushMark(pub u64);

/// A part of a request's time in the raftstore that its trace shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The request waits for the lock of a transaction, or in the lock wait queue of a key.
    LockWait,
    /// The request's command has been proposed, and is not applied yet.
    Consensus,
}

/// An input to the raftstore.
#[derive(Debug, Clone)]
pub enum Event {
    /// A message arrived from another store. The I/O layer has already forwarded the HLC to the sender's clock reading.
    Message {
        /// The sending store.
        from: StoreId,
        /// The message.
        message: PeerMessage,
    },
    /// A client request arrived from the gateway on this node or on another one.
    Request {
        /// The id that the [`Effect::Reply`] will carry.
        caller: CallerId,
        /// The store of the node whose router sent the request.
        gateway: StoreId,
        /// The request.
        request: RangeRequest,
    },
    /// The log writer has synced all submissions up to and including this one.
    Persisted(AppendSeq),
    /// All engine changes up to and including this mark are durable.
    Flushed(FlushMark),
    /// Old log entries of these ranges prevent log files from being deleted (see `LogStore::purge`).
    Pinned(Vec<RangeId>),
    /// This store has durably withdrawn its support for an epoch of a peer. Replicas whose lead support depends on that
    /// epoch may now vote for another leader (docs/design/leases.md, 2.5).
    SupportWithdrawn {
        /// The store that is no longer supported.
        peer: StoreId,
        /// The epoch for which support was withdrawn.
        epoch: u64,
    },
    /// Store liveness changed: a support epoch, or a peer's hint that it withdrew support from another store. Elections
    /// and sleeping ranges must be re-evaluated.
    SupportChanged,
    /// A connection to this peer broke, or messages to it were dropped because its send queue was full.
    Unreachable(StoreId),
    /// All frames of a snapshot were received and written to SSTs, which are ready for ingestion.
    SnapshotReceived {
        /// The header that preceded the frames.
        header: SnapshotHeader,
        /// The names of the SSTs, to be passed to [`Effect::Ingest`] or [`Effect::Discard`].
        files: Vec<String>,
    },
    /// An outgoing snapshot transfer ended, successfully or not.
    SnapshotSent {
        /// The transfer.
        id: SnapshotId,
        /// Whether the receiver verified all frames.
        delivered: bool,
    },
    /// An [`Effect::Ingest`] completed: the SSTs are durably part of the engine.
    Ingested(SnapshotId),
    /// The task of an [`Effect::Read`] was run or rejected.
    ReadFinished(FinishedRead),
    /// An [`Effect::Measure`] ended.
    Measured {
        /// The job's range.
        range: RangeId,
        /// The job's number.
        number: u64,
        /// The result, or why there is none. A replica that could not be read is damaged.
        result: Result<Measurement, MeasureError>,
    },
    /// A replica's data could not be read while it was being hashed, verified or sent as a snapshot.
    Damaged {
        /// The range.
        range: RangeId,
        /// The damaged replica. The event is ignored if the store now holds a different replica of the range.
        replica: ReplicaId,
        /// A description of the read error.
        reason: String,
    },
    /// A consistency check found that the local replica differs from the majority of its range
    /// (docs/design/durability.md, "Consistency checks").
    Inconsistent {
        /// The range.
        range: RangeId,
        /// The inconsistent replica. The event is ignored if the store now holds a different replica of the range.
        replica: ReplicaId,
        /// A description of the difference.
        reason: String,
    },
    /// A consistency check found that no majority of a range's replicas agree, or that they agree again.
    Diverged {
        /// The range.
        range: RangeId,
        /// If true, the range rejects requests until a later check clears the flag.
        diverged: bool,
    },
    /// The response to an [`Effect::LookupDescriptor`].
    DescriptorFound {
        /// The range that requested the lookup.
        range: RangeId,
        /// The descriptor of the range that owns the key, from a consistent read.
        current: RangeDescriptor,
    },
    /// An [`Effect::Push`] completed or timed out. If the pushed transaction has ended, its locks on the given keys
    /// have been resolved.
    Pushed {
        /// The range that issued the push.
        range: RangeId,
        /// The push id that the [`Effect::Push`] carried in its `number`.
        number: u64,
        /// The outcome, or `None` if no response arrived in time.
        result: Option<PushResult>,
    },
    /// The cluster's protected timestamps were read. A store raises no GC threshold before the first such event.
    Protections(Protections),
    /// The GC TTLs of spans. They must have been read after the protections that follow this event.
    GcTtls(GcTtls),
    /// The cluster settings were read. Before the first such event a store raises no GC threshold and advises no split,
    /// because the cluster's limits may be higher than the defaults.
    Settings(RangeSettings),
    /// The *headroom* has changed: the bytes that can be written before the disk reaches its floor. `None` while free
    /// space is above the watermark.
    DiskHeadroom(Option<u64>),
    /// The engine's flush and compaction backlog, in percent of the level at which it stalls writes (see
    /// `Engine::backlog`).
    Backlog(u8),
    /// A check of all files has found no damage, so earlier read errors were transient.
    FilesIntact,
    /// The node became CPU-bound, so that requests queue for the CPU (`true`), or is no longer CPU-bound (`false`).
    Busy(bool),
    /// The store was suspended because its clock is not trusted (`true`), or resumed (`false`) (docs/design/leases.md,
    /// 1.4).
    Suspended(bool),
    /// The process is about to stop, so all leaderships must be transferred. The drain is complete when
    /// `RaftStore::transferable_leaders` returns zero.
    Drain,
    /// Move the range's replica to another shard, unless it cannot move now. Shards balance their load by themselves,
    /// so only tests and the simulator send this.
    HandOver {
        /// The range.
        range: RangeId,
        /// The new owner.
        to: ShardId,
    },
}

/// An action that the I/O layer executes for the raftstore, in the order returned.
///
/// Large payloads of rare variants are boxed to keep the enum small, because every iteration moves many effects.
#[derive(Debug)]
pub enum Effect {
    /// Take an engine snapshot now, and run the task on it in the read pool, or reject the task if the pool is full.
    /// Report [`Event::ReadFinished`] in both cases. Tasks may finish in any order.
    Read(ReadTask),
    /// Write the batch to the engine before executing the next effect. A failure stops the store.
    Write(WriteBatch),
    /// Submit operations to the log writer, and report [`Event::Persisted`] once they are durable.
    Append {
        /// The sequence number of this submission.
        seq: AppendSeq,
        /// The operations, to be written atomically.
        ops: Vec<LogOp>,
        /// Messages to send, as with [`Effect::Send`], as soon as the operations are durable.
        acks: Vec<(StoreId, PeerMessage)>,
    },
    /// Send a message on the connection for its class. The message may be dropped, in which case report
    /// [`Event::Unreachable`].
    Send {
        /// The destination store.
        to: StoreId,
        /// The message.
        message: PeerMessage,
    },
    /// Reply to a request. Each [`Event::Request`] gets exactly one reply.
    Reply {
        /// The id that the request carried.
        caller: CallerId,
        /// The response or the error.
        result: Result<RangeReply, RangeError>,
    },
    /// Take an engine snapshot now and stream the range's replicated spans to a store over the bulk connection. Always
    /// report [`Event::SnapshotSent`], even on failure.
    SendSnapshot {
        /// The destination store.
        to: StoreId,
        /// The header, which is sent before the frames.
        header: Box<SnapshotHeader>,
    },
    /// On the I/O pool, flush the engine and then ingest the SSTs. Report [`Event::Ingested`]. A failure stops the
    /// store.
    Ingest {
        /// The transfer.
        id: SnapshotId,
        /// The SSTs from [`Event::SnapshotReceived`].
        files: Vec<String>,
        /// Additional SSTs to build and ingest together with `files`. They delete the data that the replica held
        /// outside the snapshot's span, and the replica of a range that was merged into it.
        cleared: Vec<SstFile>,
    },
    /// Delete the SSTs of a rejected snapshot.
    Discard {
        /// The SSTs from [`Event::SnapshotReceived`].
        files: Vec<String>,
    },
    /// Take an engine snapshot now, hash the range's replicated spans in the background, and keep the result for the
    /// consistency checker. Report [`Event::Damaged`] if the spans cannot be read.
    Hash {
        /// The descriptor that defines the spans to hash.
        descriptor: Box<RangeDescriptor>,
        /// The local replica.
        replica: ReplicaId,
        /// The consistency check that requested the hash.
        check: CheckId,
        /// The applied index that the engine snapshot reflects.
        applied: flotilla_types::LogIndex,
    },
    /// Take an engine snapshot now, and run [`measure`](crate::stats::measure::measure) on it in the background. Always
    /// report [`Event::Measured`], even on failure.
    Measure(Box<MeasureJob>),
    /// Compact the span of a replica whose destruction or replacement by a snapshot is durable, to reclaim its disk
    /// space, or a span whose versions were cleared. Another replica may own the span by now, and its data must be
    /// preserved.
    Reclaim {
        /// The span, in logical keys.
        span: KeySpan,
    },
    /// Compact a span in the background, because its deleted entries slow down scans. The request may be ignored.
    Compact(PhysicalSpan),
    /// Record the garbage that a GC scan has found. Compact the span if that is enough, once `threshold` has been
    /// published and has taken effect. The record should be durable as soon as the end of the scan is.
    CollectGarbage {
        /// The span, in logical keys.
        span: KeySpan,
        /// The GC threshold that a compaction needs in order to drop the garbage.
        threshold: Timestamp,
        /// The size of the garbage before compression.
        bytes: u64,
    },
    /// Pass a GC threshold that is now durable to `Engine::gc`.
    PublishGc {
        /// The span, in logical keys.
        span: KeySpan,
        /// The GC threshold. Reads at or below it are rejected.
        threshold: Timestamp,
    },
    /// Remove the GC threshold of a destroyed replica's span. Compactions drop no versions there until another
    /// threshold is published.
    WithdrawGc {
        /// The span, in logical keys.
        span: KeySpan,
    },
    /// Read the protected timestamps soon, because a requested GC threshold waits for a later [`Event::Protections`].
    /// The request may be ignored, if they are also read periodically.
    ReadProtections,
    /// Flush the engine soon, because an action is waiting for a flush mark.
    Flush,
    /// Bring the range's addressing records (meta1 or meta2) up to date. Emitted when the local replica becomes leader,
    /// and when it applies a new descriptor as leader.
    PublishDescriptor {
        /// The range's current descriptor.
        descriptor: Box<RangeDescriptor>,
    },
    /// Look up the range that owns a key with a consistent read of the addressing records, and report
    /// [`Event::DescriptorFound`]. On failure report nothing; the raftstore retries.
    LookupDescriptor {
        /// The range that requests the lookup.
        range: RangeId,
        /// The start key of that range, or of the neighbour with which it has tried to merge.
        key: Key,
    },
    /// Push a transaction that blocks a request: send the push to the transaction's record at its anchor, together with
    /// the transactions that wait for the pusher. If the transaction has ended, resolve its locks on `keys`. Report
    /// [`Event::Pushed`]. The event may be lost, in which case the raftstore pushes again.
    Push {
        /// The range that issues the push.
        range: RangeId,
        /// Identifies the push within the range. It is echoed in [`Event::Pushed`].
        number: u64,
        /// The keys on which the transaction's locks block the request.
        keys: Vec<Key>,
        /// The push request.
        push: Box<PushTxn>,
    },
    /// The set of stores that share a range with this one changed. Pass the new set to store liveness.
    Peers(std::collections::BTreeSet<StoreId>),
    /// A replica cannot read some of its data. Report this to the operator, and keep compactions off the file.
    Damaged {
        /// The range.
        range: RangeId,
        /// The damaged replica.
        replica: ReplicaId,
        /// A description of the read error.
        reason: String,
    },
    /// A replica was quarantined and must be replaced. Report this to the operator.
    Quarantined {
        /// The range.
        range: RangeId,
        /// Why the replica was quarantined.
        reason: String,
    },
    /// Route the event as if it had just arrived. It belongs to another shard, or is a message to this store itself.
    Forward(Box<Event>),
    /// Make a shard step, even if it has no events.
    Notify(ShardId),
    /// Increment the named counter by the given amount.
    Count(&'static str, u64),
    /// Record a duration in the named histogram.
    Timing(&'static str, Duration),
    /// A sampled request has begun a phase, which lasts until [`Effect::PhaseEnded`] or else until its reply.
    PhaseBegan {
        /// The id that the request carried.
        caller: CallerId,
        /// The phase.
        phase: Phase,
        /// The transaction whose lock the request waits for, if that is known.
        blocker: Option<TxnId>,
    },
    /// A sampled request has completed a phase. Within one step, this and [`Effect::PhaseBegan`] may be in any order.
    PhaseEnded {
        /// The id that the request carried.
        caller: CallerId,
        /// The phase.
        phase: Phase,
    },
}
