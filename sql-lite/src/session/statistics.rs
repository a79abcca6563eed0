//! The node's statement statistics (`pg_stat_statements`) and SQL metrics. They are kept in memory.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_sql_types::error::SqlError;
use flotilla_sql_types::schema::{Oid, role_oid};
use flotilla_sql_types::value::Datum;
use flotilla_types::Timestamp;
use md5::{Digest, Md5};
use parking_lot::Mutex;

/// Maximum number of entries. When it is reached, the half with the fewest calls is dropped.
const ENTRIES_MAX: usize = 2048;
/// The number of statements whose entries a session finds without locking the list of all.
const RECENT_MAX: usize = 32;

/// What statistics are grouped by.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StatementKey {
    /// The normalized text, which has no constants.
    pub(super) text: Arc<str>,
    pub(super) user: Arc<str>,
    /// When the user was created, so that a later user of the same name does not see the entry.
    pub(super) user_created: Timestamp,
    pub(super) database: Oid,
}

/// What one execution of a statement did.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Usage {
    pub(super) rows: u64,
    pub(super) retries: u64,
    pub(super) round_trips: u64,
}

/// The executions of the statements that one user ran in one database, and that differ only in their constants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StatementTotals {
    /// The start of the text, without constants.
    pub statement: Arc<str>,
    /// The number of executions.
    pub calls: u64,
    /// The number of executions that failed.
    pub errors: u64,
    /// The number of automatic retries.
    pub retries: u64,
    /// The number of rows returned or changed.
    pub rows: u64,
    /// The duration of all executions together.
    pub time: Duration,
    /// The duration of the longest execution.
    pub time_max: Duration,
}

/// A session's references to the metrics and the entries that it updates.
#[derive(Default)]
pub(super) struct Recorder {
    /// The count and the duration for each kind of statement.
    metrics: Vec<(&'static str, metrics::Counter, metrics::Histogram)>,
    /// Entries with the address of the text for which they were looked up. Another text may have that address by now.
    recent: VecDeque<(usize, Weak<Entry>)>,
}

impl Recorder {
    /// Updates the metrics for a statement with the label `kind`.
    pub(super) fn count(&mut self, kind: &'static str, time: Duration) {
        let position = self.metrics.iter().position(|(known, ..)| *known == kind).unwrap_or_else(|| {
            let count = metrics::counter!("flotilla_sql_statements_total", "kind" => kind);
            self.metrics.push((kind, count, metrics::histogram!("flotilla_sql_statement_seconds")));
            self.metrics.len() - 1
        });
        let (_, count, seconds) = &self.metrics[position];
        count.increment(1);
        seconds.record(time);
    }

    /// Returns the session's entry for the normalized `text`. Calls `look_up` unless it is a recent one.
    pub(super) fn entry(&mut self, text: &Arc<str>, look_up: impl FnOnce() -> Arc<Entry>) -> Arc<Entry> {
        let address = text.as_ptr().addr();
        let recent = self.recent.iter().find(|(known, _)| *known == address).and_then(|(_, entry)| entry.upgrade());
        recent.filter(|entry| entry.text == *text && !entry.is_removed.load(Ordering::Relaxed)).unwrap_or_else(|| {
            let entry = look_up();
            self.recent.truncate(RECENT_MAX - 1);
            self.recent.push_front((address, Arc::downgrade(&entry)));
            entry
        })
    }
}

/// The statistics for one [`StatementKey`].
pub(super) struct Entry {
    text: Arc<str>,
    totals: Mutex<Totals>,
    /// Busy sessions could otherwise keep an entry alive that is no longer listed.
    is_removed: AtomicBool,
}

#[derive(Clone, Copy, Default)]
struct Totals {
    calls: u64,
    errors: u64,
    time: Duration,
    time_min: Duration,
    time_max: Duration,
    usage: Usage,
}

impl Entry {
    pub(super) fn record(&self, time: Duration, usage: Usage, failed: bool) {
        let mut totals = self.totals.lock();
        totals.calls += 1;
        totals.errors += u64::from(failed);
        totals.time += time;
        totals.time_min = totals.time_min.min(time);
        totals.time_max = totals.time_max.max(time);
        totals.usage.rows += usage.rows;
        totals.usage.retries += usage.retries;
        totals.usage.round_trips += usage.round_trips;
    }
}

#[derive(Default)]
pub(super) struct Statistics(Mutex<BTreeMap<StatementKey, Arc<Entry>>>);

impl Statistics {
    /// Returns the entry for `key`, and creates it if necessary.
    pub(super) fn entry(&self, key: StatementKey) -> Arc<Entry> {
        let mut entries = self.0.lock();
        if entries.len() >= ENTRIES_MAX && !entries.contains_key(&key) {
            let mut kept: Vec<_> = std::mem::take(&mut *entries).into_iter().collect();
            kept.sort_by_cached_key(|(_, entry)| entry.totals.lock().calls);
            kept.drain(..ENTRIES_MAX / 2).for_each(|(_, entry)| entry.is_removed.store(true, Ordering::Relaxed));
            entries.extend(kept);
        }
        Arc::clone(entries.entry(key).or_insert_with_key(|key| {
            let totals = Mutex::new(Totals { time_min: Duration::MAX, ..Totals::default() });
            Arc::new(Entry { text: Arc::clone(&key.text), totals, is_removed: AtomicBool::new(false) })
        }))
    }

