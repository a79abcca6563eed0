//! The exchange with one client after `START_REPLICATION`.
//!
//! Two futures run side by side, so that a slow system range does not delay the changes. One sends messages and reads
//! the client's feedback. The other stores the position that the client has confirmed, and notices if the slot is lost,
//! is dropped, or has another reader.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_pgoutput::{Feedback, Lsn, ServerMessage};
use flotilla_sql_types::error::{Result, SqlState, error};
use flotilla_sql_types::value::{BaseType, Datum, system};
use flotilla_system::SystemError;
use flotilla_system::slots::{self, Reader};
use futures::future::{self, BoxFuture, Either, select};
use futures::{FutureExt, StreamExt, select_biased, stream};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::publisher::Publisher;
use crate::slots::lost_error;
use crate::tick::{Tick, micros};
use crate::{Consumer, deadline};

/// Maximum time without a message to the client.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Time without feedback after which keepalives request it, and after which the stream ends.
const FEEDBACK_INTERVAL: Duration = Duration::from_secs(5);
const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// A client gets more time for large messages, as if it read this many bytes per second.
const CLIENT_RATE_MIN: u64 = 64 << 10;
/// Minimum time between two confirmations, and maximum time between two reads of the slot.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(200);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A client's connection in the mode `CopyBoth`.
pub trait Connection: Send {
    /// Sends `CopyData` messages. They may be buffered until the next call of [`Self::receive`].
    fn send(&mut self, messages: Vec<Bytes>) -> BoxFuture<'_, Result<()>>;
    /// Returns the next `CopyData` message, or `None` after `CopyDone`. Dropping the future must lose nothing.
    fn receive(&mut self) -> BoxFuture<'_, Result<Option<Bytes>>>;
}

/// The progress of a stream, for `pg_stat_replication`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StreamStatus {
    /// The name of the slot.
    pub slot: String,
    /// The LSNs that the stream has sent, and that the client has reported as written, flushed and applied.
    positions: [u64; 4],
    /// The time of the last feedback, as a `timestamptz`.
    feedback_time: Option<i64>,
}

impl StreamStatus {
    /// Returns `sent_lsn`, `write_lsn`, `flush_lsn`, `replay_lsn` and `reply_time`.
    pub fn columns(&self) -> impl Iterator<Item = Datum> + use<> {
        let lsn = |lsn: u64| if lsn == 0 { Datum::Null } else { system::from_number(lsn, BaseType::PgLsn) };
        self.positions.map(lsn).into_iter().chain([self.feedback_time.map_or(Datum::Null, Datum::Timestamp)])
    }

    /// Returns the last tick that the client has both been sent and confirmed.
    fn confirmed(&self) -> Tick {
        let [sent, _, flushed, _] = self.positions;
        Tick::completed_by(Lsn(sent.min(flushed)))
    }
}

/// A stream that has acquired its slot.
pub struct Stream {
    consumer: Consumer,
    reader: Reader,
    publisher: Publisher,
    status: Arc<Mutex<StreamStatus>>,
}

impl Stream {
    /// Becomes the reader of `slot`. The stream starts at `lsn`, or at the slot's position if that is higher.
    ///
    /// # Errors
    /// Fails if the slot is lost, if a publication does not exist, or if the user may not use either.
    pub async fn open(consumer: Consumer, slot: &str, lsn: Lsn, publications: BTreeSet<String>) -> Result<Self> {
        let (reader, clock) = (consumer.acquire(slot).await?, consumer.router.clock());
        let (confirmed, requested) = (Tick::of(reader.slot().confirmed), Tick::completed_by(lsn));
        if requested > confirmed.max(Tick::of(clock.physical().plus(4 * clock.max_offset()))) {
            return Err(error!(INVALID_PARAMETER_VALUE, "the requested position {lsn} is not from this cluster"));
        }
        let position = confirmed.max(requested);
        let publisher = Publisher::new(consumer.clone(), slot, publications, position).await?;
        let positions = [position.end_lsn().0, 0, 0, 0];
        let status = Arc::new(Mutex::new(StreamStatus { slot: slot.to_owned(), positions, feedback_time: None }));
        Ok(Self { consumer, reader, publisher, status })
    }

    /// Returns the status, which the stream keeps current.
    #[must_use]
    pub const fn status(&self) -> &Arc<Mutex<StreamStatus>> {
        &self.status
    }

    /// Sends changes until the client sends `CopyDone`.
    ///
    /// # Errors
    /// Fails if the stream cannot go on. SQLSTATE 08006 means that the client does not respond.
    pub fn run(self, connection: &mut dyn Connection) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let Self { consumer, mut reader, publisher, status } = self;
            let (router, name) = (consumer.catalog.router(), status.lock().slot.clone());
            let result = {
                let exchange = pin!(exchange(&consumer, publisher, connection, &status));
                match select(exchange, pin!(follow_slot(&consumer, &mut reader, &status))).await {
                    Either::Left((result, _)) => result,
                    Either::Right((Err(error), _)) => return Err(error),
                }
            };
            let confirmed = status.lock().confirmed().end();
            if confirmed > reader.slot().confirmed {
                // Without this confirmation, the next stream only starts earlier.
                let _ = reader.confirm(router, confirmed, deadline(router)).await;
            }
            match result {
                Err(error) if error.state == SqlState::SNAPSHOT_TOO_OLD => {
                    let reason = if error.message == slots::RECOVERED { slots::RECOVERED } else { slots::COLLECTED };
                    slots::lose(router, &consumer.events, reader.slot(), reason, deadline(router)).await?;
                    Err(lost_error(&name, reason))
                }
                result => result,
            }
        })
    }
}

