//! A *collection* is the set of backups at one URL.
//!
//! ```text
//!  LATEST                    the id of the newest backup, so that the loss of its manifest is noticed
//!  manifests/ID              one per finished backup; refers to its last index file
//!  data/ID/NAME.index        lists data files with their keys and checksums; refers to the previous index file
//!  data/ID/NAME.data         MVCC versions
//! ```
//!
//! A file is written before anything refers to it. Index and data files have unique names, so two owners of a job never
//! overwrite each other's. Every read checks the file's checksum.

mod format;
mod manifest;
mod merge;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_system::SystemError;
use flotilla_types::{KeySpan, RequestId, Timestamp};
use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::format::Damage;
pub(crate) use self::format::Version;
use self::manifest::IndexFile;
pub use self::manifest::{BackupId, Manifest};
pub(crate) use self::manifest::{DataFile, FileRef, IndexEntry, Layer, format_time};
pub(crate) use self::merge::{BackupView, RowReader};
use crate::{Result, Storage};

const LATEST: &str = "LATEST";
const MANIFESTS: &str = "manifests";
/// Maximum number of concurrent reads of manifests, and of concurrent deletions.
const SMALL_REQUESTS_MAX: usize = 16;

/// The backups at one URL. Cloning is cheap. A missing or damaged file is reported as [`SystemError::Rejected`].
#[derive(Clone)]
pub(crate) struct Collection(pub(crate) Arc<dyn Storage>);

/// The content of all index files of one backup.
#[derive(Default)]
pub(crate) struct Index {
    pub(crate) entries: Vec<IndexEntry>,
    index_files: Vec<FileRef>,
}

impl Index {
    pub(crate) fn into_data_files(self) -> impl Iterator<Item = DataFile> {
        self.entries.into_iter().filter_map(|entry| entry.data)
    }
}

fn manifest_path(id: BackupId) -> String {
    format!("{MANIFESTS}/{id}")
}

fn data_directory(id: BackupId) -> String {
    format!("data/{id}")
}

fn pack_json(value: &impl Serialize) -> Bytes {
    format::pack(&serde_json::to_vec(value).expect("the metadata of a backup has a JSON representation"))
}

/// Reading.
impl Collection {
    pub(crate) fn url(&self) -> &str {
        self.0.url()
    }

    fn damaged(&self, path: &str, damage: &Damage) -> SystemError {
        let advice = match damage {
            Damage::Missing => "check that all nodes see the same files there, or use another backup",
            _ => "replace it with an intact copy, or use another backup",
        };
        SystemError::Rejected(format!("the backup file {path} in {} {damage}; {advice}", self.url()))
    }

    async fn read(&self, path: &str) -> Result<Bytes> {
        let content = self.0.get(path).await?.ok_or_else(|| self.damaged(path, &Damage::Missing))?;
        metrics::counter!("flotilla_backup_read_bytes_total").increment(content.len() as u64);
        Ok(content)
    }

    /// Reads a file, and checks its size and checksum.
    pub(crate) async fn read_checked(&self, file: &FileRef) -> Result<Bytes> {
        let content = self.read(&file.path).await?;
        let (actual, expected) = (content.len() as u64, file.bytes);
        if actual < expected {
            return Err(self.damaged(&file.path, &Damage::Truncated { actual, expected }));
        }
        if actual > expected || crc32c::crc32c(&content) != file.crc32c {
            return Err(self.damaged(&file.path, &Damage::Checksum));
        }
        Ok(content)
    }

    fn decode_json<T: DeserializeOwned>(&self, path: &str, content: &[u8]) -> Result<T> {
        let parse = |json: Bytes| serde_json::from_slice(&json).map_err(|error| Damage::Malformed(error.to_string()));
        format::unpack(content).and_then(parse).map_err(|damage| self.damaged(path, &damage))
    }

    /// Returns the ids of the manifests that exist.
    pub(crate) async fn ids(&self) -> Result<BTreeSet<BackupId>> {
        Ok(self.0.list(MANIFESTS).await?.iter().filter_map(|name| BackupId::parse(name)).collect())
    }

