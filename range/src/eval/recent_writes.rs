//! What a leader wrote lately, so that a write that looks at nothing need not read the disk (docs/design/durability.md, "Requests take
//! effect once").
//!
//! Such a write has to know two things: whether an earlier try of the same request was done, and where the newest versions of its
//! keys lie, to write above. Since some moment all versions were written by this leader, and it remembers their requests, and the
//! newest timestamp of each key. Both are kept by hashes: of two with one hash, one may cost a read, or some of its time, and never an
//! answer.

use std::hash::BuildHasherDefault;
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{Key, RequestId, Timestamp};

use crate::util::hash::{ByHash, hash};
use crate::util::lazy_box::ConstDefault;

/// A generation is closed after so long, or with so many keys. Two are kept: they have to cover the retries of a client and the
/// lag of its clock.
const GENERATION: Duration = Duration::from_secs(5);
const KEYS_MAX: usize = 1 << 16;
/// Once so many bytes were written, the next write reads all the same, and stands for the others where old versions are counted. They
/// matter by the MiB, and a read may wait for the disk, with all ranges of a thread.
const UNSEEN_MAX: usize = 128 << 10;

struct Generation {
    /// Newest version by key.
    keys: ByHash<Timestamp>,
    requests: ByHash<()>,
    newest: Timestamp,
    since: Duration,
}

impl Generation {
    const NEW: Self = Self {
        keys: ByHash::with_hasher(BuildHasherDefault::new()),
        requests: ByHash::with_hasher(BuildHasherDefault::new()),
        newest: Timestamp::ZERO,
        since: Duration::ZERO,
    };
}

/// See the module's page.
pub(crate) struct RecentWrites {
    young: Generation,
    old: Generation,
    /// Every version above was written by this leader, and is in a generation.
    complete_above: Timestamp,
    /// Writes that were known to be new, since one of them read.
    unseen: u64,
    /// What was written since then.
    unseen_bytes: usize,
}

/// What is known of a write before anything is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteHint {
    /// Nothing.
    Unknown,
    /// No earlier try was done.
    FirstAttempt,
    /// The same as `New`, but look: this one stands for so many.
    Sampled(u64),
    /// No earlier try was done, and no version of its keys lies above this timestamp or the one that was asked for.
    SkipRead(Timestamp),
}

impl ConstDefault for RecentWrites {
    /// Knows nothing until a term starts.
    const NEW: Self = Self {
        young: Generation::NEW,
        old: Generation::NEW,
        complete_above: Timestamp::MAX,
        unseen: 0,
        // The first one reads.
        unseen_bytes: UNSEEN_MAX,
    };
    const NEW_REF: &'static Self = &Self::NEW;
}

impl RecentWrites {
    /// Another leader may have written anything at or below.
    pub(crate) fn reset(&mut self, at: Timestamp) {
        *self = Self { complete_above: at, ..Self::NEW };
    }

    /// Forgets all, for the room.
    pub(crate) fn shrink(&mut self) {
        self.reset(self.complete_above.max(self.old.newest).max(self.young.newest));
    }

    /// A request is about to write a version of a key.
    pub(crate) fn record(
        &mut self,
        request: RequestId,
        key: &Key,
        value: Option<&Bytes>,
        at: Timestamp,
        mono: Duration,
    ) {
        self.unseen_bytes += key.as_bytes().len() + value.map_or(0, Bytes::len);
        if self.young.keys.len() >= KEYS_MAX || mono.saturating_sub(self.young.since) >= GENERATION {
            self.complete_above = self.complete_above.max(self.old.newest);
            self.old = std::mem::replace(&mut self.young, Generation { since: mono, ..Generation::NEW });
        }
        let newest = self.young.keys.entry(hash(key.as_bytes())).or_default();
        *newest = at.max(*newest);
        self.young.requests.insert(hash(&request.0), ());
        self.young.newest = self.young.newest.max(at);
    }

