//! The addressing records. This module corresponds to kv/src/router/addressing.rs.
//!
//! A range's record is stored under its end key. A record under any other key is a marker. A write can be delayed for
//! any time, so markers are never deleted here.

use std::fmt;

use super::range::{Generation, KEYS, Key, RANGES, RangeId, RangeState};
use super::rules::{Rule, Rules};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Record {
    range: RangeId,
    generation: Generation,
    end: Key,
}

/// One step in the publication of a descriptor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Update {
    Put(Key, Record),
    /// The leader has found no obsolete record inside its span, and does not look again.
    Done(Record),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Addressing {
    records: [Option<Record>; KEYS + 1],
    /// The latest generation of each range whose publication is done.
    published: [Generation; RANGES],
    /// The highest generation that was written under each key. Only the properties read it.
    highest: [Generation; KEYS + 1],
}

impl Record {
    pub const fn of(state: &RangeState) -> Self {
        Self { range: state.id, generation: state.generation, end: state.end }
    }
}

impl Addressing {
    pub fn new(states: &[RangeState]) -> Self {
        let mut addressing = Self::default();
        for state in states {
            addressing.records[usize::from(state.end)] = Some(Record::of(state));
            addressing.published[usize::from(state.id)] = state.generation;
        }
        addressing
    }

    /// Returns the record under `key`, unless it is a marker.
    fn record(&self, key: Key) -> Option<Record> {
        self.records[usize::from(key)].filter(|record| record.end == key)
    }

    fn is_older(&self, key: Key, record: Record) -> bool {
        self.records[usize::from(key)].is_none_or(|stored| stored.generation < record.generation)
    }

    /// Returns the first record that ends after `key`.
    pub fn lookup(&self, key: Key) -> Option<Record> {
        (key + 1..=KEYS as Key).find_map(|end| self.record(end))
    }

    /// Returns the next step in the publication of `state`: its own record first, and then a marker for each older
    /// record inside its span.
    pub fn publish(&self, state: &RangeState) -> Option<Update> {
        let record = Record::of(state);
        let inside = (state.start + 1..state.end).filter(|key| self.record(*key).is_some());
        let key = [state.end].into_iter().chain(inside).find(|key| self.is_older(*key, record));
        key.map(|key| Update::Put(key, record)).or_else(|| self.is_unpublished(state).then_some(Update::Done(record)))
    }

    /// Returns the step that the leader of a live range, or later the placement driver, is guaranteed to take.
    pub fn pending(&self, state: &RangeState, rules: Rules) -> Option<Update> {
        self.publish(state).filter(|_| self.is_unpublished(state) || rules.has(Rule::Prune))
    }

    fn is_unpublished(&self, state: &RangeState) -> bool {
        self.published[usize::from(state.id)] < state.generation
    }

    /// Returns the records after `update`, or `None` if it changes nothing.
    pub fn after(mut self, update: Update, rules: Rules) -> Option<Self> {
        match update {
            Update::Put(key, record) if self.is_older(key, record) => {
                let index = usize::from(key);
                self.records[index] = (record.end == key || rules.has(Rule::Marker)).then_some(record);
                self.highest[index] = self.highest[index].max(record.generation);
            }
            Update::Put(..) => return None,
            Update::Done(record) => self.published[usize::from(record.range)] = record.generation,
        }
        Some(self)
    }

    /// Returns whether a record has come back after a later generation had replaced it.
    pub fn has_regressed(&self) -> bool {
        self.records.iter().zip(self.highest).any(|(record, highest)| record.is_some_and(|it| it.generation < highest))
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}/g{}", self.range, self.generation)
    }
}

impl fmt::Display for Update {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Put(key, record) if record.end == *key => write!(f, "the record of {record} is written"),
            Self::Put(key, record) => write!(f, "{record} retires the record under key {key}"),
            Self::Done(record) => write!(f, "{record} finds no obsolete record"),
        }
    }
}

impl fmt::Display for Addressing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (0..).zip(self.records).filter_map(|(key, record)| Some((key, record?))).try_for_each(|(key, record)| {
            write!(f, "{key}: {record}{}  ", if record.end == key { "" } else { " (marker)" })
        })
    }
}
