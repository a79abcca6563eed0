//! The `flotilla.v1.Diagnostics` service: the local state of this process.
//!
//! The service bypasses admission control, which needs an open store and a trusted clock. It has its own limit instead.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::{self, diagnostics_server::Diagnostics};
use flotilla_range::raftstore::RangeStatus;
use flotilla_types::{NodeId, milliseconds};
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::{RANGES_PER_PAGE, RpcResult, convert};
use crate::observability::http::RenderMetrics;
use crate::observability::recent::RECENT_LOG;
use crate::rpc::admission::Admission;
use crate::rpc::context::NodeContext;
use crate::rpc::status::error_status;

/// Maximum number of concurrent requests. Each holds the status of all replicas in memory.
const REQUESTS_MAX: usize = 4;

type Page = Result<v1::DiagnosticsResponse, Status>;

/// Implements `flotilla.v1.Diagnostics`.
pub(crate) struct DiagnosticsService {
    admission: Admission,
    render_metrics: RenderMetrics,
    permits: Arc<Semaphore>,
}

impl DiagnosticsService {
    pub(crate) fn new(admission: Admission, render_metrics: RenderMetrics) -> Self {
        Self { admission, render_metrics, permits: Arc::new(Semaphore::new(REQUESTS_MAX)) }
    }

    fn process(&self) -> v1::ProcessDiagnostics {
        let context = &*self.admission.context;
        let identity = context.identity();
        v1::ProcessDiagnostics {
            cluster_id: identity.map(|(cluster, _)| Bytes::copy_from_slice(&cluster.0)).unwrap_or_default(),
            node_id: identity.map_or(0, |(_, node)| node.0),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            not_ready: context.not_serving(),
            configuration: context.config().iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect(),
            metrics: (self.render_metrics)().unwrap_or_default(),
            peers: peers(context),
            log: RECENT_LOG.lines(),
        }
    }
}

#[tonic::async_trait]
impl Diagnostics for DiagnosticsService {
    type CollectStream = BoxStream<'static, Page>;

    async fn collect(&self, request: Request<v1::DiagnosticsRequest>) -> RpcResult<Self::CollectStream> {
        let permit = Arc::clone(&self.permits).try_acquire_owned();
        let busy = |_| error_status(Reason::Overloaded, "too many requests for diagnostics are running; retry later");
        let permit = permit.map_err(busy)?;
        let first = v1::DiagnosticsResponse { process: Some(self.process()), replicas: Vec::new() };
        let pages = replica_pages(Arc::clone(&self.admission.context), self.admission.timeout(request.metadata()));
        let responses = stream::iter([Ok(first)]).chain(pages.map(stream::iter).flatten_stream());
        let responses = responses.inspect(move |_| {
            let _held_until_the_stream_is_dropped = &permit;
        });
        Ok(Response::new(responses.boxed()))
    }
}

fn peers(context: &dyn NodeContext) -> Vec<v1::PeerDiagnostics> {
    let statuses = context.peer_statuses();
    let peers = context.members().into_iter().map(|member| {
        let status = statuses.iter().find(|status| NodeId::from(status.store) == member.node);
        v1::PeerDiagnostics {
            unreachable_ms: status.and_then(|status| status.unreachable_for).map(milliseconds),
            round_trip_ms: status.and_then(|status| status.round_trip).map(|time| time.as_secs_f64() * 1e3),
            node: Some(convert::node(member)),
        }
    });
    peers.collect()
}

async fn replica_pages(context: Arc<dyn NodeContext>, timeout: Duration) -> Vec<Page> {
    let Ok(replicas) = tokio::time::timeout(timeout, context.replica_statuses()).await else {
        return vec![Err(error_status(Reason::DeadlineExceeded, "the raftstore did not respond; check the disk"))];
    };
    let pages = replicas.chunks(RANGES_PER_PAGE).map(|page| page.iter().map(replica).collect());
    pages.map(|replicas| v1::DiagnosticsResponse { process: None, replicas }).map(Ok).collect()
}

fn replica(status: &RangeStatus) -> v1::ReplicaDiagnostics {
    v1::ReplicaDiagnostics {
        descriptor: Some((&status.descriptor).into()),
        leader: status.leader.map(|store| store.0),
        term: status.term.0,
        truncated_index: status.truncated.0,
        applied_index: status.applied.0,
        committed_index: status.committed.0,
        last_index: status.last.0,
        asleep: status.asleep,
        quarantined: status.is_quarantined,
        diverged_followers: status.diverged.iter().map(|replica| replica.0).collect(),
        gc_threshold: Some(status.gc_threshold.into()),
        bytes: status.size_bytes,
    }
}
