//! The SQL workload: writes and random schema changes on the same tables, through sessions on random nodes.
//!
//! ```text
//!  accounts (id, balance)                            transfers keep the total constant
//!  ledger   (id, source, target, amount, ticket)     one row for each writing transaction; `ticket` is a nextval
//!  parents  (id, code)                               `code` is unique
//!  children (id, parent, other, tag, size, writer)   `parent` is a foreign key; schema changes add and drop
//!                                                    constraints on `other`, `tag` and `size`, which writers violate
//! ```
//!
//! Clients record the responses they receive in a [`Model`]. Audits read all tables and the catalog in one snapshot,
//! and compare them with it. `checks::sql` has the checks that apply after healing.
//!
//! Further clients race for foreign keys and unique values in tables of their own (`constraints`), and
//! load rows into an empty table (`loads`).

mod audit;
mod client;
mod constraints;
mod loads;
mod model;
mod schema_changes;
mod writes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_system::jobs::JobId;
use flotilla_types::StoreId;
use parking_lot::Mutex;
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;

use self::client::{Client, Gateway};
use self::constraints::{Family, RACERS};
use self::model::Model;
use self::schema_changes::Template;
use super::slot::Slot;
use crate::world::World;

/// The kind of the jobs that build indexes.
pub(crate) const INDEX_BUILD: &str = "sql_build_index";
/// Interval between reads of the unfinished jobs. A node that owns a job for less time may go unnoticed.
const JOB_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Probability that the first owner of an index build is crashed.
const OWNER_CRASH_PROBABILITY: f64 = 0.3;

/// What a client does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// Creates the tables, and then changes their schema.
    FirstSchemaChanger,
    SchemaChanger,
    Writer,
    Loader,
    Checker,
    /// Runs an audit as soon as a schema change has been acknowledged.
    SchemaChecker,
}

const ROLES: [Role; 10] = [
    Role::FirstSchemaChanger,
    Role::SchemaChanger,
    Role::Writer,
    Role::Writer,
    Role::Writer,
    Role::Writer,
    Role::Loader,
    Role::Loader,
    Role::Checker,
    Role::SchemaChecker,
];

/// Number of families of tables, each of which has its own races.
const FAMILIES: usize = 2;
/// One client for each role, and then those of the families.
const CLIENTS: usize = ROLES.len() + FAMILIES * RACERS;

/// What the tasks of the workload share with each other and with the run.
#[derive(Default)]
struct Shared {
    model: Model,
    /// The kinds of object that this run creates and drops.
    templates: Vec<&'static Template>,
    families: Vec<Family>,
    has_regions: bool,
    has_tables: bool,
    is_ending: bool,
    wants_audit: bool,
    /// The client that last sent `COMMIT` as a message of its own.
    committing: Option<usize>,
    /// Trace lines, counters, violations and owners of index builds that the run has not collected yet.
    notes: Vec<String>,
    counts: Vec<&'static str>,
    violations: Vec<String>,
    build_owners: Vec<(JobId, StoreId)>,
    /// Errors that are violations unless they were near a fault, each with the start of its transaction.
    fault_errors: Vec<(Duration, String)>,
}

/// The state of the SQL workload of one run.
pub(crate) struct SqlWorkload {
    shared: Arc<Mutex<Shared>>,
    clients: [Slot; CLIENTS],
    /// For each family, whether a race is next, and not the check of the last one.
    is_race_next: [bool; FAMILIES],
    job_poller: Slot,
    /// The last known owner of each index build.
    build_owners: BTreeMap<JobId, StoreId>,
}

impl SqlWorkload {
    /// `has_real_time_order` is false if clock skew may exceed the maximum offset. A read may then miss a commit that
    /// was acknowledged shortly before. `has_regions` says whether each of three regions has two stores.
    pub(crate) fn new(random: &mut ChaCha8Rng, has_real_time_order: bool, has_regions: bool) -> Self {
        let (model, templates) = (Model::new(has_real_time_order), schema_changes::draw_templates(random));
        let families = (0..FAMILIES).map(|number| Family::draw(number, has_regions, random)).collect();
        Self {
            shared: Arc::new(Mutex::new(Shared { model, templates, families, has_regions, ..Shared::default() })),
            clients: Default::default(),
            is_race_next: [true; FAMILIES],
            job_poller: Slot::default(),
            build_owners: BTreeMap::new(),
        }
    }

    /// Collects what the clients have reported, and starts the sessions that are due. Called after every event.
    pub(crate) fn poll(&mut self, world: &mut World, is_ending: bool, may_crash: bool) {
        self.shared.lock().is_ending = is_ending;
        self.collect(world, may_crash);
        for (client, role) in ROLES.into_iter().enumerate() {
            let pause = Duration::from_millis(if role == Role::SchemaChecker { 0 } else { 50 });
            if self.clients[client].is_due(world.now(), pause)
                && !is_ending
                && self.has_work(role)
                && let Some(gateway) = self.draw_gateway(world)
            {
                self.clients[client].start(world, gateway.store, run_session(gateway, client, role));
            }
        }
        (0..FAMILIES).for_each(|family| self.poll_family(world, family, is_ending));
        if self.job_poller.is_due(world.now(), JOB_POLL_INTERVAL)
            && let Some(gateway) = self.draw_gateway(world)
        {
            self.job_poller.start(world, gateway.store, poll_jobs(gateway));
        }
    }

