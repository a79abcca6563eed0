//! Tests of the SQL key encoding.

#![allow(clippy::unwrap_used, missing_docs, reason = "test helpers may unwrap")]

mod golden;
mod order;
