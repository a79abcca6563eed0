//! The requests that an endpoint sends to the sequencer, and their results.

use std::collections::BTreeSet;

use flotilla_types::budget::Consumer;
use flotilla_types::stable_hash;
use prost::{Message, Oneof};

use crate::eval::{operations, visit_txns};
use crate::protocol::request_op::Request;
use crate::protocol::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest,
    LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseLeasesResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, Member, PutRequest,
    PutResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use crate::{Code, EtcdError, KeyRange, PEER_MESSAGE_BYTES_MAX, REQUEST_BYTES_MAX};

/// A request that its endpoint has validated and authorized.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Command {
    #[prost(oneof = "Operation", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9")]
    pub(crate) operation: Option<Operation>,
    /// Empty without authentication.
    #[prost(string, tag = "10")]
    pub(crate) user: String,
    /// Whether the user may write all keys, and therefore use all leases. Set only if the command concerns leases.
    #[prost(bool, tag = "11")]
    pub(crate) writes_all_keys: bool,
    /// Whether this repeats a command that was [`Outcome::Large`]. It is then the only one in its message.
    #[prost(bool, tag = "12")]
    pub(crate) is_large: bool,
    /// The time until the client's deadline when the command was sent. The sequencer starts no command after it.
    #[prost(uint64, tag = "13")]
    pub(crate) timeout_ms: u64,
    /// The encoded `TraceContext` of a sampled request, and otherwise empty.
    #[prost(bytes = "vec", tag = "14")]
    pub(crate) trace: Vec<u8>,
    /// Set if the command concerns leases, from cluster version 16 on.
    #[prost(message, optional, tag = "15")]
    pub(crate) rights: Option<Rights>,
}

/// What the sequencer must know of a user in order to authorize the use of a lease.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Rights {
    /// Distinguishes the user from others that had or will have its name.
    #[prost(fixed64, tag = "1")]
    pub(crate) user_id: u64,
    /// The keys that the user may not write or, for `TimeToLive`, read.
    #[prost(message, repeated, tag = "2")]
    pub(crate) denied: Vec<KeyRange>,
}

impl Rights {
    /// Returns a hash of the rights. It need not be cryptographic, because only administrators choose the ranges.
    pub(crate) fn fingerprint(&self) -> u64 {
        self.encode_to_vec().into_iter().fold(0, |hash, byte| stable_hash(hash, byte.into()))
    }
}

impl Command {
    /// Returns the rights of a user that may not write all keys.
    pub(crate) fn limited_rights(&self) -> Option<&Rights> {
        self.rights.as_ref().filter(|_| !self.writes_all_keys)
    }

    pub(crate) fn consumer(&self) -> Consumer {
        if self.user.is_empty() { Consumer::Node } else { Consumer::user(&self.user, false) }
    }
}

#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum Operation {
    #[prost(message, tag = "1")]
    Put(PutRequest),
    #[prost(message, tag = "2")]
    Delete(DeleteRangeRequest),
    #[prost(message, tag = "3")]
    Txn(TxnRequest),
    #[prost(message, tag = "4")]
    Compact(CompactionRequest),
    #[prost(message, tag = "5")]
    Grant(LeaseGrantRequest),
    #[prost(message, tag = "6")]
    Revoke(LeaseRevokeRequest),
    #[prost(message, tag = "7")]
    KeepAlive(LeaseKeepAliveRequest),
    #[prost(message, tag = "8")]
    TimeToLive(LeaseTimeToLiveRequest),
    #[prost(message, tag = "9")]
    Leases(LeaseLeasesRequest),
}

impl Operation {
    /// Returns the leases that the operation may renew, revoke, describe or attach a key to.
    pub(crate) fn used_leases(&self) -> BTreeSet<i64> {
        let mut leases = BTreeSet::new();
        let mut add = |id: i64| leases.extend((id != 0).then_some(id));
        match self {
            Self::Put(request) => add(request.lease),
            Self::Revoke(request) => add(request.id),
            Self::KeepAlive(request) => add(request.id),
            Self::TimeToLive(request) => add(request.id),
            Self::Txn(request) => visit_txns(request, &mut |txn| {
                for operation in operations(txn) {
                    if let Request::RequestPut(put) = operation {
                        add(put.lease);
                    }
                }
            }),
            Self::Delete(_) | Self::Compact(_) | Self::Grant(_) | Self::Leases(_) => {}
        }
        leases
    }

    /// Returns an upper bound on the size of the keys, values and ids in the result, in bytes.
    pub(crate) fn result_bytes_max(&self) -> usize {
        let size = |is_read: bool, range_end: &[u8]| match (is_read, range_end) {
            (false, _) => 0,
            (true, []) => REQUEST_BYTES_MAX,
            (true, _) => PEER_MESSAGE_BYTES_MAX,
        };
        let mut bytes = 0;
        match self {
            Self::Put(put) => bytes = size(put.prev_kv, &[]),
            Self::Delete(delete) => bytes = size(delete.prev_kv, &delete.range_end),
            Self::Txn(request) => visit_txns(request, &mut |txn| {
                for operation in operations(txn) {
                    bytes += match operation {
                        Request::RequestRange(range) => size(!range.count_only, &range.range_end),
                        Request::RequestPut(put) => size(put.prev_kv, &[]),
                        Request::RequestDeleteRange(delete) => size(delete.prev_kv, &delete.range_end),
                        Request::RequestTxn(_) => 0,
                    };
                }
            }),
            Self::TimeToLive(LeaseTimeToLiveRequest { keys: true, .. }) | Self::Leases(_) => bytes = usize::MAX,
            Self::TimeToLive(_) | Self::Compact(_) | Self::Grant(_) | Self::Revoke(_) | Self::KeepAlive(_) => {}
        }
        bytes.min(PEER_MESSAGE_BYTES_MAX)
    }

