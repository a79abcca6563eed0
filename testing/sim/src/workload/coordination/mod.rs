//! The workload of watches, sessions, locks, groups, barriers, queues and topics.
//!
//! Each client runs one short task after another, on random gateways. What the clients observe is compared with
//! [`Versions`], the history of the stores' engines. A violation starts with the name of its invariant
//! (docs/design/simulation.md, "Checks"). `checks::coordination` has the steps after healing.

mod locks;
mod messaging;
mod recipes;
mod watchers;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_coordination::{CoordinationError, Coordinator, Name};
use flotilla_kv::{KvError, Router, WatchConfig, WatchCursor};
use flotilla_types::{Key, KeySpan, StoreId, Timestamp, keys};
use parking_lot::{Mutex, MutexGuard};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::slot::Slot;
use super::transactions::TIMEOUT;
use crate::checks::versions::Versions;
use crate::node::gc_config;
use crate::trace::Trace;
use crate::world::World;

/// How often the run must call [`CoordinationWorkload::poll`].
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);
const WATCHERS: usize = 3;

/// What a client does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Watcher(usize),
    /// Keeps intents in watched spans for several seconds.
    SlowWriter,
    LockHolder,
    Participant(usize),
    Producer,
    Worker,
    Consumer,
}

const ROLES: [Role; 13] = [
    Role::Watcher(0),
    Role::Watcher(1),
    Role::Watcher(2),
    Role::SlowWriter,
    Role::LockHolder,
    Role::LockHolder,
    Role::Participant(0),
    Role::Participant(1),
    Role::Producer,
    Role::Worker,
    Role::Worker,
    Role::Consumer,
    Role::Consumer,
];

/// Determines which clients start tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Phase {
    #[default]
    Running,
    /// The watchers keep their watches open, and read as fast as they can.
    CatchingUp,
    /// The workers and consumers process what is left.
    Draining,
    /// The first watcher watches all keys.
    WatchingIdleRanges,
    Stopped,
}

impl Phase {
    const fn runs(self, role: Role) -> bool {
        matches!(
            (self, role),
            (Self::Running, _)
                | (Self::CatchingUp, Role::Watcher(_))
                | (Self::Draining, Role::Worker | Role::Consumer)
                | (Self::WatchingIdleRanges, Role::Watcher(0))
        )
    }
}

/// What the tasks of the workload share with each other and with the run.
#[derive(Default)]
struct Shared {
    phase: Phase,
    /// The span and the cursor from which each watcher can resume.
    positions: [Option<(KeySpan, WatchCursor)>; WATCHERS],
    locks: locks::Model,
    recipes: recipes::Model,
    producer: messaging::Producer,
    /// The writes that were reported as committed, with their commit timestamps.
    acknowledged: Vec<(Key, Timestamp, Bytes)>,
    /// Trace lines, counters and violations that the run has not collected yet.
    notes: Vec<String>,
    counts: Vec<(&'static str, u64)>,
    violations: Vec<String>,
}

/// One task's access to its gateway and to the state of the workload.
struct Client {
    role: Role,
    store: StoreId,
    router: Router,
    coordinator: Coordinator,
    limits: WatchConfig,
    gc_ttl: Duration,
    /// Whether clock skew may exceed the maximum offset.
    is_skewed: bool,
    /// See `Options::omit_request_ids`.
    omits_request_ids: bool,
    random: Mutex<ChaCha8Rng>,
    shared: Arc<Mutex<Shared>>,
    versions: Arc<Mutex<Versions>>,
}

impl Client {
    async fn run(self) {
        let result = match self.role {
            Role::Watcher(index) => watchers::watch(&self, index).await.map_err(Into::into),
            Role::SlowWriter => watchers::write_slowly(&self).await.map_err(Into::into),
            Role::LockHolder => locks::run_session(&self).await,
            Role::Participant(index) => recipes::participate(&self, index).await,
            Role::Producer => messaging::produce(&self).await,
            Role::Worker => messaging::work(&self).await,
            Role::Consumer => messaging::consume(&self).await,
        };
        let Err(error) = result else { return };
        let is_expected = match error {
            // A range rejects request ids and timestamps that are ahead of its clock.
            CoordinationError::Kv(KvError::Invalid { .. }) => self.is_skewed,
            CoordinationError::Kv(_) | CoordinationError::SessionExpired(_) | CoordinationError::Fenced(_) => true,
            _ => false,
        };
        if is_expected { self.note(&error.to_string()) } else { self.fail(&format!("unexpected error: {error}")) }
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock()
    }

    fn phase(&self) -> Phase {
        self.shared().phase
    }

    fn note(&self, line: &str) {
        self.shared().notes.push(format!("{:?} via {}: {line}", self.role, self.store));
    }

    fn count(&self, name: &'static str, by: usize) {
        self.shared().counts.push((name, by as u64));
    }

    fn fail(&self, violation: &str) {
        self.shared().violations.push(format!("{violation} ({:?} via {})", self.role, self.store));
    }

    /// Returns the true time.
    fn now(&self) -> Duration {
        self.router.clock().mono()
    }

    fn deadline(&self) -> Duration {
        self.now() + TIMEOUT
    }

    fn chance(&self, probability: f64) -> bool {
        self.random.lock().random_bool(probability)
    }

    fn draw(&self, range: Range<u8>) -> u8 {
        self.random.lock().random_range(range)
    }

