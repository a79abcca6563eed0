//! Command-line arguments. clap uses the doc comments as `--help` text.

#![allow(missing_docs, reason = "flattened arguments and subcommands are documented on their types")]

mod backup;
mod cert;
mod coordination;
mod etcd;
mod messaging;
mod node;
mod placement;
mod recover;
mod system;
mod users;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use flotilla_client::Discovery;
use flotilla_client::args::SecurityArgs;
use flotilla_types::{RequestId, Timestamp};

pub(crate) use self::backup::*;
pub use self::cert::*;
pub(crate) use self::coordination::*;
pub(crate) use self::etcd::*;
pub(crate) use self::messaging::*;
pub(crate) use self::node::*;
pub(crate) use self::placement::*;
pub(crate) use self::recover::*;
pub(crate) use self::system::*;
pub(crate) use self::users::*;

/// The subcommands that operate on a running cluster.
#[derive(Debug, Clone, Subcommand)]
pub enum Command {
    /// Read, write, import and export keys.
    Kv(Kv),
    /// Print the changes of keys or of a SQL table as they commit.
    Watch(Watch),
    /// Hold a lock while a command runs, or until interrupted.
    ///
    /// The command gets the fence NAME@TOKEN in FLOTILLA_FENCE, and is stopped if the lock may have been lost. Exits
    /// with the command's status, or with status 1 if the wait for the lock ends first.
    Lock(Lock),
    /// Become the leader of an election, or print its leader.
    ///
    /// With VALUE, works like `flotilla lock`. Without it, exits with status 1 if there is no leader.
    Elect(Elect),
    /// Add tasks to a work queue, and process them.
    Queue(Queue),
    /// Publish messages, and receive them through durable subscriptions.
    Topic(Topic),
    /// Join a group of live members, and list them.
    Group(Group),
    /// Make processes wait for a condition or for each other.
    Barrier(Barrier),
    /// List, drop and import the keyspaces of the etcd API.
    Etcd(Etcd),
    /// List, drain and decommission nodes.
    Node(Node),
    /// List, split and move ranges.
    Range(Range),
    /// Inspect the placement of replicas and leaders, and predict the effect of failures.
    Placement(Placement),
    /// Choose how many replicas keys have, and where their replicas and leaders are.
    Policy(Policy),
    /// Inspect open transactions.
    Txn(Txn),
    /// Take, list, verify and schedule backups.
    Backup(Backup),
    /// Restore a cluster, a SQL database, tables, an etcd keyspace or a span of keys from a backup.
    ///
    /// Never overwrites data: the destination must be empty. Exits with status 1 if the job fails.
    Restore(Restore),
    /// Show the state of a standby cluster, and switch over to it.
    Standby(Standby),
    /// Protect old versions from garbage collection, for exports and long-running reads.
    Protection(Protection),
    /// Create, list and remove users, and set their passwords.
    User(User),
    /// Create, list and remove roles, and manage their members.
    Role(Role),
    /// Give a user or role access to keys.
    Grant(Grant),
    /// Take access to keys away from a user or role.
    ///
    /// Exits with status 1 if it has no direct grant on any of them.
    Revoke(Revoke),
    /// Replace the key that signs the tokens of password logins.
    Token(Token),
    /// Show and change the cluster settings.
    Settings(Settings),
    /// Show the cluster version, and finalize an upgrade. For the release of this binary, use --version.
    Version(Version),
    /// List, pause, resume and cancel long-running operations.
    Jobs(Jobs),
    /// List what has happened in the cluster, oldest first.
    Events(Events),
    /// Make ranges available again after most of their replicas are lost for good. May lose acknowledged writes.
    Recover(Recover),
    /// Run diagnostics.
    Debug(Debug),
    /// Initialize a new cluster through one of its nodes. Succeeds without a change if the cluster exists.
    ///
    /// Waits up to --timeout for the first --host, and for all nodes in its --join.
    Init(Init),
    /// Check whether the node or gateway at --host is ready. Exits with status 1 if it is not.
    ///
    /// Reports the same state as /readyz. Needs no credentials other than ca.crt.
    Ready(Ready),
    /// Show a summary of the cluster, as seen by one node.
    Status(Status),
}

