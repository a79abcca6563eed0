//! Locks rows that have already been read, for `FOR UPDATE`, `FOR SHARE`, `UPDATE` and `DELETE`.
//!
//! The values need not be read again: if a row has changed since it was read, locking it fails with a retryable error.
//! `SKIP LOCKED` is the exception, because the transaction does not validate its scans. Each locked row is compared
//! with what the scan read. A difference is reported as a retryable error too.

use flotilla_types::{Key, Wait};

use super::rows::Buffer;
use super::{Demand, Operator, Runtime};
use crate::codec::{IndexCodec, RowDecoder};
use crate::error::{Result, SqlError, error};
use crate::plan::{LockTarget, Node, Plan, Scan};
use crate::value::Datum;

pub(super) struct Lock<'p> {
    plan: &'p Plan,
    input: Buffer<'p>,
    targets: &'p [LockTarget],
    /// One element for each target.
    rechecks: Vec<Option<Recheck<'p>>>,
    demand: Demand,
    /// The rows of the current batch that are locked and have not been yielded.
    locked: std::vec::IntoIter<usize>,
    yielded: usize,
}

/// Compares a locked row with the values that an unvalidated scan has read from it.
struct Recheck<'p> {
    scan: &'p Scan,
    decoder: RowDecoder,
}

impl<'p> Recheck<'p> {
    /// Returns `None` unless `input` reads the rows of `target` with `SKIP LOCKED`.
    fn new(input: &'p Plan, target: &LockTarget) -> Result<Option<Self>> {
        if target.wait != Wait::Skip {
            return Ok(None);
        }
        let scan = Node::Plan(input).descendants().find_map(|node| match node {
            Node::Plan(Plan::Scan(scan)) if scan.columns.iter().any(|(_, var)| target.key.contains(var)) => Some(scan),
            _ => None,
        });
        let scan = scan.ok_or_else(|| SqlError::internal("a locked table has no scan"))?;
        let positions: Vec<_> = scan.columns.iter().map(|(position, _)| *position).collect();
        Ok(Some(Self { scan, decoder: IndexCodec::new(&scan.table, scan.table.primary_index()).decoder(&positions)? }))
    }

    /// Returns whether an entry of the primary index has the values that are in the slots.
    fn is_unchanged(&self, key: &Key, value: &[u8], runtime: &Runtime<'_>) -> Result<bool> {
        let mut is_equal = true;
        self.decoder
            .decode(key, value, |column, value| is_equal &= *runtime.get(self.scan.columns[column].1) == value)?;
        Ok(is_equal)
    }
}

impl<'p> Lock<'p> {
    pub(super) fn new(
        plan: &'p Plan,
        input: &'p Plan,
        targets: &'p [LockTarget],
        runtime: &Runtime<'p>,
    ) -> Result<Self> {
        let rechecks = targets.iter().map(|target| Recheck::new(input, target)).collect::<Result<_>>()?;
        let input = Buffer::new(input, runtime)?;
        Ok(Self { plan, input, targets, rechecks, demand: Demand::All, locked: Vec::new().into_iter(), yielded: 0 })
    }

    /// Reads and locks the next batch. Returns false at the end of the input.
    async fn lock_batch(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        self.input.discard(runtime);
        self.input.fill(self.demand.lock_size(self.yielded), runtime).await?;
        let mut rows: Vec<usize> = (0..self.input.len()).collect();
        for position in 0..self.targets.len() {
            rows = self.lock(position, rows, runtime).await?;
        }
        self.locked = rows.into_iter();
        Ok(self.input.len() > 0)
    }

    /// Locks the part of `rows` that belongs to the target at `position`, and returns those that were not skipped.
    async fn lock(&mut self, position: usize, rows: Vec<usize>, runtime: &mut Runtime<'p>) -> Result<Vec<usize>> {
        let target = &self.targets[position];
        let codec = IndexCodec::new(&target.table, target.table.primary_index());
        let mut keys = Vec::new();
        for row in &rows {
            self.input.load(*row, runtime);
            let values: Vec<Datum> = runtime.values(&target.key).collect();
            // An outer join may have found no row of this table.
            keys.push(if values.iter().any(Datum::is_null) { None } else { codec.unique_key(&values)? });
        }
        let present = keys.iter().flatten().cloned().collect();
        let request = runtime.context.txn().get_many(present, Some(target.strength), target.wait);
        let mut values = runtime.request(self.plan, &target.table, Box::pin(request)).await?.into_iter();
        let mut kept = Vec::new();
        for (row, key) in rows.into_iter().zip(keys) {
            if let Some(key) = key {
                let Some(value) = values.next().flatten() else { continue };
                if let Some(recheck) = &self.rechecks[position] {
                    self.input.load(row, runtime);
                    if !recheck.is_unchanged(&key, &value, runtime)? {
                        return Err(error!(
                            SERIALIZATION_FAILURE,
                            "could not serialize access due to concurrent update"
                        ));
                    }
                }
            }
            kept.push(row);
        }
        Ok(kept)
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
