//! Runs pgbench's built-in scripts, parses its reports, and checks the balances afterwards.
//!
//! One pgbench process connects to one server. The clients are therefore divided among three processes, one for each
//! Flotilla node, whose reports are added up. PostgreSQL gets three processes too, all on its primary, so that the
//! clients take the same share of the machine.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use serde::Serialize;

use super::Database;
use crate::args::{SqlWorkload, VersusPostgres as Args};
use crate::cluster::Program;
use crate::cluster::postgres::Installation;
use crate::cluster::sql::connection_url;
use crate::error::BenchError;
use crate::table::or_dash;

/// Number of pgbench processes.
const PROCESSES: u32 = 3;
/// The number of accounts that `pgbench -i` creates per unit of the scale factor.
const ACCOUNTS_PER_BRANCH: u64 = 100_000;
const LOAD_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Time that pgbench may take beyond the duration of a run, to connect and to finish its last transactions.
const EXIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The figures that pgbench prints at the end of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub(super) struct Summary {
    /// Number of committed transactions.
    pub(super) transactions: u64,
    /// Number of transactions whose last attempt ended in a serialization failure or a deadlock, because they reached
    /// `--max-tries` or the end of the run.
    pub(super) failures: u64,
    /// Number of attempts after the first, over all transactions. Retries inside the server are not included.
    pub(super) retries: u64,
    /// Committed transactions per second.
    pub(super) tps: f64,
    /// Mean latency of committed and failed transactions, including their retries.
    pub(super) latency_ms: f64,
}

impl Summary {
    /// Parses the standard output of pgbench 15 or later. Returns `None` if a figure is missing.
    fn parse(output: &str) -> Option<Self> {
        Some(Self {
            transactions: figure(output, "number of transactions actually processed:")?,
            failures: figure(output, "number of failed transactions:")?,
            // With `--max-tries=1`, pgbench omits this line.
            retries: figure(output, "total number of retries:").unwrap_or(0),
            tps: figure(output, "tps =")?,
            latency_ms: figure(output, "latency average =")?,
        })
    }

    /// Combines the summaries of two processes that ran at the same time.
    fn merge(self, other: Self) -> Self {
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

/// Returns the number after `label`, in the first line that starts with it.
fn figure<T: FromStr>(output: &str, label: &str) -> Option<T> {
    output.lines().find_map(|line| line.strip_prefix(label))?.split_whitespace().next()?.parse().ok()
}

/// One script's run on one system.
#[derive(Debug, Serialize)]
pub(super) struct Measurement {
    pub(super) script: SqlWorkload,
    #[serde(flatten)]
    pub(super) summary: Summary,
    /// CPU time of all servers per committed transaction, in microseconds. `None` if no transaction committed.
    pub(super) server_cpu_us: Option<f64>,
    /// Whether the balances and the history agree with each other and with the number of committed transactions.
    pub(super) consistent: bool,
}

impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Summary { failures, retries, tps, latency_ms, .. } = self.summary;
        let (script, cpu) = (self.script.name(), or_dash(self.server_cpu_us, 0));
        write!(f, "{script}: {tps:.0} tps, {latency_ms:.2} ms, {cpu} µs CPU, {retries} retries, {failures} failures")
    }
}

/// The sums over pgbench's tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Totals {
    history_rows: i64,
    deltas: i64,
    accounts: i64,
    tellers: i64,
    branches: i64,
}

impl Totals {
    /// Reads the totals. No client may be running, because each table is read in its own transaction.
    async fn read(database: &Database) -> Result<Self, BenchError> {
        let sum = async |column: &str, table: &str| {
            database.integer(&format!("SELECT coalesce(sum({column}), 0) FROM pgbench_{table}")).await
        };
        Ok(Self {
            history_rows: database.integer("SELECT count(*) FROM pgbench_history").await?,
            deltas: sum("delta", "history").await?,
            accounts: sum("abalance", "accounts").await?,
            tellers: sum("tbalance", "tellers").await?,
            branches: sum("bbalance", "branches").await?,
        })
    }

    /// Returns the totals after `script` has committed `transactions` transactions that add `delta` in total.
    const fn after(mut self, script: SqlWorkload, transactions: u64, delta: i64) -> Self {
        if matches!(script, SqlWorkload::SimpleUpdate | SqlWorkload::TpcbLike) {
            self.history_rows += transactions.cast_signed();
            self.deltas += delta;
            self.accounts += delta;
        }
        if matches!(script, SqlWorkload::TpcbLike) {
            self.tellers += delta;
            self.branches += delta;
        }
        self
    }
}

/// Runs pgbench with the options of one round.
pub(super) struct Pgbench<'a> {
    program: Program,
    args: &'a Args,
    round: u32,
}

impl<'a> Pgbench<'a> {
    pub(super) fn new(installation: &Installation, args: &'a Args, round: u32) -> Self {
        Self { program: Program::new(installation.path("pgbench")), args, round }
    }

    /// Creates and fills pgbench's tables.
    pub(super) async fn initialize(&self, database: &Database) -> Result<(), BenchError> {
        let (scale, began) = (self.args.scale, Instant::now());
        let url = connection_url(&database.servers.sql_addresses()[0]);
        self.program.output(["--initialize", "--quiet", &format!("--scale={scale}"), &url], LOAD_TIMEOUT).await?;
        note!("  loaded pgbench's tables at scale {scale} in {:.1?}", began.elapsed());
        database.split("pgbench_accounts", scale * ACCOUNTS_PER_BRANCH, self.args.ranges).await
    }

