//! Tests of the SDK against a fake cluster. They form one binary, because each binary takes minutes to compile.

#![allow(clippy::unwrap_used, missing_docs, reason = "test helpers may panic")]

mod coordination;
#[allow(dead_code, reason = "the tests of flotilla-cli and flotilla-bench use other parts of this module")]
mod fake;
mod hung_nodes;
mod load_balancer;
mod sdk;
mod streams;
mod transport;
mod txns;
