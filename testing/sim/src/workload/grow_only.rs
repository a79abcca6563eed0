//! Workloads on data that only grows, checked by `flotilla_check::set` and `flotilla_check::counter`.
//!
//! - The *set* is scanned and inserted into, which detects lost inserts and phantoms.
//! - A *group* has one key per client, written at most once. Readers that disagree on the order of these writes reveal
//!   a long fork.
//! - The *counters* are incremented, which detects lost and duplicated updates.
//!
//! These checks remain valid when the outcome of some transactions is unknown.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_check::Outcome;
use flotilla_check::counter::{self, Operation, Seen};
use flotilla_check::set::{self, Addition, Reading};
use flotilla_kv::KvError;
use flotilla_types::{ConditionalOp, Isolation, Key, KeySpan, Wait, nanoseconds};
use rand::RngExt;

use crate::workload::transactions::{Record, Session, TXN_CLIENTS, TxnStatus, key};

pub(crate) const COUNTERS: u8 = 2;
/// Number of clients that write to each group.
const WRITERS: u64 = TXN_CLIENTS as u64;
/// Number of key prefixes for the set's elements. A split divides them between two ranges.
const SPREAD: u8 = 4;
/// Time after which the clients move on to a new group.
const GROUP_DURATION: Duration = Duration::from_secs(2);

/// A transaction's total increment of one counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Added {
    pub(crate) by: i64,
    /// The counter's value after the increment, if the response included it.
    pub(crate) to: Option<i64>,
}

pub(crate) fn split_keys() -> Vec<Key> {
    vec![key(b's', 2), key(b'f', 2)]
}

pub(crate) fn counter(n: u8) -> Key {
    key(b'n', n)
}

/// Decodes a counter. An absent key is 0; a malformed value becomes a large negative number, which fails the checks.
pub(crate) fn number(value: Option<&Bytes>) -> i64 {
    value.map_or(0, |value| value[..].try_into().map_or(i64::MIN / 1000, i64::from_be_bytes))
}

/// Returns a workload key with the suffix `id`. `id_of` extracts the suffix.
fn key_with_id(kind: u8, n: u8, id: u64) -> Key {
    Key::new([key(kind, n).as_bytes(), &id.to_be_bytes()].concat())
}

fn id_of(key: &Key) -> u64 {
    key.as_bytes().last_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// Returns the client that writes the given key of a group.
fn writer(member: &Key) -> u64 {
    member.as_bytes().iter().rev().nth(8).copied().unwrap_or_default().into()
}

fn span(kind: u8) -> KeySpan {
    KeySpan { start: key(kind, 0), end: key(kind, 9) }
}

/// Returns the key that a client writes in a group.
fn member(client: u64, group: u64) -> Key {
    key_with_id(b'f', u8::try_from(client).unwrap_or(u8::MAX), group)
}

/// Records an increment. A transaction's first increment of a counter also counts as a read of the previous value.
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
    /// Optionally scans the set, then inserts up to two elements.
    pub(crate) async fn grow(&mut self) -> Result<(), KvError> {
        if self.random.random_bool(0.6) {
            let span = span(b's');
            let rows = self.scan(&span).await?;
            self.record.scans.push((span, rows));
        }
        for _ in 0..self.random.random_range(0..3) {
            let element = self.next_element();
            let key = key_with_id(b's', self.random.random_range(0..SPREAD), element);
            let must_be_absent = self.random.random_bool(0.5);
            self.write_many(vec![(key, Bytes::from_static(b"+"))], must_be_absent, Wait::Block).await?;
        }
        Ok(())
    }

    /// Either writes this client's key in the current group, or reads all keys of the group, starting at a
    /// random key. No two readers may observe the writes in different orders.
    pub(crate) async fn fork(&mut self) -> Result<(), KvError> {
        let group = self.record.began.as_secs() / GROUP_DURATION.as_secs();
        let own = member(self.record.client, group);
        let wrote = |record: &Record| record.status != TxnStatus::Aborted && record.writes.contains_key(&own);
        let done = self.log.lock().iter().any(wrote);
        if !done && self.random.random_bool(0.5) {
            return self.write(&own, Bytes::from_static(b"+"), Wait::Block).await;
        }
        let first = self.random.random_range(0..WRITERS);
        let members: Vec<Key> = (first..WRITERS).chain(0..first).map(|client| member(client, group)).collect();
        self.read_all(&members, None).await.map(drop)
    }

    /// Increments counters twice, or reads all counters.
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
            self.record.last_write_at = self.router.clock().physical();
            let to = self.txn.increment(key.clone(), by, Wait::Block, deadline).await?;
            added(&mut self.record, &key, by, Some(to));
        }
        Ok(())
    }
}

