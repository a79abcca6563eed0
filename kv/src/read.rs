//! Non-transactional gets and scans.
//!
//! A read that one range can answer completely uses the leaseholder's clock. Any other scan uses the gateway's clock,
//! which may be up to the maximum clock offset behind the timestamp of an already acknowledged write. Such a scan
//! handles this uncertainty interval in one of two ways:
//! - If the result fits in one chunk, a version in the interval restarts the scan at a higher timestamp.
//! - If more chunks follow, a later restart would be impossible. The scan therefore shortens the interval with a clock
//!   poll or a local limit, and reads at its upper end, where nothing is uncertain. Later chunks are historical reads
//!   at the first chunk's timestamp.
//!
//! A scan that has reached its row limit counts as complete and does not wait.

use std::time::Duration;

use flotilla_types::{Command, Key, KeySpan, RangeDescriptor, Read, ReadAt, Reply, Row, ScanResult, Timestamp};
use futures::future::BoxFuture;

use crate::error::not_empty;
use crate::router::send::{Action, Failed, Target, scanned};
use crate::{KvError, Router};

/// Maximum number of uncertainty restarts, after which the scan reads at the end of its uncertainty interval.
const RESTARTS_MAX: u32 = 3;
/// Maximum number of partial range responses in one chunk. Each may have examined thousands of keys without finding a
/// row, and a client treats a long gap between chunks as a node failure.
const PARTIAL_RESPONSES_MAX: usize = 32;

/// The result of a get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GetResult {
    /// The row, or `None` if the key does not exist.
    pub row: Option<Row>,
    /// The timestamp at which the key was read.
    pub timestamp: Timestamp,
}

/// A request for one chunk of a scan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanRequest {
    /// The keys to scan.
    pub span: KeySpan,
    /// Whether to scan in descending key order.
    pub reverse: bool,
    /// Maximum number of rows, or 0 for no limit. Reaching the limit completes the scan. Continuing past it at the same
    /// timestamp is a plain historical read, which may miss writes that were acknowledged before the scan began.
    pub rows_max: u64,
    /// Maximum bytes of keys and values in the chunk. A single larger row is still returned.
    pub bytes_max: u64,
    /// The timestamp of the scan's first chunk, or `None` if this is the first chunk.
    pub at: Option<Timestamp>,
}

impl ScanRequest {
    /// Returns whether `chunk` has reached the row limit.
    const fn reached_row_limit(&self, chunk: &ScanChunk) -> bool {
        self.rows_max > 0 && chunk.rows.len() as u64 >= self.rows_max
    }

    /// Returns whether `chunk` is the scan's last chunk.
    pub(crate) const fn ends_with(&self, chunk: &ScanChunk) -> bool {
        chunk.resume.is_none() || self.reached_row_limit(chunk)
    }
}

/// One part of a scan's result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanChunk {
    /// The rows, in scan order. May be empty even if the scan is not complete.
    pub rows: Vec<Row>,
    /// The start of the remaining span, or its exclusive end for a reverse scan. `None` if the span is exhausted.
    pub resume: Option<Key>,
    /// The read timestamp. Pass it as [`ScanRequest::at`] for the next chunk.
    pub timestamp: Timestamp,
}

impl Router {
    /// Performs a linearizable read of one key.
    ///
    /// # Errors
    /// See [`KvError`]. A read is never ambiguous.
    pub async fn get(&self, key: Key, deadline: Duration) -> Result<GetResult, KvError> {
        self.read_key(key, ReadAt::Leaseholder, deadline).await
    }

    /// Reads one key as of the timestamp `at`.
    ///
    /// # Errors
    /// Returns `BelowGcThreshold` if versions at `at` may have been garbage-collected. See [`KvError`] for the rest.
    pub async fn get_at(&self, key: Key, at: Timestamp, deadline: Duration) -> Result<GetResult, KvError> {
        self.read_key(key, ReadAt::Timestamp { timestamp: at, limit: at }, deadline).await
    }

    async fn read_key(&self, key: Key, at: ReadAt, deadline: Duration) -> Result<GetResult, KvError> {
        let read = |_: &RangeDescriptor| Action::Send(Command::Read { at, read: Read::Get { key: key.clone() } });
        let (reply, _) = self.send(&Target::Key(key.clone()), deadline, read).await?;
        match reply.reply {
            Reply::Get(row) => Ok(GetResult { row, timestamp: reply.timestamp }),
            _ => Err(KvError::Unavailable { range: None, message: "unexpected reply type for a get".to_owned() }),
        }
    }

