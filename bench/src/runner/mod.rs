//! Drives a workload's clients and collects raw measurements.
//!
//! [`run`] executes one run at the load level that [`pace`] defines. [`record`] accumulates the clients' latencies,
//! [`scrape`] reads the servers' statistics, and [`machine`] describes the environment. Summarising the measurements is
//! left to `report`.

pub(crate) mod machine;
pub(crate) mod pace;
pub(crate) mod record;
pub(crate) mod run;
pub(crate) mod scrape;
