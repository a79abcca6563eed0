//! The event loop of a raftstore thread, which drives the replicas of one shard.
//!
//! ```text
//!  mailbox ─► all events ─► clock ─► RaftStore::step ─► effects, in order
//!     ▲                                              │ Write: applied to the engine synchronously
//!     ├── Persisted ◄── log writer ◄─────────────────┤ Append
//!     ├── read, snapshot, hash results ◄─── workers ◄┤
//!     │                       network, one batch ◄───┤ Send
//!     │                       callers ◄──────────────┘ Reply
//! ```
//!
//! An iteration leaves the requests' disk reads to the read pool. It blocks on engine writes, on the few reads that
//! docs/design/reads.md lists, and on the log writer if the log disk is stalled. While the clock cannot issue a
//! timestamp the store is *unready*: it rejects requests, drops peers' messages, and holds its internal events until
//! the HLC upper bound rises.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use flotilla_kv::error_class;
use flotilla_range::event::{AppendSeq, CallerId, Effect, Event, Now, Readers, ShardId};
use flotilla_range::liveness::SupportView;
use flotilla_range::message::PeerMessage;
use flotilla_range::raftstore::RaftStore;
use flotilla_storage::engine::{Engine, WriteBatch};
use flotilla_storage::log::LogOp;
use flotilla_storage::log::writer::{LogWriter, Submission};
use flotilla_storage::rocks::PointReader;
use flotilla_types::{Command, RangeError, RangeReply, StoreId};
use metrics::{Counter, Histogram};
use tokio::sync::oneshot;

use super::callers::{Caller, Callers, WriteSample};
use super::mailbox::Mailbox;
use super::phases::PhaseSpans;
use super::service_time::ServiceTime;
use super::shard_mailbox::{Batch, Query, QueuedRequest};
use super::totals::Totals;
use crate::clock::NodeClock;
use crate::ports::{Network, Push, RangeTasks};
use crate::responses::Wakeups;
use crate::store::fatal::{Failure, OnFailure};
use crate::store::liveness::LivenessMailbox;
use crate::store::log::DurableAcks;
use crate::store::metrics::RaftStoreMetrics;
use crate::store::range_memory::{RangeMemory, ResultOwner};
use crate::store::workers::background::Background;
use crate::store::workers::flush_marks::FlushMarks;
use crate::store::workers::flusher::FlushRequests;

/// Longest time between two iterations. The liveness thread stops requesting support if the raftstore does not
/// iterate. That thread also wakes the loop each time it raises the HLC upper bound.
const ITERATION_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Maximum number of a thread's appends in flight. An iteration submits one, so the limit is reached only if the disk
/// stalls. The log writer's queue holds more than this for each thread.
const APPENDS_MAX: u64 = 512;
/// A sampled write is given up after this long. Its replica may have moved to a thread that has responded to it.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between updates of the replica, GC and lock gauges.
const GAUGE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between reads of the engine's backlog. It is short enough that several memtables cannot fill up unnoticed.
const BACKLOG_INTERVAL: Duration = Duration::from_millis(50);
/// The store counts as CPU-bound if requests wait in the mailbox for longer than this on average.
const BUSY_THRESHOLD: Duration = Duration::from_micros(500);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A shard of the raftstore and the dependencies of its thread.
pub(crate) struct RaftStoreLoop {
    pub(crate) store: StoreId,
    pub(crate) shard: ShardId,
    pub(crate) raftstore: RaftStore,
    pub(crate) callers: Arc<Callers>,
    pub(crate) engine: Arc<dyn Engine>,
    /// The cache-only engine reader that iterations use.
    pub(crate) point_reader: PointReader,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) clock: Arc<NodeClock>,
    pub(crate) view: Arc<ArcSwap<SupportView>>,
    pub(crate) log: Arc<LogWriter>,
    pub(crate) acks: Arc<DurableAcks>,
    pub(crate) network: Arc<dyn Network>,
    pub(crate) range_tasks: Arc<dyn RangeTasks>,
    pub(crate) liveness: Arc<LivenessMailbox>,
    pub(crate) marks: Arc<FlushMarks>,
    pub(crate) background: Arc<Background>,
    pub(crate) flush: FlushRequests,
    pub(crate) totals: Arc<Totals>,
    pub(crate) has_many_requests: Arc<AtomicBool>,
    pub(crate) on_failure: OnFailure,
    pub(crate) metrics: RaftStoreMetrics,
    pub(crate) memory: RangeMemory,
    pub(crate) service_time: ServiceTime,
    pub(crate) wakeups: Wakeups,
}

