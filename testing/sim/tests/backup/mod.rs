//! Backups and restores on a simulated cluster, with their files in memory.

mod conflicts;
mod contents;
mod damage;
pub(crate) mod harness;
mod history;
mod interruptions;
mod random;
mod recovery;
mod schedules;
pub(crate) mod storage;
