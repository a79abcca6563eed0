//! Hash sets for long `IN` lists and `= ANY ($1)`, so that testing a row does not cost time for each element.

use std::collections::HashSet;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::{Expr, ExprKind, Inputs, Results};
use crate::context::Reservation;
use crate::value::Datum;

/// Minimum number of elements for which a set is built, as in PostgreSQL.
const ELEMENTS_MIN: usize = 9;

/// The sets of one execution of a statement, by the address of their array expression.
#[derive(Default)]
pub(crate) struct InLists(Mutex<FxHashMap<usize, Option<Set>>>);

struct Set {
    values: HashSet<Datum>,
    _memory: Reservation,
}

impl InLists {
    /// Returns the result of `value = ANY (array)`, or `None` if the caller has to compare with each element.
    pub(super) fn contains(&self, array: &Expr, value: &Datum, inputs: Inputs<'_>) -> Option<Datum> {
        if matches!(&array.kind, ExprKind::Array(elements) if elements.len() < ELEMENTS_MIN) {
            return None;
        }
        let mut sets = self.0.lock();
        let set = sets.entry(std::ptr::from_ref(array).addr()).or_insert_with(|| Set::new(array, inputs)).as_ref()?;
        Some(match value {
            Datum::Null => Datum::Null,
            value if set.values.contains(value) => true.into(),
            _ if set.values.contains(&Datum::Null) => Datum::Null,
            _ => false.into(),
        })
    }
}

impl Set {
    /// Returns `None` if the array is short, may differ between rows, or does not fit in memory. An error is left for
    /// the caller's own evaluation to report.
    fn new(array: &Expr, inputs: Inputs<'_>) -> Option<Self> {
        let array = is_constant(array).then(|| array.evaluate(inputs, &mut Results::default()))?.ok()?;
        let elements = &array.as_array().ok().filter(|array| array.elements.len() >= ELEMENTS_MIN)?.elements;
        // A hash table can have twice as many slots as entries.
        let _memory = inputs.env.memory.reserve_bytes(array.size_bytes() + size_of_val(&elements[..])).ok()?;
        Some(Self { values: elements.iter().cloned().collect(), _memory })
    }
}

fn is_constant(expr: &Expr) -> bool {
    (expr.is_constant() || matches!(expr.kind, ExprKind::Parameter(_) | ExprKind::Cast { .. } | ExprKind::Array(_)))
        && expr.operands().into_iter().all(is_constant)
}
