//! Clock monitoring: decides when the store must suspend itself because its clock cannot be trusted, and when it may
//! resume (docs/design/leases.md, 1.4).
//!
//! There are two triggers:
//! - The wall clock jumps relative to the monotonic clock between two checks, because it was stepped or the machine was
//!   paused.
//! - A majority of the peers reports a different time. Every liveness response carries the responder's wall clock,
//!   which must fall between the sending of the heartbeat and the arrival of the response. HLC readings would not work
//!   here, because one fast clock pulls all HLCs forward.
//!
//! A suspended store serves no requests and does not campaign until round trips show that its clock is close to those
//! of a majority. A store that is ahead by more than the maximum offset gets no responses, so it stays suspended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_types::StoreId;

/// How long a peer's clock must stay close, after a bad sample, to count towards ending an offset suspension. Also how
/// long a bad sample counts against this store.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// How long a majority may disagree with this store's clock before the store should exit.
const FATAL_AFTER: Duration = Duration::from_secs(600);

/// The reason why a store is suspended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SuspendReason {
    /// The wall clock jumped by this much relative to the monotonic clock.
    Stepped(Duration),
    /// The wall clock differs from a majority of the peers by at least this much.
    Offset(Duration),
}

/// The result of a clock check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockVerdict {
    /// The clock is trusted.
    Trusted,
    /// The store must stay suspended.
    Suspended(SuspendReason),
    /// A majority has disagreed for so long that the process should exit.
    Fatal(SuspendReason),
}

#[derive(Debug)]
struct Suspended {
    reason: SuspendReason,
    /// Peers whose clocks were measured as close since the suspension began.
    close: BTreeSet<StoreId>,
    /// Peers whose clocks were measured as far off, with the monotonic time of the latest such sample. A silent peer is
    /// no evidence against this store's clock.
    far: BTreeMap<StoreId, Duration>,
    /// Since when the `far` peers have been a majority, in monotonic time.
    outvoted: Option<Duration>,
}

/// The latest measurement of one peer's clock.
#[derive(Debug, Default, Clone, Copy)]
struct Measured {
    /// A lower bound on the offset between the two clocks.
    offset: Duration,
    /// Until this monotonic time, good samples from the peer do not end an offset suspension.
    far_until: Option<Duration>,
}

/// Monitors the store's wall clock against its monotonic clock and the wall clocks of its peers.
#[derive(Debug)]
pub struct ClockWatch {
    max_offset: Duration,
    /// The (wall, monotonic) clock readings of the previous check.
    last: Option<(Duration, Duration)>,
    peers: BTreeMap<StoreId, Measured>,
    suspended: Option<Suspended>,
}

impl ClockWatch {
    /// Creates a monitor that initially trusts the clock.
    #[must_use]
    pub const fn new(max_offset: Duration) -> Self {
        Self { max_offset, last: None, peers: BTreeMap::new(), suspended: None }
    }

    /// Sets the peers whose clock samples count.
    pub fn set_peers(&mut self, peers: &BTreeSet<StoreId>) {
        self.peers.retain(|peer, _| peers.contains(peer));
        for peer in peers {
            self.peers.entry(*peer).or_default();
        }
    }

    /// Checks the current wall and monotonic clock readings. Call this in every iteration of the liveness loop.
    pub fn check(&mut self, wall: Duration, mono: Duration) -> ClockVerdict {
        if let Some((last_wall, last_mono)) = self.last.replace((wall, mono)) {
            let expected = last_wall + mono.saturating_sub(last_mono);
            let jump = expected.abs_diff(wall);
            if jump > self.max_offset / 2 {
                self.suspend(SuspendReason::Stepped(jump));
            }
        }
        let offset = self.majority_offset();
        if offset > self.tolerated() {
            self.suspend(SuspendReason::Offset(offset));
        }
        self.verdict(mono)
    }

