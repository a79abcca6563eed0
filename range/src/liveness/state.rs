//! The store liveness state machine. A store plays two roles: it requests support from its peers, and it grants and
//! withdraws support for them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_storage::log::{HlcUpperBound, LogOp, MetaKey};
use flotilla_types::{HealthProblem, RecordError, StoreId, Timestamp};
use thiserror::Error;

use super::failures::Failures;
use super::health::{Delays, HealthReport, HealthWatch, LocalHealth};
use super::pace::{LivenessConfig, Pace};
use super::records::{decode_bound, decode_support, encode_bound, encode_support};
use super::view::{SupportHint, SupportView};
use crate::raft::GivenSupport;

/// A heartbeat that requests support further into the future than this is invalid and is ignored.
const REQUESTED_AHEAD_MAX: Duration = Duration::from_secs(10);

/// The clock readings for one step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LivenessNow {
    /// A fresh reading of the store's HLC. While it is above the durable HLC upper bound, the store neither sends
    /// heartbeats nor responds to them.
    pub hlc: Timestamp,
    /// Monotonic time since the process started.
    pub mono: Duration,
}

/// Sequence number of a log write made by store liveness.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct LogWriteSeq(pub u64);

/// A request for support. The default value only requests the receiver's clock reading: support is granted only to a
/// sender that echoes a recent reading in `observed_clock` (docs/design/leases.md, 2.4).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Heartbeat {
    /// The epoch in which support is requested. Its upper 32 bits are the sender's boot counter. The lower bits
    /// increase each time the receiver withdraws its support.
    pub epoch: u64,
    /// The requested end of support. Never above the sender's durable HLC upper bound.
    pub until: Timestamp,
    /// The longest support that the sender ever requests.
    pub support_duration: Duration,
    /// The newest HLC reading that the sender has received from the receiver. It shows that the link works in both
    /// directions.
    pub observed_clock: Timestamp,
    /// The support that the sender gives to other stores.
    pub support_hints: Vec<SupportHint>,
    /// The sender's monotonic time of sending, echoed in the response. The I/O layer may use a later reading.
    pub request_sent_at: Duration,
    /// If the sender's disk is nearly full, the bytes that are left above the floor.
    pub disk_headroom: Option<u64>,
    /// Whether the sender serves many foreground requests, so that bulk loads into its replicas should slow down.
    pub has_many_requests: bool,
    /// Whether the sender has recently served clients, so that the receiver should use the fast pace too.
    pub is_active: bool,
    /// `None` from a store of release 0.1.
    pub health: Option<Box<HealthReport>>,
}

/// The response to a [`Heartbeat`]: the support that the responder gives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeartbeatResponse {
    /// The responder's current epoch for the requester. If it is higher than the requested one, the requester must
    /// adopt it.
    pub epoch: u64,
    /// The end of support, or zero if no support is given.
    pub until: Timestamp,
    /// The responder's wall clock, for the requester's clock monitoring. The I/O layer fills it in. Zero means no
    /// reading.
    pub wall: Duration,
    /// The heartbeat's time of sending. Zero if the response waited for a log write, which makes it useless as a clock
    /// sample.
    pub request_sent_at: Duration,
}

impl HeartbeatResponse {
    /// Returns whether the response can be used to measure the offset between the two stores' clocks.
    #[must_use]
    pub const fn has_clock_sample(&self) -> bool {
        !self.wall.is_zero() && !self.request_sent_at.is_zero()
    }
}

/// A store liveness message. These travel on the heartbeat connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LivenessMessage {
    /// A request for support.
    Heartbeat(Heartbeat),
    /// The response to a request.
    Response(HeartbeatResponse),
}

/// An input to [`Liveness::step`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LivenessEvent {
    /// Time has passed. Deliver this at `next_wake`; an early tick is harmless.
    Tick,
    /// All log writes up to and including this one are durable.
    Durable(LogWriteSeq),
    /// A message arrived. The I/O layer has already forwarded the store's HLC to `sent`.
    Message {
        /// The sending store.
        from: StoreId,
        /// The sender's HLC reading when it sent the message.
        sent: Timestamp,
        /// The message.
        message: LivenessMessage,
    },
    /// The set of stores that share a range with this one has changed.
    Peers(BTreeSet<StoreId>),
    /// The raftstore loop has run an iteration.
    RaftStoreProgressed,
}

