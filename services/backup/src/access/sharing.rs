//! Checks that all nodes see the same files and have the same key, because any of them may run a request or a job.
//!
//! A node that does not respond is skipped, so that backups continue while it is down. At least one other node must
//! respond, so a directory that passes the check is never known to one node alone, unless the cluster has no other.

use std::time::Duration;

use flotilla_system::SystemError;
use flotilla_types::NodeId;

use crate::collection::{Collection, LATEST};
use crate::environment::Environment;
use crate::{Observation, Result, StorageError};

/// A failure counts only if it lasts. The file may have been replaced between the reads of two nodes, for example.
const ATTEMPTS: usize = 3;
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// The nodes that did not respond to a check.
pub(crate) struct Unchecked(Vec<NodeId>);

impl Unchecked {
    /// Returns a note for the status of a job, unless all nodes were checked.
    pub(crate) fn note(&self) -> Option<String> {
        (!self.0.is_empty()).then(|| format!("{} did not respond, and may not see the backups", describe(&self.0)))
    }
}

fn describe(nodes: &[NodeId]) -> String {
    let ids: Vec<_> = nodes.iter().map(|node| node.0.to_string()).collect();
    format!("{} {}", if ids.len() == 1 { "node" } else { "nodes" }, ids.join(", "))
}

/// Checks that the other nodes see a file that this node writes now. Equal copies of a directory do not pass.
pub(crate) async fn check_shared(env: &Environment, collection: &Collection) -> Result<Unchecked> {
    check(env, collection, false).await
}

/// Like [`check_shared`], but only compares an existing file if the storage is read-only.
pub(crate) async fn check_shared_if_writable(env: &Environment, collection: &Collection) -> Result<Unchecked> {
    check(env, collection, true).await
}

async fn check(env: &Environment, collection: &Collection, may_be_read_only: bool) -> Result<Unchecked> {
    let name = env.router.request_id()?;
    let path = match collection.write_probe(name).await {
        Err(error) if may_be_read_only && !error.is_transient() => return compare(env, collection, LATEST).await,
        result => result?,
    };
    let result = compare(env, collection, &path).await;
    // A bucket that protects backups from deletion rejects this, and the probe does no harm.
    if let Err(error) = collection.delete_probes(name).await {
        tracing::debug!(%error, "cannot delete a probe");
    }
    result
}

/// Checks that the other nodes have the same key, and the same file at `path` or none if this node has none.
pub(super) async fn compare(env: &Environment, collection: &Collection, path: &str) -> Result<Unchecked> {
    let mut retries = 1..ATTEMPTS;
    loop {
        let own = collection.observe(path).await?;
        let others = env.storage.observe_on_peers(collection.location(), path).await;
        let result = evaluate(env.node, collection.url(), own, others);
        let label = match &result {
            Ok(Unchecked(nodes)) if nodes.is_empty() => "passed",
            Err(_) if retries.next().is_some() => {
                env.router.clock().sleep(RETRY_DELAY).await;
                continue;
            }
            Err(SystemError::Rejected(_)) => "failed",
            _ => "incomplete",
        };
        metrics::counter!("flotilla_backup_storage_checks_total", "result" => label).increment(1);
        return result;
    }
}

fn evaluate(
    node: NodeId,
    url: &str,
    own: Observation,
    others: Vec<(NodeId, std::result::Result<Observation, StorageError>)>,
) -> Result<Unchecked> {
    let (count, mut silent, mut other_files, mut other_key) = (others.len(), Vec::new(), Vec::new(), Vec::new());
    for (other, result) in others {
        match result {
            Ok(seen) if seen.checksum != own.checksum => other_files.push(other),
            Ok(seen) if seen.key != own.key => other_key.push(other),
            Ok(_) => {}
            Err(StorageError::Transient(_)) => silent.push(other),
            Err(error) => return Err(SystemError::Rejected(format!("on node {}: {error}", other.0))),
        }
    }
    let local_url = url.starts_with('/').then(|| {
        format!(". To use the directory of one node, and lose its backups with that node, use nodelocal://NODE_ID{url}")
    });
    let (node, local_url) = (node.0, local_url.unwrap_or_default());
    if !other_files.is_empty() {
        return Err(SystemError::Rejected(format!(
            "{url} is not shared by all nodes: node {node} sees other files there than {}. Give every node the same \
             network file system or S3 bucket{local_url}",
            describe(&other_files)
        )));
    }
    if !other_key.is_empty() {
        return Err(SystemError::Rejected(format!(
            "the key file has another key on {} than on node {node}: copy the same file to every node",
            describe(&other_key)
        )));
    }
    if count > 0 && silent.len() == count {
        return Err(SystemError::StorageUnavailable(format!(
            "cannot check that all nodes share {url}, because {} did not respond{local_url}",
            describe(&silent)
        )));
    }
    Ok(Unchecked(silent))
}
