//! The single writer of a keyspace.
//!
//! The sequencer takes the commands that have queued up, evaluates them in order, and appends their changes to the log
//! with one conditional write, which takes one consensus round. It responds afterwards, and has one append in flight.
//! The condition is that the *head*, the row that marks the end of the log, is still the one that this sequencer wrote.
//! A batch that changes nothing reads the head instead, because a replaced sequencer would return stale results.
//!
//! Two kinds of expensive work have their own queues:
//!
//! - A *large command* is the endpoint's retry of a command that exceeded the limits of an ordinary ("small") one, and
//!   received [`Outcome::Large`]. Large commands are throttled per user.
//! - A *large write* has too many changes to be evaluated on the *overlay*, the in-memory changes since the last
//!   checkpoint. It runs alone after a checkpoint of the whole log, and other writes wait meanwhile.
//!
//! The sequencer stops after a failed append, unless the disk is full. The next command or endpoint heartbeat starts a
//! new one, which loads all of its state from the store.

mod batch;
pub(crate) mod checkpoint;
mod host;
mod large_writes;
pub(crate) mod leases;
mod maintenance;
pub mod reset;
pub(crate) mod takeover;
mod throttled;

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use flotilla_kv::{SharedSpan, in_span, span_of_batch};
use flotilla_types::Purpose;
use futures::channel::{mpsc, oneshot};
use futures::future::{BoxFuture, RemoteHandle};
use futures::{FutureExt, StreamExt};
use prost::Message;

pub(crate) use self::batch::SMALL_RESULT_BYTES_MAX;
use self::batch::{Append, Batch, Conditions, Work};
pub(crate) use self::host::Host;
use self::large_writes::LargeWrites;
use self::leases::Leases;
use self::maintenance::Maintenance;
use self::throttled::ThrottledCommands;
use crate::command::Outcome;
use crate::eval::EvalError;
use crate::log::{Current, Log, StoredHead, StoredLog, age, check_serving, fenced};
use crate::records::{Checkpoint, Entry, Head};
use crate::snapshot::yield_now;
use crate::{EtcdError, Result};

/// The interval at which leases are checked. It must be well below `leases::TICK_GAP_MAX`, or ticks count as
/// stalls and delay expiries.
const TICK_INTERVAL: Duration = Duration::from_millis(200);
/// The time without a read of the head after which an idle sequencer checks it. Otherwise it would not notice that
/// the keyspace was dropped, and no successor would create it again.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(2);
/// Limits on one batch: its commands, and the leases that it expires.
const COMMANDS_MAX: usize = 1024;
const EXPIRIES_MAX: usize = 256;
/// Time limits for the reads of one batch, which all other commands wait for, and for its append.
const EVALUATION_TIMEOUT: Duration = Duration::from_secs(5);
const APPEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limits for the prefetch of a batch, and for the reads of its expiries. An unavailable range costs the commands
/// that do not need it this much.
const PREFETCH_TIMEOUT: Duration = Duration::from_millis(600);
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(2);
/// The evaluation time of a batch, counted from the end of its prefetch. After it, only the batch's first large command
/// may start, and an ordinary command that still needs to read from the store receives [`Outcome::Large`].
const TIME_SLICE: Duration = Duration::from_millis(100);
/// For how long puts and lease grants are rejected after an append has failed on a full disk.
const DISK_FULL_PAUSE: Duration = Duration::from_secs(1);
/// For how long a node that has become unreachable counts as a disruption, which gives leases a grace period
/// (see [`leases`]).
const NODE_LOSS_WINDOW: Duration = Duration::from_secs(1);
/// The time after which the expiry of a lease is repeated if its keys could not be read.
const EXPIRY_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Work with the client that waits for it.
struct Pending {
    work: Work,
    /// The work must not start after this time.
    deadline: Duration,
    /// `None` for a lease expiry, which has no client. Dropping the sender reports an ambiguous outcome.
    reply: Option<oneshot::Sender<Outcome>>,
    /// Set if the client's request is sampled.
    span: Option<SharedSpan>,
}

impl Pending {
    fn respond(self, outcome: Outcome) {
        if let Some(span) = self.span {
            span.finish(match outcome {
                Outcome::Rejected(_) => Some("rejected"),
                Outcome::Unavailable(_) => Some("unavailable"),
                Outcome::Ambiguous(()) => Some("ambiguous"),
                _ => None,
            });
        }
        if let Some(reply) = self.reply {
            // The client may have gone.
            let _ = reply.send(outcome);
        }
    }