    /// Reads the next chunk of a scan. All chunks read with the first chunk's timestamp form a consistent snapshot.
    ///
    /// # Errors
    /// See [`KvError`]. A read is never ambiguous.
    pub fn scan(&self, request: ScanRequest, deadline: Duration) -> BoxFuture<'_, Result<ScanChunk, KvError>> {
        Box::pin(async move {
            not_empty(&request.span)?;
            if let Some(at) = request.at {
                return self.chunk(&request, at, deadline).await;
            }
            let restarts = match self.scan_one_range(&request, deadline).await? {
                Some(chunk) if request.ends_with(&chunk) => return Ok(chunk),
                Some(_) => 0,
                None => 1 + RESTARTS_MAX,
            };
            let began = self.shared.clock.now()?;
            let limit = began.plus(self.shared.clock.max_offset());
            let mut timestamp = began;
            for _ in 0..restarts {
                match self.read_ranges(&request, timestamp, limit, deadline).await {
                    Ok(chunk) if request.ends_with(&chunk) => return Ok(chunk),
                    // Restart as high as possible, to also get above writes made to the rest of the span since.
                    Err(Failed::Uncertain(existing)) if existing <= limit => {
                        timestamp = existing.max(self.shared.clock.now()?).min(limit);
                    }
                    Ok(_) | Err(Failed::Uncertain(_)) => break,
                    Err(failed) => return Err(failed.into()),
                }
            }
            let limit = match self.await_local_limit(vec![request.span.clone()], None, limit, deadline).await? {
                // The limit of a range without recent writes is far in the past.
                Some(local) => local.at.max(began),
                None => self.await_poll(&self.join_clock_poll(), limit, deadline).await?,
            };
            self.chunk(&request, limit, deadline).await
        })
    }

    /// Tries to read the first chunk with a single request at the leaseholder's clock. Returns `None` if the span
    /// crosses ranges or the chunk needs more requests.
    async fn scan_one_range(&self, request: &ScanRequest, deadline: Duration) -> Result<Option<ScanChunk>, KvError> {
        let mut crosses = false;
        let read = |owner: &RangeDescriptor| {
            crosses = !owner.span.covers(&request.span);
            if crosses {
                Action::Reject(span_moved())
            } else {
                Action::Send(scan_command(
                    request,
                    &request.span,
                    ReadAt::Leaseholder,
                    request.rows_max,
                    request.bytes_max,
                ))
            }
        };
        let sent = self.send(&start_target(request, &request.span), deadline, read).await;
        if crosses {
            return Ok(None);
        }
        let (reply, _) = sent?;
        let mut builder = ChunkBuilder::new(request);
        let done = builder.add(&request.span, scanned(reply.reply)?);
        Ok(done.then(|| builder.into_chunk(reply.timestamp)))
    }

    /// Reads one chunk at `at`, with no uncertainty interval.
    async fn chunk(&self, request: &ScanRequest, at: Timestamp, deadline: Duration) -> Result<ScanChunk, KvError> {
        Ok(self.read_ranges(request, at, at, deadline).await?)
    }

    /// Reads from one range after another until the chunk is full, the span is exhausted or half of the time is used.
    async fn read_ranges(
        &self,
        request: &ScanRequest,
        timestamp: Timestamp,
        limit: Timestamp,
        deadline: Duration,
    ) -> Result<ScanChunk, Failed> {
        let (at, mut builder) = (ReadAt::Timestamp { timestamp, limit }, ChunkBuilder::new(request));
        let cutoff = self.halfway_to(deadline);
        loop {
            let (result, requested) = self.read_piece(&builder, at, deadline).await?;
            if builder.add(&requested, result) || self.shared.clock.mono() >= cutoff {
                return Ok(builder.into_chunk(timestamp));
            }
        }
    }

    /// Returns the instant halfway to `deadline`, at which a scan returns its chunk even if it is not full.
    ///
    /// A span may contain more sparse ranges than can be read before the deadline. Without partial results, every retry
    /// would read the same ranges again and never make progress.
    pub(crate) fn halfway_to(&self, deadline: Duration) -> Duration {
        let now = self.shared.clock.mono();
        now + deadline.saturating_sub(now) / 2
    }

    /// Reads the part of the remaining span that lies in the next range, and returns the result with the span
    /// requested.
    ///
    /// A leaseholder whose clock is behind the read timestamp rejects the read. That is retried briefly, because its
    /// clock advances with every message it receives.
    async fn read_piece(
        &self,
        builder: &ChunkBuilder<'_>,
        at: ReadAt,
        deadline: Duration,
    ) -> Result<(ScanResult, KeySpan), Failed> {
        let (request, rest, (rows_max, bytes_max)) = (builder.request, &builder.rest, builder.bounds());
        let retry_until = self.shared.clock.mono() + self.shared.clock.max_offset() * 2;
        let mut backoff = self.backoff();
        loop {
            let mut requested = rest.clone();
            let read = |owner: &RangeDescriptor| match owner.span.intersection(rest) {
                Some(part) => {
                    requested = part;
                    Action::Send(scan_command(request, &requested, at, rows_max, bytes_max))
                }
                None => Action::Reject(span_moved()),
            };
            match self.send(&start_target(request, rest), deadline, read).await {
                Ok((reply, _)) => return Ok((scanned(reply.reply)?, requested)),
                Err(Failed::Kv(KvError::FutureTimestamp { .. }))
                    if self.shared.clock.mono() < retry_until.min(deadline) =>
                {
                    self.pause(backoff.next_delay(&self.shared.rng), deadline).await;
                }
                Err(failed) => return Err(failed),
            }
        }
    }

    /// Waits until this node's clock has passed `timestamp`. Fails at once if the clock is unavailable: unlike in a
    /// commit wait, the caller can simply try another node.
    ///
    /// # Errors
    /// Returns `Clock` or `DeadlineExceeded`.
    pub async fn wait_for(&self, timestamp: Timestamp, deadline: Duration) -> Result<(), KvError> {
        loop {
            let now = self.shared.clock.now()?;
            if now > timestamp {
                return Ok(());
            }
            if self.shared.clock.mono() >= deadline {
                return Err(KvError::DeadlineExceeded {
                    message: "timed out waiting for this node's clock".to_owned(),
                });
            }
            // HAZARD: the wall clock may run slower than the monotonic clock, so check it again after sleeping.
            self.pause(timestamp.since(now) + Duration::from_millis(1), deadline).await;
        }
    }
}

