//! Stable error reasons: the values of `google.rpc.ErrorInfo.reason` in the domain `flotilla`.
//!
//! Clients should branch on the reason and never on the message text. Each reason has one gRPC status code. Reasons may
//! be added, but never change their meaning. docs/reference/errors.md describes how to handle each one.

use std::fmt;
use std::str::FromStr;

use thiserror::Error;
use tonic::Code;

/// The `domain` of every `ErrorInfo` that Flotilla returns.
pub const DOMAIN: &str = "flotilla";
/// The `ErrorInfo` metadata key that marks an `OVERLOADED` error as applying to the entire node, and not only to this
/// request's range.
pub const NODE_WIDE: &str = "node_wide";

/// The binary metadata key under which a gRPC health check response carries the reason for `NOT_SERVING`, as UTF-8.
pub const NOT_READY_HEADER: &str = "flotilla-not-ready-bin";

/// The request metadata key for a timeout that starts when the node has received the request. It has the format of
/// `grpc-timeout`, which gRPC libraries and proxies also apply to the upload.
pub const EXECUTION_TIMEOUT_HEADER: &str = "flotilla-timeout";

/// A reason string that this version does not recognise.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("'{0}' is not an error reason known to this version")]
pub struct UnknownReason(String);

macro_rules! reasons {
    ($($(#[$doc:meta])* $name:ident = $as_str:literal, $code:ident;)*) => {
        /// The reason why a request failed or has an unknown outcome.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Reason {
            $($(#[$doc])* $name,)*
        }

        impl Reason {
            /// All reasons.
            pub const ALL: &'static [Self] = &[$(Self::$name),*];

            /// Returns the reason as it appears on the wire, such as `RETRY_TXN`.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$name => $as_str,)* }
            }

            /// Returns the gRPC status code that accompanies the reason.
            #[must_use]
            pub const fn code(self) -> Code {
                match self { $(Self::$name => Code::$code,)* }
            }
        }

        impl FromStr for Reason {
            type Err = UnknownReason;

            fn from_str(as_str: &str) -> Result<Self, UnknownReason> {
                match as_str { $($as_str => Ok(Self::$name),)* _ => Err(UnknownReason(as_str.to_owned())) }
            }
        }
    };
}

reasons! {
    /// The write may or may not have been applied. Retry with the same request id to find out.
    Ambiguous = "AMBIGUOUS", Unknown;
    /// The range has no quorum, or no leader was found before the deadline. The request had no effect.
    RangeUnavailable = "RANGE_UNAVAILABLE", Unavailable;
    /// The node is starting or stopping, or has a clock or disk problem. Retry on another node.
    NodeNotServing = "NODE_NOT_SERVING", Unavailable;
    /// The range's replicas differ and no majority of them agrees. An administrator must intervene.
    Diverged = "DIVERGED", Unavailable;
    /// The request needs data that is damaged on disk, and no intact copy exists. A retry will fail in the same way.
    DataLoss = "DATA_LOSS", DataLoss;
    /// A restore job has taken the keys offline, or a demotion has made them read-only. The request had no effect.
    /// Retry when the job has ended.
    RangeOffline = "RANGE_OFFLINE", FailedPrecondition;
    /// No placement driver responded before the deadline, usually because the system range has no leader.
    DriverUnavailable = "DRIVER_UNAVAILABLE", Unavailable;
    /// The directory or bucket of a backup cannot be reached, despite the node's retries. The request had no effect.
    StorageUnavailable = "STORAGE_UNAVAILABLE", Unavailable;
    /// The deadline expired, and the request had no effect.
    DeadlineExceeded = "DEADLINE_EXCEEDED", DeadlineExceeded;
    /// The client stopped sending its request or reading responses, so the node ended the stream. Writes whose
    /// responses were not received may have been applied.
    Stalled = "STALLED", DeadlineExceeded;
    /// A queue is full. Retry after the delay in `RetryInfo`.
    Overloaded = "OVERLOADED", ResourceExhausted;
    /// The disk is nearly full. Writes that add data are rejected; deletes and reads still succeed.
    DiskFull = "DISK_FULL", ResourceExhausted;
    /// The request has no valid client certificate or token, or a login failed.
    Unauthenticated = "UNAUTHENTICATED", Unauthenticated;
    /// Too many logins of this user from this address have failed. The password was not checked.
    LoginThrottled = "LOGIN_THROTTLED", ResourceExhausted;
    /// The user lacks a grant or a role that the request needs. The message says which.
    PermissionDenied = "PERMISSION_DENIED", PermissionDenied;
    /// The request is invalid. A retry will fail in the same way.
    Invalid = "INVALID", InvalidArgument;
    /// A key, value or request exceeds its size limit.
    TooLarge = "TOO_LARGE", InvalidArgument;
    /// A timestamp, or the issue time of a request id, is ahead of the cluster's clocks by more than the maximum
    /// offset.
    FutureTimestamp = "FUTURE_TIMESTAMP", InvalidArgument;
    /// The transaction conflicted with another one and was rolled back. Retry it from the beginning.
    RetryTxn = "RETRY_TXN", Aborted;
    /// Another transaction aborted this one, or its heartbeat expired. Retry it from the beginning.
    TxnAborted = "TXN_ABORTED", Aborted;
    /// Another transaction holds a conflicting lock, and the request timed out or its wait policy forbids waiting.
    Locked = "LOCKED", FailedPrecondition;
    /// The request depends on a lock, a claim or a subscription cursor that has moved on. It had no effect.
    Fenced = "FENCED", FailedPrecondition;
    /// The session has expired, was closed, or belongs to another user. Its locks and keys are gone.
    SessionExpired = "SESSION_EXPIRED", NotFound;
    /// The topic has no subscription with the given name.
    SubscriptionNotFound = "SUBSCRIPTION_NOT_FOUND", NotFound;
    /// A write required that its key does not exist, but it does.
    KeyExists = "KEY_EXISTS", AlreadyExists;
    /// An earlier step of the transaction failed. Roll back, either entirely or to a savepoint.
    TxnFailed = "TXN_FAILED", FailedPrecondition;
    /// The transaction exceeded the limit on locked keys or written bytes.
    TxnTooLarge = "TXN_TOO_LARGE", ResourceExhausted;
    /// The transaction exceeded the maximum age and was rolled back.
    TxnTooOld = "TXN_TOO_OLD", ResourceExhausted;
    /// The timestamp is too old: versions visible at it may have been garbage-collected.
    BelowGcThreshold = "BELOW_GC_THRESHOLD", OutOfRange;
    /// A restore or a recovery has replaced the watched data since the cursor, or the cursor is from another cluster.
    /// Read the data again, and watch from there.
    HistoryReset = "HISTORY_RESET", OutOfRange;
    /// The cluster has reached its limit on protected timestamps.
    TooManyProtections = "TOO_MANY_PROTECTIONS", ResourceExhausted;
    /// The protection does not exist. It may have expired or been released.
    ProtectionNotFound = "PROTECTION_NOT_FOUND", NotFound;
    /// The range changed concurrently with an admin command. Check its current state before retrying.
    RangeChanged = "RANGE_CHANGED", Aborted;
    /// The placement policy contradicts itself or another policy's span, or the cluster cannot satisfy it.
    PolicyRejected = "POLICY_REJECTED", FailedPrecondition;
    /// No range has the given id.
    RangeNotFound = "RANGE_NOT_FOUND", NotFound;
    /// No node or store has the given id.
    NodeNotFound = "NODE_NOT_FOUND", NotFound;
    /// No job has the given id. It may have finished long ago.
    JobNotFound = "JOB_NOT_FOUND", NotFound;
    /// No user or role has the given name.
    RoleNotFound = "ROLE_NOT_FOUND", NotFound;
    /// A user or role already has the given name.
    RoleExists = "ROLE_EXISTS", AlreadyExists;
    /// The current state of a job, a node or the cluster does not allow the request. The message says why.
    WrongState = "WRONG_STATE", FailedPrecondition;
    /// The node does not belong to a cluster yet. Run `flotilla init` to create one.
    NotInitialized = "NOT_INITIALIZED", FailedPrecondition;
    /// The node already belongs to a cluster, or is joining one.
    AlreadyInitialized = "ALREADY_INITIALIZED", AlreadyExists;
    /// A bug or a violated invariant. An administrator should investigate.
    Internal = "INTERNAL", Internal;
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_round_trips() {
        for reason in Reason::ALL {
            assert_eq!(reason.as_str().parse(), Ok(*reason));
        }
        assert!("HUNGRY".parse::<Reason>().is_err());
    }
}
