//! The frame of the jobs that repair data after a recovery from a lost quorum (docs/design/recovery.md, "Repairs").
//!
//! The transaction that records a recovery creates one job of each kind. The crates that own the data implement them as
//! a sequence of bounded, idempotent steps. [`run`] stores the position after the steps, in one transaction with an
//! event for each [`Finding`], so a job continues on another node and reports nothing twice.

use std::time::Duration;

use flotilla_kv::Router;
use flotilla_types::{Key, KeySpan, Timestamp, keys};
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::SystemError;
use crate::events::{self, Event, EventFilter};
use crate::jobs::{JobContext, JobId, JobState, JobUpdate, Jobs, NewJob, counted, find_job};
use crate::records::{self, Transaction};

/// The kind of the job that repairs sessions, locks, queues, topics and interrupted restores.
pub const REPAIR_SERVICES: &str = "repair_services";
/// The kind of the job that repairs SQL objects.
pub const REPAIR_SQL: &str = "repair_sql";
const MADE: &str = "repair.made";
const NEEDED: &str = "repair.needed";
/// Every node polls the unfinished jobs, so a loss with more spans is stored with neighbouring ones merged.
const SPANS_MAX: usize = 64;
/// Maximum number of findings of each job and kind in a [`Report`].
const REPORTED_MAX: usize = 200;
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);

/// What a recovery may have lost. It is the payload of the repair jobs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    /// Spans that cover all keys that may have lost writes, in key order.
    pub spans: Vec<KeySpan>,
    /// The time of the recovery, in nanoseconds since the Unix epoch.
    time: u64,
}

impl Loss {
    /// Describes a recovery at `at` that has replaced the ranges with the sorted `spans`.
    #[must_use]
    pub fn new(spans: &[KeySpan], at: Timestamp) -> Self {
        let groups = spans.chunks(spans.len().div_ceil(SPANS_MAX).max(1));
        Self { spans: groups.map(|group| group[0].hull(&group[group.len() - 1])).collect(), time: at.wall }
    }

    /// Returns the time of the recovery.
    #[must_use]
    pub const fn at(&self) -> Timestamp {
        Timestamp::from_wall(self.time)
    }

    /// Returns whether keys of `span` may have lost writes.
    #[must_use]
    pub fn affects(&self, span: &KeySpan) -> bool {
        self.spans.iter().any(|lost| lost.overlaps(span))
    }

    /// Returns whether users, settings, jobs or other system records may have lost writes.
    #[must_use]
    pub fn affects_system(&self) -> bool {
        self.affects(&KeySpan::prefix(keys::SYSTEM))
    }
}

/// A result of a repair, for people. The role `monitor` can read it, so it contains no values of rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Finding {
    /// Something that the job has corrected.
    Made(String),
    /// Something that the surviving data does not determine, and what the operator should do about it.
    Needed(String),
}

/// The result of one step of a repair.
#[derive(Debug)]
pub struct Step<P> {
    /// The position of the next step, or `None` at the end.
    pub next: Option<P>,
    /// What the step has found.
    pub findings: Vec<Finding>,
}

/// The code of one kind of repair.
pub trait Repair: Sync {
    /// A position in the work. The default is its start.
    type Position: Default + Clone + Serialize + DeserializeOwned + Send + Sync;

    /// Does a bounded amount of work. A step may be repeated, also concurrently on a former owner of the job.
    fn step(&self, position: Self::Position) -> BoxFuture<'_, Result<Step<Self::Position>, SystemError>>;

    /// Describes a position for the job's status.
    fn describe(&self, position: &Self::Position) -> String;
}

#[derive(Default, Serialize, Deserialize)]
struct Checkpoint<P> {
    position: P,
    made: u64,
    needed: u64,
}

