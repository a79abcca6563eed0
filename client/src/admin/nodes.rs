//! The nodes of the cluster and their lifecycle. Every request can be repeated safely.
//!
//! Draining and decommissioning continue in jobs, for which [`Client::wait_for_job`] waits. All methods that take node
//! ids fail with `NODE_NOT_FOUND` for an unknown one.

use flotilla_proto::v1::{self, nodes_client::NodesClient};
use tonic::{Request, Response, Status};

use crate::client::Client;
use crate::error::Error;
use crate::transport::progress::Channel;
use crate::transport::retry::RetrySafety::Idempotent;

impl Client {
    /// Lists the nodes of the cluster.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn nodes(&self) -> Result<Vec<v1::Node>, Error> {
        Ok(self.node_list(false).await?.nodes)
    }

    /// Lists the nodes of the cluster, and those that were removed from it.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn all_nodes(&self) -> Result<Vec<v1::Node>, Error> {
        Ok(self.node_list(true).await?.nodes)
    }

    /// Lists the nodes, and reports whether the responding server is cut off from them. Liveness is that server's view.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn node_list(&self, include_removed: bool) -> Result<v1::NodesResponse, Error> {
        let request = v1::NodesRequest { include_removed, for_discovery: false };
        self.admin(Idempotent, request, |mut admin, r| async move { admin.nodes(r).await }).await
    }

    /// Checks whether every range keeps a quorum of live, up-to-date voters if these nodes are stopped now.
    ///
    /// # Errors
    /// `DRIVER_UNAVAILABLE` if no placement driver has a complete view in time. See also [`Error`].
    pub async fn can_stop(&self, node_ids: &[u64]) -> Result<v1::CanStopResponse, Error> {
        let request = v1::CanStopRequest { node_ids: node_ids.to_vec() };
        self.lifecycle(request, |mut stub, r| async move { stub.can_stop(r).await }).await
    }

    /// Starts moving all leaders off a node. The node stays draining until it restarts or is recommissioned.
    ///
    /// # Errors
    /// `WRONG_STATE` if the node is decommissioning or removed, or, unless `force` is set, if no other node could lead
    /// one of its ranges. See also [`Error`].
    pub async fn drain_node(&self, node_id: u64, force: bool) -> Result<v1::NodeChange, Error> {
        let request = v1::DrainRequest { node_id, force };
        let response = self.lifecycle(request, |mut stub, r| async move { stub.drain(r).await }).await?;
        response.node.ok_or(Error::BadResponse { message: "the node's state is missing" })
    }

    /// Starts moving all replicas off live or dead nodes, each of which is then removed from the cluster for good. A
    /// node that is already decommissioning keeps its job, and one that is already removed has none.
    ///
    /// # Errors
    /// `WRONG_STATE` if no node would remain. Unless `force` is set, also if fault tolerance would drop, a policy would
    /// become impossible, or a range on one of the nodes has no quorum. See also [`Error`].
    pub async fn decommission_nodes(&self, node_ids: &[u64], force: bool) -> Result<Vec<v1::NodeChange>, Error> {
        let request = v1::DecommissionRequest { node_ids: node_ids.to_vec(), force };
        Ok(self.lifecycle(request, |mut stub, r| async move { stub.decommission(r).await }).await?.nodes)
    }

    /// Makes draining or decommissioning nodes active again, and cancels their jobs.
    ///
    /// # Errors
    /// `WRONG_STATE` if one of the nodes was removed. See also [`Error`].
    pub async fn recommission_nodes(&self, node_ids: &[u64]) -> Result<Vec<v1::NodeChange>, Error> {
        let request = v1::RecommissionRequest { node_ids: node_ids.to_vec() };
        Ok(self.lifecycle(request, |mut stub, r| async move { stub.recommission(r).await }).await?.nodes)
    }

    /// Returns what the placement driver still has to move off a node.
    ///
    /// # Errors
    /// `NODE_NOT_FOUND` also if the node was removed. See also [`Error`].
    pub async fn remaining_on_node(&self, node_id: u64) -> Result<v1::RemainingResponse, Error> {
        self.lifecycle(v1::RemainingRequest { node_id }, |mut stub, r| async move { stub.remaining(r).await }).await
    }

    /// Calls an RPC of the Nodes service with retries.
    async fn lifecycle<M, T, F, Fut>(&self, message: M, method: F) -> Result<T, Error>
    where
        M: Clone + Sync,
        F: Fn(NodesClient<Channel>, Request<M>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<T>, Status>> + Send,
        T: Send + 'static,
    {
        self.administer(Idempotent, message, |channel, request| method(NodesClient::new(channel), request)).await
    }
}
