//! Backup and restore (docs/guides/backup.md).
//!
//! The nodes access the storage and the key, not the client. A method that starts a job does so once, however often the
//! request is retried.

use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::v1::backups_client::BackupsClient;
use flotilla_proto::v1::{self, restore_backup_request as wire};
use flotilla_types::{BackupLocation, ClusterVersion, Timestamp, milliseconds};
use tonic::{Request, Response, Status};

use crate::client::Client;
use crate::error::Error;
use crate::request_id::bytes_of;
use crate::scan::Span;
use crate::transport::progress::Channel;
use crate::transport::retry::RetrySafety::{self, Deduplicated, Idempotent};

/// The kind of backup that [`Client::create_backup`] takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupKind {
    /// All data.
    Full,
    /// The changes since the newest backup at the same URL.
    Incremental,
}

/// The optional arguments of [`Client::restore`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RestoreOptions {
    /// The time to restore, or `None` for the newest one. To leave out a write, choose a time more than five seconds
    /// before it was sent: a transaction can commit below the time of its writes.
    pub as_of: Option<Timestamp>,
    /// Whether to leave out the regions of SQL databases and the localities of tables. Otherwise the job fails if the
    /// cluster cannot satisfy them.
    pub without_localities: bool,
    /// Makes the cluster a standby, which keeps applying the continuous backup this far behind the clock, until
    /// [`Client::promote`]. Needs [`RestoreTarget::Cluster`], and no `as_of`.
    pub follow: Option<Duration>,
}

/// The arguments of [`Client::promote`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PromoteOptions {
    /// Whether to go on although the primary has not been demoted. Its later writes are lost, and the caller must have
    /// cut it off from all clients.
    pub force: bool,
    /// The time to which the standby is promoted, or `None` for the newest one. Needs `force`.
    pub as_of: Option<Timestamp>,
    /// Confirms that a forced promotion without `as_of` should apply the changes that a delay has held back.
    pub latest: bool,
    /// Withdraws the pending promotion instead, if there is one. Fails if the standby is already promoting.
    pub cancel: bool,
}

/// The part of a backup that [`Client::restore`] restores.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoreTarget {
    /// All application keys, SQL databases, queues, topics, etcd keyspaces, users and placement policies.
    Cluster,
    /// One SQL table. Names have the form `[[database.]schema.]table`, and are quoted as in SQL.
    Table {
        /// The name that the table had at the time to which it is restored.
        name: String,
        /// The name of the restored table, if it differs.
        new_name: Option<String>,
    },
    /// Several SQL tables of one database, with the foreign keys between them. Each has the two names of `Table`.
    Tables(Vec<(String, Option<String>)>),
    /// One SQL database with all of its objects. Names are quoted as in SQL.
    Database {
        /// The name in the backup.
        name: String,
        /// The name of the restored database, if it differs.
        new_name: Option<String>,
    },
    /// A span of application keys.
    Span(Span),
    /// The application keys that have one prefix, under another.
    RenamedPrefix {
        /// The prefix in the backup.
        prefix: Bytes,
        /// The prefix in the cluster.
        new_prefix: Bytes,
    },
    /// One keyspace of the etcd API, with its leases and its placement policy.
    EtcdKeyspace {
        /// The name in the backup.
        name: String,
        /// The name of the restored keyspace, if it differs.
        new_name: Option<String>,
    },
}

impl From<RestoreTarget> for wire::Target {
    fn from(target: RestoreTarget) -> Self {
        match target {
            RestoreTarget::Cluster => Self::Cluster(wire::Cluster {}),
            RestoreTarget::Table { name, new_name } => Self::Table(wire::Table { name, new_name }),
            RestoreTarget::Tables(names) => Self::Tables(wire::Tables {
                tables: names.into_iter().map(|(name, new_name)| wire::Table { name, new_name }).collect(),
            }),
            RestoreTarget::Database { name, new_name } => Self::Database(wire::Database { name, new_name }),
            RestoreTarget::Span(Span { start, end }) => Self::Span(wire::Span { start, end }),
            RestoreTarget::RenamedPrefix { prefix, new_prefix } => {
                Self::RenamedPrefix(wire::RenamedPrefix { prefix, new_prefix })
            }
            RestoreTarget::EtcdKeyspace { name, new_name } => Self::EtcdKeyspace(wire::EtcdKeyspace { name, new_name }),
        }
    }
}

