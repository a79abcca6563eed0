//! Runs sysbench's OLTP scripts on one table, with their default statements and key distribution.

use super::Database;
use super::measurement::{Driver, LOAD_TIMEOUT, Load, Summary, figure};
use crate::args::{SqlWorkload, VersusPostgres as Args};
use crate::cluster::Program;
use crate::cluster::sql::{USER, connection_url};
use crate::error::BenchError;

const TABLE: &str = "sbtest1";

pub(super) struct Sysbench<'a> {
    program: Program,
    args: &'a Args,
}

impl<'a> Sysbench<'a> {
    pub(super) fn new(args: &'a Args) -> Self {
        Self { program: Program::new(&args.sysbench), args }
    }

    /// Returns the options that select the server and the table. libpq accepts a URL as the name of a database.
    fn options(&self, address: &str, url: &str) -> Vec<String> {
        let (host, port) = address.rsplit_once(':').expect("a socket address has a port");
        vec![
            "--db-driver=pgsql".to_owned(),
            format!("--pgsql-host={host}"),
            format!("--pgsql-port={port}"),
            format!("--pgsql-user={USER}"),
            format!("--pgsql-db={url}"),
            format!("--table-size={}", self.args.sysbench_rows),
        ]
    }
}

impl Driver for Sysbench<'_> {
    const WORKLOADS: &'static [SqlWorkload] =
        &[SqlWorkload::SysbenchReadOnly, SqlWorkload::SysbenchReadWrite, SqlWorkload::SysbenchInsert];
    /// The number of rows.
    type Totals = i64;

    async fn initialize(&self, database: &Database) -> Result<(), BenchError> {
        let address = &database.addresses[0];
        let mut arguments = self.options(address, &connection_url(address));
        arguments.extend(["oltp_read_write", "prepare"].map(str::to_owned));
        self.program.output(arguments, LOAD_TIMEOUT).await?;
        database.query(&format!("VACUUM ANALYZE {TABLE}")).await?;
        database.split(TABLE, self.args.sysbench_rows, self.args.ranges).await
    }

    async fn run(&self, database: &Database, load: Load) -> Result<Summary, BenchError> {
        let script = match load.workload {
            SqlWorkload::SysbenchReadOnly => "oltp_read_only",
            SqlWorkload::SysbenchInsert => "oltp_insert",
            _ => "oltp_read_write",
        };
        let arguments = |address: &str, share: Load| {
            let mut arguments = self.options(address, &share.url(address));
            arguments.extend([
                format!("--threads={}", share.clients),
                format!("--time={}", share.duration.as_secs()),
                format!("--rand-seed={}", share.seed),
                script.to_owned(),
                "run".to_owned(),
            ]);
            arguments
        };
        load.run_processes(&self.program, &database.addresses, arguments, parse).await
    }

    async fn totals(&self, database: &Database) -> Result<i64, BenchError> {
        Ok(database.integer(&format!("SELECT count(*) FROM {TABLE}")).await?)
    }

    async fn check(
        &self,
        database: &Database,
        before: i64,
        workload: SqlWorkload,
        transactions: u64,
    ) -> Result<Option<String>, BenchError> {
        // A read-write transaction inserts the key that it has deleted.
        let expected = before + if workload == SqlWorkload::SysbenchInsert { transactions.cast_signed() } else { 0 };
        let actual = self.totals(database).await?;
        Ok((actual != expected).then(|| format!("{TABLE} has {actual} rows instead of {expected}")))
    }
}

/// Parses the standard output of sysbench 1.0. Returns `None` if a figure is missing.
fn parse(output: &str) -> Option<Summary> {
    let transactions: u64 = figure(output, "transactions:")?;
    let seconds: f64 = figure::<String>(output, "total time:")?.strip_suffix('s')?.parse().ok()?;
    Some(Summary {
        transactions,
        // sysbench repeats a transaction after 40001, 40P01 or 23505 until it commits, and exits after other errors.
        failures: 0,
        retries: figure(output, "ignored errors:")?,
        tps: transactions as f64 / seconds,
        latency_ms: figure(output, "avg:")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Part of the output of sysbench 1.0.20.
    const REPORT: &str = "\
SQL statistics:
    queries performed:
        read:                            8148
        total:                           9861
    transactions:                        169    (163.04 per sec.)
    queries:                             9861   (9513.44 per sec.)
    ignored errors:                      413    (398.44 per sec.)

General statistics:
    total time:                          1.0342s
    total number of events:              169

Latency (ms):
         min:                                    1.56
         avg:                                   24.12
";

    #[test]
    fn report_is_parsed_unless_it_is_incomplete() {
        let summary = Summary { transactions: 169, failures: 0, retries: 413, tps: 169.0 / 1.0342, latency_ms: 24.12 };
        assert_eq!(parse(REPORT), Some(summary));
        assert_eq!(parse(&REPORT.replace("ignored", "")), None);
    }
}
