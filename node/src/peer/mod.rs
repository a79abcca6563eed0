//! Communication between nodes, over long-lived connections to a dedicated port (docs/design/cluster.md).
//!
//! ```text
//!  raftstore, liveness ──► Network ──► Outbox ══ connection (raft | heartbeats) ══► listener ──► StoreHandle
//!  router ──► Transport ──► forward ─────┘                                                           │
//!             response ◄── pending requests ◄════ responses on the Raft connection ◄─────────────────┘
//! ```
//!
//! A node opens two connections to each peer, one for each connection class, so that heartbeats never queue behind Raft
//! entries. Snapshots and other RPCs use separate connections. The module guarantees that:
//!
//! - Every frame carries the sender's HLC timestamp, and the receiver forwards its clock before it processes the frame.
//! - Sending never blocks. A message that does not fit in its queue is dropped and reported.
//! - A forwarded request that was never sent (`SendError::NotSent`) is distinguished from one whose outcome is
//!   ambiguous (`SendError::Lost`).
//! - Connections fail independently and are re-established with backoff.
//! - The traffic between two idle nodes depends only on store liveness, and not on the number of ranges.

mod connection;
pub(crate) mod convert;
pub mod directory;
mod handshake;
mod link;
mod listener;
pub mod member;
mod metrics;
mod outbox;
mod raft;
mod service;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use dashmap::DashMap;
use flotilla_kv::{Clock as _, SendError};
use flotilla_proto::internal as wire;
use flotilla_proto::v1;
use flotilla_range::liveness::LivenessMessage;
use flotilla_range::message::{PeerMessage, SnapshotHeader};
use flotilla_types::{
    ClusterId, Generation, RangeDescriptor, RangeError, RangeId, RangeReply, RangeRequest, StoreId, Timestamp,
};
use futures::future::{BoxFuture, join_all, select};
use futures::stream;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;

use self::directory::Directory;
use self::handshake::{LocalNode, Refusals};
use self::link::{HeartbeatItem, Link, RaftItem};
pub use self::listener::serve;
use self::member::Contact;
use self::metrics::{Lane, PeerMeters};
use crate::clock::NodeClock;
use crate::lock::lock;
use crate::ports::{Network, SnapshotOutlet};
use crate::store::StoreHandle;

pub(crate) use self::connection::connect;
pub(crate) use self::handshake::{check_offset, malformed};

/// Timeout for a unary RPC to a peer.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for finding a newer meta1 descriptor when one is already known. It is short, because a peer or the local
/// store may hang.
const NEWER_TIMEOUT: Duration = Duration::from_millis(500);

/// Handles requests from nodes that want to join the cluster.
#[tonic::async_trait]
pub trait JoinHandler: Send + Sync + 'static {
    /// Adds the requesting node to the cluster.
    async fn join(&self, request: wire::JoinRequest) -> Result<wire::JoinResponse, Status>;
}

/// The node's peer layer. It maintains the connections to all other nodes, accepts theirs, and owns the tasks that
/// serve them.
pub struct Peers {
    /// The known members of the cluster.
    pub directory: Arc<Directory>,
    /// The cluster that this node belongs to or is about to initialise.
    cluster: Mutex<Option<ClusterId>>,
    clock: Arc<NodeClock>,
    links: DashMap<StoreId, Arc<Link>>,
    meters: DashMap<StoreId, Arc<PeerMeters>>,
    me: OnceLock<LocalNode>,
    store: OnceLock<StoreHandle>,
    desk: OnceLock<Arc<dyn JoinHandler>>,
    on_fenced: Box<dyn Fn(&str) + Send + Sync>,
    /// Store id and advertised address of the latest caller that was not in the directory.
    unknown_caller: watch::Sender<(StoreId, String)>,
    refusals: Refusals,
    /// The latest lookup of the meta1 descriptor. The token is cancelled when all of its RPCs have finished.
    asked_for_root: Mutex<Option<CancellationToken>>,
    runtime: Handle,
    tasks: TaskTracker,
    stop: CancellationToken,
    message_bytes_max: usize,
}

