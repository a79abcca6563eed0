//! Keeps a transaction from using a descriptor that a schema change has invalidated, even if its table lock is lost.
//!
//! A *guard* is a key span that the transaction depends on as if it had read it. The transaction fails with a retryable
//! error if it reads or commits above another transaction's write to that span ([`flotilla_kv::Txn::guard`]).
//!
//! An *epoch* is a series of versions of a relation's descriptor that are interchangeable for its readers, or for its
//! writers ([`Epochs`]). Each epoch has a key, which never has a value. A transaction guards the key of the epoch that
//! it uses. The schema change that ends the epoch deletes that key, and the MVCC tombstone invalidates those guards. A
//! change that affects neither readers nor writers, such as `COMMENT`, deletes no such key, so all guards stay valid.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use flotilla_kv::GuardCache;
use flotilla_types::{Key, KeySpan, Timestamp};
use futures::future::BoxFuture;

use super::cache::Catalog;
use super::keys;
use crate::schema::{Epochs, Header, Oid, Snapshot};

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

    /// Returns the range of the guards of all writer epochs of `relation`.
    pub(super) const fn of_writers(relation: Oid) -> RangeInclusive<Self> {
        Self { relation, writes: true, epoch: 0 }..=Self { relation, writes: true, epoch: u64::MAX }
    }

    fn key(self) -> Key {
        keys::epoch(self.relation, self.writes, self.epoch)
    }

    pub(super) fn span(self) -> KeySpan {
        KeySpan::point(self.key())
    }

    /// Returns whether the relation exists in `snapshot` and the epoch has not ended. Only the latest reader epoch is
    /// valid, but an online index build keeps several writer epochs valid, from `writers_min` on.
    pub(super) fn holds_in(self, snapshot: &Snapshot) -> bool {
        let epochs = snapshot.get(self.relation).map(|descriptor| descriptor.header().epochs);
        epochs.is_some_and(|epochs| self.epoch >= if self.writes { epochs.writers_min } else { epochs.readers })
    }
}

/// The guards of a committing transaction, with the node's cache. The task that follows the table locks keeps that
/// renewed for as long as the commit waits.
pub(super) struct CachedGuards {
    pub(super) catalog: Catalog,
    pub(super) used: BTreeSet<Guard>,
}

impl GuardCache for CachedGuards {
    fn unchanged_at(&self, at: Timestamp) -> BoxFuture<'_, Vec<(KeySpan, Timestamp)>> {
        Box::pin(async move {
            let latest = self.catalog.cached_until(at).await;
            let valid = self.used.iter().filter(|guard| guard.holds_in(&latest.snapshot));
            valid.map(|guard| (guard.span(), latest.valid_until)).collect()
        })
    }
}

/// Returns the keys of the epochs that a change of `relation` from `old` to `new` ends.
pub(super) fn ended_epochs(relation: Oid, old: Epochs, new: Epochs) -> impl Iterator<Item = Key> {
    let readers = (old.readers..new.readers).map(move |epoch| Guard { relation, writes: false, epoch });
    let writers = (old.writers_min..new.writers_min).map(move |epoch| Guard { relation, writes: true, epoch });
    readers.chain(writers).map(Guard::key)
}
