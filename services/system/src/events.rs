//! The event log: an append-only, time-ordered record of what happened in the cluster.
//!
//! Each event is one record, keyed by its time, the node that recorded it and a sequence number. Writers therefore
//! never conflict, and repeating a write is harmless. There are two ways to add an event:
//!
//! - [`EventLog::append`] writes it in the caller's transaction, so it exists exactly if the change that it describes
//!   was committed.
//! - [`EventLog::record`] never blocks. It puts the event into a bounded queue, which the [`EventWriter`] writes in
//!   batches. The event is lost if the queue is full or the node crashes first.
//!
//! Events of different nodes are ordered by their clocks, and an event may become visible after a later one.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{Backoff, Router};
use flotilla_types::budget::{Budget, Consumer, Reservation};
use flotilla_types::{BatchOp, Key, KeySpan, NodeId, RangeId, Row, StoreId, Write, nanoseconds};
use futures::StreamExt;
use futures::channel::mpsc;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::SystemError;
use crate::records::{self, Order, Transaction};

const PREFIX: &str = "events/";
/// Maximum number of events that wait to be written.
const QUEUE_MAX: usize = 4096;
const BATCH_MAX: usize = 256;
/// Longer messages are truncated, which bounds the size of the queue and of the log.
const MESSAGE_BYTES_MAX: usize = 2048;
/// Pause after each batch. It limits a node to a few writes per second, however many events it records.
const BATCH_PAUSE: Duration = Duration::from_millis(200);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The kinds of event that this version records. docs/guides/operations.md lists them too.
pub(crate) const KINDS: &[&str] = &[
    "backup.damaged",
    "etcd.dropped",
    "etcd.imported",
    "etcd.importing",
    "grant.added",
    "grant.removed",
    "job.adopted",
    "job.cancelled",
    "job.cancelling",
    "job.created",
    "job.failed",
    "job.paused",
    "job.pending",
    "job.running",
    "job.succeeded",
    "node.damaged",
    "node.decommissioning",
    "node.draining",
    "node.joined",
    "node.recommissioned",
    "node.removed",
    "node.started",
    "node.state_changed",
    "policy.removed",
    "policy.satisfiability_changed",
    "policy.set",
    "range.leader_transferred",
    "range.merged",
    "range.operator_failed",
    "range.replicas_changed",
    "range.split",
    "range.unsplittable",
    "recovery.completed",
    "repair.made",
    "repair.needed",
    "replica.damaged",
    "replica.quarantined",
    "restore.deviated",
    "role.altered",
    "role.created",
    "role.dropped",
    "role.granted",
    "role.revoked",
    "schedule.removed",
    "schedule.set",
    "schema.altered",
    "schema.created",
    "schema.dropped",
    "setting.changed",
    "slot.lost",
    "token.key_rotated",
    "user.created",
    "user.dropped",
    "user.password_changed",
    "user.restored",
    "version.finalized",
];

/// Something that happened in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    /// When the event was recorded, in nanoseconds since the Unix epoch. Set by the log.
    pub time: u64,
    /// The node that recorded the event. Set by the log.
    pub node: NodeId,
    /// The type of the event, as `subject.verb`: for example `node.joined`.
    pub kind: String,
    /// The range concerned, if any.
    pub range: Option<RangeId>,
    /// The store concerned, if any.
    pub store: Option<StoreId>,
    /// The id of the job concerned, if any.
    pub job: Option<u64>,
    /// The user whose request caused the event, if the cluster is secure. Set by the log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// A description for people.
    pub message: String,
}

impl Event {
    /// Returns an event that concerns no particular range, store or job.
    pub fn new(kind: impl Into<String>, message: impl Into<String>) -> Self {
        Self { kind: kind.into(), message: message.into(), ..Self::default() }
    }

    /// Sets the range concerned.
    #[must_use]
    pub fn with_range(self, range: RangeId) -> Self {
        Self { range: Some(range), ..self }
    }

    /// Sets the store concerned.
    #[must_use]
    pub fn with_store(self, store: StoreId) -> Self {
        Self { store: Some(store), ..self }
    }
}

