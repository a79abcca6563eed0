//! The gRPC service that a node offers to its peers: heartbeat streams, snapshots, joining, consistency checks,
//! status queries and signals for SQL sessions.

use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use flotilla_client::progress::Progress;
use flotilla_proto::internal::{self as wire, peer_server::Peer, snapshot_part::Part};
use flotilla_range::liveness::{HeartbeatResponse, LivenessMessage};
use flotilla_range::message::{PeerMessage, SnapshotHeader, SnapshotId};
use flotilla_range::raft::Support as _;
use flotilla_storage::log::LogSeq;
use flotilla_types::{CheckId, RangeDescriptor, RangeId, ReplicaId, ReportCursor, StoreId, StoreReport, Timestamp};
use futures::{FutureExt as _, Stream, StreamExt, stream};
use tonic::{Request, Response, Status, Streaming};

use super::class::ConnectionClass;
use super::handshake::{Caller, check_minimum, malformed, rejection};
use super::{Peers, convert, gateway};
use crate::store::StoreHandle;

/// Time within which a caller must send its handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const SNAPSHOT_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of replicas in one response message.
const PAGE_SIZE: usize = 1000;
/// How long one RPC waits for a replica hash. The caller retries if the hash is not ready.
const HASH_WAIT: Duration = Duration::from_secs(10);

/// The implementation of the `Peer` gRPC service.
#[derive(Clone)]
pub(super) struct PeerService {
    peers: Arc<Peers>,
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

impl PeerService {
    #[must_use]
    pub(super) const fn new(peers: Arc<Peers>) -> Self {
        Self { peers }
    }
}

/// Waits for the first message of a stream, which carries the handshake.
pub(super) async fn first_message<T>(stream: &mut Streaming<T>) -> Result<T, Status> {
    let first = tokio::time::timeout(HANDSHAKE_TIMEOUT, stream.message()).await;
    let first = first.map_err(|_| Status::deadline_exceeded("timed out waiting for the caller's handshake"))??;
    first.ok_or_else(|| Status::invalid_argument("the stream ended before the handshake"))
}

/// Adds a notice to `responses` when this node begins to shut down, and whenever it withdraws its support from a store.
/// `notice` builds it from `shutting_down` and `withdrawn_store_id`. The stream still ends with `responses`.
fn with_notices<T: Send + 'static>(
    mut responses: ResponseStream<T>,
    peers: &Peers,
    notice: fn(bool, u64) -> T,
) -> ResponseStream<T> {
    let shutdown = peers.shutting_down.clone().cancelled_owned().map(move |()| notice(true, 0)).into_stream();
    let withdrawals = peers.failures.notices().map(move |store| notice(false, store.0));
    let mut notices = Box::pin(stream::select(shutdown, withdrawals));
    Box::pin(stream::poll_fn(move |context| match notices.poll_next_unpin(context) {
        Poll::Ready(Some(notice)) => Poll::Ready(Some(Ok(notice))),
        Poll::Ready(None) | Poll::Pending => responses.as_mut().poll_next(context),
    }))
}

#[tonic::async_trait]
impl Peer for PeerService {
    type HeartbeatsStream = ResponseStream<wire::HeartbeatFrameResponse>;
    type PingStream = ResponseStream<wire::GatewayPingResponse>;
    type ReceiveSignalsStream = ResponseStream<wire::SessionSignal>;
    type ReplicasStream = ResponseStream<wire::ReplicasResponse>;

