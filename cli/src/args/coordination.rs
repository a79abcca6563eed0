//! The arguments of the commands for watches, locks, elections, groups and barriers.

use std::ffi::OsString;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use flotilla_client::{Client, Cursor, Fence};

use super::{Common, Encoding, SpanArgs};

/// The option that makes a command's writes depend on locks.
#[derive(Debug, Clone, Args)]
pub struct FenceArgs {
    /// Write only if this lock is still held with this token. May be repeated.
    #[arg(long, env = "FLOTILLA_FENCE", global = true, value_name = "NAME@TOKEN")]
    pub fence: Vec<Fence>,
}

impl FenceArgs {
    /// Returns a clone of `client` whose writes carry the fences.
    pub(crate) fn apply(&self, client: &Client) -> Client {
        self.fence.iter().fold(client.clone(), |client, fence| client.fenced(fence))
    }
}

/// The options that limit a wait.
#[derive(Debug, Clone, Copy, Args)]
pub struct WaitArgs {
    /// Stop waiting after this time (for example 30s, 5m). Default: no limit.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub max_wait: Option<Duration>,
    /// Do not wait. The same as --max-wait 0s.
    #[arg(long, conflicts_with = "max_wait")]
    pub no_wait: bool,
}

impl WaitArgs {
    pub(crate) fn limit(self) -> Duration {
        if self.no_wait { Duration::ZERO } else { self.max_wait.unwrap_or(Duration::MAX) }
    }
}

/// A command to run, and how to stop it.
#[derive(Debug, Clone, Args)]
pub struct ChildArgs {
    /// If COMMAND has to be stopped: the time between SIGTERM and SIGKILL.
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = humantime::parse_duration)]
    pub kill_after: Duration,
    /// The program to run, and its arguments.
    #[arg(last = true)]
    pub command: Vec<OsString>,
}

/// The options of a command that keeps a session alive.
#[derive(Debug, Clone, Args)]
pub struct SessionArgs {
    /// The time after which the session expires if this process dies or is cut off, from 2s to 24h.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = humantime::parse_duration)]
    pub ttl: Duration,
    #[command(flatten)]
    pub child: ChildArgs,
}

/// The arguments of `flotilla watch`.
#[derive(Debug, Clone, Args)]
#[command(group = ArgGroup::new("target").args(["key", "prefix", "from", "to", "table"]).required(true).multiple(true))]
pub struct Watch {
    /// The key to watch.
    #[arg(conflicts_with_all = ["prefix", "from", "to"])]
    pub key: Option<String>,
    #[command(flatten)]
    pub span: SpanArgs,
    /// Watch this SQL table, and print its changes as JSON lines.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["key", "prefix", "from", "to", "initial", "hex", "base64"])]
    pub table: Option<String>,
    /// The database of --table. Default: flotilla.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["key", "prefix", "from", "to"])]
    pub database: Option<String>,
    /// Start at a cursor that an earlier watch has printed, or after a timestamp. Default: now.
    #[arg(long, value_name = "CURSOR")]
    pub after: Option<Cursor>,
    /// First print the existing rows, and then all changes since. If a restore or a recovery replaces them, print
    /// `reset` and start again.
    #[arg(long, conflicts_with = "after")]
    pub initial: bool,
    /// Also print the value or row that each change replaced.
    #[arg(long)]
    pub previous: bool,
    /// Exit after this many changes. Default: run until interrupted.
    #[arg(long, value_name = "N")]
    pub count: Option<usize>,
    /// Print only changes, and no cursors.
    #[arg(long)]
    pub no_cursors: bool,
    #[command(flatten)]
    pub encoding: Encoding,
    #[command(flatten)]
    pub common: Common,
}

/// The arguments of `flotilla lock`.
#[derive(Debug, Clone, Args)]
pub struct Lock {
    /// The lock's name.
    pub name: String,
    #[command(flatten)]
    pub wait: WaitArgs,
    #[command(flatten)]
    pub session: SessionArgs,
    #[command(flatten)]
    pub common: Common,
}

/// The arguments of `flotilla elect`.
#[derive(Debug, Clone, Args)]
#[command(group = ArgGroup::new("campaign").args(["command", "max_wait", "no_wait"]).multiple(true).requires("value"))]
pub struct Elect {
    /// The election's name. Locks and elections share their names.
    pub name: String,
    /// The value that observers see while this process leads, such as its address. If omitted, print the leader.
    pub value: Option<String>,
    /// Print the leader now and after each change, until interrupted.
    #[arg(long, conflicts_with_all = ["value", "campaign"])]
    pub observe: bool,
    #[command(flatten)]
    pub wait: WaitArgs,
    #[command(flatten)]
    pub session: SessionArgs,
    #[command(flatten)]
    pub common: Common,
}

/// The arguments of `flotilla group`.
#[derive(Debug, Clone, Args)]
pub struct Group {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: GroupCommand,
}

/// The subcommands of `flotilla group`.
#[derive(Debug, Clone, Subcommand)]
pub enum GroupCommand {
    /// Be a member while a command runs, or until interrupted.
    Join {
        /// The group's name.
        group: String,
        /// The member's name, which must be unique within the group.
        member: String,
        /// The member's value, such as its address. Default: empty.
        value: Option<String>,
        #[command(flatten)]
        session: SessionArgs,
    },
    /// List the members.
    Ls {
        /// The group's name.
        group: String,
    },
    /// Print all members on one line, now and after each change, until interrupted.
    Observe {
        /// The group's name.
        group: String,
    },
}

/// The arguments of `flotilla barrier`.
#[derive(Debug, Clone, Args)]
pub struct Barrier {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: BarrierCommand,
}

/// The subcommands of `flotilla barrier`.
#[derive(Debug, Clone, Subcommand)]
pub enum BarrierCommand {
    /// Raise a barrier. Exits with status 1 if it was already raised.
    Raise {
        /// The barrier's name.
        name: String,
    },
    /// Lower a barrier.
    Lower {
        /// The barrier's name.
        name: String,
    },
    /// Wait until a barrier is not raised. Exits with status 1 if the wait ends first.
    Wait {
        /// The barrier's name.
        name: String,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Wait until all participants of a double barrier have entered, run a command, and wait until all have finished.
    ///
    /// Exits with the command's status, or with status 1 if the others do not enter within --max-wait.
    Enter {
        /// The double barrier's name.
        name: String,
        /// The number of participants, from 1 to 4096.
        #[arg(long, value_name = "N")]
        participants: u32,
        #[command(flatten)]
        wait: WaitArgs,
        #[command(flatten)]
        session: SessionArgs,
    },
}
