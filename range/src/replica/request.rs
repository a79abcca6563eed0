//! A request between its arrival at a replica and its reply or proposal.

use std::sync::Arc;
use std::time::Duration;

use flotilla_storage::mvcc::ReadWindow;
use flotilla_types::{
    BulkOp, Command, Key, LockedBy, RangeError, RangeId, RangeReply, RangeRequest, Read, ReplyWaits, ResolveTarget,
    Term, Timestamp, TxnId, TxnOp, TxnRejection, WorkClass, Write,
};
use parking_lot::Mutex;

use crate::eval::txn::conflicts::PushedTxns;
use crate::eval::txn::resolve::FoundLocks;
use crate::event::{CallerId, Effect, Phase, ReadClass};

/// Maximum number of requests per range that hold latches or wait for latches, the clock, a ReadIndex round, the
/// read pool or a leader: enough for several consensus rounds at full load. Requests that wait for locks have a
/// separate limit of the same size.
pub(super) const MAX_QUEUED_REQUESTS: usize = 4096;

/// Backoff suggested to the caller when one of a range's request queues is full.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Returns the error for a request that does not fit into `queue`.
pub(super) fn overloaded(queue: &'static str) -> RangeError {
    RangeError::Overloaded { queue: queue.into(), retry_after: RETRY_AFTER }
}

/// Returns the class of the read pool that reads for `request`.
///
/// Only requests that block nobody are in the bulk class: scans, which release their latches before they enter the
/// pool, and the steps of a restore, whose range is offline.
///
/// A one-phase commit is a point read even if it refreshes spans. Those were just read, so it misses the caches on its
/// record or its written keys. It holds latches on those keys, and behind scans it would delay every request for them.
pub(super) fn read_class(request: &RangeRequest) -> ReadClass {
    let (command, is_background) = (&request.command, request.origin.class == WorkClass::Background);
    let reads_span = match command {
        Command::Feed(_) if command.as_changes().is_some_and(|changes| changes.span.is_point()) => false,
        Command::Read { read: Read::Scan { .. } | Read::LocalLimit { .. }, .. }
        | Command::Txn { op: TxnOp::Scan { .. } | TxnOp::ScanMany(_), .. }
        | Command::Feed(_) => return if is_background { ReadClass::Bulk } else { ReadClass::Scan },
        Command::Restore { .. } => return ReadClass::Bulk,
        Command::Bulk(_)
        | Command::Write { write: Write::DeleteRange { .. }, .. }
        | Command::Txn { op: TxnOp::DeleteRange { .. } | TxnOp::FindRolledBack { .. }, .. } => true,
        Command::Txn { op: TxnOp::Refresh { spans, .. }, .. } => spans.iter().any(|read| !read.span.is_point()),
        Command::Resolve(resolve) => matches!(resolve.target, ResolveTarget::Span(_)),
        _ => false,
    };
    if reads_span { ReadClass::Scan } else { ReadClass::Point }
}

/// Returns whether `command` is part of a load, of a statement that streams its writes, or of their resolution.
pub(crate) fn is_bulk_work(command: &Command) -> bool {
    match command {
        Command::Bulk(_) => true,
        Command::Txn { header, .. } => header.read_seq.is_some(),
        Command::Resolve(resolve) => matches!(resolve.target, ResolveTarget::Span(_)),
        _ => false,
    }
}

/// A request that has not been replied to or proposed yet, with what it has learned while waiting.
pub(super) struct PendingRequest {
    pub(super) caller: CallerId,
    pub(super) request: RangeRequest,
    /// Monotonic time at which the request fails.
    pub(super) deadline: Duration,
    /// The timestamp and uncertainty limit that a non-transactional read had when it began to wait. The next attempt
    /// reuses them; a fresh timestamp could need another wait, without end.
    pub(super) window: Option<ReadWindow>,
    /// The result of the ReadIndex round that the request has waited for, if any.
    pub(super) proof: Option<LeadershipProof>,
    pub(super) lock_wait: LockWaitState,
    pub(super) pool: PoolState,
    /// Keeps the holders of read leases from serving the keys that the request writes.
    pub(super) block: Option<Block>,
    /// Whether an evaluation has shown that the request writes, and was discarded because it had no `block`.
    pub(super) is_known_to_write: bool,
    /// Whether the request should wait for the shard's next round once it has its latches.
    pub(super) is_held: bool,
}

impl PendingRequest {
    pub(super) fn new(caller: CallerId, request: RangeRequest, mono: Duration) -> Self {
        let deadline = mono + request.timeout;
        Self {
            caller,
            request,
            deadline,
            window: None,
            proof: None,
            lock_wait: LockWaitState::default(),
            pool: PoolState::default(),
            block: None,
            is_known_to_write: false,
            is_held: false,
        }
    }

    /// Discards everything that the request learned under the current leader. The deadline stays.
    pub(super) fn restarted(self) -> Self {
        Self { deadline: self.deadline, ..Self::new(self.caller, self.request, Duration::ZERO) }
    }

    /// Returns the transaction that has sent the request, if it is an operation on keys.
    pub(super) fn txn(&self) -> Option<TxnId> {
        if let Command::Txn { header, .. } = &self.request.command { Some(header.meta.id) } else { None }
    }

    /// Returns whether the request belongs to a trace.
    pub(super) const fn is_sampled(&self) -> bool {
        self.request.origin.trace.is_some()
    }

