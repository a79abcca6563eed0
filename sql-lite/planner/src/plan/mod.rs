//! Typed expressions and plans, which the binder builds, the optimizer rewrites and the executor runs.
//!
//! # Variables
//!
//! Every column that a plan node produces is a [`Var`], which is unique in its statement. At run time a statement has
//! one *slot* for each variable, and an operator returns a row by writing the slots of its variables (as in MongoDB's
//! slot-based execution engine). So rewrites never renumber columns, joins copy nothing, and a correlated reference is
//! simply a variable that an enclosing plan produces.
//!
//! The binder's plan can be executed as it is. The optimizer only makes it faster, so the two can be compared in tests.

mod branches;
mod derived;
mod display;
mod domain;
mod eval;
mod expr;
mod grouping;
mod implied;
mod in_list;
mod leading_scan;
mod literal;
mod modify;
mod node;
mod values;
mod visit;

use std::sync::Arc;

use flotilla_sql_functions::context::{ActivityQuery, Reservation};
use flotilla_sql_types::schema::{DomainUse, Oid, Privilege};
use flotilla_sql_types::value::Type;

pub(crate) use self::branches::INDEXED_BRANCHES_MIN;
use self::derived::{Derived, Uses};
pub use self::display::*;
pub use self::domain::BoundDomain;
pub use self::eval::*;
pub use self::expr::*;
pub use self::in_list::InLists;
pub use self::leading_scan::{LeadingScan, Wanted};
pub(crate) use self::literal::LiteralLog;
pub use self::literal::{Literal, LiteralUses};
pub use self::modify::*;
pub use self::node::*;
pub use self::values::{Cell, ValueRows};
pub use self::visit::Node;

/// A bound `SELECT`, `INSERT`, `UPDATE` or `DELETE`.
#[derive(Debug)]
pub struct Statement {
    pub command: Command,
    pub plan: Plan,
    /// The number of nodes in the binder's plan, including those of subqueries. The optimizer changes it little.
    pub operators: usize,
    /// The result columns. `None` for a modification without `RETURNING`, whose plan yields one row for each row that
    /// it affects.
    pub output: Option<Vec<OutputColumn>>,
    pub vars: Vars,
    /// The types of `$1`, `$2` and so on. None of them is unknown.
    pub parameters: Vec<Type>,
    /// The relations that the statement uses, with the privileges that every execution checks.
    pub accesses: Vec<Access>,
    /// Whether the plan modifies or locks rows, possibly in a CTE.
    pub writes: bool,
    /// What the plan's views and functions show of the other nodes.
    pub activity: ActivityQuery,
    pub memory: Reservation,
    pub(crate) uses: Derived<Uses>,
}

impl Statement {
    /// Estimates the memory of the plan, in bytes. Views and constants can make it much larger than the text.
    pub fn size_bytes(&self) -> usize {
        Node::Plan(&self.plan).size_bytes() + self.vars.count() * VARIABLE_BYTES
    }

    /// Returns the reservations of the plan: its own, and those of the tables that it modifies.
    pub fn reservations(&mut self) -> Vec<&mut Reservation> {
        let (mut reservations, mut pending) = (vec![&mut self.memory], vec![&mut self.plan]);
        while let Some(plan) = pending.pop() {
            match plan {
                Plan::Modify(modify) => {
                    let Modify { target, input, .. } = &mut **modify;
                    reservations.extend(Arc::get_mut(target).map(|table| &mut table.memory));
                    pending.push(input);
                }
                plan => pending.extend(plan.inputs_mut()),
            }
        }
        reservations
    }
}

/// The memory of a variable, which has a name and a type, and is listed by the nodes that produce it, in bytes.
pub(crate) const VARIABLE_BYTES: usize = 128;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Command {
    Select,
    Insert,
    Update,
    Delete,
}

#[derive(Debug, Clone)]
pub struct OutputColumn {
    pub name: String,
    pub var: Var,
    pub ty: Type,
    pub domain: Option<DomainUse>,
    /// The name of the collation, unless it is that of the type.
    pub collation: Option<String>,
    /// The table and column number, if the column is a plain reference.
    pub source: Option<(Oid, u16)>,
}

/// The use of a relation by a statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Access {
    pub relation: Oid,
    pub privilege: Privilege,
    /// The role that needs the privilege: the owner of the enclosing view, or `None` for the session's user.
    pub role: Option<String>,
    /// The columns on which the privilege suffices. If there are none, it does on any one column.
    pub columns: std::collections::BTreeSet<flotilla_sql_types::schema::ColumnId>,
}

/// A column of an intermediate result, and the index of its slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Var(pub usize);

/// The variables of a statement.
#[derive(Debug, Clone, Default)]
pub struct Vars(Vec<VarInfo>);

#[derive(Debug, Clone)]
pub struct VarInfo {
    /// The name in `EXPLAIN`.
    pub name: String,
    pub ty: Type,
}

impl Vars {
    pub(crate) fn add(&mut self, name: impl Into<String>, ty: Type) -> Var {
        self.0.push(VarInfo { name: name.into(), ty });
        Var(self.0.len() - 1)
    }

    pub fn rename(&mut self, var: Var, name: String) {
        self.0[var.0].name = name;
    }

    pub fn get(&self, var: Var) -> &VarInfo {
        &self.0[var.0]
    }

    pub const fn count(&self) -> usize {
        self.0.len()
    }
}