/// The parameters of [`Client::set_backup_schedule`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScheduleOptions {
    /// Where the backups are stored.
    pub location: BackupLocation,
    /// The time between two backups, from 10 seconds to 90 days.
    pub interval: Duration,
    /// The time between two full backups. The others are incremental. At least `interval`.
    pub full_interval: Duration,
    /// The minimum time for which a backup is kept. At least `interval`.
    pub retention: Duration,
    /// Whether the changes between the backups are written every few seconds. `full_interval` must equal `interval`.
    pub continuous: bool,
}

impl Client {
    /// Starts a backup that includes all writes acknowledged so far. Returns its job, for [`Client::wait_for_job`].
    ///
    /// # Errors
    /// `WRONG_STATE` if the URL belongs to another cluster, or another backup to it has not finished. See also
    /// [`Client::backups`].
    pub async fn create_backup(&self, location: impl Into<BackupLocation>, kind: BackupKind) -> Result<v1::Job, Error> {
        let BackupLocation { url, key_file } = location.into();
        let (id, incremental) = (self.request_id().await?, kind == BackupKind::Incremental);
        let request = v1::CreateBackupRequest { request_id: Some(bytes_of(id)), url, incremental, key_file };
        self.backup_rpc(Deduplicated(id), request, |mut stub, r| async move { stub.create(r).await }).await
    }

    /// Lists the backups at `location`, oldest first, and the intervals that a continuous backup adds.
    ///
    /// # Errors
    /// `INVALID` if the URL is malformed or contains credentials, and `STORAGE_UNAVAILABLE` if the storage cannot be
    /// reached. `WRONG_STATE` if it rejects the access, if the nodes do not share the storage or the key, or if the key
    /// does not fit the backups. See also [`Error`].
    pub async fn backups(&self, location: impl Into<BackupLocation>) -> Result<v1::ListBackupsResponse, Error> {
        let BackupLocation { url, key_file } = location.into();
        let request = v1::ListBackupsRequest { url, key_file };
        self.backup_rpc(Idempotent, request, |mut stub, r| async move { stub.list(r).await }).await
    }

    /// Starts a check of the backups that a restore to `as_of` needs, or of all backups if that is `None`. The job
    /// fails if a file is damaged.
    ///
    /// # Errors
    /// `WRONG_STATE` if there is no such backup. See also [`Client::backups`].
    pub async fn verify_backups(
        &self,
        location: impl Into<BackupLocation>,
        as_of: Option<Timestamp>,
    ) -> Result<v1::Job, Error> {
        let BackupLocation { url, key_file } = location.into();
        let (id, as_of) = (self.request_id().await?, as_of.map(Into::into));
        let request = v1::VerifyBackupsRequest { request_id: Some(bytes_of(id)), url, as_of, key_file };
        self.backup_rpc(Deduplicated(id), request, |mut stub, r| async move { stub.verify(r).await }).await
    }

    /// Starts a restore of `target` as it was at the time that `options` names. The job fails if the destination is not
    /// empty.
    ///
    /// # Errors
    /// `WRONG_STATE` if no backup covers that time. See also [`Client::backups`].
    pub async fn restore(
        &self,
        location: impl Into<BackupLocation>,
        target: RestoreTarget,
        options: RestoreOptions,
    ) -> Result<v1::Job, Error> {
        let RestoreOptions { as_of, without_localities, follow } = options;
        if follow.is_some() || matches!(target, RestoreTarget::Tables(_) | RestoreTarget::Database { .. }) {
            self.require_version(ClusterVersion::V0_2).await?;
        }
        let BackupLocation { url, key_file } = location.into();
        let (id, target, as_of) = (self.request_id().await?, Some(target.into()), as_of.map(Into::into));
        let (request_id, follow_delay_ms) = (Some(bytes_of(id)), follow.map(milliseconds));
        let request =
            v1::RestoreBackupRequest { request_id, url, as_of, target, key_file, without_localities, follow_delay_ms };
        self.backup_rpc(Deduplicated(id), request, |mut stub, r| async move { stub.restore(r).await }).await
    }

