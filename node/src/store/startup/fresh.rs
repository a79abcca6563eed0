//! Creates a new store. `IDENT` is written only after everything else is durable, so a crash leaves either a complete
//! store or a directory that is still fresh.

use std::fs;
use std::path::Path;

use bytes::Bytes;
use flotilla_range::raftstore::boot::bootstrap;
use flotilla_storage::engine::{Engine, WriteBatch};
use flotilla_storage::log::{LogBatch, LogOp, LogStore, MetaKey};
use flotilla_storage::raft_log::EngineLog;
use flotilla_storage::rocks::{RocksEngine, RocksOptions};
use flotilla_storage::{keys, mvcc};
use flotilla_types::{ClusterId, ClusterVersion, IdError, Key, StoreId, StoreUuid, Timestamp};

use super::dir::{DirError, IDENT_COPY, LockedDir, StoreDir, save_version};
use super::files::{create_private_dir, failed, remove_dir, remove_file, sync_dir, write_synced};
use super::identity::Identity;

/// Minimal RocksDB settings, sufficient for writing the five empty initial ranges.
const BOOTSTRAP_OPTIONS: RocksOptions = RocksOptions::with_cache(8 << 20);

/// A locked directory that holds no store yet. Its UUID survives restarts, which makes joining a cluster idempotent.
#[derive(Debug)]
pub struct FreshDir {
    locked: LockedDir,
    uuid: StoreUuid,
    /// The cluster version of the store to be created.
    version: ClusterVersion,
}

impl FreshDir {
    pub(crate) fn new(locked: LockedDir) -> Result<Self, DirError> {
        let uuid = StoreUuid(rand::random());
        write_synced(&locked.path, "NEW", format!("{uuid}\n").as_bytes())?;
        Ok(Self { locked, uuid, version: ClusterVersion::INITIAL })
    }

    /// Reopens a directory in which an earlier process wrote `NEW` but not `IDENT`.
    pub(crate) fn resume(locked: LockedDir) -> Result<Self, DirError> {
        let path = locked.path.join("NEW");
        let text = fs::read_to_string(&path).map_err(failed("read", &path))?;
        let invalid =
            |error: IdError| DirError::Identity { dir: locked.path.clone(), part: "NEW", reason: error.to_string() };
        let uuid = text.trim().parse().map_err(invalid)?;
        Ok(Self { locked, uuid, version: ClusterVersion::INITIAL })
    }

    /// Returns the directory's path. Other modules may keep their own files in it.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.locked.path
    }

    /// Returns the UUID that the store will have.
    #[must_use]
    pub const fn uuid(&self) -> StoreUuid {
        self.uuid
    }

    /// Creates `store` as one of the initial `stores` of a new cluster, with a replica of every initial range. The
    /// ranges contain `records` from the start. All initial stores must be created with the same stores and records.
    ///
    /// # Errors
    /// A disk operation failed. The directory can be reopened to try again.
    pub fn begin_cluster(
        self,
        cluster: ClusterId,
        stores: &[StoreId],
        store: StoreId,
        records: &[(Key, Bytes)],
    ) -> Result<StoreDir, DirError> {
        let (mut batch, ops) = bootstrap(stores, store);
        for (key, value) in records {
            // The same timestamp as the initial addressing records: below that of any request.
            mvcc::write(&mut batch, key, Timestamp::from_wall(1), Some(&value[..]), None);
        }
        let identity = Identity { cluster, uuid: self.uuid, store };
        self.create(identity, batch, ops)
    }

    /// Creates an empty store with the id that an existing cluster assigned to it.
    ///
    /// # Errors
    /// A disk operation failed. The directory can be reopened to try again.
    pub fn join_cluster(self, cluster: ClusterId, store: StoreId) -> Result<StoreDir, DirError> {
        let identity = Identity { cluster, uuid: self.uuid, store };
        self.create(identity, WriteBatch::default(), Vec::new())
    }

    /// Sets the cluster version of the store to be created. The default is the initial version.
    #[must_use]
    pub fn with_version(self, version: ClusterVersion) -> Self {
        Self { version, ..self }
    }

    fn create(self, identity: Identity, mut batch: WriteBatch, mut ops: Vec<LogOp>) -> Result<StoreDir, DirError> {
        let dir = self.locked.path.clone();
        let (kv, raft_log) = (dir.join("kv"), dir.join("log"));
        for part in [&kv, &raft_log] {
            // Remove the remains of an earlier attempt. This is safe, because a store acknowledges nothing before
            // `IDENT` exists.
            remove_dir(part)?;
            // This protects the data even if the store directory was created by someone else, for all users to read.
            create_private_dir(part)?;
        }
        batch.put(keys::store_local(IDENT_COPY), identity.encode());
        let engine = RocksEngine::open(&kv, BOOTSTRAP_OPTIONS)?;
        engine.write(&batch)?;
        engine.flush()?;
        drop(engine);
        ops.push(LogOp::Meta { key: MetaKey::Identity, value: identity.encode() });
        let (log, _) = EngineLog::open(&raft_log, self.uuid)?;
        log.write(&LogBatch { ops })?;
        drop(log);
        // raft-engine releases its lock only by closing the file, so a child process that is being spawned holds the
        // lock until it calls exec. With a new lock file, the store can open the log at once. The lock on the store
        // directory keeps other processes out.
        remove_file(&raft_log.join("LOCK"))?;
        sync_dir(&kv)?;
        sync_dir(&raft_log)?;
        save_version(&dir, self.version)?;
        write_synced(&dir, "IDENT", &identity.encode())?;
        remove_file(&dir.join("NEW"))?;
        sync_dir(&dir)?;
        Ok(StoreDir { locked: self.locked, identity, version: self.version })
    }
}
