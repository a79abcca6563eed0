//! Introspection for `flotilla txn ls`: the transactions open at this gateway.
//!
//! A transaction is listed from its first operation until its `Txn` is dropped. That includes one-shots across ranges,
//! which can wait for locks as long as any other transaction. One-shots within one range have no coordinator and are
//! not listed.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dashmap::DashMap;
use flotilla_types::{Account, Isolation, Key, Priority, Timestamp, TxnId};
use metrics::{Gauge, gauge};
use rustc_hash::FxBuildHasher;
use serde::{Deserialize, Serialize};

use super::heartbeat::Heartbeat;

/// Maximum number of locked keys listed per transaction.
const LOCKS_LISTED: usize = 4;

/// What a transaction belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TxnOwner {
    /// The SQL session with this process id.
    Session(i32),
    /// The job with this id.
    Job(u64),
}

/// An open transaction, as seen by its gateway. Its keys are [abbreviated](Key::abbreviated).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenTxn {
    /// The transaction id.
    pub id: TxnId,
    /// The time since the transaction's first operation.
    pub age: Duration,
    /// The isolation level.
    pub isolation: Isolation,
    /// The priority in conflicts and deadlocks.
    pub priority: Priority,
    /// The key of the transaction record, or `None` before the first write or lock.
    pub anchor: Option<Key>,
    /// The number of locked keys. Buffered writes have no locks yet.
    pub locks: usize,
    /// The first few locked keys, in key order.
    pub first_locks: Vec<Key>,
    /// Whether the transaction has been aborted but not yet closed by its client.
    pub aborted: bool,
    /// Identifies the user on whose behalf it runs.
    pub account: Account,
    /// `None` if it belongs to a client of another interface than SQL, or to a task of the node.
    pub owner: Option<TxnOwner>,
}

#[derive(Clone)]
struct Listed {
    /// The clock reading of the first operation.
    began: Timestamp,
    isolation: Isolation,
    priority: Priority,
    account: Account,
    owner: Option<TxnOwner>,
    heartbeat: Arc<Heartbeat>,
}

/// The transactions open at this gateway. An entry is removed when its `Txn` is dropped.
#[derive(Default)]
pub(crate) struct Registry {
    /// The node hashes the ids that users other than `root` choose, so a fast hash function is enough.
    open: DashMap<TxnId, Listed, FxBuildHasher>,
    gauges: OnceLock<Gauges>,
}

struct Gauges {
    open: Gauge,
    locks: Gauge,
    holder_age: Gauge,
    buffers: Gauge,
}

impl Registry {
    pub(crate) fn insert(
        &self,
        id: TxnId,
        (isolation, priority): (Isolation, Priority),
        (account, owner): (Account, Option<TxnOwner>),
        heartbeat: &Arc<Heartbeat>,
        began: Timestamp,
    ) {
        self.open.insert(id, Listed { began, isolation, priority, account, owner, heartbeat: Arc::clone(heartbeat) });
    }

    pub(crate) fn remove(&self, id: TxnId) {
        self.open.remove(&id);
    }

    /// Returns the `max` oldest transactions, oldest first. Never holds a map shard lock while taking a transaction's
    /// lock.
    pub(crate) fn oldest(&self, max: usize, now: Timestamp) -> Vec<OpenTxn> {
        let mut all: Vec<_> = self.open.iter().map(|entry| (*entry.key(), entry.value().clone())).collect();
        all.sort_unstable_by_key(|(id, listed)| (listed.began, *id));
        all.truncate(max);
        let open = all.into_iter().map(|(id, Listed { began, isolation, priority, account, owner, heartbeat })| {
            let (locks, first_locks) = {
                let locks = heartbeat.locks();
                (locks.count(), locks.keys().iter().take(LOCKS_LISTED).map(Key::abbreviated).collect())
            };
            let (age, anchor, aborted) =
                (now.since(began), heartbeat.anchor().as_ref().map(Key::abbreviated), heartbeat.is_aborted());
            OpenTxn { id, age, isolation, priority, anchor, locks, first_locks, aborted, account, owner }
        });
        open.collect()
    }

    /// Implements `Router::transaction_owners`.
    pub(crate) fn owners(&self) -> Vec<(TxnId, TxnOwner, bool)> {
        self.open.iter().filter_map(|it| Some((*it.key(), it.owner?, it.heartbeat.meta().is_some()))).collect()
    }

    /// Returns the number of open transactions.
    pub(crate) fn count(&self) -> usize {
        self.open.len()
    }

    /// Sets the gauges for open transactions, their locks and their buffers.
    pub(crate) fn update_gauges(&self, buffer_bytes: usize, now: Timestamp) {
        let gauges = self.gauges.get_or_init(|| Gauges {
            open: gauge!("flotilla_txn_open"),
            locks: gauge!("flotilla_txn_locks_held"),
            holder_age: gauge!("flotilla_txn_row_lock_holder_age_seconds"),
            buffers: gauge!("flotilla_txn_buffer_bytes"),
        });
        gauges.open.set(self.open.len() as f64);
        let (locks, holder_age) = self.locks(now);
        gauges.locks.set(locks as f64);
        gauges.holder_age.set(holder_age.as_secs_f64());
        gauges.buffers.set(buffer_bytes as f64);
    }

    /// Returns the number of locks, and the age of the oldest transaction that has any and is not long-lived.
    fn locks(&self, now: Timestamp) -> (usize, Duration) {
        let all: Vec<_> = self.open.iter().map(|entry| (entry.began, Arc::clone(&entry.heartbeat))).collect();
        let all = all.iter().map(|(began, heartbeat)| {
            let age = if heartbeat.is_long_lived() { Duration::ZERO } else { now.since(*began) };
            (heartbeat.locks().count(), age)
        });
        let holders = all.filter(|(locks, _)| *locks > 0);
        holders.fold((0, Duration::ZERO), |(sum, oldest), (locks, age)| (sum + locks, oldest.max(age)))
    }
}
