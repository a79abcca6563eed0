//! The workload of the etcd API, on one or two keyspaces.
//!
//! Each client runs one short task after another, through the endpoints of random nodes. The clients only record what
//! they observe, and `checks::etcd` checks that at the end.

mod leases;
mod requests;
mod watchers;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use flotilla_etcd::protocol::ResponseHeader;
use flotilla_etcd::{EtcdConfig, EtcdError, KeyspaceName, REQUEST_TIMEOUT, Session};
use flotilla_kv::Router;
use flotilla_types::{Key, StoreId};
use parking_lot::Mutex;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::slot::Slot;
use crate::checks::etcd::{Floor, History, Retention, Truth, check_heads};
use crate::node::gc_config;
use crate::runtime::time::MAX_OFFSET;
use crate::world::World;

/// How often the run must call [`EtcdWorkload::poll`].
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A bound on the error of a clock that faults have stepped and sped up beyond the maximum offset.
const EXCESSIVE_SKEW: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Keys,
    Watcher,
    LeaseHolder,
    LockHolder,
    Compactor,
}

const ROLES: [Role; 11] = [
    Role::Keys,
    Role::Keys,
    Role::Keys,
    Role::Watcher,
    Role::Watcher,
    Role::Watcher,
    Role::LeaseHolder,
    Role::LeaseHolder,
    Role::LockHolder,
    Role::LockHolder,
    Role::Compactor,
];
/// The second keyspace has fewer clients, and is only compacted automatically.
const SECOND_ROLES: [Role; 3] = [Role::Keys, Role::Watcher, Role::LeaseHolder];

/// Determines which clients start tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Phase {
    #[default]
    Running,
    /// The watchers read up to the present.
    CatchingUp,
    /// The last revision is compacted.
    Settling,
}

/// What the clients of one keyspace share with each other and with the run.
#[derive(Default)]
struct Shared {
    phase: Phase,
    history: History,
    /// The number of values so far, which makes them unique.
    values: u64,
    recent_lease: i64,
    /// The watchers of each client.
    positions: BTreeMap<usize, watchers::Positions>,
    /// Trace lines and violations that the run has not collected yet.
    notes: Vec<String>,
    violations: Vec<String>,
}

/// One task's access to its endpoint and to the state of its keyspace.
struct Client {
    /// The keyspace and the gateway, for the trace.
    label: String,
    router: Router,
    session: Session,
    random: Mutex<ChaCha8Rng>,
    shared: Arc<Mutex<Shared>>,
}

impl Client {
    async fn run(self, role: Role, slot: usize) {
        match role {
            _ if self.phase() == Phase::Settling => self.compact_everything().await,
            Role::Keys => self.use_keys().await,
            Role::Watcher => self.watch(slot).await,
            Role::LeaseHolder => self.hold_lease().await,
            Role::LockHolder => self.hold_lock().await,
            Role::Compactor => self.compact().await,
        }
    }

    fn with_shared<T>(&self, function: impl FnOnce(&mut Shared) -> T) -> T {
        function(&mut self.shared.lock())
    }

    fn with_history<T>(&self, function: impl FnOnce(&mut History) -> T) -> T {
        function(&mut self.shared.lock().history)
    }

    fn phase(&self) -> Phase {
        self.shared.lock().phase
    }

    fn floor(&self) -> Floor {
        self.shared.lock().history.floor
    }

    fn observe(&self, header: Option<ResponseHeader>) {
        self.with_history(|it| it.floor.revision = it.floor.revision.max(header.unwrap_or_default().revision));
    }

    fn note(&self, line: &str) {
        self.shared.lock().notes.push(format!("{} at {:.6}: {line}", self.label, self.now().as_secs_f64()));
    }

    fn fail(&self, violation: &str) {
        self.shared.lock().violations.push(format!("{violation} ({})", self.label));
    }

    /// Fails unless a fault explains `error`, or it is one of `expected`.
    fn expect(&self, error: &EtcdError, expected: &[EtcdError]) {
        let is_fault =
            matches!(error, EtcdError::Unavailable(_) | EtcdError::Ambiguous) || *error == EtcdError::NO_SPACE;
        if is_fault || expected.contains(error) {
            self.note(&error.to_string());
        } else {
            self.fail(&format!("unexpected error: {error}"));
        }
    }

