//! The environment in which a job evaluates the expressions of a table.

use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::Clock;
use flotilla_sql_exec::catalog::TxnCatalog;
use flotilla_sql_functions::context::{
    Caller, Environment, EnvironmentFields, JobMemory, SessionState, Settings, TIME_SLICE, Turns, WorkMeter,
    grow_for_job,
};
use flotilla_sql_planner::introspection;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{Header, Oid, Statistics};
use flotilla_sql_types::value::BaseType;
use flotilla_system::auth;
use flotilla_types::budget::Reservation;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand_chacha::ChaCha12Rng;

/// Returns the environment for one step of a job on the table with the header `table`. The step has the memory of a
/// statement with the default settings, from the share of the table's owner, and fails with SQLSTATE 53200 if the node
/// evicts it.
pub(crate) fn job_environment(catalog: &TxnCatalog, table: &Header) -> Environment {
    let (snapshot, settings) = (catalog.snapshot(), Settings::default());
    let job = catalog.catalog().memory().begin_job(&table.owner);
    let memory = job.budget.for_statement(settings.statement_memory);
    let (clock, turns) = (catalog.catalog().router().clock(), catalog.catalog().scheduler().turns(&table.owner));
    let (work, slice_start) = (WorkMeter::new(Arc::clone(&turns)), Mutex::new(clock.mono()));
    let temporaries = Mutex::new(catalog.catalog().memory().temporaries.share(&job.budget.consumer()).reservation());
    // Index expressions are immutable, so they depend on no user, setting, time or random number. Those fields have
    // placeholder values.
    Environment::new(EnvironmentFields {
        database: snapshot.get(table.parent).map_or(Oid::NONE, |schema| schema.header().parent),
        snapshot,
        statistics: Statistics::default(),
        later: None,
        awaits_repair: false,
        user: auth::ROOT.into(),
        session_user: auth::ROOT.into(),
        roles: Arc::new(auth::Catalog::builtin()),
        settings: Arc::new(settings),
        transaction_time: 0,
        statement_time: 0,
        clock: Arc::clone(clock),
        rng: Arc::new(Mutex::new(ChaCha12Rng::seed_from_u64(0))),
        memory: job.budget.clone(),
        statement_memory: memory,
        spill: catalog.catalog().memory().spill.account(&job.budget.consumer()),
        caller: Arc::new(JobCaller { memory: job, temporaries, clock: Arc::clone(clock), turns, slice_start }),
        work,
    })
}

/// Accounts for the memory and the CPU time of a job.
struct JobCaller {
    memory: Arc<JobMemory>,
    /// The temporary memory reserved since the last check for cancellation. That of a job is not measured.
    temporaries: Mutex<Reservation>,
    clock: Arc<dyn Clock>,
    turns: Arc<Turns>,
    /// When the step began, or last released its thread, on the monotonic clock.
    slice_start: Mutex<Duration>,
}

impl JobCaller {
    /// Releases the thread after each time slice, and fails if the step must end.
    fn check_running(&self) -> Result<()> {
        let slice_end = *self.slice_start.lock() + TIME_SLICE;
        if self.clock.mono() >= slice_end {
            self.turns.release_thread(&|| self.memory.check().is_err());
            *self.slice_start.lock() = self.clock.mono();
        }
        self.memory.check()
    }
}

impl Caller for JobCaller {
    fn session(&self) -> Option<&dyn SessionState> {
        None
    }

    fn reserve_temporary(&self, bytes: usize) -> Result<()> {
        // A step must not fail for a small amount while other statements of the owner hold the memory.
        const SMALL_BYTES: usize = 128 << 10;
        let grown = grow_for_job(&mut self.temporaries.lock(), bytes);
        if bytes > SMALL_BYTES {
            grown?;
        }
        self.check_running()
    }

    fn check_canceled(&self) -> Result<()> {
        self.temporaries.lock().resize(0);
        self.check_running()
    }

    fn object_oid(&self, kind: BaseType, name: &str, env: &Environment) -> Result<u32> {
        introspection::object_oid(kind, name, env)
    }

    fn object_name(&self, kind: BaseType, oid: u32, env: &Environment) -> Option<String> {
        introspection::object_name(kind, oid, env)
    }
}
