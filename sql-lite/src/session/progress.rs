//! Shows the progress of statements to the sessions of all nodes.
//!
//! A session that has shown progress for a second stores it in a record, and renews that every second. A short
//! statement therefore writes nothing. The records of a failed node are ignored after a few seconds.

use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_kv::{KvError, Router, ScanRequest};
use flotilla_sql_exec::catalog::keys;
use flotilla_sql_functions::context::Progress;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{Oid, Snapshot};
use flotilla_sql_types::value::Datum;
use flotilla_types::Write;
use serde::{Deserialize, Serialize};

use super::shared::Shared;

const INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for writing a record or reading all. A view then lacks the statements of other nodes.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The age from which a record is ignored, and that from which a reader deletes it.
const STALE_AGE: Duration = Duration::from_secs(5);
const DELETION_AGE: Duration = Duration::from_secs(60);

/// The progress of one session.
#[derive(Serialize, Deserialize)]
pub(super) struct Report {
    process_id: i32,
    pub(super) user: String,
    database: Oid,
    table: Oid,
    index: Oid,
    command: String,
    phase: String,
    counts: [u64; 5],
}

impl Report {
    /// Returns the row for `SessionTable::Progress`.
    pub(super) fn into_row(self, snapshot: &Snapshot) -> Vec<Datum> {
        let mut row: Vec<Datum> = vec![
            self.process_id.into(),
            self.database.into(),
            snapshot.get(self.database).map(|database| database.header().name.as_str()).into(),
            self.table.into(),
            self.index.into(),
            self.command.into(),
            self.phase.into(),
        ];
        row.extend(self.counts.map(|count| Datum::from(count as i64)));
        row
    }
}

impl Shared {
    /// Returns the progress of the running statement, if it has any.
    pub(super) fn progress_report(&self) -> Option<Report> {
        let progress = self.activity.lock().running_progress()?;
        let Progress { rows_done, rows_total, entries_done, entries_total, bytes, .. } = progress;
        Some(Report {
            process_id: self.process_id,
            user: self.user.to_string(),
            database: self.database,
            table: progress.table,
            index: progress.index,
            command: progress.command.to_owned(),
            phase: progress.phase.name().to_owned(),
            counts: [rows_done, rows_total, entries_done, entries_total, bytes],
        })
    }

    /// Starts the task that keeps the session's record, until no statement has progress.
    pub(super) fn start_reporting(&self) {
        let Some(session) = self.node.session(self.process_id) else { return };
        let task = keep_record(Arc::downgrade(&session), self.node.router.clone(), self.process_id);
        self.node.router.tasks().spawn_detached(Box::pin(task));
    }

    /// Returns the reports of the sessions of other nodes.
    pub(super) async fn remote_progress(&self) -> Result<Vec<Report>> {
        let (router, mut reports) = (&self.node.router, Vec::new());
        let (now, deadline) = (router.clock().now().map_err(KvError::from)?, router.clock().mono() + TIMEOUT);
        let request =
            ScanRequest { span: keys::all_progress(), reverse: false, rows_max: 0, bytes_max: 1 << 20, at: None };
        for row in router.scan(request, deadline).await?.rows {
            if row.timestamp.plus(DELETION_AGE) < now {
                // A later reader repeats this if it fails.
                let _ = router.write(router.request_id()?, Write::Delete { key: row.key }, deadline).await;
            } else if row.timestamp.plus(STALE_AGE) >= now {
                reports.push(keys::decode::<Report>(&row.value)?);
            }
        }
        reports.retain(|report| self.node.session(report.process_id).is_none());
        Ok(reports)
    }
}

async fn keep_record(session: Weak<Shared>, router: Router, process_id: i32) {
    let mut is_stored = false;
    loop {
        router.clock().sleep(INTERVAL).await;
        let report = session.upgrade().filter(|session| session.activity.lock().keeps_reporting());
        let Some(report) = report.map(|session| session.progress_report()) else { break };
        if let Some(value) = report.and_then(|report| keys::encode(&report).ok()) {
            is_stored = true;
            write(&router, Write::Put { key: keys::progress(process_id), value }).await;
        }
    }
    if is_stored {
        write(&router, Write::Delete { key: keys::progress(process_id) }).await;
    }
}

/// Ignores errors, after which the record is merely outdated.
async fn write(router: &Router, write: Write) {
    if let Ok(id) = router.request_id() {
        let _ = router.write(id, write, router.clock().mono() + TIMEOUT).await;
    }
}
