//! `UNION`, `INTERSECT`, `EXCEPT` and `VALUES`, whose columns take the common type of their inputs (PostgreSQL manual,
//! section 10.5).

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::CaseRules;
use flotilla_sql_types::value::{Type, common_type};
use pg_query::NodeEnum;
use pg_query::protobuf::{Node, SelectStmt, SetOperation};

use super::{Query, Target};
use crate::bind::Binder;
use crate::bind::ast::{self, expect_node};
use crate::bind::columns::{Column, vars_of};
use crate::bind::deparse::Columns;
use crate::bind::expr::check_comparable;
use crate::bind::scope::Clause;
use crate::plan::{Branch, Plan, SetOperator, ValueRows};

/// The inputs of a set operation, converted to the types of its columns.
pub(super) struct Operands {
    pub(super) left: Branch,
    pub(super) right: Branch,
    pub(super) columns: Vec<Column>,
}

impl Binder<'_> {
    /// Binds a chain of set operations in a loop, because one of unions can be much longer than the limit on nesting.
    pub(super) fn set_operation(&mut self, select: &SelectStmt) -> Result<(Plan, Vec<Column>)> {
        let steps = chain_of(select);
        let first = self.set_input(&steps[0].larg)?;
        let query = self.set_steps(first, &steps, self.limits.operators())?;
        self.finish(query)
    }

    /// Applies set operations with their right inputs to `left`. Those inputs do not make each other deeper, so each
    /// one counts its operators from `operators`.
    fn set_steps(&mut self, mut left: Query, steps: &[&SelectStmt], operators: usize) -> Result<Query> {
        for step in steps {
            let Some(placeholder) = self.union_placeholder(step) else {
                left = self.set_step(left, step, operators)?;
                continue;
            };
            let mut result = Some(left);
            self.for_each_item(std::slice::from_ref(placeholder), &mut |binder, part| {
                let steps = chain_of(expect_node!(part, SelectStmt)?);
                result = result.take().map(|left| binder.set_steps(left, &steps, operators)).transpose()?;
                Ok(())
            })?;
            left = result.ok_or_else(ast::malformed)?;
        }
        Ok(left)
    }

    fn set_step(&mut self, left: Query, step: &SelectStmt, operators: usize) -> Result<Query> {
        let left_operators = self.limits.operators();
        self.limits.set_operators(operators);
        let right = self.set_input(&step.rarg)?;
        self.limits.set_operators(left_operators.max(self.limits.operators()));
        let operands = self.operands(step, left, right)?;
        if !absorbs(step, &operands.left) {
            self.limits.add_operator()?;
        }
        let (plan, columns) = combine(step, operands);
        Ok(Query::new(plan, self.targets_for(&columns)))
    }

    /// Returns the placeholder in the right input of `step`, if it stands for many unions.
    fn union_placeholder<'n>(&self, step: &'n SelectStmt) -> Option<&'n Node> {
        let NodeEnum::ResTarget(target) = step.rarg.as_ref()?.target_list.first()?.node.as_ref()? else { return None };
        target.val.as_deref().filter(|value| self.lists.is_some_and(|lists| lists.parts_of(value).is_some()))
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
            let ty = common_type(&[left.expr.ty, right.expr.ty], keyword, self.env)?;
            if !(op == SetOperator::Union && select.all) {
                check_comparable(ty, "equality")?;
            }
            let column = self.vars.add_column(&left.name, ty);
            self.vars.set_domain(column.var, self.vars.common_domain([&left.expr, &right.expr]));
            self.vars.set_case_rules(column.var, left.case_rules.max(right.case_rules));
            columns.push(column);
        }
        let (left, right) = (self.branch(left, &columns, keyword)?, self.branch(right, &columns, keyword)?);
        self.trace_columns(select, Columns::Result, &columns);
        Ok(Operands { left, right, columns })
    }

    fn branch(&mut self, mut query: Query, columns: &[Column], keyword: &str) -> Result<Branch> {
        let convert = |(Target { name, expr, case_rules }, column): (Target, &Column)| {
            Ok(Target { name, expr: self.alternative(expr, self.vars.ty(column.var), keyword)?, case_rules })
        };
        query.targets = query.targets.into_iter().zip(columns).map(convert).collect::<Result<_>>()?;
        let (plan, columns) = self.finish(query)?;
        Ok(Branch { plan, columns: vars_of(&columns) })
    }

    pub(super) fn values(&mut self, lists: &[Node]) -> Result<(Plan, Vec<Column>)> {
        self.scope.current().clause = Clause::Scalar("VALUES");
        let (mut untyped, mut domains) = (ValueRows::default(), None);
        let mut case_rules: Vec<CaseRules> = Vec::new();
        let mut combine_rules = |position: usize, own: CaseRules| match case_rules.get_mut(position) {
            Some(common) => *common = own.max(*common),
            None => case_rules.push(own),
        };
        self.for_each_row(lists, &mut |binder, list| {
            binder.add_row(&mut untyped, |binder| {
                let row = binder.collated_list(&expect_node!(list, List)?.items, "VALUES lists", &mut combine_rules)?;
                // A column has a domain if all of its values have it.
                let of_row = || row.iter().map(|value| binder.vars.domain_of(value));
                let common: &mut Vec<_> = domains.get_or_insert_with(|| of_row().collect());
                common.iter_mut().zip(of_row()).for_each(|(common, own)| *common = own.filter(|_| own == *common));
                Ok(row)
            })
        })?;
        let column_type = |position: usize| common_type(&untyped.types(position), "VALUES", self.env);
        let types: Vec<Type> = (0..untyped.width()).map(column_type).collect::<Result<_>>()?;
        let mut rows = ValueRows::default();
        for row in untyped.into_rows() {
            self.add_row(&mut rows, |binder| {
                row?.into_iter().zip(&types).map(|(value, ty)| binder.alternative(value, *ty, "VALUES")).collect()
            })?;
        }
        rows.shrink_to_fit();
        let columns: Vec<_> =
            types.iter().zip(1..).map(|(ty, n)| self.vars.add_column(&format!("column{n}"), *ty)).collect();
        for ((column, domain), rules) in columns.iter().zip(domains.unwrap_or_default()).zip(case_rules) {
            self.vars.set_domain(column.var, domain);
            self.vars.set_case_rules(column.var, rules);
        }
        Ok((Plan::Values { vars: vars_of(&columns), rows }, columns))
    }

    /// Calls `bind` for each row of a `VALUES` list. The subqueries of different rows lie side by side in the plan, so
    /// only those of one row count towards its depth.
    pub(crate) fn for_each_row(
        &mut self,
        lists: &[Node],
        bind: &mut dyn FnMut(&mut Self, &Node) -> Result<()>,
    ) -> Result<()> {
        let operators = self.limits.operators();
        self.for_each_item(lists, &mut |binder, list| {
            let most = binder.limits.operators();
            binder.limits.set_operators(operators);
            bind(binder, list)?;
            binder.limits.set_operators(most.max(binder.limits.operators()));
            Ok(())
        })
    }
}