    /// Records a peer's wall clock reading, from the response to a heartbeat sent at monotonic time `sent_at`.
    pub fn on_response(
        &mut self,
        from: StoreId,
        sent_at: Duration,
        peer_wall: Duration,
        (wall, mono): (Duration, Duration),
    ) {
        let tolerated = self.tolerated();
        let Some(peer) = self.peers.get_mut(&from) else { return };
        // A response to an earlier process on this store may echo a time that is in the future.
        let Some(sent_wall) = mono.checked_sub(sent_at).and_then(|round_trip| wall.checked_sub(round_trip)) else {
            return;
        };
        // The peer read its clock at some point during the round trip, most likely in the middle.
        peer.offset = peer_wall.saturating_sub(wall).max(sent_wall.saturating_sub(peer_wall));
        let close = peer_wall.abs_diff((sent_wall + wall) / 2) < tolerated;
        if !close {
            peer.far_until = Some(mono + SETTLE_TIME);
        }
        let settled = peer.far_until.is_none_or(|until| mono >= until);
        if let Some(suspended) = &mut self.suspended {
            let still_settling = matches!(suspended.reason, SuspendReason::Offset(_)) && !settled;
            if close && !still_settling {
                suspended.close.insert(from);
            } else {
                suspended.close.remove(&from);
            }
            if close {
                suspended.far.remove(&from);
            } else if peer.offset > tolerated {
                suspended.far.insert(from, mono);
            }
        }
    }

    /// Records that a peer rejects this store's messages because their timestamps are too far ahead. Such a peer sends
    /// no samples.
    pub fn on_rejection(&mut self, by: StoreId, mono: Duration) {
        let Some(peer) = self.peers.get_mut(&by) else { return };
        peer.offset = peer.offset.max(self.max_offset);
        if let Some(suspended) = &mut self.suspended {
            suspended.close.remove(&by);
            suspended.far.insert(by, mono);
        }
    }

    /// Returns the largest offset from a peer's clock that is tolerated.
    fn tolerated(&self) -> Duration {
        self.max_offset * 4 / 5
    }

    fn suspend(&mut self, reason: SuspendReason) {
        let fresh = Suspended { reason, close: BTreeSet::new(), far: BTreeMap::new(), outvoted: None };
        let suspended = self.suspended.get_or_insert(fresh);
        // Earlier samples no longer say anything about this clock.
        suspended.close.clear();
        if matches!(reason, SuspendReason::Stepped(_)) {
            suspended.far.clear();
        }
    }

    fn verdict(&mut self, mono: Duration) -> ClockVerdict {
        let Some(suspended) = &mut self.suspended else { return ClockVerdict::Trusted };
        // Resume when a majority of all stores agrees, counting this one. With fewer than two peers the store is never
        // suspended: nothing shows which of two clocks is wrong, and a new node's bad clock must not take down the only
        // node with data.
        if self.peers.len() < 2 || (suspended.close.len() + 1) * 2 > self.peers.len() + 1 {
            self.suspended = None;
            return ClockVerdict::Trusted;
        }
        suspended.far.retain(|_, when| mono.saturating_sub(*when) < SETTLE_TIME);
        let outvoted = suspended.far.len() * 2 > self.peers.len();
        suspended.outvoted = outvoted.then(|| suspended.outvoted.unwrap_or(mono));
        match suspended.outvoted.is_some_and(|since| mono.saturating_sub(since) >= FATAL_AFTER) {
            true => ClockVerdict::Fatal(suspended.reason),
            false => ClockVerdict::Suspended(suspended.reason),
        }
    }

