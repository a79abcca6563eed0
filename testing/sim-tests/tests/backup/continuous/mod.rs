//! Continuous backups and standbys. Each check names its invariant of docs/design/backup.md.

pub(crate) mod harness;
mod log;
mod random;
mod standby;

use flotilla_sim::with_stack;
use flotilla_types::SafetyRule;

/// Asserts that `scenario` passes, and that it violates `invariant` in a cluster that breaks `rule`.
pub(crate) fn check_with_and_without(rule: SafetyRule, invariant: &str, scenario: fn(Option<SafetyRule>)) {
    with_stack(move || scenario(None));
    let failure = failure_of(move || scenario(Some(rule))).unwrap_or_else(|| panic!("{rule:?} does not matter"));
    assert!(failure.contains(invariant), "without {rule:?}: {failure}");
}

/// Returns the message with which `scenario` panics.
pub(crate) fn failure_of(scenario: impl FnOnce() + Send + std::panic::UnwindSafe + 'static) -> Option<String> {
    let message = |panic: Box<dyn std::any::Any + Send>| {
        panic
            .downcast_ref::<String>()
            .cloned()
            .or(panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
            .unwrap_or_default()
    };
    with_stack(move || std::panic::catch_unwind(scenario).err().map(message))
}
