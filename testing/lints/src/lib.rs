//! Checks of the workspace itself. The crate has no code of its own; `tests/layering.rs` enforces which crates and
//! modules may depend on each other, and `tests/monitoring.rs` checks that metrics and alerts are documented.
