//! One running operator: a list of steps for one range, each with a completion test and a timeout.
//!
//! An operator sends one command at a time and repeats it until the view shows the step's result. It keeps nothing that
//! the range does not also have. A new driver therefore needs no handover: it finds a learner or a joint configuration
//! in the descriptor, and plans from there.

use std::collections::VecDeque;
use std::time::Duration;

use flotilla_types::{ConfTarget, Key, SplitExpiry, StoreId, Term};

use crate::plan::{Plan, Step, handover, should_merge};
use crate::view::{Intent, Range, Slot, StoreList, View};
use crate::{Command, NoticeKind, OperatorStatus, Reason, Settings};

/// The time allowed for a step that sends no snapshot.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);
/// A replica change is allowed this long, plus the time to send the range at `SNAPSHOT_BYTES_PER_SECOND`.
const REPLICA_CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
const SNAPSHOT_BYTES_PER_SECOND: u64 = 2 << 20;
/// The pause before a command that made no progress is repeated. It doubles each time.
const RETRY_FIRST: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);

/// What an operator wants next.
pub(super) enum Progress {
    Wait,
    Send(Command),
    Succeeded,
    /// The operator gives up, and the range backs off.
    Failed(String),
    /// The range backs off as after a failure, but nothing is reported.
    Postponed,
    /// The operator's premises no longer hold. The range is planned again at once.
    Obsolete,
}

#[derive(Debug)]
pub(super) struct Operator {
    pub(super) slot: Slot,
    pub(super) reason: Reason,
    pub(super) description: String,
    pub(super) notice: NoticeKind,
    /// The stores on which the operator adds or removes a replica.
    pub(super) affected_stores: StoreList,
    /// The store from which the operator transfers the leader, if it does.
    pub(super) transfers_from: Option<StoreId>,
    steps: VecDeque<Step>,
    /// The voters and the end key on which the plan is based.
    base_voters: StoreList,
    base_end: Key,
    started: Duration,
    /// When the current step times out, and the time allowed for a replica change.
    deadline: Duration,
    replica_timeout: Duration,
    /// When to send the next command, or `None` while one is in flight.
    send_at: Option<Duration>,
    /// The last term that the range had reported when the last command was sent.
    pub(super) sent_in: Term,
    retry_pause: Duration,
    last_error: Option<String>,
    is_rejected: bool,
    is_postponed: bool,
}

impl Operator {
    /// Creates the operator for a plan. `failures` is the number of consecutive failed operators of the range. The
    /// timeout grows with it, so that a snapshot of any size is eventually given enough time.
    pub(super) fn new(plan: Plan, view: &View, failures: u32, now: Duration) -> (Self, Intent) {
        let range = view.range(plan.slot);
        let mut intent = Intent::default();
        for step in &plan.steps {
            match step {
                Step::ChangeReplicas(target) => intent.replicas = Some(target.clone()),
                Step::TransferLeader(store) => intent.leader = Some(*store),
                Step::SetSuccessors(list) => intent.successors = Some(list.clone()),
                Step::Split(_) | Step::Merge(_) | Step::SetHolders(_) => {}
            }
        }
        let notice = match plan.steps.first() {
            Some(Step::ChangeReplicas(_)) => NoticeKind::ReplicasChanged(plan.reason),
            Some(Step::TransferLeader(_)) => NoticeKind::LeaderTransferred(plan.reason),
            Some(Step::Split(_)) => NoticeKind::Split(plan.reason),
            Some(Step::Merge(_)) => NoticeKind::Merged,
            Some(Step::SetHolders(_)) => NoticeKind::HoldersChanged,
            Some(Step::SetSuccessors(_)) | None => NoticeKind::SuccessorsChanged,
        };
        let (added, removed) = intent.replicas.as_ref().map(|target| difference(range, target)).unwrap_or_default();
        let transfer_time = Duration::from_secs(range.size_bytes / SNAPSHOT_BYTES_PER_SECOND);
        let mut steps = VecDeque::new();
        for step in &plan.steps {
            if let Step::ChangeReplicas(target) = step {
                steps.extend(handover(view, range, target));
            }
            steps.push_back(step.clone());
        }
        let mut operator = Self {
            slot: plan.slot,
            reason: plan.reason,
            description: describe(view, range, &plan.steps),
            notice,
            affected_stores: added.into_iter().chain(removed).collect(),
            transfers_from: intent.leader.and(range.leader),
            steps,
            base_voters: range.voters(),
            base_end: range.descriptor.span.end.clone(),
            started: now,
            deadline: now,
            replica_timeout: (REPLICA_CHANGE_TIMEOUT + transfer_time) * (1 << (failures / 2).min(6)),
            send_at: Some(now),
            sent_in: range.term,
            retry_pause: RETRY_FIRST,
            last_error: None,
            is_rejected: false,
            is_postponed: false,
        };
        operator.begin_step(now);
        (operator, intent)
    }

