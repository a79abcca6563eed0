//! Performs the KV requests that replicas need but cannot send themselves, because the raftstore does no I/O: updating
//! addressing records, looking up the current owner of a key, recording quarantines, and pushing transactions.
//!
//! The first three queues keep only the newest entry per range, so the number of replicas on the store bounds them. The
//! push queue has a fixed size; if a push is dropped, the range requests it again.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_kv::{KvError, Router};
use flotilla_system::events::{Event, EventLog};
use flotilla_types::{Key, RangeDescriptor, RangeId, RateLimit};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;

use crate::peer::directory::Directory;
use crate::ports::{Push, RangeTasks};
use crate::store::StoreHandle;

/// Maximum number of concurrent addressing record updates or lookups.
const CONCURRENCY: usize = 8;
/// Maximum number of queued pushes.
const PUSH_QUEUE_MAX: usize = 4096;
/// Maximum number of concurrent pushes. The limit is high because a push to an unavailable transaction record takes
/// seconds, and must not delay the pushes of other ranges.
const PUSH_CONCURRENCY: usize = 4096;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Minimum interval between log lines about retries, which every range makes while the meta range is unavailable.
const RETRY_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Implements [`RangeTasks`] by queueing each request for a background task that executes it through the KV router.
pub struct RangeWorker {
    pending: Mutex<Pending>,
    /// Notified when an entry is added to `pending`.
    work_added: Notify,
    /// For each requesting range, the key whose current owner must be looked up. The order is random, so that
    /// a batch that times out does not always omit the same ranges.
    lookups: Mutex<HashMap<RangeId, Key>>,
    lookup_added: Notify,
    /// Queue of pushes. `push_receiver` holds the other end until `run_pushes` takes it.
    pushes: mpsc::Sender<Push>,
    push_receiver: Mutex<Option<mpsc::Receiver<Push>>>,
    /// Notified when this store publishes the system range's descriptor, as it does on becoming that range's leader.
    pub(super) system_range_published: Notify,
    directory: Arc<Directory>,
    retry_log: Mutex<RateLimit>,
}

#[derive(Default)]
struct Pending {
    /// Descriptors to write to their addressing records.
    descriptors: BTreeMap<RangeId, RangeDescriptor>,
    /// The messages of events, by kind and range. The store can report these at startup, before there is an event log.
    events: BTreeMap<(&'static str, Option<RangeId>), String>,
}

impl RangeWorker {
    /// Creates a worker that only queues requests. The store needs it at startup, before a router exists;
    /// `Cluster::start` spawns the tasks that drain the queues.
    #[must_use]
    pub fn new(directory: Arc<Directory>) -> Arc<Self> {
        let (pushes, push_receiver) = mpsc::channel(PUSH_QUEUE_MAX);
        Arc::new(Self {
            pending: Mutex::default(),
            work_added: Notify::new(),
            lookups: Mutex::default(),
            lookup_added: Notify::new(),
            pushes,
            push_receiver: Mutex::new(Some(push_receiver)),
            system_range_published: Notify::new(),
            directory,
            retry_log: Mutex::new(RateLimit::new(1, RETRY_LOG_INTERVAL)),
        })
    }

    /// Pushes the transactions that block requests and returns the results to the store. Runs until the task is
    /// aborted.
    pub(super) async fn run_pushes(self: Arc<Self>, router: Router, store: StoreHandle) {
        let receiver = self.push_receiver.lock().take();
        let Some(pushes) = receiver else { return };
        let pushed = ReceiverStream::new(pushes).for_each_concurrent(PUSH_CONCURRENCY, |push| {
            let (router, store) = (router.clone(), store.clone());
            async move {
                let Push { range, number, keys, push } = push;
                let result = router.push(*push, keys).await;
                if let Err(error) = &result {
                    tracing::debug!(%range, %error, "transaction push failed; the range will retry");
                }
                store.pushed(range, number, result.ok());
            }
        });
        pushed.await;
    }