/// Returns a transaction's start time in nanoseconds and its end. `skewed` means that clock skew may have exceeded the
/// maximum offset. Real-time order is then not guaranteed, so all transactions are made to overlap.
fn times(record: &Record, skewed: bool) -> (u64, Outcome) {
    match record.status {
        _ if skewed => (0, Outcome::Completed(u64::MAX)),
        TxnStatus::Committed(_) => (nanoseconds(record.began), Outcome::Completed(nanoseconds(record.ended_at))),
        TxnStatus::Open | TxnStatus::Unknown | TxnStatus::Aborted => (nanoseconds(record.began), Outcome::Unknown),
    }
}

/// Checks the set, the groups and the counters. Returns at most five violations. `skewed` disables the checks of
/// real-time order.
pub(crate) fn check(log: &[Record], skewed: bool) -> Vec<String> {
    let mut violations = Vec::new();
    let mut sets: BTreeMap<Option<u64>, (Vec<Addition>, Vec<Reading>)> = BTreeMap::new();
    let (set, groups) = (span(b's'), span(b'f'));
    for record in log.iter().filter(|record| record.status != TxnStatus::Aborted) {
        let (began, ended) = times(record, skewed);
        for key in record.writes.keys() {
            if set.contains(key) {
                sets.entry(None).or_default().0.push(Addition { element: id_of(key), began, ended });
            } else if groups.contains(key) {
                sets.entry(Some(id_of(key))).or_default().0.push(Addition { element: writer(key), began, ended });
            }
        }
        // READ COMMITTED takes a new snapshot for each step, so its reads are not a consistent view.
        let has_snapshot =
            matches!(record.status, TxnStatus::Committed(_)) && record.isolation != Isolation::ReadCommitted;
        let Outcome::Completed(ended) = ended else { continue };
        if !has_snapshot {
            continue;
        }
        for (_, rows) in &record.scans {
            let elements = rows.keys().map(id_of).collect();
            sets.entry(None).or_default().1.push(Reading { began, ended, elements });
        }
        let of_group: Vec<_> = record.reads.iter().filter(|(key, _)| groups.contains(key)).collect();
        if let Some((first, _)) = of_group.first() {
            let elements = of_group.iter().filter(|(_, value)| value.is_some()).map(|(key, _)| writer(key)).collect();
            sets.entry(Some(id_of(first))).or_default().1.push(Reading { began, ended, elements });
        }
    }
    for (group, (additions, readings)) in sets {
        let name = group.map_or_else(|| "the set".to_owned(), |group| format!("group {group}"));
        violations
            .extend(set::violations(&additions, &readings).iter().map(|violation| format!("{name}: {violation}")));
    }
    for n in 0..COUNTERS {
        let history = counter_history(log, &counter(n), skewed);
        violations.extend(counter::violations(&history).iter().map(|violation| format!("counter {n}: {violation}")));
    }
    violations.truncate(5);
    violations
}

/// Extracts the history of one counter from the transaction log.
fn counter_history(log: &[Record], key: &Key, skewed: bool) -> Vec<Operation> {
    let mut history = Vec::new();
    for record in log.iter().filter(|record| record.status != TxnStatus::Aborted) {
        let (began, ended) = times(record, skewed);
        let mut push = |seen| history.push(Operation { began, ended, seen });
        if let Some(Added { by, to }) = record.added.get(key) {
            push(Seen::Added { by: *by, to: *to });
        } else if matches!(record.status, TxnStatus::Committed(_)) {
            let read = record.reads.iter().filter(|(read, _)| read == key);
            read.for_each(|(_, value)| push(Seen::Read(number(value.as_ref()))));
        } else if let Some((_, one_shot)) = &record.one_shot {
            // The outcome is unknown, so either branch may have run.
            for step in one_shot.success.iter().chain(&one_shot.failure) {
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
