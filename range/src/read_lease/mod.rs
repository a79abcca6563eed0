//! Read leases, with which replicas other than the leader serve linearizable reads (docs/design/read-leases.md).
//!
//! They are a form of quorum leases (Moraru et al., "Paxos Quorum Leases", SoCC 2014) that leaves Raft unchanged. The
//! leader sends *grants* to the *holders* that the range's state names. Before it evaluates a write, it *blocks* the
//! write's keys at every holder, and learns at which timestamps they were read there.
//!
//! ```text
//!  leader    block k ───┐           ┌─► evaluate ─► Raft ─► apply ─► unblock k ───┐
//!                 Grant │           │ GrantAck, with the reads of k               │ Grant, with the applied index
//!  holder    serves k   └─► stops ──┘                                             └─► applies it, and serves k again
//! ```
//!
//! | module | responsibility |
//! |---|---|
//! | `replica::leader::grants` | the leader: grants, blocks, and the writes that wait for them |
//! | `held` | a holder's grants and timestamp cache |
//! | `replica::leased_read` | evaluating a read at a holder |
//! | `renewals`, `received` | extending the grants of all ranges with one message per pair of stores |
//! | `raftstore::read_leases` | dispatching the messages, and the reads that wait at a holder |

mod held;
mod received;
mod renewals;

pub(crate) use held::{Coverage, HeldLease};
pub(crate) use received::ReceivedRenewals;
pub(crate) use renewals::{Quorum, RangeRenewals, Renewals};

/// A safety rule of read leases that the simulator can omit, in order to show that its checks notice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadLeaseRule {
    /// A grant ends no later than its leader's lease.
    WithinLease,
    /// A holder ignores a grant that is older than one that it has received.
    NewestGrant,
    /// A holder ignores a grant for an earlier boot of its store.
    BootCount,
    /// A holder blocks the keys of a grant before it has applied the grant's index.
    BlockOnReceipt,
    /// A holder relies on a grant only after it has applied the grant's index.
    ApplyFirst,
    /// A grant must cover the uncertainty limit of a read, and the holder's clock.
    UncertaintyLimit,
    /// A holder does not read past an intent.
    NoIntents,
    /// A write waits until each holder has acknowledged its block, or its lease has expired.
    WaitForHolders,
    /// The leader records the reads that its holders report.
    TimestampCache,
    /// If a holder's reads are unknown, all keys count as read at the end of its lease.
    ExpiryFloor,
    /// The keys of a write stay blocked until the write is applied.
    BlockedUntilApplied,
    /// A leader revokes all grants before it transfers its leadership.
    RevokeTransfer,
    /// A split blocks the right-hand side.
    RevokeSplit,
    /// Both leaders of a merge revoke all grants before they end their leases.
    RevokeMerge,
    /// Renewals extend only the latest grant, and only once it is acknowledged.
    RenewAcknowledged,
}

impl ReadLeaseRule {
    /// All rules.
    pub const ALL: [Self; 15] = [
        Self::WithinLease,
        Self::NewestGrant,
        Self::BootCount,
        Self::BlockOnReceipt,
        Self::ApplyFirst,
        Self::UncertaintyLimit,
        Self::NoIntents,
        Self::WaitForHolders,
        Self::TimestampCache,
        Self::ExpiryFloor,
        Self::BlockedUntilApplied,
        Self::RevokeTransfer,
        Self::RevokeSplit,
        Self::RevokeMerge,
        Self::RenewAcknowledged,
    ];

    /// Returns the name of the rule on the simulator's command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::WithinLease => "within-lease",
            Self::NewestGrant => "newest-grant",
            Self::BootCount => "boot-count",
            Self::BlockOnReceipt => "block-on-receipt",
            Self::ApplyFirst => "apply-first",
            Self::UncertaintyLimit => "uncertainty-limit",
            Self::NoIntents => "no-intents",
            Self::WaitForHolders => "wait-for-holders",
            Self::TimestampCache => "timestamp-cache",
            Self::ExpiryFloor => "expiry-floor",
            Self::BlockedUntilApplied => "blocked-until-applied",
            Self::RevokeTransfer => "revoke-transfer",
            Self::RevokeSplit => "revoke-split",
            Self::RevokeMerge => "revoke-merge",
            Self::RenewAcknowledged => "renew-acknowledged",
        }
    }
}