    fn is_abandoned(&self, now: Duration) -> bool {
        now >= self.deadline || self.reply.as_ref().is_some_and(oneshot::Sender::is_canceled)
    }
}

/// The state of the checkpoints, of which one runs at a time.
struct Checkpoints {
    running: Option<RemoteHandle<Result<Checkpoint>>>,
    /// The newest completed checkpoint. Readers use it only after `commit` has stored it in the head.
    newest: Checkpoint,
    /// Whether this sequencer has made `newest`, and no attempt has failed since. If not, the data rows may be ahead of
    /// `newest`, so the next checkpoint first reads `data/applied`.
    is_own: bool,
    /// The monotonic time before which only a large backlog starts another one.
    not_before: Duration,
}

struct Sequencer<'a> {
    host: &'a Host,
    log: &'a Log,
    /// The last head that this sequencer has written.
    head: Head,
    leases: Leases,
    waiting: VecDeque<Pending>,
    throttled: ThrottledCommands,
    large_writes: LargeWrites,
    /// Whether more leases may have expired than were last queued.
    has_more_expiries: bool,
    /// The leases whose expiry has failed, with the monotonic time of the next attempt.
    failed_expiries: BTreeMap<i64, Duration>,
    checkpoints: Checkpoints,
    maintenance: Maintenance,
    running_maintenance: Option<RemoteHandle<Maintenance>>,
    next_maintenance_at: Duration,
    disk_full_until: Duration,
}

impl<'a> Sequencer<'a> {
    /// Takes over and serves the commands from `queue`. Returns why it has stopped.
    async fn run(host: &'a Host, queue: &mut mpsc::Receiver<Pending>) -> EtcdError {
        let keyspace = host.log.name();
        let mut sequencer = match Box::pin(Self::start(host)).await {
            Ok(sequencer) => sequencer,
            Err(error) => {
                tracing::debug!(%keyspace, %error, "cannot start the sequencer of an etcd keyspace");
                return error;
            }
        };
        let Head { epoch, revision, .. } = sequencer.head;
        tracing::info!(%keyspace, epoch, revision, "this node is now the sequencer of an etcd keyspace");
        metrics::counter!("flotilla_etcd_takeovers_total").increment(1);
        host.set_serving(true);
        let Err(error) = Box::pin(sequencer.serve(queue)).await;
        host.set_serving(false);
        tracing::info!(%keyspace, epoch, reason = %error, "this node is no longer the sequencer of an etcd keyspace");
        sequencer.report_gauges(0, 0);
        for pending in sequencer
            .waiting
            .into_iter()
            .chain(sequencer.large_writes.into_work())
            .chain(sequencer.throttled.into_commands())
        {
            pending.respond(EtcdError::unavailable("its sequencer has stopped").into());
        }
        error
    }

    async fn start(host: &'a Host) -> Result<Self> {
        let log = &host.log;
        let head = takeover::take_over(log.stored()).await?;
        let deadline = log.mono() + APPEND_TIMEOUT;
        log.sync(deadline).await?;
        Ok(Self {
            host,
            log,
            head,
            leases: Leases::load(log.stored(), head.lease_clock, deadline).await?,
            waiting: VecDeque::new(),
            throttled: ThrottledCommands::default(),
            large_writes: LargeWrites::default(),
            has_more_expiries: false,
            failed_expiries: BTreeMap::new(),
            checkpoints: Checkpoints {
                running: None,
                newest: head.checkpoint,
                is_own: false,
                not_before: Duration::ZERO,
            },
            maintenance: Maintenance::default(),
            running_maintenance: None,
            next_maintenance_at: Duration::ZERO,
            disk_full_until: Duration::ZERO,
        })
    }

    async fn serve(&mut self, queue: &mut mpsc::Receiver<Pending>) -> Result<std::convert::Infallible> {
        let mut tick = self.log.router().clock().sleep(Duration::ZERO);
        loop {
            // On a busy node, the tasks that are ready to run add their commands to the next append.
            yield_now().await;
            if self.wait(queue, &mut tick).await {
                tick = self.log.router().clock().sleep(TICK_INTERVAL);
                self.on_tick()?;
            }
            let mut batch = self.waiting.drain(..self.waiting.len().min(COMMANDS_MAX)).collect();
            // Moves new large commands to their users' queues, and adds those that may start now to the batch.
            self.throttled.exchange(&mut batch, self.log.mono());
            self.large_writes.hold_back(&mut batch);
            self.run_batch(batch, false).await?;
            self.advance_large_writes().await?;
            if self.has_more_expiries {
                self.queue_expiries();
            }
            self.start_checkpoint_if_due()?;
        }
    }

