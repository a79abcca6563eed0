//! The disk reserve (ballast file): a preallocated file that is deleted when the disk is nearly full.
//!
//! Deleting it keeps the Raft log writable while client writes are rejected and an operator frees space
//! (docs/design/durability.md, "A full disk").

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate, statvfs};

/// The reserve file of one disk.
#[derive(Debug)]
pub struct Reserve {
    path: PathBuf,
    bytes: u64,
}

impl Reserve {
    /// Describes a reserve of `bytes` bytes at `path`. The file is not created until [`Reserve::hold`] is called.
    #[must_use]
    pub const fn new(path: PathBuf, bytes: u64) -> Self {
        Self { path, bytes }
    }

    /// Returns the available bytes on the file system that contains the reserve, not counting the reserve itself.
    ///
    /// # Errors
    /// Fails if `statvfs` fails.
    pub fn free_bytes(&self) -> io::Result<u64> {
        let disk = statvfs(self.path.parent().unwrap_or(Path::new(".")))?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    /// Returns whether the reserve file exists at its full size.
    #[must_use]
    pub fn is_held(&self) -> bool {
        fs::metadata(&self.path).is_ok_and(|file| file.len() >= self.bytes)
    }

    /// Allocates the reserve file, provided that at least as much space remains free afterwards. Returns whether the
    /// reserve is now held.
    ///
    /// # Errors
    /// Fails on an I/O error. Running out of space is reported as `Ok(false)`.
    pub fn hold(&self) -> io::Result<bool> {
        if self.is_held() {
            return Ok(true);
        }
        if self.bytes == 0 || self.free_bytes()? < self.bytes.saturating_mul(2) {
            return Ok(false);
        }
        let file = File::options().write(true).create(true).truncate(false).open(&self.path)?;
        match fallocate(&file, FallocateFlags::empty(), 0, self.bytes) {
            Ok(()) => Ok(true),
            Err(rustix::io::Errno::NOSPC) => self.release().map(|()| false),
            Err(error) => Err(error.into()),
        }
    }

    /// Deletes the reserve file, if it exists.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn release(&self) -> io::Result<()> {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_is_allocated_and_released() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = Reserve::new(dir.path().join("reserve"), 1 << 20);
        assert!(reserve.hold().unwrap() && reserve.is_held());
        assert!(reserve.hold().unwrap(), "hold is idempotent");
        reserve.release().unwrap();
        reserve.release().unwrap();
        assert!(!reserve.is_held());
        let absurd = Reserve::new(dir.path().join("absurd"), u64::MAX / 4);
        assert!(!absurd.hold().unwrap(), "the reserve must not use up the free space");
    }
}
