//! The etcd API on a simulated cluster.

mod costs;
pub(crate) mod harness;
mod outages;
mod users;
