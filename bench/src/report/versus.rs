//! The raw measurements of `versus etcd`, as stored in its JSON report.

use serde::{Deserialize, Serialize};

use super::run::Run;
use crate::args::VersusWorkload;

/// An operation and transport that `versus` measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Operation {
    Put,
    /// Puts from all clients, multiplexed on one stream per node.
    StreamPut,
    Get,
    StreamGet,
    /// Scans have no second variant, because `Kv.Stream` does not carry them.
    Scan,
    Zipf,
    StreamZipf,
    HotKey,
    StreamHotKey,
}

impl Operation {
    /// Returns the operations of a workload: the unary one, followed by its streaming variant.
    pub(crate) const fn of(workload: VersusWorkload) -> &'static [Self] {
        match workload {
            VersusWorkload::Get => &[Self::Get, Self::StreamGet],
            VersusWorkload::Scan => &[Self::Scan],
            VersusWorkload::Put => &[Self::Put, Self::StreamPut],
            VersusWorkload::Zipf => &[Self::Zipf, Self::StreamZipf],
            VersusWorkload::HotKey => &[Self::HotKey, Self::StreamHotKey],
        }
    }

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::StreamPut => "stream-put",
            Self::Get => "get",
            Self::StreamGet => "stream-get",
            Self::Scan => "scan",
            Self::Zipf => "zipf",
            Self::StreamZipf => "stream-zipf",
            Self::HotKey => "hot-key",
            Self::StreamHotKey => "stream-hot-key",
        }
    }

    pub(crate) const fn workload(self) -> VersusWorkload {
        match self {
            Self::Get | Self::StreamGet => VersusWorkload::Get,
            Self::Scan => VersusWorkload::Scan,
            Self::Put | Self::StreamPut => VersusWorkload::Put,
            Self::Zipf | Self::StreamZipf => VersusWorkload::Zipf,
            Self::HotKey | Self::StreamHotKey => VersusWorkload::HotKey,
        }
    }

    /// Returns the unary variant, which is the etcd operation that this operation is compared with.
    pub(crate) const fn unary(self) -> Self {
        Self::of(self.workload())[0]
    }

    pub(crate) const fn writes(self) -> bool {
        !matches!(self.workload(), VersusWorkload::Get | VersusWorkload::Scan)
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
    /// Like `Flotilla`, with the build that `--previous` names.
    Previous,
}

impl Side {
    pub(crate) const ALL: [Self; 4] = [Self::Etcd, Self::Flotilla, Self::Raised, Self::Previous];

    /// Returns the sides that run `operation`. `Raised` runs only uniform puts, which suffice to show its effect.
    pub(crate) fn of(operation: Operation, has_previous: bool) -> Vec<Self> {
        let sides: &[Self] = match operation {
            Operation::Put => &[Self::Etcd, Self::Flotilla, Self::Raised],
            Operation::StreamPut => &[Self::Flotilla, Self::Raised],
            Operation::Get | Operation::Scan | Operation::Zipf | Operation::HotKey => &[Self::Etcd, Self::Flotilla],
            Operation::StreamGet | Operation::StreamZipf | Operation::StreamHotKey => &[Self::Flotilla],
        };
        sides.iter().copied().chain(has_previous.then_some(Self::Previous)).collect()
    }

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Etcd => "etcd",
            Self::Flotilla => "flotilla",
            Self::Raised => "raised",
            Self::Previous => "previous",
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
