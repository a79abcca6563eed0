//! A *collection* is the set of backups at one URL. They are all from one cluster, and have the same encryption key or
//! none.
//!
//! ```text
//!  COLLECTION                the random id of the collection, and the cluster that it belongs to
//!  LATEST                    the id of the newest backup, so that the loss of its manifest is noticed
//!  manifests/ID              one per finished backup; refers to its last index file
//!  data/ID/NAME.index        lists data files with their spans and checksums; refers to the previous index file
//!  data/ID/NAME.data         MVCC versions
//!  segments/START_END_LEVEL  one per segment of a continuous backup; lists its data files (see `log`)
//!  changes/LEVEL/START_END_NAME.data
//!  probes/NAME               exists briefly, to check that all nodes see the collection
//! ```
//!
//! A file is written before anything refers to it. Index and data files have unique names, so a node that adopts a job
//! and the job's previous owner never overwrite each other's files. Every read checks the file's checksum, and
//! authenticates it if there is a key.

mod format;
mod identity;
mod log;
mod manifest;
mod merge;
mod probe;
mod writer;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_system::SystemError;
use flotilla_types::{KeySpan, RequestId, Timestamp};
use futures::{StreamExt, TryStreamExt, stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use self::format::Damage;
pub(crate) use self::format::Version;
use self::identity::Identity;
pub use self::log::LogExtent;
pub(crate) use self::log::{Demoted, Segment, SegmentId};
use self::manifest::IndexFile;
pub use self::manifest::{BackupId, Manifest};
pub(crate) use self::manifest::{DataFile, FileRef, IndexEntry, Layer, format_time};
pub(crate) use self::merge::{BackupView, MERGE_BYTES, RowReader};
pub use self::probe::observe;
pub(crate) use self::writer::DataWriter;
use crate::encryption::DecryptError;
use crate::{BackupKey, BackupLocation, FileSizes, KeyId, Result, Storage, StorageError, StorageProvider};

const IDENTITY: &str = "COLLECTION";
pub(crate) const LATEST: &str = "LATEST";
const MANIFESTS: &str = "manifests";
const PROBES: &str = "probes";
/// Maximum number of concurrent reads of manifests, and of concurrent deletions.
const SMALL_REQUESTS_MAX: usize = 16;

/// The backups at one URL. Cloning is cheap. A missing or damaged file is reported as [`SystemError::Rejected`].
#[derive(Clone)]
pub(crate) struct Collection {
    storage: Arc<dyn Storage>,
    provider: Arc<dyn StorageProvider>,
    /// The canonical URL of the collection, and the path of its key file.
    location: BackupLocation,
    key: Option<Arc<BackupKey>>,
    /// `None` before [`Self::identify`], and if no cluster has claimed the URL.
    identity: Option<Identity>,
    /// Whether the log is ignored. It is before cluster version 16, because a node of 0.1 rejects the paths.
    pub(crate) ignores_log: bool,
}

/// The content of the file `LATEST`. The file is written before the first manifest, so a collection that has manifests
/// but no `LATEST` is damaged.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Latest {
    collection: String,
    backup: Option<BackupId>,
}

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

/// The backup or the segment to which a new file belongs.
#[derive(Clone, Copy)]
pub(crate) enum Folder {
    Backup(BackupId),
    Segment(SegmentId),
}

impl Folder {
    fn path(self, name: RequestId, extension: &str) -> String {
        match self {
            Self::Backup(id) => format!("{}/{name}.{extension}", data_directory(id)),
            Self::Segment(id) => id.file_path(&format!("{name}.{extension}")),
        }
    }
}

/// Returns whether a collection can have a file or a directory at `path`.
#[must_use]
pub fn is_collection_path(path: &str) -> bool {
    match path.split('/').collect::<Vec<_>>()[..] {
        [IDENTITY | LATEST | MANIFESTS | PROBES] => true,
        [MANIFESTS | "data", id] | ["data", id, _] => BackupId::parse(id).is_some(),
        [PROBES, name] => name.parse::<RequestId>().is_ok(),
        _ => log::is_log_path(path),
    }
}

/// Methods that read the collection.
impl Collection {
    /// Reads the encryption key and opens the storage, but reads no file of the collection. See [`Self::identify`].
    pub(crate) async fn connect(
        provider: &Arc<dyn StorageProvider>,
        location: &BackupLocation,
    ) -> std::result::Result<Self, StorageError> {
        let key = match &location.key_file {
            Some(path) => Some(Arc::new(provider.read_key(path, &location.url).await?)),
            None => None,
        };
        let storage = provider.open(&location.url).await?;
        let location = BackupLocation { url: storage.url().to_owned(), key_file: location.key_file.clone() };
        Ok(Self { storage, provider: Arc::clone(provider), location, key, identity: None, ignores_log: false })
    }

