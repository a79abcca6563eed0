//! The state that all operators of a statement share, and the evaluation of expressions that have to wait.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_sql_functions::context::{Environment, LARGE_BYTES, LARGE_ROW_BYTES, MemoryBudget, Reservation};
use flotilla_sql_functions::functions::Effect;
use flotilla_sql_planner::plan::{
    Action, Expr, ExprKind, InLists, Inputs, Interrupt, Plan, Request, Results, Scan, Statement, Var, Vars, Work,
};
use flotilla_sql_types::codec::RowDecoder;
use flotilla_sql_types::error::{Result, SqlError, SqlState};
use flotilla_sql_types::schema::{Oid, Table};
use flotilla_sql_types::value::{Datum, check_row_size};
use futures::future::BoxFuture;

use super::cte::{self, Ctes};
use super::delivery::Delivery;
use super::modify::top_modify;
use super::rows::Rows;
use super::scan::{Remaining, RepeatedScans};
use super::subquery::{self, Subqueries};
use crate::catalog::ScanTally;
use crate::exec::ExecContext;
use crate::exec::write::{Repetition, StatementWrites};

/// The work of passing a row through an operator, apart from its values.
const ROW_STEPS: usize = 2048;
/// The number of slots from which their small values are charged too. The budget only tracks large ones.
const CHARGED_SLOTS_MIN: usize = 512;
/// The longest wait for the memory for large rows, and the interval between two attempts to get it.
const ADMISSION_WAIT_MAX: Duration = Duration::from_secs(60);
const ADMISSION_INTERVAL: Duration = Duration::from_millis(20);

pub(in crate::exec) struct Runtime<'p> {
    pub(super) context: &'p ExecContext,
    /// The plan of the whole statement.
    pub(super) root: &'p Plan,
    pub(super) vars: &'p Vars,
    /// Replaces the context's environment in expressions once the statement has called `set_config`.
    pub(super) changed_env: Option<Box<Environment>>,
    parameters: &'p [Datum],
    slots: Vec<Datum>,
    /// Set if there are at least [`CHARGED_SLOTS_MIN`] slots.
    slot_memory: Option<Box<SlotMemory>>,
    in_lists: InLists,
    statement: &'p Statement,
    pub(super) subqueries: Subqueries<'p>,
    pub(super) repeated_scans: RepeatedScans<'p>,
    pub(super) scans: ScanTally<'p>,
    pub(super) ctes: Ctes<'p>,
    /// The virtual tables without keys that have been computed.
    pub(super) virtual_tables: BTreeMap<Oid, Rows>,
    writes: Option<Box<StatementWrites>>,
    /// What a scan yields at its next start instead of its ranges, because a `Gather` or a lookup join has begun to
    /// read those.
    pub(super) preloaded: Option<(&'p Scan, Remaining)>,
    /// Whether nothing has happened yet that keeps the session from repeating the statement.
    pub(super) is_restartable: bool,
    /// Whether a scan has relied on that, and has not waited for the uncertainty limit.
    pub(super) has_deferred_limit: bool,
    /// Whether the statement may keep large rows without waiting. One that locks rows always may: an admitted query
    /// then never waits for a lock, so the two kinds of waits cannot form a cycle.
    is_admitted: bool,
    pub(in crate::exec) repetition: Repetition,
    /// Set while rows go to the client as they are computed.
    pub(super) delivery: Option<Delivery<'p>>,
    /// Set for `EXPLAIN ANALYZE`.
    pub(in crate::exec) profile: Option<Profile>,
}

/// The memory of the small values in the slots.
struct SlotMemory {
    /// For each slot, the most that such a value has allocated, in bytes.
    sizes: Vec<u16>,
    memory: Reservation,
}

