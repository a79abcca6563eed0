//! Watch streams.
//!
//! A watcher has no event queue. The log's `WatcherRegistry` marks it as *pending* from the first revision that may have
//! unsent events. Its stream builds the next response when the client can take one, from the view (the newest entries,
//! in memory) or else from the stored log. A slow client therefore holds only one batch of events, and delays no other
//! stream. A stream serves its pending watchers in round-robin order.

mod events;

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::SafetyRule;
use flotilla_types::budget::{Budget, Reservation};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, Fuse};
use futures::{FutureExt, StreamExt};
use prost::Message;

use self::events::EventBuilder;
use crate::eval::{EvalError, ResultMemory};
use crate::log::{Current, Log};
use crate::protocol::watch_create_request::FilterType;
use crate::protocol::watch_request::RequestUnion;
use crate::protocol::{Event, ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use crate::records::Head;
use crate::{Access, Caller, Code, EtcdError, KeyRange, REQUEST_BYTES_MAX, REQUEST_TIMEOUT, Result};

/// The id in a response that concerns no single watcher.
const NO_WATCHER: i64 = -1;
/// The interval at which a stream rechecks its user's permissions and the staleness of the view, and sends the
/// periodic progress notifications that are due.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// An endpoint reports etcd's "no leader" error if its view is staler than this. It does not track a Raft leader.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of requests that share one read of the head.
const REQUESTS_MAX: usize = 256;
/// The memory of a watcher, without its keys.
const WATCHER_BYTES: usize = 512;
/// Time limit for building one response, which may have to read all keys of a bulk deletion.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// If the memory budget rejects a response of up to this many bytes, the watcher retries. If it rejects a larger one,
/// the watcher is cancelled as compacted.
const AWAITED_BYTES_MAX: usize = 16 << 20;

struct Watcher {
    range: KeyRange,
    /// See [`Head::id`].
    keyspace_id: u64,
    /// The first revision to report, and whether the client has chosen it.
    start: i64,
    has_explicit_start: bool,
    wants_puts: bool,
    wants_deletes: bool,
    /// The first revision whose events include `prev_kv`, or `None` if the client has not requested it. At the compact
    /// revision, the previous version is already compacted.
    prev_kv_from: Option<i64>,
    /// A revision whose delete events are dropped, as a deliberate violation of E5. It is 0, which matches no revision,
    /// unless the simulator omits [`SafetyRule::EtcdCompactRevision`].
    skips_deletes_at: i64,
    allows_fragments: bool,
    wants_progress: bool,
    /// Whether the watcher has received no events since the last round of progress notifications.
    is_idle: bool,
    _memory: Reservation,
}

/// The parts of an endpoint and of its client that a stream needs.
pub(crate) struct StreamContext {
    pub(crate) log: Log,
    pub(crate) caller: Arc<dyn Caller>,
    pub(crate) budget: Budget,
    pub(crate) member_id: u64,
    /// Whether the stream ends when the view is staler than [`LEADER_TIMEOUT`]. This is etcd's `WithRequireLeader`.
    pub(crate) requires_leader: bool,
}

/// Serves `requests`. The watchers continue after the client has closed its side, and the stream ends only on an error.
pub(crate) fn open(
    context: StreamContext,
    requests: BoxStream<'static, WatchRequest>,
) -> BoxStream<'static, Result<WatchResponse>> {
    let log = &context.log;
    let stream = WatchStream {
        id: log.with_watchers(|watchers, _| watchers.open_stream()),
        tick: log.router().clock().sleep(TICK_INTERVAL),
        next_progress_at: log.mono() + log.config().progress_interval,
        context,
        requests: requests.fuse(),
        watchers: BTreeMap::new(),
        next_watcher_id: 0,
        last_served: NO_WATCHER,
        responses: VecDeque::new(),
        response_memory: None,
        reported_revision: 0,
        requested_progress: None,
    };
    let next = |mut stream: WatchStream| async { Ok(Some((stream.next().await?, stream))) };
    stream::try_unfold(stream, next).boxed()
}

