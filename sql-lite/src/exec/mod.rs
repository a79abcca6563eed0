//! Runs plans.
//!
//! [`Execution`] drives a tree of `operators`, which pull rows from their inputs one at a time and read from the KV
//! layer in batches. The changes of a statement are collected by `write`, and written after the last row.
//!
//! The operators borrow the plan, so both live in one future that the `Execution` owns. That future only runs while a
//! batch of rows is requested, and it pauses only between two rows. A suspended portal therefore has no KV request in
//! flight, and other statements can use the transaction.

pub(crate) mod copy;
mod explain;
mod operators;
pub(crate) mod write;

use std::sync::Arc;
use std::task::Poll;

use futures::future::BoxFuture;
use parking_lot::Mutex;

pub(crate) use self::explain::{ExplainOptions, explain};
use self::operators::{Demand, Node, Rows, Runtime};
use crate::catalog::TxnCatalog;
use crate::context::{Environment, MemoryBudget, Transaction};
use crate::error::{Result, SqlError};
use crate::functions::Effect;
use crate::plan::{Expr, Inputs, Interrupt, Results, Statement, Var, Work};
use crate::schema::Privilege;
use crate::value::{Datum, row_bytes};

/// A batch ends when its rows have this size, so that it needs no memory reservation while it is filled.
const BATCH_BYTES: usize = 256 << 10;
/// The memory of any execution, and that for each variable: its slot and its part of the operators, in bytes.
const EXECUTION_BYTES: usize = 4 << 10;
const VARIABLE_BYTES: usize = 128;
/// The memory of an operator without its variables, in bytes.
const OPERATOR_BYTES: usize = 512;

/// What the execution of a statement uses. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct ExecContext {
    pub(crate) env: Environment,
    pub(crate) catalog: TxnCatalog,
    /// The same as `env.statement_memory`.
    pub(crate) memory: MemoryBudget,
    pub(crate) deferred: write::DeferredChecks,
    pub(crate) effects: Arc<dyn Effects>,
}

impl ExecContext {
    pub(crate) fn txn(&self) -> &Transaction {
        self.catalog.txn()
    }

    /// Evaluates an expression without subqueries or parameters, such as a default. `Var(i)` is `row[i]`.
    pub(crate) async fn evaluate_on_row(&self, expr: &Expr, row: &[Datum]) -> Result<Datum> {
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

    /// Checks the privileges of a statement, and declares the relations that it uses.
    async fn authorize(&self, statement: &Statement) -> Result<()> {
        // The session does not read the current privileges for an administrator, but a view reads as its owner.
        let is_admin = |role: &str| self.env.roles.is_admin(role);
        let mut current = None;
        if !statement.accesses.iter().all(|access| access.role.as_deref().is_none_or(is_admin))
            && is_admin(&self.env.user)
        {
            let later = Box::pin(self.catalog.later(self.txn().deadline())).await?;
            current = Some(Box::new(Environment { later, ..self.env.clone() }));
        }
        let env = current.as_deref().unwrap_or(&self.env);
        for access in &statement.accesses {
            // Virtual tables have no descriptor, and everyone may read them.
            let Some(descriptor) = self.env.snapshot.get(access.relation) else { continue };
            let role = access.role.as_deref().unwrap_or(&self.env.user);
            env.check_privilege(role, descriptor, access.privilege)?;
            self.catalog.use_relation(access.relation, access.privilege != Privilege::Select).await?;
        }
        Ok(())
    }
}

/// Executes the functions that have an [`Effect`]. The session implements it.
pub(crate) trait Effects: Send + Sync {
    fn call<'a>(&'a self, effect: Effect, args: Vec<Datum>, context: &'a ExecContext) -> BoxFuture<'a, Result<Datum>>;
}

/// A running statement. It owns all its state, so a portal can keep it between two messages.
pub(crate) struct Execution {
    /// `None` once the statement has ended.
    task: Option<BoxFuture<'static, Result<()>>>,
    batch: Arc<Mutex<Batch>>,
    memory: MemoryBudget,
}

/// The rows that the task hands to its `Execution`.
#[derive(Default)]
struct Batch {
    rows: Vec<Vec<Datum>>,
    bytes: usize,
    rows_max: usize,
    /// The count for the whole statement.
    row_count: u64,
}

impl Batch {
    fn is_full(&self) -> bool {
        self.rows.len() >= self.rows_max || self.bytes >= BATCH_BYTES
    }
}

impl Execution {
    /// Checks the privileges of `statement`, calls `use_relation`, and prepares to run it.
    pub(crate) async fn start(statement: Arc<Statement>, parameters: Vec<Datum>, context: ExecContext) -> Result<Self> {
        context.authorize(&statement).await?;
        let (batch, memory) = (Arc::new(Mutex::new(Batch::default())), context.memory.clone());
        Ok(Self { task: Some(Box::pin(run(statement, parameters, context, Arc::clone(&batch)))), batch, memory })
    }

