//! The cluster settings that stores act on.

use std::time::Duration;

/// The number of snapshots that a store can send at a time. More would share the same rate limit, and each pins an
/// engine snapshot. A cluster setting can make the placement driver start fewer.
pub const SNAPSHOTS_SENT_MAX: u32 = 4;
/// The number of snapshots that a store can receive at a time. Each buffers some key-value pairs and an SST index in
/// memory. A cluster setting can make the placement driver start fewer.
pub const SNAPSHOTS_RECEIVED_MAX: u32 = 2;

/// The cluster settings that apply to every range. Each node reads them from the cluster and passes them to its store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RangeSettings {
    /// The size above which a range should be split, in bytes before compression, including old MVCC versions.
    pub range_max_bytes: u64,
    /// The requests per second above which a range should be split. 0 disables splits by load.
    pub load_split_requests: u32,
    /// How long a version stays readable after it was overwritten or deleted.
    pub gc_ttl: Duration,
    /// The highest rate of a store's GC scans and of the compactions that follow them, in bytes per second.
    pub gc_bytes_per_second: u64,
    /// The highest rate at which a store sends snapshots, and at which it receives them, in bytes per second.
    pub snapshot_bytes_per_second: u64,
    /// The highest rate at which a store reads for consistency checks, in bytes per second.
    pub check_bytes_per_second: u64,
}

impl RangeSettings {
    /// The settings of a new cluster.
    pub const DEFAULT: Self = Self {
        range_max_bytes: 256 << 20,
        load_split_requests: 2500,
        gc_ttl: Duration::from_secs(4 * 3600),
        gc_bytes_per_second: 128 << 20,
        snapshot_bytes_per_second: 128 << 20,
        check_bytes_per_second: 32 << 20,
    };
}

impl Default for RangeSettings {
    fn default() -> Self {
        Self::DEFAULT
    }
}
