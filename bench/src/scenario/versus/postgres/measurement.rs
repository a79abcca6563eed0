//! Measures one transactional workload on one system, whichever program generates its load.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use serde::Serialize;
use tokio::time::sleep;

use super::{Database, System};
use crate::args::{SqlIsolation, SqlWorkload, VersusPostgres as Args};
use crate::cluster::sql::connection_url;
use crate::cluster::{NODES, Program};
use crate::error::BenchError;
use crate::runner::scrape::context_switches_with_children;
use crate::table::or_dash;

pub(super) const LOAD_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Time that a load generator may take beyond the duration of a run, to connect and to finish its last transactions.
pub(super) const EXIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The figures that a load generator reports at the end of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub(super) struct Summary {
    /// Number of completed transactions.
    pub(super) transactions: u64,
    /// Number of transactions that the client gave up, usually after repeated serialization failures or deadlocks.
    pub(super) failures: u64,
    /// Number of attempts after the first, over all transactions. Retries inside the server are not included.
    pub(super) retries: u64,
    /// Completed transactions per second.
    pub(super) tps: f64,
    /// Mean latency of a transaction, including its retries.
    pub(super) latency_ms: f64,
}

impl Summary {
    /// Combines the summaries of two groups of transactions that ran at the same time.
    pub(super) fn merge(self, other: Self) -> Self {
        let [own, others] = [self, other].map(|summary| (summary.transactions + summary.failures) as f64);
        Self {
            transactions: self.transactions + other.transactions,
            failures: self.failures + other.failures,
            retries: self.retries + other.retries,
            tps: self.tps + other.tps,
            latency_ms: (self.latency_ms * own + other.latency_ms * others) / (own + others).max(1.0),
        }
    }
}

/// Returns the number after `label`, in the first line that starts with it after any indentation.
pub(super) fn figure<T: FromStr>(output: &str, label: &str) -> Option<T> {
    output.lines().find_map(|line| line.trim_start().strip_prefix(label))?.split_whitespace().next()?.parse().ok()
}

/// One run of a load generator.
#[derive(Debug, Clone, Copy)]
pub(super) struct Load {
    pub(super) workload: SqlWorkload,
    pub(super) isolation: SqlIsolation,
    pub(super) clients: u32,
    /// Whole seconds, at least one.
    pub(super) duration: Duration,
    pub(super) seed: u32,
}

impl Load {
    /// Divides the clients among one process of `program` for each of `addresses`, and adds up their reports. Each
    /// process gets the `arguments` for its address and its share of the load.
    pub(super) async fn run_processes(
        self,
        program: &Program,
        addresses: &[String],
        arguments: impl Fn(&str, Self) -> Vec<String>,
        parse: fn(&str) -> Option<Summary>,
    ) -> Result<Summary, BenchError> {
        let processes = self.divide(addresses.len() as u32).zip(addresses).map(|(share, address)| {
            let arguments = arguments(address.as_str(), share);
            async move {
                let output = program.output(arguments, self.duration + EXIT_TIMEOUT).await?;
                let name = self.workload.name();
                let invalid = || std::io::Error::other(format!("failed to parse the report of {name}:\n{output}"));
                Ok::<_, BenchError>(parse(&output).ok_or_else(invalid)?)
            }
        });
        Ok(try_join_all(processes).await?.into_iter().fold(Summary::default(), Summary::merge))
    }

    /// Returns the share of each of `processes` processes that has any clients.
    fn divide(self, processes: u32) -> impl Iterator<Item = Self> {
        (0..processes.min(self.clients)).map(move |process| Self {
            clients: (self.clients - process).div_ceil(processes),
            seed: self.seed * NODES as u32 + process,
            ..self
        })
    }

    /// Returns a connection URL whose sessions use the load's isolation level.
    pub(super) fn url(self, address: &str) -> String {
        // In `options`, a backslash (%5C) escapes a space (%20).
        let level = self.isolation.name().replace('-', "%5C%20");
        format!("{}&options=-c%20default_transaction_isolation%3D{level}", connection_url(address))
    }
}

/// A load generator, with its tables and their invariants.
pub(super) trait Driver {
    /// The workloads that use these tables, in the order in which they are measured.
    const WORKLOADS: &'static [SqlWorkload];
    /// What [`Driver::check`] needs to know about the tables before a run.
    type Totals;

    /// Creates and fills the tables.
    async fn initialize(&self, database: &Database) -> Result<(), BenchError>;

    /// Runs all clients. Fails if the load generator does.
    async fn run(&self, database: &Database, load: Load) -> Result<Summary, BenchError>;

    /// Reads the totals. No client may be running.
    async fn totals(&self, database: &Database) -> Result<Self::Totals, BenchError>;

    /// Describes what is wrong with the tables after `transactions` transactions of `workload`, if anything is.
    async fn check(
        &self,
        database: &Database,
        before: Self::Totals,
        workload: SqlWorkload,
        transactions: u64,
    ) -> Result<Option<String>, BenchError>;
}

/// The result of one workload at one isolation level on one system.
#[derive(Debug, Serialize)]
pub(super) struct Measurement {
    pub(super) workload: SqlWorkload,
    pub(super) isolation: SqlIsolation,
    pub(super) sql_nodes: usize,
    #[serde(flatten)]
    pub(super) summary: Summary,
    /// CPU time of all servers per completed transaction, in microseconds. `None` if no transaction completed.
    pub(super) server_cpu_us: Option<f64>,
    /// Voluntary and involuntary context switches of all servers per completed transaction.
    pub(super) context_switches: Option<f64>,
    /// Whether the tables passed the workload's check.
    pub(super) consistent: bool,
}

impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Summary { failures, retries, tps, latency_ms, .. } = self.summary;
        let (cpu, switches) = (or_dash(self.server_cpu_us, 0), or_dash(self.context_switches, 1));
        write!(f, "{}, {}: {tps:.0} tps, {latency_ms:.2} ms, ", self.workload.name(), self.isolation.name())?;
        write!(f, "{cpu} µs CPU, {switches} context switches, {retries} retries, {failures} failures")
    }
}

/// Loads the tables of `driver` and measures its selected workloads at each selected isolation level.
pub(super) async fn measure_all<D: Driver>(
    driver: &D,
    database: &mut Database,
    args: &Args,
    round: u32,
) -> Result<Vec<Measurement>, BenchError> {
    let mut measurements = Vec::new();
    let workloads = || D::WORKLOADS.iter().filter(|workload| args.workloads.contains(workload));
    // The last and usually largest number comes first, before `follow-load` has moved the leaders to one node.
    for (&nodes, &workload) in args.sql_nodes.iter().rev().flat_map(|nodes| std::iter::repeat(nodes).zip(workloads())) {
        database.addresses = database.servers.sql_addresses().into_iter().cycle().take(nodes.into()).collect();
        let mut first_warm_up = args.follow_load.filter(|_| database.system == System::FollowLoad);
        if measurements.is_empty() {
            let began = Instant::now();
            driver.initialize(database).await?;
            note!("  loaded the tables of {} in {:.1?}", workload.name(), began.elapsed());
        }
        for &isolation in &args.isolation {
            let clients = if workload == SqlWorkload::TpcbOneClient { 1 } else { args.clients };
            // A repeated seed would select the rows that an earlier run left in caches. The warm-up takes the next one.
            let seed = 1 + 2 * (100 * round + measurements.len() as u32);
            let load = Load { workload, isolation, clients, duration: args.duration, seed };
            let measurement = measure(driver, database, load, first_warm_up.take().unwrap_or(args.warm_up)).await?;
            note!("  sql_nodes={nodes}, {measurement}");
            measurements.push(measurement);
        }
    }
    Ok(measurements)
}

/// Warms up, measures `load`, and checks its effect on the tables.
async fn measure(
    driver: &impl Driver,
    database: &mut Database,
    load: Load,
    warm_up: Duration,
) -> Result<Measurement, BenchError> {
    let Load { workload, isolation, .. } = load;
    let before = driver.totals(database).await?;
    database.settle().await?;
    let mut transactions = 0;
    if !warm_up.is_zero() {
        let load = Load { duration: warm_up, seed: load.seed + 1, ..load };
        transactions += driver.run(database, load).await?.transactions;
    }
    let (cpu_before, pids) = (database.cpu_seconds()?, database.servers.args().server_pids);
    let (summary, switch_rate) = tokio::join!(driver.run(database, load), switches_per_second(&pids, load.duration));
    let (summary, cpu_us) = (summary?, (database.cpu_seconds()? - cpu_before) * 1e6);

    let violation = driver.check(database, before, workload, transactions + summary.transactions).await?;
    if let Some(violation) = &violation {
        note!("error: after {} on {}: {violation}", workload.name(), database.system.name());
    }
    let has_completed = summary.transactions > 0;
    Ok(Measurement {
        workload,
        isolation,
        sql_nodes: database.addresses.len(),
        summary,
        server_cpu_us: has_completed.then(|| cpu_us / summary.transactions as f64),
        context_switches: has_completed.then(|| switch_rate / summary.tps),
        consistent: violation.is_none(),
    })
}

/// Returns the rate of context switches of the servers in the middle 80 % of a run that starts now. The counts cannot
/// be read after the run, because PostgreSQL's backends exit with their clients.
async fn switches_per_second(pids: &[u32], duration: Duration) -> f64 {
    sleep(duration / 10).await;
    let (began, before) = (Instant::now(), context_switches_with_children(pids));
    sleep(duration * 8 / 10).await;
    let (elapsed, after) = (began.elapsed(), context_switches_with_children(pids));
    let increases = after.iter().map(|(thread, count)| count.saturating_sub(before.get(thread).copied().unwrap_or(0)));
    increases.sum::<u64>() as f64 / elapsed.as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_latency_is_weighted_by_transactions() {
        let fast = Summary { transactions: 30, failures: 0, retries: 1, tps: 3.0, latency_ms: 2.0 };
        let slow = Summary { transactions: 5, failures: 5, retries: 20, tps: 0.5, latency_ms: 6.0 };
        let merged = Summary::default().merge(fast).merge(slow);
        assert_eq!(merged, Summary { transactions: 35, failures: 5, retries: 21, tps: 3.5, latency_ms: 3.0 });
    }

    #[test]
    fn clients_are_divided_evenly() {
        let (workload, isolation) = (SqlWorkload::SelectOnly, SqlIsolation::Serializable);
        let divide = |clients| {
            let load = Load { workload, isolation, clients, duration: Duration::from_secs(1), seed: 1 };
            load.divide(3).map(|share| share.clients).collect::<Vec<_>>()
        };
        assert_eq!([2, 4, 32].map(divide), [&[1, 1][..], &[2, 1, 1], &[11, 11, 10]]);
    }
}
