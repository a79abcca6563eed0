//! The event loop that drives every replica of the store.
//!
//! ```text
//!  mailbox ─► all events ─► clock ─► RaftStore::step ─► effects, in order
//!     ▲                                              │ Write: applied to the engine synchronously
//!     ├── Persisted ◄── log writer ◄─────────────────┤ Append
//!     ├── snapshot, ingest, hash results ◄─ workers ◄┤
//!     │                       network, one batch ◄───┤ Send
//!     │                       callers ◄──────────────┘ Reply
//! ```
//!
//! An iteration blocks only on the engine, or on the log writer if the log disk is stalled. While the clock cannot
//! issue a timestamp the store is *unready*: it rejects requests, drops peers' messages, and holds its internal events
//! until the HLC upper bound rises.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use flotilla_range::event::{AppendSeq, CallerId, Effect, Event, Now};
use flotilla_range::liveness::SupportView;
use flotilla_range::message::PeerMessage;
use flotilla_range::raftstore::RaftStore;
use flotilla_storage::engine::{Engine, WriteBatch};
use flotilla_storage::log::LogOp;
use flotilla_storage::rocks::PointReader;
use flotilla_storage::writer::{LogWriter, Submission};
use flotilla_types::{CLOSED_TIMESTAMP_LAG, Command, RangeError, StoreId};
use metrics::Counter;
use tokio::sync::oneshot;

use super::callers::{Answer, Callers, Sample};
use super::mailbox::{Ask, Asked, Batch, Inbox};
use super::responses::Answers;
use crate::clock::NodeClock;
use crate::ports::{Network, Push, RangeTasks};
use crate::store::fatal::{Failure, OnFailure};
use crate::store::liveness::LivenessInbox;
use crate::store::metrics::FleetMeters;
use crate::store::workers::background::Background;
use crate::store::workers::flush_marks::Marks;
use crate::store::workers::flusher::FlushRequests;

/// Longest time between two iterations. Liveness stops requesting support for a raftstore that does not iterate. It
/// also wakes the loop each time it raises the HLC upper bound.
const TURN_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of appends in flight. An iteration submits one, so the limit is reached only if the disk stalls. The
/// log writer's queue is larger than this.
const APPENDS_MAX: u64 = 512;
/// Interval between updates of the replica, GC and lock gauges.
const COUNT_EVERY: Duration = Duration::from_secs(5);
/// Interval between reads of the engine's backlog. It is too short for several memtables to fill up unnoticed.
const BACKLOG_EVERY: Duration = Duration::from_millis(50);
/// The store counts as CPU-bound if requests wait in the mailbox for longer than this on average.
const BUSY: Duration = Duration::from_micros(500);
const DRAIN_LOOK_EVERY: Duration = Duration::from_millis(20);

/// The raftstore and the dependencies of its thread.
pub(crate) struct RaftStoreLoop {
    pub(crate) store: StoreId,
    pub(crate) fleet: RaftStore,
    pub(crate) engine: Arc<dyn Engine>,
    /// The engine reader that iterations use.
    pub(crate) point_reader: PointReader,
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) clock: Arc<NodeClock>,
    pub(crate) view: Arc<ArcSwap<SupportView>>,
    pub(crate) log: Arc<LogWriter>,
    pub(crate) network: Arc<dyn Network>,
    pub(crate) keeper: Arc<dyn RangeTasks>,
    pub(crate) liveness: Arc<LivenessInbox>,
    pub(crate) marks: Arc<Marks>,
    pub(crate) background: Background,
    pub(crate) flush: FlushRequests,
    pub(crate) turns: Arc<AtomicU64>,
    pub(crate) on_failure: OnFailure,
    pub(crate) meters: FleetMeters,
    pub(crate) answers: Answers,
}

/// State that the loop carries between iterations.
struct Running {
    callers: Callers,
    /// Whether the last iteration could not get a timestamp. No timer can fire until the HLC upper bound rises, which
    /// wakes the loop.
    mute: bool,
    sample: Option<Sample>,
    submitted: AppendSeq,
    persisted: AppendSeq,
    /// `sends` and `replies` collect the output of one iteration, and are empty between iterations.
    sends: Vec<(StoreId, PeerMessage)>,
    replies: Vec<(CallerId, Answer)>,
    /// Cached handles for `Effect::Count`, which is emitted for every proposal.
    counters: BTreeMap<&'static str, Counter>,
    draining: Vec<oneshot::Sender<()>>,
    counted_at: Instant,
    backlog_at: Instant,
    drain_looked_at: Instant,
    /// Number of requests since the last backlog check. `waited` is their total time in the mailbox.
    requests: u32,
    waited: Duration,
    busy: bool,
}

