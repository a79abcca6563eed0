//! Backups and restores of SQL objects.

mod cluster;
mod harness;
mod localities;
mod publishing;
mod table;
