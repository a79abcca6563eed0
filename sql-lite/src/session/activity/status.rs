//! The state of one session, as other sessions and other processes see it.

use std::net::SocketAddr;

use flotilla_sql_exec::catalog::LockStatus;
use flotilla_sql_functions::context::Progress;
use flotilla_sql_replication::StreamStatus;
use flotilla_sql_types::schema::{Oid, Snapshot, role_oid};
use flotilla_sql_types::value::{Datum, Inet, NAME_BYTES_MAX, truncate};
use flotilla_types::stable_hash;
use serde::{Deserialize, Serialize};

use super::Collection;
use super::databases::database_name;
use crate::session::shared::Shared;

/// A SQL session. The fields are those of `pg_stat_activity`, and times are `timestamptz` values.
#[derive(Debug, Serialize, Deserialize)]
pub struct SessionStatus {
    /// The argument for `pg_cancel_backend`.
    pub process_id: i32,
    /// The name of its node or gateway.
    pub process: String,
    /// The user who has logged in.
    pub user: String,
    /// The setting `application_name`.
    pub application: String,
    /// Such as `active` or `idle in transaction`.
    pub state: String,
    /// The start of the running statement, or else of the last one. Passwords are hidden.
    pub statement: String,
    /// When that statement began.
    pub statement_time: Option<i64>,
    pub(super) database: Oid,
    client: Option<SocketAddr>,
    tls: Option<(String, String)>,
    start_time: i64,
    pub(super) transaction_time: Option<i64>,
    state_time: i64,
    /// The result of `txid_current()`, once the transaction has called that.
    pub(super) transaction_id: Option<i64>,
    /// The number of transactions that the session has ended.
    pub(super) transactions: u64,
    /// The table locks and advisory locks that the session holds, and the one that it waits for.
    pub(super) held: Vec<LockStatus>,
    pub(super) awaited: Option<LockStatus>,
    pub(super) progress: Option<ProgressStatus>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) stream: Option<StreamStatus>,
}

/// A [`Progress`] in the form in which it is sent.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ProgressStatus {
    table: Oid,
    index: Oid,
    command: String,
    phase: String,
    counts: [u64; 5],
    pub(super) job: Option<u64>,
}

impl From<Progress> for ProgressStatus {
    fn from(progress: Progress) -> Self {
        let Progress { table, index, job, rows_done, rows_total, entries_done, entries_total, bytes, .. } = progress;
        let (command, phase) = (progress.command.to_owned(), progress.phase.name().to_owned());
        Self { table, index, command, phase, counts: [rows_done, rows_total, entries_done, entries_total, bytes], job }
    }
}

impl Shared {
    /// Returns the session's state, with up to `locks_max` of its locks. `process` names its node or gateway.
    pub(super) fn status(&self, process: &str, locks_max: usize) -> SessionStatus {
        // As in PostgreSQL, the name is truncated. Otherwise a session could make the views too large to read.
        let application = self.current_settings().get("application_name").unwrap_or_default();
        let (mut held, awaited) = (self.locks.held(), self.locks.awaited());
        if held.len() > locks_max {
            held.sort_by_key(|lock| std::cmp::Reverse(lock.mode));
            held.truncate(locks_max);
        }
        let activity = self.activity.lock();
        SessionStatus {
            process_id: self.process_id,
            process: process.to_owned(),
            user: self.user.to_string(),
            application: truncate(&application, NAME_BYTES_MAX).to_owned(),
            state: activity.state.to_owned(),
            statement: activity.query.as_ref().map(|query| query.public_text()).unwrap_or_default(),
            statement_time: activity.query.as_ref().map(|_| activity.statement_time),
            database: self.database,
            client: self.client_address,
            tls: self.tls.clone(),
            start_time: self.start_time,
            transaction_time: activity.transaction_time,
            state_time: if activity.state == "active" { activity.statement_time } else { activity.idle_since },
            transaction_id: activity.transaction_id,
            transactions: activity.transactions,
            held,
            awaited,
            progress: activity.running_progress().map(Into::into),
            stream: activity.stream.upgrade().map(|status| status.lock().clone()),
        }
    }
}