impl Peers {
    /// Creates the peer layer with no connections. Must be called within a tokio runtime.
    ///
    /// `on_fenced` is called if a peer reports that this store's directory is a copy or was rolled back. The process
    /// must then exit.
    #[must_use]
    pub fn new(
        directory: Arc<Directory>,
        clock: Arc<NodeClock>,
        message_bytes_max: usize,
        on_fenced: impl Fn(&str) + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            directory,
            cluster: Mutex::default(),
            clock,
            links: DashMap::new(),
            meters: DashMap::new(),
            me: OnceLock::new(),
            store: OnceLock::new(),
            desk: OnceLock::new(),
            on_fenced: Box::new(on_fenced),
            unknown_caller: watch::Sender::default(),
            refusals: Refusals::default(),
            asked_for_root: Mutex::default(),
            runtime: Handle::current(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
            message_bytes_max,
        })
    }

    /// Sets the cluster id that this node reports to others: the cluster that it belongs to or is about to initialise.
    pub fn name_cluster(&self, cluster: Option<ClusterId>) {
        *lock(&self.cluster) = cluster;
    }

    fn cluster(&self) -> Option<ClusterId> {
        *lock(&self.cluster)
    }

    /// Attaches the node's running store, and starts connecting to peers and accepting their handshakes.
    pub fn attach(self: &Arc<Self>, store: StoreHandle, contact: Contact) {
        let me = LocalNode {
            identity: store.identity(),
            boot: store.boot(),
            nonce: rand::random(),
            recovered: store.recovered(),
            contact,
            max_offset: self.clock.max_offset(),
        };
        self.directory.learn(vec![me.member()]);
        // A node has one store, so only the first call sets these.
        let _ = self.me.set(me);
        let _ = self.store.set(store);
        self.spawn(Arc::clone(self).follow_directory());
    }

    /// Installs the handler for join requests.
    pub fn set_desk(&self, desk: Arc<dyn JoinHandler>) {
        let _ = self.desk.set(desk);
    }

    /// Closes all connections and waits for their tasks to exit.
    pub async fn close(&self) {
        self.stop.cancel();
        self.links.iter().for_each(|link| link.close());
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Returns whether the heartbeat connection to `peer` is established.
    #[must_use]
    pub fn is_up(&self, peer: StoreId) -> bool {
        self.links.get(&peer).is_some_and(|link| link.is_up())
    }

    /// Returns the other stores to which a heartbeat connection is established.
    #[must_use]
    pub fn reached(&self) -> BTreeSet<StoreId> {
        self.links.iter().filter(|link| link.is_up()).map(|link| link.peer).collect()
    }

    /// Subscribes to the store ids and addresses of callers that are not in the directory.
    #[must_use]
    pub fn unknown_callers(&self) -> watch::Receiver<(StoreId, String)> {
        self.unknown_caller.subscribe()
    }

    /// Performs a handshake with an unknown caller, to find out whether this node is fenced.
    ///
    /// A node restored from an image taken before it had peers connects to no other node, so this is its only way to
    /// learn that its directory has since been started again. A node that reaches any peer would learn that from the
    /// peer, so it skips the handshake and does not trust the unknown caller.
    pub async fn present_to(&self, caller: StoreId, address: &str) {
        let Some(me) = self.me().filter(|_| self.reached().is_empty()) else { return };
        let frame = wire::HeartbeatFrame { handshake: Some(me.hello(caller)), ..wire::HeartbeatFrame::default() };
        let presented = async {
            let mut client = wire::peer_client::PeerClient::new(connect(address).await?);
            client.heartbeats(stream::iter([frame])).await
        };
        if let Ok(Err(refused)) = tokio::time::timeout(ASK_TIMEOUT, presented).await
            && handshake::fences(&refused)
        {
            self.fenced(refused.message());
        }
    }

    /// Runs `rpc` against `peer` on a new gRPC connection.
    ///
    /// # Errors
    /// The peer is unreachable, returns an error, or does not respond within `timeout`.
    pub async fn ask<T, F>(
        &self,
        peer: StoreId,
        timeout: Duration,
        question: impl FnOnce(wire::peer_client::PeerClient<tonic::transport::Channel>) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let asked = async { question(connection::client(self, peer).await?).await };
        tokio::time::timeout(timeout, asked)
            .await
            .unwrap_or_else(|_| Err(Status::deadline_exceeded(format!("{peer} did not respond within {timeout:?}"))))
    }

    /// Returns the maximum clock offset with which this node is configured.
    #[must_use]
    pub fn max_offset(&self) -> Duration {
        self.clock.max_offset()
    }

    fn me(&self) -> Option<&LocalNode> {
        self.me.get()
    }

    fn store(&self) -> Option<StoreHandle> {
        self.store.get().cloned()
    }

    fn desk(&self) -> Result<Arc<dyn JoinHandler>, Status> {
        let why = "this node belongs to no cluster yet; to create one, run 'flotilla init' once on one node";
        self.desk.get().cloned().ok_or_else(|| Status::failed_precondition(why))
    }

    fn stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    fn fenced(&self, why: &str) {
        (self.on_fenced)(why);
    }

    /// Spawns a task that is cancelled when the peer layer closes.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.tasks.spawn_on(
            async move {
                tokio::select! {
                    () = task => {}
                    () = stop.cancelled() => {}
                }
            },
            &self.runtime,
        );
    }

    /// Returns the timestamp for a response, or `None` while the store is unready.
    fn now(&self) -> Option<v1::Timestamp> {
        self.clock.now().ok().map(Into::into)
    }

    /// Forwards the clock to a frame's timestamp (docs/design/leases.md, 1.2). Returns false if the frame must be
    /// dropped.
    fn take_clock(&self, peer: StoreId, now: Option<v1::Timestamp>) -> bool {
        let Some(now) = now else { return false };
        let now = Timestamp::from(now);
        let wall = self.clock.readings().wall;
        let meters = self.meters(peer);
        meters.clock_offset.set(Duration::from_nanos(now.wall).as_secs_f64() - wall.as_secs_f64());
        match self.clock.forward(now) {
            Ok(()) => true,
            Err(error) => {
                tracing::debug!(%peer, %error, "dropped a frame because of its timestamp");
                meters.clock_ahead.increment(1);
                false
            }
        }
    }

    /// Returns whether `reading` is ahead of this node's clock by more than the maximum offset. If a frame was dropped
    /// and this is false, the cause was this node's own HLC upper bound.
    fn is_ahead(&self, reading: Timestamp) -> bool {
        reading.since(self.clock.physical()) > self.clock.max_offset()
    }

    /// Connects to every member of the directory, including those that are added later.
    async fn follow_directory(self: Arc<Self>) {
        let mut changed = self.directory.watch();
        loop {
            changed.mark_unchanged();
            for member in self.directory.members() {
                self.link_to(member.store);
            }
            if changed.changed().await.is_err() {
                return;
            }
        }
    }

    fn link_to(self: &Arc<Self>, peer: StoreId) {
        if self.me().is_none_or(|me| me.identity.store == peer) || self.links.contains_key(&peer) {
            return;
        }
        let link = Arc::new(Link::new(peer));
        self.links.insert(peer, Arc::clone(&link));
        self.spawn(connection::keep(Arc::clone(self), Arc::clone(&link), Lane::Raft, raft::client::raft));
        self.spawn(connection::keep(Arc::clone(self), link, Lane::Heartbeats, connection::heartbeats));
    }

    fn meters(&self, peer: StoreId) -> Arc<PeerMeters> {
        if let Some(known) = self.meters.get(&peer) {
            return Arc::clone(&known);
        }
        Arc::clone(&self.meters.entry(peer).or_insert_with(|| Arc::new(PeerMeters::new(peer))))
    }

    fn link(&self, peer: StoreId) -> Option<Arc<Link>> {
        self.links.get(&peer).map(|link| Arc::clone(&link))
    }

    /// Counts dropped messages. For the Raft connection, also reports the peer as unreachable, so that leaders probe it
    /// instead of streaming entries to it.
    fn dropped(&self, lane: Lane, peer: StoreId, count: usize) {
        self.meters(peer).lane(lane).dropped.increment(count as u64);
        if lane == Lane::Raft
            && self.link(peer).is_none_or(|link| link.report_due(self.clock.mono()))
            && let Some(store) = self.store()
        {
            store.unreachable(peer);
        }
    }

    /// Returns the newest meta1 descriptor that this node knows, from its own replica or from the directory.
    pub async fn own_root(&self) -> Option<RangeDescriptor> {
        let replica = match self.store() {
            // A store with a stalled disk does not respond, hence the timeout.
            Some(store) => {
                tokio::time::timeout(NEWER_TIMEOUT, store.inspect_range(RangeId::META1)).await.ok().flatten()
            }
            None => None,
        };
        let replica = replica.map(|status| status.descriptor);
        if let Some(descriptor) = replica {
            self.directory.learn_root(descriptor);
        }
        self.directory.root()
    }

    async fn find_root(self: Arc<Self>, stale: Option<Generation>) -> Result<RangeDescriptor, String> {
        let newer = |root: &RangeDescriptor| stale.is_none_or(|stale| root.generation > stale);
        if let Some(root) = self.own_root().await.filter(newer) {
            return Ok(root);
        }
        let mut learnt = self.directory.watch();
        let asked = Arc::clone(&self).ask_for_root();
        let patience = if self.directory.root().is_some() { NEWER_TIMEOUT } else { ASK_TIMEOUT };
        let found = async {
            while !self.directory.root().is_some_and(|root| newer(&root)) && learnt.changed().await.is_ok() {}
        };
        let _ = tokio::time::timeout(patience, select(pin!(found), pin!(asked.cancelled()))).await;
        self.directory.root().ok_or_else(|| "no reachable node knows the meta1 descriptor".to_owned())
    }

    /// Requests the meta1 descriptor from all other members, and returns a token that is cancelled when all RPCs have
    /// finished. The lookup continues if its caller stops waiting, so a slow response still updates the directory.
    /// Concurrent callers share one lookup, because it opens a connection to every member.
    fn ask_for_root(self: Arc<Self>) -> CancellationToken {
        let all = {
            let mut asked = lock(&self.asked_for_root);
            if let Some(under_way) = asked.as_ref().filter(|all| !all.is_cancelled()) {
                return under_way.clone();
            }
            asked.insert(CancellationToken::new()).clone()
        };
        let answered = all.clone().drop_guard();
        let peers = Arc::clone(&self);
        self.spawn(async move {
            let peers = &peers;
            let me = peers.me().map(|me| me.identity.store);
            let others = peers.directory.members().into_iter().map(|member| member.store);
            let asked = others.filter(|store| Some(*store) != me).map(|peer| async move {
                let ask = |mut client: wire::peer_client::PeerClient<_>| async move {
                    client.root(wire::RootRequest {}).await
                };
                let answer = peers.ask(peer, ASK_TIMEOUT, ask).await.ok()?.into_inner();
                // A node of another cluster may have taken over a member's address.
                peers.cluster().filter(|mine| answer.cluster_id == mine.0[..])?;
                peers.directory.learn_root(RangeDescriptor::try_from(answer.descriptor?).ok()?);
                Some(())
            });
            join_all(asked.collect::<Vec<_>>()).await;
            drop(answered);
        });
        all
    }
}

