//! Requests that are blocked by the locks of transactions (docs/design/transactions.md, "Waiting").
//!
//! ```text
//!   blocked ──► reader: waits for the lock's release ─────────────────────► admitted again
//!          └──► writer: joins the key's lock wait queue ──► reaches its head ──► admitted again ──► next in the queue
//! ```
//!
//! Waiters hold no latches. When a key is unlocked, only the head of its queue is evaluated: one exclusive request, a
//! run of shared ones, or a run of non-transactional writes, which leave no lock behind. All other requests, including
//! new arrivals, wait until those have released their latches. This keeps locking fair, and a contended key costs one
//! evaluation per iteration instead of one per waiter.
//!
//! Two kinds of request *overtake* the queue if no holder of the key blocks them: the upgrade of a lock, because the
//! queue is waiting for its transaction, and a row lock of SQL, because PostgreSQL would not make it wait.
//!
//! A waiter pushes the transactions that block it, with growing pauses. A push finds out whether the holder has ended
//! without resolving its locks, whether its coordinator has died, or whether there is a deadlock. While a key keeps
//! getting new holders, none of that is likely, and the pushes of its queue are postponed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_types::{
    Command as RangeCommand, Key, KeySpan, LockIf, LockWait, LockedBy, Priority, PushKind, PushResult, PushTxn,
    RangeError, RangeId, RangeReply, Read, Reply, RequestId, Strength, Timestamp, TxnHeader, TxnId, TxnMeta, TxnOp,
    TxnOpResult, TxnRejection, Wait, nanoseconds,
};

use crate::concurrency::latches::LatchId;
use crate::eval::Blocker;
use crate::eval::txn::lock_view::{AbortedTxns, LockView};
use crate::event::{Effect, Phase};
use crate::raft::Ctx;
use crate::replica::request::{MAX_QUEUED_REQUESTS, PendingRequest, overloaded};

/// Pauses before successive pushes, in milliseconds; the last one repeats. A transaction that holds other locks may be
/// completing a deadlock, so it pushes early. Any other waiter only needs to notice a dead holder.
const DEADLOCK_PUSH_PAUSES_MS: [u64; 4] = [5, 25, 100, 250];
const LIVENESS_PUSH_PAUSES_MS: [u64; 3] = [20, 80, 250];
/// The same for a row lock of SQL that waits in a queue. Applications order those locks, so deadlocks are rare, while a
/// holder that has to reach its client first usually outlasts the other pauses. PostgreSQL checks after a second.
const ROW_LOCK_PUSH_PAUSES_MS: [u64; 2] = [100, 250];
/// Other waiters than those below push at least this often, because one may also be blocked on other keys.
const MAX_PUSH_PAUSE: Duration = Duration::from_millis(250);
/// Behind this many others in a queue, a waiter pushes only once a holder may have kept the key for the time after
/// which PostgreSQL looks for a deadlock. The pushes of a long queue could otherwise use up the capacity of the store.
const FRONT_WAITERS: usize = 4;
const FAR_BACK_PUSH_PAUSE: Duration = Duration::from_secs(1);
const FAR_BACK_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The longest pause while the gateway of a holder has failed or is about to, so that its locks expire promptly.
const FAILURE_PUSH_PAUSE: Duration = Duration::from_millis(40);
/// Longest wait for the result of a push before it is repeated.
const PUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// NOWAIT and SKIP LOCKED wait for a staged holder for this many pushes, which take less than a second. The limit is
/// needed because a write of that commit may itself be waiting for an idle transaction.
const STAGED_PUSHES_MAX: usize = 5;

/// When one attempt of a request times out, the gateway sends another. Its queue position is kept for this long.
const POSITION_TTL: Duration = Duration::from_secs(2);
const MAX_SAVED_POSITIONS: usize = 4096;
/// A wait stays listed for this long between two attempts, which allows for a round trip to the gateway.
const LISTED_BETWEEN_ATTEMPTS: Duration = Duration::from_millis(500);
/// Maximum number of holders that are listed for one waiter. Thousands of transactions can share a lock.
const LISTED_HOLDERS_MAX: usize = 16;

/// Identifies a waiter and orders it by the time at which it first had to wait.
type Arrival = u64;

struct Waiter {
    pending: PendingRequest,
    blockers: Vec<Blocker>,
    push_at: Duration,
    /// When the waiter last pushed, or began to wait.
    pushed_at: Duration,
    /// The pushes in flight, by push id, each with its pushee and kind.
    pushes: BTreeMap<u64, (TxnId, PushKind)>,
}

impl Waiter {
    /// Returns the locks that block this waiter. For the key that it queues on, these are the locks that the head of
    /// the queue saw last, which are more recent than its own.
    fn blockers<'a>(&'a self, queues: &'a BTreeMap<Key, KeyQueue>) -> impl Iterator<Item = &'a Blocker> {
        let (key, own_txn) = (self.pending.lock_wait.queue.as_ref(), txn_of(&self.pending).map(|txn| txn.id));
        let holders = key.and_then(|key| queues.get(key)).map_or(&[][..], |queue| &queue.holders);
        let on_other_keys = self.blockers.iter().filter(move |blocker| Some(&blocker.key) != key);
        let strength = key.and_then(|key| self.overtaking_strength(key, holders));
        let blocks = move |holder: &&Blocker| {
            Some(holder.txn.id) != own_txn && strength.is_none_or(|strength| strength.conflicts_with(holder.strength))
        };
        holders.iter().filter(blocks).chain(on_other_keys)
    }

