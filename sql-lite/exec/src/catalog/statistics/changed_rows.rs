//! A node's counts of the rows that its transactions have changed, and the tables whose statistics it should check.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::Clock;
use flotilla_sql_types::schema::{Oid, Snapshot};
use flotilla_types::Timestamp;
use parking_lot::Mutex;

/// The time from a change to the check. It lets a load of several statements, or an `ANALYZE` after it, come first.
const CHECK_DELAY: Duration = Duration::from_secs(1);

/// The counts of one node. They are only in memory, so a commit pays for no request, and a crash loses them.
pub struct ChangedRows {
    clock: Arc<dyn Clock>,
    /// Entries stay until their table is dropped, so that a commit allocates nothing.
    tables: Mutex<BTreeMap<Oid, TableChanges>>,
}

/// What a node knows about the changes to one table. Durations are times on the monotonic clock.
#[derive(Clone, Copy, Default)]
pub struct TableChanges {
    /// The number of changed rows that the node has not added to the cluster's count yet.
    pub rows: u64,
    /// When the first of those rows was counted.
    pub since: Duration,
    /// The commit timestamp of the last of those rows.
    pub last_commit: Timestamp,
    /// Whether an earlier check has found the table due, but could not analyze it.
    pub is_due: bool,
    check_at: Option<Duration>,
    /// The cluster's count when the node last added to it, unless the table has been analyzed since.
    reported: u64,
}

impl ChangedRows {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, tables: Mutex::default() }
    }

    /// Counts the changes of a transaction that has committed at `at`, and schedules a check of each table.
    pub(in crate::catalog) fn add(&self, counts: &[(Oid, u64)], at: Timestamp) {
        if counts.is_empty() {
            return;
        }
        let (now, mut tables) = (self.clock.mono(), self.tables.lock());
        for (table, rows) in counts {
            let changes = tables.entry(*table).or_default();
            if changes.rows == 0 {
                changes.since = now;
            }
            changes.rows += rows;
            changes.last_commit = changes.last_commit.max(at);
            changes.check_at.get_or_insert(now + CHECK_DELAY);
        }
    }

    /// Schedules a check of a table whose statistics may be missing or incomplete.
    pub fn request_check(&self, table: Oid) {
        self.tables.lock().entry(table).or_default().check_at.get_or_insert(self.clock.mono() + CHECK_DELAY);
    }

    /// Delays the scheduled check of a table that a statement is analyzing.
    pub fn postpone(&self, table: Oid) {
        if let Some(at) = self.tables.lock().get_mut(&table).and_then(|changes| changes.check_at.as_mut()) {
            *at = (*at).max(self.clock.mono() + CHECK_DELAY);
        }
    }

    /// Schedules the next attempt for a table that is due.
    pub fn retry_after(&self, table: Oid, delay: Duration) {
        let mut tables = self.tables.lock();
        let changes = tables.entry(table).or_default();
        (changes.is_due, changes.check_at) = (true, Some(self.clock.mono() + delay));
    }

    /// Lists the tables whose check may begin, starting with the one that has waited longest.
    pub fn ready(&self) -> Vec<Oid> {
        let now = self.clock.mono();
        let with_time = |(table, changes): (&Oid, &TableChanges)| Some((changes.check_at?, *table));
        let mut ready: Vec<_> = self.tables.lock().iter().filter_map(with_time).filter(|(at, _)| *at <= now).collect();
        ready.sort_unstable();
        ready.into_iter().map(|(_, table)| table).collect()
    }

    /// Begins the check of a table, unless it has been postponed. A later change schedules another.
    pub fn begin_check(&self, table: Oid) -> Option<TableChanges> {
        let (now, mut tables) = (self.clock.mono(), self.tables.lock());
        let changes = tables.get_mut(&table).filter(|changes| changes.check_at.is_some_and(|at| at <= now))?;
        let before = *changes;
        (changes.is_due, changes.check_at) = (false, None);
        Some(before)
    }

    /// Forgets `rows` changes, which the cluster's count or the statistics now include.
    pub fn subtract(&self, table: Oid, rows: u64) {
        if let Some(changes) = self.tables.lock().get_mut(&table) {
            (changes.rows, changes.since) = (changes.rows.saturating_sub(rows), self.clock.mono());
        }
    }

    /// Forgets the tables that `snapshot` does not have, except those whose check is still ahead: they may be newer.
    pub fn retain(&self, snapshot: &Snapshot) {
        let now = self.clock.mono();
        let is_ahead = |changes: &TableChanges| changes.check_at.is_some_and(|at| at > now);
        self.tables.lock().retain(|table, changes| is_ahead(changes) || snapshot.table(*table).is_some());
    }

    /// Notes the cluster's count for a table.
    pub(super) fn set_reported(&self, table: Oid, rows: u64) {
        if let Some(changes) = self.tables.lock().get_mut(&table) {
            changes.reported = rows;
        }
    }

    /// Forgets the changes that statistics which were collected at `at` include.
    pub(super) fn forget_until(&self, table: Oid, at: Timestamp) {
        if let Some(changes) = self.tables.lock().get_mut(&table) {
            changes.reported = 0;
            if changes.last_commit <= at {
                changes.rows = 0;
            }
        }
    }

    /// Returns the number of rows that have changed since a table was analyzed, as far as this node knows.
    pub fn since_analysis(&self, table: Oid) -> u64 {
        self.tables.lock().get(&table).map_or(0, |changes| changes.reported.saturating_add(changes.rows))
    }
}
