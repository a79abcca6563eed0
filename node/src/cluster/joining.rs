//! How a fresh node (one without a store) becomes a member: it bootstraps a cluster on `flotilla init`, or joins one
//! through the nodes in `--join`.
//!
//! A node does exactly one of the two, once. Before it bootstraps, it verifies that no node in `--join` has a cluster,
//! so that a repeated or concurrent `init` cannot create a second one.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_proto::internal::{self as wire, peer_client::PeerClient};
use flotilla_system::settings::Assignment;
use flotilla_types::{ClusterId, ClusterVersion, Contact, Member, StoreId, nanoseconds};
use futures::StreamExt as _;
use futures::future::{join_all, try_join_all};
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tonic::{Response, Status};

use super::Registrar;
use crate::listener::Dialer;
use crate::peer::directory::Directory;
use crate::peer::{Fence, Peers, connect, malformed};
use crate::store::FreshDir;

/// Timeout for one node in `--join`, which may be waiting for the system range or still starting.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// The reason why a node rejected `init`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InitRejected {
    /// The node already belongs to this cluster.
    #[error("node already belongs to cluster {0}; run `flotilla init` only once per cluster")]
    Member(ClusterId),
    /// The node is joining a cluster, or a node in `--join` has one.
    #[error("node is joining the cluster that a node in --join already has; no init is needed")]
    Joining,
    /// No cluster was created, for example because a node in `--join` is down. The request may be repeated.
    #[error("cannot initialize the cluster: {0}")]
    Failed(String),
}

/// A request to bootstrap a cluster.
pub struct InitRequest {
    /// The cluster settings that are in effect from the start.
    pub settings: Vec<Assignment>,
    /// Maximum wait for the nodes in `--join`.
    pub timeout: Duration,
    /// Receives the result.
    pub reply: oneshot::Sender<Result<ClusterId, InitRejected>>,
}

/// Forwards `init` requests to [`become_member`] while the node is fresh, and rejects them afterwards.
pub struct InitHandler {
    state: Mutex<InitState>,
}

enum InitState {
    Open(mpsc::Sender<InitRequest>),
    Joining,
    Member(ClusterId),
}

impl InitHandler {
    /// Returns a handler, and the receiver of its requests to pass to [`become_member`].
    #[must_use]
    pub fn new() -> (Self, mpsc::Receiver<InitRequest>) {
        let (sender, requests) = mpsc::channel(1);
        (Self { state: Mutex::new(InitState::Open(sender)) }, requests)
    }

    /// Bootstraps a new cluster with this node as its first member and `settings` in effect. Waits for the nodes in
    /// `--join` for `timeout`, but at most ten seconds.
    ///
    /// # Errors
    /// Fails if the node already belongs to a cluster or is joining one, or if bootstrapping fails.
    pub async fn init(&self, settings: Vec<Assignment>, timeout: Duration) -> Result<ClusterId, InitRejected> {
        self.submit(settings, timeout)?.await.unwrap_or_else(|_| {
            // The request was dropped, perhaps because the node has joined a cluster meanwhile. If so, report that.
            self.sender()?;
            Err(InitRejected::Failed("another init came first, or the node is shutting down".to_owned()))
        })
    }

    /// Queues a request like [`InitHandler::init`], and returns the receiver of its result.
    pub(crate) fn submit(
        &self,
        settings: Vec<Assignment>,
        timeout: Duration,
    ) -> Result<oneshot::Receiver<Result<ClusterId, InitRejected>>, InitRejected> {
        let (reply, outcome) = oneshot::channel();
        let sent = self.sender()?.try_send(InitRequest { settings, timeout: timeout.min(JOIN_TIMEOUT), reply });
        sent.map_err(|_| InitRejected::Failed("another init is in progress".to_owned()))?;
        Ok(outcome)
    }

