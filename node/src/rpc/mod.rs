//! The public gRPC services of a node: those of the package `flotilla.v1`, health checking and reflection.
//!
//! ```text
//!   HTTP/2 ──► authenticate, route ──► admit ─────► handle ──────────► KV router ──► response, or error status
//!   serve.rs   router.rs               admission/   kv/, admin/                      status.rs
//! ```
//!
//! [`crate::auth`] decides who may do what. Every RPC needs a rule there.
//!
//! Admission validates sizes, computes the deadline and applies the concurrency limits. The handlers convert between
//! protobuf messages and domain types, and leave routing and retries to [`flotilla_kv::Router`]. Errors carry a stable
//! reason (docs/reference/errors.md). buffers/ bounds the memory of requests and responses.
//!
//! Key-value operations have one implementation (kv/operations.rs), which serves both unary RPCs and `Kv.Stream`
//! (kv/stream.rs). Interactive transactions are in kv/txn.rs. Requests for the placement driver are forwarded to its
//! node (driver.rs). Streams of changes are in watch/, and sessions, locks, queues and topics in coordination/.

mod admin;
mod admission;
mod buffers;
mod context;
mod coordination;
mod driver;
mod health;
mod kv;
pub(crate) mod messages;
mod placement;
mod router;
mod serve;
mod status;
mod trace;
mod users;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::internal::survivor_server::SurvivorServer;
use flotilla_proto::v1::admin_server::AdminServer;
use flotilla_proto::v1::auth_server::AuthServer;
use flotilla_proto::v1::backups_server::BackupsServer;
use flotilla_proto::v1::barriers_server::BarriersServer;
use flotilla_proto::v1::diagnostics_server::DiagnosticsServer;
use flotilla_proto::v1::etcd_keyspaces_server::EtcdKeyspacesServer;
use flotilla_proto::v1::groups_server::GroupsServer;
use flotilla_proto::v1::kv_server::KvServer;
use flotilla_proto::v1::locks_server::LocksServer;
use flotilla_proto::v1::nodes_server::NodesServer;
use flotilla_proto::v1::placement_server::PlacementServer;
use flotilla_proto::v1::queues_server::QueuesServer;
use flotilla_proto::v1::recovery_server::RecoveryServer;
use flotilla_proto::v1::sessions_server::SessionsServer;
use flotilla_proto::v1::system_server::SystemServer;
use flotilla_proto::v1::topics_server::TopicsServer;
use flotilla_proto::v1::watches_server::WatchesServer;
use flotilla_types::budget::MemoryTotal;
use thiserror::Error;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic_health::pb::health_server::HealthServer;

pub use admission::AdmissionConfig;
pub(crate) use admission::{Admission, Admitted, Method, QUEUE_TIMEOUT, client_timeout};
pub use buffers::{Buffers, RpcResponse};
pub(crate) use buffers::{
    ClientMemory, Decoded, Messages, RequestBody, Reservation, into_http_response, single_response,
};
pub(crate) use buffers::{ConnectionMemory, Encoded, Rpc, SMALL_BYTES, SharedTranscoder, Transcoder, WholeFrames};
pub use context::{ConfigSummary, InitError, NodeContext, NodeView, ReplicaView};
pub(crate) use driver::locate as locate_driver;
pub(crate) use health::HealthService;
pub use placement::whatif::plan_topology;
pub use router::GrpcRouter;
pub(crate) use router::begin_rpc;
pub use serve::serve;
pub(crate) use users::AuthService;

use admin::AdminService;
use admin::backup::BackupService;
use admin::diagnostics::DiagnosticsService;
use admin::etcd::EtcdKeyspacesService;
use admin::nodes::NodesService;
use admin::recovery::RecoveryService;
use admin::system::SystemService;
use coordination::CoordinationService;
use driver::DriverRouter;
use kv::KvService;
use placement::PlacementService;
use watch::WatchService;

use crate::auth::{Authenticator, Principal};
use crate::listener::http2::Pings;
use crate::observability::http::RenderMetrics;

/// A vanished client is detected after the sum of these times, unless much data was just sent to it. That is no later
/// than a dead gateway is detected, because other transactions may be waiting for the client's locks.
const PINGS: Pings = Pings { interval: Duration::from_secs(2), timeout: Duration::from_secs(3) };
/// HTTP/2 receive windows, in bytes, sized for values of several MiB over high-latency links. The stream window is a
/// small fraction of the connection window because h2 closes a connection that buffers too many small unread frames,
/// which a burst of messages on one stream could otherwise cause.
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;
/// Maximum size of a request for a watch or a restore, which has up to three keys.
const KEYS_REQUEST_MAX: usize = 256 << 10;
/// Maximum size of a request of coordination.proto, in bytes. A request keeps its buffer while it waits.
const SMALL_REQUEST_MAX: usize = 32 << 10;

/// The gRPC services could not be set up.
#[derive(Debug, Error)]
pub enum ServeError {
    /// The file descriptor set compiled in for reflection is invalid, which indicates a broken build.
    #[error("cannot build the gRPC reflection service: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
}

/// The gRPC services of a node.
pub struct Services {
    /// The services of the client port.
    pub clients: GrpcRouter,
    /// The memory for the requests and responses of `clients`.
    pub buffers: Buffers,
    /// The services for the peer port, which handle the requests that other nodes forward to the placement driver.
    pub forwarded: Routes,
    pub(crate) shared: SharedServices,
}

