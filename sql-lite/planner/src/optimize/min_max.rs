//! Computes `min` and `max` from the first entry of an index, instead of from all rows of the table.

use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::Type;

use super::access::Order;
use super::joins::cross_join;
use super::physical::{Needs, Planner, as_scan};
use super::{as_var, has_subquery, is_volatile};
use crate::plan::{AggregateCall, Expr, ExprKind, Plan, Scan, SortKey};

/// Maximum number of aggregates. Each one gets a copy of the conditions, and makes the plan one level deeper.
const AGGREGATES_MAX: usize = 8;

impl Planner<'_> {
    /// Plans an aggregation of one table without `GROUP BY`. Returns `None` unless every aggregate is the minimum or
    /// maximum of a column by which an index is sorted.
    pub(super) fn plan_min_max(&self, plan: &Plan) -> Result<Option<Plan>> {
        let Plan::Aggregate { input, group_by, aggregates } = plan else { return Ok(None) };
        let Some((scan, conditions)) = as_scan(input, self.env) else { return Ok(None) };
        let can_copy = |condition| !is_volatile(condition) && !has_subquery(condition);
        if !group_by.is_empty() || aggregates.len() > AGGREGATES_MAX || !conditions.iter().all(can_copy) {
            return Ok(None);
        }
        // The scans share their variables. That is safe, because each one has ended before the next one starts.
        let mut plans = Vec::new();
        for (var, aggregate) in aggregates {
            let Some(row) = self.extreme_row(scan, &conditions, aggregate)? else { return Ok(None) };
            let aggregates = vec![(*var, aggregate.clone())];
            plans.push(Plan::Aggregate { input: Box::new(row), group_by: Vec::new(), aggregates });
        }
        Ok(plans.into_iter().reduce(cross_join))
    }

    /// Returns a plan that reads only the row with the result of `aggregate`, if a suitable index exists.
    fn extreme_row(&self, scan: &Scan, conditions: &[Expr], aggregate: &AggregateCall) -> Result<Option<Plan>> {
        let AggregateCall { call, filter: None, .. } = aggregate else { return Ok(None) };
        let (name @ ("min" | "max"), [column]) = (call.function.name, &call.args[..]) else { return Ok(None) };
        let Some(var) = as_var(column) else { return Ok(None) };
        let is_not_null = Expr::new(ExprKind::IsNull(Box::new(column.clone())), Type::BOOL).negate();
        let conditions = [conditions, &[is_not_null]].concat();
        for nulls_first in [false, true] {
            let keys = [SortKey { var, descending: name == "max", nulls_first }];
            let path = self.access_path(scan, &conditions, Order::new(&keys, Some(1.0)))?;
            if path.is_ordered() {
                let input = Box::new(self.filtered_scan(scan, path, conditions, Needs::default())?);
                let count = Some(Expr::constant(1_i64, Type::INT8));
                return Ok(Some(Plan::Limit { input, offset: None, count, ties: Vec::new() }));
            }
        }
        Ok(None)
    }
}
