//! The state of a transaction. Each part has private fields, keeps its own invariants, and sends nothing.
//!
//! | part | invariant | at a rollback to a savepoint |
//! |---|---|---|
//! | [`CommitState`] | a transaction ends once | becomes active again |
//! | [`TxnTimestamps`] | read ≤ write, and read ≤ uncertainty limit | stays |
//! | [`Record`] | the anchor is fixed once a locking request names it | stays |
//! | [`Statement`] | | stays |
//! | [`ReadSet`] | condensing loses no key | regains the reads that undone intents had replaced |
//! | [`WriteSet`] | a rolled-back write never takes effect | keeps exactly the earlier writes |
//! | [`HeldLocks`] | a lock that can be lost is known exactly | names the locks that may be released |
//! | [`Conditions`] | no condition weakens another | removes the later ones whose owners ask for that |

mod commit_state;
mod conditions;
mod held_locks;
mod read_set;
mod record;
mod statement;
mod timestamps;
mod write_set;

pub(super) use commit_state::CommitState;
pub use conditions::{Condition, ConditionCache, LockGrant, OnRollback, Owner};
pub(super) use conditions::{Conditions, Validation};
pub(super) use held_locks::HeldLocks;
pub use read_set::Projection;
pub(super) use read_set::ReadSet;
pub(super) use record::Record;
pub(super) use statement::Statement;
pub(super) use timestamps::{Timestamps, TxnTimestamps};
pub(super) use write_set::{GroupWritten, WriteSet};
pub use write_set::{KeyWrite, Savepoint};
