//! A session's channels, and the `LISTEN`, `UNLISTEN` and `NOTIFY` commands of its transaction.
//!
//! The commands only add to lists in memory, which a rollback to a savepoint truncates. They take effect in three
//! steps: [`Notifications::subscribe`] and [`Notifications::write`] before the commit, where a failure can still roll
//! the transaction back, and [`Notifications::end_transaction`] after it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_kv::KvError;
use flotilla_sql_exec::transaction::Transaction;
use flotilla_sql_functions::context::{MemoryBudget, Reservation};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::Oid;
use flotilla_sql_types::value::NAME_BYTES_MAX;
use flotilla_types::Timestamp;
use parking_lot::Mutex;

use super::dispatcher::Notifier;
use super::queue::{QUEUE_BYTES_MAX, Queue};
use super::record::{self, Notification};

/// Maximum size of a payload, in bytes, as in PostgreSQL.
const PAYLOAD_BYTES_MAX: usize = 7999;
/// Maximum size of the notifications of one transaction, in bytes. They normally fit into the queue of a listener.
const TRANSACTION_BYTES_MAX: usize = QUEUE_BYTES_MAX / 2;
/// The memory overhead of one uncommitted notification, in bytes.
const ENTRY_BYTES: usize = 80;
/// Maximum number of records that one KV write of the commit carries.
const RECORDS_PER_WRITE: usize = 16;
/// Maximum time for which a commit waits for the notifications that the session has sent to itself. After a timeout
/// they are still delivered, but after `ReadyForQuery`.
const SELF_DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);

/// A `LISTEN` or `UNLISTEN` command.
pub(crate) enum ChannelChange {
    Listen(Arc<str>),
    Unlisten(Arc<str>),
    UnlistenAll,
}

/// The lengths of the lists in [`PendingCommands`] when a savepoint was created.
#[derive(Clone, Copy)]
pub(crate) struct NotifySavepoint {
    changes: usize,
    entries: usize,
}

/// One session's channels, its uncommitted commands, and its queue of received notifications.
pub(crate) struct Notifications {
    notifier: Arc<Notifier>,
    database: Oid,
    process_id: i32,
    memory: MemoryBudget,
    queue: Arc<Queue>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The channels to which the queue is subscribed.
    channels: BTreeMap<Arc<str>, Channel>,
    /// The counter from which [`Channel::listen_order`] is assigned.
    listen_count: u64,
    /// `None` until the transaction has a command.
    pending: Option<Box<PendingCommands>>,
}

struct Channel {
    /// The session gets the notifications that commit above this timestamp.
    since: Timestamp,
    /// The sort key for `pg_listening_channels`. `None` if the queue is subscribed but no committed `LISTEN` applies.
    listen_order: Option<u64>,
    _memory: Reservation,
}

/// The commands of the open transaction.
struct PendingCommands {
    changes: Vec<(ChannelChange, Reservation)>,
    /// The encoded notifications, without duplicates.
    entries: Vec<Arc<str>>,
    /// The same strings as `entries`, for finding duplicates.
    distinct: BTreeSet<Arc<str>>,
    entry_bytes: usize,
    memory: Reservation,
    /// The time in the keys of the records, which the cleanup needs. `None` until the commit begins to write them.
    written_at: Option<Timestamp>,
    committed_at: Option<Timestamp>,
}

impl State {
    fn pending(&mut self, memory: &MemoryBudget) -> &mut PendingCommands {
        self.pending.get_or_insert_with(|| {
            Box::new(PendingCommands {
                changes: Vec::new(),
                entries: Vec::new(),
                distinct: BTreeSet::new(),
                entry_bytes: 0,
                memory: memory.reserve(),
                written_at: None,
                committed_at: None,
            })
        })
    }
}

impl Notifications {
    /// `memory` is the session's budget, and `terminate` ends the session with a fatal error.
    pub(crate) fn new(
        notifier: Arc<Notifier>,
        database: Oid,
        process_id: i32,
        memory: MemoryBudget,
        terminate: Box<dyn Fn(SqlError) + Send + Sync>,
    ) -> Self {
        let queue = Arc::new(Queue::new(memory.clone(), terminate));
        Self { notifier, database, process_id, memory, queue, state: Mutex::default() }
    }

    /// Adds a `LISTEN` or an `UNLISTEN` to the transaction.
    pub(crate) fn change(&self, change: ChannelChange) -> Result<()> {
        let mut state = self.state.lock();
        // An `UNLISTEN` that can have no effect is skipped, because connection pools send one after each use.
        if matches!(change, ChannelChange::Listen(_)) || !state.channels.is_empty() || state.pending.is_some() {
            let memory = self.memory.reserve_bytes(size_of::<Channel>() + NAME_BYTES_MAX)?;
            state.pending(&self.memory).changes.push((change, memory));
        }
        Ok(())
    }

