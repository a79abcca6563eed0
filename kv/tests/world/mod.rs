//! A fake in-memory cluster that runs in virtual time.
//!
//! It models splits, leader changes, failed stores, and lost, duplicated or delayed requests. All replicas of a range
//! share one state, so there is no consensus. Only the router is under test.

#![allow(unreachable_pub)]

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{AttemptProgress, Clock, Router, RouterConfig, SendError, Tasks, Transport};
use flotilla_types::{
    Admin, BatchOp, ClockError, Command, Generation, Key, KeySpan, PeerStatus, RangeDescriptor, RangeError, RangeId,
    RangeReply, RangeRequest, Read, ReadAt, ReplicaDescriptor, ReplicaId, ReplicaKind, Reply, RequestId, Row,
    ScanResult, SplitExpiry, StoreId, Term, Timestamp, TxnOp, TxnOpResult, Write, WriteResult, keys,
};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};

pub const STORES: [StoreId; 3] = [StoreId(1), StoreId(2), StoreId(3)];
pub const MAX_OFFSET: Duration = Duration::from_millis(250);
const EPOCH: Duration = Duration::from_secs(1_790_000_000);

/// The probability of each fault, per 1,000 requests.
#[derive(Debug, Clone, Copy, Default)]
pub struct Faults {
    pub not_sent: u64,
    pub lost_before: u64,
    pub lost_after: u64,
    /// The request is executed long after the router has stopped waiting for it.
    pub late: u64,
    pub overloaded: u64,
}

#[derive(Debug, Clone)]
pub struct FakeRange {
    pub descriptor: RangeDescriptor,
    pub leader: Option<StoreId>,
    pub term: Term,
}

#[derive(Debug, Clone)]
struct Version {
    timestamp: Timestamp,
    value: Option<Bytes>,
    id: Option<RequestId>,
}

#[derive(Default)]
pub struct State {
    mono: Duration,
    timers: Vec<Duration>,
    /// The tasks that are waiting for a timer.
    sleepers: Vec<Waker>,
    pub ranges: Vec<FakeRange>,
    data: BTreeMap<Key, Vec<Version>>,
    dedup_records: BTreeMap<(Key, [u8; 16]), (RangeReply, Key)>,
    pub down: Vec<StoreId>,
    /// Stores that accept requests but never respond.
    pub hung: Vec<StoreId>,
    /// The time that each request takes to reach its store. Its progress is reported once a second.
    pub transfer_seconds: u64,
    /// Requests for these keys block until they time out, as if waiting for a lock.
    pub locked: Vec<Key>,
    pub faults: Faults,
    /// If set, the router is that of a dedicated gateway, and this is the last clock reading of a store.
    pub store_reading: Option<Timestamp>,
    rng: u64,
    logical: u32,
    pub requests: u64,
    /// The stores that received requests, in order.
    pub contacted: Vec<StoreId>,
    /// The store nearest to the gateway.
    pub near: Option<StoreId>,
    /// Whether all stores except the nearest are in other datacenters.
    pub is_wide: bool,
    /// The holders of the read leases of all ranges, and whether they reject reads as if a write were in the way.
    pub holders: Vec<StoreId>,
    pub is_blocked: bool,
    /// The descriptor of the first range that the gateway returns without querying its peers.
    pub known_root: Option<RangeDescriptor>,
    /// The closed timestamp. Any replica serves reads at or below it.
    pub closed: Timestamp,
    late: Vec<(Duration, StoreId, RangeRequest)>,
    /// Protection acknowledgements: the span, the protected timestamp, and the timestamp of the acknowledging read.
    pub protection_acks: Vec<(KeySpan, Timestamp, Timestamp)>,
    /// The GC threshold of all ranges.
    pub threshold: Timestamp,
    /// Maximum number of keys that one scan request examines, if limited.
    pub scan_keys_max: Option<usize>,
    /// If set, the addressing records of splits are held here instead of being written.
    pub lagging: Option<Vec<RangeDescriptor>>,
}

#[derive(Clone)]
pub struct World(Arc<Mutex<State>>);

