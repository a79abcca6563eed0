//! Keeps a node down after a disk fault, until an operator clears the fault.
//!
//! After a failed fsync, Linux may keep the unwritten pages in the page cache and mark them clean (Rebello et al., "Can
//! Applications Recover from fsync Failures?", ATC 2020). A restarted process would read them and take data for durable
//! that is not on the disk. Orchestrators restart a process whatever its exit code, so the node leaves a marker file,
//! and does not start while one exists.
//!
//! A failed disk may not accept the marker, so a second copy goes to a directory on another disk. The fault's id is
//! part of the file name, and a marker whose content was not written is therefore still valid.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant, SystemTime};

use rustix::fs::{Access, Advice, access, fadvise};
use thiserror::Error;

/// The name of a marker is this prefix followed by the fault's id.
const PREFIX: &str = "DISK_FAULT.";
/// Maximum wait for the markers to be written. A failed disk may hang instead of returning an error.
pub(super) const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// A disk fault that has not been cleared.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// Distinguishes this fault from later ones.
    pub id: String,
    /// The time and cause of the fault. Empty if the disk did not accept them.
    pub description: String,
    /// The marker file.
    pub path: PathBuf,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let description = if self.description.is_empty() { "its cause was not recorded" } else { &self.description };
        write!(f, "disk fault {} ({description})", self.id)
    }
}

