//! The handshake that opens every stream between nodes. It verifies that both nodes belong to the same cluster and use
//! the same maximum clock offset, that they have a protocol version in common, that the caller was not removed from
//! the cluster, and that its store directory was not copied or rolled back.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_proto::convert::WireError;
use flotilla_proto::internal as wire;
use flotilla_storage::log::LogSeq;
use flotilla_types::{ClusterId, ClusterVersion, Contact, Member, StoreId, StoreUuid, VersionRange, nanoseconds};
use parking_lot::Mutex;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};

use super::directory::{Directory, HandshakeError};
use crate::store::Identity;

/// Metadata key that marks a rejection as fencing. Its value is [`Fence::as_str`].
const FENCED: &str = "flotilla-fenced";
/// Precedes the caller's store UUID in the `user-agent` header of RPCs between members.
const USER_AGENT_PREFIX: &str = "flotilla-store/";

/// The reason why a rejected process must exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fence {
    /// Its store directory is a copy, was rolled back, is not the registered one, or was opened by a binary that
    /// is too old for the cluster.
    WrongDirectory,
    /// Its store was removed from the cluster.
    Removed,
}

impl Fence {
    /// Returns the fence that `status` carries, if any.
    pub(crate) fn of(status: &Status) -> Option<Self> {
        let value = status.metadata().get(FENCED).filter(|_| status.code() == Code::FailedPrecondition)?;
        Some(if *value == Self::Removed.as_str() { Self::Removed } else { Self::WrongDirectory })
    }

    const fn as_str(self) -> &'static str {
        match self {
            Self::WrongDirectory => "1",
            Self::Removed => "removed",
        }
    }

    fn status(self, message: String) -> Status {
        let mut status = Status::failed_precondition(message);
        status.metadata_mut().insert(FENCED, MetadataValue::from_static(self.as_str()));
        status
    }
}

/// The information that this node sends in its handshakes.
#[derive(Debug, Clone)]
pub(super) struct LocalNode {
    pub(super) identity: Identity,
    /// Number of times that the store has been started, including this run.
    pub(super) boot: u32,
    /// Chosen at random at process start. It distinguishes two processes with the same boot count.
    pub(super) nonce: u64,
    /// Sequence number of the last log batch that was recovered at startup.
    pub(super) recovered: LogSeq,
    pub(super) contact: Contact,
    pub(super) max_offset: Duration,
}

/// A peer whose handshake was accepted.
#[derive(Debug, Clone, Copy)]
pub(super) struct Caller {
    /// [`StoreId::GATEWAY`] for a gateway.
    pub(super) store: StoreId,
    pub(super) boot: u32,
    /// The newest protocol version that both ends support.
    pub(super) version: ClusterVersion,
}

impl LocalNode {
    /// Builds the handshake for a connection to store `target`.
    pub(super) fn handshake(&self, target: StoreId) -> wire::Handshake {
        wire::Handshake {
            cluster_id: self.identity.cluster.0.to_vec().into(),
            store_uuid: self.identity.uuid.0.to_vec().into(),
            store_id: self.identity.store.0,
            boot: self.boot,
            nonce: self.nonce,
            contact: Some((&self.contact).into()),
            max_offset_ns: nanoseconds(self.max_offset),
            called_store_id: target.0,
            recovered: self.recovered.0,
            gateway: self.is_gateway(),
            bulk: false,
        }
    }

    pub(super) fn is_gateway(&self) -> bool {
        self.identity.store == StoreId::GATEWAY
    }

    /// Returns the `user-agent` header that identifies this node in RPCs without a handshake.
    pub(super) fn user_agent(&self) -> String {
        format!("{USER_AGENT_PREFIX}{}", self.identity.uuid)
    }

    pub(super) fn member(&self) -> Member {
        Member { store: self.identity.store, uuid: self.identity.uuid, contact: self.contact.clone() }
    }

