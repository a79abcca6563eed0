//! What the binder has found out about the nodes of a syntax tree.
//!
//! Nodes are identified by their addresses, so the tree must stay in place from binding until it has been deparsed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use flotilla_sql_functions::functions::Function;
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{DeclaredType, Oid};
use flotilla_sql_types::value::Type;
use pg_query::NodeEnum;
use pg_query::protobuf::{FuncCall, RangeVar, SelectStmt};

use crate::bind::Binder;
use crate::bind::columns::Column;
use crate::bind::scope::Item;
use crate::plan::{self, Call, Expr, ExprKind, Plan, Var};

/// The results of binding one syntax tree. The `usize` keys are the addresses of nodes.
#[derive(Default)]
pub(in crate::bind) struct Trace {
    exprs: BTreeMap<usize, TracedExpr>,
    /// The variables that are referred to, in the order of binding. `None` stands for a subquery.
    references: Vec<Option<Var>>,
    /// The part of `references` that lies within each expression.
    reference_ranges: BTreeMap<usize, Range<usize>>,
    stars: BTreeMap<usize, Vec<(String, TracedExpr)>>,
    /// The current names of the fields that `.name` or `.*` selects.
    fields: BTreeMap<usize, Vec<String>>,
    calls: BTreeMap<usize, (&'static Function, Vec<Type>)>,
    items: BTreeMap<usize, TracedItem>,
    relations: BTreeMap<usize, Oid>,
    /// The positions of the output columns of each query whose types are left to its context.
    untyped: BTreeSet<(usize, usize)>,
    columns: BTreeMap<(usize, Columns), Vec<Column>>,
}

/// A bound expression, before its context has converted it.
#[derive(Clone, Copy)]
pub(super) struct TracedExpr {
    pub(super) ty: DeclaredType,
    /// The variable, if the expression is a plain column reference.
    pub(super) var: Option<Var>,
}

/// An entry of `FROM` other than a join, before its alias has been applied.
pub(super) struct TracedItem {
    pub(super) name: Option<String>,
    pub(super) columns: Vec<Column>,
    pub(super) system_columns: Vec<Column>,
    /// For a function, the variables in its arguments.
    pub(super) used: BTreeSet<Var>,
}

/// The lists of columns that a node can have.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::bind) enum Columns {
    /// The result of a subquery in an expression.
    Subquery,
    /// The result of `VALUES` or of a set operation.
    Result,
    /// The columns that `USING` or `NATURAL` merges.
    Merged,
    /// Those of the merged columns that differ from both inputs.
    Computed,
    /// The columns of a join that has an alias, under their new names.
    Join,
}

fn address<T>(node: &T) -> usize {
    std::ptr::from_ref(node).addr()
}

fn untraced() -> SqlError {
    SqlError::unsupported("this syntax in a view or a stored expression")
}

impl Trace {
    /// Returns `None` for a node that was not bound as an expression, such as the number of an output column.
    pub(super) fn find(&self, node: &NodeEnum) -> Option<TracedExpr> {
        self.exprs.get(&address(node)).copied()
    }

    pub(super) fn value(&self, node: &NodeEnum) -> Result<TracedExpr> {
        self.find(node).ok_or_else(untraced)
    }

    /// Returns the variables that an expression refers to, also in its subqueries.
    pub(super) fn used_by(&self, node: &NodeEnum) -> impl Iterator<Item = Var> {
        let range = self.reference_ranges.get(&address(node)).cloned().unwrap_or_default();
        self.references[range].iter().flatten().copied()
    }

    pub(super) fn has_subquery(&self, node: &NodeEnum) -> bool {
        self.reference_ranges.get(&address(node)).is_some_and(|range| self.references[range.clone()].contains(&None))
    }

    pub(super) fn is_untyped(&self, select: &SelectStmt, position: usize) -> bool {
        self.untyped.contains(&(address(select), position))
    }

    pub(super) fn fields(&self, node: &NodeEnum) -> Result<&[String]> {
        self.fields.get(&address(node)).map(Vec::as_slice).ok_or_else(untraced)
    }

    pub(super) fn star(&self, node: &NodeEnum) -> Result<&[(String, TracedExpr)]> {
        self.stars.get(&address(node)).map(Vec::as_slice).ok_or_else(untraced)
    }

