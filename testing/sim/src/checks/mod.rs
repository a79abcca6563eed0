//! Correctness checks: invariants during a run, recovery after healing, and linearizability of the key-value history.
//! The checks of transactions are in `workload`, next to the workloads that they depend on.

pub(crate) mod coordination;
pub(crate) mod history;
pub(crate) mod invariants;
pub(crate) mod placement;
pub(crate) mod recovery;
pub(crate) mod sql;
pub(crate) mod versions;
