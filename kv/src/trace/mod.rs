//! Records what the router does for one request, so that a slow request can be explained.
//!
//! [`Trace::collect`] puts a trace into a thread-local variable for the duration of each poll of the request's future,
//! and the router's retry loop (router/send/) adds to it. This needs no allocation and no extra parameter. Work in
//! other tasks, such as heartbeats and lock cleanup, is not recorded. A trace contains no keys and no values.
//!
//! A [`Trace`] is a summary for the slow request log and `EXPLAIN ANALYZE`, and does not depend on sampling. A request
//! that is sampled for distributed tracing also has a span (span.rs), with a child for each attempt, that is, for each
//! message to a replica. A SQL statement, which sends many requests, adds up their waits in times.rs.

pub(crate) mod span;
pub(crate) mod times;

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use flotilla_types::{
    Command, RangeError, RangeId, Read, Reply, RequestId, Row, StoreId, TxnOp, TxnOpResult, TxnRejection,
};

use self::span::{ChildKind, SharedSpan, current_span};
use crate::SendError;

thread_local! {
    /// The trace of the request that this thread is polling, if any.
    static CURRENT: RefCell<Option<Trace>> = const { RefCell::new(None) };
}

/// A summary of the router's work for one request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Trace {
    /// The id of the request, if it is a write.
    pub request_id: Option<RequestId>,
    /// The number of messages that were sent to replicas, including range lookups and retries.
    pub attempts: u32,
    /// The size of the rows in all responses, in bytes. For a scan with a pushed-down program, the size of its output.
    pub bytes_received: u64,
    /// The number of keys, mostly deleted ones, that the request's scans stepped over without finding a row.
    pub keys_skipped: u64,
    /// The attempt that took longest.
    pub slowest: Option<Attempt>,
    /// The total time spent in backoff between attempts, and in an admission queue.
    pub backoff: Duration,
    /// Why the latest failed attempt failed, such as `lock_wait` or `no_response`.
    pub last_failure: Option<&'static str>,
}

/// One attempt to execute a command at a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attempt {
    /// The replica's range.
    pub range: RangeId,
    /// The replica's store.
    pub store: StoreId,
    /// The time until the response or the timeout. It includes waits for latches and locks at the replica.
    pub duration: Duration,
}

impl Trace {
    /// Runs `request` and returns its output with its trace. If calls are nested, only the innermost records the work.
    pub async fn collect<F: Future>(mut request: Pin<&mut F>) -> (F::Output, Self) {
        let mut trace = Self::default();
        let output = poll_fn(|context| trace.record(|| request.as_mut().poll(context))).await;
        (output, trace)
    }

    /// Adds the work of one `poll` of a request to this trace, for a caller that needs it even if the request is
    /// cancelled.
    pub fn record<T>(&mut self, poll: impl FnOnce() -> T) -> T {
        let outer = CURRENT.replace(Some(*self));
        let polled = poll();
        *self = CURRENT.replace(outer).unwrap_or_default();
        polled
    }

    /// Sets the request id of the trace that is being collected, if any.
    pub fn set_request_id(id: RequestId) {
        update(|trace| trace.request_id = Some(id));
    }
}

fn update(change: impl FnOnce(&mut Trace)) {
    CURRENT.with_borrow_mut(|trace| trace.as_mut().map(change));
}

/// Starts the span of an attempt, if its request is sampled.
pub(crate) fn begin_attempt(range: RangeId, store: StoreId, command: &Command) -> Option<SharedSpan> {
    let span = current_span()?.child("kv.attempt", ChildKind::Request)?;
    span.set_number("flotilla.range.id", range.0);
    span.set_number("flotilla.store.id", store.0);
    span.set_text("flotilla.command", command_name(command));
    Some(span)
}

/// Ends the span from [`begin_attempt`], if any, and adds the attempt to the current trace.
pub(crate) fn record_attempt(attempt: Attempt, span: Option<SharedSpan>, error: Option<&SendError>) {
    let failure = error.map(failure_name);
    if let Some(span) = span {
        span.finish(failure);
    }
    let Attempt { range, store, duration } = attempt;
    tracing::debug!(target: "request", %range, %store, ?duration, failure, "attempt finished");
    update(|trace| {
        trace.attempts = trace.attempts.saturating_add(1);
        trace.last_failure = failure.or(trace.last_failure);
        if trace.slowest.is_none_or(|slowest| slowest.duration < duration) {
            trace.slowest = Some(attempt);
        }
    });
}

