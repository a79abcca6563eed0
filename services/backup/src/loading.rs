//! Records which spans a restore is loading, so that a backup of that time does not pass for complete.
//!
//! Loaded rows are ordinary versions. A backup that covers a time during a restore therefore holds some of them, which
//! clients never saw and a rollback may have deleted since. The records of this module are part of every backup. A
//! restore to such a time finds them, and treats the spans as empty, as they were before the loading.
//!
//! SQL rows need no record, because no table refers to them until all are loaded.

use flotilla_system::jobs::{JobContext, JobId, JobUpdate};
use flotilla_system::{SystemError, records};
use flotilla_types::{Key, KeySpan, Row, keys};
use serde::{Deserialize, Serialize};

use crate::Result;
use crate::collection::BackupView;
use crate::environment::Environment;

const PREFIX: &str = "backup/loading/";

#[derive(Serialize, Deserialize)]
struct Loading {
    job: JobId,
    spans: Vec<KeySpan>,
}

fn key(job: JobId) -> Key {
    records::key(PREFIX, &[job.0])
}

/// Returns the span of all records.
pub(crate) fn span() -> KeySpan {
    records::span(PREFIX)
}

/// Records that the job of `context` is about to load `destinations`, which must be offline and empty.
pub(crate) async fn begin(context: &JobContext, destinations: &[KeySpan]) -> Result<()> {
    let sql = KeySpan::prefix(keys::SQL);
    let spans = destinations.iter().filter(|span| !span.overlaps(&sql)).cloned().collect();
    let record = &Loading { job: context.job().id, spans };
    context.transact(|txn| async move { txn.put(&key(record.job), record).await.map(|()| JobUpdate::default()) }).await
}

/// Removes the record of the job of `context`. Its spans must have their final content, and must still be offline.
pub(crate) async fn end(context: &JobContext) -> Result<()> {
    let key = &key(context.job().id);
    context.transact(|txn| async move { txn.delete(key).await.map(|()| JobUpdate::default()) }).await
}

/// Removes the records of jobs that no longer run, which a recovery from a lost quorum can leave behind. A backup does
/// this before it chooses its timestamp, because such a record would hide the keys of clients from a restore.
pub(crate) async fn remove_abandoned(env: &Environment, context: &JobContext) -> Result<()> {
    // The jobs are read second, so that a job that starts meanwhile does not count as finished.
    for Loading { job, .. } in records::scan::<Loading>(&env.router, span(), env.deadline()).await? {
        if context.jobs().unfinished(env.deadline()).await?.iter().all(|running| running.id != job) {
            records::transact(&env.router, env.deadline(), |txn| async move { txn.delete(&key(job)).await }).await?;
        }
    }
    Ok(())
}

/// Returns the spans that were being loaded at the time of `view`.
pub(crate) async fn incomplete_spans(view: &mut BackupView) -> Result<Vec<KeySpan>> {
    let mut spans = Vec::new();
    for Row { key, value, .. } in view.rows(span()).await? {
        let corrupt = |error: serde_json::Error| SystemError::Corrupt { key, message: error.to_string() };
        spans.extend(serde_json::from_slice::<Loading>(&value).map_err(corrupt)?.spans);
    }
    Ok(spans)
}
