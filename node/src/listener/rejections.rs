//! Counts and logs the connections that a port rejects or closes. Anyone who can reach a port can cause rejections, so
//! each reason is logged at most once per interval.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use metrics::Counter;

use crate::lock::lock;

const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Why a connection was rejected or closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    /// All slots belong to authenticated connections.
    Limit,
    /// The connection had not authenticated, and another one needed its slot.
    Evicted,
    /// The handshakes took too long.
    Timeout,
    /// The certificate is missing, expired, or not signed by the port's CA.
    Certificate,
    /// The TLS handshake failed for another reason, for example because the client rejected this node's certificate.
    Tls,
    /// The client speaks another protocol than the port.
    Protocol,
}

/// The metric labels, in the order of [`Reason`].
const LABELS: [&str; 6] = ["limit", "evicted", "timeout", "certificate", "tls", "protocol"];

/// The rejections of one port.
pub(super) struct Rejections {
    port: &'static str,
    counters: [Counter; LABELS.len()],
    logs: [Mutex<LogLimit>; LABELS.len()],
}

impl Rejections {
    pub(super) fn new(port: &'static str) -> Self {
        let counter =
            |reason| metrics::counter!("flotilla_connections_rejected_total", "port" => port, "reason" => reason);
        Self { port, counters: LABELS.map(counter), logs: Default::default() }
    }

    pub(super) fn record(&self, reason: Reason, remote: SocketAddr, cause: impl Display) {
        let index = reason as usize;
        self.counters[index].increment(1);
        let due = lock(&self.logs[index]).admit(Instant::now());
        if let Some(suppressed) = due {
            let (port, reason) = (self.port, LABELS[index]);
            tracing::warn!(port, %remote, reason, suppressed, "rejected a connection: {cause}");
        }
    }
}

/// Admits one log message per [`LOG_INTERVAL`].
#[derive(Default)]
pub(super) struct LogLimit {
    logged_at: Option<Instant>,
    suppressed: u64,
}

impl LogLimit {
    /// Returns `None` if a message must be suppressed, and otherwise how many were suppressed since the previous one.
    pub(super) fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.logged_at.is_some_and(|logged_at| now < logged_at + LOG_INTERVAL) {
            self.suppressed += 1;
            return None;
        }
        self.logged_at = Some(now);
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_message_per_interval_reports_the_suppressed_ones() {
        let (mut limit, start) = (LogLimit::default(), Instant::now());
        let admitted = [0, 1, 9, 10, 11, 30].map(|seconds| limit.admit(start + Duration::from_secs(seconds)));
        assert_eq!(admitted, [Some(0), None, None, Some(2), None, Some(1)]);
    }
}
