//! The history that clients record: each transaction's operations, results and outcome.

use std::fmt;
use std::time::Duration;

use flotilla_client::Timestamp;
use serde::{Serialize, Serializer};

use crate::args::IsolationArg;

/// One transaction in the history. A standalone get or put counts as a transaction.
#[derive(Debug, Clone, Serialize)]
pub(super) struct HistoryEntry {
    pub(super) client: u32,
    pub(super) isolation: IsolationArg,
    /// When the client started the transaction, in nanoseconds since the start of the run. `ended` is when the client
    /// finished it.
    pub(super) began: u64,
    pub(super) ended: u64,
    pub(super) outcome: TxnOutcome,
    /// The commit timestamp, if known.
    #[serde(serialize_with = "as_text")]
    pub(super) commit_ts: Option<Timestamp>,
    /// Whether the outcome was ambiguous at first, so that the client had to query it or retry.
    pub(super) settled: bool,
    /// The error that the client received, if any.
    pub(super) error_message: Option<String>,
    pub(super) ops: Vec<Op>,
}

/// The outcome of a transaction, as far as its client knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum TxnOutcome {
    Committed,
    Aborted,
    Unknown,
}

/// One operation of a transaction on one object. Every write uses an element that is unique within the run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Op {
    Append {
        list: u8,
        element: u64,
    },
    ReadList {
        list: u8,
        elements: Vec<u64>,
    },
    Write {
        register: u8,
        element: u64,
    },
    ReadRegister {
        register: u8,
        element: Option<u64>,
        /// The commit timestamp of the version that was read, if the response includes it.
        #[serde(serialize_with = "as_text")]
        written: Option<Timestamp>,
    },
    Add {
        set: u8,
        element: u64,
    },
    ReadSet {
        set: u8,
        elements: Vec<u64>,
    },
    /// Adds 1 to a counter. `to` is the new value, if the client received it.
    Increment {
        counter: u8,
        to: Option<i64>,
    },
    ReadCounter {
        counter: u8,
        value: i64,
    },
}

impl Op {
    pub(super) const fn writes(&self) -> bool {
        matches!(self, Self::Append { .. } | Self::Write { .. } | Self::Add { .. } | Self::Increment { .. })
    }
}

fn as_text<S: Serializer>(timestamp: &Option<Timestamp>, serializer: S) -> Result<S::Ok, S::Error> {
    timestamp.map(|timestamp| timestamp.to_string()).serialize(serializer)
}

impl fmt::Display for HistoryEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { client, isolation, began, ended, outcome, ops, .. } = self;
        let (began, ended) = (Duration::from_nanos(*began), Duration::from_nanos(*ended));
        write!(f, "client {client}, {isolation:?}, from {began:.3?} to {ended:.3?}, {outcome:?}")?;
        if let Some(commit_ts) = self.commit_ts {
            write!(f, " at {commit_ts}")?;
        }
        if let Some(error_message) = &self.error_message {
            write!(f, " ({error_message})")?;
        }
        ops.iter().try_for_each(|op| write!(f, "\n    {op:?}"))
    }
}
