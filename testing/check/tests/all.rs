//! Tests of the history checkers, with valid histories and injected anomalies.

#![allow(clippy::unwrap_used, missing_docs, reason = "test helpers may unwrap")]

mod levels;
mod sets_and_counters;
mod transactions;
