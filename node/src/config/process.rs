//! The options for logging, profiling and the async runtime, which nodes and gateways share.

use std::num::NonZeroUsize;

use clap::Args;
use clap::builder::{RangedU64ValueParser, TypedValueParser};

use crate::observability::logs::LogFormat;

/// The largest accepted number of threads of one kind. More would be a typing error that exhausts the process's limits.
const THREADS_MAX: u64 = 1024;

/// Returns the parser of an option that sets a number of threads.
pub(super) fn thread_count() -> impl TypedValueParser<Value = NonZeroUsize> {
    RangedU64ValueParser::<usize>::new().range(1..=THREADS_MAX).try_map(NonZeroUsize::try_from)
}

/// Returns the default number of raftstore threads. Each forms its own batches, which costs CPU time.
pub(super) fn default_raftstore_threads() -> u8 {
    let cpus = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    (cpus / 4).clamp(1, 16) as u8
}

/// The options of the process that runs a node or a gateway.
#[derive(Debug, Clone, Args)]
pub struct ProcessArgs {
    /// Number of threads that serve connections and coordinate transactions. Default: half of the CPUs on a node, and
    /// all of them on a gateway.
    #[arg(long, env = "FLOTILLA_RUNTIME_THREADS", value_name = "N")]
    #[arg(value_parser = thread_count(), help_heading = "Process")]
    pub runtime_threads: Option<NonZeroUsize>,
    /// Serve CPU profiles at /debug/pprof/profile on the --http address. Requires the role admin.
    #[arg(long, env = "FLOTILLA_PROFILING", help_heading = "Process")]
    pub profiling: bool,
    /// Format of the log messages on standard error.
    #[arg(long, env = "FLOTILLA_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text, help_heading = "Process")]
    pub log_format: LogFormat,
    /// Exit when standard input closes, so that the process does not outlive the program that started it.
    #[arg(long, hide = true)]
    pub until_stdin_closes: bool,
    /// For tests: offset added to the wall clock, in milliseconds. May be negative.
    #[arg(long, hide = true, allow_hyphen_values = true, default_value_t = 0)]
    pub clock_skew_ms: i64,
}
