//! Cluster-wide state and the services that act on it. All of it is stored in the system keyspace and changed by
//! transactions.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod nodes;
