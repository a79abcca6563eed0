//! The liveness thread, which drives `flotilla_range::liveness`. It is separate from the raftstore thread so that a
//! long iteration cannot delay store support.
//!
//! At startup the thread waits until the wall clock passes the durable HLC upper bound (docs/design/leases.md, 2.7).
//! That wait gates the whole store: the clock issues no timestamp until a new bound is durable, and this thread writes
//! the bounds.
//!
//! A store must only appear live while it can commit. Liveness records therefore go through the same log writer as Raft
//! entries, although they skip its queue, and support is requested only while the raftstore keeps iterating. If either
//! stalls, this thread ends the store's requests, which the raftstore can no longer do (docs/design/leases.md, 2.14).
//! It also monitors the wall clock, and suspends the store if the clock cannot be trusted (docs/design/leases.md, 1.4).
//! Because it never waits for a disk, it also samples the other threads, and reports the store's health.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use flotilla_range::liveness::{
    ClockVerdict, ClockWatch, HealthVerdict, Heartbeat, HeartbeatResponse, Liveness, LivenessEffect, LivenessEvent,
    LivenessMessage, LivenessNow, LocalHealth, LogWriteSeq, SupportView, SuspendReason,
};
use flotilla_storage::log::LogOp;
use flotilla_storage::log::writer::{LogWriter, Submission};
use flotilla_types::{HealthProblem, StoreId, Timestamp, nanoseconds};
use parking_lot::{Condvar, Mutex};

use super::disk::LowSpace;
use super::fatal::{Failure, OnFailure};
use super::raftstore::callers::Callers;
use super::raftstore::mailbox::Mailbox;
use super::raftstore::totals::Totals;
use super::workers::thread_watch::ThreadWatch;
use crate::clock::{NodeClock, Readings};
use crate::ports::Network;

/// Maximum number of queued liveness messages. Each peer sends two per heartbeat interval, so this suffices for
/// hundreds of peers.
const MESSAGES_MAX: usize = 1024;
/// Number of peers with which a store that shares no range compares its clock. With three, one of them may be wrong.
const CLOCK_PEERS: usize = 3;
/// A startup wait longer than this is logged, because it means that the wall clock was set back.
const BOOT_WAIT_WARNING: Duration = Duration::from_secs(10);

/// The liveness thread's mailbox. Messages are queued, and all other inputs are coalesced.
#[derive(Default)]
pub(crate) struct LivenessMailbox {
    state: Mutex<State>,
    filled: Condvar,
}

#[derive(Default)]
struct State {
    batch: Batch,
    closed: bool,
}

#[derive(Default)]
struct Batch {
    /// The latest liveness record that the log writer has synced.
    durable: Option<LogWriteSeq>,
    /// The new set of stores with which this store shares a range, if it changed.
    peers: Option<BTreeSet<StoreId>>,
    /// Each message with its sender and the timestamp of the frame that carried it.
    messages: Vec<(StoreId, Timestamp, LivenessMessage)>,
    /// Replies from peers whose HLC is too far ahead. Only their clock measurements are used.
    ahead: BTreeMap<StoreId, HeartbeatResponse>,
    /// Peers that rejected this store's timestamps as too far ahead.
    rejected: BTreeSet<StoreId>,
}

impl Batch {
    fn is_empty(&self) -> bool {
        self.durable.is_none()
            && self.peers.is_none()
            && self.messages.is_empty()
            && self.ahead.is_empty()
            && self.rejected.is_empty()
    }

    fn into_events(self) -> Vec<LivenessEvent> {
        let mut events: Vec<_> = self.durable.map(LivenessEvent::Durable).into_iter().collect();
        events.extend(self.peers.map(LivenessEvent::Peers));
        let messages = self.messages.into_iter();
        events.extend(messages.map(|(from, sent, message)| LivenessEvent::Message { from, sent, message }));
        events
    }
}

impl LivenessMailbox {
    fn put(&self, change: impl FnOnce(&mut Batch)) {
        change(&mut self.state.lock().batch);
        self.filled.notify_one();
    }

    fn durable(&self, seq: LogWriteSeq) {
        self.put(|batch| batch.durable = batch.durable.max(Some(seq)));
    }

    pub(crate) fn peers(&self, peers: BTreeSet<StoreId>) {
        self.put(|batch| batch.peers = Some(peers));
    }

    /// Queues a message. Returns false if the queue is full and the message was dropped.
    pub(crate) fn message(&self, from: StoreId, sent: Timestamp, message: LivenessMessage) -> bool {
        let mut queued = false;
        self.put(|batch| {
            queued = batch.messages.len() < MESSAGES_MAX;
            if queued {
                batch.messages.push((from, sent, message));
            }
        });
        queued
    }

