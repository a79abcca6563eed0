//! Which collection a URL holds, and which cluster may add backups to it.
//!
//! The first cluster to create the file `COLLECTION` owns the URL. Every manifest repeats the file's content, so a
//! backup that was copied from elsewhere is recognized, and the loss of the file loses nothing.

use flotilla_system::SystemError;
use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};

use super::{
    BackupId, Collection, Damage, IDENTITY, LATEST, Latest, Manifest, SMALL_REQUESTS_MAX, manifest_path, to_json,
};
use crate::{Result, StorageError};

/// The content of the file `COLLECTION`.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Identity {
    collection: String,
    cluster: String,
}

impl Collection {
    /// Reads which collection the URL holds. Fails if the key is wrong, missing, or given for unencrypted backups.
    pub(crate) async fn identify(&mut self) -> Result<()> {
        self.identity = None;
        self.identity = match self.storage.get(IDENTITY).await? {
            Some(content) => Some(self.decode_json(IDENTITY, &content)?),
            None => self.identity_in_manifests().await?,
        };
        Ok(())
    }

    /// Fails if the URL holds no collection. Writes succeed while a directory is not mounted, but their files are gone
    /// once it is mounted again, so call this after them.
    pub(crate) async fn check_mounted(&self) -> Result<()> {
        self.is_replaced().await.map(drop)
    }

    /// Returns whether the URL now holds another collection. Fails if it holds none, as when it is not mounted.
    pub(crate) async fn is_replaced(&self) -> Result<bool> {
        let mut current = self.clone();
        current.identify().await?;
        Ok(current.id()? != self.id()?)
    }

    /// Returns the identity in the newest manifest that is intact, or `None` if there are no manifests.
    async fn identity_in_manifests(&self) -> Result<Option<Identity>> {
        let newest = self.ids().await?.into_iter().rev().take(SMALL_REQUESTS_MAX).collect();
        let manifests = self.manifests(newest).await?.into_iter().map(|(_, manifest)| manifest);
        let identity = |Manifest { collection, cluster, .. }| Identity { collection, cluster };
        Ok(manifests.max_by_key(Result::is_ok).transpose()?.map(identity))
    }

    /// Returns the id of the collection. Fails if the URL holds none.
    pub(crate) fn id(&self) -> Result<&str> {
        self.identity.as_ref().map(|identity| identity.collection.as_str()).ok_or_else(|| self.no_backup())
    }

    /// Fails if a file that names `collection` is from another one.
    pub(super) fn check_member(&self, collection: &str) -> std::result::Result<(), Damage> {
        if self.id().is_ok_and(|own| own != collection) { Err(Damage::Foreign) } else { Ok(()) }
    }

    /// Fails if the collection belongs to another cluster than `cluster`.
    pub(crate) fn check_owner(&self, cluster: &str) -> Result<()> {
        match &self.identity {
            Some(Identity { cluster: owner, .. }) if owner != cluster => Err(SystemError::Rejected(format!(
                "{} belongs to cluster {owner}, and this is cluster {cluster}: back up to another URL. The backups \
                 there can still be restored into any cluster",
                self.url()
            ))),
            _ => Ok(()),
        }
    }

    /// Makes `cluster` the owner of a URL that has none. Fails if another cluster was faster.
    pub(crate) async fn claim(&mut self, cluster: &str) -> Result<()> {
        if self.storage.get(IDENTITY).await?.is_none() {
            let identity = self.identity.take().unwrap_or_else(|| {
                let digits: Vec<_> = self.provider.random()[..16].iter().map(|byte| format!("{byte:02x}")).collect();
                Identity { collection: digits.concat(), cluster: cluster.to_owned() }
            });
            self.storage.put_if_absent(IDENTITY, self.encode(IDENTITY, &to_json(&identity))).await?;
        }
        self.identify().await?;
        self.check_owner(cluster)?;
        if self.storage.get(LATEST).await?.is_none() && self.ids().await?.is_empty() {
            let latest = Latest { collection: self.id()?.to_owned(), backup: None };
            self.storage.put_if_absent(LATEST, self.encode(LATEST, &to_json(&latest))).await?;
        }
        Ok(())
    }

    /// Fails if any manifest is from another collection. Copying that collection here may have replaced
    /// `COLLECTION` and `LATEST` too, so it is unknown which backups the operator means.
    pub(crate) async fn check_unmixed(&self) -> Result<()> {
        let check = |id: BackupId| async move {
            let path = manifest_path(id);
            match self.storage.get(&path).await {
                Ok(Some(content)) => match self.parse_manifest(id, &content) {
                    Err(damage) if damage.is_foreign() => Err(self.damaged(&path, &damage)),
                    // Any other damage matters only to those who need this backup.
                    _ => Ok(()),
                },
                Err(error @ StorageError::Transient(_)) => Err(error.into()),
                _ => Ok(()),
            }
        };
        stream::iter(self.ids().await?).map(check).buffered(SMALL_REQUESTS_MAX).try_collect().await
    }
}