/// Returns the error for a forwarded request when the offset between the two nodes' clocks exceeds the maximum.
fn clocks_apart(store: StoreId) -> RangeError {
    RangeError::StoreNotServing { store, reason: "the clock offset between the nodes exceeds --max-offset".to_owned() }
}

impl Network for PeerNetwork {
    fn send(&self, turn: Vec<(StoreId, PeerMessage)>) {
        let mut raft: BTreeMap<StoreId, Vec<RaftItem>> = BTreeMap::new();
        for (to, message) in turn {
            let item = match message {
                PeerMessage::Raft(envelope) => RaftItem::Envelope(envelope),
                PeerMessage::Release { range, replica, term } => RaftItem::Release { range, replica, term },
                PeerMessage::Removed { range, next } => RaftItem::Removed { range, next },
                PeerMessage::RaftHeartbeats(beats) => {
                    self.heartbeat(to, HeartbeatItem::Beats(beats));
                    continue;
                }
                PeerMessage::RaftHeartbeatResponses(replies) => {
                    self.heartbeat(to, HeartbeatItem::BeatReplies(replies));
                    continue;
                }
            };
            raft.entry(to).or_default().push(item);
        }
        for (to, items) in raft {
            let count = items.len();
            let refused = self.0.link(to).map_or(count, |link| link.raft.push(items).len());
            if refused > 0 {
                self.0.dropped(Lane::Raft, to, refused);
            }
        }
    }

