//! Keeps RocksDB running with a damaged SST (docs/design/adr/0122-damaged-files.md).
//!
//! A read of a damaged block fails, and harms nothing else. A compaction reads every block of its inputs, even those
//! that a range tombstone hides, and after it has failed RocksDB rejects all writes. Every L0 file spans most keys, so
//! no compaction is sure to avoid the file. The engine therefore runs none while it knows of a damaged SST, and keeps
//! that knowledge in a marker file.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use rocksdb::{DB, ErrorKind, Options};

use super::{RocksEngine, engine_error};
use crate::engine::EngineError;
use crate::os::open_files;

/// The marker, in the engine's directory. It holds the error that has revealed the damage.
const MARKER: &str = "DAMAGED";
/// Begins the marker if a compaction has found the damage.
const BY_COMPACTION: &str = "in a compaction: ";
/// How many L0 files may be added without a compaction. Every read has to check each of them.
const UNCOMPACTED_FILES_MAX: u64 = 200;

/// What an engine knows about damaged SSTs.
pub(super) struct Damage {
    /// The error that has revealed the damage. Held while compactions are suspended or resumed.
    cause: Mutex<Option<String>>,
    /// Whether `cause` is set. Reading it never waits for the disk.
    is_known: AtomicBool,
    /// Whether no compaction has run since the engine was opened.
    is_known_since_open: AtomicBool,
    /// The number of L0 files when compactions were suspended, or when the engine was opened without them.
    l0_files_before: AtomicU64,
    /// Whether the engine was opened without RocksDB's `paranoid_checks`.
    has_relaxed_checks: bool,
}

/// Opens the database, without compactions if it has a damaged SST.
pub(super) fn open(options: &Options, dir: &Path) -> Result<(DB, Damage), EngineError> {
    let mut cause = fs::read(dir.join(MARKER)).ok().map(|text| String::from_utf8_lossy(&text).into_owned());
    let (mut options, mut has_relaxed_checks) = (options.clone(), false);
    options.set_disable_auto_compactions(cause.is_some());
    let opened = match DB::open(&options, dir) {
        // RocksDB loads the footers and indexes of a few SSTs here. With the relaxed option, it leaves their errors to
        // the reads that need those files. It then also survives a failed flush, which `check_damage` makes up for.
        Err(error) if error.kind() == ErrorKind::Corruption && names_existing_sst(error.as_ref(), dir) => {
            options.set_disable_auto_compactions(true);
            options.set_paranoid_checks(false);
            (cause, has_relaxed_checks) = (Some(error.into_string()), true);
            DB::open(&options, dir)
        }
        opened => opened,
    };
    let db = opened.map_err(|error| match engine_error("open the engine", &error) {
        // `CURRENT` has no checksum. If it is damaged, it may name a manifest that does not exist.
        EngineError::Io { action, cause } if cause.contains("MANIFEST-") && cause.contains("No such file") => {
            EngineError::Corrupt { action, cause }
        }
        error => error,
    })?;
    let l0_files = db.live_files().map_or(0, |files| files.iter().filter(|file| file.level == 0).count());
    let damage = Damage {
        is_known: cause.is_some().into(),
        is_known_since_open: cause.is_some().into(),
        l0_files_before: (l0_files as u64).into(),
        cause: Mutex::new(cause),
        has_relaxed_checks,
    };
    Ok((db, damage))
}

/// Returns whether `error` names an SST in `dir`. RocksDB reports a missing SST as corruption too.
fn names_existing_sst(error: &str, dir: &Path) -> bool {
    let mut names =
        fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|it| it.file_name().into_string().ok());
    names.any(|name| name.ends_with(".sst") && error.contains(&format!("/{name}")))
}

impl RocksEngine {
    /// Returns whether compactions are suspended because an SST is damaged.
    #[must_use]
    pub fn has_damaged_file(&self) -> bool {
        self.damage.is_known.load(Ordering::Relaxed)
    }

