//! STUB
#![allow(unused_variables, unused_imports)]
pub(crate) mod copy;
mod explain;
mod operators;
pub(crate) mod write;

pub(crate) use self::explain::{ExplainOptions, explain};
use crate::catalog::TxnCatalog;
use crate::context::{Environment, MemoryBudget, Transaction};
use crate::error::Result;
use crate::functions::Effect;
use crate::plan::Statement;
use crate::value::Datum;
use futures::future::BoxFuture;
use std::sync::Arc;

/// What the execution of a statement uses. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct ExecContext {
    pub(crate) env: Environment,
    pub(crate) catalog: TxnCatalog,
    pub(crate) memory: MemoryBudget,
    pub(crate) deferred: write::DeferredChecks,
    pub(crate) effects: Arc<dyn Effects>,
}
impl ExecContext {
    pub(crate) fn txn(&self) -> &Transaction {
        self.catalog.txn()
    }
    /// Evaluates an expression without subqueries or parameters, such as a default. `Var(i)` is `row[i]`.
    pub(crate) async fn evaluate_on_row(&self, expr: &crate::plan::Expr, row: &[Datum]) -> Result<Datum> {
        todo!()
    }
}
/// Executes the functions that have an [`Effect`]. The session implements it.
pub(crate) trait Effects: Send + Sync {
    fn call<'a>(&'a self, effect: Effect, args: Vec<Datum>, context: &'a ExecContext) -> BoxFuture<'a, Result<Datum>>;
}
/// A running statement. It owns all its state, so a portal can keep it between two messages.
pub(crate) struct Execution {}
impl Execution {
    /// Prepares to run `statement`. The first `next_batch` checks the privileges and calls `use_relation`.
    pub(crate) fn new(statement: Arc<Statement>, parameters: Vec<Datum>, context: ExecContext) -> Self {
        todo!()
    }
    /// Returns between 1 and `rows_max` more rows, with the values of the output columns, or `None` at the end. A
    /// statement that modifies data runs to its end, including its constraint checks, in the first call. Without
    /// `RETURNING` it returns no rows.
    pub(crate) async fn next_batch(&mut self, rows_max: usize) -> Result<Option<Vec<Vec<Datum>>>> {
        todo!()
    }
    /// Returns the number of rows that the statement has affected or, for a `SELECT`, returned so far.
    pub(crate) fn row_count(&self) -> u64 {
        todo!()
    }
}
