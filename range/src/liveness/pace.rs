//! Decides how often a store sends liveness heartbeats, and how much support they request (docs/design/leases.md, 2.10
//! to 2.12).
//!
//! Support is always short, which makes failover fast. Frequent heartbeats leave more of it for delays, but cost CPU. A
//! store therefore uses the *fast pace* only while it or one of its peers serves clients. It requests more support
//! after a brief loss. Nothing here affects safety: any end of support up to the HLC upper bound may be requested.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::StoreId;

/// How long a store requests more support after it has briefly lost that of most peers.
const LENGTHENED_FOR: Duration = Duration::from_secs(600);
/// A store counts as active for this many bound intervals after a client's request, which is also how long an idle
/// range stays awake.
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
    /// How far ahead the HLC upper bound is persisted. This is also the longest support that is requested, and the
    /// base of the limits for stalled disks, threads and connections. At least `support_duration`.
    pub bound_lead: Duration,
    /// The time between two writes of the bound. At least `heartbeat_interval`.
    pub bound_interval: Duration,
}

impl LivenessConfig {
    /// The timing of a node without options. It tolerates a network delay of 0.85 s and a disk stall of 2.2 s.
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
    /// Until when some peer does.
    peer_active_until: Duration,
    /// When the last round of heartbeats was due, and whether it had the fast pace.
    last_round: (Duration, bool),
    /// The longer support that the fast pace requests after a brief loss, and until when it does.
    lengthened: (Duration, Duration),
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
            lengthened: (Duration::ZERO, Duration::ZERO),
            brief_losses: BTreeMap::new(),
            resumed_at: None,
        }
    }

    pub(super) fn record_client_request(&mut self, at: Duration) {
        self.active_until = at + self.config.bound_interval * ACTIVE_INTERVALS;
    }

    /// Records a heartbeat from a peer that serves clients. Its ranges may need this store's quick replacement as a
    /// successor, as a gateway or as the holder of a read lease.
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

    /// Returns how much support to request from a peer at the given distance. The fast pace allows for a round trip as
    /// long as the heartbeat interval.
    pub(super) fn duration(&self, round_trip: Duration, mono: Duration) -> Duration {
        if !self.has_two_paces() {
            return self.config.bound_lead;
        }
        let excess = if self.is_fast(mono) {
            round_trip.saturating_sub(self.config.heartbeat_interval)
        } else {
            // The support is older when it is renewed, and must still reach a distant holder of a read lease in time.
            self.config.heartbeat_interval + round_trip * 2
        };
        (self.fast_duration(mono) + excess).min(self.config.bound_lead)
    }

    fn fast_duration(&self, mono: Duration) -> Duration {
        let (duration, until) = self.lengthened;
        if mono < until { duration } else { self.config.support_duration }
    }

    /// Returns when the next round of heartbeats is due. With one pace they follow the writes of the bound, so this
    /// time is reached only while the disk is slow.
    pub(super) fn next_round(&self, mono: Duration) -> Duration {
        // The short support of a fast round needs a fast renewal, even if the pace has changed since.
        let (at, was_fast) = self.last_round;
        at + self.pause(was_fast || self.is_fast(mono))
    }

    fn pause(&self, is_fast: bool) -> Duration {
        match (is_fast, self.has_two_paces()) {
            (true, _) => self.config.heartbeat_interval,
            (false, true) => self.slow_interval(),
            (false, false) => self.config.bound_interval * 5 / 4,
        }
    }

    /// Starts a round of heartbeats. One that is far overdue shows that the process has not been running.
    pub(super) fn start_round(&mut self, mono: Duration) {
        let (at, was_fast) = self.last_round;
        if mono > at + self.pause(was_fast) + self.config.support_duration / 4 {
            self.resumed_at = Some(mono);
        }
        self.last_round = (mono, self.is_fast(mono));
    }

    /// Returns until when the silence of a peer proves nothing, because this process has just resumed. The peer's
    /// messages may be waiting in a socket, or its machine may have been paused too.
    pub(super) fn catching_up_until(&self) -> Duration {
        self.resumed_at.map_or(Duration::ZERO, |at| at + self.config.support_duration / 2)
    }

    /// Records that `peer` has withdrawn its support, which ended `lapse` ago. Doubles the duration if most of the
    /// store's `peers` have done so, and the longest duration would have prevented it.
    pub(super) fn record_loss(&mut self, peer: StoreId, lapse: Duration, peers: usize, mono: Duration) {
        let (duration, longest) = (self.fast_duration(mono), self.config.bound_lead);
        if duration + lapse >= longest {
            return;
        }
        self.brief_losses.retain(|_, at| mono < *at + longest);
        self.brief_losses.insert(peer, mono);
        // A minority is more likely to have failed itself, and cannot elect another leader.
        if self.brief_losses.len() * 2 > peers {
            self.brief_losses.clear();
            self.lengthened = ((duration * 2).min(longest), mono + LENGTHENED_FOR);
        }
    }
}
