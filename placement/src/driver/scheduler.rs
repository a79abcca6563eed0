//! The decision round: diagnoses the ranges that changed, and starts operators in order of priority.
//!
//! The work of one round is bounded. When a store's state changes, all ranges must be diagnosed again, and in a large
//! cluster that is spread over several rounds.

use std::time::Duration;

use flotilla_types::{RangeDescriptor, stable_hash};

use super::backlog::Backlog;
use super::operators::Operators;
use crate::balance::{Balancer, Goal};
use crate::history::History;
use crate::plan::{Context, Merges, Plan, Problems, Scatter, Step, diagnose, plan, plan_merge};
use crate::view::{Slot, View};
use crate::{Reason, Settings};

/// The maximum number of ranges that one round diagnoses, and the number per queue that it tries to plan.
const DIAGNOSES_MAX: usize = 100_000;
const ATTEMPTS_MAX: usize = 256;
/// One round starts at most one part in this many of `operators_per_second` for merges. That is half of the rate at ten
/// rounds per second, so that merging a large dropped table does not keep balancing from relieving a busy store.
const MERGE_STARTS_DIVISOR: u32 = 20;
/// The interval at which ranges that wait for something to change are tried anyway, and the history is pruned.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The interval at which a cluster that was balanced is examined again.
const BALANCE_INTERVAL: Duration = Duration::from_secs(1);

/// Decides which operators to start.
#[derive(Debug, Default)]
pub(super) struct Scheduler {
    pub(super) backlog: Backlog,
    pub(super) operators: Operators,
    pub(super) history: History,
    balancer: Balancer,
    pub(super) scatter: Scatter,
    merges: Merges,
    /// Changes with every decision, so that repeated searches draw different samples.
    seed: u64,
    /// The slots that remain to be diagnosed after a change to the stores or policies.
    unchecked: std::ops::Range<u32>,
    retry_at: Duration,
    /// When balancing runs next, if it found nothing to do the last time.
    balance_at: Option<Duration>,
}

impl Scheduler {
    pub(super) fn new(seed: u64) -> Self {
        Self { seed, ..Self::default() }
    }

    /// Schedules all ranges for diagnosis.
    pub(super) fn check_all(&mut self, view: &View) {
        self.unchecked = view.slot_numbers();
        self.balance_at = None;
    }

    /// Makes the next round look for imbalances, even if the last one found none.
    pub(super) fn check_balance(&mut self) {
        self.balance_at = None;
    }

    pub(super) fn has_undiagnosed(&self, view: &View) -> bool {
        !self.unchecked.is_empty() || view.has_changes()
    }

    /// Returns whether nothing is running or waiting to run, and balancing found nothing to do.
    pub(super) fn is_settled(&self) -> bool {
        let has_work = !self.operators.is_empty() || self.backlog.has_pending_work() || !self.merges.is_empty();
        !has_work && self.balance_at.is_some()
    }

    /// Drops everything that refers to the ranges that the view has found to be merged away.
    pub(super) fn forget_merged(&mut self, view: &mut View) {
        while let Some(slot) = view.pop_gone() {
            self.backlog.set(slot, Problems::default(), &[]);
            self.operators.forget(slot);
            self.history.forget(slot);
            self.scatter.forget(slot);
            self.merges.release(slot, view);
            self.balance_at = None;
        }
    }

    pub(super) fn scatter(
        &mut self,
        descriptors: Vec<RangeDescriptor>,
        view: &mut View,
        settings: &Settings,
        now: Duration,
    ) {
        let slots: Vec<_> = descriptors.into_iter().filter_map(|descriptor| view.learn(descriptor, now)).collect();
        // A merge would undo the scatter before the load that it prepares has begun.
        slots.iter().for_each(|slot| view.update(*slot, |range| range.quiet_since = range.quiet_since.and(Some(now))));
        self.scatter.add(&Context { view, history: &self.history, settings, now, seed: self.seed }, &slots);
        slots.into_iter().for_each(|slot| self.diagnose(view, slot));
    }

    /// Diagnoses the ranges that changed, and continues the diagnosis of all ranges.
    pub(super) fn diagnose_pending(&mut self, view: &mut View) {
        for _ in 0..DIAGNOSES_MAX {
            let Some(slot) = view.pop_changed().or_else(|| self.unchecked.next().map(Slot)) else { break };
            self.diagnose(view, slot);
        }
    }

    fn diagnose(&mut self, view: &mut View, slot: Slot) {
        if !view.holds_range(slot) {
            return;
        }
        // A range without a quorum must not hold on to snapshot budget that the repairs of other ranges need.
        let details = view.range(slot).details();
        let is_paused = !details.initializing.is_empty() && !view.has_quorum(view.range(slot));
        if is_paused != details.snapshots_paused {
            view.update(slot, |range| range.edit_details(|details| details.snapshots_paused = is_paused));
        }
        let range = view.range(slot);
        let mut diagnosis = diagnose(view, range);
        if self.scatter.contains(slot) && !range.has_operator() {
            diagnosis.needs.push(Reason::Scatter);
        }
        self.backlog.set(slot, diagnosis.problems, &diagnosis.needs);
    }

