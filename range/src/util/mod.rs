//! Small containers that are shared by the modules of this crate.

pub(crate) mod hash;
pub(crate) mod lazy_box;
pub(crate) mod max_by_replica;
pub(crate) mod shared_count;
