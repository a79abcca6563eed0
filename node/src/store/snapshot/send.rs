//! Sends snapshots. Each transfer has its own thread, because it spends most of its time blocked on the receiver.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use flotilla_range::event::Event;
use flotilla_range::message::{SnapshotHeader, SnapshotId};
use flotilla_range::snapshot::frames::FrameWriter;
use flotilla_storage::engine::Reader;
use flotilla_storage::keys;
use flotilla_types::{SNAPSHOTS_SENT_MAX, StoreId};
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::ports::Network;
use crate::store::fatal::OnFailure;
use crate::store::metrics;
use crate::store::raftstore::mailbox::Mailbox;
use crate::store::workers::threads;
use crate::store::workers::throttle::Throttle;

/// A transfer may take this long, plus `TIMEOUT_PER_MIB`. A slower one is aborted, because its engine snapshot keeps
/// obsolete data on disk.
const TIMEOUT_BASE: Duration = Duration::from_secs(600);
/// Allows for a link of 140 kbit/s.
const TIMEOUT_PER_MIB: Duration = Duration::from_secs(60);

/// Starts, rate-limits and stops outgoing snapshot transfers. Shared by the raftstore thread and the transfer threads.
pub(crate) struct SendManager {
    network: Arc<dyn Network>,
    mailbox: Arc<Mailbox>,
    limiter: Throttle,
    stopping: AtomicBool,
    state: Mutex<State>,
    stopped: Condvar,
    on_failure: OnFailure,
}

#[derive(Default)]
struct State {
    running: usize,
    threads: Vec<JoinHandle<()>>,
}

