//! The owners of the conditions of a SQL transaction (docs/design/transactions.md, "Conditions").

use flotilla_kv::{OnRollback, Owner};

const fn owner(name: &'static str, on_rollback: OnRollback) -> Owner {
    Owner { name, on_rollback }
}

/// The epochs of the relations that a READ COMMITTED transaction uses. That level never validates the reads of earlier
/// statements, so one that meets a schema change can be rolled back and repeated.
pub(crate) const STATEMENT_EPOCHS: Owner = owner("statement epochs", OnRollback::Remove);
/// The same at the other levels. The client may act on rows that it read after a savepoint, and a read refresh alone
/// would not detect a `TRUNCATE` or a dropped column.
pub(crate) const SNAPSHOT_EPOCHS: Owner = owner("snapshot epochs", OnRollback::Keep);
/// The descriptors of the tables whose new storage is hidden from an older snapshot.
pub(crate) const HIDDEN_STORAGE: Owner = owner("hidden storage", OnRollback::Keep);
/// The lease on a session's temporary storage, and the storage of a bulk load, which a job may otherwise delete.
pub(crate) const STORAGE: Owner = owner("storage", OnRollback::Keep);
/// The parents that a foreign key check has found without a lock, and the spans that were searched for children.
pub(crate) const FOREIGN_KEYS: Owner = owner("foreign keys", OnRollback::Remove);
/// The rows, roles and descriptors that a change of the catalog has checked.
pub(crate) const SCHEMA_CHANGES: Owner = owner("schema changes", OnRollback::Remove);
/// The table locks and advisory locks. They are added just before the commit, when it is known which are still held.
pub(crate) const LOCKS: Owner = owner("locks", OnRollback::Keep);