/// State that the loop carries between iterations.
struct LoopState {
    /// Whether the last iteration could not get a timestamp. No timer can fire until the HLC upper bound rises, which
    /// wakes the loop.
    unready: bool,
    /// When the last iteration ended.
    ended_at: Instant,
    /// The write that is currently being timed for the metrics.
    sample: Option<WriteSample>,
    /// The latest append submitted to the log writer.
    submitted: AppendSeq,
    /// The latest append known to be durable.
    persisted: AppendSeq,
    /// `sends` and `replies` collect the output of one iteration, and are empty between iterations.
    sends: Vec<(StoreId, PeerMessage)>,
    replies: Vec<(CallerId, Result<RangeReply, RangeError>)>,
    /// Cached handles for `Effect::Count` and `Effect::Timing`, which are emitted for every proposal.
    counters: BTreeMap<&'static str, Counter>,
    histograms: BTreeMap<&'static str, Histogram>,
    /// Callers that wait until all leaderships have been transferred.
    draining: Vec<oneshot::Sender<()>>,
    /// Callers that wait until the verdicts of consistency checks are durable.
    syncing_verdicts: Vec<oneshot::Sender<()>>,
    /// When the gauges were last updated.
    gauges_at: Instant,
    /// When the engine's backlog was last read.
    backlog_at: Instant,
    drain_polled_at: Instant,
    /// Number of requests since the last backlog check. `waited` is their total time in the mailbox.
    requests: u32,
    waited: Duration,
    /// Whether the store counts as CPU-bound (see `BUSY_THRESHOLD`).
    busy: bool,
}

impl LoopState {
    /// Resets the wait statistics. Returns the new state if the store became CPU-bound or stopped being so.
    fn busy_changed(&mut self) -> Option<bool> {
        let (requests, waited) = (std::mem::take(&mut self.requests), std::mem::take(&mut self.waited));
        let busy = waited > BUSY_THRESHOLD * requests;
        (std::mem::replace(&mut self.busy, busy) != busy).then_some(busy)
    }

    fn note_persisted(&mut self, events: &[Event]) {
        let seqs = events.iter().filter_map(|event| if let Event::Persisted(seq) = event { Some(*seq) } else { None });
        self.persisted = seqs.fold(self.persisted, AppendSeq::max);
    }
}

impl RaftStoreLoop {
    /// Executes the `effects` of the recovery, and runs until the mailbox is closed or a fatal failure occurs.
    pub(crate) fn run(mut self, mut effects: Vec<Effect>) {
        let now = Instant::now();
        let mut state = LoopState {
            unready: false,
            ended_at: now,
            sample: None,
            submitted: AppendSeq(0),
            persisted: AppendSeq(0),
            sends: Vec::new(),
            replies: Vec::new(),
            counters: BTreeMap::new(),
            histograms: BTreeMap::new(),
            draining: Vec::new(),
            syncing_verdicts: Vec::new(),
            gauges_at: now,
            backlog_at: now,
            drain_polled_at: now,
            requests: 0,
            waited: Duration::ZERO,
            busy: false,
        };
        let (mut batch, mut events) = (Batch::default(), Vec::new());
        let mut outcome = self.execute(&mut effects, &mut state);
        while outcome.is_ok() {
            // A stall fails the requests in the mailbox and in `callers`, so nothing may block between the two.
            self.await_log(&mut events, &mut state);
            let until = self.wake_at(!events.is_empty(), &state);
            let awaits_log = self.raftstore.awaits_log();
            if self.mailbox.shard(self.shard).take(until, awaits_log, &mut batch).is_err() {
                return;
            }
            batch.take_internal(&mut events);
            self.totals.count_iteration(self.shard);
            state.note_persisted(&events);
            outcome = self.iterate(&mut batch, &mut events, &mut effects, &mut state);
        }
        if let Err(failure) = outcome {
            self.on_failure.report(failure);
        }
    }

