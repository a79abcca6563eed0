//! Keys, timestamps and the replicated state of a range.

use std::fmt;
use std::ops::BitOr;

pub type Key = usize;
pub const KEYS: usize = 2;

/// A range is identified by its first key.
pub type RangeId = usize;
pub const LEFT: RangeId = 0;
pub const RIGHT: RangeId = 1;

/// A read at t sees the writes below t. A write at t stands for one just above t.
pub type Timestamp = u8;
pub const MAX_OFFSET: Timestamp = 1;
pub const CLOCK_MAX: Timestamp = 3;

/// A set of keys.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Keys(u8);

impl Keys {
    pub const NONE: Self = Self(0);
    pub const ALL: Self = Self((1 << KEYS) - 1);

    pub const fn only(key: Key) -> Self {
        Self(1 << key)
    }

    pub const fn contains(self, key: Key) -> bool {
        self.0 >> key & 1 == 1
    }

    pub const fn without(self, key: Key) -> Self {
        Self(self.0 & !(1 << key))
    }

    pub const fn overlaps(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub fn iter(self) -> impl Iterator<Item = Key> {
        (0..KEYS).filter(move |key| self.contains(*key))
    }
}

impl BitOr for Keys {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

/// The state of a range after a committed entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct RangeState {
    pub span: Keys,
    /// The number of versions of each key.
    pub versions: [u8; KEYS],
    pub intents: Keys,
    pub is_frozen: bool,
}
