//! Collects a report from every node and gateway (docs/design/adr/0126-activity-of-the-cluster.md). The SQL layer
//! defines the queries and the reports.
//!
//! ```text
//!  any process ── Collect ──► every node ── Attach ──► the gateways that are attached to it
//! ```
//!
//! Reports can be large, so they have their own connections, on which they delay no heartbeat.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::Transport as _;
use flotilla_proto::internal::activity_client::ActivityClient;
use flotilla_proto::internal::activity_server::{Activity, ActivityServer};
use flotilla_proto::internal::{ActivityRequest, ActivityResponse, GatewayActivity};
use flotilla_types::{NodeId, StoreId};
use futures::future::{BoxFuture, join, join_all};
use futures::stream::BoxStream;
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use super::reverse::ReverseClient;
use super::service::first_message;
use super::{PeerNetwork, Peers, connection};

const MESSAGE_BYTES_MAX: usize = 256 << 20;
/// Time for which a node waits for a gateway's report.
const GATEWAY_TIMEOUT: Duration = Duration::from_millis(1500);
/// Time for which a process waits for a node, which includes that node's own wait and a new connection.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval at which a gateway checks its node, or tries the next one.
const ATTACH_INTERVAL: Duration = Duration::from_millis(200);

type Reporter = Box<dyn Fn(Bytes) -> BoxFuture<'static, Bytes> + Send + Sync>;
type Gateway = ReverseClient<ActivityRequest, GatewayActivity>;

#[derive(Default)]
pub(super) struct Reports {
    reporter: OnceLock<Reporter>,
    /// The gateways that are attached to this node, with their names, by their boot numbers.
    gateways: Mutex<BTreeMap<u32, (String, Gateway)>>,
    /// The connections whose last request has succeeded.
    clients: Mutex<BTreeMap<StoreId, ActivityClient<Channel>>>,
}

impl Peers {
    /// Returns the id of this process and its name for display, such as `node 3`.
    pub(crate) fn process(&self) -> (NodeId, String) {
        match self.local_node() {
            Some(local) if local.is_gateway() => (NodeId::GATEWAY, format!("gateway {}", local.contact.client_address)),
            Some(local) => (local.identity.store.into(), format!("node {}", local.identity.store.0)),
            None => (NodeId::GATEWAY, "a new node".to_owned()),
        }
    }

    /// Installs the function that returns the report of this process for a query, within a second.
    pub(crate) fn set_reporter(self: &Arc<Self>, reporter: Reporter) {
        assert!(self.reports.reporter.set(reporter).is_ok(), "the reporter was installed twice");
        if self.is_gateway() {
            self.spawn(Arc::clone(self).stay_attached());
        }
    }

    /// Returns the reports of all other processes. This takes at most [`NODE_TIMEOUT`].
    pub(crate) async fn collect_reports(self: &Arc<Self>, query: Bytes) -> ActivityResponse {
        let request = ActivityRequest { query, gateway_boot: self.is_gateway().then(|| self.gateway_id().boot) };
        let nodes: Vec<_> = self.links.iter().map(|link| link.peer).collect();
        self.reports.clients.lock().retain(|node, _| nodes.contains(node));
        let from_nodes = join_all(nodes.iter().map(|node| self.collect_from(*node, request.clone())));
        let (mut all, responses) = join(self.reports.of_gateways(&request), from_nodes).await;
        for (node, response) in nodes.iter().zip(responses) {
            match response {
                Ok(ActivityResponse { reports, missing }) => {
                    all.reports.extend(reports);
                    all.missing.extend(missing);
                }
                Err(reason) => all.missing.push(format!("node {}: {reason}", node.0)),
            }
        }
        all
    }

    async fn collect_from(
        self: &Arc<Self>,
        node: StoreId,
        request: ActivityRequest,
    ) -> Result<ActivityResponse, String> {
        let open = self.reports.clients.lock().remove(&node);
        if !self.is_responsive(node) {
            return Err("not connected".to_owned());
        }
        let rpc = async {
            let mut client = match open {
                Some(client) => client,
                None => self.activity_client(node).await?,
            };
            let response = client.collect(request).await?.into_inner();
            self.reports.clients.lock().insert(node, client);
            Ok(response)
        };
        let result = tokio::time::timeout(NODE_TIMEOUT, rpc).await;
        result.map_err(|_| format!("no response within {NODE_TIMEOUT:?}"))?.map_err(|status: Status| {
            match status.code() {
                Code::Unimplemented => "it runs an earlier release".to_owned(),
                _ => status.message().to_owned(),
            }
        })
    }