    /// Returns the id of the newest backup, even if its manifest was lost, or `None` if there are no backups.
    pub(crate) async fn latest(&self) -> Result<Option<BackupId>> {
        let recorded = self.0.get(LATEST).await?.map(|content| self.decode_json(LATEST, &content)).transpose();
        let recorded = recorded.map_err(|_| {
            let url = self.url();
            SystemError::Rejected(format!("the backup file {LATEST} in {url} is corrupt; it holds no data: delete it"))
        })?;
        // `LATEST` is written after the manifest, so it may be behind.
        Ok(self.ids().await?.pop_last().max(recorded))
    }

    /// Like [`Self::latest`], but fails if there are no backups.
    pub(crate) async fn require_latest(&self) -> Result<BackupId> {
        self.latest().await?.ok_or_else(|| {
            let advice = "check the URL, and that all nodes see the same files there";
            SystemError::Rejected(format!("there is no backup in {}: {advice}", self.url()))
        })
    }

    pub(crate) async fn manifest(&self, id: BackupId) -> Result<Manifest> {
        let path = manifest_path(id);
        let manifest: Manifest = self.decode_json(&path, &self.read(&path).await?)?;
        if manifest.id != id || (!manifest.is_full() && manifest.start >= id) {
            let reason = format!("it describes the time from {} to {}", manifest.start, manifest.id);
            return Err(self.damaged(&path, &Damage::Malformed(reason)));
        }
        Ok(manifest)
    }

    /// Reads the manifests of `ids`, oldest first. One that is damaged does not keep the others from being read.
    pub(crate) async fn manifests(&self, ids: BTreeSet<BackupId>) -> Result<Vec<(BackupId, Result<Manifest>)>> {
        let read = |id| async move {
            match self.manifest(id).await {
                Err(error) if error.is_transient() => Err(error),
                result => Ok((id, result)),
            }
        };
        stream::iter(ids).map(read).buffered(SMALL_REQUESTS_MAX).try_collect().await
    }

    /// Returns the manifest of `id` and those of the backups that it builds on, newest first.
    pub(crate) async fn chain(&self, id: BackupId) -> Result<Vec<Manifest>> {
        let mut chain = vec![self.manifest(id).await?];
        while let Some(previous) = chain.last().filter(|last| !last.is_full()).map(|last| last.start) {
            chain.push(self.manifest(previous).await?);
        }
        Ok(chain)
    }

    /// Returns the manifest of the oldest backup that covers `at`.
    pub(crate) async fn covering(&self, at: Timestamp) -> Result<Manifest> {
        let ids = self.ids().await?;
        let id = match ids.iter().find(|id| id.timestamp() >= at) {
            Some(id) => *id,
            None => self.require_latest().await?,
        };
        let mut manifest = self.manifest(id).await?;
        while at < manifest.start.timestamp() && !manifest.is_full() {
            // The listing lacks the previous backup, so this reports its manifest as missing.
            manifest = self.manifest(manifest.start).await?;
        }
        if (manifest.start.timestamp()..=id.timestamp()).contains(&at) {
            return Ok(manifest);
        }
        let neighbours =
            [ids.iter().rfind(|id| id.timestamp() < at), Some(&manifest.start).filter(|id| id.timestamp() > at)];
        let nearest: Vec<_> = neighbours.iter().flatten().map(|id| format_time(id.timestamp())).collect();
        Err(SystemError::Rejected(format!(
            "no backup in {} covers {}: the nearest time that can be restored is {} (see `flotilla backup ls`)",
            self.url(),
            format_time(at),
            nearest.join(" or "),
        )))
    }

    pub(crate) async fn index(&self, manifest: &Manifest) -> Result<Index> {
        let (mut index, mut next) = (Index::default(), manifest.index.clone());
        while let Some(file) = next {
            let IndexFile { previous, entries } = self.decode_json(&file.path, &self.read_checked(&file).await?)?;
            index.entries.extend(entries);
            index.index_files.push(file);
            next = previous;
        }
        Ok(index)
    }

