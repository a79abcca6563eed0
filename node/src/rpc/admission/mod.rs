//! The door: what is checked before a request is looked at any further. Sizes and shapes, the caller's deadline, and
//! whether there is room.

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

/// What is kept of a caller's deadline for the answer's way, at most.
const WAY_BACK: Duration = Duration::from_millis(250);
/// When a node that is full may be asked again.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// How long a transaction's write waits for room, at most, and how often the first of those that wait looks for it.
const ROOM_WAIT: Duration = Duration::from_secs(1);
const ROOM_LOOK: Duration = Duration::from_millis(10);

/// The room of writes is counted in pieces of so many bytes.
const UNIT: usize = 1 << 10;

/// Settings of the door.
#[derive(Debug, Clone, Copy)]
pub struct DoorConfig {
    /// Sizes.
    pub limits: Limits,
    /// Requests that may be in flight.
    pub in_flight_max: usize,
    /// Bytes of keys and values that writes in flight may hold in memory together. At least the largest request.
    pub in_flight_bytes_max: usize,
    /// The deadline of a request that names none.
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

/// See the module's page.
#[derive(Clone)]
pub(crate) struct Admission {
    pub(crate) site: Arc<dyn NodeContext>,
    pub(crate) config: DoorConfig,
    room: Arc<Room>,
    /// In units of `UNIT` bytes.
    bytes: Arc<Semaphore>,
    /// Held by the first of the transactions' writes that wait for room.
    line: Arc<Mutex<()>>,
    meters: Arc<Meters>,
    /// Cancelled when the node stops: streams of operations end then.
    pub(crate) stop: CancellationToken,
}

/// A request that was let in. Its room is given back when it is dropped.
pub(crate) struct Entered {
    /// The way to the data.
    pub(crate) router: Router,
    /// In the monotonic time of the router's clock.
    pub(crate) deadline: Duration,
    /// Nothing for an operation of a stream: its `Places` count for all of them.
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

