//! Hash indexes for the branches of a long `OR` or `CASE`, so that a row does not cost time for each branch.
//!
//! ORMs address many rows with `(a = 1 AND b = 2) OR (a = 3 AND b = 4) OR ...`, and give them different values with
//! `CASE WHEN id = 1 THEN ...`. A condition that requires a column to equal a constant cannot be true for a row with
//! another value, so it need not be evaluated.

use std::collections::HashMap;

use flotilla_sql_functions::context::Reservation;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::Datum;
use smallvec::SmallVec;

use super::in_list::is_constant;
use super::{Comparison, Expr, ExprKind, Inputs, Results};

/// Minimum number of branches for which an index is built.
pub(crate) const INDEXED_BRANCHES_MIN: usize = 32;
/// Maximum number of columns that an index compares.
const KEYS_MAX: usize = 8;
/// The memory of an entry of the map without its values, in bytes. A hash table can have twice as many slots.
const ENTRY_BYTES: usize = 112;

/// The positions of some branches, in ascending order.
pub(super) type Positions = SmallVec<usize, 2>;

pub(super) struct BranchIndex {
    /// The variables that the conditions compare with constants, with their casts.
    pub(super) keys: Vec<Expr>,
    by_values: HashMap<Vec<Datum>, Positions>,
    /// The branches that do not require a value for each of `keys`.
    others: Positions,
    memory: Reservation,
}

impl BranchIndex {
    /// Indexes the branches of an `OR` or a `CASE`. Returns `None` if most of them have no suitable condition. Fails
    /// with SQLSTATE 53200 if the index does not fit in memory.
    pub(super) fn new(expr: &Expr, inputs: Inputs<'_>) -> Result<Option<Self>> {
        let conditions: Vec<&Expr> = match &expr.kind {
            ExprKind::Or(args) => args.iter().collect(),
            ExprKind::Case { branches, .. } => branches.iter().map(|(condition, _)| condition).collect(),
            _ => return Ok(None),
        };
        // The first and the last branch are often special cases.
        let typical = conditions[conditions.len() / 2];
        let keys: Vec<Expr> = equalities(typical).take(KEYS_MAX).map(|(key, _)| key.clone()).collect();
        if keys.is_empty() {
            return Ok(None);
        }
        let memory = inputs.env.memory.reserve();
        let mut index = Self { keys, by_values: HashMap::new(), others: Positions::new(), memory };
        for (position, condition) in conditions.iter().enumerate() {
            // A constant that fails is left for the evaluation of its branch to report.
            let required = |key: &Expr| {
                let (_, constant) = equalities(condition).find(|(other, _)| *other == key)?;
                constant.evaluate(inputs, &mut Results::default()).ok().filter(|value| !value.is_null())
            };
            match index.keys.iter().map(required).collect::<Option<Vec<Datum>>>() {
                Some(values) => {
                    index.memory.grow(ENTRY_BYTES + values.iter().map(Datum::size_bytes).sum::<usize>())?;
                    index.by_values.entry(values).or_default().push(position);
                }
                None => index.others.push(position),
            }
        }
        Ok((index.others.len() <= conditions.len() / 2).then_some(index))
    }

    /// Returns the branches whose conditions may be true for a row that has `values` for the keys. The conditions of
    /// the others are false, or possibly NULL if one of the values is.
    pub(super) fn candidates(&self, values: &[Datum]) -> Positions {
        let mut positions = self.others.clone();
        if let Some(matches) = self.by_values.get(values) {
            positions.extend(matches);
            positions.sort_unstable();
        }
        positions
    }
}

/// Returns the variables that `condition` requires to equal constants, each with its constant.
fn equalities(condition: &Expr) -> impl Iterator<Item = (&Expr, &Expr)> {
    let parts = if let ExprKind::And(parts) = &condition.kind { &parts[..] } else { std::slice::from_ref(condition) };
    parts.iter().filter_map(|part| {
        let ExprKind::Compare { op: Comparison::Equal, left, right } = &part.kind else { return None };
        let orders = [(&**left, &**right), (&**right, &**left)];
        orders.into_iter().find(|(key, constant)| is_variable(key) && is_constant(constant))
    })
}

fn is_variable(expr: &Expr) -> bool {
    match &expr.kind {
        ExprKind::Cast { input, .. } => is_variable(input),
        kind => matches!(kind, ExprKind::Var(_)),
    }
}
