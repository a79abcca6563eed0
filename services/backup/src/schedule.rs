//! Schedules, which take backups periodically and delete the expired ones.
//!
//! All schedules are one system record. One transaction creates a job and advances its schedule, so no backup is
//! started twice, however many nodes run the scheduler.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_system::events::{Event, EventLog};
use flotilla_system::jobs::{Job, JobContext, JobId, JobUpdate, Jobs};
use flotilla_system::records::{self, Transaction};
use flotilla_system::{SystemError, slots};
use flotilla_types::{Key, Timestamp, nanoseconds};
use humantime::format_duration;
use serde::{Deserialize, Serialize};

use crate::collection::Collection;
use crate::environment::Environment;
use crate::payload::{BACKUP, BackupMode, LOG, RESTORE, VERIFY, find_job, new_job, resume_in};
use crate::protection::Owner;
use crate::{BackupId, BackupLocation, Manifest, Result};

const DAY: Duration = Duration::from_secs(24 * 3600);
const INTERVALS: RangeInclusive<Duration> = Duration::from_secs(10)..=DAY.saturating_mul(90);
/// The longest wait after a failed backup.
const RETRY_DELAY: Duration = Duration::from_secs(10 * 60);
/// The shortest time between the starts of two jobs for the log of one schedule.
const LOG_RESTART_DELAY: Duration = Duration::from_secs(30);
const SCHEDULES_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 63;

/// The part of a schedule that the operator chooses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleOptions {
    /// Where the backups are stored.
    pub url: String,
    /// The path of the key file on every node, or `None` if the backups are not encrypted.
    pub key_file: Option<String>,
    /// The time between two backups, from 10 seconds to 90 days.
    pub interval: Duration,
    /// The time between two full backups. The others are incremental. At least `interval`.
    pub full_interval: Duration,
    /// A chain is deleted when its last backup is this old, unless it is the newest chain. At least `interval`.
    pub retention: Duration,
    /// Whether the changes between the backups are written all the time. Every backup is then full, so `full_interval`
    /// must equal `interval`. Needs cluster version 16.
    #[serde(default)]
    pub continuous: bool,
}

impl ScheduleOptions {
    pub(crate) fn location(&self) -> BackupLocation {
        BackupLocation { url: self.url.clone(), key_file: self.key_file.clone() }
    }
}

/// A schedule and its state. Times are in nanoseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// The operator's choices.
    pub options: ScheduleOptions,
    /// When the options were set.
    pub set_at: u64,
    /// When the next backup is due. It waits for any other backup to the same URL.
    pub next_run: u64,
    /// The last job that the schedule started.
    pub last_job: Option<JobId>,
    /// The last backup that succeeded.
    pub last_backup: Option<BackupId>,
    /// The last job that was started to write the log of a continuous schedule, and when.
    #[serde(default)]
    pub log_job: Option<(JobId, u64)>,
    /// The time up to which that job has written the changes. It is stored in its slot.
    #[serde(skip)]
    pub log_end: Option<Timestamp>,
}

impl Schedule {
    /// Returns whether two intervals have passed without a successful backup.
    #[must_use]
    pub fn is_overdue(&self, now: u64) -> bool {
        let since = self.last_backup.map_or(self.set_at, |backup| backup.timestamp().wall);
        now > since + 2 * nanoseconds(self.options.interval)
    }

    /// Returns how far the log is behind `now`, or `None` if the schedule is not continuous.
    #[must_use]
    pub fn lag(&self, now: u64) -> Option<Duration> {
        let since = self.log_end.map_or(self.set_at, |end| end.wall);
        self.options.continuous.then(|| Duration::from_nanos(now.saturating_sub(since)))
    }
}

/// Schedules by name.
pub type Schedules = BTreeMap<String, Schedule>;

fn key() -> Key {
    records::key("backup/schedules", &[])
}

/// Returns all schedules. Unlike [`Backups`](crate::Backups), this works on a gateway too.
///
/// # Errors
/// Fails if the system range is unavailable.
pub async fn read(router: &Router, deadline: Duration) -> Result<Schedules> {
    let mut schedules: Schedules = records::get(router, &key(), deadline).await?.unwrap_or_default();
    for schedule in schedules.values_mut() {
        if let Some((job, _)) = schedule.log_job {
            schedule.log_end = slots::get(router, &slot_name(job), deadline).await?.map(|slot| slot.confirmed);
        }
    }
    Ok(schedules)
}

