//! Finds the failures of RocksDB that none of its calls reports: those of background work, and deleted files.

use std::io::ErrorKind;
use std::path::PathBuf;

use super::{RocksEngine, engine_error};
use crate::engine::{Engine, EngineError, WriteBatch};

const ACTION: &str = "check the engine's files";

pub(super) fn check(engine: &RocksEngine) -> Result<(), EngineError> {
    // A failed flush or compaction makes RocksDB reject all writes. Only a write returns its error.
    engine.write(&WriteBatch::default())?;
    engine.check_damage()?;
    // RocksDB keeps reading and writing a deleted file through its descriptor, but could not be opened again.
    for path in needed_files(engine)? {
        match std::fs::metadata(&path) {
            Ok(_) => {}
            // A compaction may have replaced the file in the meantime.
            Err(error) if error.kind() == ErrorKind::NotFound && !needed_files(engine)?.contains(&path) => {}
            Err(error) => {
                return Err(EngineError::Io { action: ACTION, cause: format!("{}: {error}", path.display()) });
            }
        }
    }
    Ok(())
}

/// Returns the paths of the live SSTs, of `CURRENT` and of the manifest.
///
/// The manifest is not taken from `CURRENT`, because the running engine does not mind if that file is damaged.
fn needed_files(engine: &RocksEngine) -> Result<Vec<PathBuf>, EngineError> {
    let (dir, ssts) = (engine.db.path(), engine.db.live_files().map_err(|error| engine_error(ACTION, &error))?);
    let entries = std::fs::read_dir(dir)
        .map_err(|error| EngineError::Io { action: ACTION, cause: format!("{}: {error}", dir.display()) })?;
    let files = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let manifest = files.filter(|name| name.starts_with("MANIFEST-")).max().unwrap_or_else(|| "MANIFEST".to_owned());
    let names = ssts.iter().map(|sst| sst.name.trim_start_matches('/')).chain(["CURRENT", &manifest]);
    Ok(names.map(|name| dir.join(name)).collect())
}
