//! The single writer of a keyspace.
//!
//! The sequencer takes the commands that have queued up, evaluates them in order, and appends their changes to the log
//! with one conditional write, which takes one consensus round. It responds afterwards, and has one append in flight.
//! The condition is that the *head*, the row that marks the end of the log, is still the one that this sequencer wrote.
//! A batch that changes nothing reads the head instead, because a replaced sequencer would return stale results.
//!
//! Users take turns in a batch. Two kinds of expensive work have their own queues:
//!
//! - A *large command* is the endpoint's retry of a command that exceeded the limits of an ordinary ("small") one, and
//!   received [`Outcome::Large`]. It makes its reads before it is queued, and is throttled per user.
//! - A *large write* has too many changes to be evaluated on the *overlay*, the in-memory changes since the last
//!   checkpoint. It runs alone after a checkpoint of the whole log, and other writes wait meanwhile.
//!
//! The sequencer stops after a failed append, unless the disk is full. The next command or endpoint heartbeat starts a
//! new one, which loads all of its state from the store.

mod batch;
pub(crate) mod checkpoint;
mod host;
mod large_writes;
mod lease_access;
pub(crate) mod leases;
mod maintenance;
mod pace;
mod queue;
pub mod reset;
pub(crate) mod takeover;

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use flotilla_kv::{SharedSpan, in_span, span_of_batch, yield_now};
use flotilla_types::Purpose;
use futures::channel::{mpsc, oneshot};
use futures::future::{BoxFuture, RemoteHandle};
use futures::{FutureExt, StreamExt};
use prost::Message;

use self::batch::{Append, Batch, Conditions, Work};
pub(crate) use self::host::Host;
use self::large_writes::LargeWrites;
use self::leases::Leases;
use self::maintenance::Maintenance;
use self::pace::Pace;
use self::queue::{WorkQueue, estimated_cost};
use crate::command::{Operation, Outcome};
use crate::eval::{EvalError, ReadAhead};
use crate::log::{Current, Log, StoredHead, StoredLog, age, check_serving, fenced};
use crate::records::{Checkpoint, Entry, Head};
use crate::{Code, EtcdError, Result};

/// The interval at which leases are checked. It must be well below `leases::TICK_GAP_MAX`, or ticks count as
/// stalls and delay expiries.
const TICK_INTERVAL: Duration = Duration::from_millis(200);
/// The time without a read of the head after which an idle sequencer checks it. Otherwise it would not notice that
/// the keyspace was dropped, and no successor would create it again.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(2);
/// Limits on one batch: its ordinary and its large commands, and the leases of one user that it expires.
const COMMANDS_MAX: usize = 1024;
const LARGE_COMMANDS_MAX: usize = 64;
const EXPIRIES_MAX: usize = 256;
/// Time limits for a large command and for the expiry of a large lease, which all other commands wait for, and for an
/// append.
const LARGE_COMMAND_TIMEOUT: Duration = Duration::from_millis(500);
const LARGE_EXPIRY_TIMEOUT: Duration = Duration::from_secs(5);
const APPEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limits for the prefetch of a batch, and for the reads of its expiries. An unavailable range costs the commands
/// that do not need it this much.
const PREFETCH_TIMEOUT: Duration = Duration::from_millis(600);
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(2);
/// The evaluation time of a batch, counted from the end of its prefetch. After it, only the batch's first large command
/// may start, and an ordinary command that still needs to read from the store receives [`Outcome::Large`].
/// Ordinary commands start for as long again, and the rest waits for the next batch.
const TIME_SLICE: Duration = Duration::from_millis(100);
/// For how long puts and lease grants are rejected after an append has failed on a full disk.
const DISK_FULL_PAUSE: Duration = Duration::from_secs(1);
/// For how long a node that has become unreachable counts as a disruption, which gives leases a grace period
/// (see [`leases`]).
const NODE_LOSS_WINDOW: Duration = Duration::from_secs(1);
/// The time after which the expiry of a lease is repeated if its keys could not be read.
const EXPIRY_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The pause after a checkpoint has met damaged data. A replica with an intact copy may still return.
const DAMAGE_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Work with the client that waits for it.
struct Pending {
    work: Work,
    /// The user of a command, or the owner of an expired lease.
    user: String,
    /// See [`estimated_cost`].
    cost: u64,
    read_ahead: Option<Box<ReadAhead>>,
    /// The work must not start after this time.
    deadline: Duration,
    /// `None` for a lease expiry, which has no client. Dropping the sender reports an ambiguous outcome.
    reply: Option<oneshot::Sender<Outcome>>,
    /// Set if the client's request is sampled.
    span: Option<SharedSpan>,
}

