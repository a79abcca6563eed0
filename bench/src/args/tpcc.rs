//! Options of `flotilla-bench tpcc`.

use std::time::Duration;

use clap::{Args, Subcommand};
use flotilla_client::args::SecurityArgs;
use serde::Serialize;

use super::common::Options;
use super::workload::IsolationArg;

/// The subcommands of `flotilla-bench tpcc`.
#[derive(Debug, Subcommand)]
pub(crate) enum Tpcc {
    /// Create the nine tables in the schema tpcc, and load their initial rows.
    Load(TpccLoad),
    /// Run the five transactions on a loaded database, report tpmC, and check the consistency conditions.
    #[command(mut_arg("url", |url| url.required(true)))]
    Run(Box<Options<TpccRun>>),
    /// Check the twelve consistency conditions. Transactions may run meanwhile.
    Check(SqlArgs),
}

/// How `tpcc load` and `tpcc check` connect.
#[derive(Debug, Clone, Args)]
pub(crate) struct SqlArgs {
    /// URL of Flotilla's SQL port or of PostgreSQL, such as postgresql://root@127.0.0.1:5432/flotilla. Repeat the
    /// option for each node.
    #[arg(long, required = true)]
    pub(crate) url: Vec<String>,
    #[command(flatten)]
    pub(crate) security: SecurityArgs,
    /// Timeout of one transaction or query, including retries.
    #[arg(long, default_value = "10m", value_parser = humantime::parse_duration)]
    pub(crate) timeout: Duration,
}

/// Options of `flotilla-bench tpcc load`.
#[derive(Debug, Clone, Args)]
pub(crate) struct TpccLoad {
    #[command(flatten)]
    pub(crate) sql: SqlArgs,
    /// Number of warehouses. Each has about 500,000 rows.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(i32).range(1..=100_000))]
    pub(crate) warehouses: i32,
    /// Number of items. Values below the standard's are meant for tests.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(i32).range(1..=100_000))]
    pub(crate) items: i32,
    /// Number of customers, and of initial orders, per district. Values below the standard's are meant for tests.
    #[arg(long, default_value_t = 3_000, value_parser = clap::value_parser!(i32).range(1..=3_000))]
    pub(crate) customers: i32,
    /// First drop the schema tpcc with all its tables, if it exists.
    #[arg(long)]
    pub(crate) drop: bool,
    /// Number of concurrent transactions.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    pub(crate) clients: u16,
    /// Random seed. The same seed generates the same rows, except for timestamps and the keys of the history.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
}

/// Options of `flotilla-bench tpcc run`.
#[derive(Debug, Clone, Args, Serialize)]
pub(crate) struct TpccRun {
    /// Number of warehouses to use. Clients are assigned to them round-robin. Default: all that were loaded.
    #[arg(long, value_parser = clap::value_parser!(i32).range(1..))]
    pub(crate) warehouses: Option<i32>,
    /// Isolation level of the transactions.
    #[arg(long, value_enum, default_value_t = IsolationArg::Serializable)]
    pub(crate) isolation: IsolationArg,
    /// Wait for the standard's keying and think times, about 21 s per transaction. The standard also requires ten
    /// clients per warehouse.
    #[arg(long, conflicts_with_all = ["rate", "ramp"])]
    pub(crate) wait: bool,
    /// Do not check the consistency conditions after each run.
    #[arg(long)]
    #[serde(skip)]
    pub(crate) skip_check: bool,
}
