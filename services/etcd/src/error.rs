//! The errors of the API. Clients recognise etcd's errors by their code and their exact text.

use std::borrow::Cow;

use flotilla_kv::KvError;
use flotilla_system::SystemError;
use thiserror::Error;

/// The result of an etcd request.
pub type Result<T, E = EtcdError> = std::result::Result<T, E>;

/// The gRPC status codes that the API returns, with their numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
#[allow(missing_docs, reason = "gRPC defines the codes")]
pub enum Code {
    Unknown = 2,
    InvalidArgument = 3,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

/// A failed request. Its `Display` is the message for the client.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum EtcdError {
    /// The request had no effect. The client decides whether to repeat it.
    #[error("{message}")]
    Rejected {
        /// The status code.
        code: Code,
        /// The status message.
        message: Cow<'static, str>,
    },
    /// The request had no effect, and may succeed soon. An endpoint repeats it until the deadline.
    #[error("etcdserver: the keyspace is unavailable: {0}")]
    Unavailable(String),
    /// The write may or may not take effect, so an endpoint never repeats it.
    #[error("etcdserver: request timed out")]
    Ambiguous,
}

const fn known(code: Code, message: &'static str) -> EtcdError {
    EtcdError::Rejected { code, message: Cow::Borrowed(message) }
}

#[allow(missing_docs, reason = "each constant is its message")]
impl EtcdError {
    pub const EMPTY_KEY: Self = known(Code::InvalidArgument, "etcdserver: key is not provided");
    pub const KEY_NOT_FOUND: Self = known(Code::InvalidArgument, "etcdserver: key not found");
    pub const VALUE_PROVIDED: Self = known(Code::InvalidArgument, "etcdserver: value is provided");
    pub const LEASE_PROVIDED: Self = known(Code::InvalidArgument, "etcdserver: lease is provided");
    pub const TOO_MANY_OPS: Self = known(Code::InvalidArgument, "etcdserver: too many operations in txn request");
    pub const DUPLICATE_KEY: Self = known(Code::InvalidArgument, "etcdserver: duplicate key given in txn request");
    pub const INVALID_SORT: Self = known(Code::InvalidArgument, "etcdserver: invalid sort option");
    pub const REQUEST_TOO_LARGE: Self = known(Code::InvalidArgument, "etcdserver: request is too large");
    pub const COMPACTED: Self = known(Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted");
    pub const FUTURE_REVISION: Self =
        known(Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision");
    pub const NO_SPACE: Self = known(Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded");
    pub const TOO_MANY_REQUESTS: Self = known(Code::ResourceExhausted, "etcdserver: too many requests");
    pub const LEASE_NOT_FOUND: Self = known(Code::NotFound, "etcdserver: requested lease not found");
    pub const LEASE_EXISTS: Self = known(Code::FailedPrecondition, "etcdserver: lease already exists");
    pub const LEASE_TTL_TOO_LARGE: Self = known(Code::OutOfRange, "etcdserver: too large lease TTL");
    pub const PERMISSION_DENIED: Self = known(Code::PermissionDenied, "etcdserver: permission denied");
    pub const NO_LEADER: Self = known(Code::Unavailable, "etcdserver: no leader");
}

impl EtcdError {
    /// Creates an error that etcd does not have.
    #[must_use]
    pub fn rejected(code: Code, message: impl Into<Cow<'static, str>>) -> Self {
        Self::Rejected { code, message: message.into() }
    }

    /// Returns the gRPC status code.
    #[must_use]
    pub const fn code(&self) -> Code {
        match self {
            Self::Rejected { code, .. } => *code,
            Self::Unavailable(_) | Self::Ambiguous => Code::Unavailable,
        }
    }

    pub(crate) fn unavailable(reason: &str) -> Self {
        Self::Unavailable(reason.to_owned())
    }

    /// Converts the failure of a read at a recent timestamp, for which the GC threshold is no sign of a compaction.
    pub(crate) fn of_current_read(error: &KvError) -> Self {
        match error {
            KvError::DataLoss { .. } => Self::rejected(Code::DataLoss, error.to_string()),
            _ => Self::Unavailable(error.to_string()),
        }
    }

    pub(crate) fn corrupt(what: impl std::fmt::Display) -> Self {
        Self::rejected(Code::DataLoss, format!("the etcd keyspace is damaged: {what}; restore it from a backup"))
    }
}

/// Converts the failure of a read, or of a write that is repeated until it succeeds. An append to the log handles its
/// errors itself, because its outcome matters.
impl From<KvError> for EtcdError {
    fn from(error: KvError) -> Self {
        match error {
            KvError::BelowGcThreshold { .. } => Self::COMPACTED,
            KvError::DiskFull { .. } => Self::NO_SPACE,
            other => Self::of_current_read(&other),
        }
    }
}

impl From<SystemError> for EtcdError {
    fn from(error: SystemError) -> Self {
        match error {
            SystemError::Kv(error) => Self::of_current_read(&error),
            error => Self::Unavailable(error.to_string()),
        }
    }
}
