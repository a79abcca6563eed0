//! Locks a store directory and validates its layout.
//!
//! ```text
//! LOCK     locked while a process uses the directory
//! FORMAT   the oldest cluster version that may open the store, as text
//! IDENT    the store's identity; written last, so its presence means that the store is complete
//! NEW      the UUID of a store that is being created; removed once IDENT exists
//! kv/      the KV engine
//! log/     the Raft log
//! reserve  disk space that is released when the disk fills up
//! ```
//!
//! A file `DISK_FAULT.<id>` keeps the node from starting (see `fault_marker`).
//!
//! A directory is never repaired, and unknown files are never overwritten. Each error states what was found and what
//! the operator can do (docs/design/durability.md, "Startup").

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use flotilla_storage::engine::{Engine, EngineError};
use flotilla_storage::keys;
use flotilla_storage::log::{LogFatal, LogStore, MetaKey};
use flotilla_types::{ClusterVersion, VersionRange};
use thiserror::Error;

use super::files::{create_private_dir, failed, lock, names, reject_network_fs, remove_file, write_synced};
use super::fresh::FreshDir;
use super::identity::Identity;

/// Precedes the number of the cluster version in `FORMAT`.
const VERSION_PREFIX: &str = "flotilla store, cluster version ";
/// Name of the store-local key that holds the engine's copy of the identity.
pub(crate) const IDENT_COPY: &str = "ident";

/// The reason why a store directory cannot be used. Exit code 3.
#[derive(Debug, Error)]
pub enum DirError {
    /// Another process holds the directory's lock.
    #[error("{dir} is in use by another process; stop that process, or use a different directory")]
    Locked {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory is on a network file system.
    #[error("{dir} is on {kind}, a network file system without reliable locks and syncs; use a local disk")]
    Network {
        /// The directory.
        dir: PathBuf,
        /// The name of the file system.
        kind: &'static str,
    },
    /// The directory is not empty and is not a store.
    #[error("{dir} is not empty and is not a Flotilla store (it contains '{found}'); use an empty directory")]
    Foreign {
        /// The directory.
        dir: PathBuf,
        /// The name of one unexpected entry.
        found: String,
    },
    /// A required file or subdirectory is missing.
    #[error("the store in {dir} cannot start because '{part}' is missing; restore it if you can")]
    Missing {
        /// The directory.
        dir: PathBuf,
        /// The missing path, relative to the directory.
        part: &'static str,
    },
    /// `FORMAT` does not name the cluster version of any release.
    #[error(
        "{dir} has an unsupported format ('{found}'): stores of development builds cannot be upgraded. Create a new \
         cluster in empty directories. To keep the data, first back it up or export it with the build that wrote it"
    )]
    Format {
        /// The directory.
        dir: PathBuf,
        /// The contents of the `FORMAT` file.
        found: String,
    },
    /// The store's cluster version is not one that this binary supports.
    #[error(
        "{dir} is at cluster version {found}, but this binary supports {supported}; {}",
        version_advice(*found, *supported)
    )]
    Version {
        /// The directory.
        dir: PathBuf,
        /// The store's cluster version.
        found: ClusterVersion,
        /// The versions that this binary supports.
        supported: VersionRange,
    },
    /// A copy of the identity is corrupt, or belongs to another store.
    #[error(
        "{dir}: the identity in '{part}' is invalid ({reason}). The directory is corrupt or mixes files from several \
         stores; restore its original files if you can"
    )]
    Identity {
        /// The directory.
        dir: PathBuf,
        /// The file or subdirectory that holds the bad copy.
        part: &'static str,
        /// A description of the problem.
        reason: String,
    },
    /// A file system operation failed.
    #[error("cannot {action} {path}: {source}")]
    Io {
        /// The operation that failed, as a verb phrase.
        action: &'static str,
        /// The path on which it failed.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The KV engine returned an error.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The Raft log returned an error.
    #[error(transparent)]
    Log(#[from] LogFatal),
}

impl DirError {
    /// Returns whether a file of the store is damaged or missing.
    pub(crate) const fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Missing { .. }
                | Self::Format { .. }
                | Self::Identity { .. }
                | Self::Engine(EngineError::Corrupt { .. })
                | Self::Log(LogFatal::Damaged(_))
        )
    }
}

