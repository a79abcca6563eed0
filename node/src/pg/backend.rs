//! Encodes and buffers the messages to a client. A large buffer counts against the user's share of the memory.

use bytes::{BufMut as _, BytesMut};
use flotilla_sql_lite::{Column, Format, Notice, Output, Severity, SqlError, SqlState, TransactionStatus};
use pgwire::messages::data::{DataRow, NoData};
use pgwire::messages::{Message, copy, extendedquery, response};
use tokio::io::{AsyncWriteExt, WriteHalf};

use crate::listener::{Stream, is_disconnect};
use crate::rpc::{ClientMemory, Reservation};

/// Size of the buffered messages from which they are written without waiting for a flush, in bytes.
const BUFFER_BYTES: usize = 64 << 10;
/// Maximum length of one field of an error, in bytes. Errors quote their input, which can be very long.
const FIELD_BYTES_MAX: usize = 4 << 10;

/// The sending half of a connection.
pub(super) struct Writer {
    stream: WriteHalf<Stream>,
    buffer: BytesMut,
    /// Covers `buffer` while that is large. `None` before authentication, when all messages are small.
    memory: Option<Reservation>,
}

pub(super) fn connection_lost(cause: impl std::fmt::Display) -> SqlError {
    SqlError::new(SqlState::CONNECTION_FAILURE, format!("connection to client lost: {cause}"))
}

/// Returns the error for a message in either direction that does not fit into the user's share of the memory.
pub(super) fn out_of_memory(what: &str) -> SqlError {
    SqlError::new(SqlState::OUT_OF_MEMORY, format!("this user's share of the network buffers is too small for {what}"))
        .with_hint("Send or select less data at a time, retry later, or raise --request-memory.")
}

impl Writer {
    pub(super) fn new(stream: WriteHalf<Stream>) -> Self {
        Self { stream, buffer: BytesMut::new(), memory: None }
    }

    pub(super) fn charge_to(&mut self, client: &ClientMemory) {
        self.memory = Some(client.reservation());
    }

    /// Buffers a message. Fails only if it is too large for the protocol.
    pub(super) fn push(&mut self, message: &impl Message) -> Result<(), SqlError> {
        let length = self.buffer.len();
        message.encode(&mut self.buffer).map_err(|error| {
            self.buffer.truncate(length);
            SqlError::new(SqlState::PROGRAM_LIMIT_EXCEEDED, format!("cannot send a message: {error}"))
        })
    }

    /// Buffers a row. Fails if it is large and there is no memory for it.
    fn push_row(&mut self, row: &impl Message) -> Result<(), SqlError> {
        let total = self.buffer.len() + row.message_length();
        if let Some(memory) = self.memory.as_mut().filter(|_| total > 2 * BUFFER_BYTES) {
            if row.message_length() <= BUFFER_BYTES {
                memory.resize(total);
            } else if !memory.try_hold(total) {
                return Err(out_of_memory("a row of the result"));
            }
        }
        self.push(row)
    }

    pub(super) fn push_output(&mut self, output: Output) -> Result<(), SqlError> {
        let formats = |format, columns: i16| vec![i16::from(format == Format::Binary); columns.unsigned_abs().into()];
        match output {
            Output::RowDescription(columns) => self.push_columns(Some(columns.into_iter())),
            Output::DataRow { count, data } => self.push_row(&DataRow::new(data, count)),
            Output::CommandComplete(tag) => self.push(&response::CommandComplete::new(tag)),
            Output::EmptyQuery => self.push(&response::EmptyQueryResponse::new()),
            Output::PortalSuspended => self.push(&extendedquery::PortalSuspended::new()),
            Output::Notice(Notice { severity, content }) => {
                let severity = if severity == Severity::Warning { "WARNING" } else { "NOTICE" };
                self.push(&response::NoticeResponse::new(fields(severity, &content, "")))
            }
            Output::Notification(it) => {
                self.push(&response::NotificationResponse::new(it.process_id, it.channel, it.payload))
            }
            Output::CopyIn(format, columns) => self.push(&copy::CopyInResponse::new(
                (format == Format::Binary).into(),
                columns,
                formats(format, columns),
            )),
            Output::CopyOut(format, columns) => self.push(&copy::CopyOutResponse::new(
                (format == Format::Binary).into(),
                columns,
                formats(format, columns),
            )),
            Output::CopyBoth => self.push(&copy::CopyBothResponse::new(0, 0, Vec::new())),
            Output::CopyData(data) => self.push_row(&copy::CopyData::new(data)),
            Output::CopyDone => self.push(&copy::CopyDone::new()),
        }
    }

