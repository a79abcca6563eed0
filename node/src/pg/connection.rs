//! The message loop of an authenticated connection.
//!
//! The socket is read while a statement runs, so that a disconnect cancels the statement. Output is sent only at
//! `Sync`, at `Flush`, and when the buffer is full, so a pipeline of requests is answered with few writes.

use std::collections::VecDeque;
use std::pin::pin;

use bytes::{Bytes, BytesMut};
use flotilla_sql_lite::{Client, Output, Session, SqlError, SqlState, TransactionStatus};
use futures::FutureExt as _;
use futures::future::{BoxFuture, OptionFuture};
use pgwire::messages::data::ParameterDescription;
use pgwire::messages::extendedquery::{BindComplete, CloseComplete, ParseComplete};
use pgwire::messages::startup::ParameterStatus;
use tokio::io::{AsyncReadExt, ReadHalf};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::Server;
use super::backend::{Writer, connection_lost};
use super::frontend::{Frame, MESSAGE_BYTES_MAX, Request, Target, split_frame, tag, violation};
use crate::auth::Principal;
use crate::listener::Stream;

const READ_BYTES: usize = 16 << 10;

/// Serves a session until the connection closes. `input` holds the bytes that were read ahead during the startup.
/// Once `closing` is cancelled, the session ends when it is idle, or at the latest after the drain timeout.
pub(super) async fn run(
    server: &Server,
    session: Session,
    principal: Principal,
    reader: ReadHalf<Stream>,
    input: BytesMut,
    writer: Writer,
    closing: &CancellationToken,
) {
    let (cancel, (sender, batches)) = (session.cancel_handle(), mpsc::channel(1));
    let transport = Transport { writer, batches, frames: VecDeque::new() };
    let mut connection = Connection { server, session, transport, skips_to_sync: false, is_ready: true };
    let drain_expired = async {
        closing.cancelled().await;
        tokio::time::sleep(server.config.drain_timeout).await;
    };
    let watch = async {
        let reason = tokio::select! {
            error = read_frames(reader, input, &sender) => error,
            denial = principal.credential_ended() => {
                let message = format!("terminating connection: {denial}");
                SqlError::new(SqlState::INVALID_AUTHORIZATION_SPECIFICATION, message)
            }
            () = drain_expired => shutting_down(),
        };
        cancel.terminate(reason);
        // Ends a `COPY` that waits for data.
        drop(sender);
        std::future::pending().await
    };
    let result = tokio::select! {
        biased;
        result = watch => result,
        result = connection.serve(closing) => result,
    };
    // Release the session's locks before waiting for a client that may not read.
    let Connection { session, transport, .. } = connection;
    drop(session);
    if let Err(error) = result {
        transport.writer.close(&error).await;
    }
}

fn shutting_down() -> SqlError {
    SqlError::new(SqlState::ADMIN_SHUTDOWN, "terminating connection because the node is draining or shutting down")
}

/// Passes on the complete messages of each read, and returns why the connection has failed.
async fn read_frames(
    mut reader: ReadHalf<Stream>,
    mut input: BytesMut,
    batches: &mpsc::Sender<Vec<Frame>>,
) -> SqlError {
    loop {
        let frames = std::iter::from_fn(|| split_frame(&mut input, true, MESSAGE_BYTES_MAX).transpose());
        let frames: Vec<_> = match frames.collect() {
            Ok(frames) => frames,
            Err(error) => return error,
        };
        let is_last = frames.iter().any(|frame| frame.tag == tag::TERMINATE);
        if !frames.is_empty() && (batches.send(frames).await.is_err() || is_last) {
            // The requests before `Terminate` still run.
            return std::future::pending().await;
        }
        input.reserve(READ_BYTES);
        match reader.read_buf(&mut input).await {
            Ok(0) => return connection_lost("end of file"),
            Ok(_) => {}
            Err(error) => return connection_lost(error),
        }
    }
}

/// Both directions of the connection, which a running statement also uses.
struct Transport {
    writer: Writer,
    batches: mpsc::Receiver<Vec<Frame>>,
    frames: VecDeque<Frame>,
}

impl Transport {
    /// Returns the next message. Dropping the future loses nothing.
    async fn next(&mut self) -> Result<Frame, SqlError> {
        loop {
            if let Some(frame) = self.frames.pop_front() {
                return Ok(frame);
            }
            self.frames = self.batches.recv().await.ok_or_else(|| connection_lost("end of file"))?.into();
        }
    }
}

impl Client for Transport {
    fn send(&mut self, messages: Vec<Output>) -> BoxFuture<'_, Result<(), SqlError>> {
        let pushed = messages.into_iter().try_for_each(|message| self.writer.push_output(message));
        Box::pin(async move {
            pushed?;
            self.writer.flush_if_full().await
        })
    }

    fn receive_copy_data(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, SqlError>> {
        Box::pin(async move {
            self.writer.flush().await?;
            loop {
                let Frame { tag, body } = self.next().await?;
                match tag {
                    tag::COPY_DATA => return Ok(Some(body)),
                    tag::COPY_DONE => return Ok(None),
                    tag::COPY_FAIL => {
                        let reason = String::from_utf8_lossy(&body);
                        return Err(SqlError::new(
                            SqlState::QUERY_CANCELED,
                            format!("COPY from stdin failed: {reason}"),
                        ));
                    }
                    // Drivers send these before they know that the statement is a COPY.
                    tag::FLUSH | tag::SYNC => {}
                    _ => return Err(violation(format!("unexpected message type {tag:#04x} during COPY from stdin"))),
                }
            }
        })
    }
}

