//! Chooses the key by which a scan of `pg_catalog` or `information_schema` finds the relations that it describes.

use super::physical::{Needs, Planner};
use super::{as_var, equated, has_effects, is_volatile, outputs, parts, uses_any};
use crate::error::Result;
use crate::introspection::VirtualTable;
use crate::plan::{Comparison, Expr, ExprKind, KeyTest, Plan, QuantifiedOp, Var, VirtualKey, conjuncts};

/// A scan of a virtual table that has keys, with the conditions on its rows.
#[derive(Clone)]
pub(super) struct KeyedTable {
    scan: Plan,
    conditions: Vec<Expr>,
}

/// Returns whether `plan` is a scan of a virtual table that has keys.
pub(super) fn has_keys(plan: &Plan) -> bool {
    let Plan::VirtualScan { table, .. } = plan else { return false };
    VirtualTable::by_id(*table).is_some_and(|table| !table.keys().is_empty())
}

impl KeyedTable {
    /// Returns `None` unless `plan` is such a scan, with at most a filter above it that has no effects.
    pub(super) fn of(plan: &Plan) -> Option<Self> {
        match plan {
            Plan::Filter { input, predicate } if has_keys(input) && !has_effects(plan) => {
                Some(Self { scan: Plan::clone(input), conditions: conjuncts([predicate.clone()]) })
            }
            _ => has_keys(plan).then(|| Self { scan: plan.clone(), conditions: Vec::new() }),
        }
    }

    pub(super) fn add_conditions(&mut self, conditions: impl IntoIterator<Item = Expr>) {
        self.conditions.extend(conditions);
    }

    /// Returns the best key that `conditions` give.
    pub(super) fn key<'a>(&self, conditions: impl Iterator<Item = &'a Expr>) -> Option<VirtualKey> {
        let Plan::VirtualScan { table, columns, .. } = &self.scan else { return None };
        let (table, own) = (VirtualTable::by_id(*table)?, outputs(&self.scan));
        let name_of = |var: Var| columns.iter().find(|(_, it)| *it == var).map(|(at, _)| table.columns[*at].0);
        let tests: Vec<(&str, KeyTest, &Expr)> = (conditions.flat_map(parts).flat_map(comparisons))
            .filter_map(|(operand, test, value)| Some((name_of(as_var(operand)?)?, test, value)))
            .filter(|(_, _, value)| !uses_any(value, &own) && !is_volatile(value))
            .collect();
        let candidates = tests.iter().filter_map(|(column, test, value)| {
            Some((*test, table.keys().iter().position(|key| key.column == *column)?, *value))
        });
        let (test, position, value) = candidates.min_by_key(|(test, position, _)| (*test, *position))?;
        let schema_columns = table.keys()[position].schema_columns;
        let schema = tests.iter().find(|(column, test, _)| *test == KeyTest::Equal && schema_columns.contains(column));
        Some(VirtualKey { position, test, value: value.clone(), schema: schema.map(|(_, _, it)| Expr::clone(it)) })
    }
}

/// Returns the ways to read `condition` as the comparison of an operand with a value.
fn comparisons(condition: &Expr) -> Vec<(&Expr, KeyTest, &Expr)> {
    match &condition.kind {
        ExprKind::Quantified { op: QuantifiedOp::Compare(Comparison::Equal), all: false, left, array } => {
            vec![(&**left, KeyTest::AnyOf, &**array)]
        }
        ExprKind::Call(call) if call.function.name == "~" && call.args.len() == 2 => {
            vec![(&call.args[0], KeyTest::Matches, &call.args[1])]
        }
        _ => equated(condition).map(|(operand, value)| (operand, KeyTest::Equal, value)).collect(),
    }
}

impl Planner<'_> {
    /// Returns the finished plan that reads `table` by the best key.
    pub(super) fn plan_keyed_table(&self, mut table: KeyedTable, needs: Needs) -> Result<Plan> {
        let best = table.key(table.conditions.iter());
        if let Plan::VirtualScan { key, .. } = &mut table.scan {
            *key = best.map(Box::new);
        }
        self.filtered_read(table.scan, table.conditions, needs)
    }
}