impl Running {
    /// Resets the wait statistics. Returns the new state if the store became CPU-bound or stopped being so.
    fn busy_changed(&mut self) -> Option<bool> {
        let (requests, waited) = (std::mem::take(&mut self.requests), std::mem::take(&mut self.waited));
        let busy = waited > BUSY * requests;
        (std::mem::replace(&mut self.busy, busy) != busy).then_some(busy)
    }

    fn note_persisted(&mut self, events: &[Event]) {
        let tickets =
            events.iter().filter_map(|event| if let Event::Persisted(ticket) = event { Some(*ticket) } else { None });
        self.persisted = tickets.fold(self.persisted, AppendSeq::max);
    }
}

impl RaftStoreLoop {
    /// Runs until the mailbox is closed or a fatal failure occurs. `first` holds the effects of recovery.
    pub(crate) fn run(mut self, first: Vec<Effect>) {
        let now = Instant::now();
        let mut running = Running {
            callers: Callers::default(),
            mute: false,
            sample: None,
            submitted: AppendSeq(0),
            persisted: AppendSeq(0),
            sends: Vec::new(),
            replies: Vec::new(),
            counters: BTreeMap::new(),
            draining: Vec::new(),
            counted_at: now,
            backlog_at: now,
            drain_looked_at: now,
            requests: 0,
            waited: Duration::ZERO,
            busy: false,
        };
        let (mut batch, mut events) = (Batch::default(), Vec::new());
        let mut ended = self.carry_out(first, &mut running);
        while ended.is_ok() {
            let until = self.wake_at(&running);
            let awaits_log = self.fleet.awaits_log();
            if self.inbox.take(until, awaits_log, &mut batch).is_err() {
                return;
            }
            batch.take_own(&mut events);
            self.turns.fetch_add(1, Ordering::Relaxed);
            running.note_persisted(&events);
            ended = self.turn(&mut batch, &mut events, &mut running);
        }
        if let Err(failure) = ended {
            self.on_failure.meet(failure);
        }
    }

    fn wake_at(&self, running: &Running) -> Instant {
        let now = Instant::now();
        if running.mute {
            return now + TURN_EVERY;
        }
        if self.fleet.has_work() {
            return now;
        }
        let soonest = now + if running.draining.is_empty() { TURN_EVERY } else { DRAIN_LOOK_EVERY };
        self.fleet.next_wake().map_or(soonest, |mono| soonest.min(self.clock.instant_of(mono)))
    }

    /// Runs one iteration: steps the raftstore with all queued input, and executes the resulting effects.
    fn turn(&mut self, batch: &mut Batch, events: &mut Vec<Event>, running: &mut Running) -> Result<(), Failure> {
        self.await_log(events, running);
        // Read the clock after draining the mailbox, so that the timestamp is above that of every message in the batch.
        let reading = self.clock.now();
        running.mute = reading.is_err();
        let Ok(hlc) = reading else {
            self.meters.mute_turns.increment(1);
            self.point_reader.release_if_idle();
            self.mute(batch);
            return Ok(());
        };
        let started = Instant::now();
        if running.backlog_at.elapsed() >= BACKLOG_EVERY {
            running.backlog_at = started;
            self.point_reader.release_if_idle();
            let backlog = self.engine.backlog();
            self.meters.backlog.set(f64::from(backlog));
            events.push(Event::Backlog(backlog));
            events.extend(running.busy_changed().map(Event::Busy));
        }
        let messages = batch.messages.drain(..);
        events.extend(messages.map(|(from, message)| Event::Message { from, message }));
        for asked in batch.requests.drain(..) {
            events.push(self.admit(asked, started, running));
        }
        for ask in batch.asks.drain(..) {
            if let Some(drained) = self.tell(ask) {
                events.push(Event::Drain);
                running.draining.push(drained);
            }
        }
        self.meters.events.record(events.len() as f64);
        let now = Now { hlc, mono: self.clock.mono() };
        let view = self.view.load_full();
        let effects = self.fleet.step(std::mem::take(events), now, &self.point_reader, view.as_ref());
        if let Some(sample) = running.sample.as_mut().filter(|sample| sample.submitted.is_none()) {
            sample.begun = started;
        }
        self.carry_out(effects, running)?;
        self.look_around(running);
        self.meters.turn.record(started.elapsed());
        Ok(())
    }

