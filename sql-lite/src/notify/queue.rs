//! The records that a listening session has yet to send to its client.
//!
//! The dispatcher serves many sessions and must not wait for a slow one. Any user can notify, so a full queue must not
//! end its session either. It instead remembers which records it has missed, and a task reads those from storage as
//! the session empties the queue. The queue then takes records from the dispatcher again.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use flotilla_kv::{KvError, Router, WatchCursor, WatchRequest};
use flotilla_sql_exec::transaction::OwnTask;
use flotilla_sql_functions::context::MemoryBudget;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::Oid;
use flotilla_types::Change;
use flotilla_types::budget::{Budget, Consumer, Reservation};
use futures::task::AtomicWaker;
use parking_lot::Mutex;

use super::record::{self, Record};

/// Maximum size of a queue, in bytes.
pub(super) const QUEUE_BYTES_MAX: usize = 32 << 20;
/// The size that a queue may reach even if its user's share of the memory is exhausted, in bytes. Otherwise the user's
/// large statements or slow listeners would delay a listener that reads its notifications promptly.
const GUARANTEED_BYTES: usize = 256 << 10;
/// The node's SQL memory divided by this is the limit for all queues. Other users can fill a listener's queue, which
/// must leave memory for the statements of its user.
const MEMORY_DIVISOR: usize = 4;
/// The number of queues of a node that read from storage at a time. Each holds one batch of a watch.
const READERS_MAX: usize = 16;
const READER_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Time after which a queue stops reading from storage if its session takes no records.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The limits that the queues of a node share. Cloning is cheap.
#[derive(Clone)]
pub(super) struct Limits {
    sql_memory: Budget,
    queue_memory: Budget,
    readers: Budget,
}

impl Limits {
    pub(super) fn new(sql_memory: Budget) -> Self {
        let queue_memory = Budget::new(sql_memory.limit() / MEMORY_DIVISOR);
        Self { sql_memory, queue_memory, readers: Budget::new(READERS_MAX) }
    }
}

/// The stored records of one database.
#[derive(Clone)]
pub(super) struct Source {
    pub(super) router: Router,
    pub(super) database: Oid,
    pub(super) limits: Limits,
}

/// A record that the listeners of one user share, so that it is charged to that user once.
pub(super) struct Delivery {
    pub(super) record: Arc<Record>,
    /// Whether `_memory` exceeds the user's share.
    is_over_share: bool,
    _memory: [Reservation; 2],
}

impl Delivery {
    /// Charges `record` to a user who has `queues` listeners for it.
    pub(super) fn new(record: Arc<Record>, user: &Consumer, queues: usize, limits: &Limits) -> Arc<Self> {
        // Each queue holds a pointer to the delivery, and its capacity can be twice its length.
        let bytes = record.size_bytes() + size_of::<Self>() + 2 * queues * size_of::<Arc<Self>>();
        let mut is_over_share = false;
        let _memory = [&limits.sql_memory, &limits.queue_memory].map(|budget| {
            let mut reservation = budget.share(user).reservation();
            is_over_share |= reservation.try_grow(bytes).is_err();
            reservation.resize(bytes);
            reservation
        });
        Arc::new(Self { record, is_over_share, _memory })
    }
}

/// Returns the position after `change`, without keeping its batch in memory.
pub(super) fn position_after(change: &Change) -> WatchCursor {
    WatchCursor { timestamp: change.timestamp, key: change.key.detached() }
}

/// A bounded queue of records, which the dispatcher fills and one session empties.
pub(super) struct Queue {
    contents: Mutex<Contents>,
    waker: AtomicWaker,
    /// Wakes the task of the [`Gap`] when the session has taken a record.
    reader_waker: AtomicWaker,
    /// The session's budget. It only identifies the user, because the dispatcher charges the records.
    memory: MemoryBudget,
    terminate: Box<dyn Fn(SqlError) + Send + Sync>,
}

#[derive(Default)]
struct Contents {
    deliveries: VecDeque<Arc<Delivery>>,
    bytes: usize,
    /// Set once a record has been lost. The client must not get any later one.
    is_closed: bool,
    gap: Option<Gap>,
}

/// The records that follow those in the queue, and that the dispatcher has passed.
struct Gap {
    positions: Range<WatchCursor>,
    _task: OwnTask<()>,
}

impl Queue {
    /// `terminate` ends the session with a fatal error.
    pub(super) fn new(memory: MemoryBudget, terminate: Box<dyn Fn(SqlError) + Send + Sync>) -> Self {
        Self {
            contents: Mutex::default(),
            waker: AtomicWaker::new(),
            reader_waker: AtomicWaker::new(),
            memory,
            terminate,
        }
    }

    pub(super) fn consumer(&self) -> Consumer {
        self.memory.consumer()
    }

