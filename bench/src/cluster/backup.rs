//! Takes backups of a local cluster, and waits for jobs.

use std::path::Path;
use std::time::{Duration, Instant};

use flotilla_client::messages::JobState;
use flotilla_client::{BackupKind, Client};

use crate::error::BenchError;

/// Much shorter than the interval of [`Client::wait_for_job`], because a measurement must end when its job does.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const JOB_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Takes a full backup into the new directory `destination`. Returns the size of its files in bytes.
pub(crate) async fn create(client: &Client, destination: &Path) -> Result<u64, BenchError> {
    let job = client.create_backup(&*destination.to_string_lossy(), BackupKind::Full).await?;
    wait_for_success(client, job.job_id).await?;
    Ok(size(destination).await?)
}

/// Waits until a job has succeeded. Fails if it fails, is cancelled or exceeds [`JOB_TIMEOUT`].
pub(crate) async fn wait_for_success(client: &Client, job_id: u64) -> Result<(), BenchError> {
    let began = Instant::now();
    loop {
        let job = client.job(job_id).await?;
        let state = job.state();
        if state == JobState::Succeeded {
            return Ok(());
        }
        if matches!(state, JobState::Failed | JobState::Cancelled) || began.elapsed() > JOB_TIMEOUT {
            let reason = job.error.unwrap_or(job.status);
            return Err(BenchError::Check(format!("job `{}` did not succeed ({state:?}): {reason}", job.description)));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the total size of the files in `dir` and its subdirectories, in bytes.
pub(crate) async fn size(dir: &Path) -> std::io::Result<u64> {
    let (mut entries, mut bytes) = (tokio::fs::read_dir(dir).await?, 0);
    while let Some(entry) = entries.next_entry().await? {
        let metadata = entry.metadata().await?;
        bytes += if metadata.is_dir() { Box::pin(size(&entry.path())).await? } else { metadata.len() };
    }
    Ok(bytes)
}
