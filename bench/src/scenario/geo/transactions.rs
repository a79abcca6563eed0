//! The batches and transactions that `geo` measures. Clients never share a key, so no latency includes contention
//! between them.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_client::{Batch, Branch, Client, Error, Transact, TxnOptions, Writes};
use rand::RngExt;

use super::KEYS;
use crate::error::TargetError;
use crate::runner::record::{OpKind, OpResult};
use crate::runner::run::{OpContext, Workload};
use crate::workload::keys::{ValueGenerator, key};

/// Number of equal ranges into which the keys `0..KEYS` must be split.
pub(super) const RANGES: u64 = 5;

/// The requests with which a client sends its puts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    Batch,
    /// A batch on the keys of the client's previous batch, whose intents may not be resolved yet.
    RepeatedBatch,
    /// A one-shot transaction that also reads one key in each range.
    WithGets,
    /// A one-shot transaction that also compares one key in each range.
    WithCompares,
    /// An interactive transaction with one step per put.
    Interactive,
    /// An interactive transaction with all puts in one step.
    WriteMany,
}

/// An operation that writes `puts` keys, spread evenly over `ranges` ranges.
#[derive(Clone, Copy)]
pub(super) struct Case {
    pub(super) name: &'static str,
    method: Method,
    puts: u64,
    ranges: u64,
}

pub(super) const CASES: [Case; 9] = [
    Case { name: "batch-one-range", method: Method::Batch, puts: 10, ranges: 1 },
    Case { name: "batch-five-ranges", method: Method::Batch, puts: 10, ranges: RANGES },
    Case { name: "repeated-batch-five-ranges", method: Method::RepeatedBatch, puts: 10, ranges: RANGES },
    Case { name: "get-and-put-five-ranges", method: Method::WithGets, puts: 10, ranges: RANGES },
    Case { name: "compare-and-put-one-range", method: Method::WithCompares, puts: 10, ranges: 1 },
    Case { name: "compare-and-put-five-ranges", method: Method::WithCompares, puts: 10, ranges: RANGES },
    Case { name: "interactive-one-put", method: Method::Interactive, puts: 1, ranges: 1 },
    Case { name: "interactive-five-ranges", method: Method::Interactive, puts: 10, ranges: RANGES },
    Case { name: "write-many-five-ranges", method: Method::WriteMany, puts: 10, ranges: RANGES },
];

impl Case {
    /// Returns the key at position `index` of the operation `id`. Consecutive positions cycle through the ranges.
    fn key(&self, id: u64, index: u64) -> Bytes {
        let range_start = key(index % self.ranges * KEYS / RANGES);
        [&range_start[..], format!("/{id:016x}/{index}").as_bytes()].concat().into()
    }

    /// Runs the operation `id`. Returns `false` if a comparison failed, in which case nothing was written.
    async fn execute(&self, client: &Client, id: u64, value: Bytes) -> Result<bool, Error> {
        let written: Vec<Bytes> = (0..self.puts).map(|index| self.key(id, index)).collect();
        let absent: Vec<Bytes> = (0..self.ranges).map(|index| self.key(id, self.puts + index)).collect();
        let (written, absent) = (written.into_iter(), absent.into_iter());
        match self.method {
            Method::Batch | Method::RepeatedBatch => {
                client.batch(written.fold(Batch::new(), |batch, key| batch.put(key, value.clone()))).await?;
            }
            Method::WithGets | Method::WithCompares => {
                let (transact, gets) = if self.method == Method::WithGets {
                    (Transact::new(), absent.fold(Branch::new(), Branch::get))
                } else {
                    (absent.fold(Transact::new(), |transact, key| transact.compare(key, None)), Branch::new())
                };
                let branch = written.fold(gets, |branch, key| branch.put(key, value.clone()));
                return Ok(client.transact(transact.success(branch)).await?.succeeded);
            }
            Method::Interactive => {
                let txn = client.begin(TxnOptions::default()).await?;
                for key in written {
                    txn.put(key, value.clone()).await?;
                }
                txn.commit().await?;
            }
            Method::WriteMany => {
                let txn = client.begin(TxnOptions::default()).await?;
                txn.write_many(written.fold(Writes::new(), |writes, key| writes.put(key, value.clone()))).await?;
                txn.commit().await?;
            }
        }
        Ok(true)
    }
}

/// A workload that repeats one case.
pub(super) struct Transactions {
    pub(super) case: Case,
    pub(super) values: Arc<ValueGenerator>,
}

impl Workload for Transactions {
    async fn operate(&self, client: &Client, context: OpContext<'_>) -> OpResult {
        let method = self.case.method;
        let id = if method == Method::RepeatedBatch { u64::from(context.client) } else { context.random.random() };
        let is_interactive = matches!(method, Method::Interactive | Method::WriteMany);
        let result = match self.case.execute(client, id, self.values.next(context.random)).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(TargetError::Unexpected),
            Err(error) => Err(error.into()),
        };
        OpResult::plain(if is_interactive { OpKind::Interactive } else { OpKind::Transact }, result)
    }
}
