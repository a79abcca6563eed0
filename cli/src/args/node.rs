//! The arguments of `flotilla node` and `flotilla ready`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::Common;

/// The arguments of `flotilla node`.
#[derive(Debug, Clone, Args)]
pub struct Node {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: NodeCommand,
}

/// The subcommands of `flotilla node`.
#[derive(Debug, Clone, Subcommand)]
pub enum NodeCommand {
    /// List the nodes with their liveness, membership and replica counts.
    Ls {
        /// Also list the nodes that were removed from the cluster.
        #[arg(long)]
        all: bool,
    },
    /// Check whether nodes can be stopped together now. Exits with status 1 if a range would lose its quorum.
    CanStop {
        /// The ids of the nodes.
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<u64>,
        /// Repeat the check until it is safe, for at most this long (for example 30s, 1h). Default TIME: 10m.
        #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "10m")]
        #[arg(value_parser = humantime::parse_duration)]
        wait: Option<Duration>,
    },
    /// Move all leaders off a node before it is stopped, and wait until that is done.
    ///
    /// The node keeps its replicas and continues to serve requests. It stays draining until it restarts or is
    /// recommissioned.
    Drain {
        /// The id of the node.
        node: u64,
        /// Drain the node even if no other node can lead some of its ranges.
        #[arg(long)]
        force: bool,
        /// Print the job and return without waiting for it.
        #[arg(long)]
        no_wait: bool,
    },
    /// Move all replicas off live or dead nodes, remove the nodes for good, and wait until that is done.
    ///
    /// The work continues if this command is interrupted; run it again to resume waiting. A removed node exits, and
    /// its store directory cannot be used again.
    Decommission {
        /// The ids of the nodes.
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<u64>,
        /// Proceed even if ranges will tolerate fewer failures or a policy can no longer be satisfied.
        #[arg(long)]
        force: bool,
        /// Print the jobs and return without waiting for them.
        #[arg(long)]
        no_wait: bool,
    },
    /// Make draining or decommissioning nodes active again, and cancel their jobs.
    Recommission {
        /// The ids of the nodes.
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<u64>,
    },
}

/// The arguments of `flotilla status`.
#[derive(Debug, Clone, Args)]
pub struct Status {
    #[command(flatten)]
    pub common: Common,
    /// Exit with status 1 unless the placement driver confirms that all ranges are available. Needs the role monitor.
    #[arg(long)]
    pub check: bool,
}

/// The arguments of `flotilla ready`.
#[derive(Debug, Clone, Args)]
pub struct Ready {
    #[command(flatten)]
    pub common: Common,
    /// Repeat the check until it succeeds, for at most this long (for example 30s, 1h). Default TIME: 10m.
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "10m")]
    #[arg(value_parser = humantime::parse_duration)]
    pub wait: Option<Duration>,
}
