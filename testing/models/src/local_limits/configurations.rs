//! The configurations that are explored. Each allows a few kinds of events, so that its state space stays small.

use super::cluster::KEYS;

/// How many more events of each kind may happen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Budget {
    pub statements: u8,
    pub puts: u8,
    /// Splits and merges, which alternate.
    pub reshapes: u8,
}

impl Budget {
    pub const NONE: Self = Self { statements: 0, puts: 0, reshapes: 0 };
}

/// An initial state, and the bounds of its exploration.
#[derive(Debug)]
pub struct Configuration {
    pub name: &'static str,
    pub description: &'static str,
    /// Whether each key starts in a range of its own.
    pub is_split: bool,
    /// Whether the transaction writes each key.
    pub writes: [bool; KEYS],
    pub budget: Budget,
}

pub const LIMIT_COMMIT: Configuration = Configuration {
    name: "limit-commit",
    description: "a parallel or explicit commit over two ranges, and a statement",
    is_split: true,
    writes: [true, true],
    budget: Budget { statements: 1, ..Budget::NONE },
};

pub const LIMIT_STATEMENTS: Configuration = Configuration {
    name: "limit-statements",
    description: "a transaction and two statements in one range",
    is_split: false,
    writes: [false, true],
    budget: Budget { statements: 2, ..Budget::NONE },
};

pub const LIMIT_RESHAPE: Configuration = Configuration {
    name: "limit-reshape",
    description: "a transaction and a statement, while the range is split and merged again",
    is_split: false,
    writes: [false, true],
    budget: Budget { statements: 1, reshapes: 2, ..Budget::NONE },
};

pub const LIMIT_PUTS: Configuration = Configuration {
    name: "limit-puts",
    description: "two puts and a statement in two ranges",
    is_split: true,
    writes: [false, false],
    budget: Budget { statements: 1, puts: 2, ..Budget::NONE },
};

pub const CONFIGURATIONS: &[Configuration] = &[LIMIT_COMMIT, LIMIT_STATEMENTS, LIMIT_RESHAPE, LIMIT_PUTS];
