//! The state of one client message while it runs: its output, its time limits and its retries.
//!
//! Output is held back up to a limit. As long as none of a statement's output has left, and the statement has had no
//! side effect, the client cannot observe whether it ran once or several times.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{Backoff, WaitTimes};
use flotilla_sql_exec::transaction::TimeLimits;
use flotilla_sql_functions::context::MemoryBudget;
use flotilla_sql_types::error::{ErrorFields, Notice, Result, Severity, SqlError, SqlState};
use smallvec::SmallVec;

use super::shared::Shared;
use super::slow_log::LogState;
use super::statistics::Usage;
use super::transaction::Work;
use super::{Client, Output};

/// Maximum size of the output that is held back, in bytes.
const HELD_BYTES_MAX: usize = 64 << 10;
/// Maximum number of retries of one transaction within a message.
const RETRIES_MAX: u32 = 200;
/// Time from the first conflict after which there is no further retry.
const RETRY_TIME_MAX: Duration = Duration::from_secs(60);
/// Time since its first attempt began after which the retry of a large transaction blocks the writers of its tables.
const STARVED_AFTER: Duration = Duration::from_secs(5);

/// The messages for the client, of which the latest can still be withdrawn.
pub(super) struct Outbox<'a> {
    /// `None` for `Sync`, which has no output of its own.
    client: Option<&'a mut dyn Client>,
    held: SmallVec<Output, 3>,
    held_bytes: usize,
    /// The number of messages that have been passed to the client.
    sent: usize,
    memory: MemoryBudget,
}

impl Outbox<'_> {
    /// Adds a message without waiting for the client.
    pub(super) fn push(&mut self, message: Output) {
        self.held_bytes += message_bytes(&message);
        self.held.push(message);
    }

    /// Withdraws the rows that are held.
    pub(super) fn withdraw_rows(&mut self) {
        self.held.retain(|message| !matches!(message, Output::DataRow { .. }));
        self.held_bytes = self.held.iter().map(message_bytes).sum();
    }

    /// Adds a message, and passes all on if too many are held.
    pub(super) async fn send(&mut self, message: Output) -> Result<()> {
        // A client that does not read makes the messages wait for as long as it likes.
        let bytes = self.held_bytes + message_bytes(&message);
        let _memory = (bytes > 2 * HELD_BYTES_MAX).then(|| self.memory.reserve_bytes(bytes)).transpose()?;
        self.push(message);
        self.flush_if_full().await
    }

    pub(super) async fn flush_if_full(&mut self) -> Result<()> {
        if self.held_bytes > HELD_BYTES_MAX { self.flush().await } else { Ok(()) }
    }

    pub(super) async fn flush(&mut self) -> Result<()> {
        let Some(client) = self.client.as_mut().filter(|_| !self.held.is_empty()) else { return Ok(()) };
        (self.sent, self.held_bytes) = (self.sent + self.held.len(), 0);
        let sent = client.send(&mut self.held.drain(..));
        // A client that does not read must not keep a long list allocated.
        self.held.shrink_to_fit();
        sent.await
    }

    /// Returns the next piece of `COPY FROM STDIN` data. This passes on the `CopyIn` message, which rules out a retry.
    pub(super) async fn receive_copy_data(&mut self) -> Result<Option<Bytes>> {
        self.flush().await?;
        self.client.as_mut().ok_or_else(|| SqlError::internal("COPY has no client"))?.receive_copy_data().await
    }
}

fn message_bytes(message: &Output) -> usize {
    const HEADER_BYTES: usize = 16;
    match message {
        Output::DataRow { data, .. } => HEADER_BYTES + data.len(),
        Output::CopyData(data) => HEADER_BYTES + data.len(),
        Output::RowDescription(columns) => 2 * HEADER_BYTES * (1 + columns.len()),
        Output::Notice(Notice { content, .. }) => {
            size_of::<ErrorFields>() + content.message.len() + content.detail.as_ref().map_or(0, String::len)
        }
        _ => HEADER_BYTES,
    }
}

