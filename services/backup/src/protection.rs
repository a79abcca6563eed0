//! The spans that a backup contains, and the protected timestamps that keep their history from garbage collection.
//!
//! Protections are released by the name of their owner, so none is lost if a job stops before its next checkpoint.

use std::time::Duration;

use flotilla_kv::ProtectRequest;
use flotilla_system::auth::SpanSet;
use flotilla_system::jobs::{JobContext, JobId};
use flotilla_system::{auth, policies};
use flotilla_types::{KeySpan, Protection, RequestId, Timestamp, keys, milliseconds, stable_hash};

use crate::environment::Environment;
use crate::{BackupId, Result, etcd, loading};

const JOB_OWNER_PREFIX: &str = "backup job ";

/// Returns the spans whose history a backup contains. That excludes the ranges that hold only the log of an etcd
/// keyspace, whose GC threshold is always recent.
pub(crate) async fn backup_spans(env: &Environment) -> Result<SpanSet> {
    let mut spans = vec![KeySpan::point(auth::catalog_key()), KeySpan::point(policies::key())];
    let permanent_sql = KeySpan { start: keys::SQL, end: keys::SQL_TEMPORARY };
    spans.extend([permanent_sql, flotilla_coordination::ownership_span(), keys::user_span()]);
    spans.extend(flotilla_coordination::message_spans());
    spans.extend([loading::span(), etcd::SPAN]);
    let mut spans = SpanSet::from(spans);
    for range in env.router.divide_by_range(&etcd::SPAN, env.deadline()).await? {
        if keys::is_in_etcd_log(&range) {
            spans.remove(&range);
        }
    }
    Ok(spans)
}

/// The holder of a protection.
#[derive(Clone, Copy)]
pub(crate) enum Owner<'a> {
    /// A running backup, which protects the start of the time that it covers.
    Job(JobId),
    /// A schedule, which protects the end of its last backup for the next one.
    Schedule(&'a str),
}

impl Owner<'_> {
    fn name(self) -> String {
        match self {
            Self::Job(job) => format!("{JOB_OWNER_PREFIX}{job}"),
            Self::Schedule(name) => format!("backup schedule {name}"),
        }
    }

    fn protection_id(self, job: JobId, at: Timestamp, spans: &[KeySpan]) -> RequestId {
        let bytes = spans.iter().flat_map(|span| span.start.as_bytes().iter().chain(span.end.as_bytes()));
        let hash = bytes.fold(matches!(self, Self::Schedule(_)).into(), |hash, byte| stable_hash(hash, (*byte).into()));
        RequestId::new(milliseconds(at.since(Timestamp::ZERO)), job.0, hash as u32)
    }

    /// Protects all spans of a backup at `at`, on behalf of `job`.
    pub(crate) async fn protect(self, env: &Environment, job: JobId, at: BackupId, lifetime: Duration) -> Result<()> {
        self.protect_spans(env, job, at, lifetime, backup_spans(env).await?.spans()).await
    }

    /// Protects `spans` at `at`, on behalf of `job`. Repeating the call adds no second protection.
    pub(crate) async fn protect_spans(
        self,
        env: &Environment,
        job: JobId,
        at: BackupId,
        lifetime: Duration,
        spans: &[KeySpan],
    ) -> Result<()> {
        for spans in spans.chunks(Protection::SPANS_MAX) {
            let request = ProtectRequest {
                id: self.protection_id(job, at.timestamp(), spans),
                spans: spans.to_vec(),
                timestamp: Some(at.timestamp()),
                lifetime: lifetime.min(Protection::LIFETIME_MAX),
                owner: self.name(),
            };
            env.router.protect(request, env.deadline()).await?;
        }
        Ok(())
    }

    /// Releases the owner's protections of timestamps below `limit`.
    pub(crate) async fn release_below(self, env: &Environment, limit: Timestamp) -> Result<()> {
        self.release_if(env, |protection| protection.timestamp < limit).await
    }

    /// Releases the owner's protections of the logs of etcd keyspaces.
    pub(crate) async fn release_etcd_logs(self, env: &Environment) -> Result<()> {
        self.release_if(env, |protection| protection.spans.iter().all(keys::is_in_etcd_log)).await
    }

    async fn release_if(self, env: &Environment, is_released: impl Fn(&Protection) -> bool) -> Result<()> {
        for protection in env.router.protections(env.deadline()).await?.list {
            if protection.owner == self.name() && is_released(&protection) {
                env.router.unprotect(protection.id, env.deadline()).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn release_all(self, env: &Environment) -> Result<()> {
        self.release_below(env, Timestamp::MAX).await
    }
}

/// Releases the protections of a job that is ending, and those of all finished jobs. A former owner of a job can create
/// one after the job's end, and it would otherwise stop garbage collection for days.
pub(crate) async fn release_for_job(env: &Environment, context: &JobContext) -> Result<()> {
    // The jobs are read second, so that a job that starts meanwhile does not count as finished.
    let protections = env.router.protections(env.deadline()).await?.list;
    let mut others = context.jobs().unfinished(env.deadline()).await?;
    others.retain(|other| other.id != context.job().id);
    for protection in protections {
        let job = protection.owner.strip_prefix(JOB_OWNER_PREFIX).and_then(|id| id.parse().ok()).map(JobId);
        // An operator's protection may have any owner, but it has a random id.
        if let Some(job) = job
            && protection.id == Owner::Job(job).protection_id(job, protection.timestamp, &protection.spans)
            && others.iter().all(|other| other.id != job)
        {
            env.router.unprotect(protection.id, env.deadline()).await?;
        }
    }
    Ok(())
}
