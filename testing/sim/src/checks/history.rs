//! The history of key-value operations, and its linearizability check.
//!
//! Each key is checked as an independent register. A scan counts as a read of each key in its span, and a batch as a
//! write of each of its keys. Every written value is unique, so a read identifies the write that it observed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_check::{Operation, Outcome, Seen, Verdict, linearizable};
use flotilla_types::Key;

/// Maximum number of states that the linearizability search visits for one key.
const STATES_MAX: usize = 2_000_000;

/// An operation's contribution to the history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Observation {
    /// The read or write that the operation performed on each key.
    Keys(Vec<(Key, Seen<Bytes>)>),
    /// The operation had no effect and is left out of the history.
    Nothing,
}

/// The key-value operations that clients observed during a run, grouped by key.
#[derive(Debug, Clone, Default)]
pub struct History {
    by_key: BTreeMap<Key, Vec<Operation<Bytes>>>,
    /// Number of keys for which [`History::check`] reached its search limit without a verdict.
    pub undecided: u64,
}

impl History {
    /// Records an operation on `key` that has completed or whose outcome will remain unknown.
    pub fn push(&mut self, key: Key, operation: Operation<Bytes>) {
        self.by_key.entry(key).or_default().push(operation);
    }

    /// Returns the operations on `key`.
    #[must_use]
    pub fn of(&self, key: &Key) -> &[Operation<Bytes>] {
        self.by_key.get(key).map_or(&[], Vec::as_slice)
    }

    /// Returns the operations on `key` for modification. Tests of the checker use this to inject anomalies.
    pub fn of_mut(&mut self, key: &Key) -> &mut Vec<Operation<Bytes>> {
        self.by_key.entry(key.clone()).or_default()
    }

    /// Returns all keys in the history, in order.
    #[must_use]
    pub fn keys(&self) -> Vec<Key> {
        self.by_key.keys().cloned().collect()
    }

    /// Checks every key for linearizability. Returns one message for each violating key, starting with that key.
    pub fn check(&mut self) -> Vec<String> {
        let mut violations = Vec::new();
        for (key, operations) in &self.by_key {
            if let Some(violation) = unwritten_value(operations) {
                violations.push(format!("{key}: {violation}"));
                continue;
            }
            match linearizable(operations, STATES_MAX) {
                Verdict::Linearizable => {}
                Verdict::Violated(violation) => violations.push(format!("{key}: {violation}")),
                Verdict::Undecided => self.undecided += 1,
            }
        }
        violations
    }
}

/// Finds a read of a value that no operation wrote. The search would reject it too, but with a less precise message.
fn unwritten_value(operations: &[Operation<Bytes>]) -> Option<String> {
    let written: BTreeSet<&Bytes> = operations
        .iter()
        .filter_map(|operation| match &operation.seen {
            Seen::Wrote(value) | Seen::CompareAndSwap { new: value, .. } => value.as_ref(),
            Seen::Read(_) => None,
        })
        .collect();
    operations.iter().find_map(|operation| match &operation.seen {
        Seen::Read(Some(value)) if !written.contains(value) && operation.ended != Outcome::Unknown => {
            Some(format!("read of a value that was never written: {operation}"))
        }
        _ => None,
    })
}
