//! The values that a statement stores in columns (PostgreSQL manual, section 10.4), and the `SET` clause.

use std::collections::BTreeMap;

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Column, ColumnDefault, Table};
use flotilla_sql_types::value::CastContext;
use pg_query::NodeEnum;
use pg_query::protobuf::{Node, ResTarget, SubLinkType};

use super::TargetTable;
use crate::bind::Binder;
use crate::bind::ast::{self, expect_node};
use crate::bind::expr::{field, is_star};
use crate::bind::limits::check_list_length;
use crate::bind::scope::Clause;
use crate::plan::{Expr, ExprKind, Var};

/// A value for a column before it is converted.
pub(super) struct Value {
    /// `None` for the keyword `DEFAULT`.
    pub(super) expr: Option<Expr>,
    pub(super) location: i32,
}

#[derive(Default)]
pub(super) struct SetClause {
    pub(super) assignments: Vec<(usize, Expr)>,
    /// The subqueries of `SET (a, b) = (SELECT ...)`, which the assignments read as records.
    pub(super) subqueries: Vec<(Var, Expr)>,
}

impl Binder<'_> {
    pub(super) fn set_clause(&mut self, target: &TargetTable<'_>, nodes: &[Node]) -> Result<SetClause> {
        self.scope.current().clause = Clause::Scalar("UPDATE");
        let mut set = SetClause::default();
        // The parser repeats the source of a multiple-column assignment for each of its columns.
        let mut row = Vec::new().into_iter();
        for node in nodes {
            let node = expect_node!(node, ResTarget)?;
            let value = match ast::child(&node.val)? {
                NodeEnum::MultiAssignRef(multiple) => {
                    if multiple.colno == 1 {
                        let source = ast::child(&multiple.source)?;
                        row = self.assigned_row(source, multiple.ncolumns, &mut set.subqueries)?.into_iter();
                    }
                    row.next().ok_or_else(ast::malformed)?
                }
                value => self.value(value)?,
            };
            let position = column_position(target.table(), node)?;
            let column = &target.table().columns[position];
            if set.assignments.iter().any(|(other, _)| *other == position) {
                return Err(error!(SYNTAX_ERROR, "multiple assignments to same column \"{}\"", column.name));
            }
            if let (Some(_), Some(detail)) = (&value.expr, generated_always(column)) {
                let error = error!(GENERATED_ALWAYS, "column \"{}\" can only be updated to DEFAULT", column.name);
                return Err(error.with_detail(detail));
            }
            set.assignments.push((position, self.stored_value(target, position, value)?));
        }
        Ok(set)
    }

    fn assigned_row(&mut self, source: &NodeEnum, width: i32, subqueries: &mut Vec<(Var, Expr)>) -> Result<Vec<Value>> {
        let location = ast::location(source);
        let values = match source {
            NodeEnum::RowExpr(row) => self.value_list(&row.args)?,
            NodeEnum::SubLink(link) if link.sub_link_type() == SubLinkType::ExprSublink => {
                let (record, types) = self.row_subquery(link)?;
                let var = self.vars.add_for("row", &record);
                subqueries.push((var, record));
                let value = |(position, ty)| Value { expr: Some(field(self.vars.expr(var), position, ty)), location };
                types.into_iter().enumerate().map(value).collect()
            }
            _ => {
                let message = "source for a multiple-column UPDATE item must be a sub-SELECT or ROW() expression";
                return Err(error!(FEATURE_NOT_SUPPORTED, "{message}").at(location));
            }
        };
        if usize::try_from(width) != Ok(values.len()) {
            return Err(error!(SYNTAX_ERROR, "number of columns does not match number of values").at(location));
        }
        Ok(values)
    }

    fn value(&mut self, node: &NodeEnum) -> Result<Value> {
        let expr = if matches!(node, NodeEnum::SetToDefault(_)) { None } else { Some(self.expr(node)?) };
        Ok(Value { expr, location: ast::location(node) })
    }

    pub(super) fn value_list(&mut self, nodes: &[Node]) -> Result<Vec<Value>> {
        let mut values = Vec::with_capacity(nodes.len());
        for node in nodes {
            let node = ast::content(node)?;
            if is_star(node) {
                let location = ast::location(node);
                values
                    .extend(self.expand_star(node)?.into_iter().map(|(_, expr)| Value { expr: Some(expr), location }));
            } else {
                values.push(self.value(node)?);
            }
            check_list_length(values.len(), "target lists")?;
        }
        Ok(values)
    }

    /// Converts a value to the type of the column at `position`.
    pub(super) fn stored_value(&mut self, target: &TargetTable<'_>, position: usize, value: Value) -> Result<Expr> {
        let Some(expr) = value.expr else { return self.default_value(target, position) };
        let column @ Column { name, ty, .. } = &target.table().columns[position];
        let (from, env) = (self.vars.declared(&expr), self.env);
        let mismatch = || {
            let [from, to] = [from, column.declared()].map(|ty| ty.without_modifier().name(env));
            error!(DATATYPE_MISMATCH, "column \"{name}\" is of type {to} but expression is of type {from}")
                .with_hint("You will need to rewrite or cast the expression.")
        };
        let stored = self.try_coerce(expr, *ty, CastContext::Assignment).and_then(|expr| expr.ok_or_else(mismatch));
        stored.map_err(|error| error.at(value.location))
    }

    pub(super) fn default_value(&mut self, target: &TargetTable<'_>, position: usize) -> Result<Expr> {
        let mut expr = target.bound.defaults[position].try_clone(self.env)?;
        self.adopt(&mut expr, &mut BTreeMap::new())?;
        Ok(expr)
    }

    /// Gives the `Let` variables of a default, which was bound on its own, numbers of this statement.
    fn adopt(&mut self, expr: &mut Expr, renamed: &mut BTreeMap<Var, Var>) -> Result<()> {
        self.limits.add_columns(1)?;
        match &mut expr.kind {
            ExprKind::Let { var, value, .. } => {
                *var = *renamed.entry(*var).or_insert_with(|| self.vars.add("value", value.ty));
            }
            ExprKind::Var(var) => {
                *var = *renamed.get(var).ok_or_else(|| SqlError::internal("a default refers to a column"))?;
            }
            _ => {}
        }
        expr.operands_mut().into_iter().try_for_each(|operand| self.adopt(operand, renamed))
    }
}

/// Returns the position of a column that `INSERT` or `SET` names.
pub(super) fn column_position(table: &Table, node: &ResTarget) -> Result<usize> {
    let (name, relation) = (&node.name, &table.header.name);
    let error = match table.position_by_name(name) {
        Some(position) if node.indirection.is_empty() => return Ok(position),
        Some(_) => SqlError::unsupported("assignment to a subscript or a field"),
        None => error!(UNDEFINED_COLUMN, "column \"{name}\" of relation \"{relation}\" does not exist"),
    };
    Err(error.at(node.location))
}

/// If a column accepts no values from statements, returns the reason as the detail of an error.
pub(super) fn generated_always(column: &Column) -> Option<String> {
    let kind = match column.default {
        Some(ColumnDefault::Generated(_)) => "a generated column",
        Some(ColumnDefault::Identity { always: true, .. }) => "an identity column defined as GENERATED ALWAYS",
        _ => return None,
    };
    Some(format!("Column \"{}\" is {kind}.", column.name))
}