    async fn heartbeats(
        &self,
        request: Request<Streaming<wire::HeartbeatFrame>>,
    ) -> Result<Response<Self::HeartbeatsStream>, Status> {
        let mut frames = request.into_inner();
        let opening = first_message(&mut frames).await?;
        let caller = self.peers.admit(opening.handshake)?;
        let store = self.peers.serving_store()?;
        let peers = Arc::clone(&self.peers);
        peers.now().ok_or_else(|| Status::unavailable(peers.clock.unready_reason()))?;
        // Respond once immediately to confirm the stream, and afterwards only to a ping or when a frame is dropped.
        let begin = stream::iter([Ok(wire::HeartbeatFrameResponse { now: peers.now(), ..Default::default() })]);
        let rest = stream::unfold((peers, store, frames), move |(peers, store, mut frames)| async move {
            loop {
                // End the stream when the node stops. If the process lives on, as in tests, the stream would otherwise
                // stay open and keep the peer from connecting to the restarted node.
                let frame = tokio::select! {
                    frame = frames.message() => frame,
                    () = peers.stop.cancelled() => return None,
                    removed = peers.directory.wait_for_removal(caller.store) => Err(rejection(&removed.into())),
                };
                let frame = match frame {
                    Ok(Some(frame)) => frame,
                    Ok(None) => return None,
                    Err(status) => return Some((Err(status), (peers, store, frames))),
                };
                if let Err(fenced) = peers.check_not_superseded(caller) {
                    return Some((Err(fenced), (peers, store, frames)));
                }
                // A store whose clock issues no timestamps cannot support its peers, so it must not appear up.
                if peers.now().is_none() {
                    return Some((Err(Status::unavailable(peers.clock.unready_reason())), (peers, store, frames)));
                }
                peers.metrics(caller.store).class(ConnectionClass::Heartbeats).received.increment(1);
                let ping_sent_ns = frame.ping_sent_ns;
                if !peers.compare_and_forward_clock(caller.store, frame.now) {
                    // This node's clock may be the wrong one, and the clock measurements in heartbeat responses are its
                    // only way to find out.
                    let replies = frame
                        .replies
                        .into_iter()
                        .map(convert::liveness_response_from_wire)
                        .filter(HeartbeatResponse::has_clock_sample);
                    replies.for_each(|reply| store.peer_is_ahead(caller.store, reply));
                    let clock_ahead = frame.now.is_some_and(|now| peers.is_ahead(now.into()));
                    let response = wire::HeartbeatFrameResponse {
                        now: peers.now(),
                        clock_ahead,
                        ping_sent_ns,
                        ..Default::default()
                    };
                    return Some((Ok(response), (peers, store, frames)));
                }
                peers.directory.record_synced(caller.store, caller.boot, LogSeq(frame.synced));
                deliver_heartbeats(&store, caller, frame);
                if ping_sent_ns != 0 {
                    let response =
                        wire::HeartbeatFrameResponse { now: peers.now(), ping_sent_ns, ..Default::default() };
                    return Some((Ok(response), (peers, store, frames)));
                }
            }
        });
        let notice = |shutting_down, withdrawn_store_id| wire::HeartbeatFrameResponse {
            shutting_down,
            withdrawn_store_id,
            ..Default::default()
        };
        Ok(Response::new(with_notices(Box::pin(begin.chain(rest)), &self.peers, notice)))
    }

    async fn ping(&self, request: Request<Streaming<wire::GatewayPing>>) -> Result<Response<Self::PingStream>, Status> {
        let mut pings = request.into_inner();
        let first = first_message(&mut pings).await?;
        self.peers.admit(first.handshake.clone())?;
        let responses = Box::pin(gateway::respond_to_pings(Arc::clone(&self.peers), first, pings));
        let notice = |shutting_down, withdrawn_store_id| wire::GatewayPingResponse {
            shutting_down,
            withdrawn_store_id,
            ..Default::default()
        };
        Ok(Response::new(with_notices(responses, &self.peers, notice)))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<wire::SnapshotPart>>,
    ) -> Result<Response<wire::SnapshotResponse>, Status> {
        let progress = request.extensions().get::<Progress>().cloned().unwrap_or_default();
        let mut parts = request.into_inner();
        let Some(Part::Header(header)) = first_message(&mut parts).await?.part else {
            return Err(Status::invalid_argument("a snapshot stream must begin with a header"));
        };
        let caller = self.peers.admit(header.handshake.clone())?;
        if !self.peers.forward_clock(caller.store, header.now) {
            return Err(Status::failed_precondition("the clock offset between the nodes exceeds --max-offset"));
        }
        let store = self.peers.serving_store()?;
        let header = snapshot_header(caller, header)?;
        let mut snapshot =
            store.receive_snapshot(header).map_err(|error| Status::resource_exhausted(error.to_string()))?;
        loop {
            let part = progress.timeout(SNAPSHOT_IDLE_TIMEOUT, parts.message()).await;
            match part.ok_or_else(|| Status::deadline_exceeded("no snapshot data arrived for a minute"))?? {
                Some(wire::SnapshotPart { part: Some(Part::Frame(frame)) }) => {
                    snapshot.frame(frame).await.map_err(|error| Status::data_loss(error.to_string()))?;
                }
                Some(_) => return Err(Status::invalid_argument("only frames may follow a snapshot's header")),
                None => break,
            }
        }
        snapshot.finish().map_err(|error| Status::data_loss(error.to_string()))?;
        Ok(Response::new(wire::SnapshotResponse {}))
    }

    async fn join(&self, request: Request<wire::JoinRequest>) -> Result<Response<wire::JoinResponse>, Status> {
        self.peers.cluster_handler()?.join(request.into_inner()).await.map(Response::new)
    }

