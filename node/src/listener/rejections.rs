//! Counts and logs the connections that a port rejects or closes. Anyone who can reach a port can cause rejections, so
//! each reason is logged at most once per interval.

use std::fmt::Display;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use flotilla_types::RateLimit;
use metrics::Counter;
use parking_lot::Mutex;

/// Minimum interval between two log lines about the same problem on a port.
pub(super) const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Why a connection was rejected or closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    /// All slots belong to authenticated connections, or the user's share of them is used up.
    Limit,
    /// The connection had not authenticated, and another one needed its slot.
    Evicted,
    /// The handshakes took too long.
    Timeout,
    /// The certificate is missing, expired, revoked, or not signed by the port's CA.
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
    logs: [Mutex<RateLimit>; LABELS.len()],
}

impl Rejections {
    pub(super) fn new(port: &'static str) -> Self {
        let counter =
            |reason| metrics::counter!("flotilla_connections_rejected_total", "port" => port, "reason" => reason);
        Self { port, counters: LABELS.map(counter), logs: LABELS.map(|_| Mutex::new(RateLimit::new(1, LOG_INTERVAL))) }
    }

    pub(super) fn record(&self, reason: Reason, remote: SocketAddr, cause: impl Display) {
        let index = reason as usize;
        self.counters[index].increment(1);
        let due = self.logs[index].lock().admit(Instant::now());
        if let Some(suppressed) = due {
            let (port, reason) = (self.port, LABELS[index]);
            tracing::warn!(port, %remote, reason, suppressed, "rejected a connection: {cause}");
        }
    }
}
