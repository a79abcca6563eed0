//! Polls the stores, and derives the state of each from the responses.
//!
//! That the driver cannot connect to a store is not enough to declare it dead, because the driver's node may be the one
//! that is partitioned. Each report therefore says which stores the reporter cannot reach, and since when. This also
//! lets a new driver continue the wait for `dead_after` where its predecessor stopped.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::{HealthProblem, ReportCursor, StoreHealth, StoreId, StoreReport};

use crate::view::{Store, Stores};
use crate::{Action, Membership, StoreState};

/// The interval between polls of a store whose ranges are changing, or that did not respond.
const POLL_INTERVAL_BUSY: Duration = Duration::from_secs(1);
/// The interval between polls of any other store.
const POLL_INTERVAL_IDLE: Duration = Duration::from_secs(2);
/// The time since its last response after which a store that fails a poll is suspect.
const SUSPECT_AFTER: Duration = Duration::from_secs(3);
/// For how long a store must respond again before it is stable. Also the time for which balancing pauses after a
/// failure, while the store's ranges elect new leaders and report them.
const SETTLING_TIME: Duration = Duration::from_secs(10);
/// A store is slow if its log syncs take longer than this, and `SLOW_FACTOR` times as long as the median store's.
const SLOW_SYNC: Duration = Duration::from_millis(50);
const SLOW_FACTOR: u32 = 4;
/// A store is short of CPU if less than the first percentage is spare, while another store has at least the second. It
/// recovers only at the third, because giving up leaders frees some of its CPU, which must not bring them back.
const CPU_SHORT_BELOW: u32 = 10;
const CPU_SPARE_ELSEWHERE: u32 = 30;
const CPU_RECOVERED: u32 = 60;
/// For how long a store must be slow or short of CPU before it gives up leaders, and well before it gets them back.
const CONDITION_STARTS_AFTER: Duration = Duration::from_secs(10);
const CONDITION_ENDS_AFTER: Duration = Duration::from_secs(60);

/// The polling state of all stores that have not been removed.
#[derive(Debug, Default)]
pub(super) struct Poller {
    stores: BTreeMap<StoreId, Polled>,
}

#[derive(Debug, Default)]
struct Polled {
    cursor: ReportCursor,
    /// When to poll next, or `None` while a poll is in flight.
    due: Option<Duration>,
    /// Whether the store has reported all its ranges at least once, or has failed a poll.
    has_been_polled: bool,
    last_poll_failed: bool,
    /// Whether another store has taken over one of its ranges, without an operator, since its last poll ended.
    has_lost_leader: bool,
    /// When the store was last seen in working order. `None` if this driver never has.
    last_seen: Option<Duration>,
    /// Since when the store has not been in working order.
    failing_since: Option<Duration>,
    /// When the store last recovered from a failure.
    recovered_at: Option<Duration>,
    /// When the last report arrived, and for how long the store had then been unable to reach which others.
    reported_at: Option<Duration>,
    unreachable: Vec<(StoreId, Duration)>,
    /// When the last report arrived that left no changes for a further page.
    complete_at: Option<Duration>,
    slow: Condition,
    /// Since when the store has reported a problem.
    unhealthy_since: Option<Duration>,
    short_of_cpu: Condition,
}

/// A condition of a store that starts and ends only if the measurements agree for some time.
#[derive(Debug, Default)]
struct Condition {
    holds: bool,
    /// Since when the measurements have contradicted `holds`.
    contradicted_at: Option<Duration>,
}

impl Condition {
    fn update(&mut self, is_measured: bool, now: Duration) {
        let delay = if is_measured { CONDITION_STARTS_AFTER } else { CONDITION_ENDS_AFTER };
        if is_measured == self.holds || now - *self.contradicted_at.get_or_insert(now) >= delay {
            (self.holds, self.contradicted_at) = (is_measured, None);
        }
    }
}

impl Polled {
    fn responds(&self) -> bool {
        self.reported_at.is_some() && !self.last_poll_failed
    }

    fn update_speed(&mut self, health: &StoreHealth, median_sync: Duration, now: Duration) {
        let threshold = SLOW_SYNC.max(median_sync.saturating_mul(SLOW_FACTOR));
        self.slow.update(health.log_sync > if self.slow.holds { threshold / 2 } else { threshold }, now);
    }

    /// Returns whether the store has reported a problem for so long that other stores would report it too, if they had
    /// it.
    fn update_problem(&mut self, health: &StoreHealth, now: Duration) -> bool {
        let has_problem = health.problem.is_some_and(|problem| problem != HealthProblem::LogSlow);
        self.unhealthy_since = has_problem.then(|| self.unhealthy_since.unwrap_or(now));
        self.unhealthy_since.is_some_and(|since| now - since >= CONDITION_STARTS_AFTER)
    }