    /// Validates a caller's handshake, and records it in `directory`. `minimum` is the cluster's minimum version.
    pub(super) fn admit(
        &self,
        handshake: Option<wire::Handshake>,
        minimum: ClusterVersion,
        directory: &Directory,
    ) -> Result<Caller, Status> {
        let handshake = handshake.ok_or_else(|| malformed(&WireError::new("the first frame has no handshake")))?;
        let cluster = ClusterId::try_from(&handshake.cluster_id[..]).map_err(|error| malformed(&error))?;
        let uuid = StoreUuid::try_from(&handshake.store_uuid[..]).map_err(|error| malformed(&error))?;
        let contact = handshake.contact.ok_or_else(|| malformed(&WireError::new("the caller's contact is missing")))?;
        let contact = Contact::try_from(contact).map_err(|error| malformed(&error))?;
        if cluster != self.identity.cluster {
            return Err(Status::failed_precondition(format!(
                "this node belongs to cluster {}, the caller to cluster {cluster}; check the caller's --join",
                self.identity.cluster
            )));
        }
        check_offset(handshake.max_offset_ns, self.max_offset)?;
        check_minimum(contact.versions.max, minimum)?;
        let version = negotiate(self.contact.versions, contact.versions)?;
        let store = if handshake.gateway { StoreId::GATEWAY } else { StoreId(handshake.store_id) };
        if store == self.identity.store && uuid == self.identity.uuid {
            return Err(Status::already_exists(format!(
                "the caller claims to be {store}, which is this node: either it runs on a copy of this node's \
                 directory, or another node's address points to this node"
            )));
        }
        // Record the handshake even if it was meant for another node. If both nodes have changed addresses, this is how
        // they find each other.
        if !handshake.gateway {
            let (member, recovered) = (Member { store, uuid, contact }, LogSeq(handshake.recovered));
            let recorded = directory.record_handshake(member, handshake.boot, handshake.nonce, recovered);
            recorded.map_err(|error| rejection(&error))?;
        }
        let target = StoreId(handshake.called_store_id);
        if target != self.identity.store {
            return Err(Status::not_found(format!(
                "{store} tried to reach {target}, but this address now belongs to {}",
                self.identity.store
            )));
        }
        Ok(Caller { store, boot: handshake.boot, version })
    }
}

#[cfg(any(test, feature = "fuzzing"))]
impl LocalNode {
    /// Returns store `n` of a test cluster, listening on a loopback port.
    pub(super) fn local(n: u8, port: u16) -> Self {
        let identity = Identity { cluster: ClusterId([1; 16]), uuid: StoreUuid([n; 16]), store: StoreId(u64::from(n)) };
        let (contact, recovered) = (super::samples::local_contact(port), LogSeq(0));
        Self { identity, boot: 1, nonce: 1, recovered, contact, max_offset: Duration::ZERO }
    }
}

/// The rejections that have been logged. A rejected caller keeps retrying, and would otherwise flood the log.
#[derive(Default)]
pub(super) struct RejectionLog(Mutex<BTreeSet<(StoreId, String)>>);

impl RejectionLog {
    /// Maximum number of entries. When it is reached the set is cleared, and rejections are logged again.
    const MAX: usize = 1024;
    /// Number of characters of a reason that are kept. The limit bounds memory, because a reason may quote the caller's
    /// input.
    const REASON_CHARS_MAX: usize = 256;

    /// Records a rejection, and returns whether it has not been logged yet.
    pub(super) fn is_new(&self, caller: StoreId, reason: &str) -> bool {
        let mut logged = self.0.lock();
        if logged.len() >= Self::MAX {
            logged.clear();
        }
        logged.insert((caller, reason.chars().take(Self::REASON_CHARS_MAX).collect()))
    }
}

/// Verifies that a caller uses the same maximum clock offset. Uncertainty intervals and leases are only safe if all
/// nodes agree on it.
pub(crate) fn check_offset(remote_ns: u64, local_offset: Duration) -> Result<(), Status> {
    if remote_ns == nanoseconds(local_offset) {
        return Ok(());
    }
    let remote_offset = Duration::from_nanos(remote_ns);
    Err(Status::failed_precondition(format!(
        "this node runs with --max-offset {local_offset:?}, the caller with {remote_offset:?}: it must be the same on \
         all nodes"
    )))
}

/// Returns the newest protocol version that both ends of a connection support.
fn negotiate(local: VersionRange, caller: VersionRange) -> Result<ClusterVersion, Status> {
    local.negotiate(caller).ok_or_else(|| {
        let oldest = caller.min;
        Status::failed_precondition(format!(
            "this node supports cluster versions {local}, but the caller needs at least {oldest}; upgrade this node"
        ))
    })
}

/// Fences a caller whose `version` is older than the cluster's `minimum`. Its store directory normally keeps it from
/// starting, but a gateway has none, and a node may have been rolled back while the upgrade was being finalized.
pub(super) fn check_minimum(version: ClusterVersion, minimum: ClusterVersion) -> Result<(), Status> {
    if version >= minimum {
        return Ok(());
    }
    Err(Fence::WrongDirectory.status(format!(
        "the cluster was upgraded to version {minimum}, but this binary supports only version {version}; install a \
         newer one"
    )))
}

