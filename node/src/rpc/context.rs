//! The interface through which the gRPC services reach the rest of the node. `run` implements it, so that `rpc` does
//! not depend on the store or on cluster membership.

use std::sync::Arc;
use std::time::Duration;

use flotilla_coordination::Coordinator;
use flotilla_etcd::Etcd;
use flotilla_kv::{KvError, Router};
use flotilla_placement::Membership;
use flotilla_range::raftstore::RangeStatus;
use flotilla_sql_lite::{ActivityQuery, ClusterActivity, Engine};
use flotilla_system::placement::PlacementHandle;
use flotilla_system::settings::Assignment;
use flotilla_system::versions::Versions;
use flotilla_types::{
    CheckId, ClusterId, Locality, LogIndex, NodeId, PeerStatus, RangeId, ReplicaHash, StoreId, Term, Timestamp,
};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use thiserror::Error;
use tonic::Status;
use tonic::transport::Channel;

use crate::auth::Throttle;
use crate::backup::NodeBackups;
use crate::cluster::Recovery;
use crate::system::{CatalogCache, NodeLifecycle, System};

/// The names and values of configuration fields.
pub type ConfigSummary = Vec<(&'static str, String)>;

/// The node's state and cluster operations, as needed by the gRPC services. Deadlines are on the node's monotonic
/// clock.
pub trait NodeContext: Send + Sync + 'static {
    /// Returns the cluster ID and node ID, or `None` if the node does not belong to a cluster yet. On a gateway, the
    /// node ID is [`NodeId::GATEWAY`].
    fn identity(&self) -> Option<(ClusterId, NodeId)>;
    /// Returns the advertised address if this process is a gateway, and `None` on a node.
    fn gateway_address(&self) -> Option<&str>;
    /// Returns the KV router, or `None` if the store is not open yet or the clock is not trusted.
    fn router(&self) -> Option<Router>;
    /// Returns the configured duration of store liveness support, or `None` on a gateway.
    fn support_duration(&self) -> Option<Duration>;
    /// Returns the settings, events and jobs, or `None` if the store is not open yet.
    fn system(&self) -> Option<System>;
    /// Returns the access to sessions, locks, queues and topics, or `None` if the store is not open yet.
    fn coordinator(&self) -> Option<Coordinator>;
    /// Returns the SQL engine, or `None` if the store is not open yet. It exists whether or not there is a SQL port.
    fn sql_engine(&self) -> Option<Engine>;
    /// Returns the activity of this process alone, which is empty if the store is not open yet.
    fn own_activity(&self, query: ActivityQuery) -> BoxFuture<'static, ClusterActivity>;
    /// Returns the access to etcd keyspaces, or `None` if the store is not open yet. It needs no etcd port.
    fn etcd(&self) -> Option<Etcd>;
    /// Returns the access to backups, or `None` on a gateway or if the store is not open yet.
    fn backups(&self) -> Option<NodeBackups>;
    /// Returns the cached users, roles and grants. The cache exists before the store does.
    fn catalog(&self) -> &Arc<CatalogCache>;
    /// Returns the count of failed logins, which gRPC and SQL share.
    fn login_throttle(&self) -> &Arc<Mutex<Throttle>>;
    /// Returns the access to the memberships of all nodes, or `None` if the store is not open yet.
    fn lifecycle(&self) -> Option<Arc<NodeLifecycle>>;
    /// Returns the node's part in a recovery, or `None` on a gateway and if the store is not open yet.
    fn recovery(&self) -> Option<Arc<Recovery>>;
    /// Returns the access to the cluster version, or `None` if the store is not open yet.
    fn versions(&self) -> Option<Arc<Versions>>;
    /// Returns the reason why the node is not ready, or `None` if it is. This backs `/readyz` and the gRPC health
    /// service. A node that is catching up, draining, decommissioning or cut off has a reason, but still accepts
    /// requests.
    fn not_serving(&self) -> Option<String>;
    /// Returns the reason why this process can send no request to any range: it is a gateway that is cut off from the
    /// cluster, or a node whose log disk is stalled.
    fn cut_off(&self) -> Option<String>;
    /// Returns the number of replicas on this node, and how many of them are leaders.
    fn counts(&self) -> BoxFuture<'static, (u64, u64)>;
    /// Returns the current HLC timestamp, or `None` if the clock cannot be read.
    fn timestamp(&self) -> Option<Timestamp>;
    /// Bootstraps a new cluster with this node as its first member and `settings` in effect. `timeout` limits the wait
    /// for the nodes in `--join`.
    fn init(&self, settings: Vec<Assignment>, timeout: Duration) -> BoxFuture<'static, Result<ClusterId, InitError>>;
    /// Lists the nodes of the cluster, including this one and those that were removed. Contacts none of them, and so
    /// omits their counts. The list is empty if the store is not open yet.
    fn members(&self) -> Vec<NodeView>;
    /// Lists the same nodes as [`NodeContext::members`], with the counts of those that respond by `deadline`.
    fn nodes(&self, deadline: Duration) -> BoxFuture<'static, Result<Vec<NodeView>, KvError>>;
    /// Returns the client address of `node`, or `None` if this node does not know it.
    fn client_address(&self, node: NodeId) -> Option<String>;
    /// Returns the handle of this node's placement runner, or `None` if the store is not open yet.
    fn placement(&self) -> Option<PlacementHandle>;
    /// Opens a gRPC connection to the peer port of `node`.
    fn connect(&self, node: NodeId) -> BoxFuture<'static, Result<Channel, Status>>;
    /// Returns the configuration of this process, without credentials.
    fn config(&self) -> &ConfigSummary;
    /// Returns the reachability of the other members, as seen from this process.
    fn peer_statuses(&self) -> Vec<PeerStatus>;
    /// Returns the full status of the local replicas. Waits for the raftstore, so the caller needs a timeout.
    fn replica_statuses(&self) -> BoxFuture<'static, Vec<RangeStatus>>;
    /// Allocates an unused range ID.
    fn next_range_id(&self, deadline: Duration) -> BoxFuture<'static, Result<RangeId, KvError>>;
    /// Fetches the status of all replicas on `node`.
    fn replicas(&self, node: NodeId, deadline: Duration) -> BoxFuture<'static, Result<Vec<ReplicaView>, String>>;
    /// Fetches the hash that the replica on `store` computed for a consistency check, which must have been proposed
    /// already.
    fn hash(
        &self,
        store: StoreId,
        range: RangeId,
        check: CheckId,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<ReplicaHash, String>>;
}

/// The reason why a node did not bootstrap a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum InitError {
    /// The node already belongs to a cluster, or is joining one.
    #[error("{0}")]
    Already(String),
    /// The process is a gateway.
    #[error("{0}")]
    Gateway(String),
    /// Bootstrapping failed.
    #[error("{0}")]
    Failed(String),
}

/// The status of a node, as seen from this one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeView {
    /// ID of the node.
    pub node: NodeId,
    /// Address on which the node serves clients.
    pub address: String,
    /// Failure domains of the node.
    pub locality: Locality,
    /// Whether the node is this one, or is reachable from it.
    pub live: bool,
    /// The stage of the node's lifecycle.
    pub membership: Membership,
    /// Software version of the node, if known.
    pub version: Option<String>,
    /// Number of replicas and of leaders on the node, if it responded.
    pub counts: Option<(u64, u64)>,
}

/// The status of a replica, as reported by its store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaView {
    /// The range that the replica belongs to.
    pub range: RangeId,
    /// Whether the replica is the leader and may serve requests.
    pub leads: bool,
    /// Index of the last applied log entry.
    pub applied: LogIndex,
    /// Current Raft term.
    pub term: Term,
    /// Approximate size of the replica's data, in bytes, or `None` if it has not been measured yet.
    pub bytes: Option<u64>,
    /// The stores that are named as holders of read leases.
    pub read_lease_holders: Vec<StoreId>,
}