    /// `spare_max` is the most CPU that any store has to spare. If all are busy, as nodes that share their cores are,
    /// forwarding requests would only add work.
    fn update_cpu(&mut self, health: &StoreHealth, spare_max: Option<u32>, now: Duration) {
        let is_short = health.spare_cpu_percent.is_some_and(|spare| {
            if self.short_of_cpu.holds {
                spare < CPU_RECOVERED
            } else {
                spare < CPU_SHORT_BELOW && spare_max >= Some(CPU_SPARE_ELSEWHERE)
            }
        });
        self.short_of_cpu.update(is_short, now);
    }

    /// Decides whether the store, which is failing, is dead. `unreachable_for` has an entry for each of the
    /// `working_stores` that cannot reach it.
    fn is_dead(
        &self,
        unreachable_for: &[Duration],
        working_stores: usize,
        dead_after: Duration,
        now: Duration,
    ) -> bool {
        let is_long = |since: Duration| now - since >= dead_after;
        if unreachable_for.is_empty() {
            // No working store has lost its connection to it, so the driver is not partitioned from it. The store
            // itself is at fault: for example, its disk hangs.
            return working_stores > 0 && self.failing_since.is_some_and(is_long);
        }
        let agreeing = unreachable_for.iter().filter(|time| **time >= dead_after).count();
        agreeing * 2 > working_stores && self.last_seen.is_none_or(is_long)
    }
}

/// A store's state or stability changed, or it started or stopped shedding replicas or being short of CPU.
pub(super) struct Transition {
    pub(super) store: StoreId,
    /// False if its state is the same, or if this driver has only just learned it.
    pub(super) is_state_change: bool,
}

impl Poller {
    /// Starts polling new members, and stops polling removed ones.
    pub(super) fn set_members(&mut self, stores: &Stores, now: Duration) {
        let mut known = std::mem::take(&mut self.stores);
        for store in stores.iter().filter(|store| store.membership != Membership::Removed) {
            let polled = known.remove(&store.id).unwrap_or(Polled { due: Some(now), ..Polled::default() });
            self.stores.insert(store.id, polled);
        }
    }

    pub(super) fn send_due_polls(&mut self, now: Duration, actions: &mut Vec<Action>) {
        for (store, polled) in &mut self.stores {
            if polled.due.take_if(|due| *due <= now).is_some() {
                actions.push(Action::Poll { store: *store, cursor: polled.cursor });
            }
        }
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.stores.values().filter_map(|polled| polled.due).min()
    }

    /// Records a response. Returns false if the store is not a member, so that its report must be ignored.
    pub(super) fn on_report(&mut self, report: &StoreReport, now: Duration) -> bool {
        let Some(polled) = self.stores.get_mut(&report.store) else { return false };
        let changes = &report.changes;
        let pause = match changes {
            _ if changes.more => Duration::ZERO,
            _ if changes.ranges.is_empty() => POLL_INTERVAL_IDLE,
            _ => POLL_INTERVAL_BUSY,
        };
        (polled.cursor, polled.due) = (changes.cursor, Some(now + pause));
        if !changes.more {
            (polled.has_been_polled, polled.complete_at) = (true, Some(now));
        }
        (polled.last_poll_failed, polled.has_lost_leader, polled.reported_at) = (false, false, Some(now));
        polled.unreachable = report.peers.iter().filter_map(|peer| Some((peer.store, peer.unreachable_for?))).collect();
        true
    }

    pub(super) fn on_failure(&mut self, store: StoreId, now: Duration) {
        if let Some(polled) = self.stores.get_mut(&store) {
            (polled.due, polled.has_been_polled, polled.last_poll_failed) =
                (Some(now + POLL_INTERVAL_BUSY), true, true);
            polled.has_lost_leader = false;
        }
    }

    /// Records that another store reports to lead a range of `store`, and polls `store` at once. Ranges elect new
    /// leaders long before a poll times out, so this is usually the first sign of a failure.
    pub(super) fn on_lost_leader(&mut self, store: StoreId, now: Duration) {
        if let Some(polled) = self.stores.get_mut(&store).filter(|polled| polled.responds()) {
            (polled.has_lost_leader, polled.due) = (true, polled.due.map(|due| due.min(now)));
        }
    }

    /// Returns whether every store has reported all its ranges or has failed to respond.
    pub(super) fn has_polled_all_stores(&self) -> bool {
        self.stores.values().all(|polled| polled.has_been_polled)
    }

    /// Returns whether a report that left no changes pending has arrived from `store` at or after `since`.
    pub(super) fn has_reported_since(&self, store: StoreId, since: Duration) -> bool {
        self.stores.get(&store).and_then(|polled| polled.complete_at).is_some_and(|at| at >= since)
    }

    /// Returns whether a store has or may have failed so recently that the leaders in the view may be out of date.
    pub(super) fn saw_recent_failure(&self, now: Duration) -> bool {
        let is_recent = |since: Duration| now - since < SETTLING_TIME;
        self.stores.values().any(|polled| polled.has_lost_leader || polled.failing_since.is_some_and(is_recent))
    }

