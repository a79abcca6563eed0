//! `flotilla-bench versus postgres`: runs pgbench, sysbench, TPC-C and a join on Flotilla and on replicated PostgreSQL.
//!
//! ```text
//!  each round, each system:  start ─► pgbench ─► sysbench ─► TPC-C ─► load and join ─► stop
//!  each load generator:      load its tables ─► each workload at each isolation level, with a check
//! ```
//!
//! These rules keep the comparison fair:
//!
//! - Only one system runs at a time, so neither pays for the other's vacuums or compactions. Each measurement also
//!   waits until the system has finished the background work of the previous one.
//! - The machine's speed drifts, so the systems are compared within each round, and their order alternates.
//! - Both systems get the same statements, random seeds and isolation level, over TCP without TLS.

mod join;
pub(super) mod large;
mod measurement;
mod outcome;
mod pgbench;
mod sysbench;
mod tpcc;

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use serde::Serialize;

use super::{round_order, version};
use crate::args::{LocalArgs, SqlWorkload, VersusPostgres as Args};
use crate::cluster::postgres::{self, Installation};
use crate::cluster::{self, Servers, sql};
use crate::error::{BenchError, ServerError};
use crate::runner::scrape::total_cpu_with_children;
use crate::target::Session;
use measurement::{Driver, Measurement, measure_all};
use pgbench::Pgbench;
use sysbench::Sysbench;
use tpcc::Tpcc;

/// A system under comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
enum System {
    Postgres,
    Flotilla,
    /// Flotilla with that leader policy.
    FollowLoad,
    /// The build that `--previous` names.
    Previous,
}

impl System {
    /// Returns the systems to measure.
    fn selected(follow_load: bool, previous: bool) -> Vec<Self> {
        let optional = [follow_load.then_some(Self::FollowLoad), previous.then_some(Self::Previous)];
        [Self::Postgres, Self::Flotilla].into_iter().chain(optional.into_iter().flatten()).collect()
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Postgres => postgres::NAME,
            Self::Flotilla => "flotilla",
            Self::FollowLoad => "follow-load",
            Self::Previous => "previous",
        }
    }
}

/// The results of one system in one round.
#[derive(Debug, Serialize)]
struct Results {
    transactions: Vec<Measurement>,
    /// `None` if the join was not selected.
    join: Option<join::Measurement>,
}

/// The results of all systems in one round.
type Round = BTreeMap<System, Results>;

/// Runs the comparison. Returns `false` if a check failed.
pub(super) async fn run(args: &Args) -> Result<bool, BenchError> {
    let installation = Installation::find(args.postgres_bin.as_deref())?;
    let uses_sysbench = Sysbench::WORKLOADS.iter().any(|workload| args.workloads.contains(workload));
    let versions = outcome::Versions {
        postgres: version(&installation.path("postgres"), "--postgres-bin").await?,
        flotilla: version(&args.local.program()?, "--flotilla").await?,
        sysbench: if uses_sysbench { Some(version(&args.sysbench, "--sysbench").await?) } else { None },
    };
    let (environment, rounds) = cluster::with_temp_dir(&args.local, async |dir| {
        let (environment, mut rounds) = (args.local.check_environment(args).await?, Vec::new());
        for round in 0..args.rounds {
            rounds.push(run_round(args, &installation, dir, round).await?);
        }
        Ok((environment, rounds))
    })
    .await?;
    Ok(outcome::publish(args, environment, &versions, &rounds)?)
}

async fn run_round(args: &Args, installation: &Installation, dir: &Path, round: u32) -> Result<Round, BenchError> {
    let (systems, mut all) = (System::selected(args.follow_load.is_some(), args.previous.is_some()), Round::new());
    for system in round_order(&systems, round as usize) {
        note!("round {} of {}: starting {}", round + 1, args.rounds, system.name());
        remove_stores(dir)?;
        let local = args.local.with_program(args.previous.as_ref().filter(|_| system == System::Previous));
        let mut database = Database::start(system, &local, args.clients, installation, dir).await?;
        let results = run_workloads(args, installation, &mut database, round).await;
        // The log of a server that has exited says more than the error of its client.
        database.servers.check_alive()?;
        all.insert(system, results?);
    }
    Ok(all)
}