/// An action that the caller of [`Liveness::step`] must carry out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LivenessEffect {
    /// Write to the log, and deliver `LivenessEvent::Durable` once the write is synced. Only a few writes are in flight
    /// at a time.
    WriteLog(LogWriteSeq, Vec<LogOp>),
    /// The durable HLC upper bound has risen to this timestamp.
    RaiseBound(Timestamp),
    /// Send a message on the heartbeat connection.
    Send(StoreId, LivenessMessage),
    /// This store has durably withdrawn its support for the peer in this epoch. Lead support that depends on the epoch
    /// no longer binds.
    SupportWithdrawn(StoreId, u64),
    /// An epoch, an end of support, a hint or the store's health may have changed. Publish a new view.
    ViewChanged,
}

/// The durable record of this store's support for one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SupportRecord {
    /// The newest epoch granted, or the next epoch to grant after a withdrawal.
    pub epoch: u64,
    /// Whether support in that epoch is in force.
    pub active: bool,
    /// The longest support duration that the peer has used.
    pub support_duration: Duration,
}

/// A liveness record in the log cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("cannot decode the store liveness record {key:?}: {source}")]
pub struct RestoreError {
    key: MetaKey,
    source: RecordError,
}

/// The support that this store gives to one peer.
#[derive(Debug)]
struct Giving {
    record: SupportRecord,
    /// Support is not withdrawn before this timestamp.
    until: Timestamp,
    /// A change to the record that is not yet durable. Support is neither granted nor extended until it is.
    change: Option<Change>,
}

/// A support record that is being written to the log.
#[derive(Debug)]
struct Change {
    seq: LogWriteSeq,
    record: SupportRecord,
    /// The end of support once the record is durable.
    until: Timestamp,
}

/// The support that this store receives from one peer.
#[derive(Debug, Default)]
struct Receiving {
    /// The epoch to request during this boot.
    epoch: u64,
    /// The end of support that the peer confirmed in that epoch.
    until: Timestamp,
    /// The newest HLC reading received from the peer.
    last_seen: Timestamp,
    /// The monotonic time of the peer's latest message.
    heard_at: Duration,
    /// The time that the peer takes to respond. It follows a slow response at once, and then falls gradually.
    round_trip: Duration,
    /// Whether the support has not been extended since the two stores stopped sharing a range. No heartbeats are sent
    /// then, so a withdrawal does not show that the duration is too short.
    is_left_to_expire: bool,
}

/// The liveness state of one store: its HLC upper bound, and the support that it gives and receives.
#[derive(Debug)]
pub struct Liveness {
    config: LivenessConfig,
    /// This store's boot counter, which forms the upper 32 bits of the epochs that it requests.
    boot: u32,
    /// The durable HLC upper bound.
    bound: Timestamp,
    /// The log write of the next bound, and that bound, while the write is in flight.
    bound_write: Option<(LogWriteSeq, Timestamp)>,
    /// When the next bound is due, in monotonic time.
    next_bound_at: Duration,
    pace: Pace,
    raftstore_progressed_at: Duration,
    next_seq: LogWriteSeq,
    /// The stores from which this one requests support: those that share a range with it, or that last did. A store
    /// without replicas still coordinates transactions, which would expire if it had no support.
    peers: BTreeSet<StoreId>,
    is_alone: bool,
    giving: BTreeMap<StoreId, Giving>,
    receiving: BTreeMap<StoreId, Receiving>,
    /// Peers with unacknowledged Raft traffic, and the monotonic time since when it has been waiting.
    unacknowledged: BTreeMap<StoreId, Duration>,
    /// The latest hints from each peer, and the HLC reading at which they arrived.
    hints: BTreeMap<StoreId, (Timestamp, Arc<[SupportHint]>)>,
    failures: Failures,
    /// Whether hints or support records have changed since `failures` was updated.
    failures_are_stale: bool,
    /// The headroom of this store's disk if that is nearly full. `full_peers` holds what the peers last reported.
    disk_headroom: Option<u64>,
    full_peers: BTreeMap<StoreId, u64>,
    /// Whether this store serves many foreground requests, and the peers that last reported the same.
    has_many_requests: bool,
    peers_with_many_requests: BTreeSet<StoreId>,
    health: HealthWatch,
}