/// Converts a handshake error to a gRPC status. Every error except an unknown store fences the caller.
pub(crate) fn rejection(error: &HandshakeError) -> Status {
    match error {
        HandshakeError::Unknown(_) => Status::unavailable(error.to_string()),
        HandshakeError::Removed(_) => Fence::Removed.status(error.to_string()),
        HandshakeError::OtherDirectory { .. } | HandshakeError::Copy { .. } | HandshakeError::Rewound { .. } => {
            Fence::WrongDirectory.status(error.to_string())
        }
    }
}

/// Rejects an RPC if its caller identifies itself as a removed store. A node that is not a member yet does not identify
/// itself. Like the handshake, this guards against mistakes and not against attackers.
pub(super) fn check_caller(request: Request<()>, directory: &Directory) -> Result<Request<()>, Status> {
    let agent = request.metadata().get("user-agent").and_then(|agent| agent.to_str().ok()).unwrap_or_default();
    if let Some(uuid) = agent.split(' ').find_map(|product| product.strip_prefix(USER_AGENT_PREFIX)?.parse().ok()) {
        directory.check_not_removed(uuid).map_err(|removed| rejection(&removed.into()))?;
    }
    Ok(request)
}

/// Encodes a rejection for the Raft connection, which does not use gRPC.
pub(super) fn rejection_to_wire(status: &Status) -> wire::Rejection {
    let fence = Fence::of(status);
    wire::Rejection {
        code: status.code().into(),
        message: status.message().to_owned(),
        fenced: fence.is_some(),
        removed: fence == Some(Fence::Removed),
    }
}

/// Decodes a rejection that [`rejection_to_wire`] encoded.
pub(super) fn rejection_from_wire(rejection: wire::Rejection) -> Status {
    match rejection {
        wire::Rejection { removed: true, message, .. } => Fence::Removed.status(message),
        wire::Rejection { fenced: true, message, .. } => Fence::WrongDirectory.status(message),
        wire::Rejection { code, message, .. } => Status::new(code.into(), message),
    }
}

pub(crate) fn malformed(error: &dyn std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fence_survives_the_raft_connection() {
        for fence in [Fence::WrongDirectory, Fence::Removed] {
            let received = rejection_from_wire(rejection_to_wire(&fence.status("reason".to_owned())));
            assert_eq!((Fence::of(&received), received.message()), (Some(fence), "reason"));
        }
        assert_eq!(Fence::of(&rejection_from_wire(rejection_to_wire(&Status::failed_precondition("")))), None);
    }

    #[test]
    fn versions_are_negotiated_and_a_binary_that_is_too_old_is_fenced() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::open(dir.path()).unwrap();
        let node = |n, (min, max)| {
            let mut node = LocalNode::local(n, n.into());
            node.contact.versions = VersionRange::new(min, max);
            node
        };
        directory.learn(vec![node(2, (1, 1)).member()]);
        let admit = |local, caller, minimum, gateway| {
            let handshake = wire::Handshake { gateway, ..node(2, caller).handshake(StoreId(1)) };
            let admitted = node(1, local).admit(Some(handshake), ClusterVersion(minimum), &directory);
            admitted.map(|caller| caller.version.0).map_err(|status| Fence::of(&status))
        };
        assert_eq!(admit((1, 2), (1, 1), 1, false), Ok(1));
        assert_eq!(admit((1, 2), (2, 3), 2, false), Ok(2));
        assert_eq!(admit((1, 2), (1, 1), 2, false), Err(Some(Fence::WrongDirectory)));
        assert_eq!(admit((1, 2), (3, 4), 2, false), Err(None));
        assert_eq!(admit((1, 2), (1, 2), 1, true), Ok(2));
        assert_eq!(admit((1, 1), (2, 2), 1, true), Err(None));

        // Development builds advertised no versions, or some from 1 to 8.
        let binary = (VersionRange::BINARY.min.0, VersionRange::BINARY.max.0);
        for development in [(0, 0), (1, 2), (1, 6), (8, 8)] {
            assert_eq!(admit(binary, development, binary.0, false), Err(Some(Fence::WrongDirectory)));
            assert_eq!(admit(development, binary, 1, false), Err(None));
        }
    }

    #[test]
    fn rejection_is_logged_once_per_caller_and_reason() {
        let rejections = RejectionLog::default();
        for (caller, reason) in [(2, "unknown"), (3, "unknown"), (3, "wrong address")] {
            assert!(rejections.is_new(StoreId(caller), reason));
            assert!(!rejections.is_new(StoreId(caller), reason));
        }
        for caller in 0..5000 {
            rejections.is_new(StoreId(caller), "many");
            assert!(rejections.0.lock().len() <= RejectionLog::MAX);
        }
    }
}