    /// Returns the strength that the waiter needs on `key` if it may overtake the queue. Otherwise it waits for all
    /// `holders`, directly or through the requests before it.
    fn overtaking_strength(&self, key: &Key, holders: &[Blocker]) -> Option<Strength> {
        let RangeCommand::Txn { header, op } = &self.pending.request.command else { return None };
        let overtakes = is_row_lock(&self.pending) || holders.iter().any(|holder| holder.txn.id == header.meta.id);
        if overtakes { op.strength_on(key) } else { None }
    }
}

/// The position of a request whose attempt has timed out in a queue.
struct SavedPosition {
    arrival: Arrival,
    saved_at: Duration,
    /// The request's first entry in [`LockWaits::list`] at that time.
    listed: Option<LockWait>,
}

/// The requests that want to lock one key.
#[derive(Default)]
struct KeyQueue {
    waiting: BTreeSet<Arrival>,
    /// Requests that have left the head of the queue and are being evaluated.
    active: BTreeSet<Arrival>,
    /// Whether those requests are non-transactional writes.
    active_are_writes: bool,
    /// The locks on the key that the most recently blocked request saw.
    holders: Vec<Blocker>,
    /// When the set of holders last changed.
    holders_since: Duration,
    /// When it last changed to one without any of the earlier holders. No current holder is older.
    all_replaced_at: Duration,
    /// A holder that is older than this queue, and since when a request has waited for it. The queue is empty between
    /// the attempts of its only waiter.
    earlier_holder: Option<(TxnId, Duration)>,
    /// The waiters that may hold other locks and have pushed the current holders, so that their pauses have grown.
    backed_off: BTreeSet<Arrival>,
}

/// How a push result ends a request's wait.
pub(super) enum LockWaitOutcome {
    /// The request should be admitted again.
    Retry(PendingRequest),
    /// The request is over, with this result.
    Finished(PendingRequest, Result<RangeReply, RangeError>),
}

/// All requests of one range that wait for locks.
///
/// Invariant: a queue with waiters has a lock on its key, has an active request, or is in `ready`. Otherwise nothing
/// would ever advance it.
#[derive(Default)]
pub(super) struct LockWaits {
    /// The last value used as an arrival number or a push id.
    last_number: u64,
    waiters: BTreeMap<Arrival, Waiter>,
    /// The waiters that are in no queue, by the transactions that block them.
    by_blocker: BTreeSet<(TxnId, Arrival)>,
    queues: BTreeMap<Key, KeyQueue>,
    /// Keys whose queue may advance.
    ready: BTreeSet<Key>,
    /// The queued waiters that the latest holders of their keys do not block, and that may overtake.
    overtaking: BTreeSet<Arrival>,
    /// The active requests of all queues, by their latches.
    active: BTreeMap<LatchId, Vec<(Key, Arrival)>>,
    saved_positions: BTreeMap<(RequestId, Key), SavedPosition>,
    push_timers: BTreeSet<(Duration, Arrival)>,
    deadlines: BTreeSet<(Duration, Arrival)>,
    /// The waiter that sent each push in flight, by push id.
    pushers: BTreeMap<u64, Arrival>,
    has_new: bool,
}

impl LockWaits {
    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    /// Returns whether a request has begun to wait since the last call.
    pub(super) fn take_has_new(&mut self) -> bool {
        std::mem::take(&mut self.has_new)
    }

    /// Returns whether `take_queue_heads` has a queue to advance.
    pub(super) fn has_work(&self) -> bool {
        !self.ready.is_empty() || !self.overtaking.is_empty()
    }

    /// Returns whether a request may be waiting for the locks of `holder` on `keys`.
    pub(super) fn is_awaited(&self, holder: TxnId, keys: &[Key]) -> bool {
        self.by_blocker.range((holder, 0)..=(holder, Arrival::MAX)).next().is_some()
            || keys.iter().any(|key| self.queues.contains_key(key))
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.push_timers.first().into_iter().chain(self.deadlines.first()).map(|(at, _)| *at).min()
    }

    /// Returns a new arrival number or push id. Deriving it from the time keeps it unique in this process even when the
    /// `LockWaits` is recreated.
    fn next_number(&mut self, mono: Duration) -> u64 {
        self.last_number = (self.last_number + 1).max(nanoseconds(mono));
        self.last_number
    }

    /// Returns the key on which the request must queue behind earlier requests, even if that key is unlocked at the
    /// moment. Requests for several keys do not queue in advance, because they would have to reach the head of every
    /// queue at once.
    pub(super) fn must_queue_for(&self, pending: &PendingRequest, locks: LockView<'_>) -> Option<Key> {
        if self.queues.is_empty() || !uses_queue(pending) {
            return None;
        }
        let KeySpan { start: key, end } = pending.request.command.span()?;
        let queue = self.queues.get(&key).filter(|_| end == key.next())?;
        let arrival = if pending.lock_wait.has_waited() { pending.lock_wait.arrival } else { Arrival::MAX };
        // A write need not wait for active writes. If it did, the queue of a hot key would never become empty again.
        let active = queue.active.first().filter(|_| !(queue.active_are_writes && is_write(pending)));
        let has_earlier = queue.waiting.first().into_iter().chain(active).any(|first| *first < arrival);
        if !has_earlier || queue.active.contains(&arrival) {
            return None;
        }
        // A request that may overtake is evaluated, and joins the queue only if a holder blocks it. If the locks cannot
        // be read, the evaluation fails in the same way.
        let overtakes = |txn: &TxnMeta| {
            let Ok(found) = locks.on_key(&key) else { return true };
            found.iter().any(|lock| lock.txn.id == txn.id || is_row_lock(pending))
        };
        (!txn_of(pending).is_some_and(overtakes)).then_some(key)
    }