/// Assembles one chunk from the responses of consecutive ranges.
pub(crate) struct ChunkBuilder<'a> {
    request: &'a ScanRequest,
    /// The span that remains to be read.
    pub(crate) rest: KeySpan,
    chunk: ScanChunk,
    /// The total size of the keys and values in `chunk`.
    bytes: u64,
    /// The number of range responses that ended with a resume key.
    partial_responses: usize,
}

impl<'a> ChunkBuilder<'a> {
    pub(crate) fn new(request: &'a ScanRequest) -> Self {
        let chunk = ScanChunk { rows: Vec::new(), resume: None, timestamp: Timestamp::ZERO };
        Self { request, rest: request.span.clone(), chunk, bytes: 0, partial_responses: 0 }
    }

    /// Returns the row limit (0 for none) and the byte limit for the next range request.
    pub(crate) fn bounds(&self) -> (u64, u64) {
        let rows = self.request.rows_max.saturating_sub(self.chunk.rows.len() as u64);
        (rows, self.request.bytes_max.saturating_sub(self.bytes).max(1))
    }

    /// Adds a range's response for the span `requested`. Returns whether the chunk is complete. The caller may also
    /// finish the chunk earlier.
    pub(crate) fn add(&mut self, requested: &KeySpan, result: ScanResult) -> bool {
        let request = self.request;
        self.bytes += result.rows.iter().map(Row::size_bytes).sum::<u64>();
        self.partial_responses += usize::from(result.resume.is_some());
        if self.chunk.rows.is_empty() {
            self.chunk.rows = result.rows;
        } else {
            self.chunk.rows.extend(result.rows);
        }
        self.chunk.resume = result.resume.or_else(|| resume_after(requested, &self.rest, request.reverse));
        let Some(next) = self.chunk.resume.clone() else { return true };
        if self.bytes >= request.bytes_max
            || request.reached_row_limit(&self.chunk)
            || self.partial_responses >= PARTIAL_RESPONSES_MAX
        {
            return true;
        }
        if request.reverse {
            self.rest.end = next;
        } else {
            self.rest.start = next;
        }
        false
    }

    /// Finishes the chunk. A range stops *after* the row that exceeds the byte limit, so this drops trailing rows until
    /// the chunk fits. The first row is always kept.
    pub(crate) fn into_chunk(mut self, timestamp: Timestamp) -> ScanChunk {
        while self.bytes > self.request.bytes_max && self.chunk.rows.len() > 1 {
            let Some(row) = self.chunk.rows.pop() else { break };
            self.bytes -= row.size_bytes();
            self.chunk.resume = Some(if self.request.reverse { row.key.next() } else { row.key });
        }
        ScanChunk { timestamp, ..self.chunk }
    }
}

/// Returns the routing target of the range in which a scan of `span` starts.
pub(crate) fn start_target(request: &ScanRequest, span: &KeySpan) -> Target {
    if request.reverse { Target::Before(span.end.clone()) } else { Target::Key(span.start.clone()) }
}

fn scan_command(request: &ScanRequest, span: &KeySpan, at: ReadAt, rows_max: u64, bytes_max: u64) -> Command {
    let read = Read::Scan { span: span.clone(), reverse: request.reverse, rows_max, bytes_max };
    Command::Read { at, read }
}

/// Returns the resume key after `piece` was read completely, or `None` if nothing of `rest` remains.
fn resume_after(piece: &KeySpan, rest: &KeySpan, reverse: bool) -> Option<Key> {
    if reverse {
        (piece.start > rest.start).then(|| piece.start.clone())
    } else {
        (piece.end < rest.end).then(|| piece.end.clone())
    }
}

fn span_moved() -> KvError {
    KvError::Unavailable { range: None, message: "the range no longer contains the requested span".to_owned() }
}
