//! The kinds of job and their arguments. They are stored in job records, so they must stay readable.

use std::fmt;
use std::time::Duration;

use flotilla_system::jobs::{Control, Job, JobId, JobState, Jobs, NewJob};
use flotilla_system::records::Transaction;
use flotilla_types::{KeySpan, Timestamp};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::{BackupId, BackupLocation, PrefixRewrite, Result, TableName};

pub(crate) const BACKUP: &str = "backup";
pub(crate) const LOG: &str = "continuous_backup";
pub(crate) const DEMOTE: &str = "demote";
pub(crate) const RESTORE: &str = "restore";
pub(crate) const VERIFY: &str = "verify_backup";

/// The arguments of a job that works on the backups at `location`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Payload<T> {
    pub(crate) location: BackupLocation,
    pub(crate) work: T,
}

pub(crate) fn new_job(
    kind: &str,
    description: String,
    location: &BackupLocation,
    work: impl Serialize,
) -> Result<NewJob> {
    NewJob::new(kind, description, &Payload { location: location.clone(), work })
}

/// Returns the first of `jobs` that is of one of `kinds` and works on `url`.
pub(crate) fn find_job<'a>(jobs: &'a [Job], kinds: &[&str], url: &str) -> Option<&'a Job> {
    let uses_url = |job: &Job| job.payload::<Payload<IgnoredAny>>().is_ok_and(|payload| payload.location.url == url);
    jobs.iter().find(|job| kinds.contains(&job.kind.as_str()) && uses_url(job))
}

/// The kind of backup to take.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum BackupMode {
    Full,
    Incremental,
    /// Incremental if that is possible and the schedule's last full backup is younger than `full_after`.
    Scheduled {
        name: String,
        full_after: Duration,
        /// Whether the schedule is continuous. Its backups are then full, and leave the history to the log.
        #[serde(default)]
        has_log: bool,
    },
}

/// The part of a backup to restore. A restore never overwrites data: its destination must be empty.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreTarget {
    /// All application keys, SQL databases, queues, topics, etcd keyspaces, users and placement policies.
    Cluster,
    /// One SQL table with its indexes, sequences and placement policy.
    Table(TableName),
    /// Several SQL tables of one database, with the foreign keys between them. Needs cluster version 16.
    Tables(Vec<TableName>),
    /// One SQL database with all of its objects. Needs cluster version 16.
    Database {
        /// The name in the backup, quoted as in SQL.
        name: String,
        /// The name of the restored database, if it differs.
        new_name: Option<String>,
    },
    /// A span of application keys.
    Span(KeySpan),
    /// The application keys that have one prefix, under another.
    RenamedPrefix(PrefixRewrite),
    /// One keyspace of the etcd API, with its leases and its placement policy.
    EtcdKeyspace {
        /// The name in the backup.
        name: String,
        /// The name of the restored keyspace, if it differs.
        new_name: Option<String>,
    },
}

impl RestoreTarget {
    /// Returns whether the target can have keys that belong to coordination sessions.
    pub(crate) const fn has_session_keys(&self) -> bool {
        !matches!(self, Self::Table(_) | Self::Tables(_) | Self::Database { .. } | Self::EtcdKeyspace { .. })
    }
}

impl fmt::Display for RestoreTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("the cluster"),
            Self::Table(TableName { name, new_name: None }) => write!(f, "table {name}"),
            Self::Table(TableName { name, new_name: Some(new_name) }) => write!(f, "table {name} into {new_name}"),
            Self::Tables(tables) => write!(f, "{} tables", tables.len()),
            Self::Database { name, new_name: None } => write!(f, "database {name}"),
            Self::Database { name, new_name: Some(new_name) } => write!(f, "database {name} into {new_name}"),
            Self::Span(span) => write!(f, "span {span}"),
            Self::RenamedPrefix(PrefixRewrite { from, to }) => write!(f, "prefix {from} into {to}"),
            Self::EtcdKeyspace { name, new_name: None } => write!(f, "etcd keyspace {name}"),
            Self::EtcdKeyspace { name, new_name: Some(new_name) } => write!(f, "etcd keyspace {name} into {new_name}"),
        }
    }
}

/// The optional arguments of a restore.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RestoreOptions {
    /// The time to restore, or `None` for the newest one.
    pub as_of: Option<Timestamp>,
    /// Whether to leave out the regions of SQL databases and the localities of tables. Otherwise the restore fails if
    /// the cluster cannot satisfy them.
    pub without_localities: bool,
    /// Makes the cluster a standby that stays this far behind the clock. Needs [`RestoreTarget::Cluster`], no `as_of`,
    /// and cluster version 16.
    pub follow: Option<Duration>,
}

/// The arguments of a restore.
#[derive(Serialize, Deserialize)]
pub(crate) struct RestoreWork {
    pub(crate) target: RestoreTarget,
    pub(crate) without_localities: bool,
    /// The id of the collection in which the request found `backup`.
    pub(crate) collection: String,
    /// See [`RestoreOptions::follow`].
    #[serde(default)]
    pub(crate) follow: Option<Duration>,
    /// The backup that covers `as_of`, or from which the log leads there.
    pub(crate) backup: BackupId,
    #[serde(with = "TimestampFields")]
    pub(crate) as_of: Timestamp,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Timestamp")]
struct TimestampFields {
    wall: u64,
    logical: u32,
}

/// The arguments of a verification.
#[derive(Serialize, Deserialize)]
pub(crate) struct VerifyWork {
    /// The id of the collection in which the request found the backups.
    pub(crate) collection: String,
    pub(crate) scope: VerifyScope,
    /// The time up to which the log is checked as well, for [`VerifyScope::Chain`].
    #[serde(default)]
    pub(crate) as_of: Option<Timestamp>,
}

/// The backups to verify.
#[derive(Serialize, Deserialize)]
pub(crate) enum VerifyScope {
    /// This backup, all older ones, and the log.
    UpTo(BackupId),
    /// This backup and those that it builds on.
    Chain(BackupId),
}

/// Resumes the job `id` if it is paused.
pub(crate) async fn resume_in(txn: &Transaction, jobs: &Jobs, id: JobId) -> Result<()> {
    if jobs.unfinished_in(txn).await?.iter().any(|job| job.id == id && job.state == JobState::Paused) {
        jobs.control_in(txn, id, Control::Resume).await?;
    }
    Ok(())
}