pub(crate) fn record_reply(reply: &Reply) {
    update(|trace| {
        let (bytes, skipped) = match reply {
            Reply::Get(row) | Reply::Txn { result: TxnOpResult::Row(row), .. } => {
                (row.as_ref().map_or(0, Row::size_bytes), 0)
            }
            Reply::Scan(found) | Reply::Txn { result: TxnOpResult::Rows(found), .. } => {
                (found.rows.iter().map(Row::size_bytes).sum(), found.skipped)
            }
            Reply::Txn { result: TxnOpResult::Scanned(found), .. } => (found.output.size_bytes() as u64, found.skipped),
            _ => (0, 0),
        };
        trace.bytes_received += bytes;
        trace.keys_skipped += skipped;
    });
}

pub(crate) fn record_backoff(duration: Duration) {
    update(|trace| trace.backoff += duration);
}

const fn command_name(command: &Command) -> &'static str {
    match command {
        Command::Read { read: Read::Get { .. }, .. } => "get",
        Command::Read { read: Read::Scan { .. }, .. } => "scan",
        Command::Read { .. } => "read",
        Command::Write { .. } => "write",
        Command::Txn { op, .. } => match op {
            TxnOp::Get { .. } | TxnOp::GetMany { .. } => "txn.get",
            TxnOp::Scan { .. } | TxnOp::ScanMany(_) => "txn.scan",
            TxnOp::Write { .. }
            | TxnOp::Batch { .. }
            | TxnOp::CompareAndSet { .. }
            | TxnOp::Increment(_)
            | TxnOp::DeleteRange { .. } => "txn.write",
            TxnOp::Refresh { .. } => "txn.refresh",
            TxnOp::Commit(_) => "txn.commit",
            _ => "txn.other",
        },
        Command::Record(_) => "txn.record",
        Command::Resolve(_) => "resolve",
        Command::Admin(_) => "admin",
        Command::Feed(_) => "feed",
        Command::Restore { .. } => "restore",
        Command::Bulk(_) => "bulk",
    }
}

const fn failure_name(error: &SendError) -> &'static str {
    match error {
        SendError::NotSent(_) => "not_connected",
        SendError::Lost(_) => "no_response",
        SendError::Range(error) => error_class(error),
    }
}

/// Classifies an error for logs and spans. Its message is not used, because that may quote a key.
#[must_use]
pub const fn error_class(error: &RangeError) -> &'static str {
    match error {
        RangeError::NotLeaseholder { .. } => "not_leaseholder",
        RangeError::RangeNotFound { .. } | RangeError::RangeMismatch { .. } => "range_moved",
        RangeError::StoreNotServing { .. } => "store_not_serving",
        RangeError::RangeUnavailable { .. } => "range_unavailable",
        RangeError::Overloaded { .. } => "overloaded",
        // Proposed to Raft, but not known to be committed. The command may still take effect.
        RangeError::Ambiguous { .. } => "not_committed",
        // The deadline expired while the command waited at the replica, before it was proposed.
        RangeError::DeadlineExceeded { .. } => "queued",
        RangeError::Txn(TxnRejection::LockTimeout(_) | TxnRejection::LockHeld(_) | TxnRejection::Deadlock(_)) => {
            "lock_wait"
        }
        RangeError::Txn(_) | RangeError::Uncertain { .. } => "conflict",
        _ => "rejected",
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::channel::oneshot;
    use futures::executor::block_on;
    use futures::future::join;

    use super::*;

    #[test]
    fn interleaved_requests_have_separate_traces() {
        let attempt = |n| Attempt { range: RangeId(n), store: StoreId(1), duration: Duration::from_secs(n) };
        let (resume, resumed) = oneshot::channel();
        let first = pin!(async {
            record_attempt(attempt(2), None, Some(&SendError::Lost(String::new())));
            resumed.await.unwrap();
            record_attempt(attempt(1), None, None);
        });
        let second = pin!(async {
            record_backoff(Duration::from_secs(3));
            resume.send(()).unwrap();
        });
        let (((), first), ((), second)) = block_on(join(Trace::collect(first), Trace::collect(second)));
        let (slowest, last_failure) = (Some(attempt(2)), Some("no_response"));
        assert_eq!(first, Trace { attempts: 2, slowest, last_failure, ..Trace::default() });
        assert_eq!(second, Trace { backoff: Duration::from_secs(3), ..Trace::default() });
        assert_eq!(CURRENT.take(), None);
    }
}
