//! Detects backups that have this cluster's id, but were taken by another cluster.
//!
//! A cluster that was started from copies of the stores has the id of the original, and so has one whose disks were
//! rolled back. Its incremental backups would combine with the original's into a state that never existed. Each cluster
//! therefore records its own backups, before their manifests are written.

use std::collections::BTreeSet;

use flotilla_system::records::{self, Transaction};
use flotilla_system::{SystemError, nodes};
use flotilla_types::Key;

use crate::collection::Collection;
use crate::environment::Environment;
use crate::{BackupId, Manifest, Result};

/// The number of backups that are recorded per collection. Older ones have passed the check before.
const RECORDED_MAX: usize = 16;

fn key(collection: &str) -> Key {
    records::key(&format!("backup/collections/{collection}"), &[])
}

/// Records that this cluster is about to write `manifest`.
pub(crate) async fn record_backup(txn: &Transaction, manifest: &Manifest) -> Result<()> {
    let key = key(&manifest.collection);
    let mut own: BTreeSet<BackupId> = txn.get_for_update(&key).await?.unwrap_or_default();
    own.insert(manifest.id);
    if own.len() > RECORDED_MAX {
        own.pop_first();
    }
    txn.put(&key, &own).await
}

fn log_key(collection: &str) -> Key {
    records::key(&format!("backup/logs/{collection}"), &[])
}

/// Records that this cluster is about to write a segment that ends at `end`.
pub(crate) async fn record_segment(txn: &Transaction, collection: &str, end: BackupId) -> Result<()> {
    let key = log_key(collection);
    txn.put(&key, &txn.get_for_update::<BackupId>(&key).await?.max(Some(end))).await
}

/// Fails if the log of `collection` goes beyond what this cluster has written.
pub(crate) async fn check_log_lineage(env: &Environment, collection: &Collection) -> Result<()> {
    let Some(end) = collection.log().await?.end() else { return Ok(()) };
    let own = records::get(&env.router, &log_key(collection.id()?), env.deadline()).await?;
    if Some(end) > own { reject_unknown(env, collection, end).await } else { Ok(()) }
}

/// Fails if `collection` has a backup that this cluster did not take.
pub(crate) async fn check_lineage(env: &Environment, collection: &Collection) -> Result<()> {
    check_log_lineage(env, collection).await?;
    // The record is read second, so that it includes a backup that finishes meanwhile.
    let ids = collection.ids().await?;
    let own: BTreeSet<BackupId> =
        records::get(&env.router, &key(collection.id()?), env.deadline()).await?.unwrap_or_default();
    let checked_below = own.first().copied().filter(|_| own.len() == RECORDED_MAX);
    let Some(unknown) = ids.difference(&own).max().copied().filter(|id| Some(*id) > checked_below) else {
        return Ok(());
    };
    reject_unknown(env, collection, unknown).await
}

async fn reject_unknown(env: &Environment, collection: &Collection, unknown: BackupId) -> Result<()> {
    // A recovery from a lost quorum can lose the record.
    if nodes::last_recovery(&env.router, env.deadline()).await? >= Some(unknown.timestamp().wall) {
        return Ok(());
    }
    Err(SystemError::Rejected(format!(
        "{} has the backup {unknown}, which this cluster did not take: it was copied there, a copy of this cluster's \
         stores took it, or the stores were rolled back. Back up to another URL",
        collection.url()
    )))
}
