//! SQL connections for setting up and checking a local cluster. Flotilla and PostgreSQL accept the same user and
//! database, without a password.

use std::fmt::Display;
use std::time::Duration;

use tokio_postgres::Config;

use crate::error::{ServerError, TargetError, describe};
use crate::target::Session;

pub(crate) const USER: &str = "root";
pub(crate) const DATABASE: &str = "flotilla";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of one statement, generous enough to load millions of rows on a slow machine.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Returns the libpq connection URL for the server at `address`.
pub(crate) fn connection_url(address: &str) -> String {
    url(address, DATABASE)
}

fn url(address: &str, database: &str) -> String {
    format!("postgresql://{USER}@{address}/{database}?sslmode=disable")
}

/// Opens a session on `database` of the server at `address`.
pub(crate) async fn connect(cluster: &'static str, address: &str, database: &str) -> Result<Session, ServerError> {
    let url = url(address, database);
    let open = async {
        let config = url.parse::<Config>().map_err(|error| describe(&error))?;
        Session::open(&config, None).await.map_err(|error| describe(&error))
    };
    complete(cluster, &url, CONNECT_TIMEOUT, open).await
}

/// Awaits `work`, which runs `statement`, with a timeout. An error names the cluster and the statement.
pub(crate) async fn run<T>(
    cluster: &'static str,
    statement: &str,
    work: impl Future<Output = Result<T, TargetError>>,
) -> Result<T, ServerError> {
    complete(cluster, statement, STATEMENT_TIMEOUT, work).await
}

async fn complete<T, E: Display>(
    cluster: &'static str,
    statement: &str,
    timeout: Duration,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, ServerError> {
    let reason = match tokio::time::timeout(timeout, work).await {
        Ok(Ok(value)) => return Ok(value),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("timed out after {timeout:?}"),
    };
    Err(ServerError::Sql { cluster, statement: statement.to_owned(), reason })
}