/// Connection and output options. They may appear at any position after the command name.
#[derive(Debug, Clone, Args)]
pub struct Common {
    /// Client addresses of one or more nodes or gateways, as comma-separated host:port pairs.
    #[arg(long, env = "FLOTILLA_HOST", global = true, value_delimiter = ',', default_value = "127.0.0.1:26257")]
    pub host: Vec<String>,
    /// Whether to connect to nodes other than those in --host. Only some commands need to.
    #[arg(long, env = "FLOTILLA_DISCOVERY", global = true, value_enum, default_value_t, value_name = "WHEN")]
    pub discovery: Discovery,
    /// Print JSON, one document per line, instead of text.
    #[arg(long, global = true)]
    pub json: bool,
    /// Timeout for each request, including retries (for example 500ms, 30s, 2m). Default: 30s, extended while data is
    /// moving.
    #[arg(long, global = true, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub timeout: Option<Duration>,
    #[command(flatten)]
    pub security: SecurityArgs,
}

impl Common {
    /// Returns `--timeout` or its default.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(Duration::from_secs(30))
    }
}

/// The encoding of keys and values in arguments and output. The default is plain text.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct Encoding {
    /// Read and print keys and values as hexadecimal.
    #[arg(long, global = true, conflicts_with = "base64")]
    pub hex: bool,
    /// Read and print keys and values as base64.
    #[arg(long, global = true)]
    pub base64: bool,
}

/// The arguments of `flotilla kv`.
#[derive(Debug, Clone, Args)]
pub struct Kv {
    #[command(flatten)]
    pub common: Common,
    #[command(flatten)]
    pub encoding: Encoding,
    #[command(flatten)]
    pub fences: FenceArgs,
    #[command(subcommand)]
    pub command: KvCommand,
}

/// The subcommands of `flotilla kv`.
#[derive(Debug, Clone, Subcommand)]
pub enum KvCommand {
    /// Print the value of a key. Exits with status 1 if the key does not exist.
    Get {
        /// The key to read.
        key: String,
        /// Read at this timestamp, in the format that other commands print. Default: now.
        #[arg(long, value_name = "TIMESTAMP")]
        at: Option<Timestamp>,
    },
    /// Write a value.
    Put {
        /// The key to write.
        key: String,
        /// The value to write, or `-` to read raw bytes from standard input.
        value: String,
    },
    /// Delete a key, or with --to a span of keys.
    Del {
        /// The key to delete, or the inclusive start of the span.
        key: String,
        /// Delete all keys up to, but excluding, this one. Not atomic; safe to repeat after an error.
        #[arg(long, value_name = "KEY")]
        to: Option<String>,
    },
    /// Print keys and values in key order.
    Scan {
        #[command(flatten)]
        span: SpanArgs,
        /// Print in descending key order.
        #[arg(long)]
        reverse: bool,
        /// Maximum number of rows; 0 for no limit. Default: print 100, and exit with status 1 if there are more.
        #[arg(long)]
        limit: Option<u64>,
        /// Read at this timestamp, in the format that other commands print. Default: now.
        #[arg(long, value_name = "TIMESTAMP")]
        at: Option<Timestamp>,
    },
    /// Compare and swap: write a key only if it has the expected value. Exits with status 1 on a mismatch.
    Cas {
        /// The key to compare and write.
        key: String,
        /// The expected value. If omitted, the key must not exist.
        #[arg(long, value_name = "VALUE")]
        expect: Option<String>,
        /// The new value. If omitted, the key is deleted.
        #[arg(long, value_name = "VALUE")]
        set: Option<String>,
    },
    /// Import rows from a JSON Lines or CSV file. Safe to repeat or resume after an error.
    Import(Import),
    /// Export a consistent snapshot of a span to a file or to standard output.
    Export(Export),
}

/// The options that select a span of keys.
#[derive(Debug, Clone, Args)]
pub struct SpanArgs {
    /// Inclusive start key. Default: the first key.
    #[arg(long, value_name = "KEY")]
    pub from: Option<String>,
    /// Exclusive end key. Default: no upper bound.
    #[arg(long, value_name = "KEY")]
    pub to: Option<String>,
    /// Select all keys with this prefix.
    #[arg(long, value_name = "KEY", conflicts_with_all = ["from", "to"])]
    pub prefix: Option<String>,
}

