//! The state of the model: the committed logs, the leaders, one store, and what clients have observed.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use super::addressing::Addressing;
use super::configurations::{Budget, Configuration};
use super::range::{Attempt, Command, KEYS, Key, Lease, RangeId, RangeState, Timestamp};
use super::rules::{Rule, Rules};
use super::store::Store;

/// A committed command that took effect, and the state after it. Rejected commands change nothing and are left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Entry {
    /// `None` in the first entry.
    pub command: Option<Command>,
    pub state: RangeState,
}

/// What a range's leader has in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Leader {
    /// The timestamp cache. A write goes above the value for its key.
    pub cache: [Timestamp; KEYS],
    pub max_served: Timestamp,
    /// The clock is as far behind as possible: it advances only to resolve a timestamp.
    pub clock: Timestamp,
    /// A `Freeze` or `Commit` that is not committed yet.
    pub proposal: Option<Command>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Range {
    pub log: Arc<Vec<Entry>>,
    pub leader: Leader,
    /// Whether a merge of this range into another has been committed. The protocol does not see this field. Leftover
    /// replicas of an absorbed range may still have a quorum, elect leaders and commit commands.
    pub absorbed: bool,
}

/// What clients have observed about each key. Only the properties read it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Observed {
    pub writes: [u8; KEYS],
    /// The highest timestamp that was read or resolved.
    pub read: [Timestamp; KEYS],
    /// Whether a protected timestamp forbids raising the GC threshold.
    pub protected: [bool; KEYS],
    /// Whether dedup records have been deleted.
    pub expired: [bool; KEYS],
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Cluster {
    /// All ranges that ever existed, by id.
    pub ranges: Vec<Range>,
    /// The attempts that have passed the barrier, each with the frozen state that its `Commit` carries.
    pub passed: BTreeSet<(Attempt, RangeState)>,
    pub store: Store,
    pub addressing: Option<Addressing>,
    pub observed: Observed,
    pub budget: Budget,
}

impl Range {
    fn new(state: RangeState) -> Self {
        Self { log: Arc::new(vec![Entry { command: None, state }]), leader: Leader::default(), absorbed: false }
    }

    /// Returns the state after the last committed entry.
    pub fn state(&self) -> &RangeState {
        &self.log.last().expect("a log has its first entry").state
    }

    pub fn is_serving(&self, rules: Rules) -> bool {
        !self.state().lease.ended && rules.allow(Rule::StopAtProposal, self.leader.proposal.is_none())
    }

    /// Returns the floor with which the leader ends its lease.
    pub fn floor(&self, rules: Rules) -> Timestamp {
        let part = |rule, part| if rules.has(rule) { part } else { 0 };
        part(Rule::FloorServed, self.leader.max_served).max(part(Rule::FloorClock, self.leader.clock))
    }

    /// Returns the highest timestamp that the range has served or resolved under any lease.
    pub fn served(&self) -> Timestamp {
        self.floor(Rules::ALL).max(self.state().lease.start.saturating_sub(1))
    }
}

impl Cluster {
    pub fn new(configuration: &Configuration) -> Self {
        let states = (0..).zip(configuration.boundaries.windows(2)).map(|(id, span)| RangeState {
            id,
            start: span[0],
            end: span[1],
            generation: 1,
            member: configuration.store.then_some(1),
            lease: Lease { start: 1, ..Lease::default() },
            ..RangeState::default()
        });
        let states: Vec<_> = states.collect();
        Self {
            store: Store::new(&states),
            addressing: configuration.addressing.then(|| Addressing::new(&states)),
            ranges: states.into_iter().map(Range::new).collect(),
            passed: BTreeSet::new(),
            observed: Observed::default(),
            budget: configuration.budget,
        }
    }

    pub fn range(&self, id: RangeId) -> &Range {
        &self.ranges[usize::from(id)]
    }

    pub fn leader_mut(&mut self, id: RangeId) -> &mut Leader {
        &mut self.ranges[usize::from(id)].leader
    }

    /// Returns the current states of the ranges that have not been absorbed.
    pub fn live(&self) -> impl Iterator<Item = &RangeState> {
        self.ranges.iter().filter(|range| !range.absorbed).map(Range::state)
    }

    /// Returns every state that any range has had. A stale cache, report or addressing record can hold any of them.
    pub fn history(&self) -> impl Iterator<Item = &RangeState> {
        self.ranges.iter().flat_map(|range| range.log.iter().map(|entry| &entry.state))
    }

    pub fn owner(&self, key: Key) -> Option<&RangeState> {
        self.live().find(|state| state.contains(key))
    }

    /// Returns the cluster after `command` is committed in a range, or `None` if the range rejects it.
    pub fn commit(&self, id: RangeId, command: Command, rules: Rules) -> Option<Self> {
        let before = self.range(id).state();
        let state = before.apply(command, rules)?;
        let mut next = self.clone();
        Arc::make_mut(&mut next.ranges[usize::from(id)].log).push(Entry { command: Some(command), state });
        match command {
            Command::Write { key } => next.observed.writes[usize::from(key)] += 1,
            Command::DedupGc => state.keys().for_each(|key| next.observed.expired[key] = true),
            Command::Split { key, right, floor } => next.ranges.push(Range::new(before.split_child(key, right, floor))),
            Command::Commit { right, .. } => next.ranges[usize::from(right.id)].absorbed = true,
            Command::LeaseStart { .. } => *next.leader_mut(id) = Leader::default(),
            _ => {}
        }
        Some(next)
    }
}

impl fmt::Display for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |states: Vec<&RangeState>| states.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
        writeln!(f, "      logs:    {}", list(self.ranges.iter().map(Range::state).collect()))?;
        if self.history().any(|state| state.member.is_some()) {
            writeln!(f, "      applied: {}", list(self.store.applied.states(&self.ranges).collect()))?;
            writeln!(f, "      flushed: {}", list(self.store.flushed.states(&self.ranges).collect()))?;
        }
        self.addressing.map_or(Ok(()), |addressing| writeln!(f, "      records: {addressing}"))
    }
}
