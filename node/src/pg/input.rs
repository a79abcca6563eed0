//! Reads the messages of an authenticated client, and counts the large ones against its user's share of the memory.
//!
//! A large message is counted as it arrives, and until it has been handled. If there is no memory for it, the rest of
//! it is discarded, and only that message fails with SQLSTATE 53200.

use std::sync::Arc;

use bytes::{Buf as _, Bytes, BytesMut};
use flotilla_client::progress::PIECE_BYTES;
use flotilla_sql_lite::{Departure, SqlError, SqlState};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::backend::{connection_lost, out_of_memory};
use super::frontend::{Frame, MESSAGE_BYTES_MAX, frame_bytes, tag};
use crate::auth::Principal;
use crate::rpc::{Buffers, Reservation};

/// The size of a read from the socket. Larger messages are counted.
const READ_BYTES: usize = 16 << 10;
/// A message of up to this size may stay incomplete. libpq holds back the end of its `COPY` data until it has more.
const UNTIMED_BYTES_MAX: usize = 64 << 10;
/// The further size of a new buffer, so that it lasts for many short reads.
const SPARE_BYTES: usize = 4 << 10;
/// The part of a discarded message that is kept, to tell whether it was meant to end the transaction.
const KEPT_BYTES: usize = 1 << 10;
/// The size of the type byte and the length.
const HEADER_BYTES: usize = 5;

/// A message from the client.
pub(super) struct Received {
    pub(super) tag: u8,
    /// If there was no memory for the message, the error has the start of the body.
    body: Result<Bytes, Bytes>,
    /// Covers a large message, also after it has been decoded.
    memory: Option<Box<Reservation>>,
}

impl Received {
    /// Returns the start of the query string, if the message has one and there was no memory for it.
    pub(super) fn discarded_sql(&self) -> Option<String> {
        let mut strings = self.body.as_ref().err()?.split(|byte| *byte == 0);
        let sql = match self.tag {
            tag::QUERY => strings.next(),
            tag::PARSE => strings.nth(1),
            _ => None,
        };
        Some(String::from_utf8_lossy(sql?).into_owned())
    }

    /// Returns the message, and the reservation to keep while it is handled.
    pub(super) fn into_frame(self) -> Result<(Frame, Option<Box<Reservation>>), SqlError> {
        let body = self.body.map_err(|_| out_of_memory("this message"))?;
        Ok((Frame { tag: self.tag, body }, self.memory))
    }
}

/// The messages of one read of the socket that have not been handled yet.
#[derive(Default)]
pub(super) struct Batch {
    /// A message that precedes `rest`.
    first: Option<Received>,
    /// Complete messages, as they were on the wire.
    rest: Bytes,
}

impl Batch {
    pub(super) fn of(message: Received) -> Self {
        Self { first: Some(message), rest: Bytes::new() }
    }

    pub(super) fn next_tag(&self) -> Option<u8> {
        self.first.as_ref().map(|first| first.tag).or_else(|| self.rest.first().copied())
    }

    pub(super) fn pop(&mut self) -> Option<Received> {
        self.first.take().or_else(|| {
            let tag = self.rest.try_get_u8().ok()?;
            let length = self.rest.get_u32() as usize - size_of::<u32>();
            Some(Received { tag, body: Ok(self.rest.split_to(length)), memory: None })
        })
    }
}

/// The receiving half of a connection.
pub(super) struct Input<R> {
    pub(super) reader: R,
    /// The bytes that have been read, but are not part of a message yet.
    pub(super) buffer: BytesMut,
    pub(super) buffers: Buffers,
    /// Its current roles decide from which share a large message is taken.
    pub(super) principal: Principal,
    pub(super) departure: Arc<Departure>,
}

impl<R: AsyncRead + Unpin> Input<R> {
    /// Sends the complete messages of each read to `batches`. Returns only on end of file, an I/O error, an invalid
    /// message length or a stall.
    pub(super) async fn run(mut self, batches: &mpsc::Sender<Batch>) -> SqlError {
        loop {
            if let Err(error) = self.step(batches).await {
                return error;
            }
        }
    }