    fn wake_at(&self, has_events: bool, state: &LoopState) -> Instant {
        let now = state.ended_at;
        if state.unready {
            return now + ITERATION_INTERVAL_MAX;
        }
        if has_events || self.raftstore.has_work() {
            return now;
        }
        let latest = now + if state.draining.is_empty() { ITERATION_INTERVAL_MAX } else { DRAIN_POLL_INTERVAL };
        self.raftstore.next_wake().map_or(latest, |mono| latest.min(self.clock.instant_of(mono)))
    }

    /// Runs one iteration: steps the raftstore with all queued input, and executes the resulting effects.
    fn iterate(
        &mut self,
        batch: &mut Batch,
        events: &mut Vec<Event>,
        effects: &mut Vec<Effect>,
        state: &mut LoopState,
    ) -> Result<(), Failure> {
        // Read the clock after draining the mailbox, so that the timestamp is above that of every message in the batch.
        let reading = self.clock.now();
        state.unready = reading.is_err();
        let Ok(hlc) = reading else {
            self.metrics.unready_iterations.increment(1);
            self.reject_unready(batch, state);
            self.point_reader.release_if_idle();
            state.ended_at = Instant::now();
            return Ok(());
        };
        let mut mono = self.clock.mono();
        let started = self.clock.instant_of(mono);
        for event in &*events {
            if let Event::ReadFinished(read) = event {
                self.background.reads.release(read);
            }
        }
        let (internal, requests) = (events.len(), batch.requests.len());
        let messages = batch.messages.drain(..);
        events.extend(messages.map(|(from, message)| Event::Message { from, message }));
        for queued in batch.requests.drain(..) {
            self.admit(queued, started, events, state);
        }
        if started >= state.backlog_at + BACKLOG_INTERVAL {
            state.backlog_at = started;
            self.point_reader.release_if_idle();
            let backlog = self.engine.backlog();
            self.totals.set_backlog(backlog);
            self.metrics.backlog.set(f64::from(backlog));
            let reports = std::iter::once(Event::Backlog(backlog)).chain(state.busy_changed().map(Event::Busy));
            events.splice(internal..internal, reports);
            mono = self.clock.mono();
            self.has_many_requests.store(self.raftstore.has_many_requests(mono), Ordering::Relaxed);
            self.totals.set_last_client_request(self.raftstore.last_client_request());
        }
        for query in batch.queries.drain(..) {
            if let Some(drained) = self.handle_query(query, state) {
                events.push(Event::Drain);
                state.draining.push(drained);
            }
            mono = self.clock.mono();
        }
        self.metrics.events.record(events.len() as f64);
        let now = Now { hlc, mono };
        let view = self.view.load_full();
        let readers = Readers { cached: &self.point_reader, blocking: self.engine.as_ref() };
        self.raftstore.step(events, now, readers, view.as_ref(), effects);
        if let Some(sample) = state.sample.as_mut().filter(|sample| sample.submitted.is_none()) {
            sample.iteration_start = started;
        }
        let service_time = self.service_time.of_iteration(requests, effects);
        self.execute(effects, state)?;
        if !service_time.is_zero() {
            self.service_time.occupy(service_time.saturating_sub(started.elapsed()));
        }
        if self.raftstore.verdicts_are_durable() {
            for synced in state.syncing_verdicts.drain(..) {
                let _ = synced.send(());
            }
        }
        self.run_periodic(started, state);
        state.ended_at = Instant::now();
        self.metrics.iteration.record(state.ended_at.saturating_duration_since(started));
        Ok(())
    }

