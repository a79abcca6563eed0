//! Advances a [`SpanScan`]: concurrent requests to several ranges, which may stay in flight between two steps.
//!
//! A request in flight changes nothing in the transaction. A response counts only if it was read at the transaction's
//! current read timestamp, and its spans then enter the read set before its rows are used. So a refresh covers all
//! accepted responses, and those in flight are requested again.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use flotilla_types::{
    Command, Key, KeySpan, PackedRows, Processing, RangeDescriptor, Reply, ScanMany, ScanOutput, Scanned, TxnHeader,
    TxnOp, TxnOpResult, Wait,
};
use futures::future::BoxFuture;

use crate::router::send::{Action, Failed, Target};
use crate::span_scan::{
    Chunk, ChunkLimits, Part, Request, Response, SpanScan, far_end, grown_limit, overlay, take_before,
};
use crate::state::txn::buffer::{Mutation, WriteBuffer, write_bytes};
use crate::txn::Txn;
use crate::txn::parts::Timestamps;
use crate::txn::retry::Retries;
use crate::txn::step::{more_severe, unexpected_reply};
use crate::{KvError, Router};

/// Maximum number of parts of a scan that have requests in flight.
const CONCURRENT_PARTS: usize = 16;
/// Maximum number of spans in one request.
const SPANS_MAX: usize = 8192;
/// The size of the spans' keys and of the buffered writes in them at which a request ends, in bytes.
const REQUEST_BYTES: usize = 1 << 20;
/// A part's first request ahead is smaller than usual, so that all parts can start at once. It has at least this many
/// bytes for each span.
const FIRST_AHEAD_SPAN_BYTES: u64 = 256;
/// A response can exceed its limit by a row of any size. One that was requested ahead is dropped if the excess is above
/// both a chunk and this many bytes.
const AHEAD_EXCESS_BYTES: u64 = 64 << 10;
/// How many chunks a node reads for one request of a large scan with a program.
const PROCESSED_CHUNKS: u64 = 16;

impl Txn {
    /// Returns the next result of `scan`, which includes the transaction's own writes, or `None` at its end. The rows
    /// may be empty. After [`ScanOutput::Declined`], call [`SpanScan::take_declined`].
    ///
    /// All steps of a scan belong to one statement, which [`Self::begin_statement`] must have begun.
    ///
    /// # Errors
    /// See [`KvError`]. If the transaction stays usable, so does the scan.
    pub fn next_chunk<'a>(
        &'a mut self,
        scan: &'a mut SpanScan,
        limits: ChunkLimits,
        wait: Wait,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Option<ScanOutput>, KvError>> {
        Box::pin(async move {
            self.state.check_active()?;
            let output = self.advance_scan(scan, limits, wait, deadline).await;
            self.end_step(output).await
        })
    }

    /// Sends the request for the next result of `scan` without waiting for it, so that the calls of
    /// [`Self::next_chunk`] for several scans share one round trip.
    ///
    /// # Errors
    /// See [`Self::next_chunk`].
    pub fn request_chunk<'a>(
        &'a mut self,
        scan: &'a mut SpanScan,
        limits: ChunkLimits,
        wait: Wait,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<(), KvError>> {
        Box::pin(async move {
            self.state.check_active()?;
            let mut sent = self.resume_scan(scan, wait, deadline).await;
            if sent.is_ok() {
                // Another scan's response may be accepted first, which fixes the timestamp.
                sent = self.send_requests(scan, limits, false, wait, deadline).await;
                poll_all(scan, &mut Context::from_waker(Waker::noop()));
            }
            self.end_step(sent).await
        })
    }

    /// Prepares a step of `scan`: waits for the writes that it must see, and drops the requests that could miss some.
    async fn resume_scan(&mut self, scan: &mut SpanScan, wait: Wait, deadline: Duration) -> Result<(), KvError> {
        self.check_usable(false)?;
        if let Some(hull) = scan.unread_hull() {
            self.await_writes_in(&hull, wait, deadline).await?;
        }
        // A later statement may have replaced the value of an intent that a cursor's request has yet to read. The range
        // would then return the committed row. A statement that hides its writes keeps the earlier values.
        let write_count = self.writes.write_count();
        let has_written = std::mem::replace(&mut scan.write_count, write_count) != write_count;
        if has_written && self.writes.read_seq().is_none() {
            scan.parts.iter_mut().for_each(|part| part.request = None);
        }
        scan.requests().for_each(|request| request.is_inherited = true);
        Ok(())
    }

