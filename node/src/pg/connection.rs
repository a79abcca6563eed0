//! The message loop of an authenticated connection.
//!
//! Two futures run in the connection's task. [`Input::run`] reads the socket and splits its bytes into *frames*, which
//! are messages that have not been decoded yet. [`Connection::serve`] handles them in order. The socket is thus read
//! while a statement runs, so that a disconnect cancels the statement. Reading stops after `Terminate`, and pauses
//! while the frames of two earlier reads are waiting. departures.rs notices a disconnect during that time.
//!
//! Output is buffered, so that a pipeline of requests is answered with few writes. The buffer is sent with
//! `ReadyForQuery`, at `Flush`, after an error or a notification, before a wait for `COPY` data, and when it is full.

use std::future::poll_fn;
use std::os::fd::RawFd;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use flotilla_sql_lite::{
    BlockId, CancelHandle, Client, Output, Session, SqlError, SqlState, StatementRef, TransactionStatus,
};
use futures::StreamExt as _;
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::FuturesUnordered;
use pgwire::messages::data::ParameterDescription;
use pgwire::messages::extendedquery::{BindComplete, CloseComplete, ParseComplete};
use pgwire::messages::startup::ParameterStatus;
use tokio::io::ReadHalf;
use tokio::sync::mpsc::{self, error::TryRecvError};
use tokio_util::sync::CancellationToken;

use super::Server;
use super::backend::{Writer, connection_lost};
use super::frontend::{Request, Target, tag, violation};
use super::input::{Batch, Input, Received};
use crate::auth::Principal;
use crate::listener::Stream;
use crate::rpc::{Buffers, Reservation};
use crate::sql_threads::PollTimer;

/// The length up to which the reason in a `CopyFail` message is repeated in the error, in bytes.
const COPY_FAIL_BYTES_MAX: usize = 4 << 10;

/// Serves a session until the connection closes.
/// `closing` is cancelled when the node drains or shuts down. The session then ends as soon as it is outside a
/// transaction, or at the latest after the drain timeout.
pub(super) async fn run(
    server: &Server,
    session: Session,
    principal: Principal,
    input: Input<ReadHalf<Stream>>,
    writer: Writer,
    socket: RawFd,
    closing: &CancellationToken,
) {
    let (cancel, (sender, batches)) = (session.cancel_handle(), mpsc::channel(1));
    let transport = Transport { writer, batches, frames: Batch::default(), copy_memory: None };
    let (timer, is_replication) = (PollTimer::default(), session.is_replication());
    let mut connection = Connection {
        server,
        session,
        transport,
        principal: principal.clone(),
        buffers: input.buffers.clone(),
        was_admin: None,
        skips_to_sync: false,
        is_ready: true,
        timer: &timer,
        now: Duration::ZERO,
        checked_in: None,
    };
    let is_closing = AtomicBool::new(false);
    let drain_expired = async {
        closing.cancelled().await;
        is_closing.store(true, Ordering::Relaxed);
        // A stream never ends by itself, and its client can resume on another node.
        if !is_replication {
            tokio::time::sleep(server.config.drain_timeout).await;
        }
    };
    let rare_events = async {
        tokio::select! {
            biased;
            reason = cancel.terminated() => reason,
            denial = principal.credential_ended() => {
                let message = format!("terminating connection: {denial}");
                SqlError::new(SqlState::INVALID_AUTHORIZATION_SPECIFICATION, message)
            }
            () = drain_expired => shutting_down(),
        }
    };
    // Reads the socket, and terminates the session on a disconnect, an invalid credential or the drain timeout. This
    // future never completes, because `select!` would then drop `serve`, possibly in the middle of a commit.
    let read_and_terminate = async {
        // This set polls its future only after that has been woken, and not for each message and each KV response.
        // Polling it takes locks that all connections share.
        let mut rare_events: FuturesUnordered<_> = std::iter::once(rare_events).collect();
        let reason = tokio::select! {
            biased;
            Some(reason) = rare_events.next() => reason,
            error = input.run(&sender) => error,
        };
        cancel.terminate(reason);
        // Closing the channel wakes a `COPY FROM STDIN` that waits for data.
        drop(sender);
        std::future::pending().await
    };
    let result = {
        let _watched = server.departures.watch(socket, connection.session.departure());
        let serve = pin!(connection.serve(&is_closing));
        // `Transport::next` and `Connection::serve` rely on this order.
        tokio::select! {
            biased;
            result = read_and_terminate => result,
            result = timer.run(&server.clock, serve) => result,
        }
    };
    // Drop the session first to release its locks. Sending the error can block if the client is not reading.
    let Connection { session, transport, .. } = connection;
    drop(session);
    if let Err(error) = result {
        transport.writer.close(&error).await;
    }
}