    pub(crate) fn url(&self) -> &str {
        &self.location.url
    }

    pub(crate) const fn location(&self) -> &BackupLocation {
        &self.location
    }

    pub(crate) fn key_id(&self) -> Option<KeyId> {
        self.key.as_deref().map(BackupKey::id)
    }

    fn damaged(&self, path: &str, damage: &Damage) -> SystemError {
        let advice = match (damage, path) {
            (Damage::Missing, _) => "check that all nodes see the same files there, or use another backup",
            (Damage::Encrypted, IDENTITY) => "pass the key of these backups with --key-file, or use another URL",
            (Damage::NotEncrypted, IDENTITY) => {
                "if these backups were encrypted, somebody has replaced them; otherwise omit --key-file to use them, \
                 and use another URL for encrypted backups"
            }
            (Damage::Decrypt(DecryptError::OtherKey { .. }), IDENTITY) => {
                "pass the key of these backups with --key-file, and use another URL for a new key"
            }
            (_, IDENTITY) => "it holds no data: replace it with an intact copy, or delete it",
            _ if damage.is_foreign() => "check --key-file, and remove any files that were copied from other backups",
            _ => "replace it with an intact copy, or use another backup",
        };
        SystemError::DamagedFile(format!("the backup file {path} in {} {damage}; {advice}", self.url()))
    }

    async fn read(&self, path: &str) -> Result<Bytes> {
        let Some(content) = self.storage.get(path).await? else {
            self.check_not_merged(path).await?;
            return Err(self.damaged(path, &Damage::Missing));
        };
        metrics::counter!("flotilla_backup_read_bytes_total").increment(content.len() as u64);
        Ok(content)
    }

