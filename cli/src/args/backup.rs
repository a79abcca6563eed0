//! The arguments of `flotilla backup`, `flotilla restore` and `flotilla standby`.

use std::time::{Duration, UNIX_EPOCH};

use clap::{ArgGroup, Args, Subcommand};
use flotilla_client::BackupLocation;
use flotilla_types::Timestamp;

use super::{Common, Encoding, SpanArgs};

/// The options that select what to restore.
const TARGETS: [&str; 7] = ["cluster", "database", "table", "etcd", "prefix", "from", "to"];

// Where the backups are. A doc comment would replace the help of the commands that include these arguments.
#[derive(Debug, Clone, Args)]
pub struct LocationArgs {
    /// An absolute directory that all nodes share, nodelocal://NODE_ID/DIRECTORY for a directory of one node,
    /// s3://BUCKET/PREFIX with the optional parameters endpoint=URL and region=REGION, or for Azure Blob Storage
    /// az://CONTAINER/PREFIX?account=NAME with the optional parameter endpoint=URL.
    pub url: String,
    /// The file on every node that holds the encryption key, as from `openssl rand -hex 32`. Default: no encryption.
    #[arg(long, value_name = "PATH")]
    pub key_file: Option<String>,
}

impl From<LocationArgs> for BackupLocation {
    fn from(LocationArgs { url, key_file }: LocationArgs) -> Self {
        Self { url, key_file }
    }
}

/// The arguments of `flotilla backup`.
#[derive(Debug, Clone, Args)]
pub struct Backup {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: BackupCommand,
}

/// The subcommands of `flotilla backup`.
#[derive(Debug, Clone, Subcommand)]
pub enum BackupCommand {
    /// Back up the cluster, and wait until that is done. Exits with status 1 if the job fails.
    Create {
        #[command(flatten)]
        location: LocationArgs,
        /// Store only the changes since the newest backup at URL.
        #[arg(long)]
        incremental: bool,
        /// Print the job and return without waiting for it.
        #[arg(long)]
        no_wait: bool,
    },
    /// List the backups with the times that they can restore. Exits with status 1 if a manifest is damaged.
    Ls {
        #[command(flatten)]
        location: LocationArgs,
    },
    /// Read and check every file of the backups. Exits with status 1 if one is damaged or missing.
    Verify {
        #[command(flatten)]
        location: LocationArgs,
        /// Check only the backups that `flotilla restore --as-of` needs for this time. Default: all backups.
        #[arg(long, value_name = "WHEN", value_parser = parse_time)]
        as_of: Option<Timestamp>,
        /// Print the job and return without waiting for it.
        #[arg(long)]
        no_wait: bool,
    },
    /// Take backups periodically, and delete the expired ones.
    #[command(subcommand)]
    Schedule(ScheduleCommand),
}

/// The subcommands of `flotilla backup schedule`.
#[derive(Debug, Clone, Subcommand)]
pub enum ScheduleCommand {
    /// Create or change a schedule. Its next backup starts at once.
    Set {
        /// The name of the schedule: letters, digits, '-' and '_'.
        name: String,
        #[command(flatten)]
        location: LocationArgs,
        /// Time between two backups, from 10s to 90d.
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        #[arg(required_unless_present = "continuous")]
        every: Option<Duration>,
        /// Write the changes every few seconds, instead of incremental backups. A standby needs this.
        #[arg(long, conflicts_with = "every")]
        continuous: bool,
        /// Time between two full backups; the others are incremental. Default: 1d, or --every if that is longer.
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        full_every: Option<Duration>,
        /// Minimum time for which a backup is kept (for example 30d).
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        retain: Duration,
    },
    /// List the schedules with their last and next backups.
    Ls,
    /// Remove a schedule, but not its backups. Exits with status 1 if it does not exist.
    Rm {
        /// The name of the schedule.
        name: String,
    },
}

/// The arguments of `flotilla restore`.
#[derive(Debug, Clone, Args)]
#[command(group = ArgGroup::new("target").required(true).multiple(true).args(TARGETS))]
pub struct Restore {
    #[command(flatten)]
    pub location: LocationArgs,
    /// Restore all keys, SQL databases, queues, topics, etcd keyspaces, users and policies into a cluster that has no
    /// data.
    #[arg(long, conflicts_with_all = ["table", "prefix", "from", "to"])]
    pub cluster: bool,
    /// With --cluster, make this cluster a standby: it keeps applying the continuous backup at URL, and serves no data
    /// until `flotilla standby promote`. The command returns when the first load is complete.
    #[arg(long, requires = "cluster")]
    #[arg(conflicts_with_all = ["database", "table", "etcd", "prefix", "from", "to", "as_of", "before"])]
    pub follow: bool,
    /// Keep the standby this far behind the clock, so that it can be promoted to a time before a mistake. Default: 0s.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, requires = "follow")]
    pub delay: Option<Duration>,
    /// Restore one SQL database with all of its objects. The name is quoted as in SQL.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["cluster", "table", "etcd", "prefix", "from", "to"])]
    pub database: Option<String>,
    /// Restore a SQL table. The name may be qualified with its schema and database, and is quoted as in SQL. Repeat the
    /// option for several tables of one database, which then keep the foreign keys between them.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["prefix", "from", "to"])]
    pub table: Vec<String>,
    /// Restore one keyspace of the etcd API, with its leases and its policy. The destination must not exist, or must
    /// never have been written.
    #[arg(long, value_name = "KEYSPACE")]
    #[arg(conflicts_with_all = ["cluster", "table", "prefix", "from", "to", "without_localities"])]
    pub etcd: Option<String>,
    #[command(flatten)]
    pub span: SpanArgs,
    /// The new name for --database, --table or --etcd, or the new prefix for --prefix. With several tables, give one
    /// for each, in the same order.
    #[arg(long, value_name = "NEW", conflicts_with_all = ["cluster", "from", "to"])]
    pub into: Vec<String>,
    /// The time to restore: as in RFC 3339 (2026-03-01T12:00:00Z), as SQL's now() prints it, or a timestamp that
    /// another command printed. Default: the newest time that `flotilla backup ls` shows.
    #[arg(long, value_name = "WHEN", value_parser = parse_time)]
    pub as_of: Option<Timestamp>,
    /// Restore a time just over 5 s before WHEN, which has no write that was sent at or after WHEN. Use it to undo a
    /// mistake: a transaction can commit at an earlier time than that of its statements. Formats as for --as-of.
    #[arg(long, value_name = "WHEN", value_parser = parse_time, conflicts_with = "as_of")]
    pub before: Option<Timestamp>,
    /// Leave out the regions of SQL databases and the localities of tables, for a cluster that lacks those regions.
    /// Rows that were confined to a region can then be stored on any node.
    #[arg(long, conflicts_with_all = ["prefix", "from", "to"])]
    pub without_localities: bool,
    /// Print the job and return without waiting for it.
    #[arg(long)]
    pub no_wait: bool,
    #[command(flatten)]
    pub common: Common,
    #[command(flatten)]
    pub encoding: Encoding,
}

