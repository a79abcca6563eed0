//! The `flotilla.v1.Nodes` service: drain, decommission, recommission and can-stop.
//!
//! All requests run on the node of the placement driver. Only the safety checks need its view of the cluster, so forced
//! requests and `Recommission` also work while the driver is not ready.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_placement::{ClusterSnapshot, RangeAtRisk, can_stop};
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::{self, nodes_client::NodesClient, nodes_server::Nodes};
use flotilla_system::SystemError;
use flotilla_system::nodes::{Check, NodeChange, Remaining};
use flotilla_system::placement::DriverError;
use flotilla_types::StoreId;
use tonic::{Request, Response, Status};

use super::convert;
use crate::auth::audit;
use crate::rpc::admission::not_serving;
use crate::rpc::driver::{DriverRouter, OnDriver, driver_status};
use crate::rpc::status::error_status;
use crate::system::NodeLifecycle;

/// Maximum number of ranges in a `CanStopResponse`.
const RANGES_AT_RISK_MAX: usize = 100;

/// Implements `flotilla.v1.Nodes`.
pub(crate) struct NodesService {
    pub(crate) driver: DriverRouter,
}

type RpcResult<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Nodes for NodesService {
    async fn drain(&self, request: Request<v1::DrainRequest>) -> RpcResult<v1::DrainResponse> {
        audit::describe_message(&request);
        let local = |on: OnDriver, request: v1::DrainRequest| async move {
            let (lifecycle, store) = (self.lifecycle()?, StoreId(request.node_id));
            let members = on.handle.members(on.deadline).await.map_err(nodes_status)?;
            let snapshot = if request.force { None } else { Some(self.current_snapshot(&on).await?) };
            let check = snapshot.as_ref().map_or(Check::Forced, Check::Against);
            let change =
                nodes_for(&on, &lifecycle).drain(&members, store, lifecycle.boot(store), check, on.deadline).await;
            Ok(v1::DrainResponse { node: self.changed(change.map(|change| vec![change]), on.deadline).await?.pop() })
        };
        self.driver.run(request, local, |channel, r| async move { NodesClient::new(channel).drain(r).await }).await
    }

    async fn decommission(&self, request: Request<v1::DecommissionRequest>) -> RpcResult<v1::DecommissionResponse> {
        audit::describe_message(&request);
        let local = |on: OnDriver, request: v1::DecommissionRequest| async move {
            let (lifecycle, stores) = (self.lifecycle()?, stores(&request.node_ids)?);
            let config = on.handle.config(on.deadline).await.map_err(nodes_status)?;
            let snapshot = if request.force { None } else { Some(self.current_snapshot(&on).await?) };
            let check = snapshot.as_ref().map_or(Check::Forced, Check::Against);
            let changes = nodes_for(&on, &lifecycle).decommission(&config, &stores, check, on.deadline).await;
            Ok(v1::DecommissionResponse { nodes: self.changed(changes, on.deadline).await? })
        };
        self.driver
            .run(request, local, |channel, r| async move { NodesClient::new(channel).decommission(r).await })
            .await
    }

    async fn recommission(&self, request: Request<v1::RecommissionRequest>) -> RpcResult<v1::RecommissionResponse> {
        audit::describe_message(&request);
        let local = |on: OnDriver, request: v1::RecommissionRequest| async move {
            let (lifecycle, stores) = (self.lifecycle()?, stores(&request.node_ids)?);
            let members = on.handle.members(on.deadline).await.map_err(nodes_status)?;
            let changes = nodes_for(&on, &lifecycle).recommission(&members, &stores, on.deadline).await;
            Ok(v1::RecommissionResponse { nodes: self.changed(changes, on.deadline).await? })
        };
        self.driver
            .run(request, local, |channel, r| async move { NodesClient::new(channel).recommission(r).await })
            .await
    }

    async fn can_stop(&self, request: Request<v1::CanStopRequest>) -> RpcResult<v1::CanStopResponse> {
        let local = |on: OnDriver, request: v1::CanStopRequest| async move {
            let stopping = stores(&request.node_ids)?;
            // A mistyped id would otherwise be reported as safe.
            let members = on.handle.members(on.deadline).await.map_err(nodes_status)?;
            flotilla_system::nodes::check_known(&members, &stopping).map_err(nodes_status)?;
            let at_risk = can_stop(&self.current_snapshot(&on).await?, &stopping);
            Ok(v1::CanStopResponse {
                safe: at_risk.is_empty(),
                ranges_at_risk: at_risk.len() as u64,
                ranges: at_risk.iter().take(RANGES_AT_RISK_MAX).map(range_at_risk).collect(),
            })
        };
        self.driver.run(request, local, |channel, r| async move { NodesClient::new(channel).can_stop(r).await }).await
    }

    async fn remaining(&self, request: Request<v1::RemainingRequest>) -> RpcResult<v1::RemainingResponse> {
        let local = |on: OnDriver, request: v1::RemainingRequest| async move {
            let status = on.handle.status(on.deadline).await.map_err(driver_status)?;
            let missing = || match status.ready {
                true => error_status(Reason::NodeNotFound, &format!("node {} is not in the cluster", request.node_id)),
                false => driver_status(DriverError::NotReady),
            };
            let Remaining { membership, replicas, leaders, blocked } =
                Remaining::on(&status, StoreId(request.node_id)).ok_or_else(missing)?;
            Ok(v1::RemainingResponse { membership: convert::membership(membership).into(), replicas, leaders, blocked })
        };
        self.driver.run(request, local, |channel, r| async move { NodesClient::new(channel).remaining(r).await }).await
    }
}

