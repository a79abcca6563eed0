//! The renewals that a store has received, from which its holders learn how long their grants last.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_types::{RangeId, StoreId, Timestamp};
use parking_lot::RwLock;

use crate::message::{GrantId, ReadLeaseMessage, Renewal, RenewedGrant};

/// A copy of each peer's list of renewed grants. Its clones share the copies, so all shards of a store see them.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReceivedRenewals(Arc<RwLock<BTreeMap<StoreId, List>>>);

/// A peer's list as of one renewal.
#[derive(Debug, Default)]
struct List {
    boot: u32,
    number: u64,
    grants: BTreeMap<RangeId, RenewedGrant>,
    groups: BTreeMap<u64, Timestamp>,
}

impl ReceivedRenewals {
    /// Applies a renewal, unless it is outdated or depends on changes that this store lacks. Returns the response.
    pub(crate) fn receive(&self, from: StoreId, renewal: Renewal) -> Option<ReadLeaseMessage> {
        let Renewal { boot, number, base, changes, groups } = renewal;
        let mut lists = self.0.write();
        let list = lists.entry(from).or_default();
        if (boot, number) <= (list.boot, list.number) {
            return None;
        }
        if base == 0 {
            list.grants.clear();
        } else if boot != list.boot || base > list.number {
            return Some(ReadLeaseMessage::RenewalAck { boot, number: 0 });
        }
        for (range, grant) in changes {
            match grant {
                Some(grant) => list.grants.insert(range, grant),
                None => list.grants.remove(&range),
            };
        }
        (list.boot, list.number, list.groups) = (boot, number, groups.into_iter().collect());
        Some(ReadLeaseMessage::RenewalAck { boot, number })
    }

    /// Returns the timestamp to which the store `leader` has extended a grant, or zero if it has not.
    pub(crate) fn until(&self, leader: StoreId, range: RangeId, id: GrantId) -> Timestamp {
        let lists = self.0.read();
        let until = |list: &List| list.groups.get(&list.grants.get(&range).filter(|it| it.id == id)?.group).copied();
        lists.get(&leader).and_then(until).unwrap_or_default()
    }
}
