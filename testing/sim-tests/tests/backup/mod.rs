//! Backups and restores on a simulated cluster, with their files in memory.

mod conflicts;
mod contents;
pub(crate) mod continuous;
mod damage;
mod distribution;
mod encryption;
mod etcd;
pub(crate) mod harness;
mod history;
mod identity;
mod interruptions;
pub(crate) mod peers;
mod random;
mod recovery;
mod repairs;
mod schedules;
mod sharing;
mod stale_clients;
pub(crate) mod storage;
