//! Fatal failures. A failed write is never retried: the process exits and recovers from disk on the next start
//! (docs/design/durability.md).

use std::fmt;
use std::os::unix::process::CommandExt as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Once};

use flotilla_storage::engine::EngineError;
use flotilla_storage::log::LogFatal;
use flotilla_storage::os::{exit, open_files};
use thiserror::Error;

use super::fault_marker::{FaultMarkers, WRITE_TIMEOUT};
use crate::stderr;

/// A failure after which the process must exit.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Failure {
    /// A write or sync of the Raft log failed. Exit code 4.
    #[error("{0}; check the disk before restarting this node")]
    Log(LogFatal),
    /// A write, flush or read of the KV engine failed. Exit code 4.
    #[error("{0}; check the disk before restarting this node")]
    Engine(EngineError),
    /// The store directory is gone, was replaced, or is on a file system that has failed. Exit code 4.
    #[error("the store directory can no longer be used: {0}; check the disk before restarting this node")]
    Directory(String),
    /// A file is damaged, and the store cannot go on with it. Exit code 3. Nothing that was written is in doubt, so a
    /// restart is as safe as after a crash.
    #[error("{0}")]
    Damaged(String),
    /// A compaction has met a damaged file. The process restarts itself, and then runs without compactions.
    #[error("a compaction has found a damaged file ({0}); restarting without compactions")]
    NeedsRestart(String),
    /// The disk is full. Exit code 5.
    #[error("the disk is full; free some space and restart the node (no acknowledged write was lost)")]
    DiskFull,
    /// The process or the system has no file descriptor left. The disk is not at fault. Exit code 1.
    #[error("{0}; the disk is not at fault: raise the limit on open files (`ulimit -n`, fs.file-max) and restart")]
    OpenFiles(String),
    /// The clock disagreed with a majority of peers for too long. Exit code 6.
    #[error("the clock has disagreed with a majority of peers for ten minutes ({0}); correct it and restart the node")]
    Clock(String),
    /// A store thread panicked. Exit code 1: the disk is not suspect, so a restart is as safe as after a crash.
    #[error("thread '{thread}' panicked; this is a bug, please report it: {message}")]
    Panic {
        /// The thread's name.
        thread: &'static str,
        /// The panic message.
        message: String,
    },
}

impl Failure {
    /// Returns the failed disk operation, if the failure is a disk fault. A full disk is none, because it loses
    /// nothing, and the next start checks the free space.
    fn disk_fault(&self) -> Option<String> {
        match self {
            Self::Log(error) => Some(error.to_string()),
            Self::Engine(error) => Some(error.to_string()),
            Self::Directory(cause) => Some(cause.clone()),
            Self::DiskFull | Self::OpenFiles(_) | Self::Clock(_) | Self::Panic { .. } => None,
            Self::Damaged(_) | Self::NeedsRestart(_) => None,
        }
    }

    /// Returns the process exit code for this failure.
    #[must_use]
    pub const fn exit_code(&self) -> i32 {
        match self {
            Self::Log(_) | Self::Engine(_) | Self::Directory(_) => 4,
            Self::Panic { .. } | Self::OpenFiles(_) | Self::NeedsRestart(_) => 1,
            Self::Damaged(_) => 3,
            Self::DiskFull => 5,
            Self::Clock(_) => 6,
        }
    }
}

impl From<EngineError> for Failure {
    fn from(error: EngineError) -> Self {
        match error {
            EngineError::DiskFull => Self::DiskFull,
            EngineError::NeedsReopen(cause) => Self::NeedsRestart(cause),
            error if open_files::is_exhausted(&error.to_string()) => Self::OpenFiles(error.to_string()),
            error @ EngineError::Corrupt { .. } => Self::Damaged(error.to_string()),
            error => Self::Engine(error),
        }
    }
}

