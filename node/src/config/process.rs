//! The options for logging and profiling, which nodes and gateways share.

use clap::{Args, ValueEnum};

/// The options of the process that runs a node or a gateway.
#[derive(Debug, Clone, Args)]
pub struct ProcessArgs {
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
    #[arg(long, env = "FLOTILLA_CLOCK_SKEW_MS", hide = true, allow_hyphen_values = true, default_value_t = 0)]
    pub clock_skew_ms: i64,
}

/// Values of `--log-format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}
