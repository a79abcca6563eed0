//! Limits on a single call of a function, which can neither yield nor be cancelled.

use crate::error::{Result, error};
use crate::value::{Datum, check_value_size};

/// Counts the steps of an algorithm whose worst case is quadratic.
pub(super) struct WorkLimit {
    operation: &'static str,
    steps_left: usize,
}

impl WorkLimit {
    /// Enough for a few passes over the largest value, and less than a second of CPU time.
    const STEPS: usize = 64 << 20;

    pub(super) const fn new(operation: &'static str) -> Self {
        Self { operation, steps_left: Self::STEPS }
    }

    /// Accounts for one step. Fails with SQLSTATE 54000 if there have been too many.
    pub(super) fn step(&mut self) -> Result<()> {
        let exceeded = || error!(PROGRAM_LIMIT_EXCEEDED, "{} needs more than {} steps", self.operation, Self::STEPS);
        self.steps_left = self.steps_left.checked_sub(1).ok_or_else(exceeded)?;
        Ok(())
    }
}

/// Collects values, and fails as soon as they exceed the size limit of one value.
pub(super) fn collect_values(values: impl IntoIterator<Item = Datum>) -> Result<Vec<Datum>> {
    let mut bytes = 0;
    let checked = values.into_iter().map(|value| {
        bytes += value.size_bytes();
        check_value_size(bytes).map(|()| value)
    });
    checked.collect()
}

/// Appends `text`, unless that would exceed the size limit of one value.
pub(super) fn append(out: &mut String, text: &str) -> Result<()> {
    check_value_size(out.len() + text.len())?;
    out.push_str(text);
    Ok(())
}
