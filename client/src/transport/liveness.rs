//! Distinguishes a node that hangs from a request that is merely slow.
//!
//! A stopped process still accepts connections and data, because its kernel does that. To the client it looks like a
//! node on which the request waits for a lock. The difference is that the second node responds to *other* requests.
//! While a request waits, the client therefore checks whether any bytes arrive from the node, and sends a health check
//! if none do. A node that leaves the check unanswered too is *silent*.
//!
//! ```text
//!  request sent        health check sent          silent
//!       ├── limit / 2 ────────┼────── limit / 2 ─────┤        any received byte starts the wait again
//! ```

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use flotilla_types::nanoseconds;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

/// Bounds on the time that a health check gets because of the node's distance. The lower one allows for scheduling
/// delays. The upper one applies if connecting was slow for another reason, such as name resolution.
const CHECK_TIME_MIN: Duration = Duration::from_millis(20);
const CHECK_TIME_MAX: Duration = Duration::from_millis(500);

/// What the client has observed on the current connections to one node.
pub(crate) struct Liveness {
    created: Instant,
    /// When bytes last arrived, in nanoseconds since `created`, or 0 if none have.
    heard_ns: AtomicU64,
    /// How long the latest TCP handshake took, in nanoseconds.
    round_trip_ns: AtomicU64,
    /// Held by the caller that sends a health check, so that all waiting requests share one.
    checking: Mutex<()>,
}

impl Default for Liveness {
    fn default() -> Self {
        let (heard_ns, round_trip_ns) = (AtomicU64::new(0), AtomicU64::new(0));
        Self { created: Instant::now(), heard_ns, round_trip_ns, checking: Mutex::new(()) }
    }
}

impl Liveness {
    /// Records a sign of life from the node.
    pub(super) fn record(&self) {
        self.heard_ns.store(nanoseconds(self.created.elapsed()).max(1), Ordering::Relaxed);
    }

    pub(super) fn record_round_trip(&self, time: Duration) {
        self.round_trip_ns.store(nanoseconds(time), Ordering::Relaxed);
    }

    /// Returns when the node last sent anything, or `None` if it never has.
    pub(super) fn last_heard(&self) -> Option<Instant> {
        let nanos = self.heard_ns.load(Ordering::Relaxed);
        (nanos > 0).then(|| self.created + Duration::from_nanos(nanos))
    }

    fn heard_after(&self, since: Instant) -> Option<Instant> {
        self.last_heard().filter(|heard| *heard > since)
    }

    /// Sends a health check on `channel`, unless the node has sent something after `since`.
    pub(super) async fn check(&self, channel: Channel, since: Instant) -> Result<(), Status> {
        let _turn = self.checking.lock().await;
        if self.heard_after(since).is_some() {
            return Ok(());
        }
        HealthClient::new(channel).check(HealthCheckRequest::default()).await.map(drop)
    }

    /// Completes when the node has been silent for `limit`, or for four round trips if that is longer.
    pub(super) async fn silence(&self, channel: &Channel, limit: Duration) {
        let mut since = Instant::now();
        loop {
            sleep_until(since + self.check_time(limit)).await;
            if self.heard_after(since).is_none() {
                // Boxed, so that the rare check does not enlarge the future of every request.
                let check = Box::pin(self.check(channel.clone(), since));
                // A failed check is not silence. A node that shuts down refuses new RPCs, but finishes the open ones.
                if timeout(self.check_time(limit), check).await.is_err() && self.heard_after(since).is_none() {
                    return;
                }
            }
            since = self.heard_after(since).unwrap_or_else(Instant::now);
        }
    }

    fn check_time(&self, limit: Duration) -> Duration {
        let round_trip = Duration::from_nanos(self.round_trip_ns.load(Ordering::Relaxed));
        (limit / 2).max((round_trip * 2).clamp(CHECK_TIME_MIN, CHECK_TIME_MAX))
    }
}

/// A socket that reports the arrival of bytes to a [`Liveness`].
pub(super) struct Observed<S> {
    pub(super) socket: S,
    pub(super) liveness: Arc<Liveness>,
}

impl<S: AsyncRead + Unpin> AsyncRead for Observed<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = to.filled().len();
        let result = Pin::new(&mut self.socket).poll_read(context, to);
        if to.filled().len() > before {
            self.liveness.record();
        }
        result
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Observed<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
