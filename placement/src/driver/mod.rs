//! The placement driver as a state machine: events in, actions out.
//!
//! ```text
//!   reports ─► Poller ─► store states ─┐
//!      │                               ▼
//!      └───────────────────────────► View ─► Scheduler ─► Operators ─► commands
//!                                      ▲     diagnose,        │
//!                                      │     plan, merge,     │
//!                                      │     balance          │
//!                                      └──── intents, responses
//! ```

mod backlog;
mod inspect;
mod operator;
mod operators;
mod polling;
mod scheduler;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_types::{KeySpan, RangeId, ReplicaId, Stall, StoreId, StoreReport};

use self::polling::Poller;
use self::scheduler::Scheduler;
use crate::view::View;
use crate::{
    Action, ClusterSnapshot, Config, Event, HotRange, Notice, NoticeKind, RangeCounts, RangePage, RangeQuery, Settings,
    Status, StoreState, VoterProgress,
};

/// The pause between rounds while there is work to do, and otherwise.
const ROUND_PAUSE_BUSY: Duration = Duration::from_millis(100);
const ROUND_PAUSE_IDLE: Duration = Duration::from_secs(1);
/// The interval between reads of all addressing records, and the delay after a failed read or a failed store.
const DESCRIPTOR_INTERVAL: Duration = Duration::from_secs(3600);
const DESCRIPTOR_DELAY: Duration = Duration::from_secs(5);

/// Decides where ranges split and merge, and where their replicas and leaders belong.
///
/// A driver lives for one term of leadership of the system range. It has no durable state: a new one rebuilds its view
/// from the stores' reports. The I/O layer calls [`step`](Self::step) with all pending events, executes the returned
/// actions, and calls it again when an event arrives or [`next_wake`](Self::next_wake) has come.
#[derive(Debug)]
pub struct Driver {
    view: View,
    poller: Poller,
    scheduler: Scheduler,
    descriptor_read: DescriptorRead,
    /// `None` until the first configuration has arrived.
    settings: Option<Settings>,
    /// The unhealthy replicas that each store last reported.
    unhealthy: BTreeMap<StoreId, Vec<(RangeId, ReplicaId)>>,
    /// The ranges that each store last reported as stalled.
    stalled: BTreeMap<StoreId, Vec<RangeId>>,
    /// The ranges for which each store last reported leased reads.
    leased: BTreeMap<StoreId, Vec<RangeId>>,
    /// Whether every store has been polled and the addressing records have been read, successfully or not. Operators
    /// that started earlier could exceed the budgets, because a predecessor's snapshots would be unknown.
    is_active: bool,
    is_settled: bool,
    last_round: Duration,
    next_round: Duration,
}

/// The schedule for reading the addressing records.
#[derive(Debug)]
struct DescriptorRead {
    /// When to read next, or `None` while a read is in flight.
    due: Option<Duration>,
    was_attempted: bool,
    has_succeeded: bool,
}

impl Driver {
    /// Creates a driver that knows nothing yet. `now` is monotonic time. Two drivers with the same `seed` that receive
    /// the same events at the same times return the same actions.
    #[must_use]
    pub fn new(seed: u64, now: Duration) -> Self {
        Self {
            view: View::default(),
            poller: Poller::default(),
            scheduler: Scheduler::new(seed),
            descriptor_read: DescriptorRead { due: Some(now), was_attempted: false, has_succeeded: false },
            settings: None,
            unhealthy: BTreeMap::new(),
            stalled: BTreeMap::new(),
            leased: BTreeMap::new(),
            is_active: false,
            is_settled: false,
            last_round: now,
            next_round: now,
        }
    }

    /// Processes events and timers, and returns the actions to execute. `now` must not decrease.
    pub fn step(&mut self, events: Vec<Event>, now: Duration) -> Vec<Action> {
        let mut actions = Vec::new();
        for event in events {
            self.handle(event, now, &mut actions);
            self.scheduler.forget_merged(&mut self.view);
        }
        let Some(settings) = self.settings else {
            self.next_round = now + ROUND_PAUSE_IDLE;
            return actions;
        };
        self.advance_operators(&settings, now, &mut actions);
        if self.view.has_changes() || !self.is_active {
            self.next_round = self.next_round.min(self.last_round + ROUND_PAUSE_BUSY);
        }
        if now >= self.next_round {
            self.run_round(&settings, now, &mut actions);
        }
        self.poller.send_due_polls(now, &mut actions);
        if self.descriptor_read.due.take_if(|due| *due <= now).is_some() {
            actions.push(Action::ReadDescriptors);
        }
        actions
    }