/// Returns the name of the slot of a job that writes a log.
pub(crate) fn slot_name(job: JobId) -> String {
    format!("backup/{job}")
}

/// Returns whether `job` should still write the log of the schedule `name`.
pub(crate) async fn needs_log_job(env: &Environment, name: &str, job: JobId) -> Result<bool> {
    let schedules: Schedules = records::get(&env.router, &key(), env.deadline()).await?.unwrap_or_default();
    Ok(schedules.get(name).and_then(|schedule| schedule.log_job).is_some_and(|(current, _)| current == job))
}

/// Makes the next backup of the schedule `name` due. A log is of use only after a backup that is newer than its start.
pub(crate) async fn start_next_backup(env: &Environment, name: &str) -> Result<()> {
    records::transact(&env.router, env.deadline(), |txn| async move {
        let mut schedules: Schedules = txn.get_for_update(&key()).await?.unwrap_or_default();
        schedules.entry(name.to_owned()).and_modify(|schedule| schedule.next_run = records::now(&env.router));
        txn.put(&key(), &schedules).await
    })
    .await
}

pub(crate) fn validate(name: &str, options: &ScheduleOptions) -> Result<()> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let interval = format_duration(options.interval);
    let message = if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_allowed) {
        format!("the name of a schedule must consist of 1 to {NAME_BYTES_MAX} letters, digits, '-' and '_'")
    } else if !INTERVALS.contains(&options.interval) {
        format!("the interval between backups must be between 10s and 90d, not {interval}")
    } else if options.full_interval < options.interval {
        format!("the interval between full backups must be at least the interval between backups, {interval}")
    } else if options.continuous && options.full_interval != options.interval {
        "all backups of a continuous schedule are full: give only one interval".to_owned()
    } else if options.retention < options.interval {
        format!("the retention period must be at least the interval between backups, {interval}")
    } else {
        return Ok(());
    };
    Err(SystemError::Invalid(message))
}

/// Checks that the schedule `name` with `url` can exist next to the other `schedules`.
fn check_conflicts(schedules: &Schedules, name: &str, url: &str) -> Result<()> {
    let mut others = schedules.iter().filter(|(other, _)| *other != name);
    if others.clone().count() >= SCHEDULES_MAX {
        return Err(SystemError::Rejected(format!("there are already {SCHEDULES_MAX} schedules: delete one")));
    }
    match others.find(|(_, other)| other.options.url == url) {
        Some((other, _)) => Err(SystemError::Rejected(format!("schedule {other} already uses {url}: use another URL"))),
        None => Ok(()),
    }
}

/// Stores a schedule whose options have passed [`validate`].
pub(crate) async fn set(
    env: &Environment,
    (jobs, events): (&Jobs, &EventLog),
    name: &str,
    options: &ScheduleOptions,
    deadline: Duration,
) -> Result<Schedule> {
    records::transact(&env.router, deadline, |txn| async move {
        let mut schedules: Schedules = txn.get_for_update(&key()).await?.unwrap_or_default();
        if let Some(unchanged) = schedules.get(name).filter(|schedule| schedule.options == *options) {
            return Ok(unchanged.clone());
        }
        check_conflicts(&schedules, name, &options.url)?;
        let now = records::now(&env.router);
        let same_log =
            schedules.get(name).filter(|old| options.continuous && old.options.location() == options.location());
        let log_job = same_log.and_then(|old| old.log_job);
        // A new log makes the first backup due with its first segment.
        let next_run = now + if options.continuous && log_job.is_none() { nanoseconds(RETRY_DELAY) } else { 0 };
        let schedule = Schedule {
            options: options.clone(),
            set_at: now,
            next_run,
            last_job: None,
            last_backup: None,
            log_job,
            log_end: None,
        };
        let replaced = schedules.insert(name.to_owned(), schedule.clone());
        let_log_job_end(&txn, jobs, replaced.filter(|_| log_job.is_none())).await?;
        txn.put(&key(), &schedules).await?;
        let (every, kept) = (format_duration(options.interval), format_duration(options.retention));
        let (url, how) = (&options.url, if options.continuous { " continuously, and in full" } else { "" });
        let message = format!("schedule {name} backs up to {url}{how} every {every}, with a retention of {kept}");
        events.append(&txn, Event::new("schedule.set", message)).await?;
        Ok(schedule)
    })
    .await
}