impl Liveness {
    /// Restores the state from the log's metadata records.
    ///
    /// `boot` is the boot counter of this start, which must already be durable. `phase` delays the first heartbeat, to
    /// spread the stores over the interval. The caller must keep the store unready until its physical clock has passed
    /// `bound()`.
    ///
    /// # Errors
    /// A record cannot be decoded.
    pub fn restore(
        config: LivenessConfig,
        boot: u32,
        phase: Duration,
        metas: &[(MetaKey, Bytes)],
        now: LivenessNow,
    ) -> Result<Self, RestoreError> {
        let mut bound = Timestamp::ZERO;
        let mut giving = BTreeMap::new();
        for (key, value) in metas {
            let failed = |source| RestoreError { key: *key, source };
            match key {
                MetaKey::HlcUpperBound => bound = decode_bound(value).map_err(failed)?.bound,
                MetaKey::Support(peer) => {
                    let record = decode_support(value).map_err(failed)?;
                    giving.insert(*peer, Giving { record, until: Timestamp::ZERO, change: None });
                }
                MetaKey::Identity | MetaKey::Boot => {}
            }
        }
        for given in giving.values_mut().filter(|given| given.record.active) {
            // The end of support is not stored, so assume the latest possible one (docs/design/leases.md, 2.7). The
            // peer requested at most its own clock plus its support duration, and that clock reading was at or below
            // our bound.
            given.until = bound.plus(given.record.support_duration);
        }
        Ok(Self {
            config,
            boot,
            bound,
            bound_write: None,
            next_bound_at: now.mono + phase,
            pace: Pace::new(config, now.mono + phase),
            raftstore_progressed_at: now.mono,
            next_seq: LogWriteSeq(1),
            peers: BTreeSet::new(),
            is_alone: true,
            giving,
            receiving: BTreeMap::new(),
            unacknowledged: BTreeMap::new(),
            hints: BTreeMap::new(),
            failures: Failures::default(),
            failures_are_stale: true,
            disk_headroom: None,
            full_peers: BTreeMap::new(),
            has_many_requests: false,
            peers_with_many_requests: BTreeSet::new(),
            health: HealthWatch::default(),
        })
    }

    /// Returns the durable upper bound of this store's HLC.
    #[must_use]
    pub const fn bound(&self) -> Timestamp {
        self.bound
    }

    /// Returns whether no other store shares a range with this one.
    #[must_use]
    pub const fn is_alone(&self) -> bool {
        self.is_alone
    }

    /// Returns whether this store sends heartbeats to `store`.
    #[must_use]
    pub fn requests_support_from(&self, store: StoreId) -> bool {
        self.peers.contains(&store)
    }

    /// Returns the monotonic time of the next tick: when a bound, heartbeats or a health check are due, or support for
    /// a peer expires.
    #[must_use]
    pub fn next_wake(&self, now: LivenessNow) -> Duration {
        // Support that ends above the durable bound cannot be withdrawn until the bound rises, which is a separate
        // event.
        let ends = self.giving.values().filter(|given| given.record.active && given.change.is_none());
        let ends = ends.filter(|given| given.until <= self.bound);
        let ends = ends.map(|given| (now.mono + given.until.since(now.hlc)).max(self.pace.catching_up_until()));
        let bound_at = self.bound_write.is_none().then_some(self.next_bound_at);
        ends.chain(bound_at).fold(self.pace.next_round(now.mono).min(self.health.next_check()), Duration::min)
    }

