//! Ends the requests to a store that has failed, and detects failed dedicated gateways (docs/design/cluster.md,
//! "Failed peers").
//!
//! Store liveness connects only stores that share a range. A node that withdraws its support from a store therefore
//! also sends a *notice* to every process that is connected to it. The receiver acts on it only if it has not heard
//! from that store either. The store is then *silent* until it next responds.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use flotilla_range::raft::Support as _;
use flotilla_types::{StoreId, Timestamp, nanoseconds};
use futures::{Stream, stream};
use parking_lot::Mutex;
use tokio::sync::broadcast::{self, error::RecvError};

use super::Peers;
use super::link::Link;
use super::raft::link::RaftItem;

/// A store that has responded within this time is not silent. After a failure, support lasts longer than this.
const SILENCE_MIN: Duration = Duration::from_millis(500);
/// For this long after a store has lost some support, its responses do not prove that it can serve requests.
const DOUBT_TIME: Duration = Duration::from_secs(10);
/// Number of notices that a slow connection may be behind. It loses older ones, and its requests then time out.
const NOTICES_MAX: usize = 64;
/// Maximum number of gateways whose pings a node tracks. Beyond that, it forgets the one that failed first.
const GATEWAYS_MAX: usize = 4096;
/// How long a gateway is reported as failed. Its transactions have expired by then in any case.
const FAILED_GATEWAY_TTL: Duration = Duration::from_secs(60);

/// Whether one peer is silent.
#[derive(Debug, Default)]
pub(super) struct Silence {
    /// When the peer last responded on the Raft connection, in nanoseconds of the monotonic clock.
    heard_at: AtomicU64,
    /// The end of [`DOUBT_TIME`] after the latest withdrawal of the peer's support, in the same unit.
    doubted_until: AtomicU64,
    /// When the current silence began, in the same unit.
    began_at: AtomicU64,
    is_silent: AtomicBool,
}

impl Silence {
    pub(super) fn is_silent(&self) -> bool {
        self.is_silent.load(Ordering::SeqCst)
    }

    pub(super) fn record_response(&self, mono: Duration) {
        self.heard_at.store(nanoseconds(mono), Ordering::Relaxed);
        if self.is_silent() {
            self.is_silent.store(false, Ordering::SeqCst);
        }
    }

    /// Marks the peer as silent unless it has responded recently. Returns whether that has changed anything.
    fn begin(&self, mono: Duration) -> bool {
        self.doubted_until.store(nanoseconds(mono + DOUBT_TIME), Ordering::Relaxed);
        if self.has_just_responded(mono) || self.is_silent() {
            return false;
        }
        self.began_at.store(nanoseconds(mono), Ordering::Relaxed);
        !self.is_silent.swap(true, Ordering::SeqCst)
    }

    /// Returns for how long a silent peer has certainly failed to respond. The time since its last response would
    /// overstate that, because an idle connection carries no responses.
    pub(super) fn duration(&self, mono: Duration) -> Option<Duration> {
        let since = || mono.saturating_sub(Duration::from_nanos(self.began_at.load(Ordering::Relaxed)));
        self.is_silent().then(|| since() + SILENCE_MIN)
    }

    fn has_just_responded(&self, mono: Duration) -> bool {
        mono < Duration::from_nanos(self.heard_at.load(Ordering::Relaxed)) + SILENCE_MIN
    }

    /// Returns whether the peer responds, and no node has recently withdrawn its support from it.
    fn is_live(&self, mono: Duration) -> bool {
        self.has_just_responded(mono) && nanoseconds(mono) >= self.doubted_until.load(Ordering::Relaxed)
    }
}

/// A node's notices to other processes, and what it knows about the dedicated gateways.
pub(super) struct Failures {
    notices: broadcast::Sender<StoreId>,
    /// The monotonic time at which each gateway's next ping is overdue, by its `GatewayId::boot`.
    gateways: Mutex<BTreeMap<u32, Duration>>,
}

impl Default for Failures {
    fn default() -> Self {
        Self { notices: broadcast::Sender::new(NOTICES_MAX), gateways: Mutex::default() }
    }
}

impl Failures {
    /// Returns the stores from which this node withdraws its support from now on.
    pub(super) fn notices(&self) -> impl Stream<Item = StoreId> + Send + use<> {
        stream::unfold(self.notices.subscribe(), |mut notices| async move {
            loop {
                match notices.recv().await {
                    Ok(store) => return Some((store, notices)),
                    Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return None,
                }
            }
        })
    }

