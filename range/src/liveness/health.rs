//! Decides whether a store is healthy, and whether it goes out of service (docs/design/cluster.md, "Unhealthy stores").
//!
//! Each store measures three [`Delays`], and sends them to its peers with its liveness heartbeats. A delay is a problem
//! if it is long, and also much longer than that of the median peer. A load that slows all stores is therefore none.
//! Likewise, the engine's backlog is a problem if it makes the store reject writes, and no peer has a large one.
//!
//! ```text
//!           a delay stands out              a healthy majority remains
//!  healthy ────────────────────► unhealthy ◄──────────────────────────► unhealthy and out of service
//!     ▲                              │                                        │
//!     └──────────────────────────────┴─ no delay has stood out for a while ───┘
//! ```
//!
//! A store that is *out of service* transfers its leaderships, serves no reads as a follower, and is not ready. It
//! still votes and replicates, and leads the ranges that no other replica can. Nothing here affects safety.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use flotilla_types::{HealthProblem, StoreId, Timestamp};

/// A file operation that has made no progress for this long hangs.
pub const FILE_DELAY_MAX: Duration = Duration::from_secs(4);
/// The longest normal delays of the process, and of its responses.
const SCHEDULING_DELAY_MAX: Duration = Duration::from_millis(30);
const RESPONSE_DELAY_MAX: Duration = Duration::from_millis(100);
/// The engine backlog, in percent, at which a store rejects ordinary writes, and the one at which it is large.
const BACKLOG_MAX: u8 = 75;
const BACKLOG_LARGE: u8 = 50;
/// A peer whose fastest round trip is longer is behind a WAN, whose jitter says nothing about the peer.
const NEAR_ROUND_TRIP_MAX: Duration = Duration::from_millis(10);
/// A delay stands out if it is this many times that of the median peer.
const PEER_FACTOR: u32 = 4;
/// The period over which delays are averaged.
const WINDOW: Duration = Duration::from_secs(4);
/// For how long an average must stand out. A single pause leaves the window earlier.
const SLOW_FOR: Duration = Duration::from_secs(8);
/// How long a store stays unhealthy after its problem has ended. It may look healthy only because it has no work, so
/// the time doubles whenever a problem returns within `RELAPSE_TIME`.
const RECOVERY_MIN: Duration = Duration::from_secs(10);
const RECOVERY_MAX: Duration = Duration::from_secs(320);
const RELAPSE_TIME: Duration = Duration::from_secs(120);
/// The time between two checks is between one and two times this. It varies, because a fixed interval could fall into
/// step with a periodic stall, such as that of a CPU quota.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The delays by which stores are compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Delays {
    /// For how long the oldest file operation in progress has made no progress.
    pub file: Duration,
    /// How late the process runs after it has become runnable, on average.
    pub scheduling: Duration,
    /// The lowest [`HealthReport::observed_delay`] of at least two peers, so one bad link or peer does not raise it.
    pub response: Duration,
}

/// What a liveness heartbeat says about the health of its sender and its receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HealthReport {
    /// The sender's delays.
    pub delays: Delays,
    /// By how much the receiver's recent responses took longer than its fastest, on average. `None` across a WAN,
    /// and while the sender is late itself.
    pub observed_delay: Option<Duration>,
    /// See [`LocalHealth::backlog`].
    pub backlog: u8,
    /// Whether the sender's node is ready for clients.
    pub is_ready: bool,
    /// When the sender went out of service, if it is.
    pub out_of_service_since: Option<Timestamp>,
}

/// What the I/O layer observes of its own process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LocalHealth {
    /// See [`Delays::file`].
    pub file_delay: Duration,
    /// The mean time for which a raftstore thread has recently waited for a CPU before it ran.
    pub run_queue_delay: Duration,
    /// The engine's backlog, in percent of the level at which it stalls writes. A slow disk raises it without a hang.
    pub backlog: u8,
    /// Whether the node is ready for clients.
    pub is_ready: bool,
}

/// A store's verdict on itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HealthVerdict {
    /// Why the store is unhealthy, or `None` if it is healthy.
    pub problem: Option<HealthProblem>,
    /// Whether the store leaves its work to its peers.
    pub is_out_of_service: bool,
}

/// The samples of the last [`WINDOW`], each with its monotonic time.
#[derive(Debug, Default)]
struct Samples(VecDeque<(Duration, Duration)>);

