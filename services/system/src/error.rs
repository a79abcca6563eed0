//! The error type of this crate.

use flotilla_kv::KvError;
use flotilla_types::Key;
use thiserror::Error;

/// A failed operation on the cluster's system state.
///
/// The operation had no effect, unless the error is [`KvError::Ambiguous`].
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SystemError {
    /// A request to the system keyspace failed. See [`SystemError::is_transient`].
    #[error(transparent)]
    Kv(#[from] KvError),
    /// The request is malformed or out of bounds. The caller must change it.
    #[error("{0}")]
    Invalid(String),
    /// No node has the requested id.
    #[error("{0}")]
    NodeNotFound(String),
    /// No job has the requested id.
    #[error("job {0} does not exist, or finished longer ago than the setting jobs.retention")]
    JobNotFound(u64),
    /// No user or role has the requested name.
    #[error("{0}")]
    RoleNotFound(String),
    /// A user or role already has the requested name.
    #[error("{0}")]
    RoleExists(String),
    /// SQL objects refer to the user or role that was to be dropped.
    #[error(
        "role \"{role}\" cannot be dropped because some objects depend on it ({}): in each of their databases, run \
         REASSIGN OWNED BY and then DROP OWNED BY for it",
        .dependents.join(", ")
    )]
    RoleInUse {
        /// The user or role.
        role: String,
        /// Descriptions of the first few references.
        dependents: Vec<String>,
    },
    /// Users cannot drop themselves.
    #[error("current user cannot be dropped")]
    DropsCurrentUser,
    /// The user may not make the requested change to users and roles.
    #[error("{0}")]
    PermissionDenied(String),
    /// The request is well-formed, but the current state of the cluster does not allow it.
    #[error("{0}")]
    Rejected(String),
    /// A storage outside the cluster, such as the bucket of a backup, cannot be reached. The caller may retry.
    #[error("{0}")]
    StorageUnavailable(String),
    /// A file outside the cluster, such as one of a backup, is missing or does not have the expected content.
    #[error("{0}")]
    DamagedFile(String),
    /// A stored record cannot be decoded. An operator must intervene.
    #[error("the system record {key} is corrupt, or was written by an incompatible version: {message}")]
    Corrupt {
        /// The key of the record.
        key: Key,
        /// The reason why decoding failed.
        message: String,
    },
    /// The job was paused, cancelled or adopted by another node. Its code must return this error without doing more.
    #[error("the job was paused, cancelled or adopted by another node")]
    JobInterrupted,
}

impl SystemError {
    /// Returns whether the same operation may succeed later without anybody's intervention.
    #[must_use]
    pub const fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Kv(
                KvError::Ambiguous { .. }
                    | KvError::CommitUnknown { .. }
                    | KvError::Unavailable { .. }
                    | KvError::DeadlineExceeded { .. }
                    | KvError::Overloaded { .. }
                    | KvError::NotReady { .. }
                    | KvError::DiskFull { .. }
                    | KvError::Offline { .. }
                    | KvError::ReadOnly { .. }
                    | KvError::FutureTimestamp { .. }
                    | KvError::GenerationMismatch { .. }
                    | KvError::RetryTxn { .. }
                    | KvError::TxnAborted { .. }
                    | KvError::Locked(_)
                    | KvError::Deadlock(_)
                    | KvError::Clock(_)
            ) | Self::StorageUnavailable(_)
        )
    }
}
