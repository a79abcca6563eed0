//! The checks at the end of a run. Each continues the simulation of the healed cluster until its condition holds.

pub(super) mod coordination;
pub(super) mod etcd;
pub(super) mod placement;
pub(crate) mod recovery;
pub(super) mod sql;
