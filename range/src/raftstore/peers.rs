//! Tracks the stores that share a range with this one. Store liveness requests support from exactly these stores.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_types::{ReplicaDescriptor, StoreId};

use crate::event::Effect;

/// The number of replicas that each other store holds of this store's ranges.
#[derive(Debug)]
pub(super) struct Peers {
    local_store: StoreId,
    shared: BTreeMap<StoreId, usize>,
}

impl Peers {
    pub(super) const fn new(local_store: StoreId) -> Self {
        Self { local_store, shared: BTreeMap::new() }
    }

    /// Records that a local range's replicas changed from `before` to `after`. Returns an [`Effect::Peers`] if the set
    /// of stores changed.
    pub(super) fn update(&mut self, before: &[ReplicaDescriptor], after: &[ReplicaDescriptor]) -> Option<Effect> {
        let (mut added, mut removed) = (BTreeSet::new(), BTreeSet::new());
        for store in after.iter().map(|replica| replica.store).filter(|store| *store != self.local_store) {
            let count = self.shared.entry(store).or_insert(0);
            *count += 1;
            if *count == 1 {
                added.insert(store);
            }
        }
        for store in before.iter().map(|replica| replica.store).filter(|store| *store != self.local_store) {
            if let Some(count) = self.shared.get_mut(&store) {
                *count -= 1;
                if *count == 0 {
                    self.shared.remove(&store);
                    removed.insert(store);
                }
            }
        }
        (added != removed).then(|| Effect::Peers(self.stores()))
    }

    /// Returns the current set of peer stores.
    pub(super) fn stores(&self) -> BTreeSet<StoreId> {
        self.shared.keys().copied().collect()
    }
}
