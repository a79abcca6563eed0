//! The rows of `pg_stat_activity`, `pg_stat_ssl`, `pg_stat_database` and `pg_locks`, for the sessions of one node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use flotilla_sql_exec::catalog::{AdvisoryKey, LockStatus, LockTarget};
use flotilla_sql_functions::context::SessionState;
use flotilla_sql_functions::functions::definitions::{PG_DATABASE, PG_NAMESPACE};
use flotilla_sql_types::schema::{Descriptor, Oid, Snapshot, role_oid};
use flotilla_sql_types::value::{Datum, Inet, NAME_BYTES_MAX, truncate};
use flotilla_system::auth::READ_ALL_STATS;
use parking_lot::Mutex;

use super::shared::Shared;

/// What the sessions of one database have done on this node since it started.
#[derive(Default)]
pub(super) struct DatabaseCounters {
    sessions: AtomicI64,
    commits: AtomicI64,
    rollbacks: AtomicI64,
    deadlocks: AtomicI64,
    /// The rows that statements have returned, inserted, updated and deleted, as their command tags count them.
    rows: [AtomicI64; 4],
}

impl DatabaseCounters {
    pub(super) fn count_transaction(&self, is_committed: bool) {
        if is_committed { &self.commits } else { &self.rollbacks }.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts the rows of a statement whose label in the metrics is `kind`.
    pub(super) fn count_rows(&self, kind: &str, rows: u64) {
        if let Some(position) = ["select", "insert", "update", "delete"].iter().position(|counted| *counted == kind) {
            self.rows[position].fetch_add(rows.cast_signed(), Ordering::Relaxed);
        }
    }

    pub(super) fn count_deadlock(&self) {
        self.deadlocks.fetch_add(1, Ordering::Relaxed);
    }
}

/// The counters of each database to which a session has connected.
#[derive(Default)]
pub(super) struct Databases(Mutex<BTreeMap<Oid, Arc<DatabaseCounters>>>);

impl Databases {
    /// Counts a new session, and returns the counters of its database.
    pub(super) fn connect(&self, database: Oid) -> Arc<DatabaseCounters> {
        let counters = Arc::clone(self.0.lock().entry(database).or_default());
        counters.sessions.fetch_add(1, Ordering::Relaxed);
        counters
    }

    /// Removes the counters of dropped databases, if `database` is about to get some. `snapshot` must be current.
    pub(super) fn remove_dropped(&self, database: Oid, snapshot: &Snapshot) {
        let mut all = self.0.lock();
        if !all.contains_key(&database) {
            all.retain(|id, counters| snapshot.get(*id).is_some() || Arc::strong_count(counters) > 1);
        }
    }

