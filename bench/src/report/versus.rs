//! The raw measurements of the `versus` scenario, as stored in its JSON report.

use serde::{Deserialize, Serialize};

use super::run::Run;

/// An operation and transport that `versus` measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Operation {
    Put,
    /// Puts from all clients, multiplexed on one stream per node.
    StreamPut,
    Get,
    StreamGet,
}

impl Operation {
    /// All operations in the order of a round: each unary operation is followed by its streaming variant.
    pub(crate) const ALL: [Self; 4] = [Self::Get, Self::StreamGet, Self::Put, Self::StreamPut];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::StreamPut => "stream-put",
            Self::Get => "get",
            Self::StreamGet => "stream-get",
        }
    }

    /// Returns the unary variant, which is the etcd operation that this operation is compared with.
    pub(crate) const fn unary(self) -> Self {
        match self {
            Self::Put | Self::StreamPut => Self::Put,
            Self::Get | Self::StreamGet => Self::Get,
        }
    }
}

/// A cluster that takes part in the comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Side {
    /// etcd, the baseline.
    Etcd,
    /// Flotilla with default settings, which runs at the same scheduling priority as etcd.
    Flotilla,
    /// Flotilla with a raised scheduling priority for its Raft log writer.
    Raised,
}

impl Side {
    pub(crate) const ALL: [Self; 3] = [Self::Etcd, Self::Flotilla, Self::Raised];

    /// Returns the sides that run `operation`. `Raised` runs no gets, because they do not involve the log writer.
    pub(crate) const fn of(operation: Operation) -> &'static [Self] {
        match operation {
            Operation::Put => &Self::ALL,
            Operation::StreamPut => &[Self::Flotilla, Self::Raised],
            Operation::Get => &[Self::Etcd, Self::Flotilla],
            Operation::StreamGet => &[Self::Flotilla],
        }
    }

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::Flotilla => "flotilla",
            Self::Raised => "raised",
        }
    }
}

/// The result of one side for one operation and client count in one round.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Measurement {
    pub(crate) round: u32,
    pub(crate) operation: Operation,
    pub(crate) clients: u32,
    pub(crate) side: Side,
    pub(crate) run: Run,
}
