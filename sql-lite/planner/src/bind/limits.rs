//! Bounds on the size of a plan, so that no statement can exhaust the stack or the memory while it is bound.
//!
//! The size of the text is no such bound: views and `*` expand, and a flat list of tables becomes a deep tree of joins.
//!
//! Two limits protect the stack (ADR 0107). [`DEPTH_MAX`] bounds the binder's own recursion, and [`TREE_DEPTH_MAX`]
//! that of everything which later walks, runs or drops its result.

use std::collections::BTreeMap;

use flotilla_sql_functions::context::{MemoryBudget, Reservation};
use flotilla_sql_functions::parse::DEPTH_MAX;
use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::Datum;

use crate::plan::{CteId, Expr, Node, Plan, VARIABLE_BYTES};

/// Maximum [`Node::depth`] of a statement or a stored expression. One level of the text usually becomes a few nodes.
const TREE_DEPTH_MAX: usize = 5 * DEPTH_MAX;
/// Maximum length of a select list or a row constructor, as in PostgreSQL.
const TARGETS_MAX: usize = 1664;
/// Maximum total length of the view definitions that one statement expands, in bytes.
const VIEW_BYTES_MAX: usize = 4 << 20;
/// Maximum number of columns that `*`, whole-row references, row comparisons and joins expand to in one statement.
const EXPANDED_COLUMNS_MAX: usize = 1 << 20;
/// Maximum work for parsing the constants of one statement, which is at least their size in bytes.
const CONSTANT_STEPS_MAX: usize = 128 << 20;

/// Counts what the binder builds, and charges it to the session.
pub(super) struct Limits {
    depth: usize,
    /// The depth of the body of each CTE.
    cte_depths: BTreeMap<CteId, usize>,
    operators: usize,
    view_bytes: usize,
    expanded_columns: usize,
    constant_steps: usize,
    variables: usize,
    memory: Reservation,
}

impl Limits {
    pub(super) fn new(budget: &MemoryBudget) -> Self {
        let memory = budget.reserve();
        Self {
            depth: 0,
            cte_depths: BTreeMap::new(),
            operators: 0,
            view_bytes: 0,
            expanded_columns: 0,
            constant_steps: 0,
            variables: 0,
            memory,
        }
    }

    /// Returns the memory of what has been counted.
    pub(super) fn into_memory(self) -> Reservation {
        self.memory
    }

    /// Returns the amount of that memory, in bytes.
    pub(super) const fn bytes(&self) -> usize {
        self.memory.bytes()
    }

    /// Corrects that amount after expressions have been replaced with another form.
    pub(super) fn resize(&mut self, bytes: usize) -> Result<()> {
        self.memory.resize(bytes)
    }

    /// Counts a node of the syntax tree, and enters it.
    pub(super) fn descend(&mut self) -> Result<()> {
        charge(&mut self.depth, 1, DEPTH_MAX, "levels of nesting")?;
        self.memory.grow(size_of::<Expr>())
    }

    /// Returns the depth of a tree, or fails with SQLSTATE 54001 if it is too deep.
    pub(super) fn check_depth(&self, tree: Node<'_>) -> Result<usize> {
        let depth = tree.depth(&self.cte_depths);
        if depth > TREE_DEPTH_MAX {
            let message = format!("statement is too complex: it expands to more than {TREE_DEPTH_MAX} levels");
            return Err(error!(STATEMENT_TOO_COMPLEX, "{message}")
                .with_hint("Reduce the nesting of its expressions, or of the CTEs, views and domains that it uses."));
        }
        Ok(depth)
    }

    /// Returns `expr` unless it is too deep. A construct that adds a level for each item of a list must call this at
    /// once, because the binder itself copies, compares and drops the parts of an unfinished tree.
    pub(super) fn checked(&self, expr: Expr) -> Result<Expr> {
        self.check_depth(Node::Expr(&expr))?;
        Ok(expr)
    }

    /// Records the depth of a CTE, which each reference to it adds to its own.
    pub(super) fn add_cte(&mut self, id: CteId, body: &Plan) {
        let depth = Node::Plan(body).depth(&self.cte_depths);
        self.cte_depths.insert(id, depth);
    }

    /// Records the number of variables so far. Each reference to a table adds one for each of its columns.
    pub(super) fn set_variables(&mut self, count: usize) -> Result<()> {
        let added = count.saturating_sub(std::mem::replace(&mut self.variables, count));
        self.memory.grow(added * VARIABLE_BYTES)
    }

    pub(super) const fn ascend(&mut self) {
        self.depth -= 1;
    }

    /// Returns whether the outermost statement is being bound, and none of its parts.
    pub(super) const fn is_top_level(&self) -> bool {
        self.depth == 1
    }

    /// Counts something that makes the plan deeper although it is not nested in the text.
    pub(super) fn add_operator(&mut self) -> Result<()> {
        charge(&mut self.operators, 1, DEPTH_MAX, "FROM items, CTEs, windows and set-returning functions")
    }

    pub(super) const fn operators(&self) -> usize {
        self.operators
    }

    /// Corrects that count for parts of the plan that lie side by side.
    pub(super) const fn set_operators(&mut self, count: usize) {
        self.operators = count;
    }

    pub(super) fn add_view(&mut self, bytes: usize) -> Result<()> {
        charge(&mut self.view_bytes, bytes, VIEW_BYTES_MAX, "bytes of view definitions")
    }

    /// Counts a constant that was parsed. A short one such as `1e100000` can be large.
    pub(super) fn add_constant(&mut self, value: &Datum) -> Result<()> {
        charge(&mut self.constant_steps, value.work_steps(), CONSTANT_STEPS_MAX, "steps of work for its constants")?;
        self.memory.grow(value.size_bytes())
    }

    pub(super) fn add_columns(&mut self, count: usize) -> Result<()> {
        charge(&mut self.expanded_columns, count, EXPANDED_COLUMNS_MAX, "expanded columns")?;
        self.memory.grow(count * size_of::<Expr>())
    }
}

fn charge(used: &mut usize, amount: usize, limit: usize, unit: &str) -> Result<()> {
    *used = used.saturating_add(amount);
    if *used > limit {
        return Err(error!(STATEMENT_TOO_COMPLEX, "statement is too complex: it has more than {limit} {unit}"));
    }
    Ok(())
}

/// Checks the length of a select list, or of the similar list that `what` names in the plural.
pub(super) fn check_list_length(length: usize, what: &str) -> Result<()> {
    if length > TARGETS_MAX {
        return Err(error!(TOO_MANY_COLUMNS, "{what} can have at most {TARGETS_MAX} entries"));
    }
    Ok(())
}