    /// Returns an immutable view for the raftstore, as of the HLC reading `as_of`.
    #[must_use]
    pub fn view(&self, as_of: Timestamp) -> Arc<SupportView> {
        let given = self.giving.iter().map(|(peer, given)| {
            let until = if given.record.active { given.until } else { Timestamp::ZERO };
            (*peer, GivenSupport { epoch: given.record.epoch, active: given.record.active, until })
        });
        Arc::new(SupportView {
            as_of,
            bound: self.bound,
            given: given.collect(),
            received: self.receiving.iter().map(|(peer, got)| (*peer, (got.epoch, got.until))).collect(),
            hints: self.hints.clone(),
            hint_age_max: self.config.bound_lead,
            failures: self.failures.clone(),
            full: self.full_peers.clone(),
            with_many_requests: self.peers_with_many_requests.clone(),
            health: self.health.verdict(),
            out_of_service: self.health.peers_out_of_service(),
        })
    }

    /// Sets the peers with unacknowledged Raft traffic, each with the monotonic time since when it has been waiting.
    /// Call this before every step that may send heartbeats.
    pub fn set_unacknowledged(&mut self, unacknowledged: BTreeMap<StoreId, Duration>) {
        self.unacknowledged = unacknowledged;
    }

    /// Sets the value of the last `Event::DiskHeadroom`. The next heartbeats report it to the peers.
    pub fn set_disk_headroom(&mut self, headroom: Option<u64>) {
        self.disk_headroom = headroom;
    }

    /// Sets the last result of `RaftStore::has_many_requests`. The next heartbeats report it to the peers.
    pub const fn set_has_many_requests(&mut self, has_many_requests: bool) {
        self.has_many_requests = has_many_requests;
    }

    /// Sets what the I/O layer has last observed of its process. The next health check uses it.
    pub const fn set_local_health(&mut self, local: LocalHealth) {
        self.health.local = local;
    }

    /// Returns the delays that the last health check has compared with those of the peers.
    #[must_use]
    pub const fn delays(&self) -> Delays {
        self.health.delays()
    }

    /// Sets the last result of `RaftStore::last_client_request`, which determines the pace.
    pub fn set_last_client_request(&mut self, at: Option<Duration>) {
        if let Some(at) = at {
            self.pace.record_client_request(at);
        }
    }

    /// Sets the dedicated gateways whose pings are overdue, by their `GatewayId::boot`, each with the time at which
    /// that began. The next view reports them as failed.
    pub fn set_failed_gateways(&mut self, gateways: BTreeMap<u32, Timestamp>) {
        self.failures.gateways = gateways;
    }

    /// Returns how much support the next heartbeat requests from a nearby peer, if the HLC upper bound allows it.
    #[must_use]
    pub fn support_duration(&self, mono: Duration) -> Duration {
        self.pace.duration(Duration::ZERO, mono)
    }

    /// Returns the monotonic time since which a write of the HLC upper bound has been waiting for the log disk, if the
    /// clock has passed the bound meanwhile. The process can then send nothing (docs/design/leases.md, 1.3).
    #[must_use]
    pub fn log_stalled_since(&self, now: LivenessNow) -> Option<Duration> {
        // A start, a pause or a step also takes the clock past the bound, but only until the next sync.
        let is_overdue = now.mono >= self.next_bound_at.max(self.pace.catching_up_until());
        (self.bound_write.is_some() && is_overdue && self.bound < now.hlc)
            .then(|| self.next_bound_at.saturating_sub(self.config.bound_interval))
    }

    /// Returns whether the store must fail its requests, because a stalled log disk or raftstore thread has ended its
    /// support, and other stores are taking over (docs/design/leases.md, 2.14).
    #[must_use]
    pub fn is_stalled(&self, now: LivenessNow) -> bool {
        !self.is_alone() && self.stall(now).is_some()
    }

    fn stall(&self, now: LivenessNow) -> Option<HealthProblem> {
        let is_stuck = now.mono > self.raftstore_deadline().max(self.pace.catching_up_until());
        let log_stall = self.log_stalled_since(now).map(|_| HealthProblem::LogStalled);
        log_stall.or(is_stuck.then_some(HealthProblem::RaftStoreStalled))
    }