impl SlotMemory {
    fn charge(&mut self, var: Var, value: &Datum) -> Result<()> {
        let (bytes, charged) = (value.size_bytes() - size_of::<Datum>(), usize::from(self.sizes[var.0]));
        if charged < bytes && bytes < LARGE_BYTES {
            self.memory.grow(bytes - charged)?;
            self.sizes[var.0] = bytes as u16;
        }
        Ok(())
    }
}

/// The statistics of the plan nodes, by their address, and the sum of their `spilled_bytes`.
#[derive(Default)]
pub(in crate::exec) struct Profile(BTreeMap<usize, Statistics>, u64);

/// The readings before a request for a row.
#[derive(Clone, Copy)]
pub(super) struct CallStart {
    time: Duration,
    /// The bytes that the session has spilled, less those that are attributed to a node.
    unattributed_bytes: u64,
}

/// What a plan node did, summed over all its starts.
#[derive(Default)]
pub(in crate::exec) struct Statistics {
    pub(in crate::exec) loops: u64,
    pub(in crate::exec) rows: u64,
    /// Includes the time of the inputs.
    pub(in crate::exec) time: Duration,
    /// Excludes the round trips of the inputs.
    pub(in crate::exec) round_trips: u64,
    /// The requests to ranges in those round trips, the size of their results, and the keys that they skipped.
    pub(in crate::exec) requests: u64,
    pub(in crate::exec) bytes_received: u64,
    pub(in crate::exec) keys_skipped: u64,
    /// The bytes that were written to temporary files. Excludes those of the inputs.
    pub(in crate::exec) spilled_bytes: u64,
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
            vars: &statement.vars,
            changed_env: None,
            parameters,
            slots: vec![Datum::Null; statement.vars.count()],
            slot_memory: (statement.vars.count() >= CHARGED_SLOTS_MIN).then(|| {
                Box::new(SlotMemory { sizes: vec![0; statement.vars.count()], memory: context.memory.reserve() })
            }),
            in_lists: InLists::default(),
            statement,
            subqueries: Subqueries::default(),
            repeated_scans: RepeatedScans::default(),
            scans: ScanTally::new(context.catalog.catalog()),
            ctes: Ctes::default(),
            virtual_tables: BTreeMap::new(),
            writes: None,
            preloaded: None,
            is_restartable: context.is_restartable,
            has_deferred_limit: false,
            is_admitted: statement.writes,
            repetition: Repetition::Unnoticed,
            delivery: None,
            profile: None,
        }
    }

    pub(super) const fn env(&self) -> &'p Environment {
        &self.context.env
    }

    /// Returns the environment of functions, which has the effects of the statement's calls of `set_config`.
    #[inline]
    pub(super) fn current_env(&self) -> &Environment {
        self.changed_env.as_deref().unwrap_or(self.env())
    }

    pub(super) const fn memory(&self) -> &'p MemoryBudget {
        &self.context.memory
    }

    /// Returns whether the statement may keep a stored row of `bytes` that it has just received. If not, the caller
    /// must drop the row, call [`Self::wait_for_admission`], and read the row again.
    pub(super) fn try_admit(&mut self, bytes: usize) -> bool {
        if bytes < LARGE_ROW_BYTES || self.is_admitted {
            return true;
        }
        let is_streamed = flotilla_sql_planner::plan::Node::Plan(self.root).descendants().all(|node| match node {
            flotilla_sql_planner::plan::Node::Plan(plan) => matches!(
                plan,
                Plan::Scan(_) | Plan::Filter { .. } | Plan::Compute { .. } | Plan::Limit { .. } | Plan::Gather { .. }
            ),
            flotilla_sql_planner::plan::Node::Expr(_) => true,
        });
        let (node, now) = (self.context.catalog.catalog().memory(), self.env().clock.mono());
        self.is_admitted = node.try_admit(self.memory(), bytes, is_streamed, now);
        self.is_admitted
    }

    /// Waits until [`Self::try_admit`] succeeds. After [`ADMISSION_WAIT_MAX`], the statement continues with whatever
    /// memory is free.
    pub(super) async fn wait_for_admission(&mut self, bytes: usize) {
        let deadline = self.env().clock.mono() + ADMISSION_WAIT_MAX;
        while !self.try_admit(bytes) && self.env().clock.mono() < deadline {
            let pause = self.env().clock.sleep(ADMISSION_INTERVAL);
            pause.await;
        }
        self.is_admitted = true;
    }

    /// Reserves the memory of an operator's lists of `count` variables. Each of many nested joins can list those
    /// of all joins below it. Short lists are part of the fixed charge for an operator.
    pub(super) fn reserve_vars(&self, count: usize) -> Result<Reservation> {
        const SHORT_MAX: usize = 32;
        self.memory().reserve_bytes(count.saturating_sub(SHORT_MAX) * size_of::<Var>())
    }

    /// Returns the variables that an operator must save for a row of `plan`: those that may be read outside `plan`.
    pub(super) fn live_vars(&self, plan: &Plan) -> Vec<Var> {
        let mut vars = plan.output_vars();
        vars.retain(|var| self.is_live(*var, plan));
        vars
    }

    /// Returns whether something outside `plan` may read `var`.
    pub(super) fn is_live(&self, var: Var, plan: &Plan) -> bool {
        self.statement.is_live(var, plan)
    }

    /// Returns the position of the counts of `scan` in `scans`.
    pub(super) fn scan_slot(&mut self, scan: &Scan) -> usize {
        self.scans.slot(ScanTally::id_of(&scan.table, scan.index, scan.is_sequential()))
    }

    /// Removes what has been preloaded for `scan`.
    pub(super) fn take_preloaded(&mut self, scan: &Scan) -> Option<Remaining> {
        self.preloaded.take_if(|(other, _)| std::ptr::eq(*other, scan)).map(|(_, remaining)| remaining)
    }

    pub(super) fn writes(&mut self) -> &mut StatementWrites {
        self.writes.get_or_insert_with(|| Box::new(StatementWrites::new(self.context)))
    }

    /// Completes a statement whose `plan` has yielded its last row: runs the rest of the CTEs that modify data, and
    /// then writes the remaining changes.
    pub(in crate::exec) async fn finish(&mut self, plan: &'p Plan) -> Result<()> {
        if top_modify(plan).is_none() {
            Box::pin(cte::complete_modifications(plan, self)).await?;
        }
        let Some(mut writes) = self.writes.take() else { return Ok(()) };
        if let Some(modify) = top_modify(plan)
            && matches!(modify.action, Action::Insert { on_conflict: None, .. })
            && self.profile.is_none()
            && writes.try_leave_to_commit(&modify.target, self.repetition).await?
        {
            return Ok(());
        }
        writes.finish().await
    }

    #[inline]
    pub(in crate::exec) fn get(&self, var: Var) -> &Datum {
        &self.slots[var.0]
    }

    /// Returns a value that the caller will hash, compare or store, and accounts for that work.
    #[inline]
    pub(in crate::exec) fn read(&self, var: Var) -> Datum {
        self.env().work.add(self.get(var).work_steps());
        self.get(var).clone()
    }

    /// Writes a slot. The value is charged to the statement, because the slot keeps it after its operator has ended.
    #[inline]
    pub(super) fn set(&mut self, var: Var, value: Datum) -> Result<()> {
        self.slots[var.0] = value;
        self.charge_slot(var)
    }

    /// Writes a value that has no allocation, or has been charged already.
    #[inline]
    pub(super) fn put(&mut self, var: Var, value: Datum) {
        self.slots[var.0] = value;
    }

    #[inline]
    fn charge_slot(&mut self, var: Var) -> Result<()> {
        let value = &self.slots[var.0];
        if value.is_inline() {
            return Ok(());
        }
        self.context.memory.track(value)?;
        self.slot_memory.as_mut().map_or(Ok(()), |memory| memory.charge(var, value))
    }

    /// Writes the `columns` of an index entry, for which `decoder` was made, to their slots, and charges them.
    pub(super) fn decode(
        &mut self,
        decoder: &RowDecoder,
        columns: &[(usize, Var)],
        key: &[u8],
        value: &[u8],
    ) -> Result<()> {
        self.context.memory.allow_for_row(value.len());
        decoder.decode_into(key, value, &self.context.memory, &mut self.slots, |column| columns[column].1.0)?;
        columns.iter().try_for_each(|(_, var)| self.charge_slot(*var))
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
            self.put(*var, Datum::Null);
        }
    }

    /// Counts one row of work, and lets other tasks run if it is time to.
    pub(super) async fn tick(&mut self) {
        self.env().work.add(ROW_STEPS);
        self.env().work.yield_if_due().await;
    }

    /// Counts one row of work. Returns false if it is time to let other tasks run, which [`Self::tick`] does.
    #[inline]
    pub(super) fn try_tick(&self) -> bool {
        self.env().work.add(ROW_STEPS);
        !self.env().work.is_due()
    }

    #[inline]
    fn inputs(&self) -> Inputs<'_> {
        let env = self.current_env();
        Inputs { slots: &self.slots, parameters: self.parameters, env, in_lists: Some(&self.in_lists) }
    }

    /// Like [`Self::eval`], for an expression that [`Expr::is_immediate`].
    #[inline]
    pub(super) fn eval_now(&self, expr: &Expr) -> Result<Datum> {
        expr.evaluate_now(self.inputs())
    }

    /// Like [`Self::eval_into`], for immediate expressions.
    pub(super) fn eval_into_now(&self, exprs: &[Expr], values: &mut Vec<Datum>) -> Result<()> {
        evaluate_all(exprs, self.inputs(), values)
    }

    /// Returns the values of immediate expressions, as [`borrow_or_evaluate`] does.
    #[inline]
    pub(super) fn borrow_now<'a>(&'a self, exprs: &[Expr], values: &'a mut Vec<Datum>) -> Result<&'a [Datum]> {
        borrow_or_evaluate(exprs, self.inputs(), values)
    }

    /// Like [`Self::holds`], for an immediate condition.
    #[inline]
    pub(super) fn holds_now(&self, condition: Option<&Expr>) -> Result<bool> {
        condition.map_or(Ok(true), |condition| condition.holds_now(self.inputs()))
    }

    /// Evaluates an expression on the current slots.
    pub(super) async fn eval(&mut self, expr: &'p Expr) -> Result<Datum> {
        if let ExprKind::Var(var) = expr.kind {
            return Ok(self.read(var));
        }
        let mut results = Results::default();
        loop {
            self.env().work.yield_if_due().await;
            let request = match expr.evaluate(self.inputs(), &mut results) {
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
            self.put(var, value);
        }
        match request.work {
            Work::Subquery(subquery) => Box::pin(subquery::evaluate(subquery, self)),
            Work::Effect(effect, args) => Box::pin(self.call_effect(effect, args)),
        }
    }

    pub(super) async fn call_effect(&mut self, effect: Effect, args: Vec<Datum>) -> Result<Datum> {
        self.before_effect().await?;
        self.repetition = match effect {
            Effect::NextVal | Effect::NextIdentity => self.repetition.max(Repetition::SkipsValues),
            _ => Repetition::Noticed,
        };
        if effect.prevents_retry() {
            self.before_lasting_effect().await?;
        }
        if matches!(effect, Effect::Sleep | Effect::AdvisoryLock { wait: true, .. }) {
            self.before_wait().await;
        }
        let result = self.context.effects.call(effect, args, self.context).await?;
        if effect == Effect::SetConfig {
            self.changed_env.get_or_insert_with(|| Box::new(self.context.env.clone())).adopt_current_settings();
            // The spans and the sort keys of materialised scans may depend on the settings.
            self.repeated_scans = RepeatedScans::default();
        }
        Ok(result)
    }

    /// Updates the statistics of `plan`, if they are collected.
    pub(in crate::exec) fn record(&mut self, plan: &Plan, update: impl FnOnce(&mut Statistics)) {
        if let Some(profile) = &mut self.profile {
            update(profile.0.entry(std::ptr::from_ref(plan).addr()).or_default());
        }
    }

    #[inline]
    pub(super) fn start_timer(&self) -> Option<CallStart> {
        let (profile, env) = (self.profile.as_ref()?, self.env());
        Some(CallStart { time: env.clock.mono(), unattributed_bytes: env.spill.written_bytes() - profile.1 })
    }

    /// Records a request for a row of `plan`. `start` is the result of `start_timer` before it.
    #[inline]
    pub(super) fn record_call(&mut self, plan: &Plan, start: Option<CallStart>, has_row: bool) {
        if let Some(start) = start {
            self.record_timed_call(plan, start, has_row);
        }
    }

    #[cold]
    fn record_timed_call(&mut self, plan: &Plan, start: CallStart, has_row: bool) {
        let Some(end) = self.start_timer() else { return };
        let time = end.time.saturating_sub(start.time);
        let spilled_bytes = end.unattributed_bytes.saturating_sub(start.unattributed_bytes);
        if let Some(profile) = &mut self.profile {
            profile.1 += spilled_bytes;
        }
        self.record(plan, |statistics| {
            statistics.time += time;
            statistics.spilled_bytes += spilled_bytes;
            statistics.rows += u64::from(has_row);
        });
    }

    /// Runs a KV request for `table`, and attributes its round trips to `plan`.
    pub(super) async fn request<T>(
        &mut self,
        plan: &Plan,
        table: &Table,
        request: impl Future<Output = Result<T>> + Unpin,
    ) -> Result<T> {
        let txn = self.context.txn();
        let before = self.profile.as_ref().map(|_| (txn.round_trips(), txn.traffic()));
        let response = request.await.map_err(|error| name_relation(error, &table.header.name))?;
        if let Some((round_trips, before)) = before {
            let after = txn.traffic();
            self.record(plan, |statistics| {
                statistics.round_trips += txn.round_trips() - round_trips;
                statistics.requests += after.requests - before.requests;
                statistics.bytes_received += after.bytes_received - before.bytes_received;
                statistics.keys_skipped += after.keys_skipped - before.keys_skipped;
            });
        }
        Ok(response)
    }
}

