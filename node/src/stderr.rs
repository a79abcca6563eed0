//! Standard error of a process that serves requests. No caller ever waits for it to accept a line.
//!
//! A write to a pipe or a terminal blocks for as long as the other end does not read, and a thread that blocks there
//! stops Raft or the runtime. Lines therefore go into a queue, from which one thread writes them in order.
//!
//! - Each [`Class`] of line may queue [`CLASS_BYTES_MAX`] bytes, so that a flood of one class displaces no other.
//! - A line that does not fit, or whose write fails, is dropped and counted. The loss is reported after the next write
//!   that succeeds.
//! - Lines that are queued when the process ends are lost, so every exit calls [`flush`] first.
//!
//! tracing-appender's non-blocking writer is not used, because it bounds lines and not bytes, has one limit for all
//! lines, and does not count failed writes.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Write};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// Maximum wait for the last lines when the process exits.
pub const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// About 5,000 typical lines.
const CLASS_BYTES_MAX: usize = 1 << 20;
/// Pause before a write is repeated, if the parent process has made standard error non-blocking.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

static QUEUE: OnceLock<Arc<Queue>> = OnceLock::new();

/// The kinds of lines that have separate limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Class {
    Log,
    Audit,
    /// A panic, or the reason why the process exits.
    Failure,
    /// The line that reports the number of dropped lines.
    LossReport,
}

/// Numbers of dropped lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Lost {
    /// Lines other than those of the audit log.
    pub(crate) lines: u64,
    pub(crate) audit_lines: u64,
}

/// Starts the thread that writes standard error. Does nothing if it is running.
///
/// That thread calls `report` with the lines that were dropped since the last report. `report` must [`write`] one line
/// of the class [`Class::LossReport`].
pub(crate) fn start(report: fn(Lost)) -> io::Result<()> {
    if QUEUE.get().is_none() {
        let queue = Arc::new(Queue::default());
        let shared = Arc::clone(&queue);
        // The thread is never joined, because it may be blocked forever.
        std::thread::Builder::new().name("stderr".to_owned()).spawn(move || {
            loop {
                shared.write_next(&mut io::stderr(), report);
            }
        })?;
        QUEUE.get_or_init(|| queue);
    }
    Ok(())
}

/// Queues or drops `line`, which ends with a line break. Before [`start`], writes it directly.
pub(crate) fn write(class: Class, line: &[u8]) {
    match QUEUE.get() {
        Some(queue) => queue.push(class, line),
        // There is nowhere to report a failure.
        None => drop(io::stderr().write_all(line)),
    }
}

/// Prints the reason why the process is about to exit, regardless of the log filter.
pub fn print_error(message: &str) {
    write(Class::Failure, format!("error: {message}\n").as_bytes());
}

/// Waits until all queued lines are written, for at most `timeout`.
pub fn flush(timeout: Duration) {
    if let Some(queue) = QUEUE.get() {
        queue.drained.wait_while_for(&mut queue.state.lock(), |state| !state.is_drained(), timeout);
    }
}

/// Returns whether all lines have been written.
pub(crate) fn is_drained() -> bool {
    QUEUE.get().is_none_or(|queue| queue.state.lock().is_drained())
}

#[derive(Default)]
struct Queue {
    /// Never held during a write.
    state: Mutex<State>,
    pushed: Condvar,
    drained: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<(Class, Box<[u8]>)>,
    /// The bytes of each class, including the line that is being written.
    bytes: [usize; 4],
    /// The dropped lines that no report covers yet.
    unreported: Lost,
    /// The dropped lines that the queued report covers, if there is one.
    reporting: Option<Lost>,
}

impl State {
    fn is_drained(&self) -> bool {
        self.bytes.iter().all(|bytes| *bytes == 0)
    }

    fn count_dropped(&mut self, class: Class) {
        match class {
            Class::Log | Class::Failure => {
                self.unreported.lines += 1;
                metrics::counter!("flotilla_log_lines_dropped_total").increment(1);
            }
            Class::Audit => {
                self.unreported.audit_lines += 1;
                metrics::counter!("flotilla_audit_lines_dropped_total").increment(1);
            }
            // The next report covers the lines of this one.
            Class::LossReport => {
                let Lost { lines, audit_lines } = self.reporting.take().unwrap_or_default();
                self.unreported.lines += lines;
                self.unreported.audit_lines += audit_lines;
            }
        }
    }

