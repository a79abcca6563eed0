//! Runs plans.
//!
//! [`Execution`] drives a tree of `operators`, which pull rows from their inputs one at a time and read from the KV
//! layer in batches. The changes of a statement go to `write`, which keeps them from its reads.
//!
//! The operators borrow the plan, so both live in one future that the `Execution` owns. That future only runs while a
//! batch of rows is requested, and it pauses only at the points that `output` describes. A suspended portal is
//! therefore in no step of the transaction, which other statements can use. At most, its scans have requested rows
//! ahead.

pub mod catalog_reads;
pub mod copy;
mod explain;
mod moves;
mod operators;
mod output;
pub mod regions;
pub mod write;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Poll;

use flotilla_sql_functions::context::{ActivityQuery, Environment, LaterCatalog, MemoryBudget};
use flotilla_sql_functions::functions::Effect;
use flotilla_sql_planner::plan::{Expr, Inputs, Interrupt, Plan, Results, Statement, Work};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{Privilege, Table};
use flotilla_sql_types::value::Datum;
use flotilla_types::{Isolation, Key};
use futures::future::BoxFuture;

pub use self::explain::{ExplainOptions, explain};
use self::operators::{Demand, Node, Runtime};
pub use self::operators::{ProgramHeader, run_program};
pub use self::output::RowBatch;
use self::output::{Mode, Output};
use crate::catalog::{LockMode, RowUse, TxnCatalog};
use crate::spill::{RowReader, RowStore};
use crate::transaction::Transaction;

/// The memory of any execution, and that for each variable: its slot and its part of the operators, in bytes.
const EXECUTION_BYTES: usize = 4 << 10;
const VARIABLE_BYTES: usize = 128;
/// The memory of an operator without its variables, in bytes.
const OPERATOR_BYTES: usize = 512;
/// The size of a `RETURNING` result that the session certainly holds back until the commit, in bytes.
const HELD_RESULT_BYTES: usize = 4 << 10;

/// What the execution of a statement uses. Cloning is cheap.
#[derive(Clone)]
pub struct ExecContext {
    pub env: Environment,
    pub catalog: TxnCatalog,
    /// The same as `env.statement_memory`.
    pub memory: MemoryBudget,
    pub deferred: write::DeferredChecks,
    pub effects: Arc<dyn Effects>,
    /// The number of rows in the statement's `VALUES` list, or 0. It predicts the calls of `nextval`.
    pub listed_rows: usize,
    /// Whether this is the first attempt of a statement that the session repeats if it fails before its first row.
    pub is_restartable: bool,
}

impl ExecContext {
    pub fn txn(&self) -> &Transaction {
        self.catalog.txn()
    }

    /// Evaluates an expression without subqueries or parameters, such as a default. `Var(i)` is `row[i]`.
    pub async fn evaluate_on_row(&self, expr: &Expr, row: &[Datum]) -> Result<Datum> {
        self.env.work.yield_if_due().await;
        let mut results = Results::default();
        loop {
            let request = match expr
                .evaluate(Inputs { slots: row, parameters: &[], env: &self.env, in_lists: None }, &mut results)
            {
                Ok(value) => return Ok(value),
                Err(Interrupt::Error(error)) => return Err(error),
                Err(Interrupt::Request(request)) => request,
            };
            let Work::Effect(effect, args) = request.work else { return Err(SqlError::unsupported("a subquery here")) };
            results.insert(request.node, self.effects.call(effect, args, self).await?);
        }
    }

    /// Collects what the views and functions of a statement show of the other nodes.
    async fn collect_activity(&self, statement: &Statement) -> Result<()> {
        match self.env.caller.session().filter(|_| statement.activity != ActivityQuery::default()) {
            Some(session) => session.collect_activity(statement.activity).await,
            None => Ok(()),
        }
    }

    /// Checks the privileges of a statement, and declares the relations that it uses.
    pub async fn authorize(&self, statement: &Statement) -> Result<()> {
        // An administrator's read of the past has no current privileges, but a view reads as its owner.
        let is_admin = |role: &str| self.env.roles.is_admin(role);
        let mut current = None;
        if !statement.accesses.iter().all(|access| access.role.as_deref().is_none_or(is_admin))
            && is_admin(&self.env.user)
        {
            let later = Box::pin(self.catalog.later(self.txn().deadline())).await?;
            current = Some(self.env.with(|env| env.later = later));
        }
        let env = current.as_ref().unwrap_or(&self.env);
        for access in &statement.accesses {
            // Virtual tables have no descriptor, and everyone may read them.
            let Some(descriptor) = self.env.snapshot.get(access.relation) else { continue };
            let role = access.role.as_deref().unwrap_or(&self.env.user);
            env.check_column_privileges(role, descriptor, access.privilege, &access.columns)?;
            let mode = match access.privilege {
                Privilege::Select => LockMode::AccessShare,
                _ if operators::modifies(&statement.plan) => LockMode::RowExclusive,
                _ => LockMode::RowShare,
            };
            self.catalog.use_for_statement(access.relation, mode).await?;
        }
        if self.catalog.is_newer_than_snapshot() {
            Box::pin(self.prepare_newer_tables(statement)).await
        } else {
            Ok(())
        }
    }

