//! Admission control: the checks that a request passes before it reaches the KV router.
//!
//! [`Admission`] rejects a request if the node is not serving, if its keys or values are too large, or if its user has
//! no free slot for requests in flight (limiter.rs). A guard releases the slot when the request ends. Admission also
//! derives the request's deadline. [`Buffers`] has counted the request's memory before it gets this far. While a store
//! is overloaded, the request then waits in the router's queue ([`Admitted::admit`]).
//!
//! An admitted `Kv` request must still be authorized (authorization.rs). Watches and requests that wait have a limit of
//! their own (waiting.rs). Requests of clients that do not retry wait for a slot (queued.rs).

mod authorization;
mod limiter;
mod queued;
mod waiting;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_coordination::Coordinator;
use flotilla_kv::{FirstAccess, Permit, Router, Trace, WatchConfig};
use flotilla_proto::reason::{EXECUTION_TIMEOUT_HEADER, Reason};
use flotilla_proto::v1::{self, RangeLeader};
use flotilla_system::versions::Versions;
use flotilla_types::budget::{Budget, Consumer, MemoryTotal, Reservation, Share};
use flotilla_types::{BatchOp, Key, KeySpan, Limits, NodeId, RequestId, TraceParent, keys};
use metrics::{Counter, Gauge, Histogram};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

pub(crate) use self::authorization::{Unauthorized, redact};
use self::limiter::ConcurrencyLimiter;
pub(crate) use self::queued::QUEUE_TIMEOUT;
use self::waiting::WaitingSlot;
use super::buffers::{BufferLimits, Buffers, ClientMemory, Rpc};
use super::context::NodeContext;
use super::status::{error_status, kv_status, overloaded, register_error_counters};
use super::trace::{Traced, header, record_request_id, traceparent};
use crate::auth::Principal;

/// Maximum part of a client's timeout that is reserved for delivering the response.
const RESPONSE_MARGIN_MAX: Duration = Duration::from_millis(250);
/// Retry delay suggested to clients when the node is overloaded.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The number of RPCs that may be open beyond those that the limits on requests and watchers allow.
const EXTRA_RPCS: usize = 1024;

/// Limits that admission control enforces.
#[derive(Debug, Clone, Copy)]
pub struct AdmissionConfig {
    /// Maximum sizes of keys, values and requests.
    pub limits: Limits,
    /// Maximum number of requests in flight.
    pub in_flight_max: usize,
    /// Maximum number of streams of changes and of requests that wait.
    pub watchers_max: u32,
    /// Maximum memory of the requests that are being executed, in bytes. It is raised if one user's share would not
    /// hold the largest request. Requests and responses in transit may hold as much again.
    pub in_flight_bytes_max: usize,
    /// Timeout for requests that do not set a deadline.
    pub timeout: Duration,
    /// Time after which a stream is ended if its client stops sending a request or reading a response.
    pub stall_timeout: Duration,
}

impl AdmissionConfig {
    /// Creates the pools for requests and responses. One user's share of each holds the largest message.
    #[must_use]
    pub fn buffers(&self, total: &MemoryTotal) -> Buffers {
        let (request_bytes, message_bytes) = (self.limits.request_bytes, self.limits.message_bytes());
        // An eighth covers the framing of a request and its decoded form.
        let pool = |largest: usize| self.in_flight_bytes_max.max(Budget::limit_for(largest + largest / 8));
        Buffers::new(
            total,
            BufferLimits {
                network_bytes: pool(message_bytes),
                request_bytes: pool(request_bytes),
                // An RPC is also open while its request arrives and while its response is sent.
                rpcs: self.in_flight_max.saturating_mul(2).saturating_add(self.watchers_max as usize + EXTRA_RPCS),
                message_bytes,
                stall_timeout: self.stall_timeout,
            },
        )
    }

    /// Returns the KV router's limits for watches that may buffer `memory_max` bytes. The router allows more watches
    /// than admission does, so that clients cannot keep the node from opening its own.
    #[must_use]
    pub fn watch(&self, memory_max: usize) -> WatchConfig {
        let defaults = WatchConfig::default();
        WatchConfig { watchers_max: defaults.watchers_max.max(2 * self.watchers_max as usize), memory_max, ..defaults }
    }
}

