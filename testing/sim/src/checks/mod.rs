//! The histories that a run records and checks: clients' key-value operations, the versions that stores wrote, and the
//! reads that the holders of read leases served. The checks of transactions are in `workload`, next to the
//! workloads that they depend on.

pub(crate) mod history;
pub(crate) mod holder_reads;
pub(crate) mod versions;
