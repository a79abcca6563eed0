//! Monitors free disk space and manages the reserve file (docs/design/durability.md, "A full disk").
//!
//! ```text
//!  free ≥ watermark               all writes are allowed
//!  free < watermark               no new replicas; ranges whose quorum needs this disk reject writes that add data
//!  free + reserve < floor         those ranges also reject deletes and keepalives (floor = reserve size / 2)
//!  free < reserve / 4             the reserve is released, so the log stays writable while an operator frees space
//!  the same, with no reserve left the process exits with code 5 before a log write can fail
//! ```

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crossbeam::channel::{Receiver, RecvTimeoutError};
use flotilla_storage::os::reserve::Reserve;
use metrics::gauge;
use parking_lot::Mutex;
use rustix::fs::statvfs;

use super::fatal::{Failure, OnFailure};
use super::raftstore::mailbox::Mailbox;

const GIB: u64 = 1 << 30;
/// Shortest polling interval, used near the watermark so that a fast disk cannot fill up between two checks.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Longest polling interval, used while plenty of space is free.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// An upper bound on the write rate of any disk, in bytes per second.
const WRITE_RATE_MAX: u64 = 16 * GIB;

/// The free space and capacity of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Space {
    /// Bytes available for writing.
    pub free: u64,
    /// Capacity in bytes.
    pub total: u64,
}

/// Reports disk space. Tests implement it to simulate a full disk.
pub trait SpaceProbe: Send + Sync + 'static {
    /// Returns the current space of the file system that holds `dir`.
    ///
    /// # Errors
    /// The file system cannot be queried.
    fn space(&self, dir: &Path) -> io::Result<Space>;
}

/// A probe that queries the file system with `statvfs`.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealSpace;

impl SpaceProbe for RealSpace {
    fn space(&self, dir: &Path) -> io::Result<Space> {
        let disk = statvfs(dir)?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        Ok(Space { free: bytes(disk.f_bavail), total: bytes(disk.f_blocks) })
    }
}

/// Returns the default reserve size for a disk of `total` bytes: 1 %, clamped to between 1 and 8 GiB.
#[must_use]
pub fn default_reserve(total: u64) -> u64 {
    (total / 100).clamp(GIB, 8 * GIB)
}

/// Returns the free space below which user writes are rejected: 4 % of the disk up to 8 GiB, clamped to between 3 and 8
/// times the reserve. The remaining space must hold the acknowledged writes that are still in memtables, and one
/// compaction. A small reserve implies a small store, and so lowers the watermark.
pub(crate) fn watermark(total: u64, reserve: u64) -> u64 {
    (total / 25).min(8 * GIB).clamp(reserve.saturating_mul(3), reserve.saturating_mul(8))
}

/// The *headroom* of the store's disk while it is below the watermark: the bytes that can be written before it reaches
/// the floor. The disk thread publishes it here for the other threads.
#[derive(Debug, Default)]
pub(crate) struct LowSpace(Mutex<Option<u64>>);

impl LowSpace {
    /// Returns the headroom in bytes, or `None` above the watermark.
    pub(crate) fn headroom(&self) -> Option<u64> {
        *self.0.lock()
    }

    pub(crate) fn is_low(&self) -> bool {
        self.headroom().is_some()
    }

    pub(crate) fn set(&self, headroom: Option<u64>) {
        *self.0.lock() = headroom;
    }
}

/// Monitors the free space of the store's disk.
pub(crate) struct DiskMonitor {
    pub(crate) dir: PathBuf,
    pub(crate) reserve: Reserve,
    pub(crate) reserve_bytes: u64,
    pub(crate) probe: Arc<dyn SpaceProbe>,
    /// The result of the latest check and its watermark in bytes, for the store's health report.
    pub(crate) latest: Arc<Mutex<(Space, u64)>>,
}

/// The result of a disk space check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskState {
    /// Free space is above the watermark.
    Healthy,
    /// Free space is below the watermark, so user writes are rejected.
    Low,
    /// Almost no space is free and the reserve is already released, so the process must exit.
    Full,
}

impl DiskMonitor {
    /// Checks the disk before the engines are opened. Releases the reserve if very little space is free, because the
    /// log cannot be opened on a full disk.
    pub(crate) fn before_boot(&self) -> io::Result<DiskState> {
        let space = self.read_space()?;
        if space.free >= self.reserve_bytes / 2 {
            return Ok(DiskState::Healthy);
        }
        self.reserve.release()?;
        let free = self.read_space()?.free;
        Ok(if free < self.reserve_bytes / 4 { DiskState::Full } else { DiskState::Low })
    }

    /// Checks the disk, and returns its state and the time until the next check. `low_space` is whether the previous
    /// check returned `Low`.
    pub(crate) fn poll(&self, low_space: bool) -> io::Result<(DiskState, Duration)> {
        let space = self.read_space()?;
        let spare = space.free.saturating_sub(watermark(space.total, self.reserve_bytes));
        let pause = Duration::from_secs(spare / WRITE_RATE_MAX).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
        Ok((self.classify(space, low_space)?, pause))
    }

    /// Returns the bytes above the floor, including the reserve, which is released before the floor is reached. The
    /// floor is twice the free space at which the process exits, and leaves that much to compactions and system writes.
    fn headroom(&self) -> io::Result<u64> {
        let reserve = if self.reserve.is_held() { self.reserve_bytes } else { 0 };
        Ok(self.read_space()?.free.saturating_add(reserve).saturating_sub(self.reserve_bytes / 2))
    }

