//! Hash tables for long `IN` lists, `= ANY ($1)` and `= ANY (ARRAY(SELECT ...))`, so that testing a row does not cost
//! time for each element. The values of folded constants are kept with them.
//!
//! A statement fails if a table does not fit in memory. Without the table, it could run for hours.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, OnceLock, Weak};

use flotilla_sql_functions::context::Reservation;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::{Array, Datum};
use hashbrown::HashTable;
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;

use super::branches::BranchIndex;
use super::{Expr, ExprKind, Inputs};

/// Minimum number of elements for which a hash table is built, as in PostgreSQL.
const ELEMENTS_MIN: usize = 9;
/// The memory of an [`ElementIndex`] for each element, in bytes. A slot has 5, and there are up to 16/7 slots.
const INDEX_ENTRY_BYTES: usize = 12;
/// Maximum size of a folded constant that is kept, in bytes. A larger one is computed for each row.
const FOLDED_BYTES_MAX: usize = 8 << 10;

/// The hash tables of one execution of a statement, by the address of their array, `OR` or `CASE` expression.
#[derive(Default)]
pub struct InLists {
    constants: Mutex<FxHashMap<usize, Option<ConstantList>>>,
    variables: Mutex<FxHashMap<usize, VariableList>>,
    branches: Mutex<FxHashMap<usize, Option<Arc<BranchIndex>>>>,
    /// The values of the [`ExprKind::Folded`] nodes, by their slot.
    folded: OnceLock<Box<[OnceLock<Datum>]>>,
}

/// An array that is the same for all rows.
struct ConstantList {
    array: Arc<Array>,
    index: ElementIndex,
}

/// The latest array in a variable. It may be the same for many rows, like the result of `ARRAY(SELECT ...)`.
#[derive(Default)]
struct VariableList {
    /// Keeps the address from being reused.
    array: Weak<Array>,
    searches: usize,
    index: Option<ElementIndex>,
}

/// The positions of an array's distinct elements. It does not copy the elements, because the syntax tree and the plan
/// of a long list can leave little memory.
struct ElementIndex {
    positions: HashTable<u32>,
    hasher: RandomState,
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
    pub(super) fn branch_index(&self, expr: &Expr, inputs: Inputs<'_>) -> Result<Option<Arc<BranchIndex>>> {
        let address = std::ptr::from_ref(expr).addr();
        if let Some(index) = self.branches.lock().get(&address) {
            return Ok(index.clone());
        }
        // The lock is not held meanwhile, because a constant in a branch can contain another such expression.
        let index = BranchIndex::new(expr, inputs)?.map(Arc::new);
        self.branches.lock().insert(address, index.clone());
        Ok(index)
    }

    /// Returns the result of `value = ANY (array)`, or `None` if the caller has to compare with each element.
    pub(super) fn contains(&self, array: &Expr, value: &Datum, inputs: Inputs<'_>) -> Result<Option<Datum>> {
        let list = if let ExprKind::Folded { value, .. } = &array.kind { &**value } else { array };
        match &list.kind {
            ExprKind::Array(elements) if elements.len() < ELEMENTS_MIN => return Ok(None),
            ExprKind::Constant(Datum::Array(array)) if array.elements.len() < ELEMENTS_MIN => return Ok(None),
            _ => {}
        }
        let (address, mut lists) = (std::ptr::from_ref(array).addr(), self.constants.lock());
        if !lists.contains_key(&address) {
            // A folded constant in the array can contain another list.
            let list = MutexGuard::unlocked(&mut lists, || ConstantList::new(array, inputs))?;
            lists.insert(address, list);
        }
        Ok(lists[&address].as_ref().map(|list| list.index.contains(&list.array, value)))
    }

