//! Hash sets for long `IN` lists, `= ANY ($1)` and `= ANY (ARRAY(SELECT ...))`, so that testing a row does not cost
//! time for each element. The values of folded constants are kept with them.

use std::collections::HashSet;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;

use super::branches::BranchIndex;
use super::{Expr, ExprKind, Inputs, Results};
use crate::context::Reservation;
use crate::value::{Array, Datum};

/// Minimum number of elements for which a set is built, as in PostgreSQL.
const ELEMENTS_MIN: usize = 9;
/// Maximum size of a folded constant that is kept, in bytes. A larger one is computed for each row.
const FOLDED_BYTES_MAX: usize = 8 << 10;

/// The hash tables of one execution of a statement, by the address of their array, `OR` or `CASE` expression.
#[derive(Default)]
pub(crate) struct InLists {
    sets: Mutex<FxHashMap<usize, Option<Set>>>,
    variables: Mutex<FxHashMap<usize, VariableList>>,
    branches: Mutex<FxHashMap<usize, Option<Arc<BranchIndex>>>>,
    /// The values of the [`ExprKind::Folded`] nodes, by their slot.
    folded: OnceLock<Box<[OnceLock<Datum>]>>,
}

/// The latest array in a variable. It may be the same for many rows, like the result of `ARRAY(SELECT ...)`.
#[derive(Default)]
struct VariableList {
    /// Keeps the address from being reused.
    array: Weak<Array>,
    searches: usize,
    set: Option<Set>,
}

struct Set {
    values: HashSet<Datum>,
    _memory: Reservation,
}

impl InLists {
    /// Maximum number of folded constants in a statement.
    pub(crate) const FOLDED_MAX: usize = 128;

    #[inline]
    pub(super) fn folded(&self, slot: usize) -> Option<&Datum> {
        self.folded.get()?.get(slot)?.get()
    }

    pub(super) fn keep_folded(&self, slot: usize, value: &Datum) {
        let slots = self.folded.get_or_init(|| (0..Self::FOLDED_MAX).map(|_| OnceLock::new()).collect());
        if let Some(kept) = slots.get(slot).filter(|_| value.size_bytes() <= FOLDED_BYTES_MAX) {
            kept.get_or_init(|| value.clone());
        }
    }

    /// Returns the index of a long `OR` or `CASE`, or `None` if the caller has to evaluate each branch.
    pub(super) fn branch_index(&self, expr: &Expr, inputs: Inputs<'_>) -> Option<Arc<BranchIndex>> {
        let address = std::ptr::from_ref(expr).addr();
        if let Some(index) = self.branches.lock().get(&address) {
            return index.clone();
        }
        // The lock is not held meanwhile, because a constant in a branch can contain another such expression.
        let index = BranchIndex::new(expr, inputs).map(Arc::new);
        self.branches.lock().insert(address, index.clone());
        index
    }

    /// Returns the result of `value = ANY (array)`, or `None` if the caller has to compare with each element.
    pub(super) fn contains(&self, array: &Expr, value: &Datum, inputs: Inputs<'_>) -> Option<Datum> {
        let list = if let ExprKind::Folded { value, .. } = &array.kind { &**value } else { array };
        match &list.kind {
            ExprKind::Array(elements) if elements.len() < ELEMENTS_MIN => return None,
            ExprKind::Constant(Datum::Array(array)) if array.elements.len() < ELEMENTS_MIN => return None,
            _ => {}
        }
        let (address, mut sets) = (std::ptr::from_ref(array).addr(), self.sets.lock());
        if !sets.contains_key(&address) {
            // A folded constant in the array can contain another list.
            let set = MutexGuard::unlocked(&mut sets, || Set::new(array, inputs));
            sets.insert(address, set);
        }
        Some(sets.get(&address)?.as_ref()?.contains(value))
    }

    /// Like [`Self::contains`], for a `variable` whose value is `list`.
    pub(super) fn variable_contains(
        &self,
        variable: &Expr,
        list: &Datum,
        value: &Datum,
        inputs: Inputs<'_>,
    ) -> Option<Datum> {
        /// Building a hash table costs about as much as this many linear searches.
        const SEARCHES_MIN: usize = 16;
        let Datum::Array(array) = list else { return None };
        if array.elements.len() < ELEMENTS_MIN {
            return None;
        }
        let mut variables = self.variables.lock();
        let latest = variables.entry(std::ptr::from_ref(variable).addr()).or_default();
        if !std::ptr::eq(latest.array.as_ptr(), Arc::as_ptr(array)) {
            *latest = VariableList { array: Arc::downgrade(array), searches: 0, set: None };
        }
        latest.searches += 1;
        if latest.searches == SEARCHES_MIN {
            latest.set = Set::of(list, inputs);
        }
        Some(latest.set.as_ref()?.contains(value))
    }
}

impl Set {
    /// Returns `None` if the array is short, may differ between rows, or does not fit in memory. An error is left for
    /// the caller's own evaluation to report.
    fn new(array: &Expr, inputs: Inputs<'_>) -> Option<Self> {
        let array = is_constant(array).then(|| array.evaluate(inputs, &mut Results::default()))?.ok()?;
        Self::of(&array, inputs)
    }

    fn of(array: &Datum, inputs: Inputs<'_>) -> Option<Self> {
        let elements = &array.as_array().ok().filter(|array| array.elements.len() >= ELEMENTS_MIN)?.elements;
        // A hash table can have twice as many slots as entries.
        let _memory = inputs.env.memory.reserve_bytes(array.size_bytes() + size_of_val(&elements[..])).ok()?;
        Some(Self { values: elements.iter().cloned().collect(), _memory })
    }

    /// Returns the result of `value = ANY (array)`.
    fn contains(&self, value: &Datum) -> Datum {
        match value {
            Datum::Null => Datum::Null,
            value if self.values.contains(value) => true.into(),
            _ if self.values.contains(&Datum::Null) => Datum::Null,
            _ => false.into(),
        }
    }
}

/// Returns whether `expr` has the same value for all rows of an execution.
pub(super) fn is_constant(expr: &Expr) -> bool {
    match expr.kind {
        ExprKind::Constant(_) | ExprKind::Literal(_) | ExprKind::Parameter(_) | ExprKind::Folded { .. } => true,
        ExprKind::Cast { .. } | ExprKind::Array(_) => expr.operands().into_iter().all(is_constant),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::Environment;
    use crate::plan::{Comparison, QuantifiedOp, Var};
    use crate::value::Type;

    #[test]
    fn a_variable_that_keeps_its_array_is_not_searched_linearly_for_each_row() {
        let (left, array) = (Expr::var(Var(0), Type::INT8).into(), Expr::var(Var(1), Type::INT8.array()).into());
        let op = QuantifiedOp::Compare(Comparison::Equal);
        let test = Expr::new(ExprKind::Quantified { op, all: false, left, array }, Type::BOOL);
        let (env, lists) = (Environment::for_test(), InLists::default());
        for first in [0, 30_i64] {
            let (list, mut steps) = (Datum::array((first..first + 200).map(Datum::Int).collect()), 0);
            for number in 0..40 {
                let (slots, before) = ([Datum::Int(number), list.clone()], env.work.steps());
                let inputs = Inputs { slots: &slots, parameters: &[], env: &env, in_lists: Some(&lists) };
                assert_eq!(test.holds_now(inputs), Ok(number >= first));
                steps = env.work.steps() - before;
            }
            assert!(steps < 200, "{steps} steps");
        }
    }
}
