//! Everything that can happen, divided into the actions that are guaranteed to happen and those that merely may.

use std::fmt;

use super::addressing::Update;
use super::cluster::{Cluster, Range};
use super::configurations::Budget;
use super::range::{Attempt, Command, Key, RangeId, RangeState, Step};
use super::rules::{Rule, Rules};
use super::store::{Snapshot, Store};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// A range commits a command.
    Append(RangeId, Command),
    /// A leader proposes a command whose floor must cover everything that it serves.
    Propose(RangeId, Command),
    /// The command that a leader has proposed is committed, and takes effect or is rejected.
    Decide(RangeId),
    /// All replicas of both ranges have reported to the leader.
    PassBarrier(Attempt),
    Read(RangeId, Key),
    /// A leader resolves its watches up to its clock.
    Resolve(RangeId),
    /// A leader acknowledges a protected timestamp.
    Protect(RangeId),
    /// The store applies the next entry of a range.
    Apply(RangeId),
    Crash,
    Accept(Snapshot),
    Ingest,
    Destroy(RangeId),
    Address(Update),
}

/// Adds the actions that a running cluster repeats until they succeed. Each makes progress that no other one undoes, so
/// only finitely many can follow each other.
///
/// `Apply` is not among them, because a leader may have truncated the entries. Nor is `Commit`, because a store may
/// never report to the barrier.
pub fn guaranteed(cluster: &Cluster, rules: Rules, actions: &mut Vec<Action>) {
    actions.push(Action::Ingest);
    let mut wanted = Vec::new();
    for range in cluster.ranges.iter().filter(|range| !range.absorbed) {
        let state = range.state();
        actions.push(Action::Decide(state.id));
        actions.extend(state.lease.ended.then(|| elect(range)));
        leader_steps(cluster, state, rules, actions);
        actions
            .extend(cluster.addressing.iter().flat_map(|records| records.pending(state, rules)).map(Action::Address));
        if state.member.is_some() {
            actions.push(Action::Accept(Snapshot { range: state.id, index: range.log.len() as u8 - 1 }));
            wanted.push(state);
        }
    }
    for local in cluster.store.applied.states(&cluster.ranges) {
        // The leftover replicas of a frozen range may have a leader. The others have none, and so look themselves up.
        let blocks_snapshot = wanted.iter().any(|state| state.id != local.id && state.overlaps(local));
        let looks_up = blocks_snapshot || rules.has(Rule::FrozenLookup) || !local.is_frozen();
        let is_obsolete = |found| cluster.store.is_obsolete(local, found, &cluster.ranges, rules);
        if looks_up && cluster.owner(local.start).is_some_and(is_obsolete) {
            actions.push(Action::Destroy(local.id));
        }
    }
}

/// Adds the other actions: faults, client requests, the placement driver's decisions and late steps.
pub fn possible(cluster: &Cluster, rules: Rules, actions: &mut Vec<Action>) {
    let mut all = vec![Action::Crash];
    for range in &cluster.ranges {
        requests(cluster, range, rules, &mut all);
        all.push(Action::Apply(range.state().id));
        let entries = (0..).zip(range.log.iter()).filter(|(_, entry)| entry.state.member.is_some());
        all.extend(entries.map(|(index, entry)| Action::Accept(Snapshot { range: entry.state.id, index })));
    }
    for state in cluster.history() {
        leader_steps(cluster, state, rules, &mut all);
        all.extend(cluster.addressing.iter().flat_map(|records| records.publish(state)).map(Action::Address));
        if let Some(attempt) = state.at(Step::Preparing) {
            let floor = cluster.range(attempt.right).floor(rules);
            all.push(Action::Propose(attempt.right, Command::Freeze { attempt, floor }));
            all.push(Action::PassBarrier(attempt));
        }
        let owned = cluster.store.applied.states(&cluster.ranges).filter(|local| state.contains(local.start));
        let obsolete = owned.filter(|local| cluster.store.is_obsolete(local, state, &cluster.ranges, rules));
        all.extend(obsolete.map(|local| Action::Destroy(local.id)));
    }
    for &(attempt, right) in &cluster.passed {
        let floor = cluster.range(attempt.left).floor(rules);
        all.push(Action::Propose(attempt.left, Command::Commit { attempt, right, floor }));
    }
    for action in all {
        if !actions.contains(&action) {
            actions.push(action);
        }
    }
}

