//! The configurations that are explored. Each allows a few kinds of events, so that its state space stays small.

use super::range::{KEYS, Keys};

/// How many more events of each kind may happen. Lost, late and repeated messages are unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Budget {
    /// Grants to all holders of a range, beyond those of the initial state.
    pub grants: u8,
    pub renewals: u8,
    /// Indexed by key.
    pub writes: [u8; KEYS],
    pub transfers: u8,
    pub failovers: u8,
    pub splits: u8,
    /// Attempts to merge.
    pub freezes: u8,
    /// Additions and removals of holders.
    pub renames: u8,
    pub restarts: u8,
    /// Losses of a holder's grants without a restart.
    pub drops: u8,
}

impl Budget {
    pub const NONE: Self = Self {
        grants: 0,
        renewals: 0,
        writes: [0; KEYS],
        transfers: 0,
        failovers: 0,
        splits: 0,
        freezes: 0,
        renames: 0,
        restarts: 0,
        drops: 0,
    };
}

/// An initial state, and the bounds of its exploration.
#[derive(Debug)]
pub struct Configuration {
    pub name: &'static str,
    pub description: &'static str,
    pub holders: usize,
    /// Whether the holders are named, and have grants, from the start.
    pub is_named: bool,
    /// Whether each key starts in a range of its own.
    pub is_split: bool,
    /// Whether each clock advances on its own. Otherwise only the leaders' clock does, in one jump.
    pub has_free_clocks: bool,
    /// The keys that the transaction writes.
    pub txn: Keys,
    pub budget: Budget,
}

const BASE: Configuration = Configuration {
    name: "",
    description: "",
    holders: 1,
    is_named: true,
    is_split: false,
    has_free_clocks: true,
    txn: Keys::NONE,
    budget: Budget::NONE,
};

pub const WRITES: Configuration = Configuration {
    name: "writes",
    description: "concurrent writes of two keys, with lost, late and reordered grants",
    budget: Budget { grants: 3, writes: [1, 1], ..Budget::NONE },
    ..BASE
};

pub const HOLDERS: Configuration = Configuration {
    name: "holders",
    description: "two holders, each with its own clock, and a write",
    holders: 2,
    budget: Budget { grants: 2, writes: [1, 0], ..Budget::NONE },
    ..BASE
};

pub const TRANSFER: Configuration = Configuration {
    name: "transfer",
    description: "two holders, a write and a transfer",
    holders: 2,
    has_free_clocks: false,
    budget: Budget { grants: 3, writes: [1, 0], transfers: 1, ..Budget::NONE },
    ..BASE
};

pub const RENEWALS: Configuration = Configuration {
    name: "renewals",
    description: "renewals that overtake grants, around two writes",
    budget: Budget { grants: 2, renewals: 2, writes: [1, 1], ..Budget::NONE },
    ..BASE
};

pub const RESTARTS: Configuration = Configuration {
    name: "restarts",
    description: "a holder that restarts and one that drops its grants, around a write",
    budget: Budget { grants: 3, writes: [1, 0], restarts: 1, drops: 1, ..Budget::NONE },
    ..BASE
};

pub const LEADERS: Configuration = Configuration {
    name: "leaders",
    description: "a write, a transfer and the failure of a leader",
    budget: Budget { grants: 3, writes: [1, 0], transfers: 1, failovers: 1, ..Budget::NONE },
    ..BASE
};

pub const MEMBERS: Configuration = Configuration {
    name: "members",
    description: "a holder that is added, removed and added again, around a write and a transfer",
    is_named: false,
    budget: Budget { grants: 3, writes: [1, 0], transfers: 1, renames: 3, ..Budget::NONE },
    ..BASE
};

pub const INTENTS: Configuration = Configuration {
    name: "intents",
    description: "a parallel commit over two ranges, which commits or aborts, and its resolution",
    is_split: true,
    txn: Keys::ALL,
    has_free_clocks: false,
    budget: Budget { grants: 3, ..Budget::NONE },
    ..BASE
};

pub const SPLIT: Configuration = Configuration {
    name: "split",
    description: "a split around a write of the right half, and a restart that undoes it on the holder",
    has_free_clocks: false,
    budget: Budget { grants: 3, writes: [0, 1], splits: 1, restarts: 1, ..Budget::NONE },
    ..BASE
};

pub const MERGE: Configuration = Configuration {
    name: "merge",
    description: "a merge that commits or aborts, around a write of the right half",
    is_split: true,
    has_free_clocks: false,
    budget: Budget { grants: 3, writes: [0, 1], freezes: 1, ..Budget::NONE },
    ..BASE
};

pub const RESHAPE: Configuration = Configuration {
    name: "reshape",
    description: "an intent whose range is split off and merged again",
    txn: Keys::only(1),
    has_free_clocks: false,
    budget: Budget { grants: 3, splits: 1, freezes: 1, ..Budget::NONE },
    ..BASE
};

pub const CONFIGURATIONS: &[Configuration] =
    &[WRITES, HOLDERS, TRANSFER, RENEWALS, RESTARTS, LEADERS, MEMBERS, INTENTS, SPLIT, MERGE, RESHAPE];
