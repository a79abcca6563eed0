//! The results and errors of evaluation, shared by transactional and non-transactional requests.

use std::sync::Arc;

use flotilla_storage::engine::EngineError;
use flotilla_storage::mvcc::ReadWindow;
use flotilla_types::{Key, LockRecord, PushKind, RangeError, RangeReply, RecordError, Strength, Timestamp, TxnMeta};

use crate::codec::command::{Command, Versions};
use crate::codec::edit::Edit;

/// The result of evaluating a request. The type is large, but it is returned once and never stored, and boxing would
/// cost every write an allocation.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant)]
pub(crate) enum Evaluated {
    /// Locks of other transactions block the request.
    Blocked(Vec<Blocker>),
    /// The lease does not cover this window. Confirm leadership with ReadIndex, then evaluate again.
    NeedsReadIndex(ReadWindow),
    /// The read is too long or too slow for the raftstore. It is recorded in the timestamp cache, and is to be
    /// evaluated in this window in the read pool.
    NeedsPool(ReadWindow),
    /// Respond immediately. There is nothing to write.
    Respond(RangeReply),
    /// Add these unreplicated locks to the leader's memory, and respond immediately.
    UnreplicatedLocks(Vec<(Key, Arc<LockRecord>)>, RangeReply),
    /// Propose the command, and respond once it is applied.
    Propose(Command, RangeReply),
}

impl Evaluated {
    /// Returns a proposal of `edits`, or only the response if there are no edits.
    pub(crate) fn edit(edits: Vec<Edit>, reply: RangeReply) -> Self {
        if edits.is_empty() { Self::Respond(reply) } else { Self::Propose(Command::Edit(edits), reply) }
    }

    /// Returns a proposal that changes nothing. It makes the response depend on the commit of a Raft entry.
    pub(crate) fn empty_write(reply: RangeReply) -> Self {
        let empty = Versions { timestamp: reply.timestamp, changes: Vec::new(), dedup_record: None };
        Self::Propose(Command::Write(empty), reply)
    }
}

/// Another transaction's lock that blocks a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Blocker {
    /// The locked key.
    pub(crate) key: Key,
    /// The transaction that holds the lock.
    pub(crate) txn: TxnMeta,
    /// The strength of the lock.
    pub(crate) strength: Strength,
    /// When the lock was acquired. Its holder was alive at that time.
    pub(crate) acquired_at: Timestamp,
    /// The kind of push that would unblock the request.
    pub(crate) kind: PushKind,
}

/// The reason why evaluation produced no result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum EvalError {
    /// The request is rejected, and the caller receives this error.
    Rejected(RangeError),
    /// The request is past its retry window, and searching for an earlier attempt would take too long. Holds the oldest
    /// issue time that is within the window.
    TooOld(Timestamp),
    /// A read failed because it would have blocked. The request has had no effect, and needs the read pool.
    WouldBlock,
    /// The engine failed or returned a corrupt record. The replica is damaged.
    Engine(String),
}

impl From<RangeError> for EvalError {
    fn from(error: RangeError) -> Self {
        Self::Rejected(error)
    }
}

impl From<EngineError> for EvalError {
    fn from(error: EngineError) -> Self {
        if error == EngineError::WouldBlock { Self::WouldBlock } else { Self::Engine(error.to_string()) }
    }
}

impl From<RecordError> for EvalError {
    fn from(error: RecordError) -> Self {
        Self::Engine(error.to_string())
    }
}
