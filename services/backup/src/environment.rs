//! The services and limits that all jobs of this crate use.

use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::Router;
use flotilla_system::RangeIds;
use flotilla_types::NodeId;
use flotilla_types::budget::Budget;

use crate::workers::WorkerPool;
use crate::{SqlCatalog, StorageProvider};

/// Time limit for one step of a job. The job runner repeats a job from its checkpoint after a timeout.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// An estimate of a worker's memory: a file in its several encodings, or the files and rows that a restore merges.
const WORKER_BYTES: usize = 32 << 20;

/// The sizes and intervals of jobs. Operators use the cluster settings `backup.*` instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupConfig {
    /// The size before compression at which a data file ends, in bytes.
    pub file_bytes: usize,
    /// The size of one scan response in a backup, and of one write in a restore, in bytes.
    pub batch_bytes: usize,
    /// How often a job stores its progress and rereads the settings.
    pub checkpoint_interval: Duration,
    /// The number of files or spans that all jobs of the node work on at a time. Must not be zero.
    pub workers: usize,
    /// The memory for the file indexes, SQL catalogs and session keys of all restores of the node, in bytes.
    pub metadata_bytes: usize,
}

impl BackupConfig {
    /// Returns the configuration for jobs whose workers may hold about `bytes` together, and whose metadata as much
    /// again. They get at least one worker.
    #[must_use]
    pub fn within_memory(bytes: usize) -> Self {
        let workers = (bytes / WORKER_BYTES).max(1);
        let checkpoint_interval = Duration::from_secs(2);
        Self { file_bytes: 4 << 20, batch_bytes: 256 << 10, checkpoint_interval, workers, metadata_bytes: bytes }
    }
}

/// One node's access to the cluster and to the storage of backups.
pub(crate) struct Environment {
    pub(crate) router: Router,
    pub(crate) cluster: String,
    pub(crate) node: NodeId,
    pub(crate) storage: Arc<dyn StorageProvider>,
    pub(crate) sql: Arc<dyn SqlCatalog>,
    pub(crate) range_ids: RangeIds,
    pub(crate) config: BackupConfig,
    pub(crate) workers: WorkerPool,
    /// Has the limit [`BackupConfig::metadata_bytes`].
    pub(crate) metadata: Budget,
}

impl Environment {
    pub(crate) fn mono(&self) -> Duration {
        self.router.clock().mono()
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