    /// Returns the monotonic time by which `step` must be called again.
    #[must_use]
    pub fn next_wake(&self) -> Duration {
        let descriptor_read = self.descriptor_read.due.filter(|_| self.settings.is_some());
        let timers = [self.poller.next_wake(), self.scheduler.operators.next_wake(), descriptor_read];
        timers.into_iter().flatten().fold(self.next_round, Duration::min)
    }

    /// Summarises the cluster and the driver's work.
    #[must_use]
    pub fn status(&self, now: Duration) -> Status {
        let stores = inspect::stores(&self.view);
        Status {
            ready: self.is_ready(),
            settled: self.is_settled,
            ranges: RangeCounts { total: self.view.range_count() as u64, ..self.scheduler.backlog.counts() },
            outages: self.scheduler.backlog.outages(&self.view),
            datacenters: inspect::datacenters(&stores),
            round_trips: inspect::region_round_trips(&stores, self.view.stores.round_trips()),
            stores,
            operators: self.scheduler.operators.statuses(&self.view, now),
            blocked: self.scheduler.backlog.blocked(&self.view),
            unsatisfiable: self.view.policies.unsatisfiable().to_vec(),
            follow_load_hints: inspect::follow_load_hints(&self.view),
        }
    }

    /// Returns up to `limit` ranges that serve requests or exceed the size limit, by descending request rate.
    #[must_use]
    pub fn hot_ranges(&self, limit: usize) -> Vec<HotRange> {
        inspect::hot_ranges(&self.view, limit)
    }

    /// Returns the page of ranges that `query` selects.
    #[must_use]
    pub fn list_ranges(&self, query: &RangeQuery) -> RangePage {
        inspect::list_ranges(&self.view, |slot| self.scheduler.backlog.problems(slot), query)
    }

    /// Returns the number of ranges in `span` that their latest scatter skipped, because they were unavailable or their
    /// operators kept failing.
    #[must_use]
    pub fn skipped_by_scatter(&self, span: &KeySpan) -> usize {
        self.scheduler.scatter.skipped().filter(|slot| self.view.range(*slot).descriptor.span.overlaps(span)).count()
    }

    /// Returns the number of ranges in `span` that are still being scattered.
    #[must_use]
    pub fn scattering(&self, span: &KeySpan) -> usize {
        self.scheduler.scatter.slots().filter(|slot| self.view.range(*slot).descriptor.span.overlaps(span)).count()
    }

    /// Copies the view. Takes time and memory in proportion to the number of ranges.
    #[must_use]
    pub fn snapshot(&self) -> ClusterSnapshot {
        inspect::snapshot(&self.view)
    }

    /// Returns how far the voters on `store` have caught up, `uptime` after that store started. Takes time in
    /// proportion to the number of ranges.
    ///
    /// Returns `None` until the view is current: the store is up, and every live store has reported since its start. An
    /// older report could show a voter as up to date that has missed writes since.
    #[must_use]
    pub fn voter_progress(&self, store: StoreId, uptime: Duration, now: Duration) -> Option<VoterProgress> {
        let is_up = self.view.is_live(store) && !self.view.stores.get(store).health.declines_leadership;
        let mut live = self.view.stores.iter().filter(|store| store.state.is_live());
        let is_current = live.all(|store| self.poller.has_reported_since(store.id, now.saturating_sub(uptime)));
        (self.is_ready() && is_up && is_current).then(|| inspect::voter_progress(&self.view, store))
    }

    fn is_ready(&self) -> bool {
        self.is_active && self.descriptor_read.has_succeeded
    }

