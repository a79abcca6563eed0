//! Chooses how a scan of `pg_catalog` or `information_schema` finds the relations that it describes.
//!
//! The best way is a key that is compared with values, or such a key for each branch of an `OR`. Otherwise the scan
//! visits the names that start like a pattern, or all relations, and tests each name and OID before it builds rows.

use flotilla_sql_types::error::Result;

use super::physical::{Needs, Planner};
use super::{
    VarSet, as_var, equated, has_effects, has_subquery, is_volatile, keeps_invariance, outputs, parts, uses_any,
};
use crate::introspection::VirtualTable;
use crate::plan::{Comparison, Expr, ExprKind, KeyTest, Node, Plan, QuantifiedOp, Var, VirtualKey, conjuncts};

/// Maximum size of an expression that is repeated in the key of each branch of an `OR`, in bytes.
const REPEATED_BYTES_MAX: usize = 512;

/// A scan of a virtual table that has keys, with the conditions on its rows.
#[derive(Clone)]
pub(super) struct KeyedTable {
    scan: Plan,
    conditions: Vec<Expr>,
}

/// The comparison of the column with this name with a value that is known when the scan starts.
type Test<'a> = (&'static str, KeyTest, &'a Expr);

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

    /// Returns the keys that find the relations for `conditions`, or `None` if they name no particular ones.
    pub(super) fn exact_keys<'a>(&self, conditions: impl Iterator<Item = &'a Expr>) -> Option<Vec<VirtualKey>> {
        let conditions: Vec<&'a Expr> = conditions.flat_map(parts).collect();
        let exact_key = |tests: &[Test<'a>]| self.best_key(tests).filter(|key| !key.test.is_pattern());
        let mut common = self.tests(&conditions);
        if let Some(key) = exact_key(&common[..]) {
            return Some(vec![key]);
        }
        // The common tests may have the schema, of which each branch gets a copy.
        common.retain(|(_, _, value)| Node::Expr(value).copy_bytes() <= REPEATED_BYTES_MAX);
        let key_of_branch = |branch: &'a Expr| exact_key(&[&self.tests(&parts(branch))[..], &common[..]].concat()[..]);
        conditions.iter().copied().find_map(|condition: &'a Expr| match &condition.kind {
            ExprKind::Or(branches) if !has_subquery(condition) => {
                branches.iter().map(&key_of_branch).collect::<Option<Vec<_>>>()
            }
            _ => None,
        })
    }

    /// Like [`Self::exact_keys`], but falls back to a pattern, and then to no key.
    fn best_keys(&self, conditions: &[&Expr]) -> Vec<VirtualKey> {
        let exact = self.exact_keys(conditions.iter().copied());
        exact.unwrap_or_else(|| self.best_key(&self.tests(conditions)).into_iter().collect())
    }

    /// Returns the keys of a lookup for each row of a join, if its conditions `on` give a key or the schema of a name.
    pub(super) fn lookup_keys(&self, on: &[&Expr]) -> Option<Vec<VirtualKey>> {
        let own: Vec<&Expr> = self.conditions.iter().collect();
        let keys = self.best_keys(&[&own[..], on].concat());
        let lacks_schema = |keys: &[VirtualKey]| keys.iter().any(|key| key.searches_all_schemas);
        let is_useful = self.exact_keys(on.iter().copied()).is_some()
            || (!lacks_schema(&keys[..]) && lacks_schema(&self.best_keys(&own)[..]));
        is_useful.then_some(keys)
    }

    /// Returns the scan with `keys`, and without any conditions.
    pub(super) fn scan_by(&self, keys: Vec<VirtualKey>) -> Plan {
        let mut scan = self.scan.clone();
        if let Plan::VirtualScan { keys: used, .. } = &mut scan {
            *used = keys;
        }
        scan
    }

    /// Returns the scan that visits the fewest relations.
    fn best_scan(&self) -> Plan {
        let conditions: Vec<&Expr> = self.conditions.iter().flat_map(parts).collect();
        let mut scan = self.scan_by(self.best_keys(&conditions));
        if let Plan::VirtualScan { table, columns, keys, relation_filter, .. } = &mut scan
            && keys.iter().all(|key| key.test.is_pattern())
            && let Some(table) = VirtualTable::by_id(*table)
        {
            let known = columns.iter().filter(|(at, _)| table.property_at(*at).is_some());
            let known: VarSet = known.map(|(_, var)| *var).collect();
            // A condition with a variable of another table is better left to a hash join.
            let is_testable = |condition: &&Expr| {
                let used = Node::Expr(condition).free_vars();
                !used.is_empty() && used.is_subset(&known) && depends_only_on_vars(condition)
            };
            *relation_filter = Expr::and(conditions.into_iter().filter(is_testable).cloned().collect());
        }
        scan
    }

    fn tests<'a>(&self, conditions: &[&'a Expr]) -> Vec<Test<'a>> {
        let Plan::VirtualScan { table, columns, .. } = &self.scan else { return Vec::new() };
        let (table, own) = (VirtualTable::by_id(*table), outputs(&self.scan));
        let name_of = |var: Var| Some(table?.columns.get(columns.iter().find(|(_, it)| *it == var)?.0)?.0);
        (conditions.iter().copied().flat_map(comparisons))
            .filter_map(|(operand, test, value)| Some((name_of(as_var(operand)?)?, test, value)))
            .filter(|(_, _, value)| !uses_any(value, &own) && !is_volatile(value))
            .collect()
    }

    fn best_key(&self, tests: &[Test<'_>]) -> Option<VirtualKey> {
        let Plan::VirtualScan { table, .. } = &self.scan else { return None };
        let table = VirtualTable::by_id(*table)?;
        let candidates = tests.iter().filter_map(|(column, test, value)| {
            Some((*test, table.keys().iter().position(|key| key.column == *column)?, *value))
        });
        let (test, position, value) = candidates.min_by_key(|(test, position, _)| (*test, *position))?;
        let schema_columns = table.keys()[position].schema_columns;
        let schema = tests.iter().find(|(column, test, _)| *test == KeyTest::Equal && schema_columns.contains(column));
        let searches_all_schemas = schema.is_none() && !schema_columns.is_empty();
        let schema = schema.map(|(_, _, it)| Expr::clone(it));
        Some(VirtualKey { position, test, value: value.clone(), schema, searches_all_schemas })
    }
}