fn operator(select: &SelectStmt) -> (SetOperator, &'static str) {
    match select.op() {
        SetOperation::SetopIntersect => (SetOperator::Intersect, "INTERSECT"),
        SetOperation::SetopExcept => (SetOperator::Except, "EXCEPT"),
        _ => (SetOperator::Union, "UNION"),
    }
}

/// Returns the set operation `last` after those on its left that have no clauses of their own.
fn chain_of(last: &SelectStmt) -> Vec<&SelectStmt> {
    let mut steps = vec![last];
    while let Some(left) = steps[steps.len() - 1].larg.as_deref()
        && left.larg.is_some()
        && left.with_clause.is_none()
        && left.sort_clause.is_empty()
        && left.limit_count.is_none()
        && left.limit_offset.is_none()
        && left.locking_clause.is_empty()
    {
        steps.push(left);
    }
    steps.reverse();
    steps
}

/// A union absorbs the unions among its inputs, unless they remove duplicates that it would keep.
fn absorbs(select: &SelectStmt, input: &Branch) -> bool {
    let Plan::SetOperation { op: SetOperator::Union, all, vars, .. } = &input.plan else { return false };
    operator(select).0 == SetOperator::Union && (*all || !select.all) && *vars == input.columns
}

/// Builds the node for a set operation.
pub(super) fn combine(select: &SelectStmt, Operands { left, right, columns }: Operands) -> (Plan, Vec<Column>) {
    let (op, _) = operator(select);
    let flatten = |branch: Branch| {
        let is_absorbed = absorbs(select, &branch);
        match branch.plan {
            Plan::SetOperation { inputs, .. } if is_absorbed => inputs,
            plan => vec![Branch { plan, columns: branch.columns }],
        }
    };
    let mut inputs = flatten(left);
    inputs.extend(flatten(right));
    (Plan::SetOperation { op, all: select.all, inputs, vars: vars_of(&columns) }, columns)
}
