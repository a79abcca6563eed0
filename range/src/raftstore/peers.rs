//! Tracks the stores that share a range with this one. Store liveness requests support from these stores.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_types::{ReplicaDescriptor, StoreId};
use parking_lot::Mutex;

use crate::event::Effect;

/// The number of replicas that each other store holds of this store's ranges. Each shard has a clone.
#[derive(Debug, Clone)]
pub(super) struct Peers {
    local_store: StoreId,
    shared: Arc<Mutex<BTreeMap<StoreId, usize>>>,
    /// The set in the latest effect of this shard, until `correct` has checked it.
    announced: Option<BTreeSet<StoreId>>,
}

impl Peers {
    pub(super) fn new(local_store: StoreId) -> Self {
        Self { local_store, shared: Arc::default(), announced: None }
    }

    /// Records that a local range's replicas changed from `before` to `after`. Returns an [`Effect::Peers`] if the set
    /// of stores changed.
    pub(super) fn update(&mut self, before: &[ReplicaDescriptor], after: &[ReplicaDescriptor]) -> Option<Effect> {
        let (mut added, mut removed) = (BTreeSet::new(), BTreeSet::new());
        let mut shared = self.shared.lock();
        for store in after.iter().map(|replica| replica.store).filter(|store| *store != self.local_store) {
            let count = shared.entry(store).or_insert(0);
            *count += 1;
            if *count == 1 {
                added.insert(store);
            }
        }
        for store in before.iter().map(|replica| replica.store).filter(|store| *store != self.local_store) {
            if let Some(count) = shared.get_mut(&store) {
                *count -= 1;
                if *count == 0 {
                    shared.remove(&store);
                    removed.insert(store);
                }
            }
        }
        drop(shared);
        (added != removed).then(|| self.announce())
    }

    /// Returns the effect that reports the current set of peer stores.
    pub(super) fn announce(&mut self) -> Effect {
        let stores = self.stores();
        self.announced = Some(stores.clone());
        Effect::Peers(stores)
    }

    /// Reports the set again if another shard has changed it since this one's latest effect. The I/O layer may have
    /// executed the two effects in either order.
    pub(super) fn correct(&mut self) -> Option<Effect> {
        (self.announced.take()? != self.stores()).then(|| self.announce())
    }

    fn stores(&self) -> BTreeSet<StoreId> {
        self.shared.lock().keys().copied().collect()
    }
}
