//! The rules of the protocol, each of which can be removed. docs/design/read-leases.md cites them by name.

use super::configurations::{
    Configuration, HOLDERS, INTENTS, LEADERS, MEMBERS, MERGE, RENEWALS, RESTARTS, SPLIT, WRITES,
};
use super::properties::Property;
use crate::rules::rules;

rules! {
    /// No grant outlasts its leader's lease.
    WithinLease "within-lease": LEADERS violates NoStaleRead,
    /// A holder ignores a grant that is older than one that it has received.
    NewestGrant "newest-grant": WRITES violates NoStaleRead,
    /// Sequence numbers only rise. A holder that drops its grants remembers the newest one's sequence number.
    KeepSequence "keep-sequence": RESTARTS violates NoStaleRead,
    /// A holder that drops its grants keeps its timestamp cache.
    KeepReads "keep-reads": RESTARTS violates NoWriteBelowRead,
    /// A holder ignores a grant for an earlier boot of its store, or for an earlier replica.
    BootCount "boot-count": RESTARTS violates NoStaleRead,
    /// When a holder has restarted, the leader records a read of the whole range at the holder's clock.
    RestartFloor "restart-floor": RESTARTS violates NoWriteBelowRead,
    /// A store's clock starts above all its readings before the restart.
    DurableClock "durable-clock": RESTARTS violates NoWriteBelowRead,
    /// A holder serves no read above its clock.
    ReadAtClock "read-at-clock": RESTARTS violates NoWriteBelowRead,
    /// A holder blocks the spans of a grant when it receives it, and not only when it adopts it.
    BlockOnReceipt "block-on-receipt": WRITES violates NoStaleRead,
    /// A holder adopts a grant only when it has applied the grant's index.
    ApplyFirst "apply-first": WRITES violates NoStaleRead,
    /// The grant must cover a read's uncertainty limit, and not only its timestamp.
    UncertaintyLimit "uncertainty-limit": WRITES violates NoStaleRead,
    /// A holder serves no key that has an intent.
    NoIntents "no-intents": INTENTS violates NoStaleRead,
    /// A write waits until the holders have acknowledged its block, or their grants have expired.
    WaitForHolders "wait-for-holders": WRITES violates NoStaleRead,
    /// A write waits for all holders, and not for a quorum.
    EveryHolder "every-holder": HOLDERS violates NoStaleRead,
    /// An intent needs the same round as a version.
    BlockIntents "block-intents": INTENTS violates NoStaleRead,
    /// The leader records the reads that an acknowledgement reports in its timestamp cache.
    TimestampCache "timestamp-cache": WRITES violates NoWriteBelowRead,
    /// When a holder's lease expires, the leader records a read of the whole range at its end.
    ExpiryFloor "expiry-floor": WRITES violates NoWriteBelowRead,
    /// A write that stops waiting at its block's deadline goes above that deadline.
    DeadlineFloor "deadline-floor": WRITES violates NoWriteBelowRead,
    /// A span stays blocked until its write is applied.
    BlockedUntilApplied "blocked-until-applied": WRITES violates NoStaleRead,
    /// The first grant waits for the writes that began while the range had no holders.
    AwaitEarlierWrites "await-earlier-writes": MEMBERS violates NoStaleRead,
    /// A holder that is no longer named counts until it has given up its lease, or that has expired.
    CountUntilExpiry "count-until-expiry": MEMBERS violates NoStaleRead,
    /// Only the acknowledgement of a revoking grant ends a read lease early.
    AckOfRevocation "ack-of-revocation": MEMBERS violates NoStaleRead,
    /// A renewal extends only the newest grant, once that has been acknowledged.
    RenewAcknowledged "renew-acknowledged": RENEWALS violates NoStaleRead,
    /// A write waits for the end of a renewal as it does for the end of a grant.
    RenewalCounts "renewal-counts": RENEWALS violates NoStaleRead,
    /// A leader revokes all read leases before it proposes `EndLease`.
    RevokeTransfer "revoke-transfer": LEADERS violates NoStaleRead,
    /// A leader grants no lease once it has begun to end its own.
    NoGrantAfterEnd "no-grant-after-end": LEADERS violates NoStaleRead,
    /// A split blocks its right-hand side like a write.
    RevokeSplit "revoke-split": SPLIT violates NoStaleRead,
    /// The right range of a merge revokes its read leases before `Freeze`.
    RevokeFreeze "revoke-freeze": MERGE violates NoStaleRead,
    /// The left range of a merge revokes its read leases before `Commit`.
    RevokeMerge "revoke-merge": MERGE violates NoStaleRead,
}
