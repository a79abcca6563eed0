//! Reads. What one range answers at once: at the leaseholder's clock. All else: at the gateway's.
//!
//! A gateway's clock may lag behind the clock that stamped a write which was acknowledged before the scan began, by at most
//! the largest offset. So until anything was returned, a version in that window restarts the scan above it. A scan that will
//! need more than one chunk cannot restart later: it waits until its clock has passed the whole window and reads above it,
//! where nothing is uncertain. That costs one wait of the largest offset per such scan. From its first chunk on a
//! scan reads the past at the chunk's timestamp. A scan that has all the rows it asked for is over, and waits for nothing.

use std::time::Duration;

use flotilla_types::{Command, Key, KeySpan, RangeDescriptor, Read, ReadAt, Reply, Row, ScanResult, Timestamp};

use crate::error::not_empty;
use crate::send::{Cut, Failed, Place};
use crate::{KvError, Router};

/// Restarts at a met version; then the whole window is waited out instead.
const RESTARTS_MAX: u32 = 3;
/// Pieces of one chunk that ranges may cut short. Each has looked at some thousand keys, perhaps without a row among them, and who
/// waits for the chunk takes a long silence for the end of its node.
const PIECES_MAX: usize = 32;

/// The answer to a get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GetAnswer {
    /// The row, if the key has a value.
    pub row: Option<Row>,
    /// When it was read.
    pub timestamp: Timestamp,
}

/// What to scan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanRequest {
    /// Which keys.
    pub span: KeySpan,
    /// From the end to the start.
    pub reverse: bool,
    /// The scan is over with so many rows; 0 for no bound. Who goes on from there nevertheless reads the past like any other:
    /// other ranges may have acknowledged writes above it before the scan began.
    pub rows_max: u64,
    /// At most so many bytes of keys and values in the chunk, unless its only row is larger.
    pub bytes_max: u64,
    /// The timestamp of the scan's first chunk. `None`: this is the first chunk.
    pub at: Option<Timestamp>,
}

impl ScanRequest {
    /// Whether a chunk holds all the rows that were asked for.
    const fn has_all(&self, chunk: &ScanChunk) -> bool {
        self.rows_max > 0 && chunk.rows.len() as u64 >= self.rows_max
    }

    /// Whether nothing follows a chunk.
    pub(crate) const fn ends_with(&self, chunk: &ScanChunk) -> bool {
        chunk.resume.is_none() || self.has_all(chunk)
    }
}

/// A part of a scan's answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanChunk {
    /// Rows in the order asked for. There may be none although the span is not done.
    pub rows: Vec<Row>,
    /// Where the next chunk begins, or for a reverse scan ends (excluded). `None` if the span is done.
    pub resume: Option<Key>,
    /// When it was read; give it to the next chunk.
    pub timestamp: Timestamp,
}

impl Router {
    /// Reads a key, linearizably.
    ///
    /// # Errors
    /// See `KvError`; a read is never ambiguous.
    pub async fn get(&self, key: Key, deadline: Duration) -> Result<GetAnswer, KvError> {
        self.read_key(key, ReadAt::Leaseholder, deadline).await
    }

    /// Reads a key as it was at a timestamp.
    ///
    /// # Errors
    /// See `KvError`; `BelowGcThreshold` if that is no longer known.
    pub async fn get_at(&self, key: Key, at: Timestamp, deadline: Duration) -> Result<GetAnswer, KvError> {
        self.read_key(key, ReadAt::Timestamp { timestamp: at, limit: at }, deadline).await
    }

    async fn read_key(&self, key: Key, at: ReadAt, deadline: Duration) -> Result<GetAnswer, KvError> {
        let read = |_: &RangeDescriptor| Cut::Ask(Command::Read { at, read: Read::Get { key: key.clone() } });
        let (reply, _) = self.send(&Place::Of(key.clone()), deadline, read).await?;
        match reply.reply {
            Reply::Get(row) => Ok(GetAnswer { row, timestamp: reply.timestamp }),
            _ => Err(KvError::Unavailable { range: None, why: "a get was answered by something else".to_owned() }),
        }
    }