impl Default for AdmissionConfig {
    fn default() -> Self {
        Self {
            limits: Limits::default(),
            in_flight_max: 4096,
            // Half of the streams of one connection, which therefore always has some left for other requests.
            watchers_max: 32_768,
            in_flight_bytes_max: 256 << 20,
            timeout: Duration::from_secs(10),
            stall_timeout: Duration::from_secs(60),
        }
    }
}

/// Validates and admits requests. Clones share the same limits.
#[derive(Clone)]
pub(crate) struct Admission {
    pub(crate) context: Arc<dyn NodeContext>,
    pub(crate) config: AdmissionConfig,
    pub(crate) buffers: Buffers,
    limiter: Arc<ConcurrencyLimiter>,
    /// The slots for streams of changes and for requests that wait.
    waiting: Budget,
    metrics: Arc<Metrics>,
    /// Cancelled when the node shuts down, which ends operation streams and transaction streams.
    pub(crate) stop: CancellationToken,
}

/// An admitted request. Dropping it releases its slot.
pub(crate) struct Admitted {
    /// The KV router that executes the request.
    pub(crate) router: Router,
    /// The user who sent the request.
    pub(crate) principal: Principal,
    /// The user's shares of the memory for responses.
    pub(crate) memory: ClientMemory,
    /// Deadline on the router's monotonic clock.
    pub(crate) deadline: Duration,
    /// The caller's trace context. `None` on `Kv.Stream`, whose operations come from many callers.
    traceparent: Option<TraceParent>,
    /// `None` for an operation on `Kv.Stream`, whose slot is held by the stream's [`StreamSlots`].
    _slot: Option<Slot>,
}

/// The limit against which an admitted request counts.
enum Slot {
    InFlight { _slot: RequestSlot },
    Waiting { _slot: WaitingSlot },
}

impl Admission {
    pub(crate) fn new(
        context: Arc<dyn NodeContext>,
        config: AdmissionConfig,
        memory: &MemoryTotal,
        stop: CancellationToken,
    ) -> Self {
        Self {
            context,
            config,
            buffers: config.buffers(memory),
            limiter: Arc::new(ConcurrencyLimiter::new(config.in_flight_max)),
            waiting: Budget::new(config.watchers_max as usize),
            metrics: Arc::new(Metrics::new()),
            stop,
        }
    }

    /// Admits a request that needs grants. Fails if the node is not serving or has no free slot.
    pub(crate) fn admit_kv<M>(&self, method: Method, request: &Request<M>) -> Result<Unauthorized, Status> {
        self.admit(method, request).map(Unauthorized::new)
    }

    /// Admits a request of any other service, which the rule of its path has already authorized.
    pub(crate) fn admit_admin<M>(&self, request: &Request<M>) -> Result<Admitted, Status> {
        self.admit(Method::Admin, request)
    }

    fn admit<M>(&self, method: Method, request: &Request<M>) -> Result<Admitted, Status> {
        let principal = Principal::of(request)?;
        let router = if matches!(method, Method::Admin) { self.router()? } else { self.kv_router()? };
        let memory = self.client_memory(request, &principal);
        let slots = self.slots(&memory);
        let acquired = match method {
            Method::Admin => self.limiter.acquire_admin(slots),
            Method::KeepAlive => self.limiter.acquire_keep_alive(slots),
            _ => self.limiter.acquire_one(slots),
        };
        let slot = acquired.ok_or_else(too_many_requests)?;
        Ok(self.admitted(method, request, (principal, router, memory), slot))
    }

    fn admitted<M>(
        &self,
        method: Method,
        request: &Request<M>,
        (principal, router, memory): (Principal, Router, ClientMemory),
        slot: Reservation,
    ) -> Admitted {
        let slot = Slot::InFlight { _slot: RequestSlot::new(self, method, slot) };
        let deadline = router.clock().mono() + self.timeout(request.metadata());
        let traceparent = traceparent(request.metadata());
        Admitted { router, principal, memory, deadline, traceparent, _slot: Some(slot) }
    }

