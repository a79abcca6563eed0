//! This node's part in the lifecycle of nodes, whose rules are in [`flotilla_system::nodes`].
//!
//! Every node polls the memberships, and acts on them locally: it records removed stores in the peer directory, which
//! cuts them off, and it adopts jobs only while it is active itself. After a restart it ends its own drain. A gateway
//! only polls.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_placement::{ClusterSnapshot, Membership, StoreState};
use flotilla_proto::internal::{self as wire, peer_client::PeerClient};
use flotilla_proto::v1::{self, nodes_client::NodesClient};
use flotilla_system::SystemError;
use flotilla_system::jobs::Jobs;
use flotilla_system::nodes::{DriverProgress, Memberships, Nodes, Remaining};
use flotilla_system::placement::PlacementHandle;
use flotilla_types::{StoreId, keys};
use futures::future::{BoxFuture, join_all};
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::System;
use crate::clock::ticks;
use crate::peer::Peers;
use crate::store::StoreHandle;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A store that takes longer than this to respond to a probe counts as down.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_CONCURRENCY: usize = 128;

/// Follows the memberships of all nodes, and connects the lifecycle's requests and jobs to the rest of this node.
pub struct NodeLifecycle {
    nodes: Nodes,
    router: Router,
    jobs: Jobs,
    placement: PlacementHandle,
    peers: Arc<Peers>,
    /// `None` on a gateway.
    store: Option<StoreHandle>,
    /// The newest memberships that this process has read.
    known: Mutex<Memberships>,
    is_draining: watch::Sender<bool>,
}

impl NodeLifecycle {
    pub(crate) fn new(system: &System, placement: &PlacementHandle, peers: &Arc<Peers>) -> Arc<Self> {
        let System { router, jobs, events, store, .. } = system.clone();
        Arc::new(Self {
            nodes: Nodes::new(router.clone(), jobs.clone(), events),
            router,
            jobs,
            placement: placement.clone(),
            peers: Arc::clone(peers),
            store,
            known: Mutex::default(),
            is_draining: watch::Sender::new(false),
        })
    }

    /// Returns the handle for changing memberships.
    #[must_use]
    pub const fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    /// Returns the membership of `store` as of the last read, which is normally at most two seconds old.
    #[must_use]
    pub fn membership(&self, store: StoreId) -> Membership {
        if self.peers.directory.is_removed(store) { Membership::Removed } else { self.known.lock().of(store) }
    }

    /// Returns a receiver of whether this node is draining. A drain from before its restart does not count.
    #[must_use]
    pub fn watch_draining(&self) -> watch::Receiver<bool> {
        self.is_draining.subscribe()
    }

    /// Returns the highest boot count that this node has seen for `store`.
    #[must_use]
    pub fn boot(&self, store: StoreId) -> u32 {
        self.local(store).map_or_else(|| self.peers.directory.boot(store), StoreHandle::boot)
    }

    /// Returns this node's store if its id is `store`.
    fn local(&self, store: StoreId) -> Option<&StoreHandle> {
        self.store.as_ref().filter(|local| local.store() == store)
    }

    /// Reads the memberships and acts on them.
    ///
    /// # Errors
    /// Fails if the system range is unavailable or the record is corrupt.
    pub async fn refresh(&self, deadline: Duration) -> Result<(), SystemError> {
        let read = Memberships::read(&self.router, deadline).await?;
        let mut known = self.known.lock();
        // Concurrent reads may complete out of order.
        if read.is_newer_than(&known) {
            *known = read;
            self.peers.directory.learn_removed(known.removed());
            self.placement.wake();
        }
        let Some(local) = &self.store else { return Ok(()) };
        // Some node must run jobs, or not even a drain could finish or be cancelled.
        let is_last_resort = || self.peers.reachable().into_iter().all(|store| known.of(store) != Membership::Active);
        let own = known.of(local.store());
        self.jobs.set_adopting(own == Membership::Active || (own == Membership::Draining && is_last_resort()));
        let is_draining = own == Membership::Draining && !known.was_drained_before(local.store(), local.boot());
        self.is_draining.send_replace(is_draining);
        Ok(())
    }

    /// Makes the nodes of `stores` read their changed memberships, so that their readiness reflects the change when
    /// this returns. A node that does not respond within the poll interval learns of it from its own poll.
    pub async fn announce(&self, stores: Vec<StoreId>) {
        let refresh = |mut client: PeerClient<_>| async move { client.refresh_memberships(wire::Empty {}).await };
        let reachable = stores.into_iter().filter(|store| self.peers.is_up(*store));
        join_all(reachable.map(|store| self.peers.call(store, POLL_INTERVAL, refresh))).await;
    }