    /// Buffers a `RowDescription`, or `NoData` for `None`.
    pub(super) fn push_columns<Name: AsRef<str>>(
        &mut self,
        columns: Option<impl ExactSizeIterator<Item = Column<Name>>>,
    ) -> Result<(), SqlError> {
        let Some(columns) = columns else { return self.push(&NoData::new()) };
        // pgwire's message would need a copy of each name, and libpq asks for a description with each execution.
        let (start, buffer) = (self.buffer.len() + 1, &mut self.buffer);
        buffer.put_slice(b"T\0\0\0\0");
        buffer.put_u16(columns.len() as u16);
        for column in columns {
            buffer.put_slice(column.name.as_ref().as_bytes());
            let mut fixed = [0_u8; 19];
            let mut rest = &mut fixed[1..];
            rest.put_u32(column.table_oid);
            rest.put_i16(column.column_number);
            rest.put_u32(column.type_oid);
            rest.put_i16(column.type_length);
            rest.put_i32(column.type_modifier);
            rest.put_i16((column.format == Format::Binary).into());
            buffer.put_slice(&fixed);
        }
        let length = (buffer.len() - start) as u32;
        buffer[start..start + size_of::<u32>()].copy_from_slice(&length.to_be_bytes());
        Ok(())
    }

    /// Buffers an `ErrorResponse`. `sql` is the text that the error's offset refers to, or empty if it is unknown.
    pub(super) fn push_error(&mut self, error: &SqlError, sql: &str) -> Result<(), SqlError> {
        self.push(&response::ErrorResponse::new(fields("ERROR", error, sql)))
    }

    pub(super) fn push_ready(&mut self, status: TransactionStatus) -> Result<(), SqlError> {
        self.push(&response::ReadyForQuery::new(match status {
            TransactionStatus::Idle => response::TransactionStatus::Idle,
            TransactionStatus::InTransaction => response::TransactionStatus::Transaction,
            TransactionStatus::Failed => response::TransactionStatus::Error,
        }))
    }

    /// Sends the error that ends the connection. The client may be gone, so failures are ignored.
    pub(super) async fn close(mut self, error: &SqlError) {
        if self.push(&response::ErrorResponse::new(fields("FATAL", error, ""))).is_ok() && self.flush().await.is_ok() {
            self.shut_down().await;
        }
    }

    /// Ends the connection in order, which with TLS sends `close_notify`. Failures are ignored.
    pub(super) async fn shut_down(mut self) {
        let _ = self.stream.shutdown().await;
    }

    pub(super) fn is_full(&self) -> bool {
        self.buffer.len() >= BUFFER_BYTES
    }

    pub(super) async fn flush_if_full(&mut self) -> Result<(), SqlError> {
        if self.is_full() { self.flush().await } else { Ok(()) }
    }

    /// Writes the buffered messages. If the future is dropped, the unwritten bytes stay in the buffer. They are
    /// discarded if the client has left, because the messages that it has sent before `Terminate` must still run.
    pub(super) async fn flush(&mut self) -> Result<(), SqlError> {
        let is_counted = self.memory.as_ref().is_some_and(|memory| memory.bytes() > 0);
        let was_large = is_counted || self.buffer.len() > 2 * BUFFER_BYTES;
        let result = match self.stream.write_all_buf(&mut self.buffer).await {
            Ok(()) => self.stream.flush().await,
            Err(error) => Err(error),
        };
        result.or_else(|error| if is_disconnect(&error) { Ok(()) } else { Err(connection_lost(error)) })?;
        self.buffer.clear();
        if was_large {
            self.buffer = BytesMut::new();
            self.memory.iter_mut().for_each(|memory| memory.resize(0));
        }
        Ok(())
    }
}

fn fields(severity: &str, error: &SqlError, sql: &str) -> Vec<(u8, String)> {
    let before = error.offset.and_then(|offset| sql.get(..offset)).filter(|_| !sql.is_empty());
    let position = before.map(|before| (before.chars().count() + 1).to_string());
    let fields = [
        (b'S', Some(severity)),
        (b'V', Some(severity)),
        (b'C', Some(error.state.code())),
        (b'M', Some(&error.message)),
        (b'D', error.detail.as_deref()),
        (b'H', error.hint.as_deref()),
        (b'P', position.as_deref()),
        (b'W', error.context.as_deref()),
        (b's', error.schema.as_deref()),
        (b't', error.table.as_deref()),
        (b'c', error.column.as_deref()),
        (b'd', error.data_type.as_deref()),
        (b'n', error.constraint.as_deref()),
        (b'R', error.routine),
    ];
    let shorten = |text: &str| {
        let kept = text.char_indices().take_while(|(offset, _)| *offset < FIELD_BYTES_MAX);
        kept.map(|(_, character)| character).filter(|character| *character != '\0').collect()
    };
    fields.into_iter().filter_map(|(code, text)| Some((code, shorten(text?)))).collect()
}
