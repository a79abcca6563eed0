//! The changes of a round, as the records of an external sort. Their keys give the order in which they are sent.
//!
//! ```text
//!  key     timestamp  kind  table  row-key
//!  value   length-of-old  old  new
//! ```
//!
//! Storage does not keep the order of a transaction's statements. The order of [`Kind`] lets a subscriber apply the
//! changes of one timestamp without violating a unique index that the publisher has too.

use bytes::{Buf, BufMut};
use flotilla_sql_exec::spill::{Sorted, Sorter};
use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::Oid;
use flotilla_types::Timestamp;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    /// Has no row.
    Truncate,
    /// The deletion of a row that has the columns and the storage from before the schema change at its timestamp.
    DeleteReplaced,
    Delete,
    /// An update that may change an entry of a unique index. If a table has several at one timestamp, one may need the
    /// old value of another, so each is sent as a deletion here, and as an insertion for its `Reinsert`.
    UniqueUpdate,
    /// `old` is empty if only added columns have changed.
    Update,
    Insert,
    /// Repeats the new row of a `UniqueUpdate`.
    Reinsert,
}

const KINDS: [Kind; 7] = [
    Kind::Truncate,
    Kind::DeleteReplaced,
    Kind::Delete,
    Kind::UniqueUpdate,
    Kind::Update,
    Kind::Insert,
    Kind::Reinsert,
];

/// The part of a key that the records of one kind, table and timestamp share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Group {
    pub(crate) timestamp: Timestamp,
    pub(crate) kind: Kind,
    pub(crate) table: Oid,
}

/// One change. `old` and `new` are stored rows, or empty.
#[derive(Clone, Copy)]
pub(crate) struct Record<'a> {
    pub(crate) group: Group,
    pub(crate) key: &'a [u8],
    pub(crate) old: &'a [u8],
    pub(crate) new: &'a [u8],
}

impl<'a> Record<'a> {
    /// Returns the current record of `sorted`, which [`Records`] must have written.
    pub(crate) fn current(sorted: &'a Sorted) -> Option<Self> {
        let (mut key, mut value) = sorted.peek()?;
        let timestamp = Timestamp { wall: key.get_u64(), logical: key.get_u32() };
        let group = Group { timestamp, kind: KINDS[usize::from(key.get_u8())], table: Oid(key.get_u32()) };
        let old_bytes = value.get_u32() as usize;
        Some(Self { group, key, old: &value[..old_bytes], new: &value[old_bytes..] })
    }
}

/// The records of a round so far. They are charged to the session's memory and temporary files.
pub(crate) struct Records {
    sorter: Sorter,
    env: Environment,
}

impl Records {
    pub(crate) fn new(env: &Environment) -> Self {
        Self { sorter: Sorter::new(env), env: env.clone() }
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.sorter.bytes()
    }

    pub(crate) async fn push(&mut self, record: Record<'_>) -> Result<()> {
        let Record { group: Group { timestamp, kind, table }, key: row_key, old, new } = record;
        self.env.statement_memory.allow_for_row(old.len().max(new.len()));
        let mut key = Vec::with_capacity(size_of::<Group>() + row_key.len());
        key.put_u64(timestamp.wall);
        key.put_u32(timestamp.logical);
        key.put_u8(kind as u8);
        key.put_u32(table.0);
        key.put_slice(row_key);
        self.sorter.push(&key, &[&(old.len() as u32).to_be_bytes(), old, new].concat())?;
        self.sorter.flush().await
    }

    pub(crate) async fn sort(self) -> Result<Sorted> {
        self.sorter.finish().await
    }
}
