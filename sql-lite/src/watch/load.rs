//! The changes of a load into an empty table, which has switched the table to storage that it filled beforehand.

use std::time::Duration;

use flotilla_kv::{KvError, Router, ScanRequest, WatchEvent};
use flotilla_types::{Change, KeySpan, RequestId, Row, Timestamp};

/// Maximum size of the rows that are read at a time, in bytes.
const CHUNK_BYTES: u64 = 1 << 20;
/// Time limit for reading them.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// Presents the rows that the new storage has at the commit of the load as insertions by that transaction.
pub(super) struct LoadedRows {
    pub(super) timestamp: Timestamp,
    pub(super) writer: RequestId,
    /// The rows that have not been returned yet.
    pub(super) rest: KeySpan,
}

impl LoadedRows {
    /// Returns the next changes, of which there may be none, or `None` at the end. Dropping the future loses nothing.
    pub(super) async fn next(&mut self, router: &Router) -> Result<Option<Vec<WatchEvent>>, KvError> {
        if self.rest.start >= self.rest.end {
            return Ok(None);
        }
        let (span, timestamp, writer) = (self.rest.clone(), self.timestamp, self.writer);
        let request = ScanRequest { span, reverse: false, rows_max: 0, bytes_max: CHUNK_BYTES, at: Some(timestamp) };
        let chunk = router.scan(request, router.clock().mono() + CHUNK_TIMEOUT).await?;
        self.rest.start = chunk.resume.unwrap_or_else(|| self.rest.end.clone());
        let insertion = |Row { key, value, .. }: Row| WatchEvent {
            change: Change { key, value: Some(value), timestamp, writer },
            previous: None,
        };
        Ok(Some(chunk.rows.into_iter().map(insertion).collect()))
    }
}
