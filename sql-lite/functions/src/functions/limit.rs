//! Limits on a single call of a function, which cannot yield.

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::value::{Datum, FormatContext, check_value_size, push_text, push_value, text_value};

use crate::context::{Environment, WorkMeter};

/// Counts the steps of an algorithm whose worst case is quadratic. Dropping it adds them to the statement's work.
pub(super) struct WorkLimit<'a> {
    operation: &'static str,
    steps: usize,
    /// The value of `steps` at which the limit and interruptions are checked next.
    next_check: usize,
    pub(super) env: &'a Environment,
}

impl<'a> WorkLimit<'a> {
    /// Enough for a few passes over the largest value, and less than a second of CPU time.
    const STEPS_MAX: usize = 64 << 20;

    pub(super) const fn new(operation: &'static str, env: &'a Environment) -> Self {
        Self { operation, steps: 0, next_check: WorkMeter::STEPS_PER_CHECK, env }
    }

    /// Accounts for more steps. Fails with SQLSTATE 54000 if there have been too many, and if the statement has been
    /// interrupted.
    pub(super) fn add(&mut self, steps: usize) -> Result<()> {
        self.steps = self.steps.saturating_add(steps);
        if self.steps < self.next_check { Ok(()) } else { self.check() }
    }

    fn check(&mut self) -> Result<()> {
        if self.steps > Self::STEPS_MAX {
            return Err(error!(PROGRAM_LIMIT_EXCEEDED, "{} needs more than {} steps", self.operation, Self::STEPS_MAX));
        }
        self.next_check = self.steps + WorkMeter::STEPS_PER_CHECK;
        self.env.check_canceled()
    }
}

impl Drop for WorkLimit<'_> {
    fn drop(&mut self) {
        self.env.work.add(self.steps);
    }
}

/// Collects values, and fails as soon as they exceed the size limit of one value.
pub(super) fn collect_values(values: impl IntoIterator<Item = Datum>, env: &Environment) -> Result<Vec<Datum>> {
    let (mut list, mut bytes) = (Vec::new(), 0);
    for value in values {
        bytes += value.size_bytes();
        check_value_size(bytes)?;
        push_value(&mut list, value, env)?;
    }
    Ok(list)
}

/// Appends `text`, unless that would exceed the size limit of one value.
pub(super) fn append(out: &mut String, text: &str, env: &dyn FormatContext) -> Result<()> {
    check_value_size(out.len() + text.len())?;
    push_text(out, text, env)
}

/// Copies `text` into a value, unless it exceeds the size limit.
pub(super) fn checked(text: &str, env: &Environment) -> Result<Datum> {
    check_value_size(text.len())?;
    text_value(text, env)
}
