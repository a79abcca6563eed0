//! Admission control: the checks that a request passes before it reaches the KV router.
//!
//! [`Admission`] rejects a request if the node is not serving, if its keys or values are too large, or if one of two
//! resources is exhausted:
//!
//! - slots for requests in flight, whose number adapts to CPU load (limiter.rs);
//! - memory for the keys and values of writes in flight.
//!
//! Both are released by guards when the request ends. Admission also derives the request's deadline.

mod limiter;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_kv::Router;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1::RangeLeader;
use flotilla_types::{Key, KeySpan, Limits, NodeId, Priority, RequestId, keys};
use metrics::{Gauge, Histogram};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::metadata::MetadataMap;

use self::limiter::Room;
use super::context::NodeContext;
use super::status::{overloaded, refusal};

/// Maximum part of a client's timeout that is reserved for delivering the response.
const WAY_BACK: Duration = Duration::from_millis(250);
/// Retry delay suggested to clients when the node is overloaded.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// Maximum time that a transactional write waits for memory. The waiter at the head of the queue polls at
/// `MEMORY_POLL_INTERVAL`.
const ROOM_WAIT: Duration = Duration::from_secs(1);
const ROOM_LOOK: Duration = Duration::from_millis(10);

/// Granularity, in bytes, of the accounting of write memory.
const UNIT: usize = 1 << 10;

/// Limits that admission control enforces.
#[derive(Debug, Clone, Copy)]
pub struct DoorConfig {
    /// Maximum sizes of keys, values and requests.
    pub limits: Limits,
    /// Maximum number of requests in flight.
    pub in_flight_max: usize,
    /// Maximum total size of the keys and values of writes in flight, in bytes. A value below the maximum request size
    /// is raised to that size.
    pub in_flight_bytes_max: usize,
    /// Timeout for requests that do not set a deadline.
    pub timeout: Duration,
}

impl Default for DoorConfig {
    fn default() -> Self {
        Self {
            limits: Limits::default(),
            in_flight_max: 4096,
            in_flight_bytes_max: 256 << 20,
            timeout: Duration::from_secs(10),
        }
    }
}

/// Validates and admits requests. Clones share the same limits.
#[derive(Clone)]
pub(crate) struct Admission {
    pub(crate) site: Arc<dyn NodeContext>,
    pub(crate) config: DoorConfig,
    room: Arc<Room>,
    /// Memory available to writes. One permit stands for `MEMORY_UNIT` bytes.
    bytes: Arc<Semaphore>,
    /// FIFO queue of the transactional writes that wait for memory. The waiter at the head holds the lock.
    line: Arc<Mutex<()>>,
    meters: Arc<Meters>,
    /// Cancelled when the node shuts down, which ends operation streams and transaction streams.
    pub(crate) stop: CancellationToken,
}

/// An admitted request. Dropping it releases its slot.
pub(crate) struct Entered {
    /// The KV router that executes the request.
    pub(crate) router: Router,
    /// Deadline on the router's monotonic clock.
    pub(crate) deadline: Duration,
    /// `None` for an operation on `Kv.Stream`, whose slot is held by the stream's [`StreamSlots`].
    _place: Option<Place>,
}

impl Admission {
    pub(crate) fn new(site: Arc<dyn NodeContext>, config: DoorConfig, stop: CancellationToken) -> Self {
        let units = config.in_flight_bytes_max.max(config.limits.request_bytes).div_ceil(UNIT);
        Self {
            site,
            config,
            room: Room::watch(config.in_flight_max),
            bytes: Arc::new(Semaphore::new(units)),
            line: Arc::default(),
            meters: Arc::new(Meters::new()),
            stop,
        }
    }

    /// Admits a request. Fails if the node is not serving or has no free slot.
    pub(crate) fn enter(&self, method: Method, metadata: &MetadataMap) -> Result<Entered, Status> {
        let router = self.router()?;
        let entered = match method {
            Method::Admin => self.room.take_for_operator(),
            // The priority is unknown until the transaction begins; `check_txn_priority` applies it then.
            Method::Txn => self.room.take(1, Priority::High) == 1,
            _ => self.room.take(1, Priority::Normal) == 1,
        };
        if !entered {
            return Err(full());
        }
        let place = Place::new(self, method);
        let deadline = router.clock().mono() + self.timeout(metadata);
        Ok(Entered { router, deadline, _place: Some(place) })
    }

    /// Checks that the current load allows an already admitted transaction to begin at `priority`.
    pub(crate) fn begins(&self, priority: Priority) -> Result<(), Status> {
        if self.room.has_place_for(priority) { Ok(()) } else { Err(full()) }
    }

    /// Returns the KV router, or an error that explains why the node is not serving.
    pub(crate) fn router(&self) -> Result<Router, Status> {
        self.site.router().ok_or_else(|| match self.site.identity() {
            None => refusal(
                Reason::NotInitialized,
                "this node belongs to no cluster yet: run `flotilla init` once, on one node of a new cluster",
            ),
            Some(_) => not_serving(&self.site.not_serving().unwrap_or_else(|| "it is starting".to_owned())),
        })
    }

