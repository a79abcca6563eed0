//! `flotilla-bench counter`: many clients increment one key.
//!
//! This is the worst case for contention, because all operations conflict. The counter must grow by at least the number
//! of acknowledged increments, and by at most that number plus the ambiguous ones. The slowest client's share of the
//! operations shows whether the lock wait queue is fair.

use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use flotilla_client::{Client, Error};

use super::sweep::each_load;
use crate::args::{Counter as Args, RunArgs};
use crate::error::{BenchError, TargetError};
use crate::report::Run;
use crate::report::findings::{CounterFindings, Findings};
use crate::runner::record::{OpKind, OpResult};
use crate::runner::run::{OpContext, Workload, measure};
use crate::target::Target;

const KEY: &str = "bench-counter";

/// Runs the workload at each requested load level.
pub(crate) async fn run(run: &RunArgs, args: &Args) -> Result<Vec<Run>, BenchError> {
    let client = Client::open(&run.cluster).await?;
    each_load(run, async |run, load| {
        let before = client.increment(KEY, 0).await?;
        let counter = Counter { args: args.clone(), acknowledged: AtomicI64::new(0), unknown: AtomicI64::new(0) };
        let (measured, counter) = measure(&client, counter, run, load).await?;
        let grown = client.increment(KEY, 0).await? - before;
        let (acknowledged, unknown) = (counter.acknowledged.into_inner(), counter.unknown.into_inner());
        let findings = CounterFindings { grown, acknowledged, unknown };
        Ok(Run::new(&measured, Some(Findings::Counter(findings))))
    })
    .await
}

struct Counter {
    args: Args,
    acknowledged: AtomicI64,
    unknown: AtomicI64,
}

impl Workload for Counter {
    async fn operate(&self, client: &Client, _: OpContext<'_>) -> OpResult {
        let done = match self.args.interactive {
            true => self.add_in_transaction(client).await,
            false => OpResult::plain(OpKind::Increment, client.increment(KEY, 1).await),
        };
        match &done.result {
            Ok(()) => self.acknowledged.fetch_add(1, Ordering::Relaxed),
            Err(TargetError::Flotilla(error)) if error.is_ambiguous() => self.unknown.fetch_add(1, Ordering::Relaxed),
            Err(_) => 0,
        };
        done
    }
}

impl Counter {
    async fn add_in_transaction(&self, client: &Client) -> OpResult {
        let mut attempts = 0_u64;
        let added = client.run(self.args.txn.isolation.options(), |txn| {
            attempts += 1;
            async move {
                let found = match self.args.txn.lock {
                    true => txn.get_for_update(KEY).await?,
                    false => txn.get(KEY).await?,
                };
                let current = found.map_or(Ok([0; 8]), |found| found.value[..].try_into());
                let current =
                    current.map_err(|_| Error::BadResponse { message: "a counter value that is not 8 bytes long" })?;
                let sum = i64::from_be_bytes(current) + 1;
                txn.put(KEY, Bytes::copy_from_slice(&sum.to_be_bytes())).await
            }
        });
        let added = added.await;
        OpResult::transaction(OpKind::Increment, attempts, added)
    }
}
