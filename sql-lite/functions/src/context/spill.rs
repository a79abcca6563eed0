//! The disk space of statements whose rows do not fit in memory (docs/design/sql.md, "Spilling").
//!
//! A node has one [`SpillDisk`], which is a temporary file, so spilling needs one file descriptor however many
//! statements do it. This module divides that file into extents, and charges them to a quota:
//!
//! ```text
//!  the node's quota ─► a user's share ─► one session or job (temp_file_limit) ─► the extents of its containers
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_types::budget::{self, Budget, Consumer};
use futures::future::BoxFuture;
use parking_lot::Mutex;

/// Extents start and end at multiples of this, so that a file system can free them completely.
const PAGE_BYTES: u64 = 4 << 10;

/// A sparse temporary file, whose contents must not outlive the process.
///
/// Writes and discards take effect in the order in which they were started, because a range is reused as soon as it has
/// been discarded. A write whose future is dropped therefore takes effect in that order, or never.
pub trait SpillDisk: Send + Sync + 'static {
    /// Writes `data` at `offset`. Fails with [`io::ErrorKind::StorageFull`] if too little disk space would remain.
    fn write(&self, offset: u64, data: Vec<u8>) -> BoxFuture<'_, io::Result<()>>;
    /// Reads exactly `bytes` at `offset`, all of which one completed write has written.
    fn read(&self, offset: u64, bytes: usize) -> BoxFuture<'_, io::Result<Vec<u8>>>;
    /// Frees the space of `range`, without waiting. Nothing at or above the offset `end` is in use any longer.
    fn discard(&self, range: Range<u64>, end: u64);
}

/// The disk and the quota of a node. Clones share them.
#[derive(Clone)]
pub struct SpillSpace(Arc<Space>);

struct Space {
    disk: Arc<dyn SpillDisk>,
    quota: Budget,
    extents: Mutex<Extents>,
    hash_seed: u64,
}

/// A best-fit allocator for ranges of the file.
#[derive(Default)]
struct Extents {
    /// The end of the last extent that is in use.
    end: u64,
    /// The lengths of the free ranges below `end`, by their offsets. No two are adjacent.
    free: BTreeMap<u64, u64>,
    /// The same ranges as pairs of length and offset.
    by_length: BTreeSet<(u64, u64)>,
}

impl Extents {
    fn allocate(&mut self, length: u64) -> u64 {
        let Some(&(found, offset)) = self.by_length.range((length, 0)..).next() else {
            self.end += length;
            return self.end - length;
        };
        self.remove(offset, found);
        if found > length {
            self.insert(offset + length, found - length);
        }
        offset
    }

    fn release(&mut self, mut range: Range<u64>) {
        let before = self.free.range(..range.start).next_back().map(|(offset, length)| (*offset, *length));
        if let Some((offset, length)) = before.filter(|(offset, length)| offset + length == range.start) {
            self.remove(offset, length);
            range.start = offset;
        }
        if let Some(&length) = self.free.get(&range.end) {
            self.remove(range.end, length);
            range.end += length;
        }
        if range.end == self.end {
            self.end = range.start;
        } else {
            self.insert(range.start, range.end - range.start);
        }
    }

    fn insert(&mut self, offset: u64, length: u64) {
        self.free.insert(offset, length);
        self.by_length.insert((length, offset));
    }

    fn remove(&mut self, offset: u64, length: u64) {
        self.free.remove(&offset);
        self.by_length.remove(&(length, offset));
    }
}

impl SpillSpace {
    /// Creates the space of a node. `hash_seed` must be unpredictable outside tests, so that no user can choose keys
    /// that collide in a hash table.
    pub fn new(disk: Arc<dyn SpillDisk>, quota_bytes: usize, hash_seed: u64) -> Self {
        Self(Arc::new(Space { disk, quota: Budget::new(quota_bytes), extents: Mutex::default(), hash_seed }))
    }

    /// Returns the node's quota, in bytes.
    pub fn quota(&self) -> &Budget {
        &self.0.quota
    }

    /// Opens the account of a session or a job, within the share of `consumer`.
    pub fn account(&self, consumer: &Consumer) -> SpillAccount {
        let held = Mutex::new(self.0.quota.share(consumer).reservation());
        SpillAccount(Arc::new(Account { space: Arc::clone(&self.0), held, written: AtomicU64::new(0) }))
    }
}

/// The disk space of one session or job. Clones share it.
#[derive(Clone)]
pub struct SpillAccount(Arc<Account>);

struct Account {
    space: Arc<Space>,
    held: Mutex<budget::Reservation>,
    written: AtomicU64,
}

impl SpillAccount {
    pub fn hash_seed(&self) -> u64 {
        self.0.space.hash_seed
    }

    /// Returns the number of bytes that the account has ever written.
    pub fn written_bytes(&self) -> u64 {
        self.0.written.load(Ordering::Relaxed)
    }