/// Removes the data that the previous system left in `dir`.
fn remove_stores(dir: &Path) -> std::io::Result<()> {
    let paths = std::fs::read_dir(dir)?.flatten().map(|entry| entry.path());
    paths.filter(|path| path.is_dir()).try_for_each(std::fs::remove_dir_all)
}

async fn run_workloads(
    args: &Args,
    installation: &Installation,
    database: &mut Database,
    round: u32,
) -> Result<Results, BenchError> {
    let mut transactions = measure_all(&Pgbench::new(installation, args), database, args, round).await?;
    transactions.extend(measure_all(&Sysbench::new(args), database, args, round).await?);
    transactions.extend(measure_all(&Tpcc::new(args.warehouses)?, database, args, round).await?);
    let mut results = Results { transactions, join: None };
    if args.workloads.contains(&SqlWorkload::Join) {
        join::load(database, args.join_rows, args.ranges).await?;
        let measurement = join::measure(database).await?;
        note!("  join: {:.3} s", measurement.seconds);
        results.join = Some(measurement);
    }
    Ok(results)
}

/// A running system, with a connection to its first server. Its methods contain all that differs between the systems.
struct Database {
    system: System,
    session: Session,
    servers: Servers,
    /// The addresses among which the clients are divided. PostgreSQL's primary is listed as often as Flotilla has nodes
    /// here, so that both systems share the machine with the same number of client processes.
    addresses: Vec<String>,
}

impl Database {
    /// Starts a system for `clients` clients, which connect to its first server.
    async fn start(
        system: System,
        local: &LocalArgs,
        clients: u32,
        installation: &Installation,
        dir: &Path,
    ) -> Result<Self, BenchError> {
        let servers = match system {
            System::Postgres => installation.start(dir, clients).await?,
            _ => local.start_sql(system.name(), dir).await?,
        };
        if system == System::FollowLoad {
            cluster::follow_load(&servers).await?;
        }
        let addresses: Vec<String> = servers.sql_addresses().into_iter().take(1).collect();
        let session = sql::connect(system.name(), &addresses[0], sql::DATABASE).await?;
        Ok(Self { system, session, servers, addresses })
    }

    /// Runs `statements` as one simple query, and returns all their rows in text format.
    async fn query(&self, statements: &str) -> Result<Vec<Vec<String>>, ServerError> {
        sql::run(self.system.name(), statements, self.session.text_rows(statements)).await
    }

    /// Runs a query that returns one `bigint`.
    async fn integer(&self, query: &str) -> Result<i64, ServerError> {
        sql::run(self.system.name(), query, self.session.integer(query)).await
    }

    /// Runs a `COPY ... FROM STDIN` statement with `lines` as its input. Each line must end with a newline.
    async fn copy(&self, statement: &str, lines: impl Iterator<Item = String>) -> Result<(), ServerError> {
        sql::run(self.system.name(), statement, self.session.copy(statement, lines.map(Bytes::from))).await.map(drop)
    }

    /// Splits a Flotilla table with the primary keys `1..=rows` evenly into `ranges` ranges.
    async fn split(&self, table: &str, rows: u64, ranges: u64) -> Result<(), BenchError> {
        if self.system != System::Postgres && ranges > 1 {
            let keys: Vec<String> = (1..ranges).map(|range| format!("({})", 1 + rows * range / ranges)).collect();
            self.query(&format!("ALTER TABLE {table} SPLIT AT VALUES {}", keys.join(", "))).await?;
        }
        Ok(())
    }

    /// Waits until the system is fully replicated and has finished its background work.
    async fn settle(&mut self) -> Result<(), BenchError> {
        match self.system {
            System::Postgres => {
                postgres::wait_for_quorum(&mut self.servers).await?;
                self.query("CHECKPOINT").await?;
            }
            _ => cluster::wait_until_settled(&mut self.servers).await?,
        }
        cluster::wait_until_idle(&self.servers.args().server_pids).await
    }

    /// Returns the CPU time that the three servers have used so far, in seconds.
    fn cpu_seconds(&self) -> Result<f64, BenchError> {
        Ok(total_cpu_with_children(&self.servers.args().server_pids)?)
    }
}
