//! The queues in which new client work waits while its store is overloaded (docs/design/admission.md).
//!
//! A gateway has one queue for each store. It limits the number of requests and transactions that have begun there and
//! not ended, and follows the store's queueing delay, which `router::admission` measures with probes. The latency of
//! the work itself would be no measure, because it includes lock waits, idle clients and unavailable ranges.
//!
//! Work that begins on one store may go on to another, which would get no protection from that. A flow that has just
//! done so uses a second queue of its first store, which also follows the other store that has been slowest.
//!
//! A [`Permit`] counts against the limit only in the period in which it was granted, and in the next. Work that lasts
//! longer is waiting for something else than the store, possibly for work in the queue.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dashmap::DashMap;
use flotilla_types::{Account, RangeId, StoreId, nanoseconds};
use futures::channel::oneshot;
use rustc_hash::FxBuildHasher;
use smallvec::SmallVec;

/// The queueing delay that the limit aims at. A transaction meets it several times, and should end before its first
/// heartbeat is due.
pub(crate) const TARGET_DELAY: Duration = Duration::from_millis(50);
const LIMIT_MIN: usize = 4;
/// The limit for a near store without recent probes. A distant one gets one more for each [`ROUND_TRIP_PER_PERMIT`].
const LIMIT_INITIAL: usize = 8;
const ROUND_TRIP_PER_PERMIT: Duration = Duration::from_millis(2);
/// The time without a probe after which the limit returns to its initial value.
const LIMIT_TTL: Duration = Duration::from_secs(5);
/// The pause between two probes while work waits, as a multiple of the delay. It lets the last change take effect.
const PROBE_PAUSE_FACTOR: u32 = 6;
const PROBE_PAUSE_MIN: Duration = Duration::from_millis(1);
/// The length of a period, and the interval between probes while no work waits.
const PERIOD: Duration = Duration::from_secs(1);
/// The length of a period while the store is slow, and may itself be the reason that work lasts long.
const SLOW_PERIOD: Duration = Duration::from_secs(5);
/// For how long a flow counts as using several stores, and the maximum number of such flows. A full map is cleared.
const MULTI_STORE_TTL: Duration = Duration::from_secs(2);
const MULTI_STORE_FLOWS_MAX: usize = 100_000;

/// The work of one user that begins in one range. Flows take turns, so that none waits behind the backlog of another.
pub(crate) type Flow = (Account, RangeId);

type Waiter = oneshot::Sender<Permit>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct QueueId {
    /// The store on which the work begins.
    pub(crate) store: StoreId,
    pub(crate) is_multi_store: bool,
}

/// The queues of one gateway. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct AdmissionQueues(Arc<Queues>);

#[derive(Default)]
struct Queues {
    by_id: DashMap<QueueId, Queue, FxBuildHasher>,
    /// The monotonic time until which each flow counts as using several stores.
    multi_store: DashMap<Flow, Duration, FxBuildHasher>,
    /// The latest of those times, in nanoseconds. Lets the hot path skip the map lookup.
    multi_store_until: AtomicU64,
}

/// The admission of one request or transaction. Drop it when that has ended.
pub struct Permit {
    queues: AdmissionQueues,
    queue: QueueId,
    flow: Flow,
    period: u64,
}

impl Permit {
    /// Returns the first store and the flow of the work.
    pub(crate) const fn source(&self) -> (StoreId, Flow) {
        (self.queue.store, self.flow)
    }
}

/// The result of [`AdmissionQueues::enter`].
pub(crate) enum Entry {
    Admitted(Permit),
    /// Dropping the receiver leaves the queue.
    Queued(oneshot::Receiver<Permit>),
}

/// The state of a queue after a probe.
pub(crate) struct Adjusted {
    pub(crate) limit: usize,
    pub(crate) waiting: usize,
    /// The range of the flow with the most waiting work. The probes end with `None`.
    pub(crate) longest: Option<RangeId>,
}

#[derive(Default)]
struct Queue {
    limit: usize,
    initial_limit: usize,
    /// The monotonic time at which the limit was last set, or `None` before the first use.
    adjusted_at: Option<Duration>,
    /// The highest recent delay, at most [`TARGET_DELAY`]. It decays, because one probe can miss a store's backlog.
    delay: Duration,
    /// Whether the store was slow even at the lowest limit. Frequent probes would then only add to its load.
    is_saturated: bool,
    is_probing: bool,
    period: u64,
    period_began: Duration,
    /// The permits of the current and of the previous period, for each account that has any.
    counted: Vec<(Account, [usize; 2])>,
    /// The highest sum of `counted` since the last probe.
    peak: usize,
    /// The flows in the order of their next turns. Has no empty lists.
    waiting: VecDeque<(Flow, VecDeque<Waiter>)>,
    /// The store and the range of the slowest request to another store since the last probe, or else before it.
    other: Option<(StoreId, RangeId)>,
    other_latency: Duration,
}

