//! An immutable list of rows that can be searched by key.

use flotilla_sql_functions::context::{Environment, Reservation};
use flotilla_sql_types::codec::read_row;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::Datum;

use super::{Allowance, ByteStrings, RowReader, RowStore, Sorter};

/// Rows in the order of their keys. Enough keys stay in memory that a search usually reads at most one block from disk.
pub(crate) struct SortedRows {
    /// The last value of each row is its key, or NULL if that is in `samples`.
    pub(crate) rows: RowStore,
    /// The keys of the rows whose numbers are multiples of `stride`.
    samples: ByteStrings,
    stride: usize,
    _memory: Reservation,
}

impl SortedRows {
    /// Takes the records of `sorter`, whose values are encoded rows of `width` columns.
    pub(crate) async fn new(sorter: Sorter, width: usize, env: &Environment) -> Result<Self> {
        let allowance = Allowance::new(env);
        let stride_min = if allowance.workspace.is_testing() { 3 } else { 1 };
        let stride = (sorter.bytes() as usize).div_ceil(allowance.limit() / 8).max(stride_min);
        let (mut rows, mut samples) = (RowStore::new(width + 1, env), ByteStrings::default());
        let (mut sorted, mut row, mut memory) = (sorter.finish().await?, Vec::new(), allowance.memory);
        while let Some((key, values)) = sorted.peek() {
            read_row(values, env, |value| env.statement_memory.track(&value).map(|()| row.push(value)))?;
            if rows.len().is_multiple_of(stride) {
                samples.push(key, &mut memory)?;
                memory.resize(samples.size_bytes())?;
                row.push(Datum::Null);
            } else {
                row.push(Datum::Bytes(key.into()));
            }
            rows.push(row.drain(..))?;
            rows.flush().await?;
            sorted.advance().await?;
        }
        Ok(Self { rows, samples, stride, _memory: memory })
    }

    /// Returns the number of rows whose keys are less than `key`.
    pub(crate) async fn position(&self, key: &[u8], reader: &mut RowReader) -> Result<usize> {
        let (mut low, mut high) = (0_usize, self.rows.len());
        while low < high {
            let samples = low.div_ceil(self.stride)..high.div_ceil(self.stride);
            let (middle, is_less) = if samples.is_empty() {
                let middle = usize::midpoint(low, high);
                let other = self.rows.get(middle, reader).await?.last();
                (middle, matches!(other, Some(Datum::Bytes(other)) if other[..] < *key))
            } else {
                let sample = usize::midpoint(samples.start, samples.end);
                (sample * self.stride, self.samples.get(sample) < key)
            };
            (low, high) = if is_less { (middle + 1, high) } else { (low, middle) };
        }
        Ok(low)
    }
}
