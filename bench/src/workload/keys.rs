//! Key distributions, and generators for keys and values.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use rand::RngExt;
use rand::distr::Distribution as _;
use rand::rngs::StdRng;
use rand_distr::Zipf;

use crate::args::Distribution;

/// The Zipfian constant that YCSB uses.
const ZIPF_EXPONENT: f64 = 0.99;

/// Draws key numbers from a distribution. Clones share the cursor of the sequential distribution.
#[derive(Clone)]
pub(crate) struct KeyChooser {
    keys: u64,
    distribution: Distribution,
    zipf: Option<Zipf<f64>>,
    next: Arc<AtomicU64>,
}

impl KeyChooser {
    pub(crate) fn new(distribution: Distribution, keys: u64) -> Self {
        // `Zipf::new` fails only for zero keys, which the command line rejects.
        let zipf = Zipf::new(keys as f64, ZIPF_EXPONENT).ok();
        Self { keys, distribution, zipf, next: Arc::new(AtomicU64::new(0)) }
    }

    /// Returns the number of keys.
    pub(crate) const fn keys(&self) -> u64 {
        self.keys
    }

    /// Draws a key number in `0..keys`.
    pub(crate) fn choose(&self, random: &mut StdRng) -> u64 {
        match (self.distribution, &self.zipf) {
            (Distribution::Uniform, _) | (Distribution::Zipf, None) => random.random_range(0..self.keys),
            (Distribution::Zipf, Some(_)) => hash(self.rank(random)) % self.keys,
            (Distribution::Sequential, _) => self.next.fetch_add(1, Ordering::Relaxed) % self.keys,
            (Distribution::Hot, _) if random.random_ratio(9, 10) => random.random_range(0..self.keys.div_ceil(100)),
            (Distribution::Hot, _) => random.random_range(0..self.keys),
        }
    }

    /// Draws a Zipf-distributed rank in `0..keys`. Rank 0 is the most frequent.
    pub(crate) fn rank(&self, random: &mut StdRng) -> u64 {
        // `Zipf` samples start at 1.
        self.zipf.map_or(0, |zipf| zipf.sample(random) as u64 - 1)
    }
}

/// Scatters consecutive numbers over the `u64` range. The function is a bijection, so there are no collisions.
pub(crate) const fn hash(number: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32).wrapping_mul(0xff51_afd7_ed55_8ccd)
}

/// The prefix of all keys that [`key`] returns.
pub(crate) const PREFIX: &str = "bench/";

/// Returns the key for `number`. Keys of up to 12 digits sort in numeric order.
pub(crate) fn key(number: u64) -> Bytes {
    format!("{PREFIX}{number:012}").into()
}

/// Generates incompressible values as slices of one random block.
pub(crate) struct ValueGenerator {
    block: Bytes,
    size: usize,
}

impl ValueGenerator {
    pub(crate) fn new(size: u32, random: &mut StdRng) -> Self {
        Self::with_distinct(size, 1 << 16, random)
    }

    /// Creates a generator of `distinct` different values. They overlap in a block of about that many bytes, so many of
    /// them together are incompressible only if the block is much larger than the compressor's window.
    pub(crate) fn with_distinct(size: u32, distinct: usize, random: &mut StdRng) -> Self {
        let size = size as usize;
        let mut block = vec![0; size + distinct];
        random.fill(&mut block[..]);
        Self { block: block.into(), size }
    }

    /// Returns the value size in bytes.
    pub(crate) const fn size(&self) -> u32 {
        self.size as u32
    }

    pub(crate) fn next(&self, random: &mut StdRng) -> Bytes {
        let start = random.random_range(0..self.block.len() - self.size);
        self.block.slice(start..start + self.size)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn distributions_stay_in_bounds_and_have_expected_skew() {
        let keys = 10_000;
        for distribution in [Distribution::Uniform, Distribution::Zipf, Distribution::Sequential, Distribution::Hot] {
            let chooser = KeyChooser::new(distribution, keys);
            let mut random = StdRng::seed_from_u64(1);
            let mut counts = vec![0_u32; 10_000];
            for _ in 0..100_000 {
                counts[usize::try_from(chooser.choose(&mut random)).unwrap()] += 1;
            }
            counts.sort_unstable_by(|a, b| b.cmp(a));
            let top_percent: u32 = counts[..100].iter().sum();
            let (low, high) = match distribution {
                Distribution::Uniform | Distribution::Sequential => (1_000, 2_500),
                Distribution::Zipf => (40_000, 70_000),
                Distribution::Hot => (88_000, 92_000),
            };
            assert!((low..high).contains(&top_percent), "{distribution:?}: {top_percent}");
        }
    }
}
