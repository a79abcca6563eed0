//! Decides how often a store sends liveness heartbeats, and how much support they request (docs/design/leases.md, 2.10
//! to 2.12).
//!
//! *Support* is a peer's promise not to replace this store's leaders before some time. A store requests about a second
//! of it, which makes failover fast. With frequent heartbeats, a longer delay can pass before the support expires, but
//! they cost CPU. A store therefore uses the *fast pace* only while it or one of its peers serves clients.
//!
//! After a *brief loss*, which is an expiry that longer support would have prevented, a store requests more for some
//! time. Nothing here affects safety, as long as support ends no later than the durable HLC upper bound ("the bound").

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::StoreId;

/// How long a store requests more support after it has briefly lost that of most peers.
const LENGTHENED_FOR: Duration = Duration::from_secs(600);
/// A store counts as active for this many times `bound_interval` after a client's request. That is also how long an
/// idle range stays awake.
const ACTIVE_INTERVALS: u32 = 10;
/// The slow pace sends one heartbeat for this many of the fast pace.
const SLOW_FACTOR: u32 = 3;

/// Timing of store liveness (docs/design/leases.md, section 2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LivenessConfig {
    /// How far into the future a heartbeat of the fast pace requests support. Failover takes about this long.
    pub support_duration: Duration,
    /// The time between heartbeats at the fast pace.
    pub heartbeat_interval: Duration,
    /// How far ahead the HLC upper bound is persisted. This is also the longest support that is requested. The time
    /// limits for stalled disks, threads and connections are derived from it. At least `support_duration`.
    pub bound_lead: Duration,
    /// The time between two writes of the bound. At least `heartbeat_interval`.
    pub bound_interval: Duration,
}

impl LivenessConfig {
    /// The timing of a node without options. It tolerates a network delay of 0.85 s (the support less one heartbeat
    /// interval), and a disk stall of 2.2 s (the bound's lead less its interval).
    pub const DEFAULT: Self = Self {
        support_duration: Duration::from_secs(1),
        heartbeat_interval: Duration::from_millis(150),
        bound_lead: Duration::from_secs(3),
        bound_interval: Duration::from_millis(800),
    };

    /// Returns the timing with the given fast pace. The bound has its default timing, unless that is too short.
    #[must_use]
    pub fn with_fast_pace(support_duration: Duration, heartbeat_interval: Duration) -> Self {
        let bound_lead = Self::DEFAULT.bound_lead.max(support_duration);
        let bound_interval = Self::DEFAULT.bound_interval.max(heartbeat_interval);
        Self { support_duration, heartbeat_interval, bound_lead, bound_interval }
    }

    /// Returns the timing in which every heartbeat follows a write of the bound, and requests support up to it.
    #[must_use]
    pub const fn with_one_pace(support_duration: Duration, heartbeat_interval: Duration) -> Self {
        Self { support_duration, heartbeat_interval, bound_lead: support_duration, bound_interval: heartbeat_interval }
    }
}

impl Default for LivenessConfig {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// The heartbeat schedule of one store. All times are monotonic.
#[derive(Debug)]
pub(super) struct Pace {
    config: LivenessConfig,
    /// Until when this store counts as serving clients.
    active_until: Duration,
    /// Until when some peer counts as serving clients.
    peer_active_until: Duration,
    /// When the last round of heartbeats was due, and whether it had the fast pace.
    last_round: (Duration, bool),
    /// The support that the fast pace requests after a brief loss, instead of `support_duration`.
    lengthened_support: Duration,
    /// Until when `lengthened_support` applies.
    lengthened_until: Duration,
    /// When this store learned of the last brief loss of each peer's support.
    brief_losses: BTreeMap<StoreId, Duration>,
    /// When this process last resumed after it had not run for a while.
    resumed_at: Option<Duration>,
}

impl Pace {
    /// Creates the schedule of a store whose first bound is due at `start`.
    pub(super) const fn new(config: LivenessConfig, start: Duration) -> Self {
        Self {
            config,
            active_until: Duration::ZERO,
            peer_active_until: Duration::ZERO,
            last_round: (start, false),
            lengthened_support: Duration::ZERO,
            lengthened_until: Duration::ZERO,
            brief_losses: BTreeMap::new(),
            resumed_at: None,
        }
    }

    pub(super) fn record_client_request(&mut self, at: Duration) {
        self.active_until = at + self.config.bound_interval * ACTIVE_INTERVALS;
    }

