//! The properties of a command that decide how its result is handled. The retry loop keeps only these, so that it can
//! pass the command itself to the transport without a copy.

use flotilla_types::{Command, ConditionalOp, Reply, RestoreOp, TxnOp, TxnOpResult, Write, WriteResult};

/// The commands whose results need special handling.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Admin,
    Bulk,
    /// A transaction's read, locking or not.
    TxnRead,
    TxnDeleteRange,
    OnePhaseCommit,
    /// A conditional transaction, with whether each of its branches writes.
    Conditional {
        success_writes: bool,
        failure_writes: bool,
    },
    Other,
}

/// The properties of one command.
#[derive(Debug, Clone, Copy)]
pub(super) struct CommandKind {
    pub(super) operation: Operation,
    /// Whether the command has no effects, so that a lost response does not make it ambiguous.
    pub(super) only_reads: bool,
    /// Whether it has a [`Command::historical_timestamp`].
    pub(super) is_historical: bool,
}

impl CommandKind {
    pub(super) fn of(command: &Command) -> Self {
        let operation = match command {
            Command::Admin(_) => Operation::Admin,
            Command::Bulk(_) => Operation::Bulk,
            Command::Txn { op, .. } => match op {
                TxnOp::Get { .. } | TxnOp::GetMany { .. } | TxnOp::Scan { .. } | TxnOp::ScanMany(_) => {
                    Operation::TxnRead
                }
                TxnOp::DeleteRange { .. } => Operation::TxnDeleteRange,
                TxnOp::Commit(_) => Operation::OnePhaseCommit,
                _ => Operation::Other,
            },
            Command::Write { write: Write::ConditionalTxn(txn), .. } => {
                let writes = |succeeded| txn.branch(succeeded).iter().any(ConditionalOp::writes);
                Operation::Conditional { success_writes: writes(true), failure_writes: writes(false) }
            }
            _ => Operation::Other,
        };
        let only_reads = match command {
            Command::Read { .. } | Command::Feed(_) | Command::Restore { op: RestoreOp::FirstRow(_), .. } => true,
            Command::Txn { op, .. } => !op.locks(),
            _ => false,
        };
        Self { operation, only_reads, is_historical: command.historical_timestamp().is_some() }
    }

    /// Returns whether `reply` could be contradicted by another copy of the same request.
    ///
    /// A conditional write that wrote nothing leaves no record for deduplication, so a delayed copy may still succeed.
    /// The retry of a transactional `DeleteRange` may cover only part of the span after a split, so the keys that an
    /// earlier attempt deleted in the other part would go unreported.
    pub(super) fn duplicate_may_contradict(self, reply: &Reply) -> bool {
        match (self.operation, reply) {
            (_, Reply::Write(WriteResult::ConditionFailed { .. })) => true,
            (
                Operation::Conditional { success_writes, failure_writes },
                Reply::Write(WriteResult::ConditionalTxn { succeeded: Some(succeeded), rows: Some(_) }),
            ) => !(if *succeeded { success_writes } else { failure_writes }),
            (_, Reply::Txn { result: TxnOpResult::Deleted { .. }, .. }) => true,
            (_, Reply::Txn { result: TxnOpResult::Compared { swapped: false, .. }, .. }) => true,
            _ => false,
        }
    }
}