    /// Adds a request to the queue that `must_queue_for` returned, or rejects it if too many requests are waiting.
    pub(super) fn wait_in_queue(
        &mut self,
        pending: PendingRequest,
        key: &Key,
        mono: Duration,
        effects: &mut Vec<Effect>,
    ) {
        let Some(mut pending) = self.admit(pending, effects) else { return };
        let holder = self.queues.get(key).and_then(|queue| queue.holders.first());
        effects.extend(pending.begin_phase(Phase::LockWait, holder.map(|holder| holder.txn.id)));
        self.join_queue(&mut pending, key, mono);
        self.insert(pending, Vec::new(), mono);
    }

    /// Adds a request whose evaluation found `blockers`, or rejects it if too many requests are waiting.
    pub(super) fn wait_for_locks(
        &mut self,
        pending: PendingRequest,
        mut blockers: Vec<Blocker>,
        ctx: &Ctx<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let mono = ctx.mono;
        let Some(mut pending) = self.admit(pending, effects) else { return };
        effects.push(Effect::Count("flotilla_txn_lock_waits_total", 1));
        // A locking read that only has to push the owners of compatible intents waits like a reader.
        let has_conflict = blockers.iter().any(|blocker| blocker.kind == PushKind::End);
        blockers.retain(|blocker| blocker.kind == PushKind::End || !has_conflict);
        effects.extend(pending.begin_phase(Phase::LockWait, blockers.first().map(|blocker| blocker.txn.id)));
        pending.lock_wait.queue.take_if(|_| !has_conflict);
        if txn_of(&pending).is_some() && !is_nowait(&pending) {
            let locked_by = |blocker: &Blocker| Box::new(LockedBy { key: blocker.key.clone(), holder: blocker.txn.id });
            pending.lock_wait.last_blocker = blockers.first().map(locked_by);
        }
        // A reader's push succeeds, so its pause only gives a short transaction time to finish. An old one has had it.
        let pause = push_pause(&pending);
        pending.lock_wait.push_immediately |=
            !has_conflict && blockers.iter().any(|blocker| ctx.now.since(blocker.acquired_at) >= pause);
        if has_conflict
            && uses_queue(&pending)
            && let Some(key) = blockers.first().map(|blocker| &blocker.key)
        {
            self.join_queue(&mut pending, key, mono);
            let mut holders: Vec<_> = blockers.iter().filter(|blocker| blocker.key == *key).cloned().collect();
            // The request's own shared lock is not among its blockers, but still blocks the others.
            if let (Some(queue), Some(txn)) = (self.queues.get(key), txn_of(&pending)) {
                holders.extend(queue.holders.iter().filter(|holder| holder.txn.id == txn.id).cloned());
            }
            holders.sort_by_key(|holder| holder.txn.id);
            self.set_holders(key, holders, mono);
        }
        self.insert(pending, blockers, mono);
    }

    fn admit(&self, pending: PendingRequest, effects: &mut Vec<Effect>) -> Option<PendingRequest> {
        if self.waiters.len() >= MAX_QUEUED_REQUESTS && !pending.lock_wait.has_waited() {
            effects.push(pending.reject(overloaded("the range's lock wait queues")));
            return None;
        }
        Some(pending)
    }

    fn insert(&mut self, mut pending: PendingRequest, blockers: Vec<Blocker>, mono: Duration) {
        let arrival = self.assign_arrival(&mut pending, mono);
        pending.lock_wait.since = mono;
        self.has_new = true;
        if pending.lock_wait.queue.is_none() {
            self.by_blocker.extend(blockers.iter().map(|blocker| (blocker.txn.id, arrival)));
        }
        let immediately = std::mem::take(&mut pending.lock_wait.push_immediately) || is_nowait(&pending);
        let push_at = if immediately { mono } else { mono + push_pause(&pending) };
        self.push_timers.insert((push_at, arrival));
        self.deadlines.insert((pending.deadline, arrival));
        self.waiters.insert(arrival, Waiter { pending, blockers, push_at, pushed_at: mono, pushes: BTreeMap::new() });
    }

    /// Returns the request's arrival number, assigning one on its first wait.
    fn assign_arrival(&mut self, pending: &mut PendingRequest, mono: Duration) -> Arrival {
        if !pending.lock_wait.has_waited() {
            pending.lock_wait.arrival = self.next_number(mono);
        }
        pending.lock_wait.arrival
    }

    fn join_queue(&mut self, pending: &mut PendingRequest, key: &Key, mono: Duration) {
        if !pending.lock_wait.has_waited()
            && let Some(id) = retry_id(pending)
            && let Some(saved) = self.saved_positions.remove(&(id, key.clone()))
            && saved.saved_at + POSITION_TTL > mono
        {
            pending.lock_wait.arrival = saved.arrival;
            let earlier = saved.listed.map(|wait| (wait.holder, saved.saved_at.saturating_sub(wait.time)));
            let known = &mut self.queues.entry(key.clone()).or_default().earlier_holder;
            *known = known.filter(|known| earlier.is_none_or(|it| known.0 == it.0 && known.1 < it.1)).or(earlier);
        }
        let arrival = self.assign_arrival(pending, mono);
        let queue = self.queues.entry(key.clone()).or_default();
        // An active request that is blocked again does not advance the queue: the next one would be blocked too.
        queue.active.remove(&arrival);
        queue.waiting.insert(arrival);
        pending.lock_wait.queue = Some(key.clone());
        pending.lock_wait.pushes = 0;
    }

