//! Checker for increment-only counters.
//!
//! A counter's value does not reveal which increments it includes, so each observed value is checked against two
//! bounds. The lower bound is the sum of the increments acknowledged before the operation began. The upper bound is the
//! sum of the increments that began before the operation ended. In addition, the value must not decrease between
//! non-overlapping operations, and no two increments may return the same value.

use std::collections::BTreeMap;
use std::fmt;

use crate::register::Outcome;

/// A counter operation and its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Seen {
    /// A read that returned this value.
    Read(i64),
    /// An increment.
    Added {
        /// The amount added. Must be positive.
        by: i64,
        /// The value after the increment, or `None` if the client did not receive it.
        to: Option<i64>,
    },
}

/// One operation of a counter history. Increments that certainly had no effect are omitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Operation {
    /// The time at which the client sent the request.
    pub began: u64,
    /// The completion time, if the outcome is known.
    pub ended: Outcome,
    /// The operation and its result.
    pub seen: Seen,
}

impl Operation {
    const fn by(&self) -> i64 {
        if let Seen::Added { by, .. } = self.seen { by } else { 0 }
    }

    /// Returns the counter value that the operation observed, if any.
    const fn value(&self) -> Option<i64> {
        match self.seen {
            Seen::Read(value) => Some(value),
            Seen::Added { to, .. } => to,
        }
    }

    fn ended_before(&self, other: &Self) -> bool {
        matches!(self.ended, Outcome::Completed(at) if at < other.began)
    }
}

/// A violation of counter semantics. Operations are identified by their index in the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Anomaly {
    /// The operation observed less than this lower bound: an acknowledged increment was lost.
    TooLow(usize, i64),
    /// The operation observed more than this upper bound: an increment was applied twice.
    TooHigh(usize, i64),
    /// The first operation ended before the second began, but the second does not reflect the first one's value.
    Decreased(usize, usize),
    /// Two increments returned the same value, so one of them was lost.
    DuplicateValue(usize, usize),
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooLow(operation, lower_bound) => {
                write!(
                    f,
                    "operation {operation} observed less than {lower_bound}, the sum acknowledged before it began"
                )
            }
            Self::TooHigh(operation, upper_bound) => {
                write!(f, "operation {operation} observed more than {upper_bound}, the sum of all increments begun")
            }
            Self::Decreased(earlier, later) => {
                write!(f, "the counter decreased between operations {earlier} and {later}")
            }
            Self::DuplicateValue(one, other) => write!(f, "increments {one} and {other} returned the same value"),
        }
    }
}

/// Returns all anomalies in the history of one counter that starts at zero. Takes quadratic time.
#[must_use]
pub fn violations(history: &[Operation]) -> Vec<Anomaly> {
    let (mut anomalies, mut results) = (Vec::new(), BTreeMap::new());
    for (at, operation) in history.iter().enumerate() {
        let Some(value) = operation.value() else { continue };
        let others = || history.iter().enumerate().filter(|(other, _)| *other != at);
        let sum = |counts: &dyn Fn(&Operation) -> bool| -> i64 {
            operation.by()
                + others().map(|(_, other)| other).filter(|other| counts(other)).map(Operation::by).sum::<i64>()
        };
        let lower_bound = sum(&|other| other.ended_before(operation));
        let upper_bound = sum(&|other| !operation.ended_before(other));
        if value < lower_bound {
            anomalies.push(Anomaly::TooLow(at, lower_bound));
        }
        if value > upper_bound {
            anomalies.push(Anomaly::TooHigh(at, upper_bound));
        }
        let higher = others().find(|(_, other)| {
            other.ended_before(operation) && other.value().is_some_and(|before| before + operation.by() > value)
        });
        anomalies.extend(higher.map(|(earlier, _)| Anomaly::Decreased(earlier, at)));
        if operation.by() > 0
            && let Some(one) = results.insert(value, at)
        {
            anomalies.push(Anomaly::DuplicateValue(one, at));
        }
    }
    anomalies.sort_unstable();
    anomalies
}