    /// Blocks while too many appends are in flight, so that a stalled disk stalls the raftstore instead of overflowing
    /// the log writer's queue. The mailbox fills up in the meantime and rejects further requests.
    fn await_log(&self, events: &mut Vec<Event>, running: &mut Running) {
        while running.submitted.0 - running.persisted.0 >= APPENDS_MAX {
            let from = events.len();
            if self.inbox.take_own(Instant::now() + TURN_EVERY, events).is_err() {
                return;
            }
            running.note_persisted(&events[from..]);
        }
    }

    /// Rejects the batch's requests and drops its messages, because a store may not act above its HLC upper bound
    /// (docs/design/leases.md, 1.3). Internal events stay queued for a later iteration.
    fn mute(&self, batch: &mut Batch) {
        self.meters.mute_dropped.increment(batch.messages.len() as u64);
        batch.messages.clear();
        for asked in batch.requests.drain(..) {
            let why = "the store is starting, or its log disk is stalled".to_owned();
            let _ = asked.answer.send(Err(RangeError::StoreNotServing { store: self.store, reason: why }));
        }
        for ask in batch.asks.drain(..) {
            // A drain completes immediately, because an unready store loses its leaderships when its leases expire.
            let _ = self.tell(ask).map(|drained| drained.send(()));
        }
    }

    fn admit(&self, asked: Asked, now: Instant, running: &mut Running) -> Event {
        let Asked { mut request, answer, since } = asked;
        let waited = now.saturating_duration_since(since);
        request.timeout = request.timeout.saturating_sub(waited);
        (running.requests, running.waited) = (running.requests + 1, running.waited + waited);
        let writes = matches!(request.command, Command::Write { .. });
        let token = running.callers.open(answer);
        if writes && running.sample.is_none() {
            let range = request.range;
            running.sample = Some(Sample { token, range, since, begun: now, submitted: None, durable: Arc::default() });
        }
        Event::Request { caller: token, request }
    }

    /// Responds to a read-only query. For a drain, returns the response channel to the caller instead.
    fn tell(&self, ask: Ask) -> Option<oneshot::Sender<()>> {
        match ask {
            Ask::All(answer) => drop(answer.send(self.fleet.status())),
            Ask::One(range, answer) => drop(answer.send(self.fleet.status_of(range))),
            Ask::Counts(answer) => {
                drop(answer.send((self.fleet.replica_count() as u64, self.fleet.leader_count() as u64)))
            }
            Ask::OutOfOrder(answer) => {
                drop(answer.send((self.fleet.unhealthy_replicas(), self.fleet.descriptor_changes())))
            }
            Ask::Drain(answer) => return Some(answer),
        }
        None
    }

    fn carry_out(&mut self, effects: Vec<Effect>, running: &mut Running) -> Result<(), Failure> {
        for effect in effects {
            match effect {
                Effect::Write(batch) => self.write(&batch)?,
                Effect::Append { seq: ticket, ops, acks } => self.append(ticket, ops, acks, running)?,
                Effect::Send { to, message } => running.sends.push((to, message)),
                Effect::Reply { caller: token, result } => running.replies.push((token, result)),
                Effect::SendSnapshot { to, header } => {
                    self.background.send_snapshot(to, *header, self.engine.snapshot());
                }
                Effect::Ingest { id, files, cleared } => {
                    self.background.ingest(id, files, cleared, self.marks.ingest_begins());
                }
                Effect::Discard { files } => self.background.discard(files),
                Effect::Hash { descriptor, replica, check, applied } => {
                    self.background.hash(*descriptor, replica, check, applied, self.engine.snapshot());
                }
                Effect::Reclaim { span } => self.background.reclaim.destroyed(span),
                Effect::PublishGc { span, threshold, garbage } => {
                    self.engine.gc().publish(&span, threshold);
                    self.background.reclaim.old_versions(span, garbage);
                }
                Effect::WithdrawGc { span } => self.engine.gc().withdraw(&span),
                Effect::Flush => self.flush.soon(),
                Effect::PublishDescriptor { descriptor } => self.keeper.lead(*descriptor),
                Effect::LookupDescriptor { range, key } => self.keeper.confirm(range, key),
                Effect::Push { range, number, keys, push } => self.keeper.push(Push { range, number, keys, push }),
                Effect::Peers(peers) => self.liveness.peers(peers),
                Effect::Quarantined { range, reason: why } => {
                    tracing::error!(%range, why, "replica quarantined; it does not vote and must be replaced");
                    self.keeper.lost(range, &why);
                }
                Effect::Count(name, by) => {
                    running.counters.entry(name).or_insert_with(|| metrics::counter!(name)).increment(by);
                }
                Effect::Timing(name, time) => metrics::histogram!(name).record(time),
            }
        }
        if !running.sends.is_empty() {
            self.network.send(std::mem::take(&mut running.sends));
        }
        self.reply(running);
        Ok(())
    }

