//! The options for the temporary file of SQL statements.

use std::path::PathBuf;

use bytesize::ByteSize;
use clap::Args;

/// The options that say where, and how much, SQL statements may spill to disk.
#[derive(Debug, Clone, Default, Args)]
pub struct SpillArgs {
    /// Directory for the temporary file of SQL sorts, joins and aggregates that do not fit in memory. The file has no
    /// name, and vanishes with the process. Default: --store on a node; $TMPDIR or else /var/tmp on a gateway.
    #[arg(long, env = "FLOTILLA_SPILL_DIR", value_name = "DIR", help_heading = "Storage")]
    pub spill_dir: Option<PathBuf>,
    /// Maximum size of that temporary file. A statement that needs more fails. Default: a quarter of its disk.
    #[arg(long, env = "FLOTILLA_SPILL_QUOTA", value_name = "SIZE", help_heading = "Storage")]
    pub spill_quota: Option<ByteSize>,
}