/// The file format for import and export.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// JSON Lines: one {"key": …, "value": …} object per line.
    Jsonl,
    /// CSV with the header line key,value.
    Csv,
}

/// The arguments of `flotilla kv import`.
#[derive(Debug, Clone, Args)]
pub struct Import {
    /// The input file, or `-` for standard input.
    pub file: PathBuf,
    /// File format. Default: csv if the file name ends in .csv, otherwise jsonl.
    #[arg(long)]
    pub format: Option<Format>,
    /// Maximum number of concurrent writes, from 1 to 4096.
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u16).range(1..=4096))]
    pub in_flight: u16,
    /// Start at this line of the file. A failed import prints the line to resume from.
    #[arg(long, default_value_t = 1, value_name = "LINE")]
    pub from_line: u64,
    /// Report and skip invalid lines instead of stopping. Exits with status 1 if any were skipped.
    #[arg(long)]
    pub skip_bad_lines: bool,
}

/// The arguments of `flotilla kv export`.
#[derive(Debug, Clone, Args)]
pub struct Export {
    /// The output file, or `-` for standard output.
    #[arg(default_value = "-")]
    pub file: PathBuf,
    #[command(flatten)]
    pub span: SpanArgs,
    /// File format. Default: csv if the file name ends in .csv, otherwise jsonl.
    #[arg(long)]
    pub format: Option<Format>,
    /// Export the data as of this timestamp. Default: now.
    #[arg(long, value_name = "TIMESTAMP")]
    pub at: Option<Timestamp>,
}

/// How long a split lasts, or `None` if it never expires. Without the alias, clap would treat the option as absent.
type SplitLifetime = Option<Duration>;

fn parse_split_lifetime(text: &str) -> Result<SplitLifetime, humantime::DurationError> {
    (text != "never").then(|| humantime::parse_duration(text)).transpose()
}

/// The arguments of `flotilla range`.
#[derive(Debug, Clone, Args)]
pub struct Range {
    #[command(flatten)]
    pub common: Common,
    #[command(flatten)]
    pub encoding: Encoding,
    #[command(subcommand)]
    pub command: RangeCommand,
}