    /// Returns the user's share of the slots for requests in flight.
    fn slots<'a>(&self, memory: &'a ClientMemory) -> &'a Share {
        memory.request_slots(|consumer| self.limiter.share(consumer))
    }

    /// Returns the shares of a request's user. The requests of the console and of other nodes have no [`Rpc`].
    fn client_memory<M>(&self, request: &Request<M>, principal: &Principal) -> ClientMemory {
        let rpc = request.extensions().get::<Arc<Rpc>>();
        rpc.map_or_else(|| self.buffers.client(&principal.consumer()), |rpc| rpc.memory.clone())
    }

    /// Returns the KV router, or an error that explains why the node is not serving.
    pub(crate) fn router(&self) -> Result<Router, Status> {
        self.context.router().ok_or_else(|| match self.context.identity() {
            None if self.context.gateway_address().is_none() => error_status(
                Reason::NotInitialized,
                "node is not initialized: run `flotilla init` once on one node of a new cluster",
            ),
            _ => not_serving(&self.context.not_serving().unwrap_or_else(|| "node is starting".to_owned())),
        })
    }

    /// Like [`Self::router`], but also fails on a gateway that is cut off, or a node whose log disk is stalled. Their
    /// errors would otherwise blame a range, so the SDK would keep sending them a share of all requests.
    pub(crate) fn kv_router(&self) -> Result<Router, Status> {
        let router = self.router()?;
        self.context.cut_off().map_or(Ok(router), |reason| Err(not_serving(&reason)))
    }

    /// Returns the access to the cluster version, or an error that explains why the node is not serving.
    pub(crate) fn versions(&self) -> Result<Arc<Versions>, Status> {
        self.router()?;
        self.context.versions().ok_or_else(|| not_serving("node is starting"))
    }

    /// Returns the coordinator for a request. Unless the user is an administrator, it accepts only that user's
    /// sessions.
    pub(crate) fn coordinator(&self, admitted: &Admitted) -> Result<Coordinator, Status> {
        let coordinator = self.context.coordinator().ok_or_else(|| not_serving("node is starting"))?;
        let coordinator = coordinator.with_router(admitted.router.clone());
        let is_admin = admitted.principal.privileges().is_ok_and(|user| user.is_admin());
        Ok(if is_admin { coordinator } else { coordinator.for_user(&admitted.principal.identity()) })
    }

    /// Returns whether a request took a single attempt, at this node's store. It then needs no [`Self::leader_hint`].
    pub(crate) fn was_local(&self, trace: &Trace) -> bool {
        let served = trace.slowest.filter(|_| trace.attempts == 1).zip(self.context.identity());
        served.is_some_and(|(attempt, (_, local))| NodeId::from(attempt.store) == local)
    }

    /// Returns a routing hint for the client if the cached leader of `key`'s range is another node. A gateway gives
    /// none.
    /// Range boundaries are keys, so the hint is limited to the user's grant around `key`.
    pub(crate) fn leader_hint(&self, router: &Router, user: &Principal, key: Option<&Bytes>) -> Option<RangeLeader> {
        if self.context.gateway_address().is_some() {
            return None;
        }
        let (key, logical) = key.map(|key| (key, keys::user(key)))?;
        let (range, leader) = router.cached_leader(&logical)?;
        let ((_, local), leader) = (self.context.identity()?, NodeId::from(leader));
        // The client would take its reads to the leader as well, although a read lease can serve them here.
        if leader == local || router.has_near_holder(&logical) {
            return None;
        }
        let all = keys::user_span();
        let (mut span, user) = (range.span.intersection(&all)?, user.privileges().ok()?);
        if !user.is_admin() {
            let granted =
                user.read_grants().span_of_user_key(key).or_else(|| user.write_grants().span_of_user_key(key));
            span = span.intersection(granted?)?;
        }
        let end = if span.end < all.end { keys::user_body(&span.end) } else { None };
        Some(RangeLeader { start: keys::user_body(&span.start)?, end, address: self.context.client_address(leader)? })
    }

    /// Returns the timeout of an RPC, derived from its headers or the node's default.
    pub(crate) fn timeout(&self, metadata: &MetadataMap) -> Duration {
        self.effective_timeout(client_timeout(metadata))
    }

    /// Returns the time available for executing a request: the client's timeout less a margin, or the node's default.
    /// The margin lets a specific error reach the client before it fails with a generic timeout.
    pub(crate) fn effective_timeout(&self, given: Option<Duration>) -> Duration {
        given.map_or(self.config.timeout, |given| given - (given / 10).min(RESPONSE_MARGIN_MAX))
    }

    /// Records the latency of an operation on `Kv.Stream`.
    pub(crate) fn record_latency(&self, method: Method, latency: Duration) {
        self.metrics.seconds[method as usize].record(latency.as_secs_f64());
    }

    /// Checks the size of a client's key and maps it into the user keyspace.
    pub(crate) fn user_key(&self, body: &Bytes) -> Result<Key, Status> {
        self.check_key_size(body.len())?;
        Ok(keys::user(body))
    }

    /// Checks the size of a logical key. As in [`Self::user_key`], the prefix of its keyspace does not count.
    pub(crate) fn check_logical_key(&self, key: &Key) -> Result<(), Status> {
        self.check_key_size(body_len(key))
    }

    /// Checks the sizes of the bounds of a span of logical keys.
    pub(crate) fn check_logical_span(&self, span: &KeySpan) -> Result<(), Status> {
        self.check_logical_key(&span.start)?;
        // A span that includes a maximum-length key may end at that key's immediate successor.
        let is_successor =
            body_len(&span.end) == self.config.limits.key_bytes + 1 && span.end.as_bytes().ends_with(&[0]);
        if is_successor { Ok(()) } else { self.check_logical_key(&span.end) }
    }

    fn check_key_size(&self, bytes: usize) -> Result<(), Status> {
        let max = self.config.limits.key_bytes;
        if bytes > max {
            let text = format!("key is too large: {bytes} bytes, the limit is {max}");
            return Err(error_status(Reason::TooLarge, &text));
        }
        Ok(())
    }

    /// Checks the size of a client's value.
    pub(crate) fn check_value(&self, value: &Bytes) -> Result<(), Status> {
        let max = self.config.limits.value_bytes;
        if value.len() > max {
            let text = format!("value is too large: {} bytes, the limit is {max}", value.len());
            return Err(error_status(Reason::TooLarge, &text));
        }
        Ok(())
    }

    /// Checks the total size of the keys and values of a write, and counts it in the metrics.
    pub(crate) fn check_request_size(&self, bytes: usize) -> Result<(), Status> {
        let max = self.config.limits.request_bytes;
        if bytes > max {
            let text = format!("request is too large: {bytes} bytes of keys and values, the limit is {max}");
            return Err(error_status(Reason::TooLarge, &text));
        }
        self.metrics.write_bytes.increment(bytes as u64);
        Ok(())
    }

    /// Checks the number of keys in a batch or conditional transaction.
    pub(crate) fn check_key_count(&self, count: usize) -> Result<(), Status> {
        let max = self.config.limits.request_keys;
        if count <= max {
            return Ok(());
        }
        let text = format!(
            "request has too many keys: {count}, the limit is {max}; split it, in a Kv.Txn if it must be atomic"
        );
        Err(error_status(Reason::TooLarge, &text))
    }

    /// Validates the writes of a batch.
    pub(crate) fn check_batch(&self, ops: Vec<v1::BatchOp>) -> Result<Vec<BatchOp>, Status> {
        self.check_key_count(ops.len())?;
        let (mut checked, mut bytes) = (Vec::with_capacity(ops.len()), 0);
        for op in ops {
            checked.push(match op.op {
                Some(v1::batch_op::Op::Put(put)) => {
                    self.check_value(&put.value)?;
                    bytes += put.key.len() + put.value.len();
                    BatchOp::Put { key: self.user_key(&put.key)?, value: put.value }
                }
                Some(v1::batch_op::Op::Delete(delete)) => {
                    bytes += delete.key.len();
                    BatchOp::Delete { key: self.user_key(&delete.key)? }
                }
                None => return Err(error_status(Reason::Invalid, "a batch operation must be a put or a delete")),
            });
        }
        self.check_request_size(bytes)?;
        let mut keys: Vec<&Key> = checked.iter().map(BatchOp::key).collect();
        keys.sort_unstable();
        if keys.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(error_status(
                Reason::Invalid,
                "batch contains a duplicate key: each key may be written only once",
            ));
        }
        Ok(checked)
    }

    /// Returns the size limit of a scan chunk, in bytes: `wanted` capped at the node's maximum. Zero selects the
    /// maximum.
    pub(crate) fn chunk_bytes(&self, wanted: u64) -> u64 {
        let max = self.config.limits.scan_chunk_bytes as u64;
        if wanted == 0 { max } else { wanted.min(max) }
    }

    /// Validates a client's span and maps it into the user keyspace. Without `end`, it extends to the last user key.
    pub(crate) fn user_span(&self, start: &Bytes, end: Option<&Bytes>) -> Result<KeySpan, Status> {
        let start = self.user_key(start)?;
        let end = match end {
            None => keys::user_span().end,
            // Allow the immediate successor of a maximum-length key, which is where a reverse scan resumes.
            Some(end) if end.len() == self.config.limits.key_bytes + 1 && end.ends_with(&[0]) => keys::user(end),
            Some(end) => self.user_key(end)?,
        };
        KeySpan::new(start, end).map_err(|_| {
            error_status(
                Reason::Invalid,
                "span is empty: end must be greater than start; omit end for an unbounded span",
            )
        })
    }
}

