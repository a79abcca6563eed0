//! Options for transactions and their steps.

use std::time::Duration;

use flotilla_types::{Isolation, Priority, Timestamp};

/// Options for a transaction. The default is a serializable, non-strict, read-write transaction of normal priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TxnOptions {
    /// The isolation level.
    pub isolation: Isolation,
    /// The priority in conflicts with other transactions and under overload. `High` needs the role `admin`.
    pub priority: Priority,
    /// Whether to use commit wait for strict serializability: every transaction that begins after this commit is
    /// acknowledged, on any node, is ordered after it. Adds about the maximum clock offset to the commit's latency.
    pub strict: bool,
    /// The timestamp of an earlier response. The transaction sees everything that the earlier request read or wrote.
    pub causality_token: Option<Timestamp>,
    /// Makes the transaction a read-only historical read.
    pub historical: Option<HistoricalRead>,
    /// Whether to replicate the locks of locking reads, so that they survive the failure of a leader. Each such lock
    /// costs a Raft round. A transaction is correct without this option, but may have to be retried after such a
    /// failure.
    pub durable_locks: bool,
    /// Whether every write locks its key before its step returns, at the cost of a Raft round per step.
    ///
    /// By default the gateway buffers writes and sends them with the commit. Later steps see them, but other
    /// transactions are not blocked by them, and a conflict delays or fails the commit instead of the write. A write is
    /// never buffered with [`Wait::Error`] or [`Wait::Skip`], or at an isolation level other than serializable, unless
    /// its key is already locked for update.
    pub unbuffered: bool,
}

/// The timestamp at which a historical transaction reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoricalRead {
    /// Read at exactly this timestamp, typically taken from an earlier response.
    At(Timestamp),
    /// Bounded staleness: read at the newest timestamp that the nearest replicas can serve, if it is at most this old
    /// (in whole milliseconds). Otherwise, and always for bounds below three seconds, the leaseholders serve the reads.
    Within(Duration),
}

/// The wait policy of a step that finds a key locked by another transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Wait {
    /// Wait until the step times out.
    #[default]
    Block,
    /// Wait at most this long, then fail with `LOCKED`. The limit applies to the whole step, so allow for a few round
    /// trips. It does not apply to a buffered write, which waits for its lock during the commit.
    BlockFor(Duration),
    /// Fail with `LOCKED` immediately, like `NOWAIT`.
    Error,
    /// Make a locking read treat the key as absent, like `SKIP LOCKED`. Other steps fail with `LOCKED`.
    Skip,
}
