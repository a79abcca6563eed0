//! The replicated state machine of a range. It corresponds to `RangeState` in range/src/replica/apply.rs.

use std::fmt;

use super::rules::{Rule, Rules};

pub type Key = u8;
pub type RangeId = u8;
pub type ReplicaId = u8;
pub type Generation = u8;
pub type Timestamp = u8;

pub const KEYS: usize = 3;
/// The highest number of ranges that a configuration creates.
pub const RANGES: usize = 4;

/// One attempt to merge two ranges.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Attempt {
    pub left: RangeId,
    /// The index of `Begin` in the left range's log.
    pub index: u8,
    pub right: RangeId,
    pub right_generation: Generation,
    /// The start key of the right range.
    pub boundary: Key,
}

impl Attempt {
    /// Returns whether both have the same id. The other fields are not sent with every step.
    pub fn is(self, other: Self, rules: Rules) -> bool {
        self.left == other.left && rules.allow(Rule::AttemptId, self.index == other.index)
    }
}

/// A range's part in a merge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Step {
    Preparing,
    Aborted,
    Frozen,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Lease {
    /// The lowest timestamp at which the leaseholder writes.
    pub start: Timestamp,
    /// The next lease starts above this timestamp.
    pub floor: Timestamp,
    pub ended: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct RangeState {
    pub id: RangeId,
    pub start: Key,
    pub end: Key,
    pub generation: Generation,
    /// The range's replica on the modelled store.
    pub member: Option<ReplicaId>,
    pub lease: Lease,
    /// Whether the GC threshold has been raised. Two values suffice to tell equal thresholds from different ones.
    pub gc: bool,
    /// Whether the dedup floor has been raised.
    pub dedup_floor: bool,
    pub merge: Option<(Step, Attempt)>,
    /// The number of writes that a replica in this state must have stored for each key of the span.
    pub writes: [u8; KEYS],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Command {
    LeaseStart {
        start: Timestamp,
    },
    /// The empty entry of a leader that is elected while the range is frozen.
    Elected,
    Write {
        key: Key,
    },
    Split {
        key: Key,
        right: RangeId,
        floor: Timestamp,
    },
    /// Adds a replica on the modelled store, or removes it.
    ChangeReplicas,
    Gc,
    DedupGc,
    Begin {
        attempt: Attempt,
        right_is_member: bool,
    },
    Freeze {
        attempt: Attempt,
        floor: Timestamp,
    },
    Commit {
        attempt: Attempt,
        right: RangeState,
        floor: Timestamp,
    },
    Abort {
        attempt: Attempt,
    },
    Unfreeze {
        attempt: Attempt,
    },
    Finish {
        attempt: Attempt,
    },
}

impl RangeState {
    pub fn keys(&self) -> impl Iterator<Item = usize> + use<> {
        usize::from(self.start)..usize::from(self.end)
    }

    pub const fn contains(&self, key: Key) -> bool {
        self.start <= key && key < self.end
    }

    pub const fn overlaps(&self, other: &Self) -> bool {
        self.start < other.end && other.start < self.end
    }

    /// Returns the attempt for which the range is at `step`, if it is.
    pub fn at(&self, step: Step) -> Option<Attempt> {
        self.merge.filter(|(current, _)| *current == step).map(|(_, attempt)| attempt)
    }

    /// Returns whether the range is at `step` of the given attempt.
    pub fn is_at(&self, step: Step, attempt: Attempt, rules: Rules) -> bool {
        self.at(step).is_some_and(|own| own.is(attempt, rules))
    }

    pub fn is_frozen(&self) -> bool {
        self.at(Step::Frozen).is_some()
    }

    /// Returns the state after `command`, or `None` if the command is rejected.
    pub fn apply(&self, command: Command, rules: Rules) -> Option<Self> {
        self.accepts(command, rules).then(|| self.after(command, rules))
    }

    fn accepts(&self, command: Command, rules: Rules) -> bool {
        let is_free = rules.allow(Rule::OneMerge, self.merge.is_none());
        let is_preparing = self.at(Step::Preparing).is_some();
        let fits = match command {
            Command::LeaseStart { .. } => return rules.allow(Rule::FrozenNoLease, !self.is_frozen()),
            Command::Elected => return self.is_frozen(),
            Command::Unfreeze { attempt } => {
                let is_own = self.at(Step::Frozen).map(|own| own.is(attempt, rules));
                return attempt.right_generation == self.generation
                    && rules.allow(Rule::UnfreezeAttempt, is_own != Some(false))
                    && (rules.has(Rule::UnfreezeFences) || self.is_frozen());
            }
            Command::Write { key } => self.contains(key),
            Command::Split { key, .. } => {
                self.start < key && key < self.end && rules.allow(Rule::LeftKeepsSpan, self.merge.is_none())
            }
            Command::ChangeReplicas => rules.allow(Rule::LeftKeepsReplicas, !is_preparing),
            Command::Gc => !self.gc,
            Command::DedupGc => !self.dedup_floor,
            Command::Begin { attempt, right_is_member } => {
                is_free
                    && attempt.boundary == self.end
                    && rules.allow(Rule::SameStores, right_is_member == self.member.is_some())
            }
            Command::Freeze { attempt, .. } => {
                is_free && rules.allow(Rule::FreezeGeneration, attempt.right_generation == self.generation)
            }
            Command::Commit { attempt, right, .. } => {
                self.is_at(Step::Preparing, attempt, rules) && rules.allow(Rule::EqualThresholds, self.gc == right.gc)
            }
            Command::Abort { attempt } => self.is_at(Step::Preparing, attempt, rules),
            Command::Finish { attempt } => self.is_at(Step::Aborted, attempt, rules),
        };
        fits && !self.lease.ended
    }

    fn after(mut self, command: Command, rules: Rules) -> Self {
        match command {
            Command::LeaseStart { start } => {
                self.lease = Lease { start: start.max(self.lease.floor + 1), ended: false, ..self.lease };
            }
            Command::Elected => {}
            Command::Write { key } => self.writes[usize::from(key)] += 1,
            Command::Split { key, .. } => (self.end, self.generation) = (key, self.generation + 1),
            Command::ChangeReplicas => {
                self.generation += 1;
                // Replica ids only have to increase.
                self.member = self.member.xor(Some(self.generation));
            }
            Command::Gc => self.gc = true,
            Command::DedupGc => self.dedup_floor = true,
            Command::Begin { attempt, .. } => self.merge = Some((Step::Preparing, attempt)),
            Command::Freeze { attempt, floor } => {
                self.merge = Some((Step::Frozen, attempt));
                self.lease.floor = self.lease.floor.max(floor);
                self.lease.ended = rules.has(Rule::FreezeEndsLease);
            }
            Command::Commit { right, floor, .. } => self.absorb(&right, floor, rules),
            Command::Abort { .. } => self.merge = self.merge.map(|(_, attempt)| (Step::Aborted, attempt)),
            Command::Unfreeze { .. } => {
                self.generation += 1;
                self.merge = self.merge.filter(|(step, _)| *step != Step::Frozen);
            }
            Command::Finish { .. } => self.merge = None,
        }
        self
    }

    fn absorb(&mut self, right: &Self, floor: Timestamp, rules: Rules) {
        self.end = right.end;
        if rules.has(Rule::MergedGeneration) {
            self.generation = self.generation.max(right.generation);
        }
        self.generation += 1;
        self.lease.floor = self.lease.floor.max(floor).max(right.lease.floor);
        if rules.has(Rule::FloorLeaseStart) {
            // The start is the first timestamp after those of the earlier leases.
            self.lease.floor = self.lease.floor.max(right.lease.start - 1);
        }
        self.lease.ended = rules.has(Rule::MergeEndsLease);
        self.gc |= right.gc;
        self.dedup_floor |= right.dedup_floor && rules.has(Rule::DedupFloor);
        self.merge = None;
        right.keys().for_each(|key| self.writes[key] = right.writes[key]);
    }

    /// Returns the first state of the range that a split at `key` creates. It has no lease yet.
    pub fn split_child(&self, key: Key, id: RangeId, floor: Timestamp) -> Self {
        let lease = Lease { start: 0, floor, ended: true };
        Self { id, start: key, generation: self.generation + 1, lease, merge: None, ..*self }
    }
}

impl fmt::Display for Attempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}#{} takes r{}/g{}", self.left, self.index, self.right, self.right_generation)
    }
}

impl fmt::Display for RangeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}/g{} [{}, {})", self.id, self.generation, self.start, self.end)?;
        self.merge.map_or(Ok(()), |(step, attempt)| write!(f, " {step:?}({attempt})"))
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Begin { attempt, .. } => write!(f, "Begin({attempt})"),
            Self::Freeze { attempt, floor } => write!(f, "Freeze({attempt}) with floor {floor}"),
            Self::Commit { attempt, floor, .. } => write!(f, "Commit({attempt}) with floor {floor}"),
            Self::Abort { attempt } => write!(f, "Abort({attempt})"),
            Self::Unfreeze { attempt } => write!(f, "Unfreeze({attempt})"),
            Self::Finish { attempt } => write!(f, "Finish({attempt})"),
            other => write!(f, "{other:?}"),
        }
    }
}