/// The arguments of `flotilla standby`.
#[derive(Debug, Clone, Args)]
pub struct Standby {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: StandbyCommand,
}

/// The subcommands of `flotilla standby`.
#[derive(Debug, Clone, Subcommand)]
pub enum StandbyCommand {
    /// Show how far this standby has followed its primary. Exits with status 1 if the cluster is not a standby.
    Status,
    /// On the primary: reject all writes, and wait until the continuous backup has the last one.
    ///
    /// This is the first step of a switch that loses nothing. To undo it, cancel its job with `flotilla jobs cancel`.
    Demote,
    /// On the standby: serve clients, with the state of one timestamp, which is printed.
    Promote {
        /// Go on although the primary has not been demoted, and lose its last writes. Stop the primary or cut it off
        /// from all clients first, unless this is a drill: nothing else prevents two primaries.
        #[arg(long)]
        force: bool,
        /// The time whose state the cluster gets, as for `flotilla restore`. Default: the newest one.
        #[arg(long, value_name = "WHEN", value_parser = parse_time, requires = "force")]
        as_of: Option<Timestamp>,
        /// Use a time just over 5 s before WHEN, which has no write that was sent at or after WHEN.
        #[arg(long, value_name = "WHEN", value_parser = parse_time, requires = "force", conflicts_with = "as_of")]
        before: Option<Timestamp>,
        /// Apply the changes that --delay has held back, too.
        #[arg(long, conflicts_with_all = ["as_of", "before"])]
        latest: bool,
        /// Withdraw a promotion that has stalled, and pause a standby with a delay. Fails if it is too late. A switch
        /// without --force then needs a new demotion.
        #[arg(long, conflicts_with_all = ["force", "as_of", "before", "latest"])]
        cancel: bool,
    },
}

/// Parses an HLC timestamp or a calendar time. The latter needs a UTC offset: a guess could be wrong by hours.
fn parse_time(text: &str) -> Result<Timestamp, &'static str> {
    let text = text.trim().to_ascii_uppercase();
    text.parse().ok().or_else(|| parse_calendar_time(&text)).ok_or(
        "expected a time with its UTC offset, such as 2026-03-01T12:00:00Z or '2026-03-01 13:00:00.25+01', or a \
         timestamp such as 1772366400.000000000,0",
    )
}

fn parse_calendar_time(text: &str) -> Option<Timestamp> {
    let (date, rest) = text.split_once(['T', ' '])?;
    let (time, zone) = rest.split_at(rest.find(['Z', '+', '-'])?);
    let local = humantime::parse_rfc3339(&format!("{date}T{time}Z")).ok()?.duration_since(UNIX_EPOCH).ok()?;
    let utc = match zone.split_at(1) {
        ("Z", "") => local,
        ("+", offset) => local.checked_sub(parse_offset(offset)?)?,
        ("-", offset) => local + parse_offset(offset)?,
        _ => return None,
    };
    utc.as_nanos().try_into().ok().map(Timestamp::from_wall)
}

/// Parses `HH` or `HH:MM`.
fn parse_offset(text: &str) -> Option<Duration> {
    let (hours, minutes) = text.split_once(':').unwrap_or((text, "00"));
    let field = |digits: &str, limit| digits.parse::<u64>().ok().filter(|n| *n < limit && format!("{n:02}") == digits);
    Some(Duration::from_secs(field(hours, 24)? * 3600 + field(minutes, 60)? * 60))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_formats_give_the_same_time() {
        for text in [
            "1772366400.250000000,0",
            "2026-03-01T12:00:00.250Z",
            "2026-03-01t12:00:00.25z",
            " 2026-03-01 12:00:00.25+00",
            "2026-03-01T17:30:00.25+05:30",
            "2026-02-28 23:00:00.250000-13",
        ] {
            assert_eq!(parse_time(text), Ok(Timestamp::from_wall(1_772_366_400_250_000_000)), "{text}");
        }
    }

    #[test]
    fn incomplete_and_impossible_times_are_rejected() {
        let zones =
            ["", "+", "+1", "-+1", "+24", "+01:60", "Z01", " CET"].map(|zone| format!("2026-03-01 12:00:00{zone}"));
        let others = ["2026-03-01", "2026-02-30T00:00:00Z", "1970-01-01T00:00:00+01", "9999-01-01T00:00:00Z"];
        for text in zones.iter().map(String::as_str).chain(others) {
            assert!(parse_time(text).is_err(), "{text}");
        }
    }
}
