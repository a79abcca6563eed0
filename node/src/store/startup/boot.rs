//! Opens and validates a store's engines. These steps complete before the store sends any message
//! (docs/design/durability.md, "Startup").

use std::sync::Arc;

use bytes::Bytes;
use flotilla_range::liveness::RestoreError;
use flotilla_range::raftstore::boot::BootError;
use flotilla_range::recovery::{self, RecoveryError};
use flotilla_storage::engine::{Engine, EngineError};
use flotilla_storage::log::{LogBatch, LogFatal, LogOp, LogSeq, LogStore, MetaKey};
use flotilla_storage::os::open_files;
use flotilla_storage::os::reserve::Reserve;
use flotilla_storage::raft_log::{EngineLog, Tail};
use flotilla_storage::rocks::{PointReader, RocksEngine};
use flotilla_types::{RecordError, RecordReader, RecordWriter, StoreId};
use thiserror::Error;

use super::dir::{DirError, StoreDir};
use super::watch::DirWatch;
use crate::store::config::StoreConfig;
use crate::store::disk::{DiskMonitor, DiskState, default_reserve};

const VERSION: u8 = 1;

/// The reason why a store failed to start. The store has sent no messages.
#[derive(Debug, Error)]
pub enum StartError {
    /// The store directory is unusable.
    #[error(transparent)]
    Dir(#[from] DirError),
    /// The Raft log has lost batches that were synced.
    #[error(
        "{store} is fenced: its log ends at batch {found:?} although batch {synced:?} was synced, so it may have \
         lost votes and acknowledged writes; keep this directory"
    )]
    Fenced {
        /// The store's id.
        store: StoreId,
        /// The last batch found in the log.
        found: LogSeq,
        /// The last batch known to have been synced.
        synced: LogSeq,
    },
    /// The Raft log is corrupt, or the disk failed.
    #[error("{0}; keep this directory, and check the disk")]
    Log(LogFatal),
    /// The KV engine is corrupt, or the disk failed.
    #[error("{0}; keep this directory, and check the disk")]
    Engine(EngineError),
    /// The disk is full. Holds the path of the store directory.
    #[error("the disk that holds {0} is full; free some space and restart the node (no acknowledged write was lost)")]
    DiskFull(String),
    /// The records of the replicas are unreadable, or inconsistent with the Raft log.
    #[error("cannot load the replicas: {0}; keep this directory")]
    Inconsistent(#[from] BootError),
    /// A staged recovery plan cannot be applied, because it or a replica's state is corrupt.
    #[error("cannot apply the recovery plan: {0}; keep this directory, and plan a recovery that removes this node too")]
    Recovery(RecoveryError),
    /// A store liveness record is corrupt.
    #[error("{0}; keep this directory")]
    Liveness(#[from] RestoreError),
    /// A store-local record, such as the boot count, is corrupt.
    #[error("{0}; keep this directory")]
    Record(#[from] RecordError),
    /// A thread could not be spawned, the free disk space could not be read, or no file descriptor was left.
    #[error("{action}: {source}")]
    System {
        /// The operation that failed.
        action: &'static str,
        /// The operating system's error.
        source: std::io::Error,
    },
}

impl StartError {
    /// Returns the failed disk operation, if the cause is a disk fault.
    pub(crate) fn disk_fault(&self) -> Option<String> {
        match self {
            Self::Log(error) if self.exit_code() == 4 => Some(error.to_string()),
            Self::Engine(error) if self.exit_code() == 4 => Some(error.to_string()),
            _ => None,
        }
    }

    /// Returns whether the store's files are damaged, so that the node must be replaced.
    pub(crate) const fn is_damage(&self) -> bool {
        match self {
            Self::Dir(error) => error.is_damage(),
            Self::Recovery(_) => false,
            _ => self.exit_code() == 3,
        }
    }

    /// Returns the process exit code for this error.
    #[must_use]
    pub const fn exit_code(&self) -> i32 {
        match self {
            Self::Dir(_) | Self::Fenced { .. } | Self::Inconsistent(_) | Self::Liveness(_) | Self::Record(_) => 3,
            Self::Log(LogFatal::Damaged(_)) | Self::Recovery(_) => 3,
            Self::Engine(EngineError::Corrupt { .. } | EngineError::NeedsReopen(_)) => 3,
            Self::Log(_) | Self::Engine(_) => 4,
            Self::DiskFull(_) => 5,
            Self::System { .. } => 1,
        }
    }
}

/// Wraps an error of the Raft log or the engine as `disk_fault`, unless its cause is a lack of file descriptors.
fn or_open_files<E: ToString>(error: E, disk_fault: fn(E) -> StartError) -> StartError {
    let message = error.to_string();
    if !open_files::is_exhausted(&message) {
        return disk_fault(error);
    }
    StartError::System { action: "raise the limit on open files", source: std::io::Error::other(message) }
}

/// The opened and validated engines of a store.
pub(crate) struct Booted {
    pub(crate) engine: Arc<dyn Engine>,
    /// The same engine, for the work on its files.
    pub(crate) rocks: Arc<RocksEngine>,
    /// An engine reader for each raftstore thread.
    pub(crate) point_readers: Vec<PointReader>,
    pub(crate) log: Arc<dyn LogStore>,
    pub(crate) boot: u32,
    /// Sequence number of the last log batch that was recovered at startup.
    pub(crate) recovered: LogSeq,
    pub(crate) disk: DiskMonitor,
    pub(crate) watch: DirWatch,
}

/// Opens the log and the engine, verifies that they belong to this store, increments the boot count, and applies a
/// staged recovery plan.
pub(crate) fn open(dir: &StoreDir, config: &StoreConfig) -> Result<Booted, StartError> {
    let (disk, watch) = (disk_monitor(dir, config)?, DirWatch::new(dir.path())?);
    let full = || StartError::DiskFull(dir.path().display().to_string());
    let system = |source| StartError::System { action: "cannot read the free disk space", source };
    if disk.before_boot().map_err(system)? == DiskState::Full {
        return Err(full());
    }
    let log_error = |error| if error == LogFatal::DiskFull { full() } else { or_open_files(error, StartError::Log) };
    let engine_error =
        |error| if error == EngineError::DiskFull { full() } else { or_open_files(error, StartError::Engine) };
    let identity = dir.identity();
    // A small reserve implies little free space, which obsolete log files must not use up.
    let purge_bytes = disk.reserve_bytes.saturating_mul(8);
    let (log, tail) =
        EngineLog::open_with_purge_threshold(&dir.path().join("log"), identity.uuid, purge_bytes).map_err(log_error)?;
    if let Tail::Lost { found, synced } = tail {
        return Err(StartError::Fenced { store: identity.store, found, synced });
    }
    let engine = RocksEngine::open(&dir.path().join("kv"), config.engine).map_err(engine_error)?;
    dir.verify_identity(&engine, &log)?;
    // Delete snapshot files left behind by a crash.
    engine.discard_ssts("").map_err(engine_error)?;
    let recovered = log.seq();
    let boot = log.meta(MetaKey::Boot).map(|value| decode_boot(&value)).transpose()?.unwrap_or(0) + 1;
    // The boot count must be durable before the first message, because peers reject a count that is reused. This sync
    // also makes the recovered tail of the log durable.
    let op = LogOp::Meta { key: MetaKey::Boot, value: encode_boot(boot) };
    log.write(&LogBatch { ops: vec![op] }).map_err(log_error)?;
    recovery::rewrite(identity.store, &engine, &log).map_err(|error| match error {
        RecoveryError::Engine(error) => engine_error(error),
        RecoveryError::Log(error) => log_error(error),
        error => StartError::Recovery(error),
    })?;
    let engine = Arc::new(engine);
    let point_readers = (0..config.raftstore_threads).map(|_| engine.point_reader()).collect();
    Ok(Booted { point_readers, rocks: Arc::clone(&engine), engine, log: Arc::new(log), boot, recovered, disk, watch })
}

fn disk_monitor(dir: &StoreDir, config: &StoreConfig) -> Result<DiskMonitor, StartError> {
    let system = |source| StartError::System { action: "cannot read the free disk space", source };
    let reserve_bytes = match config.reserve_bytes {
        Some(bytes) => bytes,
        None => default_reserve(config.space.space(dir.path()).map_err(system)?.total),
    };
    Ok(DiskMonitor {
        dir: dir.path().to_owned(),
        reserve: Reserve::new(dir.path().join("reserve"), reserve_bytes),
        reserve_bytes,
        probe: Arc::clone(&config.space),
        latest: Arc::default(),
    })
}

fn encode_boot(boot: u32) -> Bytes {
    RecordWriter::new(VERSION).u32(boot).finish().into()
}

fn decode_boot(bytes: &[u8]) -> Result<u32, RecordError> {
    let mut record = RecordReader::new("boot counter", VERSION, bytes)?;
    let boot = record.u32()?;
    record.end()?;
    Ok(boot)
}
