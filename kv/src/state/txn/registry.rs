//! Introspection for `flotilla txn ls`: the transactions open at this gateway, and the lock waits in the ranges that
//! this node leads.
//!
//! A transaction is listed from its first operation until its `Txn` is dropped. That includes one-shots across ranges,
//! which can wait for locks as long as any other transaction. One-shots within one range have no coordinator and are
//! not listed.
//!
//! Lock waits are derived from recent pushes, because a waiting request pushes the lock holder repeatedly. A wait may
//! therefore be listed briefly after it has ended. Non-transactional requests are not listed.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dashmap::DashMap;
use flotilla_types::{Isolation, Key, Priority, PushResult, PushTxn, Timestamp, TxnId};
use metrics::{Gauge, gauge};
use parking_lot::Mutex;
use rustc_hash::FxBuildHasher;

use super::heartbeat::Heartbeat;
use crate::KvError;

/// Maximum number of locked keys listed per transaction.
const LOCKS_LISTED: usize = 4;
/// How long a wait stays listed after its last push. Must exceed the interval between pushes.
const WAIT_TTL: Duration = Duration::from_secs(1);
/// Maximum number of tracked waits, about a megabyte. Further waits are not listed.
const WAITS_MAX: usize = 4096;

/// An open transaction, as seen by its gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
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
}

/// A transaction that is waiting for another transaction's lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockWait {
    /// The waiting transaction.
    pub waiter: TxnId,
    /// The transaction that holds the lock.
    pub holder: TxnId,
    /// The locked key, or the first one if the request waits for several in one range.
    pub key: Key,
    /// The time since the waiter's first push.
    pub time: Duration,
}

struct Listed {
    /// The clock reading of the first operation.
    began: Timestamp,
    isolation: Isolation,
    priority: Priority,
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
        isolation: Isolation,
        priority: Priority,
        heartbeat: &Arc<Heartbeat>,
        began: Timestamp,
    ) {
        self.open.insert(id, Listed { began, isolation, priority, heartbeat: Arc::clone(heartbeat) });
    }

    pub(crate) fn remove(&self, id: TxnId) {
        self.open.remove(&id);
    }

    /// Returns the `max` oldest transactions, oldest first. Never holds a map shard lock while taking a transaction's
    /// lock.
    pub(crate) fn oldest(&self, max: usize, now: Timestamp) -> Vec<OpenTxn> {
        let entries = self.open.iter().map(|entry| {
            let Listed { began, isolation, priority, heartbeat } = entry.value();
            (*began, *entry.key(), *isolation, *priority, Arc::clone(heartbeat))
        });
        let mut all: Vec<_> = entries.collect();
        all.sort_unstable_by_key(|(began, id, ..)| (*began, *id));
        all.truncate(max);
        let open = all.into_iter().map(|(began, id, isolation, priority, heartbeat)| {
            let (locks, first_locks) = {
                let locks = heartbeat.locks();
                (locks.count(), locks.keys().iter().take(LOCKS_LISTED).cloned().collect())
            };
            let (age, anchor, aborted) = (now.since(began), heartbeat.anchor(), heartbeat.is_aborted());
            OpenTxn { id, age, isolation, priority, anchor, locks, first_locks, aborted }
        });
        open.collect()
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

/// The lock waits that recent pushes have revealed.
#[derive(Default)]
pub(crate) struct Waits {
    /// The times of the first and the last push of each wait.
    known: Mutex<BTreeMap<Edge, (Duration, Duration)>>,
}

/// A wait-for edge: waiter, holder and key.
type Edge = (TxnId, TxnId, Key);

impl Waits {
    /// Records a push and returns its edge, or `None` if the pusher is not a transaction.
    pub(crate) fn record_push(&self, push: &PushTxn, keys: &[Key], mono: Duration) -> Option<Edge> {
        let edge = (push.pusher.as_ref()?.id, push.pushee.id, keys.first()?.clone());
        let mut known = self.known.lock();
        if known.len() >= WAITS_MAX && !known.contains_key(&edge) {
            known.retain(|_, (_, last)| *last + WAIT_TTL > mono);
        }
        if known.len() < WAITS_MAX || known.contains_key(&edge) {
            let (first, last) = known.entry(edge.clone()).or_insert((mono, mono));
            if *last + WAIT_TTL <= mono {
                *first = mono;
            }
            *last = mono;
        }
        Some(edge)
    }

    /// Removes the wait, unless the push failed or the pusher has to keep waiting.
    pub(crate) fn record_result(&self, edge: &Edge, result: &Result<PushResult, KvError>) {
        if !matches!(result, Ok(PushResult::Waiting { .. }) | Err(_)) {
            self.known.lock().remove(edge);
        }
    }

    pub(crate) fn list(&self, mono: Duration) -> Vec<LockWait> {
        let mut known = self.known.lock();
        known.retain(|_, (_, last)| *last + WAIT_TTL > mono);
        let wait = |((waiter, holder, key), (first, _)): (&Edge, &(Duration, Duration))| LockWait {
            waiter: *waiter,
            holder: *holder,
            key: key.clone(),
            time: mono.saturating_sub(*first),
        };
        known.iter().map(wait).collect()
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{PushKind, RequestId, TxnMeta, keys};

    use super::*;

    fn meta(n: u8) -> TxnMeta {
        TxnMeta {
            id: TxnId([n; 16]),
            anchor: keys::user(&[n]),
            anchored_at: Timestamp::from_wall(1),
            min_ts: Timestamp::from_wall(1),
            isolation: Isolation::default(),
            priority: Priority::default(),
            commit_id: RequestId([n; 16]),
            gateway: flotilla_types::GatewayId::UNKNOWN,
        }
    }

    fn push(pusher: Option<u8>, pushee: u8) -> PushTxn {
        PushTxn {
            pushee: meta(pushee),
            kind: PushKind::End,
            pusher: pusher.map(meta),
            priority: Priority::Normal,
            lock_acquired_at: Timestamp::ZERO,
            force: false,
        }
    }

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn wait_is_listed_until_it_ends_or_expires() {
        let (waits, key) = (Waits::default(), [keys::user(b"k")]);
        assert_eq!(waits.record_push(&push(None, 2), &key, at(0)), None, "the pusher is not a transaction");
        let edge = waits.record_push(&push(Some(1), 2), &key, at(0)).unwrap();
        waits.record_result(&edge, &Ok(PushResult::Waiting { waits_for: vec![], is_staged: false }));
        waits.record_push(&push(Some(1), 2), &key, at(900));
        let listed = waits.list(at(1500));
        let wait = LockWait { waiter: TxnId([1; 16]), holder: TxnId([2; 16]), key: key[0].clone(), time: at(1500) };
        assert_eq!(listed, [wait]);
        waits.record_result(&edge, &Ok(PushResult::Passed));
        assert_eq!(waits.list(at(1500)), []);
        waits.record_push(&push(Some(1), 2), &key, at(2000));
        assert_eq!(waits.list(at(3000)), [], "the last push was a second ago");
    }

    #[test]
    fn waits_are_bounded_and_expired_ones_are_evicted() {
        let waits = Waits::default();
        let key = |n: usize| [keys::user(&n.to_be_bytes())];
        for n in 0..=WAITS_MAX {
            waits.record_push(&push(Some(1), 2), &key(n), at(0));
        }
        assert_eq!(waits.list(at(0)).len(), WAITS_MAX);
        waits.record_push(&push(Some(1), 2), &key(WAITS_MAX), at(1000));
        assert_eq!(waits.list(at(1000)).len(), 1);
    }
}
