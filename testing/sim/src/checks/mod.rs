//! The histories that a run records and checks: clients' key-value operations, and the versions that stores wrote.
//! The checks of transactions are in `workload`, next to the workloads that they depend on.

pub(crate) mod history;
pub(crate) mod versions;