    /// Updates the state of every store. Returns the transitions.
    pub(super) fn update_states(
        &mut self,
        stores: &mut Stores,
        dead_after: Duration,
        now: Duration,
    ) -> Vec<Transition> {
        let responding: Vec<StoreId> =
            self.stores.iter().filter(|(_, polled)| polled.responds()).map(|(store, _)| *store).collect();
        let mut unreachable_for: BTreeMap<StoreId, Vec<Duration>> = BTreeMap::new();
        let mut working_stores = 0;
        let mut first_seen = Vec::new();
        for (store, polled) in self.stores.iter_mut().filter(|(_, polled)| polled.has_been_polled) {
            if polled.last_seen.is_none() && polled.failing_since.is_none() {
                first_seen.push(*store);
            }
            // Nodes send only on outbound connections, so a store that cannot reach half of the others is failing.
            let unreachable_peers =
                polled.unreachable.iter().filter(|(peer, _)| responding.binary_search(peer).is_ok()).count();
            if !polled.responds() || unreachable_peers * 2 >= responding.len() {
                polled.failing_since.get_or_insert(now);
                continue;
            }
            // A store that has only just joined may fail its first polls, which is no sign of trouble.
            if polled
                .failing_since
                .take()
                .is_some_and(|since| polled.last_seen.is_some() || now - since > SUSPECT_AFTER)
            {
                polled.recovered_at = Some(now);
            }
            polled.last_seen = polled.reported_at;
            working_stores += 1;
            for (peer, time) in &polled.unreachable {
                unreachable_for.entry(*peer).or_default().push(*time);
            }
        }
        let syncs = responding.iter().map(|store| stores.get(*store).health.log_sync);
        let mut syncs: Vec<_> = syncs.filter(|sync| !sync.is_zero()).collect();
        syncs.sort_unstable();
        let median_sync = syncs.get(syncs.len() / 2).copied().unwrap_or_default();
        let targets = stores.iter().filter(|store| store.is_balance_target());
        let spare_max = targets.filter_map(|store| store.health.spare_cpu_percent).max();
        let is_any_healthy = responding.iter().any(|store| stores.get(*store).health.problem.is_none());

        let mut transitions = Vec::new();
        for store in stores.iter_mut() {
            let before = (store.state, store.is_stable, store.sheds_replicas, store.is_short_of_cpu, store.is_stalled);
            (store.state, store.is_stable) = match self.stores.get_mut(&store.id) {
                None => (StoreState::Removed, false),
                Some(polled) => {
                    polled.update_speed(&store.health, median_sync, now);
                    // A store that stays in service for the sake of a majority need not lead.
                    let is_unhealthy = polled.update_problem(&store.health, now) && is_any_healthy;
                    store.health.problem = store.health.problem.or(polled.slow.holds.then_some(HealthProblem::LogSlow));
                    polled.update_cpu(&store.health, spare_max, now);
                    store.is_short_of_cpu = polled.short_of_cpu.holds;
                    let is_failing = polled.failing_since.is_some();
                    let unreachable_for = unreachable_for.get(&store.id).map_or(&[][..], Vec::as_slice);
                    match polled.last_seen {
                        // A store stays dead until it works again, even if its peers restart and reset their timers.
                        _ if is_failing && store.state == StoreState::Dead => (StoreState::Dead, false),
                        Some(seen) if !is_failing || now - seen < SUSPECT_AFTER => {
                            let has_settled = polled.recovered_at.is_none_or(|at| now - at >= SETTLING_TIME);
                            (live_state(store, polled.slow.holds || is_unhealthy), !is_failing && has_settled)
                        }
                        _ if is_failing && polled.is_dead(unreachable_for, working_stores, dead_after, now) => {
                            (StoreState::Dead, false)
                        }
                        _ => (StoreState::Suspect, false),
                    }
                }
            };
            store.update_shedding();
            store.is_stalled =
                matches!(store.health.problem, Some(HealthProblem::LogStalled | HealthProblem::RaftStoreStalled));
            let peers = self.stores.get(&store.id).into_iter().flat_map(|polled| &polled.unreachable);
            let cut_off = peers.filter(|(peer, time)| *time >= SUSPECT_AFTER && responding.binary_search(peer).is_ok());
            let was_unreachable = std::mem::replace(&mut store.unreachable, cut_off.map(|(peer, _)| *peer).collect());
            if before != (store.state, store.is_stable, store.sheds_replicas, store.is_short_of_cpu, store.is_stalled)
                || was_unreachable != store.unreachable
            {
                let is_state_change = before.0 != store.state && !first_seen.contains(&store.id);
                transitions.push(Transition { store: store.id, is_state_change });
            }
        }
        transitions
    }
}

fn live_state(store: &Store, is_slow: bool) -> StoreState {
    match store.membership {
        Membership::Removed => StoreState::Removed,
        Membership::Decommissioning { .. } => StoreState::Decommissioning,
        Membership::Draining => StoreState::Draining,
        Membership::Active if store.health.is_out_of_service => StoreState::Slow,
        Membership::Active if store.health.declines_leadership => StoreState::Draining,
        Membership::Active if store.health.disk_full => StoreState::Full,
        Membership::Active if is_slow => StoreState::Slow,
        Membership::Active => StoreState::Up,
    }
}