    /// Calls `TxnCatalog::prepare_use` for each relation of `statement`. Fails if that needs a new plan.
    async fn prepare_newer_tables(&self, statement: &Statement) -> Result<()> {
        let (mut uses, mut substitute) = (BTreeMap::new(), None);
        for access in &statement.accesses {
            let new = match access.privilege {
                Privilege::Select => RowUse::Read,
                Privilege::Insert => RowUse::Insert,
                _ => RowUse::Change,
            };
            let row_use = uses.entry(access.relation).or_insert(new);
            *row_use = if *row_use == new { new } else { RowUse::Change };
        }
        // The uses that may move the snapshot come first, because a substitute keeps it from moving.
        let (reads, writes): (Vec<_>, Vec<_>) = uses.into_iter().partition(|(_, row_use)| *row_use == RowUse::Read);
        for (id, row_use) in writes.into_iter().chain(reads) {
            substitute = self.catalog.prepare_use(id, row_use).await?.or(substitute);
        }
        substitute.map_or(Ok(()), |table| Err(self.catalog.plan_again(table)))
    }

    /// Returns the environment in which virtual tables are computed, if it differs from that of the statement.
    pub(crate) async fn listing_env(&self) -> Result<Option<Environment>> {
        let Some(snapshot) = Box::pin(self.catalog.listed()).await? else { return Ok(None) };
        let later = Some(LaterCatalog { snapshot: self.catalog.snapshot(), as_of: None });
        Ok(Some(self.env.with(|env| (env.snapshot, env.later) = (snapshot, later))))
    }
}

/// Executes the functions that have an [`Effect`], and creates the jobs of loads. The session implements it.
pub trait Effects: Send + Sync {
    fn call<'a>(&'a self, effect: Effect, args: Vec<Datum>, context: &'a ExecContext) -> BoxFuture<'a, Result<Datum>>;

    /// Allows writes outside the transaction to the new storage of the indexes at `positions`, by making sure that they
    /// are discarded unless it commits a descriptor with that storage. `split_like` is an earlier descriptor, whose
    /// range boundaries the storage should get.
    fn reserve_storage<'a>(
        &'a self,
        table: &'a Table,
        positions: &'a [usize],
        split_like: Option<&'a Table>,
        context: &'a ExecContext,
    ) -> BoxFuture<'a, Result<()>>;

    /// Tries to start a range at each of the ascending `keys`, and to spread those ranges over the nodes.
    fn split_ranges<'a>(&'a self, keys: &'a [Key]) -> BoxFuture<'a, ()>;
}

/// A running statement. It owns all its state, so a portal can keep it between two messages.
pub struct Execution {
    /// `None` once the plan has ended.
    task: Option<BoxFuture<'static, Result<()>>>,
    statement: Arc<Statement>,
    output: Arc<Output>,
    memory: MemoryBudget,
}

impl Execution {
    /// Checks the privileges of `statement`, calls `use_relation`, and prepares to run it.
    pub async fn start(statement: Arc<Statement>, parameters: Vec<Datum>, mut context: ExecContext) -> Result<Self> {
        context.authorize(&statement).await?;
        context.collect_activity(&statement).await?;
        context.listed_rows = listed_rows(&statement.plan);
        let mode = if context.txn().isolation() == Isolation::ReadCommitted { Mode::Held } else { Mode::Open };
        let (output, memory) = (Arc::new(Output::new(mode, &context.memory)), context.memory.clone());
        let (plan, rows) = (Arc::clone(&statement), Arc::clone(&output));
        // The future of a function would hold two copies of each argument that it owns.
        let task = flotilla_kv::pin_in_place(move || async move { run(&plan, &parameters, &context, &rows).await });
        Ok(Self { task: Some(task), statement, output, memory })
    }

    /// Returns between 1 and `rows_max` more rows, with the values of the output columns, or `None` at the end. A
    /// statement that modifies data runs to its end, including its constraint checks, in the first call. Without
    /// `RETURNING` it returns no rows.
    pub async fn next_batch(&mut self, rows_max: usize) -> Result<Option<Vec<Vec<Datum>>>> {
        Ok(self.next_of(usize::MAX, rows_max).await?.map(RowBatch::into_rows))
    }

    /// Like [`Self::next_batch`], for a client that may never ask for more than `wanted` further rows, which must not
    /// be 0. The statement has no effects for the rows after those.
    pub async fn next_of(&mut self, wanted: usize, rows_max: usize) -> Result<Option<RowBatch>> {
        self.advance(wanted, rows_max.max(1)).await?;
        Ok(Some(self.output.take()).filter(|rows| !rows.is_empty()))
    }

