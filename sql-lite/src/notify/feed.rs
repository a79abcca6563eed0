//! Passes committed records to the listening sessions of a node.
//!
//! A *feed* is a task with a KV watch on the records of one database. It exists while a session of the node listens
//! there. The watch hides splits and leader changes, and returns each record once, in the order of commit timestamps.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::{Router, Watch, WatchRequest};
use flotilla_types::Timestamp;
use flotilla_types::budget::{Budget, Consumer};
use futures::channel::oneshot;
use parking_lot::Mutex;

use super::cleanup::Cleanup;
use super::queue::{Delivery, QUEUE_BYTES_MAX, Queue};
use super::record::{self, Record};
use crate::context::OwnTask;
use crate::error::{Result, SqlError, error};
use crate::schema::Oid;

/// The state of notifications that the sessions of a node share.
pub(crate) struct Notifier {
    pub(super) router: Router,
    pub(super) cleanup: Cleanup,
    memory: Budget,
    feeds: Mutex<BTreeMap<Oid, Feed>>,
}

struct Feed {
    /// Each task has its own, because it may run once more after it has been replaced.
    listeners: Arc<Mutex<Listeners>>,
    _task: OwnTask<()>,
}

#[derive(Default)]
struct Listeners {
    /// The queues of the sessions that listen on each channel, by process id.
    channels: BTreeMap<Arc<str>, BTreeMap<i32, Arc<Queue>>>,
    /// The records up to this timestamp are in the queues.
    resolved: Timestamp,
    /// The sessions that wait for `resolved` to reach a timestamp. Dropping a sender wakes its session.
    waiters: Vec<(Timestamp, oneshot::Sender<()>)>,
    has_failed: bool,
}

impl Notifier {
    /// Creates the state, which starts no task until a session listens or notifies.
    pub(crate) fn new(router: Router, memory: Budget) -> Self {
        Self { cleanup: Cleanup::new(router.clone()), router, memory, feeds: Mutex::default() }
    }

    /// Makes `queue` receive the records that have one of `channels`. Returns a timestamp such that every transaction
    /// that has yet to commit will commit above it. Dropping the future subscribes to nothing.
    pub(super) async fn subscribe(
        &self,
        database: Oid,
        process_id: i32,
        queue: &Arc<Queue>,
        channels: &BTreeSet<Arc<str>>,
        deadline: Duration,
    ) -> Result<Timestamp> {
        // Opening a watch resolves the present. It shares the subscription of the feed's watch, if there is one.
        let request = WatchRequest { span: record::records_of(database), after: None, previous_values: false };
        let watch = self.router.watch(request, deadline).await?;
        let start = watch.cursor().resolved();
        let mut feeds = self.feeds.lock();
        if feeds.get(&database).is_some_and(|feed| feed.listeners.lock().has_failed) {
            feeds.remove(&database);
        }
        let existing = feeds.get(&database).map(|feed| Arc::clone(&feed.listeners));
        let (is_new, shared) = (existing.is_none(), existing.unwrap_or_default());
        let mut listeners = shared.lock();
        for channel in channels {
            listeners.channels.entry(Arc::clone(channel)).or_default().insert(process_id, Arc::clone(queue));
        }
        // The feed may have failed since the check above, and has then not seen this queue.
        if listeners.has_failed {
            queue.close("history", lost("the node's watch has failed"));
        }
        drop(listeners);
        if is_new {
            let task = Box::pin(run_feed(watch, Arc::clone(&shared), self.memory.clone()));
            feeds.insert(database, Feed { listeners: shared, _task: OwnTask::spawn(&self.router, task) });
        }
        Ok(start)
    }

    /// Undoes [`Self::subscribe`] for one channel, and ends the feed if that was its last.
    pub(super) fn unsubscribe(&self, database: Oid, process_id: i32, channel: &str) {
        let mut feeds = self.feeds.lock();
        let Entry::Occupied(feed) = feeds.entry(database) else { return };
        let mut listeners = feed.get().listeners.lock();
        if let Some(queues) = listeners.channels.get_mut(channel) {
            queues.remove(&process_id);
            if queues.is_empty() {
                listeners.channels.remove(channel);
            }
        }
        let is_unused = listeners.channels.is_empty();
        drop(listeners);
        if is_unused {
            feed.remove();
        }
    }