    async fn advance_scan(
        &mut self,
        scan: &mut SpanScan,
        limits: ChunkLimits,
        wait: Wait,
        deadline: Duration,
    ) -> Result<Option<ScanOutput>, KvError> {
        self.resume_scan(scan, wait, deadline).await?;
        let (cutoff, heartbeat) = (self.router.halfway_to(deadline), Arc::clone(self.record.heartbeat()));
        let (mut retries, mut has_waited) = (Retries::new(false), false);
        loop {
            self.reach_deferred_limit(deadline).await?;
            let is_first_read = self.reads.is_empty();
            poll_all(scan, &mut Context::from_waker(Waker::noop()));
            self.accept_responses(scan, &mut retries, deadline).await?;
            // With concurrent writers, an uncertain version in a later chunk could force a refresh of the first ones,
            // which would fail. A transaction that has read nothing else avoids that by moving to its limit.
            let has_more = limits.rows_max == 0 && scan.parts.iter().any(|part| !part.spans.is_empty());
            if is_first_read
                && !self.reads.is_empty()
                && has_more
                && !self.timestamps.is_certain_in(scan.spans_to_read())
            {
                if limits.is_restartable {
                    self.timestamps.defer_limit(|| self.router.join_clock_poll_if_near());
                    scan.has_deferred_limit = true;
                } else {
                    let spans = scan.spans_to_read().cloned().collect();
                    if self.await_limit(spans, deadline).await? > self.timestamps()?.read {
                        scan.parts.iter_mut().for_each(Part::rewind);
                        self.restart_reads()?;
                    }
                }
            }
            let output = scan.pop();
            if output.is_none() && has_waited && self.router.shared.clock.mono() >= cutoff {
                return Ok(Some(ScanOutput::Rows(PackedRows::default())));
            }
            if output.is_none() || (limits.ahead_bytes > 0 && limits.rows_max == 0) {
                self.send_requests(scan, limits, true, wait, deadline).await?;
            }
            if output.is_some() || scan.is_done() {
                poll_all(scan, &mut Context::from_waker(Waker::noop()));
                return Ok(output);
            }
            // The timestamp can move without a refresh until a response is accepted, so the first are taken together.
            let needs_all = self.reads.is_empty();
            let arrival = poll_fn(|context| match poll_all(scan, context) {
                (_, 0) => Poll::Ready(()),
                (1.., _) if !needs_all => Poll::Ready(()),
                _ => Poll::Pending,
            });
            if heartbeat.unless_aborted(arrival).await.is_none() {
                return Err(self.aborted());
            }
            has_waited = true;
        }
    }

    /// Moves the read timestamp to the uncertainty limit that a scan has not waited for, once that takes no wait. The
    /// refresh is cheaper now than later, and less likely to fail.
    async fn reach_deferred_limit(&mut self, deadline: Duration) -> Result<(), KvError> {
        let Timestamps { limit, .. } = self.timestamps()?;
        if self.timestamps.has_deferred_limit() && self.router.shared.clock.now()? > limit {
            self.timestamps.clear_deferred_limit();
            self.refresh_to(limit, deadline).await?;
        }
        Ok(())
    }

