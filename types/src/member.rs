//! The description of a cluster member.

use crate::{Locality, StoreId, StoreUuid, VersionRange};

/// The addresses, locality and version that a node advertises.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Contact {
    /// The `host:port` for other nodes.
    pub peer_address: String,
    /// The `host:port` for clients.
    pub client_address: String,
    /// The `host:port` of the HTTP endpoints.
    pub http_address: String,
    /// The node's position in the hierarchy of failure domains.
    pub locality: Locality,
    /// The node's software version.
    pub version: String,
    /// The cluster versions that the node's binary supports.
    pub versions: VersionRange,
}

/// A node that has joined the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The id of the node's store, which also identifies the node.
    pub store: StoreId,
    /// The UUID of the node's store directory.
    pub uuid: StoreUuid,
    /// The node's addresses and locality.
    pub contact: Contact,
}