/// The subcommands of `flotilla range`.
#[derive(Debug, Clone, Subcommand)]
pub enum RangeCommand {
    /// List the ranges in key order.
    Ls {
        /// List only ranges that contain application keys.
        #[arg(long)]
        user_keys: bool,
        /// List only the ranges of this etcd keyspace.
        #[arg(long, value_name = "KEYSPACE", conflicts_with = "user_keys")]
        etcd: Option<String>,
        /// Maximum number of ranges; 0 for no limit.
        #[arg(long, default_value_t = 0)]
        limit: u64,
    },
    /// List the busiest ranges, and the ranges that a split would not help, with the reason.
    Hot {
        /// Maximum number of ranges, from 1 to 1000.
        #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=1000))]
        limit: u64,
    },
    /// Split a range at a key, or with --count divide a span into ranges, usually before a bulk load.
    ///
    /// Ranges also split by themselves when they grow large or busy, and merge when they are small and cold. The
    /// ranges of a manual split stay apart until `flotilla range unsplit` or `flotilla range merge`, or for the time
    /// given with --for.
    Split {
        /// The split key, which becomes the start key of the right-hand range.
        #[arg(required_unless_present = "count", conflicts_with_all = ["count", "from", "to", "prefix", "alphabet"])]
        key: Option<String>,
        /// Split this etcd keyspace. KEY is then one of its rows: data/key/ or data/value/, followed by an etcd key.
        #[arg(long, value_name = "KEYSPACE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        #[arg(conflicts_with_all = ["count", "from", "to", "prefix"])]
        etcd: Option<String>,
        #[command(flatten)]
        span: SpanArgs,
        /// Divide the span into this many ranges of equal width, from 2 to 10000.
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(2..=10_000))]
        count: Option<u16>,
        /// With --count: the characters of which the keys consist after their common prefix.
        #[arg(long, default_value = "bytes")]
        alphabet: Alphabet,
        /// Then spread the new ranges over the cluster, and wait until that is done.
        #[arg(long)]
        scatter: bool,
        /// Time after which the ranges may be merged again (for example 1h, 7days), or never.
        #[arg(long = "for", value_name = "TIME", default_value = "never", value_parser = parse_split_lifetime)]
        lifetime: SplitLifetime,
    },
    /// End the manual split at a key, or all in a span, so that the ranges are merged once they are small and cold.
    ///
    /// The splits at both ends of a span are included, as `flotilla range split --count` creates them.
    Unsplit {
        /// The key of one split.
        #[arg(conflicts_with_all = ["from", "to", "prefix"])]
        key: Option<String>,
        /// End a split of this etcd keyspace. KEY is then one of its rows, as for `flotilla range split`.
        #[arg(long, value_name = "KEYSPACE", requires = "key", conflicts_with_all = ["from", "to", "prefix"])]
        etcd: Option<String>,
        #[command(flatten)]
        span: SpanArgs,
    },
    /// Merge a range with its right neighbour now, whatever their size and even across a manual split.
    ///
    /// The neighbour's replicas first move to the stores of the range. The placement driver splits the result again if
    /// it is too large or too busy. All replicas of both ranges must be live.
    ///
    /// The default of --timeout is 10 minutes. A merge that has timed out may still happen: check with `range ls`
    /// before you repeat it, or it may merge the next neighbour.
    Merge {
        /// The id of the left range, which the merged range keeps.
        range: u64,
    },
    /// Spread the replicas and leaders of a span's ranges over the cluster, and wait until that is done.
    Scatter {
        #[command(flatten)]
        span: SpanArgs,
        /// Select all ranges of this etcd keyspace. Its sequencer moves with the leader of its log.
        #[arg(long, value_name = "KEYSPACE", conflicts_with_all = ["from", "to", "prefix"])]
        etcd: Option<String>,
    },
    /// Transfer a range's Raft leadership and lease to another replica.
    ///
    /// The placement driver may move the leader again. To prevent that, pin it with `flotilla policy set`, or turn off
    /// the setting placement.balance_leaders.
    Transfer {
        /// The range id.
        range: u64,
        /// The id of the store whose replica becomes the leader.
        #[arg(long, value_name = "STORE")]
        to: u64,
    },
    /// Move a range's replicas to the given stores, and wait until the change is complete.
    ///
    /// The placement driver undoes a change that violates the range's policy (see `flotilla policy`). It may also move
    /// the replicas for balance, unless the setting placement.balance_replicas is off.
    Replicas {
        /// The range id.
        range: u64,
        /// Comma-separated ids of the stores for voting replicas.
        #[arg(long, value_delimiter = ',', required = true, value_name = "STORES")]
        voters: Vec<u64>,
        /// Comma-separated ids of the stores for learners (non-voting replicas). Default: none.
        #[arg(long, value_delimiter = ',', value_name = "STORES")]
        learners: Vec<u64>,
    },
}

/// The arguments of `flotilla txn`.
#[derive(Debug, Clone, Args)]
pub struct Txn {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: TxnCommand,
}

/// The subcommands of `flotilla txn`.
#[derive(Debug, Clone, Subcommand)]
pub enum TxnCommand {
    /// List the open transactions of all nodes and gateways, oldest first, with their sessions and the locks that they
    /// wait for. Exits with status 1 if the list is incomplete.
    Ls {
        /// List only transactions that the node with this id coordinates; 0 for gateways. Default: all nodes.
        #[arg(long)]
        node: Option<u64>,
        /// Maximum number of transactions in the cluster, up to 10,000; 0 for 1,000.
        #[arg(long, default_value_t = 0)]
        limit: u64,
    },
}

/// The arguments of `flotilla protection`.
#[derive(Debug, Clone, Args)]
pub struct Protection {
    #[command(flatten)]
    pub common: Common,
    #[command(flatten)]
    pub encoding: Encoding,
    #[command(subcommand)]
    pub command: ProtectionCommand,
}