    fn is_responsive(self: &Arc<Self>, node: StoreId) -> bool {
        self.is_up(node) && !PeerNetwork(Arc::clone(self)).is_silent(node)
    }

    async fn activity_client(&self, node: StoreId) -> Result<ActivityClient<Channel>, Status> {
        Ok(ActivityClient::new(connection::open(self, node, None).await?).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Keeps this gateway attached to one node. Whenever that fails, it tries the next one.
    async fn stay_attached(self: Arc<Self>) {
        let mut last = StoreId(0);
        loop {
            let nodes = self.reachable();
            if let Some(node) = nodes.iter().find(|node| **node > last).or(nodes.first()).copied() {
                last = node;
                let is_lost = async {
                    while self.is_responsive(node) {
                        tokio::time::sleep(ATTACH_INTERVAL).await;
                    }
                };
                tokio::select! {
                    ended = self.attach_to(node) => tracing::debug!(%node, ?ended, "stopped reporting to a node"),
                    () = is_lost => {}
                }
            }
            tokio::time::sleep(ATTACH_INTERVAL).await;
        }
    }

    async fn attach_to(&self, node: StoreId) -> Result<(), Status> {
        let (reports, queued) = mpsc::channel(1);
        let first = GatewayActivity { name: self.process().1, boot: self.gateway_id().boot, report: Bytes::new() };
        let messages = stream::iter([first]).chain(ReceiverStream::new(queued));
        let mut requests = self.activity_client(node).await?.attach(messages).await?.into_inner();
        while let Some(request) = requests.message().await? {
            let report = GatewayActivity { report: self.reports.own(request.query).await?, ..Default::default() };
            reports.send(report).await.map_err(|_| Status::unavailable("the peer closed the stream"))?;
        }
        Ok(())
    }
}

impl Reports {
    async fn own(&self, query: Bytes) -> Result<Bytes, Status> {
        Ok(self.reporter.get().ok_or_else(|| Status::unavailable("the node is starting"))?(query).await)
    }

    async fn of_gateways(&self, request: &ActivityRequest) -> ActivityResponse {
        let mut gateways = self.gateways.lock().clone();
        gateways.retain(|boot, (_, gateway)| gateway.is_open() && Some(*boot) != request.gateway_boot);
        let calls = gateways.values().map(|(_, gateway)| gateway.clone().call(request.clone(), GATEWAY_TIMEOUT));
        let mut all = ActivityResponse::default();
        for (response, (name, _)) in join_all(Vec::from_iter(calls)).await.into_iter().zip(gateways.values()) {
            match response {
                Some(response) => all.reports.push(response.report),
                None => all.missing.push(format!("{name}: no response within {GATEWAY_TIMEOUT:?}")),
            }
        }
        all
    }
}

/// Implements `flotilla.internal.v1.Activity`.
pub(super) struct ActivityService(Arc<Peers>);

pub(super) fn service(peers: &Arc<Peers>) -> ActivityServer<ActivityService> {
    ActivityServer::new(ActivityService(Arc::clone(peers))).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

#[tonic::async_trait]
impl Activity for ActivityService {
    type AttachStream = BoxStream<'static, Result<ActivityRequest, Status>>;

    async fn collect(&self, request: Request<ActivityRequest>) -> Result<Response<ActivityResponse>, Status> {
        let (reports, request) = (&self.0.reports, request.into_inner());
        let (mut all, own) = join(reports.of_gateways(&request), reports.own(request.query.clone())).await;
        all.reports.push(own?);
        Ok(Response::new(all))
    }

    async fn attach(
        &self,
        request: Request<Streaming<GatewayActivity>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let mut messages = request.into_inner();
        let GatewayActivity { name, boot, .. } = first_message(&mut messages).await?;
        let (gateway, requests) = Gateway::new(messages);
        let mut gateways = self.0.reports.gateways.lock();
        gateways.retain(|_, (_, gateway)| gateway.is_open());
        gateways.insert(boot, (name, gateway));
        Ok(Response::new(requests.take_until(self.0.stop.clone().cancelled_owned()).boxed()))
    }
}
