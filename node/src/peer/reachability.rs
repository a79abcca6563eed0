//! Tracks whether a peer is reachable, and its round-trip time, from the responses on the heartbeat connection.
//!
//! Every member has such a connection to every other, so both are known even for peers that share no range.

use std::time::Duration;

use flotilla_types::{PeerStatus, StoreId};

/// The share of a new sample in the smoothed round-trip time is one in this many. TCP uses 8 (RFC 6298), but it takes
/// samples far more often.
const SMOOTHING: u32 = 4;

/// What this node has observed of one peer. All times are on the monotonic clock.
#[derive(Debug)]
pub(super) struct Reachability {
    /// Whether the heartbeat connection is open and the peer has responded on it.
    up: bool,
    /// When this process began to wait for the peer's next response: at a ping, at the loss of the connection, or when
    /// it learned of the peer. The time of the last response would not do, because after a pause of this process, every
    /// peer would seem to have been unreachable for the length of the pause.
    awaited_since: Option<Duration>,
    round_trip: Option<Duration>,
    /// See [`Absence::expected`].
    absence_expected: bool,
    /// Whether the peer has responded to this process at all.
    has_responded: bool,
}

/// A peer that this node cannot reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Absence {
    pub(crate) peer: StoreId,
    /// For how long this process has been waiting for a response.
    pub(crate) duration: Duration,
    /// Whether the peer may just be starting: it has never responded, or has announced a graceful shutdown.
    pub(crate) expected: bool,
}

impl Reachability {
    pub(super) const fn new(mono: Duration) -> Self {
        Self { up: false, awaited_since: Some(mono), round_trip: None, absence_expected: true, has_responded: false }
    }

    pub(super) const fn is_up(&self) -> bool {
        self.up
    }

    /// Returns whether the peer has announced a graceful shutdown, and its connection has closed since.
    pub(super) const fn has_shut_down(&self) -> bool {
        self.has_responded && self.absence_expected && !self.up
    }

    /// Records that a ping has been sent.
    pub(super) fn pinged(&mut self, mono: Duration) {
        self.awaited_since.get_or_insert(mono);
    }

    /// Records a response. `round_trip` is the time since the ping that it echoes, if it echoes one.
    pub(super) fn responded(&mut self, round_trip: Option<Duration>) {
        // An announced shutdown holds until the peer responds on a new connection.
        self.absence_expected &= self.up;
        (self.up, self.has_responded, self.awaited_since) = (true, true, None);
        if let Some(sample) = round_trip {
            let smoothed = self.round_trip.unwrap_or(sample);
            self.round_trip = Some((smoothed * (SMOOTHING - 1) + sample) / SMOOTHING);
        }
    }

    /// Records that the connection failed or could not be established. The round-trip time is kept.
    pub(super) fn disconnected(&mut self, mono: Duration) {
        self.awaited_since.get_or_insert(mono);
        self.up = false;
    }

    /// Records that the peer has announced a graceful shutdown.
    pub(super) const fn expect_absence(&mut self) {
        self.absence_expected = true;
    }

    pub(super) fn absence(&self, peer: StoreId, mono: Duration) -> Option<Absence> {
        let duration = self.status(peer, mono).unreachable_for?;
        Some(Absence { peer, duration, expected: self.absence_expected })
    }

    pub(super) fn status(&self, store: StoreId, mono: Duration) -> PeerStatus {
        let unreachable_for = self.awaited_since.filter(|_| !self.up).map(|since| mono.saturating_sub(since));
        PeerStatus { store, unreachable_for, round_trip: self.round_trip }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: StoreId = StoreId(2);

    #[test]
    fn peer_is_unreachable_since_the_first_ping_without_a_response_or_since_it_became_known() {
        let at = Duration::from_secs;
        let mut peer = Reachability::new(at(1));
        assert_eq!(peer.status(PEER, at(4)).unreachable_for, Some(at(3)));
        peer.responded(None);
        peer.pinged(at(5));
        peer.pinged(at(7));
        assert_eq!(peer.status(PEER, at(8)).unreachable_for, None);
        peer.disconnected(at(10));
        peer.disconnected(at(11));
        assert_eq!(peer.status(PEER, at(12)).unreachable_for, Some(at(7)));
    }

    #[test]
    fn a_pause_of_this_process_does_not_count_as_an_absence_of_the_peer() {
        let at = Duration::from_secs;
        let mut peer = Reachability::new(at(0));
        peer.pinged(at(1));
        peer.responded(None);
        peer.disconnected(at(10));
        assert_eq!(peer.status(PEER, at(11)).unreachable_for, Some(at(1)));
    }

    #[test]
    fn absence_is_expected_before_the_first_response_and_after_an_announced_shutdown() {
        let mut peer = Reachability::new(Duration::ZERO);
        let expected = |peer: &Reachability| peer.absence(PEER, Duration::ZERO).map(|absence| absence.expected);
        assert_eq!(expected(&peer), Some(true));
        for announced in [false, true, false] {
            peer.responded(None);
            if announced {
                peer.expect_absence();
            }
            peer.responded(None);
            assert_eq!(expected(&peer), None);
            peer.disconnected(Duration::ZERO);
            assert_eq!(expected(&peer), Some(announced));
        }
    }

    #[test]
    fn peer_has_shut_down_only_after_its_notice_and_a_disconnect() {
        let mut peer = Reachability::new(Duration::ZERO);
        assert!(!peer.has_shut_down(), "it may be running, but not connected yet");
        peer.responded(None);
        peer.expect_absence();
        assert!(!peer.has_shut_down(), "it still votes");
        peer.disconnected(Duration::ZERO);
        assert!(peer.has_shut_down());
        peer.responded(None);
        peer.disconnected(Duration::ZERO);
        assert!(!peer.has_shut_down(), "it has restarted, and may reconnect at any time");
    }

    #[test]
    fn round_trip_time_is_smoothed_and_outlasts_the_connection() {
        let ms = Duration::from_millis;
        let mut peer = Reachability::new(ms(0));
        for (sample, smoothed) in [(None, None), (Some(40), Some(40)), (Some(80), Some(50)), (None, Some(50))] {
            peer.responded(sample.map(ms));
            assert_eq!(peer.status(PEER, ms(1)).round_trip, smoothed.map(ms));
        }
        peer.disconnected(Duration::ZERO);
        assert_eq!(peer.status(PEER, ms(2)).round_trip, Some(ms(50)));
    }
}
