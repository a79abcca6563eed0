//! The arguments of `flotilla init`, `settings`, `version`, `jobs` and `events`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::Common;

/// The arguments of `flotilla init`.
#[derive(Debug, Clone, Args)]
pub struct Init {
    #[command(flatten)]
    pub common: Common,
    /// Give a cluster setting a value from the start, for example range.max_size=64MiB. May be repeated.
    #[arg(long = "set", value_name = "NAME=VALUE", value_parser = parse_assignment)]
    pub settings: Vec<(String, String)>,
}

fn parse_assignment(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE, for example gc.ttl=25h")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// The arguments of `flotilla version`.
#[derive(Debug, Clone, Args)]
pub struct Version {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: VersionCommand,
}

/// The subcommands of `flotilla version`.
#[derive(Debug, Clone, Copy, Subcommand)]
pub enum VersionCommand {
    /// Show the cluster version, and the versions that each node's binary supports.
    Status,
    /// Finish an upgrade: enable the features and formats of the new binaries. This cannot be undone.
    Finalize,
}

/// The arguments of `flotilla settings`.
#[derive(Debug, Clone, Args)]
pub struct Settings {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: SettingsCommand,
}

/// The subcommands of `flotilla settings`.
#[derive(Debug, Clone, Subcommand)]
pub enum SettingsCommand {
    /// List all settings with their values, defaults and allowed ranges.
    Ls,
    /// Print the value of a setting.
    Get {
        /// The name of the setting, as printed by `flotilla settings ls`.
        name: String,
        /// Also print the default, the type, the allowed range and the meaning.
        #[arg(long)]
        describe: bool,
    },
    /// Change a setting. All nodes apply the change within a few seconds.
    Set {
        /// The name of the setting, as printed by `flotilla settings ls`.
        name: String,
        /// The new value, for example 25h, 64MiB, 8 or false.
        #[arg(allow_negative_numbers = true)]
        value: String,
    },
    /// Give a setting its default value.
    Reset {
        /// The name of the setting, as printed by `flotilla settings ls`.
        name: String,
    },
    /// List the last 200 changes, oldest first.
    History {
        /// List only the changes of this setting.
        name: Option<String>,
    },
}

/// The arguments of `flotilla jobs`.
#[derive(Debug, Clone, Args)]
pub struct Jobs {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: JobsCommand,
}

/// The subcommands of `flotilla jobs`.
#[derive(Debug, Clone, Subcommand)]
pub enum JobsCommand {
    /// List all unfinished jobs and the newest finished ones.
    Ls {
        /// Maximum number of finished jobs, from 0 to 5000.
        #[arg(long, default_value_t = 20, value_name = "COUNT")]
        finished: u32,
    },
    /// Show the details of a job.
    Show {
        /// The job id.
        job: u64,
    },
    /// Stop a job until it is resumed.
    Pause {
        /// The job id.
        job: u64,
    },
    /// Continue a paused job from its last checkpoint.
    Resume {
        /// The job id.
        job: u64,
    },
    /// Stop a job for good. The job then cleans up in the background.
    Cancel {
        /// The job id.
        job: u64,
    },
    /// Show a job's progress until it finishes. Exits with status 1 if it fails or is cancelled.
    Wait {
        /// The job id.
        job: u64,
        /// Give up after this long, with status 2 (for example 30s, 1h). The job continues. Default: no limit.
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        max_wait: Option<Duration>,
    },
}

/// The arguments of `flotilla events`.
#[derive(Debug, Clone, Args)]
pub struct Events {
    #[command(flatten)]
    pub common: Common,
    /// Maximum number of events, from 1 to 5000. The newest ones are listed.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=5000))]
    pub limit: u32,
    /// List only events of this kind, such as job.failed, or of this group of kinds, such as job.
    #[arg(long)]
    pub kind: Option<String>,
    /// List only events that concern this range.
    #[arg(long, value_name = "ID")]
    pub range: Option<u64>,
    /// List only events that this node recorded or that concern it.
    #[arg(long, value_name = "ID")]
    pub node: Option<u64>,
    /// List only events that concern this job.
    #[arg(long, value_name = "ID")]
    pub job: Option<u64>,
    /// List only events that are at most this old (for example 10m, 2h, 7days).
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub since: Option<Duration>,
}