    /// Returns the monotonic time at which this store's support ends, unless the raftstore makes progress.
    fn raftstore_deadline(&self) -> Duration {
        self.raftstore_progressed_at + self.config.bound_lead + self.config.bound_interval * 2
    }

    /// Processes one event and returns the effects to carry out, in order.
    pub fn step(&mut self, event: LivenessEvent, now: LivenessNow) -> Vec<LivenessEffect> {
        let mut effects = Vec::new();
        match event {
            LivenessEvent::Tick => {}
            LivenessEvent::RaftStoreProgressed => self.raftstore_progressed_at = now.mono,
            LivenessEvent::Peers(peers) => self.set_peers(peers),
            LivenessEvent::Durable(seq) => self.durable(seq, now, &mut effects),
            // A store whose HLC is above its durable bound ignores messages (docs/design/leases.md, 1.3).
            LivenessEvent::Message { .. } if now.hlc > self.bound => {}
            LivenessEvent::Message { from, sent, message } => {
                let was_out_of_touch = self.observe_clock(from, sent, now.mono);
                match message {
                    LivenessMessage::Heartbeat(heartbeat) => self.on_heartbeat(from, heartbeat, now, &mut effects),
                    LivenessMessage::Response(response) => self.on_response(from, response, now, &mut effects),
                }
                // The peer grants nothing until it sees a recent reading of its clock echoed.
                if was_out_of_touch && self.peers.contains(&from) {
                    effects.extend(self.heartbeat_for(from, now));
                }
            }
        }
        if now.mono >= self.pace.next_round(now.mono) {
            self.send_heartbeats(now, &mut effects);
        }
        self.withdraw_expired(now, &mut effects);
        self.write_bound(now, &mut effects);
        if now.mono >= self.health.next_check() {
            let (before, stall) = (self.health.verdict(), self.stall(now));
            self.health.check(&self.peers, stall, self.config.bound_lead, (now.hlc, now.mono));
            effects.extend((self.health.verdict() != before).then_some(LivenessEffect::ViewChanged));
        }
        if std::mem::take(&mut self.failures_are_stale) {
            self.update_failures(now.hlc);
        }
        effects
    }

    fn set_peers(&mut self, peers: BTreeSet<StoreId>) {
        self.is_alone = peers.is_empty();
        if self.is_alone {
            return;
        }
        for former in self.peers.difference(&peers) {
            self.receiving.entry(*former).and_modify(|receiving| receiving.is_left_to_expire = true);
        }
        self.peers = peers;
    }

    /// Returns the support that this store gives, as it is reported to the peers.
    fn own_hints(&self) -> impl Iterator<Item = SupportHint> {
        self.giving.iter().map(|(store, given)| SupportHint {
            store: *store,
            boot: u32::try_from(given.record.epoch >> 32).unwrap_or(u32::MAX),
            active: given.record.active,
        })
    }

    fn update_failures(&mut self, now: Timestamp) {
        let mut failures = std::mem::take(&mut self.failures);
        let is_live = |peer: &StoreId| self.giving.get(peer).is_some_and(|given| given.record.active);
        let hints = self.hints.iter().filter(|(peer, _)| is_live(peer));
        failures.update(hints.flat_map(|(_, (_, hints))| hints.iter().copied()).chain(self.own_hints()), now);
        self.failures = failures;
    }

    /// Records a peer's HLC reading. Returns true if it is the first, or follows a gap of more than a heartbeat.
    fn observe_clock(&mut self, from: StoreId, sent: Timestamp, mono: Duration) -> bool {
        let receiving = self.receiving.entry(from).or_default();
        let was_out_of_touch = sent.since(receiving.last_seen) > self.config.bound_interval * 3 / 2;
        (receiving.last_seen, receiving.heard_at) = (receiving.last_seen.max(sent), mono);
        was_out_of_touch
    }