    /// Waits until the records that have committed at `at` are in the queues, or the feed has ended.
    pub(super) async fn wait_for(&self, database: Oid, at: Timestamp) {
        let (sender, receiver) = oneshot::channel();
        self.add_waiter(database, at, sender);
        let _ = receiver.await;
    }

    fn add_waiter(&self, database: Oid, at: Timestamp, sender: oneshot::Sender<()>) {
        if let Some(feed) = self.feeds.lock().get(&database) {
            let mut listeners = feed.listeners.lock();
            listeners.waiters.retain(|(_, sender)| !sender.is_canceled());
            if listeners.resolved < at && !listeners.has_failed {
                listeners.waiters.push((at, sender));
            }
        }
    }

    /// Returns the number of listening sessions, and the size of the longest queue as a fraction of its limit.
    pub(crate) fn usage(&self) -> (usize, f64) {
        let (mut sessions, mut bytes) = (BTreeSet::new(), 0);
        for feed in self.feeds.lock().values() {
            for (process_id, queue) in feed.listeners.lock().channels.values().flatten() {
                if sessions.insert(*process_id) {
                    bytes = queue.bytes().max(bytes);
                }
            }
        }
        (sessions.len(), bytes as f64 / QUEUE_BYTES_MAX as f64)
    }
}

/// Fills the queues until the watch fails, and then ends the listening sessions.
async fn run_feed(mut watch: Watch, listeners: Arc<Mutex<Listeners>>, memory: Budget) -> Result<()> {
    let cause: SqlError = 'feed: loop {
        let batch = match watch.next().await {
            Ok(batch) => batch,
            Err(cause) => break cause.into(),
        };
        for event in &batch.events {
            // A deletion is the work of the cleanup.
            let Some(value) = &event.change.value else { continue };
            match Record::decode(value, event.change.timestamp) {
                Ok(record) => listeners.lock().dispatch(&Arc::new(record), &memory),
                Err(cause) => break 'feed cause,
            }
        }
        let (mut listeners, resolved) = (listeners.lock(), batch.cursor.resolved());
        listeners.resolved = resolved;
        listeners.waiters.retain(|(at, _)| *at > resolved);
    };
    tracing::warn!(error = cause.message, "notifications may have been lost; ending the listening sessions");
    let mut listeners = listeners.lock();
    listeners.has_failed = true;
    listeners.waiters.clear();
    listeners.channels.values().flatten().for_each(|(_, queue)| queue.close("history", lost(&cause.message)));
    Ok(())
}

fn lost(cause: &str) -> SqlError {
    error!(SNAPSHOT_TOO_OLD, "terminating connection because it may have missed notifications")
        .with_detail(format!("The notifications cannot be read: {cause}."))
        .with_hint("Connect and listen again, and then check the state that the notifications report on.")
}

impl Listeners {
    /// Adds `record` to the queue of each session that listens on one of its channels.
    fn dispatch(&self, record: &Arc<Record>, memory: &Budget) {
        let channels: BTreeSet<&str> = record.notifications().map(|(channel, _)| channel).collect();
        let queues: BTreeMap<_, _> = channels.into_iter().filter_map(|it| self.channels.get(it)).flatten().collect();
        let mut by_user = BTreeMap::<Consumer, Vec<&Arc<Queue>>>::new();
        for queue in queues.into_values() {
            by_user.entry(queue.consumer()).or_default().push(queue);
        }
        for (consumer, queues) in by_user {
            // A queue has up to two slots for each of its elements.
            let bytes = record.size_bytes() + size_of::<Delivery>() + 2 * size_of_val(&queues[..]);
            let mut reservation = memory.share(&consumer).reservation();
            let is_over_share = reservation.try_grow(bytes).is_err();
            reservation.resize(bytes);
            let delivery = Arc::new(Delivery { record: Arc::clone(record), is_over_share, _memory: reservation });
            queues.into_iter().for_each(|queue| queue.push(&delivery));
        }
    }
}
