//! Random client workloads. Each records what its clients observed, so that the run can check it afterwards.

mod columns;
pub(crate) mod coordination;
pub(crate) mod etcd;
pub(crate) mod grow_only;
pub(crate) mod kv;
pub(crate) mod one_shots;
mod slot;
pub(crate) mod sql;
mod statements;
pub(crate) mod transactions;
