//! The error types. [`BenchError`] aborts a benchmark. A [`TargetError`] during a measurement is only counted.

use std::process::ExitStatus;
use std::time::Duration;

use flotilla_client::Reason;
use flotilla_security::tls::TlsError;
use procfs::ProcError;
use thiserror::Error;
use tokio_postgres::error::{DbError, Severity, SqlState};
use tonic::Code;
use tonic_types::StatusExt;

/// A failure that aborts the benchmark.
#[derive(Debug, Error)]
pub(crate) enum BenchError {
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error(transparent)]
    Scrape(#[from] ScrapeError),
    #[error(transparent)]
    Server(#[from] ServerError),
    /// The options are valid one by one, but cannot be used together or with this database.
    #[error("{0}")]
    Usage(String),
    #[error("the TPC-C tables are missing or incomplete: run `flotilla-bench tpcc load`")]
    TpccNotLoaded,
    #[error("the schema tpcc already exists: pass --drop to replace it")]
    TpccExists,
    /// The cluster did not behave as it must: for example, it lost an event or failed a job.
    #[error("{0}")]
    Check(String),
    #[error("interrupted by a signal")]
    Interrupted,
    #[error("a load generator task failed: {0}")]
    Task(String),
    #[error(transparent)]
    File(#[from] std::io::Error),
}

impl From<flotilla_client::Error> for BenchError {
    fn from(error: flotilla_client::Error) -> Self {
        Self::Target(error.into())
    }
}

/// Failure of an operation on the store under test.
#[derive(Debug, Error)]
pub(crate) enum TargetError {
    #[error(transparent)]
    Flotilla(#[from] flotilla_client::Error),
    #[error(transparent)]
    Etcd(#[from] etcd_client::Error),
    #[error(transparent)]
    Plain(#[from] tonic::Status),
    #[error(transparent)]
    Sql(#[from] SqlError),
    #[error("the workload rolled the transaction back")]
    RolledBack,
    #[error("invalid address '{0}': expected host:port")]
    Address(String),
    #[error("a key that was written earlier was not found")]
    Missing,
    #[error("a key that was never written was found")]
    Unexpected,
    #[error("a key that no other client writes has changed")]
    Changed,
    #[error("a watch did not respond in time")]
    NoEvent,
}

impl From<tokio_postgres::Error> for TargetError {
    fn from(error: tokio_postgres::Error) -> Self {
        let fatal = |error: &DbError| matches!(error.parsed_severity(), Some(Severity::Fatal | Severity::Panic));
        let broken = std::error::Error::source(&error).is_some_and(|cause| cause.is::<std::io::Error>());
        let lost = broken || error.is_closed() || error.as_db_error().is_some_and(fatal);
        Self::Sql(if lost { SqlError::ConnectionLost(error) } else { SqlError::Statement(error) })
    }
}

impl TargetError {
    /// Returns whether an operation of the SDK or over SQL may have taken effect although it failed.
    pub(crate) fn is_ambiguous(&self) -> bool {
        match self {
            Self::Flotilla(error) => error.is_ambiguous(),
            Self::Sql(SqlError::Statement(error)) => error.code() == Some(&SqlState::T_R_STATEMENT_COMPLETION_UNKNOWN),
            _ => self.is_connection_failure(),
        }
    }

    /// Returns whether the SQL session on which the operation ran can no longer be used.
    pub(crate) const fn is_connection_failure(&self) -> bool {
        matches!(self, Self::Sql(SqlError::ConnectionLost(_) | SqlError::Timeout(_)))
    }

    /// Returns whether the data or a SQL statement is at fault, as opposed to contention, load or an outage.
    pub(crate) fn is_permanent(&self) -> bool {
        // Unsupported feature, data exception, constraint violation, and syntax error or access rule violation.
        const CLASSES: [&str; 4] = ["0A", "22", "23", "42"];
        match self {
            Self::Sql(SqlError::Statement(error)) => {
                error.code().is_none_or(|state| CLASSES.iter().any(|class| state.code().starts_with(class)))
            }
            _ => matches!(self, Self::Missing | Self::Unexpected),
        }
    }

    /// Returns whether the target rejected the operation because it was overloaded.
    pub(crate) fn is_overload(&self) -> bool {
        match self {
            Self::Flotilla(error) => error.reason() == Some(Reason::Overloaded),
            // Check the reason, because a full disk has the same gRPC status code.
            Self::Plain(status) => {
                let info = status.get_details_error_info();
                info.is_some_and(|info| info.reason.parse() == Ok(Reason::Overloaded))
            }
            Self::Etcd(etcd_client::Error::GRpcStatus(status)) => {
                status.code() == Code::ResourceExhausted && status.message().contains("too many requests")
            }
            Self::Etcd(_) | Self::Sql(_) | Self::RolledBack | Self::Address(_) => false,
            Self::Missing | Self::Unexpected | Self::Changed | Self::NoEvent => false,
        }
    }

    /// Returns the code under which the error is counted in reports.
    pub(crate) fn code(&self) -> String {
        match self {
            Self::Flotilla(error) => {
                error.reason().map_or_else(|| "UNREACHABLE".to_owned(), |reason| reason.to_string())
            }
            Self::Etcd(etcd_client::Error::GRpcStatus(status)) | Self::Plain(status) => format!("{:?}", status.code()),
            Self::Etcd(_) | Self::Address(_) => "UNREACHABLE".to_owned(),
            Self::Sql(error) => error.code().to_owned(),
            Self::RolledBack => "ROLLED_BACK".to_owned(),
            Self::Missing => "MISSING".to_owned(),
            Self::Unexpected => "UNEXPECTED".to_owned(),
            Self::Changed => "CHANGED".to_owned(),
            Self::NoEvent => "NO_EVENT".to_owned(),
        }
    }
}

/// Failure of an operation over the PostgreSQL protocol.
#[derive(Debug, Error)]
pub(crate) enum SqlError {
    #[error("no SQL server given: set --url")]
    NoUrl,
    #[error("SQL has no isolation level `strict`: use --isolation serializable")]
    StrictIsolation,
    #[error("the sslmode of --url contradicts --certs-dir or --insecure: remove it from the URL")]
    SslMode,
    #[error(transparent)]
    Tls(TlsError),
    #[error("failed to connect to --url: {}", describe(.0))]
    Connect(tokio_postgres::Error),
    #[error("failed to connect to --url within {0:?}")]
    ConnectTimeout(Duration),
    /// The session remains usable.
    #[error("{}", describe(.0))]
    Statement(tokio_postgres::Error),
    #[error("the connection was lost, so the outcome is unknown: {}", describe(.0))]
    ConnectionLost(tokio_postgres::Error),
    #[error("no response within {0:?}, so the outcome is unknown")]
    Timeout(Duration),
}

impl SqlError {
    /// Returns whether the transaction was rolled back because of a serialization failure or a deadlock.
    pub(crate) fn is_conflict(&self) -> bool {
        matches!(self.code(), "40001" | "40P01")
    }

    /// Returns the SQLSTATE of a failed statement, and otherwise a name for the kind of failure.
    fn code(&self) -> &str {
        match self {
            Self::Statement(error) => error.code().map_or("BAD_RESPONSE", SqlState::code),
            Self::ConnectionLost(_) => "CONNECTION_LOST",
            Self::Timeout(_) => "TIMEOUT",
            Self::Connect(_) | Self::ConnectTimeout(_) => "UNREACHABLE",
            Self::NoUrl | Self::StrictIsolation | Self::SslMode | Self::Tls(_) => "INVALID",
        }
    }
}

/// Formats an error with its cause. The error's own text names only a category, such as "db error".
pub(crate) fn describe(error: &tokio_postgres::Error) -> String {
    match (error.as_db_error(), std::error::Error::source(error)) {
        (Some(error), _) => format!("{} (SQLSTATE {})", error.message(), error.code().code()),
        (None, Some(cause)) => format!("{error}: {cause}"),
        (None, None) => error.to_string(),
    }
}

/// Failure to collect server statistics.
#[derive(Debug, Error)]
pub(crate) enum ScrapeError {
    #[error("failed to fetch the metrics of {0}: {1}")]
    Http(String, std::io::Error),
    #[error("timed out fetching the metrics of {0}")]
    Timeout(String),
    #[error("failed to read the statistics of process {0}: {1}")]
    Process(u32, ProcError),
}

/// Failure to start or control a local cluster.
#[derive(Debug, Error)]
pub(crate) enum ServerError {
    #[error("failed to {0}: {1}")]
    System(String, std::io::Error),
    #[error("node {number} of {cluster} exited unexpectedly ({status}). Its log ends with:\n{log}")]
    Exited { cluster: &'static str, number: usize, status: ExitStatus, log: String },
    #[error("cluster {cluster}: timed out after {timeout:?} waiting until {condition}")]
    Timeout { cluster: &'static str, condition: &'static str, timeout: Duration },
    #[error("{program} failed ({status}). Its output ends with:\n{output}")]
    Program { program: String, status: ExitStatus, output: String },
    #[error("cluster {cluster}: `{statement}` failed: {reason}")]
    Sql { cluster: &'static str, statement: String, reason: String },
}
