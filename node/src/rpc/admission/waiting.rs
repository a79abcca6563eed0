//! Admission of the requests that spend most of their time waiting: streams of changes, and requests with `wait_ms`.
//!
//! They use almost no CPU, so they count against `--watchers-max` instead of the limit on requests in flight, and are
//! left out of the latency metrics. Because they last long, a shutdown or a revocation interrupts them.

use std::future::pending;
use std::time::Duration;

use flotilla_types::budget::Reservation;
use futures::stream::{self, Stream, StreamExt as _};
use metrics::Gauge;
use prost::Message;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::{Admission, Admitted, Slot, Unauthorized, client_timeout, not_serving, too_many_requests};
use crate::auth::{Operation, Principal};
use crate::rpc::buffers::{Unbuffered, exhausted, unbuffered_response};
use crate::rpc::status::{denial_status, overloaded};
use crate::rpc::trace::traceparent;

/// Maximum value of `wait_ms`.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// Maximum part of a client's timeout that is reserved for the reads and writes after a wait.
const WORK_MARGIN_MAX: Duration = Duration::from_secs(1);
/// The time that a request gets at shutdown to finish a write. An interrupted claim would cost its tasks an attempt.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(200);
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The slot of one stream or waiting request. Dropping it releases the slot.
pub(super) struct WaitingSlot {
    _permit: Reservation,
    count: Gauge,
}

impl Drop for WaitingSlot {
    fn drop(&mut self) {
        self.count.decrement(1);
    }
}

impl Admission {
    /// Admits a request for a stream of changes. Its deadline applies only to opening the stream.
    pub(crate) fn admit_stream<M>(&self, request: &Request<M>) -> Result<Unauthorized, Status> {
        self.admit_waiting(request, Duration::ZERO).map(|(unauthorized, _)| unauthorized)
    }

    /// Admits a request that may wait for `wait`, which extends the node's default timeout but not the client's. Also
    /// returns the end of the wait on the router's monotonic clock.
    pub(crate) fn admit_waiting<M>(
        &self,
        request: &Request<M>,
        wait: Duration,
    ) -> Result<(Unauthorized, Duration), Status> {
        let memory = self.client_memory(request, &Principal::of(request)?);
        // The request does some work before it waits, so an overloaded node rejects it like any other.
        if self.limiter.acquire_one(self.slots(&memory)).is_none() {
            return Err(too_many_requests());
        }
        self.admit_watcher(request, wait)
    }

    /// Continues [`Self::admit_waiting`] for a request that has found the node not overloaded.
    pub(super) fn admit_watcher<M>(
        &self,
        request: &Request<M>,
        wait: Duration,
    ) -> Result<(Unauthorized, Duration), Status> {
        let (principal, router) = (Principal::of(request)?, self.kv_router()?);
        let memory = self.client_memory(request, &principal);
        let full = |cause| {
            overloaded(&format!("too many watches and waiting requests, {cause} (--watchers-max)"), RETRY_AFTER)
        };
        let permit = self.waiting.share(memory.consumer()).try_reserve(1).map_err(full)?;
        self.metrics.waiting.increment(1);
        let slot = Slot::Waiting { _slot: WaitingSlot { _permit: permit, count: self.metrics.waiting.clone() } };
        let (wait, given) = (wait.min(WAIT_MAX), client_timeout(request.metadata()));
        let timeout = self.effective_timeout(given);
        let (wait, timeout) = match given {
            Some(_) => (wait.min(timeout - (timeout / 4).min(WORK_MARGIN_MAX)), timeout),
            None => (wait, wait + timeout),
        };
        let (now, traceparent) = (router.clock().mono(), traceparent(request.metadata()));
        let admitted = Admitted { router, principal, memory, deadline: now + timeout, traceparent, _slot: Some(slot) };
        Ok((Unauthorized::new(admitted), now + wait))
    }

    /// Runs `work`, and returns its result if the user may still execute `operation` then. Drops it and fails if the
    /// user loses that right earlier, or if the node shuts down.
    pub(crate) async fn wait<T>(
        &self,
        admitted: &Admitted,
        operation: &impl Operation,
        work: impl Future<Output = T>,
    ) -> Result<T, Status> {
        let shutdown = async {
            self.stop.cancelled().await;
            tokio::time::sleep(SHUTDOWN_GRACE).await;
        };
        let result = tokio::select! {
            biased;
            result = work => result,
            denial = admitted.principal.access_lost(operation) => return Err(denial_status(&denial)),
            () = shutdown => return Err(not_serving("node is shutting down")),
        };
        admitted.principal.authorize(operation).await.map_err(|denial| denial_status(&denial))?;
        Ok(result)
    }

    /// Combines [`Self::while_memory_lasts`] and [`Self::interruptible_stream`].
    pub(crate) fn stream<M: Message + 'static>(
        &self,
        admitted: Admitted,
        operation: impl Operation + Send + 'static,
        messages: impl Stream<Item = Result<M, Status>> + Send + 'static,
    ) -> Response<Unbuffered<M>> {
        let messages = self.while_memory_lasts(&admitted, messages, exhausted);
        self.interruptible_stream(admitted, operation, messages)
    }

    /// Polls `messages` only while there is memory to send one. Fails with `no_memory` after a request's timeout.
    pub(crate) fn while_memory_lasts<M, S: Stream<Item = Result<M, Status>>>(
        &self,
        admitted: &Admitted,
        messages: S,
        no_memory: fn() -> Status,
    ) -> impl Stream<Item = Result<M, Status>> + use<M, S> {
        let timeout = self.config.timeout;
        stream::try_unfold((Box::pin(messages), admitted.memory.clone()), move |(mut messages, memory)| async move {
            let message = memory.when_available(messages.next(), timeout).await.ok_or_else(no_memory)?.transpose()?;
            Ok(message.map(|message| (message, (messages, memory))))
        })
    }

    /// Builds a response that streams `messages`. It fails when the user may no longer execute `operation`, and when
    /// the node shuts down or begins to drain.
    pub(crate) fn interruptible_stream<M: Message + 'static>(
        &self,
        admitted: Admitted,
        operation: impl Operation + Send + 'static,
        messages: impl Stream<Item = Result<M, Status>> + Send + 'static,
    ) -> Response<Unbuffered<M>> {
        let stop = self.stop.child_token();
        let draining = self.context.lifecycle().map(|lifecycle| lifecycle.watch_draining());
        let interrupted = Box::pin(async move {
            let status = tokio::select! {
                biased;
                denial = admitted.principal.access_lost(&operation) => denial_status(&denial),
                () = stop.cancelled() => not_serving("node is shutting down"),
                () = drain_begins(draining) => not_serving("node is draining"),
            };
            // The stream holds its slot until here.
            drop(admitted);
            status
        });
        let start = (Box::pin(messages), interrupted);
        unbuffered_response(stream::try_unfold(start, |(mut messages, mut interrupted)| async move {
            let message = tokio::select! {
                // No message is sent after a revocation.
                biased;
                status = &mut interrupted => return Err(status),
                message = messages.next() => message.transpose()?,
            };
            Ok(message.map(|message| (message, (messages, interrupted))))
        }))
    }
}

/// Waits for the start of the next drain. A draining node still serves new streams, as it serves other requests,
/// because their clients may know no other node.
async fn drain_begins(draining: Option<watch::Receiver<bool>>) {
    let Some(mut draining) = draining else { return pending().await };
    for expected in [false, true] {
        if draining.wait_for(|is_draining| *is_draining == expected).await.is_err() {
            return pending().await;
        }
    }
}
