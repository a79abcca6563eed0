//! `Watches.WatchTable`: a table's changes as lines of JSON. The SQL engine checks the privileges.
//!
//! The watch waits on the node's main runtime, and only the conversion of rows runs on blocking threads. The SQL
//! threads are not used: a node without a SQL port has none, and the KV router would start its feeds there, where
//! statements would delay all watches of the node.

use std::sync::LazyLock;

use bytes::Bytes;
use flotilla_kv::WatchCursor;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1;
use flotilla_sql_lite::{SqlState, TableBatch, TableWatch, TableWatchError, TableWatchRequest};
use flotilla_types::Key;
use futures::stream::{self, TryStreamExt as _};
use tokio::sync::Semaphore;
use tokio::task::JoinError;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Request, Response, Status};

use super::{Batch, cluster_tag, with_progress};
use crate::rpc::admission::{Admission, not_serving};
use crate::rpc::buffers::Unbuffered;
use crate::rpc::status::{error_status, internal, kv_status, required};

/// Limits the conversion of rows to half of the process's cores. Each stream waits for at most one permit.
static CONVERSION_THREADS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from).div_ceil(2)));

pub(super) async fn watch_table(
    admission: &Admission,
    request: Request<v1::WatchTableRequest>,
) -> Result<Response<Unbuffered<v1::WatchTableResponse>>, Status> {
    // The operation needs no grant on keys. Authorizing it checks that the user and the credentials are still valid.
    let operation = v1::WatchTableRequest::default();
    let admitted = admission.admit_stream(&request)?.into_authorized(&operation).await?;
    let v1::WatchTableRequest { database, table, after, previous_values, progress_interval_ms } = request.into_inner();
    let cluster = cluster_tag(admission, after.as_ref())?;
    let (user, after) = (admitted.principal.user().to_owned(), after.map(parse_cursor).transpose()?);
    let engine = admission.context.sql_engine().ok_or_else(|| not_serving("node is starting"))?;
    let open =
        engine.watch_table(TableWatchRequest { user, database, table, after, previous_values }, admitted.deadline);
    let principal = admitted.principal.clone();
    let audit = move |status: &Status| {
        if status.code() == Code::PermissionDenied {
            principal.audit_denial(status.message());
        }
    };
    let watch = admission.wait(&admitted, &operation, open).await?.map_err(watch_status).inspect_err(&audit)?;
    let first = cursor_message(watch.cursor(), cluster);
    let responses =
        with_progress(first, stream::try_unfold(watch, move |watch| next_batch(watch, cluster)), progress_interval_ms)
            .inspect_err(audit)
            .map_ok(response);
    Ok(admission.stream(admitted, operation, responses))
}

/// Converts a batch that has changes, or none, and the cursor after it.
fn response((mut batch, cursor): Batch<TableBatch>) -> v1::WatchTableResponse {
    let Some(TableBatch { changes, line_offset, is_incomplete, .. }) = batch.pop() else {
        return v1::WatchTableResponse { cursor: Some(cursor), ..v1::WatchTableResponse::default() };
    };
    v1::WatchTableResponse { changes, cursor: Some(cursor), line_offset: line_offset as u64, incomplete: is_incomplete }
}

/// Reads the next batch in a task. A stream whose client has stopped reading is not polled, and could otherwise keep a
/// permit for the conversion, or the lock under which the SQL engine loads its catalog.
async fn next_batch(watch: TableWatch, cluster: u64) -> Result<Option<(Batch<TableBatch>, TableWatch)>, Status> {
    let task = AbortOnDropHandle::new(tokio::spawn(read_batch(watch)));
    let (batch, watch) = task.await.map_err(task_status)??;
    let cursor = cursor_message(&batch.cursor, cluster);
    Ok(Some(((if batch.changes.is_empty() { Vec::new() } else { vec![batch] }, cursor), watch)))
}

async fn read_batch(mut watch: TableWatch) -> Result<(TableBatch, TableWatch), Status> {
    let has_rows = watch.ready().await.map_err(watch_status)?;
    let take = move || Ok((watch.take_batch().map_err(watch_status)?, watch));
    if !has_rows {
        return take();
    }
    let permit = CONVERSION_THREADS.acquire().await.expect("the semaphore is never closed");
    let conversion = tokio::task::spawn_blocking(move || {
        // The thread owns the permit, because it continues if the client cancels its stream.
        let _permit = permit;
        take()
    });
    conversion.await.map_err(task_status)?
}

fn task_status(error: JoinError) -> Status {
    internal(&format!("the task of a table watch has failed: {error}"))
}

/// Converts a table's cursor, whose key is a whole logical key. The engine checks that it belongs to the table.
fn parse_cursor(v1::WatchCursor { timestamp, key, .. }: v1::WatchCursor) -> Result<WatchCursor, Status> {
    let timestamp = required(timestamp, "after.timestamp")?.into();
    Ok(key.map_or(WatchCursor::after(timestamp), |key| WatchCursor { timestamp, key: Key::new(key.to_vec()) }))
}

fn cursor_message(cursor: &WatchCursor, cluster: u64) -> v1::WatchCursor {
    let key = cursor.is_partial().then(|| Bytes::copy_from_slice(cursor.key.as_bytes()));
    v1::WatchCursor { timestamp: Some(cursor.timestamp.into()), key, cluster: Some(cluster) }
}

fn watch_status(error: TableWatchError) -> Status {
    let error = match error {
        TableWatchError::Kv(error) => return kv_status(&error),
        TableWatchError::Sql(error) => error,
    };
    let text = error.hint.as_ref().map_or_else(|| error.message.clone(), |hint| format!("{}. {hint}", error.message));
    let reason = match error.state {
        SqlState::INSUFFICIENT_PRIVILEGE => Reason::PermissionDenied,
        SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE => Reason::WrongState,
        SqlState::PROGRAM_LIMIT_EXCEEDED => Reason::TooLarge,
        SqlState::SNAPSHOT_TOO_OLD => Reason::BelowGcThreshold,
        SqlState::INSUFFICIENT_RESOURCES => Reason::Overloaded,
        // A read of the catalog has failed, or has timed out behind a schema change. The client can resume.
        SqlState::SYSTEM_ERROR | SqlState::LOCK_NOT_AVAILABLE => Reason::RangeUnavailable,
        SqlState::DATA_CORRUPTED => Reason::DataLoss,
        SqlState::INTERNAL_ERROR => return internal(&text),
        _ => Reason::Invalid,
    };
    error_status(reason, &text)
}
