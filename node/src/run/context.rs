//! The implementation of [`NodeContext`], through which the gRPC services reach the rest of the node. It exists before
//! the store does, so that the services can report the node's state during startup and shutdown.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use flotilla_kv::{KvError, Router};
use flotilla_types::{CheckId, ClusterId, LogIndex, NodeId, RangeId, ReplicaHash, StoreId, Term, Timestamp};
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::member::Member;
use crate::clock::{NodeClock, ticks};
use crate::cluster::{Cluster, InitHandler, InitRefused};
use crate::rpc::{self, Health, InitError, NodeContext, NodeView, ReplicaView};
use crate::store::{Identity, StoreHandle};

/// Interval at which the status of the gRPC health service is updated.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// The state of the node that is shared with its services. `parts` is empty until the store is open.
pub(super) struct NodeSite {
    clock: Arc<NodeClock>,
    desk: Arc<InitHandler>,
    /// Set as soon as the node belongs to a cluster, before its store is open.
    identity: OnceLock<Identity>,
    parts: ArcSwapOption<Parts>,
    stopping: AtomicBool,
}

struct Parts {
    store: StoreHandle,
    router: Router,
    cluster: Arc<Cluster>,
}

impl NodeSite {
    pub(super) fn new(clock: Arc<NodeClock>, desk: InitHandler) -> Arc<Self> {
        let parts = ArcSwapOption::empty();
        let (identity, stopping) = (OnceLock::new(), AtomicBool::new(false));
        Arc::new(Self { clock, desk: Arc::new(desk), identity, parts, stopping })
    }

    pub(super) fn init_desk(&self) -> &InitHandler {
        &self.desk
    }

    /// Records that the node belongs to a cluster, and rejects `init` from now on. Called before the store is opened.
    pub(super) fn belongs(&self, identity: Identity) {
        // The identity never changes, so a repeated call has no effect.
        let _ = self.identity.set(identity);
        self.desk.close(identity.cluster);
    }

    /// Makes the open store, the router and the cluster available to the services.
    pub(super) fn is_member(&self, member: &Member) {
        let Member { store, router, cluster, .. } = member;
        let parts = Parts { store: store.clone(), router: router.clone(), cluster: Arc::clone(cluster) };
        self.parts.store(Some(Arc::new(parts)));
    }

    pub(super) fn stopping(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    pub(super) fn store(&self) -> Option<StoreHandle> {
        self.parts.load().as_ref().map(|parts| parts.store.clone())
    }

    fn no_cluster<T: Send + 'static>() -> BoxFuture<'static, Result<T, String>> {
        Box::pin(async { Err("this node belongs to no cluster yet".to_owned()) })
    }
}

fn unavailable(why: String) -> KvError {
    KvError::Unavailable { range: None, message: why }
}

impl NodeContext for NodeSite {
    fn identity(&self) -> Option<(ClusterId, NodeId)> {
        let identity = self.identity.get()?;
        Some((identity.cluster, identity.store.into()))
    }

    /// Also returns `None` while the clock is not trusted: a transaction with a timestamp in the past would miss
    /// acknowledged writes.
    fn router(&self) -> Option<Router> {
        if !self.clock.is_trusted() {
            return None;
        }
        self.parts.load().as_ref().map(|parts| parts.router.clone())
    }

    fn not_serving(&self) -> Option<String> {
        if self.stopping.load(Ordering::Acquire) {
            return Some("this node stops".to_owned());
        }
        if self.identity.get().is_none() {
            let how = "run 'flotilla init' on one node of a new cluster, once, or start this one with --join";
            return Some(format!("this node belongs to no cluster yet: {how}"));
        }
        if self.parts.load().is_none() {
            return Some("its store is being opened; ask again".to_owned());
        }
        if !self.clock.is_trusted() {
            return Some("its clock cannot be trusted until a majority of the nodes agrees with it".to_owned());
        }
        self.clock.now().err().map(|error| format!("this node does not serve at this moment: {error}"))
    }

    fn counts(&self) -> BoxFuture<'static, (u64, u64)> {
        let store = self.store();
        Box::pin(async move {
            match store {
                Some(store) => store.counts().await,
                None => (0, 0),
            }
        })
    }

