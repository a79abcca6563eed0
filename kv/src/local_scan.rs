//! The leaseholder's side of a scan with a program: reads the request's rows from the local store, chunk by chunk.
//!
//! Each chunk is an ordinary scan, so the range checks the lease, the locks and the timestamps as usual. All chunks are
//! read at the timestamp of the first. Only the first chunk's error is reported. After a later one, the response ends
//! early, and the gateway meets the error with its next request.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{
    Command, Key, KeySpan, Origin, PackedRows, Processing, RangeError, RangeId, RangeReply, RangeRequest, Reply,
    ScanMany, ScanOutput, Scanned, Timestamp, TxnHeader, TxnOp, TxnOpResult,
};
use futures::FutureExt;
use futures::future::{BoxFuture, ready};

use crate::Clock;
use crate::span_scan::{far_end, overlay, take_before};

type Sending = BoxFuture<'static, Result<RangeReply, RangeError>>;

/// Passes a request to the local store.
pub type LocalStore = Box<dyn Fn(RangeRequest) -> Sending + Send>;

/// The rows of a request for which [`RangeRequest::needs_processing`] holds.
pub struct LocalScan {
    store: LocalStore,
    clock: Arc<dyn Clock>,
    range: RangeId,
    origin: Origin,
    header: Box<TxnHeader>,
    reverse: bool,
    is_continued: bool,
    /// The unread spans.
    spans: VecDeque<KeySpan>,
    /// Its `own_writes` are those in `spans`.
    processing: Processing,
    rows_max: u64,
    bytes_max: u64,
    started: Duration,
    timeout: Duration,
    /// The position after the chunks that have been returned, if there are any.
    position: Option<Key>,
    bytes_read: u64,
    skipped: u64,
    /// The limit on the rows of the next chunk. It starts at the limit on the output, and grows exponentially.
    chunk_rows: u64,
    ahead: Option<Sending>,
}

impl LocalScan {
    /// Prepares to read the rows of `request`. Returns `None` if it needs no processing.
    #[must_use]
    pub fn new(request: RangeRequest, store: LocalStore, clock: Arc<dyn Clock>) -> Option<Self> {
        let RangeRequest { range, timeout, origin, command } = request;
        let Command::Txn { header, op: TxnOp::ScanMany(scan) } = command else { return None };
        let ScanMany { spans, reverse, rows_max, bytes_max, is_continued, processing, .. } = *scan;
        Some(Self {
            store,
            started: clock.mono(),
            clock,
            range,
            origin,
            header,
            reverse,
            is_continued,
            spans: spans.into(),
            processing: processing?,
            rows_max,
            bytes_max,
            timeout,
            position: None,
            bytes_read: 0,
            skipped: 0,
            chunk_rows: rows_max,
            ahead: None,
        })
    }

    /// Returns the response that makes the gateway read the rows itself.
    #[must_use]
    pub fn declined() -> RangeReply {
        reply(Timestamp::ZERO, Scanned { output: ScanOutput::Declined, resume: None, skipped: 0 })
    }

    /// Returns the request's program.
    #[must_use]
    pub fn program(&self) -> &[u8] {
        &self.processing.program
    }

    /// Returns the request's origin.
    #[must_use]
    pub const fn origin(&self) -> Origin {
        self.origin
    }

    /// Returns the limits on the output: a number of rows, which is 0 for no limit, and a size in bytes.
    #[must_use]
    pub const fn output_limits(&self) -> (u64, u64) {
        (self.rows_max, self.bytes_max)
    }

    /// Returns the time on the monotonic clock after which the gateway no longer waits for the response.
    #[must_use]
    pub fn deadline(&self) -> Duration {
        self.started.saturating_add(self.timeout)
    }

    /// Returns whether it is time to respond with what has been computed so far.
    #[must_use]
    pub fn is_due(&self) -> bool {
        self.clock.mono().saturating_sub(self.started) >= self.timeout / 4
    }

