//! The memory budget of a process, and its division among the components that hold memory.
//!
//! The budget has three parts, which add up to it (docs/design/adr/0110-one-memory-total.md):
//!
//! - **Fixed shares** for storage, replication, commits and watches. No other work can take them.
//! - The **shared total** for the work of clients and jobs. Each kind of work has a limit, which is a child of this
//!   [`MemoryTotal`]. The limits add up to more than the total, so that an idle kind leaves its memory to the others.
//! - **Headroom** for what no limit covers: the program, thread stacks, the allocator's free pages, compactions,
//!   snapshots in transit, the first workers of backups, and the state of replicas, connections and streams.
//!
//! If the process nears its budget nevertheless, the watchdog in `run` cancels the largest consumers.

use std::fmt;
use std::path::{Path, PathBuf};

use bytesize::ByteSize;
use clap::Args;
use flotilla_types::budget::{Budget, ChildUsage, MemoryTotal};
use procfs::ProcessCGroup;
use procfs::process::Process;
use thiserror::Error;

const MIB: usize = 1 << 20;
const NODE_BUDGET_MIN: usize = 256 * MIB;
const GATEWAY_BUDGET_MIN: usize = 64 * MIB;
/// RocksDB needs space for its index blocks and a working set of data blocks.
const CACHE_MIN: usize = 8 * MIB;
/// The headroom is at least an eighth of the budget, or this much if that is less.
const HEADROOM_AMPLE: usize = 256 * MIB;
/// The shared total with which one user can write and read the largest rows. Each layer holds a copy of them.
const SHARED_AMPLE: usize = 96 * MIB;
/// The limit at which one user's function can hold three copies of the largest SQL value while it builds its result.
const SQL_TEMPORARIES_MIN: usize = 64 * MIB;
/// Queues to peers are bounded one by one, and fill up only while a peer is slow. The budget covers this many full
/// ones, as for both followers of a range.
const FULL_PEER_QUEUES: usize = 2;

/// The options that size the memory of a node or a gateway.
#[derive(Debug, Clone, Args)]
pub struct MemoryArgs {
    /// Memory budget of the whole process, from which the sizes of all caches and queues are derived. Default: the
    /// memory limit of the container or cgroup, or else the machine's memory.
    #[arg(long, env = "FLOTILLA_MEMORY", value_name = "SIZE", help_heading = "Memory")]
    pub memory: Option<ByteSize>,
    /// Maximum memory held by requests that execute, and again by requests and responses in transit. Further requests
    /// wait or are rejected with a retryable error. Default: 1/16 of --memory on a node and 1/8 on a gateway, at most
    /// 256MiB.
    #[arg(long, env = "FLOTILLA_REQUEST_MEMORY", value_name = "SIZE", help_heading = "Memory")]
    pub request_memory: Option<ByteSize>,
    /// Maximum memory held by all SQL statements, for sorts, joins, aggregates and pending writes. Rows that do not
    /// fit are spilled to disk. Default: 1/16 of --memory.
    #[arg(long, env = "FLOTILLA_SQL_MEMORY", value_name = "SIZE", help_heading = "Memory")]
    pub sql_memory: Option<ByteSize>,
}

/// The reason why the memory options cannot be satisfied.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum MemoryError {
    /// The budget is too small to run in.
    #[error(
        "the memory budget of {} is too small: at least {} is needed; raise --memory or the container's memory limit",
        size(*.budget), size(*.minimum)
    )]
    TooSmall {
        /// The budget, in bytes.
        budget: usize,
        /// The smallest possible budget, in bytes.
        minimum: usize,
    },
    /// The process would be killed before it reached its budget.
    #[error(
        "--memory {} exceeds the {} that the machine or the container provides; lower or omit the option",
        size(*.budget), size(*.available)
    )]
    Unavailable {
        /// The budget, in bytes.
        budget: usize,
        /// The memory of the machine, or the cgroup limit if that is lower, in bytes.
        available: usize,
    },
    /// The explicit sizes leave too little headroom.
    #[error(
        "the caches and queues need {} and the rest of the process at least {}, which exceeds the memory budget of {}; \
         lower --cache, --request-memory or --sql-memory, or raise --memory",
        size(*.assigned), size(*.headroom), size(*.budget)
    )]
    Exceeded {
        /// The sum of all shares, in bytes.
        assigned: usize,
        /// The smallest allowed headroom, in bytes.
        headroom: usize,
        /// The budget, in bytes.
        budget: usize,
    },
    /// The block cache is too small.
    #[error("--cache {} is out of range: it must be at least {}", size(*.0), size(CACHE_MIN))]
    Cache(usize),
}

