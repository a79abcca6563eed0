//! The `flotilla.internal.v1.Console` service, and its client.

use std::sync::Arc;
use std::time::Duration;

use flotilla_placement::Membership;
use flotilla_proto::internal::console_client::ConsoleClient;
use flotilla_proto::internal::{self as wire, console_server::Console};
use flotilla_system::placement::{DriverError, PlacementHandle};
use flotilla_types::NodeId;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::history::History;
use super::ranges;
use crate::rpc::{NodeContext, NodeView, locate_driver, messages};

/// Timeout of each read. It allows for a new TLS connection to another continent.
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_BYTES_MAX: usize = 32 << 20;
const HOT_RANGES_MAX: usize = 50;

type RpcResult<T> = Result<Response<T>, Status>;

/// Implements `flotilla.internal.v1.Console`.
#[derive(Clone)]
pub(super) struct ConsoleService {
    pub(super) context: Arc<dyn NodeContext>,
    pub(super) history: Arc<History>,
}

#[tonic::async_trait]
impl Console for ConsoleService {
    async fn exchange_samples(
        &self,
        request: Request<wire::ExchangeSamplesRequest>,
    ) -> RpcResult<wire::ExchangeSamplesResponse> {
        let wire::ExchangeSamplesRequest { sample, since, until } = request.into_inner();
        if let Some(sample) = sample {
            self.history.add(&sample);
        }
        Ok(Response::new(wire::ExchangeSamplesResponse { totals: self.history.totals(since..until) }))
    }

    async fn driver_summary(&self, _: Request<wire::DriverSummaryRequest>) -> RpcResult<wire::DriverSummaryResponse> {
        let (driver, node, deadline) = self.driver()?;
        let hot = driver.hot_ranges(HOT_RANGES_MAX, deadline).await.map_err(driver_status)?;
        let status = driver.status(deadline).await.map_err(driver_status)?;
        Ok(Response::new(wire::DriverSummaryResponse {
            status: Some(messages::placement_status(node, status)),
            hot_ranges: hot.into_iter().map(messages::hot_range).collect(),
        }))
    }

    async fn list_ranges(&self, request: Request<wire::ListRangesRequest>) -> RpcResult<wire::ListRangesResponse> {
        let (driver, _, deadline) = self.driver()?;
        let page = driver.list_ranges(ranges::query(request.get_ref()), deadline).await.map_err(driver_status)?;
        Ok(Response::new(ranges::message(&page)))
    }
}

impl ConsoleService {
    /// Returns this node's placement handle, its id, and the deadline for a request that starts now.
    fn driver(&self) -> Result<(PlacementHandle, NodeId, Duration), Status> {
        match (self.context.placement(), self.context.identity(), self.context.system()) {
            (Some(handle), Some((_, node)), Some(system)) => Ok((handle, node, system.router.clock().mono() + TIMEOUT)),
            _ => Err(Status::unavailable(not_serving(self.context.as_ref()))),
        }
    }
}

fn driver_status(error: DriverError) -> Status {
    Status::unavailable(format!("the placement driver is unavailable: {error}"))
}

/// Calls the service on any node, including this one. Errors are messages for display. Cloning is cheap.
#[derive(Clone)]
pub(super) struct Nodes {
    local: ConsoleService,
}

impl Nodes {
    pub(super) const fn new(local: ConsoleService) -> Self {
        Self { local }
    }

    pub(super) const fn local(&self) -> &ConsoleService {
        &self.local
    }

    pub(super) fn is_local(&self, node: NodeId) -> bool {
        self.local.context.identity().is_some_and(|(_, local)| local == node)
    }

    /// Returns the nodes that have not been removed, ordered by id.
    pub(super) fn members(&self) -> Vec<NodeView> {
        self.local.context.members().into_iter().filter(|node| node.membership != Membership::Removed).collect()
    }

    pub(super) async fn connect(&self, node: NodeId) -> Result<ConsoleClient<Channel>, Status> {
        Ok(ConsoleClient::new(self.local.context.connect(node).await?).max_decoding_message_size(RESPONSE_BYTES_MAX))
    }

    pub(super) async fn driver_summary(&self) -> Result<wire::DriverSummaryResponse, String> {
        let (driver, request) = (self.locate_driver().await?, Request::new(wire::DriverSummaryRequest {}));
        if self.is_local(driver) {
            return with_timeout(self.local.driver_summary(request)).await;
        }
        with_timeout(async { self.connect(driver).await?.driver_summary(request).await }).await
    }

    pub(super) async fn list_ranges(
        &self,
        request: wire::ListRangesRequest,
    ) -> Result<wire::ListRangesResponse, String> {
        let (driver, request) = (self.locate_driver().await?, Request::new(request));
        if self.is_local(driver) {
            return with_timeout(self.local.list_ranges(request)).await;
        }
        with_timeout(async { self.connect(driver).await?.list_ranges(request).await }).await
    }

    async fn locate_driver(&self) -> Result<NodeId, String> {
        let router = self.local.context.router().ok_or_else(|| not_serving(self.local.context.as_ref()))?;
        let driver = locate_driver(&router, router.clock().mono() + TIMEOUT).await;
        driver.map_err(|_| "the placement driver is unavailable: no leader of the system range responds".to_owned())
    }
}

pub(super) async fn with_timeout<T>(rpc: impl Future<Output = RpcResult<T>>) -> Result<T, String> {
    let result = tokio::time::timeout(TIMEOUT, rpc).await.map_err(|_| format!("no response within {TIMEOUT:?}"))?;
    result.map(Response::into_inner).map_err(|status| status.message().to_owned())
}

/// Returns the reason why this process cannot read from the cluster.
pub(super) fn not_serving(context: &dyn NodeContext) -> String {
    context.not_serving().unwrap_or_else(|| "node is starting".to_owned())
}
