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
    /// When the peer last responded. Until it does, when this process learned of the peer.
    last_response: Duration,
    round_trip: Option<Duration>,
}

impl Reachability {
    pub(super) const fn new(mono: Duration) -> Self {
        Self { up: false, last_response: mono, round_trip: None }
    }

    pub(super) const fn is_up(&self) -> bool {
        self.up
    }

    /// Records a response. `round_trip` is the time since the ping that it echoes, if it echoes one.
    pub(super) fn responded(&mut self, mono: Duration, round_trip: Option<Duration>) {
        (self.up, self.last_response) = (true, mono);
        if let Some(sample) = round_trip {
            let smoothed = self.round_trip.unwrap_or(sample);
            self.round_trip = Some((smoothed * (SMOOTHING - 1) + sample) / SMOOTHING);
        }
    }

    /// Records that the connection failed or could not be established. The round-trip time is kept.
    pub(super) const fn disconnected(&mut self) {
        self.up = false;
    }

    pub(super) fn status(&self, store: StoreId, mono: Duration) -> PeerStatus {
        let unreachable_for = (!self.up).then(|| mono.saturating_sub(self.last_response));
        PeerStatus { store, unreachable_for, round_trip: self.round_trip }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: StoreId = StoreId(2);

    #[test]
    fn peer_is_unreachable_since_its_last_response_or_since_it_became_known() {
        let at = Duration::from_secs;
        let mut peer = Reachability::new(at(1));
        assert_eq!(peer.status(PEER, at(4)).unreachable_for, Some(at(3)));
        peer.responded(at(5), None);
        assert_eq!(peer.status(PEER, at(6)).unreachable_for, None);
        peer.disconnected();
        assert_eq!(peer.status(PEER, at(12)).unreachable_for, Some(at(7)));
    }

    #[test]
    fn round_trip_time_is_smoothed_and_outlasts_the_connection() {
        let ms = Duration::from_millis;
        let mut peer = Reachability::new(ms(0));
        for (sample, smoothed) in [(None, None), (Some(40), Some(40)), (Some(80), Some(50)), (None, Some(50))] {
            peer.responded(ms(1), sample.map(ms));
            assert_eq!(peer.status(PEER, ms(1)).round_trip, smoothed.map(ms));
        }
        peer.disconnected();
        assert_eq!(peer.status(PEER, ms(2)).round_trip, Some(ms(50)));
    }
}