/// A memory budget with its fixed shares and limits, in bytes. Those of the store and of jobs are zero on a gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryBudget {
    /// The budget of the whole process.
    pub total: usize,
    /// RocksDB's block cache, which also holds the index and filter blocks.
    pub block_cache: usize,
    /// RocksDB's memtables.
    pub memtables: usize,
    /// The Raft entry caches of all replicas.
    pub entry_cache: usize,
    /// The requests and messages that wait for the raftstore.
    pub mailbox: usize,
    /// The results of the read pool that wait for the raftstore.
    pub read_results: usize,
    /// The locks that leaders keep only in memory.
    pub unreplicated_locks: usize,
    /// The changes that the store has queued for the watches of gateways.
    pub feeds: usize,
    /// The spans in which open transactions have written to watched ranges.
    pub watched_intents: usize,
    /// The reserve for the range requests of open transactions.
    pub commits: usize,
    /// The clients' requests that are being executed. Requests and responses in transit may hold as much again.
    pub requests: usize,
    /// The writes that open transactions buffer until their commits.
    pub write_buffers: usize,
    /// The keys that open transactions have locked.
    pub lock_keys: usize,
    /// The spans that open transactions have read.
    pub read_spans: usize,
    /// The workers of backups and restores. The metadata of restores may hold as much again.
    pub backups: usize,
    /// The rows that SQL statements and portals hold.
    pub sql: usize,
    /// The changes that are buffered for watches.
    pub watches: usize,
    /// One send queue or response queue to one peer.
    pub peer_queue: usize,
}

impl MemoryArgs {
    /// Returns the budget of a node. `cache` overrides the size of the block cache.
    ///
    /// # Errors
    /// See [`MemoryError`].
    pub fn node_budget(&self, cache: Option<ByteSize>) -> Result<MemoryBudget, MemoryError> {
        self.node_budget_within(cache, available())
    }

    /// Returns the budget of a gateway.
    ///
    /// # Errors
    /// See [`MemoryError`].
    pub fn gateway_budget(&self) -> Result<MemoryBudget, MemoryError> {
        self.with_overrides(MemoryBudget::for_gateway(self.total(GATEWAY_BUDGET_MIN, available())?))
    }

    /// Limits the budget to `limit`, unless `--memory` was given.
    pub(super) fn limit_default(&mut self, limit: ByteSize) {
        self.memory.get_or_insert_with(|| limit.min(ByteSize(available() as u64)));
    }

    fn node_budget_within(&self, cache: Option<ByteSize>, available: usize) -> Result<MemoryBudget, MemoryError> {
        let derived = MemoryBudget::for_node(self.total(NODE_BUDGET_MIN, available)?);
        let block_cache = cache.map_or(derived.block_cache, bytes);
        if block_cache < CACHE_MIN {
            return Err(MemoryError::Cache(block_cache));
        }
        self.with_overrides(MemoryBudget { block_cache, ..derived })
    }

    fn total(&self, minimum: usize, available: usize) -> Result<usize, MemoryError> {
        match self.memory.map_or(available, bytes) {
            budget if budget < minimum => Err(MemoryError::TooSmall { budget, minimum }),
            budget if budget > available => Err(MemoryError::Unavailable { budget, available }),
            budget => Ok(budget),
        }
    }

    fn with_overrides(&self, derived: MemoryBudget) -> Result<MemoryBudget, MemoryError> {
        let requests = self.request_memory.map_or(derived.requests, bytes);
        let budget = MemoryBudget { requests, sql: self.sql_memory.map_or(derived.sql, bytes), ..derived };
        // The further half is for the limits that no option sets.
        let headroom = budget.headroom_min() / 2 * 3;
        let assigned = budget.fixed().saturating_add(budget.configurable());
        if assigned > budget.total - headroom {
            return Err(MemoryError::Exceeded { assigned, headroom, budget: budget.total });
        }
        Ok(budget)
    }
}