/// Derives a transaction id of PostgreSQL from `hash`. The lowest three have special meanings there.
pub(super) fn derived_xid(hash: u64) -> u32 {
    (hash as u32).max(3)
}

impl SessionStatus {
    pub(super) fn size_bytes(&self) -> usize {
        2 * size_of::<Self>() + self.statement.len() + size_of_val(&self.held[..])
    }

    pub(super) fn is_active(&self) -> bool {
        self.state == "active"
    }

    /// Returns the number that stands for the current transaction in `pg_locks`. Unless the transaction has called
    /// `txid_current()`, it is only a label.
    pub(super) fn xid(&self) -> u32 {
        let label = || derived_xid(stable_hash(self.process_id.cast_unsigned().into(), self.transactions));
        self.transaction_id.map_or_else(label, |id| id as u32)
    }

    /// Returns the row for `SessionTable::Activity`. As in PostgreSQL, everybody sees which sessions exist, but only a
    /// user to whom one `is_visible` sees what it does.
    pub(super) fn activity_row(&self, is_visible: bool, all: &Collection, snapshot: &Snapshot) -> Vec<Datum> {
        let mut row = vec![
            self.database.into(),
            database_name(self.database, snapshot),
            self.process_id.into(),
            role_oid(&self.user).into(),
            self.user.as_str().into(),
            self.application.as_str().into(),
            all.has_xid(self).then(|| self.xid()).into(),
            if is_visible { &self.statement } else { "<insufficient privilege>" }.into(),
        ];
        if is_visible {
            let lock = all.wait_event(self, snapshot).map(|event| ("Lock", event));
            let (wait_type, wait) = lock.or((!self.is_active()).then_some(("Client", "ClientRead"))).unzip();
            let times = [Some(self.start_time), self.transaction_time, self.statement_time, Some(self.state_time)];
            row.extend(times.map(|time| time.map_or(Datum::Null, Datum::Timestamp)));
            row.extend(self.client_columns());
            row.extend([
                wait_type.into(),
                wait.into(),
                self.state.as_str().into(),
                if self.stream.is_some() { "walsender" } else { "client backend" }.into(),
            ]);
        }
        row
    }

    /// Returns `client_addr` and `client_port`.
    fn client_columns(&self) -> [Datum; 2] {
        [self.client.map(|socket| Inet::from(socket.ip())).into(), self.client.map(|it| i32::from(it.port())).into()]
    }

    /// Returns the row for `SessionTable::Encryption`.
    pub(super) fn encryption_row(&self) -> Vec<Datum> {
        let (version, cipher) = self.tls.as_ref().map(|(version, cipher)| (version.as_str(), cipher.as_str())).unzip();
        vec![self.process_id.into(), self.tls.is_some().into(), version.into(), cipher.into()]
    }

    /// Returns the row for `SessionTable::Streams`, if the session runs a replication stream.
    pub(super) fn stream_row(&self, is_visible: bool) -> Option<Vec<Datum>> {
        let (stream, user) = (self.stream.as_ref()?, self.user.as_str());
        let mut row =
            vec![self.process_id.into(), role_oid(user).into(), user.into(), self.application.as_str().into()];
        if is_visible {
            row.extend(self.client_columns());
            row.extend([Datum::Timestamp(self.start_time), "streaming".into(), 0.into(), "async".into()]);
            row.extend(stream.columns());
        }
        Some(row)
    }

    /// Returns the row for `SessionTable::Progress`, if the running statement has any.
    pub(super) fn progress_row(&self, snapshot: &Snapshot) -> Option<Vec<Datum>> {
        let ProgressStatus { table, index, command, phase, counts, .. } = self.progress.as_ref()?;
        let mut row: Vec<Datum> = vec![
            self.process_id.into(),
            self.database.into(),
            database_name(self.database, snapshot),
            (*table).into(),
            (*index).into(),
            command.as_str().into(),
            phase.as_str().into(),
        ];
        row.extend(counts.map(|count| Datum::from(count as i64)));
        Some(row)
    }
}