    /// Marks the stores of `snapshot` that do not respond right now as suspect. The driver notices a failure only after
    /// several seconds, which is too late for deciding whether another node can be stopped.
    pub async fn probe_stores(&self, snapshot: &mut ClusterSnapshot) {
        let live: Vec<_> =
            snapshot.stores.iter().filter(|store| store.state.is_live()).map(|store| store.store).collect();
        let probes = stream::iter(live).map(|store| async move { self.probe(store).await.is_none().then_some(store) });
        let down: BTreeSet<_> =
            probes.buffer_unordered(PROBE_CONCURRENCY).filter_map(std::future::ready).collect().await;
        for store in snapshot.stores.iter_mut().filter(|store| down.contains(&store.store)) {
            store.state = StoreState::Suspect;
        }
    }

    /// Asks the raftstore of `store` how many ranges it leads, and returns `None` if it is down. The heartbeat
    /// connection must be up as well: it is not while the store is starting or its log disk is stalled, and it proves
    /// that the address still belongs to the store.
    async fn probe(&self, store: StoreId) -> Option<u64> {
        if let Some(local) = self.local(store) {
            return tokio::time::timeout(PROBE_TIMEOUT, local.counts()).await.ok().map(|(_, leaders)| leaders);
        }
        if !self.peers.is_up(store) {
            return None;
        }
        let counts = |mut client: PeerClient<_>| async move { client.counts(wire::CountsRequest {}).await };
        Some(self.peers.call(store, PROBE_TIMEOUT, counts).await.ok()?.into_inner().leaders)
    }

    /// Polls the memberships until the task is aborted.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut interval = ticks(POLL_INTERVAL);
        loop {
            interval.tick().await;
            match self.poll().await {
                Ok(()) => self.update_gauges(),
                Err(error) if error.is_transient() => tracing::debug!(%error, "cannot read the memberships; retrying"),
                Err(error) => tracing::error!(%error, "cannot read the memberships"),
            }
        }
    }

    async fn poll(&self) -> Result<(), SystemError> {
        let deadline = self.router.clock().mono() + REQUEST_TIMEOUT;
        self.refresh(deadline).await?;
        let Some(local) = &self.store else { return Ok(()) };
        let (store, boot) = (local.store(), local.boot());
        if self.known.lock().was_drained_before(store, boot) {
            self.nodes.end_drain_after_restart(store, boot, deadline).await?;
            self.refresh(deadline).await?;
        }
        Ok(())
    }

    fn update_gauges(&self) {
        let (mut active, mut draining, mut decommissioning) = (0_u32, 0, 0);
        for member in self.peers.directory.members() {
            match self.membership(member.store) {
                Membership::Active => active += 1,
                Membership::Draining => draining += 1,
                Membership::Decommissioning { .. } => decommissioning += 1,
                Membership::Removed => {}
            }
        }
        for (membership, count) in [("active", active), ("draining", draining), ("decommissioning", decommissioning)] {
            metrics::gauge!("flotilla_nodes", "membership" => membership).set(count);
        }
    }

    async fn ask_driver(&self, store: StoreId, deadline: Duration) -> Result<Remaining, String> {
        let driver = self.router.leaseholder_by(&keys::SYSTEM, deadline).await.map_err(|_| "its node is unknown")?;
        if self.local(driver).is_some() {
            let status = self.placement.status(deadline).await.map_err(|error| error.to_string())?;
            return Remaining::on(&status, store).ok_or_else(|| "it has not heard from all nodes yet".to_owned());
        }
        let call = async {
            let request = v1::RemainingRequest { node_id: store.0 };
            let via = self.router.relay_for(driver).await;
            NodesClient::new(self.peers.channel_via(driver, via).await?).remaining(request).await
        };
        let response = tokio::time::timeout(deadline.saturating_sub(self.router.clock().mono()), call).await;
        let response = response.map_err(|_| format!("node {} does not respond", driver.0))?;
        let response = response.map_err(|status| format!("node {} did not report ({:?})", driver.0, status.code()))?;
        Ok(remaining_from_wire(response.into_inner()))
    }
}

impl DriverProgress for NodeLifecycle {
    fn remaining(&self, store: StoreId, deadline: Duration) -> BoxFuture<'_, Result<Remaining, String>> {
        Box::pin(async move {
            let mut remaining = self.ask_driver(store, deadline).await?;
            // The driver learns of an election or a manual transfer only with the store's next report.
            if remaining.membership == Membership::Draining && remaining.leaders == 0 {
                remaining.leaders = self.probe(store).await.unwrap_or(0);
            }
            Ok(remaining)
        })
    }
}

fn remaining_from_wire(response: v1::RemainingResponse) -> Remaining {
    let membership = match response.membership() {
        v1::Membership::Unspecified | v1::Membership::Active => Membership::Active,
        v1::Membership::Draining => Membership::Draining,
        // The jobs do not depend on whether the decommission is forced.
        v1::Membership::Decommissioning => Membership::Decommissioning { forced: false },
        v1::Membership::Removed => Membership::Removed,
    };
    Remaining { membership, replicas: response.replicas, leaders: response.leaders, blocked: response.blocked }
}
