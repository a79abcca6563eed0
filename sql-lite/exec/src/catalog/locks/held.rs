//! The record of one table lock that a transaction holds, and what its commit must validate for it.
//!
//! | form of the lock | is lost if | condition |
//! |---|---|---|
//! | in the KV layer | its holder expires | the holder still has it |
//! | shared, in memory | the node misses a request | no exclusive holder has *revoked* it since |
//! | exclusive, with a fast path | other nodes no longer see its request | the request and its window last |
//!
//! An exclusive holder cannot know whether a node has missed its request. So it always revokes the shared locks that
//! are still in memory, by writing a key that their commits refresh, and reads only above that write.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_kv::{Condition, KeyWrite, LockGrant, TxnOptions};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_types::{ClusterVersion, Key, KeySpan, Purpose, Timestamp};

use super::holder::Holder;
use super::request::Request;
use super::{Level, LockId};
use crate::catalog::keys;
use crate::transaction::Transaction;

#[derive(Default)]
pub(super) struct Held {
    /// The scope in which the lock was first taken.
    pub(super) scope: u64,
    pub(super) exclusive: Option<Exclusive>,
    /// `None` while the lock is only in memory.
    pub(super) holder: Option<Arc<Holder>>,
    /// For a lock that was taken in memory and not transferred, the timestamp up to which it cannot have been revoked.
    pub(super) unrevoked_until: Option<Timestamp>,
    /// Whether a transfer has found the lock taken or revoked, so that no further one is attempted.
    pub(super) is_lost: bool,
    /// Whether a statement has asked for the lock itself, and not only read the table.
    pub(super) is_explicit: bool,
}

/// What only an exclusive lock has.
pub(super) struct Exclusive {
    /// The scope in which the lock was taken exclusively.
    pub(super) scope: u64,
    pub(super) request: Option<Arc<Request>>,
    /// Whether the shared locks that it conflicts with have been revoked.
    pub(super) has_revoked: bool,
}

impl Held {
    pub(super) const fn needs_transfer(&self) -> bool {
        self.holder.is_none() && !self.is_lost
    }
}

/// What a commit has to validate for the table locks of its transaction.
#[derive(Default)]
pub(in crate::catalog) struct LockConditions {
    /// The revocation keys of the locks in memory, with the timestamps up to which they are known to be unchanged.
    pub(in crate::catalog) in_memory: Vec<(KeySpan, Timestamp)>,
    grants: Vec<LockGrant>,
    requests: Vec<Arc<Request>>,
}

impl LockConditions {
    /// Collects the conditions of `locks`. Two kinds only prevent aborts, and have none: the implicit lock of a reader,
    /// which has its snapshot and its guard, and the locks on names, roles, grants, epochs and builds, whose conflicts
    /// the commit of a schema change detects anyway.
    pub(super) fn of(locks: &BTreeMap<LockId, Held>) -> Self {
        let (mut all, mut previous) = (Self::default(), None);
        for (id, held) in locks {
            let LockId::Object(object, level) = *id else { continue };
            // The levels of an object are in order, so a reader's lock that is part of a stronger mode follows another.
            let is_first = previous.replace(object) != Some(object);
            if level == Level::Read && is_first && !held.is_explicit && held.exclusive.is_none() {
                continue;
            }
            if let Some(until) = held.unrevoked_until {
                all.add_in_memory(keys::lock_revocation(object, level as u8), until);
            }
            all.grants.extend(held.holder.as_ref().and_then(|holder| holder.grant(id)));
            all.requests.extend(held.exclusive.as_ref().and_then(|exclusive| exclusive.request.clone()));
        }
        all.requests.dedup_by(|a, b| Arc::ptr_eq(a, b));
        all
    }

    fn add_in_memory(&mut self, span: KeySpan, until: Timestamp) {
        match self.in_memory.last_mut() {
            Some((last, last_until)) if last.end == span.start && *last_until == until => last.end = span.end,
            _ => self.in_memory.push((span, until)),
        }
    }

    pub(in crate::catalog) const fn is_empty(&self) -> bool {
        self.in_memory.is_empty() && self.grants.is_empty() && self.requests.is_empty()
    }

    /// Returns the start of the oldest window in which an exclusive lock has its request. The commit must lie in it.
    pub(in crate::catalog) fn window(&self) -> Option<Timestamp> {
        self.requests.iter().map(|request| request.window()).min()
    }

    /// Returns the conditions of the locks in the KV layer, with the timestamps up to which they are known to hold.
    pub(in crate::catalog) fn stored(&self) -> Vec<(Condition, Timestamp)> {
        let grants = self.grants.iter().map(|grant| (Condition::Lock(grant.clone()), Timestamp::ZERO));
        grants.chain(self.requests.iter().map(|request| request.condition())).collect()
    }
}

impl LockId {
    /// Returns the span whose first key the exclusive holder of this lock deletes, if it has locks in memory to revoke.
    pub(super) fn revocation(&self) -> Option<KeySpan> {
        match *self {
            Self::Object(object, level) if self.has_fast_path() => Some(keys::lock_revocation(object, level as u8)),
            _ => None,
        }
    }
}

/// Deletes revocation keys on behalf of `owner`. This node's clock is then above the deletions.
pub(super) async fn revoke(owner: &Transaction, keys: Vec<Key>) -> Result<()> {
    if keys.is_empty() || owner.router().cluster_version() < ClusterVersion::V0_2 {
        return Ok(());
    }
    let txn = Transaction::begin(&owner.router().for_purpose(Purpose::FreeSpace), TxnOptions::default())?;
    txn.write_many(keys.into_iter().map(|key| KeyWrite { key, value: None, must_be_absent: false }).collect()).await?;
    txn.commit().await.map(drop).map_err(SqlError::of_auxiliary_transaction)
}