    fn write(&mut self, key: MetaKey, value: Bytes, effects: &mut Vec<LivenessEffect>) -> LogWriteSeq {
        let seq = self.next_seq;
        self.next_seq.0 += 1;
        effects.push(LivenessEffect::WriteLog(seq, vec![LogOp::Meta { key, value }]));
        seq
    }

    /// Writes a new HLC upper bound when one is due. Only one such write is in flight, so a slow disk stretches the
    /// interval (docs/design/leases.md, 2.3).
    fn write_bound(&mut self, now: LivenessNow, effects: &mut Vec<LivenessEffect>) {
        if self.bound_write.is_some() || now.mono < self.next_bound_at {
            return;
        }
        let bound = now.hlc.plus(self.config.bound_lead).max(self.bound);
        let record = encode_bound(&HlcUpperBound { bound, support_duration: self.config.bound_lead });
        let seq = self.write(MetaKey::HlcUpperBound, record, effects);
        self.bound_write = Some((seq, bound));
        self.next_bound_at = now.mono + self.config.bound_interval;
    }

    fn durable(&mut self, through: LogWriteSeq, now: LivenessNow, effects: &mut Vec<LivenessEffect>) {
        let peers: Vec<_> = self.giving.keys().copied().collect();
        for peer in peers {
            self.record_durable(peer, through, effects);
        }
        // Elections wait for the hint that support was withdrawn. If it travelled with the next regular heartbeat, the
        // phases of the stores' heartbeats would decide who campaigns first (docs/design/leases.md, 8.2).
        let mut heartbeats_due = effects.iter().any(|effect| matches!(effect, LivenessEffect::SupportWithdrawn(..)));
        if let Some((seq, bound)) = self.bound_write
            && seq <= through
        {
            self.bound_write = None;
            assert!(bound >= self.bound, "the HLC upper bound must not decrease: {} to {bound}", self.bound);
            // Only a request that the old bound has cut short is worth repeating at once.
            heartbeats_due |= self.bound < now.hlc.plus(self.support_duration(now.mono));
            self.bound = bound;
            effects.push(LivenessEffect::RaiseBound(bound));
            effects.push(LivenessEffect::ViewChanged);
        }
        if heartbeats_due {
            self.send_heartbeats(now, effects);
        }
    }

    fn record_durable(&mut self, peer: StoreId, through: LogWriteSeq, effects: &mut Vec<LivenessEffect>) {
        let Some(given) = self.giving.get_mut(&peer) else { return };
        let Some(change) = given.change.take_if(|change| change.seq <= through) else { return };
        let before = given.record;
        if change.record.active {
            // A withdrawn epoch is never granted again (docs/design/leases.md, I1).
            let epoch = change.record.epoch;
            assert!(epoch >= before.epoch, "{peer} is granted epoch {epoch} after epoch {}", before.epoch);
        } else {
            // The peer relies on the support until its end, even if this store restarts (docs/design/leases.md, I2).
            let (until, bound) = (given.until, self.bound);
            assert!(until <= bound, "support for {peer} until {until} is withdrawn at the HLC upper bound {bound}");
        }
        given.record = change.record;
        self.failures_are_stale = true;
        given.until = if before.epoch == change.record.epoch { given.until.max(change.until) } else { change.until };
        let (epoch, until) = (given.record.epoch, given.until);
        if before.active && before.epoch != epoch {
            effects.push(LivenessEffect::SupportWithdrawn(peer, before.epoch));
        }
        effects.push(LivenessEffect::ViewChanged);
        if change.record.active {
            effects.push(LivenessEffect::Send(
                peer,
                LivenessMessage::Response(HeartbeatResponse {
                    epoch,
                    until,
                    wall: Duration::ZERO,
                    request_sent_at: Duration::ZERO,
                }),
            ));
        }
    }

    /// Sends a heartbeat to every eligible peer (docs/design/leases.md, 2.3).
    fn send_heartbeats(&mut self, now: LivenessNow, effects: &mut Vec<LivenessEffect>) {
        self.pace.start_round(now.mono);
        let peers = self.peers.iter().copied();
        effects.extend(peers.filter_map(|peer| self.heartbeat_for(peer, now)));
    }