/// What the web console and the etcd ports call directly, for requests that they have authorized.
pub(crate) struct SharedServices {
    pub(crate) admission: Admission,
    pub(crate) auth: Arc<AuthService>,
    pub(crate) placement: PlacementService,
}

/// Builds the gRPC services. Cancelling `stop` ends the long-lived streams.
///
/// # Errors
/// Fails if the reflection descriptors are invalid.
pub async fn services(
    context: Arc<dyn NodeContext>,
    config: AdmissionConfig,
    memory: &MemoryTotal,
    render_metrics: RenderMetrics,
    stop: CancellationToken,
) -> Result<Services, ServeError> {
    let max = config.limits.message_bytes();
    let health = HealthServer::new(HealthService { context: Arc::clone(&context), stop: stop.clone() });
    let catalog = Arc::clone(context.catalog());
    let authenticator = Authenticator::new(&catalog);
    let admission = Admission::new(context, config, memory, stop);
    let kv = KvServer::new(KvService { admission: admission.clone() });
    let system = SystemServer::new(SystemService { admission: admission.clone() });
    let auth = Arc::new(AuthService::new(admission.clone()));
    let users = AuthServer::from_arc(Arc::clone(&auth)).max_decoding_message_size(users::REQUEST_BYTES_MAX);
    let driver = |forwards| DriverRouter { admission: admission.clone(), forwards };
    let shared =
        SharedServices { admission: admission.clone(), auth, placement: PlacementService { driver: driver(true) } };
    let nodes = |forwards| NodesServer::new(NodesService { driver: driver(forwards) });
    let backups = |forwards| {
        BackupsServer::new(BackupService { driver: driver(forwards) }).max_decoding_message_size(KEYS_REQUEST_MAX)
    };
    let placement = |forwards| {
        let driver = driver(forwards);
        PlacementServer::new(PlacementService { driver }).max_decoding_message_size(max).max_encoding_message_size(max)
    };
    let from_node = move |mut request: tonic::Request<()>| {
        let principal = Principal::forwarded(request.metadata(), &catalog);
        request.extensions_mut().insert(principal);
        Ok(request)
    };
    let recovery = Arc::new(RecoveryService { admission: admission.clone() });
    let node_context = Arc::clone(&admission.context);
    let forwarded = Routes::new(InterceptedService::new(placement(false), from_node.clone()))
        .add_service(crate::backup::peer_service(move || node_context.backups()))
        .add_service(SurvivorServer::from_arc(Arc::clone(&recovery)).max_decoding_message_size(max))
        .add_service(InterceptedService::new(backups(false), from_node.clone()))
        .add_service(InterceptedService::new(nodes(false), from_node));
    let (placement, nodes, backups) = (placement(true), nodes(true), backups(true));
    let (buffers, router_catalog) = (admission.buffers.clone(), Arc::clone(admission.context.catalog()));
    let diagnostics = DiagnosticsServer::new(DiagnosticsService::new(admission.clone(), render_metrics));
    let etcd_keyspaces = EtcdKeyspacesServer::new(EtcdKeyspacesService { admission: admission.clone() });
    let watches = WatchesServer::new(WatchService { admission: admission.clone() });
    let coordination = Arc::new(CoordinationService { admission: admission.clone() });
    let admin = AdminServer::new(AdminService { admission });
    let describe = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(flotilla_proto::v1::DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    // Many deployed clients still use the v1alpha reflection service.
    let (reflection, reflection_v1alpha) = (describe().build_v1()?, describe().build_v1alpha()?);
    let kv = kv.max_decoding_message_size(max).max_encoding_message_size(max);
    let others = Routes::new(admin.max_decoding_message_size(max).max_encoding_message_size(max))
        .add_service(system)
        .add_service(users)
        .add_service(placement)
        .add_service(nodes)
        .add_service(backups)
        .add_service(RecoveryServer::from_arc(recovery).max_decoding_message_size(max))
        .add_service(watches.max_decoding_message_size(KEYS_REQUEST_MAX))
        .add_service(SessionsServer::from_arc(Arc::clone(&coordination)).max_decoding_message_size(SMALL_REQUEST_MAX))
        .add_service(LocksServer::from_arc(Arc::clone(&coordination)).max_decoding_message_size(SMALL_REQUEST_MAX))
        .add_service(GroupsServer::from_arc(Arc::clone(&coordination)).max_decoding_message_size(SMALL_REQUEST_MAX))
        .add_service(BarriersServer::from_arc(Arc::clone(&coordination)).max_decoding_message_size(SMALL_REQUEST_MAX))
        .add_service(QueuesServer::from_arc(Arc::clone(&coordination)).max_decoding_message_size(max))
        .add_service(TopicsServer::from_arc(Arc::clone(&coordination)).max_decoding_message_size(max))
        .add_service(etcd_keyspaces.max_decoding_message_size(max))
        .add_service(diagnostics)
        .add_service(health)
        .add_service(reflection)
        .add_service(reflection_v1alpha);
    let clients = GrpcRouter::new(authenticator, kv, others, router_catalog);
    Ok(Services { clients, buffers, forwarded, shared })
}
