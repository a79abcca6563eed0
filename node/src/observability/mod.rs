//! Operator-facing diagnostics: the process log, and the HTTP endpoints for metrics, health and CPU profiles.

pub mod http;
pub mod logs;
pub(crate) mod process;
mod profile;
pub mod reference;