    /// Records a successful write, and returns the loss that must be reported now. At most one report is queued, so
    /// that a reader that stays too slow gets one for each pass through the queue and not for each line.
    fn count_written(&mut self, class: Class) -> Option<Lost> {
        if class == Class::LossReport {
            self.reporting = None;
        }
        if self.reporting.is_some() || self.unreported == Lost::default() {
            return None;
        }
        self.reporting = Some(std::mem::take(&mut self.unreported));
        self.reporting
    }
}

impl Queue {
    fn push(&self, class: Class, line: &[u8]) {
        let mut state = self.state.lock();
        if state.bytes[class as usize] + line.len() > CLASS_BYTES_MAX {
            return state.count_dropped(class);
        }
        state.bytes[class as usize] += line.len();
        state.lines.push_back((class, line.into()));
        self.pushed.notify_one();
    }

    /// Waits for a line and writes it. Each line is one write, so that it does not mix with those of other processes.
    fn write_next(&self, to: &mut impl Write, report: impl FnOnce(Lost)) {
        let mut state = self.state.lock();
        self.pushed.wait_while(&mut state, |state| state.lines.is_empty());
        let Some((class, line)) = state.lines.pop_front() else { return };
        drop(state);
        if write_blocking(to, &line).is_ok() {
            let lost = self.state.lock().count_written(class);
            // The line's bytes still count, so `flush` also waits for the report.
            if let Some(lost) = lost {
                report(lost);
            }
        } else {
            self.state.lock().count_dropped(class);
        }
        let mut state = self.state.lock();
        state.bytes[class as usize] -= line.len();
        if state.is_drained() {
            self.drained.notify_all();
        }
    }
}

/// Like [`Write::write_all`], but waits instead of truncating the line if `to` is non-blocking and full.
fn write_blocking(to: &mut impl Write, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match to.write(bytes) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(written) => bytes = &bytes[written..],
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                std::thread::sleep(RETRY_PAUSE);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes the next line to `to`. A report is a line with its two numbers.
    fn write_next(queue: &Queue, to: &mut impl Write) {
        let report = |Lost { lines, audit_lines }| {
            queue.push(Class::LossReport, format!("lost {lines} {audit_lines}\n").as_bytes());
        };
        queue.write_next(to, report);
    }

    fn drain(queue: &Queue) -> String {
        let mut text = Vec::new();
        while !queue.state.lock().is_drained() {
            write_next(queue, &mut text);
        }
        String::from_utf8(text).unwrap()
    }

    #[test]
    fn each_class_is_bounded_in_bytes_and_losses_are_reported_once() {
        let (queue, half) = (Queue::default(), " ".repeat(CLASS_BYTES_MAX / 2));
        (0..5).for_each(|_| queue.push(Class::Log, half.as_bytes()));
        queue.push(Class::Audit, b"audit\n");
        (0..2).for_each(|_| queue.push(Class::Audit, half.as_bytes()));
        queue.push(Class::Failure, b"error\n");
        let text = drain(&queue);
        assert_eq!(text.lines().map(str::trim).collect::<Vec<_>>(), ["audit", "error", "lost 3 1"]);
        queue.push(Class::Log, b"next\n");
        assert_eq!(drain(&queue), "next\n");
    }

    #[test]
    fn failed_writes_are_reported_even_if_the_first_report_fails_too() {
        let (queue, mut full) = (Queue::default(), &mut [0_u8; 0][..]);
        queue.push(Class::Audit, b"a\n");
        write_next(&queue, &mut full);
        queue.push(Class::Log, b"b\n");
        write_next(&queue, &mut io::sink());
        write_next(&queue, &mut full);
        queue.push(Class::Log, b"c\n");
        assert_eq!(drain(&queue), "c\nlost 0 1\n");
    }
}
