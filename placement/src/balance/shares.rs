//! Divides a quantity that leaders carry among datacenters and stores, in proportion to their CPUs.

use std::collections::BTreeMap;

use flotilla_types::StoreId;

use super::level::{Level, Pool};
use crate::topology::Domain;
use crate::view::{Store, View};

/// The distribution of one quantity, such as the number of leaders, over a set of stores.
pub(super) struct Shares {
    stores: BTreeMap<StoreId, Share>,
    datacenters: BTreeMap<Domain, Pool>,
    cluster: Pool,
}

#[derive(Clone, Copy)]
struct Share {
    datacenter: Domain,
    value: f64,
    weight: f64,
}

impl Shares {
    /// Collects the value of each store that takes its share. Stores for which `value` returns `None` are left out.
    pub(super) fn new(view: &View, value: impl Fn(&Store) -> Option<f64>) -> Self {
        let stores = view.stores.iter().filter(|store| store.is_balance_target()).filter_map(|store| {
            let (datacenter, weight) = (store.location.datacenter, store.leader_weight());
            Some((store.id, Share { datacenter, value: value(store)?, weight }))
        });
        let mut shares = Self { stores: stores.collect(), datacenters: BTreeMap::new(), cluster: Pool::default() };
        for share in shares.stores.values() {
            shares.datacenters.entry(share.datacenter).or_default().add(share.value, share.weight);
            shares.cluster.add(share.value, share.weight);
        }
        shares
    }

    pub(super) fn total(&self) -> f64 {
        self.cluster.value
    }

    pub(super) fn contains(&self, store: StoreId) -> bool {
        self.stores.contains_key(&store)
    }

    pub(super) fn stores(&self) -> impl Iterator<Item = StoreId> {
        self.stores.keys().copied()
    }

    pub(super) fn datacenters(&self) -> impl Iterator<Item = Domain> {
        self.datacenters.keys().copied()
    }

    pub(super) fn datacenter_of(&self, store: StoreId) -> Option<Domain> {
        self.stores.get(&store).map(|share| share.datacenter)
    }

    /// Returns the stores of a datacenter, the one with the largest surplus first.
    pub(super) fn ranking(&self, datacenter: Domain) -> Vec<StoreId> {
        let stores = self.stores().filter(|store| self.datacenter_of(*store) == Some(datacenter));
        let mut ranked: Vec<_> = stores.map(|store| (self.in_datacenter(store).surplus(), store)).collect();
        ranked.sort_by(|a, b| b.0.total_cmp(&a.0));
        ranked.into_iter().map(|(_, store)| store).collect()
    }

    /// Returns the level of a datacenter in the cluster.
    pub(super) fn of_datacenter(&self, datacenter: Domain) -> Level {
        self.datacenters.get(&datacenter).map_or(Level::default(), |pool| self.cluster.level(pool.value, pool.weight))
    }

    /// Returns the level of a store in the cluster.
    pub(super) fn in_cluster(&self, store: StoreId) -> Level {
        self.stores.get(&store).map_or(Level::default(), |share| self.cluster.level(share.value, share.weight))
    }

    /// Returns the level of a store among the stores of its datacenter.
    pub(super) fn in_datacenter(&self, store: StoreId) -> Level {
        let level = |share: &Share| self.datacenters[&share.datacenter].level(share.value, share.weight);
        self.stores.get(&store).map_or(Level::default(), level)
    }

    /// Returns the levels of the datacenters of two stores, unless they are in the same one.
    pub(super) fn across_datacenters(&self, from: StoreId, to: StoreId) -> Option<(Level, Level)> {
        let (from, to) = (self.datacenter_of(from)?, self.datacenter_of(to)?);
        (from != to).then(|| (self.of_datacenter(from), self.of_datacenter(to)))
    }
}
