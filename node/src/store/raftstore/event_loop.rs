//! The fleet's thread: the one loop that drives every replica of the store.
//!
//! ```text
//!  mailbox ─► all events ─► clock ─► Fleet::step ─► effects, in order
//!     ▲                                              │ Write: the engine, at once
//!     ├── Persisted ◄── log writer ◄─────────────────┤ Append
//!     ├── ends of snapshots, ingests, hashes ◄── IO ◄┤
//!     │                        network, one call ◄───┤ Send
//!     │                        callers ◄─────────────┘ Reply
//! ```
//! Nothing in a turn waits but the engine. A store whose clock may not be read is mute: it takes what concerns its own
//! disk, refuses requests and drops messages until the bound has risen. What it has to send waits until then.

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

/// A turn happens at least this often: liveness asks for nobody's support on behalf of a loop that hangs. It wakes the loop itself
/// with each bound.
const TURN_EVERY: Duration = Duration::from_secs(1);
/// Appends that may be under way. One per turn: so many only wait if the disk is stalled, and the writer's queue has
/// room for more than these.
const APPENDS_MAX: u64 = 512;
/// How often replicas are counted for metrics, and leaders while the store is drained.
const COUNT_EVERY: Duration = Duration::from_secs(5);
/// How often the engine is asked for its backlog: some memtables are not filled in this time.
const BACKLOG_EVERY: Duration = Duration::from_millis(50);
/// Requests that wait for a turn for longer on average wait for a processor.
const BUSY: Duration = Duration::from_micros(500);
const DRAIN_LOOK_EVERY: Duration = Duration::from_millis(20);

/// What the fleet's thread works with.
pub(crate) struct RaftStoreLoop {
    pub(crate) store: StoreId,
    pub(crate) fleet: RaftStore,
    pub(crate) engine: Arc<dyn Engine>,
    /// The engine, for what a turn reads.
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

/// What the loop remembers from turn to turn.
struct Running {
    callers: Callers,
    /// The last turn could not read the clock: nothing is due before the bound has risen, which wakes the loop.
    mute: bool,
    sample: Option<Sample>,
    submitted: AppendSeq,
    persisted: AppendSeq,
    /// Filled and emptied within a turn; kept for their room.
    sends: Vec<(StoreId, PeerMessage)>,
    replies: Vec<(CallerId, Answer)>,
    /// What `Effect::Count` has named, which it does for every proposal.
    counters: BTreeMap<&'static str, Counter>,
    draining: Vec<oneshot::Sender<()>>,
    counted_at: Instant,
    backlog_at: Instant,
    drain_looked_at: Instant,
    /// Requests since the engine was last asked, and how long they had waited for their turns together.
    requests: u32,
    waited: Duration,
    busy: bool,
}

impl Running {
    /// Whether the store has become busy, or is not any more.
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
    /// Runs until the mailbox is closed. `first` are the effects of the boot.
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

    /// One turn: everything that waited, then everything that is wanted.
    fn turn(&mut self, batch: &mut Batch, events: &mut Vec<Event>, running: &mut Running) -> Result<(), Failure> {
        self.await_log(events, running);
        // Read after the mailbox was emptied, so that it lies above every reading that came with a message.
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

    /// A stalled disk stalls the fleet instead of filling the writer's queue. The mailbox fills up meanwhile, and says so.
    fn await_log(&self, events: &mut Vec<Event>, running: &mut Running) {
        while running.submitted.0 - running.persisted.0 >= APPENDS_MAX {
            let from = events.len();
            if self.inbox.take_own(Instant::now() + TURN_EVERY, events).is_err() {
                return;
            }
            running.note_persisted(&events[from..]);
        }
    }

    /// Leases 1.3: above its bound a store neither answers nor decides anything. What it told itself waits.
    fn mute(&self, batch: &mut Batch) {
        self.meters.mute_dropped.increment(batch.messages.len() as u64);
        batch.messages.clear();
        for asked in batch.requests.drain(..) {
            let why = "it just started, or its log disk is stalled".to_owned();
            let _ = asked.answer.send(Err(RangeError::StoreNotServing { store: self.store, reason: why }));
        }
        for ask in batch.asks.drain(..) {
            // Nothing is led by a mute store for longer than its lease.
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

    /// Answers what only looks at the fleet. A drain is given back.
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
                    tracing::error!(%range, why, "a replica is lost: it helps nobody and waits to be replaced");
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
        // Never full: `await_log` keeps it from it. The writer ends only after a failure, which ends the process.
        self.log.submit(Submission { ops, done }).map_err(|error| {
            Failure::Log(flotilla_storage::log::LogFatal::Io(format!("submit to the log writer: {error}")))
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

    /// What is looked at now and then.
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
