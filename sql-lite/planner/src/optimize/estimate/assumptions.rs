//! Decides whether a cached plan suits other literals and parameters (ADR 0069).
//!
//! A plan records the estimates that depend on those values. An execution computes them again for its own, which takes
//! a few lookups in the statistics. If one has changed much, as for a common value or a much wider range, the statement
//! gets another plan. A lookup of a unique key, and a condition on a table without statistics, record nothing.
//!
//! A plan may also be correct only for some arguments, as when it reads a partial index for `status = $1`. It then
//! records the expressions whose values it has used, and suits only the arguments that give exactly those.

use std::collections::BTreeMap;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::Volatility;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::Statistics;
use flotilla_sql_types::value::Datum;

use super::selectivity::{Column, Columns, Selectivity};
use super::{Arguments, Estimator, call_rows, limit_rows, rounded};
use crate::optimize::{VarSet, has_subquery, is_invariant, is_single_row, parts, plans_in};
use crate::plan::{Call, Expr, ExprKind, Node, Plan};

/// The factor by which an estimate may change before the plan is no longer used.
const TOLERANCE: f64 = 3.0;
/// Added to the numbers of rows that are compared, since a few rows more or less do not matter.
const SLACK_ROWS: f64 = 3.0;
/// These bound the work of each execution. Other estimates are assumed to hold.
const ASSUMPTIONS_MAX: usize = 32;
const ASSUMPTION_BYTES_MAX: usize = 16 << 10;
/// The memory of an entry of `Columns`, in bytes.
const COLUMN_BYTES: usize = 128;

/// The estimates on which a plan rests, as far as they depend on its arguments.
#[derive(Default)]
pub struct Assumptions {
    /// The expressions that must keep their values. `None` stands for an error, or for parameters that were not known.
    fixed: Vec<(Expr, Option<Datum>)>,
    /// Each subject has its estimated number of rows.
    subjects: Vec<(Subject, f64)>,
    /// They are kept without statistics, which an old plan would hold in memory after they have been replaced.
    columns: Columns,
}

enum Subject {
    /// Conditions on the same columns of a table with `rows` rows.
    Conditions {
        conditions: Vec<Expr>,
        rows: f64,
    },
    Limit {
        offset: Option<Expr>,
        count: Option<Expr>,
    },
    /// A set-returning function.
    Call(Call),
}

impl Subject {
    fn exprs(&self) -> Vec<&Expr> {
        match self {
            Self::Conditions { conditions, .. } => conditions.iter().collect(),
            Self::Limit { offset, count } => offset.iter().chain(count).collect(),
            Self::Call(call) => call.args.iter().collect(),
        }
    }

    fn rows(&self, columns: &Columns, arguments: Arguments<'_>, env: &Environment) -> f64 {
        match self {
            Self::Conditions { conditions, rows } => {
                let conditions: Vec<&Expr> = conditions.iter().collect();
                rows * Selectivity { columns, arguments, env }.all(&conditions, &VarSet::new())
            }
            Self::Limit { offset, count } => {
                let (offset, count) = limit_rows(offset.as_ref(), count.as_ref(), arguments, env);
                rounded(offset + count)
            }
            Self::Call(call) => rounded(call_rows(call, arguments, env)),
        }
    }
}

impl Assumptions {
    pub fn is_empty(&self) -> bool {
        self.subjects.is_empty() && self.fixed.is_empty()
    }

    /// Returns whether the plan suits `arguments`.
    pub fn hold(&self, arguments: Arguments<'_>, env: &Environment) -> bool {
        let is_kept = |(expr, assumed): &(Expr, Option<Datum>)| match (arguments.value(expr, env), assumed) {
            (Some(value), Some(assumed)) => value.is_identical(assumed),
            (value, assumed) => value.is_none() && assumed.is_none(),
        };
        if !self.fixed.iter().all(is_kept) {
            return false;
        }
        let columns = with_statistics(&self.columns, &env.statistics);
        self.subjects.iter().all(|(subject, assumed)| {
            let rows = subject.rows(&columns, arguments, env);
            match subject {
                Subject::Conditions { .. } => {
                    rows.max(*assumed) + SLACK_ROWS <= TOLERANCE * (rows.min(*assumed) + SLACK_ROWS)
                }
                // Planning has seen only the rounded number.
                Subject::Limit { .. } | Subject::Call(_) => rows == *assumed,
            }
        })
    }

    /// Estimates the memory, in bytes.
    pub fn size_bytes(&self) -> usize {
        let exprs = self.subjects.iter().flat_map(|(subject, _)| subject.exprs());
        let exprs = exprs.chain(self.fixed.iter().map(|(expr, _)| expr));
        size_of_val(&self.subjects[..])
            + self.fixed.iter().filter_map(|(_, value)| value.as_ref()).map(Datum::size_bytes).sum::<usize>()
            + self.columns.len() * COLUMN_BYTES
            + exprs.map(|expr| Node::Expr(expr).size_bytes()).sum::<usize>()
    }
}