    /// Blocks while too many appends are in flight, so that a stalled disk stalls the raftstore instead of overflowing
    /// the log writer's queue. The mailbox fills up in the meantime and rejects further requests.
    fn await_log(&self, events: &mut Vec<Event>, state: &mut LoopState) {
        while state.submitted.0 - state.persisted.0 >= APPENDS_MAX {
            let from = events.len();
            let until = Instant::now() + ITERATION_INTERVAL_MAX;
            if self.mailbox.shard(self.shard).take_internal(until, events).is_err() {
                return;
            }
            state.note_persisted(&events[from..]);
        }
    }

    /// Rejects the batch's requests and drops its messages, because a store may not act above its HLC upper bound
    /// (docs/design/leases.md, 1.3). The caller keeps the internal events for a later iteration.
    fn reject_unready(&mut self, batch: &mut Batch, state: &mut LoopState) {
        self.metrics.unready_dropped.increment(batch.messages.len() as u64);
        batch.messages.clear();
        for queued in batch.requests.drain(..) {
            let reason = self.clock.unready_reason().to_owned();
            queued.responder.send(Err(RangeError::StoreNotServing { store: self.store, reason }));
        }
        for query in batch.queries.drain(..) {
            // A drain completes immediately, because an unready store loses its leaderships when its leases expire.
            let _ = self.handle_query(query, state).map(|drained| drained.send(()));
        }
    }

    /// Adds the event for a request, or rejects the request if its user has no memory for it.
    fn admit(&self, queued: QueuedRequest, now: Instant, events: &mut Vec<Event>, state: &mut LoopState) {
        let QueuedRequest { mut request, gateway, responder, span, queued_at } = queued;
        let mut owner = ResultOwner::of(&request);
        let memory = match self.memory.reserve_request(&mut request, &mut owner) {
            Ok(memory) => memory,
            Err(error) => {
                responder.send(Err(error));
                return;
            }
        };
        let waited = now.saturating_duration_since(queued_at);
        request.timeout = request.timeout.saturating_sub(waited);
        (state.requests, state.waited) = (state.requests + 1, state.waited + waited);
        let is_write = matches!(request.command, Command::Write { .. });
        let phases = span.map(|span| Box::new(PhaseSpans::new(span)));
        let caller =
            self.callers.insert(self.shard, Caller { responder: Some(responder), owner, phases, _memory: memory });
        if is_write && state.sample.is_none() {
            let range = request.range;
            state.sample = Some(WriteSample {
                caller,
                range,
                queued_at,
                iteration_start: now,
                submitted: None,
                durable: Arc::default(),
            });
        }
        events.push(Event::Request { caller, gateway, request });
    }

    /// Responds to a read-only query, or records that its caller waits. For a drain, returns its response channel
    /// instead.
    fn handle_query(&mut self, query: Query, state: &mut LoopState) -> Option<oneshot::Sender<()>> {
        match query {
            Query::All(sender) => drop(sender.send(self.raftstore.status())),
            Query::One(range, sender) => drop(sender.send(self.raftstore.status_of(range))),
            Query::Counts(sender) => {
                let _ = sender.send((self.raftstore.replica_count() as u64, self.raftstore.leader_count() as u64));
            }
            Query::LockWaits(limit, sender) => drop(sender.send(self.raftstore.lock_waits(limit, self.clock.mono()))),
            Query::RefreshReports(sender) => drop(sender.send(self.raftstore.refresh_reports(self.clock.mono()))),
            Query::Diverged(sender) => drop(sender.send(self.raftstore.diverged_ranges())),
            Query::SyncVerdicts(sender) => {
                state.syncing_verdicts.retain(|waiting| !waiting.is_closed());
                state.syncing_verdicts.push(sender);
            }
            Query::Drain(sender) => return Some(sender),
            #[cfg(test)]
            Query::Read(task) => self.background.reads.submit(task),
        }
        None
    }