    /// Processes addressing record updates and quarantines until the task is aborted.
    pub(super) async fn run(self: Arc<Self>, router: Router, store: StoreHandle, events: EventLog) {
        loop {
            self.work_added.notified().await;
            loop {
                let Pending { descriptors, events: reported } = std::mem::take(&mut *self.pending.lock());
                for ((kind, range), message) in reported {
                    let subject = if range.is_some() { "the replica" } else { "a file" };
                    let event = Event::new(kind, format!("{subject} on node {} {message}", store.store().0));
                    events.record(range.into_iter().fold(event.with_store(store.store()), Event::with_range));
                }
                if descriptors.is_empty() {
                    break;
                }
                let failed = self.publish_descriptors(&router, descriptors).await;
                if failed {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Writes the addressing records of `descriptors`. Failed updates are requeued unless a newer descriptor has
    /// arrived. Returns whether any update failed.
    async fn publish_descriptors(&self, router: &Router, descriptors: BTreeMap<RangeId, RangeDescriptor>) -> bool {
        let results = stream::iter(descriptors.into_values()).map(|descriptor| async {
            let deadline = router.clock().mono() + REQUEST_TIMEOUT;
            (router.update_meta_record(descriptor.clone(), deadline).await, descriptor)
        });
        let results: Vec<(Result<(), KvError>, RangeDescriptor)> =
            results.buffer_unordered(CONCURRENCY).collect().await;
        let mut failed = false;
        for (result, descriptor) in results {
            if let Err(error) = result {
                if let Some(suppressed) = self.retry_log.lock().admit(Instant::now()) {
                    let range = descriptor.range;
                    tracing::info!(%range, %error, suppressed, "cannot update the addressing record; retrying");
                }
                failed = true;
                self.pending.lock().descriptors.entry(descriptor.range).or_insert(descriptor);
            }
        }
        failed
    }

    /// Looks up the owners of keys until the task is aborted. A store that was cut off can have a lookup queued for
    /// every replica, so this is separate from [`Self::run`], whose updates must not wait for them.
    pub(super) async fn run_lookups(self: Arc<Self>, router: Router, store: StoreHandle) {
        let (router, store) = (&router, &store);
        loop {
            self.lookup_added.notified().await;
            let lookups = std::mem::take(&mut *self.lookups.lock());
            // One deadline for the batch keeps an unavailable meta range from delaying later lookups for long. A
            // replica whose lookup fails or is omitted requests it again.
            let deadline = router.clock().mono() + REQUEST_TIMEOUT;
            let in_time = lookups.into_iter().take_while(|_| router.clock().mono() < deadline);
            let requests = stream::iter(in_time).map(|(range, key)| async move {
                if let Ok(current) = router.owner(&key, deadline).await {
                    store.descriptor_found(range, current);
                }
            });
            requests.buffer_unordered(CONCURRENCY).collect::<Vec<()>>().await;
        }
    }
}

impl RangeTasks for RangeWorker {
    fn publish_descriptor(&self, descriptor: RangeDescriptor) {
        if descriptor.range == RangeId::META1 {
            return self.directory.learn_root(descriptor);
        }
        if descriptor.range == RangeId::SYSTEM {
            self.system_range_published.notify_one();
        }
        self.pending.lock().descriptors.insert(descriptor.range, descriptor);
        self.work_added.notify_one();
    }

    fn lookup_descriptor(&self, range: RangeId, key: Key) {
        self.lookups.lock().insert(range, key);
        self.lookup_added.notify_one();
    }

    fn push(&self, push: Push) {
        if self.pushes.try_send(push).is_err() {
            metrics::counter!("flotilla_txn_pushes_dropped_total").increment(1);
        }
    }

    fn quarantined(&self, range: RangeId, reason: &str) {
        tracing::error!(%range, reason, "replica is quarantined until it is replaced");
        metrics::counter!("flotilla_replicas_quarantined_total").increment(1);
        self.pending.lock().events.insert(("replica.quarantined", Some(range)), format!("is quarantined: {reason}"));
        self.work_added.notify_one();
    }

    fn damaged(&self, range: Option<RangeId>, reason: &str) {
        let kind = if let Some(range) = range {
            tracing::error!(%range, reason, "replica is damaged; it is replaced if the range has an intact one");
            metrics::counter!("flotilla_replicas_damaged_total").increment(1);
            "replica.damaged"
        } else {
            tracing::error!(reason, "a file of the store is damaged; replace this node (docs/guides/operations.md)");
            "node.damaged"
        };
        self.pending.lock().events.insert((kind, range), format!("is damaged: {reason}"));
        self.work_added.notify_one();
    }
}