    /// Returns a routing hint for the client if the cached leader of `key`'s range is another node.
    pub(crate) fn other_leader(&self, router: &Router, key: Option<&Bytes>) -> Option<RangeLeader> {
        let (range, leader) = router.cached_leader(&keys::user(key?))?;
        let ((_, me), leader) = (self.site.identity()?, NodeId::from(leader));
        if leader == me {
            return None;
        }
        let all = keys::user_span();
        let span = range.span.intersection(&all)?;
        let end = if span.end < all.end { keys::user_body(&span.end) } else { None };
        Some(RangeLeader { start: keys::user_body(&span.start)?, end, address: self.site.client_address(leader)? })
    }

    /// Returns the timeout of an RPC, derived from its `grpc-timeout` header or the node's default.
    pub(crate) fn timeout(&self, metadata: &MetadataMap) -> Duration {
        self.within(metadata.get("grpc-timeout").and_then(|value| value.to_str().ok()).and_then(parse_timeout))
    }

    /// Returns the time available for executing a request: the client's timeout less a margin, or the node's default.
    /// The margin lets a specific error reach the client before it fails with a generic timeout.
    pub(crate) fn within(&self, given: Option<Duration>) -> Duration {
        given.map_or(self.config.timeout, |given| given - (given / 10).min(WAY_BACK))
    }

    /// Records the latency of an operation on `Kv.Stream`.
    pub(crate) fn answered(&self, method: Method, took: Duration) {
        self.meters.seconds[method as usize].record(took.as_secs_f64());
    }

    /// Checks the size of a client's key and maps it into the user keyspace.
    pub(crate) fn key(&self, body: &Bytes) -> Result<Key, Status> {
        let max = self.config.limits.key_bytes;
        if body.len() > max {
            let what = format!("the key has {} bytes and at most {max} are allowed", body.len());
            return Err(refusal(Reason::TooLarge, &what));
        }
        Ok(keys::user(body))
    }

    /// Checks the size of a client's value.
    pub(crate) fn value(&self, value: &Bytes) -> Result<(), Status> {
        let max = self.config.limits.value_bytes;
        if value.len() > max {
            let what = format!("the value has {} bytes and at most {max} are allowed", value.len());
            return Err(refusal(Reason::TooLarge, &what));
        }
        Ok(())
    }

    /// Reserves memory for the keys and values of a write until the permit is dropped. Fails if the request is too
    /// large or the memory is exhausted.
    pub(crate) fn request(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Status> {
        let room = Arc::clone(&self.bytes).try_acquire_many_owned(self.units(bytes)?);
        room.map_err(|_| overloaded("the node's memory for writes", RETRY_AFTER))
    }

    /// Reserves memory for a write of an interactive transaction, waiting up to `time` or `MEMORY_WAIT_MAX`.
    ///
    /// Other requests may be waiting for the transaction's locks, so the write is not rejected. After the wait it
    /// proceeds without a reservation (`None`), because the requests that hold the memory may be the ones waiting for
    /// those locks.
    pub(crate) async fn step(&self, bytes: usize, time: Duration) -> Result<Option<OwnedSemaphorePermit>, Status> {
        let units = self.units(bytes)?;
        let take = || Arc::clone(&self.bytes).try_acquire_many_owned(units).ok();
        if let Some(room) = take() {
            return Ok(Some(room));
        }
        // Do not wait on the semaphore: it would assign all released permits to its waiters and starve
        // `reserve_memory`. Only the head of the queue polls, because an overloaded node may have thousands of waiters.
        // A waiter that finds too little memory moves to the back, so that a large write does not block small ones.
        let room = async {
            loop {
                let _first = self.line.lock().await;
                if let Some(room) = take() {
                    return room;
                }
                tokio::time::sleep(ROOM_LOOK).await;
            }
        };
        Ok(timeout(time.min(ROOM_WAIT), room).await.ok())
    }

    /// Checks the total size of a request and converts it to memory permits.
    fn units(&self, bytes: usize) -> Result<u32, Status> {
        let max = self.config.limits.request_bytes;
        if bytes > max {
            let what = format!("the request has {bytes} bytes of keys and values and at most {max} are allowed");
            return Err(refusal(Reason::TooLarge, &what));
        }
        Ok(u32::try_from(bytes.div_ceil(UNIT)).unwrap_or(u32::MAX))
    }

    /// Checks the number of keys in a batch or conditional transaction.
    pub(crate) fn keys(&self, count: usize) -> Result<(), Status> {
        let max = self.config.limits.request_keys;
        if count <= max {
            return Ok(());
        }
        let what = format!("the request names {count} keys and at most {max} are allowed: several requests, or Kv.Txn");
        Err(refusal(Reason::TooLarge, &what))
    }

    /// Returns the size limit of a scan chunk, in bytes: `wanted` capped at the node's maximum. Zero selects the
    /// maximum.
    pub(crate) fn chunk_bytes(&self, wanted: u64) -> u64 {
        let max = self.config.limits.scan_chunk_bytes as u64;
        if wanted == 0 { max } else { wanted.min(max) }
    }

    /// Validates a client's span and maps it into the user keyspace. Without `end`, it extends to the last user key.
    pub(crate) fn span(&self, start: &Bytes, end: Option<&Bytes>) -> Result<KeySpan, Status> {
        let start = self.key(start)?;
        let end = match end {
            None => keys::user_span().end,
            // Allow the immediate successor of a maximum-length key, which is where a reverse scan resumes.
            Some(end) if end.len() == self.config.limits.key_bytes + 1 && end.ends_with(&[0]) => keys::user(end),
            Some(end) => self.key(end)?,
        };
        KeySpan::new(start, end).map_err(|_| {
            refusal(
                Reason::Invalid,
                "the span is empty: its end must lie above its start; leave the end out for no bound",
            )
        })
    }
}

/// The slots held by the operations of one `Kv.Stream`. Dropping it releases them all.
pub(crate) struct Places {
    door: Admission,
    taken: usize,
}

impl Places {
    pub(crate) const fn new(door: Admission) -> Self {
        Self { door, taken: 0 }
    }

