//! The SDK's error type.

use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::reason::Reason;
use flotilla_types::RequestId;
use thiserror::Error;
use tonic::Code;

use crate::txn_handle::TxnHandle;

/// The error returned by all SDK operations.
///
/// [`Error::Ambiguous`] and [`Error::CommitUnknown`] mean that a write may have been applied; test for both with
/// [`Error::is_ambiguous`]. A write that is rejected or cannot be delivered was not applied and never will be.
/// [`Error::reason`] returns a stable code for programs to match on.
#[derive(Debug, Clone, Error)]
#[non_exhaustive]
pub enum Error {
    /// The write may have been applied, or may still be.
    ///
    /// To resolve this, repeat the write through [`Client::resuming`](crate::Client::resuming) with `request_id`. The
    /// write is applied at most once. Do so within a minute, after which the cluster may no longer recognize the id.
    #[error("ambiguous result (the request may have been applied): {message}")]
    Ambiguous {
        /// The write's request id. `None` for requests without one, such as range administration; check their effect
        /// instead.
        request_id: Option<RequestId>,
        /// A description of the last attempt's failure.
        message: String,
    },
    /// The request was rejected with a machine-readable reason, and had no effect.
    #[error("{message}")]
    Rejected {
        /// The stable error code.
        reason: Reason,
        /// A human-readable description.
        message: String,
        /// The address of the node that the request was meant for.
        node: String,
        /// The delay after which a retry may succeed, if the node sent one.
        retry_after: Option<Duration>,
        /// The conflict that failed a transaction step, if the node reported one.
        conflict: Option<Box<Conflict>>,
    },
    /// The commit was sent, but its outcome could not be determined.
    ///
    /// Call [`Client::outcome`](crate::Client::outcome) with `handle` to resolve this. Rerunning the transaction before
    /// the outcome is known may apply it twice.
    #[error("ambiguous commit (the transaction may have committed): {message}")]
    CommitUnknown {
        /// Identifies the transaction.
        handle: TxnHandle,
        /// A description of the failures.
        message: String,
    },
    /// No node responded before the deadline.
    #[error("no response from the cluster: {message}")]
    Unreachable {
        /// A description of the last attempt's failure.
        message: String,
    },
    /// The server returned a gRPC error without a Flotilla reason. It may be a different service or an incompatible
    /// version.
    #[error("{node} returned gRPC status {code:?}: {message}")]
    Failed {
        /// The server's address.
        node: String,
        /// The gRPC status code.
        code: Code,
        /// The gRPC status message.
        message: String,
    },
    /// The response was invalid, because of a version mismatch or a bug. The request may have been applied.
    #[error("invalid response: {message}")]
    BadResponse {
        /// A description of the problem.
        message: &'static str,
    },
    /// The nodes rejected the client's certificate, because it has expired, is revoked or comes from another CA. No
    /// request was executed.
    #[error("{message}")]
    CertificateRejected {
        /// A description of the problem, and how to fix it.
        message: String,
    },
    /// The certificates or the password cannot be loaded, the TLS handshake failed for another reason, or a password
    /// would have been sent without TLS. No request was sent.
    #[error("{message}")]
    Tls {
        /// A description of the problem, and how to fix it.
        message: String,
    },
    /// An address is not of the form `host:port`.
    #[error("invalid address '{endpoint}': expected host:port, for example 127.0.0.1:26257")]
    BadEndpoint {
        /// The invalid address.
        endpoint: String,
    },
}

/// The conflict that caused a transaction step to fail.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    /// The contended key, if known. For `KEY_EXISTS`, the key that exists.
    pub key: Option<Bytes>,
    /// The 16-byte id of the conflicting transaction, if known.
    pub other_txn_id: Option<Bytes>,
}

impl Error {
    /// Returns the stable error code of a rejection, [`Reason::Ambiguous`] for an unknown outcome, and otherwise
    /// `None`.
    #[must_use]
    pub const fn reason(&self) -> Option<Reason> {
        match self {
            Self::Ambiguous { .. } | Self::CommitUnknown { .. } => Some(Reason::Ambiguous),
            Self::Rejected { reason, .. } => Some(*reason),
            _ => None,
        }
    }

    /// Returns whether the outcome of the write or commit is unknown.
    #[must_use]
    pub const fn is_ambiguous(&self) -> bool {
        matches!(self, Self::Ambiguous { .. } | Self::CommitUnknown { .. })
    }
}