    /// Returns the true time.
    fn now(&self) -> Duration {
        self.router.clock().mono()
    }

    /// Some deadlines are so short that they leave the outcome of a write unknown without any fault.
    fn deadline(&self) -> Duration {
        self.now() + if self.chance(0.03) { self.draw_duration(0..30) } else { REQUEST_TIMEOUT }
    }

    fn chance(&self, probability: f64) -> bool {
        self.random.lock().random_bool(probability)
    }

    fn draw(&self, range: Range<i64>) -> i64 {
        self.random.lock().random_range(range)
    }

    fn draw_duration(&self, milliseconds: Range<u64>) -> Duration {
        Duration::from_micros(self.random.lock().random_range(milliseconds.start * 1000..milliseconds.end * 1000))
    }

    async fn sleep(&self, milliseconds: Range<u64>) {
        self.router.clock().sleep(self.draw_duration(milliseconds)).await;
    }

    /// Sleeps for a random time, unless the run is ending.
    async fn pause(&self, milliseconds: Range<u64>) {
        if self.phase() == Phase::Running {
            self.sleep(milliseconds).await;
        }
    }
}

struct Keyspace {
    name: KeyspaceName,
    shared: Arc<Mutex<Shared>>,
    clients: Vec<(Role, Slot)>,
}

impl Keyspace {
    fn new(name: &str, roles: &[Role]) -> Self {
        let clients = roles.iter().map(|role| (*role, Slot::default())).collect();
        Self { name: name.parse().expect("the name is valid"), shared: Arc::default(), clients }
    }

    fn starts_tasks(&self, slot: usize) -> bool {
        let (shared, role) = (self.shared.lock(), self.clients[slot].0);
        match shared.phase {
            Phase::Running => true,
            Phase::CatchingUp => {
                role == Role::Watcher && shared.positions.get(&slot).is_none_or(|it| !it.has_caught_up)
            }
            Phase::Settling => slot == 0,
        }
    }
}

/// The state of the workload in one run.
pub(crate) struct EtcdWorkload {
    keyspaces: Vec<Keyspace>,
    /// This store has no endpoints, but may run sequencers.
    without_endpoints: Option<StoreId>,
    retention: Retention,
}

/// Chooses thresholds that are mostly so low that a few dozen keys take the paths of a large keyspace.
pub(crate) fn draw_config(random: &mut ChaCha8Rng) -> EtcdConfig {
    let mut choose = |values: [usize; 3]| values[random.random_range(0..values.len())];
    let milliseconds = |count: usize| Duration::from_millis(count as u64);
    EtcdConfig {
        log_bytes: choose([0, 16 << 10, 1 << 20]),
        cache_bytes: choose([0, 3 << 10, 1 << 20]),
        backlog_bytes: choose([16 << 10, 64 << 10, 1 << 20]),
        checkpoint_bytes: choose([1 << 10, 8 << 10, 64 << 10]),
        checkpoint_interval: milliseconds(choose([100, 500, 2000])),
        bulk_delete_bytes: choose([1 << 10, 4 << 10, 1 << 20]),
        page_bytes: choose([300, 2000, 1 << 20]),
        maintenance_interval: milliseconds(choose([500, 1000, 5000])),
        progress_interval: milliseconds(1000),
        ..EtcdConfig::default()
    }
}

impl EtcdWorkload {
    /// Creates the workload, and configures the nodes. `is_skewed` means that clock skew may exceed the maximum offset.
    pub(crate) fn new(world: &mut World, config: EtcdConfig, is_skewed: bool) -> Self {
        world.configure_etcd(config);
        let mut keyspaces = vec![Keyspace::new("default", &ROLES)];
        keyspaces.extend(world.random.random_bool(0.3).then(|| Keyspace::new("second", &SECOND_ROLES)));
        let without_endpoints = world.random.random_bool(0.4).then(|| StoreId(world.random.random_range(1..=3)));
        let skew = if is_skewed { EXCESSIVE_SKEW } else { 2 * MAX_OFFSET };
        Self { keyspaces, without_endpoints, retention: Retention { gc_ttl: gc_config(world.seed).ttl, skew } }
    }