/// Returns whether two messages are in the order in which a client runs one prepared statement.
const fn continues(previous: u8, next: u8) -> bool {
    matches!((previous, next), (b'B', b'D' | b'E') | (b'D', b'E') | (b'E', tag::SYNC))
}

fn shutting_down() -> SqlError {
    SqlError::new(SqlState::ADMIN_SHUTDOWN, "terminating connection because the node is draining or shutting down")
}

/// The input and output of the connection. A running statement borrows it as its [`Client`], to send rows and to
/// receive `COPY` data.
struct Transport {
    writer: Writer,
    /// The frames from [`Input::run`], in one batch for each read of the socket.
    batches: mpsc::Receiver<Batch>,
    /// The frames of the current batch that have not been handled yet.
    frames: Batch,
    /// Covers the latest `CopyData` message while the statement processes it.
    copy_memory: Option<Box<Reservation>>,
}

impl Transport {
    /// Returns the next message. This is cancel safe: no message is lost if the future is dropped.
    async fn next(&mut self) -> Result<Received, SqlError> {
        loop {
            if let Some(frame) = self.frames.pop() {
                return Ok(frame);
            }
            // The sender runs in this task and is polled first, so no waker is needed. A task that wakes itself is
            // polled once more, and makes tokio wake another thread for it.
            let receive = poll_fn(|_| match self.batches.try_recv() {
                Ok(batch) => Poll::Ready(Ok(batch)),
                Err(TryRecvError::Empty) => Poll::Pending,
                Err(TryRecvError::Disconnected) => Poll::Ready(Err(connection_lost("end of file"))),
            });
            self.frames = receive.await?;
        }
    }
}

impl Client for Transport {
    fn send(&mut self, messages: &mut dyn Iterator<Item = Output>) -> BoxFuture<'_, Result<(), SqlError>> {
        for message in messages {
            if let Err(error) = self.writer.push_output(message) {
                return Box::pin(std::future::ready(Err(error)));
            }
        }
        // The second future has no size, so its box allocates nothing.
        if self.writer.is_full() { Box::pin(self.writer.flush()) } else { Box::pin(poll_fn(|_| Poll::Ready(Ok(())))) }
    }

    fn receive_copy_data(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, SqlError>> {
        Box::pin(async move {
            self.copy_memory = None;
            self.writer.flush().await?;
            loop {
                let message = self.next().await?;
                match message.tag {
                    tag::COPY_DATA => {
                        let (frame, memory) = message.into_frame()?;
                        self.copy_memory = memory;
                        return Ok(Some(frame.body));
                    }
                    tag::COPY_DONE => return Ok(None),
                    tag::COPY_FAIL => {
                        let (frame, _memory) = message.into_frame()?;
                        let reason = String::from_utf8_lossy(&frame.body[..frame.body.len().min(COPY_FAIL_BYTES_MAX)]);
                        return Err(SqlError::new(
                            SqlState::QUERY_CANCELED,
                            format!("COPY from stdin failed: {reason}"),
                        ));
                    }
                    // Drivers send these before they know that the statement is a COPY.
                    tag::FLUSH | tag::SYNC => {}
                    tag::TERMINATE => {
                        // The socket is not read after this message, so only the message loop can end the session.
                        self.frames = Batch::of(message);
                        return Err(connection_lost("the client closed the connection during COPY"));
                    }
                    tag => return Err(violation(format!("unexpected message type {tag:#04x} during COPY from stdin"))),
                }
            }
        })
    }
}

