//! `flotilla-bench txn-cost`: measures the cost of one-shot transactions relative to plain puts.
//!
//! A single-key transaction does the same work as a put. A multi-range transaction also writes a transaction record and
//! intents, which must be resolved afterwards.

use std::io::Write;
use std::path::Path;

use flotilla_client::Client;

use crate::args::{ClusterArgs, RunArgs, Txn, TxnCost as Args};
use crate::cluster;
use crate::error::BenchError;
use crate::report::Run;
use crate::report::saved::{Report, Series, save};
use crate::table::{or_dash, table};
use crate::target::Target;
use crate::workload::txn;

/// Number of ranges over which the single-key cases spread their keys.
const RANGES: u32 = 32;
/// Number of rounds per case. Each round has a put phase and a transaction phase.
const ROUNDS: u32 = 3;
/// Number of keys per range.
const RECORDS: u64 = 10_000;

/// A transaction shape and transport to measure.
struct Case {
    name: &'static str,
    /// Number of keys that each transaction writes.
    keys: u32,
    /// Number of ranges over which the keys are spread.
    ranges: u32,
    /// Whether to use unary RPCs instead of streams.
    unary: bool,
}

const CASES: [Case; 4] = [
    Case { name: "one-key", keys: 1, ranges: RANGES, unary: true },
    Case { name: "stream-one-key", keys: 1, ranges: RANGES, unary: false },
    Case { name: "ten-keys-in-five-ranges", keys: 10, ranges: 5, unary: true },
    Case { name: "stream-ten-keys-in-five-ranges", keys: 10, ranges: 5, unary: false },
];

/// Runs the scenario. Returns `false` if a run failed.
pub(crate) async fn run(args: &Args) -> Result<bool, BenchError> {
    let report = cluster::with_temp_dir(&args.timed.local, async |dir| {
        let environment = args.timed.local.check_environment(args).await?;
        Ok(Report { workload: "txn-cost", environment, series: measure(args, dir).await? })
    })
    .await?;
    print(&report.series, &mut crate::output::tables(args.timed.local.json.as_deref()))?;
    save(args.timed.local.json.as_deref(), &report)?;
    Ok(report.series.iter().flat_map(|series| &series.runs).all(|run| !run.failed()))
}

async fn measure(args: &Args, dir: &Path) -> Result<Vec<Series>, BenchError> {
    let mut servers = args.timed.local.start("flotilla", dir, &[]).await?;
    txn::split(&Client::open(&servers.args()).await?, RANGES).await?;
    cluster::wait_until_settled(&mut servers).await?;
    let mut series = Vec::new();
    for (case, seed) in CASES.iter().zip(1..) {
        note!("measuring {}", case.name);
        let cluster = ClusterArgs { unary: case.unary, ..servers.args() }.for_clients(args.clients);
        let duration = args.timed.duration * 2 * ROUNDS;
        let run = RunArgs { clients: vec![args.clients], ..RunArgs::once(cluster, args.timed.warm_up, duration, seed) };
        let work = Txn {
            keys: case.keys,
            ranges: case.ranges,
            split: false,
            records: RECORDS,
            value_size: cluster::VALUE_SIZE,
            rounds: ROUNDS,
        };
        cluster::wait_until_idle(&run.cluster.server_pids).await?;
        series.push(Series { name: case.name.to_owned(), runs: txn::run(&run, &work).await? });
        servers.check_alive()?;
    }
    Ok(series)
}

fn print(series: &[Series], to: &mut impl Write) -> std::io::Result<()> {
    let header = ["transaction", "puts/s", "txns/s", "µs CPU/put", "µs CPU/txn", "CPU vs. one put per key"];
    let rows = CASES.iter().zip(series).flat_map(|(case, series)| series.runs.iter().map(move |run| (case, run)));
    let rows: Vec<(&Case, &Run, [String; 5])> =
        rows.filter_map(|(case, run)| Some((case, run, columns(case, run)?))).collect();
    let cells = rows.iter().map(|(case, _, values)| [vec![case.name.to_owned()], values.to_vec()].concat());
    writeln!(to, "{}\n", table(&header, cells))?;
    for (case, run, [puts, transactions, put_cpu, transaction_cpu, times]) in &rows {
        writeln!(
            to,
            "result workload=txn-cost ok={} transaction={} clients={} puts_per_second={puts} \
             transactions_per_second={transactions} put_cpu={put_cpu} transaction_cpu={transaction_cpu} times={times}",
            !run.failed(),
            case.name,
            run.clients,
        )?;
    }
    Ok(())
}

/// Formats the columns of one case. The last is the CPU time of a transaction divided by that of one put per key.
fn columns(case: &Case, run: &Run) -> Option<[String; 5]> {
    let found = run.transactions()?;
    let (put, transaction) = (found.server_cpu_us_per_put, found.server_cpu_us_per_transaction);
    let times = put.zip(transaction).map(|(put, transaction)| transaction / put / f64::from(case.keys));
    Some([
        format!("{:.0}", found.puts_per_second_alone),
        format!("{:.0}", found.transactions_per_second_alone),
        or_dash(put, 0),
        or_dash(transaction, 0),
        or_dash(times, 2),
    ])
}
