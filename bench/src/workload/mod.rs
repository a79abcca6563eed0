//! The workloads: the operations that clients run against a cluster.
//!
//! Each workload implements [`Workload`](crate::runner::run::Workload) and has a `run` function that prepares its data
//! and returns one [`Run`](crate::report::Run) per load level. [`keys`], [`load`] and [`sweep`] are shared helpers.

pub(crate) mod bank;
pub(crate) mod consistency;
pub(crate) mod counter;
pub(crate) mod keys;
pub(crate) mod kubernetes;
pub(crate) mod kv;
pub(crate) mod load;
pub(crate) mod sweep;
pub(crate) mod tpcc;
pub(crate) mod txn;
pub(crate) mod ycsb;
