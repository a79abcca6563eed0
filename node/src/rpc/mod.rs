//! The public services of a node: `flotilla.v1.Kv` and `flotilla.v1.Admin`, health and reflection.
//!
//! ```text
//!   gRPC ──► door (sizes, deadline, room) ──► kv router ──► answer, or a refusal with a stable reason
//!   door.rs                kv.rs, admin.rs                    refusal.rs, docs/reference/errors.md
//! ```
//! An operation on keys is the same (operations.rs) whether it came by a call of its own or with many others (stream.rs).

mod admin;
mod admission;
mod context;
mod convert;
mod kv;
mod operations;
mod protect;
mod router;
mod serve;
mod status;
mod stream;
mod txn;

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::v1::admin_server::{self, AdminServer};
use flotilla_proto::v1::kv_server::{self, KvServer};
use thiserror::Error;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

pub use admission::DoorConfig;
pub use context::{InitError, NodeContext, NodeView, ReplicaView};
pub use router::GrpcRouter;
pub use serve::serve;

use admin::AdminService;
use admission::Admission;
use kv::KvService;

/// A client that vanished without a word is noticed within the two: not later than a dead gateway would be, since others may be
/// waiting for what its transaction has locked.
const KEEPALIVE: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Receive windows: large enough for values of some MiB over long distances. A stream's is a small part of the connection's: the
/// library closes a connection whose unread small frames fill too much of it, as very many messages of one stream sent at once would.
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;

/// The services could not be offered.
#[derive(Debug, Error)]
pub enum ServeError {
    /// The descriptors that reflection tells are damaged: a bad build.
    #[error("describe the services: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
}

/// Tells the health service when the node serves and when not.
pub type Health = tonic_health::server::HealthReporter;

/// The services, and the handle that says how they are. `stop` ends the streams that would never end by themselves.
///
/// # Errors
/// The build is damaged.
pub async fn services(
    site: Arc<dyn NodeContext>,
    config: DoorConfig,
    stop: CancellationToken,
) -> Result<(GrpcRouter, Health), ServeError> {
    let max = config.limits.message_bytes();
    let door = Admission::new(site, config, stop);
    let kv = KvServer::new(KvService { door: door.clone() });
    let admin = AdminServer::new(AdminService { door });
    let (reporter, health) = tonic_health::server::health_reporter();
    reporter.set_not_serving::<KvServer<KvService>>().await;
    reporter.set_serving::<AdminServer<AdminService>>().await;
    let describe = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(flotilla_proto::v1::DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    // Clients in the field still ask by the older of the two names.
    let (reflection, older) = (describe().build_v1()?, describe().build_v1alpha()?);
    let kv = kv.max_decoding_message_size(max).max_encoding_message_size(max);
    let others = Routes::new(admin.max_decoding_message_size(max).max_encoding_message_size(max))
        .add_service(health)
        .add_service(reflection)
        .add_service(older);
    Ok((GrpcRouter { kv, others }, reporter))
}

/// Says whether requests for data are answered.
pub async fn report(health: &Health, serving: bool) {
    if serving {
        health.set_serving::<KvServer<KvService>>().await;
        health.set_service_status("", tonic_health::ServingStatus::Serving).await;
    } else {
        health.set_not_serving::<KvServer<KvService>>().await;
        health.set_service_status("", tonic_health::ServingStatus::NotServing).await;
    }
}

/// The node stops: who watches is told, and hears no more. Else its stream would keep its connection open.
pub async fn report_end(mut health: Health) {
    report(&health, false).await;
    for service in ["", kv_server::SERVICE_NAME, admin_server::SERVICE_NAME] {
        health.clear_service_status(service).await;
    }
}
