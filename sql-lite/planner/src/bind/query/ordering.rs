//! `ORDER BY`, `DISTINCT` and `LIMIT`.
//!
//! A key is the position of a target. An expression that is not in the select list is appended to the targets, and
//! removed when the plan has been built.

use flotilla_sql_functions::functions::Volatility;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::Type;
use pg_query::NodeEnum;
use pg_query::protobuf::{LimitOption, Node, SelectStmt, SortBy, SortByDir, SortByNulls};

use super::{Deferred, Target};
use crate::bind::Binder;
use crate::bind::ast::{self, expect_node};
use crate::bind::columns::{Projection, free_vars};
use crate::bind::expr::check_comparable;
use crate::bind::limits::check_list_length;
use crate::bind::scope::Clause;
use crate::plan::{self, Expr, Plan, SortKey, Var};

#[derive(Clone, Copy, PartialEq, Default)]
pub(crate) struct Direction {
    pub(super) descending: bool,
    nulls_first: bool,
}

impl Direction {
    fn of(node: &SortBy) -> Result<Self> {
        let descending = match (node.sortby_dir(), ast::strings(&node.use_op).last()) {
            (SortByDir::SortbyDesc, _) | (_, Some(&">")) => true,
            (_, None | Some(&"<")) => false,
            (_, Some(name)) => return Err(SqlError::unsupported(format_args!("ORDER BY with USING {name}"))),
        };
        let nulls_first = match node.sortby_nulls() {
            SortByNulls::SortbyNullsFirst => true,
            SortByNulls::SortbyNullsLast => false,
            _ => descending,
        };
        Ok(Self { descending, nulls_first })
    }

    pub(super) const fn key(self, var: Var) -> SortKey {
        SortKey { var, descending: self.descending, nulls_first: self.nulls_first }
    }
}

pub(super) struct Ordering {
    keys: Vec<(usize, Direction)>,
    distinct: Distinct,
}

enum Distinct {
    No,
    /// The select list, which is this many targets. `GROUP BY` may append more.
    Rows(usize),
    On(Vec<usize>),
}

impl Ordering {
    /// Returns whether the query has `ORDER BY`, and neither that nor `DISTINCT` uses a set-returning function.
    pub(super) fn is_independent_of_sets(&self, targets: &[Target], deferred: &Deferred) -> bool {
        let on = match &self.distinct {
            Distinct::No => &[][..],
            Distinct::Rows(_) => return false,
            Distinct::On(positions) => positions,
        };
        let positions = self.keys.iter().map(|(position, _)| position).chain(on);
        !self.keys.is_empty() && !deferred.has_set(&free_vars(positions.map(|position| &targets[*position].expr)))
    }
}

pub(super) struct Limit {
    offset: Option<Expr>,
    count: Option<Expr>,
    with_ties: bool,
}