/// Selects events. An event must match all fields that are set.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EventFilter {
    /// A kind, such as `job.failed`, or the part before a dot, such as `job`.
    pub kind: Option<String>,
    /// The range concerned.
    pub range: Option<RangeId>,
    /// The node that recorded the event, or whose store it concerns.
    pub node: Option<NodeId>,
    /// The id of the job concerned.
    pub job: Option<u64>,
    /// The maximum age.
    pub since: Option<Duration>,
}

impl EventFilter {
    /// Checks every field except `since`, which limits the scanned span instead.
    fn matches(&self, event: &Event) -> bool {
        self.kind.as_deref().is_none_or(|wanted| selects(wanted, &event.kind))
            && self.range.is_none_or(|range| event.range == Some(range))
            && self.node.is_none_or(|node| event.node == node || event.store == Some(node.into()))
            && self.job.is_none_or(|job| event.job == Some(job))
    }
}

/// Returns whether `wanted` is `kind` or its group.
fn selects(wanted: &str, kind: &str) -> bool {
    kind.strip_prefix(wanted).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Checks that `wanted` selects at least one of the known kinds.
fn check_kind(wanted: &str) -> Result<(), SystemError> {
    if KINDS.iter().any(|kind| selects(wanted, kind)) {
        return Ok(());
    }
    let known = KINDS.join(", ");
    Err(SystemError::Invalid(format!(
        "unknown event kind '{wanted}': expected one of these, or the part before its dot: {known}"
    )))
}

/// One node's handle for adding events. Cloning is cheap.
#[derive(Clone)]
pub struct EventLog {
    router: Router,
    node: NodeId,
    user: Option<String>,
    /// Distinguishes the keys of events with the same time.
    sequence: Arc<AtomicU64>,
    /// Shared rather than cloned, because every clone of a sender raises the channel's capacity.
    queue: Arc<Mutex<mpsc::Sender<Queued>>>,
    /// The places in the queue that the events of users take. The rest stays free for the node's own events.
    shares: Budget,
}

/// An event that waits to be written, with its part of its user's share.
type Queued = (Key, Event, Option<Reservation>);

impl EventLog {
    /// Returns the log of `node`, and the writer that the caller must run for [`EventLog::record`] to have an effect.
    #[must_use]
    pub fn new(router: Router, node: NodeId) -> (Self, EventWriter) {
        let (sender, queue) = mpsc::channel(QUEUE_MAX);
        let writer = EventWriter { router: router.clone(), queue };
        let (queue, shares) = (Arc::new(Mutex::new(sender)), Budget::new(QUEUE_MAX));
        (Self { router, node, user: None, sequence: Arc::default(), queue, shares }, writer)
    }

    /// Returns the log of a gateway, like [`EventLog::new`]. All gateways record as [`NodeId::GATEWAY`], so each needs
    /// a random `seed` to keep the keys of its events apart from those of the others.
    #[must_use]
    pub fn for_gateway(router: Router, seed: u64) -> (Self, EventWriter) {
        let (log, writer) = Self::new(router, NodeId::GATEWAY);
        log.sequence.store(seed, Ordering::Relaxed);
        (log, writer)
    }

    /// Returns a handle whose events name `user` as their cause.
    #[must_use]
    pub fn for_user(&self, user: Option<&str>) -> Self {
        Self { user: user.map(str::to_owned), ..self.clone() }
    }

    /// Returns the node on whose behalf this log records events.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// Queues an event without blocking. The event is dropped and counted if the queue or its user's share is full.
    pub fn record(&self, event: Event) {
        let (key, event) = self.stamp(event);
        let place = self.user.as_deref().map(|user| self.shares.share(&Consumer::user(user, false)).try_reserve(1));
        if !place.transpose().is_ok_and(|place| self.queue.lock().try_send((key, event, place)).is_ok()) {
            count_dropped(1);
        }
    }

    /// Writes an event as part of `txn`.
    ///
    /// # Errors
    /// Fails if the transaction step fails.
    pub async fn append(&self, txn: &Transaction, event: Event) -> Result<(), SystemError> {
        let (key, event) = self.stamp(event);
        txn.put(&key, &event).await
    }

    /// Returns the key and the value of an event, for a transaction that writes them itself.
    pub(crate) fn encode(&self, event: Event) -> Result<(Key, Bytes), SystemError> {
        let (key, event) = self.stamp(event);
        Ok((key, records::encode(&event)?))
    }

    /// Stops queueing events. The writer finishes once it has written those that are queued.
    pub fn close(&self) {
        self.queue.lock().close_channel();
    }

    fn stamp(&self, mut event: Event) -> (Key, Event) {
        (event.time, event.node, event.user) = (records::now(&self.router), self.node, self.user.clone());
        event.message.truncate(event.message.floor_char_boundary(MESSAGE_BYTES_MAX));
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
        (records::key(PREFIX, &[event.time, self.node.0, sequence]), event)
    }
}

/// Writes the events that [`EventLog::record`] queues.
pub struct EventWriter {
    router: Router,
    queue: mpsc::Receiver<Queued>,
}

impl EventWriter {
    /// Runs until the log is closed or dropped. Writes nothing while there are no events. While the system range is
    /// unavailable, it retries the current batch and the queue fills up.
    pub async fn run(self) {
        let (router, mut batches) = (self.router, self.queue.ready_chunks(BATCH_MAX));
        let mut not_before = Duration::ZERO;
        while let Some(batch) = batches.next().await {
            router.clock().sleep(not_before.saturating_sub(router.clock().mono())).await;
            let mut backoff = Backoff::new(BATCH_PAUSE, WRITE_TIMEOUT);
            while let Err(error) = write_batch(&router, &batch).await {
                if !error.is_transient() {
                    tracing::warn!(%error, events = batch.len(), "cannot write to the event log; dropping events");
                    count_dropped(batch.len());
                    break;
                }
                tracing::debug!(%error, "cannot write to the event log; retrying");
                router.back_off(&mut backoff).await;
            }
            not_before = router.clock().mono() + BATCH_PAUSE;
        }
    }
}

async fn write_batch(router: &Router, batch: &[Queued]) -> Result<(), SystemError> {
    let put = |(key, event, _): &Queued| Ok(BatchOp::Put { key: key.clone(), value: records::encode(event)? });
    let ops = batch.iter().map(put).collect::<Result<_, SystemError>>()?;
    router.write(router.request_id()?, Write::Batch { ops }, router.clock().mono() + WRITE_TIMEOUT).await?;
    Ok(())
}

fn count_dropped(events: usize) {
    metrics::counter!("flotilla_events_dropped_total").increment(events as u64);
}

/// Returns the lowest key of the events that are at most `age` old.
fn first_key_within(router: &Router, age: Duration) -> Key {
    records::key(PREFIX, &[records::now(router).saturating_sub(nanoseconds(age))])
}

/// Returns the newest `limit` events that match `filter`, oldest first.
///
/// # Errors
/// Returns `Invalid` if the filter's kind is unknown and no event matches. Also fails if the system range is
/// unavailable or a record is corrupt.
pub async fn list(
    router: &Router,
    filter: &EventFilter,
    limit: usize,
    deadline: Duration,
) -> Result<Vec<Event>, SystemError> {
    let mut span = records::span(PREFIX);
    if let Some(age) = filter.since {
        span.start = first_key_within(router, age);
    }
    let mut events = Vec::new();
    let collect = |row: &Row| {
        if events.len() == limit {
            return Ok(ControlFlow::Break(()));
        }
        events.extend(Some(records::decode(row)?).filter(|event| filter.matches(event)));
        Ok(ControlFlow::Continue(()))
    };
    records::visit(router, span, Order::Descending, deadline, collect).await?;
    // Checked last, because another version may have recorded kinds that this one does not know.
    if events.is_empty() {
        filter.kind.as_deref().map_or(Ok(()), check_kind)?;
    }
    events.reverse();
    Ok(events)
}

/// The kind and the user of an event.
type Source = (String, Option<String>);

fn source_of(row: &Row) -> Result<Source, SystemError> {
    records::decode::<Event>(row).map(|event| (event.kind, event.user))
}

/// Returns how many events each source must lose so that `count_max` remain. The sources with the most lose first.
fn excess_by_source(counts: BTreeMap<Source, usize>, count_max: usize) -> BTreeMap<Source, usize> {
    let mut counts: Vec<_> = counts.into_iter().collect();
    counts.sort_by_key(|(_, count)| *count);
    let (mut free, mut excess) = (count_max, BTreeMap::new());
    for (sources_left, (source, count)) in (1..=counts.len()).rev().zip(counts) {
        let kept = count.min(free / sources_left);
        free -= kept;
        if kept < count {
            excess.insert(source, count - kept);
        }
    }
    excess
}

/// Deletes the events that are older than `retention`. If more than `count_max` remain, also deletes the oldest ones of
/// the most frequent kinds and users, so that one user's schema changes cannot displace all other events. Writes
/// nothing if there is nothing to delete. Several nodes may call this concurrently, but may then delete too many.
///
/// # Errors
/// Fails if the system range is unavailable or a record is corrupt. Some of the events may have been deleted.
pub async fn trim(router: &Router, retention: Duration, count_max: u32, deadline: Duration) -> Result<(), SystemError> {
    let (mut span, oldest_kept) = (records::span(PREFIX), first_key_within(router, retention));
    let (mut counts, mut expired) = (BTreeMap::<Source, usize>::new(), None);
    let count = |row: &Row| {
        if row.key < oldest_kept {
            expired = Some(KeySpan { start: span.start.clone(), end: row.key.next() });
            return Ok(ControlFlow::Break(()));
        }
        *counts.entry(source_of(row)?).or_default() += 1;
        Ok(ControlFlow::Continue(()))
    };
    records::visit(router, span.clone(), Order::Descending, deadline, count).await?;
    while let Some(span) = expired {
        let deleted = router.delete_range(router.request_id()?, span.clone(), 0, deadline).await?;
        expired = deleted.resume.map(|start| KeySpan { start, end: span.end });
    }
    let mut excess = excess_by_source(counts, count_max as usize);
    while !excess.is_empty() {
        let mut keys = Vec::new();
        let collect = |row: &Row| {
            if let Entry::Occupied(mut left) = excess.entry(source_of(row)?) {
                keys.push(row.key.detached());
                *left.get_mut() -= 1;
                if *left.get() == 0 {
                    left.remove();
                }
            }
            let is_done = keys.len() == BATCH_MAX || excess.is_empty();
            Ok(if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        };
        records::visit(router, span.clone(), Order::Ascending, deadline, collect).await?;
        let Some(last) = keys.last() else { break };
        span.start = last.next();
        let ops = keys.into_iter().map(|key| BatchOp::Delete { key }).collect();
        router.write(router.request_id()?, Write::Batch { ops }, deadline).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_frequent_sources_lose_events_first() {
        let excess = |count_max| {
            let counts = [("a", 1000), ("b", 3), ("c", 60)].map(|(kind, count)| ((kind.to_owned(), None), count));
            excess_by_source(counts.into(), count_max).into_values().collect::<Vec<_>>()
        };
        assert_eq!([1063, 200, 103].map(excess), [vec![], vec![863], vec![950, 10]]);
    }

    #[test]
    fn a_kind_matches_whole_components() {
        let matches = |kind: &str| {
            EventFilter { kind: Some(kind.to_owned()), ..EventFilter::default() }.matches(&Event::new("job.failed", ""))
        };
        assert_eq!(["job.failed", "job", "jo", "job.fail", "failed"].map(matches), [true, true, false, false, false]);
    }

    #[test]
    fn a_node_matches_as_recorder_and_as_subject() {
        let event = Event { node: NodeId(1), ..Event::new("node.joined", "").with_store(StoreId(2)) };
        let matches = |node| EventFilter { node: Some(NodeId(node)), ..EventFilter::default() }.matches(&event);
        assert_eq!([1, 2, 3].map(matches), [true, true, false]);
    }

    #[test]
    fn only_known_kinds_and_their_groups_are_accepted() {
        let accepted = ["job.failed", "job", "job.fail", "nope", ""].map(|kind| check_kind(kind).is_ok());
        assert_eq!(accepted, [true, true, false, false, false]);
    }
}
