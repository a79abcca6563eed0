//! Consistent scans that survive node failures.
//!
//! A scan is a server-streaming RPC. If the stream breaks, the client resumes on any node, after the last chunk that it
//! received and at the timestamp of the first chunk. The whole scan therefore reads one snapshot.

use std::time::Instant;

use bytes::Bytes;
use flotilla_proto::v1;
use flotilla_types::Timestamp;
use tonic::Streaming;

use crate::client::{Client, timestamp};
use crate::error::Error;
use crate::transport::failure::{Failure, Next};
use crate::transport::retry::{ATTEMPT_MIN, Backoff, RetrySafety};

/// The half-open key interval `[start, end)`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Span {
    /// The inclusive start key.
    pub start: Bytes,
    /// The exclusive end key, or `None` for no upper bound.
    pub end: Option<Bytes>,
}

impl Span {
    /// Returns the span of all keys.
    #[must_use]
    pub fn all() -> Self {
        Self::default()
    }

    /// Returns the span of all keys that start with `prefix`.
    #[must_use]
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start: Bytes = prefix.into();
        let mut end = start.to_vec();
        while end.pop_if(|last| *last == 0xff).is_some() {}
        let end = end.last().is_some().then(|| {
            if let Some(last) = end.last_mut() {
                *last += 1;
            }
            end.into()
        });
        Self { start, end }
    }
}

/// Options for [`Client::scan`]. The default reads all rows in ascending key order at the current time.
#[derive(Debug, Clone, Copy, Default)]
pub struct ScanOptions {
    /// Whether to return rows in descending key order.
    pub reverse: bool,
    /// The maximum number of rows, or 0 for no limit.
    pub rows_max: u64,
    /// The timestamp for a historical read, or `None` for the current time.
    pub at: Option<Timestamp>,
}

/// A key-value pair returned by a scan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The commit timestamp of the write. Provisional if a transaction reads its own write.
    pub written_at: Timestamp,
}

/// A scan in progress, created by [`Client::scan`]. Drop it to stop early.
pub struct Scan {
    client: Client,
    /// The part of the span that has not been fetched yet.
    rest: Span,
    options: ScanOptions,
    /// The maximum number of rows still to fetch, or `u64::MAX` for no limit.
    rows_left: u64,
    stream: Option<Streaming<v1::ScanResponse>>,
    /// Rows that have been fetched but not yet returned.
    rows: std::vec::IntoIter<v1::Row>,
    /// Whether the last chunk has been fetched.
    done: bool,
}

impl Client {
    /// Scans a span at a single timestamp. No request is sent until the first call of [`Scan::next`].
    #[must_use]
    pub fn scan(&self, span: Span, options: ScanOptions) -> Scan {
        let rows_left = if options.rows_max == 0 { u64::MAX } else { options.rows_max };
        let rows = Vec::new().into_iter();
        Scan { client: self.clone(), rest: span, options, rows_left, stream: None, rows, done: false }
    }
}

impl Scan {
    /// Returns the next row, or `None` at the end of the scan.
    ///
    /// The client's timeout applies to each chunk of rows, not to the whole scan.
    ///
    /// # Errors
    /// See [`Error`]. After an error, calling `next` again resumes the scan where it stopped.
    pub async fn next(&mut self) -> Result<Option<Row>, Error> {
        loop {
            if let Some(row) = self.rows.next() {
                let written_at = timestamp(row.timestamp.as_ref());
                return Ok(Some(Row { key: row.key, value: row.value, written_at }));
            }
            if self.done {
                return Ok(None);
            }
            self.fetch_chunk().await?;
        }
    }

    /// Returns all remaining rows.
    ///
    /// # Errors
    /// The same as [`Scan::next`].
    pub async fn collect(mut self) -> Result<Vec<Row>, Error> {
        let mut rows = Vec::new();
        while let Some(row) = self.next().await? {
            rows.push(row);
        }
        Ok(rows)
    }

    /// Returns the read timestamp. For a scan at the current time, it is `None` until the first chunk has arrived.
    #[must_use]
    pub const fn timestamp(&self) -> Option<Timestamp> {
        self.options.at
    }