    /// Starts operators for the ranges in the backlog.
    pub(super) fn work_off_backlog(&mut self, view: &mut View, settings: &Settings, now: Duration) {
        let include_stuck = now >= self.retry_at;
        if include_stuck {
            self.retry_at = now + RETRY_INTERVAL;
            self.history.prune(now);
        }
        for (queue, slot) in self.backlog.due(ATTEMPTS_MAX, include_stuck) {
            let reason = queue.0;
            if !self.operators.has_room(reason, settings, now) {
                break;
            }
            if view.range(slot).has_operator() {
                continue;
            }
            let cx = Context { view, history: &self.history, settings, now, seed: self.seed };
            let outcome =
                if reason == Reason::Scatter { self.scatter.plan(&cx, slot) } else { Some(plan(&cx, slot, reason)) };
            match outcome {
                Some(Ok(plan)) => {
                    self.backlog.requeue(slot, queue, None);
                    self.start(plan, view, settings, now);
                }
                Some(Err(obstacle)) => self.backlog.requeue(slot, queue, Some(obstacle)),
                None => self.backlog.requeue(slot, queue, None),
            }
        }
    }

    /// Chooses neighbours to merge, and starts the next operator of each pair, as far as the limits allow.
    pub(super) fn merge(&mut self, view: &mut View, settings: &Settings, now: Duration) {
        let cx = Context { view, history: &self.history, settings, now, seed: self.seed };
        for pair in self.merges.search(&cx, &self.scatter) {
            self.merges.reserve(pair, view);
        }
        let may_send_snapshots = !self.backlog.repair_awaits_snapshots();
        let mut starts_left = (settings.operators_per_second / MERGE_STARTS_DIVISOR).max(1);
        for pair in self.merges.pairs() {
            if starts_left == 0 || !self.operators.has_room(Reason::Merge, settings, now) {
                break;
            }
            if pair.iter().any(|slot| view.range(*slot).has_operator()) {
                continue;
            }
            let cx = Context { view, history: &self.history, settings, now, seed: self.seed };
            match plan_merge(&cx, &self.scatter, pair) {
                Some(Ok(plan)) if may_send_snapshots || matches!(plan.steps[..], [Step::Merge(_)]) => {
                    starts_left -= 1;
                    if matches!(plan.steps[..], [Step::ChangeReplicas(_)]) {
                        self.merges.record_move(pair, now);
                    }
                    self.start(plan, view, settings, now);
                }
                Some(_) => {}
                None => self.merges.wait_or_release(pair, view, &mut self.history, settings, now),
            }
        }
    }

    /// Starts operators that even out the stores, as far as the limits allow.
    pub(super) fn balance(&mut self, view: &mut View, settings: &Settings, now: Duration) {
        if self.balance_at.is_some_and(|at| now < at) {
            return;
        }
        // Any snapshot that balancing started would take the place of a repair's.
        let may_send_snapshots = !self.backlog.repair_awaits_snapshots();
        let settings = &Settings { balance_replicas: settings.balance_replicas && may_send_snapshots, ..*settings };
        let cx = Context { view, history: &self.history, settings, now, seed: self.seed };
        let goals = self.balancer.placement_goals(&cx);
        let mut is_balanced = self.pursue(goals, view, settings, now);
        // Successors are chosen for the present leaders and replicas, so they wait until those have stopped moving.
        if is_balanced {
            let cx = Context { view, history: &self.history, settings, now, seed: self.seed };
            let goals = self.balancer.succession_goals(&cx);
            is_balanced = self.pursue(goals, view, settings, now);
        }
        self.balance_at = is_balanced.then_some(now + BALANCE_INTERVAL);
    }

    /// Returns whether all goals were examined and none needed an operator.
    fn pursue(&mut self, goals: Vec<Goal>, view: &mut View, settings: &Settings, now: Duration) -> bool {
        let mut is_balanced = true;
        for goal in goals {
            loop {
                if !self.operators.has_room(Reason::LeaderBalance, settings, now) {
                    return false;
                }
                self.seed = stable_hash(self.seed, 0);
                let cx = Context { view, history: &self.history, settings, now, seed: self.seed };
                let Some(plans) = self.balancer.next(&cx, goal) else { break };
                plans.into_iter().for_each(|plan| self.start(plan, view, settings, now));
                is_balanced = false;
            }
        }
        is_balanced
    }

    fn start(&mut self, plan: Plan, view: &mut View, settings: &Settings, now: Duration) {
        self.backlog.remove(plan.slot);
        self.operators.start(plan, view, &self.history, settings, now);
    }
}
