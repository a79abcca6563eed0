//! Reads the driver's configuration from the system keyspace.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_placement::{Config, Member, Membership};
use flotilla_types::{Locality, StoreId};

use super::Host;
use crate::policies::derived;
use crate::{SystemError, nodes, policies, settings};

/// Reads the members, the policies and the settings. They are independent, so they need not come from one snapshot.
/// `derived` is the result of the previous read, which is replaced only if it is outdated.
pub(super) async fn read(
    host: &dyn Host,
    router: &Router,
    derived: &mut derived::Snapshot,
    deadline: Duration,
) -> Result<Config, SystemError> {
    *derived = derived.refreshed(router, deadline).await?;
    let members = members(host, router, deadline).await?;
    let mut policies = policies::read(router, deadline).await?;
    let settings = settings::read(router, deadline).await?;
    // The stored policy is unchanged, so it applies as soon as a second node joins. Removed members count, because a
    // cluster that has lost its other nodes is under-replicated. The system ranges follow the default policy.
    if settings.single_node && members.len() <= 1 {
        policies.set_default_replicas(1);
    }
    Ok(Config { derived: derived.policies.sized_for(&members), members, policies, settings: settings.placement() })
}

/// Reads the members, ordered by store id.
pub(super) async fn members(host: &dyn Host, router: &Router, deadline: Duration) -> Result<Vec<Member>, SystemError> {
    let memberships = nodes::read(router, deadline).await?;
    // The host may have forgotten a removed store, while descriptors still name it.
    let removed = memberships.iter().filter(|(_, membership)| **membership == Membership::Removed);
    let mut localities: BTreeMap<StoreId, Locality> = removed.map(|(store, _)| (*store, Locality::default())).collect();
    localities.extend(host.members());
    let member = |(store, locality)| {
        let membership = memberships.get(&store).copied().unwrap_or_default();
        Member { store, locality, membership }
    };
    Ok(localities.into_iter().map(member).collect())
}
