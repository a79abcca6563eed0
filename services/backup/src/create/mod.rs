//! The job that takes a backup.
//!
//! 1. It checks the collection, chooses the backup's start and end, and sets a protected timestamp at the start.
//! 2. Each node exports the ranges that it leads, and the job indexes the files. Its checkpoint is the manifest so
//!    far.
//! 3. It writes the manifest. From just before this step, the job cannot be cancelled.
//! 4. For a schedule, it protects the start of the next backup, and deletes expired ones.
//!
//! All ranges are read at the same timestamps, so a backup holds each transaction completely or not at all.

mod spans;

use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use flotilla_kv::KvError;
use flotilla_system::jobs::{JobContext, JobId, JobKind, JobUpdate, counted};
use flotilla_system::repair::{REPAIR_SERVICES, REPAIR_SQL};
use flotilla_system::{SystemError, nodes};
use flotilla_types::KeySpan;
use futures::future::{BoxFuture, OptionFuture};
use futures::{StreamExt, TryFutureExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};

use crate::abandoned::release_abandoned_ranges;
use crate::collection::{Collection, Layer, format_time};
use crate::environment::Environment;
use crate::payload::{BackupMode, Payload};
use crate::protection::{self, Owner};
use crate::tasks::{Dispatcher, Export, Work};
use crate::{BackupId, Manifest, Result, StandbyState, access, loading, schedule, standby};

/// Limits how long a paused job can block MVCC garbage collection. The job fails if it is resumed too late.
const PROTECTION_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);
/// A restore merges one file of each backup of the chain at a time, and reads them repeatedly if they do not fit.
const INCREMENTALS_MAX: u32 = 100;
const REPAIR_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
struct Checkpoint {
    manifest: Manifest,
    /// The number of exported spans, for the progress report.
    spans_done: usize,
    /// The spans of [`Layer::EtcdLogs`], until they are exported.
    etcd_logs: Vec<KeySpan>,
    is_exported: bool,
}

pub(crate) struct BackupJob(pub(crate) Arc<Environment>);

impl JobKind for BackupJob {
    fn resume<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<()>> {
        Box::pin(run(&self.0, context).or_else(|error| release_abandoned_ranges(&self.0, context.jobs(), error)))
    }

    fn clean_up<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            protection::release_for_job(&self.0, context).await?;
            if context.job().error.is_some() {
                schedule::retry_soon(&self.0, context).await?;
            }
            // The storage may be the reason why the job ends, so it must not hold up the clean-up.
            if let Err(error) = delete_unfinished(&self.0, context).await {
                tracing::warn!(%error, "cannot delete the files of an unfinished backup");
            }
            Ok(())
        })
    }
}

async fn delete_unfinished(env: &Environment, context: &JobContext) -> Result<()> {
    let Payload::<BackupMode> { location, .. } = context.job().payload()?;
    match context.job().checkpoint()? {
        Some(Checkpoint { manifest, is_exported: false, .. }) => {
            access::reopen(env, &location, &manifest.collection).await?.delete(manifest.id).await
        }
        // After the export, a former owner may still write the manifest, and the backup must then be intact.
        _ => Ok(()),
    }
}

