//! What only grows: a set that is scanned, groups of keys that are written once each, and counters. Much follows from what
//! single transactions see of them, whatever the others did (`check`'s judges of sets and counters).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_check::Outcome;
use flotilla_check::counter::{self, Operation, Seen};
use flotilla_check::set::{self, Addition, Reading};
use flotilla_kv::KvError;
use flotilla_types::{ConditionalOp, Isolation, Key, KeySpan, Wait, nanoseconds};
use rand::Rng;

use crate::run::TRANSACTORS;
use crate::time::lock;
use crate::transactions::{Fate, Record, Session, key};

pub(crate) const COUNTERS: u8 = 2;
/// Clients that write to groups.
const WRITERS: u64 = TRANSACTORS as u64;
/// The set's elements are spread so far, and over two ranges.
const SPREAD: u8 = 4;
/// Each client writes one key of a group, and then waits for the next one.
const GROUP_LASTS: Duration = Duration::from_secs(2);

/// What a transaction added to a counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Added {
    pub(crate) by: i64,
    /// What the counter held then, if that was told.
    pub(crate) to: Option<i64>,
}

pub(crate) fn cuts() -> Vec<Key> {
    vec![key(b's', 2), key(b'f', 2)]
}

pub(crate) fn counter(n: u8) -> Key {
    key(b'n', n)
}

/// What a counter holds.
pub(crate) fn number(value: Option<&Bytes>) -> i64 {
    value.map_or(0, |value| value[..].try_into().map_or(i64::MIN / 1000, i64::from_be_bytes))
}

/// The key of one thing among many, and back.
fn place(kind: u8, n: u8, of: u64) -> Key {
    Key::new([key(kind, n).as_bytes(), &of.to_be_bytes()].concat())
}

