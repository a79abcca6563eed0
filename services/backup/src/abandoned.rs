//! Ranges that are offline for a restore job that no longer runs. A recovery from a lost quorum leaves them behind if
//! it loses the job's record. The repair after the recovery releases them. So do backups and restores, which they would
//! block until then.

use flotilla_kv::KvError;
use flotilla_system::SystemError;
use flotilla_system::jobs::Jobs;
use flotilla_types::{KeySpan, RangeId, RestorePhase, RestoreState};

use crate::Result;
use crate::environment::Environment;

/// If `error` names an abandoned range, calls [`release`]. Always returns an error. For an offline range that error is
/// transient, so the caller's job tries again.
pub(crate) async fn release_abandoned_ranges(env: &Environment, jobs: &Jobs, error: SystemError) -> Result<()> {
    if let SystemError::Kv(KvError::Offline { range, job }) = error {
        release(env, jobs, range, job).await?;
    }
    Err(error)
}

/// Brings `range` and the following ranges of the restore `job` online with the keys that they hold, and returns their
/// span. Returns `None` if the job still runs, or the range is online.
pub(crate) async fn release(env: &Environment, jobs: &Jobs, range: RangeId, job: u64) -> Result<Option<KeySpan>> {
    if jobs.unfinished(env.deadline()).await?.iter().any(|running| running.id.0 == job) {
        return Ok(None);
    }
    let (router, ended) = (&env.router, RestoreState::new(job, RestorePhase::Ended));
    let start = router.range(range, env.deadline()).await?.span.start;
    let mut key = start.clone();
    while let Err(KvError::Offline { range, job: owner }) = router.get(key.clone(), env.deadline()).await
        && owner == job
    {
        tracing::warn!(%range, job, "releasing a range of an abandoned restore; it may hold a part of the keys");
        key = router.set_restore_state(&KeySpan::ALL, &key, ended, env.deadline()).await?;
    }
    Ok(KeySpan::new(start, key).ok())
}
