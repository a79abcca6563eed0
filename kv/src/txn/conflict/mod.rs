//! Acts for requests that wait for a lock: pushes the holder, and searches for deadlocks.

mod deadlock;
mod push;
pub(super) mod reported_waits;