/// Returns the length of a logical key without the prefix of its keyspace.
fn body_len(key: &Key) -> usize {
    keys::user_body(key).map_or_else(|| key.as_bytes().len().saturating_sub(1), |body| body.len())
}

/// The slots held by the operations of one `Kv.Stream`. Dropping it releases them all.
pub(crate) struct StreamSlots {
    admission: Admission,
    slots: Reservation,
}

impl StreamSlots {
    pub(crate) fn new(admission: Admission, consumer: &Consumer) -> Self {
        Self { slots: admission.limiter.reservation(consumer), admission }
    }

    /// Acquires up to `wanted` slots and returns the number acquired.
    pub(crate) fn acquire(&mut self, wanted: usize) -> usize {
        let count = self.admission.limiter.acquire(&mut self.slots, wanted);
        self.admission.metrics.in_flight.increment(count as f64);
        count
    }

    /// Returns how many more slots are available to a stream that has reached its own limit.
    pub(crate) fn spare(&self) -> usize {
        self.admission.limiter.spare(self.slots.share())
    }

    /// Releases the slots of `count` finished operations.
    pub(crate) fn release(&mut self, count: usize) {
        self.slots.shrink(count);
        self.admission.metrics.in_flight.decrement(count as f64);
    }
}

impl Drop for StreamSlots {
    fn drop(&mut self) {
        self.release(self.slots.amount());
    }
}

