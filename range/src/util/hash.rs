//! Fast hash maps for the request path.
//!
//! The maps use `rustc-hash`, which has no random seed: the same sequence of operations gives the same iteration order,
//! so simulator runs are reproducible.

use flotilla_types::RangeId;
use rustc_hash::{FxHashMap, FxHashSet};

/// A map keyed by range id.
pub(crate) type RangeMap<V> = FxHashMap<RangeId, V>;

/// A set of range ids.
pub(crate) type RangeSet = FxHashSet<RangeId>;

/// A map keyed by the [`fingerprint`] of a key or id. Colliding keys share an entry, so use it only where a false
/// positive is harmless.
pub(crate) type ByFingerprint<V> = FxHashMap<u32, V>;

/// Returns a 32-bit fingerprint of `bytes`. CRC32C is used because the CPU computes it in hardware.
pub(crate) fn fingerprint(bytes: &[u8]) -> u32 {
    crc32c::crc32c(bytes)
}

/// Returns two values that differ by the CRC-32C polynomial. Replacing one with the other anywhere in a message leaves
/// its CRC unchanged.
#[cfg(test)]
pub(crate) fn crc_collision() -> [&'static [u8]; 2] {
    let values: [&[u8]; 2] = [&[0; 5], &[0xf1, 0x76, 0xec, 0x05, 0x01]];
    assert_eq!(crc32c::crc32c(values[0]), crc32c::crc32c(values[1]));
    values
}
