//! The limits of the API, and the thresholds that a node derives from its memory.

use std::time::Duration;

/// Maximum size of a key, in bytes. etcd limits only the request.
pub const KEY_BYTES_MAX: usize = 16 << 10;
/// Maximum size of an encoded request, in bytes. This is the default of etcd's `--max-request-bytes`.
pub const REQUEST_BYTES_MAX: usize = 3 << 19;
/// Time limit for a request whose client has set none. This is etcd's default.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

/// The thresholds of one process. Sizes apply to each keyspace. The simulator lowers them to reach the rare paths.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EtcdConfig {
    /// The memory for the log entries and cached rows of all keyspaces together, in bytes.
    pub all_keyspaces_bytes: usize,
    /// The memory for checkpointed log entries, in bytes. A watcher that is further behind reads them from storage.
    pub log_bytes: usize,
    /// The memory for cached rows, in bytes.
    pub cache_bytes: usize,
    /// The memory of the entries after the last checkpoint from which writes wait, in bytes.
    pub backlog_bytes: usize,
    /// The memory of the entries that starts a checkpoint, in bytes. One checkpoint applies at most twice as much.
    pub checkpoint_bytes: usize,
    /// The longest time for which an entry waits for a checkpoint to start.
    pub checkpoint_interval: Duration,
    /// The size of the changes of one request, in bytes, from which a deletion is logged as a range and not key by key.
    pub bulk_delete_bytes: usize,
    /// The size of one read of rows or log entries, in bytes.
    pub page_bytes: usize,
    /// The interval at which a sequencer compacts and deletes old entries.
    pub maintenance_interval: Duration,
    /// The interval at which an idle watcher receives a progress notification, if it has requested them.
    pub progress_interval: Duration,
    /// Replaces the cluster setting `gc.ttl`. Only the simulator sets it, because its stores use a shorter TTL.
    pub gc_ttl: Option<Duration>,
}

impl EtcdConfig {
    /// Returns the thresholds for a keyspace that may use about `bytes` of memory, of `all_keyspaces_bytes`.
    #[must_use]
    pub const fn for_memory(bytes: usize, all_keyspaces_bytes: usize) -> Self {
        let quarter = bytes / 4;
        Self {
            all_keyspaces_bytes,
            log_bytes: quarter,
            cache_bytes: 2 * quarter,
            backlog_bytes: quarter,
            checkpoint_bytes: if quarter < 8 << 20 { quarter / 4 } else { 2 << 20 },
            checkpoint_interval: Duration::from_millis(500),
            bulk_delete_bytes: 1 << 20,
            page_bytes: 1 << 20,
            maintenance_interval: Duration::from_secs(10),
            progress_interval: Duration::from_secs(5),
            gc_ttl: None,
        }
    }
}

impl Default for EtcdConfig {
    fn default() -> Self {
        Self::for_memory(128 << 20, 1 << 30)
    }
}