    /// Returns a lower bound on the offset from a majority of the peers.
    fn majority_offset(&self) -> Duration {
        let mut offset: Vec<_> = self.peers.values().map(|peer| peer.offset).collect();
        offset.sort_unstable();
        // More than half of the offsets are at or above the selected one.
        let needed = offset.len() / 2 + 1;
        offset.len().checked_sub(needed).map_or(Duration::ZERO, |at| offset[at])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const DAY: Duration = Duration::from_secs(86_400);

    /// Returns the (wall, monotonic) readings after `milliseconds`, with the wall clock ahead by `wrong` milliseconds.
    fn at(milliseconds: u32, wrong: u32) -> (Duration, Duration) {
        (DAY + MS * (milliseconds + wrong), MS * milliseconds)
    }

    fn watch() -> ClockWatch {
        let mut watch = ClockWatch::new(MS * 250);
        watch.set_peers(&[2, 3].map(StoreId).into_iter().collect());
        watch
    }

    /// Simulates a round trip of 2 ms to a peer whose wall clock shows `true_wall` at the start.
    fn round(watch: &mut ClockWatch, peer: u64, now: (Duration, Duration), true_wall: Duration) {
        watch.on_response(StoreId(peer), now.1, true_wall + MS, (now.0 + MS * 2, now.1 + MS * 2));
    }

    #[test]
    fn slow_drift_is_trusted() {
        let mut watch = watch();
        for n in 0..100 {
            let (wall, mono) = at(n * 500, n);
            assert_eq!(watch.check(wall, mono), ClockVerdict::Trusted, "a drift of a millisecond in each interval");
        }
    }

    #[test]
    fn clock_step_suspends_until_a_majority_agrees() {
        for wrong in [400, 10_000] {
            let mut watch = watch();
            watch.check(at(0, 0).0, at(0, 0).1);
            let stepped = at(500, wrong);
            let verdict = watch.check(stepped.0, stepped.1);
            assert_eq!(verdict, ClockVerdict::Suspended(SuspendReason::Stepped(MS * wrong)));
            // The peers show that the clock is wrong.
            round(&mut watch, 2, stepped, at(500, 0).0);
            round(&mut watch, 3, stepped, at(500, 0).0);
            let later = at(1000, wrong);
            assert_ne!(watch.check(later.0, later.1), ClockVerdict::Trusted);
            // Correcting the clock is another step, after which the peers agree.
            let right = at(1500, 0);
            assert_ne!(watch.check(right.0, right.1), ClockVerdict::Trusted);
            // One peer is enough; the other may be down.
            round(&mut watch, 2, right, right.0);
            assert_eq!(watch.check(right.0, right.1), ClockVerdict::Trusted);
        }
    }

    #[test]
    fn step_within_tolerance_suspends_for_one_round_trip() {
        let mut watch = watch();
        watch.check(at(0, 0).0, at(0, 0).1);
        let stepped = at(500, 150);
        assert_eq!(watch.check(stepped.0, stepped.1), ClockVerdict::Suspended(SuspendReason::Stepped(MS * 150)));
        for milliseconds in (500..660_000).step_by(1000) {
            let clocks = at(milliseconds, 150);
            round(&mut watch, 2, clocks, at(milliseconds, 0).0);
            round(&mut watch, 3, clocks, at(milliseconds, 0).0);
            assert_eq!(watch.check(clocks.0 + MS * 2, clocks.1 + MS * 2), ClockVerdict::Trusted);
        }
    }

    #[test]
    fn paused_machine_resumes_after_a_round_trip() {
        let mut watch = watch();
        watch.check(DAY, Duration::ZERO);
        // The machine was paused for an hour: the wall clock advanced and the monotonic clock did not.
        let (wall, mono) = (DAY + Duration::from_secs(3600), MS * 10);
        assert_ne!(watch.check(wall, mono), ClockVerdict::Trusted);
        round(&mut watch, 2, (wall, mono), wall);
        round(&mut watch, 3, (wall, mono), wall);
        assert_eq!(watch.check(wall, mono), ClockVerdict::Trusted);
    }

    #[test]
    fn offset_suspension_lasts_until_the_clock_has_settled() {
        let mut watch = watch();
        let now = |watch: &mut ClockWatch, milliseconds: u32, ahead: u32| {
            let clocks = at(milliseconds, 0);
            round(watch, 2, clocks, clocks.0 + MS * ahead);
            round(watch, 3, clocks, clocks.0 + MS * ahead);
            watch.check(clocks.0 + MS * 2, clocks.1 + MS * 2)
        };
        assert_eq!(now(&mut watch, 0, 100), ClockVerdict::Trusted);
        assert!(matches!(now(&mut watch, 500, 230), ClockVerdict::Suspended(SuspendReason::Offset(_))));
        assert_ne!(now(&mut watch, 1000, 20), ClockVerdict::Trusted);
        assert_ne!(now(&mut watch, 9000, 20), ClockVerdict::Trusted);
        assert_eq!(now(&mut watch, 11_000, 20), ClockVerdict::Trusted);
    }

    #[test]
    fn only_ten_minutes_of_majority_disagreement_are_fatal() {
        let mut watch = watch();
        let clocks = at(0, 0);
        round(&mut watch, 2, clocks, clocks.0 + MS * 5000);
        round(&mut watch, 3, clocks, clocks.0);
        assert_eq!(watch.check(clocks.0, clocks.1), ClockVerdict::Trusted);
        let stepped = at(500, 1000);
        watch.check(stepped.0, stepped.1);
        let late = at(700_000, 1000);
        assert!(
            matches!(watch.check(late.0, late.1), ClockVerdict::Suspended(_)),
            "silence from the peers must not be fatal"
        );
        let disagree = |watch: &mut ClockWatch, milliseconds| {
            let clocks = at(milliseconds, 1000);
            round(watch, 2, clocks, at(milliseconds, 0).0);
            round(watch, 3, clocks, at(milliseconds, 0).0);
            watch.check(clocks.0 + MS * 2, clocks.1 + MS * 2)
        };
        for milliseconds in (700_500..1_300_000).step_by(1000) {
            assert!(matches!(disagree(&mut watch, milliseconds), ClockVerdict::Suspended(_)));
        }
        assert!(matches!(disagree(&mut watch, 1_301_000), ClockVerdict::Fatal(SuspendReason::Stepped(_))));
    }

    #[test]
    fn rejections_by_a_majority_count_as_disagreement() {
        let mut watch = watch();
        let rejected = |watch: &mut ClockWatch, milliseconds| {
            // The clock was wrong from the start, so no step is detected.
            let clocks = at(milliseconds, 10_000);
            [2, 3].map(StoreId).into_iter().for_each(|peer| watch.on_rejection(peer, clocks.1));
            watch.check(clocks.0, clocks.1)
        };
        for milliseconds in (0..601_000).step_by(1000) {
            assert!(matches!(rejected(&mut watch, milliseconds), ClockVerdict::Suspended(SuspendReason::Offset(_))));
        }
        assert!(matches!(rejected(&mut watch, 601_000), ClockVerdict::Fatal(SuspendReason::Offset(_))));
        let silence = at(700_000, 10_000);
        assert!(matches!(watch.check(silence.0, silence.1), ClockVerdict::Suspended(_)));
    }

    #[test]
    fn slow_responses_do_not_suspend() {
        let mut watch = watch();
        for n in 0..20 {
            let (sent_at, received) = (at(n * 800, 0), at(n * 800 + 1500, 0));
            for peer in [2, 3].map(StoreId) {
                watch.on_response(peer, sent_at.1, sent_at.0 + MS * 750, received);
            }
            assert_eq!(watch.check(received.0, received.1), ClockVerdict::Trusted);
        }
    }

    #[test]
    fn store_with_one_peer_is_never_suspended() {
        let mut watch = ClockWatch::new(MS * 250);
        watch.set_peers(&BTreeSet::from([StoreId(2)]));
        let clocks = at(0, 0);
        round(&mut watch, 2, clocks, clocks.0 + MS * 5000);
        assert_eq!(watch.check(clocks.0, clocks.1), ClockVerdict::Trusted);
        watch.on_rejection(StoreId(2), clocks.1);
        assert_eq!(watch.check(clocks.0, clocks.1), ClockVerdict::Trusted);
    }

    #[test]
    fn store_without_peers_is_never_suspended() {
        let mut watch = ClockWatch::new(MS * 250);
        watch.check(at(0, 0).0, at(0, 0).1);
        assert_eq!(watch.check(at(500, 9000).0, at(500, 0).1), ClockVerdict::Trusted);
    }
}
