//! Backups and restores of SQL objects.

mod cluster;
mod harness;
mod publishing;
mod table;
