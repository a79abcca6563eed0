//! A limit on the log lines that clients or retries can cause. It also limits users' changes to their own accounts,
//! and the requests that are traced.

use std::time::{Duration, Instant};

/// Counts log lines in fixed windows of time.
pub(crate) struct RateLimit {
    lines_max: u32,
    window: Duration,
    window_start: Option<Instant>,
    lines: u32,
    suppressed: u64,
}

impl RateLimit {
    /// Returns a limit of `lines_max` lines per `window`.
    pub(crate) const fn new(lines_max: u32, window: Duration) -> Self {
        Self { lines_max, window, window_start: None, lines: 0, suppressed: 0 }
    }

    /// Returns `None` if a line must be suppressed, and otherwise the number suppressed since the previous line.
    pub(crate) fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.window_start.is_none_or(|start| now >= start + self.window) {
            (self.window_start, self.lines) = (Some(now), 0);
        }
        if self.lines == self.lines_max {
            self.suppressed += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_over_the_limit_are_counted_in_the_next_window() {
        let (window, start) = (Duration::from_secs(10), Instant::now());
        let mut limit = RateLimit::new(3, window);
        assert_eq!((0..10).filter_map(|_| limit.admit(start)).count(), 3);
        assert_eq!(limit.admit(start + window / 2), None);
        assert_eq!([limit.admit(start + window), limit.admit(start + window)], [Some(8), Some(0)]);
    }
}
