//! The share of the process's file descriptors that belongs to a store. The node keeps connections out of this share.
//!
//! | holder | descriptors |
//! |---|---|
//! | RocksDB's table cache | `max_open_files`, and up to one more for each of the cache's 64 shards |
//! | RocksDB's iterators and compactions | SSTs that left the cache while in use: up to 48 in L0 and one per level |
//! | the Raft log | every log file: 32 at the purge threshold, more while a purge is delayed |
//! | snapshots | one SST for each incoming transfer |
//! | manifests, locks, info logs, directories | about 20 |

use rustix::process::{Resource, getrlimit};

/// Minimum number of descriptors for everything except the table cache.
const OTHER_FILES_MIN: usize = 256;

/// Returns the process's soft limit on open files.
#[must_use]
pub fn limit() -> usize {
    // Descriptors are 32-bit integers, so no higher limit has an effect.
    let highest = i32::MAX.unsigned_abs().into();
    getrlimit(Resource::Nofile).current.map_or(highest, |limit| limit.min(highest)) as usize
}

/// Returns how many of `limit` descriptors a store may use.
#[must_use]
pub const fn storage_share(limit: usize) -> usize {
    limit / 2
}

/// Returns RocksDB's `max_open_files` for a process that may have `limit` descriptors.
pub(crate) fn table_cache_files(limit: usize) -> i32 {
    let share = storage_share(limit);
    i32::try_from(share.saturating_sub((share / 4).max(OTHER_FILES_MIN))).unwrap_or(i32::MAX)
}

/// Returns whether an error message reports that the process (`EMFILE`) or the system (`ENFILE`) has no descriptor
/// left. RocksDB reports its errors only as text.
#[must_use]
pub fn is_exhausted(message: &str) -> bool {
    message.contains("Too many open files")
}