    /// Waits for commands, a finished checkpoint or `tick`. Returns whether `tick` has elapsed.
    async fn wait(&mut self, queue: &mut mpsc::Receiver<Pending>, tick: &mut BoxFuture<'static, ()>) -> bool {
        poll_fn(|context| {
            while self.waiting.len() < COMMANDS_MAX
                && let Poll::Ready(Some(pending)) = queue.poll_next_unpin(context)
            {
                self.waiting.push_back(pending);
            }
            let finished = self.checkpoints.running.as_mut().map(|running| running.poll_unpin(context));
            let has_checkpoint = matches!(finished, Some(Poll::Ready(_)));
            if let Some(Poll::Ready(result)) = finished {
                self.finish_checkpoint(result);
            }
            let has_ticked = tick.poll_unpin(context).is_ready();
            if has_ticked || has_checkpoint || !self.waiting.is_empty() || self.throttled.has_ready(self.log.mono()) {
                Poll::Ready(has_ticked)
            } else {
                Poll::Pending
            }
        })
        .await
    }

    fn on_tick(&mut self) -> Result<()> {
        if !self.host.is_needed() {
            return Err(EtcdError::unavailable("no endpoint uses this sequencer"));
        }
        let (now, peers) = (self.log.mono(), self.log.router().peers());
        self.leases
            .tick(now, peers.iter().any(|peer| peer.unreachable_for.is_some_and(|time| time < NODE_LOSS_WINDOW)));
        self.queue_expiries();
        if let Some(finished) = self.running_maintenance.as_mut().and_then(FutureExt::now_or_never) {
            (self.maintenance, self.running_maintenance) = (finished, None);
            self.next_maintenance_at = now + self.log.config().maintenance_interval;
        }
        if self.running_maintenance.is_none() && now >= self.next_maintenance_at {
            self.running_maintenance = Some(self.spawn(self.maintenance.run(self.log.clone())));
        }
        self.log.release_old_snapshots();
        self.report_gauges(self.leases.ids().len(), self.current()?.snapshot.overlay.memory_bytes());
        Ok(())
    }

    /// Queues the next expired leases, unless some are still queued.
    fn queue_expiries(&mut self) {
        if self.large_writes.is_holding() || self.waiting.iter().any(|pending| matches!(pending.work, Work::Expire(_)))
        {
            return;
        }
        let now = self.log.mono();
        self.failed_expiries.retain(|_, retry_at| now < *retry_at);
        let is_ready = |id: &i64| !self.failed_expiries.contains_key(id) && !self.large_writes.has_expiry_of(*id);
        let expired: Vec<_> = self.leases.expired().filter(is_ready).take(EXPIRIES_MAX).collect();
        self.has_more_expiries = expired.len() == EXPIRIES_MAX;
        let expire = |id| Pending { work: Work::Expire(id), deadline: Duration::MAX, reply: None, span: None };
        self.waiting.extend(expired.into_iter().map(expire));
    }

    fn report_gauges(&self, leases: usize, backlog_bytes: usize) {
        let keyspace = [("keyspace", self.log.name().to_string())];
        metrics::gauge!("flotilla_etcd_leases", &keyspace).set(leases as f64);
        metrics::gauge!("flotilla_etcd_backlog_bytes", &keyspace).set(backlog_bytes as f64);
    }

    /// Runs a task that ends when its handle is dropped.
    fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> RemoteHandle<T> {
        let (task, handle) = task.boxed().remote_handle();
        self.log.router().tasks().spawn_detached(task.boxed());
        handle
    }

    /// Returns the head and the snapshot of this process's view. Fails if that head is not the one that this sequencer
    /// last wrote, which means that it has been fenced.
    fn current(&self) -> Result<Current> {
        Some(self.log.current()?).filter(|current| current.head == self.head).ok_or_else(fenced)
    }

