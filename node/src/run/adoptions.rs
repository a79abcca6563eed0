//! Keeps the list of a node's jobs across an orderly restart.
//!
//! When a whole cluster shuts down, its last nodes have no quorum with which to release their leases. With this list,
//! they report after the restart that they did not fail, so that the jobs are not paused. A process that crashes writes
//! no list. A missing or damaged one only makes one shutdown count as a failure, so errors are logged and ignored.

use std::path::Path;
use std::{fs, io};

use flotilla_system::jobs::Jobs;

use super::run_blocking;

const FILE: &str = "jobs.json";

/// Passes the list in the store directory `dir` to `jobs`, and deletes it.
pub(super) async fn load(dir: &Path, jobs: &Jobs) {
    let (path, jobs) = (dir.join(FILE), jobs.clone());
    let load = move || -> io::Result<()> {
        jobs.add_adoptions(serde_json::from_slice(&fs::read(&path)?)?);
        fs::remove_file(&path)
    };
    if let Ok(Err(error)) = run_blocking("load-jobs", load).await
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, "cannot read the list of this node's jobs");
    }
}

/// Writes the list, unless it is empty. Call this after the job runner has stopped.
pub(super) async fn save(dir: &Path, jobs: &Jobs) {
    let (path, adoptions) = (dir.join(FILE), jobs.adoptions());
    if adoptions.is_empty() {
        return;
    }
    let save = move || -> io::Result<()> { fs::write(path, serde_json::to_vec(&adoptions)?) };
    if let Ok(Err(error)) = run_blocking("save-jobs", save).await {
        tracing::warn!(%error, "cannot save the list of this node's jobs");
    }
}
