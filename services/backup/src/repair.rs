//! The job that repairs everything except SQL after a recovery from a lost quorum (docs/design/recovery.md, "Repairs"):
//! interrupted restores, sessions, locks, groups, barriers, queues, topics and etcd keyspaces. It also reports the
//! losses that nothing in the cluster can detect.

use std::sync::Arc;

use flotilla_coordination::{CoordinationError, Coordinator, RepairStep};
use flotilla_kv::KvError;
use flotilla_system::SystemError;
use flotilla_system::jobs::{JobContext, JobKind, Jobs, counted};
use flotilla_system::repair::{self, Finding, Loss, Repair, Step};
use flotilla_types::{Key, KeySpan, keys};
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::environment::Environment;
use crate::payload::RESTORE;
use crate::{Result, abandoned, etcd};

/// The number of ranges that one step checks for an abandoned restore.
const STEP_RANGES: usize = 256;

pub(crate) struct RepairJob(pub(crate) Arc<Environment>);

impl JobKind for RepairJob {
    fn resume<'a>(&'a self, context: &'a JobContext) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (env, coordinator) = (&*self.0, Coordinator::new(self.0.router.clone()));
            let repair = ServiceRepair { env, jobs: context.jobs(), coordinator, loss: context.job().payload()? };
            repair::run(context, &repair).await
        })
    }

    fn clean_up<'a>(&'a self, _: &'a JobContext) -> BoxFuture<'a, Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Stage {
    /// Comes first, because the other stages may have to write to the ranges that it brings online.
    #[default]
    Restores,
    Sessions,
    Keys,
    Rows,
    Keyspaces,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Position {
    stage: Stage,
    resume: Option<Key>,
    /// The number of changes in this stage so far.
    changes: u64,
}

impl Position {
    const fn start_of(stage: Stage) -> Self {
        Self { stage, resume: None, changes: 0 }
    }
}

struct ServiceRepair<'a> {
    env: &'a Environment,
    jobs: &'a Jobs,
    coordinator: Coordinator,
    loss: Loss,
}

impl Repair for ServiceRepair<'_> {
    type Position = Position;

    fn step(&self, Position { stage, resume, changes }: Position) -> BoxFuture<'_, Result<Step<Position>>> {
        Box::pin(async move {
            let (lost, deadline) = (&self.loss.spans, self.env.deadline());
            let step = match stage {
                Stage::Restores => return self.release_ranges(resume).await,
                Stage::Keyspaces => return self.repair_keyspaces(resume).await,
                Stage::Sessions => self.coordinator.end_lost_sessions(lost, self.loss.at(), resume, deadline).await,
                Stage::Keys => self.coordinator.delete_revived_keys(lost, self.loss.at(), resume, deadline).await,
                Stage::Rows => self.coordinator.repair(lost, resume, deadline).await,
            };
            let RepairStep { changes: more, resume } = step.map_err(system_error)?;
            let changes = changes + more;
            if resume.is_some() {
                return Ok(Step { next: Some(Position { stage, resume, changes }), findings: Vec::new() });
            }
            let (next, made) = if stage == Stage::Sessions {
                let sessions = counted(changes, "session");
                (Stage::Keys, format!("ended {sessions} that may have lost locks or keys"))
            } else if stage == Stage::Keys {
                let deleted = counted(changes, "key");
                (Stage::Rows, format!("deleted {deleted} of ended sessions"))
            } else {
                let rows = counted(changes, "row");
                (Stage::Keyspaces, format!("corrected {rows} of locks, groups, barriers, queues and topics"))
            };
            let findings = Vec::from_iter((changes > 0).then_some(Finding::Made(made)));
            Ok(Step { next: Some(Position::start_of(next)), findings })
        })
    }

    fn describe(&self, position: &Position) -> String {
        let text = match position.stage {
            Stage::Restores => "searching for interrupted restores",
            Stage::Sessions => "ending sessions",
            Stage::Keys => "searching for keys of ended sessions",
            Stage::Rows => "checking locks, groups, barriers, queues and topics",
            Stage::Keyspaces => "repairing etcd keyspaces",
        };
        text.to_owned()
    }
}

impl ServiceRepair<'_> {
    /// Brings some of the ranges online whose restore job is lost.
    async fn release_ranges(&self, from: Option<Key>) -> Result<Step<Position>> {
        let (env, mut findings, mut resume) = (self.env, Vec::new(), None);
        if self.loss.affects_system() {
            let rest = KeySpan { start: from.unwrap_or(keys::SQL), end: Key::MAX };
            let ranges = env.router.divide_by_range(&rest, env.deadline()).await?;
            resume = ranges.get(STEP_RANGES).map(|span| span.start.clone());
            for span in ranges.into_iter().take(STEP_RANGES) {
                match env.router.get(span.start, env.deadline()).await {
                    Err(KvError::Offline { range, job }) => {
                        let Some(span) = abandoned::release(env, self.jobs, range, job).await? else { continue };
                        findings.push(Finding::Needed(format!(
                            "restore job {job} was lost, and {span} may hold only a part of its keys. Delete any \
                             application keys, queues, topics or etcd keyspaces there, and repeat the restore"
                        )));
                    }
                    read => drop(read?),
                }
            }
        }
        let stage = if resume.is_some() { Stage::Restores } else { Stage::Sessions };
        Ok(Step { next: Some(Position { stage, resume, changes: 0 }), findings })
    }

    /// Does a step of the last stage.
    async fn repair_keyspaces(&self, from: Option<Key>) -> Result<Step<Position>> {
        if self.loss.affects(&etcd::SPAN)
            && let Step { next: resume @ Some(_), findings } =
                etcd::repair_step(self.env, &self.loss, from.unwrap_or(keys::ETCD)).await?
        {
            return Ok(Step { next: Some(Position { resume, ..Position::start_of(Stage::Keyspaces) }), findings });
        }
        Ok(Step { next: None, findings: self.undetectable_losses().await? })
    }

    /// Describes what may be missing although all surviving data is consistent.
    async fn undetectable_losses(&self) -> Result<Vec<Finding>> {
        let (loss, mut messages) = (&self.loss, Vec::new());
        if loss.affects_system() {
            messages.push(
                "recent changes of users, passwords, grants, settings, policies and backup schedules may be undone. \
                 Repeat recent revocations, and check `flotilla settings ls`, `flotilla policy ls`, `flotilla backup \
                 schedule ls` and `flotilla version status`"
                    .to_owned(),
            );
        }
        if loss.affects(&KeySpan::prefix(keys::SQL)) || loss.affects(&keys::user_span()) {
            messages.push(
                "rows and application keys in the spans of the plan may lack recent writes. Compare them with your \
                 application's other records, or restore them from a backup"
                    .to_owned(),
            );
        }
        for job in self.jobs.unfinished(self.env.deadline()).await? {
            if job.kind == RESTORE && job.created < loss.at().wall {
                messages.push(format!(
                    "restore job {} was running during the loss. If it fails, delete the keys that it has left, and \
                     repeat it",
                    job.id
                ));
            }
        }
        Ok(messages.into_iter().map(Finding::Needed).collect())
    }
}

fn system_error(error: CoordinationError) -> SystemError {
    match error {
        CoordinationError::Kv(error) => error.into(),
        error => SystemError::Rejected(error.to_string()),
    }
}