    fn send_liveness(&self, to: StoreId, message: LivenessMessage) {
        let Some(link) = self.0.link(to) else { return self.0.dropped(Lane::Heartbeats, to, 1) };
        let refused = link.liveness.push([HeartbeatItem::Liveness(message)]).len();
        if refused > 0 {
            self.0.dropped(Lane::Heartbeats, to, refused);
        }
    }

    fn unacknowledged(&self) -> BTreeMap<StoreId, Duration> {
        self.0.links.iter().filter_map(|link| Some((link.peer, link.unacknowledged_since()?))).collect()
    }

    fn reached(&self) -> BTreeSet<StoreId> {
        self.0.reached()
    }

    fn given_up(&self, peer: StoreId) {
        if let Some(link) = self.0.link(peer) {
            link.stop_waiting("store liveness support expired");
        }
    }

    fn open_snapshot(&self, to: StoreId, header: SnapshotHeader) -> Box<dyn SnapshotOutlet> {
        Box::new(snapshot::SnapshotSender::open(&self.0, to, header))
    }
}

/// Adapts [`Peers`] to the store's [`Network`] trait and the router's `Transport` trait.
#[derive(Clone)]
pub struct PeerNetwork(pub Arc<Peers>);

impl PeerNetwork {
    fn heartbeat(&self, to: StoreId, item: HeartbeatItem) {
        let refused = self.0.link(to).map_or(1, |link| link.heartbeats.push([item]).len());
        if refused > 0 {
            self.0.dropped(Lane::Heartbeats, to, refused);
        }
    }
}

