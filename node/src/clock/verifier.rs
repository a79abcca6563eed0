//! Decides whether a gateway may use its wall clock (docs/design/leases.md, 1.6).
//!
//! A store trusts its clock until it has evidence against it. A gateway has no persisted clock to compare with and
//! loses nothing by waiting, so it needs evidence *for* its clock, and must keep renewing that evidence.
//!
//! A node reads its wall clock at some point during the round trip of a ping. That bounds the offset between the two
//! clocks to an interval as wide as the round trip (Cristian, "Probabilistic clock synchronization", 1989). Of the
//! recent samples of a node, the narrowest counts, as in NTP's clock filter (RFC 5905, section 10). The clock is
//! verified while more nodes are certainly within the tolerance than are certainly outside it.
//!
//! Clocks are compared by their *origin*: the wall time at which the gateway's monotonic clock read zero. The origin of
//! a clock changes only if that clock drifts or jumps, so samples of different ages are comparable.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::StoreId;
use thiserror::Error;

use super::Readings;

/// How long a sample counts. Clocks drift by about a millisecond in this time.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(10);

/// The reason why a gateway may not use its clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Unverified {
    /// No node has responded recently, or none fast enough to bound the offset.
    #[error(
        "cannot verify the clock, because no node has responded in time; check the log for connection errors, and that \
         --max-offset is the same as on the nodes"
    )]
    NoSamples,
    /// The clock has jumped since the last sample.
    #[error("the clock has jumped, and has not been compared with the nodes since")]
    Jumped,
    /// The clock is certainly outside the tolerance of at least half of the nodes that gave a result.
    #[error("the clock differs from the nodes by more than {0:?} (40% of --max-offset); synchronize it")]
    Offset(Duration),
}

/// One measurement of a node's clock.
#[derive(Debug, Clone, Copy)]
struct Sample {
    /// The bounds of the origin of the node's clock.
    earliest: Duration,
    latest: Duration,
    /// The monotonic time at which the sample stops counting.
    expires: Duration,
}

/// The result of the latest comparison with the nodes.
#[derive(Debug, Clone, Copy)]
struct Verdict {
    result: Result<(), Unverified>,
    /// The origin of the gateway's clock at that time.
    origin: Duration,
    expires: Duration,
}

/// Compares a gateway's clock with those of the nodes. It performs no I/O.
#[derive(Debug)]
pub(super) struct ClockVerifier {
    max_offset: Duration,
    samples: BTreeMap<StoreId, Vec<Sample>>,
    verdict: Option<Verdict>,
}

impl ClockVerifier {
    pub(super) const fn new(max_offset: Duration) -> Self {
        Self { max_offset, samples: BTreeMap::new(), verdict: None }
    }

    /// Records that `node` read `wall` from its clock between the monotonic time `sent_at` and `now`.
    pub(super) fn record(&mut self, node: StoreId, sent_at: Duration, wall: Duration, now: Readings) {
        let (earliest, latest) = (wall.saturating_sub(now.mono), wall.saturating_sub(sent_at.min(now.mono)));
        let samples = self.samples.entry(node).or_default();
        // If the new sample contradicts an older one, the node's clock has jumped or this machine was paused.
        samples.retain(|old| old.earliest <= latest && earliest <= old.latest);
        samples.push(Sample { earliest, latest, expires: now.mono + SAMPLE_LIFETIME });
        self.samples.retain(|_, samples| {
            samples.retain(|sample| sample.expires > now.mono);
            !samples.is_empty()
        });
        let origin = now.wall.saturating_sub(now.mono);
        self.verdict = Some(Verdict { result: self.compare(origin), origin, expires: now.mono + SAMPLE_LIFETIME });
    }

    /// Checks that the clock may be used at `now`. Takes constant time, so that every request can call it.
    pub(super) fn check(&self, now: Readings) -> Result<(), Unverified> {
        let verdict = self.verdict.filter(|verdict| verdict.expires > now.mono).ok_or(Unverified::NoSamples)?;
        verdict.result?;
        let jump = now.wall.saturating_sub(now.mono).abs_diff(verdict.origin);
        if jump > self.max_offset / 10 { Err(Unverified::Jumped) } else { Ok(()) }
    }