    fn begin_step(&mut self, now: Duration) {
        // A handover of read leases waits for the snapshot of the change that follows it.
        let changes_replicas = match self.steps.front() {
            Some(Step::SetHolders(_)) => self.steps.len() > 1,
            step => matches!(step, Some(Step::ChangeReplicas(_))),
        };
        self.deadline = now + if changes_replicas { self.replica_timeout } else { STEP_TIMEOUT };
        self.last_error = None;
    }

    pub(super) fn current_step(&self) -> Option<&Step> {
        self.steps.front()
    }

    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.send_at
    }

    /// Records that the last command advanced the range.
    pub(super) fn on_progress(&mut self, now: Duration) {
        (self.send_at, self.retry_pause, self.last_error) = (Some(now), RETRY_FIRST, None);
    }

    /// Records that the last command did not advance the range.
    pub(super) fn on_setback(&mut self, error: Option<String>, is_final: bool, now: Duration) {
        self.send_at = Some(now + self.retry_pause);
        self.retry_pause = RETRY_MAX.min(self.retry_pause * 2);
        (self.last_error, self.is_rejected) = (error, is_final);
    }

    /// Records that the last command cannot succeed for a long time.
    pub(super) fn postpone(&mut self, now: Duration) {
        (self.send_at, self.is_postponed) = (Some(now), true);
    }

    /// Returns the description, and the reason unless that would only repeat it.
    pub(super) fn summary(&self) -> String {
        if self.notice == NoticeKind::Merged {
            return self.description.clone();
        }
        format!("{} ({})", self.description, self.reason)
    }

    /// Compares the operator with the view, and returns what it wants next. While a command is in flight it only waits,
    /// so that a range never has commands of two operators in flight.
    pub(super) fn advance(&mut self, view: &View, settings: &Settings, now: Duration) -> Progress {
        let Some(send_at) = self.send_at else { return Progress::Wait };
        let range = view.range(self.slot);
        while self.steps.front().is_some_and(|step| is_complete(step, range)) {
            self.steps.pop_front();
            self.begin_step(now);
        }
        let Some(step) = self.steps.front() else { return Progress::Succeeded };
        if !self.is_still_wanted(step, view, settings, now) {
            return Progress::Obsolete;
        }
        if self.is_postponed {
            return Progress::Postponed;
        }
        if self.is_rejected || now >= self.deadline {
            let verdict = if self.is_rejected { "rejected" } else { "timed out" };
            return Progress::Failed(
                self.last_error.as_ref().map_or(verdict.to_owned(), |e| format!("{verdict}: {e}")),
            );
        }
        if now < send_at {
            return Progress::Wait;
        }
        if let Step::SetHolders(list) = step
            && list.iter().any(|store| range.details().initializing.contains(store))
        {
            self.send_at = Some(now + RETRY_MAX / 4);
            self.last_error = Some("a new replica is still catching up".to_owned());
            return Progress::Wait;
        }
        (self.send_at, self.sent_in) = (None, range.term);
        let generation = range.descriptor.generation;
        Progress::Send(match step.clone() {
            Step::ChangeReplicas(target) => Command::ChangeReplicas { generation, target },
            Step::TransferLeader(store) => Command::TransferLeader(store),
            Step::Split(key) if self.reason == Reason::SplitByLoad => {
                Command::Split { generation, key, expiry: SplitExpiry::after(view.wall, settings.load_split_expiry) }
            }
            Step::Split(key) => Command::Split { generation, key, expiry: SplitExpiry::NONE },
            Step::Merge(key) => {
                let right = view.starting_at(&key).expect("the step is wanted only while the neighbour is known");
                Command::Merge { left: Box::new(range.descriptor.clone()), right: Box::new(right.descriptor.clone()) }
            }
            Step::SetSuccessors(list) => Command::SetSuccessors(list),
            Step::SetHolders(list) => Command::SetHolders(list),
        })
    }

    /// Makes the operator end as soon as it has no command in flight.
    pub(super) fn abandon(&mut self) {
        self.base_voters.clear();
    }

    fn is_still_wanted(&self, step: &Step, view: &View, settings: &Settings, now: Duration) -> bool {
        let range = view.range(self.slot);
        if self.base_voters.is_empty() || !view.has_quorum(range) {
            return false;
        }
        match step {
            Step::ChangeReplicas(target) => self.is_on_course(target, range) && self.is_still_safe(target, view, range),
            Step::TransferLeader(store) => view.is_live(*store) && range.voters().contains(store),
            // An aborted attempt changes a generation, so the command is built from the current descriptors. Either
            // range may have changed in other ways as well.
            Step::Merge(key) => view.starting_at(key).is_some_and(|right| {
                should_merge(view, settings, now, range, right) && range.descriptor.is_colocated_with(&right.descriptor)
            }),
            Step::SetHolders(list) => {
                let is_usable = |store: &StoreId| view.is_live(*store) || range.details().holders.contains(store);
                list.iter().all(|store| range.is_on(*store) && is_usable(store))
                    && self.steps.get(1).is_none_or(|next| self.is_still_wanted(next, view, settings, now))
            }
            Step::Split(_) | Step::SetSuccessors(_) => true,
        }
    }

    /// Returns whether every change to the descriptor so far can be this operator's own. Otherwise an administrator or
    /// another driver is at work, and the plan must not overwrite what they did.
    fn is_on_course(&self, target: &ConfTarget, range: &Range) -> bool {
        let voters = range.voters();
        range.descriptor.span.end == self.base_end
            && voters.iter().all(|store| self.base_voters.contains(store) || target.voters.contains(store))
            && self.base_voters.iter().all(|store| voters.contains(store) || !target.voters.contains(store))
    }

    fn is_still_safe(&self, target: &ConfTarget, view: &View, range: &Range) -> bool {
        let can_join = |store: &StoreId| {
            let store = view.stores.get(*store);
            store.accepts_snapshots() && !store.is_leaving()
        };
        let voters = range.voters();
        let promoted = target.voters.iter().filter(|store| !voters.contains(store));
        let mut joining = promoted.chain(target.learners.iter().filter(|store| !range.is_on(**store)));
        let is_working = |store: &StoreId| view.is_live(*store) && !range.is_unhealthy_on(*store);
        let working = |stores: &[StoreId]| stores.iter().filter(|store| is_working(store)).count();
        // If a voter that stays has failed, a repair may be more urgent, and no working voter can be spared.
        let is_optional = self.reason >= Reason::Diversity || self.reason == Reason::OverReplicated;
        let is_blocked = is_optional && working(&target.voters) < working(&voters).min(target.voters.len());
        let gives_way = self.reason >= Reason::Diversity && working(&voters) < voters.len();
        range.descriptor.is_joint() || (joining.all(can_join) && !is_blocked && !gives_way)
    }

    pub(super) fn status(&self, view: &View, now: Duration) -> OperatorStatus {
        OperatorStatus {
            range: view.range(self.slot).descriptor.range,
            reason: self.reason,
            description: self.description.clone(),
            age: now.saturating_sub(self.started),
            waiting_for: self.last_error.clone(),
        }
    }
}

