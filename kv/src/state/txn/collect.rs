//! The committed transactions whose records a gateway has yet to collect. `txn::cleanup` sends them.

use flotilla_types::TxnMeta;
use parking_lot::Mutex;

/// Maximum memory of the queue, in bytes. That is enough for about 30,000 transactions with short anchors.
const BYTES_MAX: usize = 4 << 20;

/// A queue of transactions that is bounded by memory, and is always emptied at once.
#[derive(Debug, Default)]
pub(crate) struct CollectQueue(Mutex<Batch>);

#[derive(Debug, Default)]
struct Batch {
    metas: Vec<TxnMeta>,
    bytes: usize,
}

/// The result of [`CollectQueue::push`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Queued {
    /// The queue was empty, so the caller must arrange for it to be emptied again.
    First,
    /// The transaction joins a batch that is already scheduled.
    Joined,
    /// The queue is full, and the transaction was not added.
    Rejected,
}

impl CollectQueue {
    /// Adds a transaction to the next batch, unless that is full.
    pub(crate) fn push(&self, mut meta: TxnMeta) -> Queued {
        // A slice of a client's request would keep the whole request in memory.
        meta.anchor = meta.anchor.detached();
        let mut batch = self.0.lock();
        if batch.bytes >= BYTES_MAX {
            return Queued::Rejected;
        }
        batch.bytes += size_of::<TxnMeta>() + meta.anchor.as_bytes().len();
        batch.metas.push(meta);
        if batch.metas.len() == 1 { Queued::First } else { Queued::Joined }
    }

    /// Removes and returns all transactions.
    pub(crate) fn take(&self) -> Vec<TxnMeta> {
        std::mem::take(&mut *self.0.lock()).metas
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Isolation, Key, Priority, RequestId, Timestamp, TxnId};

    use super::*;

    #[test]
    fn collect_queue_is_bounded_and_scheduled_once_per_batch() {
        let meta = TxnMeta {
            id: TxnId([1; 16]),
            anchor: Key::new(vec![1; BYTES_MAX / 2]),
            anchored_at: Timestamp::ZERO,
            min_ts: Timestamp::ZERO,
            isolation: Isolation::default(),
            priority: Priority::default(),
            commit_id: RequestId([1; 16]),
            gateway: flotilla_types::GatewayId::UNKNOWN,
        };
        let queue = CollectQueue::default();
        for _ in 0..2 {
            for expected in [Queued::First, Queued::Joined, Queued::Rejected] {
                assert_eq!(queue.push(meta.clone()), expected);
            }
            assert_eq!(queue.take().len(), 2);
        }
    }
}
