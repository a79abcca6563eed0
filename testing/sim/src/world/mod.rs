//! The discrete-event core of the simulator: the event queue, the machines, and the network between them.
//!
//! ```text
//!   queue ──► dispatch ──► host (raftstore, liveness, log) ──► outputs ──► network ──► queue
//!   timers ─► executor (routers, clients) ───────────────────► outbox ───► network ──► queue
//! ```
//!
//! Events run in order of time, and in order of scheduling if their times are equal. Virtual time jumps from one event
//! to the next, so idle periods cost nothing. The world also performs the node's background RPCs for the raftstore:
//! descriptor lookups, transaction pushes, meta record updates and protected timestamp reads.

mod control;
pub(crate) mod crash_trigger;
mod etcd;
mod gray;
mod invariants;
mod pause;
mod process;
pub(crate) mod read_leases;
mod relay;
mod silence;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_etcd::EtcdConfig;
use flotilla_kv::{SendError, WatchConfig};
use flotilla_range::event::{CallerId, Event, ShardId};
use flotilla_range::liveness::LivenessEvent;
use flotilla_range::message::{PeerMessage, SnapshotId};
use flotilla_range::raftstore::boot::bootstrap;
use flotilla_storage::engine::Engine;
use flotilla_storage::log::{LogBatch, LogStore};
use flotilla_storage::mvcc;
use flotilla_system::settings::initial_records;
use flotilla_types::{
    Command, EndKind, EndTxn, Key, Locality, Origin, PeerStatus, PushTxn, RangeDescriptor, RangeError, RangeId,
    RangeReply, RangeRequest, Read, ReadAt, RecordOp, Reply, SafetyRule, StoreId, Term, Timestamp, TxnOp, nanoseconds,
};
use futures::channel::oneshot;
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use self::crash_trigger::CrashTrigger;
use self::invariants::Invariants;
use self::read_leases::TrackedRead;
use crate::checks::holder_reads::HolderReads;
use crate::checks::versions::Versions;
use crate::node::{Env, Host, HostOutput, Node, Work, settings_event};
use crate::runtime::control::Message;
use crate::runtime::executor::Executor;
use crate::runtime::network::{CallId, Delivery, Network, Packet, Traffic};
use crate::runtime::time::Time;
use crate::runtime::transport::{Outbox, TaskOutput};
use crate::services::Directory;
use crate::setup::Setup;
use crate::trace::Trace;

/// A store persists an upper bound on its HLC and cannot accept a timestamp above it until it has raised the bound. A
/// message with such a timestamp is redelivered after this delay, at most `REDELIVERIES_MAX` times.
const REDELIVERY_DELAY: Duration = Duration::from_millis(50);
const REDELIVERIES_MAX: u32 = 20;

/// The stores that hold the initial ranges.
const BOOTSTRAP_STORES: [StoreId; 3] = [StoreId(1), StoreId(2), StoreId(3)];

/// An entry in the event queue.
enum SimEvent {
    /// Work that a host scheduled for itself, as (store, boot count, work). The boot count is the number of times that
    /// the store had started; the work is dropped if the store has crashed since.
    Work(StoreId, u32, Work),
    /// A packet reaches its destination.
    Arrival {
        from: StoreId,
        to: StoreId,
        /// The sender's HLC reading when it sent the packet.
        sent: Timestamp,
        /// Time since the packet was sent. The receiver adds it to `sent` to estimate the sender's clock.
        delay: Duration,
        redeliveries: u32,
        packet: Packet,
    },
    /// A message of a control RPC reaches its destination.
    Control {
        from: StoreId,
        to: StoreId,
        message: Message,
    },
    Start(StoreId),
    /// A starved process stops or continues.
    Starvation(StoreId),
    /// The first store learns that the second is unreachable.
    Unreachable(StoreId, StoreId),
    /// The first store learns that some node has withdrawn its support from the second.
    WithdrawalNotice(StoreId, StoreId),
    /// The sender of a snapshot learns whether it was delivered.
    SnapshotSent(SnapshotId, bool),
    CallCompleted(CallId, Result<RangeReply, SendError>),
    /// Completes a router's lookup of the first range's descriptor.
    FirstRange(oneshot::Sender<Result<RangeDescriptor, String>>, Result<RangeDescriptor, String>),
    /// A callback with this id is due (see `schedule_callback`).
    Callback(u64),
}

