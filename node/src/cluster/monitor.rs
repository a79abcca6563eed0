//! Logs the faults that a node can observe by itself, and exports them as gauges.
//!
//! The monitor samples the store and the peer connections every second. A fault is logged once as a warning when it has
//! lasted long enough to rule out normal operation, and once more when it ends. One line covers all the ranges or peers
//! that are affected. The monitor needs neither a quorum nor the disk, so it works during the faults that it reports.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_types::StoreId;
use metrics::gauge;

use crate::clock::ticks;
use crate::peer::{Absence, Peers};
use crate::store::{StoreHandle, StoreProgress};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A write of the Raft log that takes this long is a stall. With the default support duration, the store is then about
/// to lose its leases.
const LOG_STALL: Duration = Duration::from_secs(2);
/// The raftstore is stuck if it has not iterated for this many samples; when idle, it iterates every second. Samples
/// are counted instead of time, so that a pause of the whole process is not attributed to the raftstore.
const STUCK_SAMPLES: u32 = 5;
/// A gap of this length between two samples means that the whole process was paused.
const PAUSE: Duration = Duration::from_secs(4);
/// How long a peer may be unresponsive. This leaves time to reconnect after a single connection has failed.
const PEER_SILENCE: Duration = Duration::from_secs(5);
/// How long a peer may take to start or to restart after a graceful shutdown.
const START_TIME: Duration = Duration::from_secs(60);
/// How long a node may take to learn its leaders after it has connected to all peers, or to reconnect after a stall.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// The number of ranges that a log line names. The lowest ids include those of the system's own ranges.
const LOGGED_RANGES_MAX: usize = 8;

/// Runs the monitor until the task is aborted. A gateway has no `store`, and monitors only its peers.
pub(super) async fn run(store: Option<StoreHandle>, peers: Arc<Peers>) {
    let (mut monitor, started) = (Monitor::new(), Instant::now());
    let mut interval = ticks(SAMPLE_INTERVAL);
    loop {
        interval.tick().await;
        let (progress, absences) = (store.as_ref().map(StoreHandle::progress), peers.absences());
        if let Some(progress) = &progress {
            gauge!("flotilla_log_stall_seconds").set(progress.log_write);
            gauge!("flotilla_replicas_leaderless").set(progress.leaderless.len() as f64);
        }
        gauge!("flotilla_peers_unreachable").set(absences.len() as f64);
        monitor.observe(progress.as_ref(), &absences, started.elapsed());
    }
}

/// The faults that have been logged and have not ended yet. All times count from the start of the monitor.
struct Monitor {
    log_stall: Fault,
    stuck_raftstore: Fault,
    leaderless: Fault,
    unreachable: BTreeSet<StoreId>,
    /// The raftstore's iterations at the last sample, and the number of samples since that value changed.
    iterations: (u64, u32),
    /// Until this time the node is starting, and replicas without a leader are normal.
    starting_until: Duration,
    /// A process that was paused, or whose log is stalled, loses its connections and its leaders. Until this time, they
    /// get no warning of their own, which would wrongly point to the network.
    recovering_until: Duration,
    last_sample: Duration,
}

/// When the current occurrence of a fault was logged, if there is one.
#[derive(Default)]
struct Fault(Option<Duration>);

enum Change {
    Began,
    /// The fault ended this long after it was logged.
    Ended(humantime::Duration),
}

impl Fault {
    fn update(&mut self, present: bool, mono: Duration) -> Option<Change> {
        if !present {
            return self.0.take().map(|since| Change::Ended(whole_seconds(mono.saturating_sub(since))));
        }
        self.0.is_none().then(|| {
            self.0 = Some(mono);
            Change::Began
        })
    }
}

fn whole_seconds(duration: Duration) -> humantime::Duration {
    Duration::from_secs(duration.as_secs()).into()
}