impl Admitted {
    /// Waits until the store that serves `key` has capacity for this request; see [`Router::admit`].
    pub(crate) async fn admit(&self, key: &Key, access: FirstAccess) -> Result<Permit, Status> {
        self.router.admit(key, access, self.deadline).await.map_err(|error| kv_status(&error))
    }

    /// Waits until this node's clock has passed the causality token, which orders the request after the response that
    /// returned the token. The order holds on all nodes, because every message between nodes carries the sender's
    /// clock.
    pub(crate) async fn wait_for_token(&self, token: Option<v1::Timestamp>) -> Result<(), Status> {
        let Some(token) = token else { return Ok(()) };
        self.router.wait_for_token(token.into(), self.deadline).await.map_err(|error| kv_status(&error))
    }

    /// Returns the ID by which the request is deduplicated among those of its user.
    pub(crate) fn request_id(&self, given: Option<&Bytes>) -> Result<RequestId, Status> {
        self.unscoped_request_id(given).map(|id| self.principal.scoped_id(id))
    }

    /// Parses the client's request ID, or generates one if the client sent none. Only for administrators: the ID may
    /// be that of another user's request.
    pub(crate) fn unscoped_request_id(&self, given: Option<&Bytes>) -> Result<RequestId, Status> {
        let id = match given {
            Some(bytes) => RequestId::try_from(&bytes[..])
                .map_err(|error| error_status(Reason::Invalid, &format!("request_id: {error}"))),
            None => self.router.request_id().map_err(|error| kv_status(&error)),
        };
        id.inspect(|id| record_request_id(*id))
    }

