//! Process logging to standard error, as text (coloured on a terminal) or JSON. `RUST_LOG` sets the filter.
//!
//! There are two exceptions to the filter. The audit log, panics and reports of dropped lines are written unless the
//! filter names them, as in `audit=off`. The libraries that see request headers never log their details, which could
//! include a token.
//!
//! Logging never waits for standard error (see [`crate::stderr`]). No library bypasses this module: raft-rs gets a
//! logger that discards everything, raft-engine uses the `log` crate, for which no logger is installed, and RocksDB
//! writes to the file `kv/LOG` in the store.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal, Write};
use std::panic::PanicHookInfo;
use std::time::Duration;

use clap::ValueEnum;
use flotilla_storage::log::writer::panic_message;
use tracing::{Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use super::PANIC_TARGET;
use super::recent::RECENT_LOG;
use crate::auth::audit;
use crate::stderr::{self, Class, Lost};

/// Filter used when `RUST_LOG` is not set.
const DEFAULT_FILTER: &str = "info,h2=warn,hyper=warn,tonic=warn";
const LOSS_TARGET: &str = "dropped_lines";
/// Maximum time that a panicking thread waits for its message to be written.
const PANIC_FLUSH_TIMEOUT: Duration = Duration::from_millis(50);
/// Prefixes of the targets that are limited to INFO.
const TRANSPORT_TARGETS: [&str; 5] = ["axum", "h2", "hyper", "tonic", "tower"];

fn is_safe_to_log(metadata: &Metadata<'_>) -> bool {
    *metadata.level() <= Level::INFO || !TRANSPORT_TARGETS.iter().any(|prefix| metadata.target().starts_with(prefix))
}

/// Returns the filter for the value of `RUST_LOG`, or for `default` if that is missing or invalid.
fn filter(directives: Option<&str>, default: &str) -> EnvFilter {
    // Of two directives for the same target, the later one counts.
    let always = format!("{}=info,{PANIC_TARGET}=error,{LOSS_TARGET}=warn", audit::TARGET);
    let given = directives.filter(|directives| !directives.is_empty());
    let given = given.and_then(|directives| EnvFilter::try_new(format!("{always},{directives}")).ok());
    given.unwrap_or_else(|| EnvFilter::new(format!("{always},{default}")))
}

/// Values of `--log-format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// Installs the global logger, and a panic hook that logs. Does nothing if a logger is already installed. Call
/// [`stderr::flush`] before the process exits.
///
/// # Errors
/// Fails if the thread that writes the log cannot be spawned.
pub fn start(format: LogFormat) -> io::Result<()> {
    install(format, DEFAULT_FILTER)
}

/// Like [`start`], but logs only panics unless `RUST_LOG` is set. For commands that print their own output.
///
/// # Errors
/// See [`start`].
pub fn start_quiet() -> io::Result<()> {
    install(LogFormat::Text, "off")
}

fn install(format: LogFormat, default_filter: &str) -> io::Result<()> {
    stderr::start(log_loss)?;
    let filter = filter(std::env::var(EnvFilter::DEFAULT_ENV).ok().as_deref(), default_filter);
    // The logger would report its own errors with `eprintln!`, which can block or panic.
    let logger = tracing_subscriber::fmt().with_env_filter(filter).log_internal_errors(false);
    let (logger, safe) = (logger.with_writer(LineWriter(Class::Log)), filter_fn(is_safe_to_log));
    // Fails only if a logger is already installed, for example by a program that embeds a node.
    let installed = match format {
        LogFormat::Text => {
            let logger = logger.with_ansi(io::stderr().is_terminal()).with_target(false);
            logger.finish().with(&RECENT_LOG).with(safe).try_init()
        }
        LogFormat::Json => logger.json().finish().with(&RECENT_LOG).with(safe).try_init(),
    };
    if installed.is_ok() {
        std::panic::set_hook(Box::new(log_panic));
    }
    Ok(())
}

fn log_loss(Lost { lines, audit_lines }: Lost) {
    tracing::warn!(
        target: LOSS_TARGET,
        lines,
        audit_lines,
        "log lines were dropped; standard error was slow or failed"
    );
}

/// Replaces the default hook, which writes to standard error directly. Serving threads do panic and continue: that is
/// how raft-rs reports a corrupt log.
fn log_panic(panic: &PanicHookInfo<'_>) {
    let (thread, backtrace, output_keeps_up) = (std::thread::current(), Backtrace::capture(), stderr::is_drained());
    tracing::error!(
        target: PANIC_TARGET,
        thread = thread.name(),
        location = panic.location().map(display),
        backtrace = (backtrace.status() == BacktraceStatus::Captured).then(|| display(&backtrace)),
        "panicked: {}",
        panic_message(panic.payload())
    );
    // A panic that cannot unwind aborts the process as soon as the hook returns. If the output is blocked, only the
    // first panic waits.
    if output_keeps_up {
        stderr::flush(PANIC_FLUSH_TIMEOUT);
    }
}

/// Passes lines to [`stderr`]. The logger writes each line with a single call.
struct LineWriter(Class);

impl MakeWriter<'_> for LineWriter {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        Self(self.0)
    }

    fn make_writer_for(&self, metadata: &Metadata<'_>) -> Self {
        Self(match metadata.target() {
            audit::TARGET => Class::Audit,
            PANIC_TARGET => Class::Failure,
            LOSS_TARGET => Class::LossReport,
            _ => self.0,
        })
    }
}

impl Write for LineWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        stderr::write(self.0, line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::process::{Command, Stdio};
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn audit_log_is_off_only_if_the_filter_names_it() {
        let audits = |directives| {
            let logger = tracing_subscriber::registry().with(filter(directives, DEFAULT_FILTER));
            tracing::subscriber::with_default(logger, || tracing::enabled!(target: audit::TARGET, Level::INFO))
        };
        for directives in [None, Some(""), Some("off"), Some("error"), Some("raft=debug"), Some("=nonsense=")] {
            assert!(audits(directives), "{directives:?}");
        }
        assert!(!audits(Some("info,audit=off")));
    }

    /// The logger and the hook are global, so this test runs itself again in a process of its own.
    #[test]
    fn panic_does_not_wait_for_blocked_output() {
        if std::env::var_os("FLOTILLA_TEST_CHILD").is_some() {
            start(LogFormat::Json).unwrap();
            // More than a pipe holds.
            (0..100).for_each(|_| tracing::error!("padding: {:4096}", ""));
            std::panic::catch_unwind(|| panic!("corrupt entry")).unwrap_err();
            writeln!(io::stdout(), "\nstill serving").unwrap();
            return stderr::flush(Duration::from_secs(60));
        }
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--nocapture", "panic_does_not_wait_for_blocked_output"]).env("FLOTILLA_TEST_CHILD", "1");
        let mut child = command.env("RUST_LOG", "error").stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let (stdout, (seen, is_serving)) = (BufReader::new(child.stdout.take().unwrap()), mpsc::channel());
        std::thread::spawn(move || {
            stdout.lines().map_while(Result::ok).filter(|line| line == "still serving").try_for_each(|l| seen.send(l))
        });
        let is_serving = is_serving.recv_timeout(Duration::from_secs(30)).is_ok();
        let log = String::from_utf8(child.wait_with_output().unwrap().stderr).unwrap();
        assert!(is_serving, "the child was blocked until its log was read");
        let last: serde_json::Value = serde_json::from_str(log.lines().last().unwrap()).unwrap();
        assert_eq!(last["fields"]["message"], "panicked: corrupt entry");
    }
}
