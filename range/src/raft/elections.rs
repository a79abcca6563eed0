//! Election timing. The randomised election timeout of raft-rs is not used.
//!
//! | situation | delay before campaigning |
//! |---|---|
//! | a quorum has withdrawn its support for the leader's store | rank × `rank_delay` + 0..50 ms (rank 0: 0..10 ms) |
//! | after rejecting the pre-vote of the voter before it for its shorter log | one `rank_delay` less |
//! | after granting another voter's pre-vote in that situation | 500 ms + rank × `rank_delay` + 0..50 ms |
//! | after voting, for itself or another replica | at least 500 ms × 1..2 |
//! | while a candidate that can still win repeats its vote requests | 16 × 250 ms more |
//! | no lead support, after the last leader message | `election_timeout` × 1..1.5 |
//! | after failed attempt k | 500 ms × 2^k (at most 4 s) × 0.5..1.5 |
//! | the same for a range that a split just created, while k < 6 | 15 ms × 2^k × 0.5..1.5 |
//!
//! A replica's rank is its position among the live voters in the range's election order, not counting the old leader.
//! Staggering by rank avoids split votes, and lets the successor list decide who wins (docs/design/leases.md, section
//! 8).

use std::time::Duration;

use flotilla_types::{ReplicaId, nanoseconds};

/// A SplitMix64 generator. Its state is 8 bytes, which matters with a hundred thousand groups per store.
#[derive(Debug, Clone)]
pub(crate) struct ElectionRng(u64);

