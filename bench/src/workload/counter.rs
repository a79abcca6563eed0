//! `flotilla-bench counter`: many clients increment one key.
//!
//! This is the worst case for contention, because all operations conflict. The counter must grow by at least the number
//! of acknowledged increments, and by at most that number plus the ambiguous ones. The slowest client's share of the
//! operations shows whether the lock wait queue is fair.

use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use flotilla_client::{Client, Error};

use super::sweep::each_load;
use crate::args::{Counter as Args, RunArgs, TxnArgs};
use crate::error::{BenchError, TargetError};
use crate::report::Run;
use crate::report::findings::{CounterFindings, Findings};
use crate::runner::record::{OpKind, OpResult};
use crate::runner::run::{OpContext, Workload, measure};
use crate::target::{Access, Postgres, Target};

const KEY: &str = "bench-counter";

const CREATE: &str = "
    CREATE TABLE IF NOT EXISTS bench_counter (id integer PRIMARY KEY, value bigint NOT NULL);
    INSERT INTO bench_counter VALUES (1, 0) ON CONFLICT DO NOTHING";
const ADD: &str = "UPDATE bench_counter SET value = value + $1 WHERE id = 1 RETURNING value";
const READ: &str = "SELECT value FROM bench_counter WHERE id = 1";
const READ_FOR_UPDATE: &str = "SELECT value FROM bench_counter WHERE id = 1 FOR UPDATE";
const WRITE: &str = "UPDATE bench_counter SET value = $1 WHERE id = 1";

/// Runs the workload at each requested load level.
pub(crate) async fn run(run: &RunArgs, args: &Args) -> Result<Vec<Run>, BenchError> {
    if !run.cluster.uses_sql() {
        return run_on(Client::open(&run.cluster).await?, run, args).await;
    }
    let client = Postgres::from_args(&run.cluster, args.txn.isolation)?;
    client.setup(CREATE).await?;
    run_on(client, run, args).await
}

async fn run_on(client: impl CounterStore, run: &RunArgs, args: &Args) -> Result<Vec<Run>, BenchError> {
    each_load(run, async |run, load| {
        let before = client.add(0).await.1?;
        let counter = Counter { args: args.clone(), acknowledged: AtomicI64::new(0), unknown: AtomicI64::new(0) };
        let (measured, counter) = measure(&client, counter, run, load).await?;
        let grown = client.add(0).await.1? - before;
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

impl<T: CounterStore> Workload<T> for Counter {
    async fn operate(&self, client: &T, _: OpContext<'_>) -> OpResult {
        let done = if self.args.interactive {
            client.add_in_transaction(self.args.txn).await
        } else {
            let (attempts, result) = client.add(1).await;
            OpResult::transaction(OpKind::Increment, attempts, result)
        };
        match &done.result {
            Ok(()) => self.acknowledged.fetch_add(1, Ordering::Relaxed),
            Err(error) if error.is_ambiguous() => self.unknown.fetch_add(1, Ordering::Relaxed),
            Err(_) => 0,
        };
        done
    }
}

/// A database that stores the counter.
trait CounterStore: Clone + Send + Sync + 'static {
    /// Adds `delta` in one request. Returns the number of attempts and the new value.
    fn add(&self, delta: i64) -> impl Future<Output = (u64, Result<i64, TargetError>)> + Send;

    /// Adds 1 with a read and a write in an interactive transaction.
    fn add_in_transaction(&self, args: TxnArgs) -> impl Future<Output = OpResult> + Send;
}

impl CounterStore for Postgres {
    async fn add(&self, delta: i64) -> (u64, Result<i64, TargetError>) {
        self.run(|session| async move { Ok(session.row(ADD, &[&delta]).await?.try_get(0)?) }).await
    }

    async fn add_in_transaction(&self, args: TxnArgs) -> OpResult {
        let added = self.transaction(Access::ReadWrite, |session| async move {
            let value: i64 = session.row(if args.lock { READ_FOR_UPDATE } else { READ }, &[]).await?.try_get(0)?;
            session.change(WRITE, &[&(value + 1)]).await
        });
        let (attempts, result) = added.await;
        OpResult::transaction(OpKind::Increment, attempts, result)
    }
}

impl CounterStore for Client {
    async fn add(&self, delta: i64) -> (u64, Result<i64, TargetError>) {
        (1, self.increment(KEY, delta).await.map_err(Into::into))
    }

    async fn add_in_transaction(&self, args: TxnArgs) -> OpResult {
        let mut attempts = 0_u64;
        let added = self.run(args.isolation.options(), |txn| {
            attempts += 1;
            async move {
                let found = match args.lock {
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
