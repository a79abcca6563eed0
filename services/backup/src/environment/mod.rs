//! The services and limits that all jobs of this crate use.

mod throttle;
mod workers;

use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_system::placement::PlacementHandle;
use flotilla_system::registry::Registry;
use flotilla_system::settings::{self, ClusterSettings};
use flotilla_system::{RangeIds, records};
use flotilla_types::budget::Budget;
use flotilla_types::{ClusterId, GcTtl, Key, NodeId, SplitExpiry, Timestamp};

use self::throttle::Throttle;
use self::workers::WORKER_BYTES;
pub(crate) use self::workers::{WorkerPool, Workers};
use crate::{BackupPeers, Result, SqlCatalog, StorageProvider};

/// Time limit for one step of a job. The job runner repeats a job from its checkpoint after a timeout.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// The sizes and intervals of jobs. Operators use the cluster settings `backup.*` instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupConfig {
    /// The size before compression at which a data file ends, in bytes.
    pub file_bytes: usize,
    /// The size of one scan response in a backup, and of one write in a restore, in bytes.
    pub batch_bytes: usize,
    /// How often a job stores its progress and rereads the settings.
    pub checkpoint_interval: Duration,
    /// How long a restore's splits are kept from merges. They need it only until their ranges are offline.
    pub split_lifetime: Duration,
    /// The number of files or spans that all jobs of the node work on at a time. Must not be zero.
    pub workers: usize,
    /// The memory for the file indexes, SQL catalogs and session keys of all restores of the node, in bytes.
    pub metadata_bytes: usize,
    /// The number of segments of a continuous backup that are merged into one. At least 2.
    pub merged_segments: usize,
    /// The minimum time for which a segment is kept if it was merged, so that its readers need not start again.
    pub segment_lifetime: Duration,
    /// How often a continuous backup moves its protection, which sends a request to every range.
    pub protect_interval: Duration,
}

impl BackupConfig {
    /// Returns the configuration for jobs whose workers may hold about `bytes` together, and whose metadata as much
    /// again. They get at least one worker.
    #[must_use]
    pub fn within_memory(bytes: usize) -> Self {
        Self {
            file_bytes: 4 << 20,
            batch_bytes: 256 << 10,
            checkpoint_interval: Duration::from_secs(2),
            split_lifetime: Duration::from_secs(600),
            workers: (bytes / WORKER_BYTES).max(1),
            metadata_bytes: bytes,
            merged_segments: 16,
            segment_lifetime: Duration::from_secs(600),
            // Half of the lowest `gc.ttl`, so that the protection holds back nothing while the backup keeps up.
            protect_interval: GcTtl::MIN / 2,
        }
    }
}

/// What a node provides to its backups and restores.
pub struct BackupServices {
    /// Opens the directories and buckets that hold backups.
    pub storage: Arc<dyn StorageProvider>,
    /// Reaches the other nodes.
    pub peers: Arc<dyn BackupPeers>,
    /// Creates the SQL objects of a restore.
    pub sql: Arc<dyn SqlCatalog>,
    /// Scatters ranges while this node runs the placement driver. `None` in a simulated cluster that has no driver.
    pub placement: Option<PlacementHandle>,
}

/// One node's access to the cluster and to the storage of backups.
pub(crate) struct Environment {
    pub(crate) router: Router,
    pub(crate) cluster: String,
    pub(crate) node: NodeId,
    pub(crate) storage: Arc<dyn StorageProvider>,
    pub(crate) peers: Arc<dyn BackupPeers>,
    pub(crate) sql: Arc<dyn SqlCatalog>,
    pub(crate) placement: Option<PlacementHandle>,
    range_ids: RangeIds,
    pub(crate) config: BackupConfig,
    pub(crate) workers: WorkerPool,
    throttle: Throttle,
    /// Has the limit [`BackupConfig::metadata_bytes`].
    pub(crate) metadata: Budget,
}

impl Environment {
    pub(crate) fn new(
        router: Router,
        cluster: ClusterId,
        node: NodeId,
        services: BackupServices,
        config: BackupConfig,
    ) -> Self {
        let BackupServices { storage, peers, sql, placement } = services;
        let (cluster, range_ids, throttle) = (cluster.to_string(), RangeIds::default(), Throttle::default());
        let workers = WorkerPool::new(config.workers, router.memory());
        let metadata = router.memory().child("restore_metadata", config.metadata_bytes);
        Self { router, cluster, node, storage, peers, sql, placement, range_ids, config, workers, throttle, metadata }
    }

    /// Reads the cluster settings, and applies them to [`Self::pause`].
    pub(crate) async fn reload_settings(&self) -> Result<ClusterSettings> {
        let settings = settings::read(&self.router, self.deadline()).await?;
        self.throttle.configure(settings);
        Ok(settings)
    }

    /// Returns the cluster version for a manifest. Other nodes may have written the formats of a version of which this
    /// one has not heard yet.
    pub(crate) async fn cluster_version(&self) -> Result<u32> {
        let active = Registry::read(&self.router, self.deadline()).await?.versions.active;
        Ok(self.router.cluster_version().max(active).0)
    }

    /// Pauses a worker for `bytes` of data, which took `read_time` to read from the cluster.
    pub(crate) async fn pause(&self, bytes: usize, read_time: Duration) {
        self.router.clock().sleep(self.throttle.pause(bytes, read_time, self.mono())).await;
    }

    /// Makes a range start at `key`, for a restore.
    pub(crate) async fn split(&self, key: &Key) -> Result<()> {
        let right = self.range_ids.next(&self.router, self.deadline()).await?;
        let expiry = SplitExpiry::after(self.now(), self.config.split_lifetime);
        Ok(self.router.split_until(&key.detached(), right, expiry, self.deadline()).await.map(drop)?)
    }

    pub(crate) fn mono(&self) -> Duration {
        self.router.clock().mono()
    }

    pub(crate) fn now(&self) -> Timestamp {
        Timestamp::from_wall(records::now(&self.router))
    }

    /// Returns the deadline for a step that starts now.
    pub(crate) fn deadline(&self) -> Duration {
        self.mono() + STEP_TIMEOUT
    }

    /// Returns a function that returns `true` at most once per checkpoint interval.
    pub(crate) fn checkpoint_timer(&self) -> impl FnMut() -> bool + Send {
        let mut last = self.mono();
        move || {
            let is_due = self.mono() >= last + self.config.checkpoint_interval;
            if is_due {
                last = self.mono();
            }
            is_due
        }
    }
}
