//! Snapshot transfer.

pub(super) mod receive;
pub(super) mod send;
