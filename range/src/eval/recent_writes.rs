//! An in-memory summary of the leader's recent writes, which lets blind writes skip reading the engine
//! (docs/design/durability.md, "Requests take effect once").
//!
//! A blind write needs two facts: whether an earlier attempt of the same request was applied, and the timestamp of the
//! newest version of each key, so that it can write above it. All versions above a certain timestamp were written by
//! this leader, which remembers their request ids and the newest timestamp of each key. Both are keyed by fingerprint.
//! A collision may cost an extra read or a later write timestamp, but never gives a wrong result.

use std::hash::BuildHasher;
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{Key, RequestId, Timestamp};
use rustc_hash::{FxBuildHasher, FxHashSet};

use crate::util::hash::{ByFingerprint, fingerprint};

/// A generation is rotated after this long, or when it has `KEYS_MAX` keys. Two generations are kept, so that the
/// summary usually reaches back to the issue time of a request, even if the client's clock is behind.
const GENERATION: Duration = Duration::from_secs(5);
const KEYS_MAX: usize = 1 << 16;
/// After this many bytes were written, the next write reads the engine anyway, as a sample for the estimate of MVCC
/// garbage. Samples are rare because the estimate need only be accurate to a few MiB, and the write may have to wait
/// for the disk.
const SAMPLE_BYTES: usize = 128 << 10;

struct Generation {
    /// Timestamp of the newest version of each key.
    keys: ByFingerprint<Timestamp>,
    /// The ids of the requests that wrote, by 64-bit fingerprint. With 32 bits, a hot key would see a collision every
    /// few seconds, and each would cause a search through thousands of its versions.
    requests: FxHashSet<u64>,
    /// The highest timestamp in `keys`.
    newest: Timestamp,
    /// When the generation started, in monotonic time.
    started_at: Duration,
}

impl Generation {
    const NEW: Self = Self {
        keys: ByFingerprint::with_hasher(FxBuildHasher),
        requests: FxHashSet::with_hasher(FxBuildHasher),
        newest: Timestamp::ZERO,
        started_at: Duration::ZERO,
    };
}

/// The keys and request ids that this leader wrote recently, in two generations.
pub(crate) struct RecentWrites {
    young: Generation,
    old: Generation,
    /// Every version above this timestamp was written by this leader and is recorded in one of the generations.
    complete_above: Timestamp,
    /// Number of blind first attempts since the last sample.
    unsampled: u64,
    /// Bytes written since the last sample.
    unsampled_bytes: usize,
}

/// The facts about a write that are known without reading the engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteHint {
    /// Nothing is known. An earlier attempt may have been applied.
    Unknown,
    /// No earlier attempt was applied, but the write must read its keys.
    FirstAttempt,
    /// Like `SkipRead`, but the write reads its keys anyway, as a sample that represents this many writes.
    Sampled(u64),
    /// No earlier attempt was applied, so the write need not read the engine. Holds the newest timestamp at which this
    /// leader recently wrote any of the keys, or zero. Any other version of the keys is at or below the `above`
    /// argument of [`RecentWrites::hint`].
    SkipRead(Timestamp),
}

impl Default for RecentWrites {
    /// Gives no hints until `reset` is called at the start of a lease.
    fn default() -> Self {
        Self {
            young: Generation::NEW,
            old: Generation::NEW,
            complete_above: Timestamp::MAX,
            unsampled: 0,
            // The first write is a sample.
            unsampled_bytes: SAMPLE_BYTES,
        }
    }
}

impl RecentWrites {
    /// Clears the summary. Versions at or below `at` may have been written by another leader.
    pub(crate) fn reset(&mut self, at: Timestamp) {
        *self = Self { complete_above: at, ..Self::default() };
    }

    /// Frees the memory. Writes that are dropped from the summary count as unknown afterwards.
    pub(crate) fn shrink(&mut self) {
        self.reset(self.complete_above.max(self.old.newest).max(self.young.newest));
    }

    /// Records that `request` is about to write a version of `key` at timestamp `at`.
    pub(crate) fn record(
        &mut self,
        request: RequestId,
        key: &Key,
        value: Option<&Bytes>,
        at: Timestamp,
        mono: Duration,
    ) {
        self.unsampled_bytes += key.as_bytes().len() + value.map_or(0, Bytes::len);
        if self.young.keys.len() >= KEYS_MAX || mono.saturating_sub(self.young.started_at) >= GENERATION {
            self.complete_above = self.complete_above.max(self.old.newest);
            self.old = std::mem::replace(&mut self.young, Generation { started_at: mono, ..Generation::NEW });
        }
        let newest = self.young.keys.entry(fingerprint(key.as_bytes())).or_default();
        *newest = at.max(*newest);
        self.young.requests.insert(FxBuildHasher.hash_one(request.0));
        self.young.newest = self.young.newest.max(at);
    }

    /// Returns whether it is certain that no earlier attempt of `request` was applied, given that any such attempt
    /// wrote above `above`.
    pub(crate) fn is_first_attempt(&self, request: RequestId, above: Timestamp) -> bool {
        let request = FxBuildHasher.hash_one(request.0);
        above > self.complete_above
            && ![&self.young, &self.old].iter().any(|generation| generation.requests.contains(&request))
    }