    fn execute(&mut self, effects: &mut Vec<Effect>, state: &mut LoopState) -> Result<(), Failure> {
        for effect in effects.drain(..) {
            match effect {
                Effect::Read(task) => self.background.reads.submit(task),
                Effect::Write(batch) => self.write(&batch)?,
                Effect::Append { seq, ops, acks } => self.append(seq, ops, acks, state)?,
                Effect::Send { to, message } => state.sends.push((to, message)),
                Effect::Reply { caller, result } => state.replies.push((caller, result)),
                Effect::SendSnapshot { to, header } => {
                    self.background.send_snapshot(to, *header, self.engine.snapshot());
                }
                Effect::Ingest { id, files, cleared } => {
                    self.background.ingest(id, files, cleared, self.marks.ingest_begins(self.shard));
                }
                Effect::Discard { files } => self.background.discard(files),
                Effect::Hash { descriptor, replica, check, applied } => {
                    self.background.hash(*descriptor, replica, check, applied, self.engine.snapshot());
                }
                Effect::Measure(job) => self.background.measure(job, self.engine.snapshot()),
                Effect::Reclaim { span } => self.background.reclaim.add_destroyed(span),
                Effect::Compact(span) => self.background.reclaim.add_deleted(span),
                Effect::CollectGarbage { span, threshold, bytes } => {
                    self.background.reclaim.add_garbage(span, threshold, bytes);
                }
                Effect::PublishGc { span, threshold } => self.engine.gc().publish(&span, threshold),
                Effect::WithdrawGc { span } => {
                    self.engine.gc().withdraw(&span);
                    self.background.reclaim.forget_garbage(&span);
                }
                Effect::ReadProtections => self.background.protections_wanted.notify_one(),
                Effect::Flush => self.flush.request(),
                Effect::PublishDescriptor { descriptor } => self.range_tasks.publish_descriptor(*descriptor),
                Effect::LookupDescriptor { range, key } => self.range_tasks.lookup_descriptor(range, key),
                Effect::Push { range, number, keys, push } => self.range_tasks.push(Push { range, number, keys, push }),
                Effect::Peers(peers) => self.liveness.peers(peers),
                Effect::Quarantined { range, reason } => {
                    tracing::error!(%range, reason, "replica quarantined; it does not vote and must be replaced");
                    self.range_tasks.quarantined(range, &reason);
                }
                Effect::Damaged { range, replica, reason } => {
                    self.range_tasks.damaged(Some(range), &reason);
                    self.background.damaged(range, replica, reason);
                }
                Effect::Forward(event) => self.mailbox.push_event(*event),
                Effect::Notify(shard) => self.mailbox.shard(shard).notify(),
                Effect::Count(name, by) => {
                    if name == "flotilla_entries_applied_total" {
                        self.metrics.applied_entries.increment(by);
                    }
                    state.counters.entry(name).or_insert_with(|| metrics::counter!(name)).increment(by);
                }
                Effect::Timing(name, time) => {
                    state.histograms.entry(name).or_insert_with(|| metrics::histogram!(name)).record(time);
                }
                Effect::PhaseBegan { caller, phase, blocker } => {
                    self.callers.update_phases(caller, |phases| phases.begin(phase, blocker));
                }
                Effect::PhaseEnded { caller, phase } => self.callers.update_phases(caller, |phases| phases.end(phase)),
            }
        }
        if !state.sends.is_empty() {
            self.network.send(std::mem::take(&mut state.sends));
        }
        self.reply(state);
        Ok(())
    }

    fn write(&self, batch: &WriteBatch) -> Result<(), Failure> {
        let started = Instant::now();
        self.engine.write(batch)?;
        self.marks.written(self.shard, batch.bytes);
        self.metrics.apply.record(started.elapsed());
        self.metrics.applied_bytes.increment(batch.bytes as u64);
        Ok(())
    }