/// Returns whether `expr` has neither subqueries nor effects, so that it can be evaluated a further time.
fn depends_only_on_vars(expr: &Expr) -> bool {
    matches!(expr.kind, ExprKind::Var(_))
        || (keeps_invariance(expr) && expr.operands().into_iter().all(depends_only_on_vars))
}

/// Returns the ways to read `condition` as the comparison of an operand with a value.
fn comparisons(condition: &Expr) -> Vec<(&Expr, KeyTest, &Expr)> {
    match &condition.kind {
        ExprKind::Quantified { op: QuantifiedOp::Compare(Comparison::Equal), all: false, left, array } => {
            vec![(&**left, KeyTest::AnyOf, &**array)]
        }
        ExprKind::Call(call) if call.function.name == "~~" && call.args.len() == 2 => {
            vec![(&call.args[0], KeyTest::Like, &call.args[1])]
        }
        ExprKind::Call(call) if call.function.name == "~" && call.args.len() == 2 => {
            vec![(&call.args[0], KeyTest::Matches, &call.args[1])]
        }
        _ => equated(condition).map(|(operand, value)| (operand, KeyTest::Equal, value)).collect(),
    }
}

impl Planner<'_> {
    /// Returns the finished plan that reads `table` in the best way.
    pub(super) fn plan_keyed_table(&self, table: KeyedTable, needs: Needs) -> Result<Plan> {
        self.filtered_read(table.best_scan(), table.conditions, needs)
    }
}
