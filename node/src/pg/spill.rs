//! The temporary file to which SQL statements spill (docs/design/sql.md, "Spilling").
//!
//! The file is created at the first write. It has no name, so the kernel frees it however the process ends, and it is
//! never synced. One thread does all writes and discards, which keeps them in order. A read that the page cache can
//! serve runs on the caller's thread, and any other on a blocking thread.

use std::fs::{File, Permissions};
use std::io::{self, IoSliceMut};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crossbeam::channel::{Sender, unbounded};
use flotilla_sql_lite::SpillDisk;
use futures::future::BoxFuture;
use rustix::fs::{Access, FallocateFlags, access, fallocate};
use rustix::io::{ReadWriteFlags, preadv2};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::config::SpillArgs;
use crate::store::{RealSpace, SpaceProbe, default_reserve, watermark};

/// Maximum number of reads and writes in flight, including those whose statements have been cancelled.
const OPERATIONS_MAX: usize = 32;
/// Time after which a read or a write fails.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The quota if the size of the disk is unknown, in bytes.
const FALLBACK_QUOTA: u64 = 32 << 30;
/// The most that is left free of a disk without a store, in bytes.
const KEPT_FREE_MAX: u64 = 1 << 30;

pub(crate) struct SpillFile {
    file: Arc<OnceLock<File>>,
    /// The writes in it are bounded by `operations`. A discard must not wait, and follows an earlier write.
    jobs: Sender<Job>,
    operations: Arc<Semaphore>,
    quota_bytes: usize,
}

enum Job {
    Write { offset: u64, data: Vec<u8>, done: oneshot::Sender<io::Result<()>>, _permit: OwnedSemaphorePermit },
    Discard { range: Range<u64>, end: u64 },
}

/// The state of the thread that writes.
struct Writer {
    dir: PathBuf,
    file: Arc<OnceLock<File>>,
    /// The directory of the node's store, and its `--disk-reserve` in bytes.
    store: Option<(PathBuf, Option<u64>)>,
    /// Whether the file is on the store's file system.
    is_with_store: bool,
}

impl SpillFile {
    /// Starts the thread that writes, which ends when the result is dropped. `store` is the directory and the
    /// `--disk-reserve` of a node, and `None` for a gateway.
    ///
    /// # Errors
    /// Fails if the thread cannot be started. An unusable directory only fails the statements that spill.
    pub(crate) fn start(args: &SpillArgs, store: Option<(&Path, Option<u64>)>) -> io::Result<Arc<Self>> {
        // Unlike /tmp, /var/tmp is rarely in memory.
        let temporary = || PathBuf::from(std::env::var_os("TMPDIR").unwrap_or_else(|| "/var/tmp".into()));
        let dir = args.spill_dir.clone().or_else(|| store.map(|(dir, _)| dir.to_owned())).unwrap_or_else(temporary);
        if let Err(error) = access(&dir, Access::WRITE_OK | Access::EXEC_OK) {
            tracing::warn!(%error, dir = %dir.display(), "SQL statements cannot spill to disk; set --spill-dir");
        }
        let default_quota = || RealSpace.space(&dir).map_or(FALLBACK_QUOTA, |space| space.total / 4);
        let quota_bytes = args.spill_quota.map_or_else(default_quota, |size| size.as_u64());
        let quota_bytes = usize::try_from(quota_bytes).unwrap_or(usize::MAX);

        let (file, (jobs, queue)) = (Arc::new(OnceLock::new()), unbounded());
        let store = store.map(|(dir, reserve)| (dir.to_owned(), reserve));
        let mut writer = Writer { dir, file: Arc::clone(&file), store, is_with_store: false };
        let run = move || queue.iter().for_each(|job| writer.run(job));
        std::thread::Builder::new().name("spill".to_owned()).spawn(run)?;
        Ok(Arc::new(Self { file, jobs, operations: Arc::new(Semaphore::new(OPERATIONS_MAX)), quota_bytes }))
    }

    pub(crate) const fn quota_bytes(&self) -> usize {
        self.quota_bytes
    }

    async fn permit(&self) -> io::Result<OwnedSemaphorePermit> {
        Arc::clone(&self.operations).acquire_owned().await.map_err(io::Error::other)
    }
}