impl MemoryBudget {
    /// Divides `total` bytes among the components of a node.
    #[must_use]
    pub fn for_node(total: usize) -> Self {
        Self {
            total,
            // The fraction is small because the page cache holds the same data compressed, and because the machine may
            // run other programs, or several nodes.
            block_cache: total / 8,
            // A large machine has several raftstore threads, which fill more memtables during one flush.
            memtables: (total / 8).min((total / 64).clamp(384 * MIB, 1536 * MIB)),
            entry_cache: (total / 16).min(256 * MIB),
            mailbox: (total / 16).min(160 * MIB),
            read_results: (total / 64).min(64 * MIB),
            unreplicated_locks: (total / 64).min(64 * MIB),
            feeds: (total / 32).min(64 * MIB),
            watched_intents: (total / 64).min(32 * MIB),
            commits: (total / 128).min(32 * MIB),
            requests: (total / 16).min(256 * MIB),
            write_buffers: (total / 64).min(64 * MIB),
            lock_keys: total / 8,
            read_spans: total / 32,
            backups: total / 8,
            sql: total / 16,
            watches: (total / 64).min(64 * MIB),
            // A queue that is smaller than the writes in flight drops Raft messages under ordinary load.
            peer_queue: (total / 16).min(64 * MIB),
        }
    }

    /// Divides `total` bytes among the components of a gateway.
    #[must_use]
    pub fn for_gateway(total: usize) -> Self {
        let requests = (total / 8).min(256 * MIB);
        Self {
            block_cache: 0,
            memtables: 0,
            entry_cache: 0,
            mailbox: 0,
            read_results: 0,
            unreplicated_locks: 0,
            feeds: 0,
            watched_intents: 0,
            commits: 0,
            backups: 0,
            requests,
            ..Self::for_node(total)
        }
    }

    /// Returns the size of the total on which the work of clients and jobs draws.
    #[must_use]
    pub fn shared(&self) -> usize {
        let rest = self.total.saturating_sub(self.fixed());
        let wanted = (rest / 8 * 5).max(SHARED_AMPLE).max(Budget::limit_for(self.configurable()));
        wanted.min(rest.saturating_sub(self.headroom_min()))
    }

    /// Returns the limit for what SQL statements allocate without a reservation.
    #[must_use]
    pub const fn sql_temporaries(&self) -> usize {
        if self.sql < SQL_TEMPORARIES_MIN { SQL_TEMPORARIES_MIN } else { self.sql }
    }

    /// Returns the limit for the copies of SQL rows of 1 MiB or more.
    #[must_use]
    pub const fn sql_large_rows(&self) -> usize {
        self.sql.saturating_mul(2)
    }

    /// Returns the limit for range requests, and again for their results. They come from gRPC requests and from SQL.
    #[must_use]
    pub const fn range_messages(&self) -> usize {
        self.requests.saturating_add(self.sql)
    }

    /// Returns the limit for all etcd keyspaces together. The share of a single one covers [`Self::etcd_keyspace`].
    #[must_use]
    pub fn etcd_keyspaces(&self) -> usize {
        Budget::limit_for(self.etcd_keyspace().max(self.total / 16))
    }

    /// Returns the limit for one etcd keyspace that has a port or its sequencer in this process.
    #[must_use]
    pub fn etcd_keyspace(&self) -> usize {
        (self.total / 16).clamp(16 * MIB, 256 * MIB)
    }

    /// Logs the shares, and exports them as `flotilla_memory_budget_bytes`.
    pub fn publish(&self) {
        tracing::info!("memory budget: {self}");
        for (component, share) in self.components() {
            metrics::gauge!("flotilla_memory_budget_bytes", "component" => component).set(share as f64);
        }
    }

    /// Returns the name and size of each part that is not zero. They add up to `total`.
    fn components(&self) -> impl Iterator<Item = (&'static str, usize)> {
        let rest = [("shared", self.shared()), ("headroom", self.headroom())];
        self.fixed_shares().into_iter().chain(rest).filter(|(_, share)| *share > 0)
    }

