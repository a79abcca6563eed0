//! What a gateway keeps in memory for its transactions and watches, and for new work that waits.
//!
//! The router owns this state, and `txn` and `watch` act on it. Nothing here sends a request or refers to the router.

pub(crate) mod admission;
pub(crate) mod txn;
pub(crate) mod watch;