impl Samples {
    fn add(&mut self, sample: Duration, mono: Duration) {
        while self.0.front().is_some_and(|(at, _)| *at + WINDOW <= mono) {
            self.0.pop_front();
        }
        self.0.push_back((mono, sample));
    }

    fn mean(&self) -> Duration {
        let sum: Duration = self.0.iter().map(|(_, sample)| *sample).sum();
        sum / u32::try_from(self.0.len().max(1)).unwrap_or(u32::MAX)
    }
}

/// The round trips to one process of a peer. The next one may run in another place.
#[derive(Debug)]
struct RoundTrips {
    boot: u64,
    fastest: Duration,
    recent: Samples,
}

/// The health of one store, and what it knows of the health of its peers. Durations are monotonic times.
#[derive(Debug, Default)]
pub(super) struct HealthWatch {
    pub(super) local: LocalHealth,
    /// The latest report of each peer, and when it arrived. A peer of release 0.1 sends none.
    reports: BTreeMap<StoreId, (Duration, HealthReport)>,
    round_trips: BTreeMap<StoreId, RoundTrips>,
    /// When the last check ran and when the next is due, or `None` before the first.
    checks: Option<(Duration, Duration)>,
    /// The variable part of the interval between checks, in thousandths of `CHECK_INTERVAL`.
    jitter: u32,
    /// How late the checks have run.
    lateness: Samples,
    delays: Delays,
    /// Rises while an average stands out, and falls otherwise.
    slow_for: Duration,
    /// The problem that has last stood out, and when it is forgotten.
    outlier: Option<(HealthProblem, Duration)>,
    recovery_time: Duration,
    /// Until when a new problem counts as a relapse.
    relapse_until: Duration,
    problem: Option<HealthProblem>,
    out_of_service_since: Option<Timestamp>,
}

impl HealthWatch {
    pub(super) fn record_report(&mut self, from: StoreId, boot: u64, report: Option<HealthReport>, mono: Duration) {
        if self.round_trips.get(&from).is_none_or(|times| times.boot < boot) {
            self.round_trips.insert(from, RoundTrips { boot, fastest: Duration::MAX, recent: Samples::default() });
        }
        match report {
            Some(report) => self.reports.insert(from, (mono, report)),
            None => self.reports.remove(&from),
        };
    }

    pub(super) fn record_round_trip(&mut self, peer: StoreId, round_trip: Duration, mono: Duration) {
        if let Some(times) = self.round_trips.get_mut(&peer) {
            times.fastest = times.fastest.min(round_trip);
            times.recent.add(round_trip, mono);
        }
    }

    pub(super) fn report_for(&self, peer: StoreId) -> HealthReport {
        // The round trips of a process that runs late include its own delays.
        let is_on_time = self.delays.scheduling < SCHEDULING_DELAY_MAX / 2;
        let round_trips =
            self.round_trips.get(&peer).filter(|times| is_on_time && times.fastest <= NEAR_ROUND_TRIP_MAX);
        HealthReport {
            delays: self.delays,
            observed_delay: round_trips.map(|times| times.recent.mean() - times.fastest),
            backlog: self.local.backlog,
            is_ready: self.local.is_ready,
            out_of_service_since: self.out_of_service_since,
        }
    }

    pub(super) const fn delays(&self) -> Delays {
        self.delays
    }

    pub(super) const fn verdict(&self) -> HealthVerdict {
        HealthVerdict { problem: self.problem, is_out_of_service: self.out_of_service_since.is_some() }
    }

    pub(super) fn peers_out_of_service(&self) -> BTreeSet<StoreId> {
        let out = self.reports.iter().filter(|(_, (_, report))| report.out_of_service_since.is_some());
        out.map(|(peer, _)| *peer).collect()
    }

    pub(super) fn next_check(&self) -> Duration {
        self.checks.map_or(Duration::ZERO, |(_, due)| due)
    }