    /// Returns the overload of a call and the types to which it converts the arguments, or `None` if it is a cast.
    pub(super) fn call(&self, node: &FuncCall) -> Option<(&'static Function, &[Type])> {
        self.calls.get(&address(node)).map(|(function, types)| (*function, types.as_slice()))
    }

    pub(super) fn item(&self, node: &NodeEnum) -> Result<&TracedItem> {
        self.items.get(&address(node)).ok_or_else(untraced)
    }

    /// Returns `None` for the name of a CTE.
    pub(super) fn relation(&self, node: &RangeVar) -> Option<Oid> {
        self.relations.get(&address(node)).copied()
    }

    pub(super) fn columns<T>(&self, node: &T, list: Columns) -> Result<&[Column]> {
        self.columns.get(&(address(node), list)).map(Vec::as_slice).ok_or_else(untraced)
    }
}

/// The methods with which the binder fills its trace. They do nothing if it has none, as for ordinary statements.
impl Binder<'_> {
    fn traced_value(&self, expr: &Expr) -> TracedExpr {
        let var = if let ExprKind::Var(var) = expr.kind { Some(var) } else { None };
        TracedExpr { ty: self.vars.declared(expr), var }
    }

    /// Returns the position from which [`Self::trace_expr`] attributes references to an expression.
    pub(in crate::bind) fn trace_position(&self) -> usize {
        self.trace.as_ref().map_or(0, |trace| trace.references.len())
    }

    pub(in crate::bind) fn trace_reference(&mut self, var: Var) {
        self.record_in_trace(|trace| trace.references.push(Some(var)));
    }

    pub(in crate::bind) fn trace_expr(&mut self, node: &NodeEnum, expr: &Expr, start: usize) {
        let Some(value) = self.trace.is_some().then(|| self.traced_value(expr)) else { return };
        self.record_in_trace(|trace| {
            trace.exprs.insert(address(node), value);
            trace.reference_ranges.insert(address(node), start..trace.references.len())
        });
    }

    pub(in crate::bind) fn trace_star(&mut self, node: &NodeEnum, entries: &[(String, Expr)]) {
        if self.trace.is_some() {
            let entries = entries.iter().map(|(name, expr)| (name.clone(), self.traced_value(expr))).collect();
            self.record_in_trace(|trace| trace.stars.insert(address(node), entries));
        }
    }

    pub(in crate::bind) fn trace_fields<'n>(&mut self, node: &NodeEnum, names: impl Iterator<Item = &'n String>) {
        self.record_in_trace(|trace| trace.fields.insert(address(node), names.cloned().collect()));
    }

    pub(in crate::bind) fn trace_output(&mut self, select: &SelectStmt, types: impl Iterator<Item = Type>) {
        let untyped = types.enumerate().filter(|(_, ty)| *ty == Type::UNKNOWN);
        self.record_in_trace(|trace| trace.untyped.extend(untyped.map(|(position, _)| (address(select), position))));
    }

    pub(in crate::bind) fn trace_call(&mut self, node: &FuncCall, call: &Call) {
        self.record_in_trace(|trace| trace.calls.insert(address(node), (call.function, call.types.clone())));
    }

    pub(in crate::bind) fn trace_item(&mut self, node: &NodeEnum, plan: &Plan, item: &Item) {
        self.record_in_trace(|trace| {
            let is_function = matches!(node, NodeEnum::RangeFunction(_));
            let used = if is_function { plan::Node::Plan(plan).free_vars() } else { BTreeSet::new() };
            let (name, columns) = (item.name.clone(), item.columns.clone());
            let item = TracedItem { name, columns, system_columns: item.system_columns.clone(), used };
            trace.items.insert(address(node), item)
        });
    }

    pub(in crate::bind) fn trace_relation(&mut self, node: &RangeVar, id: Oid) {
        self.record_in_trace(|trace| trace.relations.insert(address(node), id));
    }

    pub(in crate::bind) fn trace_columns<T>(&mut self, node: &T, list: Columns, columns: &[Column]) {
        if list == Columns::Subquery {
            self.record_in_trace(|trace| trace.references.push(None));
        }
        self.record_in_trace(|trace| trace.columns.insert((address(node), list), columns.to_vec()));
    }

    fn record_in_trace<T>(&mut self, record: impl FnOnce(&mut Trace) -> T) {
        if let Some(trace) = &mut self.trace {
            record(trace);
        }
    }
}
