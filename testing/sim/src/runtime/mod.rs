//! Deterministic replacements for the operating system and tokio: clocks, async tasks, the network and the disk.

pub(crate) mod control;
pub(crate) mod disk;
pub(crate) mod executor;
pub(crate) mod network;
pub(crate) mod read_pool;
pub(crate) mod time;
pub(crate) mod transport;