impl AdmissionQueues {
    /// Returns the queue for work of `flow` that begins on `store` at the monotonic time `now`.
    pub(crate) fn select(&self, store: StoreId, flow: Flow, now: Duration) -> QueueId {
        let is_multi_store = nanoseconds(now) < self.0.multi_store_until.load(Ordering::Relaxed)
            && self.0.multi_store.get(&flow).is_some_and(|until| now < *until);
        QueueId { store, is_multi_store }
    }

    /// Records that work with the given [`Permit::source`] has sent a request to `other`, which is not its first store.
    pub(crate) fn record_other_store(
        &self,
        (store, flow): (StoreId, Flow),
        other: (StoreId, RangeId),
        latency: Duration,
        now: Duration,
    ) {
        let Queues { by_id, multi_store, multi_store_until } = &*self.0;
        if multi_store.insert(flow, now + MULTI_STORE_TTL).is_none() && multi_store.len() > MULTI_STORE_FLOWS_MAX {
            multi_store.clear();
        }
        multi_store_until.fetch_max(nanoseconds(now + MULTI_STORE_TTL), Ordering::Relaxed);
        let mut queue = by_id.entry(QueueId { store, is_multi_store: true }).or_default();
        if latency >= queue.other_latency {
            (queue.other, queue.other_latency) = (Some(other), latency);
        }
    }

    /// Returns the store and the range that a probe for the queue must measure in addition to its own, if any.
    pub(crate) fn other_store(&self, id: QueueId) -> Option<(StoreId, RangeId)> {
        self.0.by_id.get(&id)?.other
    }

    /// Admits or queues work at the monotonic time `now`. Also returns whether the caller must start to
    /// probe the store, and call [`Self::adjust`] after each probe until that reports no waiting work.
    pub(crate) fn enter(
        &self,
        id: QueueId,
        flow @ (account, _): Flow,
        now: Duration,
        round_trip: impl Fn(StoreId) -> Duration,
    ) -> (Entry, bool) {
        let mut queue = self.0.by_id.entry(id).or_default();
        let age = queue.adjusted_at.map_or(Duration::MAX, |at| now.saturating_sub(at));
        if age >= LIMIT_TTL && !queue.is_probing {
            let longest = round_trip(id.store).max(queue.other.map_or(Duration::ZERO, |(other, _)| round_trip(other)));
            queue.initial_limit = LIMIT_INITIAL + longest.div_duration_f64(ROUND_TRIP_PER_PERMIT) as usize;
            (queue.limit, queue.delay, queue.adjusted_at) = (queue.initial_limit, Duration::ZERO, Some(now));
            (queue.other_latency, queue.is_saturated) = (Duration::ZERO, false);
        }
        let (entry, needs_probe) = if (queue.waiting.is_empty() && queue.has_capacity()) || queue.is_exempt(account) {
            queue.count(account);
            let permit = Permit { queues: self.clone(), queue: id, flow, period: queue.period };
            (Entry::Admitted(permit), age >= PERIOD && queue.limit != queue.initial_limit)
        } else {
            let (waiter, granted) = oneshot::channel();
            match queue.waiting.iter_mut().find(|(waiting, _)| *waiting == flow) {
                Some((_, waiters)) => waiters.push_back(waiter),
                None => queue.waiting.push_back((flow, VecDeque::from([waiter]))),
            }
            (Entry::Queued(granted), true)
        };
        (entry, needs_probe && !std::mem::replace(&mut queue.is_probing, true))
    }

    /// Returns the monotonic time of the next probe for a queue. It follows the requests of the work just admitted.
    pub(crate) fn next_probe(&self, id: QueueId, now: Duration) -> Duration {
        let pause = |queue: &Queue| if queue.is_saturated { PERIOD } else { queue.delay * PROBE_PAUSE_FACTOR };
        let due = self.0.by_id.get(&id).and_then(|queue| Some(queue.adjusted_at? + pause(&queue)));
        due.unwrap_or_default().max(now + PROBE_PAUSE_MIN)
    }