/// A point from which a request may be repeated.
#[derive(Clone, Copy)]
pub(super) struct Checkpoint {
    messages: usize,
    side_effects: u64,
    started: Duration,
}

/// What limits the retries of a transaction, or of a READ COMMITTED statement.
pub(super) struct Retries {
    count: u32,
    backoff: Backoff,
    give_up_at: Duration,
}

/// The readings of the clocks at the start of a message.
#[derive(Clone, Copy)]
pub(super) struct Arrival {
    pub(super) mono: Duration,
    /// A `timestamptz`.
    pub(super) wall: i64,
}

pub(super) struct Request<'a> {
    pub(super) outbox: Outbox<'a>,
    /// The totals of the current statement.
    pub(super) usage: Usage,
    pub(super) log: LogState,
    session: Arc<Shared>,
    arrival: Arrival,
    /// Whether a statement has taken its time from `arrival`.
    has_begun: bool,
    /// When the first attempt of the current statement started, on the monotonic clock.
    started: Duration,
    limits: TimeLimits,
    retries: Option<Retries>,
    /// Whether `retries` belongs to a READ COMMITTED statement.
    is_in_statement: bool,
    /// Whether the statements of the current transaction first lock their tables against writers.
    blocks_writers: bool,
}

impl<'a> Request<'a> {
    pub(super) fn new(session: &Arc<Shared>, arrival: Arrival, client: Option<&'a mut dyn Client>) -> Self {
        session.cancel.reset();
        session.is_repeating.store(false, Ordering::Relaxed);
        session.follow_roles();
        let mut request = Self {
            outbox: Outbox { client, held: SmallVec::new(), held_bytes: 0, sent: 0, memory: session.memory.clone() },
            usage: Usage::default(),
            log: LogState::default(),
            session: Arc::clone(session),
            arrival,
            has_begun: false,
            started: arrival.mono,
            limits: TimeLimits::default(),
            retries: None,
            is_in_statement: false,
            blocks_writers: false,
        };
        request.update_limits();
        request
    }

    /// Applies the current settings to the statement that starts or is repeated.
    pub(super) fn update_limits(&mut self) {
        let settings = self.session.settings.lock();
        let settings = settings.current();
        self.log.settings = settings.log;
        let deadline = settings.statement_timeout.map(|timeout| self.started + timeout);
        self.limits = TimeLimits { deadline, lock_timeout: self.session.departure.lock_timeout(settings.lock_timeout) };
    }

    pub(super) const fn limits(&self) -> TimeLimits {
        self.limits
    }

    /// Returns the `statement_timestamp()` of a statement that starts now.
    pub(super) fn begin_statement(&mut self) -> i64 {
        if std::mem::replace(&mut self.has_begun, true) { self.session.node.wall_time() } else { self.arrival.wall }
    }

    /// Returns the time of the last [`Self::end_statement`], as a `timestamptz`.
    pub(super) const fn end_time(&self) -> i64 {
        self.arrival.wall + self.started.saturating_sub(self.arrival.mono).as_micros() as i64
    }

    /// Returns the duration and totals of the current statement, and starts measuring the next.
    pub(super) fn end_statement(&mut self) -> (Duration, Usage) {
        let started = std::mem::replace(&mut self.started, self.session.node.now());
        (self.started.saturating_sub(started), Usage { waits: WaitTimes::take(), ..std::mem::take(&mut self.usage) })
    }

    /// Adds a notice, unless `client_min_messages` hides it.
    pub(super) fn notify(&mut self, notice: Notice) {
        if self.session.current_settings().notice_level.is_some_and(|level| notice.severity >= level) {
            self.outbox.push(Output::Notice(notice));
        }
    }

    pub(super) fn warn(&mut self, content: SqlError) {
        self.notify(Notice { severity: Severity::Warning, content });
    }

    pub(super) fn checkpoint(&self) -> Checkpoint {
        let messages = self.outbox.sent + self.outbox.held.len();
        Checkpoint { messages, side_effects: self.session.side_effects(), started: self.started }
    }