/// Returns the values of immediate expressions. They are stored in `values`, unless they are a single variable.
#[inline]
pub(super) fn borrow_or_evaluate<'a>(
    exprs: &[Expr],
    inputs: Inputs<'a>,
    values: &'a mut Vec<Datum>,
) -> Result<&'a [Datum]> {
    if let [Expr { kind: ExprKind::Var(var), .. }] = exprs {
        return Ok(std::slice::from_ref(&inputs.slots[var.0]));
    }
    evaluate_all(exprs, inputs, values)?;
    Ok(values)
}

/// Evaluates immediate expressions, and replaces the contents of `values` with the results.
#[inline]
fn evaluate_all(exprs: &[Expr], inputs: Inputs<'_>, values: &mut Vec<Datum>) -> Result<()> {
    values.clear();
    let mut bytes = 0;
    for expr in exprs {
        let value = expr.evaluate_now(inputs)?;
        bytes += value.size_bytes();
        check_row_size(bytes)?;
        values.push(value);
    }
    Ok(())
}

/// Completes the message of a failed `NOWAIT`, for which the transaction does not know the table.
fn name_relation(error: SqlError, table: &str) -> SqlError {
    if error.state != SqlState::LOCK_NOT_AVAILABLE || !error.message.ends_with("on row") {
        return error;
    }
    error.with(|fields| fields.message += &format!(" in relation \"{table}\""))
}