impl From<LogFatal> for Failure {
    fn from(error: LogFatal) -> Self {
        match error {
            LogFatal::DiskFull => Self::DiskFull,
            error if open_files::is_exhausted(&error.to_string()) => Self::OpenFiles(error.to_string()),
            error @ LogFatal::Damaged(_) => Self::Damaged(error.to_string()),
            error => Self::Log(error),
        }
    }
}

/// The handler for fatal failures. The default handler exits the process immediately. Tests install a handler that
/// returns, in which case the failing thread exits.
#[derive(Clone)]
pub struct OnFailure(Arc<dyn Fn(Failure) + Send + Sync>);

impl OnFailure {
    /// Wraps `handler`, which is called on the thread that encountered the failure.
    pub fn new(handler: impl Fn(Failure) + Send + Sync + 'static) -> Self {
        Self(Arc::new(handler))
    }

    /// Returns a handler that exits the process, after recording a disk fault in `markers`. After damage, it prints the
    /// result of `remedy`.
    #[must_use]
    pub fn exit_with_markers(markers: FaultMarkers, remedy: impl Fn() -> String + Send + Sync + 'static) -> Self {
        Self::new(move |failure| exit_process(&failure, Some(&markers), &remedy))
    }

    /// Returns a handler that only prints the failure, for a process that runs many stores and removes their
    /// directories, such as a test. The failed store is then of no further use.
    #[must_use]
    pub fn print_only() -> Self {
        Self::new(|failure| stderr::print_error(&format!("fatal store failure: {failure}")))
    }

    pub(crate) fn report(&self, failure: impl Into<Failure>) {
        (self.0)(failure.into());
    }
}

impl Default for OnFailure {
    fn default() -> Self {
        Self::new(|failure| exit_process(&failure, None, &String::new))
    }
}

/// Ends the process. Only the first failure counts, and later callers block: they report consequences of the first.
fn exit_process(failure: &Failure, markers: Option<&FaultMarkers>, remedy: &dyn Fn() -> String) {
    static FIRST: Once = Once::new();
    FIRST.call_once(|| {
        let code = failure.exit_code();
        // The watchdog ends the process even if a program that embeds the node has a logger that blocks.
        let watchdog = std::thread::Builder::new().name("exit".to_owned()).spawn(move || {
            std::thread::sleep(WRITE_TIMEOUT + stderr::EXIT_TIMEOUT);
            exit::immediately(code)
        });
        if watchdog.is_err() {
            exit::immediately(code);
        }
        let _ = catch_unwind(AssertUnwindSafe(|| {
            if let Some((markers, cause)) = markers.zip(failure.disk_fault()) {
                markers.record(&cause);
            }
            tracing::error!(%failure, "fatal store failure");
            let remedy = if matches!(failure, Failure::Damaged(_)) { remedy() } else { String::new() };
            stderr::print_error(&format!("fatal store failure: {failure}{remedy}"));
            if matches!(failure, Failure::NeedsRestart(_)) {
                stderr::print_error(&format!("cannot restart: {}", restart_process()));
            }
            stderr::flush(stderr::EXIT_TIMEOUT);
        }));
        exit::immediately(code)
    });
}

/// Runs this program again with the same arguments. The process keeps its id, so this works under any supervisor and
/// without one. Returns only on failure.
#[must_use]
pub fn restart_process() -> std::io::Error {
    stderr::flush(stderr::EXIT_TIMEOUT);
    match std::env::current_exe() {
        Ok(program) => std::process::Command::new(program).args(std::env::args_os().skip(1)).exec(),
        Err(error) => error,
    }
}

impl fmt::Debug for OnFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnFailure")
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn lack_of_descriptors_is_not_a_disk_fault() {
        for (errno, exit_code) in [(Errno::MFILE, 1), (Errno::NFILE, 1), (Errno::IO, 4)] {
            let cause = std::io::Error::from(errno).to_string();
            assert_eq!(Failure::from(LogFatal::Io(cause.clone())).exit_code(), exit_code);
            assert_eq!(Failure::from(EngineError::Io { action: "flush", cause }).exit_code(), exit_code);
        }
    }
}