    /// Gives the next transaction its own allowance of retries.
    pub(super) const fn reset_retries(&mut self) {
        self.retries = None;
        self.blocks_writers = false;
    }

    pub(super) const fn blocks_writers(&self) -> bool {
        self.blocks_writers
    }

    /// Returns whether the current statement has run for so long that its retry would block writers.
    pub(super) fn is_long(&self) -> bool {
        self.session.node.now() >= self.started + STARVED_AFTER
    }

    /// Makes a retry block the writers of its tables, if `work` has written much, has run for long since `checkpoint`,
    /// and has now conflicted with a writer. That retry is allowed even if the time for retries has run out.
    pub(super) fn check_starvation(&mut self, checkpoint: Checkpoint, error: &SqlError, work: Option<&Work>) {
        let is_large = work.is_some_and(|work| work.catalog.txn().has_streamed() && !work.is_read_committed());
        let is_conflict = error.state == SqlState::SERIALIZATION_FAILURE && error.conflict_key.is_some();
        let now = self.session.node.now();
        if self.blocks_writers || !is_large || !is_conflict || now < checkpoint.started + STARVED_AFTER {
            return;
        }
        self.blocks_writers = true;
        if let Some(retries) = &mut self.retries {
            (retries.count, retries.give_up_at) = (0, now + RETRY_TIME_MAX);
        }
    }

    /// Gives a READ COMMITTED statement its own allowance of retries, and returns that of its transaction.
    pub(super) fn suspend_retries(&mut self) -> Option<Retries> {
        self.is_in_statement = true;
        self.retries.take()
    }

    /// Undoes [`Self::suspend_retries`].
    pub(super) fn resume_retries(&mut self, retries: Option<Retries>) {
        (self.is_in_statement, self.retries) = (false, retries);
    }

    /// Returns whether the work since `checkpoint`, which has failed with `error`, may be repeated.
    pub(super) fn may_retry(&self, checkpoint: Checkpoint, error: &SqlError) -> bool {
        // The conflicts of a READ COMMITTED statement end by themselves, however long each attempt takes.
        let has_no_time_limit = self.is_in_statement && error.conflict_key.is_some();
        let is_allowed = |retries: &Retries| {
            retries.count < RETRIES_MAX && (has_no_time_limit || self.session.node.now() < retries.give_up_at)
        };
        error.is_retryable()
            && self.outbox.sent <= checkpoint.messages
            && self.session.side_effects() == checkpoint.side_effects
            && self.retries.as_ref().is_none_or(is_allowed)
    }

    /// Withdraws the output since `checkpoint`, and waits before the next attempt. [`Self::may_retry`] must hold.
    pub(super) async fn rewind(&mut self, checkpoint: Checkpoint) -> Result<()> {
        let (outbox, node) = (&mut self.outbox, &self.session.node);
        outbox.held.truncate(checkpoint.messages - outbox.sent);
        outbox.held_bytes = outbox.held.iter().map(message_bytes).sum();
        self.started = checkpoint.started;
        self.usage.retries += 1;
        WaitTimes::count_as_retry();
        self.session.is_repeating.store(true, Ordering::Relaxed);
        metrics::counter!("flotilla_sql_retries_total").increment(1);
        metrics::counter!("flotilla_sql_locking_retries_total").increment(u64::from(self.blocks_writers));
        let retries = self.retries.get_or_insert_with(|| Retries {
            count: 0,
            backoff: Backoff::new(Duration::from_millis(1), Duration::from_millis(100)),
            give_up_at: node.now() + RETRY_TIME_MAX,
        });
        retries.count += 1;
        // The first conflict is usually with a transaction that has already committed, so waiting would not help.
        if retries.count == 1 {
            return Ok(());
        }
        let pause = async {
            node.router.back_off(&mut retries.backoff).await;
            Ok(())
        };
        self.session.interruptible(self.limits.deadline, pin!(pause)).await
    }
}
