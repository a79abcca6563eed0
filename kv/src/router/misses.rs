//! Lets concurrent misses of the range cache share a lookup.
//!
//! Whether two keys belong to one range is known only after the lookup. Misses therefore share one if no cached
//! descriptor ends between their keys. Such a run of uncached keys is a *gap*. A miss that the shared lookup does not
//! resolve tries again, in one of the smaller gaps between the newly cached descriptors.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use flotilla_types::{Key, keys};
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::Shared;
use parking_lot::Mutex;

/// The keys that share a lookup, identified by the lowest of them.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Gap(Key);

impl Gap {
    /// Returns the gap of `key`, given the end of the cached descriptor below it.
    ///
    /// A gap lies within the keys of one addressing level. A lookup in meta2 may need one in meta1, and must not wait
    /// for itself. The descriptors that it caches on its way must not change its gap either.
    pub(super) fn new(key: &Key, cached_end: Key) -> Self {
        Self(cached_end.max(if *key >= keys::SYSTEM { keys::SYSTEM } else { keys::META2 }))
    }
}

/// Completes when a lookup has ended in any way.
pub(super) type LookupEnd = Shared<oneshot::Receiver<()>>;

/// The lookups in flight.
#[derive(Default)]
pub(crate) struct Misses(Mutex<BTreeMap<Gap, LookupEnd>>);

/// A lookup for which others wait until it is dropped.
pub(super) struct Lookup<'a> {
    misses: &'a Misses,
    gap: Gap,
    _end: oneshot::Sender<()>,
}

impl Misses {
    /// Registers a lookup in `gap`, or returns the end of the one that is in flight.
    pub(super) fn begin(&self, gap: Gap) -> Result<Lookup<'_>, LookupEnd> {
        match self.0.lock().entry(gap.clone()) {
            Entry::Occupied(entry) => Err(entry.get().clone()),
            Entry::Vacant(entry) => {
                let (_end, receiver) = oneshot::channel();
                entry.insert(receiver.shared());
                Ok(Lookup { misses: self, gap, _end })
            }
        }
    }
}

impl Drop for Lookup<'_> {
    fn drop(&mut self) {
        self.misses.0.lock().remove(&self.gap);
    }
}
