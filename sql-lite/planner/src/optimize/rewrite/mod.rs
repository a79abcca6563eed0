//! The changes of a plan that need no estimates.

mod ctes;
mod disjunctions;
mod equalities;
mod fold;
mod lateral;
mod leakproof;
mod prune;
mod pushdown;
mod rename;
mod semi_joins;

use std::cell::{Cell, RefCell};

use flotilla_sql_functions::context::Environment;

pub(super) use self::ctes::inline_ctes;
pub(super) use self::disjunctions::restriction;
pub(super) use self::equalities::fixed_vars;
pub(super) use self::fold::fold_constants;
pub use self::leakproof::is_safe;
pub(super) use self::leakproof::{is_safe_subquery, preserves_equality};
pub(super) use self::prune::prune;
pub(super) use self::pushdown::rejects_null;
pub(super) use self::rename::copy_subquery;
pub(super) use self::semi_joins::{existence_test, pull_up};
use crate::plan::Vars;

/// Moves conditions, and turns subqueries into semi joins and anti joins.
#[derive(Clone, Copy)]
pub(super) struct Rewriter<'a> {
    pub(super) env: &'a Environment,
    pub(super) vars: &'a RefCell<Vars>,
    /// The number of conditions that this pass has turned into joins.
    pub(super) semi_joins: &'a Cell<usize>,
    /// Whether the plan is below a `Lock`, which may check a newer version of a row against it. A join then keeps its
    /// other row, whereas a subquery runs again, so the two are not equivalent.
    pub(super) is_rechecked: bool,
    /// Whether the plan is an input of an inner join. A join in it must then stay one, so that both can be reordered.
    pub(super) is_joined: bool,
}