    /// Removes the requests whose responses have arrived, and accepts those that are still valid.
    async fn accept_responses(
        &mut self,
        scan: &mut SpanScan,
        retries: &mut Retries,
        deadline: Duration,
    ) -> Result<(), KvError> {
        let before = self.timestamps()?.read;
        let (mut replies, mut failure) = (Vec::new(), None);
        for (index, part) in scan.parts.iter_mut().enumerate() {
            let Some(request) = part.request.take_if(|request| request.response.is_some()) else { continue };
            match request.response {
                Some(Ok(None)) => part.has_large_rows = true,
                Some(Ok(Some((reply, end)))) => {
                    let at = reply.timestamp.max(request.read);
                    retries.record_response(at);
                    replies.push((index, at, reply, end, request.own_writes));
                }
                Some(Err(failed @ Failed::Uncertain(existing)))
                    if existing > before && !self.timestamps.is_certain_in(&part.spans) =>
                {
                    retries.record_failure(self, failed, &part.spans[0].start)?;
                }
                // The timestamps have moved since, or the request may have failed only because of its earlier deadline.
                Some(Err(Failed::Uncertain(_))) | None => {}
                Some(Err(_)) if request.is_inherited => {}
                Some(Err(failed)) => failure = Some(more_severe(failure, failed.into())),
            }
        }
        failure.map_or(Ok(()), Err)?;
        if retries.must_move_from(before) {
            let scan = &mut *scan;
            retries.begin_next(self, move || scan.spans_to_read().cloned().collect(), deadline).await?;
        }
        let read = self.timestamps()?.read;
        for part in &mut scan.parts {
            part.request.take_if(|request| request.read < read);
        }
        for (index, _, reply, end, own_writes) in replies.into_iter().filter(|(_, at, ..)| *at == read) {
            let (TxnOpResult::Scanned(scanned), _) = self.handle_reply(reply)? else {
                return Err(unexpected_reply());
            };
            let Scanned { output, resume, .. } = *scanned;
            let position = resume.unwrap_or(end);
            let output = match (output, &scan.program) {
                (ScanOutput::Rows(rows), None) => ScanOutput::Rows(overlay(rows, &own_writes, &position, scan.reverse)),
                (output @ ScanOutput::Processed { .. }, Some(_)) => output,
                // A node that is still starting has no SQL layer, and returns the rows.
                (_, Some(_)) => {
                    scan.parts[index].is_declined = true;
                    continue;
                }
                (_, None) => return Err(unexpected_reply()),
            };
            let part = &mut scan.parts[index];
            let is_empty = self.record.meta().is_some() && output.size_bytes() == 0;
            part.empty_responses = if is_empty { part.empty_responses.saturating_add(1) } else { 0 };
            let spans = take_before(&mut part.spans, &position, scan.reverse);
            spans.iter().for_each(|span| self.reads.record(span.clone()));
            self.reads.count_keys(output.rows_read());
            self.statement.count_scanned(output.rows_read(), output.size_bytes() as u64);
            part.chunks.push_back(Chunk { output, spans });
        }
        Ok(())
    }

    /// Creates the request for the next chunk, and as many further requests as `limits` allow. Unless `may_forward`
    /// is set, no range responds at a later timestamp.
    async fn send_requests(
        &mut self,
        scan: &mut SpanScan,
        limits: ChunkLimits,
        may_forward: bool,
        wait: Wait,
        deadline: Duration,
    ) -> Result<(), KvError> {
        let is_next = |index: usize, part: &Part| index == 0 && part.chunks.is_empty();
        let ahead = scan.parts.iter().enumerate().filter(|(index, part)| !is_next(*index, part));
        let mut ahead_bytes: u64 = ahead.map(|(_, part)| part.memory_bytes()).sum();
        let class = self.statement.scan_class(&self.record);
        let chunks = if self.statement.has_large_scan() { PROCESSED_CHUNKS } else { 1 };
        let (router, mut in_flight) = (self.router.in_class(class), scan.requests().count());
        let mut next_index = 0;
        while let Some(part) = scan.parts.get(next_index) {
            let index = next_index;
            next_index += 1;
            let Some(first) = part.spans.front().filter(|_| part.request.is_none() && !part.is_declined) else {
                continue;
            };
            let target =
                if scan.reverse { Target::Before(first.end.clone()) } else { Target::Key(first.start.clone()) };
            let (start, mut bytes_max, mut kept_max) = (first.start.clone(), limits.bytes_max, u64::MAX);
            if !is_next(index, part) {
                if part.has_large_rows {
                    continue;
                }
                if !part.has_started {
                    let for_spans = FIRST_AHEAD_SPAN_BYTES * part.spans.len() as u64;
                    bytes_max = for_spans.clamp(bytes_max.div_ceil(CONCURRENT_PARTS as u64), bytes_max);
                }
                kept_max = bytes_max.saturating_add(limits.bytes_max.max(AHEAD_EXCESS_BYTES));
                ahead_bytes += bytes_max;
                if ahead_bytes > limits.ahead_bytes || in_flight >= CONCURRENT_PARTS {
                    break;
                }
            }
            // If the lookup fails, the request repeats it and reports the error.
            if (limits.ahead_bytes > 0 || scan.program.is_some())
                && let Ok(owner) = router.find(&target, deadline).await
            {
                scan.divide_part(index, far_end(&owner.span, scan.reverse));
            }
            let seq = self.writes.next_seq();
            let mut header = self.header(&start, seq, wait)?;
            // With bounded staleness, replicas would otherwise choose a later timestamp every time.
            header.can_forward &= may_forward && !(header.historical && scan.parts[index].has_started);
            let (spans, own_writes) = next_spans(self.writes.buffer(), &scan.parts[index], scan.reverse);
            self.timestamps.lower_limit(&mut header, &spans);
            let processing = scan.program.clone().map(|program| Processing {
                program,
                own_writes: own_writes.clone(),
                input_bytes_max: limits.bytes_max.saturating_mul(chunks),
            });
            let empty_responses = scan.parts[index].empty_responses;
            // Buffered deletions could leave fewer rows of a span than the limit, although its rest was skipped.
            let span_rows_max = if own_writes.is_empty() { limits.span_rows_max } else { 0 };
            let span_rows_max = grown_limit(span_rows_max, empty_responses);
            let (reverse, read) = (scan.reverse, header.read);
            let rows_max = grown_limit(limits.rows_max, empty_responses);
            let is_continued = scan.parts[index].has_started;
            let request = ScanMany { spans, reverse, rows_max, span_rows_max, bytes_max, is_continued, processing };
            let sending = Box::pin(send(router.clone(), target, header, request, kept_max, deadline));
            let part = &mut scan.parts[index];
            part.request = Some(Request { read, bytes_max, own_writes, is_inherited: false, sending, response: None });
            part.has_started = true;
            in_flight += 1;
        }
        Ok(())
    }
}

