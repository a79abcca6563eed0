//! File system helpers for the store directory: locking, atomic writes, and detection of network file systems.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use rustix::fs::{FlockOperation, flock, statfs};

use super::dir::DirError;

/// Network file systems, by their statfs(2) magic numbers. Their locks, syncs and renames lack the guarantees that a
/// store relies on.
const NETWORK_FILE_SYSTEMS: [(u64, &str); 7] = [
    (0x6969, "NFS"),
    (0x517b, "SMB"),
    (0xff53_4d42, "CIFS"),
    (0xfe53_4d42, "SMB2"),
    (0x0102_1997, "9P"),
    (0x00c3_6400, "Ceph"),
    (0x0bd0_0bd0, "Lustre"),
];

/// Returns a function that adds the action and the path to an I/O error.
pub(crate) fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DirError {
    let path = path.to_owned();
    move |source| DirError::Io { action, path, source }
}

/// Durably creates a directory that only this user can enter, and its parents. Does nothing if it exists.
pub(crate) fn create_private_dir(dir: &Path) -> Result<(), DirError> {
    let missing = dir.ancestors().take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists()).count();
    let created = dir.parent().map_or(Ok(()), fs::create_dir_all);
    created
        .and_then(|()| DirBuilder::new().recursive(true).mode(0o700).create(dir))
        .map_err(failed("create the directory", dir))?;
    // Otherwise a power failure could remove the directory with everything that was synced inside it.
    dir.ancestors().skip(1).take(missing).try_for_each(|parent| sync_dir(&Path::new(".").join(parent)))
}

/// Locks the directory for this process. The lock is released when the returned file is closed or the process dies.
pub(crate) fn lock(dir: &Path) -> Result<File, DirError> {
    let path = dir.join("LOCK");
    let file = File::options().write(true).create(true).truncate(false).open(&path).map_err(failed("open", &path))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(DirError::Locked { dir: dir.to_owned() }),
        Err(error) => Err(failed("lock", &path)(error.into())),
    }
}

/// Fails if `dir` is on a known network file system.
pub(crate) fn reject_network_fs(dir: &Path) -> Result<(), DirError> {
    let found = statfs(dir).map_err(|error| failed("query the file system of", dir)(error.into()))?;
    // The magic number has 32 bits, but the field's width and signedness depend on the platform.
    let magic = u64::from_ne_bytes((found.f_type as i64).to_ne_bytes()) & 0xffff_ffff;
    match NETWORK_FILE_SYSTEMS.iter().find(|(known, _)| *known == magic) {
        Some((_, kind)) => Err(DirError::Network { dir: dir.to_owned(), kind }),
        None => Ok(()),
    }
}

/// Returns the sorted names of the entries in `dir`.
pub(crate) fn names(dir: &Path) -> Result<Vec<String>, DirError> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed("read the directory", dir))? {
        let entry = entry.map_err(failed("read the directory", dir))?;
        names.push(entry.file_name().to_string_lossy().into_owned());
    }
    names.sort_unstable();
    Ok(names)
}

/// Replaces a small file atomically and durably. A crash leaves either the old or the new content.
pub(crate) fn write_synced(dir: &Path, name: &str, content: &[u8]) -> Result<(), DirError> {
    let (path, temporary) = (dir.join(name), dir.join(format!("{name}.tmp")));
    let write = || -> io::Result<()> {
        let mut file = File::create(&temporary)?;
        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(&temporary, &path)
    };
    write().map_err(failed("write", &path))?;
    sync_dir(dir)
}

/// Syncs a directory, which makes its entries durable.
pub(crate) fn sync_dir(dir: &Path) -> Result<(), DirError> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed("sync the directory", dir))
}

/// Removes a file if it exists.
pub(crate) fn remove_file(path: &Path) -> Result<(), DirError> {
    ignore_not_found(fs::remove_file(path)).map_err(failed("remove", path))
}

/// Removes a directory recursively if it exists.
pub(crate) fn remove_dir(path: &Path) -> Result<(), DirError> {
    ignore_not_found(fs::remove_dir_all(path)).map_err(failed("remove", path))
}

fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
