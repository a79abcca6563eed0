//! One connection to a SQL server, and the settings with which it is opened.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_client::Security;
use flotilla_client::args::SecurityArgs;
use flotilla_security::tls::{ALPN_SQL, client_config};
use futures::SinkExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinSet;
use tokio_postgres::config::SslMode;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Config, NoTls, Row, SimpleQueryMessage, Statement};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::error::{SqlError, TargetError};

/// The values of a statement's parameters.
type Parameters<'a> = &'a [&'a (dyn ToSql + Sync)];

/// The address of a server, and the credentials for it.
pub(super) struct Endpoint {
    config: Config,
    /// `None` with `--insecure`.
    tls: Option<MakeRustlsConnect>,
}

impl Endpoint {
    /// Combines a connection URL with the security options. A user or password in the URL takes precedence. Blocks to
    /// read certificates and the password.
    ///
    /// Fails if the URL is invalid, its `sslmode` contradicts the options, or a file cannot be read.
    pub(super) fn new(url: &str, args: &SecurityArgs) -> Result<Self, TargetError> {
        let mut config: Config = url.parse().map_err(SqlError::Connect)?;
        let args = SecurityArgs { user: config.get_user().unwrap_or(&args.user).to_owned(), ..args.clone() };
        config.user(&args.user);
        if config.get_password().is_none()
            && let Some(credentials) = args.options()?.credentials
        {
            config.password(credentials.password.expose());
        }
        let tls = match (args.security()?, config.get_ssl_mode()) {
            (Security::Insecure, SslMode::Require) | (Security::Tls { .. }, SslMode::Disable) => {
                return Err(SqlError::SslMode.into());
            }
            (Security::Insecure, _) => None,
            (Security::Tls { certs_dir, user }, _) => {
                let user = user.filter(|_| config.get_password().is_none());
                let tls = client_config(&certs_dir, user.as_deref(), ALPN_SQL).map_err(SqlError::Tls)?;
                config.ssl_mode(SslMode::Require);
                Some(MakeRustlsConnect::new(Arc::unwrap_or_clone(tls)))
            }
        };
        Ok(Self { config, tls })
    }

    /// Opens a session whose transactions, including single statements, have the isolation level `level`.
    pub(super) async fn connect(&self, level: &str) -> Result<Session, tokio_postgres::Error> {
        let session = Session::open(&self.config, self.tls.clone()).await?;
        session.0.client.batch_execute(&format!("SET default_transaction_isolation = '{level}'")).await?;
        Ok(session)
    }
}

/// A handle to one connection, which prepares each statement on first use. Dropping the last clone closes the
/// connection, even if a statement is in flight.
#[derive(Clone)]
pub(crate) struct Session(Arc<Connection>);

struct Connection {
    client: Client,
    /// The prepared statements by their text. Workloads use a fixed set of statements.
    statements: Mutex<HashMap<String, Statement>>,
    /// Owns the socket. Its failure is also reported to the statement in flight.
    _task: JoinSet<Result<(), tokio_postgres::Error>>,
}

impl Session {
    /// Opens a session with the server's default settings, and without TLS if `tls` is `None`.
    pub(crate) async fn open(config: &Config, tls: Option<MakeRustlsConnect>) -> Result<Self, tokio_postgres::Error> {
        let mut task = JoinSet::new();
        let client = match tls {
            Some(tls) => {
                let (client, connection) = config.connect(tls).await?;
                task.spawn(connection);
                client
            }
            None => {
                let (client, connection) = config.connect(NoTls).await?;
                task.spawn(connection);
                client
            }
        };
        Ok(Self(Arc::new(Connection { client, statements: Mutex::default(), _task: task })))
    }

    /// Runs a prepared statement and returns its rows.
    pub(crate) async fn query(&self, sql: &str, parameters: Parameters<'_>) -> Result<Vec<Row>, TargetError> {
        Ok(self.0.client.query(&self.prepare(sql).await?, parameters).await?)
    }

    /// Runs a prepared statement and returns its first row. Fails with [`TargetError::Missing`] if there is none.
    pub(crate) async fn row(&self, sql: &str, parameters: Parameters<'_>) -> Result<Row, TargetError> {
        self.query(sql, parameters).await?.into_iter().next().ok_or(TargetError::Missing)
    }

    /// Runs a prepared statement that changes rows. Fails with [`TargetError::Missing`] if it changes none.
    pub(crate) async fn change(&self, sql: &str, parameters: Parameters<'_>) -> Result<(), TargetError> {
        let changed = self.0.client.execute(&self.prepare(sql).await?, parameters).await?;
        if changed == 0 { Err(TargetError::Missing) } else { Ok(()) }
    }

    /// Runs statements that are separated by semicolons, without preparing them.
    pub(crate) async fn script(&self, sql: &str) -> Result<(), TargetError> {
        Ok(self.0.client.batch_execute(sql).await?)
    }

    /// Runs statements like [`Session::script`], and returns all their rows in text format. NULL becomes `NULL`.
    pub(crate) async fn text_rows(&self, sql: &str) -> Result<Vec<Vec<String>>, TargetError> {
        let messages = self.0.client.simple_query(sql).await?;
        let rows = messages.iter().filter_map(|message| {
            let SimpleQueryMessage::Row(row) = message else { return None };
            Some((0..row.len()).map(|column| row.get(column).unwrap_or("NULL").to_owned()).collect())
        });
        Ok(rows.collect())
    }

    /// Runs a prepared query that returns one `bigint`.
    pub(crate) async fn integer(&self, sql: &str) -> Result<i64, TargetError> {
        Ok(self.row(sql, &[]).await?.try_get(0)?)
    }

    /// Runs `COPY ... FROM STDIN` with the concatenation of `chunks` as its input, and returns the number of rows.
    pub(crate) async fn copy(&self, sql: &str, chunks: impl IntoIterator<Item = Bytes>) -> Result<u64, TargetError> {
        let mut sink = pin!(self.0.client.copy_in(&self.prepare(sql).await?).await?);
        for chunk in chunks {
            sink.feed(chunk).await?;
        }
        Ok(sink.finish().await?)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.0.client.is_closed()
    }

    async fn prepare(&self, sql: &str) -> Result<Statement, TargetError> {
        if let Some(statement) = self.statements().get(sql) {
            return Ok(statement.clone());
        }
        let statement = self.0.client.prepare(sql).await?;
        self.statements().insert(sql.to_owned(), statement.clone());
        Ok(statement)
    }

    fn statements(&self) -> MutexGuard<'_, HashMap<String, Statement>> {
        self.0.statements.lock()
    }
}