    /// Returns an upper bound for the timestamps of all versions in the range. Returns `None` if the summary may lack a
    /// version at or above `floor`: a write above the bound would then have to wait for the clock, usually needlessly.
    pub(crate) fn newest(&self, floor: Timestamp) -> Option<Timestamp> {
        (floor > self.complete_above).then(|| self.complete_above.max(self.old.newest).max(self.young.newest))
    }

    /// Returns whether the summary has a version of `key` at or above `since`. This is only an estimate, because of
    /// collisions and because the summary may be incomplete.
    pub(crate) fn was_written_since(&self, key: &Key, since: Timestamp) -> bool {
        let key = fingerprint(key.as_bytes());
        [&self.young, &self.old].iter().any(|generation| generation.keys.get(&key).is_some_and(|at| *at >= since))
    }

    /// Returns the hint for a blind write to `keys`. Earlier attempts, and all versions that matter to the write, must
    /// be above `above`.
    pub(crate) fn hint<'a>(
        &mut self,
        request: RequestId,
        keys: impl Iterator<Item = &'a Key>,
        above: Timestamp,
    ) -> WriteHint {
        if !self.is_first_attempt(request, above) {
            return WriteHint::Unknown;
        }
        self.unsampled += 1;
        if self.unsampled_bytes >= SAMPLE_BYTES {
            self.unsampled_bytes = 0;
            return WriteHint::Sampled(std::mem::take(&mut self.unsampled));
        }
        let generations = [&self.young, &self.old];
        let newest = keys.flat_map(|key| {
            let key = fingerprint(key.as_bytes());
            generations.iter().filter_map(move |written| written.keys.get(&key).copied())
        });
        WriteHint::SkipRead(newest.max().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::keys;
    use proptest::prelude::*;

    use super::*;

    fn at(wall: u64) -> Timestamp {
        Timestamp::from_wall(wall)
    }

    fn request(n: u32) -> RequestId {
        RequestId::new(1, 1, n)
    }

    proptest! {
        /// Compares the summary with a reference model that keeps the newest version of each key. A `SkipRead`
        /// timestamp is never too low, and a recent request is never reported as a first attempt.
        #[test]
        fn hints_agree_with_the_reference_model(
            steps in prop::collection::vec((0u8..40, 0u64..3, prop::bool::weighted(0.02)), 1..400),
        ) {
            let mut recent = RecentWrites::default();
            recent.reset(at(100));
            let (mut model, mut wall, mut skipped) = (vec![(100, 0); 40], 101, 0);
            for (n, (key, pause, shrink)) in (1..).zip(steps) {
                wall += pause;
                if shrink {
                    recent.shrink();
                }
                for (key, (newest, writer)) in (0u8..).zip(&model) {
                    let above = wall.saturating_sub(u64::from(key) % 7);
                    let hint = recent.hint(request(n), [keys::user(&[key])].iter(), at(above));
                    if let WriteHint::SkipRead(highest) = hint {
                        skipped += 1;
                        prop_assert!(*newest < above || at(*newest) <= highest);
                    }
                    let again = recent.hint(request(*writer), [keys::user(&[key])].iter(), at(above));
                    prop_assert!(*newest < above || again == WriteHint::Unknown);
                }
                recent.record(request(n), &keys::user(&[key]), None, at(wall), Duration::from_secs(wall));
                model[usize::from(key)] = (wall, n);
            }
            prop_assert!(skipped > 0 || wall < 120, "a long run must produce some SkipRead hints");
        }
    }

    #[test]
    fn leader_gives_no_hints_for_writes_before_its_lease() {
        let (mut recent, key) = (RecentWrites::default(), keys::user(b"k"));
        let mut hint = |above| recent.hint(request(1), [&key].into_iter(), above);
        assert_eq!(hint(Timestamp::MAX), WriteHint::Unknown);
        recent.reset(at(100));
        let mut hint = |above| recent.hint(request(1), [&key].into_iter(), above);
        assert_eq!(hint(at(100)), WriteHint::Unknown);
        assert_eq!(hint(at(101)), WriteHint::Sampled(1));
        assert_eq!(hint(at(101)), WriteHint::SkipRead(Timestamp::ZERO));
    }

    #[test]
    fn small_writes_are_sampled_rarely_and_large_writes_always() {
        let (mut recent, key) = (RecentWrites::default(), keys::user(b"k"));
        recent.reset(at(100));
        let mut samples = |writes: u32, bytes| {
            let value = Bytes::from(vec![7; bytes]);
            let hints = (0..writes).map(|n| {
                recent.record(request(n), &key, Some(&value), at(101), Duration::ZERO);
                recent.hint(request(1 << 20), [&key].into_iter(), at(101))
            });
            hints.filter_map(|hint| if let WriteHint::Sampled(many) = hint { Some(many) } else { None }).collect()
        };
        let (small, large): (Vec<u64>, Vec<u64>) = (samples(10_000, 300), samples(5, 1 << 20));
        assert!((20..30).contains(&small.len()), "{small:?}");
        assert!(small.iter().sum::<u64>() > 9_500, "the samples must account for nearly all writes: {small:?}");
        assert_eq!(large[1..], [1; 4]);
    }
}