/// Runs `repair` from the job's checkpoint to its end, and finishes the job. The job cannot be cancelled, because
/// nothing else would repair the rest.
///
/// # Errors
/// Returns the errors of the steps and of [`JobContext::transact`].
pub async fn run<R: Repair>(context: &JobContext, repair: &R) -> Result<(), SystemError> {
    let clock = context.router().clock();
    let mut checkpoint = context.job().checkpoint::<Checkpoint<R::Position>>()?.unwrap_or_default();
    let mut checkpoint_at = clock.mono();
    loop {
        let Step { next, findings } = repair.step(checkpoint.position.clone()).await?;
        let needed = findings.iter().filter(|finding| matches!(finding, Finding::Needed(_))).count() as u64;
        checkpoint.made += findings.len() as u64 - needed;
        checkpoint.needed += needed;
        let (update, is_finished) = (JobUpdate::default().forbid_cancel(), next.is_none());
        let update = if let Some(next) = next {
            checkpoint.position = next;
            if findings.is_empty() && clock.mono() < checkpoint_at {
                continue;
            }
            update.checkpoint(&checkpoint)?.progress(0.0, repair.describe(&checkpoint.position))
        } else {
            let (made, needed) = (counted(checkpoint.made, "repair"), counted(checkpoint.needed, "problem"));
            let list = format!("flotilla events --kind repair --job {}", context.job().id);
            update.progress(1.0, format!("made {made}, and left {needed} to the operator; see `{list}`")).finish()
        };
        let event = |finding| match finding {
            Finding::Made(message) => Event::new(MADE, message),
            Finding::Needed(message) => Event::new(NEEDED, message),
        };
        let events: Vec<Event> = findings.into_iter().map(event).collect();
        context.update_with_events(update, &events).await?;
        if is_finished {
            return Ok(());
        }
        checkpoint_at = clock.mono() + CHECKPOINT_INTERVAL;
    }
}

fn jobs_key() -> Key {
    records::key("repair_jobs", &[])
}

/// Returns the key of the id of the last job that checks all SQL tables.
fn table_job_key() -> Key {
    records::key("repair_tables_job", &[])
}

/// Returns when the last repair of the SQL tables ended, zero if none is known, or `None` while one is unfinished.
pub(crate) async fn tables_repaired_at(router: &Router, deadline: Duration) -> Result<Option<Timestamp>, SystemError> {
    let job = match records::get::<JobId>(router, &table_job_key(), deadline).await? {
        Some(id) => find_job(router, id, deadline).await?,
        None => None,
    };
    Ok(job.map_or(Some(0), |job| job.finished).map(Timestamp::from_wall))
}

/// Creates the repair jobs for `loss` as part of `txn`. `plan` is the id of the recovery plan.
pub(crate) async fn start(txn: &Transaction, jobs: &Jobs, plan: &str, loss: &Loss) -> Result<(), SystemError> {
    let mut ids = Vec::new();
    for (kind, subject) in [(REPAIR_SERVICES, "sessions, locks, queues and topics"), (REPAIR_SQL, "SQL objects")] {
        let job = NewJob::new(kind, format!("repair {subject} after recovery plan {plan}"), loss)?;
        let id = jobs.create_in(txn, job).await?.id;
        if kind == REPAIR_SQL && loss.affects(&KeySpan::prefix(keys::SQL)) {
            txn.put(&table_job_key(), &id).await?;
        }
        ids.push(id);
    }
    txn.put(&jobs_key(), &ids).await
}

/// The state of the repairs after the latest recovery.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Report {
    /// Why the repairs are not complete, or `None` if they are.
    pub obstacle: Option<String>,
    /// The messages of [`Finding::Made`] so far.
    pub made: Vec<String>,
    /// The messages of [`Finding::Needed`] so far.
    pub needed: Vec<String>,
}

/// Reads the state of the repairs. It is empty if there was no recovery, or if its jobs have expired.
pub(crate) async fn report(router: &Router, jobs: &Jobs, deadline: Duration) -> Result<Report, SystemError> {
    let mut report = Report::default();
    for id in records::get::<Vec<JobId>>(router, &jobs_key(), deadline).await?.unwrap_or_default() {
        let job = match jobs.get(id, deadline).await {
            Err(SystemError::JobNotFound(_)) => continue,
            job => job?,
        };
        if job.state != JobState::Succeeded {
            let (state, detail) = (job.state.as_str(), job.error.as_ref().unwrap_or(&job.progress.status));
            let detail = if detail.is_empty() { String::new() } else { format!(": {detail}") };
            report.obstacle.get_or_insert(format!("job {id} ({}) is in the state {state}{detail}", job.description));
        }
        // The margin covers the offsets between clocks.
        let age = Duration::from_nanos(records::now(router).saturating_sub(job.created)) + Duration::from_secs(60);
        for (kind, messages) in [(MADE, &mut report.made), (NEEDED, &mut report.needed)] {
            let filter = EventFilter {
                kind: Some(kind.to_owned()),
                job: Some(id.0),
                since: Some(age),
                ..EventFilter::default()
            };
            let events = events::list(router, &filter, REPORTED_MAX, deadline).await?;
            messages.extend(events.into_iter().map(|event| event.message));
        }
    }
    Ok(report)
}
