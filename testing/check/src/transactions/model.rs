//! The checker's input (transactions and isolation levels) and output (findings).

use std::fmt;

/// One operation of a transaction, as observed by the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TxnOp {
    /// An append to the list at a key.
    Append {
        /// The key of the list.
        key: u64,
        /// The appended element. Must be unique across all keys of the history.
        element: u64,
    },
    /// A read of the list at a key.
    Read {
        /// The key of the list.
        key: u64,
        /// The elements returned.
        list: Vec<u64>,
        /// Whether the read was part of a scan or another predicate read. Record a key that the scan covered but did
        /// not return as an empty list.
        by_predicate: bool,
    },
}

/// The outcome of a transaction, as known to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    /// The client received the commit acknowledgement at this time.
    Committed(u64),
    /// The transaction did not commit and never will.
    Aborted,
    /// The outcome is ambiguous.
    Unknown,
}

/// One transaction of a history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transaction {
    /// The client that ran the transaction. A client runs one transaction at a time.
    pub client: u64,
    /// The time at which the first operation was sent, on the same clock as [`Ended::Committed`].
    pub began: u64,
    /// The outcome.
    pub ended: Ended,
    /// The operations, in execution order.
    pub ops: Vec<TxnOp>,
}

/// An isolation anomaly. [`Level::forbids`] defines which levels rule it out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Phenomenon {
    /// A read returned an element that was never appended to that key.
    Phantom,
    /// A list contains an element twice: an append was applied twice.
    DuplicateElement,
    /// Two reads of a key disagree on the order of appends (neither is a prefix of the other), or a read shows one
    /// transaction's appends out of order.
    IncompatibleOrder,
    /// A transaction's read does not end with exactly its own earlier appends.
    Internal,
    /// G1a: a read returned an element of an aborted transaction.
    AbortedRead,
    /// G1b: a read returned some, but not all, of another transaction's appends to a key.
    IntermediateRead,
    /// G0: a cycle of write-write dependencies.
    DirtyWrite,
    /// G1c: a cycle of write-write and write-read dependencies (circular information flow).
    Circular,
    /// P4: two committed transactions read the same version of a key, and both then wrote the key.
    LostUpdate,
    /// G-single: a cycle with exactly one anti-dependency.
    ReadSkew,
    /// A cycle with two or more anti-dependencies, no two of them adjacent. The long fork is the best-known example.
    LongFork,
    /// G2-item: a cycle with adjacent anti-dependencies, all from single-key reads.
    WriteSkew,
    /// G2: a cycle with adjacent anti-dependencies, at least one from a predicate read.
    PredicateSkew,
    /// A cycle that includes a real-time edge: one transaction committed before the other began.
    RealTime,
}

/// An isolation level. Levels are ordered from weakest to strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Read committed: each statement reads the data committed when the statement began.
    ReadCommitted,
    /// Snapshot isolation: all statements read one snapshot, and concurrent writers of a key cannot both commit.
    Snapshot,
    /// Serializability: the history is equivalent to some serial order.
    Serializable,
    /// Strict serializability: the serial order also respects real time.
    Strict,
}

impl Level {
    /// Returns whether this level rules out `phenomenon`.
    #[must_use]
    pub const fn forbids(self, phenomenon: Phenomenon) -> bool {
        use Phenomenon as P;
        match phenomenon {
            P::Phantom | P::DuplicateElement | P::IncompatibleOrder | P::Internal => true,
            P::AbortedRead | P::IntermediateRead | P::DirtyWrite | P::Circular => true,
            P::LostUpdate | P::ReadSkew | P::LongFork => !matches!(self, Self::ReadCommitted),
            P::WriteSkew | P::PredicateSkew => matches!(self, Self::Serializable | Self::Strict),
            P::RealTime => matches!(self, Self::Strict),
        }
    }
}

/// An occurrence of a phenomenon in a history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The type of anomaly.
    pub phenomenon: Phenomenon,
    /// The transactions involved, as indexes into the history. For a cycle, they are in cycle order.
    pub transactions: Vec<usize>,
    /// A human-readable description of the anomaly.
    pub explanation: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.phenomenon, self.explanation)
    }
}

/// An error in the history itself, which indicates a bug in the workload that recorded it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Malformed {
    /// Two appends use this element.
    ElementUsedTwice(u64),
    /// The transaction at this index has a commit time before its start time.
    EndsBeforeItBegins(usize),
}

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ElementUsedTwice(element) => write!(f, "two appends use the element {element}"),
            Self::EndsBeforeItBegins(index) => write!(f, "transaction {index} ends before it begins"),
        }
    }
}

impl std::error::Error for Malformed {}
