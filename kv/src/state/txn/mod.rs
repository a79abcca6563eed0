//! Write buffers, lock sets, heartbeat state, the schedule of clock polls, the limits on memory and cleanup, and the
//! registry of open transactions and lock waits.

pub(crate) mod buffer;
pub(crate) mod clock_polls;
pub(crate) mod collect;
pub(crate) mod heartbeat;
pub(crate) mod ignored;
pub(crate) mod limiter;
pub(crate) mod lock_set;
pub(crate) mod memory;
pub(crate) mod registry;