    /// Adapts the limit of a queue to the queueing `delay` that a probe has found.
    pub(crate) fn adjust(&self, id: QueueId, delay: Duration, now: Duration) -> Adjusted {
        self.update(id, |queue| queue.adjust(delay, now))
    }

    /// Applies `change`, and admits the work that then fits.
    fn update<T>(&self, id: QueueId, change: impl FnOnce(&mut Queue) -> T) -> T {
        let mut queue = self.0.by_id.entry(id).or_default();
        let result = change(&mut queue);
        let admitted: SmallVec<_, 2> = std::iter::from_fn(|| queue.admit_next()).collect();
        let period = queue.period;
        // A permit whose waiter has just left is dropped here, which locks the queue.
        drop(queue);
        for (flow, waiter) in admitted {
            drop(waiter.send(Permit { queues: self.clone(), queue: id, flow, period }));
        }
        result
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let (account, _) = self.flow;
        self.queues.update(self.queue, |queue| queue.release(account, self.period));
    }
}

impl Queue {
    fn running(&self) -> usize {
        self.counted.iter().map(|(_, [current, previous])| current + previous).sum()
    }

    fn has_capacity(&self) -> bool {
        self.running() < self.limit
    }

    /// Returns whether `account` gets a permit above the limit, because it has none that counts. Another user's long
    /// transactions could otherwise keep it waiting for two periods.
    fn is_exempt(&self, account: Account) -> bool {
        self.counted.iter().all(|(holder, _)| *holder != account) && self.running() < 2 * self.limit
    }

    fn count(&mut self, account: Account) {
        match self.counted.iter_mut().find(|(holder, _)| *holder == account) {
            Some((_, [current, _])) => *current += 1,
            None => self.counted.push((account, [1, 0])),
        }
        self.peak = self.peak.max(self.running());
    }

    fn release(&mut self, account: Account, period: u64) {
        let age = (self.period - period) as usize;
        self.counted.retain_mut(|(holder, permits)| {
            if let Some(permits) = permits.get_mut(age).filter(|_| *holder == account) {
                *permits -= 1;
            }
            *permits != [0, 0]
        });
    }

    /// Counts a permit for the next waiter, if one may start, and returns that waiter.
    fn admit_next(&mut self) -> Option<(Flow, Waiter)> {
        while self.running() < 2 * self.limit {
            let has_capacity = self.has_capacity();
            let next = self.waiting.iter().position(|((account, _), _)| has_capacity || self.is_exempt(*account))?;
            let (flow, mut waiters) = self.waiting.remove(next)?;
            let waiter = std::iter::from_fn(|| waiters.pop_front()).find(|waiter| !waiter.is_canceled());
            if !waiters.is_empty() {
                self.waiting.push_back((flow, waiters));
            }
            if let Some(waiter) = waiter {
                self.count(flow.0);
                return Some((flow, waiter));
            }
        }
        None
    }

