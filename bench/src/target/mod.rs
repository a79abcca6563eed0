//! The databases under test, behind the [`Target`] trait.
//!
//! Workloads are generic over the target, so no target pays for an adapter that another avoids. Features that only some
//! targets have, such as interactive transactions, are not part of the trait. Workloads that need them use the SDK or
//! [`Postgres`] directly.

mod api;
mod channel;
mod coordination;
mod etcd;
mod flotilla;
mod plain;
mod postgres;

pub(crate) use api::{Target, open_each, require_found};
pub(crate) use coordination::{Contender, EtcdContender, Watcher};
pub(crate) use etcd::{Etcd, EtcdWatch};
pub(crate) use plain::Plain;
pub(crate) use postgres::{Access, Postgres, Session};