/// The result of opening a store directory.
#[derive(Debug)]
pub enum Opened {
    /// The directory holds no store yet. The node must first initialise or join a cluster.
    Fresh(FreshDir),
    /// The directory holds a store.
    Store(StoreDir),
}

/// A locked store directory in which all required files are present.
#[derive(Debug)]
pub struct StoreDir {
    pub(crate) locked: LockedDir,
    pub(crate) identity: Identity,
    /// The minimum cluster version when the directory was opened.
    pub(super) version: ClusterVersion,
}

/// A directory path and the lock on it.
#[derive(Debug)]
pub(crate) struct LockedDir {
    pub(crate) path: PathBuf,
    _lock: File,
}

impl StoreDir {
    /// Returns whether `path` holds a complete store. Blocks on disk I/O.
    pub(crate) fn exists(path: &Path) -> bool {
        path.join("IDENT").exists()
    }

    /// Opens and locks a directory, and creates it if it does not exist.
    ///
    /// # Errors
    /// See [`DirError`]. No existing data is modified.
    pub fn open(path: &Path) -> Result<Opened, DirError> {
        create_private_dir(path)?;
        reject_network_fs(path)?;
        let found = names(path)?;
        let contains = |part: &str| found.iter().any(|name| name == part);
        if !contains("IDENT") && !contains("NEW") {
            // Many directories have an entry named `log`, so that alone does not indicate a damaged store.
            if contains("FORMAT") || contains("kv") || path.join("log/sync.mark").exists() {
                return Err(DirError::Missing { dir: path.to_owned(), part: "IDENT" });
            }
            // The root of a mounted file system contains `lost+found`, and a replaced store is kept in `damaged-ID`.
            if let Some(foreign) = found.iter().find(|name| {
                *name != "LOCK" && *name != "lost+found" && *name != "NEW.tmp" && !name.starts_with("damaged-")
            }) {
                return Err(DirError::Foreign { dir: path.to_owned(), found: foreign.clone() });
            }
        }
        let locked = LockedDir::new(path, lock(path)?);
        if contains("IDENT") {
            return Self::open_existing(locked).map(Opened::Store);
        }
        let fresh = if contains("NEW") { FreshDir::resume(locked) } else { FreshDir::new(locked) };
        fresh.map(Opened::Fresh)
    }

    fn open_existing(locked: LockedDir) -> Result<Self, DirError> {
        let dir = &locked.path;
        // RocksDB without `CURRENT`, or raft-engine without log files, would silently create an empty database.
        for part in ["FORMAT", "kv", "kv/CURRENT", "log", "log/sync.mark"] {
            if !dir.join(part).exists() {
                return Err(DirError::Missing { dir: dir.clone(), part });
            }
        }
        if !names(&dir.join("log"))?.iter().any(|name| name.ends_with(".raftlog")) {
            return Err(DirError::Missing { dir: dir.clone(), part: "log/*.raftlog" });
        }
        let (identity, version) = read_description(dir)?;
        // `NEW` remains if the process crashed right after writing `IDENT`.
        remove_file(&dir.join("NEW"))?;
        Ok(Self { locked, identity, version })
    }

    /// Returns the directory's path. Other modules may keep their own files in it.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.locked.path
    }

    /// Returns the store's identity.
    #[must_use]
    pub const fn identity(&self) -> Identity {
        self.identity
    }

    /// Verifies that the copies of the identity in the engine and the log match `IDENT`.
    pub(crate) fn verify_identity(&self, engine: &dyn Engine, log: &dyn LogStore) -> Result<(), DirError> {
        let in_engine = engine.get(&keys::store_local(IDENT_COPY))?;
        for (part, copy) in [("kv", in_engine), ("log", log.meta(MetaKey::Identity))] {
            let invalid = |reason: String| DirError::Identity { dir: self.path().to_owned(), part, reason };
            let copy = copy.ok_or_else(|| invalid("the record is missing".to_owned()))?;
            let found = Identity::decode(&copy).map_err(|error| invalid(error.to_string()))?;
            if found != self.identity {
                let Identity { cluster, uuid, store } = found;
                return Err(invalid(format!("it belongs to {store}, uuid {uuid}, in cluster {cluster}")));
            }
        }
        Ok(())
    }

    /// Returns the minimum cluster version that the directory had when it was opened.
    #[must_use]
    pub const fn version(&self) -> ClusterVersion {
        self.version
    }

    /// Verifies that a binary that supports the cluster versions `supported` may open the store.
    ///
    /// # Errors
    /// The binary is too old or too new.
    pub fn check_version(&self, supported: VersionRange) -> Result<(), DirError> {
        if supported.contains(self.version) {
            return Ok(());
        }
        Err(DirError::Version { dir: self.path().to_owned(), found: self.version, supported })
    }
}

