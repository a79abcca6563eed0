//! Replaces a file atomically and durably, without changing who can read it. All functions block on disk I/O.
//!
//! The new contents go to a temporary file in the same directory, which is then renamed over the target. Unlike a plain
//! rename, this follows symbolic links, and keeps the owner, the group and the mode of an existing file. It does not
//! keep hard links, ACLs or extended attributes.
//!
//! Where Linux supports it, the temporary file has no name until it is complete (`O_TMPFILE`), so that even a process
//! that is killed leaves nothing behind.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use ring::rand::SystemRandom;
use rustix::fs::{AtFlags, CWD, linkat};

/// The limit of Linux on the symbolic links in one path.
const LINKS_MAX: usize = 40;

/// The future contents of a file. Dropping it without [`AtomicFile::commit`] leaves the file as it was.
#[derive(Debug)]
pub struct AtomicFile {
    file: File,
    target: PathBuf,
    temporary: PathBuf,
    /// Whether `temporary` exists.
    is_linked: bool,
}

impl AtomicFile {
    /// Starts to replace or create the file at `path`. A new file gets `mode`, less the umask.
    ///
    /// # Errors
    /// `PermissionDenied` if the directory is not writable, or the file's owner or group cannot be kept. `Unsupported`
    /// if `path` is not a regular file, or stands for an open descriptor, like `/dev/fd/3`.
    pub fn create(path: &Path, mode: u32) -> io::Result<Self> {
        // This also lets the kernel reject a link that it would not follow (`fs.protected_symlinks`).
        let existing = match fs::metadata(path) {
            Ok(existing) if existing.is_file() => Some(existing),
            Ok(_) => return Err(io::Error::new(ErrorKind::Unsupported, "not a regular file")),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        let target = follow_links(path)?;
        let random = ring::rand::generate(&SystemRandom::new()).map_err(|_| io::Error::other("no random numbers"))?;
        let temporary =
            directory_of(&target).join(format!(".flotilla-{:016x}.tmp", u64::from_ne_bytes(random.expose())));
        // Until it has the permissions of the existing file, no other user may open the new one.
        let mode = if existing.is_some() { 0o600 } else { mode };
        let (file, is_linked) = match create_unnamed(directory_of(&target), mode) {
            Some(file) => (file, false),
            None => (File::options().write(true).create_new(true).mode(mode).open(&temporary)?, true),
        };
        let created = Self { file, target, temporary, is_linked };
        existing.map_or(Ok(()), |existing| copy_permissions(&existing, &created.file))?;
        Ok(created)
    }

    /// Returns the file to write to.
    #[must_use]
    pub const fn file(&self) -> &File {
        &self.file
    }

    /// Makes the new contents visible and durable. A file that is a mount point, as in a container, cannot be replaced,
    /// and is overwritten instead.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn commit(mut self) -> io::Result<()> {
        self.file.sync_all()?;
        if !self.is_linked {
            linkat(CWD, descriptor_path(&self.file), CWD, &self.temporary, AtFlags::SYMLINK_FOLLOW)?;
            self.is_linked = true;
        }
        match fs::rename(&self.temporary, &self.target) {
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                let mut target = File::create(&self.target)?;
                io::copy(&mut File::open(&self.temporary)?, &mut target)?;
                return target.sync_all();
            }
            renamed => renamed?,
        }
        self.is_linked = false;
        match File::open(directory_of(&self.target)).and_then(|directory| directory.sync_all()) {
            // The directory is writable but not readable, or its file system cannot sync directories.
            Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidInput) => Ok(()),
            synced => synced,
        }
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        if self.is_linked {
            // The caller is already handling an error, or has the data in the target.
            let _ = fs::remove_file(&self.temporary);
        }
    }
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Returns the path that `path` finally refers to, which need not exist.
fn follow_links(path: &Path) -> io::Result<PathBuf> {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        let Ok(next) = fs::read_link(&path) else { return Ok(path) };
        if directory_of(&path).canonicalize()?.starts_with("/proc") {
            return Err(io::Error::new(ErrorKind::Unsupported, "an open descriptor cannot be replaced"));
        }
        path = directory_of(&path).join(next);
    }
    Err(rustix::io::Errno::LOOP.into())
}

fn copy_permissions(from: &Metadata, to: &File) -> io::Result<()> {
    let created = to.metadata()?;
    if (created.uid(), created.gid()) != (from.uid(), from.gid()) {
        fchown(to, Some(from.uid()), Some(from.gid()))?;
    }
    to.set_permissions(Permissions::from_mode(from.mode() & 0o777))
}

fn descriptor_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Returns `None` if the file cannot be created, or could not be given a name later.
#[cfg(target_os = "linux")]
fn create_unnamed(directory: &Path, mode: u32) -> Option<File> {
    use rustix::fs::{Mode, OFlags, open};
    let opened = open(directory, OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::from_raw_mode(mode));
    opened.ok().map(File::from).filter(|file| descriptor_path(file).exists())
}

#[cfg(not(target_os = "linux"))]
fn create_unnamed(_: &Path, _: u32) -> Option<File> {
    None
}