    /// Appends the record between `positions`, or leaves it to be read from `source` later.
    pub(super) fn push(self: &Arc<Self>, delivery: &Arc<Delivery>, positions: &Range<WatchCursor>, source: &Source) {
        let mut contents = self.contents.lock();
        if contents.is_closed {
            return;
        }
        let bytes = contents.bytes + delivery.record.size_bytes();
        if let Some(gap) = &mut contents.gap {
            gap.positions.end.clone_from(&positions.end);
        } else if bytes <= if delivery.is_over_share { GUARANTEED_BYTES } else { QUEUE_BYTES_MAX } {
            contents.bytes = bytes;
            contents.deliveries.push_back(Arc::clone(delivery));
            drop(contents);
            self.waker.wake();
        } else {
            let task = Box::pin(Arc::clone(self).fill_gap(source.clone(), positions.start.clone()));
            contents.gap = Some(Gap { positions: positions.clone(), _task: OwnTask::spawn(&source.router, task) });
        }
    }

    /// Reads the records of the gap that starts at `position`. Ends the session if they no longer exist.
    async fn fill_gap(self: Arc<Self>, source: Source, mut position: WatchCursor) -> Result<()> {
        loop {
            self.wait_for_space().await;
            match self.read_stored(&source, &mut position).await {
                Ok(true) => return Ok(()),
                Ok(false) => source.router.clock().sleep(READER_RETRY_INTERVAL).await,
                Err(cause) => {
                    self.close(&cause.message);
                    return Ok(());
                }
            }
        }
    }

    /// Appends the stored records after `position`, and advances it. Returns true once the gap has ended, and false if
    /// the session has stalled or the node has too many readers.
    async fn read_stored(&self, source: &Source, position: &mut WatchCursor) -> Result<bool> {
        let (Source { router, database, limits }, user) = (source, self.consumer());
        let Ok(_reader) = limits.readers.share(&user).try_reserve(1) else { return Ok(false) };
        let (span, after) = (record::records_of(*database), Some(position.clone()));
        let deadline = || router.clock().mono() + STALL_TIMEOUT;
        let mut watch = match router.watch(WatchRequest { span, after, previous_values: false }, deadline()).await {
            Err(KvError::Overloaded { .. }) => return Ok(false),
            watch => watch?,
        };
        watch.charge_to(user.clone());
        loop {
            for event in watch.next().await?.events {
                let Some(value) = &event.change.value else { continue };
                if router.before(deadline(), pin!(self.wait_for_space())).await.is_none() {
                    return Ok(false);
                }
                // The session skips the notifications of other channels.
                let record = Arc::new(Record::decode(value, event.change.timestamp)?);
                let before = std::mem::replace(position, position_after(&event.change));
                if self.push_stored(Delivery::new(record, &user, 1, limits), before..position.clone()) {
                    return Ok(true);
                }
            }
        }
    }

    /// Appends the first record of the gap, and returns whether the gap has ended.
    fn push_stored(&self, delivery: Arc<Delivery>, positions: Range<WatchCursor>) -> bool {
        let mut contents = self.contents.lock();
        // The task of an earlier gap may be polled once more after `clear` has cancelled it.
        let Some(gap) = contents.gap.as_mut().filter(|gap| gap.positions.start == positions.start) else { return true };
        gap.positions.start = positions.end;
        let ended = contents.gap.take_if(|gap| gap.positions.start >= gap.positions.end);
        contents.bytes += delivery.record.size_bytes();
        contents.deliveries.push_back(delivery);
        drop(contents);
        self.waker.wake();
        ended.is_some()
    }

    /// Waits until any record fits within [`GUARANTEED_BYTES`].
    async fn wait_for_space(&self) {
        poll_fn(|context| {
            self.reader_waker.register(context.waker());
            if self.bytes() <= GUARANTEED_BYTES / 2 { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Ends the session, because `cause` has made stored notifications unreadable.
    pub(super) fn close(&self, cause: &str) {
        let before = std::mem::replace(&mut *self.contents.lock(), Contents { is_closed: true, ..Contents::default() });
        if !before.is_closed {
            metrics::counter!("flotilla_sql_listeners_terminated_total").increment(1);
            let error = error!(SNAPSHOT_TOO_OLD, "terminating connection because it may have missed notifications")
                .with_detail(format!("The notifications cannot be read: {cause}."))
                .with_hint("Connect and listen again, and then check the state that the notifications report on.");
            (self.terminate)(error);
        }
    }

    pub(super) fn pop(&self) -> Option<Arc<Delivery>> {
        let mut contents = self.contents.lock();
        let delivery = contents.deliveries.pop_front()?;
        contents.bytes -= delivery.record.size_bytes();
        if contents.deliveries.is_empty() {
            contents.deliveries.shrink_to(16);
        }
        drop(contents);
        self.reader_waker.wake();
        Some(delivery)
    }

    pub(super) fn clear(&self) {
        let mut contents = self.contents.lock();
        *contents = Contents { is_closed: contents.is_closed, ..Contents::default() };
    }

    /// Returns the number of records.
    pub(super) fn count(&self) -> usize {
        self.contents.lock().deliveries.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.contents.lock().bytes
    }

    /// Waits until there is a record. Only one task may wait at a time.
    pub(super) async fn wait(&self) {
        poll_fn(|context| {
            self.waker.register(context.waker());
            if self.count() > 0 { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}
