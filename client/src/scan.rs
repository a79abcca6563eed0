//! Consistent scans that survive node failures.
//!
//! A scan is a server-streaming RPC. If the stream breaks, the client resumes on any node, after the last chunk that it
//! received and at the timestamp of the first chunk. The whole scan therefore reads one snapshot.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use flotilla_proto::v1;
use flotilla_types::Timestamp;

use crate::client::{Client, timestamp};
use crate::error::Error;
use crate::transport::retry::{Completed, RetrySafety};
use crate::transport::server_stream::{Opened, ServerStream};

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

    /// Returns the span that contains only `key`.
    #[must_use]
    pub fn key(key: impl Into<Bytes>) -> Self {
        let start: Bytes = key.into();
        Self { end: Some([&start[..], &[0]].concat().into()), start }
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
    stream: Option<ServerStream<v1::ScanResponse>>,
    /// Rows that have been fetched but not yet returned.
    rows: std::vec::IntoIter<v1::Row>,
    /// Whether the last chunk has been fetched.
    done: bool,
}

/// Returns the next chunk, or `None` if the scan should continue on a new stream. Leaves half of the client's timeout
/// for that.
async fn next_chunk(
    client: &Client,
    stream: &mut ServerStream<v1::ScanResponse>,
) -> Result<Option<v1::ScanResponse>, Error> {
    let (options, timeout) = (&client.shared.options, client.timeout());
    let next = stream.next(options.attempt_timeout.min(timeout / 2), options.silence_timeout.min(timeout / 4));
    if client.hard_timeout { tokio::time::timeout(timeout, next).await.unwrap_or(Ok(None)) } else { next.await }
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

    /// Fetches the next chunk, from the open stream if possible and otherwise from a new one.
    async fn fetch_chunk(&mut self) -> Result<(), Error> {
        let began = Instant::now();
        let mut client = self.client.clone();
        if let Some(mut stream) = self.stream.take() {
            if let Some(chunk) = next_chunk(&client, &mut stream).await? {
                self.stream = Some(stream);
                return self.buffer_chunk(chunk);
            }
            // Any time beyond half of the timeout was spent on a transfer.
            let spent = if client.hard_timeout { began.elapsed() } else { began.elapsed().min(client.timeout() / 2) };
            client = client.with_time_left(client.timeout().saturating_sub(spent));
        }
        let opened = self.open(&client).await?;
        // The node limits every chunk of a stream to the timeout that the stream was opened with. A stream opened close
        // to the deadline would produce small chunks, so it is used for only one.
        let began_late = opened.response.sent - began > self.client.timeout() / 2;
        let (first, stream) = ServerStream::new(Arc::clone(&client.shared.pool), opened);
        self.stream = (!began_late).then_some(stream);
        self.buffer_chunk(first)
    }

    /// Opens a stream for the rest of the span. Its first chunk is part of the attempt, so that the scan is retried
    /// like any other request if the node cannot serve it.
    async fn open(&self, client: &Client) -> Result<Completed<Opened<v1::ScanResponse>>, Error> {
        let request = v1::ScanRequest {
            causality_token: None,
            start: self.rest.start.clone(),
            end: self.rest.end.clone(),
            reverse: self.options.reverse,
            rows_max: if self.rows_left == u64::MAX { 0 } else { self.rows_left },
            chunk_bytes: 0,
            at: self.options.at.map(Into::into),
        };
        // A short scan lies in one range, whichever its direction. Its rows then need not cross a second connection.
        let key = Some(&self.rest.start);
        let opened = client.kv_completed(RetrySafety::Idempotent, key, request, |mut kv, request| async move {
            Opened::read(kv.scan(request)).await
        });
        opened.await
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
