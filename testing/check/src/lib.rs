//! Consistency checkers for client histories.
//!
//! A *history* records the operations that clients ran, when each began and ended, and what each returned. A checker
//! decides whether a correct database could have produced that history. The simulator, the range tests and the
//! benchmark harness all use these checkers.
//!
//! | checker | data model | property |
//! |---|---|---|
//! | [`linearizable`] | one register with read, write and compare-and-swap | linearizability |
//! | [`transactions`] | transactions over append-only lists | isolation levels, by Adya's phenomena |
//! | [`set`] | a grow-only set | no lost, phantom or forked elements |
//! | [`counter`] | an increment-only counter | no lost or duplicated increments |
//!
//! Linearizability is a local property (Herlihy and Wing, 1990): a history over many keys is linearizable if the
//! history of each key is. The caller therefore partitions a history by key.
//!
//! All checkers follow the same conventions:
//!
//! - They are pure functions: no I/O, no clock, no randomness.
//! - All times in one history come from one clock. The unit does not matter.
//! - The caller omits single operations that certainly had no effect. An operation with an ambiguous result is recorded
//!   as [`Outcome::Unknown`], and the checker allows for both possibilities.
//!
//! ```
//! use flotilla_check::{Operation, Outcome, Seen, Verdict, linearizable};
//!
//! // The read begins after the write has completed, but does not see it.
//! let history = [
//!     Operation { client: 1, began: 0, ended: Outcome::Completed(1), seen: Seen::Wrote(Some("a")) },
//!     Operation { client: 2, began: 2, ended: Outcome::Completed(3), seen: Seen::Read(None) },
//! ];
//! assert!(matches!(linearizable(&history, 1_000), Verdict::Violated(_)));
//! ```

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod counter;
mod register;
pub mod set;
pub mod transactions;

pub use register::{Operation, Outcome, Seen, Verdict, Violation, linearizable};