    /// Reads a file, and checks its size and checksum.
    async fn read_checked(&self, file: &FileRef) -> Result<Bytes> {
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

    fn payload(&self, path: &str, content: &[u8]) -> std::result::Result<Bytes, Damage> {
        let payload = format::decode(self.key.as_deref(), path, content);
        if matches!(payload, Err(Damage::Decrypt(DecryptError::NotAuthentic))) {
            metrics::counter!("flotilla_backup_authentication_failures_total").increment(1);
        }
        payload
    }

    fn parse_json<T: DeserializeOwned>(&self, path: &str, content: &[u8]) -> std::result::Result<T, Damage> {
        serde_json::from_slice(&self.payload(path, content)?).map_err(|error| Damage::Malformed(error.to_string()))
    }

    fn decode_json<T: DeserializeOwned>(&self, path: &str, content: &[u8]) -> Result<T> {
        self.parse_json(path, content).map_err(|damage| self.damaged(path, &damage))
    }

    /// Returns the ids of the manifests that exist.
    pub(crate) async fn ids(&self) -> Result<BTreeSet<BackupId>> {
        Ok(self.storage.list(MANIFESTS).await?.keys().filter_map(|name| BackupId::parse(name)).collect())
    }

    /// Returns the id of the newest backup, even if its manifest was lost, or `None` if there are no backups.
    pub(crate) async fn latest(&self) -> Result<Option<BackupId>> {
        let listed = self.ids().await?.pop_last();
        let recorded = match self.storage.get(LATEST).await? {
            Some(content) => self.parse_json::<Latest>(LATEST, &content),
            None if listed.is_none() => return Ok(None),
            None => Err(Damage::Missing),
        };
        match recorded.and_then(|latest| self.check_member(&latest.collection).map(|()| latest.backup)) {
            // `LATEST` is written after the manifest, so it may be behind.
            Ok(recorded) => Ok(listed.max(recorded)),
            Err(damage) => {
                let times = listed.map(|id| format!(", or pass --as-of {} or earlier", format_time(id.timestamp())));
                Err(SystemError::Rejected(format!(
                    "the backup file {LATEST} in {} {damage}, so the newest backups may be lost; replace it with an \
                     intact copy, or take a full backup{}",
                    self.url(),
                    times.unwrap_or_default(),
                )))
            }
        }
    }

    fn no_backup(&self) -> SystemError {
        SystemError::Rejected(format!("there is no backup in {}: check the URL, and that it is mounted", self.url()))
    }

    /// Like [`Self::latest`], but fails if there are no backups.
    pub(crate) async fn require_latest(&self) -> Result<BackupId> {
        self.latest().await?.ok_or_else(|| self.no_backup())
    }

    pub(crate) async fn manifest(&self, id: BackupId) -> Result<Manifest> {
        let path = manifest_path(id);
        self.parse_manifest(id, &self.read(&path).await?).map_err(|damage| self.damaged(&path, &damage))
    }

    fn parse_manifest(&self, id: BackupId, content: &[u8]) -> std::result::Result<Manifest, Damage> {
        let manifest: Manifest = self.parse_json(&manifest_path(id), content)?;
        self.check_member(&manifest.collection)?;
        if manifest.id != id || (!manifest.is_full() && manifest.start >= id) {
            return Err(Damage::Malformed(format!("it describes the time from {} to {}", manifest.start, manifest.id)));
        }
        Ok(manifest)
    }

    /// Reads the manifests of `ids`, oldest first. A damaged manifest yields an error in its own entry. Only a
    /// transient error fails the whole function.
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

    /// Returns the newest time that can be restored.
    pub(crate) async fn newest_time(&self) -> Result<Timestamp> {
        let (backup, log) = (self.require_latest().await?.timestamp(), self.log().await?);
        let reach = log.reach(backup);
        match log.resumption(reach) {
            None => Ok(reach),
            Some(resumed) => Err(self.gap(reach, resumed)),
        }
    }

    /// Returns the manifest of the oldest backup that covers `at`, or else of the newest one from which the log leads
    /// there.
    pub(crate) async fn covering(&self, at: Timestamp) -> Result<Manifest> {
        let ids = self.ids().await?;
        let before = ids.iter().rfind(|id| id.timestamp() < at).copied();
        let reach = self.log().await.map(|log| before.map(|id| log.reach(id.timestamp())))?;
        let by_log = before.filter(|_| reach >= Some(at));
        let id = match (ids.iter().find(|id| id.timestamp() >= at), by_log) {
            (Some(id), _) => *id,
            (None, Some(base)) => return self.manifest(base).await,
            (None, None) => self.require_latest().await?,
        };
        let mut manifest = self.manifest(id).await?;
        while at < manifest.start.timestamp() && !manifest.is_full() {
            // The listing lacks the previous backup, so this reports its manifest as missing.
            manifest = self.manifest(manifest.start).await?;
        }
        if (manifest.start.timestamp()..=id.timestamp()).contains(&at) {
            return Ok(manifest);
        }
        if let Some(base) = by_log {
            return self.manifest(base).await;
        }
        let neighbours = [reach, Some(manifest.start.timestamp()).filter(|start| *start > at)];
        let nearest: Vec<_> = neighbours.into_iter().flatten().map(format_time).collect();
        Err(SystemError::Rejected(format!(
            "no backup in {} covers {}: the nearest time that --as-of accepts is {} (see `flotilla backup ls`)",
            self.url(),
            format_time(at),
            nearest.join(" or "),
        )))
    }

    async fn index_file(&self, file: &FileRef) -> Result<IndexFile> {
        self.decode_json(&file.path, &self.read_checked(file).await?)
    }

    /// Fails unless this node finds the index file `file`, and can decrypt it.
    pub(crate) async fn check_index_file(&self, file: &FileRef) -> Result<()> {
        self.index_file(file).await.map(drop)
    }

    pub(crate) async fn index(&self, manifest: &Manifest) -> Result<Index> {
        let (mut index, mut next) = (Index::default(), manifest.index.clone());
        while let Some(file) = next {
            let IndexFile { previous, entries } = self.index_file(&file).await?;
            index.entries.extend(entries);
            index.index_files.push(file);
            next = previous;
        }
        Ok(index)
    }

    /// Checks that all files of a backup exist and have the recorded sizes, without reading the data files. Returns the
    /// paths in the backup's directory to which the backup does not refer.
    pub(crate) async fn check_files_exist(&self, manifest: &Manifest) -> Result<Vec<String>> {
        let (index, mut unused) = (self.index(manifest).await?, self.data_paths(manifest.id).await?);
        let data_files = index.entries.iter().filter_map(|entry| Some(&entry.data.as_ref()?.file));
        for file in data_files.chain(&index.index_files) {
            let damage = match unused.remove(&file.path) {
                None => Damage::Missing,
                Some(actual) if actual < file.bytes => Damage::Truncated { actual, expected: file.bytes },
                Some(actual) if actual > file.bytes => Damage::Checksum,
                Some(_) => continue,
            };
            return Err(self.damaged(&file.path, &damage));
        }
        Ok(unused.into_keys().collect())
    }

    /// Reads and decodes a data file.
    pub(crate) async fn versions(&self, data: &DataFile) -> Result<Vec<Version>> {
        let payload = self.payload(&data.file.path, &self.read_checked(&data.file).await?);
        let versions = payload.and_then(|payload| format::decode_versions(&payload)).and_then(|versions| {
            let matches_index = versions.len() as u64 == data.versions
                && versions.iter().all(|version| data.keys.contains(&version.key));
            if matches_index { Ok(versions) } else { Err(Damage::Malformed("it differs from its index".to_owned())) }
        });
        versions.map_err(|damage| self.damaged(&data.file.path, &damage))
    }
}

/// Methods that write the collection. A `name` argument becomes a file name, so the caller must never reuse one.
impl Collection {
    /// Compresses `payload`, and encrypts it if there is a key.
    fn encode(&self, path: &str, payload: &[u8]) -> Bytes {
        let packed = format::pack(payload);
        match &self.key {
            Some(key) => format::encrypt(key, &self.provider.random(), path, &packed),
            None => packed,
        }
    }

