//! Process logging to standard error, as text (coloured on a terminal) or JSON. `RUST_LOG` sets the filter.
//!
//! There are two exceptions to the filter. The audit log is written unless the filter names it, as in `audit=off`. The
//! libraries that see request headers never log their details, which could include a token.

use std::io::IsTerminal;

use tracing::{Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::auth::audit;
use crate::config::LogFormat;

/// Filter used when `RUST_LOG` is not set. raft-rs logs every role change at INFO, which is too much with thousands of
/// ranges.
const DEFAULT_FILTER: &str = "info,raft=warn,raft_engine=warn,h2=warn,hyper=warn,tonic=warn";
/// Prefixes of the targets that are limited to INFO.
const TRANSPORT_TARGETS: [&str; 5] = ["axum", "h2", "hyper", "tonic", "tower"];

fn is_safe_to_log(metadata: &Metadata<'_>) -> bool {
    *metadata.level() <= Level::INFO || !TRANSPORT_TARGETS.iter().any(|prefix| metadata.target().starts_with(prefix))
}

/// Returns a node's filter for the value of `RUST_LOG`.
fn node_filter(directives: Option<&str>) -> EnvFilter {
    // Of two directives for the same target, the later one counts.
    let with_audit = |directives| EnvFilter::try_new(format!("{}=info,{directives}", audit::TARGET)).ok();
    let given = directives.filter(|directives| !directives.is_empty()).and_then(with_audit);
    given.unwrap_or_else(|| EnvFilter::new(DEFAULT_FILTER))
}

/// Installs the global logger. Does nothing if one is already installed.
pub fn start(format: LogFormat) {
    let filter = node_filter(std::env::var(EnvFilter::DEFAULT_ENV).ok().as_deref());
    let logger = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    // Drop messages that cannot be written. Reporting the failure would write to the same broken stderr and panic the
    // thread that logs.
    let logger = logger.log_internal_errors(false);
    let safe = filter_fn(is_safe_to_log);
    // Fails only if a logger is already installed, for example by a program that embeds a node.
    let _ = match format {
        LogFormat::Text => {
            logger.with_ansi(std::io::stderr().is_terminal()).with_target(false).finish().with(safe).try_init()
        }
        LogFormat::Json => logger.json().finish().with(safe).try_init(),
    };
}

/// Installs a logger that is silent unless `RUST_LOG` is set, for commands that print their own output.
pub fn start_quiet() {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("off"));
    let logger = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    let _ = logger.finish().with(filter_fn(is_safe_to_log)).try_init();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_log_is_off_only_if_the_filter_names_it() {
        let audits = |directives| {
            let logger = tracing_subscriber::registry().with(node_filter(directives));
            tracing::subscriber::with_default(logger, || tracing::enabled!(target: audit::TARGET, Level::INFO))
        };
        for directives in [None, Some(""), Some("off"), Some("error"), Some("raft=debug"), Some("=nonsense=")] {
            assert!(audits(directives), "{directives:?}");
        }
        assert!(!audits(Some("info,audit=off")));
    }
}
