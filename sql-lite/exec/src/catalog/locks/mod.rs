//! Table locks, which make schema changes and the users of a table wait for each other.
//!
//! A table lock consists of a few reader-writer locks ([`LockId`]). Each is a key in the catalog's range that never has
//! a value. Ordinary statements need only shared locks, and record those in the memory of their node, like PostgreSQL's
//! fast-path locks. Before a transaction takes an exclusive lock, it has the nodes move the shared ones to that key:
//!
//! ```text
//!  schema change:  store a request ───── wait for the nodes ──┬── lock the key exclusively ── commit, withdraw
//!  each node:         └── poll ── transfer ── acknowledge ────┘          │
//!  open user:      lock in memory ···· shared KV lock ···· commit ───────┘
//!  new user:                   └── queue for a shared KV lock ───────────────────────────────────► new schema
//! ```
//!
//! Queueing, deadlock detection and the expiry of a failed node's locks are thus those of the KV layer. Requests exist
//! only within the schema change window, so a node that finds no window need not look for them.
//!
//! The mode `SHARE` excludes writers but not itself, which no reader-writer lock can express. Its holder, a *sharer*,
//! therefore holds the writers' lock only while it locks a key of its own ([`LockId::Sharer`]). Its request names that
//! key and stays, so each later writer finds the key, and waits for it.
//!
//! A node that is cut off or slow loses its locks. Its transactions then fail at their commit, which validates them.
//!
//! | module | responsibility |
//! |---|---|
//! | `held` | the record of one lock, and the conditions that it puts on the commit |
//! | `holder` | the auxiliary transactions that hold the KV locks |
//! | `request` | the records with which a transaction asks for a transfer, and nodes acknowledge it |
//! | `node` | a node's view of the requests, and the task that polls them |
//! | `status` | the locks of a session, for `pg_locks` |
//! | `transaction` | the locks of one transaction |

mod held;
mod holder;
mod node;
mod request;
mod status;
mod transaction;

use flotilla_sql_types::schema::Oid;
use flotilla_types::Key;
use serde::{Deserialize, Serialize};

pub(super) use self::held::LockConditions;
pub(super) use self::node::NodeLocks;
pub use self::status::{LockStatus, LockTarget, SessionLocks};
pub(super) use self::transaction::TxnLocks;
use super::keys;

/// The modes of a table lock, as in PostgreSQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LockMode {
    /// For reading rows.
    AccessShare,
    /// For locking rows.
    RowShare,
    /// For writing rows.
    RowExclusive,
    /// For changes that no user of the table notices. It excludes other changes.
    ShareUpdateExclusive,
    /// Excludes writers and changes, but not itself.
    Share,
    /// Like `Share`, and excludes itself.
    ShareRowExclusive,
    /// Allows only plain reads.
    Exclusive,
    /// Excludes everything.
    AccessExclusive,
}

/// A reader-writer lock. A transaction that needs several takes them in this order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum LockId {
    /// A part of the lock on a relation, a schema or a database.
    Object(Oid, Level),
    /// The privileges on an object. This is separate, so that no grantee can keep the owner from revoking them.
    Grants(Oid),
    /// Shared by the transactions that may write to a table with this value of `Epochs::writers`.
    Writers(Oid, u64),
    /// A name in a schema or a database, which a transaction is giving to an object.
    Name(Oid, String),
    /// Shared by the transactions that give a role an object or a privilege.
    Role(String),
    /// Held by the one transaction with this unique id while it has the mode `SHARE` on a relation.
    Sharer(Oid, [u8; 16]),
    /// Shared by the writers of a relation that wait for a sharer, so that new sharers queue behind them.
    WaitingWriters(Oid),
    /// Shared by the transactions that build this index online, while they may wait for other locks.
    Build(Oid),
}

/// What the exclusive holder of a [`LockId::Object`] keeps other transactions from doing.
///
/// Each mode takes one level, and shares all later ones. An exclusive lock on a level therefore makes the earlier ones
/// unnecessary, and a transaction that waits for its holder has taken nothing that the holder may still need.
/// The discriminants are part of stored keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Level {
    Change,
    /// Stands for the transaction's [`LockId::Sharer`]. No other level shares it.
    Share,
    Write,
    LockRows,
    Read,
}

/// Whether a lock is taken by one transaction or by any number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Access {
    Shared,
    Exclusive,
}

/// Returns the object to which `key` belongs, if it is the key of a table lock.
pub(super) fn object_of_key(key: &Key) -> Option<Oid> {
    match keys::decode(key.as_bytes().strip_prefix(keys::lock(&[]).as_bytes())?).ok()? {
        LockId::Object(id, _)
        | LockId::Grants(id)
        | LockId::Writers(id, _)
        | LockId::Name(id, _)
        | LockId::Sharer(id, _)
        | LockId::WaitingWriters(id) => Some(id),
        LockId::Role(_) | LockId::Build(_) => None,
    }
}

impl Level {
    fn later(self) -> impl Iterator<Item = Self> + Clone {
        [Self::Write, Self::LockRows, Self::Read].into_iter().filter(move |level| *level > self)
    }
}

impl LockMode {
    /// Returns the locks that make up this mode on an object.
    pub(super) fn locks(self, id: Oid) -> impl Iterator<Item = (LockId, Access)> + Clone {
        let (level, access) = match self {
            Self::AccessShare => (Level::Read, Access::Shared),
            Self::RowShare => (Level::LockRows, Access::Shared),
            Self::RowExclusive => (Level::Write, Access::Shared),
            Self::ShareUpdateExclusive => (Level::Change, Access::Exclusive),
            Self::Share => (Level::Share, Access::Exclusive),
            Self::ShareRowExclusive => (Level::Write, Access::Exclusive),
            Self::Exclusive => (Level::LockRows, Access::Exclusive),
            Self::AccessExclusive => (Level::Read, Access::Exclusive),
        };
        let later = level.later().filter(move |later| (level, *later) != (Level::Share, Level::Write));
        let shared = later.map(move |later| (LockId::Object(id, later), Access::Shared));
        std::iter::once((LockId::Object(id, level), access)).chain(shared)
    }
}

impl LockId {
    /// Returns whether shared holders keep this lock in memory, so that an exclusive one must request their transfer.
    const fn has_fast_path(&self) -> bool {
        matches!(self, Self::Object(_, Level::Write | Level::LockRows | Level::Read) | Self::Writers(..))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The simulator's tests cover `Share`, whose conflicts do not follow from its locks alone.
    #[test]
    fn the_modes_conflict_as_in_postgres() {
        use LockMode::{
            AccessExclusive, AccessShare, Exclusive, RowExclusive, RowShare, ShareRowExclusive, ShareUpdateExclusive,
        };
        let modes =
            [AccessShare, RowShare, RowExclusive, ShareUpdateExclusive, ShareRowExclusive, Exclusive, AccessExclusive];
        let cell = |a: LockMode, b: LockMode| {
            let conflicts = a.locks(Oid(1)).any(|(id, access)| {
                b.locks(Oid(1)).any(|(other, wanted)| id == other && access.max(wanted) == Access::Exclusive)
            });
            if conflicts { 'X' } else { '.' }
        };
        let table = modes.map(|a| modes.iter().map(|b| cell(a, *b)).collect::<String>());
        assert_eq!(table, ["......X", ".....XX", "....XXX", "...XXXX", "..XXXXX", ".XXXXXX", "XXXXXXX"]);
    }
}
