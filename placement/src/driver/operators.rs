//! The running operators, and the limits on starting more.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::{RangeDescriptor, RateLimiter};

use super::operator::{Operator, Progress};
use crate::history::{Aspect, History};
use crate::plan::{Plan, Step};
use crate::view::{Range, Slot, View};
use crate::{Action, CommandError, Notice, NoticeKind, OperatorId, OperatorStatus, Reason, Settings};

/// The maximum number of running operators. Balancing stops at a quarter of it.
const RUNNING_MAX: usize = 1024;
/// The part of each second's allowance that balancing leaves unused, so that repairs and splits can start at once.
const RESERVE: f64 = 0.25;
/// The operators that the rate allows in this time may all start at once.
const BURST: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Operators {
    running: BTreeMap<OperatorId, Operator>,
    last_id: u64,
    starts: RateLimiter,
}

impl Operators {
    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// Returns whether the limits allow another operator for the given reason.
    pub(super) fn has_room(&self, reason: Reason, settings: &Settings, now: Duration) -> bool {
        let may_start = |count: u32| self.starts.delay(now) + start_cost(settings) * count <= BURST;
        if reason < Reason::Diversity {
            return may_start(1) && self.running.len() < RUNNING_MAX;
        }
        let reserve = (f64::from(settings.operators_per_second) * RESERVE) as u32;
        may_start(1 + reserve) && self.running.len() < RUNNING_MAX / 4
    }

    pub(super) fn start(&mut self, plan: Plan, view: &mut View, history: &History, settings: &Settings, now: Duration) {
        let (slot, range) = (plan.slot, view.range(plan.slot));
        assert!(!range.has_operator(), "{} has an operator already, and must not get {plan:?}", range.descriptor.range);
        let failures = history.failures(slot, Aspect::of(plan.reason));
        let (operator, intent) = Operator::new(plan, view, failures, now);
        view.update(slot, |range| range.edit_details(|details| details.intent = Some(intent)));
        self.starts.charge(start_cost(settings), Duration::ZERO, now);
        self.last_id += 1;
        self.running.insert(OperatorId(self.last_id), operator);
    }

    /// Ends the operators of the ranges for which `is_affected` is true, once they have no command in flight.
    pub(super) fn abandon(&mut self, mut is_affected: impl FnMut(&Operator) -> bool) {
        self.running.values_mut().filter(|operator| is_affected(operator)).for_each(Operator::abandon);
    }

    /// Drops the operator of a range that was merged away. The response to its last command is ignored.
    pub(super) fn forget(&mut self, slot: Slot) {
        self.running.retain(|_, operator| operator.slot != slot);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Operator> {
        self.running.values()
    }

    /// Applies the response to a command to the view and to its operator.
    pub(super) fn on_response(
        &mut self,
        id: OperatorId,
        result: Result<Vec<RangeDescriptor>, CommandError>,
        view: &mut View,
        now: Duration,
    ) {
        let Some(operator) = self.running.get_mut(&id) else { return };
        let generation = view.range(operator.slot).descriptor.generation;
        let descriptors = match result {
            Ok(descriptors) => descriptors,
            Err(CommandError::Stale(current)) => {
                view.learn(*current, now);
                return operator.on_setback(None, false, now);
            }
            Err(CommandError::Retry(error)) => return operator.on_setback(Some(error), false, now),
            Err(CommandError::Postponed(_)) => return operator.postpone(now),
            Err(CommandError::Rejected(error)) => return operator.on_setback(Some(error), true, now),
        };
        match <[RangeDescriptor; 2]>::try_from(descriptors) {
            Ok([left, right]) => view.learn_split(left, right, now),
            Err(descriptors) => descriptors.into_iter().for_each(|descriptor| _ = view.learn(descriptor, now)),
        }
        match operator.current_step() {
            Some(Step::TransferLeader(store)) => {
                view.update(operator.slot, |range| range.transferred_to(*store, operator.sent_in));
            }
            Some(Step::SetSuccessors(list)) => view.update(operator.slot, |range| range.successors = list[..].into()),
            Some(Step::SetHolders(list)) => {
                view.update(operator.slot, |range| range.edit_details(|details| details.holders.clone_from(list)));
            }
            _ if view.range(operator.slot).descriptor.generation == generation => {
                return operator.on_setback(None, false, now);
            }
            _ => {}
        }
        operator.on_progress(now);
    }

    /// Sends the commands that are due, and removes the operators that have ended. Returns whether any has.
    pub(super) fn advance(
        &mut self,
        view: &mut View,
        history: &mut History,
        settings: &Settings,
        now: Duration,
        actions: &mut Vec<Action>,
    ) -> bool {
        let before = self.running.len();
        self.running.retain(|id, operator| {
            let (slot, range) = (operator.slot, view.range(operator.slot));
            match operator.advance(view, settings, now) {
                Progress::Wait => return true,
                Progress::Send(command) => {
                    let (range, start) = (range.descriptor.range, range.descriptor.span.start.clone());
                    actions.push(Action::Send { operator: *id, range, start, command });
                    return true;
                }
                Progress::Succeeded => {
                    // A move that only prepares a merge must not end the backoff of a merge that keeps failing.
                    if operator.notice != NoticeKind::ReplicasChanged(Reason::Merge) {
                        history.record_outcome(slot, Aspect::of(operator.reason), true, now);
                    }
                    if let Some(from) = operator.transfers_from {
                        history.record_transfer(slot, from, operator.reason, now);
                    }
                    let has_cooldown = operator.reason > Reason::Diversity || operator.reason == Reason::LowDiskSpace;
                    for store in operator.affected_stores.iter().filter(|_| has_cooldown) {
                        history.record_replica_move(slot, *store, now + settings.move_cooldown);
                    }
                    actions.push(notice(operator.notice, range, operator.summary()));
                }
                Progress::Failed(error) => {
                    history.record_outcome(slot, Aspect::of(operator.reason), false, now);
                    let message = format!("could not {}: {error}", operator.summary());
                    actions.push(notice(NoticeKind::OperatorFailed(operator.reason), range, message));
                }
                Progress::Postponed => history.record_outcome(slot, Aspect::of(operator.reason), false, now),
                Progress::Obsolete => {}
            }
            view.update(slot, |range| range.edit_details(|details| details.intent = None));
            false
        });
        self.running.len() < before
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.running.values().filter_map(Operator::next_wake).min()
    }

    pub(super) fn statuses(&self, view: &View, now: Duration) -> Vec<OperatorStatus> {
        self.running.values().map(|operator| operator.status(view, now)).collect()
    }
}

/// Returns the cost of starting one operator. It is rounded down, so that `operators_per_second` fit into one second.
fn start_cost(settings: &Settings) -> Duration {
    Duration::from_secs(1) / settings.operators_per_second.max(1)
}

fn notice(kind: NoticeKind, range: &Range, message: String) -> Action {
    Action::Record(Notice { kind, range: Some(range.descriptor.range), store: None, message })
}