/// Adds the steps that a leader sends, and does not give up, once it has seen its range in `state`.
fn leader_steps(cluster: &Cluster, state: &RangeState, rules: Rules, actions: &mut Vec<Action>) {
    let Some((step, attempt)) = state.merge else { return };
    match step {
        Step::Preparing => actions.push(Action::Append(attempt.left, Command::Abort { attempt })),
        Step::Aborted => {
            let unfreeze = Command::Unfreeze { attempt };
            actions.push(Action::Append(attempt.right, unfreeze));
            let owner = match rules.has(Rule::UnfreezeByKey) {
                true => cluster.owner(attempt.boundary),
                false => Some(cluster.range(attempt.right).state()),
            };
            let is_fenced = owner.is_some_and(|owner| owner.generation > attempt.right_generation);
            let is_thawed = cluster.range(attempt.right).state().at(Step::Frozen) != Some(attempt);
            if rules.allow(Rule::FinishWaits, is_fenced) || !rules.has(Rule::UnfreezeFences) && is_thawed {
                actions.push(Action::Append(attempt.left, Command::Finish { attempt }));
            }
        }
        Step::Frozen => {}
    }
}

/// Adds what clients, the placement driver and the range's own leader may request.
fn requests(cluster: &Cluster, range: &Range, rules: Rules, actions: &mut Vec<Action>) {
    let state = range.state();
    let id = state.id;
    actions.extend([elect(range), Action::Decide(id), Action::Resolve(id), Action::Protect(id)]);
    let mut commands = vec![Command::Elected, Command::ChangeReplicas, Command::DedupGc];
    if !state.keys().any(|key| cluster.observed.protected[key]) {
        commands.push(Command::Gc);
    }
    for key in state.start..state.end {
        actions.push(Action::Read(id, key));
        let (right, floor) = (cluster.ranges.len() as RangeId, range.served());
        commands.extend([Command::Write { key }, Command::Split { key, right, floor }]);
    }
    // The driver's view of the right range may be arbitrarily old. An old view of the left range is rejected.
    for right in cluster.history().filter(|right| right.start == state.end) {
        let attempt = Attempt {
            left: id,
            index: range.log.len() as u8,
            right: right.id,
            right_generation: right.generation,
            boundary: right.start,
        };
        commands.push(Command::Begin { attempt, right_is_member: right.member.is_some() });
    }
    if !rules.has(Rule::NoFreezeTimeout) {
        commands.extend(state.at(Step::Frozen).map(|attempt| Command::Unfreeze { attempt }));
    }
    actions.extend(commands.into_iter().map(|command| Action::Append(id, command)));
}

/// Returns the earliest start of the range's next lease that the lease protocol allows. After an `EndLease`, only the
/// floor keeps it above what the previous leader has served.
fn elect(range: &Range) -> Action {
    let lease = range.state().lease;
    let start = if lease.ended { lease.start } else { range.served() + 1 };
    Action::Append(range.state().id, Command::LeaseStart { start })
}

impl Action {
    /// Returns the cluster after this action, or `None` if the action is impossible or changes nothing.
    pub fn perform(self, cluster: &Cluster, rules: Rules) -> Option<Cluster> {
        let budget = self.charge(cluster)?;
        let (store, ranges) = (cluster.store, &cluster.ranges[..]);
        let with_store = |store: Store| (store != cluster.store).then(|| Cluster { store, ..cluster.clone() });
        let mut next = match self {
            Self::Append(range, command) => cluster.commit(range, command, rules),
            Self::Propose(range, command) => propose(cluster, range, command, rules),
            Self::Decide(range) => decide(cluster, range, rules),
            Self::PassBarrier(attempt) => pass_barrier(cluster, attempt, rules),
            Self::Read(range, _) | Self::Resolve(range) | Self::Protect(range) => self.serve(cluster, range, rules),
            Self::Apply(range) => with_store(store.apply(range, ranges, rules)?),
            Self::Crash => with_store(store.crash()),
            Self::Accept(snapshot) => with_store(store.accept(snapshot, ranges, rules)?),
            Self::Ingest => with_store(store.ingest(ranges, rules)?),
            Self::Destroy(range) => with_store(store.destroy(range, ranges)?),
            Self::Address(update) => {
                let addressing = Some(cluster.addressing?.after(update, rules)?);
                Some(Cluster { addressing, ..cluster.clone() })
            }
        }?;
        next.budget = budget;
        if budget.crashes == 0 {
            // Without a further crash, states that differ only in what is flushed behave alike.
            next.store = next.store.flush();
        }
        Some(next)
    }

    /// Returns the budget after this action, or `None` if it is exhausted.
    fn charge(self, cluster: &Cluster) -> Option<Budget> {
        let mut budget = cluster.budget;
        let count = match self {
            Self::Append(range, Command::LeaseStart { .. }) if !cluster.range(range).state().lease.ended => {
                &mut budget.elections
            }
            Self::Append(_, Command::Elected) => &mut budget.elections,
            Self::Append(_, Command::Begin { .. }) => &mut budget.attempts,
            Self::Append(_, Command::Split { .. }) => &mut budget.splits,
            Self::Append(_, Command::ChangeReplicas) => &mut budget.moves,
            Self::Append(_, Command::Write { .. }) => &mut budget.writes,
            Self::Append(_, Command::Gc | Command::DedupGc) | Self::Protect(_) => &mut budget.thresholds,
            Self::Read(..) | Self::Resolve(_) => &mut budget.reads,
            Self::Crash => &mut budget.crashes,
            _ => return Some(budget),
        };
        *count = count.checked_sub(1)?;
        Some(budget)
    }