    async fn write(&self, path: String, payload: Vec<u8>) -> Result<FileRef> {
        let content = self.encode(&path, &payload);
        drop(payload);
        let file = FileRef { path, bytes: content.len() as u64, crc32c: crc32c::crc32c(&content) };
        self.storage.put(&file.path, content).await?;
        metrics::counter!("flotilla_backup_written_bytes_total").increment(file.bytes);
        Ok(file)
    }

    /// Writes a data file of `versions`, which are ordered by key. Returns `None` if there are none.
    pub(crate) async fn write_data(
        &self,
        folder: Folder,
        name: RequestId,
        versions: &[Version],
    ) -> Result<Option<DataFile>> {
        let Some((first, last)) = versions.first().zip(versions.last()) else { return Ok(None) };
        let keys = KeySpan { start: first.key.detached(), end: last.key.next() };
        let file = self.write(folder.path(name, "data"), format::encode_versions(versions)).await?;
        Ok(Some(DataFile { file, keys, versions: versions.len() as u64 }))
    }

    /// Writes an index file of `entries`, adds it to the manifest of an unfinished backup, and returns it.
    pub(crate) async fn append_index(
        &self,
        manifest: &mut Manifest,
        name: RequestId,
        entries: Vec<IndexEntry>,
    ) -> Result<FileRef> {
        let index = IndexFile { previous: manifest.index.clone(), entries };
        let file = self.write(Folder::Backup(manifest.id).path(name, "index"), to_json(&index)).await?;
        manifest.index = Some(file.clone());
        for data in index.entries.iter().filter_map(|entry| entry.data.as_ref()) {
            manifest.files += 1;
            manifest.versions += data.versions;
            manifest.bytes += data.file.bytes;
        }
        Ok(file)
    }

    /// Deletes the files that interrupted attempts left behind, checks that all others exist, and writes the manifest.
    pub(crate) async fn commit(&self, manifest: &Manifest) -> Result<()> {
        let unused = self.check_files_exist(manifest).await?;
        // A bucket that protects backups from deletion rejects the request. Unused files only take space, so the commit
        // continues.
        if let Err(error) = self.delete_all(unused).await {
            tracing::warn!(%error, "cannot delete the unused files of a backup");
        }
        self.write(manifest_path(manifest.id), to_json(manifest)).await?;
        match self.latest().await {
            // A former owner of the job can get here after a later backup has finished.
            Ok(newest) if newest > Some(manifest.id) => return Ok(()),
            Err(error) if error.is_transient() => return Err(error),
            // A damaged file is replaced.
            _ => {}
        }
        // The storage has no compare-and-swap, so a delayed write can still replace that of a later backup. That
        // backup's manifest exists by then, and the listing finds it.
        let mut newest = manifest.id;
        loop {
            let latest = Latest { collection: manifest.collection.clone(), backup: Some(newest) };
            self.write(LATEST.to_owned(), to_json(&latest)).await?;
            match self.ids().await?.pop_last() {
                Some(later) if later > newest => newest = later,
                _ => return Ok(()),
            }
        }
    }

    /// Deletes a backup. The manifest goes last, so that an interrupted deletion is found and repeated.
    pub(crate) async fn delete(&self, id: BackupId) -> Result<()> {
        self.delete_all(self.data_paths(id).await?.into_keys().collect()).await?;
        Ok(self.storage.delete(&manifest_path(id)).await?)
    }

    async fn data_paths(&self, id: BackupId) -> Result<FileSizes> {
        let directory = data_directory(id);
        let files = self.storage.list(&directory).await?;
        Ok(files.into_iter().map(|(name, bytes)| (format!("{directory}/{name}"), bytes)).collect())
    }

    async fn delete_all(&self, paths: Vec<String>) -> Result<()> {
        let delete = |path: String| async move { self.storage.delete(&path).await };
        Ok(stream::iter(paths).map(delete).buffer_unordered(SMALL_REQUESTS_MAX).try_collect().await?)
    }
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the metadata of a backup has a JSON representation")
}
