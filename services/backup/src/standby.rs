//! What a cluster records about its role as a standby, or as a primary that has handed over to one
//! (docs/design/backup.md, "Standbys"). The jobs are in `restore`.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_system::SystemError;
use flotilla_system::jobs::{Control, JobId, Jobs};
use flotilla_system::records::{self, Transaction};
use flotilla_types::{Key, Timestamp};
use serde::{Deserialize, Serialize};

use crate::collection::{Collection, Demoted, format_time};
use crate::environment::Environment;
use crate::payload::{DEMOTE, Payload, RestoreWork, resume_in};
use crate::{BackupId, Result, access};

/// The checkpoint of the job that demotes a primary.
#[derive(Serialize, Deserialize)]
pub(crate) struct Demotion {
    /// The cluster has no writes after this time.
    pub(crate) at: BackupId,
    /// The continuous backups at that time, whose segments say that the cluster is demoted.
    pub(crate) urls: BTreeSet<String>,
}

/// The stages of a standby, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StandbyState {
    /// It restores a full backup, and cannot be promoted yet.
    Loading,
    /// It applies the changes of the primary.
    Following,
    /// It has all data of its promotion, and prepares to serve clients.
    Promoting,
    /// It is an ordinary cluster, but has not taken a backup yet.
    Promoted,
}

/// The record of a standby. It exists from the start of its job until the first backup after its promotion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standby {
    /// The restore job.
    pub job: JobId,
    /// The backups that it follows.
    pub url: String,
    /// How far it stays behind the clock on purpose.
    pub delay: Duration,
    /// Its stage.
    pub state: StandbyState,
    /// The time up to which it has all changes. During the first load, the time of that load.
    pub applied: Timestamp,
    /// The end of the step that has begun, or else `applied`. The standby cannot be promoted to an earlier time.
    pub(crate) target: Timestamp,
    /// The time to which it is to be promoted.
    pub promotion: Option<Timestamp>,
    /// Whether that promotion may lose writes. Otherwise it is withdrawn if the primary accepts writes again.
    pub(crate) is_forced: bool,
    /// When a promotion was last cancelled. The operator then undoes the primary's demotion, which the storage shows
    /// only later, so a demotion that was requested earlier no longer counts.
    pub(crate) cancelled_at: Option<Timestamp>,
}

impl Standby {
    /// Returns how much further than its delay the standby is behind `now`, or zero unless it follows.
    #[must_use]
    pub fn lag(&self, now: Timestamp) -> Duration {
        if self.state == StandbyState::Following {
            now.since(self.applied).saturating_sub(self.delay)
        } else {
            Duration::ZERO
        }
    }
}

/// The arguments of a promotion.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PromoteOptions {
    /// Whether to go on although the primary has not been demoted. Needed for `as_of` too.
    pub force: bool,
    /// The time to which the standby is promoted, or `None` for the newest one in the storage.
    pub as_of: Option<Timestamp>,
    /// Confirms that a standby with a delay should apply everything that it has held back.
    pub latest: bool,
    /// Withdraws the pending promotion instead, if there is one.
    pub cancel: bool,
}

fn key() -> Key {
    records::key("backup/standby", &[])
}

/// Returns the record, or `None` in an ordinary cluster. This works on a gateway too.
///
/// # Errors
/// Fails if the system range is unavailable.
pub async fn read(router: &Router, deadline: Duration) -> Result<Option<Standby>> {
    records::get(router, &key(), deadline).await
}

fn no_standby() -> SystemError {
    SystemError::Rejected("this cluster is not a standby: see `flotilla restore --cluster --follow`".to_owned())
}

/// Stores the record of a new standby, unless it exists.
pub(crate) async fn create_in(txn: &Transaction, standby: &Standby) -> Result<()> {
    match txn.get_for_update::<Standby>(&key()).await? {
        Some(Standby { job, .. }) if job != standby.job => {
            Err(SystemError::Rejected(format!("job {job} has already made this cluster a standby: use a new cluster")))
        }
        _ => txn.put(&key(), standby).await,
    }
}

/// Changes the record, and returns its new content.
pub(crate) async fn update_in(txn: &Transaction, change: impl FnOnce(&mut Standby) -> Result<()>) -> Result<Standby> {
    let mut standby = txn.get_for_update(&key()).await?.ok_or_else(no_standby)?;
    change(&mut standby)?;
    txn.put(&key(), &standby).await.map(|()| standby)
}

/// Deletes the record if `is_obsolete`.
pub(crate) async fn remove_in(txn: &Transaction, is_obsolete: impl FnOnce(&Standby) -> bool) -> Result<()> {
    if txn.get(&key()).await?.as_ref().is_some_and(is_obsolete) { txn.delete(&key()).await } else { Ok(()) }
}

/// Fails in a standby, whose backups would wait for its promotion and hold back garbage collection until then.
pub(crate) async fn check_promoted(env: &Environment) -> Result<()> {
    match read(&env.router, env.deadline()).await? {
        Some(standby) if standby.state != StandbyState::Promoted => Err(SystemError::Rejected(
            "this cluster is a standby: back it up after `flotilla standby promote`".to_owned(),
        )),
        _ => Ok(()),
    }
}

