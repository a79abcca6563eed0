//! The requests that operators make. Long operations are only validated here, and run as jobs.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::{FallibleStream, KvError, Router};
use flotilla_system::events::EventLog;
use flotilla_system::jobs::{Job, JobId, JobRunner, Jobs, NewJob};
use flotilla_system::repair::REPAIR_SERVICES;
use flotilla_system::{SystemError, records};
use flotilla_types::{ClusterId, ClusterVersion, KeySpan, Limits, RequestId, Timestamp, keys};

use crate::collection::{Collection, format_time};
use crate::create::BackupJob;
use crate::environment::Environment;
use crate::payload::{BACKUP, BackupMode, RESTORE, RestoreWork, VERIFY, VerifyScope, VerifyWork, find_job, new_job};
use crate::repair::RepairJob;
use crate::restore::RestoreJob;
use crate::verify::VerifyJob;
use crate::{
    BackupConfig, BackupId, BackupLocation, BackupServices, Manifest, RestoreOptions, RestoreTarget, Result, Schedule,
    ScheduleOptions, Schedules, access, etcd, schedule, tasks,
};

const SCHEDULER_INTERVAL: Duration = Duration::from_secs(2);
/// The number of recent requests whose jobs are remembered, so that a retry starts no second job.
const REQUESTS_MAX: usize = 64;
/// Every node polls the unfinished jobs, so their arguments must stay small.
const NAME_BYTES_MAX: usize = 1024;

/// One node's handle to backups, restores and schedules. Cloning is cheap.
///
/// All methods fail if the system range is unavailable. Those that take a location also fail with the errors of the
/// storage, and with `Rejected` if the nodes do not share the storage or the key, or if the key does not fit the
/// backups. A method that starts a job does so at most once per `request`.
#[derive(Clone)]
pub struct Backups {
    env: Arc<Environment>,
    jobs: Jobs,
    events: EventLog,
}

impl Backups {
    /// Returns the handle for a node or gateway of the cluster `cluster`.
    #[must_use]
    pub fn new(
        router: Router,
        jobs: Jobs,
        events: EventLog,
        cluster: ClusterId,
        services: BackupServices,
        config: BackupConfig,
    ) -> Self {
        let env = Environment::new(router, cluster, events.node(), services, config);
        Self { env: Arc::new(env), jobs, events }
    }

    /// Returns a handle whose events name `user` as their cause.
    #[must_use]
    pub fn for_user(&self, user: Option<&str>) -> Self {
        Self { env: Arc::clone(&self.env), jobs: self.jobs.for_user(user), events: self.events.for_user(user) }
    }

    /// Lets this node run the jobs `backup`, `restore`, `verify_backup` and `repair_services`.
    pub fn register_jobs(&self, runner: &mut JobRunner) {
        runner.register(BACKUP, BackupJob(Arc::clone(&self.env)));
        runner.register(RESTORE, RestoreJob(Arc::clone(&self.env)));
        runner.register(VERIFY, VerifyJob(Arc::clone(&self.env)));
        runner.register(REPAIR_SERVICES, RepairJob(Arc::clone(&self.env)));
    }