    /// Adds a notification to the transaction, and ignores a duplicate. Fails with SQLSTATE 22023 if the channel or the
    /// payload is too long, and with 54000 if the transaction's notifications exceed [`TRANSACTION_BYTES_MAX`].
    pub(crate) fn notify(&self, channel: &str, payload: &str) -> Result<()> {
        if channel.is_empty() {
            return Err(error!(INVALID_PARAMETER_VALUE, "channel name cannot be empty"));
        } else if channel.len() > NAME_BYTES_MAX {
            return Err(error!(INVALID_PARAMETER_VALUE, "channel name too long"));
        } else if payload.len() > PAYLOAD_BYTES_MAX {
            return Err(error!(INVALID_PARAMETER_VALUE, "payload string too long"));
        }
        let (entry, mut state) = (Arc::<str>::from(record::entry(channel, payload)), self.state.lock());
        let pending = state.pending(&self.memory);
        if pending.distinct.contains(&entry) {
            return Ok(());
        }
        if pending.entry_bytes + entry.len() > TRANSACTION_BYTES_MAX {
            let message = format!("the notifications of a transaction can have at most {TRANSACTION_BYTES_MAX} bytes");
            return Err(error!(PROGRAM_LIMIT_EXCEEDED, "{message}")
                .with_hint("Store the data in a table, and send one notification for all of it."));
        }
        pending.memory.grow(entry.len() + ENTRY_BYTES)?;
        pending.entry_bytes += entry.len();
        pending.distinct.insert(Arc::clone(&entry));
        pending.entries.push(entry);
        Ok(())
    }

    pub(crate) fn savepoint(&self) -> NotifySavepoint {
        let state = self.state.lock();
        let (changes, entries) = state.pending.as_ref().map_or((0, 0), |it| (it.changes.len(), it.entries.len()));
        NotifySavepoint { changes, entries }
    }

    /// Forgets the commands since `savepoint`.
    pub(crate) fn rollback_to(&self, savepoint: NotifySavepoint) {
        if let Some(pending) = &mut self.state.lock().pending {
            pending.changes.truncate(savepoint.changes);
            for entry in pending.entries.split_off(savepoint.entries.min(pending.entries.len())) {
                pending.distinct.remove(&entry);
                pending.entry_bytes -= entry.len();
                pending.memory.shrink(entry.len() + ENTRY_BYTES);
            }
        }
    }

    /// Returns whether the transaction has had any command.
    pub(crate) fn has_commands(&self) -> bool {
        self.state.lock().pending.is_some()
    }

    /// Returns whether the transaction has notifications to write.
    pub(crate) fn has_outgoing(&self) -> bool {
        self.savepoint().entries > 0
    }

    /// Subscribes to the channels on which the transaction begins to listen. The session then gets every notification
    /// that commits later, including those of this transaction. `deadline` is on the monotonic clock.
    pub(crate) async fn subscribe(&self, deadline: Duration) -> Result<()> {
        let names = self.new_channels();
        if names.is_empty() {
            return Ok(());
        }
        // The session and the dispatcher each have an entry.
        let reserve = |_| self.memory.reserve_bytes(2 * (size_of::<Channel>() + NAME_BYTES_MAX));
        let reservations = (0..names.len()).map(reserve).collect::<Result<Vec<_>>>()?;
        let since = self.notifier.subscribe(self.database, self.process_id, &self.queue, &names, deadline).await?;
        let channels = reservations.into_iter().map(|_memory| Channel { since, listen_order: None, _memory });
        self.state.lock().channels.extend(names.into_iter().zip(channels));
        Ok(())
    }

    /// Returns the channels that the transaction's `LISTEN` commands name, and to which the queue is not subscribed.
    fn new_channels(&self) -> BTreeSet<Arc<str>> {
        let state = self.state.lock();
        let mut names = BTreeSet::new();
        for (change, _) in state.pending.iter().flat_map(|pending| &pending.changes) {
            if let ChannelChange::Listen(name) = change
                && !state.channels.contains_key(name)
            {
                names.insert(Arc::clone(name));
            }
        }
        names
    }

    /// Writes the transaction's notifications in `txn`, which must commit next.
    pub(crate) async fn write(&self, txn: &Transaction) -> Result<()> {
        let router = &self.notifier.router;
        let (id, now) = (router.request_id()?, router.clock().now().map_err(KvError::from)?);
        // Listeners get notifications in the order of commit timestamps. A SERIALIZABLE transaction would otherwise
        // commit at the time of its first read, and so before transactions that have ended in the meantime.
        txn.commit_at_or_above(now).await?;
        self.state.lock().pending(&self.memory).written_at = Some(now);
        let (mut written, mut position) = (0, 0);
        loop {
            let mut writes = Vec::new();
            for value in self.encode_next(&mut written) {
                writes.push((record::key(self.database, now, id, position), Some(value)));
                position += 1;
            }
            if writes.is_empty() {
                return Ok(());
            }
            txn.write_covered(&writes).await?;
        }
    }

