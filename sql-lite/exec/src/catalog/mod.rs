//! Stores and caches descriptors, and keeps the other state that SQL needs outside tables.
//!
//! A schema change is an ordinary write, so DDL is transactional, and each timestamp has exactly one schema. A
//! transaction reads and commits only at timestamps whose schema is compatible with the descriptors that it has used.
//!
//! | module | responsibility |
//! |---|---|
//! | `window` | the interval in which schema changes may commit, which is what makes caching safe |
//! | `cache` | a node's copy of all descriptors |
//! | `cut_off` | the period for which that copy stays valid on a node that is cut off |
//! | `transaction` | one transaction's view of the descriptors |
//! | `newer_tables` | a transaction's use of the tables whose descriptors are newer than its snapshot |
//! | `temporary` | the temporary objects of a session, which are not stored with the others |
//! | `locks` | the table locks that make schema changes and the users of a table wait for each other |
//! | `guards` | the checks that abort a transaction whose descriptors have become invalid all the same |
//! | `changes` | uncommitted changes: whom they affect, and how they combine with concurrent ones |
//! | `staged` | the rows that a transaction has loaded for an existing table |
//! | `commit` | the writes that commit them |
//! | `dependencies` | the conflicts between a new view or expression and a change to what it refers to |
//! | `size` | the limit on the memory of all descriptors, and each owner's share of it |
//! | `quota` | the rate limits on object ids, and on the schema changes that need no privilege |
//! | `placement` | the placement policies that follow from localities |
//! | `history` | the successive versions of descriptors, for table watches |
//! | `roles` | uncommitted changes of users and roles |
//! | `dependents` | the objects that refer to a role |
//! | `sequences` | the values of sequences, which are not transactional |
//! | `allocated` | orders a commit after the writes of the sequences and other counters that it has used |
//! | `lost_ids` | skips the ids that a recovery from a lost quorum may have lost |
//! | `statistics` | the statistics of tables, and the counts of changed rows |
//! | `scans` | the counts of scans |
//! | `names` | the text of keys, with the names of their tables |
//! | `advisory` | advisory locks |

mod advisory;
mod allocated;
mod cache;
mod changes;
mod commit;
mod cut_off;
mod dependencies;
mod dependents;
mod guards;
mod history;
pub mod keys;
mod locks;
mod lost_ids;
mod names;
mod newer_tables;
pub mod placement;
mod quota;
mod roles;
mod scans;
mod sequences;
mod size;
mod staged;
mod statistics;
mod temporary;
mod transaction;
mod window;

pub use self::advisory::{AdvisoryKey, AdvisoryLocks, AdvisorySavepoint};
pub use self::cache::Catalog;
pub use self::cache::CatalogTotals;
pub use self::dependencies::{computed_types, depends_on_temporary};
pub use self::dependents::describe_role_dependents;
pub use self::dependents::role_dependents;
pub use self::history::DescriptorHistory;
pub use self::locks::{LockMode, LockStatus, LockTarget, SessionLocks};
pub use self::names::KeyNames;
pub use self::newer_tables::RowUse;
pub use self::quota::IdUse;
pub use self::roles::{Author, TxnRoles};
pub use self::scans::ScanCounts;
pub(crate) use self::scans::ScanTally;
pub use self::sequences::{Sequences, advance_sequence, sequence_state};
pub(crate) use self::staged::StagedLoad;
pub use self::statistics::{Claim, ClaimOutcome, TableChanges};
pub use self::temporary::{DeleteTemporaryStorage, OnCommit, TemporarySchema};
pub use self::transaction::{CatalogSavepoint, LockScope, TxnCatalog};