    fn handle(&mut self, event: Event, now: Duration, actions: &mut Vec<Action>) {
        match event {
            Event::Config(config) => self.configure(*config, now, actions),
            Event::Descriptors(descriptors) => {
                let read = &mut self.descriptor_read;
                read.due = Some(now + if descriptors.is_some() { DESCRIPTOR_INTERVAL } else { DESCRIPTOR_DELAY });
                read.was_attempted = true;
                read.has_succeeded |= descriptors.is_some();
                descriptors.into_iter().flatten().for_each(|descriptor| _ = self.view.learn(descriptor, now));
            }
            Event::Report(report) => self.on_report(*report, now, actions),
            Event::PollFailed(store) => self.poller.on_failure(store, now),
            Event::Response { operator, result } => {
                self.scheduler.operators.on_response(operator, result, &mut self.view, now);
            }
            Event::Scatter(descriptors) => {
                self.scheduler.scatter(descriptors, &mut self.view, &self.settings.unwrap_or_default(), now);
                (self.is_settled, self.next_round) = (false, now);
            }
            Event::WallClock(wall) => self.view.wall = wall,
        }
    }

    fn configure(&mut self, config: Config, now: Duration, actions: &mut Vec<Action>) {
        let policy_of = |view: &View, slot| view.rules(view.range(slot)).policy.clone();
        let running = self.scheduler.operators.iter().map(|operator| operator.slot);
        let planned_under: BTreeMap<_, _> = running.map(|slot| (slot, policy_of(&self.view, slot))).collect();
        self.reconfigure(actions, |view| view.configure(&config.members, config.policies, config.derived));
        let view = &self.view;
        self.scheduler.operators.abandon(|operator| planned_under[&operator.slot] != policy_of(view, operator.slot));
        self.poller.set_members(&self.view.stores, now);
        self.settings = Some(config.settings);
        (self.is_settled, self.next_round) = (false, now);
    }

    /// Applies a change that may affect every range, and reports the policies that it makes or stops making impossible.
    fn reconfigure(&mut self, actions: &mut Vec<Action>, change: impl FnOnce(&mut View)) {
        let before = self.view.policies.unsatisfiable().to_vec();
        change(&mut self.view);
        if self.is_active {
            let notices = inspect::satisfiability_changes(&before, self.view.policies.unsatisfiable());
            actions.extend(notices.into_iter().map(Action::Record));
        }
        self.scheduler.check_all(&self.view);
    }

    fn on_report(&mut self, report: StoreReport, now: Duration, actions: &mut Vec<Action>) {
        if !self.poller.on_report(&report, now) {
            return;
        }
        if let Some(store) = self.view.stores.get_mut(report.store) {
            store.health = report.health;
        }
        self.view.stores.record_round_trips(report.store, &report.peers);
        let busy_requests = self.settings.unwrap_or_default().busy_requests();
        for range in report.changes.ranges {
            let known = self.view.slot(range.descriptor.range).map(|slot| self.view.range(slot));
            let previous = known.filter(|known| !known.has_operator()).and_then(|known| known.leader);
            let Some(slot) = self.view.apply_report(report.store, range, busy_requests, now) else { continue };
            if let Some(previous) = previous.filter(|previous| self.view.range(slot).leader != Some(*previous)) {
                self.poller.on_lost_leader(previous, now);
            }
            if let Some(notice) = inspect::unsplittable(self.view.range(slot))
                && self.scheduler.history.take_notice(slot, now)
            {
                actions.push(Action::Record(notice));
            }
        }
        let previous = self.unhealthy.insert(report.store, report.changes.unhealthy).unwrap_or_default();
        let ranges: BTreeSet<_> = previous.iter().chain(&self.unhealthy[&report.store]).map(|entry| entry.0).collect();
        if !ranges.is_empty() {
            self.mark_unhealthy(&ranges, now);
        }
        self.replace_stalls(report.store, report.changes.stalls);
        let previous = self.leased.insert(report.store, report.changes.leased_reads.iter().map(|it| it.0).collect());
        let ended = previous.into_iter().flatten().map(|range| (range, 0));
        for (id, rate) in BTreeMap::from_iter(ended.chain(report.changes.leased_reads)) {
            let Some(slot) = self.view.slot(id) else { continue };
            let known = self.view.range(slot).details().leased_reads.iter().find(|(store, _)| *store == report.store);
            // Every update makes the driver check the range again.
            if known.map_or(rate > 0, |(_, known)| known.abs_diff(rate) > known / 8) {
                self.view.update(slot, |range| range.set_leased_reads(report.store, rate, busy_requests, now));
            }
        }
    }

