//! Numbered values, which show that each event or task is delivered exactly once, and the deadline for deliveries.

use std::collections::HashSet;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use crate::cluster::VALUE_SIZE;
use crate::error::BenchError;
use crate::workload::keys::hash;

/// Maximum time to wait for an event, a lock or the last task.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a value of [`VALUE_SIZE`] bytes that starts with `number` and is otherwise incompressible.
pub(super) fn value(number: u64) -> Bytes {
    let words = std::iter::successors(Some(number), |word| Some(hash(!word)));
    words.flat_map(u64::to_be_bytes).take(VALUE_SIZE as usize).collect()
}

/// The numbers of the values that have yet to be delivered.
#[derive(Default)]
pub(super) struct Pending {
    numbers: HashSet<u64>,
    next: u64,
}

impl Pending {
    /// Adds the next `count` numbers, which start at 0, and returns them.
    pub(super) fn add(&mut self, count: u64) -> Range<u64> {
        let added = self.next..self.next + count;
        self.next = added.end;
        self.numbers.extend(added.clone());
        added
    }

    /// Records the delivery of a [`value`] and returns its number. Fails unless that number was pending.
    pub(super) fn deliver(&mut self, value: &[u8]) -> Result<u64, BenchError> {
        match value.first_chunk().copied().map(u64::from_be_bytes) {
            Some(number) if self.numbers.remove(&number) => Ok(number),
            Some(number) if number < self.next => Err(BenchError::Check(format!("value {number} was delivered twice"))),
            _ => Err(BenchError::Check(format!("a delivered value was never written: {}", value.escape_ascii()))),
        }
    }

    pub(super) fn count(&self) -> usize {
        self.numbers.len()
    }
}

/// Waits for `work` for at most [`TIMEOUT`]. `awaited` completes the error message "timed out waiting for ...".
pub(super) async fn wait_for<T, E: Into<BenchError>>(
    awaited: impl FnOnce() -> String,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, BenchError> {
    let timed_out = |_| BenchError::Check(format!("timed out after {TIMEOUT:?} waiting for {}", awaited()));
    tokio::time::timeout(TIMEOUT, work).await.map_err(timed_out)?.map_err(Into::into)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_and_unknown_values_are_rejected() {
        let mut pending = Pending::default();
        assert_eq!((pending.add(1), pending.add(2)), (0..1, 1..3));
        assert_eq!(pending.deliver(&value(2)).unwrap(), 2);
        for (value, error) in [(value(2), "twice"), (value(3), "never written"), (Bytes::new(), "never written")] {
            assert!(pending.deliver(&value).unwrap_err().to_string().contains(error));
        }
        assert_eq!(pending.count(), 2);
    }
}
