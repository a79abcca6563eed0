//! The interface through which the rest of the node uses its store.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use flotilla_kv::SharedSpan;
use flotilla_range::check::ChunkedHash;
use flotilla_range::event::Event;
use flotilla_range::liveness::{HealthVerdict, HeartbeatResponse, LivenessMessage, SupportView};
use flotilla_range::message::{PeerMessage, SnapshotHeader};
use flotilla_range::raftstore::RangeStatus;
use flotilla_storage::engine::Engine;
use flotilla_storage::log::{LogSeq, LogStore};
use flotilla_types::{
    CheckId, Command, GcTtls, LockWait, Protections, PushResult, RangeChanges, RangeDescriptor, RangeError, RangeId,
    RangeReply, RangeRequest, RangeSettings, ReplicaId, ReportCursor, StallCause, StoreHealth, StoreId, Timestamp,
};
use futures::FutureExt as _;
use metrics::Counter;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::disk::Space;
use super::liveness::LivenessMailbox;
use super::log::WriteTimer;
use super::raftstore::mailbox::Mailbox;
use super::raftstore::shard_mailbox::{Query, QueuedRequest};
use super::raftstore::totals::Totals;
use super::snapshot::receive::{IncomingSnapshot, ReceiveManager};
use super::startup::identity::Identity;
use super::workers::hash_results::HashResults;
use super::workers::scrubber::DamageFlag;
use super::workers::throttle::Rates;
use crate::clock::NodeClock;
use crate::responses;

/// A status query is repeated up to this many times while replicas move between the raftstore threads.
const STATUS_ATTEMPTS: usize = 8;
/// The reason in the errors of a stalled store.
const STALLED: &str = "the store's Raft log or one of its raftstore threads is stalled";

/// A cheaply cloneable handle to a store. Its methods never block on disk I/O. A handle may outlive the store, in which
/// case requests fail with `StoreNotServing`.
#[derive(Clone)]
pub struct StoreHandle {
    pub(crate) shared: Arc<Shared>,
}

pub(crate) struct Shared {
    pub(crate) identity: Identity,
    pub(crate) boot: u32,
    pub(crate) recovered: LogSeq,
    pub(crate) synced: Arc<AtomicU64>,
    pub(crate) clock: Arc<NodeClock>,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) liveness: Arc<LivenessMailbox>,
    pub(crate) view: Arc<ArcSwap<SupportView>>,
    /// Weak, so that a handle does not keep the engine and the log open.
    pub(crate) engines: (Weak<dyn Engine>, Weak<dyn LogStore>),
    pub(crate) hashes: Arc<HashResults>,
    /// Requests a pass of the scrubber.
    pub(crate) file_checks: crossbeam::channel::Sender<()>,
    pub(crate) rates: Arc<Rates>,
    pub(crate) protections_wanted: Arc<Notify>,
    /// The number of CPU cores available to the process.
    pub(crate) cpus: u32,
    /// The disk space at the latest check, and its watermark in bytes.
    pub(crate) space: Arc<Mutex<(Space, u64)>>,
    pub(crate) write_timer: Arc<WriteTimer>,
    pub(crate) totals: Arc<Totals>,
    /// Whether the store is suspended because its clock is not trusted.
    pub(crate) suspended: Arc<AtomicBool>,
    /// Whether the store fails its requests because it is stalled (docs/design/leases.md, 2.14).
    pub(crate) stalled: Arc<AtomicBool>,
    /// See [`StoreHandle::set_ready`].
    pub(crate) is_ready: Arc<AtomicBool>,
    pub(crate) damage_flag: DamageFlag,
    /// Whether [`StoreHandle::drain`] has been called.
    pub(crate) draining: AtomicBool,
    /// Admits incoming snapshots. Cleared when the store closes, so that a handle does not keep the engine open.
    pub(crate) incoming: arc_swap::ArcSwapOption<ReceiveManager>,
    /// Number of peers' messages dropped because the raftstore's mailbox was full.
    pub(crate) dropped: Counter,
    pub(crate) dropped_liveness: Counter,
}

