//! Evaluation of transactional requests on the leaseholder (docs/design/transactions.md).
//!
//! ```text
//!   read or write ──► conflict check ──► locks and intents      lock_view, conflicts, ops, locking_read, get_many
//!   earlier values of an intent ──► keys of their own           external
//!   end, heartbeat, push, query ──► transaction record          record, expiry, deadlock
//!   last write in the anchor's range ──► intents and record     staging
//!   known outcome ──► versions replace intents                  resolve
//!   one-shot within one range ──► versions                      conditional
//!   buffered writes and commit within one range ──► versions    one_phase
//! ```
//! Evaluation is pure: it reads state through a `Reader`, receives time and the leader's in-memory state as values, and
//! returns edits for the Raft log. The replica queues the requests that are blocked by locks.

pub(crate) mod conditional;
pub(crate) mod conflicts;
pub(crate) mod deadlock;
pub(crate) mod expiry;
pub(crate) mod external;
mod get_many;
pub(crate) mod lock_view;
mod locking_read;
pub(crate) mod one_phase;
pub(crate) mod ops;
pub(crate) mod record;
pub(crate) mod resolve;
mod scan_many;
pub(crate) mod staging;