impl World {
    /// Creates the five initial ranges, replicated on all three stores and led by the first.
    pub fn new(seed: u64) -> Self {
        let bounds = [Key::MIN, keys::META2, keys::SYSTEM, keys::SQL, keys::USER, Key::MAX];
        let replica =
            |store: StoreId| ReplicaDescriptor { replica: ReplicaId(store.0), store, kind: ReplicaKind::Voter };
        let mut state = State { rng: seed, mono: Duration::from_secs(1), ..State::default() };
        for (ends, id) in bounds.windows(2).zip(1..) {
            let descriptor = RangeDescriptor {
                range: RangeId(id),
                span: KeySpan { start: ends[0].clone(), end: ends[1].clone() },
                generation: Generation(1),
                replicas: STORES.into_iter().map(replica).collect(),
                next_replica: ReplicaId(4),
                split_expiry: SplitExpiry::NONE,
            };
            state.record(&descriptor);
            state.ranges.push(FakeRange { descriptor, leader: Some(STORES[0]), term: Term(6) });
        }
        Self(Arc::new(Mutex::new(state)))
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub fn router(&self) -> Router {
        let config = RouterConfig { seed: 7, ..RouterConfig::default() };
        Router::new(Arc::new(self.clone()), Arc::new(self.clone()), Arc::new(self.clone()), config)
    }

    pub fn deadline(&self, seconds: u64) -> Duration {
        self.mono() + Duration::from_secs(seconds)
    }

    /// Runs a future to completion, advancing virtual time whenever it blocks.
    pub fn run<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        let mut context = Context::from_waker(Waker::noop());
        for _ in 0..1_000_000 {
            if let Poll::Ready(value) = future.as_mut().poll(&mut context) {
                return value;
            }
            let mut state = self.state();
            let now = state.mono;
            state.timers.retain(|at| *at > now);
            state.mono = state.timers.iter().min().copied().unwrap_or(now + Duration::from_millis(1));
            state.serve_late();
            let sleepers = std::mem::take(&mut state.sleepers);
            drop(state);
            sleepers.into_iter().for_each(Waker::wake);
        }
        panic!("the future never completed");
    }

    fn wait_until(&self, at: Duration) -> Wait {
        self.state().timers.push(at);
        Wait { world: self.clone(), at }
    }
}

struct Wait {
    world: World,
    at: Duration,
}

impl Future for Wait {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.world.state();
        if state.mono >= self.at {
            return Poll::Ready(());
        }
        state.sleepers.push(context.waker().clone());
        Poll::Pending
    }
}

impl Clock for World {
    fn now(&self) -> Result<Timestamp, ClockError> {
        Ok(self.state().hlc())
    }

    fn reached_by_a_store(&self) -> Timestamp {
        self.state().store_reading.unwrap_or(Timestamp::MAX)
    }

    fn physical(&self) -> Timestamp {
        Timestamp::from_wall(u64::try_from((EPOCH + self.state().mono).as_nanos()).unwrap())
    }

    fn mono(&self) -> Duration {
        self.state().mono
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
        let at = self.mono() + time;
        self.wait_until(at).boxed()
    }

    fn max_offset(&self) -> Duration {
        MAX_OFFSET
    }
}

impl Tasks for World {
    fn spawn(&self, _: BoxFuture<'static, ()>) {
        panic!("these tests have no transactions")
    }

    /// Drops the task of a clock poll, which thus fails. Polls are tested in the simulator.
    fn spawn_detached(&self, _: BoxFuture<'static, ()>) {}
}

impl Transport for World {
    fn send(
        &self,
        to: StoreId,
        request: RangeRequest,
        progress: AttemptProgress,
    ) -> BoxFuture<'static, Result<RangeReply, SendError>> {
        let world = self.clone();
        async move {
            let (faults, roll) = {
                let mut state = world.state();
                state.requests += 1;
                state.contacted.push(to);
                if state.down.contains(&to) {
                    return Err(SendError::NotSent(format!("{to} is down")));
                }
                if state.store_reading.is_some() {
                    let reading = state.hlc();
                    state.store_reading = Some(reading);
                }
                (state.faults, state.roll(1000))
            };
            let transfer_seconds = world.state().transfer_seconds;
            for _ in 0..transfer_seconds {
                world.sleep(Duration::from_secs(1)).await;
                progress.record(world.mono());
            }
            if world.state().hung.contains(&to) {
                return futures::future::pending().await;
            }
            let mut bound = 0;
            let mut hits = |share: u64| {
                bound += share;
                roll < bound && roll >= bound - share
            };
            if hits(faults.not_sent) {
                return Err(SendError::NotSent("no connection".to_owned()));
            }
            if hits(faults.lost_before) {
                return Err(SendError::Lost("request lost".to_owned()));
            }
            if hits(faults.overloaded) {
                let retry_after = Duration::from_millis(5);
                return Err(RangeError::Overloaded { queue: "a test".into(), retry_after }.into());
            }
            if hits(faults.late) {
                let delay = Duration::from_millis(world.state().roll(20_000));
                world.later(delay, to, request);
                return futures::future::pending().await;
            }
            let at = world.mono() + Duration::from_micros(500);
            world.wait_until(at).await;
            let locked = request.command.span().is_some_and(|span| {
                let state = world.state();
                state.locked.iter().any(|key| span.contains(key))
            });
            if locked {
                world.wait_until(at + request.timeout).await;
                return Err(RangeError::DeadlineExceeded { range: request.range }.into());
            }
            let result = world.state().serve(to, &request);
            if hits(faults.lost_after) {
                return Err(SendError::Lost("response lost".to_owned()));
            }
            Ok(result?)
        }
        .boxed()
    }

