//! Backups and restores of SQL objects.

mod cluster;
mod extensions;
mod harness;
mod localities;
mod publishing;
mod table;
mod timestamps;
mod user_types;
