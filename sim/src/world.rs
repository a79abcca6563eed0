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

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flotilla_kv::{KvError, SendError};
use flotilla_range::event::{CallerId, Event};
use flotilla_range::liveness::LivenessEvent;
use flotilla_range::message::SnapshotId;
use flotilla_range::raftstore::boot::bootstrap;
use flotilla_storage::engine::Engine;
use flotilla_storage::log::{LogBatch, LogStore};
use flotilla_types::{
    Command, EndKind, EndTxn, Key, KeySpan, PushTxn, RangeDescriptor, RangeError, RangeId, RangeReply, RangeRequest,
    Read, ReadAt, RecordOp, Reply, StoreId, Timestamp, nanoseconds,
};
use futures::channel::oneshot;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::executor::Executor;
use crate::faults::Ambush;
use crate::invariants::Invariants;
use crate::network::{CallId, Fate, Network, Post};
use crate::node::{Env, Host, Node, Want, Work};
use crate::time::Time;
use crate::trace::Trace;
use crate::transport::{Outbox, Wish};

/// A message whose timestamp exceeds the receiver's durable HLC upper bound is redelivered after this delay, at most
/// `REDELIVERIES_MAX` times.
const HELD: Duration = Duration::from_millis(50);
const HELD_MAX: u32 = 20;

/// An entry in the event queue.
#[derive(Debug)]
enum Happening {
    Work(StoreId, u32, Work),
    Arrival {
        from: StoreId,
        to: StoreId,
        sent: Timestamp,
        delay: Duration,
        held: u32,
        post: Post,
    },
    Start(StoreId),
    Unreachable(StoreId, StoreId),
    SnapshotSent(SnapshotId, bool),
    CallEnds(CallId, Result<RangeReply, SendError>),
    Root(oneshot::Sender<Result<RangeDescriptor, String>>, Result<RangeDescriptor, String>),
    /// A callback that `Run` scheduled with `call_back`.
    Planned(u64),
}

