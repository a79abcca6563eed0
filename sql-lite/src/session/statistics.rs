//! The node's statement statistics (`pg_stat_statements`) and SQL metrics. They are kept in memory.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::WaitTimes;
use flotilla_sql_types::error::SqlError;
use flotilla_sql_types::schema::{Oid, role_oid};
use flotilla_sql_types::value::Datum;
use flotilla_types::Timestamp;
use md5::{Digest, Md5};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Maximum number of entries. When it is reached, the half with the fewest calls is dropped.
const ENTRIES_MAX: usize = 2048;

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
    pub(super) waits: WaitTimes,
}

/// The executions of the statements that one user ran in one database, and that differ only in their constants.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StatementTotals {
    /// The start of the text, without constants.
    pub statement: String,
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
    /// The parts of `time`, in the order of [`WaitTimes::NAMES`].
    pub waits: [Duration; 6],
}

/// The count and the duration for each kind of statement. A session keeps them, and so looks them up only once.
#[derive(Default)]
pub(super) struct StatementMetrics(Vec<(&'static str, metrics::Counter, metrics::Histogram)>);

impl StatementMetrics {
    /// Updates the metrics for a statement with the label `kind`.
    pub(super) fn record(&mut self, kind: &'static str, time: Duration) {
        let position = self.0.iter().position(|(known, ..)| *known == kind).unwrap_or_else(|| {
            let count = metrics::counter!("flotilla_sql_statements_total", "kind" => kind);
            self.0.push((kind, count, metrics::histogram!("flotilla_sql_statement_seconds")));
            self.0.len() - 1
        });
        let (_, count, seconds) = &self.0[position];
        count.increment(1);
        seconds.record(time);
    }
}

#[derive(Default)]
struct Totals {
    calls: u64,
    errors: u64,
    time: Duration,
    time_min: Duration,
    time_max: Duration,
    rows: u64,
    retries: u64,
    round_trips: u64,
    waits: [Duration; 6],
}

#[derive(Default)]
pub(super) struct Statistics(Mutex<BTreeMap<StatementKey, Totals>>);

impl Statistics {
    pub(super) fn record(&self, key: StatementKey, time: Duration, usage: &Usage, failed: bool) {
        let mut entries = self.0.lock();
        if entries.len() >= ENTRIES_MAX && !entries.contains_key(&key) {
            let mut kept: Vec<_> = std::mem::take(&mut *entries).into_iter().collect();
            kept.sort_by_key(|(_, totals)| totals.calls);
            entries.extend(kept.into_iter().skip(ENTRIES_MAX / 2));
        }
        let totals = entries.entry(key).or_insert_with(|| Totals { time_min: time, ..Totals::default() });
        totals.calls += 1;
        totals.errors += u64::from(failed);
        totals.time += time;
        totals.time_min = totals.time_min.min(time);
        totals.time_max = totals.time_max.max(time);
        totals.rows += usage.rows;
        totals.retries += usage.retries;
        totals.round_trips += usage.round_trips;
        totals.waits.iter_mut().zip(usage.waits.parts()).for_each(|(total, part)| *total += part);
    }

    /// Removes the entries whose `userid`, `dbid` and `queryid` satisfy `matches`.
    pub(super) fn remove(&self, matches: &dyn Fn([i64; 3]) -> bool) {
        self.0.lock().retain(|key, _| !matches([role_oid(&key.user).into(), key.database.0.into(), key.query_id()]));
    }

    /// Returns the `limit` entries with the highest total time.
    pub(super) fn top(&self, limit: usize) -> Vec<StatementTotals> {
        let describe = |(key, totals): (&StatementKey, &Totals)| {
            let Totals { calls, errors, time, time_max, rows, retries, waits, .. } = *totals;
            StatementTotals { statement: key.text.to_string(), calls, errors, retries, rows, time, time_max, waits }
        };
        let mut top: Vec<_> = self.0.lock().iter().map(describe).collect();
        top.sort_by_key(|totals| Reverse(totals.time));
        top.truncate(limit);
        top
    }

    /// Returns the rows of `pg_stat_statements` for the user with this name and time of creation, or for all.
    pub(super) fn rows(&self, user: Option<(&str, Timestamp)>) -> Vec<Vec<Datum>> {
        let entries = self.0.lock();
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
        let mut row = vec![
            role_oid(&key.user).into(),
            key.database.into(),
            key.query_id().into(),
            Datum::Text(Arc::clone(&key.text)),
            count(self.calls),
            millis(self.time),
            millis(self.time_min),
            millis(self.time_max),
            millis(self.time.div_f64(self.calls as f64)),
            count(self.rows),
            count(self.errors),
            count(self.retries),
            count(self.round_trips),
        ];
        row.extend(self.waits.map(millis));
        row
    }
}

/// Counts an error by the class of its SQLSTATE, which is the first two characters.
pub(super) fn count_error(error: &SqlError) {
    metrics::counter!("flotilla_sql_errors_total", "class" => &error.state.code()[..2]).increment(1);
}
