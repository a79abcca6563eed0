//! The demo's workload: writers that continuously put new keys into each range, and record which writes were
//! acknowledged and when.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_client::{Client, ScanOptions, Span};
use tokio::task::JoinSet;

use super::{DemoError, POLL_INTERVAL, failed, single_node_client};
use crate::lock::lock;

/// Number of writers per range. Each has one write in flight, so an unavailable range shows up immediately as a pause.
const WRITERS: usize = 2;

/// Returns the common prefix of the keys in the workload's range number `range`.
pub(super) fn prefix(range: usize) -> String {
    format!("demo/{}/", (b'a' + u8::try_from(range % 26).unwrap_or(0)) as char)
}

/// The period during which a range acknowledged no writes.
#[derive(Debug, Clone)]
pub(super) struct Gap {
    /// Key prefix of the range.
    pub(super) prefix: String,
    /// Longest interval between two acknowledgements, starting with the last one before the kill.
    pub(super) longest: Duration,
}

/// The outcome of the workload.
pub(super) struct Written {
    /// Every acknowledged key with its value.
    pub(super) acknowledged: BTreeMap<Bytes, Bytes>,
    /// Number of writes whose outcome is unknown.
    pub(super) ambiguous: usize,
}

/// The acknowledged writes of one range, and the times of their acknowledgements.
#[derive(Default)]
struct RangeLog {
    ack_times: Vec<Instant>,
    acknowledged: BTreeMap<Bytes, Bytes>,
}

struct Shared {
    range_logs: Vec<Mutex<RangeLog>>,
    ambiguous: AtomicUsize,
    /// Sequence number of the next key to write.
    next: AtomicUsize,
    stop: AtomicBool,
}

/// The running writers. Dropping this value aborts them.
pub(super) struct Workload {
    shared: Arc<Shared>,
    writers: tokio::sync::Mutex<JoinSet<()>>,
}

impl Workload {
    pub(super) fn start(client: Client, ranges: usize) -> Self {
        let shared = Arc::new(Shared {
            range_logs: (0..ranges).map(|_| Mutex::default()).collect(),
            ambiguous: AtomicUsize::new(0),
            next: AtomicUsize::new(0),
            stop: AtomicBool::new(false),
        });
        let mut writers = JoinSet::new();
        for writer in 0..ranges * WRITERS {
            writers.spawn(write(Arc::clone(&shared), client.clone(), writer % ranges));
        }
        Self { shared, writers: tokio::sync::Mutex::new(writers) }
    }

    pub(super) fn acknowledged(&self) -> usize {
        (0..self.shared.range_logs.len()).map(|range| self.shared.range_log(range).ack_times.len()).sum()
    }

    /// Waits until `count` writes have been acknowledged in total.
    pub(super) async fn wait_for(&self, count: usize, timeout: Duration) -> Result<(), DemoError> {
        let started = Instant::now();
        while self.acknowledged() < count {
            if started.elapsed() > timeout {
                return Err(DemoError::Timeout(format!("{count} acknowledged writes (got {})", self.acknowledged())));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until every range has acknowledged a write at least 500 ms after the kill.
    pub(super) async fn wait_recovered(&self, killed_at: Instant, timeout: Duration) -> Result<(), DemoError> {
        // Responses that were already in flight at the kill do not show that a range has recovered.
        let recovered_after = killed_at + Duration::from_millis(500);
        loop {
            let stalled = (0..self.shared.range_logs.len()).find(|range| {
                self.shared.range_log(*range).ack_times.last().is_none_or(|last| *last < recovered_after)
            });
            let Some(stalled) = stalled else { return Ok(()) };
            if killed_at.elapsed() > timeout {
                return Err(DemoError::Timeout(format!("writes to {} to resume", prefix(stalled))));
            }
            tokio::time::sleep(POLL_INTERVAL / 10).await;
        }
    }

    /// Returns each range's longest pause since its last acknowledgement before the kill.
    pub(super) fn gaps(&self, killed_at: Instant) -> Vec<Gap> {
        let gap = |range| {
            let range_log = self.shared.range_log(range);
            let before = range_log.ack_times.partition_point(|at| *at <= killed_at).saturating_sub(1);
            let longest =
                range_log.ack_times[before..].windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
            Gap { prefix: prefix(range), longest }
        };
        (0..self.shared.range_logs.len()).map(gap).collect()
    }

    /// Stops the writers, letting each finish its current write.
    pub(super) async fn stop(&self) -> Written {
        self.shared.stop.store(true, Ordering::Relaxed);
        let mut writers = self.writers.lock().await;
        while writers.join_next().await.is_some() {}
        let mut acknowledged = BTreeMap::new();
        for range in 0..self.shared.range_logs.len() {
            acknowledged.append(&mut self.shared.range_log(range).acknowledged);
        }
        Written { acknowledged, ambiguous: self.shared.ambiguous.load(Ordering::Relaxed) }
    }
}

impl Shared {
    fn range_log(&self, range: usize) -> MutexGuard<'_, RangeLog> {
        lock(&self.range_logs[range])
    }
}

async fn write(shared: Arc<Shared>, client: Client, range: usize) {
    while !shared.stop.load(Ordering::Relaxed) {
        let n = shared.next.fetch_add(1, Ordering::Relaxed);
        let key = Bytes::from(format!("{}{n:08}", prefix(range)));
        let value = Bytes::from(format!("value {n} of {}", prefix(range)));
        match client.put(key.clone(), value.clone()).await {
            Ok(_) => {
                let mut range_log = shared.range_log(range);
                range_log.ack_times.push(Instant::now());
                range_log.acknowledged.insert(key, value);
            }
            Err(error) => {
                if error.is_ambiguous() {
                    shared.ambiguous.fetch_add(1, Ordering::Relaxed);
                }
                tracing::info!(%error, "write failed");
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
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