struct WatchStream {
    context: StreamContext,
    id: u64,
    requests: Fuse<BoxStream<'static, WatchRequest>>,
    watchers: BTreeMap<i64, Watcher>,
    next_watcher_id: i64,
    last_served: i64,
    /// The results of one step, which the client takes before the next one.
    responses: VecDeque<WatchResponse>,
    /// Keeps the events in `responses` charged to the user's memory budget until the client has taken them all.
    response_memory: Option<ResultMemory>,
    /// The highest revision in any response header so far. A client resumes its watchers after the revision of a
    /// progress notification, so a notification below this one would make it receive events twice.
    reported_revision: i64,
    /// The revision that a deferred progress notification must reach.
    requested_progress: Option<i64>,
    tick: BoxFuture<'static, ()>,
    next_progress_at: Duration,
}

enum Step {
    Tick,
    Requests(Vec<WatchRequest>),
    /// A watcher, and the first revision that may have events for it.
    Serve(i64, i64),
}

impl WatchStream {
    async fn next(&mut self) -> Result<WatchResponse> {
        let mut has_worked = false;
        loop {
            self.send_requested_progress();
            if let Some(response) = self.responses.pop_front() {
                return Ok(response);
            }
            self.response_memory = None;
            // Steps that produce no response may never block, and must not starve other tasks.
            if has_worked {
                self.context.log.router().clock().yield_to_io().await;
            }
            match self.next_step().await {
                Step::Tick => self.on_tick()?,
                Step::Requests(requests) => Box::pin(self.handle(requests)).await?,
                Step::Serve(watcher, from) => self.serve(watcher, from).await?,
            }
            has_worked = true;
        }
    }

    async fn next_step(&mut self) -> Step {
        poll_fn(|context| {
            if self.tick.poll_unpin(context).is_ready() {
                self.tick = self.context.log.router().clock().sleep(TICK_INTERVAL);
                return Poll::Ready(Step::Tick);
            }
            let mut requests = Vec::new();
            while requests.len() < REQUESTS_MAX
                && let Poll::Ready(Some(request)) = self.requests.poll_next_unpin(context)
            {
                requests.push(request);
            }
            if !requests.is_empty() {
                return Poll::Ready(Step::Requests(requests));
            }
            self.context.log.with_watchers(|watchers, _| match watchers.next_pending(self.id, self.last_served) {
                Some((watcher, from)) => Poll::Ready(Step::Serve(watcher, from)),
                None => {
                    watchers.wake_when_pending(self.id, context.waker());
                    Poll::Pending
                }
            })
        })
        .await
    }

    async fn handle(&mut self, requests: Vec<WatchRequest>) -> Result<()> {
        let log = self.context.log.clone();
        // A watcher that starts now must not receive the writes that were acknowledged before it was created.
        if requests.iter().any(|request| matches!(request.request_union, Some(RequestUnion::CreateRequest(_)))) {
            log.sync_with_retries(log.mono() + REQUEST_TIMEOUT).await?;
        }
        let Ok(Current { head, .. }) = log.current() else { return Ok(()) };
        for request in requests.into_iter().filter_map(|request| request.request_union) {
            match request {
                RequestUnion::CreateRequest(request) => {
                    if let Err(cancel_reason) = self.create(&request, &head) {
                        let rejection =
                            WatchResponse { created: true, canceled: true, cancel_reason, ..Default::default() };
                        self.respond(NO_WATCHER, &head, head.revision, rejection);
                    }
                }
                RequestUnion::CancelRequest(request) if self.watchers.contains_key(&request.watch_id) => {
                    self.cancel(request.watch_id, &head, WatchResponse::default());
                }
                RequestUnion::CancelRequest(_) => {}
                RequestUnion::ProgressRequest(_) => {
                    self.requested_progress.get_or_insert(head.revision);
                    self.send_requested_progress();
                }
            }
        }
        Ok(())
    }

