//! All subscriptions and feeds of a gateway. The registry does no I/O: it queues [`Task`]s, which its caller spawns.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use flotilla_types::budget::{Budget, Consumer, Reservation};
use flotilla_types::{FeedMessage, FeedUpdate, KeySpan, StoreId, SubscriptionId, Timestamp};
use futures::channel::mpsc;

use super::subscription::{Job, Output, RETENTION, Subscription, WatcherId};
use super::{RecentChanges, WatchStats};
use crate::{KvError, WatchConfig};

/// How often `maintain` must be called.
pub(crate) const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// A subscription outlives its last watcher by this many intervals. A contended lock is watched again and again.
const LINGER_INTERVALS: u32 = 3;
/// Maximum number of updates in one request.
const UPDATES_MAX: usize = 256;
/// A pass over stored changes does not start with less than this fraction of the memory for backlogs. That limits the
/// number of one user's concurrent passes to about twenty.
const BACKLOG_SHARE_MIN: usize = 1024;

/// A background task to spawn.
pub(crate) enum Task {
    /// Calls `maintain` periodically, until that returns `false`.
    Maintain,
    /// Runs the feed from a store until it fails or is unused, and then calls `on_feed_ended`. The receiver signals
    /// that `take_updates` has something new.
    Feed(StoreId, mpsc::Receiver<()>),
    Segment(SubscriptionId, Job),
}

/// The updates that wait to be sent to one store. At most one feed per store exists at a time.
struct FeedQueue {
    updates: VecDeque<(SubscriptionId, FeedUpdate)>,
    /// Only the latest `Resolve` of each subscription is sent.
    resolves: BTreeMap<SubscriptionId, Timestamp>,
    signal: mpsc::Sender<()>,
}

/// The span of a subscription, and its reader if it is passive.
type Identity = (KeySpan, Option<u64>);

struct Entry {
    identity: Identity,
    subscription: Subscription,
    /// The number of maintenance intervals for which the subscription has had no watchers.
    unused_intervals: u32,
    /// The subscription is removed after this many of them.
    linger_intervals: u32,
}

/// The state of all watches of a gateway.
pub(crate) struct WatchRegistry {
    config: WatchConfig,
    last_id: u64,
    subscriptions: BTreeMap<SubscriptionId, Box<Entry>>,
    by_identity: BTreeMap<Identity, SubscriptionId>,
    feeds: BTreeMap<StoreId, FeedQueue>,
    watchers: usize,
    /// The memory of the subscriptions' recent changes.
    recent_bytes: usize,
    /// The memory for the watchers' backlogs.
    backlogs: Budget,
    /// Whether a reservation has failed since the last maintenance.
    lacks_backlog_memory: bool,
    is_maintained: bool,
    tasks: Vec<Task>,
}

impl WatchRegistry {
    pub(crate) fn new(config: WatchConfig) -> Self {
        Self {
            config,
            last_id: 0,
            subscriptions: BTreeMap::new(),
            by_identity: BTreeMap::new(),
            feeds: BTreeMap::new(),
            watchers: 0,
            recent_bytes: 0,
            backlogs: Budget::with_reserve(config.memory_max / 2, 0),
            lacks_backlog_memory: false,
            is_maintained: false,
            tasks: Vec::new(),
        }
    }

    pub(crate) fn take_tasks(&mut self) -> Vec<Task> {
        std::mem::take(&mut self.tasks)
    }

    pub(crate) fn stats(&self) -> WatchStats {
        let memory_bytes = self.recent_bytes + self.backlogs.used();
        WatchStats { watchers: self.watchers, subscriptions: self.subscriptions.len(), memory_bytes }
    }

    /// Returns the oldest frontier of the subscriptions that have watchers, are not passive, and have been resolved.
    pub(crate) fn oldest_frontier(&self) -> Option<Timestamp> {
        let watched = self
            .subscriptions
            .values()
            .filter(|entry| entry.identity.1.is_none())
            .map(|entry| &entry.subscription)
            .filter(|found| found.has_watchers());
        watched.map(Subscription::frontier).filter(|frontier| *frontier > Timestamp::ZERO).min()
    }

