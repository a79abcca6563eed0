//! STUB
#![allow(unused_variables, unused_imports)]
use crate::error::{Notice, SqlError};
use bytes::Bytes;
use flotilla_kv::{Router, Tasks};
use flotilla_system::events::EventLog;
use flotilla_system::jobs::{JobRunner, Jobs};
use flotilla_system::{RangeIds, auth};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;

/// The limits of an [`Engine`].
#[derive(Debug, Clone, Copy)]
pub struct EngineConfig {
    /// The memory that all statements, portals and prepared statements of the node may hold, in bytes.
    pub memory_bytes: usize,
    /// Seeds `random()`, `gen_random_uuid()` and the cancel keys. It must be unpredictable outside tests.
    pub seed: [u8; 32],
}
/// The node's cache of users and roles.
pub trait Roles: Send + Sync + 'static {
    /// Returns the cached users and roles.
    fn current(&self) -> Arc<auth::Catalog>;
    /// Reads them again, after a statement has changed them. A failure is ignored, because the node also polls.
    fn refresh(&self, deadline: Duration) -> BoxFuture<'_, ()>;
}
/// What an [`Engine`] needs from its node.
#[derive(Clone)]
pub struct EngineServices {
    /// The KV layer, which also provides the clock.
    pub router: Router,
    /// The users and roles.
    pub roles: Arc<dyn Roles>,
    /// Creates the jobs of schema changes.
    pub jobs: Jobs,
    /// Records schema changes.
    pub events: EventLog,
    /// Allocates ids for manual splits.
    pub range_ids: Arc<RangeIds>,
}
/// The SQL layer of one node or gateway. Cloning is cheap.
#[derive(Clone)]
pub struct Engine {}
/// The properties of a new connection, whose user has been authenticated.
#[derive(Debug, Clone, Default)]
pub struct ConnectOptions {
    /// The user.
    pub user: String,
    /// The database.
    pub database: String,
    /// The other parameters of the startup message, such as `application_name` and `options`.
    pub settings: Vec<(String, String)>,
    /// The client's address, for `pg_stat_activity`.
    pub client_address: Option<String>,
    /// The number that `pg_backend_pid()` returns. It must be positive, and unique among the engine's sessions.
    pub process_id: i32,
}
impl Engine {
    /// Creates the engine. It does nothing until a session runs a statement.
    pub fn new(services: EngineServices, config: EngineConfig) -> Self {
        todo!()
    }
    /// Registers the kinds of job that schema changes create.
    pub fn register_jobs(&self, runner: &mut JobRunner) {
        todo!()
    }
    /// Opens a session. Fails if the database does not exist, the user may not connect to it, or a setting is invalid.
    pub async fn connect(&self, options: ConnectOptions) -> Result<Session, SqlError> {
        todo!()
    }
}
/// The encoding of a parameter or a result column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// Format code 0.
    Text,
    /// Format code 1.
    Binary,
}
/// One field of a `RowDescription` message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    /// The name.
    pub name: String,
    /// The OID of the table, or 0 if the column is computed.
    pub table_oid: u32,
    /// The number of the column in that table, or 0.
    pub column_number: i16,
    /// The OID of the type.
    pub type_oid: u32,
    /// The size of the type in bytes, or a negative number if it varies.
    pub type_length: i16,
    /// The type modifier, or -1.
    pub type_modifier: i32,
    /// The encoding of the values.
    pub format: Format,
}
/// The response to a `Describe` message for a prepared statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Description {
    /// The type OIDs of the parameters.
    pub parameters: Vec<u32>,
    /// The result columns, or `None` if the statement returns no rows.
    pub columns: Option<Vec<Column>>,
}
/// The status in a `ReadyForQuery` message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransactionStatus {
    /// Not in a transaction block.
    Idle,
    /// In a transaction block.
    InTransaction,
    /// In a failed transaction block.
    Failed,
}
/// A message from a session to its client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Precedes the rows of a statement. Only [`Session::simple_query`] sends it.
    RowDescription(Vec<Column>),
    /// One row: for each column, its length as a big-endian `i32` (-1 for NULL) and its bytes.
    DataRow {
        /// The number of columns.
        count: i16,
        /// The encoded columns.
        data: bytes::BytesMut,
    },
    /// Ends a statement, with a tag such as `INSERT 0 1`.
    CommandComplete(String),
    /// Takes the place of `CommandComplete` if the query string is empty.
    EmptyQuery,
    /// Takes the place of `CommandComplete` if the row limit of an `Execute` message was reached.
    PortalSuspended,
    /// A notice or a warning.
    Notice(Notice),
    /// Starts `COPY FROM STDIN`, with the format and the number of columns.
    CopyIn(Format, i16),
    /// Starts `COPY TO STDOUT`.
    CopyOut(Format, i16),
    /// One row of `COPY TO STDOUT`.
    CopyData(Bytes),
    /// Ends `COPY TO STDOUT`.
    CopyDone,
}
/// A session's connection to its client. The futures are dropped when a statement is cancelled, which must not lose or
/// cut a message.
pub trait Client: Send {
    /// Sends messages. The client may buffer them, and waits while its buffer is full. The session itself holds back
    /// the output of a statement for as long as it might retry it.
    fn send(&mut self, messages: Vec<Output>) -> BoxFuture<'_, Result<(), SqlError>>;
    /// Flushes the output and returns the next piece of `COPY FROM STDIN` data, or `None` after `CopyDone`.
    fn receive_copy_data(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, SqlError>>;
}
/// Interrupts a session from another task.
#[derive(Clone)]
pub struct CancelHandle {}
impl CancelHandle {
    /// Fails the running statement, if any, with SQLSTATE 57014. A commit is never interrupted.
    pub fn cancel(&self) {
        todo!()
    }
    /// Cancels the running statement, and ends the session with `reason`.
    pub fn terminate(&self, reason: SqlError) {
        todo!()
    }
    /// Waits until the session must end, because of `terminate`, `pg_terminate_backend` or a lost advisory lock.
    pub async fn terminated(&self) -> SqlError {
        todo!()
    }
}
/// The state of one connection. The methods correspond to the messages of the PostgreSQL protocol. An error fails the
/// transaction, and the caller sends it to the client. Dropping the session rolls back and releases its locks.
pub struct Session {}
impl Session {
    /// Runs a query string, including the commit of its implicit transaction.
    pub async fn simple_query(&mut self, sql: &str, client: &mut dyn Client) -> Result<(), SqlError> {
        todo!()
    }
    /// Prepares a statement. A parameter type of 0 is inferred.
    pub async fn parse(&mut self, name: &str, sql: &str, parameter_types: &[u32]) -> Result<(), SqlError> {
        todo!()
    }
    /// Creates a portal. Each list of formats is empty for all text, or has one entry for all, or one for each.
    pub async fn bind(
        &mut self,
        portal: &str,
        statement: &str,
        parameter_formats: &[Format],
        parameters: &[Option<Bytes>],
        result_formats: &[Format],
    ) -> Result<(), SqlError> {
        todo!()
    }
    /// Describes a prepared statement.
    pub async fn describe_statement(&mut self, name: &str) -> Result<Description, SqlError> {
        todo!()
    }
    /// Returns the result columns of a portal, or `None` if it returns no rows.
    pub async fn describe_portal(&mut self, name: &str) -> Result<Option<Vec<Column>>, SqlError> {
        todo!()
    }
    /// Runs a portal for at most `rows_max` rows, or 0 for all. If `sync_follows`, the next message is known to be a
    /// `Sync`, so an implicit transaction commits here and can be retried.
    pub async fn execute(
        &mut self,
        portal: &str,
        rows_max: usize,
        sync_follows: bool,
        client: &mut dyn Client,
    ) -> Result<(), SqlError> {
        todo!()
    }
    /// Drops a prepared statement, if it exists.
    pub fn close_statement(&mut self, name: &str) {
        todo!()
    }
    /// Drops a portal, if it exists.
    pub fn close_portal(&mut self, name: &str) {
        todo!()
    }
    /// Ends the implicit transaction, if there is one.
    pub async fn sync(&mut self) -> Result<(), SqlError> {
        todo!()
    }
    /// Fails the transaction because of an error that the caller found in a message.
    pub async fn fail(&mut self) {
        todo!()
    }
    /// Returns the status for `ReadyForQuery`.
    pub fn status(&self) -> TransactionStatus {
        todo!()
    }
    /// Returns the reported settings that have changed since the last call, for `ParameterStatus` messages.
    pub fn take_changed_settings(&mut self) -> Vec<(String, String)> {
        todo!()
    }
    /// Returns how long the session may now wait for a message, and the fatal error after that time.
    pub fn idle_timeout(&self) -> Option<(Duration, SqlError)> {
        todo!()
    }
    /// Returns the handle that interrupts this session.
    pub fn cancel_handle(&self) -> CancelHandle {
        todo!()
    }
}
