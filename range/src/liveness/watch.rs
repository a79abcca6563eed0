//! The watch over the store's own clock (leases 1.4): when it must not be trusted, and when it may be again.
//!
//! Two signs. The wall clock and the monotonic clock part between two looks: a step, or a pause of the machine. Or a
//! majority of the peers shows another time: every liveness reply carries its sender's wall clock, which lies between the
//! moment of asking and the present if both are right. (The hybrid clock would not do: one clock that is ahead pulls all
//! others along.) A suspended store serves nobody and campaigns for nothing, until round trips show that its clock is
//! close to those of a majority. A store that is ahead by more than the allowed offset gets no replies, and stays suspended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_types::StoreId;

/// How long the peers have to be close after they were not.
const CALM: Duration = Duration::from_secs(10);
/// After this long a person has to look.
const PATIENCE: Duration = Duration::from_secs(600);

/// Why the clock is not trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SuspendReason {
    /// It moved by so much against the monotonic clock.
    Stepped(Duration),
    /// It differs from a majority of the peers' by at least so much.
    Offset(Duration),
}

/// What the watch says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockVerdict {
    /// The clock is trusted.
    Trusted,
    /// The store is suspended.
    Suspended(SuspendReason),
    /// It has been for so long that it should stop.
    Fatal(SuspendReason),
}

#[derive(Debug)]
struct Suspended {
    why: SuspendReason,
    /// Peers that were measured to be close since.
    close: BTreeSet<StoreId>,
    /// Peers that were not, and when they last showed it: silence says nothing about this store's clock.
    far: BTreeMap<StoreId, Duration>,
    /// Since when those are a majority.
    outvoted: Option<Duration>,
}

/// One peer's newest measurement.
#[derive(Debug, Default, Clone, Copy)]
struct Measured {
    /// The clocks differ by at least this.
    off: Duration,
    /// Until then (monotonic) it counts as far although it may be close.
    far_until: Option<Duration>,
}

/// See the module's page.
#[derive(Debug)]
pub struct ClockWatch {
    max_offset: Duration,
    last: Option<(Duration, Duration)>,
    peers: BTreeMap<StoreId, Measured>,
    suspended: Option<Suspended>,
}

impl ClockWatch {
    /// Trusts the clock until something speaks against it.
    #[must_use]
    pub const fn new(max_offset: Duration) -> Self {
        Self { max_offset, last: None, peers: BTreeMap::new(), suspended: None }
    }

    /// Which peers can speak for the time.
    pub fn set_peers(&mut self, peers: &BTreeSet<StoreId>) {
        self.peers.retain(|peer, _| peers.contains(peer));
        for peer in peers {
            self.peers.entry(*peer).or_default();
        }
    }

    /// A look at both clocks, at every turn of the liveness loop.
    pub fn check(&mut self, wall: Duration, mono: Duration) -> ClockVerdict {
        if let Some((last_wall, last_mono)) = self.last.replace((wall, mono)) {
            let expected = last_wall + mono.saturating_sub(last_mono);
            let apart = expected.abs_diff(wall);
            if apart > self.max_offset / 2 {
                self.suspend(SuspendReason::Stepped(apart));
            }
        }
        let off = self.off_majority();
        if off > self.tolerated() {
            self.suspend(SuspendReason::Offset(off));
        }
        self.verdict(mono)
    }