    /// Records a heartbeat from a peer that serves clients. Those clients may depend on this store as a leader, a
    /// gateway or the holder of a read lease, so its failure must be detected quickly too.
    pub(super) fn record_active_peer(&mut self, mono: Duration) {
        self.peer_active_until = mono + self.config.bound_lead;
    }

    /// Returns whether this store has recently served clients.
    pub(super) fn is_active(&self, mono: Duration) -> bool {
        mono < self.active_until
    }

    fn is_fast(&self, mono: Duration) -> bool {
        self.has_two_paces() && mono < self.active_until.max(self.peer_active_until)
    }

    /// Returns `false` if the configured interval is too long to slow down: see [`LivenessConfig::with_one_pace`].
    fn has_two_paces(&self) -> bool {
        self.config.heartbeat_interval < self.config.bound_interval
    }

    fn slow_interval(&self) -> Duration {
        (self.config.heartbeat_interval * SLOW_FACTOR).min(self.config.bound_interval)
    }

    /// Returns the time between heartbeats.
    pub(super) fn interval(&self, mono: Duration) -> Duration {
        if self.is_fast(mono) { self.config.heartbeat_interval } else { self.slow_interval() }
    }

    /// Returns how much support to request from a peer that takes `round_trip` to respond. The fast pace adds only
    /// the part of the round trip that exceeds the heartbeat interval.
    pub(super) fn duration(&self, round_trip: Duration, mono: Duration) -> Duration {
        if !self.has_two_paces() {
            return self.config.bound_lead;
        }
        let excess = if self.is_fast(mono) {
            round_trip.saturating_sub(self.config.heartbeat_interval)
        } else {
            // With fewer heartbeats, less support is left at each renewal. The rest must last for the heartbeat's round
            // trip, and until a distant holder of a read lease has learned of the renewal.
            self.config.heartbeat_interval + round_trip * 2
        };
        (self.fast_duration(mono) + excess).min(self.config.bound_lead)
    }

    fn fast_duration(&self, mono: Duration) -> Duration {
        if mono < self.lengthened_until { self.lengthened_support } else { self.config.support_duration }
    }

    /// Returns when the next round of heartbeats is due. With one pace they follow the writes of the bound, so this
    /// time is reached only while the disk is slow.
    pub(super) fn next_round(&self, mono: Duration) -> Duration {
        // The short support of a fast round needs a fast renewal, even if the pace has changed since.
        let (at, was_fast) = self.last_round;
        at + self.round_interval(was_fast || self.is_fast(mono))
    }

    /// Returns the time from one round of heartbeats until the next is due. With one pace, that is a quarter more than
    /// `bound_interval`, so that the write of the bound normally starts the round first.
    fn round_interval(&self, is_fast: bool) -> Duration {
        match (is_fast, self.has_two_paces()) {
            (true, _) => self.config.heartbeat_interval,
            (false, true) => self.slow_interval(),
            (false, false) => self.config.bound_interval * 5 / 4,
        }
    }

    /// Starts a round of heartbeats. One that is far overdue shows that the process has not been running.
    pub(super) fn start_round(&mut self, mono: Duration) {
        let (at, was_fast) = self.last_round;
        if mono > at + self.round_interval(was_fast) + self.config.support_duration / 4 {
            self.resumed_at = Some(mono);
        }
        self.last_round = (mono, self.is_fast(mono));
    }

    /// Returns until when the silence of a peer proves nothing, because this process has just resumed. The peer's
    /// messages may be waiting in a socket, or its machine may have been paused too.
    pub(super) fn catching_up_until(&self) -> Duration {
        self.resumed_at.map_or(Duration::ZERO, |at| at + self.config.support_duration / 2)
    }

    /// Records that `peer` has withdrawn its support, which ended `lapse` ago. `peers` is the number of this store's
    /// peers. Doubles the requested support if most of them have recently withdrawn theirs in a brief loss.
    pub(super) fn record_loss(&mut self, peer: StoreId, lapse: Duration, peers: usize, mono: Duration) {
        let (duration, longest) = (self.fast_duration(mono), self.config.bound_lead);
        if duration + lapse >= longest {
            return;
        }
        self.brief_losses.retain(|_, at| mono < *at + longest);
        self.brief_losses.insert(peer, mono);
        // If only a few peers have withdrawn their support, the delay was probably theirs and not this store's.
        if self.brief_losses.len() * 2 > peers {
            self.brief_losses.clear();
            self.lengthened_support = (duration * 2).min(longest);
            self.lengthened_until = mono + LENGTHENED_FOR;
        }
    }
}