    /// Returns whether the operation may be sent again although it may have taken effect.
    pub(crate) const fn is_idempotent(&self) -> bool {
        matches!(self, Self::KeepAlive(_) | Self::TimeToLive(_) | Self::Leases(_))
    }
}

/// The result of a command. The header of a response lacks the id of the endpoint.
#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum Outcome {
    #[prost(message, tag = "1")]
    Put(PutResponse),
    #[prost(message, tag = "2")]
    Delete(DeleteRangeResponse),
    #[prost(message, tag = "3")]
    Txn(TxnResponse),
    #[prost(message, tag = "4")]
    Compact(CompactionResponse),
    #[prost(message, tag = "5")]
    Grant(LeaseGrantResponse),
    #[prost(message, tag = "6")]
    Revoke(LeaseRevokeResponse),
    #[prost(message, tag = "7")]
    KeepAlive(LeaseKeepAliveResponse),
    #[prost(message, tag = "8")]
    TimeToLive(LeaseTimeToLiveResponse),
    #[prost(message, tag = "9")]
    Leases(LeaseLeasesResponse),
    #[prost(message, tag = "10")]
    Rejected(Rejection),
    #[prost(string, tag = "11")]
    Unavailable(String),
    #[prost(message, tag = "12")]
    Ambiguous(()),
    /// The command had no effect, because its reads, its result or its changes would delay the others of its message.
    #[prost(message, tag = "13")]
    Large(()),
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Rejection {
    #[prost(enumeration = "Code", tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
}

impl From<EtcdError> for Outcome {
    fn from(error: EtcdError) -> Self {
        match error {
            EtcdError::Rejected { code, message } => {
                Self::Rejected(Rejection { code: code.into(), message: message.into_owned() })
            }
            EtcdError::Unavailable(reason) => Self::Unavailable(reason),
            EtcdError::Ambiguous => Self::Ambiguous(()),
        }
    }
}

impl Outcome {
    /// Returns the header of a response, or `None` for an error.
    pub(crate) const fn header_mut(&mut self) -> Option<&mut Option<ResponseHeader>> {
        match self {
            Self::Put(PutResponse { header, .. })
            | Self::Delete(DeleteRangeResponse { header, .. })
            | Self::Txn(TxnResponse { header, .. })
            | Self::Compact(CompactionResponse { header, .. })
            | Self::Grant(LeaseGrantResponse { header, .. })
            | Self::Revoke(LeaseRevokeResponse { header, .. })
            | Self::KeepAlive(LeaseKeepAliveResponse { header, .. })
            | Self::TimeToLive(LeaseTimeToLiveResponse { header, .. })
            | Self::Leases(LeaseLeasesResponse { header, .. }) => Some(header),
            Self::Rejected(_) | Self::Unavailable(_) | Self::Ambiguous(()) | Self::Large(()) => None,
        }
    }

    /// Returns the error of a failed command. The caller did not expect any other outcome, so it counts as unknown.
    pub(crate) fn into_error(self) -> EtcdError {
        match self {
            Self::Rejected(rejection) => EtcdError::rejected(rejection.code(), rejection.message),
            Self::Unavailable(reason) => EtcdError::Unavailable(reason),
            _ => EtcdError::Ambiguous,
        }
    }
}

/// A message to the node that should run a keyspace's sequencer. It starts the sequencer if necessary.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct PeerRequest {
    #[prost(string, tag = "1")]
    pub(crate) keyspace: String,
    #[prost(message, repeated, tag = "2")]
    pub(crate) commands: Vec<Command>,
    /// Set in the heartbeat that each endpoint sends once a second.
    #[prost(message, optional, tag = "3")]
    pub(crate) member: Option<Member>,
    /// Set if the sender cannot reach the sequencer's node, and the receiver should pass the request on.
    #[prost(message, optional, tag = "4")]
    pub(crate) relay: Option<Relay>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Relay {
    #[prost(uint64, tag = "1")]
    pub(crate) to_store: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) timeout_ms: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct PeerResponse {
    /// One for each command.
    #[prost(message, repeated, tag = "1")]
    pub(crate) results: Vec<CommandResult>,
    /// For a heartbeat, the endpoints that have recently sent one, starting with one on the sequencer's node. Empty if
    /// the sequencer is not running.
    #[prost(message, repeated, tag = "2")]
    pub(crate) members: Vec<Member>,
    /// Why a relay has not passed the request on. If it has, but got no response, all fields are empty.
    #[prost(string, optional, tag = "3")]
    pub(crate) not_sent: Option<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct CommandResult {
    #[prost(oneof = "Outcome", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13")]
    pub(crate) outcome: Option<Outcome>,
}