impl Pending {
    fn expiry(owner: &str, lease: i64) -> Self {
        let (work, user) = (Work::Expire(lease), owner.to_owned());
        Self {
            cost: estimated_cost(&work),
            work,
            user,
            read_ahead: None,
            deadline: Duration::MAX,
            reply: None,
            span: None,
        }
    }

    const fn is_large(&self) -> bool {
        matches!(&self.work, Work::Command(command) if command.is_large)
    }

    const fn may_change_keys(&self) -> bool {
        match &self.work {
            Work::Command(command) => matches!(
                command.operation,
                Some(Operation::Put(_) | Operation::Delete(_) | Operation::Txn(_) | Operation::Revoke(_))
            ),
            Work::Expire(_) => true,
        }
    }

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
        now >= self.deadline || self.is_cancelled()
    }

    fn is_cancelled(&self) -> bool {
        self.reply.as_ref().is_some_and(oneshot::Sender::is_canceled)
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
    /// The error of the last attempt, if that has met damaged data.
    loss: Option<EtcdError>,
}

struct Sequencer<'a> {
    host: &'a Host,
    log: &'a Log,
    /// The last head that this sequencer has written.
    head: Head,
    leases: Leases,
    waiting: WorkQueue,
    /// Whether the next batch has only large commands.
    is_turn_of_large: bool,
    /// The bytes that each user has written since the backlog became full.
    backlog_excess: BTreeMap<String, usize>,
    large_writes: LargeWrites,
    /// Whether more leases may have expired than were last queued.
    has_more_expiries: bool,
    /// The leases whose expiry has failed, with the monotonic time of the next attempt.
    failed_expiries: BTreeMap<i64, Duration>,
    checkpoints: Checkpoints,
    pace: Pace,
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
        let held = sequencer.large_writes.into_work().chain(sequencer.pace.into_work());
        for pending in sequencer.waiting.into_work().chain(held) {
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
            leases: Leases::load(log.stored(), head.lease_clock, APPEND_TIMEOUT).await?,
            waiting: WorkQueue::default(),
            is_turn_of_large: false,
            backlog_excess: BTreeMap::new(),
            large_writes: LargeWrites::default(),
            has_more_expiries: false,
            failed_expiries: BTreeMap::new(),
            checkpoints: Checkpoints {
                running: None,
                newest: head.checkpoint,
                is_own: false,
                not_before: Duration::ZERO,
                loss: None,
            },
            pace: Pace::new(),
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
            let mut batch =
                if self.is_turn_of_large { VecDeque::new() } else { self.waiting.take_ordinary(COMMANDS_MAX) };
            batch.append(&mut self.waiting.take_large(LARGE_COMMANDS_MAX, self.log.mono()));
            self.large_writes.hold_back(&mut batch);
            self.pace.hold_back(&mut batch, self.log.mono());
            self.run_batch(batch, false).await?;
            self.advance_large_writes().await?;
            if self.has_more_expiries {
                self.queue_expiries();
            }
            self.start_checkpoint_if_due()?;
            self.pace.release(&mut self.waiting, self.log.mono());
        }
    }

    /// Waits for commands, a finished checkpoint or `tick`. Returns whether `tick` has elapsed.
    async fn wait(&mut self, queue: &mut mpsc::Receiver<Pending>, tick: &mut BoxFuture<'static, ()>) -> bool {
        poll_fn(|context| {
            while let Poll::Ready(Some(pending)) = queue.poll_next_unpin(context) {
                self.waiting.push(pending);
            }
            let finished = self.checkpoints.running.as_mut().map(|running| running.poll_unpin(context));
            let has_checkpoint = matches!(finished, Some(Poll::Ready(_)));
            if let Some(Poll::Ready(result)) = finished {
                self.finish_checkpoint(result);
            }
            let has_ticked = tick.poll_unpin(context).is_ready();
            if has_ticked || has_checkpoint || self.waiting.has_ready(self.log.mono()) {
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
        self.waiting.remove_unused(now);
        self.log.release_old_snapshots();
        self.report_gauges(self.leases.ids().len(), self.current()?.snapshot.overlay.memory_bytes());
        Ok(())
    }

    /// Queues the next expired leases of each user that has none queued.
    fn queue_expiries(&mut self) {
        if self.large_writes.is_holding() {
            return;
        }
        let now = self.log.mono();
        self.failed_expiries.retain(|_, retry_at| now < *retry_at);
        let is_ready = |id: &i64| !self.failed_expiries.contains_key(id) && !self.large_writes.has_expiry_of(*id);
        self.has_more_expiries = false;
        for owner in self.leases.owners() {
            let expired: Vec<_> = self.leases.expired(owner).filter(is_ready).take(EXPIRIES_MAX).collect();
            self.has_more_expiries |= expired.len() == EXPIRIES_MAX;
            if !expired.is_empty() && !self.waiting.has_expiry_for(owner) {
                for id in expired {
                    self.waiting.push(Pending::expiry(owner, id));
                }
            }
        }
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
                self.waiting.put_back(batch.into_iter());
                return Err(error);
            }
        };
        let now = self.log.mono();
        self.leases.tick(now, false);
        let checkpoint_loss = self.checkpoints.loss.as_ref();
        let conditions = Conditions { may_be_large, is_disk_full: now < self.disk_full_until, checkpoint_loss };
        let mut evaluation =
            Batch::new(self.log, &current, &self.leases, &self.host.budget, conditions, &mut self.backlog_excess);
        if let Some(revision) = self.maintenance.compact_to.take() {
            // A client may have compacted further meanwhile.
            let _ = evaluation.compact(revision);
        }
        // The large commands come last, and have read their keys before they were queued.
        let ordinary = Vec::from_iter(batch.iter().filter(|pending| !pending.is_large()).map(|pending| &pending.work));
        evaluation.prefetch(&ordinary, now + PREFETCH_TIMEOUT).await;
        let (mut evaluated, slice_end) = (Vec::with_capacity(batch.len()), self.log.mono() + TIME_SLICE);
        let (mut deferred, mut has_run_large, mut ordinary_end) = (Vec::new(), false, Duration::MAX);
        while let Some(pending) = batch.pop_front() {
            let began = self.log.mono();
            if began >= slice_end {
                ordinary_end = ordinary_end.min(began + TIME_SLICE);
            }
            // One large command always has time, or a steady flow of ordinary ones could keep them all from running.
            let has_time = if pending.is_large() { !has_run_large || began < slice_end } else { began < ordinary_end };
            if !has_time || evaluation.is_full() {
                deferred.push(pending);
                continue;
            }
            if pending.is_abandoned(began) {
                // The command has taken its part of the batch and of the prefetch.
                self.waiting.charge(&pending, 0, began, began);
                pending.respond(EtcdError::unavailable("the request has waited too long for the sequencer").into());
                continue;
            }
            let is_small = matches!(&pending.work, Work::Command(command) if !command.is_large);
            has_run_large |= pending.is_large();
            let deadline = match pending.work {
                Work::Command(_) if is_small => slice_end,
                Work::Expire(_) if !may_be_large => now + EXPIRY_TIMEOUT,
                Work::Expire(_) => now + LARGE_EXPIRY_TIMEOUT,
                Work::Command(_) => began + LARGE_COMMAND_TIMEOUT,
            };
            let bytes_before = evaluation.bytes();
            let result = match (evaluation.evaluate(&pending, deadline).await, checkpoint_loss) {
                (Err(EvalError::NeedsCheckpoint), Some(loss)) => Err(EvalError::Failed(loss.clone())),
                (result, _) => result,
            };
            if let (Work::Expire(id), Err(error)) = (&pending.work, &result)
                && (self.large_writes.is_full_for(&pending.user) || !matches!(error, EvalError::NeedsCheckpoint))
            {
                self.failed_expiries.insert(*id, self.log.mono() + EXPIRY_RETRY_DELAY);
            }
            self.waiting.charge(&pending, evaluation.bytes() - bytes_before, began, self.log.mono());
            match result {
                Ok(outcome) => evaluated.push((pending, outcome)),
                Err(EvalError::ResultTooLarge | EvalError::NeedsCheckpoint) if is_small => {
                    pending.respond(Outcome::Large(()))
                }
                Err(EvalError::Failed(EtcdError::Unavailable(_))) if is_small && self.log.mono() >= slice_end => {
                    pending.respond(Outcome::Large(()));
                }
                Err(EvalError::NeedsCheckpoint) if !self.large_writes.is_full_for(&pending.user) => {
                    self.large_writes.push(pending)
                }
                // An error such as a missing lease may come from stale state, so it too is sent only after `commit`.
                Err(error) => evaluated.push((pending, EtcdError::from(error).into())),
            }
        }
        // Large commands that a full batch has left out get one of their own, which no ordinary command can fill.
        self.is_turn_of_large = !has_run_large && deferred.last().is_some_and(Pending::is_large);
        self.waiting.put_back(deferred.into_iter());
        let append = evaluation.finish();
        let span = span_of_batch(evaluated.iter().filter_map(|(pending, _)| pending.span.as_ref()));
        let result = in_span(span, pin!(self.commit(append, !evaluated.is_empty()))).await;
        let failure = match &result {
            Ok(()) => None,
            Err(EtcdError::Ambiguous) => Some(EtcdError::Ambiguous),
            Err(EtcdError::Unavailable(reason)) => Some(EtcdError::unavailable(reason)),
            Err(error) if error.code() == Code::DataLoss => Some(error.clone()),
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
        self.pace.record_append(entry.as_ref().map_or(0, |entry| entry.changes().count()));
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
        if (is_large && is_own)
            || self.pace.needs_checkpoint()
            || (has_waited && (newest.revision < self.head.revision || is_old()))
        {
            self.start_checkpoint();
        }
        Ok(())
    }

    fn start_checkpoint(&mut self) {
        if self.checkpoints.running.is_none() {
            self.pace.begin_checkpoint(self.log.mono());
            let previous = self.checkpoints.is_own.then_some(self.checkpoints.newest);
            self.checkpoints.running = Some(self.spawn(checkpoint::advance(self.log.clone(), previous)));
        }
    }

    fn finish_checkpoint(&mut self, result: Result<Checkpoint>) {
        let loss = result.as_ref().err().filter(|error| error.code() == Code::DataLoss).cloned();
        let pause = if loss.is_some() { DAMAGE_RETRY_DELAY } else { self.log.config().checkpoint_interval };
        let not_before = self.log.mono() + pause;
        let label = if result.is_ok() { "ok" } else { "failed" };
        metrics::counter!("flotilla_etcd_checkpoints_total", "result" => label).increment(1);
        if let Some(error) = loss.as_ref().filter(|_| self.checkpoints.loss.is_none()) {
            tracing::error!(keyspace = %self.log.name(), %error, "cannot checkpoint a damaged etcd keyspace");
        } else if let Err(error) = &result {
            tracing::debug!(keyspace = %self.log.name(), %error, "cannot checkpoint an etcd keyspace; retrying");
        }
        if result.is_ok() {
            self.large_writes.record_checkpoint(self.log.mono());
        }
        self.pace.end_checkpoint(result.is_ok(), self.log.mono());
        let (is_own, newest) = (result.is_ok(), result.unwrap_or(self.checkpoints.newest));
        self.checkpoints = Checkpoints { running: None, newest, is_own, not_before, loss };
    }
}