    /// Runs a request that the owner of a job has passed to [`BackupPeers::call`](crate::BackupPeers::call), for as
    /// long as the caller polls the responses.
    #[must_use]
    pub fn serve(&self, request: Bytes) -> FallibleStream<'_, Bytes> {
        tasks::serve(&self.env, request)
    }

    /// Starts a backup of the cluster. It includes all writes that were acknowledged before this call.
    ///
    /// # Errors
    /// Returns `Rejected` if the URL belongs to another cluster, or another backup to it has not finished.
    pub async fn create(
        &self,
        request: RequestId,
        location: impl Into<BackupLocation>,
        incremental: bool,
        deadline: Duration,
    ) -> Result<Job> {
        let location = self.claim(location.into(), incremental, deadline).await?;
        let url = location.url.as_str();
        let job = if incremental {
            new_job(BACKUP, format!("incremental backup to {url}"), &location, BackupMode::Incremental)?
        } else {
            new_job(BACKUP, format!("full backup to {url}"), &location, BackupMode::Full)?
        };
        self.start(request, &job, Some(url), deadline).await
    }

    /// Lists the backups at `location`, oldest first. A missing or damaged manifest is listed with its error.
    ///
    /// # Errors
    /// See [`Backups`].
    pub async fn list(
        &self,
        location: impl Into<BackupLocation>,
        deadline: Duration,
    ) -> Result<Vec<(BackupId, Result<Manifest>)>> {
        let list = async {
            let collection = self.open(location.into()).await?;
            let mut ids = collection.ids().await?;
            ids.extend(collection.latest().await?);
            collection.manifests(ids).await
        };
        self.before(deadline, list).await
    }

    /// Starts a check of the backups that a restore to `as_of` needs, or of all backups if that is `None`.
    ///
    /// # Errors
    /// Returns `Rejected` if there is no such backup.
    pub async fn verify(
        &self,
        request: RequestId,
        location: impl Into<BackupLocation>,
        as_of: Option<Timestamp>,
        deadline: Duration,
    ) -> Result<Job> {
        let describe = async {
            let collection = self.open(location.into()).await?;
            let scope = match as_of {
                Some(at) => VerifyScope::Chain(collection.covering(at).await?.id),
                None => VerifyScope::UpTo(collection.require_latest().await?),
            };
            let work = VerifyWork { collection: collection.id()?.to_owned(), scope };
            new_job(VERIFY, format!("verify the backups in {}", collection.url()), collection.location(), work)
        };
        self.start(request, &self.before(deadline, describe).await?, None, deadline).await
    }

    /// Starts a restore of `target` as it was at the time that `options` names.
    ///
    /// # Errors
    /// Returns `Invalid` for a span outside the application keys or a backup of an unsupported cluster version, and
    /// `Rejected` if no backup covers that time.
    pub async fn restore(
        &self,
        request: RequestId,
        location: impl Into<BackupLocation>,
        target: RestoreTarget,
        options: RestoreOptions,
        deadline: Duration,
    ) -> Result<Job> {
        let RestoreOptions { as_of, without_localities } = options;
        validate_target(&target)?;
        let describe = async {
            let collection = self.open(location.into()).await?;
            let manifest = match as_of {
                Some(at) => collection.covering(at).await?,
                None => collection.manifest(collection.require_latest().await?).await?,
            };
            let version = ClusterVersion(manifest.cluster_version);
            if version < ClusterVersion::INITIAL {
                return Err(SystemError::Invalid(format!(
                    "the backup has cluster version {version}, which only development builds wrote: restore it with \
                     the build that made it"
                )));
            }
            self.env.router.require_version(version)?;
            let (url, as_of) = (collection.url(), as_of.unwrap_or(manifest.id.timestamp()));
            let origin = (manifest.cluster != self.env.cluster).then(|| format!(" of cluster {}", manifest.cluster));
            let (origin, time) = (origin.unwrap_or_default(), format_time(as_of));
            let description = format!("restore {target} from {url}{origin} as of {time}");
            let backup = manifest.id;
            let work = RestoreWork { target, without_localities, collection: manifest.collection, backup, as_of };
            new_job(RESTORE, description, collection.location(), work)
        };
        self.start(request, &self.before(deadline, describe).await?, None, deadline).await
    }

    /// Creates or changes a schedule, whose next backup is then due at once. The same options again have no effect.
    ///
    /// # Errors
    /// Returns `Invalid` for a bad name or interval, and `Rejected` if another cluster or schedule has the URL.
    pub async fn set_schedule(&self, name: &str, options: ScheduleOptions, deadline: Duration) -> Result<Schedule> {
        schedule::validate(name, &options)?;
        let url = self.claim(options.location(), false, deadline).await?.url;
        schedule::set(&self.env, &self.events, name, &ScheduleOptions { url, ..options }, deadline).await
    }

    /// Deletes a schedule but not its backups, and returns whether it existed. A running backup continues.
    ///
    /// # Errors
    /// See [`Backups`]. The call can be repeated after any error.
    pub async fn delete_schedule(&self, name: &str, deadline: Duration) -> Result<bool> {
        schedule::delete(&self.env, &self.events, name, deadline).await
    }

    /// Returns all schedules.
    ///
    /// # Errors
    /// See [`Backups`].
    pub async fn schedules(&self, deadline: Duration) -> Result<Schedules> {
        schedule::read(&self.env.router, deadline).await
    }

    /// Starts scheduled backups until the future is dropped. One node of the cluster should run this, but it is safe if
    /// several do. It writes nothing and wakes no range while no backup is due.
    pub async fn run_scheduler(&self) -> Infallible {
        let overdue = OverdueGauge(metrics::gauge!("flotilla_backup_schedules_overdue"));
        loop {
            match schedule::start_due(&self.env, &self.jobs).await {
                Ok(count) => overdue.0.set(count as f64),
                Err(error) if error.is_transient() => tracing::debug!(%error, "cannot start scheduled backups yet"),
                Err(error) => tracing::error!(%error, "cannot start scheduled backups"),
            }
            self.env.router.clock().sleep(SCHEDULER_INTERVAL).await;
        }
    }

    async fn open(&self, location: BackupLocation) -> Result<Collection> {
        validate_location(&location)?;
        access::open_for_reading(&self.env, &location).await
    }

    /// Makes the checks of a backup job, so that a mistake fails the request. Returns the canonical location.
    async fn claim(&self, location: BackupLocation, incremental: bool, deadline: Duration) -> Result<BackupLocation> {
        validate_location(&location)?;
        let (collection, _) =
            self.before(deadline, access::open_for_writing(&self.env, &location, incremental)).await?;
        Ok(collection.location().clone())
    }

    /// Limits a sequence of requests to the storage to `deadline`.
    async fn before<T>(&self, deadline: Duration, reads: impl Future<Output = Result<T>>) -> Result<T> {
        let message = "the storage of the backups did not respond: check that the nodes can reach it".to_owned();
        self.env.router.before(deadline, reads).await.ok_or(KvError::DeadlineExceeded { message })?
    }

    /// Creates `job`, unless `request` already has. `writes_to` is the URL to which the job adds a backup.
    async fn start(
        &self,
        request: RequestId,
        job: &NewJob,
        writes_to: Option<&str>,
        deadline: Duration,
    ) -> Result<Job> {
        let (key, request) = (&records::key("backup/requests", &[]), &request.to_string());
        let id = records::transact(&self.env.router, deadline, |txn| async move {
            let mut recent: VecDeque<(String, JobId)> = txn.get_for_update(key).await?.unwrap_or_default();
            if let Some((_, id)) = recent.iter().find(|(other, _)| other == request) {
                return Ok(*id);
            }
            if let Some(url) = writes_to
                && let Some(Job { id, .. }) = find_job(&self.jobs.unfinished_in(&txn).await?, &[BACKUP], url)
            {
                let advice = format!("wait for it, or run `flotilla jobs cancel {id}`");
                return Err(SystemError::Rejected(format!("job {id} is already backing up to {url}: {advice}")));
            }
            let id = self.jobs.create_in(&txn, job.clone()).await?.id;
            recent.truncate(REQUESTS_MAX - 1);
            recent.push_front((request.clone(), id));
            txn.put(key, &recent).await.map(|()| id)
        })
        .await?;
        let unread =
            |error| KvError::Ambiguous { message: format!("job {id} has started, but cannot be read: {error}") };
        Ok(self.jobs.get(id, deadline).await.map_err(unread)?)
    }
}

