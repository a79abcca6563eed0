//! The state of the model.

use std::fmt;

use super::configurations::{Budget, Configuration};
use super::rules::{Rule, Rules};

pub type Timestamp = u8;
pub type Key = usize;

pub const KEYS: usize = 2;
pub const MAX_OFFSET: Timestamp = 2;
/// The highest reading of any clock. It is above the full uncertainty limit of a read at time zero.
pub const CLOCK_MAX: Timestamp = MAX_OFFSET + 1;

/// Indexes of [`Cluster::clocks`]. The ranges come first.
pub const WRITER: usize = KEYS;
pub const READER: usize = KEYS + 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Cluster {
    /// Whether the second key has a range of its own. Otherwise the clock and `newest` of that range are zero.
    pub is_split: bool,
    /// The clock of the replica that serves each range, and those of the two gateways.
    pub clocks: [Timestamp; KEYS + 2],
    /// The timestamp of each range's newest version.
    pub newest: [Timestamp; KEYS],
    /// The timestamp of each key's newest acknowledged write.
    pub acknowledged: [Timestamp; KEYS],
    pub txn: Txn,
    pub statement: Option<Statement>,
    pub budget: Budget,
}

/// The writing transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Txn {
    /// `None` until the transaction has begun.
    pub anchored_at: Option<Timestamp>,
    pub writes: [Write; KEYS],
    pub record: Record,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Write {
    /// The transaction does not write the key.
    Never,
    Unsent,
    Intent(Timestamp),
    Resolved,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Record {
    Pending,
    Staging(Timestamp),
    Committed(Timestamp),
}

/// The reader's current statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Statement {
    pub read: Timestamp,
    /// [`Cluster::acknowledged`] when the statement began.
    pub must_see: [Timestamp; KEYS],
    /// The request for each key.
    pub requests: [Request; KEYS],
    /// Whether a query has shown that the transaction was not acknowledged, for the request of each key.
    pub has_passed: [bool; KEYS],
    /// The local limit, and whether it holds for each key.
    pub local: Option<(Timestamp, [bool; KEYS])>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Request {
    None,
    /// The replica's clock at the arrival, and without [`Rule::NewestAfterWait`] also its newest version then.
    Arrived {
        at: Timestamp,
        newest: Option<Timestamp>,
    },
    Responded(Timestamp),
}

impl Cluster {
    pub fn new(configuration: &Configuration) -> Self {
        let writes = configuration.writes.map(|writes| if writes { Write::Unsent } else { Write::Never });
        Self {
            is_split: configuration.is_split,
            clocks: [0; KEYS + 2],
            newest: [0; KEYS],
            acknowledged: [0; KEYS],
            txn: Txn { anchored_at: None, writes, record: Record::Pending },
            statement: None,
            budget: configuration.budget,
        }
    }

    pub const fn range_of(&self, key: Key) -> usize {
        if self.is_split { key } else { 0 }
    }

    /// Returns whether there is a node with the clock `node`.
    pub const fn exists(&self, node: usize) -> bool {
        node >= KEYS || self.range_of(node) == node
    }

    /// Resets what can have no effect any more, so that it does not distinguish states.
    pub fn forget_unused(&mut self) {
        if self.txn.writes.iter().all(|write| matches!(write, Write::Never | Write::Resolved)) {
            self.txn.anchored_at = Some(0);
        }
        if self.budget.statements == 0 {
            // The clocks of the gateways then no longer hold back those of the ranges, which only adds executions.
            (self.acknowledged, self.clocks[READER]) = ([0; KEYS], CLOCK_MAX);
            if self.txn.anchored_at.is_some() {
                self.clocks[WRITER] = CLOCK_MAX;
            }
        }
    }

    /// Delivers a message, which carries the clock of its sender.
    pub fn send(&mut self, from: usize, to: usize) {
        self.clocks[to] = self.clocks[to].max(self.clocks[from]);
    }
}

impl Txn {
    /// Returns whether every write has an intent at or below `at`, or is resolved.
    pub fn is_written_up_to(&self, at: Timestamp) -> bool {
        self.writes.iter().all(|write| match write {
            Write::Unsent => false,
            Write::Intent(timestamp) => *timestamp <= at,
            Write::Never | Write::Resolved => true,
        })
    }

    /// Returns the commit timestamp if the transaction is committed, explicitly or implicitly.
    pub fn committed_at(&self) -> Option<Timestamp> {
        match self.record {
            Record::Pending => None,
            Record::Staging(at) => self.is_written_up_to(at).then_some(at),
            Record::Committed(at) => Some(at),
        }
    }
}

impl Statement {
    pub const fn full_limit(&self) -> Timestamp {
        self.read + MAX_OFFSET
    }

    /// Returns the uncertainty limit of a read of `key`.
    pub fn limit_of(&self, key: Key, rules: Rules) -> Timestamp {
        let local = self.local.filter(|(_, holds)| rules.allow(Rule::OnlyAskedSpans, holds[key]));
        local.map_or(self.full_limit(), |(at, _)| at.clamp(self.read, self.full_limit()))
    }
}

impl fmt::Display for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { clocks, newest, acknowledged, txn, .. } = self;
        for range in (0..KEYS).filter(|range| self.exists(*range)) {
            writeln!(f, "      range {range}: clock {}, newest version {}", clocks[range], newest[range])?;
        }
        writeln!(f, "      writer: clock {}, acknowledged {acknowledged:?}, {txn:?}", clocks[WRITER])?;
        writeln!(f, "      reader: clock {}, {:?}", clocks[READER], self.statement)
    }
}