    /// Records the current holders of a key. New holders may complete a deadlock, so waiters that hold locks push soon.
    fn set_holders(&mut self, key: &Key, holders: Vec<Blocker>, mono: Duration) {
        let Some(queue) = self.queues.get_mut(key) else { return };
        let previous = std::mem::replace(&mut queue.holders, holders);
        let identity = |holder: &Blocker| (holder.txn.id, holder.strength);
        if previous.iter().map(identity).eq(queue.holders.iter().map(identity)) {
            return;
        }
        queue.holders_since = mono;
        if !queue.holders.iter().any(|holder| previous.iter().any(|earlier| earlier.txn.id == holder.txn.id)) {
            queue.all_replaced_at = mono;
        }
        let holders = &queue.holders;
        let is_unblocked = |waiter: &Waiter| {
            let (Some(txn), Some(strength)) = (txn_of(&waiter.pending), waiter.overtaking_strength(key, holders))
            else {
                return false;
            };
            holders.iter().all(|holder| holder.txn.id == txn.id || !strength.conflicts_with(holder.strength))
        };
        let waiters = &self.waiters;
        self.overtaking.extend(queue.waiting.iter().filter(|arrival| waiters.get(*arrival).is_some_and(is_unblocked)));
        for arrival in std::mem::take(&mut queue.backed_off) {
            let Some(waiter) = self.waiters.get_mut(&arrival) else { continue };
            waiter.pending.lock_wait.pushes = 0;
            let push_at = mono + push_pause(&waiter.pending);
            if push_at < waiter.push_at {
                self.push_timers.remove(&(waiter.push_at, arrival));
                waiter.push_at = push_at;
                self.push_timers.insert((push_at, arrival));
            }
        }
    }

    /// Associates an active request with its latches, so that their release advances its queue.
    pub(super) fn on_latch_requested(&mut self, latch: LatchId, pending: &PendingRequest) {
        if let Some(key) = &pending.lock_wait.queue {
            self.active.entry(latch).or_default().push((key.clone(), pending.lock_wait.arrival));
        }
    }

    /// Advances the queue of the requests that held `latch`, if they were active in one.
    pub(super) fn on_latch_released(&mut self, latch: LatchId) {
        for (key, arrival) in self.active.remove(&latch).unwrap_or_default() {
            self.deactivate(&key, arrival);
        }
    }

    /// Advances the queue of an active request that was rejected before it requested latches.
    pub(super) fn on_rejected(&mut self, pending: &PendingRequest) {
        if let Some(key) = &pending.lock_wait.queue {
            self.deactivate(key, pending.lock_wait.arrival);
        }
    }

    fn deactivate(&mut self, key: &Key, arrival: Arrival) {
        if let Some(queue) = self.queues.get_mut(key)
            && queue.active.remove(&arrival)
            && queue.active.is_empty()
        {
            self.ready.insert(key.clone());
        }
    }

    /// Removes the head of every ready queue: one exclusive request, a run of shared requests, or a run of
    /// non-transactional writes. Also removes the waiters that overtake.
    pub(super) fn take_queue_heads(&mut self) -> Vec<PendingRequest> {
        let mut heads = Vec::new();
        for arrival in std::mem::take(&mut self.overtaking) {
            let Some(mut pending) = self.remove(arrival) else { continue };
            pending.lock_wait.queue = None;
            heads.push(pending);
        }
        for key in std::mem::take(&mut self.ready) {
            let Some(queue) = self.queues.get_mut(&key).filter(|queue| queue.active.is_empty()) else { continue };
            if queue.waiting.is_empty() {
                self.queues.remove(&key);
                continue;
            }
            let requests = queue.waiting.iter().filter_map(|arrival| Some(&self.waiters.get(arrival)?.pending));
            let writes = requests.clone().take_while(|pending| is_write(pending)).count();
            let count = requests.take_while(|pending| is_shared(pending)).count().max(writes).max(1);
            queue.active_are_writes = writes > 0;
            let head: Vec<Arrival> = queue.waiting.iter().take(count).copied().collect();
            queue.active.extend(&head);
            heads.extend(head.into_iter().filter_map(|arrival| self.remove(arrival)));
        }
        heads
    }

    /// Removes a waiter from all indexes and returns its request.
    fn remove(&mut self, arrival: Arrival) -> Option<PendingRequest> {
        let waiter = self.waiters.remove(&arrival)?;
        match &waiter.pending.lock_wait.queue {
            Some(key) => {
                if let Some(queue) = self.queues.get_mut(key) {
                    queue.waiting.remove(&arrival);
                    queue.backed_off.remove(&arrival);
                    if queue.waiting.is_empty() && queue.active.is_empty() {
                        self.queues.remove(key);
                    }
                }
            }
            None => {
                for blocker in &waiter.blockers {
                    self.by_blocker.remove(&(blocker.txn.id, arrival));
                }
            }
        }
        self.push_timers.remove(&(waiter.push_at, arrival));
        self.deadlines.remove(&(waiter.pending.deadline, arrival));
        for push_id in waiter.pushes.keys() {
            self.pushers.remove(push_id);
        }
        Some(waiter.pending)
    }

