//! The changes that foreign keys have to react to, in a form that can spill to disk.
//!
//! Events are sorted by their foreign key, their kind and their values. They are therefore processed in the order in
//! which the foreign keys were created, each value once, and in chunks whose keys are close to each other.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_sql_functions::context::{ChargedBytes, Environment, Reservation};
use flotilla_sql_types::codec::{read_datum, write_row, write_sort_key};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{ForeignKey, Oid, Snapshot, Table};
use flotilla_sql_types::value::{ByteSink, Datum};

use super::reference::{Reference, Values};
use super::{ELEMENT_BYTES, batch_bytes};
use crate::exec::ExecContext;
use crate::spill::{Sorted, Sorter};

/// Identifies a foreign key. The order is that of creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyId {
    pub(super) key: Oid,
    table: Oid,
}

impl KeyId {
    /// Returns the foreign key and its table, unless one of them has been dropped.
    pub(super) fn resolve(self, snapshot: &Snapshot) -> Option<(&Arc<Table>, &ForeignKey)> {
        let table = snapshot.table(self.table)?;
        Some((table, table.foreign_keys.iter().find(|key| key.id == self.key)?))
    }

    /// Like [`Self::resolve`], for a key that must exist.
    pub(super) fn reference(self, snapshot: &Snapshot) -> Result<Reference> {
        let (table, key) = self.resolve(snapshot).ok_or_else(|| SqlError::internal("a foreign key is missing"))?;
        Reference::new(table, key, snapshot)
    }
}

/// What has happened to some values of a foreign key. An event of some kinds has further *details*.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Their parent was deleted, which needs an action.
    Deleted,
    /// Their parent has got other values, which needs an action. The details are the new values.
    Updated,
    /// Their parent has lost them, which needs a check.
    Removed,
    /// A child has got them, which needs a check. The detail is the child's primary index key.
    Referenced,
}

/// The events of one kind for one foreign key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Group {
    pub(super) id: KeyId,
    pub(super) kind: Kind,
}

impl Group {
    /// Returns the group of the record with the key `record`.
    pub(super) fn of(record: &[u8]) -> Option<Self> {
        let (key, rest) = record.split_first_chunk()?;
        let (table, rest) = rest.split_first_chunk()?;
        let kind = *[Kind::Deleted, Kind::Updated, Kind::Removed, Kind::Referenced].get(usize::from(*rest.first()?))?;
        Some(Self { id: KeyId { key: Oid(u32::from_be_bytes(*key)), table: Oid(u32::from_be_bytes(*table)) }, kind })
    }
}

/// Collects events. It allocates nothing while it is empty.
#[derive(Default)]
pub(super) struct Events {
    /// The key of a record is its group and its values in sortable form. Its value has the values and the details.
    records: Option<Box<Records>>,
}

struct Records {
    sorter: Sorter,
    last_key: ChargedBytes,
    scratch: ChargedBytes,
}

impl Records {
    fn new(env: &Environment) -> Box<Self> {
        let buffer = || ChargedBytes::new(&env.statement_memory);
        Box::new(Self { sorter: Sorter::new(env), last_key: buffer(), scratch: buffer() })
    }
}

impl Events {
    pub(super) const fn is_empty(&self) -> bool {
        self.records.is_none()
    }

    /// Adds an event. Of several with the same group and values, only the first counts.
    pub(super) fn add(
        &mut self,
        reference: &Reference,
        kind: Kind,
        values: &[Datum],
        details: &dyn Fn() -> Result<Vec<Datum>>,
        env: &Environment,
    ) -> Result<()> {
        let Records { sorter, last_key, scratch } = &mut **self.records.get_or_insert_with(|| Records::new(env));
        scratch.set(&reference.key.id.0.to_be_bytes())?;
        scratch.put(&reference.child.header.id.0.to_be_bytes())?;
        scratch.put(&[kind as u8])?;
        values.iter().try_for_each(|value| write_sort_key(value, false, false, scratch))?;
        if **scratch == **last_key {
            return Ok(());
        }
        std::mem::swap(scratch, last_key);
        scratch.clear();
        write_row(values.iter().chain(&details()?), scratch)?;
        sorter.push(last_key, scratch)
    }

    /// Adds an event in the form that [`EventReader::record`] returns.
    pub(super) fn add_record(&mut self, key: &[u8], value: &[u8], env: &Environment) -> Result<()> {
        self.records.get_or_insert_with(|| Records::new(env)).sorter.push(key, value)
    }

    pub(super) fn is_flush_due(&self) -> bool {
        self.records.as_ref().is_some_and(|records| records.sorter.is_flush_due())
    }

    /// Moves the events to disk if there are too many. Call this after adding those of a row.
    pub(super) async fn flush(&mut self) -> Result<()> {
        match &mut self.records {
            Some(records) => records.sorter.flush().await,
            None => Ok(()),
        }
    }

    pub(super) async fn into_reader(self, env: &Environment) -> Result<EventReader> {
        let Records { sorter, last_key, .. } = *self.records.unwrap_or_else(|| Records::new(env));
        Ok(EventReader { sorted: sorter.finish().await?, last_key })
    }
}

/// Reads the events of one group after another.
pub(super) struct EventReader {
    sorted: Sorted,
    /// The key of the record that [`Self::advance`] has last passed.
    last_key: ChargedBytes,
}

/// Consecutive events of one group.
pub(super) struct Chunk {
    /// The values of each event, with its details.
    pub(super) events: BTreeMap<Values, Vec<Datum>>,
    /// Whether the group has no other events.
    pub(super) is_whole: bool,
    _memory: Reservation,
}

impl EventReader {
    /// Returns the group of the next event, or `None` at the end.
    pub(super) fn group(&self) -> Option<Group> {
        Group::of(self.sorted.peek()?.0)
    }

    /// Returns the next event as a key and a value, if it belongs to `group`.
    pub(super) fn record(&self, group: Group) -> Option<(&[u8], &[u8])> {
        self.sorted.peek().filter(|(key, _)| Group::of(key) == Some(group))
    }

    /// Moves past the next event and its duplicates.
    pub(super) async fn advance(&mut self) -> Result<()> {
        self.last_key.set(self.sorted.peek().map_or(&[][..], |(key, _)| key))?;
        while self.sorted.peek().is_some_and(|(key, _)| *key == *self.last_key) {
            self.sorted.advance().await?;
        }
        Ok(())
    }

    /// Returns a batch of the next events of `group`, or `None` at its end. `is_first` says that none of them
    /// has been read yet.
    pub(super) async fn next_chunk(
        &mut self,
        group: Group,
        reference: &Reference,
        is_first: bool,
        context: &ExecContext,
    ) -> Result<Option<Chunk>> {
        let bytes_max = batch_bytes(context);
        let (mut events, mut memory) = (Vec::new(), context.memory.reserve());
        while let Some((_, mut encoded)) = self.record(group).filter(|_| memory.bytes() < bytes_max) {
            let mut values = Vec::with_capacity(reference.columns.len());
            let mut details = Vec::new();
            while !encoded.is_empty() {
                let list = if values.len() < reference.columns.len() { &mut values } else { &mut details };
                let value = read_datum(&mut encoded, &context.env)?;
                memory.grow(value.size_bytes())?;
                list.push(value);
            }
            memory.grow(ELEMENT_BYTES)?;
            events.push((values, details));
            self.advance().await?;
        }
        let is_whole = is_first && self.record(group).is_none();
        Ok((!events.is_empty()).then(|| Chunk { events: events.into_iter().collect(), is_whole, _memory: memory }))
    }
}
