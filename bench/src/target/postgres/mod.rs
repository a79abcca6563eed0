//! The PostgreSQL target: any server that speaks the PostgreSQL protocol, such as Flotilla's SQL port.
//!
//! [`Postgres`] is a connection pool that runs statements and transactions, and retries them after a conflict.
//! [`Session`] is one connection with its prepared statements. `kv` implements [`Target`](super::Target) on a table.

mod kv;
mod pool;
mod session;

pub(crate) use pool::{Access, Postgres};
pub(crate) use session::Session;
