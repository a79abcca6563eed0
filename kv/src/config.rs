//! The configuration of the router, of transactions and of watches.

use std::time::Duration;

use flotilla_types::SafetySwitches;
use flotilla_types::budget::MemoryTotal;

/// Router configuration. The defaults suit a cluster that spans several datacenters.
#[derive(Debug, Clone)]
pub struct RouterConfig {
    /// How long to wait for one replica before trying the next. Doubles after each unanswered attempt of a request, up
    /// to four times this value. It also grows on a slow store, and after attempts that could not start in time. A
    /// short deadline reduces it. It restarts while a transfer makes progress.
    pub attempt_timeout: Duration,
    /// The attempt timeout for admin commands, which may have to wait for a Raft snapshot.
    pub admin_timeout: Duration,
    /// The initial backoff after all replicas of a range have been tried. Doubles up to `backoff_max`.
    pub backoff_min: Duration,
    /// The maximum backoff. It must be shorter than the time for which a successor holds requests before a failover
    /// (docs/design/leases.md, 8.7), and otherwise bounds the delay in discovering a new leader.
    pub backoff_max: Duration,
    /// How long to keep retrying a range that reports itself unavailable. Should be longer than an election.
    pub unavailable_timeout: Duration,
    /// Local limits replace clock polls if the round trip to a store in another datacenter is at least this long.
    pub wan_round_trip: Duration,
    /// Seed for the backoff jitter and the instance part of request ids. Must be unique across all nodes and restarts.
    pub seed: u64,
    /// Transaction limits and optimisations.
    pub txn: TxnConfig,
    /// Limits on watches.
    pub watch: WatchConfig,
    /// The parent of the memory budgets of the router, and of the services that use it.
    pub memory: MemoryTotal,
    /// The protections that a test has turned off.
    pub safety: SafetySwitches,
}

impl Default for RouterConfig {
    fn default() -> Self {
        Self {
            attempt_timeout: Duration::from_millis(1500),
            admin_timeout: Duration::from_secs(5),
            backoff_min: Duration::from_millis(10),
            backoff_max: Duration::from_millis(200),
            unavailable_timeout: Duration::from_secs(8),
            // Most statements would end before such a poll.
            wan_round_trip: Duration::from_millis(20),
            seed: 0,
            txn: TxnConfig::default(),
            watch: WatchConfig::default(),
            memory: MemoryTotal::default(),
            safety: SafetySwitches::default(),
        }
    }
}

/// Per-node transaction limits, and switches that let tests disable individual optimisations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TxnConfig {
    /// Maximum bytes of keys and values that a transaction may write or lock.
    pub bytes_max: usize,
    /// Memory up to which a transaction knows each of its locks, in bytes. Above it, they are condensed into spans.
    pub exact_locks_bytes_max: usize,
    /// Maximum age of a transaction. Its snapshot must stay above the GC threshold, and its locks block others and GC.
    pub age_max: Duration,
    /// Locks per second that this gateway resolves in the background for large transactions. The first few hundred
    /// locks of each transaction are exempt.
    pub resolved_per_second: u32,
    /// Maximum memory of one transaction's write buffer, in bytes. Zero turns buffering off. A statement may have four
    /// times as much in flight.
    pub buffer_bytes_max: usize,
    /// Maximum memory of all write buffers of this gateway, in bytes. Further writes are sent at once.
    pub buffer_memory_max: usize,
    /// Maximum memory for the locked keys of all transactions that are charged to a user, in bytes.
    pub lock_memory_max: usize,
    /// Maximum memory for the spans that those transactions have read, in bytes.
    pub read_memory_max: usize,
    /// Whether a transaction within one range commits with a single write (one-phase commit).
    pub one_phase: bool,
    /// Whether the transaction record may be staged concurrently with the writes (parallel commit).
    pub parallel_commit: bool,
    /// Whether the commit request itself resolves the locks in the range of the transaction record.
    pub local_commit: bool,
}

impl Default for TxnConfig {
    fn default() -> Self {
        Self {
            bytes_max: 64 << 30,
            exact_locks_bytes_max: 8 << 20,
            age_max: Duration::from_secs(3600),
            // Readers and watches wait for the resolution of a commit, so it must not take longer than the writes did.
            resolved_per_second: 200_000,
            buffer_bytes_max: 1 << 20,
            buffer_memory_max: 64 << 20,
            lock_memory_max: 512 << 20,
            read_memory_max: 128 << 20,
            one_phase: true,
            parallel_commit: true,
            local_commit: true,
        }
    }
}

/// The limits on the watches of one gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WatchConfig {
    /// Maximum number of open watches.
    pub watchers_max: usize,
    /// Maximum memory for buffered changes, in bytes. One half holds recent changes, and the other half holds the
    /// changes that watchers have read from storage. One span or watcher gets at most a quarter of its half.
    pub memory_max: usize,
    /// The size at which a batch ends, in bytes. Its last change may exceed this.
    pub batch_bytes: usize,
}

impl Default for WatchConfig {
    fn default() -> Self {
        Self { watchers_max: 65_536, memory_max: 128 << 20, batch_bytes: 1 << 20 }
    }
}
