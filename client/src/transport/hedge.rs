//! The attempts of one request that the retry loop no longer waits for, and the record of how its attempts failed.
//!
//! When an attempt is overdue, the loop starts the next one but does not cancel it (a *hedged request*; Dean and
//! Barroso, "The Tail at Scale", 2013). The first success counts. Starting the next attempt too early therefore sends a
//! duplicate, but never fails the request. The number of overdue attempts is small: each has a timeout, and the wait
//! before the next doubles.

use std::future::poll_fn;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use super::failure::Failure;
use super::pool::{Connections, Node};
use crate::error::Error;

/// The successful result of a request.
pub(crate) struct Completed<T> {
    pub(crate) response: T,
    /// Whether another attempt may have been applied, or may still be. This only matters if the response reports that
    /// nothing was written, as a failed compare-and-swap does.
    pub(crate) ambiguous: bool,
    /// The node that responded.
    pub(crate) node: Arc<Node>,
    /// The node's connections at the time when the attempt was sent.
    pub(crate) connections: Arc<Connections>,
}

/// An attempt that was sent.
pub(super) struct Sent<F> {
    pub(super) response: Pin<Box<F>>,
    pub(super) node: Arc<Node>,
    pub(super) connections: Arc<Connections>,
}

/// The earlier attempts of a request.
pub(super) struct Attempts<F> {
    overdue: Vec<Sent<F>>,
    /// Whether the request has side effects.
    writes: bool,
    /// Whether an attempt that has ended may have been applied.
    maybe_applied: bool,
    /// An attempt that fails from this time on was ended by the request's deadline.
    cut_off_at: Instant,
    /// The latest rejection, unless its node has failed since.
    rejection: Option<(Arc<Node>, Error)>,
}

impl<T, F: Future<Output = Result<T, Failure>>> Attempts<F> {
    pub(super) const fn new(writes: bool, maybe_applied: bool, cut_off_at: Instant) -> Self {
        Self { overdue: Vec::new(), writes, maybe_applied, cut_off_at, rejection: None }
    }

    /// Returns whether any earlier attempt may have been applied, or may still be.
    pub(super) const fn maybe_applied(&self) -> bool {
        self.maybe_applied || (self.writes && !self.overdue.is_empty())
    }

    /// Keeps waiting for `attempt` in [`Self::beside`] and [`Self::finish`].
    pub(super) fn keep(&mut self, attempt: Sent<F>) {
        self.overdue.push(attempt);
    }

    pub(super) fn record_failure(&mut self, node: &Arc<Node>, failure: &Failure) {
        self.maybe_applied |= self.writes && failure.maybe_applied;
        if matches!(failure.error, Error::Rejected { .. }) {
            self.rejection = Some((Arc::clone(node), failure.error.clone()));
        } else if Instant::now() < self.cut_off_at {
            self.rejection.take_if(|(rejected_by, _)| Arc::ptr_eq(rejected_by, node));
        }
    }

    /// Returns the error that best explains why the request failed. A node's rejection is more informative than a
    /// missing response from another node, or from an attempt that the deadline cut off.
    pub(super) fn best_error(&mut self, last: Error) -> Error {
        match (last, self.rejection.take()) {
            (Error::Unreachable { .. }, Some((_, rejection))) => rejection,
            (last, _) => last,
        }
    }

    /// Returns the result of the request after `attempt` has succeeded.
    pub(super) fn complete(&self, attempt: Sent<F>, response: T) -> Completed<T> {
        attempt.node.mark_healthy();
        Completed { response, ambiguous: self.maybe_applied(), node: attempt.node, connections: attempt.connections }
    }

    /// Runs `work` until it finishes, or until an overdue attempt succeeds.
    pub(super) async fn beside<W: Future>(&mut self, mut work: Pin<&mut W>) -> ControlFlow<Completed<T>, W::Output> {
        poll_fn(|context| match self.poll_overdue(context) {
            Some(completed) => Poll::Ready(ControlFlow::Break(completed)),
            None => work.as_mut().poll(context).map(ControlFlow::Continue),
        })
        .await
    }

    /// Waits until an overdue attempt succeeds, or all have failed.
    pub(super) async fn finish(&mut self) -> Option<Completed<T>> {
        poll_fn(|context| match self.poll_overdue(context) {
            None if !self.overdue.is_empty() => Poll::Pending,
            completed => Poll::Ready(completed),
        })
        .await
    }

    fn poll_overdue(&mut self, context: &mut Context<'_>) -> Option<Completed<T>> {
        for index in (0..self.overdue.len()).rev() {
            let Poll::Ready(outcome) = self.overdue[index].response.as_mut().poll(context) else { continue };
            let attempt = self.overdue.remove(index);
            match outcome {
                Ok(response) => {
                    attempt.node.restore(&attempt.connections);
                    return Some(self.complete(attempt, response));
                }
                Err(failure) => self.record_failure(&attempt.node, &failure),
            }
        }
        None
    }
}
