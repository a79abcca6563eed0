//! Keeps the most recent log lines in memory, for `flotilla debug zip`.
//!
//! Lines are kept in parts, so that the client can redact them without searching text. A message is divided at its
//! first colon or semicolon. The part before it, the *summary*, is a constant: testing/lints/tests/log_messages.rs
//! checks that for every log statement in the workspace.
//!
//! Not kept are the audit log, which quotes requests, the messages of panics, which may quote values, and levels below
//! INFO.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::time::UNIX_EPOCH;

use flotilla_proto::v1::LogLine;
use flotilla_types::nanoseconds;
use parking_lot::Mutex;
use prost::Message as _;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

use super::PANIC_TARGET;
use crate::auth::audit;

/// Maximum encoded size of the lines that are kept. This is a few thousand lines.
const BYTES_MAX: usize = 512 << 10;
/// A message or a field is truncated to this many characters, so that one line cannot evict all others.
const TEXT_CHARS_MAX: usize = 2048;

/// The recent lines of this process. Like the logger, it is global.
pub(crate) static RECENT_LOG: RecentLog = RecentLog::new();

/// A bounded buffer of log lines that evicts the oldest.
pub(crate) struct RecentLog(Mutex<Buffer>);

struct Buffer {
    lines: VecDeque<LogLine>,
    bytes: usize,
}

impl RecentLog {
    const fn new() -> Self {
        Self(Mutex::new(Buffer { lines: VecDeque::new(), bytes: 0 }))
    }

    /// Returns a copy of the lines, oldest first.
    pub(crate) fn lines(&self) -> Vec<LogLine> {
        self.0.lock().lines.iter().cloned().collect()
    }

    fn push(&self, line: LogLine) {
        let mut buffer = self.0.lock();
        buffer.bytes += line.encoded_len();
        buffer.lines.push_back(line);
        while buffer.bytes > BYTES_MAX
            && let Some(oldest) = buffer.lines.pop_front()
        {
            buffer.bytes -= oldest.encoded_len();
        }
    }
}

impl<S: Subscriber> Layer<S> for &'static RecentLog {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if *event.metadata().level() <= Level::INFO && event.metadata().target() != audit::TARGET {
            self.push(line(event));
        }
    }
}

fn line(event: &Event<'_>) -> LogLine {
    let (metadata, mut line) = (event.metadata(), LogLine::default());
    event.record(&mut FieldRecorder(&mut line));
    line.time = nanoseconds(UNIX_EPOCH.elapsed().unwrap_or_default());
    line.level = metadata.level().to_string();
    line.source = format!("{}:{}", metadata.file().unwrap_or_default(), metadata.line().unwrap_or_default());
    line.detail = line.fields.remove("message").unwrap_or_default();
    if metadata.module_path().is_some_and(|module| module.starts_with("flotilla")) {
        let end = line.detail.find([':', ';']).unwrap_or(line.detail.len());
        line.summary = line.detail.drain(..end).collect();
    }
    line.fields.remove("panic");
    if metadata.target() == PANIC_TARGET {
        line.detail.clear();
    }
    line
}

struct FieldRecorder<'a>(&'a mut LogLine);

impl Visit for FieldRecorder<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        // The message is recorded first. A field that is also named `message` must not replace it.
        self.0.fields.entry(field.name().to_owned()).or_insert_with(|| value.chars().take(TEXT_CHARS_MAX).collect());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    #[test]
    fn summary_has_no_data_and_confidential_lines_are_not_kept() {
        static LOG: RecentLog = RecentLog::new();
        tracing::subscriber::with_default(tracing_subscriber::registry().with(&LOG), || {
            let (key, secret) = ("apple", "hunter2");
            tracing::warn!(range = 7, message = key, "cannot split: {key}");
            tracing::info!(target: audit::TARGET, secret, "audit: action");
            tracing::debug!(secret, "request");
            tracing::error!(target: PANIC_TARGET, "panicked: {secret}");
            tracing::error!(panic = secret, "a SQL statement panicked");
        });
        let lines = LOG.lines();
        let summaries: Vec<_> = lines.iter().map(|line| &line.summary).collect();
        assert_eq!(summaries, ["cannot split", "panicked", "a SQL statement panicked"]);
        assert_eq!([&lines[0].detail, &lines[0].fields["range"]], [": apple", "7"]);
        assert!(!format!("{lines:?}").contains("hunter2"), "{lines:?}");
    }

    #[test]
    fn oldest_lines_are_evicted() {
        let log = RecentLog::new();
        (1..=10).for_each(|time| log.push(LogLine { time, detail: "x".repeat(BYTES_MAX / 4), ..LogLine::default() }));
        assert_eq!(log.lines().iter().map(|line| line.time).collect::<Vec<_>>(), [8, 9, 10]);
    }
}
