//! The `flotilla.v1.Watches` service.
//!
//! ```text
//!  KV watch, or a table's changes ─► batches ─► with_progress ─► Admission::stream ─► connection
//! ```
//!
//! A stream has no task and no queue. The connection polls it when the previous response has been handed over, so a
//! client that stops reading holds one response until the stall timeout ends its stream.

mod table;

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{WatchBatch, WatchCursor, WatchEvent, WatchRequest};
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::{self, watches_server::Watches};
use flotilla_types::{Change, keys};
use futures::future::ready;
use futures::stream::{self, Stream, StreamExt as _, TryStreamExt as _};
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status};

use super::admission::{Admission, not_serving};
use super::buffers::Unbuffered;
use super::kv::user_body;
use super::status::{error_status, kv_status, required};

const PROGRESS_INTERVAL_DEFAULT: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(50);
const PROGRESS_INTERVAL_MAX: Duration = Duration::from_secs(24 * 3600);

/// Some changes, and the position after them.
type Batch<T> = (Vec<T>, v1::WatchCursor);

/// Implements `flotilla.v1.Watches`.
pub(crate) struct WatchService {
    pub(crate) admission: Admission,
}

#[tonic::async_trait]
impl Watches for WatchService {
    type WatchStream = Unbuffered<v1::WatchResponse>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let admission = &self.admission;
        let admitted = admission.admit_stream(&request)?.into_authorized(request.get_ref()).await?;
        let v1::WatchRequest { start, end, after, previous_values, progress_interval_ms } = request.into_inner();
        let span = admission.user_span(&start, end.as_ref())?;
        let cluster = cluster_tag(admission, after.as_ref())?;
        let after = after.map(parse_cursor).transpose()?;
        // The keys are copied, because a slice would keep the request's whole buffer for as long as the stream.
        let (start, end) = (Bytes::copy_from_slice(&start), end.as_deref().map(Bytes::copy_from_slice));
        let operation = v1::WatchRequest { start, end, ..v1::WatchRequest::default() };
        let open = admitted.router.watch(WatchRequest { span, after, previous_values }, admitted.deadline);
        let mut watch = admission.wait(&admitted, &operation, open).await?.map_err(|error| kv_status(&error))?;
        watch.charge_to(admitted.memory.consumer().clone());
        let first = cursor_message(watch.cursor(), cluster)?;
        let batches = stream::try_unfold(watch, move |mut watch| async move {
            let WatchBatch { events, cursor } = watch.next().await.map_err(|error| kv_status(&error))?;
            let events = events.into_iter().map(event_message).collect::<Result<_, _>>()?;
            Ok(Some(((events, cursor_message(&cursor, cluster)?), watch)))
        });
        let responses = with_progress(first, batches, progress_interval_ms)
            .map_ok(|(events, cursor)| v1::WatchResponse { events, cursor: Some(cursor) });
        Ok(admission.stream(admitted, operation, responses))
    }

    type WatchTableStream = Unbuffered<v1::WatchTableResponse>;

    async fn watch_table(
        &self,
        request: Request<v1::WatchTableRequest>,
    ) -> Result<Response<Self::WatchTableStream>, Status> {
        table::watch_table(&self.admission, request).await
    }
}

/// Selects what a watch sends: first the cursor `start`, then each batch that has changes or completes a partial
/// cursor, and the latest cursor whenever nothing was sent for `interval_ms`. The timer never cancels a read that
/// `batches` has in progress.
fn with_progress<T: Send>(
    start: v1::WatchCursor,
    batches: impl Stream<Item = Result<Batch<T>, Status>> + Send,
    interval_ms: u64,
) -> impl Stream<Item = Result<Batch<T>, Status>> + Send {
    let interval = match interval_ms {
        0 => PROGRESS_INTERVAL_DEFAULT,
        given => Duration::from_millis(given).clamp(PROGRESS_INTERVAL_MIN, PROGRESS_INTERVAL_MAX),
    };
    let rest = stream::try_unfold((Box::pin(batches), start.clone()), move |(mut batches, mut cursor)| async move {
        let (due, mut changes) = (Instant::now() + interval, Vec::new());
        while let Ok(batch) = timeout_at(due, batches.next()).await {
            let Some(batch) = batch else { return Ok(None) };
            let was_partial = cursor.key.is_some();
            (changes, cursor) = batch?;
            // A client may be holding back the start of a transaction until its cursor is complete.
            if !changes.is_empty() || (was_partial && cursor.key.is_none()) {
                break;
            }
        }
        Ok(Some(((changes, cursor.clone()), (batches, cursor))))
    });
    stream::once(ready(Ok((Vec::new(), start)))).chain(rest)
}

