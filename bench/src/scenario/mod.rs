//! The scenarios: experiments that start their own clusters on this machine.
//!
//! Each scenario has a `run` function that measures, prints its report and returns whether it succeeded. Its processes
//! and data are removed when the function returns.

pub(crate) mod adversity;
pub(crate) mod backup;
pub(crate) mod breakdown;
pub(crate) mod contention;
pub(crate) mod coordination;
pub(crate) mod failover;
pub(crate) mod geo;
pub(crate) mod idle;
pub(crate) mod overload;
pub(crate) mod scale_out;
pub(crate) mod tls_cost;
pub(crate) mod txn_cost;
pub(crate) mod versus;