impl ElectionRng {
    pub(crate) const fn new(seed: u64, range: u64, replica: u64) -> Self {
        Self(seed ^ range.rotate_left(32) ^ replica.wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a random duration below `max`.
    fn below(&mut self, max: Duration) -> Duration {
        Duration::from_nanos(self.next() % nanoseconds(max).max(1))
    }
}

const RANK_JITTER: Duration = Duration::from_millis(50);
/// The jitter of the first voter delays every failover. It can be small, because another voter campaigns at the same
/// time only if the voters disagree about which stores are live.
const FIRST_JITTER: Duration = Duration::from_millis(10);
/// How long an election in progress is left undisturbed: enough for a round trip between continents and a log sync.
const CANDIDATE_GRACE: Duration = Duration::from_millis(500);
/// Interval at which a candidate repeats its vote requests. It is below `CANDIDATE_GRACE`, so that its voters wait.
const REPEAT_INTERVAL: Duration = Duration::from_millis(250);
/// A campaign ends after this many repetitions, because a voter in a higher term responds only to pre-votes.
const REPEATS_MAX: u8 = 16;
const RETRY_FIRST: Duration = Duration::from_millis(500);
/// First retry delay of a split child. Other stores drop its vote requests until they have applied the split, which
/// usually takes only a moment.
const EAGER_FIRST: Duration = Duration::from_millis(15);
const EAGER_TRIES: u8 = 6;
/// Number of times that the retry delay doubles, up to 500 ms × 2^3 = 4 s.
const RETRY_DOUBLINGS: u32 = 3;
/// After this many failed attempts, a replica campaigns even if a quorum does not support its store.
pub(crate) const TRIES_WITH_SUPPORT: u32 = 4;

/// The election schedule of one replica.
#[derive(Debug)]
pub(crate) struct Elections {
    /// When the next election starts, in monotonic time, or `None` if none is scheduled.
    pub(crate) campaign_at: Option<Duration>,
    /// Attempts since a leader was last heard from.
    pub(crate) tries: u32,
    /// When the last leader message was accepted, in monotonic time.
    pub(crate) last_leader_contact: Duration,
    /// The number of fast retries that remain.
    eager_tries_left: u8,
    /// How often the current attempt has repeated its vote requests.
    repeats: u8,
    /// Whether the last leader message was accepted without active lead support.
    pub(crate) heard_without_support: bool,
    /// The leader that this replica campaigns to replace. Zero if it has not campaigned on its own since it last heard
    /// from a leader, or if the range never had one.
    pub(crate) replacing: ReplicaId,
    /// Until when the messages of a leader that has lost its support are dropped, in monotonic time. `None` until an
    /// election can be won after the latest withdrawal. The box keeps the replicas that never fail over small.
    pub(crate) ignores_leader_until: Option<Box<Duration>>,
    rng: ElectionRng,
}

impl Elections {
    pub(crate) const fn new(rng: ElectionRng, mono: Duration) -> Self {
        Self {
            campaign_at: None,
            tries: 0,
            last_leader_contact: mono,
            eager_tries_left: 0,
            repeats: 0,
            heard_without_support: false,
            replacing: ReplicaId(0),
            ignores_leader_until: None,
            rng,
        }
    }

    /// Resets the schedule after a leader's message. `supported` is whether this replica has active lead support, in
    /// which case no election is scheduled.
    pub(crate) fn on_leader_message(&mut self, mono: Duration, election_timeout: Duration, supported: bool) {
        self.last_leader_contact = mono;
        self.repeats = 0;
        self.eager_tries_left = 0;
        self.heard_without_support = !supported;
        self.replacing = ReplicaId(0);
        self.tries = 0;
        self.campaign_at = None;
        if !supported {
            self.schedule_after_timeout(mono, election_timeout);
        }
    }

    /// Schedules an election after 1 to 1.5 election timeouts.
    pub(crate) fn schedule_after_timeout(&mut self, mono: Duration, election_timeout: Duration) {
        self.campaign_at = Some(mono + election_timeout + self.rng.below(election_timeout / 2));
    }

    /// Schedules an election by rank, once the leader has lost its support and an election can be won. Never postpones
    /// a scheduled election.
    pub(crate) fn schedule_ranked(&mut self, mono: Duration, rank: u32, rank_delay: Duration) {
        let jitter = if rank == 0 { FIRST_JITTER } else { RANK_JITTER };
        let at = mono + rank_delay * rank + self.rng.below(jitter);
        self.campaign_at = Some(self.campaign_at.map_or(at, |planned| planned.min(at)));
    }

    /// Schedules an election by rank, but only after another voter's campaign has had time to succeed.
    pub(crate) fn schedule_after_candidate(&mut self, mono: Duration, rank: u32, rank_delay: Duration) {
        self.campaign_at = None;
        self.schedule_ranked(mono + CANDIDATE_GRACE, rank, rank_delay);
    }

    /// Postpones a scheduled election after a vote, so that the election in progress can finish. Between continents, a
    /// candidate would otherwise abandon its own campaign while the votes are on their way.
    pub(crate) fn on_vote(&mut self, mono: Duration) {
        let earliest = mono + CANDIDATE_GRACE + self.rng.below(CANDIDATE_GRACE);
        self.campaign_at = self.campaign_at.map(|planned| planned.max(earliest));
    }

    /// Schedules an immediate election with fast retries, for a split child.
    pub(crate) fn schedule_eagerly(&mut self, mono: Duration) {
        self.eager_tries_left = EAGER_TRIES;
        self.campaign_at = Some(mono);
    }

    /// Records a repetition of the vote requests and schedules the next one. Returns false if none is left.
    pub(crate) fn try_repeat(&mut self, mono: Duration) -> bool {
        if self.repeats == REPEATS_MAX {
            return false;
        }
        self.repeats += 1;
        self.campaign_at = Some(mono + REPEAT_INTERVAL);
        true
    }

    /// Records an attempt and schedules the next one with exponential backoff.
    pub(crate) fn on_attempt(&mut self, mono: Duration) {
        self.repeats = 0;
        if let Some(left) = self.eager_tries_left.checked_sub(1) {
            let base = EAGER_FIRST * (1 << (EAGER_TRIES - self.eager_tries_left));
            self.eager_tries_left = left;
            self.campaign_at = Some(mono + base / 2 + self.rng.below(base));
            return;
        }
        let base = RETRY_FIRST * (1 << self.tries.min(RETRY_DOUBLINGS));
        self.tries = self.tries.saturating_add(1);
        self.campaign_at = Some(mono + base / 2 + self.rng.below(base));
    }

    pub(crate) fn on_elected(&mut self) {
        self.campaign_at = None;
        self.tries = 0;
        self.repeats = 0;
        self.eager_tries_left = 0;
        self.heard_without_support = false;
        self.replacing = ReplicaId(0);
    }
}
