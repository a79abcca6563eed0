//! Backup and restore (docs/design/backup.md). The design follows CockroachDB's backups with revision history.
//!
//! A *full* backup holds every key's value at one timestamp. An *incremental* backup holds every MVCC version since the
//! previous backup. A full backup and the incremental ones after it form a *chain*, which can be restored to any
//! timestamp that it covers.
//!
//! | module | responsibility |
//! |---|---|
//! | `service` | [`Backups`], the entry point |
//! | `create`, `restore`, `verify` | the three kinds of job; `payload` has their arguments |
//! | `continuous` | the job that writes the changes between backups every few seconds |
//! | `standby` | the record and the promotion of a cluster whose restore follows a continuous backup |
//! | `tasks` | the parts of a backup or a restore that any node runs, and their distribution over the nodes |
//! | `repair` | the job that repairs everything except SQL after a recovery from a lost quorum |
//! | `etcd` | what these jobs do differently for the keyspaces of the etcd API |
//! | `schedule` | periodic backups and their retention |
//! | `collection` | the files at one URL, and the merging of a chain into rows |
//! | `access` | the checks that a collection belongs to this cluster, and that all nodes see it |
//! | `encryption` | the key of a collection, and the encryption of one file |
//! | `loading` | the spans that a restore is writing, which a backup of that time holds only in part |
//! | `environment` | a node's services, and its limits on the memory and the rate of all jobs |
//! | `protection` | what a backup keeps from garbage collection |
//!
//! The crate does no I/O of its own and depends on no async runtime. It reaches the cluster through a
//! [`Router`](flotilla_kv::Router), files through a [`Storage`], other nodes through [`BackupPeers`], and SQL through
//! a [`SqlCatalog`], so the simulator runs the same code. Every `deadline` is an instant on
//! [`Clock::mono`](flotilla_kv::Clock::mono).

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod abandoned;
mod access;
mod collection;
mod continuous;
mod create;
mod encryption;
mod environment;
mod etcd;
mod loading;
mod payload;
mod peers;
mod protection;
mod repair;
mod restore;
mod schedule;
mod service;
mod sql;
mod standby;
mod storage;
mod tasks;
mod verify;

pub use collection::{BackupId, LogExtent, Manifest, is_collection_path, observe};
pub use encryption::{BackupKey, KeyId};
pub use environment::{BackupConfig, BackupServices};
pub use flotilla_types::BackupLocation;
pub use payload::{RestoreOptions, RestoreTarget};
pub use peers::BackupPeers;
pub use schedule::{Schedule, ScheduleOptions, Schedules, read as read_schedules};
pub use service::Backups;
pub use sql::{PrefixRewrite, SqlCatalog, SqlLayout, SqlPlan, SqlScope, SqlSource, TableName};
pub use standby::{PromoteOptions, Standby, StandbyState, read as read_standby};
pub use storage::{FileSizes, Observation, Storage, StorageError, StorageFuture, StorageProvider};

type Result<T> = std::result::Result<T, flotilla_system::SystemError>;