    async fn catch_up(
        &self,
        request: Request<wire::CatchUpRequest>,
    ) -> Result<Response<wire::CatchUpResponse>, Status> {
        self.peers.cluster_handler()?.catch_up(request.into_inner()).await.map(Response::new)
    }

    async fn refresh_memberships(&self, _: Request<wire::Empty>) -> Result<Response<wire::Empty>, Status> {
        self.peers.cluster_handler()?.refresh_memberships().await.map(|()| Response::new(wire::Empty {}))
    }

    async fn version(&self, _: Request<wire::VersionRequest>) -> Result<Response<wire::VersionResponse>, Status> {
        self.peers.cluster_handler()?.version().await.map(Response::new)
    }

    async fn receive_signals(
        &self,
        request: Request<Streaming<wire::SignalSubscription>>,
    ) -> Result<Response<Self::ReceiveSignalsStream>, Status> {
        let mut messages = request.into_inner();
        let instance = first_message(&mut messages).await?.instance;
        let signals = self.peers.signals.add_subscriber(instance, messages);
        Ok(Response::new(Box::pin(signals.take_until(self.peers.stop.clone().cancelled_owned()))))
    }

    async fn signal_session(
        &self,
        request: Request<wire::SessionSignal>,
    ) -> Result<Response<wire::SignalResponse>, Status> {
        let outcome = self.peers.signals.relay(request.into_inner()).await?;
        Ok(Response::new(wire::SignalResponse { outcome: outcome.into() }))
    }

    async fn root(&self, _: Request<wire::RootRequest>) -> Result<Response<wire::RootResponse>, Status> {
        let identity = self.peers.local_node().map(|local| local.identity);
        let presented = self.peers.directory.verified().into_iter().chain(identity.map(|identity| identity.store));
        Ok(Response::new(wire::RootResponse {
            cluster_id: self.peers.cluster().map(|cluster| cluster.0.to_vec().into()).unwrap_or_default(),
            descriptor: self.peers.local_root().await.as_ref().map(Into::into),
            members: self.peers.directory.members().iter().map(Into::into).collect(),
            presented: presented.map(|store| store.0).collect(),
        }))
    }

    async fn hash(&self, request: Request<wire::HashRequest>) -> Result<Response<wire::HashResponse>, Status> {
        let wire::HashRequest { range_id, check_id } = request.into_inner();
        let deadline = self.peers.clock.mono() + HASH_WAIT;
        let (store, range, check) = (self.peers.serving_store()?, RangeId(range_id), CheckId(check_id));
        Ok(Response::new(match store.hash(range, check, deadline).await {
            Some(chunked) => convert::hash_to_wire(&chunked),
            None => wire::HashResponse { is_pending: store.has_hash(range, check), ..Default::default() },
        }))
    }

    async fn report_check(
        &self,
        request: Request<wire::ReportCheckRequest>,
    ) -> Result<Response<wire::ReportCheckResponse>, Status> {
        let wire::ReportCheckRequest { range_id, replica_id, message: reason, diverged } = request.into_inner();
        let inconsistent = (replica_id != 0).then_some((ReplicaId(replica_id), reason));
        let store = self.peers.serving_store()?;
        store.report_check(RangeId(range_id), inconsistent, diverged).await.map_err(Status::unavailable)?;
        Ok(Response::new(wire::ReportCheckResponse {}))
    }

    async fn replicas(&self, _: Request<wire::ReplicasRequest>) -> Result<Response<Self::ReplicasStream>, Status> {
        let replicas: Vec<_> = self.peers.serving_store()?.inspect().await.iter().map(replica_to_wire).collect();
        let pages: Vec<_> =
            replicas.chunks(PAGE_SIZE).map(|page| Ok(wire::ReplicasResponse { replicas: page.to_vec() })).collect();
        Ok(Response::new(Box::pin(stream::iter(pages))))
    }

    async fn counts(&self, _: Request<wire::CountsRequest>) -> Result<Response<wire::CountsResponse>, Status> {
        let (replicas, leaders) = self.peers.serving_store()?.counts().await;
        Ok(Response::new(wire::CountsResponse { replicas, leaders }))
    }

    async fn report(&self, request: Request<wire::ReportRequest>) -> Result<Response<wire::StoreReport>, Status> {
        let wire::ReportRequest { cluster_id, store_id, cursor } = request.into_inner();
        let identity = self.peers.serving_store()?.identity();
        if cluster_id != identity.cluster.0[..] || store_id != identity.store.0 {
            return Err(Status::failed_precondition("the address now belongs to another node"));
        }
        Ok(Response::new(self.peers.report(cursor.unwrap_or_default().into()).await?.into()))
    }
}