    /// Returns a copy of the entries that have a call.
    fn list(&self) -> Vec<(StatementKey, Totals)> {
        let entries = self.0.lock();
        let all = entries.iter().map(|(key, entry)| (key.clone(), *entry.totals.lock()));
        all.filter(|(_, totals)| totals.calls > 0).collect()
    }

    /// Removes the entries whose `userid`, `dbid` and `queryid` satisfy `matches`.
    pub(super) fn remove(&self, matches: &dyn Fn([i64; 3]) -> bool) {
        self.0.lock().retain(|key, entry| {
            let is_removed = matches([role_oid(&key.user).into(), key.database.0.into(), key.query_id()]);
            entry.is_removed.store(is_removed, Ordering::Relaxed);
            !is_removed
        });
    }

    /// Returns the `limit` entries with the highest total time.
    pub(super) fn top(&self, limit: usize) -> Vec<StatementTotals> {
        let describe = |(key, totals): &(StatementKey, Totals)| {
            let Totals { calls, errors, time, time_max, usage: Usage { rows, retries, .. }, .. } = *totals;
            StatementTotals { statement: Arc::clone(&key.text), calls, errors, retries, rows, time, time_max }
        };
        let mut top: Vec<_> = self.list().iter().map(describe).collect();
        top.sort_by_key(|totals| Reverse(totals.time));
        top.truncate(limit);
        top
    }

    /// Returns the rows of `pg_stat_statements` for the user with this name and time of creation, or for all.
    pub(super) fn rows(&self, user: Option<(&str, Timestamp)>) -> Vec<Vec<Datum>> {
        let entries = self.list();
        let visible = entries.iter().filter(|(key, _)| user.is_none_or(|user| (&*key.user, key.user_created) == user));
        visible.map(|(key, totals)| totals.row(key)).collect()
    }
}

impl StatementKey {
    fn query_id(&self) -> i64 {
        Md5::digest(&*self.text).iter().take(8).fold(0, |id, byte| id << 8 | i64::from(*byte))
    }
}

impl Totals {
    fn row(&self, key: &StatementKey) -> Vec<Datum> {
        let count = |count: u64| Datum::Int(i64::try_from(count).unwrap_or(i64::MAX));
        let millis = |time: Duration| Datum::Float(time.as_secs_f64() * 1e3);
        vec![
            role_oid(&key.user).into(),
            key.database.into(),
            key.query_id().into(),
            Datum::Text(Arc::clone(&key.text)),
            count(self.calls),
            millis(self.time),
            millis(self.time_min),
            millis(self.time_max),
            millis(self.time.div_f64(self.calls as f64)),
            count(self.usage.rows),
            count(self.errors),
            count(self.usage.retries),
            count(self.usage.round_trips),
        ]
    }
}

/// Counts an error by the class of its SQLSTATE, which is the first two characters.
pub(super) fn count_error(error: &SqlError) {
    metrics::counter!("flotilla_sql_errors_total", "class" => &error.state.code()[..2]).increment(1);
}
