//! The web console: read-only pages and their JSON API, on the HTTP port of every node and gateway
//! (docs/guides/console.md, docs/design/adr/0040-web-console.md).
//!
//! ```text
//!  browser ─► assets.rs    the embedded HTML, CSS and JavaScript
//!          ─► session.rs   login and logout
//!          ─► api.rs ─┬─► sources.rs   the placement driver and the system range, or their last known state
//!                     ├─► activity.rs  transactions and statements of all nodes and gateways
//!                     └─► history.rs   the charts, which exchange.rs fills every five seconds
//! ```
//!
//! peer.rs carries the requests between nodes. [`crate::auth`] checks every HTTP request before it gets here.
//!
//! # Invariants
//! - The console writes nothing except logouts, and its reads wake no range.
//! - No page needs a quorum. Data that cannot be read is replaced by its last known value, with the age and the error.
//! - Background work takes no admission slot, and does not count in the metrics of client requests.

mod activity;
mod api;
mod assets;
mod cache;
mod exchange;
mod health;
mod history;
mod peer;
mod ranges;
mod sampler;
mod session;
mod sources;
mod tables;

use std::sync::Arc;

use axum::Router;
use axum::middleware::map_response;
use flotilla_proto::internal::ListRangesRequest;
use flotilla_proto::internal::console_server::ConsoleServer;
use flotilla_types::KeySpan;
use futures::future::join;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use self::exchange::Exchange;
use self::history::History;
use self::peer::{ConsoleService, Nodes};
use self::sources::Sources;
use crate::rpc::{NodeContext, SharedServices};

/// The console of one node or gateway.
pub(crate) struct Console {
    context: Arc<dyn NodeContext>,
    services: SharedServices,
    nodes: Nodes,
    sources: Sources,
    history: Arc<History>,
}

impl Console {
    pub(crate) fn new(context: Arc<dyn NodeContext>, services: SharedServices) -> Arc<Self> {
        let history = Arc::<History>::default();
        let nodes = Nodes::new(ConsoleService { context: Arc::clone(&context), history: Arc::clone(&history) });
        let sources = Sources::new(Arc::clone(&context), nodes.clone());
        Arc::new(Self { context, services, nodes, sources, history })
    }

    /// Returns the routes for the HTTP port. The caller must apply [`crate::auth::check_http`] to them.
    pub(crate) fn http_routes(self: &Arc<Self>) -> Router {
        let api = api::routes().merge(session::routes()).with_state(Arc::clone(self));
        assets::routes().merge(api).layer(map_response(assets::add_security_headers))
    }

    /// Adds the service for the consoles of other processes to the `routes` of the peer port.
    pub(crate) fn add_peer_service(&self, routes: Routes) -> Routes {
        routes.add_service(ConsoleServer::new(self.nodes.local().clone()))
    }

    /// Returns the total size of the ranges that have only keys of `span`, as the placement driver knows it.
    pub(crate) async fn span_bytes(&self, span: KeySpan) -> Result<u64, String> {
        let request = ListRangesRequest { summarized: vec![span.into()], ..ListRangesRequest::default() };
        let summary = self.nodes.list_ranges(request).await?.summaries.pop();
        summary.map(|summary| summary.own_bytes).ok_or_else(|| "the driver runs an earlier release".to_owned())
    }

    /// Samples this process and keeps the last known state up to date, until `stop` is cancelled. Without `metrics`,
    /// the process reports only its number of Raft leaders.
    pub(crate) async fn run(self: Arc<Self>, metrics: Option<PrometheusHandle>, stop: CancellationToken) {
        let exchange = Exchange::new(self.nodes.clone(), metrics);
        stop.run_until_cancelled(join(Box::pin(exchange.run()), Box::pin(self.sources.refresh_periodically()))).await;
    }
}