/// Chooses the time of the promotion, and tells the job. Writes nothing to the storage.
pub(crate) async fn promote(env: &Environment, jobs: &Jobs, options: PromoteOptions) -> Result<Standby> {
    if options.cancel {
        return records::transact(&env.router, env.deadline(), |txn| async move { cancel_in(&txn, env, jobs).await })
            .await;
    }
    let standby = read(&env.router, env.deadline()).await?.ok_or_else(no_standby)?;
    let at = match standby.state {
        StandbyState::Loading => {
            let advice = format!("wait for it, see `flotilla jobs show {}`", standby.job);
            return Err(SystemError::Rejected(format!("the standby has not finished its first load: {advice}")));
        }
        StandbyState::Following => choose_time(env, jobs, &standby, options).await?,
        StandbyState::Promoting | StandbyState::Promoted => options.as_of.unwrap_or(standby.applied),
    };
    // The time is printed in milliseconds, and must be exact.
    let at = BackupId::at_or_below(at).timestamp();
    let cancelled_at = standby.cancelled_at;
    let request = move |standby: &mut Standby| {
        if standby.cancelled_at != cancelled_at {
            return Err(SystemError::Rejected("the promotion was cancelled meanwhile".to_owned()));
        }
        if options.as_of.is_some()
            && (at < standby.target || (at > standby.target && standby.state > StandbyState::Following))
        {
            let (earliest, url) = (format_time(standby.target), &standby.url);
            return Err(SystemError::Rejected(format!(
                "the standby is already at {earliest}: for an earlier time, restore {url} into a new cluster"
            )));
        }
        if standby.state == StandbyState::Following {
            (standby.promotion, standby.is_forced) = (Some(at.max(standby.target)), options.force);
        }
        Ok(())
    };
    records::transact(&env.router, env.deadline(), |txn| async move {
        let standby = update_in(&txn, request).await?;
        if jobs.unfinished_in(&txn).await?.iter().any(|job| job.id == standby.job && job.is_undoing()) {
            return Err(SystemError::Rejected(format!("job {} is being cancelled, and deletes the data", standby.job)));
        }
        resume_in(&txn, jobs, standby.job).await?;
        Ok(standby)
    })
    .await
}

/// The job begins a step only if the promotion is still the one that it has seen, so it need not be told.
async fn cancel_in(txn: &Transaction, env: &Environment, jobs: &Jobs) -> Result<Standby> {
    let mut standby: Standby = txn.get_for_update(&key()).await?.ok_or_else(no_standby)?;
    if standby.state > StandbyState::Following {
        return Err(SystemError::Rejected(format!(
            "it is too late to cancel the promotion: keep the old primary read-only, and wait for job {}",
            standby.job
        )));
    }
    // The promotion may have resumed a job that was paused to stay behind a mistake.
    if standby.promotion.take().is_some() && !standby.delay.is_zero() {
        jobs.control_in(txn, standby.job, Control::Pause).await?;
    }
    // This cluster's clock can be behind the primary's.
    standby.cancelled_at = Some(env.now().max(standby.target)).max(standby.cancelled_at.map(Timestamp::next));
    txn.put(&key(), &standby).await.map(|()| standby)
}

async fn choose_time(env: &Environment, jobs: &Jobs, standby: &Standby, options: PromoteOptions) -> Result<Timestamp> {
    let Payload::<RestoreWork> { location, work } = jobs.get(standby.job, env.deadline()).await?.payload()?;
    let collection = access::reopen(env, &location, &work.collection).await?;
    let log = collection.log().await?;
    let reach = log.reach(standby.applied);
    let (newest, rejected) = (format_time(reach), |message| Err(SystemError::Rejected(message)));
    if let Some(resumed) = log.resumption(reach).filter(|_| options.as_of.is_none()) {
        return Err(collection.gap(reach, resumed));
    }
    let demotion = if options.force { None } else { demotion_before(&collection, reach).await? };
    match options.as_of {
        None if demotion.map(|it| it.requested.timestamp()) > standby.cancelled_at => Ok(reach),
        None if demotion.is_some() => rejected(
            "this switch was cancelled: on the primary, cancel the job of the demotion, and demote it again".to_owned(),
        ),
        _ if !options.force => rejected(format!(
            "the primary may still accept writes, and those after {newest} would be lost. For a switch that loses \
             nothing, run `flotilla standby demote` there first. Otherwise stop it or cut it off from all clients, \
             because nothing else prevents two primaries, and pass --force"
        )),
        Some(at) if BackupId::at_or_below(at).timestamp() > reach => {
            rejected(format!("the newest time that the standby can reach is {newest}"))
        }
        Some(at) => Ok(at),
        None if standby.delay.is_zero() || options.latest => Ok(reach),
        None => rejected(format!(
            "the standby has a delay: pass --as-of with a time from {} to {newest}, or --latest",
            format_time(standby.target)
        )),
    }
}

/// Returns the primary's demotion, if the newest segment says that it has accepted no write after `at`.
pub(crate) async fn demotion_before(collection: &Collection, at: Timestamp) -> Result<Option<Demoted>> {
    let log = collection.log().await?;
    let reach = log.reach(at);
    match log.cover(reach.prev(), reach).and_then(|mut ids| ids.pop()) {
        Some(last) if log.resumption(reach).is_none() => {
            Ok(collection.segment(last).await?.demoted.filter(|demoted| demoted.at.timestamp() <= at))
        }
        _ => Ok(None),
    }
}

/// Returns the demotion of this cluster, once it has no more writes.
pub(crate) async fn demoted(env: &Environment, jobs: &Jobs) -> Result<Option<Demoted>> {
    let jobs = jobs.unfinished(env.deadline()).await?;
    let Some(job) = jobs.iter().find(|job| job.kind == DEMOTE && !job.is_undoing()) else {
        return Ok(None);
    };
    let requested = BackupId::at_or_below(Timestamp::from_wall(job.created));
    Ok(job.checkpoint()?.map(|Demotion { at, .. }| Demoted { requested, at }))
}
