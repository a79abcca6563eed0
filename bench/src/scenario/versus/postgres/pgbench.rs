//! Runs pgbench's built-in scripts, parses its reports, and checks the balances afterwards.

use super::Database;
use super::measurement::{Driver, LOAD_TIMEOUT, Load, Summary, figure};
use crate::args::{SqlWorkload, VersusPostgres as Args};
use crate::cluster::Program;
use crate::cluster::postgres::Installation;
use crate::cluster::sql::connection_url;
use crate::error::BenchError;

/// The number of accounts that `pgbench -i` creates per unit of the scale factor.
const ACCOUNTS_PER_BRANCH: u64 = 100_000;

/// The sums over pgbench's tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Totals {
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
        if !matches!(script, SqlWorkload::SelectOnly) {
            self.history_rows += transactions.cast_signed();
            self.deltas += delta;
            self.accounts += delta;
        }
        if matches!(script, SqlWorkload::TpcbLike | SqlWorkload::TpcbOneClient) {
            self.tellers += delta;
            self.branches += delta;
        }
        self
    }
}

pub(super) struct Pgbench<'a> {
    program: Program,
    args: &'a Args,
}

impl<'a> Pgbench<'a> {
    pub(super) fn new(installation: &Installation, args: &'a Args) -> Self {
        Self { program: Program::new(installation.path("pgbench")), args }
    }
}

impl Driver for Pgbench<'_> {
    const WORKLOADS: &'static [SqlWorkload] =
        &[SqlWorkload::SelectOnly, SqlWorkload::SimpleUpdate, SqlWorkload::TpcbLike, SqlWorkload::TpcbOneClient];
    type Totals = Totals;

    async fn initialize(&self, database: &Database) -> Result<(), BenchError> {
        let (scale, url) = (self.args.scale, connection_url(&database.addresses[0]));
        self.program.output(["--initialize", "--quiet", &format!("--scale={scale}"), &url], LOAD_TIMEOUT).await?;
        database.split("pgbench_accounts", scale * ACCOUNTS_PER_BRANCH, self.args.ranges).await
    }

    async fn run(&self, database: &Database, load: Load) -> Result<Summary, BenchError> {
        let script = if load.workload == SqlWorkload::TpcbOneClient { SqlWorkload::TpcbLike } else { load.workload };
        let arguments = |address: &str, share: Load| {
            vec![
                format!("--builtin={}", script.name()),
                format!("--client={}", share.clients),
                format!("--time={}", share.duration.as_secs()),
                format!("--protocol={}", self.args.protocol.name()),
                format!("--max-tries={}", self.args.max_tries),
                format!("--random-seed={}", share.seed),
                // Otherwise each process would empty the history, which the check needs.
                "--no-vacuum".to_owned(),
                share.url(address),
            ]
        };
        load.run_processes(&self.program, &database.addresses, arguments, parse).await
    }

    async fn totals(&self, database: &Database) -> Result<Totals, BenchError> {
        Totals::read(database).await
    }

    async fn check(
        &self,
        database: &Database,
        before: Totals,
        workload: SqlWorkload,
        transactions: u64,
    ) -> Result<Option<String>, BenchError> {
        let actual = Totals::read(database).await?;
        let expected = before.after(workload, transactions, actual.deltas - before.deltas);
        Ok((actual != expected).then(|| format!("the tables have {actual:?} instead of {expected:?}")))
    }
}

/// Parses the standard output of pgbench 15 or later. Returns `None` if a figure is missing.
fn parse(output: &str) -> Option<Summary> {
    Some(Summary {
        transactions: figure(output, "number of transactions actually processed:")?,
        failures: figure(output, "number of failed transactions:")?,
        // With `--max-tries=1`, pgbench omits this line.
        retries: figure(output, "total number of retries:").unwrap_or(0),
        tps: figure(output, "tps =")?,
        latency_ms: figure(output, "latency average =")?,
    })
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
        assert_eq!(parse(REPORT), Some(SUMMARY));
        assert_eq!(parse(&report_without("retrie")), Some(Summary { retries: 0, ..SUMMARY }));
    }

    #[test]
    fn incomplete_report_is_rejected() {
        for word in ["processed", "failed", "latency", "tps"] {
            assert_eq!(parse(&report_without(word)), None, "without {word}");
        }
    }
}
