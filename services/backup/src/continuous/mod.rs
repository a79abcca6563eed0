//! The job that writes the log of a continuous backup (docs/design/backup.md, "Continuous backup").
//!
//! ```text
//!  capture ──► queue ──► export what was missed ──► write the manifest ──► confirm        merge and delete
//! ```
//!
//! The three sequences run side by side. An export may take long, and the nodes would otherwise lose the changes that
//! they have in memory meanwhile, so that the next segment would need an export too.
//!
//! Every step is repeated until it succeeds. The job ends only with its schedule, or fails when its slot is lost. The
//! schedule then starts another job, and with it a full backup.

mod capture;
mod merge;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::KvError;
use flotilla_system::SystemError;
use flotilla_system::jobs::{JobContext, JobKind, JobUpdate};
use flotilla_system::slots::{self, Reader};
use flotilla_types::{PASSIVE_LAG, Timestamp};
use futures::channel::mpsc;
use futures::future::{BoxFuture, Either, join3, select};
use futures::{SinkExt, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::capture::{Capturer, Part};
use self::merge::Maintainer;
use crate::collection::{Collection, Layer, Segment};
use crate::environment::Environment;
use crate::payload::Payload;
use crate::protection::backup_spans;
use crate::tasks::{Dispatcher, Export, Work};
use crate::{BackupId, BackupLocation, Result, access, schedule};

/// The pause after a failed step, and between two checks of the schedule and the slot.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of captured intervals that wait for an export.
const QUEUED_MAX: usize = 720;
const REPLACED: &str = "the backups at its URL were replaced";

#[derive(Serialize, Deserialize)]
struct Checkpoint {
    collection: String,
    /// The start of the job's first segment.
    start: BackupId,
    /// Changes with each owner, which shows the job runner that the job is not what made the previous one crash.
    epoch: u64,
}

pub(crate) struct LogJob(pub(crate) Arc<Environment>);

impl JobKind for LogJob {
    fn resume<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let Payload { location, work: schedule } = context.job().payload()?;
            let writer = LogWriter { env: &self.0, context, location, schedule, problems: Mutex::default() };
            match select(pin!(writer.supervise()), pin!(writer.write())).await {
                Either::Left((result, _)) => result?,
                Either::Right((never, _)) => match never {},
            }
            self.clean_up(context).await
        })
    }

    fn clean_up<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<()>> {
        let remove = move |txn| async move {
            slots::remove_in(&txn, &schedule::slot_name(context.job().id)).await?;
            Ok(JobUpdate::default().progress(1.0, "stopped").finish())
        };
        Box::pin(context.transact(remove))
    }
}

/// The sequences of the job, in the order in which their problems matter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    Commit,
    Capture,
    Merge,
}

/// One owner's attempt to run the job.
struct LogWriter<'a> {
    env: &'a Environment,
    context: &'a JobContext,
    location: BackupLocation,
    /// The name of the schedule.
    schedule: String,
    /// The last error of each activity that has not succeeded since.
    problems: Mutex<BTreeMap<Activity, String>>,
}

