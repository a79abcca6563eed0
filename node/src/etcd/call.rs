//! The steps that the handlers of single requests share: decoding, admission, the deadline, the memory for the
//! response, and the second attempt after a denial.
//!
//! etcd's clients do not retry after `too many requests`, so a request waits for its slot and for its memory. The waits
//! count against the client's deadline. Without one, they may take [`QUEUE_TIMEOUT`] in addition to etcd's timeout.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_etcd::protocol::alarm_request::AlarmAction;
use flotilla_etcd::protocol::{AlarmRequest, AlarmResponse, AuthenticateRequest, AuthenticateResponse};
use flotilla_etcd::{Endpoint, EtcdError, REQUEST_TIMEOUT, SMALL_RESULT_BYTES_MAX, Session};
use flotilla_proto::v1::LoginRequest;
use flotilla_types::budget::Reservation;
use hyper::Response;
use prost::Message;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Status};

use super::EtcdPort;
use super::status::{etcd_status, not_admitted, not_received, unavailable, unimplemented};
use crate::auth::{EtcdCaller, EtcdStream, Principal};
use crate::listener::ConnectionInfo;
use crate::rpc::{Admitted, Method, QUEUE_TIMEOUT, RequestBody, Rpc, SMALL_BYTES, client_timeout, single_response};

/// The longest time for which a request may keep its admission slot, whatever its client allows.
const TIMEOUT_MAX: Duration = Duration::from_secs(300);
/// etcd's limit on a gRPC message. It is above the limit on a request, which has an error of its own.
const MESSAGE_BYTES_MAX: usize = 2 << 20;

pub(super) type CallResult = Result<Response<Body>, Status>;

/// A request that has passed the rule of its path.
pub(super) struct Call {
    pub(super) port: Arc<EtcdPort>,
    pub(super) head: Request<()>,
    body: RequestBody,
    rpc: Arc<Rpc>,
    /// See [`RequestBody::wait_for_upload`].
    upload: Option<Reservation>,
}

impl Call {
    pub(super) fn new(port: Arc<EtcdPort>, request: hyper::Request<RequestBody>, rpc: Arc<Rpc>) -> Self {
        let (head, body) = request.into_parts();
        let head = Request::from_parts(MetadataMap::from_headers(head.headers), head.extensions, ());
        Self { port, head, body, rpc, upload: None }
    }

    pub(super) fn is_secure(&self) -> bool {
        self.head.extensions().get::<Arc<ConnectionInfo>>().is_none_or(|connection| connection.secure)
    }

    /// Returns whether the client prefers an error to waiting while the keyspace is unavailable.
    pub(super) fn requires_leader(&self) -> bool {
        self.head.metadata().get("hasleader").is_some_and(|value| value == "true")
    }

    pub(super) fn endpoint(&self) -> Result<&Endpoint, Status> {
        self.port.endpoint(self.requires_leader()).map_err(etcd_status)
    }

    /// Receives the only message of the request.
    pub(super) async fn receive(&mut self) -> Result<Bytes, Status> {
        self.upload = self.body.wait_for_upload(QUEUE_TIMEOUT).await.map_err(not_received)?;
        let message = self.body.single_message().await.map_err(not_received)?;
        if message.len() > MESSAGE_BYTES_MAX {
            let text = format!("grpc: received message larger than max ({} vs. {MESSAGE_BYTES_MAX})", message.len());
            return Err(Status::resource_exhausted(text));
        }
        Ok(message)
    }

    /// Runs a request that has a deadline, in a slot for requests in flight. `is_read` says whether it may be repeated.
    pub(super) async fn unary<M: Message + Default, R: Message, F: Future<Output = Result<R, EtcdError>>>(
        mut self,
        method: Method,
        is_read: fn(&M) -> bool,
        handle: impl Fn(Session, M, Duration) -> F,
    ) -> CallResult {
        let message = self.receive().await?;
        let (admission, endpoint) = (&self.port.admission, self.endpoint()?);
        let given = client_timeout(self.head.metadata());
        let timeout = given.map_or(QUEUE_TIMEOUT, |_| admission.effective_timeout(given).min(TIMEOUT_MAX));
        let until = endpoint.mono() + timeout;
        let slot = admission.admit_queued(method, &self.head, &self.rpc, timeout).await.map_err(not_admitted)?;
        let attempt = |session: Session, request| {
            let deadline = if given.is_some() { until } else { endpoint.mono() + REQUEST_TIMEOUT };
            handle(session.queued(Arc::<Rpc>::clone(&self.rpc), until), request, deadline)
        };
        let work = pin!(self.run(endpoint, slot.principal(), message, (is_read, until), attempt));
        let result = slot.traced(method.name()).run_unlogged(work).await;
        // The RPC lasts until its client has read the response.
        self.rpc.release_response_memory();
        result
    }