    /// Records a reply from a peer whose HLC is too far ahead. Only its wall clock reading is used.
    pub(crate) fn ahead(&self, from: StoreId, reply: HeartbeatResponse) {
        self.put(|batch| {
            batch.ahead.insert(from, reply);
        });
    }

    /// Records that a peer dropped a frame because this store's HLC is too far ahead.
    pub(crate) fn rejected(&self, by: StoreId) {
        self.put(|batch| {
            batch.rejected.insert(by);
        });
    }

    pub(crate) fn close(&self) {
        self.state.lock().closed = true;
        self.filled.notify_one();
    }

    /// Waits for input or until `until`, and takes everything that is queued. Returns `None` once the mailbox is
    /// closed.
    fn take(&self, until: Instant) -> Option<Batch> {
        let mut state = self.state.lock();
        loop {
            if state.closed {
                return None;
            }
            let remaining = until.saturating_duration_since(Instant::now());
            if !state.batch.is_empty() || remaining.is_zero() {
                return Some(std::mem::take(&mut state.batch));
            }
            self.filled.wait_for(&mut state, remaining);
        }
    }

    /// Sleeps until `until`. Returns false, possibly early, if the mailbox is closed.
    fn sleep_until(&self, until: Instant) -> bool {
        let mut state = self.state.lock();
        loop {
            let remaining = until.saturating_duration_since(Instant::now());
            if state.closed || remaining.is_zero() {
                return !state.closed;
            }
            self.filled.wait_for(&mut state, remaining);
        }
    }
}

/// A fatal failure has been reported, and the thread must exit.
struct Stopped;

fn describe(reason: SuspendReason) -> String {
    match reason {
        SuspendReason::Stepped(by) => format!("the wall clock stepped by {by:?} relative to the monotonic clock"),
        SuspendReason::Offset(by) => format!("the wall clock is offset by at least {by:?} from a majority of peers"),
    }
}

/// Logs and exports a change of the store's health.
fn report_health(before: HealthVerdict, health: HealthVerdict) {
    if before == health {
        return;
    }
    export_health(health);
    // `cluster::monitor` logs a stall that does not take the store out of service.
    let is_logged_here = |health: HealthVerdict| {
        let is_stall = matches!(health.problem, Some(HealthProblem::LogStalled | HealthProblem::RaftStoreStalled));
        health.problem.is_some() && (health.is_out_of_service || !is_stall)
    };
    match health.problem {
        Some(cause) if health.is_out_of_service => {
            tracing::warn!(%cause, "the store is unhealthy; it gives up its leaders and read leases, and is not ready");
        }
        Some(cause) if is_logged_here(health) => {
            tracing::warn!(%cause, "the store is unhealthy, but stays in service because too few others are healthy");
        }
        None if is_logged_here(before) => tracing::info!("the store is healthy again"),
        _ => {}
    }
}

fn export_health(health: HealthVerdict) {
    for problem in HealthProblem::ALL.into_iter().filter(|problem| *problem != HealthProblem::LogSlow) {
        let has_problem = health.problem == Some(problem);
        metrics::gauge!("flotilla_store_unhealthy", "cause" => problem.name()).set(u8::from(has_problem));
    }
    metrics::gauge!("flotilla_store_out_of_service").set(u8::from(health.is_out_of_service));
}

/// The state and dependencies of the liveness thread.
pub(crate) struct LivenessLoop {
    pub(crate) liveness: Liveness,
    pub(crate) mailbox: Arc<LivenessMailbox>,
    pub(crate) raftstore: Arc<Mailbox>,
    pub(crate) callers: Arc<Callers>,
    pub(crate) clock: Arc<NodeClock>,
    pub(crate) log: Arc<LogWriter>,
    pub(crate) network: Arc<dyn Network>,
    pub(crate) view: Arc<ArcSwap<SupportView>>,
    /// Shows whether all raftstore threads keep iterating.
    pub(crate) totals: Arc<Totals>,
    /// Whether the raftstore serves many foreground requests.
    pub(crate) has_many_requests: Arc<AtomicBool>,
    /// Whether free disk space is below the watermark.
    pub(crate) low_space: Arc<LowSpace>,
    pub(crate) watch: ClockWatch,
    pub(crate) suspended: Arc<AtomicBool>,
    /// The latest result of [`Liveness::is_stalled`].
    pub(crate) stalled: Arc<AtomicBool>,
    /// Whether the node is ready for clients.
    pub(crate) is_ready: Arc<AtomicBool>,
    pub(crate) on_failure: OnFailure,
}