/// Finished administrative requests, as (names of the counters for success and failure, description, result).
pub(crate) type Changes = Arc<Mutex<Vec<([&'static str; 2], String, Result<(), String>)>>>;

/// Selects requests by their sender and their command.
pub(crate) type RequestFilter = Box<dyn Fn(StoreId, &Command) -> bool + Send>;

/// All state of a simulated cluster.
pub(crate) struct World {
    pub(crate) seed: u64,
    pub(crate) time: Arc<Time>,
    pub(crate) random: ChaCha8Rng,
    pub(crate) hosts: BTreeMap<StoreId, Host>,
    pub(crate) network: Network,
    /// The additional delay of a message between two datacenters, if the stores have localities.
    pub(crate) wan: Option<Duration>,
    /// Base probability that a transactional request is duplicated or delayed (see `send_request`).
    pub(crate) duplicate_rate: f64,
    /// The time by which all faults so far have ended or will end.
    pub(crate) faults_end: Duration,
    pub(crate) crash_trigger: Option<CrashTrigger>,
    /// The latest write request that also stages a transaction record.
    staging_call: Option<CallId>,
    /// The requests that the filter accepts take this long to arrive.
    pub(crate) slow_requests: Option<(RequestFilter, Duration)>,
    /// Number of upcoming commit requests to reject with `Overloaded`.
    pub(crate) commits_to_reject: u32,
    /// See [`Options::ignore_lost_locks`](crate::Options::ignore_lost_locks).
    pub(crate) ignore_lost_locks: bool,
    pub(crate) executor: Executor,
    pub(crate) trace: Trace,
    pub(crate) invariants: Invariants,
    /// The versions that the stores have written. Empty in a cluster without a placement driver.
    pub(crate) versions: Arc<Mutex<Versions>>,
    /// `None` unless the reads of holders and followers are checked.
    holder_reads: Option<HolderReads>,
    tracked_reads: BTreeMap<CallerId, TrackedRead>,
    omitted_rule: Option<SafetyRule>,
    /// Stores on which data was made unreadable on purpose.
    pub(crate) unreadable: BTreeSet<StoreId>,
    /// Stores on which a log entry was corrupted on purpose. Any of their replicas may be quarantined, because
    /// corruption in one range's log also affects the ranges split from it.
    pub(crate) damaged: BTreeSet<StoreId>,
    /// Finished administrative requests that have not been counted yet.
    pub(crate) changes: Changes,
    /// Correctness violations found so far, oldest first.
    pub(crate) failures: Vec<String>,
    pub(crate) outbox: Outbox,
    pub(crate) directory: Directory,
    /// Whether nodes run the placement driver and the other system services.
    has_driver: bool,
    watch: WatchConfig,
    etcd: EtcdConfig,
    pub(crate) hands_over_locks: bool,
    shards: u8,
    condenses_locks: bool,
    is_busy: bool,
    has_regions: bool,
    /// The highest term of the system range in which a driver has started.
    driver_term: Option<Term>,
    queue: BTreeMap<(Duration, u64), SimEvent>,
    /// Counter for caller ids and for ordering events that have the same time.
    next_seq: u64,
    /// Requests that await a store's response, as (gateway, serving store, RPC id). The gateway is the node whose
    /// router sent the request.
    in_flight: BTreeMap<CallerId, (StoreId, StoreId, CallId)>,
    /// Ids of the callbacks that are due in the current step.
    due: Vec<u64>,
    /// Number of messages delivered so far, excluding liveness messages.
    pub(crate) arrived: u64,
    pub(crate) traffic: Traffic,
    /// If set, collects the requests that cross the WAN, each with its sender.
    pub(crate) wan_requests: Option<Vec<(StoreId, RangeRequest)>>,
}

impl World {
    /// Creates the stores of `setup` and bootstraps the initial ranges.
    pub(crate) fn new(seed: u64, setup: &Setup) -> Self {
        let mut world = Self {
            seed,
            time: Arc::new(Time::default()),
            random: ChaCha8Rng::seed_from_u64(seed),
            hosts: BTreeMap::new(),
            network: Network::default(),
            wan: setup.wan,
            duplicate_rate: 0.0,
            faults_end: Duration::ZERO,
            crash_trigger: None,
            staging_call: None,
            slow_requests: None,
            commits_to_reject: 0,
            ignore_lost_locks: false,
            executor: Executor::default(),
            trace: Trace::default(),
            invariants: Invariants::default(),
            versions: Arc::default(),
            holder_reads: setup.checks_holder_reads.then(HolderReads::default),
            tracked_reads: BTreeMap::new(),
            omitted_rule: setup.omitted_rule,
            unreadable: BTreeSet::new(),
            damaged: BTreeSet::new(),
            changes: Arc::default(),
            failures: Vec::new(),
            outbox: Outbox::default(),
            directory: Directory::default(),
            has_driver: setup.settings.is_some(),
            watch: setup.watch,
            etcd: EtcdConfig::default(),
            hands_over_locks: setup.hands_over_locks,
            shards: setup.shards,
            condenses_locks: setup.condenses_locks,
            is_busy: setup.is_busy,
            has_regions: setup.has_regions,
            driver_term: None,
            queue: BTreeMap::new(),
            next_seq: 0,
            in_flight: BTreeMap::new(),
            due: Vec::new(),
            arrived: 0,
            traffic: Traffic::default(),
            wan_requests: None,
        };
        let records = initial_records(setup.settings.as_deref().unwrap_or_default(), 0, BOOTSTRAP_STORES[0].into());
        for store in (1..=setup.stores).map(StoreId) {
            world.add_store(store, setup.locality(store), BOOTSTRAP_STORES.contains(&store).then_some(&records));
        }
        world
    }

    /// Adds a machine and schedules its start. With `system_records`, it gets a replica of each initial range, and
    /// those records. Otherwise its disk is empty.
    pub(crate) fn add_store(&mut self, store: StoreId, locality: Locality, system_records: Option<&[(Key, Bytes)]>) {
        self.directory.lock().insert(store, locality.clone());
        self.outbox.add_store(store, &locality);
        let mut host = Host::new(store, locality, self.has_driver);
        (host.watch, host.hands_over_locks) = (self.watch, self.hands_over_locks);
        (host.condenses_locks, host.shards, host.is_busy) = (self.condenses_locks, self.shards, self.is_busy);
        (host.omitted_rule, host.etcd) = (self.omitted_rule, self.etcd);
        host.version = self.hosts.values().map(|other| other.version).max().unwrap_or(host.version);
        if self.holder_reads.is_some() {
            host.history_from = Some(Key::MIN);
            host.avoids_clock_polls = self.has_regions && store != StoreId(1);
        }
        if let Some(records) = system_records {
            let (mut batch, ops) = bootstrap(&BOOTSTRAP_STORES, store);
            for (key, value) in records {
                mvcc::write(&mut batch, key, Timestamp::from_wall(1), Some(value), None);
            }
            let written = host.disk.engine.write(&batch).and_then(|()| host.disk.engine.flush());
            let logged = host.disk.log.write(&LogBatch { ops });
            if written.is_err() || logged.is_err() {
                self.fail(format!("failed to bootstrap {store}"));
            }
            host.disk.last_synced = host.disk.log.seq();
        }
        self.hosts.insert(store, host);
        self.schedule(Duration::from_millis(store.0), SimEvent::Start(store));
    }

    pub(crate) fn now(&self) -> Duration {
        self.time.now()
    }

    pub(crate) fn note(&mut self, line: &str) {
        self.trace.note(self.time.now(), line);
    }

    /// Records a correctness violation. The first 20 are kept for the report.
    pub(crate) fn fail(&mut self, message: String) {
        self.note(&format!("FAILED: {message}"));
        if self.failures.len() < 20 {
            self.failures.push(message);
        }
    }

    fn schedule(&mut self, after: Duration, event: SimEvent) {
        let at = self.now() + after;
        self.schedule_at(at, event);
    }

    fn schedule_at(&mut self, at: Duration, event: SimEvent) {
        self.next_seq += 1;
        self.queue.insert((at.max(self.now()), self.next_seq), event);
    }

    /// Schedules a callback. After the delay, `id` appears in the list that `step` returns.
    pub(crate) fn schedule_callback(&mut self, after: Duration, id: u64) {
        self.schedule(after, SimEvent::Callback(id));
    }

    /// Advances to the next event or timer, processes it, and returns the ids of the callbacks that became due.
    ///
    /// If nothing is scheduled at or before `limit`, advances time to `limit` and returns `None`.
    pub(crate) fn step(&mut self, limit: Duration) -> Option<Vec<u64>> {
        let queued = self.queue.first_key_value().map(|((at, _), _)| *at);
        let next = queued.into_iter().chain(self.time.next_timer()).min();
        let Some(at) = next.filter(|at| *at <= limit) else {
            self.time.set(limit);
            return None;
        };
        self.time.set(at.max(self.now()));
        if queued.is_some_and(|queued| queued <= at)
            && let Some((_, event)) = self.queue.pop_first()
        {
            self.dispatch(event);
        }
        self.time.fire();
        self.executor.resume_unless(|store| self.hosts[&store].paused_until > self.time.now());
        self.executor.run();
        self.drain_outbox();
        Some(std::mem::take(&mut self.due))
    }

    fn dispatch(&mut self, event: SimEvent) {
        match event {
            SimEvent::Work(store, boot, work) => self.work(store, boot, work),
            SimEvent::Arrival { from, to, sent, delay, redeliveries, packet } => {
                self.arrive(from, to, sent, delay, redeliveries, packet);
            }
            SimEvent::Control { from, to, message } => self.receive_control(from, to, message),
            SimEvent::Start(store) => self.start(store),
            SimEvent::Starvation(store) => self.continue_starvation(store),
            SimEvent::Unreachable(store, peer) => self.send_event(store, Event::Unreachable(peer)),
            SimEvent::WithdrawalNotice(store, peer) => self.receive_withdrawal_notice(store, peer),
            SimEvent::SnapshotSent(id, delivered) => self.send_event(id.from, Event::SnapshotSent { id, delivered }),
            SimEvent::CallCompleted(call, result) => self.outbox.complete(call, result),
            SimEvent::FirstRange(sender, found) => {
                // The send fails if the router has stopped waiting.
                let _ = sender.send(found);
            }
            SimEvent::Callback(id) => self.due.push(id),
        }
    }

    /// Calls `call` on a host and then handles the outputs that it produced. Returns `None` if the store does not
    /// exist.
    pub(crate) fn with<R>(&mut self, store: StoreId, call: impl FnOnce(&mut Host, &mut Env<'_>) -> R) -> Option<R> {
        let host = self.hosts.get_mut(&store)?;
        let mut env = Env { time: self.time.now(), random: &mut self.random, outputs: Vec::new() };
        let result = call(host, &mut env);
        let (outputs, boot) = (env.outputs, host.disk.boot);
        // A node sends the Raft messages of one iteration or sync in one frame per peer.
        let mut receivers = BTreeSet::new();
        for output in outputs {
            if let HostOutput::Send { to, packet: Packet::Range(PeerMessage::Raft(_)), .. } = &output
                && receivers.insert(*to)
            {
                self.trace.count("Raft frames");
            }
            self.handle_host_output(store, boot, output);
        }
        Some(result)
    }

    pub(crate) fn send_event(&mut self, store: StoreId, event: Event) {
        self.with(store, |host, env| host.send_event(env, event));
    }

    fn work(&mut self, store: StoreId, boot: u32, work: Work) {
        let Some(host) = self.hosts.get(&store) else { return };
        if host.disk.boot != boot || host.node.is_none() {
            return;
        }
        if host.paused_until > self.now() {
            let until = host.paused_until;
            return self.schedule_at(until, SimEvent::Work(store, boot, work));
        }
        if self.block_if_hung(store, work) {
            return;
        }
        if let Some(Err(message)) = self.with(store, |host, env| host.work(env, work)) {
            self.fail(format!("{store}: {message}"));
        }
        if let Work::Iteration(shard) = work {
            self.check_invariants(store, shard);
        }
    }

    /// Checks a store's invariants after a raftstore iteration.
    fn check_invariants(&mut self, store: StoreId, shard: ShardId) {
        let Some(node) = self.hosts.get(&store).and_then(|host| host.node.as_ref()) else { return };
        if let Err(message) = self.invariants.check(store, shard, node) {
            self.fail(message);
        }
    }

    fn handle_host_output(&mut self, store: StoreId, boot: u32, output: HostOutput) {
        match output {
            HostOutput::ScheduleAt(at, work) => self.schedule_at(at, SimEvent::Work(store, boot, work)),
            HostOutput::Send { to, sent, packet } => self.send(store, to, sent, packet),
            HostOutput::Reply { caller, sent, result } => {
                let Some((gateway, server, call)) = self.in_flight.remove(&caller) else {
                    return self.fail(format!("{store} sent a duplicate or unsolicited response to {caller:?}"));
                };
                if server != store {
                    return self.fail(format!("{store} responded to {caller:?}, whose request was sent to {server}"));
                }
                self.check_read(caller, &result);
                if let Err(RangeError::Ambiguous { .. }) = &result {
                    self.trace.count("ambiguous responses");
                }
                self.send(store, gateway, sent, Packet::Reply(call, result.map_err(SendError::Range)));
            }
            HostOutput::LookupDescriptor(range, key) => self.lookup_descriptor(store, range, key),
            HostOutput::Push { range, push_id, keys, push } => self.push(store, range, push_id, keys, *push),
            HostOutput::PublishDescriptor(descriptor) => self.publish_descriptor(store, descriptor),
            HostOutput::Quarantined { range, reason } => self.replica_quarantined(store, range, &reason),
            HostOutput::Damaged { range, reason } => self.replica_damaged(store, range, &reason),
            HostOutput::SupportWithdrawn(peer) => self.support_withdrawn(store, peer),
            HostOutput::Version(change) => self.record_version(store, change),
            HostOutput::Count(name, by) => {
                self.trace.add(name, by);
                if name == "flotilla_replicas_diverged_total" {
                    self.fail(format!("{store} detected a diverged replica"));
                }
            }
        }
    }

    fn send(&mut self, from: StoreId, to: StoreId, sent: Timestamp, packet: Packet) {
        self.traffic.add(from, to, packet.is_periodic(), 1);
        if let Packet::Request(_, request) = &packet
            && self.crosses_wan(from, to)
            && let Some(requests) = &mut self.wan_requests
        {
            requests.push((from, request.clone()));
        }
        let Some(extra) = self.disturb(from, to, sent, &packet) else { return };
        match self.delivery(from, to, packet.may_duplicate()) {
            Delivery::Arrives(delay, duplicate) => {
                let delay = delay + extra;
                if let Some(delay) = duplicate {
                    self.trace.count("messages duplicated");
                    let packet = packet.clone();
                    self.schedule(delay, SimEvent::Arrival { from, to, sent, delay, redeliveries: 0, packet });
                }
                self.schedule(delay, SimEvent::Arrival { from, to, sent, delay, redeliveries: 0, packet });
            }
            Delivery::Lost => {
                self.trace.count("messages lost");
                self.not_delivered(from, to, packet, false);
            }
        }
    }

    /// Reports an undelivered message to its sender, if a real sender would notice. `refused` means that the connection
    /// was refused, so the sender knows that the message was not received.
    fn not_delivered(&mut self, from: StoreId, to: StoreId, packet: Packet, refused: bool) {
        let detection_delay = Duration::from_millis(self.random.random_range(1..40));
        if !refused && matches!(packet, Packet::Request(..) | Packet::Relay(..) | Packet::Reply(..)) {
            self.outbox.doubt(from, to);
        }
        match packet {
            Packet::Snapshot(header, _) => {
                self.note(&format!("snapshot of {} from {from} to {to} failed", header.descriptor.range));
                self.schedule(detection_delay * 10, SimEvent::SnapshotSent(header.id, false));
            }
            // Only a refused connection is reported. For any other lost request, the router times out.
            Packet::Request(call, _) | Packet::Relay(call, ..) if refused => {
                let result = Err(SendError::NotSent(format!("connection refused by {to}")));
                self.schedule(detection_delay, SimEvent::CallCompleted(call, result));
            }
            Packet::Range(_) if refused || self.random.random_bool(0.2) => {
                self.schedule(detection_delay, SimEvent::Unreachable(from, to));
            }
            Packet::Request(..) | Packet::Relay(..) | Packet::Reply(..) | Packet::Range(_) | Packet::Liveness(_) => {}
        }
    }

    fn arrive(
        &mut self,
        from: StoreId,
        to: StoreId,
        sent: Timestamp,
        delay: Duration,
        redeliveries: u32,
        packet: Packet,
    ) {
        let now = self.now();
        let Some(host) = self.hosts.get_mut(&to) else { return };
        if host.paused_until > now {
            let (until, delay) = (host.paused_until, delay + (host.paused_until - now));
            return self.schedule_at(until, SimEvent::Arrival { from, to, sent, delay, redeliveries, packet });
        }
        let Some(node) = &mut host.node else {
            let refused = self.random.random_bool(0.7);
            return self.not_delivered(from, to, packet, refused);
        };
        if from != to {
            let remote_clock = Duration::from_nanos(sent.wall) + delay;
            let local_clock = node.clock.physical();
            let offset_ms = i64::try_from(remote_clock.abs_diff(local_clock).as_millis()).unwrap_or(i64::MAX);
            node.clock_monitor.record_offset(from, if remote_clock < local_clock { -offset_ms } else { offset_ms });
            match node.clock.forward(sent) {
                Ok(()) => {}
                Err(flotilla_types::ClockError::Ahead { .. }) => {
                    self.trace.count("messages rejected for clock skew");
                    return self.not_delivered(from, to, packet, false);
                }
                Err(flotilla_types::ClockError::BeyondBound { .. }) if redeliveries < REDELIVERIES_MAX => {
                    let (delay, redeliveries) = (delay + REDELIVERY_DELAY, redeliveries + 1);
                    return self
                        .schedule(REDELIVERY_DELAY, SimEvent::Arrival { from, to, sent, delay, redeliveries, packet });
                }
                Err(flotilla_types::ClockError::BeyondBound { .. }) => {
                    return self.not_delivered(from, to, packet, false);
                }
            }
        }
        self.trace.hash_event(now, &[from.0, to.0, sent.wall, u64::from(sent.logical)]);
        self.arrived += u64::from(!packet.is_periodic());
        match packet {
            Packet::Range(message) => self.send_event(to, Event::Message { from, message }),
            Packet::Liveness(message) => {
                let event = LivenessEvent::Message { from, sent, message };
                self.with(to, |host, env| host.step_liveness(env, event));
            }
            Packet::Snapshot(header, frames) => {
                let id = header.id;
                self.note(&format!("{to} receives a snapshot of {} from {from}", header.descriptor.range));
                let complete = self.with(to, |host, env| host.receive_snapshot(env, header, &frames)) == Some(true);
                self.schedule(Duration::from_millis(1), SimEvent::SnapshotSent(id, complete));
            }
            Packet::Request(call, request) if self.can_process(to, &request) => self.process(from, to, call, request),
            Packet::Request(call, request) => {
                self.next_seq += 1;
                let caller = CallerId(self.next_seq);
                self.in_flight.insert(caller, (from, to, call));
                self.track_read(to, caller, call, &request);
                self.trace.count("range requests");
                self.send_event(to, Event::Request { caller, gateway: from, request });
            }
            Packet::Relay(call, store, request) => self.relay(from, to, store, call, request),
            Packet::Reply(call, result) => {
                let stages = self.staging_call == Some(call);
                let hit = |trigger: &CrashTrigger| result.as_ref().is_ok_and(|it| trigger.matches(&it.reply, stages));
                if let Some(CrashTrigger { kills_gateway, .. }) = self.crash_trigger.take_if(|trigger| hit(trigger)) {
                    self.trace.count(if kills_gateway {
                        "gateway crashes at a transaction step"
                    } else {
                        "leader crashes at a transaction step"
                    });
                    self.crash_and_restart(if kills_gateway { to } else { from });
                }
                self.outbox.complete(call, result);
            }
        }
    }

    /// Crashes a store and schedules its restart. With probability 0.5, its in-flight Raft messages are lost too.
    pub(crate) fn crash_and_restart(&mut self, store: StoreId) {
        if self.random.random_bool(0.5) {
            self.queue.retain(|_, event| match event {
                SimEvent::Arrival { from, packet: Packet::Range(_), .. } => *from != store,
                _ => true,
            });
        }
        let down = Duration::from_millis(self.random.random_range(100..7000));
        self.record_fault(down);
        self.crash(store);
        self.restart(store, down);
    }

    /// Sends a request from a router to a store.
    ///
    /// A transactional request may be delayed by up to 300 ms. It may also be duplicated, as if the gateway had retried
    /// it. The duplicate arrives up to 10 s later, possibly long after the transaction has ended, and its response is
    /// discarded.
    fn send_request(&mut self, from: StoreId, to: StoreId, sent: Timestamp, call: CallId, mut request: RangeRequest) {
        self.count_etcd_request(&request.command);
        if self.ignore_lost_locks
            && let Command::Txn { header, op } = &mut request.command
        {
            header.has_unreplicated_locks = false;
            header.held.clear();
            if let TxnOp::Refresh { spans, .. } = op {
                spans.iter_mut().for_each(|read| read.has_unreplicated_locks = false);
            }
        }
        if matches!(&request.command, Command::Txn { header, .. } if header.staging.is_some()) {
            self.staging_call = Some(call);
        }
        if let Some(&(_, delay)) = self.slow_requests.as_ref().filter(|(accepts, _)| accepts(from, &request.command)) {
            let packet = Packet::Request(call, request);
            return self.schedule(delay, SimEvent::Arrival { from, to, sent, delay, redeliveries: 0, packet });
        }
        if self.commits_to_reject > 0 && commits(&request.command) {
            self.commits_to_reject -= 1;
            let retry_after = Duration::from_millis(10);
            let overloaded = RangeError::Overloaded { queue: "injected fault".into(), retry_after };
            return self.schedule(retry_after, SimEvent::CallCompleted(call, Err(SendError::Range(overloaded))));
        }
        let weight = match &request.command {
            // Heartbeats and recoveries are rare and rarely race with anything, so they are disturbed more often.
            Command::Record(op) if matches!(**op, RecordOp::Heartbeat { .. } | RecordOp::Recover { .. }) => 5.0,
            Command::Txn { .. } | Command::Record(_) | Command::Resolve(_) => 1.0,
            Command::Bulk(_) => {
                self.trace.count("bulk requests");
                1.0
            }
            _ => 0.0,
        };
        let rate = (self.duplicate_rate * weight).min(0.8);
        if rate == 0.0 {
            return self.send(from, to, sent, Packet::Request(call, request));
        }
        // The delay is log-uniform: every order of magnitude is equally likely.
        let mut delay = |max_exponent: f64| {
            Duration::from_micros(300).mul_f64(10f64.powf(self.random.random_range(0.0..max_exponent)))
        };
        let (duplicate_delay, extra_delay) = (delay(4.5), delay(3.0));
        if self.random.random_bool(rate) {
            self.trace.count("requests duplicated");
            let packet = Packet::Request(CallId::DISCARDED, request.clone());
            self.schedule(
                duplicate_delay,
                SimEvent::Arrival { from, to, sent, delay: duplicate_delay, redeliveries: 0, packet },
            );
        }
        let packet = Packet::Request(call, request);
        if self.random.random_bool(rate / 2.0) {
            self.trace.count("requests delayed");
            self.record_fault(extra_delay);
            return self.schedule(
                extra_delay,
                SimEvent::Arrival { from, to, sent, delay: extra_delay, redeliveries: 0, packet },
            );
        }
        self.send(from, to, sent, packet);
    }

    fn drain_outbox(&mut self) {
        for output in self.outbox.take() {
            match output {
                TaskOutput::Send { gateway, via, to, call, request } => {
                    if self.reject_unsendable(gateway, via.unwrap_or(to), call) {
                        continue;
                    }
                    let clock = self.node(gateway).map(|node| node.clock.reading());
                    match (clock, via) {
                        (Some(Ok(sent)), None) => self.send_request(gateway, to, sent, call, *request),
                        (Some(Ok(sent)), Some(via)) => self.send(gateway, via, sent, Packet::Relay(call, to, *request)),
                        _ => {
                            let message = "the gateway is down or its clock exceeds its HLC upper bound".to_owned();
                            self.schedule(
                                REDELIVERY_DELAY,
                                SimEvent::CallCompleted(call, Err(SendError::NotSent(message))),
                            );
                        }
                    }
                }
                TaskOutput::Relayed { relay, gateway, call, result } => {
                    self.return_relayed(relay, gateway, call, *result)
                }
                TaskOutput::DescriptorFound { gateway, range, current } => {
                    self.trace.count("descriptor lookups completed");
                    self.send_event(gateway, Event::DescriptorFound { range, current: *current });
                }
                TaskOutput::Pushed { gateway, range, push_id, result } => {
                    self.trace.count("pushes completed");
                    self.send_event(gateway, Event::Pushed { range, number: push_id, result });
                }
                TaskOutput::Protections { gateway, protections, ttls } => {
                    self.send_event(gateway, Event::GcTtls(ttls));
                    self.send_event(gateway, Event::Protections(protections));
                }
                TaskOutput::Settings { gateway, settings } => {
                    self.send_event(gateway, settings_event(self.seed, settings));
                }
                TaskOutput::Notice { gateway, notice } => self.trace_notice(gateway, &notice),
                TaskOutput::Removed { gateway } => self.exit_removed(gateway),
                TaskOutput::Control { from, to, message } => self.send_control(from, to, message),
                // Tasks spawned during a crash, for example by destructors, do not run.
                TaskOutput::Spawn { gateway, .. } if self.node(gateway).is_none() => {}
                TaskOutput::Spawn { gateway, task } => self.executor.spawn(gateway, task),
                TaskOutput::FirstRange { gateway, result } => {
                    let found = self
                        .find_first_range(gateway)
                        .ok_or_else(|| "no reachable store has the first range".to_owned());
                    self.schedule(Duration::from_millis(2), SimEvent::FirstRange(result, found));
                }
            }
        }
    }

    /// Returns the newest descriptor of the first range, which holds meta1, on any store that the gateway or one of
    /// its peers can reach. Real nodes pass this descriptor on to each other.
    fn find_first_range(&self, gateway: StoreId) -> Option<RangeDescriptor> {
        let linked = |a, b| !(self.network.cut.contains(&(a, b)) || self.network.cut.contains(&(b, a)));
        let reachable = |store: &StoreId| self.up().iter().any(|via| linked(gateway, *via) && linked(*via, *store));
        let nodes = self.hosts.iter().filter(|(store, _)| reachable(store)).filter_map(|(_, host)| host.node.as_ref());
        let known = nodes.filter_map(|node| node.raftstore.status_of(RangeId::META1)).map(|status| status.descriptor);
        known.max_by_key(|range| range.generation)
    }

    pub(crate) fn node(&self, store: StoreId) -> Option<&Node> {
        self.hosts.get(&store)?.node.as_ref()
    }

    /// Returns the stores that are running.
    pub(crate) fn up(&self) -> Vec<StoreId> {
        self.hosts.iter().filter(|(_, host)| host.node.is_some()).map(|(store, _)| *store).collect()
    }

    /// Sends a get directly to a store, bypassing the router, and runs the simulation until it responds.
    ///
    /// Returns `None` if the store is down, has no replica for the key, or does not respond within `timeout`.
    pub(crate) fn get_from_store(
        &mut self,
        store: StoreId,
        key: &Key,
        timeout: Duration,
    ) -> Option<Result<Option<String>, RangeError>> {
        let status = self.node(store)?.raftstore.status();
        let range = status.iter().find(|status| status.descriptor.span.contains(key))?.descriptor.range;
        let command = Command::Read { at: ReadAt::Leaseholder, read: Read::Get { key: key.clone() } };
        let (call, response) = self.outbox.call(store, store);
        self.next_seq += 1;
        let caller = CallerId(self.next_seq);
        self.in_flight.insert(caller, (store, store, call));
        let request = RangeRequest { range, timeout, origin: Origin::default(), command };
        self.send_event(store, Event::Request { caller, gateway: store, request });
        let slot = Arc::new(Mutex::new(None));
        let task_slot = Arc::clone(&slot);
        self.executor.spawn(store, async move {
            *task_slot.lock() = response.await.ok();
        });
        let limit = self.now() + timeout;
        while slot.lock().is_none() && self.step(limit).is_some() {}
        let result = slot.lock().take()?;
        let text = |reply: RangeReply| match reply.reply {
            Reply::Get(row) => row.map(|row| String::from_utf8_lossy(&row.value).into_owned()),
            _ => None,
        };
        match result {
            Ok(reply) => Some(Ok(text(reply))),
            Err(SendError::Range(error)) => Some(Err(error)),
            Err(_) => None,
        }
    }

    /// Schedules the completion of an fsync that a disk stall has blocked.
    pub(crate) fn end_sync(&mut self, store: StoreId) {
        let boot = self.hosts.get(&store).map_or(0, |host| host.disk.boot);
        self.schedule(Duration::from_millis(1), SimEvent::Work(store, boot, Work::Synced));
    }

    /// Crashes a store's machine. Does nothing if the store is already down.
    pub(crate) fn crash(&mut self, store: StoreId) {
        let Some(host) = self.hosts.get_mut(&store).filter(|host| host.node.is_some()) else { return };
        if host.crash(&mut self.random) {
            self.trace.count("crashes that lost log batches");
        }
        host.paused_until = Duration::ZERO;
        self.executor.drop_tasks_of(store);
        self.outbox.forget(store);
        self.hosts.keys().for_each(|other| self.outbox.doubt(*other, store));
        self.note(&format!("{store} crashes"));
        self.record_fault(Duration::ZERO);
        // The store's connections break, so its in-flight requests are ambiguous. About half of the callers notice
        // immediately; the others time out.
        let callers: Vec<_> =
            self.in_flight.iter().filter(|(_, (_, server, _))| *server == store).map(|(caller, _)| *caller).collect();
        for caller in callers {
            let Some((_, _, call)) = self.in_flight.remove(&caller) else { continue };
            if self.random.random_bool(0.5) {
                let broken = Err(SendError::Lost(format!("the connection to {store} broke")));
                self.schedule(Duration::from_millis(2), SimEvent::CallCompleted(call, broken));
            }
        }
        for peer in self.up() {
            self.schedule(Duration::from_millis(2), SimEvent::Unreachable(peer, store));
        }
    }

    /// Schedules a start of the store after the given delay.
    pub(crate) fn restart(&mut self, store: StoreId, after: Duration) {
        self.schedule(after, SimEvent::Start(store));
    }

    /// Starts a store. If its wall clock is still below the HLC upper bound that it persisted before the crash, tries
    /// again later, so that its HLC never goes backwards (docs/design/leases.md, 2.7).
    fn start(&mut self, store: StoreId) {
        let (now, time, outbox, seed) = (self.now(), Arc::clone(&self.time), self.outbox.clone(), self.seed);
        let Some(host) = self.hosts.get_mut(&store) else { return };
        if host.node.is_some() || host.fenced.is_some() || host.is_removed {
            return;
        }
        // The disk records the last synced sequence number separately from the log. A log that ends before it has lost
        // acknowledged writes, so the store is fenced: it must never start again (docs/design/durability.md, "Log").
        if host.disk.log.seq() < host.disk.last_synced {
            let message =
                format!("the log ends at {:?} but was synced up to {:?}", host.disk.log.seq(), host.disk.last_synced);
            self.trace.count("stores fenced");
            self.note(&format!("{store} is fenced: {message}"));
            if let Some(host) = self.hosts.get_mut(&store) {
                host.fenced = Some(message);
            }
            return;
        }
        match host.hlc_upper_bound() {
            Ok(bound) if Timestamp::from_wall(nanoseconds(host.wall().read(now))) < bound => {
                self.trace.count("starts delayed by the HLC upper bound");
                return self.schedule(Duration::from_millis(100), SimEvent::Start(store));
            }
            Ok(_) => {}
            Err(message) => return self.fail(format!("{store} cannot start: {message}")),
        }
        self.trace.count("starts");
        self.note(&format!("{store} starts"));
        if let Some(Err(message)) = self.with(store, |host, env| host.start(env, &time, &outbox, seed)) {
            self.fail(format!("{store} cannot start: {message}"));
        }
        // Only the services send pings. Without them, all other stores count as reachable.
        let others = self.hosts.keys().filter(|other| **other != store);
        let status = |other: &StoreId| PeerStatus { store: *other, unreachable_for: None, round_trip: None };
        self.outbox.set_peers(store, others.map(status).collect());
        self.poll_protected_timestamps(store);
        self.start_services(store);
        self.start_session_expiry(store);
    }

    /// Spawns the task that periodically reads the protected timestamps and passes them to the raftstore.
    fn poll_protected_timestamps(&mut self, store: StoreId) {
        let interval = Duration::from_millis(self.random.random_range(200..4000));
        let Some(node) = self.node(store) else { return };
        let (router, outbox) = (node.router.clone(), self.outbox.clone());
        self.executor.spawn(store, async move {
            loop {
                let deadline = router.clock().mono() + Duration::from_secs(5);
                if let Ok((protections, ttls)) = flotilla_system::policies::read_gc_limits(&router, deadline).await {
                    outbox.push(TaskOutput::Protections { gateway: store, protections, ttls });
                }
                router.clock().sleep(interval).await;
            }
        });
    }

    /// Logs and counts the administrative requests that have finished since the last call.
    pub(crate) fn count_changes(&mut self) {
        let ended = std::mem::take(&mut *self.changes.lock());
        for ([succeeded, failed], description, result) in ended {
            self.trace.count(if result.is_ok() { succeeded } else { failed });
            self.note(&format!("{description}: {}", result.err().as_deref().unwrap_or("done")));
        }
    }

    /// Records a quarantined replica. The run fails unless the store's log was corrupted on purpose.
    fn replica_quarantined(&mut self, store: StoreId, range: RangeId, message: &str) {
        self.trace.count("replicas quarantined");
        self.note(&format!("{range} is quarantined on {store}: {message}"));
        if !self.damaged.contains(&store) {
            self.fail(format!("{range} is quarantined on {store} without an injected corruption: {message}"));
        }
    }

    /// Looks up the current descriptor for `key` on behalf of a replica that may have been removed from its range.
    fn lookup_descriptor(&mut self, store: StoreId, range: RangeId, key: Key) {
        let Some(node) = self.node(store) else { return };
        let (router, outbox) = (node.router.clone(), self.outbox.clone());
        self.executor.spawn(store, async move {
            let deadline = router.clock().mono() + Duration::from_secs(10);
            if let Ok(current) = router.owner(&key, deadline).await {
                outbox.push(TaskOutput::DescriptorFound { gateway: store, range, current: Box::new(current) });
            }
        });
    }

    /// Pushes a transaction whose lock blocks a request, and reports the result to the raftstore under `push_id`.
    fn push(&mut self, store: StoreId, range: RangeId, push_id: u64, keys: Vec<Key>, push: PushTxn) {
        let Some(node) = self.node(store) else { return };
        let (router, outbox) = (node.router.clone(), self.outbox.clone());
        self.executor.spawn(store, async move {
            let result = router.push(push, keys).await.ok();
            outbox.push(TaskOutput::Pushed { gateway: store, range, push_id, result });
        });
    }

    /// Writes a range's newest descriptor to its meta record, retrying until it succeeds, as the node's `RangeWorker`
    /// does.
    fn publish_descriptor(&mut self, store: StoreId, descriptor: RangeDescriptor) {
        let Some(node) = self.hosts.get(&store).and_then(|host| host.node.as_ref()) else { return };
        let range = descriptor.range;
        if let Some(services) = node.services.as_ref().filter(|_| range == RangeId::SYSTEM) {
            services.placement.wake();
        }
        let mut unpublished = node.unpublished.lock();
        if unpublished.get(&range).is_some_and(|known| known.generation > descriptor.generation) {
            return;
        }
        if unpublished.insert(range, descriptor).is_some() {
            // A task for this range is already running and will pick up the new descriptor.
            return;
        }
        let (router, pending) = (node.router.clone(), Arc::clone(&node.unpublished));
        self.executor.spawn(store, async move {
            loop {
                let Some(newest) = pending.lock().get(&range).cloned() else { return };
                let deadline = router.clock().mono() + Duration::from_secs(10);
                let done = router.update_meta_record(newest.clone(), deadline).await.is_ok();
                if done && mark_published(&pending, &newest) {
                    return;
                }
                router.clock().sleep(Duration::from_millis(300)).await;
            }
        });
    }
}

/// Returns whether the command marks a transaction record as committed.
fn commits(command: &Command) -> bool {
    let Command::Record(op) = command else { return false };
    matches!(&**op, RecordOp::End(EndTxn { kind: EndKind::Commit(_), .. }))
}

/// Removes a range from the unpublished set after its meta record was written. Returns `false`, and keeps the range, if
/// a newer descriptor has arrived in the meantime.
fn mark_published(unpublished: &Mutex<BTreeMap<RangeId, RangeDescriptor>>, written: &RangeDescriptor) -> bool {
    let mut unpublished = unpublished.lock();
    let published = unpublished.get(&written.range).is_none_or(|newest| newest.generation == written.generation);
    if published {
        unpublished.remove(&written.range);
    }
    published
}
