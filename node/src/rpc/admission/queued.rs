//! Admission for clients that do not retry, such as those of etcd (docs/design/adr/0124-clients-that-wait-or-leave.md).
//!
//! A request that finds no free slot waits in its user's queue. It also waits while that user's unsent responses exceed
//! its share, because small responses are never dropped.

use std::sync::Arc;
use std::time::Duration;

use flotilla_types::budget::Reservation;
use tonic::{Request, Status};

use super::{Admission, Method, Unauthorized, too_many_requests};
use crate::auth::Principal;
use crate::rpc::buffers::Rpc;

/// The longest time for which a request or a login waits in queues if its client has set no deadline.
pub(crate) const QUEUE_TIMEOUT: Duration = Duration::from_secs(60);

impl Admission {
    /// Like [`Self::admit_kv`], but waits up to `timeout` for a slot.
    pub(crate) async fn admit_queued<M: Sync>(
        &self,
        method: Method,
        request: &Request<M>,
        rpc: &Rpc,
        timeout: Duration,
    ) -> Result<Unauthorized, Status> {
        let slot = self.wait_for_slot(rpc, timeout).await?;
        let (principal, router) = (Principal::of(request)?, self.kv_router()?);
        Ok(Unauthorized::new(self.admitted(method, request, (principal, router, rpc.memory.clone()), slot)))
    }

    /// Like [`Self::admit_stream`], but waits for a slot for the work that opening the stream takes.
    pub(crate) async fn admit_queued_stream<M: Sync>(
        &self,
        request: &Request<M>,
        rpc: &Rpc,
    ) -> Result<Unauthorized, Status> {
        drop(self.wait_for_slot(rpc, QUEUE_TIMEOUT).await?);
        self.admit_watcher(request, Duration::ZERO).map(|(unauthorized, _)| unauthorized)
    }

    async fn wait_for_slot(&self, rpc: &Rpc, timeout: Duration) -> Result<Reservation, Status> {
        let (memory, queue) = (&rpc.memory, rpc.memory.slot_queue());
        let slots = self.slots(memory);
        if queue.is_empty()
            && !memory.is_overdrawn()
            && let Some(slot) = self.limiter.acquire_one(slots)
        {
            return Ok(slot);
        }
        if !rpc.may_wait() {
            // Its memory is released sooner if it overtakes the others.
            return self.limiter.acquire_one(slots).ok_or_else(too_many_requests);
        }
        metrics::counter!("flotilla_requests_queued_total").increment(1);
        let (limiter, memory, slots) = (Arc::clone(&self.limiter), memory.clone(), slots.clone());
        let acquire = move || if memory.is_overdrawn() { None } else { limiter.acquire_one(&slots) };
        Box::pin(tokio::time::timeout(timeout, queue.wait(acquire))).await.map_err(|_| too_many_requests())
    }
}
