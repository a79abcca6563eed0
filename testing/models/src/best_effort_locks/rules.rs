//! The rules of the protocol, each of which can be removed. docs/design/transactions.md cites them by name.

use super::Property;
use super::configurations::{CLAIM_BEST_EFFORT, CLAIM_SERIALIZABLE, CLAIM_VALIDATED, Configuration};
use crate::rules::rules;

rules! {
    /// A transaction takes its best-effort lock only after it has locked its own key.
    OwnKeyFirst "own-key-first": CLAIM_BEST_EFFORT violates NoDuplicate,
    /// A locking read of an absent key is recorded at its transaction's write timestamp.
    AbsentUpToWrite "absent-up-to-write": CLAIM_SERIALIZABLE violates NoDuplicate,
    /// Below SERIALIZABLE, a lock is placed above all reads of its key, and the transaction commits at or above it.
    LockAboveReads "lock-above-reads": CLAIM_SERIALIZABLE violates NoDuplicate,
    /// Below SERIALIZABLE, the write of the own key validates its lock.
    ValidateOwnLock "validate-own-lock": CLAIM_BEST_EFFORT violates NoDuplicate,
    /// A transaction that takes its locks in any order validates all of them.
    ValidateAllLocks "validate-all-locks": CLAIM_VALIDATED violates NoDuplicate,
    /// A lock that a duplicate request has taken again is not valid.
    UninterruptedLock "uninterrupted-lock": CLAIM_BEST_EFFORT violates NoDuplicate,
    /// A SERIALIZABLE transaction replicates its lock before a refresh under a later lease.
    ReplaceLostLocks "replace-lost-locks": CLAIM_SERIALIZABLE violates NoDuplicate,
    /// A lease starts above all reads and locks of the earlier ones.
    LeaseAboveReads "lease-above-reads": CLAIM_SERIALIZABLE violates NoDuplicate,
    /// A deposed leader serves nothing at or above the start of its successor's lease.
    ServeWithinLease "serve-within-lease": CLAIM_BEST_EFFORT violates NoDuplicate,
}
