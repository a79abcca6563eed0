//! The records that a listening session has yet to send to its client.
//!
//! The dispatcher serves many sessions and must not wait for a slow one. A session whose queue is full is terminated.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use flotilla_sql_functions::context::MemoryBudget;
use flotilla_sql_types::error::{SqlError, error};
use flotilla_types::budget::{Consumer, Reservation};
use futures::task::AtomicWaker;
use parking_lot::Mutex;

use super::record::Record;

/// Maximum size of a queue, in bytes.
pub(super) const QUEUE_BYTES_MAX: usize = 32 << 20;
/// The size that a queue may reach even if its user's share of the memory is exhausted, in bytes. Otherwise the user's
/// large statements or slow listeners would terminate a listener that reads its notifications promptly.
const GUARANTEED_BYTES: usize = 256 << 10;

/// A record that the listeners of one user share, so that it is charged to that user once.
pub(super) struct Delivery {
    pub(super) record: Arc<Record>,
    /// Whether `_memory` exceeds the user's share.
    pub(super) is_over_share: bool,
    pub(super) _memory: Reservation,
}

/// A bounded queue of records, which the dispatcher fills and one session empties.
pub(super) struct Queue {
    contents: Mutex<Contents>,
    waker: AtomicWaker,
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
}

impl Queue {
    /// `terminate` ends the session with a fatal error.
    pub(super) fn new(memory: MemoryBudget, terminate: Box<dyn Fn(SqlError) + Send + Sync>) -> Self {
        Self { contents: Mutex::default(), waker: AtomicWaker::new(), memory, terminate }
    }

    pub(super) fn consumer(&self) -> Consumer {
        self.memory.consumer()
    }

    /// Appends a record, or ends the session if it does not fit.
    pub(super) fn push(&self, delivery: &Arc<Delivery>) {
        let mut contents = self.contents.lock();
        if contents.is_closed {
            return;
        }
        let bytes = contents.bytes + delivery.record.size_bytes();
        if bytes <= if delivery.is_over_share { GUARANTEED_BYTES } else { QUEUE_BYTES_MAX } {
            contents.bytes = bytes;
            contents.deliveries.push_back(Arc::clone(delivery));
            drop(contents);
            return self.waker.wake();
        }
        drop(contents);
        let (reason, limit) = if delivery.is_over_share {
            ("memory", "its user's share of --sql-memory".to_owned())
        } else {
            ("queue", format!("the limit of {QUEUE_BYTES_MAX} bytes"))
        };
        let error =
            error!(PROGRAM_LIMIT_EXCEEDED, "terminating connection because it has too many unread notifications")
                .with_detail(format!("The notifications take {bytes} bytes, which exceeds {limit}."))
                .with_hint("A listener must keep reading from its connection, and must not stay in a transaction.");
        self.close(reason, error);
    }

    /// Ends the session, because it would miss notifications. `reason` is the label in the metrics.
    pub(super) fn close(&self, reason: &'static str, error: SqlError) {
        let before = std::mem::replace(&mut *self.contents.lock(), Contents { is_closed: true, ..Contents::default() });
        if !before.is_closed {
            metrics::counter!("flotilla_sql_listeners_terminated_total", "reason" => reason).increment(1);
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
        Some(delivery)
    }

    pub(super) fn clear(&self) {
        let mut contents = self.contents.lock();
        (contents.deliveries, contents.bytes) = (VecDeque::new(), 0);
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
