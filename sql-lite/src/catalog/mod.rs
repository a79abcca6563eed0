//! Stores and caches descriptors, and keeps the other state that SQL needs outside tables.
//!
//! A transaction behaves as if it had read the descriptors that it uses itself, and a schema change is an ordinary
//! write. So DDL is transactional, and each timestamp has exactly one schema. The cache only saves those reads.
//!
//! | module | responsibility |
//! |---|---|
//! | `window` | the interval in which schema changes may commit, which is what makes caching safe |
//! | `cache` | a node's copy of all descriptors |
//! | `transaction` | one transaction's view, its uncommitted changes, and their commit |
//! | `dependencies` | the conflicts between a new view or expression and a change to what it refers to |
//! | `size` | the limit on the memory of all descriptors, and each owner's share of it |
//! | `history` | the successive versions of descriptors, for table watches |
//! | `dependents` | the objects that refer to a role |
//! | `table_lock` | the lock that makes writers wait while a schema change scans their table |
//! | `sequences` | the values of sequences, which are not transactional |
//! | `lost_ids` | skips the ids that a recovery from a lost quorum may have lost |
//! | `advisory` | advisory locks |

mod advisory;
mod cache;
mod dependencies;
mod dependents;
mod history;
pub(crate) mod keys;
mod lost_ids;
mod sequences;
mod size;
mod table_lock;
mod transaction;
mod window;

pub(crate) use self::advisory::{AdvisoryKey, AdvisoryLocks};
pub(crate) use self::cache::Catalog;
pub use self::dependents::role_dependents;
pub(crate) use self::history::DescriptorHistory;
pub(crate) use self::sequences::{Sequences, advance_sequence, sequence_state};
pub(crate) use self::transaction::{CatalogSavepoint, TxnCatalog};
