//! `flotilla store`: commands that work on the directory of a stopped node.

use std::path::PathBuf;

use clap::Subcommand;

use super::fault_marker::{FaultError, FaultMarkers};

/// The subcommands of `flotilla store`.
#[derive(Debug, Clone, Subcommand)]
pub enum StoreCommand {
    /// Allow a node that stopped for a disk fault to start again. Check the disk first.
    ClearFault {
        /// The node's data directory.
        #[arg(long, env = "FLOTILLA_STORE", value_name = "DIR")]
        store: PathBuf,
        /// The node's --fault-marker-dir, if it has one.
        #[arg(long, env = "FLOTILLA_FAULT_MARKER_DIR", value_name = "DIR")]
        fault_marker_dir: Option<PathBuf>,
    },
}

impl StoreCommand {
    /// Runs the command and returns its output.
    ///
    /// # Errors
    /// Fails if the store directory does not exist, or a marker cannot be removed.
    pub fn run(self) -> Result<String, FaultError> {
        let Self::ClearFault { store, fault_marker_dir } = self;
        // A mistyped path would otherwise be reported as having no fault.
        if let Err(source) = store.read_dir() {
            return Err(FaultError::Io { action: "read the directory", path: store, source });
        }
        let cleared = FaultMarkers::new(store, fault_marker_dir).clear()?;
        let lines: Vec<_> = cleared.iter().map(|fault| format!("cleared {fault}")).collect();
        Ok(if lines.is_empty() { "no disk fault is recorded".to_owned() } else { lines.join("\n") })
    }
}