    /// Checks that all files of a backup exist, without reading its data. Returns the other files in its directory.
    pub(crate) async fn check_files_exist(&self, manifest: &Manifest) -> Result<BTreeSet<String>> {
        let (index, mut unused) = (self.index(manifest).await?, self.data_paths(manifest.id).await?);
        let data_files = index.entries.iter().filter_map(|entry| Some(&entry.data.as_ref()?.file));
        match data_files.chain(&index.index_files).find(|file| !unused.remove(&file.path)) {
            Some(missing) => Err(self.damaged(&missing.path, &Damage::Missing)),
            None => Ok(unused),
        }
    }

    /// Reads and decodes a data file.
    pub(crate) async fn versions(&self, data: &DataFile) -> Result<Vec<Version>> {
        let payload = format::unpack(&self.read_checked(&data.file).await?);
        let versions = payload.and_then(|payload| format::decode_versions(&payload)).and_then(|versions| {
            let matches_index = versions.len() as u64 == data.versions
                && versions.iter().all(|version| data.keys.contains(&version.key));
            if matches_index { Ok(versions) } else { Err(Damage::Malformed("it differs from its index".to_owned())) }
        });
        versions.map_err(|damage| self.damaged(&data.file.path, &damage))
    }
}

/// Writing. Each `name` must be unique.
impl Collection {
    async fn write(&self, path: String, content: Bytes) -> Result<FileRef> {
        let file = FileRef { path, bytes: content.len() as u64, crc32c: crc32c::crc32c(&content) };
        self.0.put(&file.path, content).await?;
        metrics::counter!("flotilla_backup_written_bytes_total").increment(file.bytes);
        Ok(file)
    }

    /// Writes a data file of `versions`, which are ordered by key. Returns `None` if there are none.
    pub(crate) async fn write_data(
        &self,
        id: BackupId,
        name: RequestId,
        versions: &[Version],
    ) -> Result<Option<DataFile>> {
        let Some((first, last)) = versions.first().zip(versions.last()) else { return Ok(None) };
        let keys = KeySpan { start: first.key.detached(), end: last.key.next() };
        let content = format::pack(&format::encode_versions(versions));
        let file = self.write(format!("{}/{name}.data", data_directory(id)), content).await?;
        Ok(Some(DataFile { file, keys, versions: versions.len() as u64 }))
    }

    /// Writes an index file of `entries`, and adds it to the manifest of an unfinished backup.
    pub(crate) async fn append_index(
        &self,
        manifest: &mut Manifest,
        name: RequestId,
        entries: Vec<IndexEntry>,
    ) -> Result<()> {
        let index = IndexFile { previous: manifest.index.clone(), entries };
        let path = format!("{}/{name}.index", data_directory(manifest.id));
        manifest.index = Some(self.write(path, pack_json(&index)).await?);
        for data in index.entries.iter().filter_map(|entry| entry.data.as_ref()) {
            manifest.files += 1;
            manifest.versions += data.versions;
            manifest.bytes += data.file.bytes;
        }
        Ok(())
    }

    /// Deletes the files that interrupted attempts left behind, checks that all others exist, and writes the manifest.
    pub(crate) async fn commit(&self, manifest: &Manifest) -> Result<()> {
        let unused = self.check_files_exist(manifest).await?;
        // A bucket that protects backups from deletion rejects this, and the files do no harm.
        if let Err(error) = self.delete_all(unused).await {
            tracing::warn!(%error, "cannot delete the unused files of a backup");
        }
        self.write(manifest_path(manifest.id), pack_json(manifest)).await?;
        self.write(LATEST.to_owned(), pack_json(&manifest.id)).await.map(drop)
    }

    /// Deletes a backup. The manifest goes last, so that an interrupted deletion is found and repeated.
    pub(crate) async fn delete(&self, id: BackupId) -> Result<()> {
        self.delete_all(self.data_paths(id).await?).await?;
        Ok(self.0.delete(&manifest_path(id)).await?)
    }

    async fn data_paths(&self, id: BackupId) -> Result<BTreeSet<String>> {
        let directory = data_directory(id);
        Ok(self.0.list(&directory).await?.iter().map(|name| format!("{directory}/{name}")).collect())
    }

    async fn delete_all(&self, paths: BTreeSet<String>) -> Result<()> {
        let delete = |path: String| async move { self.0.delete(&path).await };
        Ok(stream::iter(paths).map(delete).buffer_unordered(SMALL_REQUESTS_MAX).try_collect().await?)
    }
}