    /// Requests the chunk that the next call of [`Self::next`] returns, so that the store reads it meanwhile.
    pub fn read_ahead(&mut self, chunk_bytes: u64) {
        if self.ahead.is_none()
            && let Some(mut sending) = self.send(chunk_bytes)
        {
            self.ahead = Some((&mut sending).now_or_never().map_or(sending, |response| ready(response).boxed()));
        }
    }

    /// Sends the request for the next chunk, unless the scan has ended.
    fn send(&mut self, chunk_bytes: u64) -> Option<Sending> {
        let is_first = self.position.is_none();
        if self.spans.is_empty() || (!is_first && (self.bytes_read >= self.processing.input_bytes_max || self.is_due()))
        {
            return None;
        }
        let scan = ScanMany {
            spans: self.spans.iter().cloned().collect(),
            reverse: self.reverse,
            rows_max: self.chunk_rows,
            span_rows_max: 0,
            bytes_max: chunk_bytes.min(self.bytes_max),
            is_continued: self.is_continued || !is_first,
            processing: None,
        };
        self.chunk_rows = self.chunk_rows.saturating_mul(8);
        let command = Command::Txn { header: self.header.clone(), op: TxnOp::ScanMany(Box::new(scan)) };
        // A wait for a lock must not use up the time in which the earlier chunks have to be reported.
        let timeout = if is_first { self.timeout } else { self.timeout / 4 };
        Some((self.store)(RangeRequest { range: self.range, timeout, origin: self.origin, command }))
    }

    /// Returns the next rows, of about `chunk_bytes`, including the transaction's own writes. Returns `None` when it is
    /// time to call [`Self::finish`].
    ///
    /// # Errors
    /// Returns the range's error for the first chunk, which must be passed on to the gateway.
    pub async fn next(&mut self, chunk_bytes: u64) -> Result<Option<PackedRows>, RangeError> {
        let Some(sending) = self.ahead.take().or_else(|| self.send(chunk_bytes)) else { return Ok(None) };
        let RangeReply { timestamp, reply, .. } = match sending.await {
            Ok(response) => response,
            Err(_) if self.position.is_some() => return Ok(None),
            Err(error) => return Err(error),
        };
        let unexpected = || RangeError::Invalid { message: "unexpected reply type for a scan".to_owned() };
        let Reply::Txn { result: TxnOpResult::Scanned(scanned), .. } = reply else { return Err(unexpected()) };
        let Scanned { output: ScanOutput::Rows(rows), resume, skipped } = *scanned else { return Err(unexpected()) };
        let end = self.spans.back().map(|last| far_end(last, self.reverse).clone());
        let position = resume.or(end).ok_or_else(unexpected)?;

        let header = &mut self.header;
        header.read = header.read.max(timestamp);
        (header.write, header.limit) = (header.write.max(header.read), header.limit.max(header.read));
        header.can_forward = false;
        take_before(&mut self.spans, &position, self.reverse);
        let rows = overlay(rows, &self.processing.own_writes, &position, self.reverse);
        self.processing.own_writes.retain(|(key, _)| (*key < position) == self.reverse);
        self.bytes_read += rows.size_bytes() as u64;
        self.skipped += skipped;
        self.position = Some(position);
        Ok(Some(rows))
    }

    /// Returns the response with the program's `output` for `rows_read` rows. If the program has not read all rows that
    /// were returned to it, `last_key` is the key of the last one that it has read.
    #[must_use]
    pub fn finish(self, output: Vec<u8>, rows_read: u64, last_key: Option<&[u8]>) -> RangeReply {
        let Some(position) = self.position else { return Self::declined() };
        let resume = match last_key.map(|key| Key::new(key.to_vec())) {
            Some(key) => Some(if self.reverse { key } else { key.next() }),
            None => (!self.spans.is_empty()).then_some(position),
        };
        let output = ScanOutput::Processed { output: output.into_boxed_slice().into(), rows_read };
        reply(self.header.read, Scanned { output, resume, skipped: self.skipped })
    }
}

fn reply(timestamp: Timestamp, scanned: Scanned) -> RangeReply {
    RangeReply::new(timestamp, Reply::Txn { result: TxnOpResult::Scanned(Box::new(scanned)), locked: None })
}
