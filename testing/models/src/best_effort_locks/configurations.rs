//! The configurations that are explored: a transaction with a best-effort lock, beside each kind of transaction.

use super::cluster::Kind;

#[derive(Debug)]
pub struct Configuration {
    pub name: &'static str,
    pub description: &'static str,
    /// The kind of the second transaction.
    pub other: Kind,
    /// Maximum number of failovers in both ranges together.
    pub failovers: u8,
}

pub const CLAIM_BEST_EFFORT: Configuration = Configuration {
    name: "claim-best-effort",
    description: "two inserts with best-effort locks",
    other: Kind::BestEffort,
    failovers: 2,
};

pub const CLAIM_VALIDATED: Configuration = Configuration {
    name: "claim-validated",
    description: "an insert with a best-effort lock, and one that validates all its locks",
    other: Kind::Validated,
    failovers: 2,
};

pub const CLAIM_SERIALIZABLE: Configuration = Configuration {
    name: "claim-serializable",
    description: "an insert with a best-effort lock, and a SERIALIZABLE one",
    other: Kind::Serializable,
    failovers: 2,
};

pub const CONFIGURATIONS: &[Configuration] = &[CLAIM_BEST_EFFORT, CLAIM_VALIDATED, CLAIM_SERIALIZABLE];
