//! Performs the KV requests that replicas need but cannot send themselves, because the raftstore does no I/O: updating
//! addressing records, looking up the current owner of a key, and pushing transactions.
//!
//! The first two queues keep only the newest entry per range, so the number of replicas on the store bounds them. The
//! push queue has a fixed size; if a push is dropped, the range requests it again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use flotilla_kv::{KvError, Router};
use flotilla_types::{Key, RangeDescriptor, RangeId};
use futures::{StreamExt, stream};
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;

use crate::lock::lock;
use crate::peer::directory::Directory;
use crate::ports::{Push, RangeTasks};
use crate::store::StoreHandle;

/// Maximum number of concurrent addressing record updates or lookups.
const PARALLEL: usize = 8;
/// Maximum number of queued pushes.
const PUSHES_MAX: usize = 4096;
/// Maximum number of concurrent pushes. The limit is high because a push to an unavailable transaction record takes
/// seconds, and must not delay the pushes of other ranges.
const PUSHES_AT_ONCE: usize = 4096;
const DEADLINE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(200);

/// Implements [`RangeTasks`] by queueing each request for a background task that executes it through the KV router.
pub struct RangeWorker {
    wanted: Mutex<Wanted>,
    /// Notified when an entry is added to `pending`.
    filled: Notify,
    /// Queue of pushes. `push_receiver` holds the other end until `run_pushes` takes it.
    pushes: mpsc::Sender<Push>,
    to_push: Mutex<Option<mpsc::Receiver<Push>>>,
    /// Wakes the placement driver when a descriptor changed or a replica was quarantined.
    pub(super) moved: Notify,
    directory: Arc<Directory>,
}

#[derive(Default)]
struct Wanted {
    lead: BTreeMap<RangeId, RangeDescriptor>,
    confirm: BTreeMap<RangeId, Key>,
}

impl RangeWorker {
    /// Creates a worker that only queues requests. The store needs it at startup, before a router exists;
    /// `Cluster::start` spawns the tasks that drain the queues.
    #[must_use]
    pub fn new(directory: Arc<Directory>) -> Arc<Self> {
        let (pushes, to_push) = mpsc::channel(PUSHES_MAX);
        Arc::new(Self {
            wanted: Mutex::default(),
            filled: Notify::new(),
            pushes,
            to_push: Mutex::new(Some(to_push)),
            moved: Notify::new(),
            directory,
        })
    }

    /// Pushes the transactions that block requests and returns the results to the store. Runs until the task is
    /// aborted.
    pub(super) async fn push_all(self: Arc<Self>, router: Router, store: StoreHandle) {
        let taken = lock(&self.to_push).take();
        let Some(pushes) = taken else { return };
        let pushed = ReceiverStream::new(pushes).for_each_concurrent(PUSHES_AT_ONCE, |push| {
            let (router, store) = (router.clone(), store.clone());
            async move {
                let Push { range, number, keys, push } = push;
                let result = router.push(*push, keys).await;
                if let Err(error) = &result {
                    tracing::debug!(%range, %error, "a transaction's record was not asked; the range asks again");
                }
                store.pushed(range, number, result.ok());
            }
        });
        pushed.await;
    }

    /// Processes addressing record updates and owner lookups until the task is aborted.
    pub(super) async fn run(self: Arc<Self>, router: Router, store: StoreHandle) {
        loop {
            self.filled.notified().await;
            loop {
                let Wanted { lead, confirm } = std::mem::take(&mut *self.wanted());
                if lead.is_empty() && confirm.is_empty() {
                    break;
                }
                let failed = self.keep_all(&router, lead).await;
                self.confirm_all(&router, &store, confirm).await;
                if failed {
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
    }

    /// Writes the addressing records of `descriptors`. Failed updates are requeued unless a newer descriptor has
    /// arrived. Returns whether any update failed.
    async fn keep_all(&self, router: &Router, lead: BTreeMap<RangeId, RangeDescriptor>) -> bool {
        let kept = stream::iter(lead.into_values()).map(|descriptor| async {
            let deadline = router.clock().mono() + DEADLINE;
            (router.update_meta_record(descriptor.clone(), deadline).await, descriptor)
        });
        let kept: Vec<(Result<(), KvError>, RangeDescriptor)> = kept.buffer_unordered(PARALLEL).collect().await;
        let mut failed = false;
        for (result, descriptor) in kept {
            if let Err(error) = result {
                tracing::info!(range = %descriptor.range, %error, "its addressing record is not written yet");
                failed = true;
                self.wanted().lead.entry(descriptor.range).or_insert(descriptor);
            }
        }
        self.moved.notify_one();
        failed
    }

    async fn confirm_all(&self, router: &Router, store: &StoreHandle, confirm: BTreeMap<RangeId, Key>) {
        let asked = stream::iter(confirm).map(|(range, key)| async move {
            let deadline = router.clock().mono() + DEADLINE;
            // If the lookup fails, the replica requests it again.
            if let Ok(current) = router.owner(&key, deadline).await {
                store.confirmed(range, current);
            }
        });
        asked.buffer_unordered(PARALLEL).collect::<Vec<()>>().await;
    }

    fn wanted(&self) -> MutexGuard<'_, Wanted> {
        lock(&self.wanted)
    }
}

impl RangeTasks for RangeWorker {
    fn lead(&self, descriptor: RangeDescriptor) {
        if descriptor.range == RangeId::META1 {
            self.directory.learn_root(descriptor);
            return self.moved.notify_one();
        }
        self.wanted().lead.insert(descriptor.range, descriptor);
        self.filled.notify_one();
    }

    fn confirm(&self, range: RangeId, key: Key) {
        self.wanted().confirm.insert(range, key);
        self.filled.notify_one();
    }

    fn push(&self, push: Push) {
        if self.pushes.try_send(push).is_err() {
            metrics::counter!("flotilla_txn_pushes_dropped_total").increment(1);
        }
    }

    fn lost(&self, range: RangeId, why: &str) {
        tracing::error!(%range, why, "a replica is out of order and waits to be replaced");
        metrics::counter!("flotilla_replicas_quarantined_total").increment(1);
        self.moved.notify_one();
    }
}