    /// Evaluates and appends as many of `batch` as fit into one entry, and puts the rest back. An error stops the
    /// sequencer. `may_be_large` allows a large write and requires an empty overlay; it is unrelated to large commands.
    async fn run_batch(&mut self, mut batch: VecDeque<Pending>, may_be_large: bool) -> Result<()> {
        let current = match self.current() {
            Ok(current) => current,
            Err(error) => {
                self.waiting.append(&mut batch);
                return Err(error);
            }
        };
        let now = self.log.mono();
        self.leases.tick(now, false);
        let is_backlogged = current.snapshot.overlay.memory_bytes() >= self.log.config().backlog_bytes;
        let conditions = Conditions { may_be_large, is_backlogged, is_disk_full: now < self.disk_full_until };
        let mut evaluation = Batch::new(self.log, &current, &self.leases, &self.host.budget, conditions);
        if let Some(revision) = self.maintenance.compact_to.take() {
            // A client may have compacted further meanwhile.
            let _ = evaluation.compact(revision);
        }
        let deadline = now + EVALUATION_TIMEOUT;
        evaluation.prefetch(&Vec::from_iter(batch.iter().map(|pending| &pending.work)), now + PREFETCH_TIMEOUT).await;
        let (mut evaluated, slice_end) = (Vec::with_capacity(batch.len()), deadline.min(self.log.mono() + TIME_SLICE));
        let mut has_run_large = false;
        while !evaluation.is_full()
            && let Some(pending) = batch.pop_front()
        {
            let began = self.log.mono();
            if pending.is_abandoned(began) {
                pending.respond(EtcdError::unavailable("the request has waited too long for the sequencer").into());
                continue;
            }
            let is_small = matches!(&pending.work, Work::Command(command) if !command.is_large);
            // One large command always starts, or a steady flow of ordinary ones could keep them all from running.
            if pending.large_for().is_some() && std::mem::replace(&mut has_run_large, true) && began >= slice_end {
                batch.push_front(pending);
                break;
            }
            let deadline = match pending.work {
                Work::Command(_) if is_small => slice_end,
                Work::Expire(_) if !may_be_large => now + EXPIRY_TIMEOUT,
                _ => deadline,
            };
            let result = evaluation.evaluate(&pending.work, deadline).await;
            if let (Work::Expire(id), Err(error)) = (&pending.work, &result)
                && (self.large_writes.is_full() || !matches!(error, EvalError::NeedsCheckpoint))
            {
                self.failed_expiries.insert(*id, self.log.mono() + EXPIRY_RETRY_DELAY);
            }
            if let Some(user) = pending.large_for() {
                self.throttled.charge(user, began, self.log.mono());
            }
            match result {
                Ok(outcome) => evaluated.push((pending, outcome)),
                Err(EvalError::ResultTooLarge | EvalError::NeedsCheckpoint) if is_small => {
                    pending.respond(Outcome::Large(()))
                }
                Err(EvalError::Failed(EtcdError::Unavailable(_))) if is_small && self.log.mono() >= slice_end => {
                    pending.respond(Outcome::Large(()));
                }
                Err(EvalError::NeedsCheckpoint) if !self.large_writes.is_full() => self.large_writes.push(pending),
                // An error such as a missing lease may come from stale state, so it too is sent only after `commit`.
                Err(error) => evaluated.push((pending, EtcdError::from(error).into())),
            }
        }
        for pending in batch.into_iter().rev() {
            match pending.large_for().map(str::to_owned) {
                Some(user) => self.throttled.put_back(user, pending),
                None => self.waiting.push_front(pending),
            }
        }
        let append = evaluation.finish();
        let span = span_of_batch(evaluated.iter().filter_map(|(pending, _)| pending.span.as_ref()));
        let result = in_span(span, pin!(self.commit(append, !evaluated.is_empty()))).await;
        let failure = match &result {
            Ok(()) => None,
            Err(EtcdError::Ambiguous) => Some(EtcdError::Ambiguous),
            Err(EtcdError::Unavailable(reason)) => Some(EtcdError::unavailable(reason)),
            Err(error) => Some(EtcdError::Unavailable(error.to_string())),
        };
        for (pending, outcome) in evaluated {
            pending.respond(failure.clone().map_or(outcome, Outcome::from));
        }
        if result == Err(EtcdError::NO_SPACE) {
            // The whole batch has failed as `Unavailable`, so the endpoints retry it. During the pause, puts and lease
            // grants fail in evaluation, which lets deletes and keepalives commit without them.
            self.disk_full_until = self.log.mono() + DISK_FULL_PAUSE;
            return Ok(());
        }
        result
    }

