//! Maps that are looked into many times for each request: a fraction of the time of others. The same steps leave them in the same
//! order, so that a simulation can be repeated.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasherDefault, Hasher};

use flotilla_types::RangeId;

/// What is known of ranges.
pub(crate) type RangeMap<V> = HashMap<RangeId, V, BuildHasherDefault<Spread>>;

/// Some ranges.
pub(crate) type RangeSet = HashSet<RangeId, BuildHasherDefault<Spread>>;

/// What is known of keys or names, by their hashes: for what may be said of one too many.
pub(crate) type ByHash<V> = HashMap<u32, V, BuildHasherDefault<Spread>>;

/// The processor's checksum: a nanosecond for a short key.
pub(crate) fn hash(name: &[u8]) -> u32 {
    crc32c::crc32c(name)
}

/// Spreads checksums and ids over a table.
#[derive(Debug, Default)]
pub(crate) struct Spread(u64);

impl Hasher for Spread {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u32(u32::from(*byte)));
    }

    fn write_u32(&mut self, sum: u32) {
        self.write_u64(u64::from(sum));
    }

    fn write_u64(&mut self, id: u64) {
        self.0 = (self.0 ^ id).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}