/// Resumes the job of a schedule that no longer needs it. A paused job would not notice, and would keep its slot.
async fn let_log_job_end(txn: &Transaction, jobs: &Jobs, schedule: Option<Schedule>) -> Result<()> {
    match schedule.and_then(|schedule| schedule.log_job) {
        Some((job, _)) => resume_in(txn, jobs, job).await,
        None => Ok(()),
    }
}

pub(crate) async fn delete(
    env: &Environment,
    (jobs, events): (&Jobs, &EventLog),
    name: &str,
    deadline: Duration,
) -> Result<bool> {
    let existed = records::transact(&env.router, deadline, |txn| async move {
        let mut schedules: Schedules = txn.get_for_update(&key()).await?.unwrap_or_default();
        let removed = schedules.remove(name);
        let existed = removed.is_some();
        let_log_job_end(&txn, jobs, removed).await?;
        if existed {
            txn.put(&key(), &schedules).await?;
            events.append(&txn, Event::new("schedule.removed", format!("schedule {name} was removed"))).await?;
        }
        Ok(existed)
    })
    .await?;
    Owner::Schedule(name).release_all(env).await?;
    Ok(existed)
}

/// Starts the jobs that are due, and returns the schedules. Writes nothing if none is due.
pub(crate) async fn start_due(env: &Environment, jobs: &Jobs) -> Result<Schedules> {
    let (schedules, now) = (read(&env.router, env.deadline()).await?, records::now(&env.router));
    for (name, schedule) in &schedules {
        if schedule.next_run <= now {
            start(env, jobs, name, now).await?;
        }
        if schedule.options.continuous && lacks_log_job(schedule, &jobs.unfinished(env.deadline()).await?, now) {
            start_log(env, jobs, name, now).await?;
        }
    }
    Ok(schedules)
}

fn lacks_log_job(schedule: &Schedule, unfinished: &[Job], now: u64) -> bool {
    let has_ended =
        |(id, started)| now > started + nanoseconds(LOG_RESTART_DELAY) && unfinished.iter().all(|job| job.id != id);
    schedule.options.continuous && schedule.log_job.is_none_or(has_ended)
}

async fn start_log(env: &Environment, jobs: &Jobs, name: &str, now: u64) -> Result<()> {
    records::transact(&env.router, env.deadline(), |txn| async move {
        let mut schedules: Schedules = txn.get_for_update(&key()).await?.unwrap_or_default();
        let unfinished = jobs.unfinished_in(&txn).await?;
        let Some(schedule) = schedules.get_mut(name).filter(|it| lacks_log_job(it, &unfinished, now)) else {
            return Ok(());
        };
        let description = format!("continuous backup to {} for schedule {name}", schedule.options.url);
        let job = jobs.create_in(&txn, new_job(LOG, description, &schedule.options.location(), name)?).await?;
        schedule.log_job = Some((job.id, now));
        txn.put(&key(), &schedules).await
    })
    .await
}

async fn start(env: &Environment, jobs: &Jobs, name: &str, now: u64) -> Result<()> {
    records::transact(&env.router, env.deadline(), |txn| async move {
        let mut schedules: Schedules = txn.get(&key()).await?.unwrap_or_default();
        let Some(schedule) = schedules.get_mut(name).filter(|schedule| schedule.next_run <= now) else { return Ok(()) };
        let ScheduleOptions { ref url, interval, full_interval, continuous: has_log, .. } = schedule.options;
        if find_job(&jobs.unfinished_in(&txn).await?, &[BACKUP], url).is_some() {
            return Ok(());
        }
        // Jobs start with varying delays. Without the margin, full backups would often come one interval late.
        let mode = BackupMode::Scheduled { name: name.to_owned(), full_after: full_interval - interval / 2, has_log };
        let job = new_job(BACKUP, format!("backup to {url} for schedule {name}"), &schedule.options.location(), mode)?;
        schedule.last_job = Some(jobs.create_in(&txn, job).await?.id);
        // Missed runs are skipped, and the later ones keep their times.
        let interval = nanoseconds(interval);
        schedule.next_run += ((now - schedule.next_run) / interval + 1) * interval;
        txn.put(&key(), &schedules).await
    })
    .await
}

