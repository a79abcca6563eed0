//! The configurations that are explored. Each allows a few kinds of events, so that its state space stays small.

use super::range::Key;

/// How many more events of each kind may happen. Aborts, repeated and late steps and snapshots are unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Budget {
    /// Accepted `Begin` commands.
    pub attempts: u8,
    pub splits: u8,
    /// Additions and removals of the modelled store's replicas.
    pub moves: u8,
    pub crashes: u8,
    /// Elections other than those after the end of a lease.
    pub elections: u8,
    pub writes: u8,
    /// Reads and resolved timestamps.
    pub reads: u8,
    /// Protected timestamps and raised thresholds.
    pub thresholds: u8,
}

impl Budget {
    pub const NONE: Self =
        Self { attempts: 0, splits: 0, moves: 0, crashes: 0, elections: 0, writes: 0, reads: 0, thresholds: 0 };
}

/// An initial state, and the bounds of its exploration.
#[derive(Debug)]
pub struct Configuration {
    pub name: &'static str,
    pub description: &'static str,
    /// The boundaries of the initial ranges.
    pub(super) boundaries: &'static [Key],
    /// Whether the modelled store has replicas. Without it, only the logs and the leaders are explored.
    pub(super) store: bool,
    pub(super) addressing: bool,
    pub(super) budget: Budget,
    /// The number of merges that at least one execution must complete.
    pub(super) merges: usize,
}

const BASE: Configuration = Configuration {
    name: "",
    description: "",
    boundaries: &[0, 1, 2],
    store: false,
    addressing: false,
    budget: Budget::NONE,
    merges: 1,
};

pub const STEPS: Configuration = Configuration {
    name: "steps",
    description: "three ranges, competing and repeated attempts, late steps, a split",
    boundaries: &[0, 1, 2, 3],
    budget: Budget { attempts: 3, splits: 1, writes: 1, ..Budget::NONE },
    merges: 2,
    ..BASE
};

pub const LEASES: Configuration = Configuration {
    name: "leases",
    description: "reads, resolved timestamps and elections around a merge and its retry",
    budget: Budget { attempts: 2, elections: 2, reads: 2, ..Budget::NONE },
    ..BASE
};

pub const THRESHOLDS: Configuration = Configuration {
    name: "thresholds",
    description: "garbage collection, protected timestamps and expiry of dedup records",
    budget: Budget { attempts: 2, thresholds: 3, ..Budget::NONE },
    ..BASE
};

pub const CRASHES: Configuration = Configuration {
    name: "crashes",
    description: "a lagging store that crashes, a retry after an abort, and an election",
    store: true,
    budget: Budget { attempts: 2, crashes: 1, elections: 1, ..Budget::NONE },
    ..BASE
};

pub const RESPLIT: Configuration = Configuration {
    name: "resplit",
    description: "a merge, a split at the same key or another, and a second merge",
    boundaries: &[0, 1, 3],
    store: true,
    budget: Budget { attempts: 2, splits: 1, ..Budget::NONE },
    merges: 2,
    ..BASE
};

pub const REPLAY: Configuration = Configuration {
    name: "replay",
    description: "two crashes around a merge, a split, a write and a replica move",
    store: true,
    budget: Budget { attempts: 1, splits: 1, moves: 1, crashes: 2, writes: 1, ..Budget::NONE },
    ..BASE
};

pub const MOVES: Configuration = Configuration {
    name: "moves",
    description: "replicas that leave the store and return, before and after a merge, a split and a write",
    store: true,
    budget: Budget { attempts: 1, splits: 1, moves: 3, writes: 1, ..Budget::NONE },
    ..BASE
};

pub const CHAIN: Configuration = Configuration {
    name: "chain",
    description: "three ranges that merge in either order, with a replica move",
    boundaries: &[0, 1, 2, 3],
    store: true,
    budget: Budget { attempts: 2, moves: 1, ..Budget::NONE },
    merges: 2,
    ..BASE
};

pub const ADDRESSING: Configuration = Configuration {
    name: "addressing",
    description: "late writes of addressing records around two merges and a split",
    boundaries: &[0, 2, 3],
    addressing: true,
    budget: Budget { attempts: 2, splits: 1, ..Budget::NONE },
    merges: 2,
    ..BASE
};

pub const CONFIGURATIONS: &[Configuration] =
    &[STEPS, LEASES, THRESHOLDS, CRASHES, RESPLIT, REPLAY, MOVES, CHAIN, ADDRESSING];
