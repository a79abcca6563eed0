//! The plan node for `INSERT`, `UPDATE` and `DELETE`.

use std::sync::Arc;

use super::{BoundDomain, Expr, Plan, Var};
use crate::context::Reservation;
use crate::schema::Table;

/// Changes one table row for each input row. No part of the statement sees the changes, as in PostgreSQL.
///
/// Yields one row for each affected row, with `result` and the variables of the input. `RETURNING` is computed above.
/// All lists of variables have one entry for each position of the table.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Modify {
    pub(crate) target: Arc<BoundTable>,
    pub(crate) input: Plan,
    pub(crate) action: Action,
    /// The row as it is written, or as it was before a `DELETE`.
    pub(crate) result: Vec<Var>,
}

/// New values have the type of their column. Those of generated columns and of a new row's hidden id are ignored, and
/// computed by the executor.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Action {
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
    },
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct OnConflict {
    /// The positions in `Table::indexes` of the unique indexes whose conflicts are handled.
    pub(crate) arbiters: Vec<usize>,
    /// `None` for `DO NOTHING`.
    pub(crate) update: Option<ConflictUpdate>,
}

/// `DO UPDATE`. The expressions use `existing`, which the executor sets, and the insert's `new` as `excluded`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ConflictUpdate {
    pub(crate) existing: Vec<Var>,
    pub(crate) assignments: Vec<(usize, Expr)>,
    pub(crate) filter: Option<Expr>,
}

/// A table with its stored expressions bound. They are evaluated with a row in place of the slots: `Var(i)` is the
/// column at position `i`. They contain no subqueries, and only defaults may contain functions with an `Effect`.
#[derive(Debug)]
pub(crate) struct BoundTable {
    pub(crate) table: Arc<Table>,
    /// For each column, its default or identity value, cast to its type. NULL if it has none.
    pub(crate) defaults: Vec<Expr>,
    /// The positions and expressions of the generated columns.
    pub(crate) generated: Vec<(usize, Expr)>,
    /// The positions of the columns that have a domain, each with that domain.
    pub(crate) domains: Vec<(usize, Arc<BoundDomain>)>,
    /// One entry for each of `Table::checks`.
    pub(crate) checks: Vec<Expr>,
    /// One entry for each of `Table::indexes`.
    pub(crate) indexes: Vec<BoundIndex>,
    /// The positions of the columns that get a random UUID in each row that the statement inserts. No other region
    /// needs to be checked for a unique key that has one of them.
    pub(crate) random_columns: Vec<usize>,
    /// The memory of the expressions.
    pub(crate) memory: Reservation,
}

/// The expressions follow from the descriptor.
impl PartialEq for BoundTable {
    fn eq(&self, other: &Self) -> bool {
        self.table == other.table
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct BoundIndex {
    pub(crate) keys: Vec<Expr>,
    pub(crate) predicate: Option<Expr>,
}
