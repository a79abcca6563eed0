//! The job that checks backups without restoring them. It reads and decodes every file, and continues after a damaged
//! one, so that the operator learns the extent of the damage.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytesize::ByteSize;
use flotilla_system::SystemError;
use flotilla_system::jobs::{JobContext, JobKind, JobUpdate};
use flotilla_types::Timestamp;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};

use crate::collection::{Collection, DataFile, SegmentId, format_time};
use crate::environment::Environment;
use crate::payload::{Payload, VerifyScope, VerifyWork};
use crate::{BackupId, Result, access};

const CONCURRENT_READS: usize = 4;
/// The number of damaged files that the job's error names. The node's log has all of them.
const REPORTED_MAX: usize = 5;

#[derive(Default, Serialize, Deserialize)]
struct Checkpoint {
    /// The newest backup that has been checked completely.
    last_checked: Option<BackupId>,
    /// The number of checked data files of the next backup.
    next_file: usize,
    /// The size of all checked data files.
    bytes: u64,
    /// The end of the newest segment that has been checked.
    #[serde(default)]
    log_checked: Option<BackupId>,
    damaged_files: u64,
    reported: Vec<String>,
}

impl Checkpoint {
    /// Records damage and returns `None` for it. Only a transient error is passed on.
    fn record<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(error) if !error.is_transient() => {
                tracing::warn!(%error, "found a damaged backup");
                self.damaged_files += 1;
                self.reported.push(error.to_string());
                self.reported.truncate(REPORTED_MAX);
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

pub(crate) struct VerifyJob(pub(crate) Arc<Environment>);

impl JobKind for VerifyJob {
    fn resume<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<()>> {
        Box::pin(run(&self.0, context))
    }

    fn clean_up<'a>(&'a self, _: &'a JobContext) -> BoxFuture<'a, Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

async fn run(env: &Environment, context: &JobContext) -> Result<()> {
    let Payload::<VerifyWork> { location, work } = context.job().payload()?;
    let collection = &access::reopen(env, &location, &work.collection).await?;
    let unchecked = access::check_shared_if_writable(env, collection).await?;
    let workers = env.workers.take(context, CONCURRENT_READS).await?;
    let mut checkpoint: Checkpoint = context.job().checkpoint()?.unwrap_or_default();
    let (segments, check) = (select_segments(collection, &work).await?, |data: DataFile| async move {
        collection.versions(&data).await.map(|_| data.file.bytes)
    });
    let (ids, mut is_checkpoint_due) = (select(collection, work.scope).await?, env.checkpoint_timer());
    for (position, &id) in ids.iter().enumerate() {
        if Some(id) <= checkpoint.last_checked {
            continue;
        }
        let files = checkpoint.record(data_files(collection, id).await)?.unwrap_or_default();
        let count = files.len();
        let mut results = stream::iter(files).skip(checkpoint.next_file).map(check).buffered(workers.count());
        while let Some(result) = results.next().await {
            checkpoint.bytes += checkpoint.record(result)?.unwrap_or(0);
            checkpoint.next_file += 1;
            if is_checkpoint_due() {
                let fraction = (position as f64 + checkpoint.next_file as f64 / count as f64) / ids.len() as f64;
                let update = JobUpdate::default().progress(fraction, format!("checking backup {id}"));
                context.update(update.checkpoint(&checkpoint)?).await?;
            }
        }
        (checkpoint.last_checked, checkpoint.next_file) = (Some(id), 0);
    }
    for &id in &segments {
        if Some(id.end) <= checkpoint.log_checked {
            continue;
        }
        let files = checkpoint.record(collection.segment(id).await)?.map(|it| [it.changes, it.etcd_logs].concat());
        let mut results = stream::iter(files.unwrap_or_default()).map(check).buffered(workers.count());
        while let Some(result) = results.next().await {
            checkpoint.bytes += checkpoint.record(result)?.unwrap_or(0);
        }
        checkpoint.log_checked = Some(id.end);
        if is_checkpoint_due() {
            context
                .update(JobUpdate::default().progress(1.0, format!("checking {id}")).checkpoint(&checkpoint)?)
                .await?;
        }
    }
    let (reported, size) = (checkpoint.reported.join("\n"), ByteSize(checkpoint.bytes));
    let status = match (checkpoint.damaged_files, ids.len()) {
        (0, 1) => format!("1 backup is intact ({size})"),
        (0, backups) => format!("{backups} backups are intact ({size})"),
        (1, _) => return Err(SystemError::Rejected(reported)),
        (count, _) => return Err(SystemError::Rejected(format!("{count} files are damaged, including:\n{reported}"))),
    };
    let log = match checkpoint.log_checked {
        Some(end) => Some(describe_log(collection, &ids, end.timestamp()).await?),
        None => None,
    };
    let status = Vec::from_iter([status].into_iter().chain(log).chain(unchecked.note())).join("; ");
    context.update(JobUpdate::default().progress(1.0, status).finish()).await
}

/// Returns the status of a log whose files up to `end` are intact. Fails if no backup leads to `end`.
async fn describe_log(collection: &Collection, backups: &BTreeSet<BackupId>, end: Timestamp) -> Result<String> {
    let (log, status) = (collection.log().await?, format!("so is the continuous backup up to {}", format_time(end)));
    let reach = |backup: Option<&BackupId>| backup.map_or(end, |id| log.reach(id.timestamp()));
    let (of_oldest, of_newest) = (reach(backups.first()), reach(backups.last()));
    if of_newest < end {
        return Err(collection.gap(of_newest, log.resumption(of_newest).unwrap_or(end)));
    }
    Ok(if of_oldest < end { format!("{status}, except for the gaps that `flotilla backup ls` shows") } else { status })
}

async fn select_segments(collection: &Collection, work: &VerifyWork) -> Result<Vec<SegmentId>> {
    match (&work.scope, work.as_of) {
        (VerifyScope::UpTo(_), _) => Ok(collection.log().await?.outermost()),
        (VerifyScope::Chain(id), Some(at)) => collection.cover(id.timestamp(), at).await,
        (VerifyScope::Chain(_), None) => Ok(Vec::new()),
    }
}

/// Returns the backups to check, including those that others build on but whose manifests are missing.
async fn select(collection: &Collection, scope: VerifyScope) -> Result<BTreeSet<BackupId>> {
    match scope {
        VerifyScope::Chain(id) => {
            // A restore fails on this too.
            collection.check_unmixed().await?;
            Ok(collection.chain(id).await?.iter().map(|manifest| manifest.id).collect())
        }
        VerifyScope::UpTo(last) => {
            let mut ids: BTreeSet<_> = collection.ids().await?.range(..last).copied().chain([last]).collect();
            for (_, manifest) in collection.manifests(ids.clone()).await? {
                ids.extend(manifest.ok().filter(|manifest| !manifest.is_full()).map(|manifest| manifest.start));
            }
            Ok(ids)
        }
    }
}

async fn data_files(collection: &Collection, id: BackupId) -> Result<Vec<DataFile>> {
    Ok(collection.index(&collection.manifest(id).await?).await?.into_data_files().collect())
}
