//! The environment in which a job evaluates the expressions of a table.

use std::sync::Arc;

use flotilla_system::auth;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand_chacha::ChaCha12Rng;

use crate::catalog::TxnCatalog;
use crate::context::{Environment, JobMemory, SessionState, SessionTable, Settings, WorkMeter};
use crate::error::Result;
use crate::introspection;
use crate::schema::{Header, Oid};
use crate::value::{BaseType, Datum};

/// Returns the environment for one step of a job on the table with the header `table`. The step has the memory of a
/// statement with the default settings, from the share of the table's owner, and fails with SQLSTATE 53200 if the node
/// evicts it.
pub(crate) fn job_environment(catalog: &TxnCatalog, table: &Header) -> Environment {
    let (snapshot, settings) = (catalog.snapshot(), Settings::default());
    let job = catalog.catalog().memory().begin_job(&table.owner);
    let memory = job.budget.for_statement(settings.statement_memory);
    // Index expressions are immutable, so they depend on no user, setting, time or random number. Those fields have
    // placeholder values.
    Environment {
        database: snapshot.get(table.parent).map_or(Oid::NONE, |schema| schema.header().parent),
        snapshot,
        later: None,
        user: auth::ROOT.into(),
        session_user: auth::ROOT.into(),
        roles: Arc::new(auth::Catalog::builtin()),
        settings: Arc::new(settings),
        transaction_time: 0,
        statement_time: 0,
        clock: Arc::clone(catalog.catalog().router().clock()),
        rng: Arc::new(Mutex::new(ChaCha12Rng::seed_from_u64(0))),
        memory: job.budget.clone(),
        statement_memory: memory,
        session: Arc::new(JobSession(job)),
        work: WorkMeter::default(),
    }
}

/// The session of a job, which has no state except for its memory.
struct JobSession(Arc<JobMemory>);

impl SessionState for JobSession {
    fn process_id(&self) -> i32 {
        0
    }

    fn check_canceled(&self) -> Result<()> {
        self.0.check()
    }

    fn rows(&self, _: SessionTable, _: &Environment) -> Vec<Vec<Datum>> {
        Vec::new()
    }

    fn object_oid(&self, kind: BaseType, name: &str, env: &Environment) -> Result<u32> {
        introspection::object_oid(kind, name, env)
    }

    fn object_name(&self, kind: BaseType, oid: u32, env: &Environment) -> Option<String> {
        introspection::object_name(kind, oid, env)
    }
}
