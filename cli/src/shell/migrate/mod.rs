//! `flotilla migrate`, which moves a running PostgreSQL database in, and back again
//! (docs/guides/migrating-from-postgresql.md).
//!
//! ```text
//!  check ─► Copying ─► Indexing ─► Following ─► Switched ─► Reported ─► Finished ─► Returned
//!                                   finish ──┘                            back ──┘
//! ```
//!
//! The command is a client of both servers, so the cluster stores no foreign password. All its state is in the target
//! database (`state`), and each step can be repeated. It can therefore be killed at any moment, and it handles the loss
//! of a connection by repeating the current step on new ones.
//!
//! | module | responsibility |
//! |---|---|
//! | `server` | connections, queries, and which errors are transient |
//! | `source` | the URL of the source, and its tables |
//! | `schema` | notices changes of the source's schema |
//! | `state` | the record of the migration, and which process may change it |
//! | `copy` | the checks before the start, the schema and the initial copy |
//! | `follow` | the replication stream |
//! | `changes` | reduces changes to a few statements |
//! | `switch` | `finish`, `back` and `abort` |
//! | `writes` | stops the writes to either server |
//! | `way_back` | the subscription of PostgreSQL to Flotilla |

mod changes;
mod copy;
mod follow;
mod schema;
mod server;
mod source;
mod state;
mod switch;
mod way_back;
mod writes;

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use tokio::signal::unix::{SignalKind, signal};

use self::server::{Failure, Result, Server, Session};
use self::source::Source;
use self::state::{Phase, Record};
use super::args::ConnectionArgs;
use super::output::{escape, print_stderr};

/// The arguments of `flotilla migrate`.
#[derive(Debug, Clone, Args)]
#[command(mut_args(|arg| arg.global(true)))]
pub struct MigrateArgs {
    /// The PostgreSQL database, as in postgresql://user@host:5432/shop. The password may be in PGPASSWORD.
    #[arg(long, env = "FLOTILLA_MIGRATE_FROM", hide_env_values = true, value_name = "URL")]
    from: Option<String>,
    /// The number of tables that are copied or compared at a time.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=32))]
    jobs: u8,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(subcommand)]
    command: Option<MigrateCommand>,
}

#[derive(Debug, Clone, Subcommand)]
enum MigrateCommand {
    /// Switch to Flotilla: stop the writes to PostgreSQL, apply the last changes, and compare the databases.
    Finish {
        /// Keep PostgreSQL up to date afterwards. It connects to Flotilla with this connection string of an
        /// administrator, and stores it.
        #[arg(long, env = "FLOTILLA_MIGRATE_WAY_BACK", hide_env_values = true, value_name = "CONNINFO")]
        way_back: Option<String>,
        #[command(flatten)]
        switch: SwitchArgs,
    },
    /// Switch back to PostgreSQL, after `finish --way-back`.
    Back(SwitchArgs),
    /// Remove the slots, publications and subscription of a migration. After `finish`, this gives up the way back.
    Abort,
}

#[derive(Debug, Clone, Copy, Args)]
struct SwitchArgs {
    /// Do not compare checksums of the tables. Writes are stopped during that comparison, which reads all rows.
    #[arg(long)]
    skip_checksums: bool,
    /// The switch fails if a step other than the checksums keeps writes stopped for this long.
    #[arg(long, default_value = "60s", value_name = "TIME", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

/// The two servers of a migration.
struct Migration {
    source: Source,
    target: Server,
    jobs: usize,
}

/// Runs `flotilla migrate`, and returns an exit status as [`crate::run`] does.
pub async fn run(args: MigrateArgs) -> ExitCode {
    match execute(&args).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure::TakenOver) if args.command.is_none() => {
            report("another `flotilla migrate` has taken over, in order to follow, to switch or to abort");
            ExitCode::SUCCESS
        }
        Err(failure) => {
            print_stderr(&format!("error: {}", escape(&failure.to_string(), &['\n'])));
            ExitCode::from(failure.status())
        }
    }
}

async fn execute(args: &MigrateArgs) -> Result<()> {
    let url = args.from.as_deref().ok_or_else(|| Failure::new("name the PostgreSQL database with --from URL"))?;
    let source = Source::new(url)?;
    let (mut target, database) = args.connection.target(&source.server.database, server::APPLICATION)?;
    target.config.application_name(server::APPLICATION);
    let migration = Migration { target: Server::new("Flotilla", target, database), source, jobs: args.jobs.into() };
    match &args.command {
        None => interruptible(migration.move_in()).await,
        Some(MigrateCommand::Finish { way_back, switch }) => migration.finish(way_back.as_deref(), *switch).await,
        Some(MigrateCommand::Back(switch)) => migration.back(*switch).await,
        Some(MigrateCommand::Abort) => interruptible(migration.abort()).await,
    }
}

impl Migration {
    async fn move_in(&self) -> Result<()> {
        if !self.has_record().await? {
            self.begin().await?;
        }
        let (record, lock) = self.take_over().await?;
        // From here on, `finish` and `abort` may take over.
        self.source.server.set_fence(None);
        drop(lock);
        record.reject_incomplete_switch()?;
        if record.phase >= Phase::Finished {
            return Err(Failure::new("the migration is finished: see `flotilla migrate back` and `abort`"));
        }
        self.copy_and_follow(record).await.inspect_err(warn_of_slot)
    }

    async fn copy_and_follow(&self, mut record: Record) -> Result<()> {
        if record.phase == Phase::Copying {
            self.copy(&mut record).await?;
        }
        if record.phase == Phase::Indexing {
            self.build_indexes(&mut record).await?;
        }
        let schema = self.original_schema().await?;
        let tables = schema.tables(&self.source).await?;
        report("following the source; run `flotilla migrate finish` to switch");
        tokio::select! {
            result = self.follow(&record, &tables, None) => result.map(drop),
            result = schema.watch(&self.source) => result.map(|never| match never {}),
        }
    }

    /// Makes this process the only one that may change the migration, and undoes what a killed switch has left. No
    /// other process can take over for as long as the returned session exists.
    async fn take_over(&self) -> Result<(Record, Session)> {
        let identity = self.source.identity().await?;
        let lock = self.source.lock().await?;
        let mut record = Record::take_over(&self.target, &identity).await?;
        self.undo_switch(&mut record).await?;
        Ok((record, lock))
    }
}

fn warn_of_slot(failure: &Failure) {
    if !matches!(failure, Failure::TakenOver) {
        report("PostgreSQL keeps its log until you run the command again, or `flotilla migrate abort`");
    }
}

/// Prints a line about the progress.
fn report(line: &str) {
    print_stderr(&escape(line, &[]));
}

/// Runs `work` until it ends, or until the process gets SIGINT or SIGTERM.
async fn interruptible<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let listen = |kind| signal(kind).map_err(|error| Failure::new(format!("cannot handle signals: {error}")));
    let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    tokio::select! {
        result = work => result,
        _ = interrupt.recv() => Err(Failure::Interrupted),
        _ = terminate.recv() => Err(Failure::Interrupted),
    }
}