    fn relay(
        &self,
        _: StoreId,
        _: StoreId,
        _: RangeRequest,
        _: AttemptProgress,
    ) -> BoxFuture<'static, Result<RangeReply, SendError>> {
        panic!("relays are tested in the simulator")
    }

    fn peers(&self) -> Vec<PeerStatus> {
        let status = |store| PeerStatus { store, unreachable_for: None, round_trip: None };
        if self.state().store_reading.is_some() { STORES.map(status).to_vec() } else { Vec::new() }
    }

    fn round_trip(&self, _: StoreId) -> Option<Duration> {
        None
    }

    fn other_stores(&self, _: Option<&[u8]>) -> Option<Vec<StoreId>> {
        None
    }

    fn distance(&self, to: StoreId) -> usize {
        usize::from(self.state().near != Some(to))
    }

    fn is_remote(&self, to: StoreId) -> bool {
        let state = self.state();
        state.is_wide && state.near != Some(to)
    }

    fn root(&self, stale: Option<Generation>) -> BoxFuture<'static, Result<RangeDescriptor, String>> {
        let state = self.state();
        let known = state.known_root.clone().filter(|known| stale.is_none_or(|stale| known.generation > stale));
        let root = known.unwrap_or_else(|| state.ranges[0].descriptor.clone());
        futures::future::ready(Ok(root)).boxed()
    }
}

impl World {
    /// Delays a request. It is executed once virtual time has advanced by `delay`.
    fn later(&self, delay: Duration, to: StoreId, request: RangeRequest) {
        let mut state = self.state();
        let at = state.mono + delay;
        state.late.push((at, to, request));
    }
}