impl LogWriter<'_> {
    /// Reports the problems in the job's status. Returns when the schedule no longer needs the job, and fails when the
    /// slot is lost.
    async fn supervise(&self) -> Result<()> {
        let mut reported = String::new();
        loop {
            match self.check(&mut reported).await {
                Ok(false) => return Ok(()),
                Err(error) if !error.is_transient() => return Err(error),
                // An error would end the other sequences, and lose what they have captured.
                Ok(true) | Err(_) => self.env.router.clock().sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn check(&self, reported: &mut String) -> Result<bool> {
        let (env, job) = (self.env, self.context.job().id);
        if !schedule::needs_log_job(env, &self.schedule, job).await? {
            return Ok(false);
        }
        if let Some(reason) =
            slots::get(&env.router, &schedule::slot_name(job), env.deadline()).await?.and_then(|it| it.lost)
        {
            return Err(SystemError::Rejected(format!(
                "the continuous backup has a gap, because {reason}. Its schedule starts it again, with a full backup, \
                 and a standby must then be set up again"
            )));
        }
        let problem = self.problems.lock().values().next().cloned();
        let status = problem.unwrap_or_else(|| "writing the changes of the cluster".to_owned());
        if status != *reported {
            self.context.update(JobUpdate::default().progress(0.0, &status)).await?;
            *reported = status;
        }
        Ok(true)
    }

    /// Records the result of an attempt, and pauses after an error.
    async fn attempt<T>(&self, activity: Activity, result: Result<T>) -> Option<T> {
        let error = match result {
            Ok(value) => {
                self.problems.lock().remove(&activity);
                return Some(value);
            }
            Err(error) => error,
        };
        if self.problems.lock().insert(activity, format!("retrying after an error: {error}")).is_none() {
            tracing::info!(%error, "a step of a continuous backup has failed, and is repeated");
        }
        self.env.router.clock().sleep(POLL_INTERVAL).await;
        None
    }

    async fn write(&self) -> Infallible {
        let (collection, reader, job_start) = loop {
            if let Some(opened) = self.attempt(Activity::Commit, self.open().await).await {
                break opened;
            }
        };
        let ((queue, parts), start) = (mpsc::channel(QUEUED_MAX), BackupId::at_or_below(reader.slot().confirmed));
        join3(
            self.capture(&collection, start, queue),
            self.commit(&collection, reader, parts),
            self.merge(&collection, job_start),
        )
        .await
        .0
    }

    /// Opens the collection, and becomes the reader of the slot. The first owner creates the slot. Also returns the
    /// start of the job's first segment.
    async fn open(&self) -> Result<(Collection, Reader, BackupId)> {
        let (env, job) = (self.env, self.context.job());
        let (collection, start) = match self.context.stored_checkpoint::<Checkpoint>().await? {
            Some(stored) => (self.reopen(&stored.collection).await?, stored.start),
            None => (access::open_for_writing(env, &self.location, false).await?.0, BackupId::at_or_below(env.now())),
        };
        let checkpoint = &Checkpoint { collection: collection.id()?.to_owned(), start, epoch: job.epoch };
        let (name, acquired) = (&schedule::slot_name(job.id), &Mutex::new(None));
        let acquire = |txn| async move {
            slots::create_in(&txn, name, start.timestamp(), None).await?;
            let reader = Reader::acquire_in(&txn, name).await?;
            *acquired.lock() = Some(reader);
            JobUpdate::default().checkpoint(checkpoint)
        };
        self.context.transact(acquire).await?;
        let reader = acquired.lock().take().expect("the transaction has acquired the slot");
        self.protect(&reader).await.map(|()| (collection, reader, start))
    }

    async fn reopen(&self, id: &str) -> Result<Collection> {
        let (env, name) = (self.env, schedule::slot_name(self.context.job().id));
        let reopened = access::reopen(env, &self.location, id).await;
        // An empty URL may only lack its mount, so the job keeps trying there.
        if reopened.is_err()
            && access::open_for_reading(env, &self.location).await?.id().is_ok_and(|found| found != id)
            && let Some(slot) = slots::get(&env.router, &name, env.deadline()).await?
        {
            slots::lose(&env.router, self.context.events(), &slot, REPLACED, env.deadline()).await?;
        }
        reopened
    }

    async fn protect(&self, reader: &Reader) -> Result<()> {
        let (env, spans) = (self.env, backup_spans(self.env).await?);
        self.unless_collected(reader, reader.protect(&env.router, spans.spans(), env.deadline()).await).await
    }

    /// Gives up the slot if `result` shows that changes are gone.
    async fn unless_collected(&self, reader: &Reader, result: Result<()>) -> Result<()> {
        if matches!(result, Err(SystemError::Kv(KvError::BelowGcThreshold { .. }))) {
            return self.lose(reader, slots::COLLECTED).await;
        }
        result
    }

    /// Marks the slot as lost. Always returns an error.
    async fn lose(&self, reader: &Reader, reason: &str) -> Result<()> {
        slots::lose(&self.env.router, self.context.events(), reader.slot(), reason, self.env.deadline()).await?;
        Err(SystemError::Rejected(reason.to_owned()))
    }

    async fn capture(&self, collection: &Collection, mut start: BackupId, mut queue: mpsc::Sender<Part>) -> Infallible {
        let mut capturer = Capturer::new(self.env, self.context, collection);
        loop {
            let Some(mut part) = self.attempt(Activity::Capture, capturer.begin(start).await).await else { continue };
            while self.attempt(Activity::Capture, capturer.complete(&mut part).await).await.is_none() {}
            start = part.id.end;
            queue.send(part).await.expect("the receiver is dropped together with the sender");
        }
    }

    async fn commit(&self, collection: &Collection, mut reader: Reader, parts: mpsc::Receiver<Part>) {
        let (mut batches, mut protected_at) = (parts.ready_chunks(QUEUED_MAX), self.env.mono());
        while let Some(mut part) = batches.next().await.and_then(|parts| parts.into_iter().reduce(Part::join)) {
            while self
                .attempt(Activity::Commit, self.commit_part(collection, &mut reader, &mut part).await)
                .await
                .is_none()
            {}
            if self.env.mono() >= protected_at + self.env.config.protect_interval
                && self.attempt(Activity::Commit, self.protect(&reader).await).await.is_some()
            {
                protected_at = self.env.mono();
            }
        }
    }

    /// Makes `part` a segment.
    async fn commit_part(&self, collection: &Collection, reader: &mut Reader, part: &mut Part) -> Result<()> {
        let (env, id, collection_id) = (self.env, part.id, collection.id()?);
        if !part.missed.spans().is_empty() {
            self.unless_collected(reader, self.export(collection, reader, part).await).await?;
        }
        if collection.is_replaced().await? {
            return self.lose(reader, REPLACED).await;
        }
        let record = |txn| async move {
            access::record_segment(&txn, collection_id, id.end).await.map(|()| JobUpdate::default())
        };
        self.context.transact(record).await?;
        let segment = Segment {
            id,
            collection: collection_id.to_owned(),
            cluster_version: env.cluster_version().await?,
            demoted: part.demoted,
            changes: part.changes.clone(),
            etcd_logs: part.etcd_logs.clone(),
        };
        collection.commit_segment(&segment).await?;
        if self.context.stored_checkpoint::<Checkpoint>().await?.is_some_and(|stored| stored.start == id.start) {
            schedule::start_next_backup(env, &self.schedule).await?;
        }
        reader.confirm(&env.router, id.end.timestamp(), env.deadline()).await
    }

    /// Reads the changes that the nodes have missed from the ranges.
    async fn export(&self, collection: &Collection, reader: &Reader, part: &mut Part) -> Result<()> {
        let (env, job, id, mut spans) = (self.env, self.context.job().id, part.id, Vec::new());
        for span in part.missed.spans() {
            spans.extend(env.router.divide_by_range(span, env.deadline()).await?);
        }
        // A recovery discards versions. It is recorded only later, but its ranges are always among those missed.
        if slots::was_recovered(&env.router, &spans, id.start.timestamp(), env.deadline()).await? {
            return self.lose(reader, slots::RECOVERED).await;
        }
        let probe = collection.write_log_probe(id, env.router.request_id()?).await?;
        let work =
            &Work::Export(Export { layer: Layer::Changes, start: id.start, end: id.end, probe, is_segment: true });
        let mut reports = Dispatcher { env, job, collection, work, files: &[] }.run(spans);
        while let Some(progress) = reports.try_next().await? {
            let Some(entry) = progress.entry else { continue };
            part.changes.extend(entry.data);
            if let Some(completed) = entry.completed {
                part.missed.remove(&completed);
                metrics::counter!("flotilla_backup_log_exported_spans_total").increment(1);
            }
        }
        Ok(())
    }

    async fn merge(&self, collection: &Collection, job_start: BackupId) {
        let Self { env, context, ref schedule, .. } = *self;
        let (unmergeable_to, reported_to) = (Timestamp::ZERO, job_start.timestamp());
        let mut maintainer =
            Maintainer { env, context, collection, schedule, unmergeable_to, reported_to, is_checking: false };
        metrics::counter!("flotilla_backup_log_damage_total").increment(0);
        loop {
            let result = maintainer.step().await;
            let interval = self.attempt(Activity::Merge, result).await.unwrap_or(PASSIVE_LAG);
            self.env.router.clock().sleep(interval).await;
        }
    }
}
