//! The entry points: [`Etcd`] for a process, [`Endpoint`] for one of its ports, and [`Session`] for a client.

mod forward;
mod members;
mod recipes;
mod session;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::Router;
use flotilla_types::budget::{Budget, Consumer};
use flotilla_types::stable_hash;
use futures::future::{BoxFuture, join, join_all};
use parking_lot::Mutex;
use prost::Message;

use self::forward::Forwarder;
pub use self::session::Session;
use crate::command::{CommandResult, PeerRequest, PeerResponse};
use crate::log::Log;
use crate::protocol::{Member, MemberListResponse, ResponseHeader, StatusResponse};
use crate::records::{Head, encode};
use crate::sequencer::Host;
use crate::watch::LEADER_TIMEOUT;
use crate::{Caller, Code, EtcdConfig, EtcdError, EtcdPeers, KeyspaceName, Result};

/// The version of etcd that Flotilla reports. Kubernetes relies on progress notifications only from 3.5.13 on.
pub const VERSION: &str = "3.6.0";

/// The interval between heartbeats, normally and while they fail.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const HEARTBEAT_RETRY_INTERVAL: Duration = Duration::from_millis(200);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);
/// For how long an endpoint without a stored record stays in the member list after the sequencer has last reported it.
/// A new sequencer does not know all endpoints at once.
const MEMBER_RETENTION: Duration = Duration::from_secs(10);
/// Maximum number of an endpoint's commands in flight. Streams send many at a time, and could otherwise fill the
/// sequencer's queue, which all users share.
const COMMANDS_MAX: usize = 8192;

/// A process's part in the etcd API. Every node needs one, because any node may have to run a sequencer. Cloning is
/// cheap.
#[derive(Clone)]
pub struct Etcd {
    router: Router,
    peers: Arc<dyn EtcdPeers>,
    budget: Budget,
    /// The memory for log entries and cached rows, of which each keyspace has a share.
    keyspace_memory: Budget,
    config: EtcdConfig,
    /// The keyspaces that have an endpoint or a sequencer in this process.
    hosts: Arc<Mutex<BTreeMap<KeyspaceName, Weak<Host>>>>,
}

impl Etcd {
    /// Creates the service. Results and watchers are charged to their users' shares of `budget`, in bytes.
    #[must_use]
    pub fn new(router: Router, peers: Arc<dyn EtcdPeers>, budget: Budget, config: EtcdConfig) -> Self {
        let keyspace_memory = router.memory().child("etcd_keyspaces", config.all_keyspaces_bytes);
        Self { router, peers, budget, keyspace_memory, config, hosts: Arc::default() }
    }

    /// Creates an endpoint that clients reach at `client_url`. It creates the keyspace if that does not exist.
    ///
    /// The caller must poll [`Endpoint::run`].
    #[must_use]
    pub fn endpoint(&self, keyspace: &KeyspaceName, member_name: String, client_url: String) -> Endpoint {
        let host = self.host(keyspace);
        Endpoint(Arc::new(EndpointState {
            forwarder: Arc::new(Forwarder::new(Arc::clone(&host), Arc::clone(&self.peers))),
            host,
            budget: self.budget.clone(),
            commands: Budget::new(COMMANDS_MAX),
            member: member(member_name, client_url),
            membership: Mutex::default(),
            acknowledged_revision: AtomicI64::new(0),
        }))
    }

