//! A mix of operations whose effects can all be verified afterwards.
//!
//! Every write inserts a *record*, a key that contains the operation's unique id. No record is overwritten, so a later
//! write cannot hide a lost one.
//!
//! | share | operation |
//! |---|---|
//! | 50 % | a get of the last acknowledged record of a range, which must exist |
//! | 30 % | a put of one record |
//! | 10 % | a one-shot transaction that puts a record into each of two ranges |
//! | 10 % | an interactive transaction that does the same, and increments a counter in both ranges |
//!
//! The counters cause occasional conflicts, and reveal a transaction that was applied twice.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_client::{Branch, Client, Error, Transact, TxnOptions};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::cluster;
use crate::error::TargetError;
use crate::runner::record::OpKind::{self, Get, Interactive, Put};
use crate::runner::record::OpResult;
use crate::runner::run::{OpContext, Workload};
use crate::target::{Target, require_found};
use crate::workload::keys::{ValueGenerator, key};

/// Every range receives these operations in turn. Random arrivals would cause gaps of their own.
const MIX: [OpKind; 10] = [Get, Put, Get, OpKind::Transact, Get, Put, Get, Interactive, Get, Put];
/// Number of counters per range. A prime, so that consecutive ids reach all of them.
const COUNTERS: u64 = 101;

/// The keys of the workload, in a cluster whose `keys` loaded keys are split evenly into `ranges` ranges.
#[derive(Debug, Clone, Copy)]
pub(super) struct Keyspace {
    pub(super) keys: u64,
    pub(super) ranges: u64,
}

impl Keyspace {
    fn first_key(self, range: u64) -> Bytes {
        key(self.keys * range / self.ranges)
    }

    /// Returns the common prefix of the records and counters in `range`.
    pub(super) fn prefix(self, range: u64) -> String {
        format!("{}/", String::from_utf8_lossy(&self.first_key(range)))
    }

    pub(super) fn record(self, range: u64, id: u64) -> Bytes {
        format!("{}record/{id}", self.prefix(range)).into()
    }

    /// Returns the counter in `range` that the interactive transaction `id` increments.
    pub(super) fn counter(self, range: u64, id: u64) -> Bytes {
        format!("{}counter/{}", self.prefix(range), id % COUNTERS).into()
    }
}

/// One finished operation. Times are relative to the start of the run.
#[derive(Debug, Clone)]
pub(super) struct Operation {
    pub(super) id: u64,
    pub(super) kind: OpKind,
    /// The positions of the ranges that the operation accessed, in ascending order.
    pub(super) ranges: Vec<u64>,
    /// The value of the records. Unused by a get.
    pub(super) value: Bytes,
    pub(super) scheduled: Duration,
    pub(super) ended: Duration,
    /// `None` if the operation succeeded.
    pub(super) failure: Option<Failure>,
}

/// An error that remained after the SDK's retries.
#[derive(Debug, Clone)]
pub(super) struct Failure {
    pub(super) message: String,
    pub(super) ambiguous: bool,
}

/// The workload, and its history so far.
pub(super) struct RecordedMix {
    keyspace: Keyspace,
    origin: Instant,
    values: Arc<ValueGenerator>,
    next_id: AtomicU64,
    recorded: Mutex<Recorded>,
}

#[derive(Default)]
struct Recorded {
    history: Vec<Operation>,
    /// The id of the last acknowledged write to each range.
    last_write: HashMap<u64, u64>,
}

impl Workload for RecordedMix {
    async fn operate(&self, client: &Client, context: OpContext<'_>) -> OpResult {
        let operation = self.next_operation(context.scheduled, context.random);
        let (kind, result) = (operation.kind, self.execute(client, &operation).await);
        let failure = |error: &TargetError| Failure { message: error.to_string(), ambiguous: error.is_ambiguous() };
        let mut recorded = self.recorded.lock();
        if kind != Get && result.is_ok() {
            recorded.last_write.extend(operation.ranges.iter().map(|range| (*range, operation.id)));
        }
        let (ended, failure) = (self.origin.elapsed(), result.as_ref().err().map(failure));
        recorded.history.push(Operation { ended, failure, ..operation });
        OpResult::plain(kind, result)
    }
}

impl RecordedMix {
    /// Creates the workload for a run that starts at `origin`.
    pub(super) fn new(keyspace: Keyspace, origin: Instant) -> Self {
        Self { keyspace, origin, values: cluster::values(), next_id: AtomicU64::new(0), recorded: Mutex::default() }
    }

    /// Returns all operations in the order in which they ended.
    pub(super) fn into_history(self) -> Vec<Operation> {
        self.recorded.into_inner().history
    }

    fn next_operation(&self, scheduled: Instant, random: &mut StdRng) -> Operation {
        let (id, count) = (self.next_id.fetch_add(1, Ordering::Relaxed), self.keyspace.ranges);
        let (round, range) = (id / count, id % count);
        let (kind, mut ranges) = (MIX[(round + range) as usize % MIX.len()], vec![range]);
        if !matches!(kind, Get | Put) {
            ranges.push((range + random.random_range(1..count)) % count);
            ranges.sort_unstable();
        }
        let scheduled = scheduled.saturating_duration_since(self.origin);
        Operation { id, kind, ranges, value: self.values.next(random), scheduled, ended: scheduled, failure: None }
    }

    async fn execute(&self, client: &Client, operation: &Operation) -> Result<(), TargetError> {
        let (Operation { id, ranges, value, .. }, keyspace) = (operation, self.keyspace);
        match operation.kind {
            Get => require_found(client.read(self.last_written_key(ranges[0])).await),
            Put => client.write(keyspace.record(ranges[0], *id), value.clone()).await,
            OpKind::Transact => {
                let put = |branch: Branch, range: &u64| branch.put(keyspace.record(*range, *id), value.clone());
                client.transact(Transact::new().success(ranges.iter().fold(Branch::new(), put))).await?;
                Ok(())
            }
            _ => {
                let committed = client.run(TxnOptions::default(), |txn| async move {
                    for range in ranges {
                        txn.increment(keyspace.counter(*range, *id), 1).await?;
                        txn.put(keyspace.record(*range, *id), value.clone()).await?;
                    }
                    Ok::<_, Error>(())
                });
                committed.await?;
                Ok(())
            }
        }
    }

    fn last_written_key(&self, range: u64) -> Bytes {
        let last = self.recorded.lock().last_write.get(&range).copied();
        last.map_or_else(|| self.keyspace.first_key(range), |id| self.keyspace.record(range, id))
    }
}

#[cfg(test)]
impl Operation {
    /// Creates a successful operation that took no time.
    pub(super) fn at_second(second: u64, kind: OpKind, ranges: &[u64]) -> Self {
        let (at, ranges) = (Duration::from_secs(second), ranges.to_vec());
        Self { id: second, kind, ranges, value: "value".into(), scheduled: at, ended: at, failure: None }
    }

    pub(super) fn failed(self, ambiguous: bool) -> Self {
        Self { failure: Some(Failure { message: "injected".to_owned(), ambiguous }), ..self }
    }
}