async fn within_timeout<T>(operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "the disk has not responded for a minute");
    tokio::time::timeout(TIMEOUT, operation).await.map_err(timed_out)?
}

fn opened(file: &OnceLock<File>) -> io::Result<&File> {
    file.get().ok_or_else(|| io::Error::other("nothing has been written"))
}

impl SpillDisk for SpillFile {
    fn write(&self, offset: u64, data: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(within_timeout(async move {
            let (_permit, (done, result)) = (self.permit().await?, oneshot::channel());
            // If the thread has ended, this drops `done`.
            let _ = self.jobs.send(Job::Write { offset, data, done, _permit });
            result.await.map_err(io::Error::other)?
        }))
    }

    fn read(&self, offset: u64, bytes: usize) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        Box::pin(async move {
            let (file, mut data) = (opened(&self.file)?, vec![0; bytes]);
            // With this flag, the read fails or is short if it would have to wait for the disk.
            let cached = preadv2(file, &mut [IoSliceMut::new(&mut data)], offset, ReadWriteFlags::NOWAIT);
            if cached == Ok(bytes) {
                return Ok(data);
            }
            within_timeout(async move {
                let (permit, file) = (self.permit().await?, Arc::clone(&self.file));
                let read = move || {
                    let _permit = permit;
                    opened(&file).and_then(|file| file.read_exact_at(&mut data, offset)).map(|()| data)
                };
                tokio::task::spawn_blocking(read).await.map_err(io::Error::other)?
            })
            .await
        })
    }

    fn discard(&self, range: Range<u64>, end: u64) {
        let _ = self.jobs.send(Job::Discard { range, end });
    }
}

impl Writer {
    fn run(&mut self, job: Job) {
        match job {
            Job::Write { offset, data, done, _permit } => {
                if !done.is_closed() {
                    let _ = done.send(self.write(offset, &data));
                }
            }
            Job::Discard { range, end } => {
                let Some(file) = self.file.get() else { return };
                // If the file system cannot do this, the space is still reused, and is freed with the end of the file.
                if end <= range.start {
                    let _ = file.set_len(end);
                } else {
                    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                    let _ = fallocate(file, flags, range.start, range.end - range.start);
                }
            }
        }
    }

    fn write(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        if self.file.get().is_none() {
            let file = tempfile::tempfile_in(&self.dir)?;
            file.set_permissions(Permissions::from_mode(0o600))?;
            let device = file.metadata()?.dev();
            self.is_with_store = self.store.iter().any(|(dir, _)| dir.metadata().is_ok_and(|it| it.dev() == device));
            self.file.get_or_init(|| file);
        }
        let space = RealSpace.space(&self.dir)?;
        let kept_free = match &self.store {
            Some((_, reserve)) if self.is_with_store => {
                // The margin keeps one user's query from making the store reject the writes of all users.
                let watermark = watermark(space.total, reserve.unwrap_or_else(|| default_reserve(space.total)));
                watermark.saturating_add(watermark / 4)
            }
            _ => KEPT_FREE_MAX.min(space.total / 25),
        };
        if space.free.saturating_sub(data.len() as u64) < kept_free {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "the node's disk is nearly full"));
        }
        opened(&self.file)?.write_all_at(data, offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_file_has_no_name_and_frees_what_is_discarded() {
        let dir = tempfile::tempdir().unwrap();
        let disk = SpillFile::start(&SpillArgs::default(), Some((dir.path(), Some(1)))).unwrap();
        for page in 0..3 {
            disk.write(u64::from(page) << 12, vec![page; 4096]).await.unwrap();
        }
        disk.discard(4096..8192, 12288);
        disk.discard(8192..12288, 4096);
        disk.write(4096, vec![7; 10]).await.unwrap();
        assert_eq!(disk.read(4095, 2).await.unwrap(), [0, 7]);
        let file = disk.file.get().unwrap().metadata().unwrap();
        assert_eq!((file.len(), file.mode() & 0o777), (4106, 0o600));
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    }

    #[tokio::test]
    async fn writes_stop_above_the_watermark_of_the_store() {
        let dir = tempfile::tempdir().unwrap();
        let disk = SpillFile::start(&SpillArgs::default(), Some((dir.path(), Some(1 << 60)))).unwrap();
        assert_eq!(disk.write(0, vec![1]).await.unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