impl NodesService {
    fn lifecycle(&self) -> Result<Arc<NodeLifecycle>, Status> {
        self.driver.admission.context.lifecycle().ok_or_else(|| not_serving("node is starting"))
    }

    /// Returns the driver's complete view of the cluster, in which only stores that respond right now are live.
    async fn current_snapshot(&self, on: &OnDriver) -> Result<ClusterSnapshot, Status> {
        let mut snapshot = on.handle.snapshot(on.deadline).await.map_err(driver_status)?;
        self.lifecycle()?.probe_stores(&mut snapshot).await;
        Ok(snapshot)
    }

    /// Converts the result of a transition, and lets the driver and the nodes concerned act on it at once.
    async fn changed(
        &self,
        changes: Result<Vec<NodeChange>, SystemError>,
        deadline: Duration,
    ) -> Result<Vec<v1::NodeChange>, Status> {
        let changes = changes.map_err(nodes_status)?;
        // The transition has been committed. If this read fails, the next poll makes up for it.
        let lifecycle = self.lifecycle()?;
        let _ = lifecycle.refresh(deadline).await;
        lifecycle.announce(changes.iter().map(|change| change.store).collect()).await;
        let convert = |change: NodeChange| v1::NodeChange {
            node_id: change.store.0,
            membership: convert::membership(change.membership).into(),
            job_id: change.job.map(|job| job.0),
        };
        Ok(changes.into_iter().map(convert).collect())
    }
}

/// Returns the handle for changing memberships on behalf of the request's user.
fn nodes_for(on: &OnDriver, lifecycle: &NodeLifecycle) -> flotilla_system::nodes::Nodes {
    lifecycle.nodes().for_user(on.principal.authenticated_user())
}

fn stores(node_ids: &[u64]) -> Result<BTreeSet<StoreId>, Status> {
    if node_ids.is_empty() {
        return Err(error_status(Reason::Invalid, "node_ids must name at least one node"));
    }
    Ok(node_ids.iter().copied().map(StoreId).collect())
}

/// Converts an error. Every request is idempotent, so it is retried after any transient one.
fn nodes_status(error: SystemError) -> Status {
    driver_status(error.into())
}

fn range_at_risk(range: &RangeAtRisk) -> v1::RangeAtRisk {
    v1::RangeAtRisk {
        range_id: range.range.0,
        voters: range.voters.iter().map(|store| store.0).collect(),
        reason: range.to_string(),
    }
}