    fn timestamp(&self) -> Option<Timestamp> {
        self.clock.now().ok()
    }

    fn init(&self) -> BoxFuture<'static, Result<ClusterId, InitError>> {
        let desk = Arc::clone(&self.desk);
        Box::pin(async move {
            desk.init().await.map_err(|refused| match refused {
                InitRefused::Member(_) | InitRefused::Joining => InitError::Already(refused.to_string()),
                InitRefused::Failed(_) => InitError::Failed(refused.to_string()),
            })
        })
    }

    fn nodes(&self, deadline: Duration) -> BoxFuture<'static, Result<Vec<NodeView>, KvError>> {
        let (timeout, parts) = (deadline.saturating_sub(self.clock.mono()), self.parts.load_full());
        Box::pin(async move {
            let parts = parts.ok_or_else(|| unavailable("this node belongs to no cluster yet".to_owned()))?;
            let views = parts.cluster.nodes().into_iter().map(|(member, live)| {
                let parts = Arc::clone(&parts);
                async move {
                    let counts = if live { counts(&parts, member.store, timeout).await } else { None };
                    NodeView {
                        node: member.store.into(),
                        address: member.contact.client_address,
                        locality: member.contact.locality,
                        live,
                        version: Some(member.contact.version),
                        counts,
                    }
                }
            });
            Ok(futures::future::join_all(views).await)
        })
    }

    fn client_address(&self, node: NodeId) -> Option<String> {
        self.parts.load().as_ref()?.cluster.client_address(node.into())
    }

    fn next_range_id(&self, deadline: Duration) -> BoxFuture<'static, Result<RangeId, KvError>> {
        let parts = self.parts.load_full();
        Box::pin(async move {
            let parts = parts.ok_or_else(|| unavailable("this node belongs to no cluster yet".to_owned()))?;
            parts.cluster.next_range_id(deadline).await
        })
    }

    fn replicas(&self, node: NodeId, deadline: Duration) -> BoxFuture<'static, Result<Vec<ReplicaView>, String>> {
        let Some(parts) = self.parts.load_full() else { return Self::no_cluster() };
        Box::pin(async move { replicas(&parts, node.into(), deadline).await })
    }

    fn hash(
        &self,
        store: StoreId,
        range: RangeId,
        check: CheckId,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<ReplicaHash, String>> {
        let Some(parts) = self.parts.load_full() else { return Self::no_cluster() };
        Box::pin(async move { parts.cluster.survey(store, range, check, deadline).await.map(|survey| survey.hash) })
    }
}

/// Returns the number of replicas and of leaders on `store`, or `None` if it does not respond within `timeout`.
async fn counts(parts: &Parts, store: StoreId, timeout: Duration) -> Option<(u64, u64)> {
    if parts.store.store() == store {
        return tokio::time::timeout(timeout, parts.store.counts()).await.ok();
    }
    parts.cluster.counts(store, timeout).await.ok()
}

async fn replicas(parts: &Parts, store: StoreId, deadline: Duration) -> Result<Vec<ReplicaView>, String> {
    if parts.store.store() == store {
        let own = parts.store.inspect_sizes().await.into_iter();
        return Ok(own
            .map(|(status, bytes)| ReplicaView {
                range: status.descriptor.range,
                leads: status.leads,
                applied: status.applied,
                term: status.term,
                bytes,
            })
            .collect());
    }
    let theirs = parts.cluster.replicas(store, deadline).await?.into_iter();
    Ok(theirs
        .map(|replica| ReplicaView {
            range: RangeId(replica.range_id),
            leads: replica.leads,
            applied: LogIndex(replica.applied_index),
            term: Term(replica.term),
            bytes: replica.bytes,
        })
        .collect())
}

/// Keeps the gRPC health service up to date until `stop` is cancelled.
pub(super) async fn report_health(site: Arc<NodeSite>, health: Health, stop: CancellationToken) {
    let mut said = None;
    let mut every = ticks(REPORT_EVERY);
    loop {
        tokio::select! {
            _ = every.tick() => {}
            () = stop.cancelled() => return rpc::report_end(health).await,
        }
        let serving = site.not_serving().is_none();
        if said != Some(serving) {
            rpc::report(&health, serving).await;
            said = Some(serving);
        }
    }
}