    /// Rejects the waiting requests that the transaction of `header` has sent before it, and has since given up.
    pub(super) fn withdraw(&mut self, header: &TxnHeader, effects: &mut Vec<Effect>) {
        let is_stale = |waiter: &Waiter| {
            matches!(&waiter.pending.request.command, RangeCommand::Txn { header: sent, .. }
                if sent.meta.id == header.meta.id && sent.seq < header.seq)
        };
        let stale = self.waiters.iter().filter(|(_, waiter)| is_stale(waiter));
        let stale: Vec<Arrival> = stale.map(|(arrival, _)| *arrival).collect();
        for pending in stale.into_iter().filter_map(|arrival| self.remove(arrival)) {
            let key = pending.request.command.span().map(|span| span.start).unwrap_or_default();
            effects.push(pending.reject(RangeError::Txn(TxnRejection::StaleWrite { key })));
        }
    }

    /// Returns the newest request of `txn` that is waiting for the lock of `holder` on `key`.
    fn find_wait(&self, txn: TxnId, key: &Key, holder: TxnId) -> Option<(Arrival, &TxnHeader)> {
        let waits = self.waiters.iter().filter_map(|(arrival, waiter)| {
            let RangeCommand::Txn { header, .. } = &waiter.pending.request.command else { return None };
            let is_blocked = header.meta.id == txn
                && waiter.blockers(&self.queues).any(|blocker| blocker.txn.id == holder && blocker.key == *key);
            is_blocked.then_some((*arrival, &**header))
        });
        waits.max_by_key(|(_, header)| header.seq)
    }

    /// Reports whether a request of `txn` is waiting for the lock of `holder` on `key`.
    pub(super) fn query_wait(&self, txn: TxnId, key: &Key, holder: TxnId) -> Option<TxnOpResult> {
        let (_, header) = self.find_wait(txn, key, holder)?;
        let is_cancellable = header.locking.survives_deadlock();
        Some(if is_cancellable { TxnOpResult::CancellableWait(header.seq) } else { TxnOpResult::Waiting(true) })
    }

    /// Lists the waits of transactions in the order of their arrival, for operators.
    pub(super) fn list(&self, mono: Duration) -> Vec<LockWait> {
        let waiting = self.waiters.iter().map(|(arrival, waiter)| (*arrival, self.describe(*arrival, waiter, mono)));
        let retrying = self.saved_positions.values().filter(|saved| mono < saved.saved_at + LISTED_BETWEEN_ATTEMPTS);
        let retrying = retrying.map(|SavedPosition { arrival, saved_at, listed }| {
            let continued = |wait: LockWait| LockWait { time: wait.time + mono.saturating_sub(*saved_at), ..wait };
            (*arrival, Vec::from_iter(listed.clone().map(continued)))
        });
        retrying.chain(waiting).collect::<BTreeMap<_, _>>().into_values().flatten().collect()
    }

    /// Returns one entry for each transaction that blocks `waiter`, if that belongs to a transaction and will wait.
    fn describe(&self, arrival: Arrival, waiter: &Waiter, mono: Duration) -> Vec<LockWait> {
        let (pending, mut waits) = (&waiter.pending, Vec::<LockWait>::new());
        let RangeCommand::Txn { header, op } = &pending.request.command else { return waits };
        for Blocker { key, txn, .. } in waiter.blockers(&self.queues).filter(|_| !is_nowait(pending)) {
            if waits.len() == LISTED_HOLDERS_MAX {
                break;
            }
            if waits.iter().all(|wait| wait.holder != txn.id) {
                let queue = self.queues.get(key).filter(|_| pending.lock_wait.queue.as_ref() == Some(key));
                let held_since = |queue: &KeyQueue| match queue.earlier_holder {
                    Some((holder, since)) if holder == txn.id => since,
                    _ => queue.all_replaced_at,
                };
                let began = queue.map(|queue| held_since(queue).max(Duration::from_nanos(arrival)));
                let time = mono.saturating_sub(began.unwrap_or(pending.lock_wait.since));
                let is_row_lock = queue.is_some() && header.locking.condition == LockIf::Present;
                let row_lock = op.strength_on(key).filter(|_| is_row_lock);
                waits.push(LockWait { waiter: header.meta.id, holder: txn.id, key: key.abbreviated(), time, row_lock });
            }
        }
        waits
    }

    /// Returns the transactions in the queue of `key`, each with the strength that it is waiting for.
    pub(super) fn queued_for<'a>(&'a self, key: &'a Key) -> impl Iterator<Item = (TxnId, Strength)> + 'a {
        self.queues.get(key).into_iter().flat_map(|queue| &queue.waiting).filter_map(move |arrival| {
            let RangeCommand::Txn { header, op } = &self.waiters.get(arrival)?.pending.request.command else {
                return None;
            };
            Some((header.meta.id, op.strength_on(key)?))
        })
    }

    /// Fails all copies of the request `header.seq` that are waiting for the lock `by`. The sequence number keeps a
    /// delayed or repeated cancellation from ending a later wait.
    pub(super) fn cancel_wait(&mut self, header: &TxnHeader, by: &LockedBy, effects: &mut Vec<Effect>) {
        let mut is_cancelled = false;
        while let Some((arrival, waiting)) = self.find_wait(header.meta.id, &by.key, by.holder) {
            if waiting.seq != header.seq {
                break;
            }
            let Some(pending) = self.remove(arrival) else { break };
            effects.push(pending.reject(RangeError::Txn(TxnRejection::Deadlock(by.clone()))));
            is_cancelled = true;
        }
        if is_cancelled {
            effects.push(Effect::Count("flotilla_txn_deadlocks_total", 1));
        }
    }

    /// Lets the queue on `key` advance at the next `take_queue_heads`.
    pub(super) fn on_key_unlocked(&mut self, key: &Key) {
        if self.queues.contains_key(key) {
            self.ready.insert(key.clone());
        }
    }