    /// Handles a request of [`EtcdPeers::call`]. It ends by itself, at the latest after the timeouts of its commands.
    ///
    /// # Errors
    /// Fails, without any effect, if the request cannot be decoded.
    pub fn serve_peer(&self, request: Bytes) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move {
            let invalid = |message: String| EtcdError::rejected(Code::InvalidArgument, message);
            let mut request = PeerRequest::decode(request).map_err(|error| invalid(error.to_string()))?;
            if let Some(relay) = request.relay.take() {
                return Ok(forward::relay(&self.router, &*self.peers, relay, &request).await);
            }
            let PeerRequest { keyspace, commands, member, .. } = request;
            let (host, now) = (self.host(&keyspace.parse().map_err(invalid)?), self.router.clock().mono());
            let members = member.map(|member| host.heartbeat(member, false)).unwrap_or_default();
            let outcomes = commands.into_iter().map(|command| {
                let deadline = now.saturating_add(Duration::from_millis(command.timeout_ms));
                host.submit(command, deadline)
            });
            let results = join_all(outcomes).await.into_iter().map(|outcome| CommandResult { outcome: Some(outcome) });
            Ok(encode(&PeerResponse { results: results.collect(), members, not_sent: None }))
        })
    }

    fn host(&self, keyspace: &KeyspaceName) -> Arc<Host> {
        let mut hosts = self.hosts.lock();
        hosts.get(keyspace).and_then(Weak::upgrade).unwrap_or_else(|| {
            // No user has such a name.
            let share = self.keyspace_memory.share(&Consumer::user(&format!("\0{keyspace}"), false));
            let log = Log::new(self.router.clone(), keyspace.clone(), self.config, share);
            let host = Arc::new(Host::new(log, self.budget.clone(), self.peers.local_store()));
            hosts.retain(|_, host| host.strong_count() > 0);
            hosts.insert(keyspace.clone(), Arc::downgrade(&host));
            host
        })
    }
}

fn member(name: String, client_url: String) -> Member {
    let identity = name.bytes().chain([0]).chain(client_url.bytes());
    let id = identity.fold(0, |hash, byte| stable_hash(hash, byte.into())).max(1);
    Member { id, name, client_ur_ls: vec![client_url], ..Member::default() }
}

/// Serves one keyspace on one port. To clients it is a member of an etcd cluster. Cloning is cheap.
#[derive(Clone)]
pub struct Endpoint(Arc<EndpointState>);

struct EndpointState {
    host: Arc<Host>,
    forwarder: Arc<Forwarder>,
    budget: Budget,
    commands: Budget,
    member: Member,
    membership: Mutex<Membership>,
    /// The highest revision in a response of this endpoint. Even a stale read is not older.
    acknowledged_revision: AtomicI64,
}

/// What the heartbeats and [`Etcd::follow_members`] have found out.
#[derive(Default)]
struct Membership {
    /// The endpoints, with the monotonic time at which each was last reported.
    members: BTreeMap<u64, (Member, Duration)>,
    /// The ports of the other nodes, whether or not they are running. `None` until they have been read.
    stored: Option<Vec<Member>>,
    /// The endpoint that is reported as the leader, and the monotonic time of the heartbeat that named it.
    leader: Option<(u64, Duration)>,
    /// Why the last heartbeat or read of the head has failed.
    problem: Option<EtcdError>,
}

impl Endpoint {
    /// Returns the name of the keyspace.
    #[must_use]
    pub fn keyspace(&self) -> &KeyspaceName {
        self.log().name()
    }

    /// Returns the time on the clock that deadlines refer to.
    #[must_use]
    pub fn mono(&self) -> Duration {
        self.log().mono()
    }

    /// Returns the API for one client.
    #[must_use]
    pub fn session(&self, caller: Arc<dyn Caller>) -> Session {
        Session::new(self.clone(), caller)
    }

    /// Keeps the sequencer running and the view current, until the future is dropped.
    pub async fn run(&self) -> Infallible {
        let follow = self.log().follow(|| !self.0.host.is_serving());
        Box::pin(join(self.send_heartbeats(), follow)).await.0
    }

    async fn send_heartbeats(&self) -> Infallible {
        let (log, state) = (self.log(), &self.0);
        loop {
            let deadline = log.mono() + HEARTBEAT_TIMEOUT;
            let (members, current) =
                join(state.forwarder.heartbeat(state.member.clone(), deadline), log.sync(deadline)).await;
            if let Ok(current) = &current {
                let keyspace = [("keyspace", log.name().to_string())];
                metrics::gauge!("flotilla_etcd_revision", &keyspace).set(current.head.revision as f64);
                metrics::gauge!("flotilla_etcd_compact_revision", &keyspace)
                    .set(current.head.compact_revision.max(0) as f64);
            }
            let is_healthy = state.membership.lock().record(members, current.err(), log.mono());
            log.release_old_snapshots();
            log.router().clock().sleep(if is_healthy { HEARTBEAT_INTERVAL } else { HEARTBEAT_RETRY_INTERVAL }).await;
        }
    }