    /// Appends a batch. If there is nothing to store, reads the head instead to check that this sequencer has not been
    /// fenced: always if the batch `has_results`, and otherwise every [`CONFIRM_INTERVAL`].
    async fn commit(&mut self, append: Append, has_results: bool) -> Result<()> {
        let Append { head, entry, lease_changes, writes, adds_data, _results } = append;
        let (began, stored) = (self.log.mono(), self.log.stored());
        let (head, deadline) = (Head { checkpoint: self.checkpoints.newest, ..head }, began + APPEND_TIMEOUT);
        if head == self.head && lease_changes.is_empty() && !self.leases.should_store_clock(head.lease_clock) {
            if has_results || self.log.staleness() > CONFIRM_INTERVAL {
                let found = stored.read_head(deadline).await?.filter(|found| found.head == head).ok_or_else(fenced)?;
                check_serving(stored.state(&found.head, deadline).await?)?;
                self.log.confirm(began);
            }
            return Ok(());
        }
        let head = Head { index: head.index + 1, lease_clock: self.leases.now(), ..head };
        // A nearly full disk rejects `Data`, but must still accept deletes, keepalives and expiries.
        let purpose = if adds_data { Purpose::Data } else { Purpose::Liveness };
        let writer =
            StoredLog { router: stored.router.for_purpose(purpose).waiting_for_storage(), name: stored.name.clone() };
        let timestamp = writer.replace_head(Some(&self.head), &head, writes, deadline).await?;
        // A recovery may have left this sequencer's head in place, and lost the data rows of its checkpoint.
        check_serving(stored.state(&head, deadline).await.map_err(|_| EtcdError::Ambiguous)?)
            .map_err(|_| EtcdError::Ambiguous)?;
        metrics::counter!("flotilla_etcd_appends_total").increment(1);
        metrics::counter!("flotilla_etcd_revisions_total").increment(head.revision.abs_diff(self.head.revision));
        self.head = head;
        // Decoding makes the view's entry share one buffer. The original would keep every request's buffer in memory.
        let entry = entry.map(|entry| Arc::new(Entry::decode(entry).expect("the entry was just encoded")));
        self.log.apply(StoredHead { head, timestamp }, entry.as_slice());
        self.log.confirm(began);
        lease_changes.into_iter().for_each(|(id, lease)| self.leases.set(id, lease));
        Ok(())
    }

    /// Runs the first large write in a batch of its own if the whole log is checkpointed, and otherwise works towards
    /// that.
    async fn advance_large_writes(&mut self) -> Result<()> {
        let now = self.log.mono();
        if let Some(first) = self.large_writes.first() {
            if first.is_abandoned(now) || self.head.checkpoint.revision == self.head.revision {
                let batch = self.large_writes.pop().into_iter().collect();
                Box::pin(self.run_batch(batch, true)).await?;
            // The checkpoint of an earlier bulk deletion takes too long to hold back other writes.
            } else if self.current()?.snapshot.overlay.bulk_deletes().is_empty() && self.large_writes.try_hold(now) {
                if self.checkpoints.is_own || now >= self.checkpoints.not_before {
                    self.start_checkpoint();
                }
                return Ok(());
            }
        }
        self.large_writes.release(&mut self.waiting);
        Ok(())
    }

    fn start_checkpoint_if_due(&mut self) -> Result<()> {
        let (overlay, config) = (self.current()?.snapshot.overlay, self.log.config());
        let Checkpoints { newest, is_own, not_before, .. } = self.checkpoints;
        let has_waited = self.log.mono() >= not_before;
        let is_large = overlay.memory_bytes() >= config.checkpoint_bytes || !overlay.bulk_deletes().is_empty();
        // An idle keyspace needs checkpoints too, because their timestamps must stay above the GC threshold.
        let is_old = || self.maintenance.gc_ttl.is_some_and(|ttl| age(self.log.router(), newest.timestamp()) > ttl / 8);
        // `is_own` is false after a failure, so even a large backlog waits for `not_before` before the retry.
        if (is_large && is_own) || (has_waited && (newest.revision < self.head.revision || is_old())) {
            self.start_checkpoint();
        }
        Ok(())
    }

    fn start_checkpoint(&mut self) {
        if self.checkpoints.running.is_none() {
            let previous = Some(self.checkpoints.newest).filter(|_| self.checkpoints.is_own);
            self.checkpoints.running = Some(self.spawn(checkpoint::advance(self.log.clone(), previous)));
        }
    }

    fn finish_checkpoint(&mut self, result: Result<Checkpoint>) {
        let not_before = self.log.mono() + self.log.config().checkpoint_interval;
        let label = if result.is_ok() { "ok" } else { "failed" };
        metrics::counter!("flotilla_etcd_checkpoints_total", "result" => label).increment(1);
        if let Err(error) = &result {
            tracing::debug!(keyspace = %self.log.name(), %error, "cannot checkpoint an etcd keyspace; retrying");
        }
        if result.is_ok() {
            self.large_writes.record_checkpoint(self.log.mono());
        }
        let (is_own, newest) = (result.is_ok(), result.unwrap_or(self.checkpoints.newest));
        self.checkpoints = Checkpoints { running: None, newest, is_own, not_before };
    }
}