impl LivenessLoop {
    /// Runs until the mailbox is closed.
    pub(crate) fn run(mut self) {
        // Export the gauge from the start, so that an alert on it sees 0 instead of no data.
        metrics::gauge!("flotilla_store_suspended").set(0.0);
        export_health(HealthVerdict::default());
        if !self.boot_wait() {
            return;
        }
        let (mut iterations, duration) = (0, metrics::gauge!("flotilla_support_duration_seconds"));
        let (mut threads, scheduling_delay) =
            (ThreadWatch::new(), metrics::gauge!("flotilla_scheduling_delay_seconds"));
        loop {
            let wake = self.liveness.next_wake(self.now());
            let Some(mut batch) = self.mailbox.take(self.clock.instant_of(wake)) else { return };
            let ahead = std::mem::take(&mut batch.ahead);
            let rejected = std::mem::take(&mut batch.rejected);
            let mut events = batch.into_events();
            self.note_rejections(&rejected);
            if self.watch_clock(&ahead, &events).is_err() {
                return;
            }
            let current = self.totals.rounds();
            if current != iterations {
                iterations = current;
                // This must come first, because any other event may send the heartbeats that are due.
                events.insert(0, LivenessEvent::RaftStoreProgressed);
            }
            events.push(LivenessEvent::Tick);
            self.liveness.set_unacknowledged(self.network.unacknowledged());
            self.liveness.set_disk_headroom(self.low_space.headroom());
            self.liveness.set_has_many_requests(self.has_many_requests.load(Ordering::Relaxed));
            self.liveness.set_last_client_request(self.totals.last_client_request());
            self.liveness.set_failed_gateways(self.network.failed_gateways());
            self.liveness.set_local_health(LocalHealth {
                file_delay: threads.file_delay(),
                run_queue_delay: threads.run_queue_delay(),
                backlog: self.totals.backlog(),
                is_ready: self.is_ready.load(Ordering::Relaxed),
            });
            scheduling_delay.set(self.liveness.delays().scheduling);
            duration.set(self.liveness.support_duration(self.clock.mono()).as_secs_f64());
            let mut effects = Vec::new();
            for event in events {
                let now = self.now();
                effects.append(&mut self.liveness.step(event, now));
            }
            self.execute(effects);
            self.publish_stalls();
            threads.sample(self.clock.mono());
        }
    }

    fn publish_stalls(&self) {
        let now = self.now();
        self.clock.set_stalled_since(self.liveness.log_stalled_since(now));
        let is_stalled = self.liveness.is_stalled(now);
        self.stalled.store(is_stalled, Ordering::SeqCst);
        // Each tick repeats this, for the requests that were just entering or leaving the mailbox.
        if is_stalled {
            self.raftstore.shards().for_each(|shard| shard.fail_requests());
            self.callers.fail_all();
        }
    }

    /// Counts peers' rejections as evidence against the wall clock, but only while the HLC tracks the wall clock. After
    /// the wall clock is set back the HLC stays ahead of it, and a rejected HLC timestamp then says nothing about the
    /// wall clock.
    fn note_rejections(&mut self, by: &BTreeSet<StoreId>) {
        let Readings { wall, mono } = self.clock.readings();
        let hlc_tracks_wall =
            self.clock.peek().since(Timestamp::from_wall(nanoseconds(wall))) <= self.clock.max_offset() / 10;
        by.iter().filter(|_| hlc_tracks_wall).for_each(|peer| self.watch.on_rejection(*peer, mono));
    }

    /// Checks the wall clock against the monotonic clock and the peers' clocks, and suspends or resumes the store.
    /// Fails if the process must exit.
    fn watch_clock(
        &mut self,
        ahead: &BTreeMap<StoreId, HeartbeatResponse>,
        events: &[LivenessEvent],
    ) -> Result<(), Stopped> {
        let Readings { wall, mono } = self.clock.readings();
        // Check for a clock step first, so that peers' readings are compared with the clock after the step.
        let mut verdict = self.watch.check(wall, mono);
        for (peer, response) in ahead {
            self.watch.on_response(*peer, response.request_sent_at, response.wall, (wall, mono));
            verdict = self.watch.check(wall, mono);
        }
        for event in events {
            match event {
                LivenessEvent::Peers(peers) => self.watch.set_peers(peers),
                LivenessEvent::Message { from, message: LivenessMessage::Response(reply), .. }
                    if reply.has_clock_sample() =>
                {
                    self.watch.on_response(*from, reply.request_sent_at, reply.wall, (wall, mono));
                    verdict = self.watch.check(wall, mono);
                }
                _ => {}
            }
        }
        match verdict {
            ClockVerdict::Trusted if self.suspended.load(Ordering::Relaxed) => {
                tracing::info!("the clock is trusted again; store resumed");
                self.set_suspended(false);
            }
            ClockVerdict::Suspended(reason) if !self.suspended.load(Ordering::Relaxed) => {
                let reason = describe(reason);
                tracing::error!(
                    reason,
                    "the clock is not trusted; store suspended until it agrees with a majority of peers"
                );
                self.set_suspended(true);
            }
            ClockVerdict::Fatal(reason) => {
                self.on_failure.report(Failure::Clock(describe(reason)));
                return Err(Stopped);
            }
            ClockVerdict::Trusted | ClockVerdict::Suspended(_) => {}
        }
        Ok(())
    }

