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
use flotilla_system::{SystemError, records, slots};
use flotilla_types::{ClusterId, ClusterVersion, KeySpan, Limits, RequestId, Timestamp, keys};

use crate::collection::{Collection, format_time};
use crate::continuous::LogJob;
use crate::create::BackupJob;
use crate::environment::Environment;
use crate::payload::{
    BACKUP, BackupMode, DEMOTE, LOG, RESTORE, RestoreWork, VERIFY, VerifyScope, VerifyWork, find_job, new_job,
    resume_in,
};
use crate::repair::RepairJob;
use crate::restore::{DemotionJob, RestoreJob};
use crate::verify::VerifyJob;
use crate::{
    BackupConfig, BackupId, BackupLocation, BackupServices, LogExtent, Manifest, PromoteOptions, RestoreOptions,
    RestoreTarget, Result, Schedule, ScheduleOptions, Schedules, Standby, StandbyState, TableName, access, etcd,
    schedule, standby, tasks,
};

const SCHEDULER_INTERVAL: Duration = Duration::from_secs(2);
/// The number of recent requests whose jobs are remembered, so that a retry starts no second job.
const REQUESTS_MAX: usize = 64;
/// Every node polls the unfinished jobs, so their arguments must stay small.
const NAME_BYTES_MAX: usize = 1024;
const TABLE_LIST_BYTES_MAX: usize = 16 << 10;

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

    /// Lets this node run the jobs `backup`, `continuous_backup`, `restore`, `demote`, `verify_backup` and
    /// `repair_services`.
    pub fn register_jobs(&self, runner: &mut JobRunner) {
        runner.register(BACKUP, BackupJob(Arc::clone(&self.env)));
        runner.register(LOG, LogJob(Arc::clone(&self.env)));
        runner.register(DEMOTE, DemotionJob(Arc::clone(&self.env)));
        runner.register(RESTORE, RestoreJob(Arc::clone(&self.env)));
        runner.register(VERIFY, VerifyJob(Arc::clone(&self.env)));
        runner.register(REPAIR_SERVICES, RepairJob(Arc::clone(&self.env)));
    }

    /// Runs a request that the owner of a job has passed to [`BackupPeers::call`](crate::BackupPeers::call), for as
    /// long as the caller polls the responses.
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

    /// Lists the backups at `location`, oldest first, and the intervals that a continuous backup adds. A missing or
    /// damaged manifest is listed with its error.
    ///
    /// # Errors
    /// See [`Backups`].
    pub async fn list(
        &self,
        location: impl Into<BackupLocation>,
        deadline: Duration,
    ) -> Result<(Vec<(BackupId, Result<Manifest>)>, Vec<LogExtent>)> {
        let list = async {
            let collection = self.open(location.into()).await?;
            let mut ids = collection.ids().await?;
            ids.extend(collection.latest().await?);
            let backups = collection.manifests(ids).await?;
            let intact: Vec<_> = backups.iter().filter(|(_, manifest)| manifest.is_ok()).map(|(id, _)| *id).collect();
            Ok((backups, collection.extents(intact.into_iter()).await?))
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
            let work = VerifyWork { collection: collection.id()?.to_owned(), scope, as_of };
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
        let RestoreOptions { as_of, without_localities, follow } = options;
        validate_target(&target)?;
        if follow.is_some() && (target != RestoreTarget::Cluster || as_of.is_some()) {
            return Err(SystemError::Invalid("a standby follows the whole cluster, and takes no time".to_owned()));
        }
        if follow.is_some() || matches!(target, RestoreTarget::Tables(_) | RestoreTarget::Database { .. }) {
            self.env.router.require_version(ClusterVersion::V0_2)?;
        }
        let describe = async {
            let collection = self.open(location.into()).await?;
            let as_of = match (as_of, follow) {
                (Some(at), _) => at,
                (None, Some(delay)) => self.first_time_to_follow(&collection, delay).await?,
                (None, None) => collection.newest_time().await?,
            };
            let manifest = collection.covering(as_of).await?;
            let version = ClusterVersion(manifest.cluster_version);
            if version < ClusterVersion::INITIAL {
                return Err(SystemError::Invalid(format!(
                    "the backup has cluster version {version}, which only development builds wrote: restore it with \
                     the build that made it"
                )));
            }
            self.env.router.require_version(version)?;
            let url = collection.url();
            let origin = (manifest.cluster != self.env.cluster).then(|| format!(" of cluster {}", manifest.cluster));
            let (origin, time) = (origin.unwrap_or_default(), format_time(as_of));
            let description = match follow {
                None => format!("restore {target} from {url}{origin} as of {time}"),
                Some(_) => format!("follow {url}{origin} as a standby"),
            };
            let backup = manifest.id;
            let work =
                RestoreWork { target, without_localities, follow, collection: manifest.collection, backup, as_of };
            new_job(RESTORE, description, collection.location(), work)
        };
        self.start(request, &self.before(deadline, describe).await?, None, deadline).await
    }

    /// Returns the time of a standby's first load, from which the log must lead on.
    async fn first_time_to_follow(&self, collection: &Collection, delay: Duration) -> Result<Timestamp> {
        let (newest, log) = (collection.newest_time().await?, collection.log().await?);
        let delayed = BackupId::at_or_below(self.env.now().minus(delay)).timestamp();
        let bases = collection.ids().await?.into_iter().map(BackupId::timestamp);
        match bases.filter(|_| log.end().is_some()).find(|base| log.reach(*base) >= newest) {
            Some(oldest) => Ok(delayed.clamp(oldest, newest)),
            None => Err(SystemError::Rejected(format!(
                "{} has no continuous backup: run `flotilla backup schedule set --continuous` on the primary",
                collection.url()
            ))),
        }
    }

    /// Returns the record of a standby, or `None` in an ordinary cluster.
    ///
    /// # Errors
    /// See [`Backups`].
    pub async fn standby(&self, deadline: Duration) -> Result<Option<Standby>> {
        standby::read(&self.env.router, deadline).await
    }

    /// Makes a standby an ordinary cluster, with the state of one timestamp. The standby's job succeeds once it is.
    /// The request can be repeated, also with another time until the job has reached it.
    ///
    /// # Errors
    /// Returns `Rejected` before the first load is complete, for a time that the standby cannot reach, and without
    /// `force` unless the primary was demoted.
    pub async fn promote(&self, options: PromoteOptions, deadline: Duration) -> Result<Standby> {
        self.before(deadline, standby::promote(&self.env, &self.jobs, options)).await
    }

    /// Starts the job that makes this cluster reject writes, or returns the one that exists. Its progress reaches 1
    /// when the continuous backups have all changes.
    ///
    /// # Errors
    /// Returns `Rejected` if there is no continuous backup, or a restore is running.
    pub async fn demote(&self, deadline: Duration) -> Result<Job> {
        self.env.router.require_version(ClusterVersion::V0_2)?;
        if standby::read(&self.env.router, deadline).await?.is_some_and(|it| it.state != StandbyState::Promoted) {
            return Err(SystemError::Rejected("this cluster is a standby: demote its primary".to_owned()));
        }
        let is_continuous =
            self.schedules(deadline).await?.values().any(|it| it.log_end.is_some() && it.last_backup.is_some());
        let job = &NewJob::new(DEMOTE, "reject writes for a switch to the standby", &())?;
        records::transact(&self.env.router, deadline, |txn| async move {
            let problem = match self
                .jobs
                .unfinished_in(&txn)
                .await?
                .into_iter()
                .find(|it| [DEMOTE, RESTORE].contains(&&*it.kind))
            {
                Some(job) if job.kind == DEMOTE && !job.is_undoing() => {
                    return resume_in(&txn, &self.jobs, job.id).await.map(|()| job);
                }
                Some(job) => format!("job {} has ranges offline: wait until it has ended", job.id),
                None if is_continuous => return self.jobs.create_in(&txn, job.clone()).await,
                None => "no standby can follow this cluster: it has no continuous schedule with a finished backup"
                    .to_owned(),
            };
            Err(SystemError::Rejected(problem))
        })
        .await
    }

    /// Creates or changes a schedule, whose next backup is then due at once. The same options again have no effect.
    ///
    /// # Errors
    /// Returns `Invalid` for a bad name or interval, and `Rejected` if another cluster or schedule has the URL.
    pub async fn set_schedule(&self, name: &str, options: ScheduleOptions, deadline: Duration) -> Result<Schedule> {
        schedule::validate(name, &options)?;
        if options.continuous {
            self.env.router.require_version(ClusterVersion::V0_2)?;
        }
        let url = self.claim(options.location(), false, deadline).await?.url;
        schedule::set(&self.env, (&self.jobs, &self.events), name, &ScheduleOptions { url, ..options }, deadline).await
    }

    /// Deletes a schedule but not its backups, and returns whether it existed. A running backup continues.
    ///
    /// # Errors
    /// See [`Backups`]. The call can be repeated after any error.
    pub async fn delete_schedule(&self, name: &str, deadline: Duration) -> Result<bool> {
        schedule::delete(&self.env, (&self.jobs, &self.events), name, deadline).await
    }

    /// Returns all schedules.
    ///
    /// # Errors
    /// See [`Backups`].
    pub async fn schedules(&self, deadline: Duration) -> Result<Schedules> {
        schedule::read(&self.env.router, deadline).await
    }

    /// Starts scheduled backups and limits what slots hold back, until the future is dropped. One node of the cluster
    /// should run this, but it is safe if several do. It writes nothing and wakes no range while nothing is due.
    pub async fn run_scheduler(&self) -> Infallible {
        futures::future::join(self.follow_schedules(), slots::protect_clients(&self.env.router, &self.events)).await.0
    }

    async fn follow_schedules(&self) -> Infallible {
        let gauges = Gauges([
            metrics::gauge!("flotilla_backup_schedules_overdue"),
            metrics::gauge!("flotilla_backup_log_lag_seconds"),
            metrics::gauge!("flotilla_standby_lag_seconds"),
            metrics::gauge!("flotilla_standby_promoted_without_backup"),
        ]);
        loop {
            match self.do_scheduled_work().await {
                Ok(values) => gauges.0.iter().zip(values).for_each(|(gauge, value)| gauge.set(value)),
                Err(error) if error.is_transient() => tracing::debug!(%error, "cannot start scheduled backups yet"),
                Err(error) => tracing::error!(%error, "cannot start scheduled backups"),
            }
            self.env.router.clock().sleep(SCHEDULER_INTERVAL).await;
        }
    }

    /// Returns the values of the scheduler's gauges.
    async fn do_scheduled_work(&self) -> Result<[f64; 4]> {
        let env = &self.env;
        let is_disk_low = async {
            let Some(placement) = &env.placement else { return false };
            placement.status(env.deadline()).await.is_ok_and(|it| it.stores.iter().any(|store| store.health.disk_full))
        };
        slots::enforce_limits(&env.router, &self.events, is_disk_low, env.deadline()).await?;
        let (schedules, now) = (schedule::start_due(env, &self.jobs).await?, env.now());
        let standby = self.standby(env.deadline()).await?;
        Ok([
            schedules.values().filter(|schedule| schedule.is_overdue(now.wall)).count() as f64,
            schedules.values().filter_map(|schedule| schedule.lag(now.wall)).max().unwrap_or_default().as_secs_f64(),
            standby.as_ref().map_or(0.0, |standby| standby.lag(now).as_secs_f64()),
            standby.is_some_and(|standby| standby.state == StandbyState::Promoted).into(),
        ])
    }

    async fn open(&self, location: BackupLocation) -> Result<Collection> {
        validate_location(&location)?;
        access::open_for_reading(&self.env, &location).await
    }

    /// Makes the checks of a backup job, so that a mistake fails the request. Returns the canonical location.
    async fn claim(&self, location: BackupLocation, incremental: bool, deadline: Duration) -> Result<BackupLocation> {
        validate_location(&location)?;
        standby::check_promoted(&self.env).await?;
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
        RestoreTarget::Table(TableName { name, new_name }) | RestoreTarget::Database { name, new_name } => {
            new_name.iter().chain([name]).try_for_each(|name| check_length("the name", name.as_bytes(), NAME_BYTES_MAX))
        }
        RestoreTarget::Tables(tables) if tables.is_empty() => Err(SystemError::Invalid("no table is named".to_owned())),
        RestoreTarget::Tables(tables) => {
            let names: Vec<_> =
                tables.iter().flat_map(|it| it.new_name.iter().chain([&it.name])).map(String::as_str).collect();
            check_length("the list of tables", names.join(",").as_bytes(), TABLE_LIST_BYTES_MAX)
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

/// Reports zeros once this node no longer runs the scheduler.
struct Gauges([metrics::Gauge; 4]);

impl Drop for Gauges {
    fn drop(&mut self) {
        self.0.iter().for_each(|gauge| gauge.set(0));
    }
}