    /// Handles the release of replicated locks. Returns, in arrival order, the unqueued waiters that one of these locks
    /// blocked, and the readers that were blocked by any lock of an aborted transaction among the holders.
    pub(super) fn on_locks_released(
        &mut self,
        released: &[(Key, TxnId)],
        aborted: &AbortedTxns,
    ) -> Vec<PendingRequest> {
        if self.waiters.is_empty() {
            return Vec::new();
        }
        let mut unblocked = BTreeSet::new();
        for (key, txn) in released {
            self.on_key_unlocked(key);
            let is_gone = |blocker: &Blocker| {
                blocker.txn.id == *txn
                    && (blocker.key == *key || blocker.kind != PushKind::End && aborted.contains(*txn))
            };
            for (_, arrival) in self.by_blocker.range((*txn, 0)..=(*txn, Arrival::MAX)) {
                if self.waiters.get(arrival).is_some_and(|waiter| waiter.blockers.iter().any(is_gone)) {
                    unblocked.insert(*arrival);
                }
            }
        }
        unblocked.into_iter().filter_map(|arrival| self.remove(arrival)).collect()
    }

    /// Handles the result of a push, or its timeout if `result` is `None`. Returns `None` if the pusher keeps waiting.
    pub(super) fn on_push_result(
        &mut self,
        push_id: u64,
        result: Option<&PushResult>,
        ctx: &Ctx<'_>,
    ) -> Option<LockWaitOutcome> {
        let arrival = self.pushers.remove(&push_id)?;
        let waiter = self.waiters.get_mut(&arrival)?;
        let (txn, kind) = waiter.pushes.remove(&push_id)?;
        match result? {
            PushResult::Passed => {
                waiter.pending.lock_wait.pushed_txns.insert(txn, kind);
                waiter.blockers.retain(|blocker| blocker.txn.id != txn);
                self.by_blocker.remove(&(txn, arrival));
                if !waiter.blockers.is_empty() {
                    // The pushes of the other blockers are already in flight.
                    return None;
                }
                waiter.pending.lock_wait.push_immediately = true;
                self.remove(arrival).map(LockWaitOutcome::Retry)
            }
            // The pushee's locks on the waiter's keys were resolved before this result was delivered.
            PushResult::Final { .. } => match &waiter.pending.lock_wait.queue {
                Some(key) => {
                    self.ready.insert(key.clone());
                    None
                }
                None => self.remove(arrival).map(LockWaitOutcome::Retry),
            },
            PushResult::PusherAborted => {
                Some(LockWaitOutcome::Finished(self.remove(arrival)?, Err(RangeError::Txn(TxnRejection::Aborted))))
            }
            // The commit may have been acknowledged, and then the lock must not be reported as held.
            PushResult::Waiting { is_staged: true, .. } if waiter.pending.lock_wait.pushes < STAGED_PUSHES_MAX => None,
            PushResult::Waiting { is_staged: false, .. } if finds_locked_keys(&waiter.pending) => {
                waiter.pending.lock_wait.pushed_txns.open.insert(txn);
                waiter.blockers.retain(|blocker| blocker.txn.id != txn);
                self.by_blocker.remove(&(txn, arrival));
                if !waiter.blockers.is_empty() {
                    return None;
                }
                self.remove(arrival).map(LockWaitOutcome::Retry)
            }
            PushResult::Waiting { .. } | PushResult::Indeterminate(_) if is_nowait(&waiter.pending) => {
                let key = waiter.blockers.iter().find(|blocker| blocker.txn.id == txn)?.key.clone();
                let pending = self.remove(arrival)?;
                let result = nowait_result(&pending, LockedBy { key, holder: txn }, ctx.now);
                Some(LockWaitOutcome::Finished(pending, result))
            }
            // For a staged pushee, the node that runs the push also runs recovery and then reports the outcome.
            PushResult::Waiting { .. } | PushResult::Indeterminate(_) => {
                let push_at = ctx.mono + FAILURE_PUSH_PAUSE;
                let is_failing = waiter.blockers(&self.queues).any(|blocker| gateway_is_failing(&blocker.txn, ctx));
                if is_failing && waiter.pushes.is_empty() && push_at < waiter.push_at {
                    self.push_timers.remove(&(std::mem::replace(&mut waiter.push_at, push_at), arrival));
                    self.push_timers.insert((push_at, arrival));
                }
                None
            }
        }
    }

    /// Fails the waiters whose deadline has passed and sends the pushes that are due.
    pub(super) fn poll(&mut self, range: RangeId, ctx: &Ctx<'_>, effects: &mut Vec<Effect>) {
        let mono = ctx.mono;
        while let Some(&(deadline, arrival)) = self.deadlines.first()
            && deadline <= mono
        {
            self.deadlines.pop_first();
            self.expire(range, arrival, mono, effects);
        }
        while let Some(&(at, arrival)) = self.push_timers.first()
            && at <= mono
        {
            self.push_timers.pop_first();
            if !self.postpone_push(arrival, mono) {
                self.push_blockers(range, arrival, ctx, effects);
            }
        }
    }

