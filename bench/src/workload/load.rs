//! Loads a workload's initial rows in concurrent batches.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use indicatif::ProgressBar;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::task::JoinSet;

use super::keys::{ValueGenerator, key};
use crate::error::{BenchError, TargetError};
use crate::runner::run::style;
use crate::target::Target;

/// Maximum number of rows per batch.
const BATCH_ROWS: u64 = 64;
/// Maximum bytes of values per batch. This is below every target's request size limit, of which etcd's 1.5 MiB is the
/// lowest.
const BATCH_BYTES: u64 = 1 << 20;
/// Maximum number of batches in flight.
const BATCHES_IN_FLIGHT: usize = 32;

/// A generator of numbered rows of similar size.
pub(crate) trait Rows: Send + Sync + 'static {
    /// Returns the key and value of row `number`.
    fn row(&self, number: u64) -> (Bytes, Bytes);

    /// Returns the approximate value size in bytes.
    fn value_size(&self) -> u32;
}

/// Rows with the standard keys of [`key`] and random values.
pub(crate) struct NumberedRows(pub(crate) Arc<ValueGenerator>);

impl Rows for NumberedRows {
    fn row(&self, number: u64) -> (Bytes, Bytes) {
        (key(number), self.0.next(&mut StdRng::seed_from_u64(number)))
    }

    fn value_size(&self) -> u32 {
        self.0.size()
    }
}

/// Writes rows `0..count`. Stops at the first batch that fails.
pub(crate) async fn load_rows(client: &impl Target, rows: Arc<impl Rows>, count: u64) -> Result<(), BenchError> {
    let bar = ProgressBar::new(count);
    style(&bar, "loading {bar:30} {pos} of {len} keys, {per_sec}, {eta} left");
    let began = Instant::now();
    let batch = BATCH_ROWS.min(BATCH_BYTES / u64::from(rows.value_size()).max(1)).max(1);
    let mut tasks = JoinSet::new();
    let mut first = 0;
    while first < count || !tasks.is_empty() {
        if first < count && tasks.len() < BATCHES_IN_FLIGHT {
            let numbers = first..(first + batch).min(count);
            first = numbers.end;
            tasks.spawn(load_batch(client.clone(), Arc::clone(&rows), numbers));
            continue;
        }
        if let Some(loaded) = tasks.join_next().await {
            bar.inc(loaded.map_err(|error| BenchError::Task(error.to_string()))??);
        }
    }
    bar.finish_and_clear();
    client.finish_load();
    let seconds = began.elapsed().as_secs_f64();
    let rate = count as f64 / seconds;
    note!("loaded {count} keys in {seconds:.1} s, {rate:.0} keys/s");
    Ok(())
}

async fn load_batch(client: impl Target, rows: Arc<impl Rows>, numbers: Range<u64>) -> Result<u64, TargetError> {
    let count = numbers.end - numbers.start;
    client.write_all(numbers.map(|number| rows.row(number)).collect()).await?;
    Ok(count)
}
