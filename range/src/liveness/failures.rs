//! Decides which gateways have failed, so that their transactions expire without waiting for missed transaction
//! heartbeats (docs/design/leases.md, 2.13). A wrong decision aborts a live transaction, which is safe.

use std::collections::BTreeMap;

use flotilla_types::{GatewayId, StoreId, Timestamp};

use super::view::SupportHint;

/// What this store and its peers know about one store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct KnownStore {
    /// The highest boot counter that anyone has supported.
    boot: u32,
    /// When this store noticed that nobody supports that boot.
    unsupported_since: Option<Timestamp>,
}

/// The processes that have failed, as far as this store can tell.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Failures {
    stores: BTreeMap<StoreId, KnownStore>,
    /// When the pings of each failed dedicated gateway became overdue, by its [`GatewayId::boot`].
    pub(super) gateways: BTreeMap<u32, Timestamp>,
}

impl Failures {
    /// Recomputes the state of the stores from `reports`: the support that this store gives, and the hints of its live
    /// peers. A store that any of them supports has not failed, so a partial partition expires no transaction.
    pub(super) fn update(&mut self, reports: impl Iterator<Item = SupportHint>, now: Timestamp) {
        let mut newest: BTreeMap<StoreId, (u32, bool)> = BTreeMap::new();
        for report in reports {
            let known = newest.entry(report.store).or_default();
            *known = (*known).max((report.boot, report.active));
        }
        let known = |(store, (boot, is_supported)): (StoreId, (u32, bool))| {
            let before = self.stores.get(&store).filter(|before| before.boot == boot);
            let since = before.and_then(|before| before.unsupported_since).unwrap_or(now);
            (store, KnownStore { boot, unsupported_since: (!is_supported).then_some(since) })
        };
        self.stores = newest.into_iter().map(known).collect();
    }

    /// See [`Support::failed_at`](crate::raft::Support::failed_at).
    pub(super) fn failed_at(&self, gateway: GatewayId) -> Option<Timestamp> {
        if gateway.store() == StoreId::GATEWAY {
            return self.gateways.get(&gateway.boot).copied();
        }
        let known = self.stores.get(&gateway.store())?;
        match known.boot.cmp(&gateway.boot) {
            std::cmp::Ordering::Greater => Some(Timestamp::MAX),
            std::cmp::Ordering::Equal => known.unsupported_since,
            std::cmp::Ordering::Less => None,
        }
    }
}
