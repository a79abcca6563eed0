//! `flotilla-bench txn`: compares multi-range one-shot transactions with single-key puts.
//!
//! The measurement alternates between phases of puts and phases of transactions, so that background noise affects both
//! alike. The CPU time of operations in flight at a phase change is attributed to the next phase. The error is small
//! because a phase is much longer than an operation.

use bytes::Bytes;
use flotilla_client::{Branch, Client, Transact};
use flotilla_types::keys;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::keys::ValueGenerator;
use super::sweep::each_load;
use crate::args::{RunArgs, Txn as Args};
use crate::error::BenchError;
use crate::report::Run;
use crate::report::findings::{Findings, TxnFindings};
use crate::runner::record::{OpKind, OpResult};
use crate::runner::run::{OpContext, RawRun, Workload, measure};
use crate::target::Target;

const PUTS: usize = 0;
const TRANSACTIONS: usize = 1;
const PREFIX: &str = "txn/";

/// Runs the workload at each requested load level.
pub(crate) async fn run(run: &RunArgs, args: &Args) -> Result<Vec<Run>, BenchError> {
    let client = Client::open(&run.cluster).await?;
    if args.split {
        split(&client, args.ranges).await?;
    }
    each_load(run, async |run, load| {
        let values = ValueGenerator::new(args.value_size, &mut StdRng::seed_from_u64(run.seed));
        let (measured, _) = measure(&client, PutsAndTxns { args: args.clone(), values }, run, load).await?;
        Ok(Run::new(&measured, Some(Findings::Txn(findings(&measured)))))
    })
    .await
}

/// Splits the keyspace at the start of each of the workload's ranges. Existing splits are left as they are.
pub(crate) async fn split(client: &Client, ranges: u32) -> Result<(), BenchError> {
    for range in 0..ranges {
        client.split(&keys::user(prefix(range).as_bytes())).await?;
    }
    Ok(())
}

fn prefix(range: u32) -> String {
    format!("{PREFIX}{range:04}/")
}

struct PutsAndTxns {
    args: Args,
    values: ValueGenerator,
}

impl Workload for PutsAndTxns {
    fn phases(&self) -> Vec<usize> {
        (0..self.args.rounds).flat_map(|_| [PUTS, TRANSACTIONS]).collect()
    }

    async fn operate(&self, client: &Client, context: OpContext<'_>) -> OpResult {
        let random = context.random;
        if context.mode == PUTS {
            let range = random.random_range(0..self.args.ranges);
            let put = client.put(self.key(range, random), self.values.next(random)).await;
            return OpResult::plain(OpKind::Put, put);
        }
        let first = random.random_range(0..self.args.ranges);
        let puts = (0..self.args.keys).fold(Branch::new(), |branch, n| {
            branch.put(self.key((first + n) % self.args.ranges, random), self.values.next(random))
        });
        OpResult::plain(OpKind::Transact, client.transact(Transact::new().success(puts)).await)
    }
}

impl PutsAndTxns {
    fn key(&self, range: u32, random: &mut StdRng) -> Bytes {
        format!("{}{:09}", prefix(range), random.random_range(0..self.args.records)).into()
    }
}

/// Compares the transactions of a run with its puts.
fn findings(measured: &RawRun) -> TxnFindings {
    let latency = |kind| measured.record.latency(kind, measured.duration);
    let (put, transaction) = (latency(OpKind::Put), latency(OpKind::Transact));
    let both = put.as_ref().zip(transaction.as_ref());
    let ratio = |a: u64, b: u64| a as f64 / b.max(1) as f64;
    let operations = |kind| latency(kind).map_or(0, |latency| latency.operations) as f64;
    let rate = |kind, mode: usize| operations(kind) / measured.modes[mode].duration.as_secs_f64().max(1e-9);
    let cpu = |kind, mode: usize| {
        let (seconds, operations) = (measured.modes[mode].server_cpu?, operations(kind));
        (operations > 0.0).then(|| seconds * 1e6 / operations)
    };
    TxnFindings {
        puts_per_second_alone: rate(OpKind::Put, PUTS),
        transactions_per_second_alone: rate(OpKind::Transact, TRANSACTIONS),
        p50_ratio: both.map(|(put, transaction)| ratio(transaction.p50_us, put.p50_us)),
        mean_ratio: both.map(|(put, transaction)| transaction.mean_us / put.mean_us.max(1.0)),
        p99_ratio: both.map(|(put, transaction)| ratio(transaction.p99_us, put.p99_us)),
        server_cpu_us_per_put: cpu(OpKind::Put, PUTS),
        server_cpu_us_per_transaction: cpu(OpKind::Transact, TRANSACTIONS),
    }
}
