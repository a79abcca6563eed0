//! Distinguishes a node that hangs from a request that is merely slow.
//!
//! A stopped process still accepts connections and data, because its kernel does that. To the client it resembles a
//! node on which the request waits for a lock. The difference is that the second node responds to *other* requests.
//! While a request waits, the client therefore checks whether any bytes arrive from the node, and sends a health check
//! if none do. A node that does not respond to the check either is *silent*.
//!
//! ```text
//!  request sent        health check sent          silent
//!       ├── limit / 2 ────────┼────── limit / 2 ─────┤        any progress starts the wait again
//! ```
//!
//! The check queues behind an upload, so the [`Progress`] of the upload counts as well.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_types::nanoseconds;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::progress::Progress;

/// Bounds on the time that a health check gets because of the node's distance. The lower one allows for scheduling
/// delays. The upper one applies if connecting was slow for another reason, such as name resolution.
const CHECK_TIME_MIN: Duration = Duration::from_millis(20);
const CHECK_TIME_MAX: Duration = Duration::from_millis(500);
/// The transit allowance of an upload is at most this many times the silence timeout. The cap is needed because a hung
/// node's kernel accepts an upload too.
const ALLOWANCE_FACTOR: u32 = 4;

/// What the client has observed on the current connections to one node.
pub(crate) struct Liveness {
    /// One for each channel.
    progress: Vec<Progress>,
    /// How long the latest TCP handshake took, in nanoseconds.
    round_trip_ns: AtomicU64,
    /// Held by the caller that sends a health check, so that all waiting requests share one.
    checking: Mutex<()>,
}

impl Liveness {
    pub(super) fn new(channels: usize) -> Self {
        let progress = (0..channels).map(|_| Progress::default()).collect();
        Self { progress, round_trip_ns: AtomicU64::new(0), checking: Mutex::new(()) }
    }

    /// Returns where the connections of the channel with the given index record their traffic.
    pub(super) fn progress(&self, channel: usize) -> Progress {
        self.progress[channel].clone()
    }

    pub(super) fn record_round_trip(&self, time: Duration) {
        self.round_trip_ns.store(nanoseconds(time), Ordering::Relaxed);
    }

    /// Returns whether the node has ever sent anything. Every request asks this, so it stops at the first connection.
    pub(super) fn has_responded(&self) -> bool {
        self.progress.iter().any(|progress| progress.received_at().is_some())
    }

    /// Returns when the node last sent anything, or `None` if it never has.
    pub(super) fn last_heard(&self) -> Option<Instant> {
        self.progress.iter().filter_map(Progress::received_at).max()
    }

    fn heard_after(&self, since: Instant) -> Option<Instant> {
        self.last_heard().filter(|received_at| *received_at > since)
    }

    /// Sends a health check on `channel`, unless the node has sent something after `since`.
    pub(super) async fn check(&self, channel: Channel, since: Instant) -> Result<(), Status> {
        let _guard = self.checking.lock().await;
        if self.heard_after(since).is_some() {
            return Ok(());
        }
        HealthClient::new(channel).check(HealthCheckRequest::default()).await.map(drop)
    }

    /// Completes when the node has been silent for `limit` after `since`, or for four round trips if that is longer.
    pub(super) async fn silence(&self, channel: &Channel, mut since: Instant, limit: Duration) {
        let progress_after = |since: Instant| {
            let until = self.progress.iter().map(|progress| progress.until(limit * ALLOWANCE_FACTOR)).max();
            until.filter(|until| *until > since)
        };
        loop {
            sleep_until(since + self.check_time(limit)).await;
            if progress_after(since).is_none() {
                // Boxed, so that the rare check does not enlarge the future of every request.
                let check = Box::pin(self.check(channel.clone(), since));
                // A failed check is not silence. A node that shuts down rejects new RPCs, but finishes the open ones.
                if timeout(self.check_time(limit), check).await.is_err() && progress_after(since).is_none() {
                    return;
                }
            }
            since = progress_after(since).unwrap_or_else(Instant::now);
        }
    }

    fn check_time(&self, limit: Duration) -> Duration {
        let round_trip = Duration::from_nanos(self.round_trip_ns.load(Ordering::Relaxed));
        (limit / 2).max((round_trip * 2).clamp(CHECK_TIME_MIN, CHECK_TIME_MAX))
    }
}