    /// A peer answered with its wall clock what it was asked at `asked`, in monotonic time.
    pub fn on_response(
        &mut self,
        from: StoreId,
        asked: Duration,
        theirs: Duration,
        (wall, mono): (Duration, Duration),
    ) {
        let tolerated = self.tolerated();
        let Some(peer) = self.peers.get_mut(&from) else { return };
        // Said of another process that was here before, it may lie ahead.
        let Some(asked_at) = mono.checked_sub(asked).and_then(|took| wall.checked_sub(took)) else { return };
        // Its clock showed `theirs` at a moment between asking and now, most likely in the middle.
        peer.off = theirs.saturating_sub(wall).max(asked_at.saturating_sub(theirs));
        let close = theirs.abs_diff((asked_at + wall) / 2) < tolerated;
        if !close {
            peer.far_until = Some(mono + CALM);
        }
        let calm = peer.far_until.is_none_or(|until| mono >= until);
        if let Some(suspended) = &mut self.suspended {
            let waits = matches!(suspended.why, SuspendReason::Offset(_)) && !calm;
            if close && !waits {
                suspended.close.insert(from);
            } else {
                suspended.close.remove(&from);
            }
            if close {
                suspended.far.remove(&from);
            } else if peer.off > tolerated {
                suspended.far.insert(from, mono);
            }
        }
    }

    /// A peer takes nothing of this store, whose time is too far ahead for it, and so will not answer either.
    pub fn on_rejection(&mut self, by: StoreId, mono: Duration) {
        let Some(peer) = self.peers.get_mut(&by) else { return };
        peer.off = peer.off.max(self.max_offset);
        if let Some(suspended) = &mut self.suspended {
            suspended.close.remove(&by);
            suspended.far.insert(by, mono);
        }
    }

    /// By how much the clock may differ from a peer's and be trusted, whatever came before.
    fn tolerated(&self) -> Duration {
        self.max_offset * 4 / 5
    }

    fn suspend(&mut self, why: SuspendReason) {
        let fresh = Suspended { why, close: BTreeSet::new(), far: BTreeMap::new(), outvoted: None };
        let suspended = self.suspended.get_or_insert(fresh);
        // What was measured before counts no more for this clock.
        suspended.close.clear();
        if matches!(why, SuspendReason::Stepped(_)) {
            suspended.far.clear();
        }
    }

    fn verdict(&mut self, mono: Duration) -> ClockVerdict {
        let Some(suspended) = &mut self.suspended else { return ClockVerdict::Trusted };
        // A majority of all, this store included: so one peer is enough for two of three. A store alone has nobody to disagree with,
        // and of two nobody says whose clock is wrong: a new node's must not take out the only one that holds data.
        if self.peers.len() < 2 || (suspended.close.len() + 1) * 2 > self.peers.len() + 1 {
            self.suspended = None;
            return ClockVerdict::Trusted;
        }
        suspended.far.retain(|_, when| mono.saturating_sub(*when) < CALM);
        let outvoted = suspended.far.len() * 2 > self.peers.len();
        suspended.outvoted = outvoted.then(|| suspended.outvoted.unwrap_or(mono));
        match suspended.outvoted.is_some_and(|since| mono.saturating_sub(since) >= PATIENCE) {
            true => ClockVerdict::Fatal(suspended.why),
            false => ClockVerdict::Suspended(suspended.why),
        }
    }

    /// By how much a majority of the peers differs, at least.
    fn off_majority(&self) -> Duration {
        let mut off: Vec<_> = self.peers.values().map(|peer| peer.off).collect();
        off.sort_unstable();
        // More than half of them are at or above this one.
        let needed = off.len() / 2 + 1;
        off.len().checked_sub(needed).map_or(Duration::ZERO, |at| off[at])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const DAY: Duration = Duration::from_secs(86_400);

    /// Both clocks after so many milliseconds; the wall clock wrong by `wrong` more.
    fn at(milliseconds: u32, wrong: u32) -> (Duration, Duration) {
        (DAY + MS * (milliseconds + wrong), MS * milliseconds)
    }

    fn watch() -> ClockWatch {
        let mut watch = ClockWatch::new(MS * 250);
        watch.set_peers(&[2, 3].map(StoreId).into_iter().collect());
        watch
    }

    /// A round trip of 2 ms with a peer whose clock shows the time plus `off`.
    fn round(watch: &mut ClockWatch, peer: u64, now: (Duration, Duration), true_wall: Duration) {
        watch.on_response(StoreId(peer), now.1, true_wall + MS, (now.0 + MS * 2, now.1 + MS * 2));
    }

    #[test]
    fn time_that_passes_evenly_is_trusted() {
        let mut watch = watch();
        for n in 0..100 {
            let (wall, mono) = at(n * 500, n);
            assert_eq!(watch.check(wall, mono), ClockVerdict::Trusted, "a drift of a millisecond in each interval");
        }
    }

    #[test]
    fn a_step_suspends_until_a_majority_is_close() {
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
            // Set right: another step, and then they agree.
            let right = at(1500, 0);
            assert_ne!(watch.check(right.0, right.1), ClockVerdict::Trusted);
            // The other peer may be down.
            round(&mut watch, 2, right, right.0);
            assert_eq!(watch.check(right.0, right.1), ClockVerdict::Trusted);
        }
    }

