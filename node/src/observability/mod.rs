//! Operator-facing diagnostics: the process log, and the HTTP endpoints for metrics, health and CPU profiles.

pub mod http;
pub mod logs;
pub(crate) mod process;
mod profile;
pub(crate) mod recent;
pub mod reference;

/// The `tracing` target of the line that reports a panic.
const PANIC_TARGET: &str = "panic";
