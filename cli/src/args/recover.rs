//! The arguments of `flotilla recover`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::Common;

/// The arguments of `flotilla recover`.
#[derive(Debug, Clone, Args)]
pub struct Recover {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: RecoverCommand,
}

/// The subcommands of `flotilla recover`.
#[derive(Debug, Clone, Subcommand)]
pub enum RecoverCommand {
    /// Examine the surviving nodes, and show what a recovery would keep and lose. Changes nothing.
    Plan {
        /// The comma-separated ids of the nodes that are lost for good. All other nodes must be running.
        #[arg(long, value_delimiter = ',', value_name = "NODES")]
        remove: Vec<u64>,
        /// Save the plan in this file, which must not exist.
        #[arg(long, short, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Apply a plan, and wait until every range is available and the data is repaired. This cannot be undone.
    ///
    /// All surviving nodes restart by themselves. If the command is interrupted, run it again with the same file.
    Apply {
        /// The file that `flotilla recover plan` has written.
        file: PathBuf,
        /// Do not prompt for confirmation.
        #[arg(long)]
        yes: bool,
        /// Exit with status 1 if the recovery is not complete after this long.
        #[arg(long, value_name = "TIME", default_value = "10m", value_parser = humantime::parse_duration)]
        wait: Duration,
    },
    /// Check that all nodes have applied the plan, that every range is available and that the repair jobs have
    /// succeeded, and list their findings. Exits with status 1 if the recovery is not complete.
    Verify {
        /// Repeat the check until it succeeds, for at most this long (for example 30s, 1h). Default TIME: 10m.
        #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "10m")]
        #[arg(value_parser = humantime::parse_duration)]
        wait: Option<Duration>,
    },
}