    /// Acquires up to `wanted` slots and returns the number acquired.
    pub(crate) fn take(&mut self, wanted: usize) -> usize {
        let count = self.door.room.take(wanted, Priority::Normal);
        self.taken += count;
        self.door.meters.in_flight.increment(count as f64);
        count
    }

    /// Returns how many more slots are available to a stream that has reached its own limit.
    pub(crate) fn spare(&self) -> usize {
        self.door.room.spare()
    }

    /// Releases the slots of `count` finished operations.
    pub(crate) fn give_back(&mut self, count: usize) {
        self.taken -= count;
        self.door.room.give_back(count);
        self.door.meters.in_flight.decrement(count as f64);
    }
}

impl Drop for Places {
    fn drop(&mut self) {
        self.give_back(self.taken);
    }
}

impl Entered {
    /// Admits an operation for which its stream has already acquired a slot.
    pub(crate) const fn by_stream(router: Router, deadline: Duration) -> Self {
        Self { router, deadline, _place: None }
    }

    /// Waits until this node's clock has passed the causality token, which orders the request after the response that
    /// returned the token. The order holds on all nodes, because every message between nodes carries the sender's
    /// clock.
    pub(crate) async fn after(&self, token: Option<flotilla_proto::v1::Timestamp>) -> Result<(), Status> {
        let Some(token) = token else { return Ok(()) };
        self.router.wait_for_token(token.into(), self.deadline).await.map_err(|error| super::status::of_kv(&error))
    }

    /// Parses the client's request ID, or generates one if the client sent none.
    pub(crate) fn request_id(&self, given: Option<&Bytes>) -> Result<RequestId, Status> {
        match given {
            Some(bytes) => RequestId::try_from(&bytes[..])
                .map_err(|error| refusal(Reason::Invalid, &format!("request_id: {error}"))),
            None => self.router.request_id().map_err(|error| super::status::of_kv(&error)),
        }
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
    Admin,
}

impl Method {
    const ALL: [(Self, &'static str); 12] = [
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
        (Self::Admin, "admin"),
    ];
}

/// Metric handles, resolved once because every request updates them. `seconds` is indexed by [`Method`].
struct Meters {
    seconds: [Histogram; Method::ALL.len()],
    in_flight: Gauge,
}

impl Meters {
    fn new() -> Self {
        let seconds = Method::ALL.map(|(_, name)| metrics::histogram!("flotilla_request_seconds", "method" => name));
        Self { seconds, in_flight: metrics::gauge!("flotilla_requests_in_flight") }
    }
}

/// The slot of one RPC. Dropping it releases the slot and records the RPC's latency.
struct Place {
    room: Arc<Room>,
    meters: Arc<Meters>,
    method: Method,
    since: Instant,
}

impl Place {
    /// Wraps a slot that the caller has already acquired from the limiter.
    fn new(door: &Admission, method: Method) -> Self {
        door.meters.in_flight.increment(1);
        Self { room: Arc::clone(&door.room), meters: Arc::clone(&door.meters), method, since: Instant::now() }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.room.give_back(1);
        self.meters.in_flight.decrement(1);
        self.meters.seconds[self.method as usize].record(self.since.elapsed().as_secs_f64());
    }
}

/// Returns the error for a request that finds no free slot.
pub(crate) fn full() -> Status {
    overloaded("the node's requests", RETRY_AFTER)
}

/// Returns the error for a node that is running but cannot serve requests.
pub(crate) fn not_serving(why: &str) -> Status {
    refusal(Reason::NodeNotServing, &format!("this node does not serve at this moment: {why}"))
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
    fn timeouts_are_read_as_grpc_writes_them() {
        assert_eq!(parse_timeout("250m"), Some(Duration::from_millis(250)));
        assert_eq!(parse_timeout("3S"), Some(Duration::from_secs(3)));
        assert_eq!(parse_timeout("99999999H"), Some(Duration::from_secs(99_999_999 * 3600)));
        for wrong in ["", "S", "12", "123456789S", "-1S", "1x", "ß"] {
            assert_eq!(parse_timeout(wrong), None, "{wrong}");
        }
    }
}