    fn read_space(&self) -> io::Result<Space> {
        let space = self.probe.space(&self.dir)?;
        *self.latest.lock() = (space, watermark(space.total, self.reserve_bytes));
        Ok(space)
    }

    fn classify(&self, space: Space, low_space: bool) -> io::Result<DiskState> {
        gauge!("flotilla_disk_free_bytes").set(space.free as f64);
        let threshold = watermark(space.total, self.reserve_bytes);
        gauge!("flotilla_disk_capacity_bytes").set(space.total as f64);
        gauge!("flotilla_disk_watermark_bytes").set(threshold as f64);
        if space.free < self.reserve_bytes / 4 {
            if !self.reserve.is_held() {
                return Ok(DiskState::Full);
            }
            self.reserve.release()?;
            tracing::warn!(free = space.free, "the disk is nearly full and the reserve was released; free some space");
            return Ok(DiskState::Low);
        }
        // Hysteresis: without it, every file that is created or deleted near the watermark would flip the state.
        let required_free = if low_space { threshold + threshold / 8 } else { threshold };
        if space.free < required_free {
            return Ok(DiskState::Low);
        }
        // Not fatal: some file systems cannot preallocate, and the store keeps its data without a reserve.
        if let Err(error) = self.reserve.hold() {
            tracing::warn!(%error, "failed to create the reserve that keeps the Raft log writable on a full disk");
        }
        Ok(DiskState::Healthy)
    }

    /// Polls the disk until `stop` disconnects, and publishes changes to `mailbox` and `low_space`. It is fatal if
    /// `check_dir` fails, or if the file system cannot be queried.
    pub(crate) fn run(
        self,
        check_dir: impl Fn() -> Result<(), String>,
        stop: &Receiver<()>,
        mailbox: &Mailbox,
        low_space: &LowSpace,
        on_failure: &OnFailure,
    ) {
        loop {
            let before = low_space.headroom();
            let poll = || {
                let (state, pause) = self.poll(before.is_some())?;
                io::Result::Ok((state, pause, (state == DiskState::Low).then(|| self.headroom()).transpose()?))
            };
            let polled = check_dir().and_then(|()| poll().map_err(|error| format!("{}: {error}", self.dir.display())));
            let (pause, headroom) = match polled {
                Ok((DiskState::Full, ..)) => return on_failure.report(Failure::DiskFull),
                Ok((_, pause, headroom)) => (pause, headroom),
                Err(cause) => return on_failure.report(Failure::Directory(cause)),
            };
            match (before, headroom) {
                (None, Some(_)) => tracing::error!("the disk is nearly full; ranges that need it reject new data"),
                (Some(1..), Some(0)) => tracing::error!("the disk has reached its floor; deletes are rejected too"),
                (Some(_), None) => tracing::info!("free disk space is above the watermark again"),
                _ => {}
            }
            if headroom != before {
                low_space.set(headroom);
                mailbox.disk_headroom(headroom);
            }
            if !matches!(stop.recv_timeout(pause), Err(RecvTimeoutError::Timeout)) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    const MIB: u64 = 1 << 20;

    struct FakeDisk(AtomicU64);

    impl SpaceProbe for FakeDisk {
        fn space(&self, _: &Path) -> io::Result<Space> {
            Ok(Space { free: self.0.load(Ordering::Relaxed), total: 100 * GIB })
        }
    }

    #[test]
    fn filling_disk_rejects_writes_then_releases_reserve_then_fails() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(FakeDisk(AtomicU64::new(50 * GIB)));
        let reserve_bytes = MIB;
        let reserve = Reserve::new(dir.path().join("reserve"), reserve_bytes);
        let (probe, latest) = (Arc::clone(&disk) as _, Arc::default());
        let monitor = DiskMonitor { dir: dir.path().to_owned(), reserve, reserve_bytes, probe, latest };
        let poll = |free: u64, low_space: bool| {
            disk.0.store(free, Ordering::Relaxed);
            let (state, pause) = monitor.poll(low_space).unwrap();
            assert_eq!(pause, if free == 50 * GIB { Duration::from_secs(3) } else { POLL_INTERVAL_MIN });
            state
        };
        assert_eq!(poll(50 * GIB, false), DiskState::Healthy);
        assert!(monitor.reserve.is_held());
        assert_eq!(poll(7 * MIB, false), DiskState::Low);
        assert_eq!(monitor.headroom().unwrap(), 7 * MIB + MIB / 2, "the reserve counts");
        assert_eq!(poll(8 * MIB + MIB / 2, true), DiskState::Low, "within the hysteresis margin");
        assert_eq!(poll(50 * GIB, true), DiskState::Healthy);
        assert_eq!(poll(100 << 10, true), DiskState::Low);
        assert!(!monitor.reserve.is_held(), "the reserve was released");
        assert_eq!((poll(400 << 10, true), monitor.headroom().unwrap()), (DiskState::Low, 0), "below the floor");
        assert_eq!(poll(100 << 10, true), DiskState::Full);
        assert_eq!(monitor.before_boot().unwrap(), DiskState::Full);
        assert_eq!(poll(5 * GIB, true), DiskState::Healthy, "above the watermark");
        assert!(monitor.reserve.is_held(), "the reserve was recreated");
    }
}