    /// Warms up, measures `script`, and checks its effect on the tables.
    pub(super) async fn measure(
        &self,
        database: &mut Database,
        script: SqlWorkload,
    ) -> Result<Measurement, BenchError> {
        let before = Totals::read(database).await?;
        database.settle().await?;
        // A repeated seed would select the accounts that the previous run left in caches.
        let seed = 2 * (3 * self.round + script as u32);
        let warm_up = self.run(database, script, self.args.warm_up, seed).await?;
        let cpu_before = database.cpu_seconds()?;
        let summary = self.run(database, script, self.args.duration, seed + 1).await?;
        let cpu_us = (database.cpu_seconds()? - cpu_before) * 1e6;

        let actual = Totals::read(database).await?;
        let expected = before.after(script, warm_up.transactions + summary.transactions, actual.deltas - before.deltas);
        if actual != expected {
            note!("error: after {}, {} has {actual:?} instead of {expected:?}", script.name(), database.system.name());
        }
        let server_cpu_us = (summary.transactions > 0).then(|| cpu_us / summary.transactions as f64);
        Ok(Measurement { script, summary, server_cpu_us, consistent: actual == expected })
    }

    /// Runs all clients for `duration`. Fails if a client gets any error that pgbench does not retry.
    async fn run(
        &self,
        database: &Database,
        script: SqlWorkload,
        duration: Duration,
        seed: u32,
    ) -> Result<Summary, BenchError> {
        if duration.is_zero() {
            return Ok(Summary::default());
        }
        let addresses = database.servers.sql_addresses();
        let processes = (0..).zip(divide(self.args.clients)).zip(addresses.iter().cycle());
        let processes = processes.map(|((process, clients), address)| async move {
            let arguments = [
                format!("--builtin={}", script.name()),
                format!("--client={clients}"),
                format!("--time={}", duration.as_secs()),
                format!("--protocol={}", self.args.protocol.name()),
                format!("--max-tries={}", self.args.max_tries),
                format!("--random-seed={}", seed * PROCESSES + process),
                // Otherwise each process would empty the history while the others write to it.
                "--no-vacuum".to_owned(),
                url_with_isolation(address, self.args.isolation.name()),
            ];
            let output = self.program.output(arguments, duration + EXIT_TIMEOUT).await?;
            let invalid = || std::io::Error::other(format!("failed to parse the report of pgbench:\n{output}"));
            Ok::<_, BenchError>(Summary::parse(&output).ok_or_else(invalid)?)
        });
        Ok(try_join_all(processes).await?.into_iter().fold(Summary::default(), Summary::merge))
    }
}

/// Returns the number of clients of each process that has any.
fn divide(clients: u32) -> impl Iterator<Item = u32> {
    (0..PROCESSES.min(clients)).map(move |process| (clients - process).div_ceil(PROCESSES))
}

/// Returns a connection URL whose sessions use the isolation level `level`.
fn url_with_isolation(address: &str, level: &str) -> String {
    // In `options`, a backslash (%5C) escapes a space (%20).
    let level = level.replace(' ', "%5C%20");
    format!("{}&options=-c%20default_transaction_isolation%3D{level}", connection_url(address))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The output of pgbench 15.
    const REPORT: &str = "\
pgbench (15.18 (Debian 15.18-0+deb12u1))
transaction type: <builtin: TPC-B (sort of)>
scaling factor: 1
query mode: prepared
number of clients: 4
number of threads: 1
maximum number of tries: 3
duration: 1 s
number of transactions actually processed: 548
number of failed transactions: 227 (29.290%)
number of transactions retried: 360 (46.452%)
total number of retries: 639
latency average = 5.031 ms (including failures)
initial connection time = 35.198 ms
tps = 562.201779 (without initial connection time)
";
    const SUMMARY: Summary =
        Summary { transactions: 548, failures: 227, retries: 639, tps: 562.201_779, latency_ms: 5.031 };

    fn report_without(word: &str) -> String {
        REPORT.lines().filter(|line| !line.contains(word)).collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn report_is_parsed_with_and_without_retries() {
        assert_eq!(Summary::parse(REPORT), Some(SUMMARY));
        assert_eq!(Summary::parse(&report_without("retrie")), Some(Summary { retries: 0, ..SUMMARY }));
    }

    #[test]
    fn incomplete_report_is_rejected() {
        for word in ["processed", "failed", "latency", "tps"] {
            assert_eq!(Summary::parse(&report_without(word)), None, "without {word}");
        }
    }

    #[test]
    fn merged_latency_is_weighted_by_transactions() {
        let fast = Summary { transactions: 30, failures: 0, retries: 1, tps: 3.0, latency_ms: 2.0 };
        let slow = Summary { transactions: 5, failures: 5, retries: 20, tps: 0.5, latency_ms: 6.0 };
        let merged = Summary::default().merge(fast).merge(slow);
        assert_eq!(merged, Summary { transactions: 35, failures: 5, retries: 21, tps: 3.5, latency_ms: 3.0 });
    }

    #[test]
    fn clients_are_divided_evenly() {
        assert_eq!(
            [2, 4, 32].map(|clients| divide(clients).collect::<Vec<_>>()),
            [&[1, 1][..], &[2, 1, 1], &[11, 11, 10]]
        );
    }
}