async fn exchange(
    consumer: &Consumer,
    publisher: Publisher,
    connection: &mut dyn Connection,
    status: &Mutex<StreamStatus>,
) -> Result<()> {
    let (router, clock) = (&consumer.router, consumer.router.clock());
    let next = |mut publisher: Publisher| async move { Some((Box::pin(publisher.next()).await, publisher)) };
    let mut batches = pin!(stream::unfold(publisher, next).peekable());
    let (mut last_feedback, mut last_keepalive) = (clock.mono(), clock.mono());
    let timed_out =
        || error!(CONNECTION_FAILURE, "terminating the replication stream, because the client is not responding");
    loop {
        let pause = (last_keepalive + KEEPALIVE_INTERVAL).saturating_sub(clock.mono());
        let (mut messages, mut bytes, mut needs_keepalive, mut is_within_batch) = (Vec::new(), 0, false, true);
        select_biased! {
            received = connection.receive().fuse() => {
                let Some(message) = received? else { return Ok(()) };
                let feedback = Feedback::decode(message).map_err(|cause| error!(PROTOCOL_VIOLATION, "{cause}"))?;
                let mut status = status.lock();
                let [sent, _, flushed, _] = status.positions;
                let flushed = feedback.flushed.0.min(sent).max(flushed);
                status.positions = [sent, feedback.written.0, flushed, feedback.applied.0];
                status.feedback_time = Some(micros(clock.physical()).0);
                (last_feedback, needs_keepalive) = (clock.mono(), feedback.needs_keepalive);
            }
            batch = batches.select_next_some() => {
                let batch = batch?;
                let (position, sent) = (batch.position.end_lsn().0, &mut status.lock().positions[0]);
                needs_keepalive = std::mem::replace(sent, position) < position && batch.messages.is_empty();
                (messages, bytes, is_within_batch) = (batch.messages, batch.bytes, false);
            }
            () = clock.sleep(pause).fuse() => {}
        }
        let silence = clock.mono().saturating_sub(last_feedback);
        if silence > CLIENT_TIMEOUT {
            return Err(timed_out());
        }
        if needs_keepalive || clock.mono() >= last_keepalive + KEEPALIVE_INTERVAL {
            let (lsn, time) = (Lsn(status.lock().positions[0]), micros(clock.physical()));
            messages.push(ServerMessage::Keepalive { lsn, time, needs_feedback: silence > FEEDBACK_INTERVAL }.encode());
            last_keepalive = clock.mono();
        }
        metrics::counter!("flotilla_replication_sent_bytes_total").increment(bytes as u64);
        let began = clock.mono();
        let limit = began + CLIENT_TIMEOUT + Duration::from_secs(bytes as u64 / CLIENT_RATE_MIN);
        // Within a batch, the publisher may hold the lock with which all sessions load the catalog, so it must go on.
        let complete_batch = pin!(async {
            if is_within_batch {
                batches.as_mut().peek().await;
            }
            future::pending::<Infallible>().await
        });
        let sent = select(connection.send(messages), complete_batch).map(|first| match first {
            Either::Left((result, _)) => result,
            Either::Right((never, _)) => match never {},
        });
        router.before(limit, sent).await.ok_or_else(timed_out)??;
        // Feedback is not read during that wait.
        last_feedback += clock.mono().saturating_sub(began);
    }
}

/// Stores the client's confirmations, and fails when the session is no longer the reader of a usable slot.
async fn follow_slot(consumer: &Consumer, reader: &mut Reader, status: &Mutex<StreamStatus>) -> Result<Infallible> {
    let (router, clock) = (consumer.catalog.router(), consumer.router.clock());
    let mut checked = clock.mono();
    loop {
        clock.sleep(CONFIRM_INTERVAL).await;
        let confirmed = status.lock().confirmed().end();
        let result = if confirmed > reader.slot().confirmed {
            reader.confirm(router, confirmed, deadline(router)).await
        } else if clock.mono() >= checked + CHECK_INTERVAL {
            reader.read(router, deadline(router)).await.map(drop)
        } else {
            continue;
        };
        checked = clock.mono();
        let name = status.lock().slot.clone();
        // The publisher checks this too, but not while an open transaction holds it back.
        consumer.check_privilege()?;
        consumer.owned(&name, Some(reader.slot().clone()))?;
        if let Some(error) = result.err().filter(|error: &SystemError| !error.is_transient()) {
            return Err(consumer.explain_rejection(&name, reader.slot(), error).await);
        }
    }
}
