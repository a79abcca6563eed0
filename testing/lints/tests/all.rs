//! Checks of the workspace itself. They form one binary, to save compile time.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod error_reasons;
mod import_cycles;
mod layering;
mod log_messages;
mod monitoring;