    /// Fetches the next chunk, reopening the stream as needed.
    async fn fetch_chunk(&mut self) -> Result<(), Error> {
        let deadline = Instant::now() + self.client.timeout();
        let mut backoff = Backoff::new(&self.client.shared.options);
        let mut attempt_timeout = self.client.shared.options.attempt_timeout;
        loop {
            // The node limits every chunk of a stream to the timeout that the stream was opened with. A stream opened
            // close to the deadline would produce small chunks, so it is used for only one.
            let (mut stream, is_new) = match self.stream.take() {
                Some(stream) => (stream, false),
                None => (self.open(deadline).await?, true),
            };
            let began_late = is_new && Instant::now() + self.client.timeout() / 2 > deadline;
            let timeout = attempt_timeout.min(deadline.saturating_duration_since(Instant::now()));
            let failure = match tokio::time::timeout(timeout, stream.message()).await {
                Ok(Ok(Some(chunk))) => {
                    self.stream = (!began_late).then_some(stream);
                    return self.buffer_chunk(chunk);
                }
                // The node ended the stream early, for example because it is shutting down. Open a new one.
                Ok(Ok(None)) => None,
                Ok(Err(status)) => Some(Failure::from_status(&status, "the node serving the scan")),
                Err(_) => {
                    // A slow chunk, such as a large row on a busy link, restarts from scratch and would time out again.
                    attempt_timeout = timeout * 2;
                    Some(Failure::timed_out("the node serving the scan", timeout))
                }
            };
            let retry_after = match failure.as_ref().map(|failure| failure.next) {
                Some(Next::Later(after)) => after,
                _ => None,
            };
            let pause = backoff.pause(retry_after);
            // An attempt that the deadline cuts off would return a less useful error and mark its node as failed.
            let no_time = Instant::now() + pause + ATTEMPT_MIN >= deadline;
            match failure {
                Some(Failure { error, next: Next::GiveUp, .. }) => return Err(error),
                Some(Failure { error, .. }) if no_time => return Err(error),
                None if no_time => {
                    return Err(Error::BadResponse { message: "the scan's stream repeatedly ended without data" });
                }
                _ => tokio::time::sleep(pause).await,
            }
        }
    }

    /// Opens a stream for the rest of the span. The node receives the remaining time, so that it can report a specific
    /// error before the deadline.
    async fn open(&self, deadline: Instant) -> Result<Streaming<v1::ScanResponse>, Error> {
        let request = v1::ScanRequest {
            causality_token: None,
            start: self.rest.start.clone(),
            end: self.rest.end.clone(),
            reverse: self.options.reverse,
            rows_max: if self.rows_left == u64::MAX { 0 } else { self.rows_left },
            chunk_bytes: 0,
            at: self.options.at.map(Into::into),
        };
        let bounded = self.client.with_timeout(deadline.saturating_duration_since(Instant::now()));
        bounded.kv(RetrySafety::Idempotent, request, |mut kv, r| async move { kv.scan(r).await }).await
    }

    /// Buffers a chunk's rows and advances the resume position.
    fn buffer_chunk(&mut self, chunk: v1::ScanResponse) -> Result<(), Error> {
        if let Some(at) = &chunk.timestamp {
            // Every chunk carries the read timestamp. It reflects the current time only in the first chunk of a scan
            // that is not historical.
            if self.options.at.is_none() {
                self.client.shared.request_ids.observe(Some(at));
            }
            self.options.at = Some(timestamp(Some(at)));
        }
        let count = chunk.rows.len() as u64;
        if count > self.rows_left {
            return Err(Error::BadResponse { message: "the scan returned more rows than requested" });
        }
        if self.rows_left != u64::MAX {
            self.rows_left -= count;
        }
        match chunk.resume {
            Some(resume) if self.options.reverse => self.rest.end = Some(resume),
            Some(resume) => self.rest.start = resume,
            None => self.done = true,
        }
        self.done |= self.rows_left == 0;
        if self.done {
            self.stream = None;
        }
        self.rows = chunk.rows.into_iter();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_span_ends_at_prefix_successor() {
        assert_eq!(Span::prefix("ab").end, Some("ac".into()));
        assert_eq!(Span::prefix(&b"a\xff\xff"[..]).end, Some("b".into()));
        assert_eq!(Span::prefix(&b"\xff\xff"[..]).end, None);
        assert_eq!(Span::prefix(""), Span::all());
    }
}