    /// Records a ping of the gateway `boot`, which counts as failed unless it sends another by `overdue_at`.
    pub(super) fn record_ping(&self, boot: u32, overdue_at: Duration) {
        let mut gateways = self.gateways.lock();
        gateways.insert(boot, overdue_at);
        if gateways.len() > GATEWAYS_MAX
            && let Some((&first, _)) = gateways.iter().min_by_key(|(_, overdue_at)| **overdue_at)
        {
            gateways.remove(&first);
        }
    }

    /// Returns the gateways whose pings are overdue at the monotonic time `mono`, which is `now` on the HLC.
    pub(super) fn failed_gateways(&self, now: Timestamp, mono: Duration) -> BTreeMap<u32, Timestamp> {
        let mut gateways = self.gateways.lock();
        gateways.retain(|_, overdue_at| mono.saturating_sub(*overdue_at) < FAILED_GATEWAY_TTL);
        let overdue = gateways.iter().filter_map(|(boot, at)| Some((*boot, now.minus(mono.checked_sub(*at)?))));
        overdue.collect()
    }
}

impl Peers {
    /// Ends the requests to `peer`, from which this store has withdrawn its support, and sends the notices.
    pub(super) fn on_support_withdrawn(&self, peer: StoreId) {
        // The send fails if nobody is connected.
        let _ = self.failures.notices.send(peer);
        if let Some(link) = self.link(peer) {
            self.begin_silence(&link);
            link.fail_pending("store liveness support expired");
        }
    }

    /// Handles another node's notice that it has withdrawn its support from `peer`.
    pub(super) fn on_notice(&self, peer: StoreId) {
        // A store that still supports the peer ignores the notice. Its own support expires if the peer has failed.
        if self.store().is_none_or(|store| !store.support().supports(peer))
            && let Some(link) = self.link(peer)
            && self.begin_silence(&link)
        {
            link.fail_pending("another node has withdrawn its store liveness support");
        }
    }

    /// See [`flotilla_kv::Transport::is_live`].
    pub(super) fn is_live(&self, store: StoreId) -> bool {
        match self.store().map(|own| (own.store(), own.support())) {
            Some((own, view)) if own == store => {
                self.links.is_empty() || self.links.iter().any(|link| view.is_supported_by(link.peer))
            }
            Some((_, view)) if view.supports(store) => true,
            _ => self.link(store).is_some_and(|link| link.raft.silence.is_live(self.clock.mono())),
        }
    }

    fn begin_silence(&self, link: &Link) -> bool {
        let has_begun = link.raft.silence.begin(self.clock.mono());
        if has_begun {
            // The peer may just have stopped sharing a range with the node that supported it. It then acknowledges this
            // empty frame. Without a connection, the response to the next handshake has the same effect.
            link.raft.queue.push([RaftItem::Flush]);
        }
        has_begun
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn peer_is_silent_only_until_it_responds() {
        let silence = Silence::default();
        silence.record_response(SECOND);
        assert!(silence.is_live(SECOND) && !silence.is_live(SECOND * 2));
        assert!(!silence.begin(SECOND + SILENCE_MIN / 2), "a notice about a peer that responds is ignored");
        assert!(silence.begin(SECOND * 2) && silence.is_silent());
        assert!(!silence.begin(SECOND * 3), "further notices change nothing");
        assert_eq!(silence.duration(SECOND * 3), Some(SECOND + SILENCE_MIN));
        silence.record_response(SECOND * 3);
        assert_eq!(silence.duration(SECOND * 3), None);
        assert!(!silence.is_silent() && !silence.is_live(SECOND * 3), "its raftstore may be stuck");
    }

    #[test]
    fn gateway_has_failed_while_its_ping_is_overdue() {
        let (failures, start) = (Failures::default(), Timestamp::from_wall(1 << 40));
        let failed = |mono| failures.failed_gateways(start.plus(mono), mono);
        failures.record_ping(7, SECOND * 2);
        assert_eq!([failed(SECOND), failed(SECOND * 3)], [[].into(), [(7, start.plus(SECOND * 2))].into()]);
        failures.record_ping(7, SECOND * 5);
        assert_eq!([failed(SECOND * 4), failed(SECOND * 5 + FAILED_GATEWAY_TTL)], [[].into(), [].into()]);
    }
}