/// Returns the spans for the next request of `part`, and the buffered writes in them.
fn next_spans(buffer: &WriteBuffer, part: &Part, reverse: bool) -> (Vec<KeySpan>, Vec<Mutation>) {
    let (mut spans, mut writes, mut bytes) = (Vec::new(), Vec::<Mutation>::new(), 0);
    for span in part.spans.iter().take(SPANS_MAX) {
        if bytes >= REQUEST_BYTES {
            break;
        }
        let mut span = span.clone();
        bytes += span.start.as_bytes().len() + span.end.as_bytes().len();
        let mut own: Vec<_> = buffer.newest_in(&span).collect();
        if reverse {
            own.reverse();
        }
        for (key, value) in own {
            writes.push((key.clone(), value.cloned()));
            bytes += write_bytes(key, value);
            if bytes >= REQUEST_BYTES {
                span =
                    if reverse { KeySpan { start: key.clone(), ..span } } else { KeySpan { end: key.next(), ..span } };
                break;
            }
        }
        spans.push(span);
    }
    (spans, writes)
}

/// Polls the requests of `scan`. Returns how many have their response, and how many do not.
fn poll_all(scan: &mut SpanScan, context: &mut Context<'_>) -> (usize, usize) {
    scan.requests().fold(
        (0, 0),
        |(arrived, pending), request| {
            if request.poll(context) { (arrived + 1, pending) } else { (arrived, pending + 1) }
        },
    )
}

/// Sends the part of `request` that lies in the range at `target`, which is where its spans begin. Drops a response
/// of more than `kept_max` bytes.
async fn send(
    router: Router,
    target: Target,
    header: TxnHeader,
    request: ScanMany,
    kept_max: u64,
    deadline: Duration,
) -> Response {
    let mut end = Key::MIN;
    let build = |owner: &RangeDescriptor| {
        let spans: Vec<_> = request.spans.iter().map_while(|span| owner.span.intersection(span)).collect();
        let Some(last) = spans.last() else {
            let message = "the range was split".to_owned();
            return Action::Reject(KvError::Unavailable { range: Some(owner.range), message });
        };
        end = far_end(last, request.reverse).clone();
        let mut processing = request.processing.clone();
        processing.iter_mut().for_each(|processing| processing.own_writes.retain(|(key, _)| owner.span.contains(key)));
        let op = TxnOp::ScanMany(Box::new(ScanMany { spans, processing, ..request }));
        Action::Send(Command::Txn { header: Box::new(header.clone()), op })
    };
    let (reply, _) = router.send(&target, deadline, build).await?;
    let bytes = match &reply.reply {
        Reply::Txn { result: TxnOpResult::Scanned(scanned), .. } => scanned.output.size_bytes() as u64,
        _ => 0,
    };
    Ok((bytes <= kept_max).then_some((reply, end)))
}