/// Moves up the next backup of the schedule, if any, that started the failed job of `context`.
pub(crate) async fn retry_soon(env: &Environment, context: &JobContext) -> Result<()> {
    context
        .transact(|txn| async move {
            let mut schedules: Schedules = txn.get_for_update(&key()).await?.unwrap_or_default();
            if let Some(schedule) = schedules.values_mut().find(|it| it.last_job == Some(context.job().id)) {
                schedule.next_run = schedule.next_run.min(records::now(&env.router) + nanoseconds(RETRY_DELAY));
                txn.put(&key(), &schedules).await?;
            }
            Ok(JobUpdate::default())
        })
        .await
}

/// Records that the schedule `name` has taken `backup`, protects the changes that its next backup needs, and deletes
/// expired backups. Returns a note for the job's status, if there is anything to report.
pub(crate) async fn after_backup(
    env: &Environment,
    context: &JobContext,
    collection: &Collection,
    name: &str,
    backup: &Manifest,
) -> Result<Option<String>> {
    let is_current = |schedule: &Schedule| schedule.options.url == collection.url();
    let Some(Schedule { options, .. }) = read(&env.router, env.deadline()).await?.remove(name).filter(is_current)
    else {
        return Ok(None);
    };
    // If backups keep failing, the protection expires before old versions fill the disks. The next backup is then full.
    let owner = Owner::Schedule(name);
    if !options.continuous {
        owner.protect(env, context.job().id, backup.id, options.interval * 2 + DAY).await?;
    }
    owner.release_below(env, backup.id.timestamp()).await?;
    context
        .transact(|txn| async move {
            let mut schedules: Schedules = txn.get_for_update(&key()).await?.unwrap_or_default();
            if let Some(schedule) = schedules.get_mut(name).filter(|schedule| is_current(schedule)) {
                schedule.last_backup = Some(backup.id);
                txn.put(&key(), &schedules).await?;
            }
            Ok(JobUpdate::default().progress(1.0, "deleting expired backups"))
        })
        .await?;
    if !read(&env.router, env.deadline()).await?.contains_key(name) {
        // The schedule was deleted meanwhile, possibly before it had the new protection.
        return owner.release_all(env).await.map(|()| None);
    }
    let cutoff = backup.id.timestamp().minus(options.retention);
    Ok(match delete_expired(env, context.jobs(), collection, backup, cutoff).await {
        Ok(0) => None,
        Ok(count) => Some(format!("expired backups deleted: {count}")),
        Err(error) => {
            tracing::warn!(%error, "cannot delete expired backups; the next backup tries again");
            Some(format!("cannot delete expired backups: {error}"))
        }
    })
}

/// Deletes the chains that end before `cutoff` and have the same schedule as `newest`, and their log. Keeps a backup
/// whose manifest is damaged or from another collection. Does nothing while a job of this cluster reads the collection.
/// Returns the number of deleted backups.
async fn delete_expired(
    env: &Environment,
    jobs: &Jobs,
    collection: &Collection,
    newest: &Manifest,
    cutoff: Timestamp,
) -> Result<usize> {
    let (mut expired, mut needed_chains) = (Vec::new(), BTreeSet::from([newest.full]));
    // A damaged manifest may belong to the chain of the backup before it.
    let mut keeps_previous = false;
    let (log, mut oldest_kept) = (collection.log().await?, newest.id);
    // Newest first, so that an interrupted deletion leaves no backup without those that it builds on.
    for (id, manifest) in collection.manifests(collection.ids().await?).await?.into_iter().rev() {
        // The log leads from the last backup before the cutoff to the times after it.
        let is_base = oldest_kept.timestamp() > cutoff && log.reach(id.timestamp()) > cutoff;
        let is_recent = std::mem::take(&mut keeps_previous) || id.timestamp() >= cutoff || is_base;
        if is_recent {
            oldest_kept = id;
        }
        match manifest {
            Err(_) => keeps_previous = is_recent,
            Ok(other) if is_recent || other.schedule != newest.schedule => {
                needed_chains.insert(other.full);
            }
            Ok(other) => expired.extend((!needed_chains.contains(&other.full)).then_some(id)),
        }
    }
    if find_job(&jobs.unfinished(env.deadline()).await?, &[RESTORE, VERIFY], collection.url()).is_some() {
        return Ok(0);
    }
    for id in &expired {
        collection.delete(*id).await?;
    }
    collection.delete_log_through(oldest_kept.timestamp().min(cutoff)).await?;
    Ok(expired.len())
}
