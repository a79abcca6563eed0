//! Detects that the store directory was deleted, moved, unmounted, replaced or made read-only under a running store.
//!
//! None of these makes a write fail soon, because the engines keep writing through open descriptors. The store would
//! acknowledge writes that no restart can find.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use super::dir::DirError;
use super::files::failed;

/// The entries that are never replaced while the store runs. The engines check their other files themselves.
const PARTS: [&str; 6] = [".", "LOCK", "IDENT", "kv", "log", "log/sync.mark"];

/// The files that a store was opened with. They are kept open, so that their inode numbers cannot be reused.
pub(crate) struct DirWatch(Vec<(PathBuf, File)>);

impl DirWatch {
    pub(super) fn new(dir: &Path) -> Result<Self, DirError> {
        let open = |part| {
            let path: PathBuf = dir.join(part).components().collect();
            File::open(&path).map_err(failed("open", &path)).map(|file| (path, file))
        };
        PARTS.into_iter().map(open).collect::<Result<_, _>>().map(Self)
    }

    /// Verifies that each path still leads to the same file, and that files can be created in the directories. The
    /// error names the path and the problem.
    pub(crate) fn check(&self) -> Result<(), String> {
        self.0
            .iter()
            .try_for_each(|(path, file)| check(path, file).map_err(|error| format!("{}: {error}", path.display())))
    }
}

fn check(path: &Path, file: &File) -> io::Result<()> {
    let (found, opened) = (fs::metadata(path)?, file.metadata()?);
    if (found.dev(), found.ino()) != (opened.dev(), opened.ino()) {
        return Err(io::Error::other("it was replaced or unmounted"));
    }
    if found.is_dir() {
        access(path, Access::WRITE_OK)?;
    }
    Ok(())
}
