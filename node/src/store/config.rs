//! Store configuration.

use std::fmt;
use std::sync::Arc;

use flotilla_range::gc::GcConfig;
use flotilla_range::liveness::LivenessConfig;
use flotilla_range::raft::GroupConfig;
use flotilla_storage::log::writer::LogPriority;
use flotilla_storage::rocks::RocksOptions;

use super::disk::{RealSpace, SpaceProbe};
use super::fatal::OnFailure;
use super::raftstore::service_time::ServiceTime;
use super::range_memory::RangeMemory;
use super::workers::read_pool::ReadPoolConfig;

/// The settings of a store.
#[derive(Clone)]
pub struct StoreConfig {
    /// RocksDB memory sizes and background job count.
    pub engine: RocksOptions,
    /// Support duration and heartbeat interval of store liveness. Must be the same on every store.
    pub liveness: LivenessConfig,
    /// Raft settings for all ranges. The timing fields are overridden from `liveness` and the clock, and a seed of 0 is
    /// replaced by a random one.
    pub group: GroupConfig,
    /// The number of raftstore threads, from 1 to [`ShardId::COUNT_MAX`](flotilla_range::event::ShardId::COUNT_MAX).
    pub raftstore_threads: u8,
    /// Maximum total size of the requests and messages that wait for the raftstore, in bytes.
    pub mailbox_bytes: usize,
    /// Limits the requests that the raftstore is executing, and their results.
    pub range_memory: RangeMemory,
    /// The threads and the memory of the read pool.
    pub read_pool: ReadPoolConfig,
    /// MVCC garbage collection settings.
    pub gc: GcConfig,
    /// Scheduling priority of the log writer thread.
    pub log_priority: LogPriority,
    /// Size of the reserve file, which is released when the disk fills up. `None` derives it from the disk size.
    pub reserve_bytes: Option<u64>,
    /// Slows the raftstore down to a fixed capacity, for benchmarks.
    pub service_time: ServiceTime,
    /// Reports the free disk space.
    pub space: Arc<dyn SpaceProbe>,
    /// Handles fatal failures.
    pub on_failure: OnFailure,
}

impl Default for StoreConfig {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
        Self {
            engine: RocksOptions {
                background_jobs: i32::try_from((cores / 2).clamp(2, 8).max(cores / 4)).unwrap_or(2),
                ..RocksOptions::with_cache(256 << 20)
            },
            liveness: LivenessConfig::default(),
            group: GroupConfig::default(),
            raftstore_threads: 1,
            mailbox_bytes: 160 << 20,
            range_memory: RangeMemory::default(),
            read_pool: ReadPoolConfig::default(),
            gc: GcConfig::default(),
            log_priority: LogPriority::default(),
            reserve_bytes: None,
            service_time: ServiceTime::default(),
            space: Arc::new(RealSpace),
            on_failure: OnFailure::default(),
        }
    }
}

impl fmt::Debug for StoreConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreConfig").field("liveness", &self.liveness).field("group", &self.group).finish()
    }
}