    /// Serves a request that does not go through the log. A read uses a timestamp above all earlier ones.
    fn serve(self, cluster: &Cluster, id: RangeId, rules: Rules) -> Option<Cluster> {
        let state = Some(cluster.range(id)).filter(|range| range.is_serving(rules))?.state();
        let at = cluster.observed.read.into_iter().max()? + 1;
        let mut next = cluster.clone();
        let (leader, observed) = (&mut next.ranges[usize::from(id)].leader, &mut next.observed);
        match self {
            Self::Read(_, key) => {
                let key = usize::from(key);
                (leader.max_served, leader.cache[key], observed.read[key]) = (at, at, at);
            }
            Self::Resolve(_) => {
                leader.clock = at;
                state.keys().for_each(|key| (leader.cache[key], observed.read[key]) = (at, at));
            }
            _ if state.gc => return None,
            _ => state.keys().for_each(|key| observed.protected[key] = true),
        }
        Some(next)
    }
}

fn propose(cluster: &Cluster, id: RangeId, command: Command, rules: Rules) -> Option<Cluster> {
    let range = cluster.range(id);
    range.state().apply(command, rules).filter(|_| range.leader.proposal.is_none())?;
    if cluster.budget.reads == 0 {
        // Only a read can observe the time between the proposal and the commit.
        return cluster.commit(id, command, rules);
    }
    let mut next = cluster.clone();
    next.leader_mut(id).proposal = Some(command);
    Some(next)
}

fn decide(cluster: &Cluster, id: RangeId, rules: Rules) -> Option<Cluster> {
    let command = cluster.range(id).leader.proposal?;
    let mut next = cluster.commit(id, command, rules).unwrap_or_else(|| cluster.clone());
    next.leader_mut(id).proposal = None;
    Some(next)
}

/// Passes the barrier in one step. A replica's report stays true until the merge is decided, and a `Commit` that follows
/// the decision is rejected, so reports from different times add no behaviour.
fn pass_barrier(cluster: &Cluster, attempt: Attempt, rules: Rules) -> Option<Cluster> {
    let store = &cluster.store;
    let has_reported = |range, step| {
        let (committed, local) = (cluster.range(range).state(), store.applied.state(range, &cluster.ranges));
        let is_awaited = committed.member.is_some()
            && rules.has(if step == Step::Frozen { Rule::BarrierRight } else { Rule::BarrierLeft });
        committed.at(step) == Some(attempt) && (!is_awaited || local.is_some_and(|it| it.is_at(step, attempt, rules)))
    };
    let is_receiving = store.incoming.is_some_and(|(snapshot, _)| snapshot.range == attempt.right);
    let is_ready = has_reported(attempt.left, Step::Preparing)
        && has_reported(attempt.right, Step::Frozen)
        && rules.allow(Rule::BarrierSnapshot, !is_receiving)
        && !cluster.passed.iter().any(|(passed, _)| *passed == attempt);
    is_ready.then(|| {
        let mut next = cluster.clone();
        if rules.has(Rule::BarrierFlush) {
            next.store = store.flush();
        }
        next.passed.insert((attempt, *cluster.range(attempt.right).state()));
        next
    })
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Append(range, command) => write!(f, "r{range} commits {command}"),
            Self::Propose(range, command) => write!(f, "r{range} proposes {command}"),
            Self::Decide(range) => write!(f, "r{range} commits its proposal"),
            Self::PassBarrier(attempt) => write!(f, "{attempt} passes the barrier"),
            Self::Read(range, key) => write!(f, "r{range} serves a read of key {key}"),
            Self::Resolve(range) => write!(f, "r{range} resolves its watches"),
            Self::Protect(range) => write!(f, "r{range} acknowledges a protected timestamp"),
            Self::Apply(range) => write!(f, "the store applies an entry of r{range}"),
            Self::Crash => write!(f, "the store crashes and restarts"),
            Self::Accept(Snapshot { range, index }) => write!(f, "the store accepts a snapshot of r{range} at {index}"),
            Self::Ingest => write!(f, "the store ingests the snapshot"),
            Self::Destroy(range) => write!(f, "the store destroys its replica of r{range}"),
            Self::Address(update) => update.fmt(f),
        }
    }
}