/// The reason why a node may not start.
#[derive(Debug, Error)]
pub enum FaultError {
    /// A marker exists. Exit code 4.
    #[error(
        "this node stopped for {0}, as recorded in {path}. Check the disk. If it is sound, run `flotilla store \
         clear-fault` with this node's --store and --fault-marker-dir, or start the node with --clear-fault {id} \
         (FLOTILLA_CLEAR_FAULT). Otherwise also replace the store with an empty directory on a new disk",
        path = .0.path.display(),
        id = .0.id
    )]
    Uncleared(Fault),
    /// A directory or a marker could not be accessed. Exit code 3.
    #[error("cannot {action} {path}: {source}")]
    Io {
        /// The operation that failed, as a verb phrase.
        action: &'static str,
        /// The path on which it failed.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}

impl FaultError {
    /// Returns the process exit code for this error.
    #[must_use]
    pub const fn exit_code(&self) -> u8 {
        match self {
            Self::Uncleared(_) => 4,
            Self::Io { .. } => 3,
        }
    }
}

/// The directories in which the markers of one node are kept. All methods block on disk I/O.
#[derive(Debug, Clone)]
pub struct FaultMarkers {
    store: PathBuf,
    second: Option<PathBuf>,
}

impl FaultMarkers {
    /// Refers to the markers in the store directory and, if given, in a second directory.
    #[must_use]
    pub const fn new(store: PathBuf, second: Option<PathBuf>) -> Self {
        Self { store, second }
    }

    /// Checks that the node may start, after clearing the fault with the id `clear`. Creates the second directory.
    ///
    /// # Errors
    /// Fails if any other fault is recorded, or if the second directory is not writable.
    pub fn check(&self, clear: Option<&str>) -> Result<(), FaultError> {
        if let Some(dir) = &self.second {
            let writable = fs::create_dir_all(dir).and_then(|()| Ok(access(dir, Access::WRITE_OK)?));
            writable.map_err(failed("write to the --fault-marker-dir", dir))?;
        }
        let mut faults = self.find()?;
        if let Some(other) = faults.iter().position(|fault| Some(fault.id.as_str()) != clear) {
            return Err(FaultError::Uncleared(faults.swap_remove(other)));
        }
        for fault in self.clear()? {
            tracing::warn!("--clear-fault has cleared the marker: {fault}");
        }
        Ok(())
    }

    /// Removes all markers, and returns their faults.
    ///
    /// The store's files are first evicted from the page cache, so that recovery reads what is really on the disk.
    ///
    /// # Errors
    /// Fails if a directory cannot be read or a marker cannot be removed.
    pub fn clear(&self) -> Result<Vec<Fault>, FaultError> {
        let mut faults = self.find()?;
        if !faults.is_empty() {
            for dir in [self.store.join("log"), self.store.join("kv")] {
                evict_cached_pages(&dir).map_err(failed("evict the cached pages of", &dir))?;
            }
        }
        for fault in &faults {
            fs::remove_file(&fault.path).map_err(failed("remove", &fault.path))?;
        }
        faults.dedup_by(|a, b| a.id == b.id);
        Ok(faults)
    }

    /// Records a new fault in every directory. Returns within [`WRITE_TIMEOUT`] even if a disk hangs.
    pub(crate) fn record(&self, cause: &str) {
        if !self.record_as(&format!("{:08x}", rand::random::<u32>()), cause) {
            tracing::error!("cannot write a disk fault marker, so nothing prevents a restart; set --fault-marker-dir");
        }
    }

    /// Returns whether at least one marker was created.
    fn record_as(&self, id: &str, cause: &str) -> bool {
        let content = format!("{}: {cause}\n", humantime::format_rfc3339_seconds(SystemTime::now()));
        let (created, results) = mpsc::channel();
        for dir in self.dirs() {
            let (dir, name, content, created) =
                (dir.clone(), format!("{PREFIX}{id}"), content.clone(), created.clone());
            let write = move || -> io::Result<()> {
                let mut file = File::create(dir.join(name))?;
                // The receiver is gone after the timeout.
                let _ = created.send(());
                file.write_all(content.as_bytes())?;
                file.sync_all()?;
                File::open(dir)?.sync_all()
            };
            // If a thread cannot be spawned, the result shows the missing marker.
            let _ = std::thread::Builder::new().name("fault-marker".to_owned()).spawn(write);
        }
        drop(created);
        // The channel disconnects when all threads have finished.
        let deadline = Instant::now() + WRITE_TIMEOUT;
        std::iter::from_fn(|| results.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()).count() > 0
    }

    fn dirs(&self) -> impl Iterator<Item = &PathBuf> {
        self.second.iter().chain([&self.store])
    }

    /// Returns one fault per marker, ordered by id. Of two copies, one with a description comes first.
    fn find(&self) -> Result<Vec<Fault>, FaultError> {
        let mut faults = Vec::new();
        for dir in self.dirs() {
            for path in files(dir).map_err(failed("read the directory", dir))? {
                let id = path.file_name().and_then(|name| name.to_str()?.strip_prefix(PREFIX)).map(str::to_owned);
                let Some(id) = id else { continue };
                let description = fs::read_to_string(&path).unwrap_or_default().trim().to_owned();
                faults.push(Fault { id, description, path });
            }
        }
        faults.sort_by_key(|fault| (fault.id.clone(), fault.description.is_empty()));
        Ok(faults)
    }
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FaultError {
    let path = path.to_owned();
    move |source| FaultError::Io { action, path, source }
}

/// Returns the regular files in `dir`, which need not exist.
fn files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    Ok(entries.iter().map(fs::DirEntry::path).filter(|path| path.is_file()).collect())
}

/// HAZARD: eviction is only advice, which Linux follows for the clean pages of files that no process has mapped.
fn evict_cached_pages(dir: &Path) -> io::Result<()> {
    files(dir)?.iter().try_for_each(|path| Ok(fadvise(File::open(path)?, 0, None, Advice::DontNeed)?))
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, FileType, Mode, mknodat};

    use super::*;

    #[test]
    fn second_copy_is_written_while_the_store_disk_hangs() {
        let (store, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let markers = FaultMarkers::new(store.path().to_owned(), Some(second.path().to_owned()));
        // Opening a FIFO for writing blocks until it has a reader.
        mknodat(CWD, store.path().join("DISK_FAULT.1"), FileType::Fifo, Mode::RWXU, 0).unwrap();
        assert!(markers.record_as("1", "fsync failed"));
        let Err(FaultError::Uncleared(fault)) = markers.check(None) else { panic!("the node may start") };
        assert!(fault.path.starts_with(second.path()), "{fault:?}");
    }

    #[test]
    fn an_id_clears_only_its_own_fault() {
        let store = tempfile::tempdir().unwrap();
        let markers = FaultMarkers::new(store.path().to_owned(), None);
        File::create(store.path().join("DISK_FAULT.1")).unwrap();
        assert!(markers.check(Some("")).unwrap_err().to_string().contains("fault 1 (its cause was not recorded)"));
        markers.check(Some("1")).unwrap();
        markers.check(None).unwrap();
        assert!(markers.record_as("2", "fsync failed"));
        assert!(markers.check(Some("1")).unwrap_err().to_string().contains("--clear-fault 2"));
        assert!(!FaultMarkers::new(store.path().join("missing"), None).record_as("3", "fsync failed"));
    }
}