impl SendManager {
    pub(crate) fn new(
        network: Arc<dyn Network>,
        mailbox: Arc<Mailbox>,
        limiter: Throttle,
        on_failure: OnFailure,
    ) -> Self {
        Self {
            network,
            mailbox,
            limiter,
            stopping: AtomicBool::new(false),
            state: Mutex::default(),
            stopped: Condvar::new(),
            on_failure,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Starts sending the range's data from `snapshot`. The raftstore always receives `Event::SnapshotSent`, even if
    /// the transfer cannot start.
    pub(crate) fn start(self: &Arc<Self>, to: StoreId, header: SnapshotHeader, snapshot: Box<dyn Reader + Send>) {
        let id = header.id;
        let mut state = self.state();
        state.threads.retain(|thread| !thread.is_finished());
        if state.running >= SNAPSHOTS_SENT_MAX as usize || self.stopping.load(Ordering::Relaxed) {
            drop(state);
            return self.report_result(id, false);
        }
        let outgoing = Arc::clone(self);
        let run = move || {
            let delivered = outgoing.transfer(to, header, snapshot.as_ref());
            drop(snapshot);
            outgoing.state().running -= 1;
            outgoing.report_result(id, delivered);
        };
        match threads::spawn("snapshot-out", &self.on_failure, run) {
            Ok(thread) => {
                state.running += 1;
                state.threads.push(thread);
            }
            Err(error) => {
                drop(state);
                tracing::warn!(%error, "failed to spawn a thread to send a snapshot");
                self.report_result(id, false);
            }
        }
    }

    fn report_result(&self, id: SnapshotId, delivered: bool) {
        metrics::snapshots("out", if delivered { "delivered" } else { "failed" }).increment(1);
        self.mailbox.push_event(Event::SnapshotSent { id, delivered });
    }

    fn transfer(&self, to: StoreId, header: SnapshotHeader, snapshot: &dyn Reader) -> bool {
        let started = Instant::now();
        let (range, replica) = (header.descriptor.range, header.envelope.from);
        let spans = keys::spans(range, &header.descriptor.span);
        let mut frames = FrameWriter::new(snapshot, header.id, spans);
        let (sent, mut mebibytes) = (metrics::snapshot_bytes("out"), 0.0);
        let mut sink = self.network.open_snapshot(to, header);
        loop {
            let frame = match frames.next_frame() {
                Ok(Some(frame)) => frame,
                Ok(None) => return sink.finish(),
                Err(error) => {
                    let reason = format!("read failed during a snapshot: {error}");
                    self.mailbox.push_event(Event::Damaged { range, replica, reason });
                    return false;
                }
            };
            mebibytes += frame.len() as f64 / f64::from(1 << 20);
            if started.elapsed() > TIMEOUT_BASE + TIMEOUT_PER_MIB.mul_f64(mebibytes) {
                tracing::warn!(%range, %to, mebibytes, "aborted a slow snapshot transfer; it will be retried");
                return false;
            }
            if !self.sleep(self.limiter.reserve(frame.len())) {
                return false;
            }
            sent.increment(frame.len() as u64);
            if let Err(error) = sink.frame(frame) {
                tracing::info!(%range, %to, %error, "failed to send a snapshot");
                return false;
            }
        }
    }

    /// Sleeps for `time`. Returns false, possibly early, if the store is stopping.
    fn sleep(&self, time: Duration) -> bool {
        let until = Instant::now() + time;
        let mut state = self.state();
        loop {
            let remaining = until.saturating_duration_since(Instant::now());
            if self.stopping.load(Ordering::Relaxed) || remaining.is_zero() {
                return !self.stopping.load(Ordering::Relaxed);
            }
            self.stopped.wait_for(&mut state, remaining);
        }
    }

    /// Aborts all transfers and joins their threads. The deadlines of `SnapshotSink` bound the wait.
    pub(crate) fn close(&self) {
        let running = {
            let mut state = self.state();
            self.stopping.store(true, Ordering::Relaxed);
            std::mem::take(&mut state.threads)
        };
        self.stopped.notify_all();
        running.into_iter().for_each(|thread| threads::join("snapshot-out", Some(thread)));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use flotilla_range::liveness::LivenessMessage;
    use flotilla_range::message::{Envelope, PeerMessage};
    use flotilla_storage::engine::Engine as _;
    use flotilla_storage::memory::MemoryEngine;
    use flotilla_types::{RangeId, ReplicaId};

    use super::*;
    use crate::fixture::range_on;
    use crate::ports::SnapshotSink;
    use crate::store::Failure;
    use crate::store::workers::throttle::Rates;

    struct PanickingNetwork;

    impl Network for PanickingNetwork {
        fn send(&self, _: Vec<(StoreId, PeerMessage)>) {}
        fn send_liveness(&self, _: StoreId, _: LivenessMessage) {}
        fn unacknowledged(&self) -> BTreeMap<StoreId, Duration> {
            BTreeMap::new()
        }
        fn reachable(&self) -> BTreeSet<StoreId> {
            BTreeSet::new()
        }
        fn support_withdrawn(&self, _: StoreId) {}
        fn open_snapshot(&self, _: StoreId, _: SnapshotHeader) -> Box<dyn SnapshotSink> {
            panic!("injected bug")
        }
    }

    /// The transfer would otherwise never end, and would keep its range from truncating its log.
    #[test]
    fn panic_during_a_transfer_is_fatal() {
        let (sender, failures) = crossbeam::channel::bounded(1);
        let on_failure = OnFailure::new(move |failure| sender.send(failure).unwrap());
        let mailbox = Arc::new(Mailbox::new(StoreId(1), 160 << 20));
        let manager =
            Arc::new(SendManager::new(Arc::new(PanickingNetwork), mailbox, Rates::idle().for_snapshots(), on_failure));
        let (range, message) = (RangeId(7), bytes::Bytes::new());
        let envelope = Envelope { range, from: ReplicaId(1), to: ReplicaId(2), lead_epoch: 0, message };
        let header =
            SnapshotHeader { id: SnapshotId { from: StoreId(1), number: 1 }, descriptor: range_on(2), envelope };
        manager.start(StoreId(2), header, MemoryEngine::new().snapshot());
        manager.close();
        assert!(matches!(failures.try_recv(), Ok(Failure::Panic { thread: "snapshot-out", .. })));
    }
}