    /// Returns the report that the request begins `phase`, if it is sampled.
    pub(super) fn begin_phase(&self, phase: Phase, blocker: Option<TxnId>) -> Option<Effect> {
        self.is_sampled().then(|| Effect::PhaseBegan { caller: self.caller, phase, blocker })
    }

    /// Adds the request's lock waits to its `reply`.
    pub(super) fn with_waits(&self, mut reply: RangeReply) -> RangeReply {
        if self.lock_wait.has_waited() {
            reply.waits.lock_micros = ReplyWaits::micros(self.lock_wait.waited);
        }
        reply
    }

    /// Returns the number of keys that the request locks, writes or resolves, if it is bulk work or they are many.
    /// Returns 0 otherwise.
    pub(super) fn bulk_keys(&self) -> usize {
        const MANY_KEYS: usize = 256;
        let command = &self.request.command;
        let keys = match command {
            Command::Txn { op: TxnOp::Batch { writes }, .. } => writes.len(),
            Command::Txn { op: TxnOp::GetMany { keys, lock: Some(_), .. }, .. } => keys.len(),
            Command::Bulk(BulkOp::Load { rows, .. }) => rows.len(),
            Command::Resolve(resolve) if self.pool.found.is_none() => match &resolve.target {
                ResolveTarget::Keys(keys) => keys.len(),
                ResolveTarget::Span(_) => 0,
            },
            _ => self.pool.found.as_ref().map_or(0, |found| found.locks.len()),
        };
        if keys >= MANY_KEYS || is_bulk_work(command) { keys } else { 0 }
    }

    /// Consumes a request whose deadline has passed before its evaluation was over, and returns its error reply. Behind
    /// a large transaction, a request waits for locks and for the latches of their resolution in turn. It reports the
    /// lock in either case, because its transaction can then go on waiting.
    pub(super) fn expire(mut self, range: RangeId) -> Effect {
        let error = match self.lock_wait.last_blocker.take() {
            Some(by) => RangeError::Txn(TxnRejection::LockTimeout(*by)),
            None => RangeError::DeadlineExceeded { range },
        };
        self.reject(error)
    }

    /// Consumes the request and returns its error reply.
    pub(super) fn reject(self, error: RangeError) -> Effect {
        Effect::Reply { caller: self.caller, result: Err(error) }
    }
}

/// Keeps the holders of read leases from serving some keys until it is dropped (see `leader::grants`). A write can end
/// in many places, and none of them has to remember its block.
#[derive(Debug)]
pub(super) struct Block {
    id: u64,
    dropped: DroppedBlocks,
}

/// The ids of the [`Block`]s that have been dropped. Its clones share the list.
#[derive(Debug, Clone, Default)]
pub(super) struct DroppedBlocks(Arc<Mutex<Vec<u64>>>);

impl Block {
    pub(super) fn new(id: u64, dropped: &DroppedBlocks) -> Self {
        Self { id, dropped: dropped.clone() }
    }

    pub(super) const fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn reports_to(&self, dropped: &DroppedBlocks) -> bool {
        Arc::ptr_eq(&self.dropped.0, &dropped.0)
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        self.dropped.0.lock().push(self.id);
    }
}

impl DroppedBlocks {
    pub(super) fn take(&self) -> Vec<u64> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// The result of a ReadIndex round: a quorum confirmed leadership in `term` after the store's clock had read `before`.
/// Reads below `before` are therefore safe without a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LeadershipProof {
    pub(super) term: Term,
    pub(super) before: Timestamp,
}

/// What a request remembers about the read pool, from one evaluation to the next.
#[derive(Debug, Default)]
pub(super) struct PoolState {
    /// The highest version that a read in the pool has found in its uncertainty interval.
    pub(super) uncertain: Option<Timestamp>,
    /// If an earlier evaluation chose this write as a sample for the garbage estimate, the writes that it represents.
    pub(super) sample: Option<u64>,
    /// For the resolution of a span, the locks that the pool has found there.
    pub(super) found: Option<Arc<FoundLocks>>,
    /// For a scan that is in the pool, the result of `DeletedSpanCache::start_pooled_scan`.
    pub(super) writes_before: Option<u64>,
    /// Whether the request has waited for a prefetch, after which its reads may block the raftstore.
    pub(super) was_prefetched: bool,
}

/// What a request remembers about waiting for locks, from one evaluation to the next.
#[derive(Debug, Default)]
pub(super) struct LockWaitState {
    /// Arrival number, which orders the lock wait queues. 0 if the request has never waited.
    pub(super) arrival: u64,
    /// The key of the lock wait queue that the request is in, or whose head it has just left to be evaluated.
    pub(super) queue: Option<Key>,
    /// Rounds of pushes sent so far, which select the next pause. Reset when the request joins a queue or the key's
    /// lock holders change.
    pub(super) pushes: usize,
    /// The request has pushed all its previous blockers successfully. It has waited long enough, and pushes the next
    /// ones without delay.
    pub(super) push_immediately: bool,
    /// When the current wait began.
    pub(super) since: Duration,
    /// The duration of the waits that have ended.
    pub(super) waited: Duration,
    /// Transactions whose locks the request may ignore after a successful push.
    pub(super) pushed_txns: PushedTxns,
    /// The last lock for which a transaction's request has waited, unless its policy is not to wait.
    pub(super) last_blocker: Option<Box<LockedBy>>,
}

impl LockWaitState {
    /// Returns whether the request has waited for a lock. Such a request is exempt from queue limits, because a
    /// rejection would cost it its position.
    pub(super) const fn has_waited(&self) -> bool {
        self.arrival != 0
    }
}