impl Binder<'_> {
    /// Binds `ORDER BY` and `DISTINCT`. The first `width` targets are the select list.
    pub(super) fn ordering(
        &mut self,
        select: &SelectStmt,
        targets: &mut Vec<Target>,
        width: usize,
    ) -> Result<Ordering> {
        check_list_length(select.sort_clause.len().max(select.distinct_clause.len()), "target lists")?;
        let is_distinct = matches!(select.distinct_clause[..], [Node { node: None }]);
        let mut keys: Vec<(usize, Direction)> = Vec::new();
        for node in &select.sort_clause {
            let sort = expect_node!(node, SortBy)?;
            let node = ast::child(&sort.node)?;
            let position = self.key_target(Clause::OrderBy, node, targets, width)?;
            if position >= width {
                check_extra_key(select, is_distinct).map_err(|error| error.at(ast::location(node)))?;
            }
            if keys.iter().all(|(other, _)| *other != position) {
                keys.push((position, Direction::of(sort)?));
            }
        }
        let distinct = if is_distinct {
            targets.iter_mut().try_for_each(|target| self.make_key(target, "equality"))?;
            Distinct::Rows(width)
        } else if select.distinct_clause.is_empty() {
            Distinct::No
        } else {
            Distinct::On(self.distinct_on(&select.distinct_clause, &keys, targets, width)?)
        };
        Ok(Ordering { keys, distinct })
    }

    fn distinct_on(
        &mut self,
        nodes: &[Node],
        order: &[(usize, Direction)],
        targets: &mut Vec<Target>,
        width: usize,
    ) -> Result<Vec<usize>> {
        let on = nodes.iter().map(|node| self.key_target(Clause::DistinctOn, ast::content(node)?, targets, width));
        let mut on = on.collect::<Result<Vec<_>>>()?;
        on.dedup();
        let leading: Vec<_> = order.iter().map(|(position, _)| *position).take_while(|key| on.contains(key)).collect();
        if leading.len() < order.len() && !on.iter().all(|key| leading.contains(key)) {
            let message = "SELECT DISTINCT ON expressions must match initial ORDER BY expressions";
            return Err(error!(INVALID_COLUMN_REFERENCE, "{message}").at(ast::location(ast::content(&nodes[0])?)));
        }
        Ok(on)
    }

    /// Returns the position of the target that an entry of `ORDER BY`, `GROUP BY` or `DISTINCT ON` stands for.
    pub(super) fn key_target(
        &mut self,
        clause: Clause,
        node: &NodeEnum,
        targets: &mut Vec<Target>,
        width: usize,
    ) -> Result<usize> {
        self.env.check_canceled()?;
        let locate = |error: SqlError| error.at(ast::location(node));
        let position = match self.output_column(clause, node, &targets[..width]).map_err(locate)? {
            Some(position) => position,
            None => {
                let expr = self.expr_in(clause, node)?;
                targets.iter().position(|target| target.expr == expr).unwrap_or_else(|| {
                    targets.push(self.target(ast::column_name(node).to_owned(), expr));
                    targets.len() - 1
                })
            }
        };
        check_list_length(targets.len(), "target lists")?;
        let operator = if clause == Clause::OrderBy { "ordering" } else { "equality" };
        self.make_key(&mut targets[position], operator).map_err(locate)?;
        Ok(position)
    }

    /// Resolves a reference to the select list by number or name. Only in `GROUP BY` do input columns take precedence.
    fn output_column(&mut self, clause: Clause, node: &NodeEnum, targets: &[Target]) -> Result<Option<usize>> {
        let keyword = clause.name();
        if let NodeEnum::AConst(_) = node {
            let number = ast::integer(node).ok_or_else(|| error!(SYNTAX_ERROR, "non-integer constant in {keyword}"))?;
            return match usize::try_from(number) {
                Ok(number) if (1..=targets.len()).contains(&number) => Ok(Some(number - 1)),
                _ => Err(error!(INVALID_COLUMN_REFERENCE, "{keyword} position {number} is not in select list")),
            };
        }
        let Some(name) = ast::bare_name(node) else { return Ok(None) };
        if clause == Clause::GroupBy && self.scope.current().find_column(name)?.is_some() {
            return Ok(None);
        }
        let mut named = targets.iter().enumerate().filter(|(_, target)| target.name == name);
        let Some((position, first)) = named.next() else { return Ok(None) };
        if named.any(|(_, other)| first.expr != other.expr) {
            return Err(error!(AMBIGUOUS_COLUMN, "{keyword} \"{name}\" is ambiguous"));
        }
        Ok(Some(position))
    }

    fn make_key(&mut self, target: &mut Target, operator: &str) -> Result<()> {
        if target.expr.ty == Type::UNKNOWN {
            target.expr = self.known(target.expr.clone())?;
        }
        check_comparable(target.expr.ty, operator)
    }

    /// Binds the `ORDER BY` of an aggregate or a window, which cannot refer to the select list.
    pub(crate) fn sort_exprs(&mut self, nodes: &[Node]) -> Result<Vec<(Expr, Direction)>> {
        let bind = |node: &Node| {
            let sort = expect_node!(node, SortBy)?;
            Ok((self.key_expr(ast::child(&sort.node)?, "ordering")?, Direction::of(sort)?))
        };
        nodes.iter().map(bind).collect()
    }

    pub(super) fn key_expr(&mut self, node: &NodeEnum, operator: &str) -> Result<Expr> {
        let expr = self.expr(node)?;
        check_comparable(expr.ty, operator).map_err(|error| error.at(ast::location(node)))?;
        self.known(expr)
    }

    /// Adds the nodes for `DISTINCT` and `ORDER BY`, and returns the keys of the latter. The targets that they need are
    /// computed below them, and replaced by their variables.
    pub(super) fn plan_ordering(
        &mut self,
        input: Plan,
        ordering: &Ordering,
        targets: &mut [Target],
    ) -> (Plan, Vec<SortKey>) {
        let mut projection = Projection::new(input);
        let mut var_of = |position: usize| {
            let Target { name, expr, .. } = &mut targets[position];
            let placeholder = Expr::constant(false, Type::BOOL);
            let var = projection.var_for(name, std::mem::replace(expr, placeholder), &mut self.vars);
            *expr = self.vars.expr(var);
            var
        };
        let keys: Vec<_> = ordering.keys.iter().map(|(position, direction)| direction.key(var_of(*position))).collect();
        let plan = match &ordering.distinct {
            Distinct::No => sort(projection.into_plan(), keys.clone()),
            Distinct::Rows(width) => {
                let on = (0..*width).map(var_of).collect();
                sort(Plan::Distinct { input: Box::new(projection.into_plan()), on }, keys.clone())
            }
            Distinct::On(positions) => {
                let on: Vec<_> = positions.iter().copied().map(var_of).collect();
                let unsorted = on.iter().filter(|var| keys.iter().all(|key| key.var != **var));
                let all_keys = keys.iter().copied().chain(unsorted.map(|var| Direction::default().key(*var))).collect();
                Plan::Distinct { input: Box::new(sort(projection.into_plan(), all_keys)), on }
            }
        };
        (plan, keys)
    }

    /// Adds the node for `LIMIT` and `OFFSET`. As in PostgreSQL, volatile targets are also computed for skipped rows.
    pub(super) fn plan_limit(&mut self, input: Plan, limit: Limit, order: &[SortKey], targets: &mut [Target]) -> Plan {
        let Limit { offset, count, with_ties } = limit;
        if offset.is_none() && count.is_none() {
            return input;
        }
        let mut projection = Projection::new(input);
        for Target { name, expr, .. } in targets.iter_mut().filter(|_| offset.is_some()) {
            if plan::Node::Expr(expr).volatility() == Volatility::Volatile {
                let var = projection.var_for(name, expr.clone(), &mut self.vars);
                *expr = self.vars.expr(var);
            }
        }
        let ties = order.iter().filter(|_| with_ties).map(|key| key.var).collect();
        Plan::Limit { input: Box::new(projection.into_plan()), offset, count, ties }
    }

    pub(super) fn limit(&mut self, select: &SelectStmt) -> Result<Limit> {
        let mut bind = |node, clause| ast::optional(node).map(|node| self.row_count(node, clause)).transpose();
        let (offset, count) = (bind(&select.limit_offset, "OFFSET")?, bind(&select.limit_count, "LIMIT")?);
        let with_ties = select.limit_option() == LimitOption::WithTies;
        let is_null = matches!(ast::optional(&select.limit_count), Some(NodeEnum::AConst(it)) if it.val.is_none());
        if with_ties && is_null {
            let message = "row count cannot be null in FETCH FIRST ... WITH TIES clause";
            return Err(error!(INVALID_ROW_COUNT_IN_LIMIT_CLAUSE, "{message}"));
        }
        Ok(Limit { offset, count, with_ties })
    }

    /// Binds the argument of a clause that is evaluated once, and so cannot use the columns of its own query.
    pub(super) fn row_independent(&mut self, node: &NodeEnum, clause: &'static str) -> Result<Expr> {
        let expr = self.expr_in(Clause::Scalar(clause), node)?;
        if self.scope.innermost_level(&free_vars([&expr])) == Some(self.scope.depth()) {
            let message = format!("argument of {clause} must not contain variables");
            return Err(error!(INVALID_COLUMN_REFERENCE, "{message}").at(ast::location(node)));
        }
        Ok(expr)
    }

    /// Like [`Self::row_independent`], for a number of rows.
    pub(super) fn row_count(&mut self, node: &NodeEnum, clause: &'static str) -> Result<Expr> {
        let expr = self.row_independent(node, clause)?;
        self.argument(expr, Type::INT8, clause).map_err(|error| error.at(ast::location(node)))
    }
}

/// Checks that the query may be sorted by an expression that is not in its select list.
fn check_extra_key(select: &SelectStmt, is_distinct: bool) -> Result<()> {
    if select.larg.is_some() {
        return Err(error!(FEATURE_NOT_SUPPORTED, "invalid UNION/INTERSECT/EXCEPT ORDER BY clause")
            .with_detail("Only result column names can be used, not expressions or functions."));
    }
    if is_distinct {
        let message = "for SELECT DISTINCT, ORDER BY expressions must appear in select list";
        return Err(error!(INVALID_COLUMN_REFERENCE, "{message}"));
    }
    Ok(())
}

fn sort(input: Plan, keys: Vec<SortKey>) -> Plan {
    if keys.is_empty() { input } else { Plan::Sort { input: Box::new(input), keys } }
}