    /// Builds a heartbeat for `peer`. Returns `None` if the raftstore or the Raft connection to the peer is stuck: a
    /// store must not keep its leases when it cannot commit writes.
    fn heartbeat_for(&self, peer: StoreId, now: LivenessNow) -> Option<LivenessEffect> {
        let bound_lead = self.config.bound_lead;
        let unknown = Receiving::default();
        let receiving = self.receiving.get(&peer).unwrap_or(&unknown);
        let duration = self.pace.duration(receiving.round_trip, now.mono);
        // Both limits are on the end of the support, so that they are the same at either pace.
        let ends_after = |since: Duration| now.mono.saturating_sub(since) + duration;
        if now.mono + duration > self.raftstore_deadline()
            || self.unacknowledged.get(&peer).is_some_and(|since| ends_after(*since) >= bound_lead * 2)
            || self.bound < now.hlc
        {
            return None;
        }
        // Without this deduction, a store that can send but not receive would keep its leases for much longer.
        let reply_due = (receiving.heard_at + self.pace.interval(now.mono)).max(self.pace.catching_up_until());
        let silence = now.mono.saturating_sub(reply_due);
        let heartbeat = Heartbeat {
            epoch: receiving.epoch.max(u64::from(self.boot) << 32),
            until: now.hlc.plus(duration.saturating_sub(silence)).min(self.bound),
            support_duration: bound_lead,
            observed_clock: receiving.last_seen,
            support_hints: self.own_hints().collect(),
            request_sent_at: now.mono,
            is_active: self.pace.is_active(now.mono),
            disk_headroom: self.disk_headroom,
            has_many_requests: self.has_many_requests,
            health: Some(Box::new(self.health.report_for(peer))),
        };
        Some(LivenessEffect::Send(peer, LivenessMessage::Heartbeat(heartbeat)))
    }

    /// Handles a request for support: grants, extends or declines it (docs/design/leases.md, 2.4).
    fn on_heartbeat(
        &mut self,
        from: StoreId,
        heartbeat: Heartbeat,
        now: LivenessNow,
        effects: &mut Vec<LivenessEffect>,
    ) {
        if heartbeat.until > now.hlc.plus(REQUESTED_AHEAD_MAX) {
            return;
        }
        // Unchanged hints keep their allocation, so that views are compared by address.
        let known =
            self.hints.get(&from).map(|(_, known)| known).filter(|known| known[..] == heartbeat.support_hints[..]);
        let hint_changed = known.is_none();
        let hints = known.cloned().unwrap_or_else(|| heartbeat.support_hints.as_slice().into());
        self.hints.insert(from, (now.hlc, hints));
        self.failures_are_stale |= hint_changed;
        self.health.record_report(from, heartbeat.epoch >> 32, heartbeat.health.map(|report| *report), now.mono);
        if heartbeat.is_active {
            self.pace.record_active_peer(now.mono);
        }
        if heartbeat.has_many_requests {
            self.peers_with_many_requests.insert(from);
        } else {
            self.peers_with_many_requests.remove(&from);
        }
        let old_headroom = match heartbeat.disk_headroom {
            Some(headroom) => self.full_peers.insert(from, headroom),
            None => self.full_peers.remove(&from),
        };
        if hint_changed || old_headroom != heartbeat.disk_headroom {
            effects.push(LivenessEffect::ViewChanged);
        }
        let fresh = SupportRecord { epoch: 0, active: false, support_duration: heartbeat.support_duration };
        let given = self.giving.entry(from).or_insert(Giving { record: fresh, until: Timestamp::ZERO, change: None });
        if given.change.is_some() {
            // A change to the record is waiting for the disk. The peer's next heartbeat will see the result.
            return;
        }
        let until = if given.record.active { given.until } else { Timestamp::ZERO };
        let response = HeartbeatResponse {
            epoch: given.record.epoch,
            until,
            wall: Duration::ZERO,
            request_sent_at: heartbeat.request_sent_at,
        };
        let current = LivenessEffect::Send(from, LivenessMessage::Response(response));
        // A withdrawn epoch is never granted again. The response gives the peer the current one.
        if heartbeat.epoch < given.record.epoch {
            effects.push(current);
            return;
        }
        // The peer has not heard from this store recently, so the link may work in only one direction.
        if now.hlc.since(heartbeat.observed_clock) > self.config.bound_lead / 2 || heartbeat.until <= now.hlc {
            effects.push(current);
            return;
        }
        let renewed = heartbeat.epoch == given.record.epoch
            && given.record.active
            && heartbeat.support_duration <= given.record.support_duration;
        if renewed {
            given.until = given.until.max(heartbeat.until);
            let response = HeartbeatResponse { until: given.until, ..response };
            effects.push(LivenessEffect::Send(from, LivenessMessage::Response(response)));
            effects.push(LivenessEffect::ViewChanged);
            return;
        }
        // A new epoch or a longer duration must be durable first. `record_durable` sends the response.
        let record = SupportRecord {
            epoch: heartbeat.epoch,
            active: true,
            support_duration: heartbeat.support_duration.max(given.record.support_duration),
        };
        self.change_record(from, record, heartbeat.until, effects);
    }