async fn run(env: &Environment, context: &JobContext) -> Result<()> {
    let (job, Payload::<BackupMode> { location, work: mode }) = (context.job().id, context.job().payload()?);
    let (collection, unchecked, mut checkpoint) = match context.job().checkpoint::<Checkpoint>()? {
        Some(checkpoint) => {
            let collection = access::reopen(env, &location, &checkpoint.manifest.collection).await?;
            let unchecked = access::check_shared(env, &collection).await?;
            (collection, unchecked, checkpoint)
        }
        None => {
            wait_for_repairs(env, context).await?;
            let is_incremental = mode == BackupMode::Incremental;
            let (collection, unchecked) = access::open_for_writing(env, &location, is_incremental).await?;
            loading::remove_abandoned(env, context).await?;
            let id = choose_end(env).await?;
            // The planning may take longer than these logs keep old versions.
            let etcd_logs = flotilla_etcd::admin::log_tails(&env.router, id.timestamp(), env.deadline()).await?;
            Owner::Job(job).protect_spans(env, job, id, PROTECTION_LIFETIME, &etcd_logs).await?;
            let manifest = plan(env, job, id, &collection, &mode).await?;
            let checkpoint = Checkpoint { manifest, spans_done: 0, etcd_logs, is_exported: false };
            context.update(JobUpdate::default().checkpoint(&checkpoint)?.progress(0.0, "exporting")).await?;
            (collection, unchecked, checkpoint)
        }
    };
    if !checkpoint.etcd_logs.is_empty() {
        export_etcd_logs(env, context, &collection, &mut checkpoint).await?;
    }
    if !checkpoint.is_exported {
        export(env, context, &collection, &mut checkpoint).await?;
    }
    let manifest = &checkpoint.manifest;
    // The export may have taken hours, in which the key file, the collection or the chain may have changed.
    let collection = access::reopen(env, &location, &manifest.collection).await?;
    access::check_lineage(env, &collection).await?;
    if !manifest.is_full() {
        collection.chain(manifest.start).await?;
    }
    collection.commit(manifest).await?;
    let (time, size) = (format_time(manifest.id.timestamp()), ByteSize(manifest.bytes));
    let versions = counted(manifest.versions, "version");
    let mut status = vec![format!("{} backup as of {time}: {versions}, {size}", manifest.kind())];
    status.extend(collection.key_id().map(|key| format!("encrypted with key {key}")));
    status.extend(unchecked.note());
    if let BackupMode::Scheduled { name, .. } = &mode {
        status.extend(schedule::after_backup(env, context, &collection, name, manifest).await?);
    }
    protection::release_for_job(env, context).await?;
    let update = &JobUpdate::default().progress(1.0, status.join("; ")).finish();
    context
        .transact(|txn| async move {
            standby::remove_in(&txn, |it| it.state == StandbyState::Promoted).await.map(|()| update.clone())
        })
        .await
}

/// Waits for the repairs after a recovery from a lost quorum. A backup from before their end would hold indexes that
/// disagree with their tables, and no restore would correct them. The waiting job can be paused or cancelled.
async fn wait_for_repairs(env: &Environment, context: &JobContext) -> Result<()> {
    let mut reported = None;
    loop {
        let jobs = context.jobs().unfinished(env.deadline()).await?;
        let Some(repair) = jobs.iter().find(|job| [REPAIR_SERVICES, REPAIR_SQL].contains(&job.kind.as_str())) else {
            return Ok(());
        };
        if reported.replace(repair.id) != Some(repair.id) {
            let status = format!("waiting for job {}, which repairs the data after a recovery", repair.id);
            context.update(JobUpdate::default().progress(0.0, status)).await?;
        }
        env.router.clock().sleep(REPAIR_POLL_INTERVAL).await;
    }
}

/// Chooses the end of a backup, and waits until it has passed.
pub(crate) async fn choose_end(env: &Environment) -> Result<BackupId> {
    // No write that has been acknowledged is ahead of this node's clock by more than the maximum offset.
    let clock = env.router.clock();
    let id = BackupId::above(clock.now().map_err(KvError::Clock)?.plus(clock.max_offset()));
    env.router.wait_for(id.timestamp(), env.deadline()).await?;
    Ok(id)
}