    fn adjust(&mut self, delay: Duration, now: Duration) -> Adjusted {
        let is_slow = delay > TARGET_DELAY;
        self.is_saturated = is_slow && self.limit == LIMIT_MIN;
        self.delay = delay.min(TARGET_DELAY).max(self.delay * 3 / 4);
        let limit = if is_slow {
            // The delay is proportional to the work in progress.
            (self.limit.min(self.peak) as f64 * TARGET_DELAY.div_duration_f64(delay).max(0.5)) as usize
        } else {
            // Growth in proportion would overshoot, because a transaction's first request is usually its cheapest.
            let grown = self.limit as f64 * TARGET_DELAY.div_duration_f64(self.delay).sqrt().sqrt().min(2.0);
            // A limit that is far from being used would let a burst through.
            (grown as usize + 1).min(self.initial_limit.max(2 * self.peak))
        };
        (self.limit, self.adjusted_at) = (limit.max(LIMIT_MIN), Some(now));
        if now >= self.period_began + if is_slow { SLOW_PERIOD } else { PERIOD } {
            (self.period, self.period_began) = (self.period + 1, now);
            self.counted.retain_mut(|(_, permits)| {
                *permits = [0, permits[0]];
                *permits != [0, 0]
            });
        }
        (self.peak, self.other_latency) = (self.running(), Duration::ZERO);
        self.waiting.retain_mut(|(_, waiters)| {
            waiters.retain(|waiter| !waiter.is_canceled());
            !waiters.is_empty()
        });
        let waiting = self.waiting.iter().map(|(_, waiters)| waiters.len()).sum();
        let longest = self.waiting.iter().max_by_key(|(_, waiters)| waiters.len()).map(|((_, range), _)| *range);
        self.is_probing = longest.is_some();
        Adjusted { limit: self.limit, waiting, longest }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUEUE: QueueId = QueueId { store: StoreId(1), is_multi_store: false };
    const SLOW: Duration = Duration::from_secs(1);

    /// Work that has entered a queue, and keeps its permits.
    #[derive(Default)]
    struct Clients {
        queues: AdmissionQueues,
        now: Duration,
        round_trip: Duration,
        running: VecDeque<(Flow, Permit)>,
        waiting: Vec<(Flow, oneshot::Receiver<Permit>)>,
    }

    impl Clients {
        fn enter(&mut self, count: usize, account: u64, range: u64) {
            let flow = (Account(account), RangeId(range));
            for _ in 0..count {
                match self.queues.enter(QUEUE, flow, self.now, |_| self.round_trip).0 {
                    Entry::Admitted(permit) => self.running.push_back((flow, permit)),
                    Entry::Queued(granted) => self.waiting.push((flow, granted)),
                }
            }
        }

        /// Returns the flows that have been admitted since the last call.
        fn admitted(&mut self) -> Vec<(u64, u64)> {
            let before = self.running.len();
            self.waiting.retain_mut(|(flow, granted)| {
                granted.try_recv().unwrap().map(|permit| self.running.push_back((*flow, permit))).is_none()
            });
            self.running.iter().skip(before).map(|((account, range), _)| (account.0, range.0)).collect()
        }

        fn probe(&mut self, delay: Duration) -> usize {
            self.now = self.queues.next_probe(QUEUE, self.now);
            let limit = self.queues.adjust(QUEUE, delay, self.now).limit;
            self.admitted();
            limit
        }
    }

    #[test]
    fn limit_follows_the_delay_and_returns_to_its_initial_value() {
        let mut clients = Clients::default();
        clients.enter(100, 1, 1);
        assert_eq!([Duration::ZERO; 3].map(|delay| clients.probe(delay)), [16, 32, 64]);
        assert_eq!([SLOW; 5].map(|delay| clients.probe(delay)), [32, 16, 8, 4, 4]);
        assert_eq!([Duration::ZERO; 2].map(|delay| clients.probe(delay)), [5, 6], "a slow probe is remembered");
        clients.waiting.clear();
        clients.running.clear();
        clients.probe(Duration::ZERO);
        (clients.now, clients.round_trip) = (clients.now + LIMIT_TTL, ROUND_TRIP_PER_PERMIT * 50);
        clients.enter(100, 1, 1);
        assert_eq!(clients.running.len(), LIMIT_INITIAL + 50);
    }

    #[test]
    fn work_that_never_ends_does_not_block_a_store_that_stays_slow() {
        let mut clients = Clients::default();
        clients.enter(100, 1, 1);
        while clients.running.len() == LIMIT_INITIAL {
            assert!(clients.now <= SLOW_PERIOD * 2 + PERIOD);
            clients.probe(SLOW);
        }
        assert_eq!(clients.running.len(), LIMIT_INITIAL + LIMIT_MIN);
        clients.running.drain(..LIMIT_INITIAL);
        assert_eq!(clients.admitted(), [], "a permit that no longer counts frees nothing");
    }

    #[test]
    fn users_and_ranges_take_turns() {
        let mut clients = Clients::default();
        clients.enter(100, 1, 1);
        clients.enter(1, 1, 2);
        clients.enter(3, 2, 1);
        assert_eq!(clients.running.pop_back().map(|((account, _), _)| account), Some(Account(2)));
        assert_eq!(clients.admitted(), [(2, 1)], "a user without a permit is exempt");
        clients.running.drain(..4);
        assert_eq!(clients.admitted(), [(1, 1), (1, 2), (2, 1)]);
    }

    #[test]
    fn more_users_than_permits_are_all_served() {
        let (mut clients, users) = (Clients::default(), 5 * LIMIT_INITIAL as u64);
        (1..=users).for_each(|user| clients.enter(1, user, 1));
        for user in 1..=users {
            let ((account, _), permit) = clients.running.pop_front().unwrap();
            assert_eq!(account, Account(user));
            drop(permit);
            clients.admitted();
            clients.enter(1, user, 1);
        }
    }
}