    /// Suspends compactions, also after a restart, if the read error `cause` names a live SST. Returns whether it does.
    ///
    /// # Errors
    /// Fails if the marker cannot be written.
    pub fn contain_damage(&self, cause: &str) -> Result<bool, EngineError> {
        let files = self.db.live_files().map_err(|error| engine_error("list the SSTs", &error))?;
        if open_files::is_exhausted(cause) || !files.iter().any(|file| cause.contains(&file.name)) {
            return Ok(false);
        }
        let mut known = self.damage.cause.lock();
        if known.is_none() {
            self.damage.l0_files_before.store(self.l0_files(), Ordering::Relaxed);
            self.set_compactions_suspended(true);
            let write = || {
                let mut marker = File::create(self.db.path().join(MARKER))?;
                marker.write_all(cause.as_bytes())?;
                marker.sync_all()
            };
            write().map_err(|error| marker_error(&error))?;
            *known = Some(cause.to_owned());
        }
        Ok(true)
    }

    /// Resumes compactions. Call this when a [`Verifier`](super::Verifier) has read all files without an error: the
    /// earlier one was a bad read, or the file has been repaired. Does nothing if a compaction or the open has met the
    /// damage, so that whatever a verifier misses cannot stop the engine again and again.
    ///
    /// # Errors
    /// Fails if the marker cannot be removed.
    pub fn forget_damage(&self) -> Result<(), EngineError> {
        let mut known = self.damage.cause.lock();
        if known.take_if(|cause| !self.damage.has_relaxed_checks && !cause.starts_with(BY_COMPACTION)).is_some() {
            self.damage.is_known_since_open.store(false, Ordering::Relaxed);
            self.set_compactions_suspended(false);
            match fs::remove_file(self.db.path().join(MARKER)) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(marker_error(&error)),
                _ => {}
            }
        }
        Ok(())
    }

    fn set_compactions_suspended(&self, is_suspended: bool) {
        self.damage.is_known.store(is_suspended, Ordering::Relaxed);
        // The option takes effect even if RocksDB cannot rewrite its OPTIONS file, which is never read.
        if let Err(error) = self.db.set_options(&[("disable_auto_compactions", &is_suspended.to_string())]) {
            tracing::warn!(%error, is_suspended, "failed to suspend or resume compactions");
        }
    }

    /// Converts the error of a write, which may be that of an earlier compaction.
    pub(super) fn write_error(&self, action: &'static str, error: &rocksdb::Error) -> EngineError {
        match engine_error(action, error) {
            EngineError::Corrupt { cause, .. }
                if !self.damage.is_known_since_open.load(Ordering::Relaxed)
                    && self.contain_damage(&format!("{BY_COMPACTION}{cause}")) == Ok(true) =>
            {
                EngineError::NeedsReopen(cause)
            }
            error => error,
        }
    }

    /// Fails if the engine cannot go on without compactions, or if it has survived the failure of a flush.
    pub(super) fn check_damage(&self) -> Result<(), EngineError> {
        if self.damage.has_relaxed_checks && self.property("rocksdb.background-errors") > 0 {
            let cause = "see the file LOG in the engine's directory".to_owned();
            return Err(EngineError::Io { action: "flush or compact in the background", cause });
        }
        let added = || self.l0_files().saturating_sub(self.damage.l0_files_before.load(Ordering::Relaxed));
        match self.damage.cause.lock().clone() {
            Some(cause) if added() > UNCOMPACTED_FILES_MAX => {
                Err(EngineError::Corrupt { action: "compact the files that have accumulated", cause })
            }
            _ => Ok(()),
        }
    }
}

fn marker_error(error: &std::io::Error) -> EngineError {
    match error.kind() {
        std::io::ErrorKind::StorageFull => EngineError::DiskFull,
        _ => EngineError::Io { action: "update the marker of a damaged file", cause: error.to_string() },
    }
}