    #[test]
    fn a_step_to_where_the_clock_may_be_costs_a_round_trip() {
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
    fn a_machine_that_was_paused_goes_on_after_a_round_trip() {
        let mut watch = watch();
        watch.check(DAY, Duration::ZERO);
        // The monotonic clock stood still for an hour, and the wall clock did not.
        let (wall, mono) = (DAY + Duration::from_secs(3600), MS * 10);
        assert_ne!(watch.check(wall, mono), ClockVerdict::Trusted);
        round(&mut watch, 2, (wall, mono), wall);
        round(&mut watch, 3, (wall, mono), wall);
        assert_eq!(watch.check(wall, mono), ClockVerdict::Trusted);
    }

    #[test]
    fn who_differs_from_a_majority_waits_until_it_has_been_close_for_a_while() {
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
    fn one_peer_that_is_wrong_says_nothing_and_ten_minutes_against_a_majority_are_enough() {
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
            "nobody was there to say that it is wrong"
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
    fn a_store_that_nobody_answers_because_it_is_ahead_is_outvoted_too() {
        let mut watch = watch();
        let refused = |watch: &mut ClockWatch, milliseconds| {
            // It was so from the start, and so no step is seen.
            let clocks = at(milliseconds, 10_000);
            [2, 3].map(StoreId).into_iter().for_each(|peer| watch.on_rejection(peer, clocks.1));
            watch.check(clocks.0, clocks.1)
        };
        for milliseconds in (0..601_000).step_by(1000) {
            assert!(matches!(refused(&mut watch, milliseconds), ClockVerdict::Suspended(SuspendReason::Offset(_))));
        }
        assert!(matches!(refused(&mut watch, 601_000), ClockVerdict::Fatal(SuspendReason::Offset(_))));
        let silence = at(700_000, 10_000);
        assert!(matches!(watch.check(silence.0, silence.1), ClockVerdict::Suspended(_)));
    }

    #[test]
    fn answers_that_take_long_say_nothing_against_the_clock() {
        let mut watch = watch();
        for n in 0..20 {
            let (asked, came) = (at(n * 800, 0), at(n * 800 + 1500, 0));
            for peer in [2, 3].map(StoreId) {
                watch.on_response(peer, asked.1, asked.0 + MS * 750, came);
            }
            assert_eq!(watch.check(came.0, came.1), ClockVerdict::Trusted);
        }
    }

    #[test]
    fn of_two_stores_neither_is_suspended_since_nobody_says_which_clock_is_wrong() {
        let mut watch = ClockWatch::new(MS * 250);
        watch.set_peers(&BTreeSet::from([StoreId(2)]));
        let clocks = at(0, 0);
        round(&mut watch, 2, clocks, clocks.0 + MS * 5000);
        assert_eq!(watch.check(clocks.0, clocks.1), ClockVerdict::Trusted);
        watch.on_rejection(StoreId(2), clocks.1);
        assert_eq!(watch.check(clocks.0, clocks.1), ClockVerdict::Trusted);
    }

    #[test]
    fn a_store_alone_has_nobody_to_ask() {
        let mut watch = ClockWatch::new(MS * 250);
        watch.check(at(0, 0).0, at(0, 0).1);
        assert_eq!(watch.check(at(500, 9000).0, at(500, 0).1), ClockVerdict::Trusted);
    }
}
