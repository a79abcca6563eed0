//! A hash for tie-breaking.

/// Returns a well-mixed hash of two numbers, using the output function of SplitMix64 (Steele et al., OOPSLA 2014).
///
/// Unlike the hashers of the standard library, it is the same in every build, so different nodes can rely on it to
/// reach the same decision.
#[must_use]
pub const fn stable_hash(a: u64, b: u64) -> u64 {
    mix(mix(a) ^ b)
}

const fn mix(value: u64) -> u64 {
    let mut z = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