    /// Encodes the notifications from position `written` on into the records of one write, and advances `written`.
    fn encode_next(&self, written: &mut usize) -> Vec<bytes::Bytes> {
        let mut state = self.state.lock();
        let entries = &state.pending(&self.memory).entries;
        let (mut rest, mut values) = (&entries[*written..], Vec::new());
        while !rest.is_empty() && values.len() < RECORDS_PER_WRITE {
            values.push(record::encode(self.process_id, &mut rest));
        }
        *written = entries.len() - rest.len();
        values
    }

    /// Records the commit timestamp of the KV transaction.
    pub(crate) fn set_committed_at(&self, at: Timestamp) {
        if let Some(pending) = &mut self.state.lock().pending {
            pending.committed_at = Some(at);
        }
    }

    /// Applies or forgets the commands of the transaction. Returns its commit timestamp if the session is going to get
    /// one of its own notifications.
    pub(crate) fn end_transaction(&self, is_committed: bool) -> Option<Timestamp> {
        let mut state = self.state.lock();
        let pending = state.pending.take()?;
        if let Some(time) = pending.written_at {
            // A commit that has reported an error may still have taken effect.
            self.notifier.cleanup.schedule(self.database, time);
        }
        if !pending.changes.is_empty() {
            self.apply_changes(&mut state, &pending, is_committed);
        }
        let committed_at = pending.committed_at.filter(|_| is_committed)?;
        metrics::counter!("flotilla_sql_notifications_sent_total").increment(pending.entries.len() as u64);
        let is_received = |entry: &Arc<str>| state.channels.contains_key(record::channel_of(entry));
        pending.entries.iter().any(is_received).then_some(committed_at)
    }

    /// Sets the `listen_order` of each channel according to the commands, if they have committed. Then unsubscribes
    /// from the channels that have none, which also undoes [`Self::subscribe`] after a rollback.
    fn apply_changes(&self, state: &mut State, pending: &PendingCommands, is_committed: bool) {
        let State { channels, listen_count, .. } = state;
        // Only the commands after the last `UNLISTEN *` matter.
        let is_reset = |(change, _): &(ChannelChange, _)| matches!(change, ChannelChange::UnlistenAll);
        let last_reset = pending.changes.iter().rposition(is_reset).filter(|_| is_committed);
        let mut affected = Vec::new();
        if last_reset.is_some() {
            channels.values_mut().for_each(|channel| channel.listen_order = None);
            affected.extend(channels.keys().cloned());
        }
        for (change, _) in &pending.changes[last_reset.unwrap_or(0)..] {
            let (ChannelChange::Listen(name) | ChannelChange::Unlisten(name)) = change else { continue };
            if let Some(channel) = channels.get_mut(name).filter(|_| is_committed) {
                *listen_count += 1;
                let is_listen = matches!(change, ChannelChange::Listen(_));
                channel.listen_order = is_listen.then_some(channel.listen_order.unwrap_or(*listen_count));
            }
            affected.push(Arc::clone(name));
        }
        for name in affected {
            if channels.get(&name).is_some_and(|channel| channel.listen_order.is_none()) {
                channels.remove(&name);
                self.notifier.unsubscribe(self.database, self.process_id, &name);
            }
        }
        if channels.is_empty() {
            self.queue.clear();
        }
    }

    /// Waits until the notifications that have committed at `at` are in the queue, or [`SELF_DELIVERY_TIMEOUT`] passes.
    pub(crate) async fn wait_until_queued(&self, at: Timestamp) {
        let router = &self.notifier.router;
        router.before(router.clock().mono() + SELF_DELIVERY_TIMEOUT, self.notifier.wait_for(self.database, at)).await;
    }

    /// Returns the channels on which the session listens, in the order of their `LISTEN` commands.
    pub(crate) fn channels(&self) -> Vec<Arc<str>> {
        let state = self.state.lock();
        let numbered =
            state.channels.iter().filter_map(|(name, channel)| Some((channel.listen_order?, Arc::clone(name))));
        numbered.collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// Waits until [`Self::queued_records`] is not zero.
    pub(crate) async fn wait(&self) {
        self.queue.wait().await;
    }

    pub(crate) fn queued_records(&self) -> usize {
        self.queue.count()
    }

    /// Removes the oldest record from the queue, and returns those of its notifications that are for the session. Call
    /// this only between transactions.
    pub(crate) fn take_record(&self) -> Vec<Notification> {
        let Some(delivery) = self.queue.pop() else { return Vec::new() };
        let (record, state) = (&delivery.record, self.state.lock());
        let mut received = Vec::new();
        for (channel, payload) in record.notifications() {
            if state.channels.get(channel).is_some_and(|channel| channel.since < record.committed_at) {
                let (channel, payload) = (channel.to_owned(), payload.to_owned());
                received.push(Notification { process_id: record.process_id, channel, payload });
            }
        }
        metrics::counter!("flotilla_sql_notifications_delivered_total").increment(received.len() as u64);
        received
    }

    /// Stops listening on all channels, because the session ends.
    pub(crate) fn close(&self) {
        for name in std::mem::take(&mut self.state.lock().channels).into_keys() {
            self.notifier.unsubscribe(self.database, self.process_id, &name);
        }
        self.queue.clear();
    }
}
