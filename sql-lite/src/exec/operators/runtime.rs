//! The state that all operators of a statement share, and the evaluation of expressions that have to wait.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;

use super::cte::{self, Ctes};
use super::delivery::Delivery;
use super::rows::Rows;
use super::subquery::{self, Subqueries};
use crate::context::{Environment, MemoryBudget, Reservation};
use crate::error::{Result, SqlError, SqlState};
use crate::exec::ExecContext;
use crate::exec::write::StatementWrites;
use crate::functions::Effect;
use crate::plan::{Expr, ExprKind, InLists, Inputs, Interrupt, Plan, Request, Results, Statement, Var, Work};
use crate::schema::{Oid, Table};
use crate::value::{Datum, check_row_size};

/// The work of passing a row through an operator, apart from its values.
const ROW_STEPS: usize = 2048;

pub(in crate::exec) struct Runtime<'p> {
    pub(super) context: &'p ExecContext,
    /// The plan of the whole statement.
    pub(super) root: &'p Plan,
    parameters: &'p [Datum],
    slots: Vec<Datum>,
    /// The error for a value that was written to a slot although it exceeds the budget.
    overflow: Option<SqlError>,
    in_lists: InLists,
    pub(super) subqueries: Subqueries<'p>,
    pub(super) ctes: Ctes<'p>,
    /// The virtual tables that have been computed.
    pub(super) virtual_tables: BTreeMap<Oid, Rows>,
    writes: Option<StatementWrites>,
    /// Set while rows go to the client as they are computed.
    pub(super) delivery: Option<Delivery<'p>>,
    /// Set for `EXPLAIN ANALYZE`.
    pub(in crate::exec) profile: Option<Profile>,
}

/// The statistics of the plan nodes, by their address.
#[derive(Default)]
pub(in crate::exec) struct Profile(BTreeMap<usize, Statistics>);

/// What a plan node did, summed over all its starts.
#[derive(Default)]
pub(in crate::exec) struct Statistics {
    pub(in crate::exec) loops: u64,
    pub(in crate::exec) rows: u64,
    /// Includes the time of the inputs.
    pub(in crate::exec) time: Duration,
    /// Excludes the round trips of the inputs.
    pub(in crate::exec) round_trips: u64,
    /// The spans of a scan's first start.
    pub(in crate::exec) spans: Option<String>,
}

impl Profile {
    pub(in crate::exec) fn get(&self, plan: &Plan) -> Option<&Statistics> {
        self.0.get(&std::ptr::from_ref(plan).addr())
    }
}

impl<'p> Runtime<'p> {
    pub(in crate::exec) fn new(statement: &'p Statement, parameters: &'p [Datum], context: &'p ExecContext) -> Self {
        Self {
            context,
            root: &statement.plan,
            parameters,
            slots: vec![Datum::Null; statement.vars.count()],
            overflow: None,
            in_lists: InLists::default(),
            subqueries: Subqueries::default(),
            ctes: Ctes::default(),
            virtual_tables: BTreeMap::new(),
            writes: None,
            delivery: None,
            profile: None,
        }
    }

