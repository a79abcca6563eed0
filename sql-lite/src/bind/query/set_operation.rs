//! `UNION`, `INTERSECT`, `EXCEPT` and `VALUES`, whose columns take the common type of their inputs (PostgreSQL manual,
//! section 10.5).

use pg_query::protobuf::{Node, SelectStmt, SetOperation};

use super::{Query, Target};
use crate::bind::Binder;
use crate::bind::ast::{self, expect_node};
use crate::bind::columns::{Column, vars_of};
use crate::bind::expr::check_comparable;
use crate::bind::scope::Clause;
use crate::error::{Result, error};
use crate::plan::{Branch, Plan, SetOperator};
use crate::value::{Type, common_type};

/// The inputs of a set operation, converted to the types of its columns.
pub(super) struct Operands {
    pub(super) left: Branch,
    pub(super) right: Branch,
    pub(super) columns: Vec<Column>,
}

impl Binder<'_> {
    pub(super) fn set_operation(&mut self, select: &SelectStmt) -> Result<(Plan, Vec<Column>)> {
        let (left, right) = (self.set_input(&select.larg)?, self.set_input(&select.rarg)?);
        Ok(combine(select, self.operands(select, left, right)?))
    }

    pub(super) fn set_input(&mut self, select: &Option<Box<SelectStmt>>) -> Result<Query> {
        let select = select.as_ref().ok_or_else(ast::malformed)?;
        if !select.locking_clause.is_empty() {
            return Err(error!(FEATURE_NOT_SUPPORTED, "FOR UPDATE is not allowed with UNION/INTERSECT/EXCEPT"));
        }
        self.query(select)
    }

    pub(super) fn operands(&mut self, select: &SelectStmt, left: Query, right: Query) -> Result<Operands> {
        let (op, keyword) = operator(select);
        if left.targets.len() != right.targets.len() {
            return Err(error!(SYNTAX_ERROR, "each {keyword} query must have the same number of columns"));
        }
        let mut columns = Vec::new();
        for (left, right) in left.targets.iter().zip(&right.targets) {
            let ty = common_type(&[left.expr.ty, right.expr.ty], keyword)?;
            if !(op == SetOperator::Union && select.all) {
                check_comparable(ty, "equality")?;
            }
            columns.push(self.vars.add_column(&left.name, ty));
        }
        let (left, right) = (self.branch(left, &columns, keyword)?, self.branch(right, &columns, keyword)?);
        Ok(Operands { left, right, columns })
    }

    fn branch(&mut self, mut query: Query, columns: &[Column], keyword: &str) -> Result<Branch> {
        let convert = |(Target { name, expr }, column): (Target, &Column)| {
            Ok(Target { name, expr: self.alternative(expr, self.vars.ty(column.var), keyword)? })
        };
        query.targets = query.targets.into_iter().zip(columns).map(convert).collect::<Result<_>>()?;
        let (plan, columns) = self.finish(query)?;
        Ok(Branch { plan, columns: vars_of(&columns) })
    }

    pub(super) fn values(&mut self, lists: &[Node]) -> Result<(Plan, Vec<Column>)> {
        self.scope.current().clause = Clause::Scalar("VALUES");
        let rows =
            self.items(lists, |binder, list| binder.expr_list(&expect_node!(list, List)?.items, "VALUES lists"))?;
        let width = rows.first().map_or(0, Vec::len);
        if rows.iter().any(|row| row.len() != width) {
            return Err(error!(SYNTAX_ERROR, "VALUES lists must all be the same length"));
        }
        let column_type =
            |position: usize| common_type(&rows.iter().map(|row| row[position].ty).collect::<Vec<_>>(), "VALUES");
        let types: Vec<Type> = (0..width).map(column_type).collect::<Result<_>>()?;
        let rows = rows
            .into_iter()
            .map(|row| row.into_iter().zip(&types).map(|(value, ty)| self.alternative(value, *ty, "VALUES")).collect());
        let rows = rows.collect::<Result<_>>()?;
        let columns: Vec<_> =
            types.iter().zip(1..).map(|(ty, n)| self.vars.add_column(&format!("column{n}"), *ty)).collect();
        Ok((Plan::Values { vars: vars_of(&columns), rows }, columns))
    }
}

fn operator(select: &SelectStmt) -> (SetOperator, &'static str) {
    match select.op() {
        SetOperation::SetopIntersect => (SetOperator::Intersect, "INTERSECT"),
        SetOperation::SetopExcept => (SetOperator::Except, "EXCEPT"),
        _ => (SetOperator::Union, "UNION"),
    }
}

/// Builds the node for a set operation. A union absorbs the unions among its inputs, unless they remove duplicates that
/// it would keep.
pub(super) fn combine(select: &SelectStmt, Operands { left, right, columns }: Operands) -> (Plan, Vec<Column>) {
    let (op, _) = operator(select);
    let mut inputs = Vec::new();
    for branch in [left, right] {
        match branch.plan {
            Plan::SetOperation { op: SetOperator::Union, all, inputs: nested, vars }
                if op == SetOperator::Union && (all || !select.all) && vars == branch.columns =>
            {
                inputs.extend(nested);
            }
            plan => inputs.push(Branch { plan, columns: branch.columns }),
        }
    }
    (Plan::SetOperation { op, all: select.all, inputs, vars: vars_of(&columns) }, columns)
}