fn is_complete(step: &Step, range: &Range) -> bool {
    match step {
        Step::ChangeReplicas(target) => range.has_replicas(target),
        Step::TransferLeader(store) => range.leader == Some(*store),
        Step::Split(key) => range.descriptor.span.end <= *key,
        Step::Merge(key) => range.descriptor.span.end > *key,
        Step::SetSuccessors(list) => range.successors[..] == list[..],
        Step::SetHolders(list) => range.details().holders == *list,
    }
}

/// Returns the stores on which `target` adds a replica, and those from which it removes one.
fn difference(range: &Range, target: &ConfTarget) -> (StoreList, StoreList) {
    let wanted = || target.voters.iter().chain(&target.learners).copied();
    let added = wanted().filter(|store| !range.is_on(*store));
    (added.collect(), range.stores().filter(|store| wanted().all(|other| other != *store)).collect())
}

fn describe(view: &View, range: &Range, steps: &[Step]) -> String {
    let list = |stores: &[StoreId]| stores.iter().map(StoreId::to_string).collect::<Vec<_>>().join(", ");
    let describe_step = |step: &Step| match step {
        Step::ChangeReplicas(target) => match difference(range, target) {
            (added, removed) if added.is_empty() && removed.is_empty() => {
                format!("change the voters to {}", list(&target.voters))
            }
            (added, removed) if removed.is_empty() => format!("add a replica on {}", list(&added)),
            (added, removed) if added.is_empty() => format!("remove the replica on {}", list(&removed)),
            (added, removed) => format!("move a replica from {} to {}", list(&removed), list(&added)),
        },
        Step::TransferLeader(to) => match range.leader {
            Some(from) => format!("transfer the leader from {from} to {to}"),
            None => format!("transfer the leader to {to}"),
        },
        Step::Split(key) => format!("split at {key}"),
        Step::Merge(key) => match view.starting_at(key) {
            Some(right) => format!("merge with {} at {key}", right.descriptor.range),
            None => format!("merge at {key}"),
        },
        Step::SetSuccessors(stores) => format!("set the successors to {}", list(stores)),
        Step::SetHolders(stores) if stores.is_empty() => "end the read leases".to_owned(),
        Step::SetHolders(stores) => format!("give read leases to {}", list(stores)),
    };
    match steps {
        [Step::Split(_), _, ..] => format!("split into {} ranges", steps.len() + 1),
        _ => steps.iter().map(describe_step).collect::<Vec<_>>().join(", then "),
    }
}