    fn draw_duration(&self, milliseconds: Range<u64>) -> Duration {
        Duration::from_micros(self.random.lock().random_range(milliseconds.start * 1000..milliseconds.end * 1000))
    }

    /// Sleeps for a random time, unless the run is ending.
    async fn pause(&self, milliseconds: Range<u64>) {
        if self.phase() == Phase::Running {
            self.router.clock().sleep(self.draw_duration(milliseconds)).await;
        }
    }
}

fn name(text: &str) -> Name {
    Name::new(text).expect("the workload's names are valid")
}

/// Returns a user key of this workload. These keys sort after those of the other workloads.
fn own_key(kind: &str, suffix: &[u8]) -> Key {
    keys::user(&[b"x/", kind.as_bytes(), b"/", suffix].concat())
}

fn coordination_keyspace() -> KeySpan {
    KeySpan { start: keys::COORDINATION, end: keys::ETCD }
}

/// Returns the span of all keys that may be watched.
pub(crate) fn watched_keyspace() -> KeySpan {
    KeySpan { start: keys::COORDINATION, end: keys::user(b"y") }
}

/// The state of the workload in one run.
pub(crate) struct CoordinationWorkload {
    shared: Arc<Mutex<Shared>>,
    versions: Arc<Mutex<Versions>>,
    clients: [Slot; ROLES.len()],
    is_skewed: bool,
    omits_request_ids: bool,
}

impl CoordinationWorkload {
    /// Creates the workload. `is_skewed` means that clock skew may exceed the maximum offset, so that sessions may
    /// expire early.
    pub(crate) fn new(world: &World, is_skewed: bool, omits_request_ids: bool) -> Self {
        Self {
            shared: Arc::default(),
            versions: Arc::clone(&world.versions),
            clients: Default::default(),
            is_skewed,
            omits_request_ids,
        }
    }

    pub(crate) fn enter(&self, phase: Phase) {
        self.shared.lock().phase = phase;
    }

    /// Collects what the clients have reported, checks the memory of watches, and starts the tasks that are due.
    pub(crate) fn poll(&mut self, world: &mut World) {
        let mut shared = self.shared.lock();
        shared.notes.drain(..).for_each(|line| world.note(&line));
        shared.counts.drain(..).for_each(|(name, by)| world.trace.add(name, by));
        shared.violations.drain(..).for_each(|violation| world.fail(violation));
        let phase = shared.phase;
        drop(shared);
        watchers::check_memory(world);
        for (index, role) in ROLES.into_iter().enumerate() {
            if self.clients[index].is_due(world.now(), POLL_INTERVAL)
                && phase.runs(role)
                && let Some(client) = self.connect(world, role)
            {
                self.clients[index].start(world, client.store, client.run());
            }
        }
    }

    /// Chooses a random gateway. Returns `None` if all nodes are down.
    fn connect(&self, world: &mut World, role: Role) -> Option<Client> {
        let (store, seed) = (*world.up().choose(&mut world.random)?, world.random.random());
        let node = world.node(store)?;
        Some(Client {
            role,
            store,
            router: node.router.clone(),
            coordinator: node.coordinator.clone(),
            limits: world.hosts[&store].watch,
            gc_ttl: gc_config(world.seed).ttl,
            is_skewed: self.is_skewed,
            omits_request_ids: self.omits_request_ids,
            random: Mutex::new(ChaCha8Rng::seed_from_u64(seed)),
            shared: Arc::clone(&self.shared),
            versions: Arc::clone(&self.versions),
        })
    }

    /// Returns a key of the coordination keyspace that was written recently.
    pub(crate) fn draw_key(&self, random: &mut ChaCha8Rng) -> Option<Key> {
        let (versions, span) = (self.versions.lock(), coordination_keyspace());
        versions.newest_first(&span).take(random.random_range(1..100)).last().map(|position| position.key.clone())
    }

    /// Returns the span and the cursor of each watcher, or `None` for one that has to start a new watch.
    pub(crate) fn watcher_positions(&self) -> Vec<Option<(KeySpan, WatchCursor)>> {
        self.shared.lock().positions.to_vec()
    }

    /// Fails if a client's task is running.
    pub(crate) fn check_stopped(&self) -> Result<(), String> {
        let running = ROLES.iter().zip(&self.clients).find(|(_, slot)| slot.gateway().is_some());
        running.map_or(Ok(()), |(role, _)| Err(format!("the request of a {role:?} does not return")))
    }

    /// Fails if the history violates an invariant, or if a session, task or message is left.
    pub(crate) fn check_history(&self) -> Result<(), String> {
        let (shared, versions) = (self.shared.lock(), self.versions.lock());
        for (key, at, value) in &shared.acknowledged {
            if versions.row_at(key, *at) != Some((*at, value)) {
                return Err(format!("no store has the acknowledged write of {value:?} to {key} at {at}"));
            }
        }
        shared.locks.check_fences(&versions)?;
        shared.locks.check_sessions(&versions, self.is_skewed)?;
        messaging::check(&versions)
    }

    /// Counts the events that no client observes.
    pub(crate) fn count_history(&self, trace: &mut Trace) {
        trace.add("sessions expired", self.shared.lock().locks.abandoned_sessions() as u64);
        trace.add("dead letters", messaging::dead_letters(&self.versions.lock()) as u64);
    }
}
