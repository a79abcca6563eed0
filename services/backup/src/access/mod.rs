//! Opens a collection for a request or a job, with the checks that its use needs.
//!
//! | use | checks |
//! |---|---|
//! | a request that reads | all nodes have the same key and the same file `LATEST` |
//! | a backup or a schedule | this cluster wrote all backups there; all nodes have the same key, and see a new file |
//! | a job that resumes | this node sees the collection that the job began with |

mod lineage;
mod sharing;

use flotilla_system::SystemError;
use flotilla_types::ClusterVersion;

pub(crate) use self::lineage::{check_lineage, check_log_lineage, record_backup, record_segment};
pub(crate) use self::sharing::{Unchecked, check_shared, check_shared_if_writable};
use crate::collection::{Collection, LATEST, is_collection_path};
use crate::environment::Environment;
use crate::{BackupLocation, Result};

async fn connect(env: &Environment, location: &BackupLocation) -> Result<Collection> {
    if location.url.starts_with("az:") {
        env.router.require_version(ClusterVersion::V0_2)?;
    }
    let mut collection = Collection::connect(&env.storage, location).await?;
    // A node that has just started may not know the cluster version yet.
    collection.ignores_log =
        env.router.cluster_version() < ClusterVersion::V0_2 && env.cluster_version().await? < ClusterVersion::V0_2.0;
    Ok(collection)
}

/// Opens the backups at `location`, of any cluster. Writes nothing.
pub(crate) async fn open_for_reading(env: &Environment, location: &BackupLocation) -> Result<Collection> {
    let mut collection = connect(env, location).await?;
    sharing::compare(env, &collection, LATEST).await?;
    collection.identify().await?;
    Ok(collection)
}

/// Like [`open_for_reading`], but does not depend on the other nodes.
pub(crate) async fn open_on_this_node(env: &Environment, location: &BackupLocation) -> Result<Collection> {
    let mut collection = connect(env, location).await?;
    collection.identify().await?;
    Ok(collection)
}

/// Opens `location` for a backup of this cluster. If the URL holds no collection, this creates one, unless the backup
/// `is_incremental`.
pub(crate) async fn open_for_writing(
    env: &Environment,
    location: &BackupLocation,
    is_incremental: bool,
) -> Result<(Collection, Unchecked)> {
    let mut collection = connect(env, location).await?;
    check_not_inside_a_backup(collection.url())?;
    check_not_inside_a_collection(env, collection.url()).await?;
    collection.identify().await?;
    collection.check_owner(&env.cluster)?;
    // This precedes the claim, so that a rejected request leaves no collection in the directory of one node.
    let unchecked = check_shared(env, &collection).await?;
    if is_incremental && let Err(error) = collection.id() {
        return Err(SystemError::Rejected(format!("a full backup is needed, because {error}")));
    }
    collection.claim(&env.cluster).await?;
    check_lineage(env, &collection).await?;
    Ok((collection, unchecked))
}

/// Opens `location` for a job that works on the collection `id`.
pub(crate) async fn reopen(env: &Environment, location: &BackupLocation, id: &str) -> Result<Collection> {
    let collection = open_on_this_node(env, location).await?;
    if collection.id().is_ok_and(|found| found == id) {
        return Ok(collection);
    }
    Err(SystemError::Rejected(format!(
        "node {} does not find the backups in {} that the job began with: they were deleted or replaced, or that node \
         has another directory there; mount the same one on every node, and repeat the command",
        env.node.0,
        collection.url()
    )))
}

/// Fails if `url` is in the directory of a backup, whose files are deleted when that backup expires.
fn check_not_inside_a_backup(url: &str) -> Result<()> {
    let segments: Vec<_> = url.split(['/', '?']).collect();
    if segments.windows(2).any(|pair| pair[0] == "data" && is_collection_path(&pair.join("/"))) {
        let problem = "is inside the data of another backup, and would be deleted with it";
        return Err(SystemError::Rejected(format!("{url} {problem}: use another URL")));
    }
    Ok(())
}

/// Fails if `url` is in one of the directories of another collection, whose owner and key would seem to apply to it.
async fn check_not_inside_a_collection(env: &Environment, url: &str) -> Result<()> {
    for outer in possible_outer_urls(url) {
        // The nodes need not have access outside `url`, so an error proves nothing.
        let Ok(storage) = env.storage.open(&outer).await else { continue };
        if storage.get(LATEST).await.is_ok_and(|file| file.is_some()) {
            return Err(SystemError::Rejected(format!("{url} is inside the backups in {outer}: use another URL")));
        }
    }
    Ok(())
}

/// Returns the URLs at which a collection would have a directory that contains `url`.
fn possible_outer_urls(url: &str) -> Vec<String> {
    let (path, query) = url.split_at(url.find('?').unwrap_or(url.len()));
    let segments: Vec<_> = path.split('/').collect();
    let positions = (1..segments.len()).filter(|at| segments[*at] == "data" || is_collection_path(segments[*at]));
    positions.map(|at| segments[..at].join("/") + query).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outer_urls_end_before_a_directory_of_a_collection() {
        let outer = possible_outer_urls("s3://b/a/data/x/probes?region=r");
        assert_eq!(outer, ["s3://b/a?region=r", "s3://b/a/data/x?region=r"]);
        assert!(possible_outer_urls("/mnt/backups/database").is_empty());
    }

    #[test]
    fn url_inside_the_data_of_a_backup_is_rejected() {
        for url in ["/a/data/2026-03-01T12-00-00.250Z", "s3://b/data/2026-03-01T12-00-00.250Z?region=r"] {
            assert!(check_not_inside_a_backup(url).is_err(), "{url}");
        }
        for url in ["/data/backups", "/a/data", "/a/2026-03-01T12-00-00.250Z"] {
            assert_eq!(check_not_inside_a_backup(url), Ok(()), "{url}");
        }
    }
}
