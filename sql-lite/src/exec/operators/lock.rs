//! Locks rows that have already been read, for `FOR UPDATE`, `FOR SHARE`, `UPDATE` and `DELETE`.
//!
//! The values need not be read again: if a row has changed since it was read, locking it fails with a retryable error.

use flotilla_types::Wait;

use super::rows::Buffer;
use super::{Demand, Operator, Runtime};
use crate::codec::IndexCodec;
use crate::error::Result;
use crate::plan::{LockTarget, Plan};
use crate::value::Datum;

pub(super) struct Lock<'p> {
    plan: &'p Plan,
    input: Buffer<'p>,
    targets: &'p [LockTarget],
    demand: Demand,
    /// The rows of the current batch that are locked and have not been yielded.
    locked: std::vec::IntoIter<usize>,
    yielded: usize,
}

impl<'p> Lock<'p> {
    pub(super) fn new(
        plan: &'p Plan,
        input: &'p Plan,
        targets: &'p [LockTarget],
        runtime: &Runtime<'p>,
    ) -> Result<Self> {
        let input = Buffer::new(input, runtime)?;
        Ok(Self { plan, input, targets, demand: Demand::All, locked: Vec::new().into_iter(), yielded: 0 })
    }

    /// Reads and locks the next batch. Returns false at the end of the input.
    async fn lock_batch(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        self.input.discard(runtime);
        self.input.fill(self.demand.lock_size(self.yielded), runtime).await?;
        let mut rows: Vec<usize> = (0..self.input.len()).collect();
        for target in self.targets {
            rows = self.lock(target, rows, runtime).await?;
        }
        self.locked = rows.into_iter();
        Ok(self.input.len() > 0)
    }

    /// Locks one table's part of `rows`, and returns those that were not skipped.
    async fn lock(&mut self, target: &LockTarget, rows: Vec<usize>, runtime: &mut Runtime<'p>) -> Result<Vec<usize>> {
        let codec = IndexCodec::new(&target.table, target.table.primary_index());
        let (mut keys, mut has_key) = (Vec::new(), Vec::new());
        for row in &rows {
            self.input.load(*row, runtime);
            let values: Vec<Datum> = runtime.values(&target.key).collect();
            // An outer join may have found no row of this table.
            let key = if values.iter().any(Datum::is_null) { None } else { codec.unique_key(&values)? };
            has_key.push(key.is_some());
            keys.extend(key);
        }
        let request = runtime.context.txn().get_many(keys, Some(target.strength), target.wait);
        let mut values = runtime.request(self.plan, &target.table, Box::pin(request)).await?.into_iter();
        let kept = rows.into_iter().zip(has_key).filter(|(_, has_key)| !has_key || values.next().flatten().is_some());
        Ok(kept.map(|(row, _)| row).collect())
    }
}

impl<'p> Operator<'p> for Lock<'p> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        (self.demand, self.locked, self.yielded) = (demand, Vec::new().into_iter(), 0);
        let skips = self.targets.iter().any(|target| target.wait == Wait::Skip);
        self.input.open(runtime, if skips { demand.loosened() } else { demand });
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        loop {
            if let Some(row) = self.locked.next() {
                self.input.load(row, runtime);
                self.yielded += 1;
                return Ok(true);
            }
            if !Box::pin(self.lock_batch(runtime)).await? {
                return Ok(false);
            }
        }
    }
}