    /// Creates or changes a schedule, whose next backup is then due at once. The same options again have no effect.
    ///
    /// # Errors
    /// `INVALID` for a bad name or interval, and `WRONG_STATE` if another cluster or schedule has the URL. See also
    /// [`Client::backups`].
    pub async fn set_backup_schedule(&self, name: &str, options: ScheduleOptions) -> Result<v1::BackupSchedule, Error> {
        if options.continuous {
            self.require_version(ClusterVersion::V0_2).await?;
        }
        let request = v1::SetScheduleRequest {
            name: name.to_owned(),
            url: options.location.url,
            key_file: options.location.key_file,
            interval_ms: milliseconds(options.interval),
            full_interval_ms: milliseconds(options.full_interval),
            retention_ms: milliseconds(options.retention),
            continuous: options.continuous,
        };
        self.backup_rpc(Idempotent, request, |mut stub, r| async move { stub.set_schedule(r).await }).await
    }

    /// Deletes a schedule but not its backups, and returns whether it existed.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete_backup_schedule(&self, name: &str) -> Result<bool, Error> {
        let request = v1::DeleteScheduleRequest { name: name.to_owned() };
        let response = self.backup_rpc(Idempotent, request, |mut stub, r| async move { stub.delete_schedule(r).await });
        Ok(response.await?.deleted)
    }

    /// Lists the schedules, sorted by name.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn backup_schedules(&self) -> Result<Vec<v1::BackupSchedule>, Error> {
        let request = v1::SchedulesRequest {};
        Ok(self.backup_rpc(Idempotent, request, |mut stub, r| async move { stub.schedules(r).await }).await?.schedules)
    }

    /// Describes this cluster's role as a standby, or returns `None` if it is an ordinary cluster.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn standby(&self) -> Result<Option<v1::Standby>, Error> {
        let request = v1::GetStandbyRequest {};
        Ok(self.backup_rpc(Idempotent, request, |mut stub, r| async move { stub.get_standby(r).await }).await?.standby)
    }

    /// Makes a standby an ordinary cluster, with the state of one timestamp. Its job succeeds once it is.
    ///
    /// # Errors
    /// `WRONG_STATE` before the first load is complete, for a time that the standby cannot reach, and without `force`
    /// unless the primary was demoted. See also [`Client::backups`].
    pub async fn promote(&self, options: PromoteOptions) -> Result<v1::Standby, Error> {
        let PromoteOptions { force, as_of, latest, cancel } = options;
        let request = v1::PromoteRequest { force, as_of: as_of.map(Into::into), latest, cancel };
        self.backup_rpc(Idempotent, request, |mut stub, r| async move { stub.promote(r).await }).await
    }

    /// Makes this cluster reject writes, for a switch to its standby. The progress of the job reaches 1 when the
    /// continuous backups have all changes. The job never finishes; cancel it to accept writes again.
    ///
    /// # Errors
    /// `WRONG_STATE` if there is no continuous backup, or a restore is running. See also [`Error`].
    pub async fn demote(&self) -> Result<v1::Job, Error> {
        self.require_version(ClusterVersion::V0_2).await?;
        self.backup_rpc(Idempotent, v1::DemoteRequest {}, |mut stub, r| async move { stub.demote(r).await }).await
    }

    /// Newer nodes check this too. But a request may reach an older one, which would ignore the new fields, and for
    /// example create an ordinary schedule instead of a continuous one.
    async fn require_version(&self, version: ClusterVersion) -> Result<(), Error> {
        let active = ClusterVersion(self.version_status().await?.version);
        active.require(version).map_err(|message| self.invalid_request(&message))
    }

    /// Calls an RPC of the Backups service with retries.
    async fn backup_rpc<M, T, F, Fut>(&self, safety: RetrySafety, message: M, method: F) -> Result<T, Error>
    where
        M: Clone + Sync,
        F: Fn(BackupsClient<Channel>, Request<M>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<T>, Status>> + Send,
        T: Send + 'static,
    {
        let bytes_max = self.shared.options.message_bytes_max;
        let stub = |channel| BackupsClient::new(channel).max_decoding_message_size(bytes_max);
        self.administer(safety, message, |channel, request| method(stub(channel), request)).await
    }
}
