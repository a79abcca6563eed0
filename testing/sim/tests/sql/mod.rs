//! SQL on the simulated cluster.

mod cases;
mod concurrency;
mod distribution;
mod fences;
mod foreign_keys;
mod harness;
mod limits;
mod plans;
mod privileges;
mod races;
mod random;
mod restore;
mod schema_changes;
mod table_watches;