    const fn fixed_shares(&self) -> [(&'static str, usize); 11] {
        [
            ("block_cache", self.block_cache),
            ("memtables", self.memtables),
            ("entry_cache", self.entry_cache),
            ("mailbox", self.mailbox),
            ("read_results", self.read_results),
            ("unreplicated_locks", self.unreplicated_locks),
            ("commits", self.commits),
            ("feeds", self.feeds),
            ("watched_intents", self.watched_intents),
            ("watches", self.watches),
            ("peer_queues", self.peer_queue * FULL_PEER_QUEUES),
        ]
    }

    fn fixed(&self) -> usize {
        self.fixed_shares().iter().fold(0, |sum, (_, share)| sum.saturating_add(*share))
    }

    /// Returns the sum of the limits that options set. The shared total holds all of them at once.
    const fn configurable(&self) -> usize {
        self.requests.saturating_mul(2).saturating_add(self.sql)
    }

    fn headroom_min(&self) -> usize {
        (self.total / 8).min(HEADROOM_AMPLE)
    }

    fn headroom(&self) -> usize {
        self.total.saturating_sub(self.fixed()) - self.shared()
    }
}

/// Exports the limit and the usage of the shared total and of each of its children.
pub(crate) fn publish_memory_usage(total: &MemoryTotal) {
    let shared = ChildUsage { name: "shared", limit: total.limit(), used: total.used() };
    for ChildUsage { name, limit, used } in total.children().into_iter().chain([shared]) {
        metrics::gauge!("flotilla_memory_limit_bytes", "component" => name).set(limit as f64);
        metrics::gauge!("flotilla_memory_reserved_bytes", "component" => name).set(used as f64);
    }
}

impl fmt::Display for MemoryBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shares: Vec<_> = self.components().map(|(name, share)| format!("{name} {}", size(share))).collect();
        write!(f, "{} ({})", size(self.total), shares.join(", "))
    }
}

/// Converts a size to bytes, saturating.
pub(super) fn bytes(size: ByteSize) -> usize {
    usize::try_from(size.as_u64()).unwrap_or(usize::MAX)
}

const fn size(bytes: usize) -> ByteSize {
    ByteSize(bytes as u64)
}

/// Returns the machine's memory, or the lowest limit of this process's cgroups if that is lower, in bytes.
fn available() -> usize {
    let machine = rustix::system::sysinfo();
    let machine = u64::from(machine.mem_unit).saturating_mul(machine.totalram);
    let groups = Process::myself().and_then(|process| process.cgroups()).map_or_else(|_| Vec::new(), |groups| groups.0);
    // Without a limit, the file contains "max" (cgroup v2), which does not parse, or a huge number (cgroup v1).
    let limits = limit_files(&groups).filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok());
    bytes(ByteSize(limits.fold(machine, u64::min)))
}

/// Returns the files that may hold a memory limit for a process in `groups`: the file of each cgroup and of all its
/// ancestors (cgroups(7)). The root is included because a container may see the host's path for its cgroup while that
/// cgroup is mounted at the root.
fn limit_files(groups: &[ProcessCGroup]) -> impl Iterator<Item = PathBuf> {
    let files = |group: &ProcessCGroup| {
        let (root, file) = match &group.controllers[..] {
            [] => ("/sys/fs/cgroup", "memory.max"),
            [controller] if controller == "memory" => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => return None,
        };
        let ancestors = Path::new(group.pathname.trim_start_matches('/')).ancestors();
        Some(ancestors.map(|path| Path::new(root).join(path).join(file)).collect::<Vec<_>>())
    };
    groups.iter().filter_map(files).flatten()
}

#[cfg(test)]
mod tests {
    use procfs::{FromBufRead, ProcessCGroups};

    use super::*;

    /// Returns the budget for `--memory`, `--cache` and `--request-memory` under a limit. All sizes are in MiB.
    fn budget(limit: usize, [memory, cache, requests]: [Option<u64>; 3]) -> Result<MemoryBudget, MemoryError> {
        let args = MemoryArgs {
            memory: memory.map(ByteSize::mib),
            request_memory: requests.map(ByteSize::mib),
            sql_memory: None,
        };
        args.node_budget_within(cache.map(ByteSize::mib), limit * MIB)
    }

    #[test]
    fn a_function_can_build_the_largest_value_on_the_smallest_node() {
        let budget = MemoryBudget::for_node(NODE_BUDGET_MIN);
        let temporaries = MemoryTotal::new(budget.shared()).child("sql_temporaries", budget.sql_temporaries());
        let user = flotilla_types::budget::Consumer::user("ann", false);
        assert!(temporaries.share(&user).try_reserve(2 * 16 * MIB).is_ok(), "{budget}");
    }