    /// Returns the rows for `SessionTable::Databases`.
    pub(super) fn rows(&self, sessions: &[Arc<Shared>], snapshot: &Snapshot) -> Vec<Vec<Datum>> {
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

fn database_name(database: Oid, snapshot: &Snapshot) -> Datum {
    snapshot.get(database).map(|database| database.header().name.as_str()).into()
}

/// Returns the `locktype` of a lock, and its `database`, `relation`, `classid`, `objid` and `objsubid`.
fn identify(target: LockTarget, database: Oid, snapshot: &Snapshot) -> (&'static str, [Option<u32>; 5]) {
    let advisory = |high: i64, low: i64, form| {
        ("advisory", [Some(database.0), None, Some(high as u32), Some(low as u32), Some(form)])
    };
    let object = |database: Oid, catalog: Oid, id: Oid| {
        ("object", [Some(database.0), None, Some(catalog.0), Some(id.0), Some(0)])
    };
    match target {
        LockTarget::Advisory(_, AdvisoryKey::One(key)) => advisory(key >> 32, key, 1),
        LockTarget::Advisory(_, AdvisoryKey::Two(first, second)) => advisory(first.into(), second.into(), 2),
        LockTarget::Object(id) => match snapshot.get(id) {
            Some(Descriptor::Database(_)) => object(Oid::NONE, PG_DATABASE, id),
            Some(Descriptor::Schema(_)) => object(database, PG_NAMESPACE, snapshot.listed_oid(id)),
            _ => ("relation", [Some(database.0), Some(id.0), None, None, None]),
        },
    }
}

impl Shared {
    /// Returns the row for `SessionTable::Activity`.
    pub(super) fn activity_row(&self, snapshot: &Snapshot) -> Vec<Datum> {
        // As in PostgreSQL, the name is truncated. Otherwise other sessions could make this table too large to read.
        let application = self.current_settings().get("application_name");
        let application = application.as_deref().map(|name| truncate(name, NAME_BYTES_MAX));
        let awaited = self.locks.awaited().map(|lock| ("Lock", identify(lock.target, self.database, snapshot).0));
        let activity = self.activity.lock();
        let (wait_type, wait) = awaited.or((activity.state != "active").then_some(("Client", "ClientRead"))).unzip();
        vec![
            self.database.into(),
            database_name(self.database, snapshot),
            self.process_id.into(),
            role_oid(&self.user).into(),
            Datum::Text(Arc::clone(&self.user)),
            application.into(),
            self.client_address().map(|socket| Inet::from(socket.ip())).into(),
            self.client_address().map(|socket| i32::from(socket.port())).into(),
            Datum::Timestamp(self.start_time),
            activity.transaction_time.map_or(Datum::Null, Datum::Timestamp),
            activity.query.as_ref().map_or(Datum::Null, |_| Datum::Timestamp(activity.statement_time)),
            Datum::Timestamp(if activity.state == "active" { activity.statement_time } else { activity.idle_since }),
            wait_type.into(),
            wait.into(),
            activity.state.into(),
            activity.transaction_id.map(|id| id as u32).into(),
            activity.query.as_ref().map(|query| query.public_text()).unwrap_or_default().into(),
        ]
    }

    /// Returns the row for `SessionTable::Encryption`.
    pub(super) fn encryption_row(&self) -> Vec<Datum> {
        let (version, cipher) = self.tls.as_ref().map(|(version, cipher)| (version.as_str(), cipher.as_str())).unzip();
        vec![self.process_id.into(), self.tls.is_some().into(), version.into(), cipher.into()]
    }

    /// Returns the rows for `SessionTable::Locks`.
    pub(super) fn lock_rows(&self, snapshot: &Snapshot) -> Vec<Vec<Datum>> {
        let transaction = format!("{}/{}", self.process_id, self.activity.lock().transactions);
        let row = |lock: LockStatus| {
            let (kind, identity) = identify(lock.target, self.database, snapshot);
            let mut row: Vec<Datum> = std::iter::once(kind.into()).chain(identity.map(Datum::from)).collect();
            row.extend([
                transaction.as_str().into(),
                self.process_id.into(),
                lock.mode.shown_name().into(),
                lock.waits_since.is_none().into(),
                lock.waits_since.map_or(Datum::Null, |at| Datum::Timestamp((at.wall / 1000).cast_signed())),
            ]);
            row
        };
        self.locks.list().into_iter().map(row).collect()
    }

    /// Returns the sessions of this node that the current role may see: all with `pg_read_all_stats`, or else its own.
    pub(super) fn visible_sessions(&self) -> Vec<Arc<Self>> {
        let (mut sessions, role) = (self.node.sessions(), self.current_role());
        let sees_all = self.roles().is_member(&role, READ_ALL_STATS);
        sessions.retain(|session| sees_all || session.user == role || session.process_id == self.process_id);
        sessions
    }

    /// Implements `SessionState::blocking_sessions`.
    pub(super) fn find_blockers(&self, process_id: i32) -> Vec<i32> {
        let role = self.current_role();
        let is_visible = |waiter: &Arc<Self>| waiter.user == role || self.roles().is_member(&role, READ_ALL_STATS);
        let waiter = self.node.session(process_id).filter(is_visible);
        let Some(request) = waiter.and_then(|waiter| waiter.locks.awaited()) else { return Vec::new() };
        let others = self.node.sessions().into_iter().filter(|other| other.process_id != process_id);
        let blockers = others.filter(|other| other.locks.list().into_iter().any(|lock| lock.blocks(request)));
        blockers.map(|other| other.process_id).collect()
    }
}
