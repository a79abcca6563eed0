//! Schedules, which take backups periodically and delete the expired ones.
//!
//! All schedules are one system record. One transaction creates a job and advances its schedule, so no backup is
//! started twice, however many nodes run the scheduler.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_system::events::{Event, EventLog};
use flotilla_system::jobs::{JobContext, JobId, JobUpdate, Jobs};
use flotilla_system::{SystemError, records};
use flotilla_types::{Key, Timestamp, nanoseconds};
use humantime::format_duration;
use serde::{Deserialize, Serialize};

use crate::collection::Collection;
use crate::environment::Environment;
use crate::payload::{BACKUP, BackupMode, RESTORE, VERIFY, find_job, new_job};
use crate::protection::Owner;
use crate::{BackupId, BackupLocation, Manifest, Result};

const DAY: Duration = Duration::from_secs(24 * 3600);
const INTERVALS: RangeInclusive<Duration> = Duration::from_secs(10)..=DAY.saturating_mul(90);
/// The longest wait after a failed backup.
const RETRY_DELAY: Duration = Duration::from_secs(10 * 60);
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
}

impl Schedule {
    /// Returns whether two intervals have passed without a successful backup.
    #[must_use]
    pub fn is_overdue(&self, now: u64) -> bool {
        let since = self.last_backup.map_or(self.set_at, |backup| backup.timestamp().wall);
        now > since + 2 * nanoseconds(self.options.interval)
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
    Ok(records::get(router, &key(), deadline).await?.unwrap_or_default())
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
    events: &EventLog,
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
        let schedule =
            Schedule { options: options.clone(), set_at: now, next_run: now, last_job: None, last_backup: None };
        schedules.insert(name.to_owned(), schedule.clone());
        txn.put(&key(), &schedules).await?;
        let (every, kept) = (format_duration(options.interval), format_duration(options.retention));
        let message = format!("schedule {name} backs up to {} every {every}, with a retention of {kept}", options.url);
        events.append(&txn, Event::new("schedule.set", message)).await?;
        Ok(schedule)
    })
    .await
}

pub(crate) async fn delete(env: &Environment, events: &EventLog, name: &str, deadline: Duration) -> Result<bool> {
    let existed = records::transact(&env.router, deadline, |txn| async move {
        let mut schedules: Schedules = txn.get_for_update(&key()).await?.unwrap_or_default();
        let existed = schedules.remove(name).is_some();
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

/// Starts the backups that are due, and returns the number of overdue schedules. Writes nothing if none is due.
pub(crate) async fn start_due(env: &Environment, jobs: &Jobs) -> Result<usize> {
    let (schedules, now) = (read(&env.router, env.deadline()).await?, records::now(&env.router));
    for (name, schedule) in &schedules {
        if schedule.next_run <= now {
            start(env, jobs, name, now).await?;
        }
    }
    Ok(schedules.values().filter(|schedule| schedule.is_overdue(now)).count())
}

async fn start(env: &Environment, jobs: &Jobs, name: &str, now: u64) -> Result<()> {
    records::transact(&env.router, env.deadline(), |txn| async move {
        let mut schedules: Schedules = txn.get(&key()).await?.unwrap_or_default();
        let Some(schedule) = schedules.get_mut(name).filter(|schedule| schedule.next_run <= now) else { return Ok(()) };
        let ScheduleOptions { ref url, interval, full_interval, .. } = schedule.options;
        if find_job(&jobs.unfinished_in(&txn).await?, &[BACKUP], url).is_some() {
            return Ok(());
        }
        // Jobs start with varying delays. Without the margin, full backups would often come one interval late.
        let mode = BackupMode::Scheduled { name: name.to_owned(), full_after: full_interval - interval / 2 };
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
    owner.protect(env, context.job().id, backup.id, options.interval * 2 + DAY).await?;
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

/// Deletes the chains that end before `cutoff` and have the same schedule as `newest`. Keeps a backup whose manifest is
/// damaged or from another collection. Does nothing while a job of this cluster reads the collection. Returns the
/// number of deleted backups.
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
    // Newest first, so that an interrupted deletion leaves no backup without those that it builds on.
    for (id, manifest) in collection.manifests(collection.ids().await?).await?.into_iter().rev() {
        let is_recent = std::mem::take(&mut keeps_previous) || id.timestamp() >= cutoff;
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
    Ok(expired.len())
}
