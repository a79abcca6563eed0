//! The histories that a run records and checks: clients' key-value operations, the versions that stores wrote, the
//! reads that the holders of read leases served, and the responses of the etcd API. The checks of transactions are in
//! `workload`, next to the workloads that they depend on.

pub(crate) mod etcd;
pub(crate) mod history;
pub(crate) mod holder_reads;
pub(crate) mod versions;