    #[test]
    fn shares_follow_the_limit_and_add_up_to_it() {
        let mebibytes = |limit| -> Vec<_> {
            budget(limit, [None; 3]).unwrap().components().map(|(_, share)| share / MIB).collect()
        };
        assert_eq!(mebibytes(256), [32, 32, 16, 16, 4, 4, 2, 8, 4, 4, 32, 70, 32]);
        assert_eq!(mebibytes(1024), [128, 128, 64, 64, 16, 16, 8, 32, 16, 16, 128, 256, 152]);
        assert_eq!(mebibytes(65_536), [8192, 1024, 256, 160, 64, 64, 32, 64, 32, 64, 128, 34_660, 20_796]);
        assert_eq!(budget(65_536, [Some(512), None, None]), budget(512, [None; 3]));
        assert_eq!(MemoryBudget::for_gateway(GATEWAY_BUDGET_MIN).shared(), 47 * MIB);
        for total in (GATEWAY_BUDGET_MIN..100_000 * MIB).step_by(7 * MIB + 1) {
            for budget in [MemoryBudget::for_gateway(total), MemoryBudget::for_node(total.max(NODE_BUDGET_MIN))] {
                assert_eq!(budget.components().map(|(_, share)| share).sum::<usize>(), budget.total);
                assert!(budget.headroom() >= budget.total / 8 && budget.shared() >= budget.configurable(), "{budget}");
            }
        }
    }

    #[test]
    fn small_processes_hold_the_largest_rows() {
        for budget in [MemoryBudget::for_node(512 * MIB), MemoryBudget::for_gateway(256 * MIB)] {
            assert!(budget.shared() / 6 * 5 >= SHARED_AMPLE, "{budget}");
        }
    }

    #[test]
    fn the_largest_cache_that_0_1_accepts_is_still_valid() {
        for total in (256..20_000).step_by(64) {
            let it = MemoryBudget::for_node(total * MIB);
            let store = it.memtables + it.entry_cache + it.mailbox + it.read_results + 2 * it.peer_queue;
            let clients = 2 * it.requests + it.write_buffers + it.sql + it.watches;
            let cache = total - (store + clients) / MIB - (total / 4).min(512);
            let budget = budget(total, [None, Some(cache as u64), None]).unwrap();
            assert!(budget.shared() >= clients, "{budget}");
        }
    }

    #[test]
    fn explicit_sizes_override_shares_within_the_budget() {
        let fits = budget(512, [None, Some(68), Some(34)]).unwrap();
        assert_eq!((fits.block_cache, fits.requests), (68 * MIB, 34 * MIB));
        assert!(budget(65_536, [None, Some(56_000), None]).is_ok());
        assert!(matches!(budget(512, [None, Some(256), None]), Err(MemoryError::Exceeded { .. })));
        assert!(matches!(budget(512, [None, None, Some(1 << 30)]), Err(MemoryError::Exceeded { .. })));
        assert!(matches!(budget(128, [None; 3]), Err(MemoryError::TooSmall { .. })));
        assert!(matches!(budget(512, [Some(1024), None, None]), Err(MemoryError::Unavailable { .. })));
        assert_eq!(budget(512, [None, Some(1), None]), Err(MemoryError::Cache(MIB)));
    }

    #[test]
    fn memory_limits_of_ancestor_cgroups_apply() {
        let files = |text: &str| {
            let groups = ProcessCGroups::from_buf_read(text.as_bytes()).unwrap();
            limit_files(&groups.0).map(|file| file.display().to_string()).collect::<Vec<_>>()
        };
        let unified = [
            "/sys/fs/cgroup/a.slice/b.service/memory.max",
            "/sys/fs/cgroup/a.slice/memory.max",
            "/sys/fs/cgroup/memory.max",
        ];
        assert_eq!(files("0::/a.slice/b.service\n"), unified);
        let legacy = ["/sys/fs/cgroup/memory/a/memory.limit_in_bytes", "/sys/fs/cgroup/memory/memory.limit_in_bytes"];
        assert_eq!(files("5:memory:/a\n4:cpu,cpuacct:/a\n"), legacy);
        assert!(files("").is_empty());
    }
}
