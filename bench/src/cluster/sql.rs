//! A SQL connection for setting up and checking a local cluster. Flotilla and PostgreSQL accept the same user and
//! database, without a password.

use std::error::Error;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::SinkExt;
use tokio::task::JoinSet;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

use crate::error::ServerError;

pub(super) const USER: &str = "root";
pub(super) const DATABASE: &str = "flotilla";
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

/// One connection. Its errors name the cluster and the statement.
pub(crate) struct SqlSession {
    cluster: &'static str,
    client: Client,
    /// Owns the task that does the connection's I/O.
    _connection: JoinSet<Result<(), tokio_postgres::Error>>,
}

impl SqlSession {
    pub(crate) async fn connect(cluster: &'static str, address: &str) -> Result<Self, ServerError> {
        Self::connect_to(cluster, address, DATABASE).await
    }

    pub(super) async fn connect_to(cluster: &'static str, address: &str, database: &str) -> Result<Self, ServerError> {
        let url = url(address, database);
        let (client, connection) =
            complete(cluster, &url, CONNECT_TIMEOUT, tokio_postgres::connect(&url, NoTls)).await?;
        let mut task = JoinSet::new();
        task.spawn(connection);
        Ok(Self { cluster, client, _connection: task })
    }

    /// Runs `statements` as one simple query and returns all their rows in text format. NULL becomes `NULL`.
    pub(crate) async fn query(&self, statements: &str) -> Result<Vec<Vec<String>>, ServerError> {
        let messages =
            complete(self.cluster, statements, STATEMENT_TIMEOUT, self.client.simple_query(statements)).await?;
        let rows = messages.iter().filter_map(|message| {
            let SimpleQueryMessage::Row(row) = message else { return None };
            Some((0..row.len()).map(|column| row.get(column).unwrap_or("NULL").to_owned()).collect())
        });
        Ok(rows.collect())
    }

    /// Runs a query that returns one `bigint`.
    pub(crate) async fn integer(&self, query: &str) -> Result<i64, ServerError> {
        let value = async { self.client.query_one(query, &[]).await?.try_get(0) };
        complete(self.cluster, query, STATEMENT_TIMEOUT, value).await
    }

    /// Runs a `COPY ... FROM STDIN` statement with `lines` as its input. Each line must end with a newline.
    pub(crate) async fn copy(&self, statement: &str, lines: impl Iterator<Item = String>) -> Result<(), ServerError> {
        let copy = async {
            let mut sink = pin!(self.client.copy_in(statement).await?);
            for line in lines {
                sink.feed(Bytes::from(line)).await?;
            }
            sink.finish().await.map(drop)
        };
        complete(self.cluster, statement, STATEMENT_TIMEOUT, copy).await
    }
}

async fn complete<T>(
    cluster: &'static str,
    statement: &str,
    timeout: Duration,
    work: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T, ServerError> {
    let reason = match tokio::time::timeout(timeout, work).await {
        Ok(Ok(value)) => return Ok(value),
        // The error itself names only a category. Its source has the server's message.
        Ok(Err(error)) => error.source().map_or_else(|| error.to_string(), ToString::to_string),
        Err(_) => format!("timed out after {timeout:?}"),
    };
    Err(ServerError::Sql { cluster, statement: statement.to_owned(), reason })
}