    /// Adds a watcher, or returns the reason for rejecting it.
    fn create(&mut self, request: &WatchCreateRequest, head: &Head) -> Result<(), String> {
        let StreamContext { log, caller, budget, .. } = &self.context;
        if request.start_revision < 0 {
            return Err(EtcdError::COMPACTED.to_string());
        }
        let key = if request.key.is_empty() { &Bytes::from_static(&[0]) } else { &request.key };
        let range = KeyRange::of(key, &request.range_end).detached();
        if range.is_empty() {
            return Err("mvcc: watcher range is empty".to_owned());
        }
        caller.check(Access::Read, &log.name().grant_span(&range)).map_err(|error| rejection_reason(&error))?;
        let mut id = request.watch_id;
        if id == 0 {
            id = (self.next_watcher_id..).find(|id| !self.watchers.contains_key(id)).unwrap_or_default();
            self.next_watcher_id = id + 1;
        } else if id == NO_WATCHER || self.watchers.contains_key(&id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned());
        }
        let memory = budget.share(caller.consumer()).try_reserve(WATCHER_BYTES + 2 * range.size_bytes());
        let memory = memory.map_err(|cause| format!("there is no memory for another watcher, because {cause}"))?;
        let start = if request.start_revision == 0 { head.revision + 1 } else { request.start_revision };
        let has_filter = |filter: FilterType| request.filters.contains(&filter.into());
        let watcher = Watcher {
            keyspace_id: head.id,
            start,
            has_explicit_start: request.start_revision != 0,
            wants_puts: !has_filter(FilterType::Noput),
            wants_deletes: !has_filter(FilterType::Nodelete),
            prev_kv_from: request.prev_kv.then_some(head.compact_revision + 1),
            skips_deletes_at: if log.router().follows(SafetyRule::EtcdCompactRevision) {
                0
            } else {
                head.compact_revision
            },
            allows_fragments: request.fragment,
            wants_progress: request.progress_notify,
            is_idle: true,
            _memory: memory,
            range,
        };
        log.with_watchers(|watchers, _| {
            watchers.add((self.id, id), &watcher.range);
            watchers.set_pending((self.id, id), Some(start));
        });
        self.watchers.insert(id, watcher);
        metrics::gauge!("flotilla_etcd_watchers").increment(1);
        self.respond(id, head, head.revision, WatchResponse { created: true, ..WatchResponse::default() });
        if start < head.watch_floor() {
            self.cancel_as_compacted(id, head, head.watch_floor(), String::new());
        } else {
            self.record_position(id, start);
        }
        Ok(())
    }

    /// Queues the next events of a pending watcher, or cancels it. After a transient error the watcher stays pending,
    /// and is retried. A returned error ends the whole stream.
    async fn serve(&mut self, id: i64, pending_from: i64) -> Result<()> {
        self.last_served = id;
        let (log, watcher) = (self.context.log.clone(), &self.watchers[&id]);
        let (current, from) = (log.current()?, pending_from.max(watcher.start));
        let head = current.head;
        if head.id != watcher.keyspace_id {
            let reason = "the keyspace was dropped and created again".to_owned();
            self.cancel_as_compacted(id, &head, head.revision, reason);
            return Ok(());
        }
        // Compacted entries that are still in memory can be sent. Those of an earlier log never are.
        if from < head.watch_floor() && log.recent_entries(&current, from - 1, 0).is_none() {
            self.cancel_as_compacted(id, &head, head.watch_floor(), String::new());
            return Ok(());
        }
        let from = from.max(head.log_start + 1);
        if from > head.revision {
            self.record_position(id, from);
            return Ok(());
        }
        let mut memory =
            ResultMemory::new(self.context.budget.clone(), self.context.caller.consumer().clone(), usize::MAX);
        let deadline = log.mono() + READ_TIMEOUT;
        let read = async {
            // The events of a bulk deletion come from storage, even if its entry is in memory.
            let _scan = match log.recent_entries(&current, from - 1, 1) {
                Some(first) if first.iter().all(|entry| entry.bulk_deletes().next().is_none()) => None,
                _ => Some(log.begin_scan(self.context.caller.consumer(), false, deadline).await?),
            };
            let entries = log.entries_from(&current, from, deadline).await?;
            let builder = EventBuilder::new(watcher, &current.snapshot.data, &mut memory, deadline);
            // A watcher has no deadline, so only a small response is worth waiting for.
            let without_wait =
                |error| if matches!(error, EvalError::NoMemory) { EvalError::ResultTooLarge } else { error };
            let built = builder.build(&entries, from).await.map_err(without_wait)?;
            // The check in `on_tick` alone would leak events that were written after the permission was revoked.
            self.context.caller.check(Access::Read, &log.name().grant_span(&watcher.range))?;
            Ok::<_, EtcdError>(built)
        };
        match Box::pin(read).await {
            Ok((events, last)) => {
                self.send_events(id, &head, last, events);
                self.response_memory = Some(memory);
                self.record_position(id, last + 1);
            }
            Err(error) if error.code() == Code::PermissionDenied => {
                self.cancel(id, &head, WatchResponse { cancel_reason: rejection_reason(&error), ..Default::default() });
            }
            Err(error) if error.code() == Code::Unauthenticated => return Err(error),
            Err(error) if error == EtcdError::COMPACTED => {
                let head = log.sync(deadline).await.map_or(head, |current| current.head);
                self.cancel_as_compacted(id, &head, head.watch_floor().max(from + 1), String::new());
            }
            // Clients respond to a compaction by listing the keys again, which is the only way past these events.
            Err(error)
                if error.code() == Code::DataLoss
                    || memory.used() > AWAITED_BYTES_MAX && error.code() != Code::Unavailable =>
            {
                self.cancel_as_compacted(id, &head, from + 1, format!("revision {from} cannot be sent: {error}"));
            }
            Err(error) => {
                tracing::debug!(keyspace = %log.name(), %error, "cannot read the events of an etcd watcher; retrying");
                drop(memory);
                log.router().clock().sleep(RETRY_DELAY).await;
            }
        }
        Ok(())
    }

    /// Records that a watcher has received all events before the revision `next`. It stays pending if the view has
    /// reached `next`.
    fn record_position(&self, id: i64, next: i64) {
        self.context.log.with_watchers(|watchers, head| {
            // A recreated keyspace may have a lower revision. The watcher must stay pending so that `serve` cancels it.
            let is_behind = head.is_some_and(|head| head.revision >= next || head.id != self.watchers[&id].keyspace_id);
            watchers.set_pending((self.id, id), is_behind.then_some(next));
        });
    }

    fn send_events(&mut self, id: i64, head: &Head, revision: i64, events: Vec<Event>) {
        let Some(watcher) = self.watchers.get_mut(&id).filter(|_| !events.is_empty()) else { return };
        watcher.is_idle = false;
        metrics::counter!("flotilla_etcd_watch_events_total").increment(events.len() as u64);
        if !watcher.allows_fragments {
            return self.respond(id, head, revision, WatchResponse { events, ..WatchResponse::default() });
        }
        let (mut fragment, mut bytes) = (Vec::new(), 0);
        for event in events {
            let event_bytes = event.encoded_len();
            if bytes > 0 && bytes + event_bytes > REQUEST_BYTES_MAX {
                let events = std::mem::take(&mut fragment);
                self.respond(id, head, revision, WatchResponse { events, fragment: true, ..WatchResponse::default() });
                bytes = 0;
            }
            bytes += event_bytes;
            fragment.push(event);
        }
        self.respond(id, head, revision, WatchResponse { events: fragment, ..WatchResponse::default() });
    }

    /// Responds to a deferred progress request once all watchers have received their events up to both the requested
    /// revision and `reported_revision` (E4).
    fn send_requested_progress(&mut self) {
        let Some(requested) = self.requested_progress else { return };
        let log = &self.context.log;
        let (head, pending) =
            log.with_watchers(|watchers, head| (head.copied(), watchers.first_pending_revision(self.id)));
        let Some(head) = head else { return };
        let pending = pending.filter(|_| log.router().follows(SafetyRule::EtcdProgressAfterEvents));
        let revision = pending.map_or(head.revision, |pending| head.revision.min(pending - 1));
        if revision < requested.max(self.reported_revision) {
            return;
        }
        self.requested_progress = None;
        // As in etcd, the request is dropped if a watcher starts at a future revision. After a reconnect, the client
        // would otherwise resume that watcher before its start revision.
        if !self.watchers.is_empty() && self.watchers.values().all(|watcher| watcher.has_started(revision)) {
            self.respond(NO_WATCHER, &head, revision, WatchResponse::default());
        }
    }

    fn on_tick(&mut self) -> Result<()> {
        let StreamContext { log, caller, requires_leader, .. } = &self.context;
        if *requires_leader && log.staleness() > LEADER_TIMEOUT {
            return Err(EtcdError::NO_LEADER);
        }
        let sends_progress = log.mono() >= self.next_progress_at;
        if sends_progress {
            self.next_progress_at = log.mono() + log.config().progress_interval;
        }
        let (mut denied, mut idle) = (Vec::new(), Vec::new());
        let reads_all = caller.allows(Access::Read, &log.name().grant_span(&KeyRange::ALL));
        for (id, watcher) in self.watchers.iter_mut().filter(|_| sends_progress || !reads_all) {
            if !reads_all && let Err(error) = caller.check(Access::Read, &log.name().grant_span(&watcher.range)) {
                denied.push((*id, error));
            } else if sends_progress && std::mem::replace(&mut watcher.is_idle, true) && watcher.wants_progress {
                idle.push(*id);
            }
        }
        let head = log.with_watchers(|watchers, head| {
            idle.retain(|id| !watchers.is_pending((self.id, *id)));
            head.copied()
        });
        let Some(head) = head else { return Ok(()) };
        idle.retain(|id| self.watchers[id].has_started(head.revision));
        idle.into_iter().for_each(|id| self.respond(id, &head, head.revision, WatchResponse::default()));
        for (id, error) in denied {
            if error.code() != Code::PermissionDenied {
                return Err(error);
            }
            self.cancel(id, &head, WatchResponse { cancel_reason: rejection_reason(&error), ..Default::default() });
        }
        Ok(())
    }

    /// Cancels a watcher with `compact_revision` set, which makes its client list the keys again. This is also used
    /// without a compaction, when the events cannot be sent; `cancel_reason` then gives the cause.
    fn cancel_as_compacted(&mut self, id: i64, head: &Head, compact_revision: i64, cancel_reason: String) {
        // The header has no revision, as in etcd, because the watcher has not got there.
        let response = WatchResponse { compact_revision, cancel_reason, ..WatchResponse::default() };
        self.cancel(id, &Head { revision: 0, ..*head }, response);
    }

    fn cancel(&mut self, id: i64, head: &Head, response: WatchResponse) {
        self.remove(id);
        self.respond(id, head, head.revision, WatchResponse { canceled: true, ..response });
    }

    fn remove(&mut self, id: i64) {
        if let Some(watcher) = self.watchers.remove(&id) {
            self.context.log.with_watchers(|watchers, _| watchers.remove((self.id, id), &watcher.range));
            metrics::gauge!("flotilla_etcd_watchers").decrement(1);
        }
    }

    fn respond(&mut self, watch_id: i64, head: &Head, revision: i64, response: WatchResponse) {
        self.reported_revision = self.reported_revision.max(revision);
        let header = ResponseHeader { member_id: self.context.member_id, revision, ..head.response_header() };
        self.responses.push_back(WatchResponse { header: Some(header), watch_id, ..response });
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        while let Some(id) = self.watchers.keys().next().copied() {
            self.remove(id);
        }
        self.context.log.with_watchers(|watchers, _| watchers.close_stream(self.id));
    }
}

impl Watcher {
    /// Returns `false` if the client has chosen a start revision above `revision`.
    const fn has_started(&self, revision: i64) -> bool {
        !self.has_explicit_start || self.start <= revision
    }
}

/// Formats an error as Go's gRPC library does. etcd's client compares the reason of a cancellation with such texts.
fn rejection_reason(error: &EtcdError) -> String {
    format!("rpc error: code = {:?} desc = {error}", error.code())
}
