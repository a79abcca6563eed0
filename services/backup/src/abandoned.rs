//! Ranges that are offline for a restore job that no longer runs. A recovery from a lost quorum leaves them behind if
//! it loses the job's record. They would block full backups and restores for ever, so those jobs release them.

use flotilla_kv::KvError;
use flotilla_system::SystemError;
use flotilla_system::jobs::Jobs;
use flotilla_types::{KeySpan, RestorePhase, RestoreState};

use crate::Result;
use crate::environment::Environment;

/// If `error` names an abandoned range, brings it and the job's following ranges online, with the keys that they hold.
/// Always returns an error. For an offline range that error is transient, so the caller's job tries again.
pub(crate) async fn release_abandoned_ranges(env: &Environment, jobs: &Jobs, error: SystemError) -> Result<()> {
    if let SystemError::Kv(KvError::Offline { range, job }) = error
        && jobs.unfinished(env.deadline()).await?.iter().all(|running| running.id.0 != job)
    {
        let (router, ended) = (&env.router, RestoreState { job, phase: RestorePhase::Ended });
        let mut key = router.range(range, env.deadline()).await?.span.start;
        while let Err(KvError::Offline { range, job: owner }) = router.get(key.clone(), env.deadline()).await
            && owner == job
        {
            tracing::warn!(%range, job, "releasing a range of an abandoned restore; it may hold a part of the keys");
            key = router.set_restore_state(&KeySpan::ALL, &key, ended, env.deadline()).await?;
        }
    }
    Err(error)
}