    /// Postpones a waiter's push until the current holders of its key have had the first pause to finish. Returns
    /// whether it did.
    fn postpone_push(&mut self, arrival: Arrival, mono: Duration) -> bool {
        let Some(waiter) = self.waiters.get_mut(&arrival) else { return false };
        let Some(queue) = waiter.pending.lock_wait.queue.as_ref().and_then(|key| self.queues.get(key)) else {
            return false;
        };
        let first_pause = Duration::from_millis(push_pauses_ms(&waiter.pending)[0]);
        let is_far_back = queue.waiting.range(..arrival).nth(FRONT_WAITERS - 1).is_some()
            && txn_of(&waiter.pending).is_none_or(|txn| queue.holders.iter().all(|it| txn.priority <= it.txn.priority))
            && waiter.blockers.iter().all(|blocker| Some(&blocker.key) == waiter.pending.lock_wait.queue.as_ref());
        let push_at = if is_far_back {
            // The waiter may reach the front before then, and its pauses count from there.
            waiter.pushed_at = mono;
            (queue.all_replaced_at + FAR_BACK_PUSH_PAUSE).min(mono + first_pause.max(FAR_BACK_CHECK_INTERVAL))
        } else {
            (queue.holders_since + first_pause).min(waiter.pushed_at + MAX_PUSH_PAUSE)
        };
        if push_at <= mono {
            return false;
        }
        waiter.push_at = push_at;
        self.push_timers.insert((push_at, arrival));
        true
    }

    fn expire(&mut self, range: RangeId, arrival: Arrival, mono: Duration, effects: &mut Vec<Effect>) {
        let Some(waiter) = self.waiters.get(&arrival) else { return };
        let error = match waiter.blockers(&self.queues).next() {
            Some(first) => {
                RangeError::Txn(TxnRejection::LockTimeout(LockedBy { key: first.key.clone(), holder: first.txn.id }))
            }
            None => RangeError::DeadlineExceeded { range },
        };
        let listed = self.describe(arrival, waiter, mono).into_iter().next();
        let Some(pending) = self.remove(arrival) else { return };
        if let (Some(key), Some(id)) = (&pending.lock_wait.queue, retry_id(&pending)) {
            if self.saved_positions.len() >= MAX_SAVED_POSITIONS {
                self.saved_positions.retain(|_, saved| saved.saved_at + POSITION_TTL > mono);
            }
            if self.saved_positions.len() < MAX_SAVED_POSITIONS {
                self.saved_positions.insert((id, key.clone()), SavedPosition { arrival, saved_at: mono, listed });
            }
        }
        effects.push(wait_time(&pending, mono));
        effects.push(pending.reject(error));
    }

    /// Sends one push to each transaction that blocks the waiter, and schedules the next round.
    fn push_blockers(&mut self, range: RangeId, arrival: Arrival, ctx: &Ctx<'_>, effects: &mut Vec<Effect>) {
        let (now, mono) = (ctx.now, ctx.mono);
        let first_push_id = self.next_number(mono);
        let Some(waiter) = self.waiters.get_mut(&arrival) else { return };
        waiter.pending.lock_wait.pushes += 1;
        waiter.pushed_at = mono;
        if may_hold_locks(&waiter.pending)
            && let Some(queue) = waiter.pending.lock_wait.queue.as_ref().and_then(|key| self.queues.get_mut(key))
        {
            queue.backed_off.insert(arrival);
        }
        // If the previous round is still unanswered, abandon it and wait longer for this one.
        let pause = push_pause(&waiter.pending);
        waiter.push_at = mono + if waiter.pushes.is_empty() { pause } else { PUSH_TIMEOUT.min(pause * 4) };
        self.push_timers.insert((waiter.push_at, arrival));
        for abandoned in std::mem::take(&mut waiter.pushes).into_keys() {
            self.pushers.remove(&abandoned);
        }
        let mut by_txn: BTreeMap<TxnId, Vec<&Blocker>> = BTreeMap::new();
        for blocker in waiter.blockers(&self.queues) {
            by_txn.entry(blocker.txn.id).or_default().push(blocker);
        }
        let own_txn = txn_of(&waiter.pending);
        // A request that will not wait cannot be part of a deadlock, so it adds no edge to the wait-for graph.
        let pusher = own_txn.filter(|_| !is_nowait(&waiter.pending));
        // A search covers rows that its statement does not need, so it must not abort their holders.
        let priority = own_txn.map_or(Priority::Normal, |txn| txn.priority);
        let priority = if finds_locked_keys(&waiter.pending) { Priority::Low } else { priority };
        let mut pushes = BTreeMap::new();
        for (push_id, (txn, blockers)) in (first_push_id..).zip(by_txn) {
            let first = blockers[0];
            let force = forces_push(&waiter.pending, first, now);
            let push = PushTxn {
                pushee: first.txn.clone(),
                kind: first.kind,
                pusher: pusher.filter(|_| !force).cloned(),
                priority,
                lock_acquired_at: blockers.iter().map(|blocker| blocker.acquired_at).max().unwrap_or_default(),
                force,
            };
            self.last_number = push_id;
            pushes.insert(push_id, (txn, first.kind));
            self.pushers.insert(push_id, arrival);
            let keys = blockers.iter().map(|blocker| blocker.key.clone()).collect();
            effects.push(Effect::Count("flotilla_txn_pushes_total", 1));
            effects.push(Effect::Push { range, number: push_id, keys, push: Box::new(push) });
        }
        if pushes.is_empty()
            && let Some(key) = &waiter.pending.lock_wait.queue
        {
            // No holder is known, so let the head of the queue find out whether there is one.
            self.ready.insert(key.clone());
        }
        waiter.pushes = pushes;
    }

    /// Removes all waiters, in arrival order, and drops the queues.
    pub(super) fn take_all(&mut self) -> Vec<PendingRequest> {
        let old = std::mem::replace(self, Self { last_number: self.last_number, ..Self::default() });
        let mut requests: Vec<_> = old.waiters.into_values().map(|waiter| waiter.pending).collect();
        requests.iter_mut().for_each(|pending| pending.lock_wait.queue = None);
        requests
    }
}