impl Monitor {
    fn new() -> Self {
        Self {
            log_stall: Fault::default(),
            stuck_raftstore: Fault::default(),
            leaderless: Fault::default(),
            unreachable: BTreeSet::new(),
            iterations: (0, 0),
            starting_until: START_TIME,
            recovering_until: Duration::ZERO,
            last_sample: Duration::ZERO,
        }
    }

    fn observe(&mut self, store: Option<&StoreProgress>, absences: &[Absence], mono: Duration) {
        let gap = mono.saturating_sub(std::mem::replace(&mut self.last_sample, mono));
        if gap >= PAUSE {
            tracing::warn!(
                paused = %whole_seconds(gap),
                "this process did not run for a while; it was stopped, swapped out or starved of CPU"
            );
            self.recovering_until = mono + SETTLE_TIME;
        }
        if absences.is_empty() {
            self.starting_until = self.starting_until.min(mono + SETTLE_TIME);
        }
        if let Some(store) = store {
            self.observe_threads(store, mono);
        }
        if mono < self.recovering_until {
            return;
        }
        self.observe_peers(absences);
        if let Some(store) = store {
            self.observe_leaders(store, mono);
        }
    }

    fn observe_leaders(&mut self, store: &StoreProgress, mono: Duration) {
        let (replicas, ranges) =
            (store.leaderless.len(), &store.leaderless[..store.leaderless.len().min(LOGGED_RANGES_MAX)]);
        match self.leaderless.update(replicas > 0 && mono >= self.starting_until, mono) {
            Some(Change::Began) => tracing::warn!(
                replicas,
                first_ranges = ?ranges,
                "replicas have no leader; their ranges have lost their quorum, or this node is cut off from it"
            ),
            Some(Change::Ended(after)) => tracing::info!(%after, "all replicas have a leader again"),
            None => {}
        }
    }

    fn observe_threads(&mut self, store: &StoreProgress, mono: Duration) {
        let stalled = store.log_write >= LOG_STALL;
        if stalled {
            self.recovering_until = mono + SETTLE_TIME;
        }
        match self.log_stall.update(stalled, mono) {
            Some(Change::Began) => tracing::warn!(
                waited = %whole_seconds(store.log_write),
                "the Raft log is stalled: a write has not been synced; this node cannot serve until its disk responds"
            ),
            Some(Change::Ended(after)) => tracing::info!(%after, "the Raft log is no longer stalled"),
            None => {}
        }
        // A stalled log blocks the raftstore too, which needs no second warning.
        let (iterations, samples) = self.iterations;
        let samples = if stalled || iterations != store.iterations { 0 } else { samples.saturating_add(1) };
        self.iterations = (store.iterations, samples);
        match self.stuck_raftstore.update(samples >= STUCK_SAMPLES, mono) {
            Some(Change::Began) => {
                tracing::warn!("the raftstore is stuck, probably in a read or write of the KV engine; check the disk");
            }
            Some(Change::Ended(after)) => tracing::info!(%after, "the raftstore is no longer stuck"),
            None => {}
        }
    }