/// Finished splits, transfers and membership changes, as (kind, description, result).
pub(crate) type Changes = Arc<Mutex<Vec<(&'static str, String, Result<(), KvError>)>>>;

/// All state of a simulated cluster.
pub(crate) struct World {
    pub(crate) seed: u64,
    pub(crate) time: Arc<Time>,
    pub(crate) random: ChaCha8Rng,
    pub(crate) hosts: BTreeMap<StoreId, Host>,
    pub(crate) network: Network,
    /// Base probability that a transactional request is duplicated or delayed (see `send_request`).
    pub(crate) copies: f64,
    pub(crate) ambush: Option<Ambush>,
    /// Number of upcoming commit requests to reject with `Overloaded`.
    pub(crate) refused_commits: u32,
    pub(crate) executor: Executor,
    pub(crate) trace: Trace,
    pub(crate) invariants: Invariants,
    /// Stores on which a log entry was corrupted on purpose. Any of their replicas may be quarantined, because
    /// corruption in one range's log also affects the ranges split from it.
    pub(crate) damaged: BTreeSet<StoreId>,
    /// Quarantined replicas, which the placement driver must replace.
    pub(crate) lost: Arc<Mutex<BTreeSet<(StoreId, RangeId)>>>,
    /// Finished range changes that have not been counted yet.
    pub(crate) changes: Changes,
    /// Correctness violations found so far, oldest first.
    pub(crate) failures: Vec<String>,
    outbox: Outbox,
    queue: BTreeMap<(Duration, u64), Happening>,
    numbers: u64,
    /// Requests that await a store's response, as (gateway, serving store, RPC id).
    open: BTreeMap<CallerId, (StoreId, StoreId, CallId)>,
    /// Ids of the callbacks that are due in the current step.
    due: Vec<u64>,
    /// Number of messages delivered so far, excluding liveness messages.
    pub(crate) arrived: u64,
}

impl World {
    /// Creates stores 1 to `stores` and bootstraps the initial ranges on stores 1 to `replicas`.
    pub(crate) fn new(seed: u64, stores: u64, replicas: u64) -> Self {
        let mut world = Self {
            seed,
            time: Arc::new(Time::default()),
            random: ChaCha8Rng::seed_from_u64(seed),
            hosts: BTreeMap::new(),
            network: Network::default(),
            copies: 0.0,
            ambush: None,
            refused_commits: 0,
            executor: Executor::default(),
            trace: Trace::default(),
            invariants: Invariants::default(),
            damaged: BTreeSet::new(),
            lost: Arc::default(),
            changes: Arc::default(),
            failures: Vec::new(),
            outbox: Outbox::default(),
            queue: BTreeMap::new(),
            numbers: 0,
            open: BTreeMap::new(),
            due: Vec::new(),
            arrived: 0,
        };
        let first: Vec<_> = (1..=replicas).map(StoreId).collect();
        for store in (1..=stores).map(StoreId) {
            world.add_store(store, &first);
        }
        world
    }

    /// Adds a machine and schedules its start. Its disk is empty unless `first`, the set of bootstrap stores, contains
    /// it.
    pub(crate) fn add_store(&mut self, store: StoreId, first: &[StoreId]) {
        let mut host = Host::new(store);
        if first.contains(&store) {
            let (batch, ops) = bootstrap(first, store);
            let written = host.disk.engine.write(&batch).and_then(|()| host.disk.engine.flush());
            let logged = host.disk.log.write(&LogBatch { ops });
            if written.is_err() || logged.is_err() {
                self.fail(format!("{store} could not be made"));
            }
            host.disk.mark = host.disk.log.seq();
        }
        self.hosts.insert(store, host);
        self.plan(Duration::from_millis(store.0), Happening::Start(store));
    }

    pub(crate) fn now(&self) -> Duration {
        self.time.now()
    }

    pub(crate) fn note(&mut self, line: &str) {
        self.trace.note(self.time.now(), line);
    }

    /// Records a correctness violation. The first 20 are kept for the report.
    pub(crate) fn fail(&mut self, why: String) {
        self.note(&format!("FAILED: {why}"));
        if self.failures.len() < 20 {
            self.failures.push(why);
        }
    }

    fn plan(&mut self, after: Duration, what: Happening) {
        let at = self.now() + after;
        self.plan_at(at, what);
    }

    fn plan_at(&mut self, at: Duration, what: Happening) {
        self.numbers += 1;
        self.queue.insert((at.max(self.now()), self.numbers), what);
    }

    /// Schedules a callback: after the delay, `step` returns `number`.
    pub(crate) fn call_back(&mut self, after: Duration, number: u64) {
        self.plan(after, Happening::Planned(number));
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
            && let Some((_, what)) = self.queue.pop_first()
        {
            self.dispatch(what);
        }
        self.time.fire();
        self.executor.run();
        self.grant_wishes();
        Some(std::mem::take(&mut self.due))
    }

    fn dispatch(&mut self, what: Happening) {
        match what {
            Happening::Work(store, boot, work) => self.work(store, boot, work),
            Happening::Arrival { from, to, sent, delay, held, post } => self.arrive(from, to, sent, delay, held, post),
            Happening::Start(store) => self.start(store),
            Happening::Unreachable(store, peer) => self.tell(store, Event::Unreachable(peer)),
            Happening::SnapshotSent(id, delivered) => self.tell(id.from, Event::SnapshotSent { id, delivered }),
            Happening::CallEnds(call, answer) => self.outbox.answer(call, answer),
            Happening::Root(asker, found) => {
                // The send fails if the router has stopped waiting.
                let _ = asker.send(found);
            }
            Happening::Planned(number) => self.due.push(number),
        }
    }

    /// Calls `call` on a host and then handles the outputs that it produced. Returns `None` if the store does not
    /// exist.
    pub(crate) fn with<R>(&mut self, store: StoreId, call: impl FnOnce(&mut Host, &mut Env<'_>) -> R) -> Option<R> {
        let host = self.hosts.get_mut(&store)?;
        let mut env = Env { time: self.time.now(), random: &mut self.random, wants: Vec::new() };
        let result = call(host, &mut env);
        let (wants, boot) = (env.wants, host.disk.boot);
        for want in wants {
            self.grant(store, boot, want);
        }
        Some(result)
    }

    pub(crate) fn tell(&mut self, store: StoreId, event: Event) {
        self.with(store, |host, env| host.tell(env, event));
    }

    fn work(&mut self, store: StoreId, boot: u32, work: Work) {
        let Some(host) = self.hosts.get(&store) else { return };
        if host.disk.boot != boot || host.node.is_none() {
            return;
        }
        if host.paused_until > self.now() {
            let until = host.paused_until;
            return self.plan_at(until, Happening::Work(store, boot, work));
        }
        if let Some(Err(why)) = self.with(store, |host, env| host.work(env, work)) {
            self.fail(format!("{store}: {why}"));
        }
        if work == Work::Turn {
            self.look_at(store);
        }
    }

    /// Checks a store's invariants after a raftstore iteration.
    fn look_at(&mut self, store: StoreId) {
        let Some(node) = self.hosts.get(&store).and_then(|host| host.node.as_ref()) else { return };
        if let Err(why) = self.invariants.look(store, node) {
            self.fail(why);
        }
    }

    fn grant(&mut self, store: StoreId, boot: u32, want: Want) {
        match want {
            Want::Later(at, work) => self.plan_at(at, Happening::Work(store, boot, work)),
            Want::Send { to, sent, post } => self.send(store, to, sent, post),
            Want::Answer { token, sent, result } => {
                let Some((gateway, by, call)) = self.open.remove(&token) else {
                    return self.fail(format!("{store} answered {token:?} twice, or without being asked"));
                };
                if by != store {
                    return self.fail(format!("{store} answered {token:?}, which was asked of {by}"));
                }
                if let Err(RangeError::Ambiguous { .. }) = &result {
                    self.trace.count("ambiguous answers");
                }
                self.send(store, gateway, sent, Post::Reply(call, result));
            }
            Want::Confirm(range, key) => self.confirm(store, range, key),
            Want::Push { range, number, keys, push } => self.push(store, range, number, keys, *push),
            Want::Lead(descriptor) => self.keep_meta(store, descriptor),
            Want::Lost { range, why } => self.replica_lost(store, range, &why),
            Want::Count(what, by) => {
                self.trace.add(what, by);
                if what == "flotilla_replicas_diverged_total" {
                    self.fail(format!("{store} finds a replica that applied other commands"));
                }
            }
        }
    }

    fn send(&mut self, from: StoreId, to: StoreId, sent: Timestamp, post: Post) {
        match self.network.fate(from, to, &post, &mut self.random) {
            Fate::Arrives(delay, again) => {
                if let Some(later) = again {
                    self.trace.count("messages doubled");
                    let post = post.clone();
                    self.plan(later, Happening::Arrival { from, to, sent, delay: later, held: 0, post });
                }
                self.plan(delay, Happening::Arrival { from, to, sent, delay, held: 0, post });
            }
            Fate::Lost => {
                self.trace.count("messages lost");
                self.not_delivered(from, to, post, false);
            }
        }
    }

    /// Reports an undelivered message to its sender, if a real sender would notice. `refused` means that the connection
    /// was refused, so the sender knows that the message was not received.
    fn not_delivered(&mut self, from: StoreId, to: StoreId, post: Post, refused: bool) {
        let soon = Duration::from_millis(self.random.random_range(1..40));
        match post {
            Post::Snapshot(header, _) => {
                self.note(&format!("a snapshot of {} from {from} to {to} breaks", header.descriptor.range));
                self.plan(soon * 10, Happening::SnapshotSent(header.id, false));
            }
            // Only a refused connection is reported. For any other lost request, the router times out.
            Post::Request(call, _) if refused => {
                let answer = Err(SendError::NotSent(format!("{to} refuses the connection")));
                self.plan(soon, Happening::CallEnds(call, answer));
            }
            Post::Range(_) if refused || self.random.random_bool(0.2) => {
                self.plan(soon, Happening::Unreachable(from, to));
            }
            Post::Request(..) | Post::Reply(..) | Post::Range(_) | Post::Liveness(_) => {}
        }
    }

    fn arrive(&mut self, from: StoreId, to: StoreId, sent: Timestamp, delay: Duration, held: u32, post: Post) {
        let now = self.now();
        let Some(host) = self.hosts.get_mut(&to) else { return };
        if host.paused_until > now {
            let (until, delay) = (host.paused_until, delay + (host.paused_until - now));
            return self.plan_at(until, Happening::Arrival { from, to, sent, delay, held, post });
        }
        let Some(node) = &mut host.node else {
            let refused = self.random.random_bool(0.7);
            return self.not_delivered(from, to, post, refused);
        };
        if from != to {
            let there = Duration::from_nanos(sent.wall) + delay;
            let here = node.clock.physical();
            let apart = i64::try_from(there.abs_diff(here).as_millis()).unwrap_or(i64::MAX);
            node.suspicion.measured(from, if there < here { -apart } else { apart });
            match node.clock.forward(sent) {
                Ok(()) => {}
                Err(flotilla_types::ClockError::Ahead { .. }) => {
                    self.trace.count("messages from a clock too far ahead");
                    return self.not_delivered(from, to, post, false);
                }
                Err(flotilla_types::ClockError::BeyondBound { .. }) if held < HELD_MAX => {
                    let (delay, held) = (delay + HELD, held + 1);
                    return self.plan(HELD, Happening::Arrival { from, to, sent, delay, held, post });
                }
                Err(flotilla_types::ClockError::BeyondBound { .. }) => {
                    return self.not_delivered(from, to, post, false);
                }
            }
        }
        self.trace.mix(now, &[from.0, to.0, sent.wall, u64::from(sent.logical)]);
        self.arrived += u64::from(!matches!(post, Post::Liveness(_)));
        match post {
            Post::Range(message) => self.tell(to, Event::Message { from, message }),
            Post::Liveness(message) => {
                let event = LivenessEvent::Message { from, sent, message };
                self.with(to, |host, env| host.step_liveness(env, event));
            }
            Post::Snapshot(header, frames) => {
                let id = header.id;
                self.note(&format!("{to} receives a snapshot of {} from {from}", header.descriptor.range));
                let whole = self.with(to, |host, env| host.receive_snapshot(env, header, &frames)) == Some(true);
                self.plan(Duration::from_millis(1), Happening::SnapshotSent(id, whole));
            }
            Post::Request(call, request) => {
                self.numbers += 1;
                let token = CallerId(self.numbers);
                self.open.insert(token, (from, to, call));
                self.tell(to, Event::Request { caller: token, request });
            }
            Post::Reply(call, result) => {
                let hit = |ambush: &Ambush| result.as_ref().is_ok_and(|reply| ambush.waits_for(&reply.reply));
                if let Some(Ambush { kills_gateway, .. }) = self.ambush.take_if(|ambush| hit(ambush)) {
                    self.trace.count(if kills_gateway { "ambushed gateways" } else { "ambushed leaders" });
                    self.dies_for_a_while(if kills_gateway { to } else { from });
                }
                self.outbox.answer(call, result.map_err(SendError::Range));
            }
        }
    }

    /// Crashes a store and schedules its restart. With probability 0.5, its in-flight Raft messages are lost too.
    pub(crate) fn dies_for_a_while(&mut self, store: StoreId) {
        if self.random.random_bool(0.5) {
            let sent = |what: &Happening| matches!(what, Happening::Arrival { from, post: Post::Range(_), .. } if *from == store);
            self.queue.retain(|_, what| !sent(what));
        }
        let down = Duration::from_millis(self.random.random_range(100..7000));
        self.crash(store);
        self.restart(store, down);
    }

    /// Sends a request from a router to a store.
    ///
    /// A transactional request may be delayed by up to 300 ms. It may also be duplicated, as if the gateway had retried
    /// it. The duplicate arrives up to 10 s later, possibly long after the transaction has ended, and its response is
    /// discarded.
    fn send_request(&mut self, from: StoreId, to: StoreId, sent: Timestamp, call: CallId, request: RangeRequest) {
        if self.refused_commits > 0 && commits(&request.command) {
            self.refused_commits -= 1;
            let retry_after = Duration::from_millis(10);
            let refused = RangeError::Overloaded { queue: "a test".into(), retry_after };
            return self.plan(retry_after, Happening::CallEnds(call, Err(SendError::Range(refused))));
        }
        let often = match &request.command {
            // Heartbeats and recoveries are rare and rarely race with anything, so they are disturbed more often.
            Command::Record(op) if matches!(**op, RecordOp::Heartbeat { .. } | RecordOp::Recover { .. }) => 5.0,
            Command::Txn { .. } | Command::Record(_) | Command::Resolve(_) => 1.0,
            _ => 0.0,
        };
        let rate = (self.copies * often).min(0.8);
        if rate == 0.0 {
            return self.send(from, to, sent, Post::Request(call, request));
        }
        // The delay is log-uniform: every order of magnitude is equally likely.
        let mut delay = |most: f64| Duration::from_micros(300).mul_f64(10f64.powf(self.random.random_range(0.0..most)));
        let (again, held_up) = (delay(4.5), delay(3.0));
        if self.random.random_bool(rate) {
            self.trace.count("copies of requests");
            let post = Post::Request(CallId::NOBODY, request.clone());
            self.plan(again, Happening::Arrival { from, to, sent, delay: again, held: 0, post });
        }
        let post = Post::Request(call, request);
        if self.random.random_bool(rate / 2.0) {
            self.trace.count("requests held up");
            return self.plan(held_up, Happening::Arrival { from, to, sent, delay: held_up, held: 0, post });
        }
        self.send(from, to, sent, post);
    }

    fn grant_wishes(&mut self) {
        for wish in self.outbox.take() {
            match wish {
                Wish::Send { gateway, to, call, request } => {
                    let clock = self.node(gateway).map(|node| node.clock.reading());
                    match clock {
                        Some(Ok(sent)) => self.send_request(gateway, to, sent, call, *request),
                        _ => {
                            let why = "the gateway's clock is beyond its bound".to_owned();
                            self.plan(HELD, Happening::CallEnds(call, Err(SendError::NotSent(why))));
                        }
                    }
                }
                Wish::Confirmed { gateway, range, current } => {
                    self.trace.count("records confirmed");
                    self.tell(gateway, Event::DescriptorFound { range, current: *current });
                }
                Wish::Pushed { gateway, range, number, result } => {
                    self.trace.count("pushes answered");
                    self.tell(gateway, Event::Pushed { range, number, result });
                }
                Wish::Protections { gateway, protections } => self.tell(gateway, Event::Protections(protections)),
                // Tasks spawned during a crash, for example by destructors, do not run.
                Wish::Spawn { gateway, .. } if self.node(gateway).is_none() => {}
                Wish::Spawn { gateway, task } => self.executor.spawn(gateway, task),
                Wish::Root { gateway, answer } => {
                    let found = self.find_root(gateway).ok_or_else(|| "nobody who is reached knows it".to_owned());
                    self.plan(Duration::from_millis(2), Happening::Root(answer, found));
                }
            }
        }
    }

    /// Returns the newest descriptor of the first range on any store that the gateway can reach.
    fn find_root(&self, gateway: StoreId) -> Option<RangeDescriptor> {
        let reached = |store: &StoreId| {
            *store == gateway
                || !(self.network.cut.contains(&(gateway, *store)) || self.network.cut.contains(&(*store, gateway)))
        };
        let nodes = self.hosts.iter().filter(|(store, _)| reached(store)).filter_map(|(_, host)| host.node.as_ref());
        let known = nodes.flat_map(|node| node.fleet.status()).map(|status| status.descriptor);
        known.filter(|range| range.span.start == KeySpan::ALL.start).max_by_key(|range| range.generation)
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
    pub(crate) fn ask_store(
        &mut self,
        store: StoreId,
        key: &Key,
        patience: Duration,
    ) -> Option<Result<Option<String>, RangeError>> {
        let status = self.node(store)?.fleet.status();
        let range = status.iter().find(|status| status.descriptor.span.contains(key))?.descriptor.range;
        let command = Command::Read { at: ReadAt::Leaseholder, read: Read::Get { key: key.clone() } };
        let (call, answered) = self.outbox.call(store);
        self.numbers += 1;
        let token = CallerId(self.numbers);
        self.open.insert(token, (store, store, call));
        self.tell(store, Event::Request { caller: token, request: RangeRequest { range, timeout: patience, command } });
        let told = Arc::new(Mutex::new(None));
        let tell = Arc::clone(&told);
        self.executor.spawn(store, async move {
            *crate::time::lock(&tell) = answered.await.ok();
        });
        let limit = self.now() + patience;
        while crate::time::lock(&told).is_none() && self.step(limit).is_some() {}
        let answer = crate::time::lock(&told).take()?;
        let text = |reply: RangeReply| match reply.reply {
            Reply::Get(row) => row.map(|row| String::from_utf8_lossy(&row.value).into_owned()),
            _ => None,
        };
        match answer {
            Ok(reply) => Some(Ok(text(reply))),
            Err(SendError::Range(error)) => Some(Err(error)),
            Err(_) => None,
        }
    }

    /// Schedules the completion of an fsync that a disk stall has blocked.
    pub(crate) fn end_sync(&mut self, store: StoreId) {
        let boot = self.hosts.get(&store).map_or(0, |host| host.disk.boot);
        self.plan(Duration::from_millis(1), Happening::Work(store, boot, Work::Synced));
    }

    /// Crashes a store's machine. Does nothing if the store is already down.
    pub(crate) fn crash(&mut self, store: StoreId) {
        let Some(host) = self.hosts.get_mut(&store).filter(|host| host.node.is_some()) else { return };
        if host.crash(&mut self.random) {
            self.trace.count("crashes that lost log batches");
        }
        host.paused_until = Duration::ZERO;
        host.down_since = self.time.now();
        self.executor.drop_tasks_of(store);
        self.outbox.forget(store);
        self.note(&format!("{store} crashes"));
        // The store's connections break, so its in-flight requests are ambiguous. About half of the callers notice
        // immediately; the others time out.
        let asked: Vec<_> = self.open.iter().filter(|(_, (_, by, _))| *by == store).map(|(token, _)| *token).collect();
        for token in asked {
            let Some((_, _, call)) = self.open.remove(&token) else { continue };
            if self.random.random_bool(0.5) {
                let broken = Err(SendError::Lost(format!("the connection to {store} broke")));
                self.plan(Duration::from_millis(2), Happening::CallEnds(call, broken));
            }
        }
        for peer in self.up() {
            self.plan(Duration::from_millis(2), Happening::Unreachable(peer, store));
        }
    }

    /// Schedules a start of the store after the given delay.
    pub(crate) fn restart(&mut self, store: StoreId, after: Duration) {
        self.plan(after, Happening::Start(store));
    }

    /// Starts a store. If its wall clock is still below its durable HLC upper bound, tries again later
    /// (docs/design/leases.md, 2.7).
    fn start(&mut self, store: StoreId) {
        let (now, time, outbox, seed) = (self.now(), Arc::clone(&self.time), self.outbox.clone(), self.seed);
        let Some(host) = self.hosts.get_mut(&store) else { return };
        if host.node.is_some() || host.fenced.is_some() {
            return;
        }
        // A log that ends before the sync mark has lost acknowledged writes, so the store must never start again
        // (docs/design/durability.md, "Log").
        if host.disk.log.seq() < host.disk.mark {
            let why = format!("its log ends at {:?} and was synced up to {:?}", host.disk.log.seq(), host.disk.mark);
            self.trace.count("stores fenced");
            self.note(&format!("{store} is fenced: {why}"));
            if let Some(host) = self.hosts.get_mut(&store) {
                host.fenced = Some(why);
            }
            return;
        }
        match host.bound() {
            Ok(bound) if Timestamp::from_wall(nanoseconds(host.wall().read(now))) < bound => {
                self.trace.count("boot waits");
                return self.plan(Duration::from_millis(100), Happening::Start(store));
            }
            Ok(_) => {}
            Err(why) => return self.fail(format!("{store} cannot start: {why}")),
        }
        self.trace.count("starts");
        self.note(&format!("{store} starts"));
        if let Some(Err(why)) = self.with(store, |host, env| host.start(env, &time, &outbox, seed)) {
            self.fail(format!("{store} cannot start: {why}"));
        }
        self.follow_protections(store);
    }

    /// Spawns the task that periodically reads the protected timestamps and passes them to the raftstore.
    fn follow_protections(&mut self, store: StoreId) {
        let every = Duration::from_millis(self.random.random_range(200..4000));
        let Some(node) = self.node(store) else { return };
        let (router, outbox) = (node.router.clone(), self.outbox.clone());
        self.executor.spawn(store, async move {
            loop {
                if let Ok(protections) = router.protections(router.clock().mono() + Duration::from_secs(5)).await {
                    outbox.wish(Wish::Protections { gateway: store, protections });
                }
                router.clock().sleep(every).await;
            }
        });
    }

    /// Logs and counts the range changes that have finished since the last call.
    pub(crate) fn count_changes(&mut self) {
        let ended = std::mem::take(&mut *crate::time::lock(&self.changes));
        for (kind, what, result) in ended {
            match &result {
                Ok(()) => self.note(&format!("{kind} ({what}): done")),
                Err(why) => self.note(&format!("{kind} ({what}): {why}")),
            }
            self.trace.count(match (kind, result) {
                ("splits", Ok(())) => "splits",
                ("splits", Err(_)) => "splits that failed",
                ("transfers", Ok(())) => "transfers",
                ("transfers", Err(_)) => "transfers that failed",
                ("operators", Ok(())) => "operators",
                ("operators", Err(_)) => "operators that failed",
                (_, Ok(())) => "membership changes",
                (_, Err(_)) => "membership changes that failed",
            });
        }
    }

    /// Records a quarantined replica. The run fails unless the store's log was corrupted on purpose.
    fn replica_lost(&mut self, store: StoreId, range: RangeId, why: &str) {
        self.trace.count("replicas lost");
        self.note(&format!("{range} is lost on {store}: {why}"));
        if !self.damaged.contains(&store) {
            self.fail(format!("{range} is lost on {store}: {why}"));
        }
        crate::time::lock(&self.lost).insert((store, range));
    }

    /// Looks up the current descriptor for `key` on behalf of a replica that may have been removed from its range.
    fn confirm(&mut self, store: StoreId, range: RangeId, key: Key) {
        let Some(node) = self.node(store) else { return };
        let (router, outbox) = (node.router.clone(), self.outbox.clone());
        self.executor.spawn(store, async move {
            let deadline = router.clock().mono() + Duration::from_secs(10);
            if let Ok(current) = router.owner(&key, deadline).await {
                outbox.wish(Wish::Confirmed { gateway: store, range, current: Box::new(current) });
            }
        });
    }

    /// Pushes a transaction whose lock blocks a request, and reports the result to the raftstore.
    fn push(&mut self, store: StoreId, range: RangeId, number: u64, keys: Vec<Key>, push: PushTxn) {
        let Some(node) = self.node(store) else { return };
        let (router, outbox) = (node.router.clone(), self.outbox.clone());
        self.executor.spawn(store, async move {
            let result = router.push(push, keys).await.ok();
            outbox.wish(Wish::Pushed { gateway: store, range, number, result });
        });
    }

    /// Writes a range's newest descriptor to its meta record, retrying until it succeeds, as the node's `RangeWorker`
    /// does.
    fn keep_meta(&mut self, store: StoreId, descriptor: RangeDescriptor) {
        let Some(node) = self.hosts.get(&store).and_then(|host| host.node.as_ref()) else { return };
        let range = descriptor.range;
        let mut keeping = crate::time::lock(&node.keeping);
        if keeping.get(&range).is_some_and(|known| known.generation > descriptor.generation) {
            return;
        }
        if keeping.insert(range, descriptor).is_some() {
            // A task for this range is already running and will pick up the new descriptor.
            return;
        }
        let (router, kept) = (node.router.clone(), Arc::clone(&node.keeping));
        self.executor.spawn(store, async move {
            loop {
                let Some(newest) = crate::time::lock(&kept).get(&range).cloned() else { return };
                let deadline = router.clock().mono() + Duration::from_secs(10);
                let done = router.update_meta_record(newest.clone(), deadline).await.is_ok();
                if done && is_kept(&kept, &newest) {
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
fn is_kept(keeping: &Mutex<BTreeMap<RangeId, RangeDescriptor>>, written: &RangeDescriptor) -> bool {
    let mut keeping = crate::time::lock(keeping);
    let kept = keeping.get(&written.range).is_none_or(|newest| newest.generation == written.generation);
    if kept {
        keeping.remove(&written.range);
    }
    kept
}
