//! Conditional transactions: one-shot transactions that compare values and then run one of two branches, like etcd's
//! `Txn`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::Key;

/// An equality condition on the value of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Compare {
    /// The key to compare.
    pub key: Key,
    /// The required value. `None` requires that the key does not exist.
    pub expected: Option<Bytes>,
}

/// One operation in a branch of a [`ConditionalTxn`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConditionalOp {
    /// Reads a key.
    Get(Key),
    /// Sets a key, or deletes it if the value is `None`.
    Write(Key, Option<Bytes>),
    /// Adds a signed amount to a counter.
    Increment(Key, i64),
}

impl ConditionalOp {
    /// Returns the key that the operation accesses.
    #[must_use]
    pub const fn key(&self) -> &Key {
        match self {
            Self::Get(key) | Self::Write(key, _) | Self::Increment(key, _) => key,
        }
    }

    /// Returns whether the operation writes its key.
    #[must_use]
    pub const fn writes(&self) -> bool {
        !matches!(self, Self::Get(_))
    }
}

/// A transaction that is sent as a single request. Runs `success` if all comparisons are true and `failure` otherwise,
/// atomically and at one timestamp.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ConditionalTxn {
    /// The conditions. An empty list counts as true.
    pub compares: Vec<Compare>,
    /// The operations to run, in order, if all comparisons are true.
    pub success: Vec<ConditionalOp>,
    /// The operations to run, in order, if any comparison is false.
    pub failure: Vec<ConditionalOp>,
}

impl ConditionalTxn {
    /// Returns the keys of the comparisons and of both branches, unsorted and possibly with duplicates.
    pub fn keys(&self) -> impl Iterator<Item = &Key> + Clone {
        let steps = self.success.iter().chain(&self.failure).map(ConditionalOp::key);
        self.compares.iter().map(|compare| &compare.key).chain(steps)
    }

    /// Returns whether the transaction consists only of blind writes: no comparisons, reads or increments.
    #[must_use]
    pub fn is_blind(&self) -> bool {
        self.compares.is_empty() && self.success.iter().all(|step| matches!(step, ConditionalOp::Write(..)))
    }

    /// Maximum total size of the values that the transaction may read, in bytes. The results are returned in a single
    /// message.
    pub const READ_BYTES_MAX: usize = 32 << 20;

    /// Returns whether neither branch writes.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        !self.success.iter().chain(&self.failure).any(ConditionalOp::writes)
    }

    /// Returns the branch to run for the given result of the comparisons.
    #[must_use]
    pub fn branch(&self, succeeded: bool) -> &[ConditionalOp] {
        if succeeded { &self.success } else { &self.failure }
    }

    /// Returns the keys whose current values may be needed: those of comparisons, reads and increments.
    #[must_use]
    pub fn read_keys(&self) -> BTreeSet<&Key> {
        let steps = self.success.iter().chain(&self.failure);
        let read = steps.filter(|step| !matches!(step, ConditionalOp::Write(..))).map(ConditionalOp::key);
        self.compares.iter().map(|compare| &compare.key).chain(read).collect()
    }

    /// Returns every key of the transaction, mapped to whether either branch writes it.
    #[must_use]
    pub fn accessed_keys(&self) -> BTreeMap<&Key, bool> {
        let mut keys: BTreeMap<&Key, bool> = self.compares.iter().map(|compare| (&compare.key, false)).collect();
        for step in self.success.iter().chain(&self.failure) {
            *keys.entry(step.key()).or_default() |= step.writes();
        }
        keys
    }
}