    async fn step(&mut self, batches: &mpsc::Sender<Batch>) -> Result<(), SqlError> {
        let (mut end, mut has_terminate) = (0, false);
        while let Some(bytes) = frame_bytes(&self.buffer[end..], true, MESSAGE_BYTES_MAX)?
            && end + bytes <= self.buffer.len()
        {
            has_terminate |= self.buffer[end] == tag::TERMINATE;
            end += bytes;
        }
        if end > 0 {
            let batch = Batch { first: None, rest: self.buffer.split_to(end).freeze() };
            send(batches, batch, has_terminate.then_some(&self.departure)).await;
            return Ok(());
        }
        match frame_bytes(&self.buffer, true, MESSAGE_BYTES_MAX)? {
            Some(bytes) if bytes > READ_BYTES => Box::pin(self.read_large(bytes - HEADER_BYTES, batches)).await,
            _ => self.read().await,
        }
    }

    /// Reads the message at the start of the buffer, whose body has `length` bytes.
    async fn read_large(&mut self, length: usize, batches: &mpsc::Sender<Batch>) -> Result<(), SqlError> {
        let tag = self.buffer.split_to(HEADER_BYTES)[0];
        let client = self.buffers.client(&self.principal.consumer());
        let (mut body, mut memory, mut missing) = (Some(Vec::new()), client.reservation(), length);
        // The start of the wait for the next piece, and the number of bytes that were missing then.
        let mut waiting = (Instant::now(), missing);
        loop {
            let count = missing.min(self.buffer.len());
            if let Some(body) = body.take_if(|body| !memory.append(body, &self.buffer[..count], length)) {
                let start = body.into_iter().chain(self.buffer[..count].iter().copied()).take(KEPT_BYTES).collect();
                memory.resize(0);
                let batch = Batch::of(Received { tag, body: Err(start), memory: None });
                send(batches, batch, (tag == tag::TERMINATE).then_some(&self.departure)).await;
                waiting.0 = Instant::now();
            }
            self.buffer.advance(count);
            missing -= count;
            if missing == 0 {
                break;
            }
            if waiting.1 - missing >= PIECE_BYTES {
                waiting = (Instant::now(), missing);
            }
            timeout(client.check_interval(), self.read()).await.unwrap_or(Ok(()))?;
            let (limit, arrived) = (memory.stall_timeout(), waiting.1 - missing + self.buffer.len());
            if length > UNTIMED_BYTES_MAX && arrived < PIECE_BYTES.min(waiting.1) && waiting.0.elapsed() >= limit {
                let message = format!("terminating connection because a large message was incomplete for {limit:?}");
                return Err(SqlError::new(SqlState::OUT_OF_MEMORY, message).with_hint("See --stall-timeout."));
            }
        }
        if let Some(body) = body {
            let batch = Batch::of(Received { tag, body: Ok(body.into()), memory: Some(Box::new(memory)) });
            send(batches, batch, (tag == tag::TERMINATE).then_some(&self.departure)).await;
        }
        Ok(())
    }

    /// Reads from the socket once. This is cancel safe.
    async fn read(&mut self) -> Result<(), SqlError> {
        if self.buffer.capacity() - self.buffer.len() < READ_BYTES {
            self.buffer.reserve(READ_BYTES + SPARE_BYTES);
        }
        match self.reader.read_buf(&mut self.buffer).await.map_err(connection_lost)? {
            0 => Err(connection_lost("end of file")),
            _ => Ok(()),
        }
    }
}

/// Sends a batch. `departure` is set if that has `Terminate`. This then never completes: the end of file that follows
/// would terminate the session, and the requests before `Terminate` must still run.
async fn send(batches: &mpsc::Sender<Batch>, batch: Batch, departure: Option<&Arc<Departure>>) {
    if let Some(departure) = departure {
        departure.enforce();
    }
    if batches.send(batch).await.is_err() || departure.is_some() {
        std::future::pending::<()>().await;
    }
}