impl Estimator<'_> {
    /// Returns the value of `expr`, if it depends on nothing but the arguments. The plan may rely on it, and is then
    /// used only with arguments that give the same value. So prefer a condition to a value that often changes.
    pub(crate) fn fixed_value(&self, expr: &Expr) -> Option<Datum> {
        if expr.is_constant() {
            return expr.constant_value();
        }
        let node = Node::Expr(expr);
        let is_immutable = |node: Node<'_>| {
            matches!(node, Node::Expr(Expr { kind: ExprKind::Parameter(_), .. }))
                || node.own_volatility() == Volatility::Immutable
        };
        if !is_invariant(expr) || !node.descendants().all(is_immutable) || node.size_bytes() > ASSUMPTION_BYTES_MAX {
            return None;
        }
        let mut fixed = self.fixed.borrow_mut();
        if fixed.len() < ASSUMPTIONS_MAX && fixed.iter().all(|(known, _)| known != expr) {
            fixed.push((expr.clone(), self.arguments.value(expr, self.env)));
        }
        fixed.iter().find(|(known, _)| known == expr).and_then(|(_, value)| value.clone())
    }

    /// Like [`Self::fixed_value`], for a condition. NULL counts as false.
    pub(crate) fn fixed_truth(&self, condition: &Expr) -> Option<bool> {
        self.fixed_value(condition).map(|value| value.is_true())
    }

    /// Returns the assumptions of a finished plan, which has all conditions in its filters and joins.
    pub(crate) fn assumptions(&self, root: &Plan) -> Result<Assumptions> {
        let mut assumptions = Assumptions { fixed: self.fixed.take(), ..Assumptions::default() };
        for plan in plans_in(root) {
            match plan {
                Plan::Filter { input, .. } if matches!(**input, Plan::Scan(_)) && is_single_row(input) => {}
                Plan::Filter { predicate, .. } => self.assume_conditions(predicate, &mut assumptions)?,
                Plan::Join(join) => {
                    join.condition.iter().try_for_each(|it| self.assume_conditions(it, &mut assumptions))?;
                }
                Plan::Limit { input, offset, count, .. } if is_recordable(&plan.exprs()) && !is_single_row(input) => {
                    self.assume(Subject::Limit { offset: offset.clone(), count: count.clone() }, &mut assumptions);
                }
                Plan::ProjectSet { calls, .. } => {
                    for (_, call) in calls {
                        if is_recordable(&call.args.iter().collect::<Vec<_>>()) {
                            self.assume(Subject::Call(call.clone()), &mut assumptions);
                        }
                    }
                }
                _ => {}
            }
        }
        if !assumptions.columns.is_empty() {
            assumptions.columns = with_statistics(&assumptions.columns, &Statistics::default());
        }
        Ok(assumptions)
    }

    fn assume_conditions(&self, condition: &Expr, assumptions: &mut Assumptions) -> Result<()> {
        self.env.check_canceled()?;
        let mut groups: BTreeMap<VarSet, Vec<&Expr>> = BTreeMap::new();
        for part in parts(condition).into_iter().filter(|part| !has_subquery(part)) {
            groups.entry(Node::Expr(part).free_vars()).or_default().push(part);
        }
        let columns = self.columns.borrow();
        for (vars, conditions) in groups {
            let known = || vars.iter().filter_map(|var| columns.get_key_value(var));
            let analyzed = known().filter_map(|(_, column)| match column {
                Column::Stored { source, .. } if source.is_analyzed() => Some(source.rows()),
                _ => None,
            });
            if let Some(rows) = analyzed.reduce(f64::max)
                && is_recordable(&conditions)
                && assumptions.subjects.len() < ASSUMPTIONS_MAX
            {
                assumptions.columns.extend(known().map(|(var, column)| (*var, column.clone())));
                let conditions = conditions.into_iter().cloned().collect();
                self.assume(Subject::Conditions { conditions, rows }, assumptions);
            }
        }
        Ok(())
    }

    fn assume(&self, subject: Subject, assumptions: &mut Assumptions) {
        if assumptions.subjects.len() < ASSUMPTIONS_MAX {
            let rows = subject.rows(&assumptions.columns, self.arguments, self.env);
            assumptions.subjects.push((subject, rows));
        }
    }
}

fn with_statistics(columns: &Columns, statistics: &Statistics) -> Columns {
    let mut columns = columns.clone();
    for column in columns.values_mut() {
        if let Column::Stored { source, .. } = column {
            *source = source.with(statistics);
        }
    }
    columns
}

/// Returns whether `exprs` are small, and may have other values in another execution.
fn is_recordable(exprs: &[&Expr]) -> bool {
    let nodes = || exprs.iter().copied().flat_map(|expr| Node::Expr(expr).descendants());
    let varies = |node: Node<'_>| {
        matches!(node, Node::Expr(Expr { kind: ExprKind::Literal(_) | ExprKind::Parameter(_) | ExprKind::Call(_), .. }))
    };
    nodes().any(varies) && exprs.iter().map(|expr| Node::Expr(expr).size_bytes()).sum::<usize>() <= ASSUMPTION_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flotilla_sql_functions::parse::{Ast, parse};
    use flotilla_sql_types::schema::{Descriptor, TableStatistics};

    use super::*;
    use crate::bind::bind_statement;
    use crate::optimize::optimize_for;

    #[test]
    fn a_plan_keeps_no_statistics_in_memory() {
        let (mut env, mut table) = (Environment::for_test(), flotilla_sql_types::codec::fuzz::table(0));
        table.header.parent = env.snapshot.lookup(env.database, "public").unwrap();
        table.indexes.iter_mut().for_each(|index| index.id.0 += table.header.id.0);
        let statistics = Arc::new(TableStatistics::new(&table, 1e6));
        env.statistics.insert(table.header.id, Arc::clone(&statistics), None);
        env.snapshot.insert(Descriptor::Table(Arc::new(table)));

        let Ast::Postgres(ast) = parse("SELECT * FROM t WHERE c4 = lower('A')").unwrap().remove(0).ast else {
            panic!()
        };
        let statement = bind_statement(&ast, None, &env).unwrap();
        let (_statement, assumptions) = optimize_for(statement, Arguments::default(), &env).unwrap();
        assert!(!assumptions.is_empty() && assumptions.hold(Arguments::default(), &env));
        assert_eq!(Arc::strong_count(&statistics), 2);
    }
}