/// Reads the files `IDENT` and `FORMAT`. Blocks on disk I/O.
pub(crate) fn read_description(dir: &Path) -> Result<(Identity, ClusterVersion), DirError> {
    let format = fs::read(dir.join("FORMAT")).map_err(failed("read", &dir.join("FORMAT")))?;
    let Some(version) = parse_format(&format).filter(|version| *version >= ClusterVersion::INITIAL) else {
        let found = String::from_utf8_lossy(&format[..format.len().min(80)]).trim().to_owned();
        return Err(DirError::Format { dir: dir.to_owned(), found });
    };
    let ident = fs::read(dir.join("IDENT")).map_err(failed("read", &dir.join("IDENT")))?;
    let invalid = |reason: String| DirError::Identity { dir: dir.to_owned(), part: "IDENT", reason };
    let identity = Identity::decode(&ident).map_err(|error| invalid(error.to_string()))?;
    Ok((identity, version))
}

/// Durably records that the store in `dir` needs a binary that supports `version`. Blocks on disk I/O.
pub(crate) fn save_version(dir: &Path, version: ClusterVersion) -> Result<(), DirError> {
    write_synced(dir, "FORMAT", format!("{VERSION_PREFIX}{version}\n").as_bytes())
}

fn parse_format(format: &[u8]) -> Option<ClusterVersion> {
    let format = str::from_utf8(format).ok()?;
    format.strip_prefix(VERSION_PREFIX)?.strip_suffix('\n')?.parse().ok().map(ClusterVersion)
}

fn version_advice(found: ClusterVersion, supported: VersionRange) -> &'static str {
    if found > supported.max {
        "a finalized upgrade cannot be rolled back, so start the node with the newer binary"
    } else {
        "upgrade the cluster one release at a time, and finalize each"
    }
}

impl LockedDir {
    pub(crate) fn new(path: &Path, lock: File) -> Self {
        Self { path: path.to_owned(), _lock: lock }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{ClusterId, StoreId, StoreUuid};

    use super::*;

    /// Opens a store that has saved `version`. Its engine and log are empty files, because `open` does not read them.
    fn open_at(path: &Path, version: ClusterVersion) -> StoreDir {
        for (directory, file) in [("kv", "CURRENT"), ("log", "sync.mark"), ("log", "1.raftlog")] {
            fs::create_dir_all(path.join(directory)).unwrap();
            fs::write(path.join(directory).join(file), "").unwrap();
        }
        let identity = Identity { cluster: ClusterId([1; 16]), uuid: StoreUuid([2; 16]), store: StoreId(3) };
        fs::write(path.join("IDENT"), identity.encode()).unwrap();
        save_version(path, version).unwrap();
        let Opened::Store(store) = StoreDir::open(path).unwrap() else { panic!("the directory holds no store") };
        store
    }

    #[test]
    fn store_is_rejected_if_its_version_is_too_new_or_too_old_for_the_binary() {
        let (dir, current) = (tempfile::tempdir().unwrap(), VersionRange::BINARY.max.0);
        let store = open_at(dir.path(), ClusterVersion(current + 1));
        let check = |min, max| store.check_version(VersionRange::new(min, max)).map_err(|error| error.to_string());
        assert_eq!(check(current, current + 1), Ok(()));
        assert!(check(current, current).unwrap_err().contains("cannot be rolled back"));
        assert!(check(current + 2, current + 3).unwrap_err().contains("one release at a time"));
    }
}