/// Shows whether the store's threads and replicas are making progress.
#[derive(Debug, Default)]
pub(crate) struct StoreProgress {
    /// How long the current write of the Raft log has taken so far, or zero if there is none.
    pub(crate) log_write: Duration,
    /// Rises while all raftstore threads keep iterating.
    pub(crate) iterations: u64,
    /// The ranges whose replica has had no leader for several seconds, ordered by id.
    pub(crate) leaderless: Vec<RangeId>,
}

impl StoreHandle {
    /// Starts to verify all of the store's files in the background, unless such a check is waiting to start.
    pub fn check_files(&self) {
        let _ = self.shared.file_checks.try_send(());
    }

    /// Returns the store's id.
    #[must_use]
    pub fn store(&self) -> StoreId {
        self.shared.identity.store
    }

    /// Returns the store's cluster id, UUID and store id.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.shared.identity
    }

    /// Returns the boot count, which is incremented durably on every start before any message is sent.
    #[must_use]
    pub fn boot(&self) -> u32 {
        self.shared.boot
    }

    /// Returns the sequence number of the last log batch that was recovered at startup.
    #[must_use]
    pub fn recovered(&self) -> LogSeq {
        self.shared.recovered
    }

    /// Returns the sequence number of the last synced log batch.
    #[must_use]
    pub fn synced(&self) -> LogSeq {
        LogSeq(self.shared.synced.load(Ordering::Acquire))
    }

    /// Returns the node's clock.
    #[must_use]
    pub fn clock(&self) -> &Arc<NodeClock> {
        &self.shared.clock
    }

    /// Queues messages from a peer without blocking, and drops those that do not fit in the mailbox. The caller must
    /// already have forwarded the clock to the messages' timestamp.
    pub fn deliver(&self, from: StoreId, messages: Vec<PeerMessage>) {
        let dropped = self.shared.mailbox.messages(from, messages);
        if dropped > 0 {
            self.shared.dropped.increment(dropped as u64);
        }
    }

    /// Queues a liveness message from a peer. `sent` is the timestamp of the frame that carried it.
    pub fn deliver_liveness(&self, from: StoreId, sent: Timestamp, message: LivenessMessage) {
        if !self.shared.liveness.message(from, sent, message) {
            self.shared.dropped_liveness.increment(1);
        }
    }

    /// Passes on the clock measurement in a heartbeat reply whose frame was dropped because the peer's HLC is too far
    /// ahead.
    pub fn peer_is_ahead(&self, peer: StoreId, reply: HeartbeatResponse) {
        self.shared.liveness.ahead(peer, reply);
    }

    /// Reports that `peer` drops this store's messages because their timestamps are too far ahead of its clock.
    pub fn clock_rejected_by(&self, peer: StoreId) {
        self.shared.liveness.rejected(peer);
    }

    /// Reports that a connection to `peer` failed or that messages to it were dropped.
    pub fn unreachable(&self, peer: StoreId) {
        self.shared.mailbox.unreachable(peer);
    }

    /// Executes a request from this node's router.
    ///
    /// # Errors
    /// See [`request_from`](Self::request_from).
    pub async fn request(&self, request: RangeRequest) -> Result<RangeReply, RangeError> {
        self.request_from(self.store(), request, None).await
    }

    /// Executes a request on this store's replica of a range. `gateway` is the store of the node that sent it. The
    /// lock waits and the consensus round of a sampled request become children of `span`. The request is queued
    /// before the future is polled, so that the future does not have to hold it.
    ///
    /// # Errors
    /// Besides the range's own errors, returns `Overloaded` if the mailbox is full, `StoreNotServing` if the store has
    /// stopped, is stalled or its clock issues no timestamps, and `Ambiguous` if the store stopped or stalled while a
    /// request other than a read was in flight.
    pub fn request_from(
        &self,
        gateway: StoreId,
        request: RangeRequest,
        span: Option<SharedSpan>,
    ) -> impl Future<Output = Result<RangeReply, RangeError>> + Send + use<> {
        let is_read = matches!(request.command, Command::Read { .. } | Command::Feed(_));
        let (store, stalled) = (self.store(), Arc::clone(&self.shared.stalled));
        let not_serving = move |reason: &str| RangeError::StoreNotServing { store, reason: reason.to_owned() };
        let (responder, response) = responses::channel();
        if stalled.load(Ordering::SeqCst) {
            responder.send(Err(not_serving(STALLED)));
        } else {
            self.shared.mailbox.request(QueuedRequest { request, gateway, responder, span, queued_at: Instant::now() });
        }
        response.map(move |result| {
            result.unwrap_or_else(|| {
                let reason = if stalled.load(Ordering::SeqCst) { STALLED } else { "the store is stopping" };
                if is_read {
                    return Err(not_serving(reason));
                }
                Err(RangeError::Ambiguous { reason: format!("the request is still in flight, and {reason}") })
            })
        })
    }

    /// Starts receiving a snapshot.
    ///
    /// # Errors
    /// Too many transfers are in flight, the engine is behind on compactions, the disk is too full for a new replica,
    /// or the store is stopping.
    pub fn receive_snapshot(&self, header: SnapshotHeader) -> Result<IncomingSnapshot, RangeError> {
        let incoming = self.shared.incoming.load_full().ok_or_else(|| self.shared.mailbox.stopped())?;
        incoming.admit(header)
    }

    /// Reports the descriptor that was read for `RangeTasks::lookup_descriptor`.
    pub fn descriptor_found(&self, range: RangeId, current: RangeDescriptor) {
        self.shared.mailbox.descriptor_found(range, current);
    }

    /// Reports the result of `RangeTasks::push`. `number` identifies the push, and `None` means that it failed.
    pub fn pushed(&self, range: RangeId, number: u64, result: Option<PushResult>) {
        // The range worker's concurrency limit bounds the number of these events.
        self.shared.mailbox.push_event(Event::Pushed { range, number, result });
    }

    /// Reports the latest read of the cluster's protected timestamps, and of the GC TTLs of its spans.
    pub fn protections(&self, protections: Protections, ttls: GcTtls) {
        self.shared.mailbox.protections(&protections, &ttls);
    }

    /// Waits until a leader needs a new read of the protected timestamps. Requests since the last call count as one.
    pub(crate) async fn protections_wanted(&self) {
        self.shared.protections_wanted.notified().await;
    }

    /// Reports the latest read of the cluster settings. The store raises no GC threshold and advises no split before
    /// the first call.
    pub fn apply_settings(&self, settings: RangeSettings) {
        self.shared.rates.set(settings);
        self.shared.mailbox.settings(settings);
    }

    /// Returns the ranges that this store leads and that changed after `cursor`, or `None` if the store has stopped or
    /// too many queries are queued.
    pub async fn range_changes(&self, cursor: ReportCursor) -> Option<RangeChanges> {
        let unhealthy = self.query_shards(STATUS_ATTEMPTS, Query::RefreshReports).await?;
        Some(self.shared.mailbox.registry().range_changes(cursor, unhealthy.concat()))
    }

    /// Sends a query to every shard. Returns the responses, or `None` if the store has stopped or too many queries are
    /// queued. A replica that moves in the meantime may be missed or seen twice, so the query is then repeated.
    async fn query_shards<T>(&self, attempts: usize, query: impl Fn(oneshot::Sender<T>) -> Query) -> Option<Vec<T>> {
        let mailbox = &self.shared.mailbox;
        let ask = || {
            let receivers: Vec<_> = mailbox.shards().map(|shard| shard.ask(&query)).collect();
            futures::future::try_join_all(receivers)
        };
        self.without_handover(attempts, ask).await.ok()
    }

    /// Runs `attempt` until no replica has moved during it, but at most `attempts` times.
    async fn without_handover<F: Future>(&self, mut attempts: usize, attempt: impl Fn() -> F) -> F::Output {
        let registry = self.shared.mailbox.registry();
        loop {
            let before = registry.handovers();
            let result = attempt().await;
            attempts -= 1;
            if attempts == 0 || registry.handovers() == before {
                return result;
            }
        }
    }

    /// Returns the store's capacity and condition. The disk space may be a few seconds old.
    #[must_use]
    pub fn health(&self) -> StoreHealth {
        let shared = &self.shared;
        let (space, watermark_bytes) = *shared.space.lock();
        let HealthVerdict { problem, is_out_of_service } = self.support().health();
        StoreHealth {
            cpus: shared.cpus,
            spare_cpu_percent: super::cpu::spare_percent(shared.cpus),
            capacity_bytes: space.total,
            available_bytes: space.free,
            watermark_bytes,
            disk_full: self.is_disk_full(),
            log_sync: shared.write_timer.recent_mean(Instant::now()),
            declines_leadership: shared.draining.load(Ordering::Relaxed)
                || shared.suspended.load(Ordering::Relaxed)
                || is_out_of_service,
            problem,
            is_out_of_service,
            is_damaged: shared.damage_flag.is_set(),
        }
    }

    /// Reports whether the node is ready for clients. A peer goes out of service only while some other node is.
    pub(crate) fn set_ready(&self, is_ready: bool) {
        self.shared.is_ready.store(is_ready, Ordering::Relaxed);
    }

    /// Calls `work` with the engine and the log, unless the store has closed. `work` must change no replica, and
    /// blocks on disk I/O, so do not call this on a tokio thread.
    pub(crate) fn with_engines<T>(&self, work: impl FnOnce(&dyn Engine, &dyn LogStore) -> T) -> Option<T> {
        let (engine, log) = &self.shared.engines;
        Some(work(engine.upgrade()?.as_ref(), log.upgrade()?.as_ref()))
    }

    /// Runs `task` in the read pool, with which a test can block one of its threads.
    #[cfg(test)]
    pub(crate) fn submit_read(&self, task: flotilla_range::event::ReadTask) {
        self.shared.mailbox.shard(Default::default()).query(Query::Read(task));
    }

    /// Returns the store's progress without waiting for any of its threads.
    pub(crate) fn progress(&self) -> StoreProgress {
        let stalls = self.shared.mailbox.registry().stalls().into_iter();
        StoreProgress {
            log_write: self.shared.write_timer.elapsed(),
            iterations: self.shared.totals.rounds(),
            leaderless: stalls.filter(|stall| stall.cause == StallCause::NoLeader).map(|stall| stall.range).collect(),
        }
    }

    /// Returns the status of every range on the store. The result is empty if the store has stopped or too many queries
    /// are queued.
    pub async fn inspect(&self) -> Vec<RangeStatus> {
        by_range(self.query_shards(STATUS_ATTEMPTS, Query::All).await)
    }

    /// Returns the status of one range, or `None` if the store has no replica of it or cannot run the query.
    pub async fn inspect_range(&self, range: RangeId) -> Option<RangeStatus> {
        let ask = || self.shared.mailbox.owner_of(range).ask(|sender| Query::One(range, sender));
        self.without_handover(STATUS_ATTEMPTS, ask).await.ok().flatten()
    }

    /// Returns the number of replicas and the number of leaders on the store. Both are 0 if the store has stopped or
    /// too many queries are queued.
    pub async fn counts(&self) -> (u64, u64) {
        let counts = self.query_shards(STATUS_ATTEMPTS, Query::Counts).await.unwrap_or_default();
        counts.into_iter().fold((0, 0), |sum, (replicas, leaders)| (sum.0 + replicas, sum.1 + leaders))
    }

    /// Returns the lock waits at the store's leaders, up to `limit` for each shard. The result is `None` if the store
    /// has stopped or too many queries are queued.
    pub(crate) async fn lock_waits(&self, limit: usize) -> Option<Vec<LockWait>> {
        self.query_shards(STATUS_ATTEMPTS, |sender| Query::LockWaits(limit, sender)).await.map(|waits| waits.concat())
    }

    /// Waits for this store's hash of `range` for a consistency check. Returns `None` if the hash is not ready by
    /// `deadline`, which is a monotonic time.
    pub async fn hash(&self, range: RangeId, check: CheckId, deadline: Duration) -> Option<Arc<ChunkedHash>> {
        let remaining = deadline.saturating_sub(self.shared.clock.mono());
        tokio::time::timeout(remaining, self.shared.hashes.get(range, check)).await.ok()?.ok()
    }

    /// Returns whether this store's hash of `range` for a consistency check is ready, queued or being computed.
    #[must_use]
    pub fn has_hash(&self, range: RangeId, check: CheckId) -> bool {
        self.shared.hashes.is_available(range, check)
    }

    /// Applies the verdict of a consistency check. If `inconsistent` names a replica and a reason, the store
    /// quarantines that replica. Otherwise it records whether the range has `diverged`, and so must not be served.
    ///
    /// The verdict is durable when the call succeeds.
    ///
    /// # Errors
    /// Fails if the store has stopped or does not flush its engine in time. The verdict may still take effect.
    pub async fn report_check(
        &self,
        range: RangeId,
        inconsistent: Option<(ReplicaId, String)>,
        diverged: bool,
    ) -> Result<(), String> {
        const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
        let verdict = match inconsistent {
            Some((replica, reason)) => Event::Inconsistent { range, replica, reason },
            None => Event::Diverged { range, diverged },
        };
        // If the replica moves, the query may overtake the verdict. Storing a verdict twice changes nothing.
        let store = || {
            self.shared.mailbox.push_event(verdict.clone());
            self.query_shards(1, Query::SyncVerdicts)
        };
        let synced = tokio::time::timeout(FLUSH_TIMEOUT, self.without_handover(usize::MAX, store)).await;
        synced
            .ok()
            .flatten()
            .map(drop)
            .ok_or_else(|| format!("{} did not store the verdict on {range}: check its disk", self.store()))
    }

    /// Returns the status of the replicas whose ranges have diverged. The list is empty if the store has stopped or too
    /// many queries are queued.
    pub async fn diverged_ranges(&self) -> Vec<RangeStatus> {
        by_range(self.query_shards(STATUS_ATTEMPTS, Query::Diverged).await)
    }

    /// Makes the store report that it is about to stop, so that no other node is judged safe to stop as well.
    pub fn announce_stop(&self) {
        self.shared.draining.store(true, Ordering::Relaxed);
    }

    /// Transfers all leaderships to other stores. Returns true when no transferable leadership is left, or false if
    /// `deadline`, a monotonic time, passes first.
    pub async fn drain(&self, deadline: Duration) -> bool {
        self.announce_stop();
        let drained = self.query_shards(usize::MAX, Query::Drain);
        let remaining = deadline.saturating_sub(self.shared.clock.mono());
        tokio::time::timeout(remaining, drained).await.is_ok_and(|drained| drained.is_some())
    }

    /// Returns whether free disk space is below the watermark, in which case the store rejects new replicas.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.shared.incoming.load().as_ref().is_some_and(|incoming| incoming.low_space.is_low())
    }

    /// Returns the current view of store liveness.
    #[must_use]
    pub fn support(&self) -> Arc<SupportView> {
        self.shared.view.load_full()
    }
}

/// Combines the responses of the shards into one list, ordered by range id.
fn by_range(responses: Option<Vec<Vec<RangeStatus>>>) -> Vec<RangeStatus> {
    let mut status: Vec<_> = responses.into_iter().flatten().flatten().collect();
    status.sort_by_key(|range| range.descriptor.range);
    status.dedup_by_key(|range| range.descriptor.range);
    status
}
