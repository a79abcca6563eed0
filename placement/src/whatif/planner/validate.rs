//! The planner's error, and the checks that all parts of a topology file share.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

/// Far above anything real. The limit keeps the arithmetic finite.
const MILLISECONDS_MAX: f64 = 60_000.0;

/// A topology is invalid, or cannot be planned. The message says what to change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PlanError(pub(super) String);

/// Checks that there is at least one item, and that no two have the same value of `field`.
pub(super) fn distinct<T: Ord + Display>(
    item: &str,
    field: &str,
    values: impl Iterator<Item = T>,
) -> Result<(), PlanError> {
    let mut seen = BTreeSet::new();
    for value in values {
        if let Some(value) = seen.replace(value) {
            return Err(PlanError(format!("two {item}s have the {field} '{value}': change one of them")));
        }
    }
    if seen.is_empty() { Err(PlanError(format!("{item}s is empty: add at least one {item}"))) } else { Ok(()) }
}

pub(super) fn within<T: PartialOrd + Display>(field: &str, value: T, valid: RangeInclusive<T>) -> Result<T, PlanError> {
    if valid.contains(&value) {
        return Ok(value);
    }
    Err(PlanError(format!("{field} is {value}, but must be between {} and {}", valid.start(), valid.end())))
}

pub(super) fn milliseconds(field: &str, value: f64) -> Result<Duration, PlanError> {
    Ok(Duration::from_secs_f64(within(field, value, 0.0..=MILLISECONDS_MAX)? / 1000.0))
}
