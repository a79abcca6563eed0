//! The trace of a run: event counters, the most recent log lines, and a hash that detects nondeterminism.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use flotilla_types::nanoseconds;

/// Number of trace lines kept for the report of a failed run.
const TAIL: usize = 120;

/// Records the events of one run. Two runs of the same seed produce the same hash.
#[derive(Debug, Default)]
pub(crate) struct Trace {
    hash: u64,
    tail: VecDeque<String>,
    /// Number of occurrences of each fault and each rare code path, by name.
    pub(crate) counts: BTreeMap<&'static str, u64>,
    /// Number of operators that the placement driver completed, by reason.
    pub(crate) operators: BTreeMap<&'static str, u64>,
    /// Whether to print every line to standard error as it is recorded.
    pub(crate) verbose: bool,
}

impl Trace {
    /// Adds an event to the hash without logging a line. Used for frequent events such as message deliveries.
    pub(crate) fn hash_event(&mut self, time: Duration, numbers: &[u64]) {
        let time = nanoseconds(time);
        for number in std::iter::once(&time).chain(numbers) {
            // FNV-1a over 64-bit words. The hash only has to reveal diverging runs, so a weak one is enough.
            self.hash = (self.hash ^ number).wrapping_mul(0x0100_0000_01b3).rotate_left(23);
        }
    }

    /// Logs a line and adds it to the hash.
    pub(crate) fn note(&mut self, time: Duration, line: &str) {
        let bytes = line.as_bytes().chunks(8);
        let words: Vec<u64> =
            bytes.map(|chunk| chunk.iter().fold(0, |word, byte| word << 8 | u64::from(*byte))).collect();
        self.hash_event(time, &words);
        let line = format!("{:>12.6} {line}", time.as_secs_f64());
        if self.verbose {
            eprintln!("{line}");
        }
        if self.tail.len() == TAIL {
            self.tail.pop_front();
        }
        self.tail.push_back(line);
    }

    pub(crate) fn count(&mut self, name: &'static str) {
        self.add(name, 1);
    }

    pub(crate) fn add(&mut self, name: &'static str, by: u64) {
        *self.counts.entry(name).or_default() += by;
    }

    pub(crate) const fn hash(&self) -> u64 {
        self.hash
    }

    pub(crate) fn tail(&self) -> Vec<String> {
        self.tail.iter().cloned().collect()
    }
}