    pub(super) const fn env(&self) -> &'p Environment {
        &self.context.env
    }

    pub(super) const fn memory(&self) -> &'p MemoryBudget {
        &self.context.memory
    }

    /// Reserves the memory of an operator's lists of `count` variables. Each of many nested joins can list those
    /// of all joins below it. Short lists are part of the fixed charge for an operator.
    pub(super) fn reserve_vars(&self, count: usize) -> Result<Reservation> {
        const SHORT_MAX: usize = 32;
        self.memory().reserve_bytes(count.saturating_sub(SHORT_MAX) * size_of::<Var>())
    }

    pub(super) fn writes(&mut self) -> &mut StatementWrites {
        self.writes.get_or_insert_with(|| StatementWrites::new(self.context))
    }

    /// Completes a statement whose `plan` has yielded its last row: runs the rest of the CTEs that modify data, and
    /// then writes all changes.
    pub(in crate::exec) async fn finish(&mut self, plan: &'p Plan) -> Result<()> {
        cte::complete_modifications(plan, self).await?;
        match self.writes.take() {
            Some(writes) => writes.finish().await,
            None => Ok(()),
        }
    }

    pub(super) fn get(&self, var: Var) -> &Datum {
        &self.slots[var.0]
    }

    /// Returns a value that the caller will hash, compare or store, and accounts for that work.
    fn read(&self, var: Var) -> Datum {
        self.env().work.add(self.get(var).work_steps());
        self.get(var).clone()
    }

    /// Writes a slot. The value is charged to the statement, because the slot keeps it after its operator has ended.
    pub(super) fn set(&mut self, var: Var, value: Datum) {
        self.slots[var.0] = value;
        if let Err(error) = self.context.memory.track(&self.slots[var.0]) {
            self.overflow = Some(error);
        }
    }

    /// Fails if the values that were passed to [`Self::set`] exceed the budget.
    pub(super) fn check_memory(&mut self) -> Result<()> {
        self.overflow.take().map_or(Ok(()), Err)
    }

    pub(in crate::exec) fn values(&self, vars: &[Var]) -> impl Iterator<Item = Datum> {
        vars.iter().map(|var| self.read(*var))
    }

    /// Writes a row whose values have been charged already.
    pub(super) fn load(&mut self, vars: &[Var], row: &[Datum]) {
        for (var, value) in vars.iter().zip(row) {
            self.slots[var.0] = value.clone();
        }
    }

    pub(super) fn copy(&mut self, from: &[Var], to: &[Var]) {
        for (from, to) in from.iter().zip(to) {
            self.slots[to.0] = self.get(*from).clone();
        }
    }

    pub(super) fn set_null(&mut self, vars: &[Var]) {
        for var in vars {
            self.set(*var, Datum::Null);
        }
    }

    /// Counts one row of work, and lets other tasks run if it is time to.
    pub(super) async fn tick(&mut self) {
        self.env().work.add(ROW_STEPS);
        self.env().work.yield_if_due().await;
    }

    /// Evaluates an expression on the current slots.
    pub(super) async fn eval(&mut self, expr: &'p Expr) -> Result<Datum> {
        if let ExprKind::Var(var) = expr.kind {
            return Ok(self.read(var));
        }
        let mut results = Results::default();
        loop {
            self.env().work.yield_if_due().await;
            let inputs = Inputs {
                slots: &self.slots,
                parameters: self.parameters,
                env: self.env(),
                in_lists: Some(&self.in_lists),
            };
            let request = match expr.evaluate(inputs, &mut results) {
                Ok(value) => return Ok(value),
                Err(Interrupt::Error(error)) => return Err(error),
                Err(Interrupt::Request(request)) => request,
            };
            let node = request.node;
            results.insert(node, self.compute(*request).await?);
        }
    }

    /// Evaluates `exprs`, and replaces the contents of `values` with the results.
    pub(super) async fn eval_into(&mut self, exprs: &'p [Expr], values: &mut Vec<Datum>) -> Result<()> {
        values.clear();
        let mut bytes = 0;
        for expr in exprs {
            let value = self.eval(expr).await?;
            bytes += value.size_bytes();
            check_row_size(bytes)?;
            values.push(value);
        }
        Ok(())
    }

    /// Returns whether a condition is absent or true.
    pub(super) async fn holds(&mut self, condition: Option<&'p Expr>) -> Result<bool> {
        match condition {
            Some(condition) => Ok(self.eval(condition).await?.is_true()),
            None => Ok(true),
        }
    }

    /// The future is boxed because subqueries evaluate expressions in turn, and to keep that of `eval` small.
    fn compute(&mut self, request: Request<'p>) -> BoxFuture<'_, Result<Datum>> {
        for (var, value) in request.locals {
            self.set(var, value);
        }
        match request.work {
            Work::Subquery(subquery) => Box::pin(subquery::evaluate(subquery, self)),
            Work::Effect(effect, args) => Box::pin(self.call_effect(effect, args)),
        }
    }

    pub(super) async fn call_effect(&mut self, effect: Effect, args: Vec<Datum>) -> Result<Datum> {
        self.before_effect().await?;
        if effect.prevents_retry() {
            self.before_lasting_effect().await?;
        }
        self.context.effects.call(effect, args, self.context).await
    }

    /// Updates the statistics of `plan`, if they are collected.
    pub(in crate::exec) fn record(&mut self, plan: &Plan, update: impl FnOnce(&mut Statistics)) {
        if let Some(profile) = &mut self.profile {
            update(profile.0.entry(std::ptr::from_ref(plan).addr()).or_default());
        }
    }

    pub(super) fn start_timer(&self) -> Option<Duration> {
        self.profile.as_ref().map(|_| self.env().clock.mono())
    }

    /// Records a request for a row of `plan`. `start` is the result of `start_timer` before it.
    pub(super) fn record_call(&mut self, plan: &Plan, start: Option<Duration>, has_row: bool) {
        let Some(start) = start else { return };
        let time = self.env().clock.mono().saturating_sub(start);
        self.record(plan, |statistics| {
            statistics.time += time;
            statistics.rows += u64::from(has_row);
        });
    }

    /// Runs a KV request for `table`, and attributes its round trips to `plan`.
    pub(super) async fn request<T>(
        &mut self,
        plan: &Plan,
        table: &Table,
        request: BoxFuture<'_, Result<T>>,
    ) -> Result<T> {
        let txn = self.context.txn();
        let before = txn.round_trips();
        let response = request.await.map_err(|error| name_relation(error, &table.header.name))?;
        self.record(plan, |statistics| statistics.round_trips += txn.round_trips() - before);
        Ok(response)
    }
}

/// Completes the message of a failed `NOWAIT`, for which the transaction does not know the table.
fn name_relation(error: SqlError, table: &str) -> SqlError {
    if error.state != SqlState::LOCK_NOT_AVAILABLE || !error.message.ends_with("on row") {
        return error;
    }
    error.with(|fields| fields.message += &format!(" in relation \"{table}\""))
}