impl State {
    pub fn roll(&mut self, below: u64) -> u64 {
        self.rng = self.rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.rng >> 33) % below
    }

    pub fn hlc(&mut self) -> Timestamp {
        self.logical += 1;
        let wall = u64::try_from((EPOCH + self.mono).as_nanos()).unwrap();
        Timestamp { wall, logical: self.logical }
    }

    /// Writes an addressing record, whatever its generation.
    pub fn record(&mut self, descriptor: &RangeDescriptor) {
        let Some(key) = keys::meta_record(&descriptor.span.start, &descriptor.span.end) else { return };
        let timestamp = self.hlc();
        let version = Version { timestamp, value: Some(descriptor.encode()), id: None };
        self.data.entry(key).or_default().push(version);
    }

    /// Writes all held-back addressing records and stops holding them back.
    pub fn catch_up(&mut self) {
        for descriptor in self.lagging.take().unwrap_or_default() {
            self.record(&descriptor);
        }
    }

    /// Writes the oldest held-back addressing record.
    pub fn record_first_lagging(&mut self) {
        let first = self.lagging.as_mut().map(|lagging| lagging.remove(0));
        first.iter().for_each(|descriptor| self.record(descriptor));
    }

    pub fn range_of(&mut self, key: &Key) -> &mut FakeRange {
        self.ranges.iter_mut().find(|range| range.descriptor.span.contains(key)).unwrap()
    }

    pub fn split(&mut self, key: &Key) {
        self.split_until(key, SplitExpiry::NONE);
    }

    fn split_until(&mut self, key: &Key, split_expiry: SplitExpiry) {
        let right = RangeId(self.ranges.iter().map(|range| range.descriptor.range.0).max().unwrap() + 1);
        let parent = self.range_of(key);
        let Some((left, child)) = parent.descriptor.split(key, right) else { return };
        let child = RangeDescriptor { split_expiry, ..child };
        parent.descriptor = left.clone();
        let right_half = FakeRange { descriptor: child.clone(), leader: parent.leader, term: parent.term };
        self.ranges.push(right_half);
        match &mut self.lagging {
            Some(lagging) => lagging.extend([left, child]),
            None => [left, child].iter().for_each(|descriptor| self.record(descriptor)),
        }
    }

    /// Merges the ranges that meet at `boundary`, and leaves the addressing records as they are.
    pub fn merge(&mut self, boundary: &Key) -> RangeDescriptor {
        let at = self.ranges.iter().position(|range| range.descriptor.span.start == *boundary).unwrap();
        let right = self.ranges.remove(at).descriptor;
        let left = self.ranges.iter_mut().find(|range| range.descriptor.span.end == *boundary).unwrap();
        left.descriptor = left.descriptor.merge(&right).unwrap();
        left.descriptor.clone()
    }

    /// Changes the leader of the range that contains `key`. `None` leaves the range without a leader.
    pub fn move_leader(&mut self, key: &Key, to: Option<StoreId>) {
        let range = self.range_of(key);
        range.leader = to;
        range.term = range.term.next();
    }

    /// Executes the delayed requests that are due, and discards their responses.
    pub fn serve_late(&mut self) {
        let now = self.mono;
        let (due, later): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.late).into_iter().partition(|(at, ..)| *at <= now);
        self.late = later;
        for (_, to, request) in due {
            let _ = self.serve(to, &request);
        }
    }

    fn serve(&mut self, to: StoreId, request: &RangeRequest) -> Result<RangeReply, RangeError> {
        let now = self.hlc();
        let Some(range) = self.ranges.iter().find(|range| range.descriptor.range == request.range).cloned() else {
            return Err(RangeError::RangeNotFound { range: request.range, store: to });
        };
        let descriptor = range.descriptor;
        if descriptor.on_store(to).is_none() {
            return Err(RangeError::RangeNotFound { range: request.range, store: to });
        }
        let closed = request.command.historical_timestamp().is_some_and(|at| at <= self.closed);
        let holders = if request.command.suits_read_lease() { self.holders.clone() } else { Vec::new() };
        if range.leader != Some(to) && !closed && (self.is_blocked || !holders.contains(&to)) {
            let (range, leader, term) = (descriptor.range, range.leader, range.term);
            if !holders.is_empty() {
                return Err(RangeError::NoReadLease { range, leader, term, holders });
            }
            return Err(RangeError::NotLeaseholder { range, leader, term });
        }
        if let Some(span) = request.command.span()
            && !descriptor.span.covers(&span)
        {
            return Err(RangeError::RangeMismatch { range: descriptor.range, span, known: vec![descriptor] });
        }
        match &request.command {
            Command::Read { at, read } => self.read(*at, read, now),
            Command::Write { id, write } => self.write(*id, write, now),
            Command::Admin(admin) => self.admin(&descriptor, admin, now),
            Command::Txn { header, op: TxnOp::Get { key, lock: None } } => {
                let at = ReadAt::Timestamp { timestamp: header.read, limit: header.limit };
                let RangeReply { timestamp, reply, .. } = self.read(at, &Read::Get { key: key.clone() }, now)?;
                let Reply::Get(row) = reply else { panic!("a get returned {reply:?}") };
                Ok(RangeReply::new(timestamp, Reply::Txn { result: TxnOpResult::Row(row), locked: None }))
            }
            other => panic!("the transactions of these tests only get single keys: {other:?}"),
        }
    }

    fn read(&mut self, at: ReadAt, read: &Read, now: Timestamp) -> Result<RangeReply, RangeError> {
        let (at, limit) = match at {
            ReadAt::Leaseholder => (now, now),
            ReadAt::Timestamp { timestamp, limit } => (timestamp, limit),
        };
        if at > now {
            return Err(RangeError::FutureTimestamp { timestamp: at });
        }
        if let Read::Protect { span, timestamp } = read {
            if *timestamp <= self.threshold {
                return Err(RangeError::BelowGcThreshold { timestamp: *timestamp, threshold: self.threshold });
            }
            self.protection_acks.push((span.clone(), *timestamp, at));
        }
        let visible = |key: &Key| -> Result<Option<Row>, RangeError> {
            let versions = self.data.get(key).map(Vec::as_slice).unwrap_or_default();
            if let Some(newer) = versions.iter().find(|version| version.timestamp > at && version.timestamp <= limit) {
                return Err(RangeError::Uncertain { key: key.clone(), read: at, existing: newer.timestamp });
            }
            let newest = versions.iter().filter(|version| version.timestamp <= at).max_by_key(|v| v.timestamp);
            let row = newest.and_then(|v| Some((v.value.clone()?, v.timestamp)));
            Ok(row.map(|(value, timestamp)| Row { key: key.clone(), value, timestamp }))
        };
        let reply = match read {
            Read::Get { key } => Reply::Get(visible(key)?),
            Read::Scan { span, reverse, rows_max, bytes_max } => {
                let keys: Vec<_> = self.data.range(span.start.clone()..span.end.clone()).map(|(key, _)| key).collect();
                let keys: Box<dyn Iterator<Item = &Key>> =
                    if *reverse { Box::new(keys.into_iter().rev()) } else { Box::new(keys.into_iter()) };
                let (mut result, mut bytes) = (ScanResult::default(), 0);
                for (examined, key) in keys.enumerate() {
                    if self.scan_keys_max == Some(examined) {
                        result.resume = Some(if *reverse { key.next() } else { key.clone() });
                        break;
                    }
                    let Some(row) = visible(key)? else { continue };
                    bytes += (row.key.as_bytes().len() + row.value.len()) as u64;
                    let next = if *reverse { row.key.clone() } else { row.key.next() };
                    result.rows.push(row);
                    if bytes >= *bytes_max || result.rows.len() as u64 == *rows_max {
                        result.resume = Some(next);
                        break;
                    }
                }
                Reply::Scan(result)
            }
            Read::Protect { .. } => Reply::Protected,
            Read::LocalLimit { .. } => Reply::LocalLimit { limit: now, resume: None },
        };
        Ok(RangeReply::new(at, reply))
    }

    /// Writes a version at an arbitrary timestamp, as a node with a different clock would.
    pub fn write_at(&mut self, key: &Key, value: &'static str, timestamp: Timestamp) {
        let version = Version { timestamp, value: Some(Bytes::from_static(value.as_bytes())), id: None };
        self.data.entry(key.clone()).or_default().push(version);
    }

    fn newest(&self, key: &Key) -> Option<&Version> {
        self.data.get(key)?.iter().max_by_key(|version| version.timestamp)
    }

    fn earlier(&self, key: &Key, id: RequestId) -> Option<Timestamp> {
        self.data.get(key)?.iter().find(|version| version.id == Some(id)).map(|version| version.timestamp)
    }

    fn put(&mut self, key: &Key, value: Option<Bytes>, id: RequestId, timestamp: Timestamp) {
        self.data.entry(key.clone()).or_default().push(Version { timestamp, value, id: Some(id) });
    }

    fn write(&mut self, id: RequestId, write: &Write, now: Timestamp) -> Result<RangeReply, RangeError> {
        let done = |timestamp, result| Ok(RangeReply::new(timestamp, Reply::Write(result)));
        if let Some(first) = write.span().map(|span| span.start)
            && !matches!(write, Write::DeleteRange { .. })
            && let Some(timestamp) = self.earlier(&first, id)
        {
            return done(timestamp, WriteResult::Done);
        }
        match write {
            Write::Put { key, value } => self.put(key, Some(value.clone()), id, now),
            Write::Delete { key } => self.put(key, None, id, now),
            Write::CompareAndSwap { key, expected, new } => {
                let actual = self.newest(key).and_then(|version| version.value.clone());
                if actual != *expected {
                    return done(now, WriteResult::ConditionFailed { actual });
                }
                self.put(key, new.clone(), id, now);
            }
            Write::Batch { ops } => {
                for op in ops {
                    match op {
                        BatchOp::Put { key, value } => self.put(key, Some(value.clone()), id, now),
                        BatchOp::Delete { key } => self.put(key, None, id, now),
                    }
                }
            }
            Write::Increment(_) | Write::ConditionalTxn(_) => panic!("these tests have no transactions"),
            Write::Sequence { .. } => panic!("these tests have no sequences"),
            Write::DeleteRange { span, keys_max } => return self.delete_range(id, span, *keys_max, now),
            Write::PutMeta { key, descriptor } => {
                let known = self.newest(key).and_then(|version| version.value.clone());
                let known = known.map(|value| RangeDescriptor::decode(&value).unwrap().generation);
                if known.is_none_or(|known| known < descriptor.generation) {
                    self.put(key, Some(descriptor.encode()), id, now);
                }
            }
        }
        done(now, WriteResult::Done)
    }

    fn delete_range(
        &mut self,
        id: RequestId,
        span: &KeySpan,
        keys_max: u64,
        now: Timestamp,
    ) -> Result<RangeReply, RangeError> {
        let anchor = (span.start.clone(), id.0);
        if let Some((reply, end)) = self.dedup_records.get(&anchor) {
            let mut reply = reply.clone();
            if let Reply::Write(WriteResult::Deleted { resume: resume @ None, .. }) = &mut reply.reply {
                *resume = (*end != span.end).then(|| end.clone());
            }
            return Ok(reply);
        }
        let live = self.data.range(span.start.clone()..span.end.clone());
        let live = live.filter(|(key, _)| self.newest(key).is_some_and(|version| version.value.is_some()));
        let live: Vec<Key> =
            live.map(|(key, _)| key.clone()).take(usize::try_from(keys_max).unwrap_or(usize::MAX)).collect();
        live.iter().for_each(|key| self.put(key, None, id, now));
        let full = live.len() as u64 == keys_max;
        let resume = live.last().filter(|_| full).map(Key::next);
        let result = WriteResult::Deleted { keys: live.len() as u64, resume };
        let reply = RangeReply::new(now, Reply::Write(result));
        self.dedup_records.insert(anchor, (reply.clone(), span.end.clone()));
        Ok(reply)
    }

    fn admin(&mut self, now: &RangeDescriptor, admin: &Admin, at: Timestamp) -> Result<RangeReply, RangeError> {
        let stale = || RangeError::GenerationMismatch { current: Box::new(now.clone()) };
        let result = |descriptors| Ok(RangeReply::new(at, Reply::Admin(descriptors)));
        match admin {
            Admin::Split { generation, .. }
            | Admin::ChangeReplicas { generation, .. }
            | Admin::SetSplitExpiry { generation, .. }
                if *generation != now.generation =>
            {
                Err(stale())
            }
            Admin::SetSplitExpiry { expiry, .. } if *expiry == now.split_expiry => result(vec![now.clone()]),
            Admin::SetSplitExpiry { expiry, .. } => {
                let next = RangeDescriptor { generation: now.generation.next(), split_expiry: *expiry, ..now.clone() };
                self.range_of(&now.span.start).descriptor = next.clone();
                self.record(&next);
                result(vec![next])
            }
            Admin::Split { key, expiry, .. } => {
                self.split_until(key, *expiry);
                let (left, right) =
                    (self.range_of(&now.span.start).descriptor.clone(), self.range_of(key).descriptor.clone());
                result(vec![left, right])
            }
            Admin::TransferLeader { to } => {
                self.move_leader(&now.span.start, Some(*to));
                result(vec![now.clone()])
            }
            Admin::ChangeReplicas { target, .. } => {
                // Make one step: add one store or remove one.
                let mut next = RangeDescriptor { generation: now.generation.next(), ..now.clone() };
                if let Some(new) = target.voters.iter().find(|store| now.on_store(**store).is_none()) {
                    let kind = ReplicaKind::Voter;
                    next.replicas.push(ReplicaDescriptor { replica: next.next_replica, store: *new, kind });
                    next.next_replica = next.next_replica.next();
                } else if let Some(old) = now.replicas.iter().find(|replica| !target.voters.contains(&replica.store)) {
                    next.replicas.retain(|replica| replica.store != old.store);
                }
                self.range_of(&now.span.start).descriptor = next.clone();
                self.record(&next);
                result(vec![next])
            }
            Admin::Merge { .. } => result(vec![self.merge(&now.span.end)]),
            Admin::Check { .. } | Admin::SetSuccessors { .. } | Admin::SetReadLeaseHolders { .. } => {
                result(vec![now.clone()])
            }
        }
    }
}