    fn set_suspended(&mut self, suspended: bool) {
        self.suspended.store(suspended, Ordering::Relaxed);
        self.clock.set_distrusted(suspended);
        metrics::gauge!("flotilla_store_suspended").set(f64::from(u8::from(suspended)));
        self.raftstore.suspended(suspended);
    }

    /// Waits until the wall clock passes the durable HLC upper bound, which covers all support that this store gave or
    /// received before the restart (docs/design/leases.md, 2.7). Returns false if the store is closed first.
    fn boot_wait(&self) -> bool {
        let bound = self.liveness.bound();
        let started = Instant::now();
        let mut warned = false;
        loop {
            let remaining = bound.since(Timestamp::from_wall(nanoseconds(self.clock.readings().wall)));
            if remaining.is_zero() {
                return true;
            }
            if !warned && started.elapsed() >= BOOT_WAIT_WARNING {
                warned = true;
                tracing::warn!(
                    ?remaining,
                    "the wall clock was set back; the store cannot serve until the clock passes the HLC upper bound \
                     of its previous run"
                );
            }
            // Check again every second, in case the wall clock is corrected.
            if !self.mailbox.sleep_until(Instant::now() + remaining.min(Duration::from_secs(1))) {
                return false;
            }
        }
    }

    fn now(&self) -> LivenessNow {
        LivenessNow { hlc: self.clock.peek(), mono: self.clock.mono() }
    }

    fn execute(&mut self, effects: Vec<LivenessEffect>) {
        let (mut sends, mut withdrawn, mut changed, mut bound_raised) = (Vec::new(), Vec::new(), false, false);
        for effect in effects {
            match effect {
                LivenessEffect::WriteLog(seq, ops) => self.write(seq, ops),
                LivenessEffect::RaiseBound(bound) => {
                    self.clock.raise_bound(bound);
                    bound_raised = true;
                }
                LivenessEffect::Send(to, message) => sends.push((to, message)),
                LivenessEffect::SupportWithdrawn(peer, epoch) => withdrawn.push((peer, epoch)),
                LivenessEffect::ViewChanged => changed = true,
            }
        }
        // Publish the view first, so that it already shows a withdrawal when the raftstore is notified of it.
        let mut view_differs = false;
        if changed || !withdrawn.is_empty() {
            let view = self.liveness.view(self.clock.peek());
            view_differs = !view.is_equivalent(&self.view.load());
            let health = view.health();
            report_health(self.view.swap(view).health(), health);
        }
        withdrawn.iter().for_each(|(peer, _)| self.network.support_withdrawn(*peer));
        if view_differs || !withdrawn.is_empty() {
            self.raftstore.support(&withdrawn, view_differs);
        } else if bound_raised {
            // The raftstore may be unable to get a timestamp until the bound rises.
            self.raftstore.notify();
        }
        if bound_raised && self.liveness.is_alone() {
            sends.extend(self.clock_probes());
        }
        for (to, mut message) in sends {
            let Readings { wall, mono } = self.clock.readings();
            match &mut message {
                LivenessMessage::Heartbeat(heartbeat) => heartbeat.request_sent_at = mono,
                LivenessMessage::Response(reply) => reply.wall = wall,
            }
            self.network.send_liveness(to, message);
        }
    }

    /// Returns heartbeats that only measure clock offsets. A store that shares no range may request no support, so
    /// it would otherwise never detect that its clock is wrong (docs/design/leases.md, 1.4).
    fn clock_probes(&mut self) -> impl Iterator<Item = (StoreId, LivenessMessage)> {
        let peers: BTreeSet<_> = self.network.reachable().into_iter().take(CLOCK_PEERS).collect();
        self.watch.set_peers(&peers);
        // A real heartbeat measures the offset too, and a probe would erase the hints and the health that it reports.
        let others = peers.into_iter().filter(|store| !self.liveness.requests_support_from(*store));
        others.map(|store| (store, LivenessMessage::Heartbeat(Heartbeat::default())))
    }

    fn write(&self, seq: LogWriteSeq, ops: Vec<LogOp>) {
        let mailbox = Arc::clone(&self.mailbox);
        let done = Box::new(move |_| mailbox.durable(seq));
        // Use the urgent queue: behind a burst of appends, a new bound could expire before it is durable. Only a few
        // records are in flight, so the queue cannot fill up. If the writer has stopped, the process is about to exit.
        if let Err(error) = self.log.submit_urgent(Submission { ops, done }) {
            tracing::error!(%error, "failed to submit a liveness record to the log writer");
        }
    }
}
