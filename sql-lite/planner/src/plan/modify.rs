//! The plan node for `INSERT`, `UPDATE` and `DELETE`.

use std::sync::Arc;

use flotilla_sql_functions::context::{Environment, Reservation};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::Table;
use flotilla_sql_types::value::Datum;

use super::{BoundDomain, Expr, ExprKind, Plan, Var};

/// Changes one table row for each input row. No part of the statement sees the changes, as in PostgreSQL.
///
/// Yields one row for each affected row, with `result` and the variables of the input. `RETURNING` is computed above.
/// All lists of variables have one entry for each position of the table.
#[derive(Debug, Clone, PartialEq)]
pub struct Modify {
    pub target: Arc<BoundTable>,
    pub input: Plan,
    pub action: Action,
    /// The row as it is written, or as it was before a `DELETE`.
    pub result: Vec<Var>,
}

/// New values have the type of their column. Those of generated columns and of a new row's hidden id are ignored, and
/// computed by the executor.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Insert {
        new: Vec<Var>,
        on_conflict: Option<OnConflict>,
    },
    /// The input has locked the old rows. If it yields a row twice, only the first counts.
    Update {
        old: Vec<Var>,
        assignments: Vec<(usize, Expr)>,
    },
    Delete {
        old: Vec<Var>,
        /// Those of `old` that the input must yield. The others may be NULL.
        needed: Vec<Var>,
    },
}

#[derive(Debug, Clone, PartialEq)]
pub struct OnConflict {
    /// The positions in `Table::indexes` of the unique indexes whose conflicts are handled.
    pub arbiters: Vec<usize>,
    /// `None` for `DO NOTHING`.
    pub update: Option<ConflictUpdate>,
}

/// `DO UPDATE`. The expressions use `existing`, which the executor sets, and the insert's `new` as `excluded`.
#[derive(Debug, Clone, PartialEq)]
pub struct ConflictUpdate {
    pub existing: Vec<Var>,
    pub assignments: Vec<(usize, Expr)>,
    pub filter: Option<Expr>,
}

/// A table with its stored expressions bound. They are evaluated with a row in place of the slots: `Var(i)` is the
/// column at position `i`. They contain no subqueries, and only defaults may contain functions with an `Effect`.
#[derive(Debug)]
pub struct BoundTable {
    pub table: Arc<Table>,
    /// For each column, its default or identity value, cast to its type. NULL if it has none.
    pub defaults: Vec<Expr>,
    /// The positions and expressions of the generated columns.
    pub generated: Vec<(usize, Expr)>,
    /// The positions of the columns that have a domain, each with that domain.
    pub domains: Vec<(usize, Arc<BoundDomain>)>,
    /// One entry for each of `Table::checks`.
    pub checks: Vec<Expr>,
    /// One entry for each of `Table::indexes`.
    pub indexes: Vec<BoundIndex>,
    /// The positions of the columns that get a random UUID in each row that the statement inserts. No other region
    /// needs to be checked for a unique key that has one of them.
    pub random_columns: Vec<usize>,
    /// Whether a time zone or a text format could affect a generated column or a part of an index.
    pub uses_formats: bool,
    /// The memory of the expressions.
    pub memory: Reservation,
}

impl BoundTable {
    /// Evaluates a generated column or a part of an index, which no setting may change.
    pub fn compute(&self, expr: &Expr, row: &[Datum], env: &Environment) -> Result<Datum> {
        if self.uses_formats && !matches!(expr.kind, ExprKind::Var(_)) {
            return expr.evaluate_on_row(row, &env.with_default_formats());
        }
        expr.evaluate_on_row(row, env)
    }
}

/// The expressions follow from the descriptor.
impl PartialEq for BoundTable {
    fn eq(&self, other: &Self) -> bool {
        self.table == other.table
    }
}

#[derive(Debug, Clone, PartialEq)]
pub struct BoundIndex {
    pub keys: Vec<Expr>,
    pub predicate: Option<Expr>,
}
