//! Estimates what a command adds to the disk, without evaluating it.

use bytes::Bytes;
use flotilla_types::{
    BatchOp, BulkOp, Command, ConditionalOp, Increment, Key, RestoreOp, SequenceOp, TxnOp, Write, keys,
};

/// Approximate size of a version or a lock in addition to its key and value.
const OVERHEAD_BYTES: usize = 64;
/// The number of keys that a range deletion without a lower limit is assumed to delete in one request.
const DELETED_KEYS_MAX: u64 = 1000;

/// The versions and locks that a command may write. Transaction records and lock resolution do not count: they finish
/// what was admitted earlier, and leave no versions of their own.
#[derive(Debug, Clone, Copy)]
pub(super) struct Footprint {
    /// Their approximate size. It is zero if the command writes none.
    pub(super) bytes: u64,
    /// Whether a key outside the system keyspaces gets a value, as opposed to a tombstone or a lock.
    pub(super) has_values: bool,
    /// Whether all their keys are addressing records or cluster metadata.
    pub(super) is_system_only: bool,
}

impl Footprint {
    pub(super) fn of(command: &Command) -> Self {
        let mut footprint = Self { bytes: 0, has_values: false, is_system_only: true };
        match command {
            Command::Write { write, .. } => footprint.add_write(write),
            Command::Txn { op, .. } if op.locks() => footprint.add_txn_op(op),
            Command::Restore { op: RestoreOp::Load { rows, .. }, .. } => {
                rows.iter().for_each(|(key, value)| footprint.add(key, length(value), 1))
            }
            Command::Bulk(BulkOp::Load { rows, .. }) => {
                rows.iter().for_each(|(key, value)| footprint.add(key, Some(value.len()), 1))
            }
            _ => {}
        }
        footprint
    }

    fn add_write(&mut self, write: &Write) {
        match write {
            Write::Put { key, value } => self.add(key, Some(value.len()), 1),
            Write::Delete { key } => self.add(key, None, 1),
            Write::CompareAndSwap { key, new, .. } => self.add(key, length(new), 1),
            Write::Increment(Increment { key, .. }) => self.add(key, Some(size_of::<i64>()), 1),
            Write::Sequence { op: SequenceOp::Advance { by: 0, .. }, .. } => {}
            Write::Sequence { key, .. } => self.add(key, Some(size_of::<i64>()), 1),
            Write::Batch { ops } => ops.iter().for_each(|op| match op {
                BatchOp::Put { key, value } => self.add(key, Some(value.len()), 1),
                BatchOp::Delete { key } => self.add(key, None, 1),
            }),
            Write::ConditionalTxn(txn) => txn.success.iter().chain(&txn.failure).for_each(|op| match op {
                ConditionalOp::Write(key, value) => self.add(key, length(value), 1),
                ConditionalOp::Increment(key, _) => self.add(key, Some(size_of::<i64>()), 1),
                ConditionalOp::Get(_) => {}
            }),
            // The keys are unknown, but they exist, so an underestimate cannot be repeated at will.
            Write::DeleteRange { span, keys_max } => self.add(&span.start, None, DELETED_KEYS_MAX.min(*keys_max)),
            Write::PutMeta { .. } => {}
        }
    }

    fn add_txn_op(&mut self, op: &TxnOp) {
        match op {
            TxnOp::Write { key, value, .. } | TxnOp::CompareAndSet { key, new: value, .. } => {
                self.add(key, length(value), 1);
            }
            TxnOp::Increment(Increment { key, .. }) => self.add(key, Some(size_of::<i64>()), 1),
            TxnOp::Batch { writes } => writes.iter().for_each(|(key, value)| self.add(key, length(value), 1)),
            TxnOp::Commit(commit) => commit.writes.iter().for_each(|(key, value)| self.add(key, length(value), 1)),
            TxnOp::DeleteRange { span, keys_max } => self.add(&span.start, None, DELETED_KEYS_MAX.min(*keys_max)),
            TxnOp::Get { key, .. } => self.add(key, None, 1),
            TxnOp::GetMany { keys, .. } => keys.iter().for_each(|key| self.add(key, None, 1)),
            TxnOp::Scan { .. }
            | TxnOp::ScanMany(_)
            | TxnOp::Refresh { .. }
            | TxnOp::QueryIntent { .. }
            | TxnOp::Locks { .. }
            | TxnOp::FindRolledBack { .. } => {}
        }
    }

    /// Adds `count` entries like that of `key`, whose value has `value_bytes` or is absent.
    fn add(&mut self, key: &Key, value_bytes: Option<usize>, count: u64) {
        let bytes = (OVERHEAD_BYTES + key.as_bytes().len() + value_bytes.unwrap_or(0)) as u64;
        self.bytes = self.bytes.saturating_add(bytes.saturating_mul(count));
        if *key >= keys::SQL {
            self.is_system_only = false;
            self.has_values |= value_bytes.is_some();
        }
    }
}

fn length(value: &Option<Bytes>) -> Option<usize> {
    value.as_ref().map(Bytes::len)
}