    /// Returns the channel for `init` requests, or the reason why they are no longer accepted.
    fn sender(&self) -> Result<mpsc::Sender<InitRequest>, InitRejected> {
        match &*self.state.lock() {
            InitState::Open(sender) => Ok(sender.clone()),
            InitState::Joining => Err(InitRejected::Joining),
            InitState::Member(cluster) => Err(InitRejected::Member(*cluster)),
        }
    }

    /// Records that the node belongs to `cluster`, and rejects all later requests.
    pub fn close(&self, cluster: ClusterId) {
        *self.state.lock() = InitState::Member(cluster);
    }

    fn set_joining(&self) {
        *self.state.lock() = InitState::Joining;
    }
}

/// How a fresh node becomes a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Membership {
    /// The node bootstraps a new cluster.
    Bootstrap(ClusterId),
    /// The node joins an existing cluster, which assigned it this store ID.
    Join(ClusterId, StoreId),
}

/// Waits until an `init` request is accepted or the node has joined a cluster. The caller then creates the store and,
/// after an `init`, responds to the returned request.
///
/// # Errors
/// Returns the cluster's explanation if the directory was registered earlier, and has since been removed.
pub async fn become_member(
    fresh: &FreshDir,
    local: &Contact,
    join: &[String],
    peers: &Peers,
    handler: &InitHandler,
    requests: mpsc::Receiver<InitRequest>,
) -> Result<(Membership, Option<InitRequest>), String> {
    tokio::select! {
        membership = join_cluster(fresh, local, join, peers, handler) => Ok((membership?, None)),
        (cluster, init) = await_init(local, join, peers, requests) => Ok((Membership::Bootstrap(cluster), Some(init))),
    }
}

/// Sends join requests to the nodes in `--join`, with exponential backoff, until one succeeds or reports that
/// this directory was removed from the cluster.
///
/// Each address is retried on its own, so that a hung node does not delay the others. Only one join request is in
/// flight at a time, or the node might register with two clusters. It goes only to a node that has just responded.
async fn join_cluster(
    fresh: &FreshDir,
    local: &Contact,
    join: &[String],
    peers: &Peers,
    handler: &InitHandler,
) -> Result<Membership, String> {
    let request = wire::JoinRequest {
        store_uuid: fresh.uuid().0.to_vec().into(),
        contact: Some(local.into()),
        max_offset_ns: nanoseconds(peers.max_offset()),
    };
    let join_slot = Semaphore::new(1);
    let others = join.iter().filter(|address| **address != local.peer_address);
    let mut attempts: FuturesUnordered<_> =
        others.map(|address| join_through(address, &request, &join_slot, peers)).collect();
    let Some(result) = attempts.next().await else { return std::future::pending().await };
    result.inspect(|_| handler.set_joining())
}