    /// Registers a watcher of `span` that needs the changes above `resolved`, or from the present if that is `None`.
    pub(crate) fn open(
        &mut self,
        span: &KeySpan,
        resolved: Option<Timestamp>,
        now: Timestamp,
    ) -> Result<(SubscriptionId, WatcherId), KvError> {
        // Unused subscriptions linger, so they need a limit of their own.
        if self.watchers.max(self.subscriptions.len() / 2) >= self.config.watchers_max {
            return Err(overloaded("this node's watches"));
        }
        // An old cursor is left to its own watcher, so that it cannot delay the others.
        let after = resolved.filter(|resolved| *resolved >= now.minus(RETENTION)).unwrap_or(now);
        Ok(self.add_watcher((span.clone(), None), after, resolved, LINGER_INTERVALS))
    }

    /// Registers a watcher of the passive subscription that `reader` has for `span`. The limits do not apply, because
    /// each reader needs a slot.
    pub(crate) fn open_passive(&mut self, request: &RecentChanges) -> (SubscriptionId, WatcherId) {
        let linger = request.linger.div_duration_f64(MAINTENANCE_INTERVAL).ceil() as u32;
        self.add_watcher((request.span.clone(), Some(request.reader)), request.after, Some(request.after), linger)
    }

    fn add_watcher(
        &mut self,
        identity: Identity,
        after: Timestamp,
        resolved: Option<Timestamp>,
        linger_intervals: u32,
    ) -> (SubscriptionId, WatcherId) {
        let id = *self.by_identity.entry(identity).or_insert_with_key(|identity| {
            self.last_id += 1;
            let subscription = Subscription::new(identity.0.clone(), after, identity.1.is_some());
            let entry = Entry { identity: identity.clone(), subscription, unused_intervals: 0, linger_intervals };
            self.subscriptions.insert(SubscriptionId(self.last_id), Box::new(entry));
            SubscriptionId(self.last_id)
        });
        if !std::mem::replace(&mut self.is_maintained, true) {
            self.tasks.push(Task::Maintain);
        }
        self.watchers += 1;
        let watcher = self.update(id, |subscription| subscription.add_watcher(resolved));
        (id, watcher.expect("an indexed subscription exists"))
    }

    pub(crate) fn close(&mut self, id: SubscriptionId, watcher: WatcherId) {
        self.watchers -= 1;
        if let Some(entry) = self.subscriptions.get_mut(&id) {
            entry.subscription.remove_watcher(watcher);
            entry.unused_intervals = 0;
        }
    }

    /// Changes a subscription, enforces the memory limits, and starts the work that it then needs. Returns `None` if
    /// the subscription has been removed.
    pub(crate) fn update<T>(&mut self, id: SubscriptionId, change: impl FnOnce(&mut Subscription) -> T) -> Option<T> {
        let (recent_max, subscription) =
            (self.config.memory_max / 2, &mut self.subscriptions.get_mut(&id)?.subscription);
        self.recent_bytes -= subscription.bytes();
        let result = change(subscription);
        // A passive subscription holds a whole interval, and one range may have most of the cluster's writes.
        subscription.shrink_to(if subscription.is_passive() { recent_max } else { recent_max / 4 });
        self.recent_bytes += subscription.bytes();
        for output in subscription.take_outputs() {
            match output {
                Output::Send(store, update) => self.send(store, id, update),
                Output::Run(job) => self.tasks.push(Task::Segment(id, job)),
            }
        }
        while self.recent_bytes > recent_max {
            self.halve_large_buffers();
        }
        Some(result)
    }

    /// Halves the buffers that have at least half of the average size, which frees at least a quarter of the memory.
    fn halve_large_buffers(&mut self) {
        let large = self.recent_bytes / self.subscriptions.len() / 2;
        let subscriptions = self.subscriptions.values_mut().map(|entry| &mut entry.subscription);
        for subscription in subscriptions.filter(|subscription| subscription.bytes() >= large) {
            self.recent_bytes -= subscription.bytes();
            subscription.shrink_to(subscription.bytes() / 2);
            self.recent_bytes += subscription.bytes();
        }
    }

    /// Reserves a quarter of the memory for backlogs that is available to `consumer`.
    pub(crate) fn reserve_backlog(&mut self, consumer: &Consumer) -> Result<Reservation, KvError> {
        let share = self.backlogs.share(consumer);
        let bytes = share.available_within(usize::MAX) / 4;
        let is_enough = bytes > self.backlogs.limit() / BACKLOG_SHARE_MIN;
        is_enough.then(|| share.try_reserve(bytes).ok()).flatten().ok_or_else(|| {
            self.lacks_backlog_memory = true;
            overloaded("the watches that are catching up")
        })
    }

