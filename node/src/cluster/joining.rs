//! How a fresh node becomes a member: it bootstraps a cluster on `flotilla init`, or joins one through the nodes in
//! `--join`.
//!
//! A node does exactly one of the two, once. Before it bootstraps, it verifies that no node in `--join` has a cluster,
//! so that a repeated or concurrent `init` cannot create a second one.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flotilla_proto::internal::{self as wire, peer_client::PeerClient};
use flotilla_types::{ClusterId, StoreId, nanoseconds};
use futures::future::try_join_all;
use tokio::sync::{mpsc, oneshot};
use tonic::{Response, Status};

use super::Cluster;
use crate::lock::lock;
use crate::peer::directory::Directory;
use crate::peer::member::{Contact, Member};
use crate::peer::{Peers, connect, malformed};
use crate::store::FreshDir;

/// Timeout for one node in `--join`, which may be waiting for the system range or still starting.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The reason why a node rejected `init`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InitRefused {
    /// The node already belongs to this cluster.
    #[error("this node belongs to cluster {0} already: a cluster is initialised once, through one node")]
    Member(ClusterId),
    /// The node is joining a cluster, or a node in `--join` has one or is bootstrapping one.
    #[error("this node joins the cluster that a node of --join belongs to, or begins at this moment")]
    Joining,
    /// Bootstrapping failed, for example because of a disk error or a shutdown.
    #[error("the cluster was not made: {0}")]
    Failed(String),
}

type InitAnswer = oneshot::Sender<Result<ClusterId, InitRefused>>;

/// Forwards `init` requests to [`become_member`] while the node is fresh, and rejects them afterwards.
pub struct InitHandler {
    state: Mutex<InitState>,
}

enum InitState {
    Open(mpsc::Sender<InitAnswer>),
    Joining,
    Member(ClusterId),
}

impl InitHandler {
    /// Returns a handler, and the receiver of its requests to pass to [`become_member`].
    #[must_use]
    pub fn new() -> (Self, mpsc::Receiver<InitAnswer>) {
        let (asks, asked) = mpsc::channel(1);
        (Self { state: Mutex::new(InitState::Open(asks)) }, asked)
    }

    /// Bootstraps a new cluster with this node as its first member.
    ///
    /// # Errors
    /// Fails if the node already belongs to a cluster or is joining one, or if bootstrapping fails.
    pub async fn init(&self) -> Result<ClusterId, InitRefused> {
        let (answer, outcome) = oneshot::channel();
        let asked = self.asks()?.try_send(answer);
        asked.map_err(|_| InitRefused::Failed("another init is under way".to_owned()))?;
        outcome.await.unwrap_or_else(|_| {
            // The request was dropped, perhaps because the node has joined a cluster meanwhile. If so, report that.
            self.asks()?;
            Err(InitRefused::Failed("another init came first, or the node stops".to_owned()))
        })
    }

    /// Returns the channel for `init` requests, or the reason why they are no longer accepted.
    fn asks(&self) -> Result<mpsc::Sender<InitAnswer>, InitRefused> {
        match &*lock(&self.state) {
            InitState::Open(asks) => Ok(asks.clone()),
            InitState::Joining => Err(InitRefused::Joining),
            InitState::Member(cluster) => Err(InitRefused::Member(*cluster)),
        }
    }

    /// Records that the node belongs to `cluster`, and rejects all later requests.
    pub fn close(&self, cluster: ClusterId) {
        *lock(&self.state) = InitState::Member(cluster);
    }

    fn joining(&self) {
        *lock(&self.state) = InitState::Joining;
    }
}

/// How a fresh node becomes a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Membership {
    /// The node bootstraps a new cluster.
    Begins(ClusterId),
    /// The node joins an existing cluster, which assigned it this store ID.
    Joins(ClusterId, StoreId),
}

/// Waits until an `init` request is accepted or the node has joined a cluster. The caller then creates the store and,
/// after an `init`, responds through the returned sender.
pub async fn become_member(
    fresh: &FreshDir,
    me: &Contact,
    join: &[String],
    peers: &Peers,
    desk: &InitHandler,
    asked: mpsc::Receiver<InitAnswer>,
) -> (Membership, Option<InitAnswer>) {
    tokio::select! {
        membership = be_taken_in(fresh, me, join, peers, desk) => (membership, None),
        (cluster, answer) = begin(me, join, peers, asked) => (Membership::Begins(cluster), Some(answer)),
    }
}

