//! In-memory concurrency control on the leaseholder: latches order overlapping requests, and the timestamp cache keeps
//! writes above reads that were already served.

pub mod latches;
pub mod timestamp_cache;