    fn send(&mut self, store: StoreId, id: SubscriptionId, update: FeedUpdate) {
        let queue = self.feeds.entry(store).or_insert_with(|| {
            let (signal, signals) = mpsc::channel(0);
            self.tasks.push(Task::Feed(store, signals));
            FeedQueue { updates: VecDeque::new(), resolves: BTreeMap::new(), signal }
        });
        match update {
            FeedUpdate::Resolve(timestamp) => drop(queue.resolves.insert(id, timestamp)),
            update => queue.updates.push_back((id, update)),
        }
        // A full channel already has a signal. A closed one belongs to a feed whose end restarts all its segments.
        let _ = queue.signal.try_send(());
    }

    /// Removes the updates for the next request to `store`.
    pub(crate) fn take_updates(&mut self, store: StoreId) -> Vec<(SubscriptionId, FeedUpdate)> {
        let Some(queue) = self.feeds.get_mut(&store) else { return Vec::new() };
        let resolves = std::mem::take(&mut queue.resolves).into_iter();
        let updates = queue.updates.drain(..queue.updates.len().min(UPDATES_MAX));
        updates.chain(resolves.map(|(id, timestamp)| (id, FeedUpdate::Resolve(timestamp)))).collect()
    }

    pub(crate) fn on_messages(&mut self, store: StoreId, messages: &[(SubscriptionId, FeedMessage)]) {
        for run in messages.chunk_by(|a, b| a.0 == b.0) {
            self.update(run[0].0, |found| run.iter().for_each(|(_, message)| found.on_message(store, message)));
        }
    }

    /// Restarts all segments that were sent to `store`. They will get a new feed.
    pub(crate) fn on_feed_ended(&mut self, store: StoreId) {
        self.feeds.remove(&store);
        for id in self.subscriptions.keys().copied().collect::<Vec<_>>() {
            self.update(id, |subscription| subscription.on_feed_lost(store));
        }
    }

    /// Frees old changes, and removes the subscriptions and feeds that are unused. Returns whether any remain.
    pub(crate) fn maintain(&mut self) -> bool {
        // Watchers that do not consume their backlogs must not keep others from catching up.
        let discards_backlogs = std::mem::take(&mut self.lacks_backlog_memory);
        let (mut unused, mut used_stores) = (Vec::new(), BTreeSet::new());
        for (id, entry) in &mut self.subscriptions {
            let subscription = &mut entry.subscription;
            self.recent_bytes -= subscription.bytes();
            subscription.discard_delivered();
            self.recent_bytes += subscription.bytes();
            if discards_backlogs {
                subscription.discard_backlogs();
            }
            entry.unused_intervals = if subscription.has_watchers() { 0 } else { entry.unused_intervals + 1 };
            if entry.unused_intervals > entry.linger_intervals {
                unused.push(*id);
            } else {
                used_stores.extend(subscription.stores());
            }
        }
        for id in unused {
            let Some(entry) = self.subscriptions.remove(&id) else { continue };
            self.by_identity.remove(&entry.identity);
            self.recent_bytes -= entry.subscription.bytes();
            entry.subscription.stores().into_iter().for_each(|store| self.send(store, id, FeedUpdate::Remove));
        }
        let unused_feeds = self.feeds.iter_mut().filter(|(store, _)| !used_stores.contains(store));
        unused_feeds.for_each(|(_, queue)| queue.signal.close_channel());
        self.is_maintained = !self.subscriptions.is_empty();
        self.is_maintained
    }
}

fn overloaded(queue: &'static str) -> KvError {
    KvError::Overloaded { queue: queue.into(), retry_after: MAINTENANCE_INTERVAL }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlogs_of_one_user_leave_memory_for_those_of_others() {
        let mut registry = WatchRegistry::new(WatchConfig::default());
        let [alice, bob] = ["alice", "bob"].map(|user| Consumer::user(user, false));
        let held: Vec<_> = std::iter::from_fn(|| registry.reserve_backlog(&alice).ok()).collect();
        assert!(held.len() > 10 && registry.reserve_backlog(&bob).is_ok(), "{} backlogs", held.len());
    }
}