fn check_length(subject: &str, value: &[u8], max: usize) -> Result<()> {
    if value.len() > max {
        return Err(SystemError::Invalid(format!("{subject} has {} bytes, but the limit is {max}", value.len())));
    }
    Ok(())
}

fn validate_location(location: &BackupLocation) -> Result<()> {
    check_length("the URL", location.url.as_bytes(), NAME_BYTES_MAX)?;
    check_length("the path of the key file", location.key_file.as_deref().unwrap_or("").as_bytes(), NAME_BYTES_MAX)
}

fn validate_target(target: &RestoreTarget) -> Result<()> {
    let check_span = |span: &KeySpan| {
        for key in [&span.start, &span.end] {
            check_length("the key", &keys::user_body(key).unwrap_or_default(), Limits::default().key_bytes)?;
        }
        if span.start >= span.end || !keys::user_span().covers(span) {
            return Err(SystemError::Invalid(format!("{span} is empty, or is not a span of application keys")));
        }
        Ok(())
    };
    match target {
        RestoreTarget::Cluster => Ok(()),
        RestoreTarget::Table(table) => {
            let mut names = table.new_name.iter().chain([&table.name]);
            names.try_for_each(|name| check_length("the table name", name.as_bytes(), NAME_BYTES_MAX))
        }
        RestoreTarget::Span(span) => check_span(span),
        RestoreTarget::RenamedPrefix(rewrite) => {
            [&rewrite.from, &rewrite.to].into_iter().try_for_each(|key| check_span(&KeySpan::prefix(key.clone())))
        }
        RestoreTarget::EtcdKeyspace { name, new_name } => {
            let mut names = new_name.iter().chain([name]);
            names.try_for_each(|name| etcd::parse_name(name).map(drop))
        }
    }
}

/// Reports zero once this node no longer runs the scheduler.
struct OverdueGauge(metrics::Gauge);

impl Drop for OverdueGauge {
    fn drop(&mut self) {
        self.0.set(0);
    }
}
