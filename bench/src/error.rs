//! The error types. [`BenchError`] aborts a benchmark. A [`TargetError`] during a measurement is only counted.

use std::process::ExitStatus;
use std::time::Duration;

use flotilla_client::Reason;
use procfs::ProcError;
use thiserror::Error;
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
    #[error("invalid address '{0}': expected host:port")]
    Address(String),
    #[error("a key that was written earlier was not found")]
    Missing,
}

impl TargetError {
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
            Self::Etcd(_) | Self::Address(_) | Self::Missing => false,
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
            Self::Missing => "MISSING".to_owned(),
        }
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