    /// Starts the next race of a family, or the check of the last one, once all of its clients have finished.
    fn poll_family(&mut self, world: &mut World, number: usize, is_ending: bool) {
        let first = ROLES.len() + number * RACERS;
        let mut are_due = true;
        for slot in &mut self.clients[first..first + RACERS] {
            are_due &= slot.is_due(world.now(), Duration::from_millis(20));
        }
        if !are_due || is_ending || !self.shared.lock().has_tables {
            return;
        }
        let is_race = self.is_race_next[number];
        let sessions = if is_race { RACERS } else { 1 };
        for racer in 0..sessions {
            let Some(gateway) = self.draw_gateway(world) else { return };
            let (id, family) = (first + racer, self.shared.lock().families[number].clone());
            self.is_race_next[number] = !is_race;
            self.clients[id].start(world, gateway.store, async move {
                let Ok(mut client) = Client::connect(gateway, id, is_race).await else { return };
                // The client has reported any unexpected error.
                let _ = if is_race { family.race(&mut client, racer).await } else { family.prepare(&mut client).await };
            });
        }
    }

    fn has_work(&self, role: Role) -> bool {
        let mut shared = self.shared.lock();
        match role {
            Role::FirstSchemaChanger => true,
            Role::SchemaChecker => std::mem::take(&mut shared.wants_audit),
            Role::SchemaChanger | Role::Writer | Role::Loader | Role::Checker => shared.has_tables,
        }
    }

    fn draw_gateway(&self, world: &mut World) -> Option<Gateway> {
        let store = *world.up().choose(&mut world.random)?;
        let services = world.services(store)?.clone();
        // The SQL port accepts no login while its node has no clock, as before the first fsync of a new store.
        services.router.clock().now().ok()?;
        Some(Gateway { store, services, shared: Arc::clone(&self.shared), seed: world.random.random() })
    }

    fn collect(&mut self, world: &mut World, may_crash: bool) {
        let mut shared = self.shared.lock();
        shared.notes.drain(..).for_each(|line| world.note(&line));
        shared.counts.drain(..).for_each(|name| world.trace.count(name));
        shared.violations.drain(..).for_each(|violation| world.fail(format!("SQL: {violation}")));
        for (began, line) in shared.fault_errors.drain(..) {
            // In some seeds, every split and every transfer loses locks as a crash does.
            let is_injected = !world.hands_over_locks && line.contains("due to a lock that was lost");
            if !is_injected && !world.is_near_fault(began) {
                world.fail(format!("SQL: no fault explains the error of {line}"));
            }
        }
        let owners = std::mem::take(&mut shared.build_owners);
        drop(shared);
        for (job, owner) in owners {
            match self.build_owners.insert(job, owner) {
                Some(last) if last != owner => world.trace.count("SQL index builds resumed on another node"),
                None if may_crash && world.random.random_bool(OWNER_CRASH_PROBABILITY) => {
                    world.trace.count("crashes during an index build");
                    world.crash_and_restart(owner);
                }
                _ => {}
            }
        }
    }

    /// Returns the client that has sent `COMMIT` since the last call, with its gateway.
    pub(crate) fn take_committing(&mut self) -> Option<(usize, StoreId)> {
        let client = self.shared.lock().committing.take()?;
        Some((client, self.clients[client].gateway()?))
    }

    /// Returns a statement that reads and writes without changing the model, once the tables exist.
    pub(crate) fn probe(&self) -> Option<&'static str> {
        self.shared.lock().has_tables.then_some("UPDATE accounts SET balance = balance WHERE id = 1")
    }

    /// Returns the clients that have a session.
    pub(crate) fn connected_clients(&self) -> Vec<usize> {
        (0..CLIENTS).filter(|client| self.clients[*client].gateway().is_some()).collect()
    }

    /// Returns a random node, and a task for it that audits everything. It must run when all sessions and jobs have
    /// ended. Its error says why it could not finish.
    pub(crate) fn final_audit(
        &self,
        world: &mut World,
    ) -> Option<(StoreId, impl Future<Output = Result<(), String>> + Send + use<>)> {
        let gateway = self.draw_gateway(world)?;
        Some((gateway.store, async move {
            let audit = async {
                let mut client = Client::connect(gateway, CLIENTS, false).await?;
                schema_changes::create_tables(&mut client).await?;
                audit::run_final(&mut client).await
            };
            audit.await.map_err(|error| error.to_string())
        }))
    }
}

/// Connects, and runs a few operations. The client has reported any unexpected error, so errors are ignored here.
async fn run_session(gateway: Gateway, id: usize, role: Role) {
    let has_tables = gateway.shared.lock().has_tables;
    let Ok(mut client) = Client::connect(gateway, id, has_tables).await else { return };
    if !has_tables {
        let _ = schema_changes::create_tables(&mut client).await;
        return;
    }
    match role {
        Role::FirstSchemaChanger | Role::SchemaChanger => {
            schema_changes::pause(&mut client).await;
            if !client.is_ending() {
                let _ = schema_changes::run_one(&mut client).await;
            }
        }
        Role::Writer => drop(writes::run_several(&mut client).await),
        Role::Loader => {
            client.pause(2000).await;
            if !client.is_ending() {
                let _ = loads::run_one(&mut client).await;
            }
        }
        Role::Checker => {
            client.pause(2000).await;
            let _ = audit::run(&mut client).await;
        }
        Role::SchemaChecker => drop(audit::run(&mut client).await),
    }
}

/// Reports the owners of the running index builds.
async fn poll_jobs(Gateway { services, shared, .. }: Gateway) {
    let jobs = services.jobs.unfinished(services.deadline()).await.unwrap_or_default();
    let builds = jobs.iter().filter(|job| job.kind == INDEX_BUILD);
    shared.lock().build_owners.extend(builds.filter_map(|job| Some((job.id, StoreId::from(job.lease?.node)))));
}