struct Connection<'a> {
    server: &'a Server,
    session: Session,
    transport: Transport,
    principal: Principal,
    buffers: Buffers,
    /// Whether the output is charged to an administrator, or `None` before the first statement.
    was_admin: Option<bool>,
    /// Set after an error in the extended protocol, which requires that requests are discarded until the next `Sync`.
    skips_to_sync: bool,
    /// False from an extended-protocol message until the next `ReadyForQuery`. An implicit transaction may be open
    /// during that time although the session's status is `Idle`, so a drain must not close the connection yet.
    is_ready: bool,
    timer: &'a PollTimer,
    /// The monotonic time at which the current statement's first message was taken.
    now: Duration,
    /// The start of the poll in which the clock was checked for that statement.
    checked_in: Option<Duration>,
}

impl Connection<'_> {
    /// Charges the rows of the output to the share that the user's current roles give.
    fn follow_roles(&mut self) {
        let is_admin = self.principal.privileges().is_ok_and(|privileges| privileges.is_admin());
        if self.was_admin.replace(is_admin) != Some(is_admin) {
            self.transport.writer.charge_to(&self.buffers.client(&self.principal.consumer()));
        }
    }

    /// Handles messages until the client sends `Terminate`. The caller sends a returned error as `FATAL`.
    async fn serve(&mut self, is_closing: &AtomicBool) -> Result<(), SqlError> {
        let (cancel, mut previous) = (self.session.cancel_handle(), tag::SYNC);
        let departure = self.session.departure();
        self.send_ready().await?;
        loop {
            let poll_start = self.timer.started();
            departure.set_message(None);
            let frame = self.receive(&cancel, is_closing).await?;
            let has_waited = self.timer.started() != poll_start;
            if !continues(std::mem::replace(&mut previous, frame.tag), frame.tag) || has_waited {
                self.now = if has_waited { self.timer.started() } else { self.server.clock.mono() };
                self.checked_in = None;
                // A pipeline of statements that need no I/O would otherwise never yield.
                self.session.wait_for_turn(self.timer.take_was_slow(self.now)).await;
            }
            departure.set_message(Some(self.now));
            match frame.tag {
                tag::TERMINATE => return Ok(()),
                tag::SYNC => {
                    self.skips_to_sync = false;
                    if let Err(error) = self.session.sync().await {
                        self.push_error(&error, "").await?;
                    }
                    self.send_ready().await?;
                }
                tag::FLUSH => self.transport.writer.flush().await?,
                // After a `COPY` has failed, the client may still send its remaining data. PostgreSQL ignores it too.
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

    /// Returns the next message, or the error with which the session must end instead.
    async fn receive(&mut self, cancel: &CancelHandle, is_closing: &AtomicBool) -> Result<Received, SqlError> {
        let is_idle = self.is_ready && self.session.status() == TransactionStatus::Idle;
        let must_end =
            || cancel.termination().or_else(|| (is_idle && is_closing.load(Ordering::Relaxed)).then(shutting_down));
        if let Some(frame) = self.transport.frames.pop() {
            return must_end().map_or(Ok(frame), Err);
        }
        let idle_timeout = self.session.idle_timeout().map(|(timeout, error)| async move {
            tokio::time::sleep(timeout).await;
            error
        });
        tokio::select! {
            biased;
            // This needs no waker, because `run` waits for both events in the same task.
            error = poll_fn(|_| must_end().map_or(Poll::Pending, Poll::Ready)) => Err(error),
            frame = self.next_message(is_idle) => frame,
            Some(error) = OptionFuture::from(idle_timeout) => Err(error),
        }
    }

    /// Returns the next message. If the session `is_idle`, sends its notifications in the meantime.
    async fn next_message(&mut self, is_idle: bool) -> Result<Received, SqlError> {
        loop {
            tokio::select! {
                biased;
                frame = self.transport.next() => return frame,
                () = self.session.notified(), if is_idle => {}
            }
            self.session.send_notifications(&mut self.transport).await?;
            self.transport.writer.flush().await?;
        }
    }

    async fn send_ready(&mut self) -> Result<(), SqlError> {
        self.session.send_notifications(&mut self.transport).await?;
        let writer = &mut self.transport.writer;
        for (name, value) in self.session.take_changed_settings() {
            writer.push(&ParameterStatus::new(name, value))?;
        }
        writer.push_ready(self.session.status())?;
        self.is_ready = true;
        writer.flush().await
    }

    /// Runs a request, and returns whether it has succeeded. If not, the client has been sent the error. Returns `Err`
    /// only if the connection must close.
    async fn handle(&mut self, message: Received) -> Result<bool, SqlError> {
        let discarded_sql = message.discarded_sql();
        let frame = message.into_frame();
        let request = frame.as_ref().map_err(SqlError::clone).and_then(|(frame, _memory)| frame.request());
        let statement = request.as_ref().map_or(discarded_sql.as_deref().map(StatementRef::Text), Request::statement);
        let ending = statement.and_then(|statement| self.session.block_ended_by(statement));
        let result = match &request {
            Ok(request) => self.execute(request).await,
            Err(error) => Err(error.clone()),
        };
        self.transport.copy_memory = None;
        let Err(error) = result else { return Ok(true) };
        let sql = match &request {
            Ok(Request::Query(sql) | Request::Parse { sql, .. }) => *sql,
            _ => "",
        };
        Box::pin(self.fail(&error, sql, ending)).await.map(|()| false)
    }

    async fn fail(&mut self, error: &SqlError, sql: &str, ending: Option<BlockId>) -> Result<(), SqlError> {
        self.session.fail(error, ending).await;
        self.push_error(error, sql).await?;
        // As in PostgreSQL, an error is sent at once.
        self.transport.writer.flush().await
    }

    /// Buffers the error of a message, or returns the fatal error if the session has been terminated or
    /// its node is cut off.
    async fn push_error(&mut self, error: &SqlError, sql: &str) -> Result<(), SqlError> {
        if let Some(reason) = self.server.cut_off_error(error).await {
            self.session.cancel_handle().terminate(reason);
        }
        match self.session.cancel_handle().termination() {
            // A statement that the termination has interrupted may have added a detail to the reason.
            Some(reason) if error.state == reason.state => Err(error.clone()),
            // An ambiguous commit (40003) is sent first, because the client would otherwise assume a rollback.
            Some(reason) if error.state != SqlState::STATEMENT_COMPLETION_UNKNOWN => Err(reason),
            _ => self.transport.writer.push_error(error, sql),
        }
    }

    async fn execute(&mut self, request: &Request<'_>) -> Result<(), SqlError> {
        if matches!(request, Request::Query(_) | Request::Execute { .. }) {
            self.follow_roles();
        }
        let Self { server, session, transport, timer, now, checked_in, .. } = self;
        // HAZARD: with a wrong clock, a read could miss acknowledged writes. `Parse` and `Bind` need the check too,
        // because they read the catalog as of the current time. The messages of one statement share a check, unless
        // the task has waited between them.
        if !matches!(request, Request::Close(_)) && *checked_in != Some(timer.started()) {
            let physical = server.check_clock().await?;
            session.set_arrival(timer.started().max(*now), physical);
            *checked_in = Some(timer.started());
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
                transport.writer.push_columns(description.columns.map(Vec::into_iter))
            }
            Request::Describe(Target::Portal(name)) => transport.writer.push_columns(session.describe_portal(name)?),
            Request::Execute { portal, rows_max } => {
                // If `Sync` is next, the session commits an implicit transaction within `Execute`, where it can retry a
                // failed commit. Only a `Sync` from the same read of the socket is seen here.
                let sync_follows = transport.frames.next_tag() == Some(tag::SYNC);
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