/// Chooses the kind of the backup `id` and its start, and protects that. Returns a manifest without files.
async fn plan(
    env: &Environment,
    job: JobId,
    id: BackupId,
    collection: &Collection,
    mode: &BackupMode,
) -> Result<Manifest> {
    if let Some(newest) = collection.ids().await?.pop_last().filter(|newest| *newest >= id) {
        // A restore would take that backup for the more recent one.
        return Err(SystemError::Rejected(format!(
            "the backup {newest} in {} is ahead of this node's clock: correct the clock, or back up to another URL",
            collection.url()
        )));
    }
    let full = Manifest {
        id,
        start: id,
        full: id,
        incrementals: 0,
        collection: collection.id()?.to_owned(),
        cluster: env.cluster.clone(),
        cluster_version: env.cluster_version().await?,
        schedule: if let BackupMode::Scheduled { name, .. } = mode { Some(name.clone()) } else { None },
        files: 0,
        versions: 0,
        bytes: 0,
        index: None,
    };
    let has_log = matches!(mode, BackupMode::Scheduled { has_log: true, .. });
    let previous = match OptionFuture::from((!has_log).then(|| protect_previous(env, job, collection))).await {
        Some(Ok(previous)) => previous,
        Some(Err(error)) if error.is_transient() => return Err(error),
        Some(Err(error)) if *mode == BackupMode::Incremental => return Err(needs_full_backup(&error.to_string())),
        Some(Err(_)) | None => return Owner::Job(job).protect(env, job, id, PROTECTION_LIFETIME).await.map(|()| full),
    };
    // A full backup also includes the changes since the previous backup, so that any time between them can be restored.
    let full = Manifest { start: previous.id, ..full };
    if !extends_chain(mode, &previous, id)? {
        return Ok(full);
    }
    Ok(Manifest { full: previous.full, incrementals: previous.incrementals + 1, schedule: previous.schedule, ..full })
}

fn needs_full_backup(reason: &str) -> SystemError {
    SystemError::Rejected(format!("a full backup is needed, because {reason}"))
}

/// Returns the newest backup, and protects the changes since. Fails if no backup can continue from it.
async fn protect_previous(env: &Environment, job: JobId, collection: &Collection) -> Result<Manifest> {
    let mut chain = collection.chain(collection.require_latest().await?).await?;
    for backup in &chain {
        collection.check_files_exist(backup).await?;
    }
    let previous = chain.swap_remove(0);
    let rejected = |reason| Err(SystemError::Rejected(format!("the newest backup, {}, {reason}", previous.id)));
    if was_recovered_since(env, previous.id).await? {
        return rejected("predates a recovery from a lost quorum");
    }
    match Owner::Job(job).protect(env, job, previous.id, PROTECTION_LIFETIME).await {
        Err(SystemError::Kv(KvError::BelowGcThreshold { .. })) => rejected(
            "is older than gc.ttl or the GC TTL of a policy, and changes since then have been garbage-collected",
        ),
        result => result.map(|()| previous),
    }
}

/// Returns whether the cluster has recovered from a lost quorum since `start`. A recovery discards writes without
/// leaving tombstones, so files from before and after it would combine into a state that never existed.
async fn was_recovered_since(env: &Environment, start: BackupId) -> Result<bool> {
    Ok(nodes::last_recovery(&env.router, env.deadline()).await? >= Some(start.timestamp().wall))
}

/// Returns whether backup `id` should be an incremental one.
fn extends_chain(mode: &BackupMode, previous: &Manifest, id: BackupId) -> Result<bool> {
    let has_capacity = previous.incrementals < INCREMENTALS_MAX;
    match mode {
        BackupMode::Full => Ok(false),
        BackupMode::Incremental if has_capacity => Ok(true),
        BackupMode::Incremental => {
            Err(needs_full_backup(&format!("the last one already has {INCREMENTALS_MAX} incremental backups")))
        }
        BackupMode::Scheduled { name, full_after, .. } => Ok(has_capacity
            && previous.schedule.as_ref() == Some(name)
            && id.timestamp().since(previous.full.timestamp()) < *full_after),
    }
}