    fn observe_peers(&mut self, absences: &[Absence]) {
        let absent: BTreeSet<_> = absences.iter().map(|absence| absence.peer).collect();
        let returned: Vec<_> = self.unreachable.difference(&absent).copied().collect();
        self.unreachable.retain(|peer| absent.contains(peer));
        if !returned.is_empty() {
            tracing::info!(peers = ?returned, "peers are no longer unreachable");
        }
        let overdue = |absence: &Absence| absence.duration >= if absence.expected { START_TIME } else { PEER_SILENCE };
        let unreported = || absences.iter().filter(|absence| !self.unreachable.contains(&absence.peer));
        if unreported().any(overdue) {
            // The peers beyond a partition become overdue at slightly different times. Report them together.
            let failed = unreported().filter(|absence| overdue(absence) || !absence.expected);
            let peers: Vec<_> = failed.map(|absence| absence.peer).collect();
            tracing::warn!(?peers, "peers are unreachable; they are down, or the network is partitioned");
            self.unreachable.extend(peers);
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::RangeId;

    use super::*;
    use crate::fixture::capture_log;

    /// Returns the log of a monitor that samples a healthy node for 200 seconds. `fault` may change each sample.
    fn log_of(fault: impl Fn(u64, &mut StoreProgress, &mut Vec<Absence>)) -> Vec<String> {
        capture_log(|| {
            let mut monitor = Monitor::new();
            for second in 0..200 {
                let (mut store, mut absences) = (StoreProgress { iterations: second, ..Default::default() }, vec![]);
                fault(second, &mut store, &mut absences);
                monitor.observe(Some(&store), &absences, Duration::from_secs(second));
            }
        })
    }

    fn absent(peer: u64, seconds: u64, expected: bool) -> Absence {
        Absence { peer: StoreId(peer), duration: Duration::from_secs(seconds), expected }
    }

    #[track_caller]
    fn assert_log(log: &[String], expected: &[(&str, &str)]) {
        let matches = |(line, (start, end)): (&String, &(&str, &str))| line.starts_with(start) && line.ends_with(end);
        assert!(log.len() == expected.len() && log.iter().zip(expected).all(matches), "{log:#?}");
    }

    #[test]
    fn slow_start_graceful_restart_and_reconnect_are_not_logged() {
        let log = log_of(|second, store, absences| {
            match second {
                0..40 => absences.push(absent(2, second, true)),
                100..150 => absences.push(absent(3, second - 100, true)),
                160..164 => absences.push(absent(2, second - 160, false)),
                _ => {}
            }
            store.leaderless.extend((second < 43).then_some(RangeId(1)));
        });
        assert_log(&log, &[]);
    }

    #[test]
    fn partition_is_logged_once_for_all_peers_and_ranges() {
        let log = log_of(|second, store, absences| {
            if (20..30).contains(&second) {
                absences.extend([absent(2, second - 18, false), absent(3, second - 20, false)]);
            }
            if (26..31).contains(&second) {
                store.leaderless = (1..=5000).map(RangeId).collect();
            }
        });
        let expected = [
            ("WARN peers are unreachable", "peers=[s2, s3]"),
            ("WARN replicas have no leader", "replicas=5000 first_ranges=[r1, r2, r3, r4, r5, r6, r7, r8]"),
            ("INFO peers are no longer unreachable", "peers=[s2, s3]"),
            ("INFO all replicas have a leader again", "after=5s"),
        ];
        assert_log(&log, &expected);
    }

    #[test]
    fn peer_that_does_not_return_from_a_shutdown_is_logged() {
        let log = log_of(|second, _, absences| absences.push(absent(2, second, true)));
        assert_log(&log, &[("WARN peers are unreachable", "peers=[s2]")]);
    }

    #[test]
    fn pause_of_this_process_is_not_attributed_to_its_peers() {
        let log = capture_log(|| {
            let mut monitor = Monitor::new();
            for second in (0..20).chain(40..60) {
                let absences = if (40..42).contains(&second) { vec![absent(2, second - 19, false)] } else { vec![] };
                monitor.observe(None, &absences, Duration::from_secs(second));
            }
        });
        assert_log(&log, &[("WARN this process did not run", "paused=21s")]);
    }

    #[test]
    fn stalled_log_and_stuck_raftstore_are_each_logged_once() {
        let log = log_of(|second, store, absences| match second {
            20..40 => {
                (store.iterations, store.log_write) = (20, Duration::from_secs(second - 20));
                absences.push(absent(2, second - 20, false));
            }
            40..42 => absences.push(absent(2, second - 20, false)),
            60..80 => store.iterations = 60,
            _ => {}
        });
        let expected = [
            ("WARN the Raft log is stalled", "waited=2s"),
            ("INFO the Raft log is no longer stalled", "after=18s"),
            ("WARN the raftstore is stuck", ""),
            ("INFO the raftstore is no longer stuck", "after=15s"),
        ];
        assert_log(&log, &expected);
    }
}