fn replica_to_wire(status: &flotilla_range::raftstore::RangeStatus) -> wire::Replica {
    wire::Replica {
        range_id: status.descriptor.range.0,
        leads: status.leads,
        applied_index: status.applied.0,
        term: status.term.0,
        bytes: status.size_bytes,
        read_lease_holders: status.read_lease_holders.iter().map(|store| store.0).collect(),
    }
}

fn snapshot_header(caller: Caller, header: wire::SnapshotHeader) -> Result<SnapshotHeader, Status> {
    let descriptor = header.descriptor.ok_or_else(|| Status::invalid_argument("a snapshot's descriptor is missing"))?;
    let envelope = header.envelope.ok_or_else(|| Status::invalid_argument("a snapshot's envelope is missing"))?;
    Ok(SnapshotHeader {
        id: SnapshotId { from: caller.store, number: header.number },
        descriptor: RangeDescriptor::try_from(descriptor).map_err(|error| malformed(&error))?,
        envelope: convert::envelope_from_wire(envelope),
    })
}

fn deliver_heartbeats(store: &StoreHandle, caller: Caller, frame: wire::HeartbeatFrame) {
    let sent: Timestamp = frame.now.map_or(Timestamp::ZERO, Into::into);
    for heartbeat in frame.heartbeats {
        match convert::liveness_heartbeat_from_wire(heartbeat) {
            Ok(heartbeat) => store.deliver_liveness(caller.store, sent, LivenessMessage::Heartbeat(heartbeat)),
            Err(error) => tracing::warn!(peer = %caller.store, %error, "dropped a malformed liveness heartbeat"),
        }
    }
    for reply in frame.replies {
        store.deliver_liveness(
            caller.store,
            sent,
            LivenessMessage::Response(convert::liveness_response_from_wire(reply)),
        );
    }
    let mut messages = Vec::new();
    if !frame.raft_heartbeats.is_empty() {
        messages.push(PeerMessage::RaftHeartbeats(
            frame.raft_heartbeats.into_iter().map(convert::raft_heartbeat_from_wire).collect(),
        ));
    }
    if !frame.raft_heartbeat_responses.is_empty() {
        messages.push(PeerMessage::RaftHeartbeatResponses(
            frame.raft_heartbeat_responses.into_iter().map(convert::raft_heartbeat_response_from_wire).collect(),
        ));
    }
    if !messages.is_empty() {
        store.deliver(caller.store, messages);
    }
}

impl Peers {
    /// Validates a caller's handshake. Success cuts this node's reconnect backoff to the caller short.
    pub(super) fn admit(&self, handshake: Option<wire::Handshake>) -> Result<Caller, Status> {
        let local_node =
            self.local_node().ok_or_else(|| Status::unavailable("the node's store has not started yet"))?;
        let from = StoreId(handshake.as_ref().map_or(0, |handshake| handshake.store_id));
        let contact = handshake.as_ref().and_then(|handshake| handshake.contact.clone()).unwrap_or_default();
        let caller = local_node.admit(handshake, self.minimum_version(), &self.directory);
        match &caller {
            Ok(caller) => {
                if let Some(link) = self.link(caller.store) {
                    link.peer_connected.send_replace(());
                }
            }
            Err(status) => {
                // `Unavailable` means that the caller is not in the directory. The node registry may already list it.
                if status.code() == tonic::Code::Unavailable {
                    self.unknown_caller.send_replace((from, contact.peer_address));
                }
                if self.rejections.is_new(from, status.message()) {
                    tracing::info!(caller = %from, reason = status.message(), "rejected a handshake");
                }
            }
        }
        caller
    }

    /// Returns this store's report for the placement driver, with the ranges that changed after `cursor`.
    ///
    /// # Errors
    /// Fails if the store is not running, or too many queries are queued.
    pub async fn report(&self, cursor: ReportCursor) -> Result<StoreReport, Status> {
        let store = self.serving_store()?;
        let changes = store.range_changes(cursor).await;
        let changes = changes.ok_or_else(|| Status::unavailable("the store has stopped or is overloaded"))?;
        let (mut peers, support) = (self.statuses(), store.support());
        // A store that this one supports may hold leases, so it is alive even if the connection to it is down.
        for peer in peers.iter_mut().filter(|peer| support.given(peer.store).is_some_and(|given| given.active)) {
            peer.unreachable_for = None;
        }
        Ok(StoreReport { store: store.store(), health: store.health(), peers, changes })
    }