    fn append(
        &self,
        seq: AppendSeq,
        ops: Vec<LogOp>,
        acks: Vec<(StoreId, PeerMessage)>,
        state: &mut LoopState,
    ) -> Result<(), Failure> {
        state.submitted = seq;
        let entries = ops.iter().flat_map(|op| if let LogOp::Append { entries, .. } = op { &entries[..] } else { &[] });
        self.metrics.appended_bytes.increment(entries.map(|entry| entry.data.len() as u64).sum());
        let sample = state.sample.as_mut().filter(|sample| {
            let in_range = |op: &LogOp| matches!(op, LogOp::Append { range, .. } if *range == sample.range);
            sample.submitted.is_none() && ops.iter().any(in_range)
        });
        let sampled = sample.map(|sample| {
            sample.submitted = Some(Instant::now());
            Arc::clone(&sample.durable)
        });
        let (mailbox, durable_acks, shard) = (Arc::clone(&self.mailbox), Arc::clone(&self.acks), self.shard);
        let done = Box::new(move |_| {
            if let Some(durable) = sampled {
                let _ = durable.set(Instant::now());
            }
            durable_acks.add(acks);
            mailbox.shard(shard).persisted(seq);
        });
        // `await_log` keeps the queue from filling up. The writer stops only after a failure, which ends the process.
        self.log.submit(Submission { ops, done }).map_err(|error| {
            Failure::Log(flotilla_storage::log::LogFatal::Io(format!("cannot submit to the log writer: {error}")))
        })
    }

    fn reply(&mut self, state: &mut LoopState) {
        if state.replies.is_empty() {
            return;
        }
        for (caller, result) in state.replies.drain(..) {
            if let Some(sample) = state.sample.take_if(|sample| sample.caller == caller)
                && result.is_ok()
                && let Some(submitted) = sample.submitted
                && let Some(durable) = sample.durable.get()
            {
                self.metrics.queue.record(sample.iteration_start.saturating_duration_since(sample.queued_at));
                self.metrics.evaluate.record(submitted.saturating_duration_since(sample.iteration_start));
                self.metrics.log_sync.record(durable.saturating_duration_since(submitted));
                self.metrics.quorum.record(durable.elapsed());
                self.metrics.write.record(sample.queued_at.elapsed());
            }
            if let Some(Caller { responder, owner, phases, .. }) = self.callers.remove(caller) {
                if let Some(phases) = phases {
                    phases.finish(result.as_ref().err().map(error_class));
                }
                let Some(responder) = responder else { continue };
                let result = result.map_err(|error| owner.translate(error));
                self.wakeups.push(responder.send(result.and_then(|reply| self.memory.charge_result(owner, reply))));
            }
        }
        self.wakeups.flush();
    }

    /// Runs periodic work: updates gauges and completes drains.
    fn run_periodic(&self, started: Instant, state: &mut LoopState) {
        if started >= state.gauges_at + GAUGE_INTERVAL {
            state.gauges_at = Instant::now();
            state.sample.take_if(|sample| sample.queued_at.elapsed() >= SAMPLE_TIMEOUT);
            let now = (self.clock.peek(), self.clock.mono());
            self.totals.update_gauges(self.shard, &self.raftstore, now, &self.metrics);
            let (versions, bytes) = self.engine.gc().collected();
            self.metrics.gc_versions.absolute(versions);
            self.metrics.gc_bytes.absolute(bytes);
            let age = self.engine.gc().oldest().map_or(Duration::ZERO, |oldest| self.clock.peek().since(oldest));
            self.metrics.gc_age.set(age.as_secs_f64());
        }
        if !state.draining.is_empty() && state.drain_polled_at.elapsed() >= DRAIN_POLL_INTERVAL {
            state.drain_polled_at = Instant::now();
            if self.raftstore.transferable_leaders() == 0 {
                state.draining.drain(..).for_each(|drained| {
                    let _ = drained.send(());
                });
            }
        }
    }
}
