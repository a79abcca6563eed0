//! Isolation checker: finds Adya's phenomena in a history of transactions, using only what the clients observed.
//!
//! The method is that of Elle (Kingsbury and Alvaro, 2020). Every key holds an append-only list and every element is
//! unique, so one read reveals the order of all earlier appends to its key. The checker derives the dependencies
//! between transactions from these orders. A dependency cycle is a phenomenon, classified by the types of its edges
//! (Adya, 1999).
//!
//! A register with unique values and a known version order can be checked too: record each read as the list of all
//! versions up to the one that it returned.
//!
//! A transaction with an unknown outcome counts as committed if another transaction read one of its elements. Otherwise
//! it creates no dependencies.

mod cycles;
mod graph;
mod mixed;
mod model;
mod search;
mod versions;

pub use mixed::violation_of_levels;
pub use model::{Ended, Finding, Level, Malformed, Phenomenon, Transaction, TxnOp};
pub use search::{phenomena, violation};