    /// Collects what the clients have reported, and starts the tasks that are due.
    pub(crate) fn poll(&mut self, world: &mut World) {
        let mut gateways = world.up();
        gateways.retain(|store| Some(*store) != self.without_endpoints);
        for keyspace in &mut self.keyspaces {
            let mut shared = keyspace.shared.lock();
            shared.notes.drain(..).for_each(|line| world.note(&line));
            shared.violations.drain(..).for_each(|violation| world.fail(violation));
            drop(shared);
            for slot in 0..keyspace.clients.len() {
                if keyspace.clients[slot].1.is_due(world.now(), POLL_INTERVAL)
                    && keyspace.starts_tasks(slot)
                    && let Some(store) = gateways.choose(&mut world.random).copied()
                    && let Some(session) = world.etcd_session(store, &keyspace.name)
                    && let Some(router) = world.node(store).map(|node| node.router.clone())
                {
                    let (label, shared) = (format!("etcd {} via {store}", keyspace.name), Arc::clone(&keyspace.shared));
                    let random = Mutex::new(ChaCha8Rng::seed_from_u64(world.random.random()));
                    let (role, task) = &mut keyspace.clients[slot];
                    task.start(world, store, Client { label, router, session, random, shared }.run(*role, slot));
                }
            }
        }
    }

    /// Returns the head of a keyspace, or one of its rows that was written recently.
    pub(crate) fn draw_key(&self, world: &mut World) -> Option<Key> {
        let name = &self.keyspaces.choose(&mut world.random)?.name;
        if world.random.random_bool(0.4) {
            return Some(name.head_key());
        }
        let (versions, span) = (world.versions.lock(), name.span());
        versions.newest_first(&span).take(world.random.random_range(1..100)).last().map(|position| position.key.clone())
    }

    /// Checks the part of E1 that holds at any time.
    pub(crate) fn check_heads(&self, world: &World) -> Result<(), String> {
        self.keyspaces.iter().try_for_each(|keyspace| check_heads(&keyspace.name, &world.versions.lock()))
    }

    /// Lets the clients finish their tasks, and the watchers catch up.
    pub(crate) fn stop(&self) {
        self.keyspaces.iter().for_each(|keyspace| keyspace.shared.lock().phase = Phase::CatchingUp);
    }

    /// Takes the next step after [`Self::stop`]. Fails until all clients have returned and the keyspaces have settled.
    pub(crate) fn settle(&self, world: &World) -> Result<(), String> {
        for keyspace in self.keyspaces.iter().filter(|keyspace| keyspace.shared.lock().phase != Phase::Settling) {
            for (slot, (role, task)) in keyspace.clients.iter().enumerate() {
                if task.gateway().is_some() || keyspace.starts_tasks(slot) {
                    return Err(format!("the etcd client {role:?} of {} does not finish", keyspace.name));
                }
            }
            keyspace.shared.lock().phase = Phase::Settling;
        }
        let versions = world.versions.lock();
        for Keyspace { name, .. } in &self.keyspaces {
            Truth::read(name, &versions, self.retention)?.check_settled(name, &versions)?;
        }
        let mut nodes = world.hosts.values().filter_map(|host| Some((host.store, host.node.as_ref()?)));
        let busy = nodes.find(|(_, node)| node.etcd.budget.used() > 0);
        busy.map_or(Ok(()), |(store, _)| Err(format!("{store} keeps the memory of etcd clients that have gone")))
    }

    /// Checks the histories of the keyspaces, and closes their endpoints.
    pub(crate) fn finish(self, world: &mut World) -> Result<(), String> {
        world.close_etcd_endpoints();
        for Keyspace { name, shared, .. } in &self.keyspaces {
            let truth = Truth::read(name, &world.versions.lock(), self.retention)?;
            let checked = truth.check(&shared.lock().history, &mut world.trace);
            checked.map_err(|violation| format!("{violation} (in the etcd keyspace {name})"))?;
        }
        Ok(())
    }
}
