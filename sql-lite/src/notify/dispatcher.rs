//! Passes committed records to the listening sessions of a node.
//!
//! A *dispatcher* is a task with a KV watch on the records of one database. It runs while a session of the node listens
//! in that database. The watch continues across splits and leader changes, and returns each record once, in the order
//! of commit timestamps. If the watch fails, the listening sessions are terminated, because they could miss records.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::{Router, Watch, WatchCursor, WatchRequest};
use flotilla_sql_exec::transaction::OwnTask;
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::Oid;
use flotilla_types::Timestamp;
use flotilla_types::budget::{Budget, Consumer};
use futures::channel::oneshot;
use parking_lot::Mutex;

use super::cleanup::Cleanup;
use super::queue::{Delivery, Limits, QUEUE_BYTES_MAX, Queue, Source, position_after};
use super::record::{self, Record};

/// The dispatchers and the cleanup task of a node, which all its sessions share.
pub(crate) struct Notifier {
    pub(super) router: Router,
    pub(super) cleanup: Cleanup,
    limits: Limits,
    dispatchers: Mutex<BTreeMap<Oid, Dispatcher>>,
}

struct Dispatcher {
    /// Not shared with a later dispatcher of the database, because a cancelled task may be polled once more.
    listeners: Arc<Mutex<Listeners>>,
    _task: OwnTask<()>,
}

#[derive(Default)]
struct Listeners {
    /// The queues of the sessions that listen on each channel, by process id.
    channels: BTreeMap<Arc<str>, BTreeMap<i32, Arc<Queue>>>,
    /// The watch's resolved timestamp. All records that have committed at or below it have been added to the queues.
    resolved: Timestamp,
    /// The sessions that wait for `resolved` to reach a timestamp. Dropping a sender wakes its session.
    waiters: Vec<(Timestamp, oneshot::Sender<()>)>,
    /// Whether the watch has failed. The next subscription then starts a new dispatcher.
    has_failed: bool,
}

impl Notifier {
    /// Creates the state, which starts no task until a session listens or notifies.
    pub(crate) fn new(router: Router, memory: Budget) -> Self {
        Self {
            cleanup: Cleanup::new(router.clone()),
            router,
            limits: Limits::new(memory),
            dispatchers: Mutex::default(),
        }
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
        // A new watch starts at a current resolved timestamp, which is the result. If a dispatcher exists, the watch is
        // opened only for that timestamp, and shares the dispatcher's subscription to the range.
        let request = WatchRequest { span: record::records_of(database), after: None, previous_values: false };
        let watch = self.router.watch(request, deadline).await?;
        let start = watch.cursor().resolved();
        let mut dispatchers = self.dispatchers.lock();
        if dispatchers.get(&database).is_some_and(|dispatcher| dispatcher.listeners.lock().has_failed) {
            dispatchers.remove(&database);
        }
        let existing = dispatchers.get(&database).map(|dispatcher| Arc::clone(&dispatcher.listeners));
        let (is_new, shared) = (existing.is_none(), existing.unwrap_or_default());
        let mut listeners = shared.lock();
        for channel in channels {
            listeners.channels.entry(Arc::clone(channel)).or_default().insert(process_id, Arc::clone(queue));
        }
        // The dispatcher may have failed since the check above, and has then not seen this queue.
        if listeners.has_failed {
            queue.close("the node's watch has failed");
        }
        drop(listeners);
        if is_new {
            let source = Source { router: self.router.clone(), database, limits: self.limits.clone() };
            let task = Box::pin(run_dispatcher(watch, Arc::clone(&shared), source));
            dispatchers.insert(database, Dispatcher { listeners: shared, _task: OwnTask::spawn(&self.router, task) });
        }
        Ok(start)
    }

    /// Undoes [`Self::subscribe`] for one channel, and ends the dispatcher if no channel has a listener any more.
    pub(super) fn unsubscribe(&self, database: Oid, process_id: i32, channel: &str) {
        let mut dispatchers = self.dispatchers.lock();
        let Entry::Occupied(dispatcher) = dispatchers.entry(database) else { return };
        let mut listeners = dispatcher.get().listeners.lock();
        if let Some(queues) = listeners.channels.get_mut(channel) {
            queues.remove(&process_id);
            if queues.is_empty() {
                listeners.channels.remove(channel);
            }
        }
        let is_unused = listeners.channels.is_empty();
        drop(listeners);
        if is_unused {
            dispatcher.remove();
        }
    }

    /// Waits until the records that have committed at `at` are in the queues, or the dispatcher has ended.
    pub(super) async fn wait_for(&self, database: Oid, at: Timestamp) {
        let (sender, receiver) = oneshot::channel();
        self.add_waiter(database, at, sender);
        let _ = receiver.await;
    }

    fn add_waiter(&self, database: Oid, at: Timestamp, sender: oneshot::Sender<()>) {
        if let Some(dispatcher) = self.dispatchers.lock().get(&database) {
            let mut listeners = dispatcher.listeners.lock();
            listeners.waiters.retain(|(_, sender)| !sender.is_canceled());
            if listeners.resolved < at && !listeners.has_failed {
                listeners.waiters.push((at, sender));
            }
        }
    }

    /// Returns the number of listening sessions, and the size of the longest queue as a fraction of its limit.
    pub(crate) fn usage(&self) -> (usize, f64) {
        let (mut sessions, mut bytes) = (BTreeSet::new(), 0);
        for dispatcher in self.dispatchers.lock().values() {
            for (process_id, queue) in dispatcher.listeners.lock().channels.values().flatten() {
                if sessions.insert(*process_id) {
                    bytes = queue.bytes().max(bytes);
                }
            }
        }
        (sessions.len(), bytes as f64 / QUEUE_BYTES_MAX as f64)
    }
}

/// Fills the queues until the watch fails, and then ends the listening sessions.
async fn run_dispatcher(mut watch: Watch, listeners: Arc<Mutex<Listeners>>, source: Source) -> Result<()> {
    let cause: SqlError = 'watch: loop {
        let mut position = watch.cursor().clone();
        let batch = match watch.next().await {
            Ok(batch) => batch,
            Err(cause) => break cause.into(),
        };
        for event in &batch.events {
            // An event without a value is a deletion by the cleanup task.
            let Some(value) = &event.change.value else { continue };
            let positions = position..position_after(&event.change);
            position = positions.end.clone();
            match Record::decode(value, event.change.timestamp) {
                Ok(record) => listeners.lock().dispatch(&Arc::new(record), &positions, &source),
                Err(cause) => break 'watch cause,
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
    listeners.channels.values().flatten().for_each(|(_, queue)| queue.close(&cause.message));
    Ok(())
}

impl Listeners {
    /// Adds `record`, which is between `positions`, to the queue of each session that listens on one of its channels.
    fn dispatch(&self, record: &Arc<Record>, positions: &Range<WatchCursor>, source: &Source) {
        let channels: BTreeSet<&str> = record.notifications().map(|(channel, _)| channel).collect();
        let queues: BTreeMap<_, _> = channels.into_iter().filter_map(|it| self.channels.get(it)).flatten().collect();
        let mut by_user = BTreeMap::<Consumer, Vec<&Arc<Queue>>>::new();
        for queue in queues.into_values() {
            by_user.entry(queue.consumer()).or_default().push(queue);
        }
        for (consumer, queues) in by_user {
            let delivery = Delivery::new(Arc::clone(record), &consumer, queues.len(), &source.limits);
            queues.into_iter().for_each(|queue| queue.push(&delivery, positions, source));
        }
    }
}
