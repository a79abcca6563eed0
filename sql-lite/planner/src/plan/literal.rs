//! Literals whose values a plan leaves open, so that statements that differ only in them can share it (ADR 0056).
//!
//! The binder and the optimizer make the same decisions as for constants. They can learn about a value only by
//! [`Expr::constant_value`] or by comparing expressions, and a [`LiteralLog`] records both. The plan is therefore
//! right for all literals that give the same answers. Estimates see the values too, but `optimize::Assumptions` records
//! their results instead.
//!
//! A *token* is the position of a literal in `Shape::literals`. A *slot* is a token's value as one type.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::{Datum, Type};
use parking_lot::Mutex;

use super::{Expr, ExprKind};

/// Maximum number of recorded comparisons. Any further one ties the plan to the values that it compares.
const COMPARISONS_MAX: usize = 256;
/// The memory of a slot or a comparison, apart from a value that it refers to, in bytes.
const RECORD_BYTES: usize = 64;

/// A slot, as a node of an expression. Its value is never NULL.
#[derive(Clone)]
pub struct Literal {
    slot: usize,
    log: Arc<LiteralLog>,
}

/// The literals of the statement that is being planned.
#[derive(Default)]
pub struct LiteralLog(Mutex<Recording>);

#[derive(Default)]
struct Recording {
    uses: LiteralUses,
    /// The value of each slot.
    values: Vec<Datum>,
}

/// How a plan depends on the literals of its statement.
#[derive(Default)]
pub struct LiteralUses {
    /// The token and the type of each slot.
    pub slots: Vec<(usize, Type)>,
    /// Whether the plan has a constant such as `E'now'::date`, which holds for only one transaction.
    pub has_current_time: bool,
    /// The tokens whose values have been read.
    inspected: BTreeSet<usize>,
    /// Whether a slot was identical to another value.
    comparisons: Vec<(usize, Operand, bool)>,
}

enum Operand {
    Slot(usize),
    Constant(Datum),
}

impl PartialEq for Operand {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Slot(a), Self::Slot(b)) => a == b,
            (Self::Constant(a), Self::Constant(b)) => a.is_identical(b),
            _ => false,
        }
    }
}

impl Operand {
    fn equals(&self, slot: usize, values: &[Datum]) -> bool {
        let other = match self {
            Self::Slot(other) => values.get(*other),
            Self::Constant(value) => Some(value),
        };
        values.get(slot).zip(other).is_some_and(|(value, other)| value.is_identical(other))
    }
}

impl LiteralUses {
    /// Returns those of `count` tokens that must stay as they are. The binder may have read one that has no slot from
    /// the syntax tree, as for `ORDER BY 1` or `varchar(5)`.
    pub fn fixed_tokens(&self, count: usize) -> impl Iterator<Item = usize> {
        let bound: BTreeSet<usize> = self.slots.iter().map(|(token, _)| *token).collect();
        (0..count).filter(move |token| !bound.contains(token) || self.inspected.contains(token))
    }

    /// Returns whether all comparisons have the recorded results for these values of the slots.
    pub fn accepts(&self, values: &[Datum]) -> bool {
        self.comparisons.iter().all(|(slot, other, was_equal)| other.equals(*slot, values) == *was_equal)
    }

    /// Estimates the memory, in bytes.
    pub fn size_bytes(&self) -> usize {
        let constants = self.comparisons.iter().map(|(_, other, _)| match other {
            Operand::Slot(_) => 0,
            Operand::Constant(value) => value.size_bytes(),
        });
        (self.slots.len() + self.inspected.len() + self.comparisons.len()) * RECORD_BYTES + constants.sum::<usize>()
    }
}

impl Recording {
    fn inspect(&mut self, slot: usize) {
        self.uses.inspected.extend(self.uses.slots.get(slot).map(|(token, _)| *token));
    }
}

impl LiteralLog {
    /// Returns the expression for `token` as the type `ty`, in which it has `value`.
    pub(crate) fn add(self: &Arc<Self>, token: usize, ty: Type, value: Datum) -> Expr {
        let Recording { uses, values } = &mut *self.0.lock();
        let slot = uses.slots.iter().position(|slot| *slot == (token, ty)).unwrap_or(values.len());
        if slot == values.len() {
            uses.slots.push((token, ty));
            values.push(value);
        }
        Expr::new(ExprKind::Literal(Literal { slot, log: Arc::clone(self) }), ty)
    }

    /// Sets [`LiteralUses::has_current_time`].
    pub(crate) fn note_current_time(&self) {
        self.0.lock().uses.has_current_time = true;
    }

    /// Returns the values of the slots, without tying the plan to them. They may be used only for estimates.
    pub fn values(&self) -> Vec<Datum> {
        self.0.lock().values.clone()
    }

    /// Ends the planning, and returns the record and the values of the slots. The plan keeps none of the values.
    pub fn finish(&self) -> (LiteralUses, Vec<Datum>) {
        let Recording { uses, values } = std::mem::take(&mut *self.0.lock());
        (uses, values)
    }
}

impl Literal {
    /// Returns the parameters of an execution: those of the client, and then the slots from the last to the first. The
    /// number of the former is not known yet when a literal is bound.
    pub fn append_to(parameters: &[Datum], slots: &[Datum]) -> Vec<Datum> {
        parameters.iter().chain(slots.iter().rev()).cloned().collect()
    }

    /// Returns whether both are the same slot. Unlike `==`, this does not depend on the values.
    pub(super) const fn is_same_slot(&self, other: &Self) -> bool {
        self.slot == other.slot
    }

    /// Returns the value in the result of [`Self::append_to`].
    pub(super) fn value_in<'a>(&self, parameters: &'a [Datum]) -> Option<&'a Datum> {
        parameters.iter().nth_back(self.slot)
    }

    /// Returns the expression for a string literal as the type `ty`. `parse` must be equivalent to `from_text`.
    pub(crate) fn convert(&self, ty: Type, parse: impl FnOnce(&str) -> Result<Datum>) -> Result<Expr> {
        let (token, text) = {
            let recording = self.log.0.lock();
            (recording.uses.slots[self.slot].0, recording.values[self.slot].clone())
        };
        let value = parse(text.as_str()?).inspect_err(|_| self.log.0.lock().inspect(self.slot))?;
        Ok(self.log.add(token, ty, value))
    }

    /// Returns the value during planning, and ties the plan to it.
    pub(super) fn inspect(&self) -> Option<Datum> {
        let mut recording = self.log.0.lock();
        recording.inspect(self.slot);
        recording.values.get(self.slot).cloned()
    }

    pub(super) fn equals_constant(&self, value: &Datum) -> bool {
        !value.is_null() && self.compare(Operand::Constant(value.clone()))
    }

    fn compare(&self, other: Operand) -> bool {
        let mut recording = self.log.0.lock();
        let is_equal = other.equals(self.slot, &recording.values);
        if recording.uses.comparisons.len() < COMPARISONS_MAX {
            let comparison = (self.slot, other, is_equal);
            if !recording.uses.comparisons.contains(&comparison) {
                recording.uses.comparisons.push(comparison);
            }
        } else {
            recording.inspect(self.slot);
            if let Operand::Slot(slot) = other {
                recording.inspect(slot);
            }
        }
        is_equal
    }
}

/// Compares the values during planning, and records the result.
impl PartialEq for Literal {
    fn eq(&self, other: &Self) -> bool {
        self.slot == other.slot || self.compare(Operand::Slot(other.slot))
    }
}

impl fmt::Debug for Literal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "slot {}", self.slot)
    }
}