    /// Returns between 1 and `rows_max` more rows, with the values of the output columns, or `None` at the end. A
    /// statement that modifies data runs to its end, including its constraint checks, in the first call. Without
    /// `RETURNING` it returns no rows.
    pub(crate) async fn next_batch(&mut self, rows_max: usize) -> Result<Option<Vec<Vec<Datum>>>> {
        let Some(task) = &mut self.task else { return Ok(None) };
        let batch = &self.batch;
        batch.lock().rows_max = rows_max.max(1);
        let outcome = std::future::poll_fn(|context| match task.as_mut().poll(context) {
            Poll::Pending if batch.lock().is_full() => Poll::Ready(None),
            poll => poll.map(Some),
        });
        if let Some(result) = outcome.await {
            self.task = None;
            self.memory.release_unused();
            result?;
        }
        let mut batch = batch.lock();
        batch.bytes = 0;
        Ok(Some(std::mem::take(&mut batch.rows)).filter(|rows| !rows.is_empty()))
    }

    /// Returns the number of rows that the statement has affected or, for a `SELECT`, returned so far.
    pub(crate) fn row_count(&self) -> u64 {
        self.batch.lock().row_count
    }
}

async fn run(
    statement: Arc<Statement>,
    parameters: Vec<Datum>,
    context: ExecContext,
    batch: Arc<Mutex<Batch>>,
) -> Result<()> {
    let bytes = EXECUTION_BYTES + statement.operators * OPERATOR_BYTES + statement.vars.count() * VARIABLE_BYTES;
    let _memory = context.memory.reserve_bytes(bytes)?;
    let columns: Vec<Var> = statement.output.iter().flatten().map(|column| column.var).collect();
    let mut runtime = Runtime::new(&statement, &parameters, &context);
    let mut root = Node::new(&statement.plan, &runtime)?;
    root.open(&mut runtime, Demand::All);

    if !(statement.writes && operators::modifies(&statement.plan)) {
        while root.next(&mut runtime).await? {
            batch.lock().row_count += 1;
            let row = runtime.values(&columns).collect();
            send(&batch, row).await;
        }
        return Ok(());
    }

    // The client must not see a row before all constraints have been checked.
    let mut rows = Rows::new(columns.len(), &context.memory);
    while root.next(&mut runtime).await? {
        rows.push(runtime.values(&columns))?;
    }
    drop(root);
    Box::pin(runtime.finish(&statement.plan)).await?;
    batch.lock().row_count = rows.len() as u64;
    if statement.output.is_some() {
        for index in 0..rows.len() {
            send(&batch, rows.get(index).to_vec()).await;
        }
    }
    Ok(())
}

/// Adds a row to the batch. If that fills it, pauses until the next batch is requested.
async fn send(batch: &Mutex<Batch>, row: Vec<Datum>) {
    {
        let mut batch = batch.lock();
        batch.bytes += row_bytes(&row);
        batch.rows.push(row);
    }
    // No waker is needed, because `next_batch` polls the task after it has emptied the batch.
    std::future::poll_fn(|_| if batch.lock().is_full() { Poll::Pending } else { Poll::Ready(()) }).await;
}
