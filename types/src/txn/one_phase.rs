//! The request that commits an interactive transaction in one phase (docs/design/transactions.md, "One-phase commit").

use bytes::Bytes;

use crate::{Key, KeySpan, Timestamp};

/// The last writes of a transaction, with everything that the range needs to commit it in the same Raft command. All
/// keys, and the transaction's anchor, must be in one range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OnePhaseCommit {
    /// Distinct keys in ascending order, with their new values. `None` deletes the key. Must not be empty.
    pub writes: Vec<(Key, Option<Bytes>)>,
    /// The keys outside `writes` that the transaction has, or may have, locked.
    pub locks: Vec<Key>,
    /// All spans that a SERIALIZABLE transaction has read, so that the range can refresh them if it has to commit above
    /// the read timestamp. With `None`, the range rejects such a commit instead.
    pub reads: Option<Vec<KeySpan>>,
    /// The highest timestamp at which the range may commit, if there is a limit.
    pub commit_max: Option<Timestamp>,
}

impl OnePhaseCommit {
    /// Returns the keys that the commit changes: those that it writes, and those whose locks it resolves.
    pub fn keys(&self) -> impl Iterator<Item = &Key> + Clone {
        self.writes.iter().map(|(key, _)| key).chain(&self.locks)
    }

    /// Returns the spans to refresh.
    #[must_use]
    pub fn read_spans(&self) -> &[KeySpan] {
        self.reads.as_deref().unwrap_or_default()
    }
}
