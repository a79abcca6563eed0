//! Command outcomes and errors, with their exit statuses and hints for the user.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use flotilla_proto::reason::Reason;
use thiserror::Error;

/// The outcome of a command that ran to completion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The command succeeded (exit status 0).
    Done,
    /// The result is negative, for example a missing key or a failed comparison (exit status 1).
    Negative,
    /// The command ran another program, which exited with this status.
    Exited(u8),
}

impl Outcome {
    pub(crate) const fn of(succeeded: bool) -> Self {
        if succeeded { Self::Done } else { Self::Negative }
    }
}

/// The error of a command.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum Failure {
    /// The arguments are invalid.
    #[error("{0}")]
    Usage(String),
    /// A request to the cluster failed.
    #[error(transparent)]
    Cluster(#[from] flotilla_client::Error),
    /// A certificate cannot be read or created.
    #[error(transparent)]
    Certificate(#[from] flotilla_security::tls::TlsError),
    /// An I/O operation failed.
    #[error("cannot {action}: {error}")]
    File {
        /// The attempted operation, such as `open rows.csv`.
        action: String,
        /// The underlying error.
        error: io::Error,
    },
    /// A wait ended without success.
    #[error("gave up after {}: {reason}", humantime::format_duration(*.waited))]
    TimedOut {
        /// The time that was allowed.
        waited: Duration,
        /// What the command was still waiting for.
        reason: String,
    },
    /// An import stopped before the end of its input.
    #[error("{0}")]
    Stopped(String),
    /// The printed result is incomplete or shows an inconsistency.
    #[error("{0}")]
    Data(String),
    /// The user's program could not be started.
    #[error("cannot run {program}: {error}")]
    Spawn {
        /// The program's name.
        program: PathBuf,
        /// The underlying error.
        error: io::Error,
    },
    /// A lock or a membership was lost, or may have been.
    #[error("{0}")]
    Lost(String),
    /// A signal ended the command. The value is the exit status: 128 plus the signal's number.
    #[error("interrupted by a signal")]
    Interrupted(u8),
    /// The reader closed the output pipe.
    #[error("the output was closed")]
    Closed,
}

impl Failure {
    /// Returns a function that wraps an I/O error of `action`. A broken pipe becomes [`Failure::Closed`].
    pub(crate) fn file(action: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let action = action.into();
        move |error| match error.kind() {
            io::ErrorKind::BrokenPipe => Self::Closed,
            _ => Self::File { action, error },
        }
    }

    /// Returns a suggestion for fixing the error, if there is one.
    #[must_use]
    pub fn hint(&self) -> Option<&'static str> {
        use flotilla_client::Error::{Ambiguous, BadResponse, CommitUnknown, Failed, Unreachable};
        let Self::Cluster(error) = self else { return None };
        match error {
            Unreachable { .. } => Some(
                "check that a node is running at that address, or set other addresses with --host or FLOTILLA_HOST",
            ),
            // The node has rejected a plaintext connection, and its message says what to do.
            Failed { code: tonic::Code::Unauthenticated, .. } => None,
            Failed { .. } | BadResponse { .. } => {
                Some("check that --host is the client address of a node with a compatible version")
            }
            Ambiguous { request_id: None, .. } => {
                Some("check whether the change was applied; for a range, use `flotilla range ls`")
            }
            Ambiguous { .. } | CommitUnknown { .. } => {
                Some("check whether the write was applied, or repeat it if that is safe")
            }
            _ => match error.reason()? {
                Reason::NotInitialized => {
                    Some("initialize the cluster by running `flotilla init` once, against one node")
                }
                Reason::RangeUnavailable => {
                    Some("a range needs a majority of its replicas; check with `flotilla node ls` which nodes are live")
                }
                Reason::DriverUnavailable => {
                    Some("the driver needs a majority of the system range; see `flotilla node ls` for live nodes")
                }
                Reason::Unauthenticated => {
                    Some("check --user, and that user's certificate in --certs-dir or password in --password-file")
                }
                Reason::StorageUnavailable => Some("check the URL, and that every node can reach the storage"),
                Reason::PolicyRejected => Some("see `flotilla node ls` and `flotilla policy ls`"),
                Reason::DeadlineExceeded | Reason::Overloaded => Some("retry, or increase --timeout"),
                Reason::RangeChanged => Some("check the range's current state with `flotilla range ls`, then retry"),
                Reason::ProtectionNotFound | Reason::TooManyProtections => {
                    Some("list the protections with `flotilla protection ls`")
                }
                Reason::RangeNotFound => Some("list the ranges with `flotilla range ls`"),
                Reason::NodeNotFound => Some("list the nodes with `flotilla node ls`"),
                Reason::RoleNotFound => Some("list the names with `flotilla user ls` and `flotilla role ls`"),
                Reason::SubscriptionNotFound => Some("create it with `flotilla topic subscribe`"),
                Reason::JobNotFound => Some("list the jobs with `flotilla jobs ls`"),
                Reason::DiskFull => Some(
                    "add disk space or nodes, or delete data; it is reclaimed after gc.ttl: see `flotilla settings`",
                ),
                _ => None,
            },
        }
    }

    /// Returns the process's exit status.
    #[must_use]
    pub fn status(&self) -> u8 {
        match self {
            Self::Cluster(
                flotilla_client::Error::Rejected { reason: Reason::Unauthenticated | Reason::PermissionDenied, .. }
                | flotilla_client::Error::CertificateRejected { .. },
            ) => 3,
            Self::Usage(_)
            | Self::Cluster(_)
            | Self::Certificate(_)
            | Self::File { .. }
            | Self::TimedOut { .. }
            | Self::Stopped(_)
            | Self::Lost(_) => 2,
            // Shells use the same two statuses.
            Self::Spawn { error, .. } if error.kind() == io::ErrorKind::NotFound => 127,
            Self::Spawn { .. } => 126,
            Self::Interrupted(status) => *status,
            // The status of a process that SIGPIPE has killed. The reader has not received the whole result.
            Self::Closed => 141,
            Self::Data(_) => 1,
        }
    }
}

/// Converts the result of a write to the output.
pub(crate) fn printed(result: io::Result<()>) -> Result<(), Failure> {
    result.map_err(Failure::file("write the output"))
}
