//! etcd's semantics for the KV service, as of etcd 3.5.
//!
//! An [`Evaluator`] runs one request on a snapshot, and collects its changes without storing them. An endpoint uses it
//! for reads, and the sequencer for writes. `make e2e-etcd SCENARIO=differential` compares the results with etcd's.

mod memory;
mod range;
mod read_ahead;
mod txn;
pub(crate) mod validate;
mod write;

use std::time::Duration;

use bytes::Bytes;

pub(crate) use self::memory::{KEY_OVERHEAD_BYTES, ResultMemory};
pub(crate) use self::read_ahead::ReadAhead;
use self::read_ahead::Reuse;
pub(crate) use self::txn::{operations, visit_txns};
use crate::log::{Current, Log};
use crate::protocol::ResponseHeader;
use crate::records::{Record, Revision};
use crate::snapshot::{Overlay, Snapshot};
use crate::{Code, EtcdError, KeyRange, Result};

/// The number of ranges after which a request lets other tasks run.
const YIELD_RANGES: usize = 8;

/// The reason why a request has no result. It has no effect either.
#[derive(Debug)]
pub(crate) enum EvalError {
    Failed(EtcdError),
    /// The result exceeds the limit of its [`ResultMemory`].
    ResultTooLarge,
    /// Other requests hold the memory that the result needs.
    NoMemory,
    /// The changes are too large, unless the request is evaluated directly on a checkpoint.
    NeedsCheckpoint,
}

impl From<EtcdError> for EvalError {
    fn from(error: EtcdError) -> Self {
        Self::Failed(error)
    }
}

impl From<EvalError> for EtcdError {
    fn from(error: EvalError) -> Self {
        match error {
            EvalError::Failed(error) => error,
            EvalError::ResultTooLarge => Self::rejected(
                Code::ResourceExhausted,
                "the result is too large: set `limit`, omit `prev_kv`, or read the keys in a separate request",
            ),
            EvalError::NoMemory => Self::unavailable(
                "other requests hold the memory that the result needs: retry, or read the keys in pages with `limit`",
            ),
            EvalError::NeedsCheckpoint => Self::unavailable("a large write waits for a checkpoint"),
        }
    }
}

/// The state on which a request is evaluated.
pub(crate) struct Context<'a> {
    pub(crate) log: &'a Log,
    /// The committed state, from which older revisions are read.
    pub(crate) current: &'a Current,
    /// The keys. On the sequencer, this and the compact revision include the earlier requests of the batch.
    pub(crate) snapshot: &'a Snapshot,
    pub(crate) compact_revision: i64,
    pub(crate) lease_exists: &'a (dyn Fn(i64) -> bool + Sync),
    /// Whether the snapshot is a checkpoint, and the request will have an entry of its own.
    pub(crate) may_be_large: bool,
}

impl<'a> Context<'a> {
    /// Returns the context for a request that writes nothing.
    pub(crate) fn for_read(log: &'a Log, current: &'a Current) -> Self {
        let (snapshot, compact_revision) = (&current.snapshot, current.head.compact_revision);
        Self { log, current, snapshot, compact_revision, lease_exists: &|_| false, may_be_large: false }
    }
}

/// Evaluates one request. Drop it after an error.
pub(crate) struct Evaluator<'a> {
    log: &'a Log,
    current: &'a Current,
    /// Includes the request's own changes, but keeps the revision from before them.
    snapshot: Snapshot,
    start_revision: i64,
    compact_revision: i64,
    lease_exists: &'a (dyn Fn(i64) -> bool + Sync),
    may_be_large: bool,
    written: Revision,
    written_bytes: usize,
    reuse: Reuse<'a>,
    /// The changes since the revision of the results in `reuse`, including the request's own.
    changed: Overlay,
    ranges_read: usize,
    memory: ResultMemory,
    deadline: Duration,
}

/// What a request has changed.
pub(crate) struct Evaluated {
    /// Empty if the request does not take a revision.
    pub(crate) written: Revision,
    /// The keys after the request.
    pub(crate) snapshot: Snapshot,
    pub(crate) memory: ResultMemory,
}

impl<'a> Evaluator<'a> {
    pub(crate) fn new(context: &Context<'a>, memory: ResultMemory, deadline: Duration) -> Self {
        let Context { log, current, snapshot, compact_revision, lease_exists, may_be_large } = *context;
        Self {
            log,
            current,
            snapshot: snapshot.clone(),
            start_revision: snapshot.revision,
            compact_revision,
            lease_exists,
            may_be_large,
            written: Revision::default(),
            written_bytes: 0,
            reuse: Reuse::Off,
            changed: Overlay::default(),
            ranges_read: 0,
            memory,
            deadline,
        }
    }

    pub(crate) fn finish(self) -> Evaluated {
        let snapshot = Snapshot { revision: self.revision(), ..self.snapshot };
        Evaluated { written: self.written, snapshot, memory: self.memory }
    }

    fn revision(&self) -> i64 {
        self.start_revision + i64::from(!self.written.is_empty())
    }

    /// Returns the header of an operation's response. Only that of the whole response gets more than the revision.
    fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision: self.revision(), ..ResponseHeader::default() })
    }

    /// Checks the deadline before a read of several keys, and sometimes yields. Even a read with a small or cached
    /// result may pass over the whole overlay, and a transaction can have thousands.
    async fn begin_read(&mut self, range: &KeyRange) -> Result<()> {
        if range.is_point() {
            return Ok(());
        }
        self.ranges_read += 1;
        // A recorded result takes less time than the other tasks would.
        if self.ranges_read.is_multiple_of(YIELD_RANGES) && !matches!(self.reuse, Reuse::From(_)) {
            self.snapshot.data.yield_to_io().await;
        }
        self.snapshot.data.check_deadline(self.deadline)
    }

    async fn load_values(&self, snapshot: &Snapshot, rows: &mut [(Bytes, Record)]) -> Result<()> {
        if rows.iter().any(|(_, record)| record.value.is_none()) {
            Box::pin(snapshot.data.load_values(rows, self.deadline)).await?;
        }
        Ok(())
    }
}
