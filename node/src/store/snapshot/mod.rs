//! The store's side of snapshot transfers: concurrency limits, rate limits and disk I/O. `flotilla_range::snapshot`
//! defines the frame format, and `peer` carries the frames.

pub(super) mod receive;
pub(super) mod send;