    /// Reads the next chunk of a span. All chunks of one scan, taken with the first one's timestamp, show one moment.
    ///
    /// # Errors
    /// See `KvError`; a read is never ambiguous.
    pub async fn scan(&self, request: ScanRequest, deadline: Duration) -> Result<ScanChunk, KvError> {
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
            match self.gather(&request, timestamp, limit, deadline).await {
                Ok(chunk) if request.ends_with(&chunk) => return Ok(chunk),
                // As late as it may be: others may have written what lies behind it meanwhile, too.
                Err(Failed::Uncertain(existing)) if existing <= limit => {
                    timestamp = existing.max(self.shared.clock.now()?).min(limit);
                }
                Ok(_) | Err(Failed::Uncertain(_)) => break,
                Err(failed) => return Err(failed.into()),
            }
        }
        self.wait_for(limit, deadline).await?;
        self.chunk(&request, limit, deadline).await
    }

    /// The first chunk of a span that one range answers at once; `None` if it takes more.
    async fn scan_one_range(&self, request: &ScanRequest, deadline: Duration) -> Result<Option<ScanChunk>, KvError> {
        let mut crosses = false;
        let read = |owner: &RangeDescriptor| {
            crosses = !owner.span.covers(&request.span);
            if crosses {
                Cut::Refuse(crossed())
            } else {
                Cut::Ask(piece(request, &request.span, ReadAt::Leaseholder, request.rows_max, request.bytes_max))
            }
        };
        let answered = self.send(&begin(request, &request.span), deadline, read).await;
        if crosses {
            return Ok(None);
        }
        let (reply, _) = answered?;
        let mut pieces = Pieces::of(request);
        let done = pieces.take(&request.span, scanned(reply.reply)?);
        Ok(done.then(|| pieces.into_chunk(reply.timestamp)))
    }

    /// A chunk at a timestamp at which nothing is uncertain.
    async fn chunk(&self, request: &ScanRequest, at: Timestamp, deadline: Duration) -> Result<ScanChunk, KvError> {
        Ok(self.gather(request, at, at, deadline).await?)
    }

    /// Reads range after range until the chunk is full or the span is done.
    async fn gather(
        &self,
        request: &ScanRequest,
        timestamp: Timestamp,
        limit: Timestamp,
        deadline: Duration,
    ) -> Result<ScanChunk, Failed> {
        let (at, mut pieces) = (ReadAt::Timestamp { timestamp, limit }, Pieces::of(request));
        let late = self.half_time(deadline);
        loop {
            let (result, asked) = self.read_piece(&pieces, at, deadline).await?;
            if pieces.take(&asked, result) || self.shared.clock.mono() >= late {
                return Ok(pieces.into_chunk(timestamp));
            }
        }
    }

    /// When a chunk ends although it is not full. There may be more ranges with little in them than can be asked before the deadline:
    /// a scan that got nothing of them would meet the same ones again, each time.
    pub(crate) fn half_time(&self, deadline: Duration) -> Duration {
        let now = self.shared.clock.mono();
        now + deadline.saturating_sub(now) / 2
    }

    /// Reads the first range's part of the rest of a scan. A leaseholder whose clock lags behind the timestamp refuses it
    /// for a moment: its clock catches up with every message.
    async fn read_piece(
        &self,
        pieces: &Pieces<'_>,
        at: ReadAt,
        deadline: Duration,
    ) -> Result<(ScanResult, KeySpan), Failed> {
        let (request, rest, (rows_max, bytes_max)) = (pieces.request, &pieces.rest, pieces.bounds());
        let patience = self.shared.clock.mono() + self.shared.clock.max_offset() * 2;
        let mut backoff = self.backoff();
        loop {
            let mut asked = rest.clone();
            let read = |owner: &RangeDescriptor| match owner.span.intersection(rest) {
                Some(part) => {
                    asked = part;
                    Cut::Ask(piece(request, &asked, at, rows_max, bytes_max))
                }
                None => Cut::Refuse(crossed()),
            };
            match self.send(&begin(request, rest), deadline, read).await {
                Ok((reply, _)) => return Ok((scanned(reply.reply)?, asked)),
                Err(Failed::Kv(KvError::FutureTimestamp { .. }))
                    if self.shared.clock.mono() < patience.min(deadline) =>
                {
                    self.pause(backoff.pause(&self.shared.dice), deadline).await;
                }
                Err(failed) => return Err(failed),
            }
        }
    }

    /// Waits until this node's clock has passed a timestamp. Ends at once if the clock may not be read: unlike who waits for a commit,
    /// the caller can ask another node.
    pub(crate) async fn wait_for(&self, timestamp: Timestamp, deadline: Duration) -> Result<(), KvError> {
        loop {
            let now = self.shared.clock.now()?;
            if now > timestamp {
                return Ok(());
            }
            if self.shared.clock.mono() >= deadline {
                return Err(KvError::DeadlineExceeded { why: "waiting for the clock".to_owned() });
            }
            // HAZARD: the wall clock may run slower than the monotonic one; so it is looked at again.
            self.pause(timestamp.since(now) + Duration::from_millis(1), deadline).await;
        }
    }
}

