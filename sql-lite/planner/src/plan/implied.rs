//! Finds the filters that only repeat the key range of their scan, so that they need not be evaluated for each row.
//!
//! The plan keeps such a filter, because a locked row may have to be checked against it again. Only comparisons of the
//! integer columns of a primary key are recognized. Their encoding has exactly the order of their values.

use std::ops::Bound;

use flotilla_sql_types::schema::KeyPart;

use super::{Comparison, Expr, ExprKind, KeyRange, KeyValues, Scan, Var};

impl Scan {
    /// Returns true only if every row of the scan satisfies `condition`.
    pub fn implies(&self, condition: &Expr) -> bool {
        let [range] = &self.ranges[..] else { return false };
        let key_position = |var: Var| {
            let (position, _) = self.columns.iter().find(|(_, own)| *own == var)?;
            let column = Some(&self.table.columns[*position]).filter(|column| column.ty.is_integer())?;
            self.table.primary_index().keys.iter().position(|key| key.part == KeyPart::Column(column.id))
        };
        self.index == 0 && range.implies(condition, &key_position)
    }
}

impl KeyRange {
    /// `key_position` returns the position of a variable among the keys of the index.
    fn implies(&self, condition: &Expr, key_position: &dyn Fn(Var) -> Option<usize>) -> bool {
        let is_implied = |part: &Expr| {
            let ExprKind::Compare { op, left, right } = &part.kind else { return false };
            let ExprKind::Var(var) = left.kind else { return false };
            key_position(var).and_then(|key| self.limit(key, *op)).is_some_and(|limit| is_same_value(limit, right))
        };
        let parts = match &condition.kind {
            ExprKind::And(parts) => parts.as_slice(),
            _ => std::slice::from_ref(condition),
        };
        // With long lists, a scan leaves the later keys to its filter.
        !self.has_list() && parts.iter().all(is_implied)
    }

    /// Returns the value `v` for which the range requires `key op v`, if there is one.
    fn limit(&self, key: usize, op: Comparison) -> Option<&Expr> {
        match (self.prefix.get(key), op, &self.lower, &self.upper) {
            (Some(KeyValues::Equal(value)), Comparison::Equal, ..) => Some(value),
            _ if key != self.prefix.len() => None,
            (_, Comparison::Greater, Bound::Excluded(value), _)
            | (_, Comparison::GreaterOrEqual, Bound::Included(value), _)
            | (_, Comparison::Less, _, Bound::Excluded(value))
            | (_, Comparison::LessOrEqual, _, Bound::Included(value)) => Some(value),
            _ => None,
        }
    }
}

/// Returns true only if both have the same value in every execution. `==` compares literals only during planning.
fn is_same_value(a: &Expr, b: &Expr) -> bool {
    match (&a.kind, &b.kind) {
        (ExprKind::Constant(a), ExprKind::Constant(b)) => a == b,
        (ExprKind::Literal(a), ExprKind::Literal(b)) => a.is_same_slot(b),
        (ExprKind::Parameter(a), ExprKind::Parameter(b)) => a == b,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flotilla_sql_types::value::{Datum, Type};

    use super::*;
    use crate::plan::LiteralLog;

    fn parameter(number: usize) -> Expr {
        Expr::new(ExprKind::Parameter(number), Type::INT4)
    }

    fn condition(key: usize, op: Comparison, value: Expr) -> Expr {
        Expr::compare(op, Expr::var(Var(key), Type::INT4), value)
    }

    #[test]
    fn range_implies_only_the_comparisons_that_it_enforces() {
        let (lower, upper) = (Bound::Included(parameter(1)), Bound::Excluded(parameter(2)));
        let mut range = KeyRange { prefix: vec![KeyValues::Equal(parameter(0))], lower, upper };
        let implies = |range: &KeyRange, parts: Vec<Expr>| {
            range.implies(&Expr::new(ExprKind::And(parts), Type::BOOL), &|var: Var| Some(var.0))
        };
        let enforced = [(0, Comparison::Equal, 0), (1, Comparison::GreaterOrEqual, 1), (1, Comparison::Less, 2)];
        let enforced = enforced.map(|(key, op, number)| condition(key, op, parameter(number))).to_vec();
        assert!(implies(&range, enforced.clone()));
        for (key, op, number) in [
            (0, Comparison::Equal, 1),
            (0, Comparison::Less, 2),
            (1, Comparison::Greater, 1),
            (1, Comparison::Equal, 1),
            (1, Comparison::Less, 1),
            (2, Comparison::Less, 2),
        ] {
            let parts = [enforced.clone(), vec![condition(key, op, parameter(number))]].concat();
            assert!(!implies(&range, parts), "{key} {op:?} {number}");
        }
        range.prefix[0] = KeyValues::AnyOf(parameter(0));
        assert!(!implies(&range, enforced[1..].to_vec()));
    }

    #[test]
    fn literals_with_equal_values_may_differ_in_another_execution() {
        let log = Arc::new(LiteralLog::default());
        let [first, second] = [0, 1].map(|token| log.add(token, Type::INT4, Datum::Int(5)));
        assert!(is_same_value(&first, &first) && !is_same_value(&first, &second));
    }
}
