//! The contents of the protocol's messages, and the connection that carries them.

use bytes::Bytes;
use flotilla_sql_types::error::{Notice, SqlError};
use futures::future::BoxFuture;

use crate::notify::Notification;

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
pub struct Column<Name = String> {
    /// The name.
    pub name: Name,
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
    /// A notification on a channel on which the session listens.
    Notification(Notification),
    /// Starts `COPY FROM STDIN`, with the format and the number of columns.
    CopyIn(Format, i16),
    /// Starts `COPY TO STDOUT`.
    CopyOut(Format, i16),
    /// Starts a replication stream, in which both sides send `CopyData`.
    CopyBoth,
    /// One row of `COPY TO STDOUT`, or one message of a replication stream.
    CopyData(Bytes),
    /// Ends `COPY TO STDOUT` or a replication stream.
    CopyDone,
}

/// A session's connection to its client. The futures are dropped when a statement is cancelled, which must not lose or
/// truncate a message.
pub trait Client: Send {
    /// Sends messages. The client may buffer them, and waits while its buffer is full. The session itself holds back
    /// the output of a statement for as long as it might retry it.
    fn send(&mut self, messages: &mut dyn Iterator<Item = Output>) -> BoxFuture<'_, Result<(), SqlError>>;
    /// Flushes the output and returns the next `CopyData` message, or `None` after `CopyDone`.
    fn receive_copy_data(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, SqlError>>;
}