    /// Whether it is known that no earlier try of a request was done, if one can only lie above a timestamp.
    pub(crate) fn is_first_attempt(&self, request: RequestId, above: Timestamp) -> bool {
        let request = hash(&request.0);
        above > self.complete_above && ![&self.young, &self.old].iter().any(|of| of.requests.contains_key(&request))
    }

    /// What is known of a request that wants to write these keys, if an earlier try, and versions that matter, can only lie above a
    /// timestamp.
    pub(crate) fn hint<'a>(
        &mut self,
        request: RequestId,
        keys: impl Iterator<Item = &'a Key>,
        above: Timestamp,
    ) -> WriteHint {
        if !self.is_first_attempt(request, above) {
            return WriteHint::Unknown;
        }
        self.unseen += 1;
        if self.unseen_bytes >= UNSEEN_MAX {
            self.unseen_bytes = 0;
            return WriteHint::Sampled(std::mem::take(&mut self.unseen));
        }
        let generations = [&self.young, &self.old];
        let newest = keys.flat_map(|key| {
            let key = hash(key.as_bytes());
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
        /// The dumb twin keeps every version of each key: what is said of the newest one can be relied on, and who wrote lately is
        /// never said to be new.
        #[test]
        fn what_is_said_holds(
            steps in prop::collection::vec((0u8..40, 0u64..3, prop::bool::weighted(0.02)), 1..400),
        ) {
            let mut recent = RecentWrites::NEW;
            recent.reset(at(100));
            let (mut twin, mut wall, mut said) = (vec![(100, 0); 40], 101, 0);
            for (n, (key, pause, forget)) in (1..).zip(steps) {
                wall += pause;
                if forget {
                    recent.shrink();
                }
                for (key, (newest, writer)) in (0u8..).zip(&twin) {
                    let above = wall.saturating_sub(u64::from(key) % 7);
                    if let WriteHint::SkipRead(highest) = recent.hint(request(n), [keys::user(&[key])].iter(), at(above)) {
                        said += 1;
                        prop_assert!(*newest < above || at(*newest) <= highest);
                    }
                    let again = recent.hint(request(*writer), [keys::user(&[key])].iter(), at(above));
                    prop_assert!(*newest < above || again == WriteHint::Unknown);
                }
                recent.record(request(n), &keys::user(&[key]), None, at(wall), Duration::from_secs(wall));
                twin[usize::from(key)] = (wall, n);
            }
            prop_assert!(said > 0 || wall < 120, "it knows something");
        }
    }

    #[test]
    fn a_leader_knows_nothing_from_before_its_term() {
        let (mut recent, key) = (RecentWrites::NEW, keys::user(b"k"));
        let mut before = |above| recent.hint(request(1), [&key].into_iter(), above);
        assert_eq!(before(Timestamp::MAX), WriteHint::Unknown);
        recent.reset(at(100));
        let mut before = |above| recent.hint(request(1), [&key].into_iter(), above);
        assert_eq!(before(at(100)), WriteHint::Unknown);
        assert_eq!(before(at(101)), WriteHint::Sampled(1));
        assert_eq!(before(at(101)), WriteHint::SkipRead(Timestamp::ZERO));
    }

    #[test]
    fn of_small_writes_few_read_and_of_large_ones_each() {
        let (mut recent, key) = (RecentWrites::NEW, keys::user(b"k"));
        recent.reset(at(100));
        let mut stand_for = |writes: u32, bytes| {
            let value = Bytes::from(vec![7; bytes]);
            let asked = (0..writes).map(|n| {
                recent.record(request(n), &key, Some(&value), at(101), Duration::ZERO);
                recent.hint(request(1 << 20), [&key].into_iter(), at(101))
            });
            asked.filter_map(|before| if let WriteHint::Sampled(many) = before { Some(many) } else { None }).collect()
        };
        let (small, large): (Vec<u64>, Vec<u64>) = (stand_for(10_000, 300), stand_for(5, 1 << 20));
        assert!((20..30).contains(&small.len()), "{small:?}");
        assert!(small.iter().sum::<u64>() > 9_500, "nobody is forgotten: {small:?}");
        assert_eq!(large[1..], [1; 4]);
    }
}