    /// Handles a response. The store relies only on the end of support that the peer confirmed, never on the arrival
    /// time plus a duration (docs/design/leases.md, 2.6).
    fn on_response(
        &mut self,
        from: StoreId,
        response: HeartbeatResponse,
        now: LivenessNow,
        effects: &mut Vec<LivenessEffect>,
    ) {
        let boot = u64::from(self.boot);
        if response.epoch >> 32 == boot {
            let receiving = self.receiving.entry(from).or_default();
            if !response.request_sent_at.is_zero() {
                let sample = now.mono.saturating_sub(response.request_sent_at).min(self.config.bound_lead);
                receiving.round_trip = sample.max(receiving.round_trip * 7 / 8);
                self.health.record_round_trip(from, sample, now.mono);
            }
            if response.epoch > receiving.epoch && !receiving.is_left_to_expire {
                self.pace.record_loss(from, now.hlc.since(receiving.until), self.peers.len(), now.mono);
            }
            if response.until > receiving.until && self.peers.contains(&from) {
                receiving.is_left_to_expire = false;
            }
            if response.epoch > receiving.epoch {
                (receiving.epoch, receiving.until) = (response.epoch, response.until);
            } else if response.epoch == receiving.epoch {
                receiving.until = receiving.until.max(response.until);
            }
            effects.push(LivenessEffect::ViewChanged);
        }
    }

    /// Withdraws expired support (docs/design/leases.md, 2.5). The durable bound must also have passed the expiry.
    /// Otherwise a store that restarts with its wall clock set back could vote at an earlier timestamp.
    fn withdraw_expired(&mut self, now: LivenessNow, effects: &mut Vec<LivenessEffect>) {
        // Withdrawing later is always safe. The delay is limited, in case this process is late all the time.
        let delay = if now.mono < self.pace.catching_up_until() { self.config.bound_lead } else { Duration::ZERO };
        let expired = self.giving.iter().filter(|(_, given)| {
            let has_ended = now.hlc >= given.until.plus(delay) && self.bound >= given.until;
            given.record.active && given.change.is_none() && has_ended
        });
        let expired: Vec<_> = expired.map(|(peer, given)| (*peer, given.record)).collect();
        for (peer, record) in expired {
            self.change_record(
                peer,
                SupportRecord { epoch: record.epoch + 1, active: false, ..record },
                Timestamp::ZERO,
                effects,
            );
        }
    }

    fn change_record(
        &mut self,
        peer: StoreId,
        record: SupportRecord,
        until: Timestamp,
        effects: &mut Vec<LivenessEffect>,
    ) {
        let seq = self.write(MetaKey::Support(peer), encode_support(&record), effects);
        if let Some(given) = self.giving.get_mut(&peer) {
            assert!(given.change.is_none(), "{record:?} for {peer} replaces the unsynced {:?}", given.change);
            given.change = Some(Change { seq, record, until });
        }
    }
}
