//! Keeps a transaction from using a descriptor that a schema change has invalidated, even if its table lock is lost.
//!
//! A *guard* is a key span that the transaction depends on as if it had read it. The transaction fails with a retryable
//! error if it reads or commits above another transaction's write to that span ([`Condition::Guard`]).
//!
//! An *epoch* is a series of versions of a relation's descriptor that are interchangeable for its readers, or for its
//! writers ([`Epochs`]). Each epoch has a key, which never has a value. A transaction guards the key of the epoch that
//! it uses. The schema change that ends the epoch deletes that key, and the MVCC tombstone invalidates those guards. A
//! change that affects neither readers nor writers, such as `COMMENT`, deletes no such key, so all guards stay valid.

use std::sync::Arc;

use flotilla_kv::{Condition, ConditionCache, Owner};
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{Epochs, Header, Oid, Snapshot};
use flotilla_types::{Key, KeySpan, Timestamp};
use futures::future::BoxFuture;
use smallvec::SmallVec;

use super::cache::Catalog;
use super::keys;
use super::locks::LockConditions;
use super::window::{self, State};
use crate::transaction::{Transaction, owners};

/// A transaction's dependency on one reader epoch of a relation or, if `writes` is set, on one writer epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Guard {
    relation: Oid,
    pub(super) writes: bool,
    epoch: u64,
}

impl Guard {
    pub(super) const fn new(relation: &Header, writes: bool) -> Self {
        let epoch = if writes { relation.epochs.writers } else { relation.epochs.readers };
        Self { relation: relation.id, writes, epoch }
    }

    pub(super) fn span(self) -> KeySpan {
        keys::epoch(self.relation, self.writes, self.epoch)
    }

    /// Returns whether the relation exists in `snapshot` and the epoch has not ended. Only the latest reader epoch is
    /// valid, but an online index build keeps several writer epochs valid, from `writers_min` on.
    pub(super) fn holds_in(self, snapshot: &Snapshot) -> bool {
        let epochs = snapshot.get(self.relation).map(|descriptor| descriptor.header().epochs);
        epochs.is_some_and(|epochs| self.epoch >= if self.writes { epochs.writers_min } else { epochs.readers })
    }
}

/// A sorted set of guards. Each READ COMMITTED statement copies it, which for a few relations allocates nothing.
#[derive(Clone, Default)]
pub(super) struct Guards(SmallVec<Guard, 8>);

impl Guards {
    pub(super) fn all(&self) -> &[Guard] {
        &self.0
    }

    pub(super) fn contains(&self, guard: &Guard) -> bool {
        self.0.binary_search(guard).is_ok()
    }

    /// Returns whether any writer epoch of `relation` is guarded.
    pub(super) fn has_writer(&self, relation: Oid) -> bool {
        self.0.binary_search_by_key(&(relation, true), |guard| (guard.relation, guard.writes)).is_ok()
    }

    pub(super) fn insert(&mut self, guard: Guard) {
        if let Err(position) = self.0.binary_search(&guard) {
            self.0.insert(position, guard);
        }
    }
}

/// What a committing transaction relies on in the catalog, with the node's cache. The task that follows the table locks
/// keeps that renewed for as long as the commit waits.
pub(super) struct CatalogConditions {
    pub(super) catalog: Catalog,
    /// The owner of `used`.
    pub(super) owner: Owner,
    /// Empty unless the transaction writes.
    pub(super) used: Guards,
    pub(super) locks: LockConditions,
}

impl CatalogConditions {
    /// Makes the commit of `txn` depend on the table locks, and lets the cache renew them and the guards. `state` is
    /// the state record, if `txn` has locked it.
    pub(super) async fn add_to(self, txn: &Transaction, state: Option<State>) -> Result<()> {
        if let Some(window) = self.locks.window() {
            Box::pin(commit_in_window(txn, window, state)).await?;
        }
        for (condition, valid_until) in self.locks.stored() {
            txn.rely_on(owners::LOCKS, condition, valid_until).await?;
        }
        if self.used.all().is_empty() && self.locks.in_memory.is_empty() {
            return Ok(());
        }
        let latest = self.catalog.latest();
        for (span, known) in &self.locks.in_memory {
            let valid_until = latest.as_ref().map_or(*known, |latest| latest.unrevoked_until(*known));
            txn.rely_on(owners::LOCKS, Condition::NotRevoked(span.clone()), valid_until).await?;
        }
        txn.set_condition_cache(Arc::new(self)).await
    }
}

impl ConditionCache for CatalogConditions {
    fn valid_at(&self, at: Timestamp) -> BoxFuture<'_, Vec<(Owner, Condition, Timestamp)>> {
        Box::pin(async move {
            let latest = self.catalog.cached_until(at).await;
            let guards = self.used.all().iter().filter(|guard| guard.holds_in(&latest.snapshot));
            let guards = guards.map(|guard| (self.owner, Condition::Guard(guard.span()), latest.valid_until));
            let locks = self.locks.in_memory.iter().map(|(span, known)| {
                (owners::LOCKS, Condition::NotRevoked(span.clone()), latest.unrevoked_until(*known))
            });
            guards.chain(locks).collect()
        })
    }
}

/// Confines the commit of `txn` to the window with this `start`, outside of which nodes ignore its lock requests.
async fn commit_in_window(txn: &Transaction, start: Timestamp, state: Option<State>) -> Result<()> {
    let state = match state {
        Some(state) => state,
        None => match State::read(txn.router(), txn.limited_deadline()).await {
            Ok(state) => state,
            Err(error) => return Err(txn.convert(error).await),
        },
    };
    if state.start() != start || state.end() < window::now(txn.router())? {
        return Err(error!(SERIALIZATION_FAILURE, "could not serialize access due to a lost table lock")
            .with_detail("This node was stalled, or could not reach the catalog, for several seconds.")
            .with_hint("The transaction might succeed if retried."));
    }
    txn.set_commit_deadline(state.end()).await
}

/// Returns the keys of the epochs that a change of `relation` from `old` to `new` ends.
pub(super) fn ended_epochs(relation: Oid, old: Epochs, new: Epochs) -> impl Iterator<Item = Key> {
    let readers = (old.readers..new.readers).map(move |epoch| Guard { relation, writes: false, epoch });
    let writers = (old.writers_min..new.writers_min).map(move |epoch| Guard { relation, writes: true, epoch });
    readers.chain(writers).map(|guard| guard.span().start)
}
