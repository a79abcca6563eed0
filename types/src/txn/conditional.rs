//! Transactions that are known as a whole when they are sent: compare, then do one thing or another.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::Key;

/// What must hold for the first branch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Compare {
    /// Which key.
    pub key: Key,
    /// The value it must have; `None`: it must be absent.
    pub expected: Option<Bytes>,
}

/// One step of a branch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConditionalOp {
    /// Reads a key.
    Get(Key),
    /// Sets a key, or removes it with `None`.
    Write(Key, Option<Bytes>),
    /// Adds to a counter.
    Increment(Key, i64),
}

impl ConditionalOp {
    /// The key it is about.
    #[must_use]
    pub const fn key(&self) -> &Key {
        match self {
            Self::Get(key) | Self::Write(key, _) | Self::Increment(key, _) => key,
        }
    }

    /// Whether it changes the key.
    #[must_use]
    pub const fn writes(&self) -> bool {
        !matches!(self, Self::Get(_))
    }
}

/// If all comparisons hold, the first branch is done, else the second: all or nothing, at one timestamp.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ConditionalTxn {
    /// What must hold.
    pub compares: Vec<Compare>,
    /// What is done then, in order.
    pub success: Vec<ConditionalOp>,
    /// What is done else, in order.
    pub failure: Vec<ConditionalOp>,
}

impl ConditionalTxn {
    /// All keys that it names, in no order and some perhaps twice.
    pub fn keys(&self) -> impl Iterator<Item = &Key> + Clone {
        let steps = self.success.iter().chain(&self.failure).map(ConditionalOp::key);
        self.compares.iter().map(|compare| &compare.key).chain(steps)
    }

    /// It only writes, whatever is there.
    #[must_use]
    pub fn is_blind(&self) -> bool {
        self.compares.is_empty() && self.success.iter().all(|step| matches!(step, ConditionalOp::Write(..)))
    }

    /// Bytes of values that it may read: the answer is sent as a whole.
    pub const READ_BYTES_MAX: usize = 32 << 20;

    /// One of the branches.
    #[must_use]
    pub fn branch(&self, succeeded: bool) -> &[ConditionalOp] {
        if succeeded { &self.success } else { &self.failure }
    }

    /// The keys whose values matter to it.
    #[must_use]
    pub fn read_keys(&self) -> BTreeSet<&Key> {
        let steps = self.success.iter().chain(&self.failure);
        let read = steps.filter(|step| !matches!(step, ConditionalOp::Write(..))).map(ConditionalOp::key);
        self.compares.iter().map(|compare| &compare.key).chain(read).collect()
    }

    /// All keys that it names, each once, and whether a step of any branch may change it.
    #[must_use]
    pub fn accessed_keys(&self) -> BTreeMap<&Key, bool> {
        let mut accessed_keys: BTreeMap<&Key, bool> =
            self.compares.iter().map(|compare| (&compare.key, false)).collect();
        for step in self.success.iter().chain(&self.failure) {
            *accessed_keys.entry(step.key()).or_default() |= step.writes();
        }
        accessed_keys
    }
}