/// Exports the ends of the etcd logs. They come first, because old versions pile up quickly while they are protected.
async fn export_etcd_logs(
    env: &Environment,
    context: &JobContext,
    collection: &Collection,
    checkpoint: &mut Checkpoint,
) -> Result<()> {
    let (job, end) = (context.job().id, checkpoint.manifest.id);
    env.router.wait_for(end.timestamp(), env.deadline()).await?;
    let probe = collection.append_index(&mut checkpoint.manifest, env.router.request_id()?, Vec::new()).await?;
    let work = &Work::Export(Export { layer: Layer::EtcdLogs, start: end, end, probe, is_segment: false });
    let reports = Dispatcher { env, job, collection, work, files: &[] }.run(std::mem::take(&mut checkpoint.etcd_logs));
    let entries = reports.try_collect::<Vec<_>>().await?.into_iter().filter_map(|progress| progress.entry).collect();
    collection.append_index(&mut checkpoint.manifest, env.router.request_id()?, entries).await?;
    context.update(JobUpdate::default().checkpoint(checkpoint)?).await?;
    Owner::Job(job).release_etcd_logs(env).await
}

/// Exports all that the checkpoint lacks, and stores the final checkpoint.
async fn export(
    env: &Environment,
    context: &JobContext,
    collection: &Collection,
    checkpoint: &mut Checkpoint,
) -> Result<()> {
    let Manifest { id: end, start, .. } = checkpoint.manifest;
    env.router.wait_for(end.timestamp(), env.deadline()).await?;
    let (layers, spans): (Vec<_>, Vec<_>) =
        spans::remaining(env, collection, &checkpoint.manifest).await?.into_iter().unzip();
    let total = checkpoint.spans_done + spans.iter().map(Vec::len).sum::<usize>();
    // A new index file serves as the probe. Unlike a file in `probes`, it is encrypted and needs no clean-up.
    let probe = collection.append_index(&mut checkpoint.manifest, env.router.request_id()?, Vec::new()).await?;
    let work = |layer| Work::Export(Export { layer, start, end, probe: probe.clone(), is_segment: false });
    let (job, works) = (context.job().id, layers.into_iter().map(work).collect::<Vec<_>>());
    let mut streams = Vec::new();
    for (work, spans) in works.iter().zip(spans) {
        streams.push(Dispatcher { env, job, collection, work, files: &[] }.run(spans));
    }
    let (mut results, mut is_checkpoint_due) = (stream::iter(streams).flatten().boxed(), env.checkpoint_timer());
    while !checkpoint.is_exported {
        let (mut entries, mut outcome) = (Vec::new(), Ok(()));
        while outcome.is_ok() && !checkpoint.is_exported && (entries.is_empty() || !is_checkpoint_due()) {
            match results.next().await {
                Some(Ok(progress)) => {
                    checkpoint.spans_done += usize::from(progress.is_last());
                    entries.extend(progress.entry);
                }
                Some(Err(error)) if entries.is_empty() => return Err(error),
                // Store the finished files first, so that the job advances even if errors are frequent.
                Some(Err(error)) => outcome = Err(error),
                None => checkpoint.is_exported = true,
            }
        }
        if was_recovered_since(env, start).await? {
            return Err(needs_full_backup("the cluster has recovered from a lost quorum during this backup"));
        }
        collection.append_index(&mut checkpoint.manifest, env.router.request_id()?, entries).await?;
        let status = format!("exporting: {} written", ByteSize(checkpoint.manifest.bytes));
        let update = JobUpdate::default().checkpoint(checkpoint)?;
        let update = update.progress(checkpoint.spans_done as f64 / total as f64, status);
        if checkpoint.is_exported {
            let (manifest, update) = (&checkpoint.manifest, &update.forbid_cancel());
            let record = |txn| async move { access::record_backup(&txn, manifest).await.map(|()| update.clone()) };
            context.transact(record).await?;
        } else {
            context.update(update).await?;
        }
        outcome?;
    }
    Ok(())
}