/// Returns the metric sample for a wait that has just ended. A request that is blocked again starts a new wait.
pub(super) fn wait_time(pending: &PendingRequest, mono: Duration) -> Effect {
    Effect::Timing("flotilla_txn_lock_wait_seconds", mono.saturating_sub(pending.lock_wait.since))
}

fn txn_of(pending: &PendingRequest) -> Option<&TxnMeta> {
    match &pending.request.command {
        RangeCommand::Txn { header, .. } => Some(&header.meta),
        _ => None,
    }
}

/// Returns the id that all attempts of the request share.
fn retry_id(pending: &PendingRequest) -> Option<RequestId> {
    match &pending.request.command {
        RangeCommand::Txn { header, .. } => Some(header.meta.id.into()),
        RangeCommand::Write { id, .. } => Some(*id),
        _ => None,
    }
}

/// Returns whether the request's transaction may hold other locks. The anchor is the first key that a transaction
/// locks, so a request that includes the anchor is assumed to hold none.
fn may_hold_locks(pending: &PendingRequest) -> bool {
    txn_of(pending).is_some_and(|txn| pending.request.command.span().is_none_or(|span| !span.contains(&txn.anchor)))
}

fn push_pauses_ms(pending: &PendingRequest) -> &'static [u64] {
    if is_row_lock(pending) && pending.lock_wait.queue.is_some() {
        return &ROW_LOCK_PUSH_PAUSES_MS;
    }
    if may_hold_locks(pending) { &DEADLOCK_PUSH_PAUSES_MS } else { &LIVENESS_PUSH_PAUSES_MS }
}

/// Returns whether the gateway of `txn` is about to lose its support, or has failed while `txn` was open.
fn gateway_is_failing(txn: &TxnMeta, ctx: &Ctx<'_>) -> bool {
    ctx.support.expires_in(txn.gateway.store(), ctx.now).is_some()
        || ctx.support.failed_at(txn.gateway).is_some_and(|failed_at| txn.anchored_at < failed_at)
}

fn push_pause(pending: &PendingRequest) -> Duration {
    let pauses = push_pauses_ms(pending);
    Duration::from_millis(pauses[pending.lock_wait.pushes.min(pauses.len() - 1)])
}

/// Returns whether the request is a historical read that has waited long enough for `blocker`, whatever its priority.
/// A non-transactional scan counts as one: it may be a backup, and its later chunks are historical reads anyway.
///
/// Both the read's timestamp and the intent must be old enough. Shorter transactions are never aborted, and a pushed
/// one has that long to refresh and commit before another forced push can overtake it.
fn forces_push(pending: &PendingRequest, blocker: &Blocker, now: Timestamp) -> bool {
    let command = &pending.request.command;
    let (PushKind::Timestamp { above: read, .. } | PushKind::Uncertainty { limit: read }) = blocker.kind else {
        return false;
    };
    (command.historical_timestamp().is_some() || matches!(command, RangeCommand::Read { read: Read::Scan { .. }, .. }))
        && now.since(read.max(blocker.acquired_at)) >= blocker.txn.force_push_age()
}

/// Returns whether the request uses NOWAIT or SKIP LOCKED. It still pushes once, immediately, because the lock may
/// belong to a transaction that has ended.
fn is_nowait(pending: &PendingRequest) -> bool {
    matches!(&pending.request.command, RangeCommand::Txn { header, .. } if header.wait != Wait::Block)
}

/// Returns whether the request only lists the keys that `SKIP LOCKED` would skip.
fn finds_locked_keys(pending: &PendingRequest) -> bool {
    let RangeCommand::Txn { header, op } = &pending.request.command else { return false };
    header.wait == Wait::Skip && matches!(op, TxnOp::GetMany { lock: Some(_), .. })
}

const fn is_write(pending: &PendingRequest) -> bool {
    matches!(pending.request.command, RangeCommand::Write { .. })
}

fn is_shared(pending: &PendingRequest) -> bool {
    let RangeCommand::Txn { op, .. } = &pending.request.command else { return false };
    matches!(op, TxnOp::Get { lock, .. } | TxnOp::GetMany { lock, .. } if lock.is_some_and(Strength::is_shared))
}

/// Returns whether the request is a locking read with a condition, as the row locks of SQL are.
fn is_row_lock(pending: &PendingRequest) -> bool {
    matches!(&pending.request.command, RangeCommand::Txn { header, .. } if header.locking.condition != LockIf::Always)
}

/// Returns whether the request joins the key's queue when it is blocked. Plain readers wait for the lock itself.
fn uses_queue(pending: &PendingRequest) -> bool {
    match &pending.request.command {
        RangeCommand::Txn { op, .. } => op.locks() && !is_nowait(pending),
        RangeCommand::Write { .. } | RangeCommand::Restore { .. } => true,
        _ => false,
    }
}

/// Returns the result of a request that will not wait for a live holder. SKIP LOCKED reports the key as absent.
fn nowait_result(pending: &PendingRequest, holder: LockedBy, now: Timestamp) -> Result<RangeReply, RangeError> {
    match &pending.request.command {
        RangeCommand::Txn { header, op: TxnOp::Get { lock: Some(_), .. } } if header.wait == Wait::Skip => {
            let reply = Reply::Txn { result: TxnOpResult::Row(None), locked: None };
            Ok(RangeReply::new(header.read.min(now), reply))
        }
        _ => Err(RangeError::Txn(TxnRejection::LockHeld(holder))),
    }
}
