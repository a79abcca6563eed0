//! The options that control how a process stops, and whether it may start again after a disk fault.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use humantime::parse_duration;

/// Maximum time that shutdown waits for open transactions to be rolled back.
pub(crate) const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(1);

/// The shutdown options of a node or a gateway.
#[derive(Debug, Clone, Args)]
pub struct ShutdownArgs {
    /// How long to keep serving after SIGTERM while /readyz fails, so that load balancers stop sending new clients
    /// first.
    #[arg(long, env = "FLOTILLA_DRAIN_WAIT", value_name = "TIME")]
    #[arg(default_value = "0s", value_parser = parse_duration, help_heading = "Process")]
    pub drain_wait: Duration,
    /// How long to keep serving SQL sessions after --drain-wait, while new ones are rejected. Ends when the last one
    /// has closed. Set it above the maximum lifetime of a connection in the clients' pools.
    #[arg(long, env = "FLOTILLA_DRAIN_CONNECTION_WAIT", value_name = "TIME")]
    #[arg(default_value = "0s", value_parser = parse_duration, help_heading = "Process")]
    pub drain_connection_wait: Duration,
    /// How long open SQL transactions may continue at shutdown, or when the node is drained, before their sessions are
    /// terminated.
    #[arg(long, env = "FLOTILLA_SQL_DRAIN_TIMEOUT", value_name = "TIME")]
    #[arg(default_value = "10s", value_parser = parse_duration, help_heading = "Process")]
    pub sql_drain_timeout: Duration,
}

/// The options for the marker that a disk fault leaves.
#[derive(Debug, Clone, Default, Args)]
pub struct FaultArgs {
    /// Directory on another disk for a second copy of the marker that keeps the node down after a disk fault. Each node
    /// needs its own.
    #[arg(long, env = "FLOTILLA_FAULT_MARKER_DIR", value_name = "DIR", help_heading = "Storage")]
    pub fault_marker_dir: Option<PathBuf>,
    /// Clear the disk fault with this id before starting. Has no effect on any other fault.
    #[arg(long, env = "FLOTILLA_CLEAR_FAULT", value_name = "ID", help_heading = "Storage")]
    pub clear_fault: Option<String>,
}