    /// Returns whether the plan has ended, and all its rows have been returned.
    pub fn is_exhausted(&self) -> bool {
        self.task.is_none() && self.output.is_empty()
    }

    /// Runs a new READ COMMITTED statement to a point after which no concurrent write can make it fail. Call this for a
    /// cursor while its statement can still be repeated.
    pub async fn settle(&mut self) -> Result<()> {
        if self.output.mode() == Mode::Held { self.advance(0, 0).await } else { Ok(()) }
    }

    /// Tries to make a paused statement that locks rows independent of the transaction's later statements, by reading
    /// its remaining rows without locking them. Returns whether it is independent.
    pub async fn detach(&mut self) -> Result<bool> {
        if self.task.is_some() && self.output.mode() == Mode::Open && operators::is_detachable(&self.statement.plan) {
            self.output.set_mode(Mode::Detaching);
            self.advance(0, 0).await?;
        }
        Ok(self.output.mode() == Mode::Detached)
    }

    /// Runs the task until it pauses or ends.
    async fn advance(&mut self, wanted: usize, rows_max: usize) -> Result<()> {
        let output = &self.output;
        output.request(rows_max, wanted);
        let Some(task) = &mut self.task else { return Ok(()) };
        let outcome = std::future::poll_fn(|context| match task.as_mut().poll(context) {
            Poll::Pending if output.is_ready() => Poll::Ready(None),
            poll => poll.map(Some),
        });
        let Some(result) = outcome.await else { return Ok(()) };
        self.task = None;
        self.memory.release_unused();
        result
    }

    /// Returns the number of rows that the statement has affected or, for a `SELECT`, computed so far.
    pub fn row_count(&self) -> u64 {
        self.output.row_count()
    }
}

/// Returns the number of rows in the `VALUES` list from which `plan` takes its rows, or 0 if there is none.
fn listed_rows(plan: &Plan) -> usize {
    match plan {
        Plan::Values { rows, .. } => rows.len(),
        Plan::Compute { input, .. } | Plan::With { input, .. } => listed_rows(input),
        Plan::Modify(modify) => listed_rows(&modify.input),
        _ => 0,
    }
}

/// Returns the size with which `value` counts towards [`HELD_RESULT_BYTES`].
fn result_bytes(value: &Datum) -> usize {
    match value {
        // The text of these can be far larger than the value.
        Datum::Numeric(_) | Datum::Jsonb(_) | Datum::Array(_) | Datum::Record(_) => HELD_RESULT_BYTES,
        _ => value.size_bytes(),
    }
}

async fn run(statement: &Statement, parameters: &[Datum], context: &ExecContext, output: &Output) -> Result<()> {
    let bytes = EXECUTION_BYTES + statement.operators * OPERATOR_BYTES + statement.vars.count() * VARIABLE_BYTES;
    let _memory = context.memory.reserve_bytes(bytes)?;
    let columns = statement.output.as_deref().unwrap_or_default();
    let mut runtime = Runtime::new(statement, parameters, context);
    let mut root = Node::new(&statement.plan, &runtime)?;
    root.open(&mut runtime, Demand::All);

    if !(statement.writes && operators::modifies(&statement.plan)) {
        runtime.deliver_to(output, &statement.plan);
        // A read-only query that has not waited for a clock poll relies on being repeated (`session::read_only`).
        if context.is_restartable && context.env.settings.modes().is_read_only && context.txn().can_poll_quickly().await
        {
            runtime.defer_limit();
        }
        loop {
            match root.next(&mut runtime).await {
                Ok(true) => runtime.send(columns).await?,
                Ok(false) => return Ok(()),
                Err(error) => return Err(runtime.fail(error).await),
            }
        }
    }

    // The client must not see a row before all constraints have been checked.
    let (mut returned, mut count) = (statement.output.is_some().then(|| RowStore::new(columns.len(), &context.env)), 0);
    let mut returned_bytes = 0;
    while root.next(&mut runtime).await? {
        count += 1;
        if let Some(rows) = &mut returned {
            rows.push(columns.iter().map(|column| runtime.read(column.var)))?;
            returned_bytes += columns.iter().map(|column| result_bytes(runtime.get(column.var))).sum::<usize>();
            rows.flush().await?;
        }
    }
    drop(root);
    if returned_bytes >= HELD_RESULT_BYTES {
        runtime.repetition = write::Repetition::Noticed;
    }
    Box::pin(runtime.finish(&statement.plan)).await?;
    output.set_mode(Mode::Open);
    if let Some(rows) = &returned {
        let mut reader = RowReader::default();
        for index in 0..rows.len() {
            let row = rows.get(index, &mut reader).await?;
            output.push(row.iter().cloned());
            output.wait().await;
        }
    }
    output.set_row_count(count);
    Ok(())
}
