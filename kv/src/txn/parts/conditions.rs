//! The conditions that a commit relies on, besides its own reads and locks (docs/design/transactions.md, "Conditions").
//!
//! Each condition has an owner, and a timestamp up to which it is known to hold. At or below that timestamp it costs
//! nothing. Three rules keep one condition from hiding the loss of another:
//!
//! 1. Two owners never share an entry, so neither can remove or renew what the other relies on.
//! 2. An owner that relies on a condition twice gets the lower timestamp, and the place of the first among savepoints.
//! 3. A rollback only removes entries that were added after its savepoint.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_types::{Fence, Key, KeySpan, Timestamp, TxnMeta};
use futures::future::BoxFuture;

use super::Savepoint;
use crate::state::txn::heartbeat::Heartbeat;

/// Maximum total size of a transaction's [`Condition::RowExists`] entries, in bytes.
const ROW_BYTES_MAX: usize = 256 << 10;
/// The memory of an entry apart from its key, in bytes.
const ENTRY_BYTES: usize = 128;

/// The component that relies on a condition. Only it can renew or remove that condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Owner {
    /// Distinguishes the owners within a transaction.
    pub name: &'static str,
    /// What a rollback to a savepoint does to the conditions that the owner has added since.
    pub on_rollback: OnRollback,
}

/// The behaviour of a condition at a rollback to an earlier savepoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OnRollback {
    /// The condition protects only writes that the rollback undoes.
    Remove,
    /// The condition protects something that outlives the rollback, such as a result that the client has seen.
    Keep,
}

/// Something that must hold at a transaction's commit timestamp, at every isolation level.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// No other transaction has written to the span, or has an intent in it. A guard stands for a read that was made
    /// elsewhere, such as from a cache, so [`Txn::check_guards`](crate::Txn::check_guards) validates it for reads too.
    Guard(KeySpan),
    /// No other transaction has removed the key, which this one has found present.
    RowExists(Key),
    /// Holds only up to the timestamp with which it is added.
    Deadline,
    /// The lock of a [`Fence`] has its token. [`Txn::fence`](crate::Txn::fence) adds this.
    Fence(Fence),
    /// Another transaction holds a lock on behalf of this one.
    Lock(LockGrant),
    /// A lock that is kept outside the KV layer has not been revoked, which a write to the span does.
    NotRevoked(KeySpan),
}

/// What conditions are validated for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Validation {
    /// The result of a read.
    Read,
    /// The commit of a transaction that has neither written nor locked a key. Its results have been validated one by
    /// one, and only its locks and fences promise more, so another condition could only fail it needlessly.
    ReadOnlyCommit,
    Commit,
}

impl Condition {
    fn applies_to(&self, validation: Validation) -> bool {
        match self {
            Self::Guard(_) => validation != Validation::ReadOnlyCommit,
            Self::RowExists(_) | Self::Deadline => validation == Validation::Commit,
            Self::Fence(_) | Self::Lock(_) | Self::NotRevoked(_) => validation != Validation::Read,
        }
    }

    fn row_bytes(&self) -> usize {
        if let Self::RowExists(key) = self { key.as_bytes().len() + ENTRY_BYTES } else { 0 }
    }
}

/// A replicated lock that a range has granted, from [`Txn::await_grant`](crate::Txn::await_grant). It does not keep
/// the holder open. Grants are ordered by holder, and then by key.
#[derive(Debug, Clone)]
pub struct LockGrant {
    pub(crate) holder: Arc<Heartbeat>,
    pub(crate) key: Key,
    /// At or above the timestamp at which the lock was placed. If it is lost and taken again, it lies higher.
    pub(crate) at: Timestamp,
}

impl LockGrant {
    pub(crate) fn meta(&self) -> &TxnMeta {
        self.holder.meta().expect("the holder of a lock has a record")
    }
}

impl Ord for LockGrant {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.meta().id, &self.key, self.at).cmp(&(other.meta().id, &other.key, other.at))
    }
}