/// Returns the number that marks this cluster's cursors. Fails if `after` has another: a cluster that was restored from
/// a backup has the same keys as the original, and its clock shows the same time, but their histories differ.
fn cluster_tag(admission: &Admission, after: Option<&v1::WatchCursor>) -> Result<u64, Status> {
    let (cluster, _) = admission.context.identity().ok_or_else(|| not_serving("node is starting"))?;
    let tag = (u128::from_be_bytes(cluster.0) >> 64) as u64;
    if after.and_then(|cursor| cursor.cluster).is_none_or(|issuer| issuer == tag) {
        return Ok(tag);
    }
    let text = "the cursor is from another cluster: discard what was derived from the changes, read the data again, \
                and watch from the timestamp of that read";
    Err(error_status(Reason::HistoryReset, text))
}

fn parse_cursor(v1::WatchCursor { timestamp, key, .. }: v1::WatchCursor) -> Result<WatchCursor, Status> {
    let timestamp = required(timestamp, "after.timestamp")?.into();
    Ok(key.map_or(WatchCursor::after(timestamp), |key| WatchCursor { timestamp, key: keys::user(&key) }))
}

fn cursor_message(cursor: &WatchCursor, cluster: u64) -> Result<v1::WatchCursor, Status> {
    let key = cursor.is_partial().then(|| user_body(&cursor.key)).transpose()?;
    Ok(v1::WatchCursor { timestamp: Some(cursor.timestamp.into()), key, cluster: Some(cluster) })
}

fn event_message(WatchEvent { change, previous }: WatchEvent) -> Result<v1::WatchEvent, Status> {
    let Change { key, value, timestamp, writer } = change;
    let (timestamp, txn_id) = (Some(timestamp.into()), Bytes::copy_from_slice(&writer.0));
    Ok(v1::WatchEvent { key: user_body(&key)?, value, previous_value: previous, timestamp, txn_id })
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use flotilla_types::Timestamp;
    use tokio::sync::oneshot;

    use super::*;

    fn cursor(wall: u64, key: Option<&'static str>) -> v1::WatchCursor {
        v1::WatchCursor { timestamp: Some(Timestamp::from_wall(wall).into()), key: key.map(Bytes::from), cluster: None }
    }

    #[tokio::test]
    async fn empty_batch_is_sent_at_once_only_if_it_completes_a_cursor() {
        let empty = |wall| (Vec::new(), cursor(wall, None));
        let partial = (vec!['a'], cursor(3, Some("a")));
        let batches = stream::iter([empty(2), partial.clone(), empty(3), empty(4)].map(Ok));
        let sent: Vec<_> = with_progress(cursor(1, None), batches, u64::MAX).try_collect().await.unwrap();
        assert_eq!(sent, [empty(1), partial, empty(3)]);
    }

    #[tokio::test]
    async fn progress_is_sent_during_a_slow_read() {
        let (finish, read) = oneshot::channel();
        let batches = stream::iter([Ok((Vec::new(), cursor(2, None)))]).chain(stream::once(read).map(Result::unwrap));
        let mut sent = pin!(with_progress(cursor(1, None), batches, 1));
        for wall in [1, 2, 2] {
            assert_eq!(sent.try_next().await.unwrap(), Some((Vec::new(), cursor(wall, None))));
        }
        finish.send(Ok((vec!['a'], cursor(3, None)))).unwrap();
        assert_eq!(sent.try_next().await.unwrap(), Some((vec!['a'], cursor(3, None))));
    }
}