    /// Checks that this endpoint has recently reached the sequencer and read the log. Sends no request.
    ///
    /// # Errors
    /// Returns `Unavailable` with the cause if it has not.
    pub fn check_health(&self) -> Result<()> {
        let membership = self.0.membership.lock();
        if self.leader(&membership).is_some() {
            return Ok(());
        }
        Err(EtcdError::Unavailable(match &membership.problem {
            Some(EtcdError::Unavailable(reason)) => reason.clone(),
            _ => "its sequencer does not respond".to_owned(),
        }))
    }

    fn leader(&self, membership: &Membership) -> Option<u64> {
        let (id, confirmed_at) = membership.leader?;
        (self.mono().saturating_sub(confirmed_at).max(self.log().staleness()) <= LEADER_TIMEOUT).then_some(id)
    }

    /// Returns the header for a response that reads no keys. It is up to a second old.
    #[must_use]
    pub fn header(&self) -> ResponseHeader {
        let header = self.header_of(&self.log().current().map(|current| current.head).unwrap_or_default());
        ResponseHeader { revision: header.revision.max(self.0.acknowledged_revision.load(Ordering::Relaxed)), ..header }
    }

    /// Returns whether [`Self::member_list`] includes the nodes that are not running.
    #[must_use]
    pub fn knows_members(&self) -> bool {
        self.0.membership.lock().stored.is_some()
    }

    /// Lists the keyspace's ports on all nodes of the cluster, and on the gateways that were recently running.
    #[must_use]
    pub fn member_list(&self) -> MemberListResponse {
        let members: BTreeMap<_, _> = {
            let membership = self.0.membership.lock();
            let running = membership.members.values().map(|(member, _)| member).chain([&self.0.member]);
            running.chain(membership.stored.iter().flatten()).map(|member| (member.id, member.clone())).collect()
        };
        MemberListResponse { header: Some(self.header()), members: members.into_values().collect() }
    }

    /// Returns the status without the sizes. The leader is an endpoint on the sequencer's node if there is one.
    #[must_use]
    pub fn status(&self) -> StatusResponse {
        let (header, index) = (self.header(), self.log().current().map_or(0, |current| current.head.index));
        let leader = self.leader(&self.0.membership.lock());
        StatusResponse {
            header: Some(header),
            version: VERSION.to_owned(),
            leader: leader.unwrap_or_default(),
            raft_index: index,
            raft_term: header.raft_term,
            raft_applied_index: index,
            errors: Vec::from_iter(leader.is_none().then(|| EtcdError::NO_LEADER.to_string())),
            ..StatusResponse::default()
        }
    }

    fn log(&self) -> &Log {
        &self.0.host.log
    }

    fn header_of(&self, head: &Head) -> ResponseHeader {
        ResponseHeader { member_id: self.0.member.id, ..head.response_header() }
    }
}

impl Membership {
    /// Records the results of a heartbeat and of a read of the head, and returns whether both have succeeded.
    fn record(&mut self, members: Result<Vec<Member>>, read_error: Option<EtcdError>, now: Duration) -> bool {
        self.problem = read_error.or(members.as_ref().err().cloned());
        let members = members.unwrap_or_default();
        let Some(leader) = members.first() else { return false };
        self.leader = Some((leader.id, now));
        self.members.extend(members.into_iter().map(|member| (member.id, (member, now))));
        self.members.retain(|_, (_, seen_at)| now.saturating_sub(*seen_at) < MEMBER_RETENTION);
        self.problem.is_none()
    }
}