    fn write(&self, batch: &WriteBatch) -> Result<(), Failure> {
        let started = Instant::now();
        self.engine.write(batch)?;
        self.marks.written(batch.bytes);
        self.meters.apply.record(started.elapsed());
        self.meters.applied_bytes.increment(batch.bytes as u64);
        Ok(())
    }

    fn append(
        &self,
        ticket: AppendSeq,
        ops: Vec<LogOp>,
        acks: Vec<(StoreId, PeerMessage)>,
        running: &mut Running,
    ) -> Result<(), Failure> {
        running.submitted = ticket;
        let followed = running.sample.as_mut().filter(|sample| {
            let in_range = |op: &LogOp| matches!(op, LogOp::Append { range, .. } if *range == sample.range);
            sample.submitted.is_none() && ops.iter().any(in_range)
        });
        let sampled = followed.map(|sample| {
            sample.submitted = Some(Instant::now());
            Arc::clone(&sample.durable)
        });
        let (inbox, network) = (Arc::clone(&self.inbox), Arc::clone(&self.network));
        let done = Box::new(move |_| {
            if let Some(durable) = sampled {
                let _ = durable.set(Instant::now());
            }
            if !acks.is_empty() {
                network.send(acks);
            }
            inbox.persisted(ticket);
        });
        // `await_log` keeps the queue from filling up. The writer stops only after a failure, which ends the process.
        self.log.submit(Submission { ops, done }).map_err(|error| {
            Failure::Log(flotilla_storage::log::LogFatal::Io(format!("cannot submit to the log writer: {error}")))
        })
    }

    fn reply(&self, running: &mut Running) {
        if running.replies.is_empty() {
            return;
        }
        let mut answers = Vec::with_capacity(running.replies.len());
        for (token, result) in running.replies.drain(..) {
            if let Some(sample) = running.sample.take_if(|sample| sample.token == token)
                && result.is_ok()
                && let Some(submitted) = sample.submitted
                && let Some(durable) = sample.durable.get()
            {
                self.meters.queue.record(sample.begun.saturating_duration_since(sample.since));
                self.meters.evaluate.record(submitted.saturating_duration_since(sample.begun));
                self.meters.log_sync.record(durable.saturating_duration_since(submitted));
                self.meters.quorum.record(durable.elapsed());
                self.meters.write.record(sample.since.elapsed());
            }
            answers.extend(running.callers.close(token).map(|caller| (caller, result)));
        }
        self.answers.give(answers);
    }

    /// Runs periodic work: updates gauges, schedules space reclamation, and completes drains.
    fn look_around(&self, running: &mut Running) {
        if running.counted_at.elapsed() >= COUNT_EVERY {
            running.counted_at = Instant::now();
            self.background.look();
            self.meters.replicas.set(self.fleet.replica_count() as f64);
            self.meters.leaders.set(self.fleet.leader_count() as f64);
            self.meters.asleep.set(self.fleet.asleep_count() as f64);
            self.meters.behind.set(self.fleet.lagging_voters() as f64);
            let (versions, bytes) = self.engine.gc().collected();
            self.meters.collected.absolute(versions);
            self.meters.collected_bytes.absolute(bytes);
            let age = self.engine.gc().oldest().map_or(Duration::ZERO, |oldest| self.clock.peek().since(oldest));
            self.meters.gc_age.set(age.as_secs_f64());
            let locks = self.fleet.locks_seen();
            let age = locks.oldest.map_or(Duration::ZERO, |oldest| self.clock.peek().since(oldest));
            self.meters.locks.set(locks.count as f64);
            self.meters.lock_age.set(age.as_secs_f64());
            let age = CLOSED_TIMESTAMP_LAG + self.fleet.max_closed_timestamp_stall(self.clock.mono());
            self.meters.closed_age.set(age.as_secs_f64());
        }
        if !running.draining.is_empty() && running.drain_looked_at.elapsed() >= DRAIN_LOOK_EVERY {
            running.drain_looked_at = Instant::now();
            if self.fleet.transferable_leaders() == 0 {
                running.draining.drain(..).for_each(|drained| {
                    let _ = drained.send(());
                });
            }
        }
    }
}