    /// Returns the node's store, or `Unavailable` if it has not been attached yet.
    pub(super) fn serving_store(&self) -> Result<StoreHandle, Status> {
        self.store().ok_or_else(|| Status::unavailable("this node is not serving yet; retry later"))
    }

    /// Fails if a process with a higher boot count for the same store has connected since the handshake of `caller`.
    /// The error fences the caller, which must then exit.
    pub(super) fn check_not_superseded(&self, caller: Caller) -> Result<(), Status> {
        check_minimum(caller.version, self.minimum_version())?;
        let known = self.directory.boot(caller.store);
        if caller.boot >= known {
            return Ok(());
        }
        let error = super::directory::HandshakeError::Copy { store: caller.store, known, presented: caller.boot };
        Err(rejection(&error))
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::ClusterId;
    use tokio_util::sync::CancellationToken;
    use tonic::service::Routes;

    use super::*;
    use crate::clock::NodeClock;
    use crate::fixture::{local_listener, range_on};
    use crate::listener::{Dialer, Port};
    use crate::peer::directory::Directory;
    use crate::peer::handshake::{Fence, LocalNode};
    use crate::peer::serve;

    #[tokio::test]
    async fn misdirected_handshake_updates_address_without_registry_refresh() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::open(dir.path()).unwrap();
        directory.learn(vec![LocalNode::local(2, 2).member()]);
        let peers =
            Peers::new(Arc::clone(&directory), Arc::new(NodeClock::new(Duration::ZERO)), Dialer::insecure(), 0, |_| {});
        assert!(peers.local_node.set(LocalNode::local(1, 1)).is_ok());
        let unknown = peers.unknown_callers();
        let moved = LocalNode::local(2, 20);
        peers.admit(Some(moved.handshake(StoreId(3)))).unwrap_err();
        assert_eq!(directory.contact(StoreId(2)), Some(moved.contact));
        assert!(!unknown.has_changed().unwrap());
        peers.admit(Some(LocalNode::local(4, 4).handshake(StoreId(1)))).unwrap_err();
        assert!(unknown.has_changed().unwrap(), "an unknown caller may have just joined");
    }

    #[tokio::test]
    async fn rpcs_from_a_removed_store_are_rejected() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [caller, callee] = dirs.each_ref().map(|dir| {
            let clock = Arc::new(NodeClock::new(Duration::ZERO));
            Peers::new(Directory::open(dir.path()).unwrap(), clock, Dialer::insecure(), 1 << 20, |_| {})
        });
        let listener = local_listener(Port::Peer).await;
        caller.directory.learn(vec![LocalNode::local(2, listener.address().port()).member()]);
        assert!(caller.local_node.set(LocalNode::local(1, 1)).is_ok());
        callee.directory.learn(vec![LocalNode::local(1, 1).member()]);
        serve(&callee, listener, Routes::default(), CancellationToken::new());
        let root = || {
            let rpc =
                |mut client: wire::peer_client::PeerClient<_>| async move { client.root(wire::RootRequest {}).await };
            caller.call(StoreId(2), Duration::from_secs(60), rpc)
        };
        root().await.unwrap();
        callee.directory.learn_removed([StoreId(1)]);
        assert_eq!(Fence::of(&root().await.unwrap_err()), Some(Fence::Removed));
    }

    #[tokio::test]
    async fn root_descriptor_is_accepted_only_from_the_same_cluster() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [here, there] = dirs.each_ref().map(|dir| {
            let clock = Arc::new(NodeClock::new(Duration::ZERO));
            Peers::new(Directory::open(dir.path()).unwrap(), clock, Dialer::insecure(), 1 << 20, |_| {})
        });
        let listener = local_listener(Port::Peer).await;
        let port = listener.address().port();
        serve(&there, listener, Routes::default(), CancellationToken::new());
        there.directory.learn_root(range_on(1));
        here.directory.learn(vec![LocalNode::local(2, port).member()]);
        here.set_cluster(Some(ClusterId([1; 16])));
        there.set_cluster(Some(ClusterId([2; 16])));
        Arc::clone(&here).look_up_root().cancelled().await;
        assert_eq!(here.directory.root(), None, "the address belongs to a node of another cluster");
        there.set_cluster(Some(ClusterId([1; 16])));
        let learnt = async {
            while here.directory.root().is_none() {
                Arc::clone(&here).look_up_root().cancelled().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), learnt).await.unwrap();
    }
}
