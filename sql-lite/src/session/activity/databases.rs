//! The rows of `pg_stat_database`, for the sessions of one process.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use flotilla_sql_types::schema::{Oid, Snapshot};
use flotilla_sql_types::value::Datum;
use parking_lot::Mutex;

use crate::session::shared::Shared;

/// What the sessions of one database have done on this node since it started.
#[derive(Default)]
pub(in crate::session) struct DatabaseCounters {
    sessions: AtomicI64,
    commits: AtomicI64,
    rollbacks: AtomicI64,
    deadlocks: AtomicI64,
    /// The rows that statements have returned, inserted, updated and deleted, as their command tags count them.
    rows: [AtomicI64; 4],
}

impl DatabaseCounters {
    pub(in crate::session) fn count_transaction(&self, is_committed: bool) {
        if is_committed { &self.commits } else { &self.rollbacks }.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts the rows of a statement whose label in the metrics is `kind`.
    pub(in crate::session) fn count_rows(&self, kind: &str, rows: u64) {
        if let Some(position) = ["select", "insert", "update", "delete"].iter().position(|counted| *counted == kind) {
            self.rows[position].fetch_add(rows.cast_signed(), Ordering::Relaxed);
        }
    }

    pub(in crate::session) fn count_deadlock(&self) {
        self.deadlocks.fetch_add(1, Ordering::Relaxed);
    }
}

/// The counters of each database to which a session has connected.
#[derive(Default)]
pub(in crate::session) struct Databases(Mutex<BTreeMap<Oid, Arc<DatabaseCounters>>>);

impl Databases {
    /// Counts a new session, and returns the counters of its database.
    pub(in crate::session) fn connect(&self, database: Oid) -> Arc<DatabaseCounters> {
        let counters = Arc::clone(self.0.lock().entry(database).or_default());
        counters.sessions.fetch_add(1, Ordering::Relaxed);
        counters
    }

    /// Removes the counters of dropped databases, if `database` is about to get some. `snapshot` must be current.
    pub(in crate::session) fn remove_dropped(&self, database: Oid, snapshot: &Snapshot) {
        let mut all = self.0.lock();
        if !all.contains_key(&database) {
            all.retain(|id, counters| snapshot.get(*id).is_some() || Arc::strong_count(counters) > 1);
        }
    }

    /// Returns the rows for `SessionTable::Databases`.
    pub(in crate::session) fn rows(&self, sessions: &[Arc<Shared>], snapshot: &Snapshot) -> Vec<Vec<Datum>> {
        let row = |database: Oid| {
            let counters = self.0.lock().get(&database).cloned().unwrap_or_default();
            let DatabaseCounters { sessions: total, commits, rollbacks, deadlocks, rows } = &*counters;
            let open = sessions.iter().filter(|session| session.database == database).count() as i64;
            let mut row: Vec<Datum> = vec![database.into(), database_name(database, snapshot), open.into()];
            let counts = [total, commits, rollbacks, deadlocks].into_iter().chain(rows);
            row.extend(counts.map(|count| Datum::Int(count.load(Ordering::Relaxed))));
            row
        };
        snapshot.children(Oid::NONE).map(row).collect()
    }
}

pub(super) fn database_name(database: Oid, snapshot: &Snapshot) -> Datum {
    snapshot.get(database).map(|database| database.header().name.as_str()).into()
}