async fn join_through(
    address: &str,
    request: &wire::JoinRequest,
    join_slot: &Semaphore,
    peers: &Peers,
) -> Result<Membership, String> {
    let (mut backoff, mut last_reason) = (BACKOFF_MIN, None);
    loop {
        let attempt = async {
            request_root(&peers.dialer, address).await?;
            let _permit = join_slot.acquire().await;
            accept_join_response(request_join(&peers.dialer, address, request.clone()).await?, peers)
        };
        let reason = match attempt.await {
            Ok(membership) => return Ok(membership),
            Err(status) if Fence::of(&status) == Some(Fence::Removed) => return Err(status.message().to_owned()),
            Err(status) => status.message().to_owned(),
        };
        // Log only when the reason changes.
        if last_reason.replace(reason.clone()).as_ref() != Some(&reason) {
            tracing::info!(address, reason, "cannot join a cluster yet; retrying");
        }
        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

/// Waits for an `init` request that can proceed, because no node in `--join` has a cluster.
async fn await_init(
    local: &Contact,
    join: &[String],
    peers: &Peers,
    mut requests: mpsc::Receiver<InitRequest>,
) -> (ClusterId, InitRequest) {
    while let Some(init) = requests.recv().await {
        let cluster = ClusterId(rand::random());
        // Announce the ID before querying the other nodes. Of two nodes that receive `init` concurrently, at least one
        // then sees the other.
        peers.set_cluster(Some(cluster));
        match check_join_list(local, join, &peers.dialer, cluster, init.timeout).await {
            Ok(()) => return (cluster, init),
            Err(error) => {
                peers.set_cluster(None);
                // The caller of `init` may have disconnected.
                let _ = init.reply.send(Err(error));
            }
        }
    }
    std::future::pending().await
}

/// Verifies that no node in `join` has a cluster, and that this node is one of them unless the list is empty.
async fn check_join_list(
    local: &Contact,
    join: &[String],
    dialer: &Dialer,
    proposed: ClusterId,
    timeout: Duration,
) -> Result<(), InitRejected> {
    let others = join.iter().filter(|address| **address != local.peer_address);
    let is_local = try_join_all(others.map(|address| confirm_no_cluster(dialer, address, proposed, timeout))).await?;
    // The other nodes look for a cluster only at these addresses. They would not find one that is created elsewhere,
    // and the next `init` would create a second.
    if join.is_empty() || join.contains(&local.peer_address) || is_local.contains(&true) {
        return Ok(());
    }
    Err(InitRejected::Failed(format!(
        "this node ({}) is not in its own --join list, so the other nodes would not find the cluster; run `flotilla \
         init` against one of the nodes in that list",
        local.peer_address
    )))
}

/// Waits until the node at `address` confirms that it has no cluster, and returns whether it is this node. Retries
/// because the node may still be starting, and fails on timeout because an unreachable node may have a cluster.
async fn confirm_no_cluster(
    dialer: &Dialer,
    address: &str,
    proposed: ClusterId,
    timeout: Duration,
) -> Result<bool, InitRejected> {
    let unreachable = |cause: &str| {
        format!(
            "cannot reach {address}, which may already have a cluster: {cause}; every node in --join must be running, \
             be listed by its peer address, and have certificates from the same CAs"
        )
    };
    let concurrent = || format!("the node at {address} is being initialized too; retry");
    let mut obstacle = unreachable("timed out");
    let confirmed = async {
        loop {
            obstacle = match request_root(dialer, address).await {
                // Our own cluster ID means that the address leads back to this node.
                Ok(other) if other.cluster_id == proposed.0[..] => return Ok(true),
                Ok(other) if other.cluster_id.is_empty() => return Ok(false),
                Ok(other) if !other.members.is_empty() => return Err(InitRejected::Joining),
                // A node that is only about to bootstrap has no members yet. Among such nodes, the lowest cluster ID
                // wins. The winner may still fail, so the others must not report that a cluster exists.
                Ok(other) if other.cluster_id < proposed.0[..] => return Err(InitRejected::Failed(concurrent())),
                Ok(_) => concurrent(),
                Err(status) => unreachable(status.message()),
            };
            tokio::time::sleep(BACKOFF_MIN).await;
        }
    };
    let result = tokio::time::timeout(timeout, confirmed).await;
    result.unwrap_or(Err(InitRejected::Failed(obstacle)))
}

/// Asks the nodes in `--join` for the current member addresses, for as long as this node cannot reach the registry or
/// any peer. That happens if the peers changed their addresses or the saved peer directory was lost. The registry
/// cannot help, because reading it requires reaching those peers.
pub(super) async fn rediscover_peers(registrar: Arc<Registrar>, join: Vec<String>) {
    let others = join.iter().filter(|address| **address != registrar.local.contact.peer_address);
    // Each address is retried on its own, so that a hung node does not delay the others.
    join_all(others.map(|address| rediscover_through(&registrar, address))).await;
}

async fn rediscover_through(Registrar { cluster, local }: &Registrar, address: &str) {
    let directory = &cluster.peers.directory;
    let is_alone = || directory.members().len() > 1 && cluster.peers.reachable().is_empty();
    let mut backoff = BACKOFF_MIN;
    while !cluster.registry_current.load(Ordering::Relaxed) || is_alone() {
        let response = request_root(&cluster.peers.dialer, address).await;
        match response.and_then(|response| trusted_members(response, cluster.id, local.store, directory)) {
            Ok(others) => directory.learn(others),
            Err(status) => {
                tracing::debug!(address, reason = status.message(), "cannot fetch member addresses; retrying");
            }
        }
        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

/// Returns the members in `response`, other than `local`, whose addresses this node should adopt.
pub(super) fn trusted_members(
    response: wire::RootResponse,
    cluster: ClusterId,
    local: StoreId,
    directory: &Directory,
) -> Result<Vec<Member>, Status> {
    if response.cluster_id != cluster.0[..] {
        return Err(Status::failed_precondition("the responding node is not a member of this cluster"));
    }
    // Accept an address only if its owner reported it to the responder directly, or if we have none. Otherwise it may
    // be as stale as ours.
    let is_trusted = |other: StoreId| response.presented.contains(&other.0) || directory.contact(other).is_none();
    let members = members(response.members)?.into_iter();
    Ok(members.filter(|member| member.store != local && is_trusted(member.store)).collect())
}

pub(super) fn members(members: Vec<wire::Member>) -> Result<Vec<Member>, Status> {
    members.into_iter().map(Member::try_from).collect::<Result<Vec<_>, _>>().map_err(|error| malformed(&error))
}

async fn request_join(
    dialer: &Dialer,
    address: &str,
    request: wire::JoinRequest,
) -> Result<wire::JoinResponse, Status> {
    with_timeout(async { PeerClient::new(connect(dialer, address).await?).join(request).await }).await
}

/// Fetches the cluster ID, the members and the meta1 descriptor that the node at `address` knows.
pub(super) async fn request_root(dialer: &Dialer, address: &str) -> Result<wire::RootResponse, Status> {
    with_timeout(async { PeerClient::new(connect(dialer, address).await?).root(wire::RootRequest {}).await }).await
}

async fn with_timeout<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
    match tokio::time::timeout(JOIN_TIMEOUT, call).await {
        Ok(response) => response.map(Response::into_inner),
        Err(_) => Err(Status::unavailable("request timed out")),
    }
}

fn accept_join_response(response: wire::JoinResponse, peers: &Peers) -> Result<Membership, Status> {
    let minimum = ClusterVersion(response.minimum_version);
    if minimum < ClusterVersion::INITIAL {
        return Err(Status::failed_precondition("the cluster runs an incompatible development build; check --join"));
    }
    let cluster = ClusterId::try_from(&response.cluster_id[..]).map_err(|error| malformed(&error))?;
    peers.directory.learn_removed(response.removed.into_iter().map(StoreId));
    peers.directory.learn(members(response.members)?);
    if response.store_id == 0 {
        return Err(Status::data_loss("join response has no store ID"));
    }
    peers.require_version(minimum);
    peers.set_cluster(Some(cluster));
    Ok(Membership::Join(cluster, StoreId(response.store_id)))
}

#[cfg(test)]
mod tests {
    use flotilla_types::StoreUuid;

    use super::*;
    use crate::peer::samples::local_contact;

    fn member(store: u8, port: u16) -> Member {
        Member { store: StoreId(u64::from(store)), uuid: StoreUuid([store; 16]), contact: local_contact(port) }
    }

    #[test]
    fn only_first_hand_addresses_replace_known_ones() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::open(dir.path()).unwrap();
        directory.learn((1..=4).map(|n| member(n, u16::from(n))).collect());
        let response = wire::RootResponse {
            cluster_id: vec![7u8; 16].into(),
            descriptor: None,
            members: [member(2, 20), member(3, 30), member(4, 40), member(5, 50)].iter().map(Into::into).collect(),
            presented: vec![2, 3],
        };
        let others = trusted_members(response, ClusterId([7; 16]), StoreId(1), &directory).unwrap();
        assert_eq!(others, [member(2, 20), member(3, 30), member(5, 50)]);
    }
}