    fn compare(&self, origin: Duration) -> Result<(), Unverified> {
        // Gateways never compare their clocks with each other. With the jump that `check` overlooks, each stays within
        // half of the maximum offset of the nodes, so that two of them stay within the whole.
        let tolerance = self.max_offset * 2 / 5;
        let (low, high) = (origin.saturating_sub(tolerance), origin + tolerance);
        let narrowest = |samples: &Vec<Sample>| samples.iter().copied().min_by_key(|one| one.latest - one.earliest);
        let best = self.samples.values().filter_map(narrowest);
        let within = best.clone().filter(|sample| low <= sample.earliest && sample.latest <= high).count();
        let outside = best.filter(|sample| sample.latest < low || high < sample.earliest).count();
        match (within, outside) {
            (0, 0) => Err(Unverified::NoSamples),
            _ if within > outside => Ok(()),
            _ => Err(Unverified::Offset(tolerance)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OFFSET: Result<(), Unverified> = Err(Unverified::Offset(Duration::from_millis(100)));

    /// Returns the readings at the monotonic time `ms` of a clock that is `skew_ms` ahead.
    fn at(ms: u64, skew_ms: i64) -> Readings {
        let wall = Duration::from_millis((1_000_000 + ms).checked_add_signed(skew_ms).unwrap());
        Readings { wall, mono: Duration::from_millis(ms) }
    }

    /// Records a ping that returns at `ms` from a node whose clock is `skew_ms` ahead of the gateway's.
    fn ping(verifier: &mut ClockVerifier, node: u64, ms: u64, round_trip_ms: u64, skew_ms: i64) {
        let wall = at(ms - round_trip_ms / 2, skew_ms).wall;
        verifier.record(StoreId(node), Duration::from_millis(ms - round_trip_ms), wall, at(ms, 0));
    }

    fn verifier() -> ClockVerifier {
        ClockVerifier::new(Duration::from_millis(250))
    }

    #[test]
    fn clock_needs_recent_evidence() {
        let mut verifier = verifier();
        assert_eq!(verifier.check(at(0, 0)), Err(Unverified::NoSamples));
        ping(&mut verifier, 1, 1000, 300, 0);
        assert_eq!(verifier.check(at(1000, 0)), Err(Unverified::NoSamples), "the round trip is too long");
        ping(&mut verifier, 1, 2000, 2, 0);
        ping(&mut verifier, 1, 3000, 900, 0);
        assert_eq!(verifier.check(at(3000, 0)), Ok(()), "a slow response does not replace a fast one");
        assert_eq!(verifier.check(at(13_000, 0)), Err(Unverified::NoSamples));
    }

    #[test]
    fn most_nodes_must_agree_in_either_direction() {
        for skew_ms in [-110, 110] {
            let mut verifier = verifier();
            ping(&mut verifier, 1, 1000, 2, skew_ms);
            ping(&mut verifier, 2, 1000, 2, 90);
            assert_eq!(verifier.check(at(1000, 0)), OFFSET);
            ping(&mut verifier, 3, 1000, 2, -90);
            assert_eq!(verifier.check(at(1000, 0)), Ok(()));
        }
    }

    #[test]
    fn jump_is_detected_without_a_new_sample() {
        let mut verifier = verifier();
        ping(&mut verifier, 1, 1000, 2, 0);
        assert_eq!(verifier.check(at(1001, 20)), Ok(()));
        assert_eq!(verifier.check(at(1001, 30)), Err(Unverified::Jumped));
        assert_eq!(verifier.check(at(1001, -30)), Err(Unverified::Jumped));
    }

    #[test]
    fn pause_of_the_machine_discards_older_samples() {
        let mut verifier = verifier();
        ping(&mut verifier, 1, 1000, 2, 0);
        // Both clocks of the gateway stood still for five seconds.
        ping(&mut verifier, 1, 2000, 20, 5000);
        assert_eq!(verifier.check(at(2000, 0)), OFFSET);
    }
}
