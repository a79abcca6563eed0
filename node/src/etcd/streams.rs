//! The handlers of streams. Each holds a slot for watchers, and ends with `UNAVAILABLE` when the node drains or stops.
//!
//! No task runs for a stream: it advances only while HTTP/2 can send its next response. A client that stops reading
//! therefore costs no work and holds up nobody, until the stall timeout ends its stream.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use flotilla_etcd::protocol::watch_request::RequestUnion;
use flotilla_etcd::protocol::{LeaderRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, WatchRequest};
use flotilla_etcd::{Access, Caller as _, Endpoint, EtcdError, KeyRange, REQUEST_TIMEOUT, Session};
use futures::stream::{self, BoxStream, Stream, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use prost::Message;
use tonic::Status;

use super::call::{Call, CallResult, decode};
use super::status::etcd_status;
use crate::auth::{EtcdCaller, EtcdStream};
use crate::rpc::{Admitted, Decoded, Messages, Reservation, into_http_response};
use crate::system::CatalogCache;

/// The number of keepalives of one stream that run concurrently. A client sends those of all its leases on one stream.
const KEEP_ALIVES_IN_FLIGHT: usize = 64;

pub(super) async fn watch(call: Call) -> CallResult {
    let (client, admitted) = Client::admit(&call).await?;
    let requires_leader = call.requires_leader();
    let responses = duplex(&call, |requests: BoxStream<'static, WatchRequest>| {
        let session = client.session();
        let requests = requests.then(move |request| {
            let client = client.clone();
            async move {
                if let Some(RequestUnion::CreateRequest(create)) = &request.request_union {
                    client.refresh_unless_readable(KeyRange::of(&create.key, &create.range_end)).await;
                }
                request
            }
        });
        session.watch(requests.boxed(), requires_leader)
    })?;
    respond(&call, admitted, responses)
}

pub(super) async fn keep_alive(call: Call) -> CallResult {
    let (client, admitted) = Client::admit(&call).await?;
    let responses = duplex(&call, |requests: BoxStream<'static, LeaseKeepAliveRequest>| {
        let renewals = requests.map(move |request| client.clone().keep_alive(request));
        renewals.buffered(KEEP_ALIVES_IN_FLIGHT).boxed()
    })?;
    // The responses are tiny, and leases would expire while they waited for memory.
    Ok(into_http_response(call.port.admission.interruptible_stream(admitted, EtcdStream, responses)))
}

pub(super) async fn observe(mut call: Call) -> CallResult {
    let request: LeaderRequest = decode(call.receive().await?)?;
    let (client, admitted) = Client::admit(&call).await?;
    client.refresh_unless_readable(KeyRange::prefix(&[&request.name[..], b"/"].concat())).await;
    respond(&call, admitted, client.session().observe(request).map_err(etcd_status))
}

fn respond<R: Message + 'static>(
    call: &Call,
    admitted: Admitted,
    responses: impl Stream<Item = Result<R, Status>> + Send + 'static,
) -> CallResult {
    // etcd's clients reopen a stream only after `UNAVAILABLE`.
    let no_memory =
        || Status::unavailable("etcdserver: this user's memory for responses is used up (--request-memory)");
    let responses = call.port.admission.while_memory_lasts(&admitted, responses, no_memory);
    Ok(into_http_response(call.port.admission.interruptible_stream(admitted, EtcdStream, responses)))
}

/// The client of one stream.
#[derive(Clone)]
struct Client {
    endpoint: Endpoint,
    caller: Arc<EtcdCaller>,
    catalog: Arc<CatalogCache>,
}

impl Client {
    async fn admit(call: &Call) -> Result<(Self, Admitted), Status> {
        let (endpoint, admitted) = (call.endpoint()?.clone(), call.admit_waiting().await?);
        let (principal, consumer) = (admitted.principal.clone(), admitted.memory.consumer().clone());
        let caller = Arc::new(EtcdCaller { principal, consumer, audits: true });
        Ok((Self { endpoint, caller, catalog: Arc::clone(call.port.admission.context.catalog()) }, admitted))
    }

    fn session(&self) -> Session {
        self.endpoint.session(Arc::<EtcdCaller>::clone(&self.caller))
    }

    /// Reports a lease that the user may not renew as expired. An error would end the stream for all its leases, and
    /// another user could cause one by taking the id of a lease that has expired.
    async fn keep_alive(self, request: LeaseKeepAliveRequest) -> Result<LeaseKeepAliveResponse, EtcdError> {
        let (session, deadline) = (self.session(), self.endpoint.mono() + REQUEST_TIMEOUT);
        let mut is_last = false;
        loop {
            let result = session.lease_keep_alive(request, deadline).await;
            if result != Err(EtcdError::PERMISSION_DENIED) {
                return result;
            }
            if std::mem::replace(&mut is_last, true) {
                return Ok(LeaseKeepAliveResponse { header: Some(self.endpoint.header()), id: request.id, ttl: 0 });
            }
            // Another node may have attached a key under a grant that this one does not know yet.
            Box::pin(self.catalog.refresh()).await;
            self.caller.check_any(Access::Write, &self.endpoint.keyspace().grant_span(&KeyRange::ALL))?;
        }
    }

    /// Reads the catalog again if the session would deny reading `range`, so that a new grant works at once.
    async fn refresh_unless_readable(&self, range: KeyRange) {
        if !self.caller.allows(Access::Read, &self.endpoint.keyspace().grant_span(&range)) {
            Box::pin(self.catalog.refresh()).await;
        }
    }
}

/// Passes the requests of `call` to `serve`, and returns its responses. They end early if a request cannot be received.
fn duplex<M: Message + Default + 'static, R, S>(
    call: &Call,
    serve: S,
) -> Result<BoxStream<'static, Result<R, Status>>, Status>
where
    R: 'static,
    S: FnOnce(BoxStream<'static, M>) -> BoxStream<'static, Result<R, EtcdError>>,
{
    let messages = Messages::from_extensions(call.head.extensions())?;
    let requests = Arc::new(Mutex::new(Requests { messages, memory: Vec::new(), error: None }));
    let shared = Arc::clone(&requests);
    let mut responses = serve(stream::poll_fn(move |context| shared.lock().poll_next(context)).boxed());
    let responses = stream::poll_fn(move |context| {
        let response = responses.poll_next_unpin(context);
        let mut requests = requests.lock();
        if let Some(status) = requests.error.take() {
            return Poll::Ready(Some(Err(status)));
        }
        if response.is_ready() {
            requests.memory.clear();
            requests.messages.set_unread();
        }
        response.map_err(etcd_status)
    });
    Ok(responses.boxed())
}

/// The receiving half of a stream. Only the task of the response uses it, so its lock is never contended.
struct Requests<M> {
    messages: Messages<M>,
    /// Covers the large requests that have arrived since the last response.
    memory: Vec<Reservation>,
    error: Option<Status>,
}

impl<M: Message + Default> Requests<M> {
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<M>> {
        match ready!(self.messages.poll_next_unpin(context)) {
            Some(Ok(Decoded { message, memory, is_admitted: true, .. })) => {
                self.memory.extend(memory);
                return Poll::Ready(Some(message));
            }
            Some(Ok(_)) => self.error = Some(etcd_status(EtcdError::TOO_MANY_REQUESTS)),
            Some(Err(status)) => self.error = Some(status),
            None => {}
        }
        Poll::Ready(None)
    }
}
