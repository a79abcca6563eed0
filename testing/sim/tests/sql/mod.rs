//! SQL on the simulated cluster.

mod audit;
mod cases;
mod concurrency;
mod distribution;
mod fences;
mod foreign_keys;
mod full_disk;
mod harness;
mod limits;
mod lost_locks;
mod memory;
mod plans;
mod privileges;
mod races;
mod random;
mod restore;
mod revocation;
mod schema_changes;
mod table_watches;
mod views;