fn of(key: &Key) -> u64 {
    key.as_bytes().last_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// Who writes a key of a group.
fn writer(member: &Key) -> u64 {
    member.as_bytes().iter().rev().nth(8).copied().unwrap_or_default().into()
}

fn span(kind: u8) -> KeySpan {
    KeySpan { start: key(kind, 0), end: key(kind, 9) }
}

/// The key that a client writes in a group.
fn member(client: u64, group: u64) -> Key {
    place(b'f', u8::try_from(client).unwrap_or(u8::MAX), group)
}

/// Notes an addition. The first of a transaction tells what others left.
pub(crate) fn added(record: &mut Record, key: &Key, by: i64, to: Option<i64>) {
    if let Some(before) = record.added.get_mut(key) {
        *before = Added { by: before.by + by, to };
        return;
    }
    if let Some(before) = to.map(|to| to - by) {
        record.reads.push((key.clone(), (before != 0).then(|| Bytes::copy_from_slice(&before.to_be_bytes()))));
    }
    record.added.insert(key.clone(), Added { by, to });
}

impl Session {
    /// Looks at the set and perhaps puts something in, which rests on what was not there.
    pub(crate) async fn grow(&mut self) -> Result<(), KvError> {
        if self.random.random_bool(0.6) {
            let span = span(b's');
            let rows = self.scan(&span).await?;
            self.record.scans.push((span, rows));
        }
        for _ in 0..self.random.random_range(0..3) {
            let element = self.next_element();
            let key = place(b's', self.random.random_range(0..SPREAD), element);
            self.write(&key, Bytes::from_static(b"+"), Wait::Block).await?;
        }
        Ok(())
    }

    /// Writes the own key of the present group, if that was not done, or looks at those of all clients, one by one and in any
    /// order: nobody may see two writes in one order and others in the other.
    pub(crate) async fn fork(&mut self) -> Result<(), KvError> {
        let group = self.record.began.as_secs() / GROUP_LASTS.as_secs();
        let own = member(self.record.client, group);
        let wrote = |record: &Record| record.fate != Fate::Aborted && record.writes.contains_key(&own);
        let done = lock(&self.log).iter().any(wrote);
        if !done && self.random.random_bool(0.5) {
            return self.write(&own, Bytes::from_static(b"+"), Wait::Block).await;
        }
        let first = self.random.random_range(0..WRITERS);
        for client in (first..WRITERS).chain(0..first) {
            self.read(&member(client, group), None, Wait::Block).await?;
        }
        Ok(())
    }

    /// Counts, or looks at the counters.
    pub(crate) async fn count(&mut self) -> Result<(), KvError> {
        if self.random.random_bool(0.3) {
            for n in 0..COUNTERS {
                self.read(&counter(n), None, Wait::Block).await?;
            }
            return Ok(());
        }
        for _ in 0..2 {
            let (key, by) = (counter(self.random.random_range(0..COUNTERS)), self.random.random_range(1..4));
            let deadline = self.deadline();
            let to = self.txn.increment(key.clone(), by, Wait::Block, deadline).await?;
            added(&mut self.record, &key, by, Some(to));
        }
        Ok(())
    }
}

/// When a transaction began and ended. Where clocks differ by more than the bound, real time orders nothing.
fn times(record: &Record, timeless: bool) -> (u64, Outcome) {
    match record.fate {
        _ if timeless => (0, Outcome::Completed(u64::MAX)),
        Fate::Committed(_) => (nanoseconds(record.began), Outcome::Completed(nanoseconds(record.told))),
        Fate::Open | Fate::Unknown | Fate::Aborted => (nanoseconds(record.began), Outcome::Unknown),
    }
}

/// What is wrong with the set, the groups and the counters.
pub(crate) fn judge(log: &[Record], timeless: bool) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut sets: BTreeMap<Option<u64>, (Vec<Addition>, Vec<Reading>)> = BTreeMap::new();
    let (set, groups) = (span(b's'), span(b'f'));
    for record in log.iter().filter(|record| record.fate != Fate::Aborted) {
        let (began, ended) = times(record, timeless);
        for key in record.writes.keys() {
            if set.contains(key) {
                sets.entry(None).or_default().0.push(Addition { element: of(key), began, ended });
            } else if groups.contains(key) {
                sets.entry(Some(of(key))).or_default().0.push(Addition { element: writer(key), began, ended });
            }
        }
        // Under READ COMMITTED each step has a moment of its own.
        let looks = matches!(record.fate, Fate::Committed(_)) && record.isolation != Isolation::ReadCommitted;
        let Outcome::Completed(ended) = ended else { continue };
        if !looks {
            continue;
        }
        for (_, rows) in &record.scans {
            let elements = rows.keys().map(of).collect();
            sets.entry(None).or_default().1.push(Reading { began, ended, elements });
        }
        let of_group: Vec<_> = record.reads.iter().filter(|(key, _)| groups.contains(key)).collect();
        if let Some((first, _)) = of_group.first() {
            let elements = of_group.iter().filter(|(_, value)| value.is_some()).map(|(key, _)| writer(key)).collect();
            sets.entry(Some(of(first))).or_default().1.push(Reading { began, ended, elements });
        }
    }
    for (group, (additions, readings)) in sets {
        let name = group.map_or_else(|| "the set".to_owned(), |group| format!("group {group}"));
        wrong.extend(set::violations(&additions, &readings).iter().map(|why| format!("{name}: {why}")));
    }
    for n in 0..COUNTERS {
        let history = counted(log, &counter(n), timeless);
        wrong.extend(counter::violations(&history).iter().map(|why| format!("counter {n}: {why}")));
    }
    wrong.truncate(5);
    wrong
}

/// What was done to one counter.
fn counted(log: &[Record], key: &Key, timeless: bool) -> Vec<Operation> {
    let mut history = Vec::new();
    for record in log.iter().filter(|record| record.fate != Fate::Aborted) {
        let (began, ended) = times(record, timeless);
        let mut push = |seen| history.push(Operation { began, ended, seen });
        if let Some(Added { by, to }) = record.added.get(key) {
            push(Seen::Added { by: *by, to: *to });
        } else if matches!(record.fate, Fate::Committed(_)) {
            let read = record.reads.iter().filter(|(read, _)| read == key);
            read.for_each(|(_, value)| push(Seen::Read(number(value.as_ref()))));
        } else if let Some((_, whole)) = &record.whole {
            // It may have done either branch.
            for step in whole.success.iter().chain(&whole.failure) {
                if let ConditionalOp::Increment(counter, by) = step
                    && counter == key
                {
                    push(Seen::Added { by: *by, to: None });
                }
            }
        }
    }
    history
}
