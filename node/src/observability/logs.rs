//! Process logging to standard error, as text (coloured on a terminal) or JSON. `RUST_LOG` sets the filter.

use std::io::IsTerminal;

use tracing_subscriber::EnvFilter;

use crate::config::LogFormat;

/// Filter used when `RUST_LOG` is not set. raft-rs logs every role change at INFO, which is too much with thousands of
/// ranges.
const DEFAULT_FILTER: &str = "info,raft=warn,raft_engine=warn,h2=warn,hyper=warn,tonic=warn";

/// Installs the global logger. Does nothing if one is already installed.
pub fn start(format: LogFormat) {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(DEFAULT_FILTER));
    let logger = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    // Drop messages that cannot be written. Reporting the failure would write to the same broken stderr and panic the
    // thread that logs.
    let logger = logger.log_internal_errors(false);
    // Fails only if a logger is already installed, for example by a program that embeds a node.
    let _ = match format {
        LogFormat::Text => logger.with_ansi(std::io::stderr().is_terminal()).with_target(false).try_init(),
        LogFormat::Json => logger.json().try_init(),
    };
}

/// Installs a logger that is silent unless `RUST_LOG` is set, for commands that print their own output.
pub fn start_quiet() {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("off"));
    let _ = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).try_init();
}