    /// Updates the verdict. Call this as soon as possible after [`Self::next_check`], because the delay is a sample.
    ///
    /// `stall` is the problem that has ended the store's support, if any. Reports that are older than `age_max` are
    /// ignored, so a peer that is down or stalled does not count as healthy.
    pub(super) fn check(
        &mut self,
        peers: &BTreeSet<StoreId>,
        stall: Option<HealthProblem>,
        age_max: Duration,
        (now, mono): (Timestamp, Duration),
    ) {
        let (last, due) = self.checks.unwrap_or((mono, mono));
        // Steps of the golden ratio cover the interval evenly.
        self.jitter = (self.jitter + 619) % 1000;
        self.checks = Some((mono, mono + CHECK_INTERVAL + CHECK_INTERVAL * self.jitter / 1000));
        self.lateness.add(mono.saturating_sub(due), mono);
        // A stalled store sends no reports, so the older ones may be from peers that have stalled at the same time.
        let age_max = if stall.is_some() { age_max / 3 } else { age_max };
        let reports = peers.iter().filter_map(|peer| self.reports.get(peer));
        let reports: Vec<_> = reports.filter(|(at, _)| mono < *at + age_max).map(|(_, report)| *report).collect();
        let observed: Vec<_> = reports.iter().filter_map(|report| report.observed_delay).collect();
        self.delays = Delays {
            file: self.local.file_delay,
            // On equally loaded CPUs, a busy raftstore thread waits several times as long as a peer's idle one.
            scheduling: self.lateness.mean().max(self.local.run_queue_delay / PEER_FACTOR),
            response: observed.iter().copied().min().filter(|_| observed.len() >= 2).unwrap_or_default(),
        };
        // A pause of the process is one event, however long it lasts.
        self.update_outlier(&reports, mono.saturating_sub(last).min(CHECK_INTERVAL * 4), mono);
        let outlier = self.outlier.map(|(problem, _)| problem);
        // A hang is reported even if all stores have it, and explains a blocked raftstore.
        let hang = (self.delays.file >= FILE_DELAY_MAX).then_some(HealthProblem::FileHung);
        let log_stall = stall.filter(|stall| *stall == HealthProblem::LogStalled);
        self.problem = log_stall.or(hang).or(stall).or(outlier);
        let is_unfit = outlier.is_some() || stall == Some(HealthProblem::RaftStoreStalled);
        let since = self.out_of_service_since.unwrap_or(now);
        self.out_of_service_since = (is_unfit && is_dispensable(since, &reports, peers.len())).then_some(since);
    }

    fn update_outlier(&mut self, peers: &[HealthReport], elapsed: Duration, mono: Duration) {
        // A store recovers only at half of the limits.
        let margin = if self.outlier.is_some() { 2 } else { 1 };
        let stands_out = |delay: fn(&Delays) -> Duration, limit: Duration| {
            let mut others: Vec<_> = peers.iter().map(|peer| delay(&peer.delays)).collect();
            others.sort_unstable();
            let own = delay(&self.delays).saturating_mul(margin);
            others.get(others.len() / 2).is_some_and(|median| own >= limit.max(median.saturating_mul(PEER_FACTOR)))
        };
        let hang = stands_out(|delays| delays.file, FILE_DELAY_MAX).then_some(HealthProblem::FileHung);
        let backlog_max = if self.outlier.is_some() { BACKLOG_LARGE } else { BACKLOG_MAX };
        let peer_backlog = peers.iter().map(|peer| peer.backlog).max();
        let slow = if stands_out(|delays| delays.scheduling, SCHEDULING_DELAY_MAX) {
            Some(HealthProblem::Starved)
        } else if self.local.backlog >= backlog_max && peer_backlog.is_some_and(|highest| highest < BACKLOG_LARGE) {
            Some(HealthProblem::EngineBacklog)
        } else {
            stands_out(|delays| delays.response, RESPONSE_DELAY_MAX).then_some(HealthProblem::LateResponses)
        };
        self.slow_for = match slow {
            Some(_) => (self.slow_for + elapsed).min(SLOW_FOR),
            None => self.slow_for.saturating_sub(elapsed),
        };
        if let Some(problem) = hang.or(slow.filter(|_| self.slow_for == SLOW_FOR)) {
            if self.outlier.is_none() {
                let is_relapse = mono < self.relapse_until;
                self.recovery_time = if is_relapse { (self.recovery_time * 2).min(RECOVERY_MAX) } else { RECOVERY_MIN };
            }
            self.outlier = Some((problem, mono + self.recovery_time));
        } else if self.outlier.take_if(|(_, until)| *until <= mono).is_some() {
            self.relapse_until = mono + RELAPSE_TIME;
        }
    }
}

/// Returns whether a store with `peers` peers may be out of service from the time `since` on: a majority stays in
/// service without it, and so does a ready node. If too many stores leave at once, those that left last return.
fn is_dispensable(since: Timestamp, reports: &[HealthReport], peers: usize) -> bool {
    let staying = reports.iter().filter(|report| report.out_of_service_since.is_none_or(|other| other > since));
    staying.count() * 2 > peers + 1 && reports.iter().any(|report| report.is_ready)
}

#[cfg(test)]
mod tests;