    /// Returns the means to run one `operation` of this request in a tracing span.
    pub(crate) fn traced(&self, operation: &'static str) -> Traced<'_> {
        Traced { router: &self.router, user: self.principal.user(), operation, txn: None, parent: self.traceparent }
    }
}

/// The kind of request, used for admission and as the `method` label of metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Method {
    Get,
    Put,
    Delete,
    DeleteRange,
    Scan,
    CompareAndSwap,
    Batch,
    Increment,
    Transact,
    Txn,
    Outcome,
    Coordination,
    KeepAlive,
    Admin,
    EtcdRange,
    EtcdPut,
    EtcdDelete,
    EtcdTxn,
    EtcdOther,
}

impl Method {
    const ALL: [(Self, &'static str); 19] = [
        (Self::Get, "get"),
        (Self::Put, "put"),
        (Self::Delete, "delete"),
        (Self::DeleteRange, "delete_range"),
        (Self::Scan, "scan"),
        (Self::CompareAndSwap, "compare_and_swap"),
        (Self::Batch, "batch"),
        (Self::Increment, "increment"),
        (Self::Transact, "transact"),
        (Self::Txn, "txn"),
        (Self::Outcome, "outcome"),
        (Self::Coordination, "coordination"),
        (Self::KeepAlive, "keep_alive"),
        (Self::Admin, "admin"),
        (Self::EtcdRange, "etcd_range"),
        (Self::EtcdPut, "etcd_put"),
        (Self::EtcdDelete, "etcd_delete"),
        (Self::EtcdTxn, "etcd_txn"),
        (Self::EtcdOther, "etcd_other"),
    ];

    pub(crate) const fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }
}

/// Metric handles, resolved once because every request updates them. `seconds` is indexed by [`Method`].
struct Metrics {
    seconds: [Histogram; Method::ALL.len()],
    in_flight: Gauge,
    waiting: Gauge,
    write_bytes: Counter,
}

impl Metrics {
    fn new() -> Self {
        let seconds = Method::ALL.map(|(_, name)| metrics::histogram!("flotilla_request_seconds", "method" => name));
        register_error_counters();
        let write_bytes = metrics::counter!("flotilla_request_write_bytes_total");
        let waiting = metrics::gauge!("flotilla_requests_waiting");
        Self { seconds, waiting, in_flight: metrics::gauge!("flotilla_requests_in_flight"), write_bytes }
    }
}

/// The slot of one RPC. Dropping it releases the slot and records the RPC's latency.
struct RequestSlot {
    _slot: Reservation,
    metrics: Arc<Metrics>,
    method: Method,
    started: Instant,
}

impl RequestSlot {
    /// Wraps a slot that the caller has already acquired from the limiter.
    fn new(admission: &Admission, method: Method, slot: Reservation) -> Self {
        admission.metrics.in_flight.increment(1);
        Self { _slot: slot, metrics: Arc::clone(&admission.metrics), method, started: Instant::now() }
    }
}

impl Drop for RequestSlot {
    fn drop(&mut self) {
        self.metrics.in_flight.decrement(1);
        self.metrics.seconds[self.method as usize].record(self.started.elapsed().as_secs_f64());
    }
}

/// Returns the error for a request that finds no free slot.
pub(crate) fn too_many_requests() -> Status {
    overloaded("too many requests in flight, of this user or in total (--requests-max)", RETRY_AFTER)
}

/// Returns the error for a node that is running but cannot serve requests.
pub(crate) fn not_serving(reason: &str) -> Status {
    error_status(Reason::NodeNotServing, &format!("node is not serving requests: {reason}"))
}

/// Returns the timeout in the headers of an RPC, if there is one.
pub(crate) fn client_timeout(metadata: &MetadataMap) -> Option<Duration> {
    parse_timeout(header(metadata, "grpc-timeout").or_else(|| header(metadata, EXECUTION_TIMEOUT_HEADER))?)
}

/// Parses a `grpc-timeout` header: up to eight digits followed by a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(count * 3600),
        "M" => Duration::from_secs(count * 60),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeout_header_is_parsed() {
        assert_eq!(parse_timeout("250m"), Some(Duration::from_millis(250)));
        assert_eq!(parse_timeout("3S"), Some(Duration::from_secs(3)));
        assert_eq!(parse_timeout("99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        for invalid in ["", "S", "12", "123456789S", "-1S", "1x", "ß"] {
            assert_eq!(parse_timeout(invalid), None, "{invalid}");
        }
    }
}