/// The subcommands of `flotilla protection`.
#[derive(Debug, Clone, Subcommand)]
pub enum ProtectionCommand {
    /// List the protections.
    Ls,
    /// Protect a timestamp. Until the protection ends, reads with --at can use the printed timestamp.
    Add {
        /// Time until the protection expires unless it is renewed (for example 12h, 7days).
        #[arg(long = "for", value_name = "TIME", value_parser = humantime::parse_duration)]
        lifetime: Duration,
        #[command(flatten)]
        span: SpanArgs,
        /// The timestamp to protect. Default: now.
        #[arg(long, value_name = "TIMESTAMP")]
        at: Option<Timestamp>,
        /// Free-form description of the protection's owner and purpose.
        #[arg(long, default_value = "")]
        owner: String,
    },
    /// Extend the lifetime of a protection.
    Renew {
        /// The protection id, as printed by `flotilla protection ls`.
        id: RequestId,
        /// New time until expiration, counted from now (for example 12h, 7days).
        #[arg(long = "for", value_name = "TIME", value_parser = humantime::parse_duration)]
        lifetime: Duration,
    },
    /// Release a protection, so that its versions can be garbage-collected. Exits with status 1 if it does not exist.
    Release {
        /// The protection id, as printed by `flotilla protection ls`.
        id: RequestId,
    },
}

/// The arguments of `flotilla debug`.
#[derive(Debug, Clone, Args)]
pub struct Debug {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: DebugCommand,
}

/// The subcommands of `flotilla debug`.
#[derive(Debug, Clone, Subcommand)]
pub enum DebugCommand {
    /// Check that the replicas of each range hold identical data.
    ///
    /// All replicas hash their state at the same Raft log index. Prints one line per replica: range, replica, store,
    /// applied index, hash and number of key-value pairs. Exits with status 1 if replicas differ or do not respond.
    Checksum {
        /// The id of the range to check. Default: all ranges.
        #[arg(long)]
        range: Option<u64>,
    },
    /// Collect redacted diagnostics from the cluster and from every node into a zip archive.
    ///
    /// Works without a quorum. Each request gets 10s unless --timeout is given. Exits with status 1 if the archive was
    /// written but some requests failed.
    Zip(DebugZip),
}

/// The arguments of `flotilla debug zip`.
#[derive(Debug, Clone, Args)]
pub struct DebugZip {
    /// The archive to create. It must not exist.
    pub file: PathBuf,
    /// Include keys, the names of users and SQL objects, and messages that may quote them.
    #[arg(long)]
    pub unredacted: bool,
}

impl Command {
    /// The options that all commands share.
    #[must_use]
    pub const fn common(&self) -> &Common {
        match self {
            Self::Kv(kv) => &kv.common,
            Self::Recover(recover) => &recover.common,
            Self::Watch(watch) => &watch.common,
            Self::Lock(lock) => &lock.common,
            Self::Elect(elect) => &elect.common,
            Self::Queue(queue) => &queue.common,
            Self::Topic(topic) => &topic.common,
            Self::Group(group) => &group.common,
            Self::Barrier(barrier) => &barrier.common,
            Self::Etcd(etcd) => &etcd.common,
            Self::Node(node) => &node.common,
            Self::Range(range) => &range.common,
            Self::Placement(placement) => &placement.common,
            Self::Policy(policy) => &policy.common,
            Self::Txn(txn) => &txn.common,
            Self::Backup(backup) => &backup.common,
            Self::Restore(restore) => &restore.common,
            Self::Standby(standby) => &standby.common,
            Self::Protection(protection) => &protection.common,
            Self::Debug(debug) => &debug.common,
            Self::Settings(settings) => &settings.common,
            Self::User(user) => &user.common,
            Self::Role(role) => &role.common,
            Self::Grant(grant) => &grant.common,
            Self::Revoke(revoke) => &revoke.common,
            Self::Token(token) => &token.common,
            Self::Version(version) => &version.common,
            Self::Jobs(jobs) => &jobs.common,
            Self::Events(events) => &events.common,
            Self::Init(init) => &init.common,
            Self::Ready(ready) => &ready.common,
            Self::Status(status) => &status.common,
        }
    }
}
