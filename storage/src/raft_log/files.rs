//! A file system wrapper for raft-engine that zero-fills log files ahead of the write position.
//!
//! Syncing blocks that were allocated but never written also has to update file metadata, which on ext4 is a second
//! write after the data. This wrapper writes zeros whenever raft-engine preallocates space, 2 MiB at a time, so that
//! later syncs write only data.
//!
//! HAZARD: a torn write can then leave any of its sectors zeroed, which recovery detects only in a file's last record.
//! Zero-filling is therefore limited to `.raftlog` files, which are synced after every record. `.rewrite` files are not
//! filled: they can have several unsynced records, and no request waits for their syncs.

use std::io::{Result, Seek, SeekFrom, Write};
use std::path::Path;
use std::sync::Arc;

use raft_engine::env::{self, DefaultFileSystem, FileSystem, Permission, WriteExt};

type Plain = <DefaultFileSystem as FileSystem>::Handle;

static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// raft-engine's default file system, plus zero-filling of the space preallocated in `.raftlog` files.
pub(super) struct Files;

/// An open file.
pub(super) struct Handle {
    file: Arc<Plain>,
    /// Whether preallocated space is zero-filled.
    zero_fill: bool,
}

impl Handle {
    fn new(path: &Path, file: Plain) -> Self {
        Self { file: Arc::new(file), zero_fill: path.extension().is_some_and(|extension| extension == "raftlog") }
    }
}

impl env::Handle for Handle {
    fn truncate(&self, offset: usize) -> Result<()> {
        self.file.truncate(offset)
    }

    fn file_size(&self) -> Result<usize> {
        self.file.file_size()
    }

    fn sync(&self) -> Result<()> {
        self.file.sync()
    }
}

impl FileSystem for Files {
    type Handle = Handle;
    type Reader = <DefaultFileSystem as FileSystem>::Reader;
    type Writer = Writer;

    fn create<P: AsRef<Path>>(&self, path: P) -> Result<Handle> {
        Ok(Handle::new(path.as_ref(), DefaultFileSystem.create(&path)?))
    }

    fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> Result<Handle> {
        Ok(Handle::new(path.as_ref(), DefaultFileSystem.open(&path, permission)?))
    }

    fn delete<P: AsRef<Path>>(&self, path: P) -> Result<()> {
        DefaultFileSystem.delete(path)
    }

    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> Result<()> {
        DefaultFileSystem.rename(from, to)
    }

    fn new_reader(&self, handle: Arc<Handle>) -> Result<Self::Reader> {
        DefaultFileSystem.new_reader(Arc::clone(&handle.file))
    }

    fn new_writer(&self, handle: Arc<Handle>) -> Result<Writer> {
        let file = DefaultFileSystem.new_writer(Arc::clone(&handle.file))?;
        Ok(Writer { file, zero_fill: handle.zero_fill })
    }
}

/// A writer for one log file.
pub(super) struct Writer {
    file: <DefaultFileSystem as FileSystem>::Writer,
    zero_fill: bool,
}

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> Result<()> {
        self.file.flush()
    }
}

impl Seek for Writer {
    fn seek(&mut self, to: SeekFrom) -> Result<u64> {
        self.file.seek(to)
    }
}

impl WriteExt for Writer {
    fn truncate(&mut self, offset: usize) -> Result<()> {
        self.file.truncate(offset)
    }

    /// Preallocates space, and zero-fills it in `.raftlog` files.
    fn allocate(&mut self, offset: usize, size: usize) -> Result<()> {
        self.file.allocate(offset, size)?;
        if !self.zero_fill {
            return Ok(());
        }
        let next = self.file.stream_position()?;
        let result = self.fill(offset, size);
        // Restore the write position even if filling failed, for example because the disk is full.
        self.file.seek(SeekFrom::Start(next))?;
        result
    }
}

impl Writer {
    fn fill(&mut self, offset: usize, size: usize) -> Result<()> {
        self.file.seek(SeekFrom::Start(offset as u64))?;
        let mut left = size;
        while left > 0 {
            let zeros = &ZEROS[..left.min(ZEROS.len())];
            self.file.write_all(zeros)?;
            left -= zeros.len();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn allocation_fills_zeros_and_keeps_the_write_position() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("1.raftlog");
        let handle = Arc::new(Files.create(&path).unwrap());
        let mut writer = Files.new_writer(Arc::clone(&handle)).unwrap();
        writer.allocate(0, 100_000).unwrap();
        writer.write_all(b"first").unwrap();
        writer.allocate(100_000, 70_000).unwrap();
        writer.write_all(b", second").unwrap();
        let mut all = Vec::new();
        Files.new_reader(handle).unwrap().read_to_end(&mut all).unwrap();
        assert_eq!(all.len(), 170_000);
        assert!(all.starts_with(b"first, second") && all[13..].iter().all(|byte| *byte == 0));
        writer.truncate(13).unwrap();
        assert_eq!(std::fs::read(path).unwrap(), b"first, second");
    }
}