    /// Returns an extent for `bytes`, which the caller must pass to [`Self::release`]. Fails with SQLSTATE 53400 if the
    /// account would hold more than `limit` bytes, or would exceed its share of the node's quota.
    pub fn allocate(&self, bytes: usize, limit: Option<usize>) -> Result<Range<u64>> {
        let (length, mut held) = (bytes.next_multiple_of(PAGE_BYTES as usize), self.0.held.lock());
        if let Some(kilobytes) = limit.filter(|limit| held.amount() + length > *limit).map(|limit| limit >> 10) {
            count_failure("temp_file_limit");
            let message = format!("temporary file size exceeds temp_file_limit ({kilobytes}kB)");
            return Err(error!(CONFIGURATION_LIMIT_EXCEEDED, "{message}"));
        }
        held.try_grow(length).map_err(|cause| {
            count_failure("quota");
            error!(CONFIGURATION_LIMIT_EXCEEDED, "out of temporary file space on this node: {cause}")
                .with_hint("Close cursors, retry when fewer large statements are running, or raise --spill-quota.")
        })?;
        let offset = self.0.space.extents.lock().allocate(length as u64);
        Ok(offset..offset + length as u64)
    }

    /// Frees an extent, or several adjacent ones.
    pub fn release(&self, range: Range<u64>) {
        // The discard starts under the lock, so that it precedes the write of the range's next owner.
        let mut extents = self.0.space.extents.lock();
        extents.release(range.clone());
        self.0.space.disk.discard(range.clone(), extents.end);
        drop(extents);
        self.0.held.lock().shrink((range.end - range.start) as usize);
    }

    /// Writes to an extent of this account. Fails with SQLSTATE 53100 if the disk is nearly full, and else with 58030.
    pub async fn write(&self, offset: u64, data: Vec<u8>) -> Result<()> {
        let bytes = data.len() as u64;
        self.0.space.disk.write(offset, data).await.map_err(|cause| io_failed("write to", &cause))?;
        self.0.written.fetch_add(bytes, Ordering::Relaxed);
        metrics::counter!("flotilla_sql_spill_written_bytes_total").increment(bytes);
        Ok(())
    }

    /// Reads from an extent of this account. Fails with SQLSTATE 58030.
    pub async fn read(&self, offset: u64, bytes: usize) -> Result<Vec<u8>> {
        self.0.space.disk.read(offset, bytes).await.map_err(|cause| io_failed("read from", &cause))
    }
}

fn count_failure(reason: &'static str) {
    metrics::counter!("flotilla_sql_spill_failures_total", "reason" => reason).increment(1);
}

/// Returns the error for a failed access to the file. `action` completes "could not".
pub fn io_failed(action: &str, cause: &io::Error) -> SqlError {
    if matches!(cause.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
        count_failure("disk_full");
        return error!(DISK_FULL, "could not {action} temporary file: {cause}")
            .with_hint("Free disk space on this node, or set --spill-dir to a directory on another disk.");
    }
    count_failure("io");
    if cause.kind() == io::ErrorKind::InvalidData {
        return error!(DATA_CORRUPTED, "could not {action} temporary file: {cause}")
            .with_hint("Check the disk that holds --spill-dir of this node.");
    }
    error!(IO_ERROR, "could not {action} temporary file: {cause}")
        .with_hint("Check that --spill-dir of this node is a writable directory on a healthy disk.")
}

#[cfg(any(test, feature = "testing"))]
mod fixture {
    use super::*;

    /// A file in memory.
    #[derive(Default)]
    struct MemoryDisk(Mutex<Vec<u8>>);

    impl SpillDisk for MemoryDisk {
        fn write(&self, offset: u64, data: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
            let (mut file, start) = (self.0.lock(), offset as usize);
            let length = file.len().max(start + data.len());
            file.resize(length, 0);
            file[start..][..data.len()].copy_from_slice(&data);
            Box::pin(std::future::ready(Ok(())))
        }

        fn read(&self, offset: u64, bytes: usize) -> BoxFuture<'_, io::Result<Vec<u8>>> {
            Box::pin(std::future::ready(Ok(self.0.lock()[offset as usize..][..bytes].to_vec())))
        }

        fn discard(&self, _: Range<u64>, end: u64) {
            self.0.lock().truncate(end as usize);
        }
    }

    impl SpillSpace {
        pub fn for_test() -> Self {
            Self::new(Arc::new(MemoryDisk::default()), 256 << 20, 0)
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn the_session_and_the_share_of_its_user_limit_an_account() {
        let space = SpillSpace::for_test();
        let [ann, also_ann, bob] = ["ann", "ann", "bob"].map(|user| space.account(&Consumer::user(user, false)));
        let held = ann.allocate(190 * MIB, None).unwrap();
        assert!(also_ann.allocate(10 * MIB, None).unwrap_err().message.contains("this user's share"));
        let other = bob.allocate(10 * MIB, Some(10 * MIB)).unwrap();
        let error = bob.allocate(1, Some(10 * MIB)).unwrap_err();
        assert_eq!(error.message, "temporary file size exceeds temp_file_limit (10240kB)");
        ann.release(held);
        bob.release(other);
        assert_eq!(space.quota().used(), 0);
    }

    proptest! {
        #[test]
        fn extents_never_overlap_and_are_all_freed(steps in prop::collection::vec((1_u64..9, 0_usize..16), 0..80)) {
            let (mut extents, mut used) = (Extents::default(), Vec::<Range<u64>>::new());
            for (length, victim) in steps {
                let start = extents.allocate(length);
                prop_assert!(used.iter().all(|other| other.end <= start || start + length <= other.start));
                used.push(start..start + length);
                if victim < used.len() {
                    extents.release(used.swap_remove(victim));
                }
                prop_assert_eq!(extents.end, used.iter().map(|range| range.end).max().unwrap_or(0));
            }
            used.into_iter().for_each(|range| extents.release(range));
            prop_assert!(extents.end == 0 && extents.free.is_empty() && extents.by_length.is_empty());
        }
    }
}
