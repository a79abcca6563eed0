//! The files that one node writes and the others look for, to find out whether they use the same storage.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_types::RequestId;

use super::{Collection, PROBES};
use crate::{BackupLocation, Observation, Result, StorageError, StorageProvider};

/// The age at which a probe counts as left behind by an interrupted check, in milliseconds.
const ABANDONED_AFTER_MS: u64 = 3_600_000;

/// Returns what this node finds at `location`, and at `path` within it.
///
/// # Errors
/// Fails if the key or the storage cannot be read.
pub async fn observe(
    provider: &Arc<dyn StorageProvider>,
    location: &BackupLocation,
    path: &str,
) -> std::result::Result<Observation, StorageError> {
    Collection::connect(provider, location).await?.observe(path).await
}

impl Collection {
    pub(crate) async fn observe(&self, path: &str) -> std::result::Result<Observation, StorageError> {
        let checksum = self.storage.get(path).await?.map(|content| crc32c::crc32c(&content));
        Ok(Observation { checksum, key: self.key_id() })
    }

    /// Writes a probe and returns its path. `name` must be unique, so that no node has cached the file's absence.
    pub(crate) async fn write_probe(&self, name: RequestId) -> Result<String> {
        let path = format!("{PROBES}/{name}");
        self.storage.put(&path, Bytes::from(name.to_string())).await?;
        Ok(path)
    }

    /// Deletes the probe `name`, and those that were left behind.
    pub(crate) async fn delete_probes(&self, name: RequestId) -> Result<()> {
        let is_unused = |other: &RequestId| *other == name || other.issued_ms() + ABANDONED_AFTER_MS < name.issued_ms();
        let files = self.storage.list(PROBES).await?.into_keys();
        let unused = files.filter_map(|file| file.parse::<RequestId>().ok()).filter(is_unused);
        let paths = unused.map(|other| format!("{PROBES}/{other}")).collect();
        self.delete_all(paths).await
    }
}