    /// Runs a request that waits for other clients without a time limit, in a slot for watchers.
    pub(super) async fn waiting<M: Message + Default, R: Message, F: Future<Output = Result<R, EtcdError>>>(
        mut self,
        handle: impl Fn(Session, M) -> F,
    ) -> CallResult {
        let message = self.receive().await?;
        let (endpoint, admitted) = (self.endpoint()?, self.admit_waiting().await?);
        let work = pin!(self.run(endpoint, &admitted.principal, message, (|_| false, Duration::ZERO), handle));
        let work = admitted.traced(Method::EtcdOther.name()).run_unlogged(work);
        self.port.admission.wait(&admitted, &EtcdStream, work).await?
    }

    pub(super) async fn admit_waiting(&self) -> Result<Admitted, Status> {
        let admitted = self.port.admission.admit_queued_stream(&self.head, &self.rpc).await;
        admitted.map_err(unavailable)?.into_authorized(&EtcdStream).await
    }

    /// Runs `attempt`. A denied request has had no effect, and is repeated once the catalog has been read again, so
    /// that a new grant works on all nodes at once. A read whose response does not fit waits for memory until `until`
    /// without its result, and is repeated.
    async fn run<M: Message + Default, R: Message, F: Future<Output = Result<R, EtcdError>>>(
        &self,
        endpoint: &Endpoint,
        principal: &Principal,
        message: Bytes,
        (is_read, until): (fn(&M) -> bool, Duration),
        attempt: impl Fn(Session, M) -> F,
    ) -> CallResult {
        let mut is_last = false;
        loop {
            let caller = EtcdCaller { principal: principal.clone(), consumer: principal.consumer(), audits: is_last };
            let request = decode(message.clone())?;
            let may_repeat = is_read(&request);
            let response = match attempt(endpoint.session(Arc::new(caller)), request).await {
                Ok(response) => response,
                Err(error) if is_last || error != EtcdError::PERMISSION_DENIED => return Err(etcd_status(error)),
                Err(_) => {
                    is_last = true;
                    Box::pin(self.port.admission.context.catalog().refresh()).await;
                    continue;
                }
            };
            let bytes = response.encoded_len();
            if bytes <= SMALL_BYTES {
                return single_response(&response, None);
            }
            let mut memory = self.rpc.take_response_memory();
            if !may_repeat {
                // The write has taken effect. It has reserved memory beforehand, unless its result is small.
                let fits = bytes <= SMALL_RESULT_BYTES_MAX.max(memory.bytes());
                return single_response(&response, fits.then_some(memory));
            }
            if memory.try_hold_bulk(bytes) {
                return single_response(&response, Some(memory));
            }
            drop((response, memory));
            let reserved = Box::pin(self.rpc.reserve_response(bytes));
            if tokio::time::timeout(until.saturating_sub(endpoint.mono()), reserved).await != Ok(true) {
                return Err(etcd_status(EtcdError::TOO_MANY_REQUESTS));
            }
        }
    }

    /// Responds from the memory of this process. That needs no admission slot, which a client without credentials
    /// must not get.
    pub(super) async fn local<M: Message + Default, R: Message>(
        mut self,
        respond: impl FnOnce(&Endpoint, M) -> Result<R, Status>,
    ) -> CallResult {
        let message = self.receive().await?;
        single_response(&respond(self.endpoint()?, decode(message)?)?, None)
    }

    pub(super) fn alarm(self) -> impl Future<Output = CallResult> {
        self.local(|endpoint, request: AlarmRequest| match request.action() {
            AlarmAction::Activate => Err(unimplemented("/etcdserverpb.Maintenance/Alarm")),
            AlarmAction::Get | AlarmAction::Deactivate => {
                Ok(AlarmResponse { header: Some(endpoint.header()), alarms: Vec::new() })
            }
        })
    }

    /// Exchanges a password for a token, with the throttling and the audit log of `flotilla.v1.Auth/Login`.
    pub(super) async fn authenticate(mut self) -> CallResult {
        use flotilla_etcd::Code::{FailedPrecondition, InvalidArgument};
        let AuthenticateRequest { name, password } = decode(self.receive().await?)?;
        if !self.is_secure() {
            let text = "etcdserver: authentication is not enabled";
            return Err(etcd_status(EtcdError::rejected(FailedPrecondition, text)));
        }
        let header = Some(self.endpoint()?.header());
        let login = self.port.auth.log_in_to_etcd(self.head.map(|()| LoginRequest { user: name, password })).await;
        let login = login.map_err(|status| match status.code() {
            Code::Unauthenticated | Code::InvalidArgument => {
                let text = "etcdserver: authentication failed, invalid user ID or password";
                etcd_status(EtcdError::rejected(InvalidArgument, text))
            }
            _ => status,
        })?;
        single_response(&AuthenticateResponse { header, token: login.token }, None)
    }
}

pub(super) fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| Status::invalid_argument(format!("cannot decode the request: {error}")))
}