impl flotilla_kv::Transport for PeerNetwork {
    fn send(&self, to: StoreId, request: RangeRequest) -> BoxFuture<'static, Result<RangeReply, SendError>> {
        let peers = Arc::clone(&self.0);
        Box::pin(async move {
            let Some(store) = peers.store() else {
                return Err(SendError::NotSent("this node has no store yet".to_owned()));
            };
            if store.store() == to {
                return store.request(request).await.map_err(SendError::Range);
            }
            let Some(link) = peers.link(to) else {
                return Err(SendError::NotSent(format!("{to} is not a known peer")));
            };
            let (_pending, outcome) = link.forward(request);
            outcome.await.unwrap_or_else(|_| Err(SendError::Lost("this node is stopping".to_owned())))
        })
    }

    fn distance(&self, to: StoreId) -> usize {
        let Some(me) = self.0.me() else { return usize::MAX };
        if me.identity.store == to {
            return 0;
        }
        self.0.directory.diversity(to, &me.contact.locality).map_or(usize::MAX, |diversity| 1 + diversity)
    }

    fn root(&self, stale: Option<Generation>) -> BoxFuture<'static, Result<RangeDescriptor, String>> {
        Box::pin(Arc::clone(&self.0).find_root(stale))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn concurrent_root_lookups_are_shared() {
        let dir = tempfile::tempdir().unwrap();
        let clock = Arc::new(NodeClock::new(Duration::ZERO));
        let peers = Peers::new(Directory::open(dir.path()).unwrap(), clock, 0, |_| {});
        let asked: Vec<_> = (0..3).map(|_| Arc::clone(&peers).ask_for_root()).collect();
        assert_eq!(peers.tasks.len(), 1);
        join_all(asked.iter().map(CancellationToken::cancelled)).await;
        assert!(!Arc::clone(&peers).ask_for_root().is_cancelled(), "a later caller starts a new lookup");
    }
}