    /// Replaces what `store` has reported about stalled ranges.
    fn replace_stalls(&mut self, store: StoreId, stalls: Vec<Stall>) {
        let previous = self.stalled.insert(store, stalls.iter().map(|stall| stall.range).collect());
        let ended = previous.into_iter().flatten().map(|range| (range, None));
        let changes: BTreeMap<_, _> = ended.chain(stalls.into_iter().map(|it| (it.range, Some((store, it))))).collect();
        for (id, stall) in changes {
            let Some(slot) = self.view.slot(id) else { continue };
            if self.view.range(slot).details().stalls.iter().find(|(other, _)| *other == store) != stall.as_ref() {
                self.view.update(slot, |range| {
                    range.edit_details(|details| {
                        details.stalls.retain(|(other, _)| *other != store);
                        details.stalls.extend(stall);
                    });
                });
            }
        }
    }

    /// Brings the unhealthy replicas of the given ranges in line with the last reports of all stores.
    fn mark_unhealthy(&mut self, ranges: &BTreeSet<RangeId>, now: Duration) {
        let reported: BTreeSet<_> = self.unhealthy.values().flatten().copied().collect();
        for id in ranges {
            let Some(slot) = self.view.slot(*id) else { continue };
            let range = self.view.range(slot);
            let replicas = range.descriptor.replicas.iter().map(|replica| replica.replica);
            let unhealthy: Vec<_> = replicas.filter(|replica| reported.contains(&(*id, *replica))).collect();
            if unhealthy != range.details().unhealthy {
                self.view.update(slot, |range| range.set_unhealthy(unhealthy, now));
            }
        }
    }

    fn advance_operators(&mut self, settings: &Settings, now: Duration, actions: &mut Vec<Action>) {
        let Scheduler { operators, history, .. } = &mut self.scheduler;
        if operators.advance(&mut self.view, history, settings, now, actions) {
            self.scheduler.check_balance();
        }
    }

    fn run_round(&mut self, settings: &Settings, now: Duration, actions: &mut Vec<Action>) {
        self.update_store_states(settings, now, actions);
        self.is_active |= self.poller.has_polled_all_stores() && self.descriptor_read.was_attempted;
        if self.view.update_main_gateways(now) {
            self.scheduler.check_all(&self.view);
        }
        self.scheduler.diagnose_pending(&mut self.view);
        let is_diagnosed = !self.scheduler.has_undiagnosed(&self.view);
        // Until the ranges of a failed store have reported their new leaders, the other stores' counts are too low.
        let may_balance = self.is_ready() && is_diagnosed && !self.poller.saw_recent_failure(now);
        if self.is_active {
            self.scheduler.work_off_backlog(&mut self.view, settings, now);
        }
        if may_balance {
            self.scheduler.merge(&mut self.view, settings, now);
            self.scheduler.balance(&mut self.view, settings, now);
        }
        self.advance_operators(settings, now, actions);
        let has_work = !is_diagnosed || !self.scheduler.is_settled();
        let stores_are_stable = self.view.stores.iter().all(|store| store.is_stable || !store.state.is_live());
        self.is_settled = may_balance && !has_work && stores_are_stable && self.poller.has_polled_all_stores();
        self.last_round = now;
        self.next_round = now + if has_work { ROUND_PAUSE_BUSY } else { ROUND_PAUSE_IDLE };
    }

    fn update_store_states(&mut self, settings: &Settings, now: Duration, actions: &mut Vec<Action>) {
        let transitions = self.poller.update_states(&mut self.view.stores, settings.dead_after, now);
        for transition in transitions.iter().filter(|transition| transition.is_state_change && self.is_active) {
            let (store, state) = (transition.store, self.view.stores.get(transition.store).state);
            let problem = self.view.stores.get(store).health.problem.filter(|_| state == StoreState::Slow);
            let message = format!("{store} is {state}{}", problem.map(|it| format!(": {it}")).unwrap_or_default());
            actions.push(Action::Record(Notice {
                kind: NoticeKind::StoreState,
                range: None,
                store: Some(store),
                message,
            }));
            // The store may have taken with it the only leader that knew of a recent split.
            if let Some(due) = self.descriptor_read.due.as_mut().filter(|_| !state.is_live()) {
                *due = (*due).min(now + DESCRIPTOR_DELAY);
            }
        }
        if !transitions.is_empty() {
            self.reconfigure(actions, View::resolve_policies);
        }
    }
}