    /// Lets a request in, if the node serves and has room.
    pub(crate) fn enter(&self, method: Method, metadata: &MetadataMap) -> Result<Entered, Status> {
        let router = self.router()?;
        let entered = match method {
            Method::Admin => self.room.take_for_operator(),
            // It says its priority only when it begins.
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

    /// Whether a transaction that was let in may begin.
    pub(crate) fn begins(&self, priority: Priority) -> Result<(), Status> {
        if self.room.has_place_for(priority) { Ok(()) } else { Err(full()) }
    }

    /// The way to the data, if the node serves.
    pub(crate) fn router(&self) -> Result<Router, Status> {
        self.site.router().ok_or_else(|| match self.site.identity() {
            None => refusal(
                Reason::NotInitialized,
                "this node belongs to no cluster yet: run `flotilla init` once, on one node of a new cluster",
            ),
            Some(_) => not_serving(&self.site.not_serving().unwrap_or_else(|| "it is starting".to_owned())),
        })
    }

    /// The node that leads the range of a key, if that is another one: the client does better to ask there.
    pub(crate) fn other_leader(&self, router: &Router, key: Option<&Bytes>) -> Option<RangeLeader> {
        let (range, leader) = router.believed_leader(&keys::user(key?))?;
        let ((_, me), leader) = (self.site.identity()?, NodeId::from(leader));
        if leader == me {
            return None;
        }
        let all = keys::user_span();
        let span = range.span.intersection(&all)?;
        let end = if span.end < all.end { keys::user_body(&span.end) } else { None };
        Some(RangeLeader { start: keys::user_body(&span.start)?, end, address: self.site.client_address(leader)? })
    }

    /// The caller's deadline as gRPC sends it, or the node's.
    pub(crate) fn timeout(&self, metadata: &MetadataMap) -> Duration {
        self.within(metadata.get("grpc-timeout").and_then(|value| value.to_str().ok()).and_then(parse_timeout))
    }

    /// The time that a caller gives, or the node's default. A little of it is kept for the way back: an error that says what is
    /// wrong is worth more than one that says that time is over.
    pub(crate) fn within(&self, given: Option<Duration>) -> Duration {
        given.map_or(self.config.timeout, |given| given - (given / 10).min(WAY_BACK))
    }

    /// An operation of a stream was answered, so long after it came.
    pub(crate) fn answered(&self, method: Method, took: Duration) {
        self.meters.seconds[method as usize].record(took.as_secs_f64());
    }

    /// An application's key.
    pub(crate) fn key(&self, body: &Bytes) -> Result<Key, Status> {
        let max = self.config.limits.key_bytes;
        if body.len() > max {
            let what = format!("the key has {} bytes and at most {max} are allowed", body.len());
            return Err(refusal(Reason::TooLarge, &what));
        }
        Ok(keys::user(body))
    }

    /// An application's value.
    pub(crate) fn value(&self, value: &Bytes) -> Result<(), Status> {
        let max = self.config.limits.value_bytes;
        if value.len() > max {
            let what = format!("the value has {} bytes and at most {max} are allowed", value.len());
            return Err(refusal(Reason::TooLarge, &what));
        }
        Ok(())
    }

    /// All keys and values of a write together. What it returns holds their room until the write is answered.
    pub(crate) fn request(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Status> {
        let room = Arc::clone(&self.bytes).try_acquire_many_owned(self.units(bytes)?);
        room.map_err(|_| overloaded("the node's memory for writes", RETRY_AFTER))
    }

    /// The same for a write of a transaction. Others may wait for what that has locked, so it is not refused but waits for room, and
    /// goes on without it (`None`) after a while: those who have the room may be the ones that wait for these locks.
    pub(crate) async fn step(&self, bytes: usize, time: Duration) -> Result<Option<OwnedSemaphorePermit>, Status> {
        let units = self.units(bytes)?;
        let take = || Arc::clone(&self.bytes).try_acquire_many_owned(units).ok();
        if let Some(room) = take() {
            return Ok(Some(room));
        }
        // Who stands in the semaphore's line has all that comes free kept for him, and others would find nothing. In this line only
        // the first looks for room: thousands wait when the node has too much to do already. Who finds too little goes to its end,
        // so that small writes do not wait for a large one.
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

    /// How much room the keys and values of a request take, if they are not too large.
    fn units(&self, bytes: usize) -> Result<u32, Status> {
        let max = self.config.limits.request_bytes;
        if bytes > max {
            let what = format!("the request has {bytes} bytes of keys and values and at most {max} are allowed");
            return Err(refusal(Reason::TooLarge, &what));
        }
        Ok(u32::try_from(bytes.div_ceil(UNIT)).unwrap_or(u32::MAX))
    }

    /// How many keys a request names that is done in one step.
    pub(crate) fn keys(&self, count: usize) -> Result<(), Status> {
        let max = self.config.limits.request_keys;
        if count <= max {
            return Ok(());
        }
        let what = format!("the request names {count} keys and at most {max} are allowed: several requests, or Kv.Txn");
        Err(refusal(Reason::TooLarge, &what))
    }

    /// How many bytes a part of a scan's answer may have, if its caller wants so many; 0 for no wish.
    pub(crate) fn chunk_bytes(&self, wanted: u64) -> u64 {
        let max = self.config.limits.scan_chunk_bytes as u64;
        if wanted == 0 { max } else { wanted.min(max) }
    }

    /// A span of an application's keys; without an end it reaches to the last of them.
    pub(crate) fn span(&self, start: &Bytes, end: Option<&Bytes>) -> Result<KeySpan, Status> {
        let start = self.key(start)?;
        let end = match end {
            None => keys::user_span().end,
            // Right above the longest key: there a reverse scan goes on.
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

/// The places that the operations of one stream take, counted together. They are given back when it is dropped.
pub(crate) struct Places {
    door: Admission,
    taken: usize,
}

impl Places {
    pub(crate) const fn new(door: Admission) -> Self {
        Self { door, taken: 0 }
    }

    /// Takes as many places as there are, up to `wanted`, and says how many.
    pub(crate) fn take(&mut self, wanted: usize) -> usize {
        let count = self.door.room.take(wanted, Priority::Normal);
        self.taken += count;
        self.door.meters.in_flight.increment(count as f64);
        count
    }

    /// How many more a stream may take that has its share already.
    pub(crate) fn spare(&self) -> usize {
        self.door.room.spare()
    }

    /// So many operations are not under way any more.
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
    /// An operation of a stream, which has taken a place for it.
    pub(crate) const fn by_stream(router: Router, deadline: Duration) -> Self {
        Self { router, deadline, _place: None }
    }

    /// Waits until what comes now comes after the answer that had this timestamp, as seen from any node: every message between
    /// nodes carries the sender's clock.
    pub(crate) async fn after(&self, token: Option<flotilla_proto::v1::Timestamp>) -> Result<(), Status> {
        let Some(token) = token else { return Ok(()) };
        self.router.reach(token.into(), self.deadline).await.map_err(|error| super::status::of_kv(&error))
    }

    /// The caller's request id, or a fresh one.
    pub(crate) fn request_id(&self, given: Option<&Bytes>) -> Result<RequestId, Status> {
        match given {
            Some(bytes) => RequestId::try_from(&bytes[..])
                .map_err(|error| refusal(Reason::Invalid, &format!("request_id: {error}"))),
            None => self.router.request_id().map_err(|error| super::status::of_kv(&error)),
        }
    }
}

/// What is asked, for the metrics.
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

/// How long requests take from the door to the answer, by method; looked up once, since every request counts.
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

/// The place of a request that came by a call of its own. It is given back when it is dropped.
struct Place {
    room: Arc<Room>,
    meters: Arc<Meters>,
    method: Method,
    since: Instant,
}

impl Place {
    /// For a place that was taken.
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

/// There is no room for a request.
pub(crate) fn full() -> Status {
    overloaded("the node's requests", RETRY_AFTER)
}

/// The node is there and does not serve.
pub(crate) fn not_serving(why: &str) -> Status {
    refusal(Reason::NodeNotServing, &format!("this node does not serve at this moment: {why}"))
}

/// `grpc-timeout`: up to eight digits and a unit.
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