    /// Like [`Self::contains`], for a `variable` whose value is `list`.
    pub(super) fn variable_contains(
        &self,
        variable: &Expr,
        list: &Datum,
        value: &Datum,
        inputs: Inputs<'_>,
    ) -> Result<Option<Datum>> {
        /// Building a hash table costs about as much as this many linear searches.
        const SEARCHES_MIN: usize = 16;
        let Datum::Array(array) = list else { return Ok(None) };
        if array.elements.len() < ELEMENTS_MIN {
            return Ok(None);
        }
        let mut variables = self.variables.lock();
        let latest = variables.entry(std::ptr::from_ref(variable).addr()).or_default();
        if !std::ptr::eq(latest.array.as_ptr(), Arc::as_ptr(array)) {
            *latest = VariableList { array: Arc::downgrade(array), searches: 0, index: None };
        }
        latest.searches += 1;
        if latest.searches == SEARCHES_MIN {
            latest.index = Some(ElementIndex::new(array, inputs)?);
        }
        Ok(latest.index.as_ref().map(|index| index.contains(array, value)))
    }
}

impl ConstantList {
    /// Returns `None` if the array is short, is NULL, or may differ between rows.
    fn new(array: &Expr, inputs: Inputs<'_>) -> Result<Option<Self>> {
        match is_constant(array).then(|| array.evaluate_now(inputs)).transpose()? {
            Some(Datum::Array(array)) if array.elements.len() >= ELEMENTS_MIN => {
                Ok(Some(Self { index: ElementIndex::new(&array, inputs)?, array }))
            }
            _ => Ok(None),
        }
    }
}

impl ElementIndex {
    fn new(array: &Array, inputs: Inputs<'_>) -> Result<Self> {
        let _memory = inputs.env.memory.reserve_bytes(array.elements.len() * INDEX_ENTRY_BYTES)?;
        let (mut positions, hasher) = (HashTable::with_capacity(array.elements.len()), RandomState::new());
        let element_at = |position: &u32| &array.elements[*position as usize];
        for (position, element) in (0..).zip(&array.elements) {
            let (is_equal, hash) = (|at: &u32| element_at(at) == element, |at: &u32| hasher.hash_one(element_at(at)));
            positions.entry(hasher.hash_one(element), is_equal, hash).or_insert(position);
        }
        Ok(Self { positions, hasher, _memory })
    }

    /// Returns the result of `value = ANY (array)`, for the array from which the index was built.
    fn contains(&self, array: &Array, value: &Datum) -> Datum {
        let has = |value: &Datum| {
            self.positions.find(self.hasher.hash_one(value), |at| array.elements[*at as usize] == *value).is_some()
        };
        match value {
            Datum::Null => Datum::Null,
            value if has(value) => true.into(),
            _ if has(&Datum::Null) => Datum::Null,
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
    use flotilla_sql_functions::context::{Environment, MemoryBudget};
    use flotilla_sql_types::error::SqlState;
    use flotilla_sql_types::value::Type;

    use super::*;
    use crate::plan::{Comparison, QuantifiedOp, Var};

    /// Tests a row against a list of 10,000 constants twice, and returns the work of the second test.
    fn steps_per_row(free_bytes: usize) -> Result<usize> {
        let elements = (0..10_000_i64).map(|number| Expr::constant(number, Type::INT8)).collect();
        let (left, array) = (Expr::var(Var(0), Type::INT8), Expr::new(ExprKind::Array(elements), Type::INT8.array()));
        let (op, left, array) = (QuantifiedOp::Compare(Comparison::Equal), left.into(), array.into());
        let test = Expr::new(ExprKind::Quantified { op, all: false, left, array }, Type::BOOL);
        let env = Environment::for_test().with(|env| env.memory = MemoryBudget::unlimited().for_session(free_bytes));
        let lists = InLists::default();
        let inputs = Inputs { slots: &[Datum::Int(9_999)], parameters: &[], env: &env, in_lists: Some(&lists) };
        assert!(test.holds_now(inputs)?);
        let before = env.work.steps();
        assert!(test.holds_now(inputs)?);
        Ok(env.work.steps() - before)
    }

    #[test]
    fn a_lack_of_memory_does_not_make_each_row_evaluate_a_long_list() {
        assert!(steps_per_row(128 << 10).unwrap() < 100);
        assert_eq!(steps_per_row(16 << 10).unwrap_err().state, SqlState::OUT_OF_MEMORY);
    }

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
