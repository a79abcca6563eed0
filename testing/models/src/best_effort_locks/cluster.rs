//! The state of the model. Transaction `n` writes the key of region `n`, which is its *own* key.

use std::fmt;

use super::configurations::Configuration;

pub type Timestamp = u8;
/// A region, and also its key, its range, and the transaction that writes there.
pub type Region = usize;

pub const REGIONS: usize = 2;
/// A step that needs a higher timestamp is not taken.
pub const TIMESTAMP_MAX: Timestamp = 3;
/// The highest timestamp at which a transaction starts.
const START_MAX: Timestamp = 1;

pub const fn other(region: Region) -> Region {
    1 - region
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Cluster {
    pub ranges: [Range; REGIONS],
    pub txns: [Txn; REGIONS],
    /// The number of failovers that may still happen.
    pub failovers: u8,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Range {
    pub leader: Leader,
    /// The previous leader, whose lease ends at the start of the current one.
    pub deposed: Option<Leader>,
}

/// What a leader knows about the key of its range.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Leader {
    pub lease_start: Timestamp,
    /// The timestamp cache: for each transaction, the timestamp above its reads, or zero.
    pub above_reads: [Timestamp; REGIONS],
    /// The timestamp above all reads and locks that this leader has served, or zero.
    pub above_served: Timestamp,
    pub lock: Option<Lock>,
    /// The timestamp of the intent of the region's transaction. It stands for the version too.
    pub intent: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Lock {
    pub txn: u8,
    /// The timestamp at which the lock was first placed.
    pub since: Timestamp,
    pub is_replicated: bool,
}

/// How a transaction protects itself against the loss of its lock in the other region.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Kind {
    /// By the order of its locks.
    BestEffort,
    /// By a validation at its commit timestamp, as it does in an index that is being built.
    Validated,
    /// By the refresh of its reads.
    Serializable,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Txn {
    pub kind: Kind,
    pub read: Timestamp,
    pub write: Timestamp,
    /// For each key, the timestamp that the range has returned with its lock.
    pub granted_at: [Option<Timestamp>; REGIONS],
    /// Whether each key has been refreshed or validated at `write`.
    pub is_checked: [bool; REGIONS],
    pub has_replicated_lock: bool,
    pub is_committed: bool,
}

impl Cluster {
    /// Returns a state for each pair of timestamps at which the transactions may start.
    pub fn initial(configuration: &Configuration) -> Vec<Self> {
        let starts = (0..=START_MAX).flat_map(|first| (0..=START_MAX).map(move |second| (first, second)));
        let new = |(first, second)| Self {
            ranges: Default::default(),
            txns: [Txn::new(Kind::BestEffort, first), Txn::new(configuration.other, second)],
            failovers: configuration.failovers,
        };
        starts.map(new).collect()
    }

    /// Resets what can have no effect any more, so that it does not distinguish states.
    pub fn forget_unused(&mut self) {
        for (key, Range { leader, deposed }) in self.ranges.iter_mut().enumerate() {
            if self.failovers == 0 {
                leader.above_served = 0;
            }
            deposed.iter_mut().for_each(|deposed| deposed.above_served = 0);
            let may_ask =
                |txn: &Txn| txn.granted_at[key].is_none() || (txn.kind != Kind::BestEffort && !txn.is_committed);
            if !self.txns.iter().any(may_ask) {
                *deposed = None;
            }
            // The floor of the other transaction includes the start of the lease anyway.
            leader.above_reads = leader.above_reads.map(|at| if at > leader.lease_start { at } else { 0 });
            let txn = &mut self.txns[other(key)];
            if txn.kind != Kind::Validated {
                txn.granted_at[key] = txn.granted_at[key].map(|_| 0);
            }
        }
    }
}

impl Leader {
    /// Returns the lowest timestamp at which `txn` may lock or write the key.
    pub fn floor(&self, txn: Region) -> Timestamp {
        self.lease_start.max(self.above_reads[other(txn)])
    }

    pub fn record_read(&mut self, txn: Region, at: Timestamp) {
        self.above_reads[txn] = self.above_reads[txn].max(at + 1);
        self.record_served(at);
    }

    pub fn record_served(&mut self, at: Timestamp) {
        self.above_served = self.above_served.max(at + 1);
    }

    pub fn lock_of(&self, txn: Region) -> Option<Lock> {
        self.lock.filter(|lock| usize::from(lock.txn) == txn)
    }
}

impl Txn {
    const fn new(kind: Kind, start: Timestamp) -> Self {
        Self {
            kind,
            read: start,
            write: start,
            granted_at: [None; REGIONS],
            is_checked: [false; REGIONS],
            has_replicated_lock: false,
            is_committed: false,
        }
    }

    pub fn has_all_locks(&self) -> bool {
        self.granted_at.iter().all(Option::is_some)
    }

    /// Raises the write timestamp to at least `to`. The keys then have to be checked again.
    pub const fn raise(&mut self, to: Timestamp) {
        if to > self.write {
            (self.write, self.is_checked) = (to, [false; REGIONS]);
        }
    }
}

impl fmt::Display for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (region, Range { leader, deposed }) in self.ranges.iter().enumerate() {
            writeln!(f, "      range {region}: {leader:?}")?;
            deposed.iter().try_for_each(|deposed| writeln!(f, "        deposed: {deposed:?}"))?;
        }
        self.txns.iter().enumerate().try_for_each(|(number, txn)| writeln!(f, "      transaction {number}: {txn:?}"))
    }
}
