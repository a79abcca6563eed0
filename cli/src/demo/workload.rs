//! The demo's workload: writers that put new keys all over the keyspace, and record which writes were acknowledged.
//!
//! The first writes have large values and are sent as fast as possible, so that the ranges must split. Later ones are
//! small and paced, so that the ranges stay nearly the same while a datacenter fails.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_client::{Client, ScanOptions, Span};
use flotilla_types::stable_hash;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::{DemoError, POLL_INTERVAL, failed, poll_until, single_node_client};

/// The total size of the large values, the size of each, and their number.
pub(super) const LOAD_MIB: usize = 8;
const LARGE_VALUE_BYTES: usize = 4096;
const LARGE_VALUES: usize = (LOAD_MIB << 20) / LARGE_VALUE_BYTES;
/// Number of writers. Each has one write in flight, so an unavailable range shows up as a pause.
const WRITERS: usize = 16;
/// A writer's pause after each small write.
const PAUSE: Duration = Duration::from_millis(100);

/// The outcome of the workload.
#[derive(Default)]
pub(super) struct Written {
    /// Every acknowledged key with its value.
    pub(super) acknowledged: BTreeMap<Bytes, Bytes>,
    /// Number of writes that failed in spite of the SDK's retries. Some of them may have been applied.
    pub(super) failed: usize,
}

#[derive(Default)]
struct Progress {
    written: Written,
    /// When each writer sent its most recent write that was acknowledged.
    last_sent: [Option<Instant>; WRITERS],
    /// The longest time that a writer has had to wait for an acknowledgement.
    longest_gap: Duration,
}

#[derive(Default)]
struct Shared {
    progress: Mutex<Progress>,
    /// Sequence number of the next key to write.
    next: AtomicU64,
    stop: AtomicBool,
}

/// The running writers. Dropping this value aborts them.
pub(super) struct Workload {
    shared: Arc<Shared>,
    writers: JoinSet<()>,
}

impl Workload {
    pub(super) fn start(client: &Client) -> Self {
        let shared = Arc::new(Shared::default());
        let writers = (0..WRITERS).map(|writer| write(Arc::clone(&shared), client.clone(), writer)).collect();
        Self { shared, writers }
    }

    /// Waits until as many writes have been acknowledged as there are large values.
    pub(super) async fn wait_until_loaded(&self) -> Result<(), DemoError> {
        self.wait_until("the data to be written", |progress| progress.written.acknowledged.len() >= LARGE_VALUES).await
    }

    /// Waits until every writer has completed a write that it sent after this call.
    pub(super) async fn wait_for_every_writer(&self) -> Result<(), DemoError> {
        let now = Some(Instant::now());
        self.wait_until("writes to resume", |progress| progress.last_sent.iter().all(|sent| *sent > now)).await
    }

    async fn wait_until(&self, what: &str, condition: impl Fn(&Progress) -> bool) -> Result<(), DemoError> {
        poll_until(what, || async { condition(&self.shared.progress.lock()).then_some(()) }).await
    }

    /// Returns the longest wait for an acknowledgement that has ended since the previous call.
    pub(super) fn take_longest_gap(&self) -> Duration {
        std::mem::take(&mut self.shared.progress.lock().longest_gap)
    }

    /// Stops the writers, letting each finish its current write.
    pub(super) async fn stop(mut self) -> Written {
        self.shared.stop.store(true, Ordering::Relaxed);
        while self.writers.join_next().await.is_some() {}
        std::mem::take(&mut self.shared.progress.lock().written)
    }
}

async fn write(shared: Arc<Shared>, client: Client, writer: usize) {
    let mut waiting_since = Instant::now();
    while !shared.stop.load(Ordering::Relaxed) {
        let n = shared.next.fetch_add(1, Ordering::Relaxed);
        let is_large = n < LARGE_VALUES as u64;
        let key = Bytes::from(format!("demo/{:016x}", stable_hash(0, n)));
        let value = Bytes::from(format!("{n:.<0$}", if is_large { LARGE_VALUE_BYTES } else { 0 }));
        let sent = Instant::now();
        if let Err(error) = client.put(key.clone(), value.clone()).await {
            shared.progress.lock().written.failed += 1;
            tracing::info!(%error, "write failed");
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        {
            let mut progress = shared.progress.lock();
            progress.written.acknowledged.insert(key, value);
            progress.last_sent[writer] = Some(sent);
            progress.longest_gap = progress.longest_gap.max(waiting_since.elapsed());
        }
        if !is_large {
            tokio::time::sleep(PAUSE).await;
        }
        waiting_since = Instant::now();
    }
}

/// Scans all of the demo's keys through one node. Returns the number of acknowledged writes that are missing or have
/// the wrong value.
pub(super) async fn verify(address: &str, acknowledged: &BTreeMap<Bytes, Bytes>) -> Result<usize, DemoError> {
    let client = single_node_client(address).await?;
    let mut rows = client.scan(Span::prefix("demo/"), ScanOptions::default());
    let mut found = 0;
    while let Some(row) = rows.next().await.map_err(failed("read the data back"))? {
        found += usize::from(acknowledged.get(&row.key).is_some_and(|value| *value == row.value));
    }
    Ok(acknowledged.len() - found)
}