/// Sends join requests to the nodes in `--join`, with exponential backoff, until one succeeds.
async fn be_taken_in(fresh: &FreshDir, me: &Contact, join: &[String], peers: &Peers, desk: &InitHandler) -> Membership {
    let mut pause = PAUSE_MIN;
    let mut told = BTreeMap::new();
    loop {
        for address in join.iter().filter(|address| **address != me.peer_address) {
            let request = wire::JoinRequest {
                store_uuid: fresh.uuid().0.to_vec().into(),
                contact: Some(me.into()),
                max_offset_ns: nanoseconds(peers.max_offset()),
            };
            match ask(address, request).await.and_then(|answer| taken_in(answer, peers)) {
                Ok(membership) => {
                    desk.joining();
                    return membership;
                }
                Err(status) => {
                    let why = status.message().to_owned();
                    // Log only when the reason changes.
                    if told.insert(address, why.clone()).as_ref() != Some(&why) {
                        tracing::info!(address, why, "not taken into a cluster yet");
                    }
                }
            }
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// Waits for an `init` request that can proceed, because no node in `--join` has a cluster.
async fn begin(
    me: &Contact,
    join: &[String],
    peers: &Peers,
    mut asked: mpsc::Receiver<InitAnswer>,
) -> (ClusterId, InitAnswer) {
    while let Some(answer) = asked.recv().await {
        let cluster = ClusterId(rand::random());
        // Announce the ID before querying the other nodes. Of two nodes that receive `init` concurrently, at least one
        // then sees the other.
        peers.name_cluster(Some(cluster));
        let others = join.iter().filter(|address| **address != me.peer_address);
        match try_join_all(others.map(|address| has_none(address, cluster))).await {
            Ok(_) => return (cluster, answer),
            Err(refused) => {
                peers.name_cluster(None);
                // The caller of `init` may have disconnected.
                let _ = answer.send(Err(refused));
            }
        }
    }
    std::future::pending().await
}

/// Waits until the node at `address` confirms that it has no cluster. Retries because the node may still be starting,
/// and fails on timeout because an unreachable node may have one.
async fn has_none(address: &str, mine: ClusterId) -> Result<(), InitRefused> {
    let told = async {
        loop {
            match ask_root(address).await {
                // Our own cluster ID means that the address leads back to this node.
                Ok(other) if other.cluster_id.is_empty() || other.cluster_id == mine.0[..] => return Ok(()),
                // A node that is only about to bootstrap has no members yet. Among such nodes, the lowest cluster ID
                // wins.
                Ok(other) if !other.members.is_empty() || other.cluster_id < mine.0[..] => {
                    return Err(InitRefused::Joining);
                }
                _ => tokio::time::sleep(PAUSE_MIN).await,
            }
        }
    };
    tokio::time::timeout(JOIN_TIMEOUT, told).await.unwrap_or_else(|_| {
        Err(InitRefused::Failed(format!(
            "{address} does not answer as a node does, and may have one: start it first, or take it out of --join, which names \
             peer addresses"
        )))
    })
}

/// Asks the nodes in `--join` for the current member addresses, for as long as this node cannot reach the registry or
/// any peer. That happens if the peers changed their addresses or the saved peer directory was lost. The registry
/// cannot help, because reading it requires reaching those peers.
pub(super) async fn find_others(cluster: Arc<Cluster>, join: Vec<String>) {
    let (me, directory) = (&cluster.me, &cluster.peers.directory);
    let is_alone = || directory.members().len() > 1 && cluster.peers.reached().is_empty();
    let mut pause = PAUSE_MIN;
    while !join.is_empty() && (!cluster.entered.load(Ordering::Relaxed) || is_alone()) {
        for address in join.iter().filter(|address| **address != me.contact.peer_address) {
            match ask_root(address).await.and_then(|answer| others(answer, cluster.id, me.store, directory)) {
                Ok(others) => directory.learn(others),
                Err(status) => tracing::debug!(address, why = status.message(), "the others are not found yet"),
            }
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

fn others(
    answer: wire::RootResponse,
    cluster: ClusterId,
    me: StoreId,
    directory: &Directory,
) -> Result<Vec<Member>, Status> {
    if answer.cluster_id != cluster.0[..] {
        return Err(Status::failed_precondition("it is no member of this node's cluster"));
    }
    // Accept an address only if its owner reported it to the responder directly, or if we have none. Otherwise it may
    // be as stale as ours.
    let tells = |other: StoreId| answer.presented.contains(&other.0) || directory.contact(other).is_none();
    let members = members(answer.members)?.into_iter();
    Ok(members.filter(|member| member.store != me && tells(member.store)).collect())
}

fn members(told: Vec<wire::Member>) -> Result<Vec<Member>, Status> {
    told.into_iter().map(Member::try_from).collect::<Result<Vec<_>, _>>().map_err(|error| malformed(&error))
}

async fn ask(address: &str, request: wire::JoinRequest) -> Result<wire::JoinResponse, Status> {
    in_time(async { PeerClient::new(connect(address).await?).join(request).await }).await
}

async fn ask_root(address: &str) -> Result<wire::RootResponse, Status> {
    in_time(async { PeerClient::new(connect(address).await?).root(wire::RootRequest {}).await }).await
}

async fn in_time<T>(asked: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
    match tokio::time::timeout(JOIN_TIMEOUT, asked).await {
        Ok(answer) => answer.map(Response::into_inner),
        Err(_) => Err(Status::unavailable("it did not answer in time")),
    }
}

fn taken_in(answer: wire::JoinResponse, peers: &Peers) -> Result<Membership, Status> {
    let cluster = ClusterId::try_from(&answer.cluster_id[..]).map_err(|error| malformed(&error))?;
    peers.directory.learn(members(answer.members)?);
    if answer.store_id == 0 {
        return Err(Status::data_loss("the cluster gave no number"));
    }
    peers.name_cluster(Some(cluster));
    Ok(Membership::Joins(cluster, StoreId(answer.store_id)))
}

#[cfg(test)]
mod tests {
    use flotilla_types::StoreUuid;

    use super::*;

    fn member(store: u8, port: u16) -> Member {
        Member { store: StoreId(u64::from(store)), uuid: StoreUuid([store; 16]), contact: Contact::local(port) }
    }

    #[test]
    fn where_nodes_have_said_themselves_that_they_are_is_believed_and_what_others_remember_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::open(dir.path()).unwrap();
        directory.learn((1..=4).map(|n| member(n, u16::from(n))).collect());
        let answer = wire::RootResponse {
            cluster_id: vec![7u8; 16].into(),
            descriptor: None,
            members: [member(2, 20), member(3, 30), member(4, 40), member(5, 50)].iter().map(Into::into).collect(),
            presented: vec![2, 3],
        };
        let others = others(answer, ClusterId([7; 16]), StoreId(1), &directory).unwrap();
        assert_eq!(others, [member(2, 20), member(3, 30), member(5, 50)]);
    }
}