/// A chunk that is put together from what range after range answers.
pub(crate) struct Pieces<'a> {
    request: &'a ScanRequest,
    /// What is still to be read.
    pub(crate) rest: KeySpan,
    chunk: ScanChunk,
    bytes: u64,
    cut_short: usize,
}

impl<'a> Pieces<'a> {
    pub(crate) fn of(request: &'a ScanRequest) -> Self {
        let chunk = ScanChunk { rows: Vec::new(), resume: None, timestamp: Timestamp::ZERO };
        Self { request, rest: request.span.clone(), chunk, bytes: 0, cut_short: 0 }
    }

    /// How many rows and bytes the next piece may have.
    pub(crate) fn bounds(&self) -> (u64, u64) {
        let rows = self.request.rows_max.saturating_sub(self.chunk.rows.len() as u64);
        (rows, self.request.bytes_max.saturating_sub(self.bytes).max(1))
    }

    /// Adds what a range answered to the part of the rest that it was asked for. Returns whether the chunk is done; it may end here
    /// all the same.
    pub(crate) fn take(&mut self, asked: &KeySpan, result: ScanResult) -> bool {
        let request = self.request;
        self.bytes += result.rows.iter().map(Row::size_bytes).sum::<u64>();
        self.cut_short += usize::from(result.resume.is_some());
        self.chunk.rows.extend(result.rows);
        self.chunk.resume = result.resume.or_else(|| after(asked, &self.rest, request.reverse));
        let Some(next) = self.chunk.resume.clone() else { return true };
        if self.bytes >= request.bytes_max || request.has_all(&self.chunk) || self.cut_short >= PIECES_MAX {
            return true;
        }
        if request.reverse {
            self.rest.end = next;
        } else {
            self.rest.start = next;
        }
        false
    }

    /// The chunk, without the rows at its end that are too many for its bytes; the first row stays. A range stops *after* the row
    /// that passes the bound.
    pub(crate) fn into_chunk(mut self, timestamp: Timestamp) -> ScanChunk {
        while self.bytes > self.request.bytes_max && self.chunk.rows.len() > 1 {
            let Some(row) = self.chunk.rows.pop() else { break };
            self.bytes -= row.size_bytes();
            self.chunk.resume = Some(if self.request.reverse { row.key.next() } else { row.key });
        }
        ScanChunk { timestamp, ..self.chunk }
    }
}

/// Where a scan of a span begins.
pub(crate) fn begin(request: &ScanRequest, span: &KeySpan) -> Place {
    if request.reverse { Place::Below(span.end.clone()) } else { Place::Of(span.start.clone()) }
}

fn piece(request: &ScanRequest, span: &KeySpan, at: ReadAt, rows_max: u64, bytes_max: u64) -> Command {
    let read = Read::Scan { span: span.clone(), reverse: request.reverse, rows_max, bytes_max };
    Command::Read { at, read }
}

/// Where a scan goes on after a piece that was read to its end.
fn after(piece: &KeySpan, rest: &KeySpan, reverse: bool) -> Option<Key> {
    if reverse {
        (piece.start > rest.start).then(|| piece.start.clone())
    } else {
        (piece.end < rest.end).then(|| piece.end.clone())
    }
}

/// What a range found in a span.
pub(crate) fn scanned(reply: Reply) -> Result<ScanResult, KvError> {
    match reply {
        Reply::Scan(result) => Ok(result),
        _ => Err(KvError::Unavailable { range: None, why: "a scan was answered by something else".to_owned() }),
    }
}

fn crossed() -> KvError {
    KvError::Unavailable { range: None, why: "the span begins in another range".to_owned() }
}