struct Connection<'a> {
    server: &'a Server,
    session: Session,
    transport: Transport,
    /// Set after an error in the extended protocol.
    skips_to_sync: bool,
    /// Whether `ReadyForQuery` was the last message sent.
    is_ready: bool,
}

impl Connection<'_> {
    /// Handles messages until the client ends the connection. An error is fatal.
    async fn serve(&mut self, closing: &CancellationToken) -> Result<(), SqlError> {
        let cancel = self.session.cancel_handle();
        let mut terminated = pin!(cancel.terminated());
        self.send_ready().await?;
        loop {
            let is_idle = self.is_ready && self.session.status() == TransactionStatus::Idle;
            let idle_timeout = self.session.idle_timeout().map(|(timeout, error)| async move {
                tokio::time::sleep(timeout).await;
                error
            });
            let frame = tokio::select! {
                biased;
                error = &mut terminated => return Err(error),
                () = closing.cancelled(), if is_idle => return Err(shutting_down()),
                frame = self.transport.next() => frame?,
                Some(error) = OptionFuture::from(idle_timeout) => return Err(error),
            };
            match frame.tag {
                tag::TERMINATE => return Ok(()),
                tag::SYNC => {
                    self.skips_to_sync = false;
                    if let Err(error) = self.session.sync().await {
                        self.transport.writer.push_error(&error, "")?;
                    }
                    self.send_ready().await?;
                }
                tag::FLUSH => self.transport.writer.flush().await?,
                // The rest of a COPY that has failed.
                tag::COPY_DATA | tag::COPY_DONE | tag::COPY_FAIL => {}
                _ if self.skips_to_sync => {}
                tag::QUERY | tag::FUNCTION_CALL => {
                    self.handle(frame).await?;
                    self.send_ready().await?;
                }
                tag if tag::EXTENDED.contains(&tag) => {
                    self.is_ready = false;
                    self.skips_to_sync = !self.handle(frame).await?;
                    self.transport.writer.flush_if_full().await?;
                }
                tag => return Err(violation(format!("invalid frontend message type {tag}"))),
            }
        }
    }

    async fn send_ready(&mut self) -> Result<(), SqlError> {
        let writer = &mut self.transport.writer;
        for (name, value) in self.session.take_changed_settings() {
            writer.push(&ParameterStatus::new(name, value))?;
        }
        writer.push_ready(self.session.status())?;
        self.is_ready = true;
        writer.flush().await
    }

    /// Runs a request and reports its error, if any. Returns whether it has succeeded.
    async fn handle(&mut self, frame: Frame) -> Result<bool, SqlError> {
        let request = frame.into_request();
        let result = match &request {
            Ok(request) => self.execute(request).await,
            Err(error) => Err(error.clone()),
        };
        let Err(error) = result else { return Ok(true) };
        self.session.fail().await;
        // A terminated session reports only why it ends, unless the client must learn that a commit was ambiguous.
        if error.state != SqlState::STATEMENT_COMPLETION_UNKNOWN
            && let Some(reason) = self.session.cancel_handle().terminated().now_or_never()
        {
            return Err(reason);
        }
        let sql = match &request {
            Ok(Request::Query(sql) | Request::Parse { sql, .. }) => sql,
            _ => "",
        };
        self.transport.writer.push_error(&error, sql)?;
        // As in PostgreSQL, an error is sent at once.
        self.transport.writer.flush().await.map(|()| false)
    }

    async fn execute(&mut self, request: &Request) -> Result<(), SqlError> {
        let Self { server, session, transport, .. } = self;
        // A transaction may take its timestamp as early as `Parse`.
        if !matches!(request, Request::Close(_)) {
            server.check_clock().await?;
        }
        match request {
            Request::Query(sql) => session.simple_query(sql, transport).await,
            Request::Parse { name, sql, types } => {
                session.parse(name, sql, types).await?;
                transport.writer.push(&ParseComplete::new())
            }
            Request::Bind { portal, statement, formats, values, results } => {
                session.bind(portal, statement, formats, values, results).await?;
                transport.writer.push(&BindComplete::new())
            }
            Request::Describe(Target::Statement(name)) => {
                let description = session.describe_statement(name).await?;
                transport.writer.push(&ParameterDescription::new(description.parameters))?;
                transport.writer.push_columns(description.columns)
            }
            Request::Describe(Target::Portal(name)) => {
                transport.writer.push_columns(session.describe_portal(name).await?)
            }
            Request::Execute { portal, rows_max } => {
                let sync_follows = transport.frames.front().is_some_and(|frame| frame.tag == tag::SYNC);
                session.execute(portal, *rows_max, sync_follows, transport).await
            }
            Request::Close(target) => {
                match target {
                    Target::Statement(name) => session.close_statement(name),
                    Target::Portal(name) => session.close_portal(name),
                }
                transport.writer.push(&CloseComplete::new())
            }
        }
    }
}
