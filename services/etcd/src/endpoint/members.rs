//! The stored list of the nodes' ports, which keeps a dead node in the member list.
//!
//! Each node has one system record, which it replaces when it starts with other ports. Readers ignore the records of
//! nodes that were removed from the cluster. Gateways have none: nothing would remove one that is gone for good, so
//! they are members only while they send heartbeats.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_system::{SystemError, records};
use flotilla_types::{ClusterVersion, StoreId};

use super::{Endpoint, Etcd, member};

const PREFIX: &str = "etcd/ports/";
/// It is below `MEMBER_RETENTION`, so a node that dies soon after its first start is never missing from a list.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(5);

/// The member name and the client URL of a node's port for each keyspace.
type Ports = BTreeMap<String, (String, String)>;

impl Etcd {
    /// Stores that this node's ports are `endpoints`, and tells those of the ports of all other nodes. Returns only if
    /// there are none, once that is stored.
    pub async fn follow_members(&self, endpoints: &[Endpoint]) {
        loop {
            let result = self.exchange_ports(endpoints).await;
            match &result {
                Ok(true) if endpoints.is_empty() => return,
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, "cannot read or store the etcd ports of the nodes; retrying"),
            }
            // A new node learns the cluster version only after its first attempt, and may stop soon afterwards.
            let pause = if matches!(result, Ok(true)) { POLL_INTERVAL } else { RETRY_INTERVAL };
            self.router.clock().sleep(pause).await;
        }
    }

    /// Returns whether the record of this process is up to date.
    async fn exchange_ports(&self, endpoints: &[Endpoint]) -> Result<bool, SystemError> {
        let (router, deadline) = (&self.router, self.router.clock().mono() + TIMEOUT);
        let stored: Vec<(u64, Ports)> = records::scan(router, records::span(PREFIX), deadline).await?;
        let (stored, peers) = (BTreeMap::from_iter(stored), router.peers());
        let local = self.peers.local_store();
        for endpoint in endpoints {
            let others = peers.iter().filter(|peer| Some(peer.store) != local);
            let ports = others.filter_map(|peer| stored.get(&peer.store.0)?.get(endpoint.keyspace().as_str()));
            let members = ports.map(|(name, url)| member(name.clone(), url.clone())).collect();
            endpoint.0.membership.lock().stored = Some(members);
        }
        let Some(StoreId(store)) = local else { return Ok(true) };
        let port = |endpoint: &Endpoint| {
            let member = &endpoint.0.member;
            (endpoint.keyspace().to_string(), (member.name.clone(), member.client_ur_ls.concat()))
        };
        let own: Ports = endpoints.iter().map(port).collect();
        if stored.get(&store).map_or(own.is_empty(), |stored| *stored == own) {
            return Ok(true);
        }
        if router.cluster_version() < ClusterVersion::V0_2 {
            return Ok(false);
        }
        let (key, record) = (&records::key(PREFIX, &[store]), &(store, own));
        records::transact(router, deadline, |txn| async move { txn.put(key, record).await }).await.map(|()| true)
    }
}