impl PartialOrd for LockGrant {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for LockGrant {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for LockGrant {}

/// A cache that may learn that a transaction's conditions still hold while the transaction waits.
pub trait ConditionCache: Send + Sync {
    /// Waits until the cache is valid at the timestamp `at`, which may be never. Returns what it then knows, as
    /// arguments of [`Txn::renew`](crate::Txn::renew).
    fn valid_at(&self, at: Timestamp) -> BoxFuture<'_, Vec<(Owner, Condition, Timestamp)>>;
}

struct Entry {
    valid_until: Timestamp,
    /// The number of entries that had ever been added before this one.
    position: u64,
}

/// The conditions of one transaction.
#[derive(Default)]
pub(crate) struct Conditions {
    entries: BTreeMap<(Condition, Owner), Entry>,
    added: u64,
    row_bytes: usize,
    cache: Option<Arc<dyn ConditionCache>>,
}

impl Conditions {
    fn entry(&mut self, owner: Owner, condition: Condition, valid_until: Timestamp) -> &mut Timestamp {
        let entry = self.entries.entry((condition, owner)).or_insert_with_key(|(condition, _)| {
            self.row_bytes += condition.row_bytes();
            self.added += 1;
            Entry { valid_until, position: self.added - 1 }
        });
        &mut entry.valid_until
    }

    /// Adds a condition. A later observation says nothing about the time before it, so it never raises the timestamp.
    pub(crate) fn add(&mut self, owner: Owner, condition: Condition, valid_until: Timestamp) {
        let known = self.entry(owner, condition, valid_until);
        *known = valid_until.min(*known);
    }

    /// Adds a condition, or raises its timestamp.
    pub(crate) fn renew(&mut self, owner: Owner, condition: Condition, valid_until: Timestamp) {
        let known = self.entry(owner, condition, valid_until);
        *known = valid_until.max(*known);
    }

    /// Adds [`Condition::RowExists`] for all of `keys`, or for none if they are too many. Returns whether it did.
    pub(crate) fn add_rows(&mut self, owner: Owner, keys: &[Key], read: Timestamp) -> bool {
        let rows = keys.iter().map(|key| (Condition::RowExists(key.clone()), owner));
        let bytes: usize = rows.filter(|row| !self.entries.contains_key(row)).map(|(row, _)| row.row_bytes()).sum();
        let fits = self.row_bytes + bytes <= ROW_BYTES_MAX;
        if fits {
            keys.iter().for_each(|key| self.add(owner, Condition::RowExists(key.detached()), read));
        }
        fits
    }

    pub(crate) fn remove_owner(&mut self, removed: Owner) {
        self.retain(|owner, _| owner != removed);
    }

    /// Returns the new `savepoint` with its place among the conditions.
    pub(crate) const fn mark(&self, mut savepoint: Savepoint) -> Savepoint {
        savepoint.conditions = self.added;
        savepoint
    }

    pub(crate) fn roll_back(&mut self, savepoint: Savepoint) {
        if savepoint.conditions < self.added {
            self.retain(|owner, entry| entry.position < savepoint.conditions || owner.on_rollback == OnRollback::Keep);
        }
    }

    fn retain(&mut self, is_kept: impl Fn(Owner, &Entry) -> bool) {
        self.entries.retain(|(_, owner), entry| is_kept(*owner, entry));
        self.row_bytes = self.entries.keys().map(|(condition, _)| condition.row_bytes()).sum();
    }

    /// Returns the conditions that `validation` has to check at `at`, in order, with their timestamps.
    pub(crate) fn expired(
        &self,
        validation: Validation,
        at: Timestamp,
    ) -> impl Iterator<Item = (&Condition, Timestamp)> {
        let all = self.entries.iter().map(|((condition, _), entry)| (condition, entry.valid_until));
        all.filter(move |(condition, valid_until)| *valid_until < at && condition.applies_to(validation))
    }

    /// Records that all of [`Self::expired`] hold at `at`.
    pub(crate) fn confirm(&mut self, validation: Validation, at: Timestamp) {
        for ((condition, _), entry) in &mut self.entries {
            if entry.valid_until < at && condition.applies_to(validation) {
                assert!(*condition != Condition::Deadline, "the deadline {} cannot move to {at}", entry.valid_until);
                entry.valid_until = at;
            }
        }
    }

    /// Returns the highest timestamp at which the transaction can commit without another check, if there is a limit.
    pub(crate) fn commit_max(&self) -> Option<Timestamp> {
        self.entries.values().map(|entry| entry.valid_until).min()
    }

    /// Returns the fences with their owners and timestamps.
    pub(crate) fn fences(&self) -> impl Iterator<Item = (&Fence, Owner, Timestamp)> {
        self.entries.iter().filter_map(|((condition, owner), entry)| match condition {
            Condition::Fence(fence) => Some((fence, *owner, entry.valid_until)),
            _ => None,
        })
    }

    pub(crate) fn set_cache(&mut self, cache: Arc<dyn ConditionCache>) {
        self.cache = Some(cache);
    }

    pub(crate) fn cache(&self) -> Option<Arc<dyn ConditionCache>> {
        self.cache.clone()
    }
}
