//! The part of a restore that depends on the SQL catalog. `sql-lite` implements it.
//!
//! Restored objects get new ids, or in a standby ids that the cluster has never used. Their rows are therefore loaded
//! into keys that nothing refers to, and become visible together when their descriptors are published.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_system::SystemError;
use flotilla_system::jobs::{JobContext, JobId, Jobs};
use flotilla_system::repair::Step;
use flotilla_types::{Key, KeySpan, Row, Timestamp};
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// One table of a backup. Names have the form `[[database.]schema.]table`, and are quoted as in SQL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableName {
    /// The name that the table had at the time to which it is restored.
    pub name: String,
    /// The name of the restored table, if it differs. Parts that are left out stay as they were.
    pub new_name: Option<String>,
}

/// Selects SQL objects of a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SqlScope {
    /// All databases.
    Cluster,
    /// All databases, which keep their ids.
    Standby {
        /// The value of [`SqlLayout::id_counter`] in the backup.
        id_counter: Option<Bytes>,
    },
    /// One database, whose name is quoted as in SQL.
    Database {
        /// The name in the backup.
        name: String,
        /// The name of the restored database, if it differs.
        new_name: Option<String>,
    },
    /// At least one table.
    Tables(Vec<TableName>),
}

/// Where the SQL catalog has the records that a restore reads.
pub struct SqlLayout {
    /// The descriptors.
    pub descriptors: KeySpan,
    /// One record for each unused storage, which is deleted once that has been cleared.
    pub discarded: KeySpan,
    /// The counter of object ids.
    pub id_counter: Key,
}

/// The SQL objects to restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SqlSource {
    /// The rows of [`SqlLayout::descriptors`] in the backup, in key order.
    pub catalog: Vec<Row>,
    /// The objects.
    pub scope: SqlScope,
    /// The time as of which a database or tables are restored, if the backup is this cluster's own. A role that was
    /// created later is not the role of the same name in `catalog`.
    pub own_as_of: Option<Timestamp>,
    /// For a database of another cluster, the origins of that cluster's roles. They tell which stored settings apply.
    pub role_origins: BTreeMap<String, Timestamp>,
    /// See [`RestoreOptions::without_localities`](crate::RestoreOptions::without_localities).
    pub without_localities: bool,
}

/// Maps the keys that start with `from` to keys that start with `to`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefixRewrite {
    /// The prefix in the backup.
    pub from: Key,
    /// The prefix in the cluster.
    pub to: Key,
}

/// Where the data of the restored SQL objects goes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SqlPlan {
    /// A span that contains all new relations and no others. `None` if there are no new relations.
    pub span: Option<KeySpan>,
    /// One rewrite for each index and sequence. Both `from` and `to` are in ascending order.
    pub storage: Vec<PrefixRewrite>,
    /// One rewrite for each table and owned sequence, which moves its placement policy.
    pub tables: Vec<PrefixRewrite>,
}

/// Creates the SQL objects of a backup in this cluster.
///
/// A method returns a [transient](SystemError::is_transient) error if it should be called again. Any other error fails
/// the restore, and must tell the operator what to do.
pub trait SqlCatalog: Send + Sync + 'static {
    /// Returns the keys of the catalog.
    fn layout(&self) -> SqlLayout;

    /// Checks that the objects can be created now, reserves at least one consecutive id for them, and returns the
    /// first. That id identifies the restore in the other methods. A repeated call only wastes ids. For a standby,
    /// it reserves all ids until [`Self::publish`] or [`Self::release_ids`], and derives the result from `job`.
    fn reserve<'a>(
        &'a self,
        source: &'a SqlSource,
        job: JobId,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<u32, SystemError>>;

    /// Lets a standby that will not be promoted allocate ids again.
    fn release_ids(&self, deadline: Duration) -> BoxFuture<'_, Result<(), SystemError>>;

    /// Has the rows of a standby cleared that `source` does not use, because their removal leaves no versions in a
    /// backup. `records` are the keys in [`SqlLayout::discarded`] that the primary has deleted. With `None`, which is
    /// safe only when no more changes follow, it searches the offline ranges for such rows.
    fn discard_unused<'a>(
        &'a self,
        context: &'a JobContext,
        source: &'a SqlSource,
        records: Option<&'a [Key]>,
    ) -> BoxFuture<'a, Result<(), SystemError>>;

    /// Computes where the data goes. The result depends only on the arguments.
    ///
    /// # Errors
    /// Fails if the catalog in the backup cannot be decoded or lacks the table.
    fn plan(&self, source: &SqlSource, first_id: u32) -> Result<SqlPlan, SystemError>;

    /// Stores the policies that follow from the localities of the objects, and returns whether the rows may be loaded.
    /// That is false while a range for confined rows has replicas in other regions. The call waits for a few seconds.
    fn place<'a>(
        &'a self,
        source: &'a SqlSource,
        first_id: u32,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<bool, SystemError>>;

    /// Removes the policies that [`Self::place`] has stored for the objects in `spans`, which will not be published.
    fn remove_placement<'a>(
        &'a self,
        spans: &'a [KeySpan],
        deadline: Duration,
    ) -> BoxFuture<'a, Result<(), SystemError>>;

    /// Creates all descriptors in one transaction, and returns a note for each thing that had to be left out or
    /// changed. A repeated call returns the same notes and has no effect, even if the objects have been dropped since.
    /// Fails after [`Self::abort`]. The rows must have been loaded, and their ranges must still be offline for `job`:
    /// the call reads a few of them, to move sequences and row ids past the values in use.
    fn publish<'a>(
        &'a self,
        source: &'a SqlSource,
        first_id: u32,
        job: JobId,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Vec<String>, SystemError>>;

    /// Does one bounded step of moving sequences past the values in the columns that [`Self::publish`] cannot search.
    /// The tables that were restored into `spans` must be online. `position` is `None`, or an earlier step's `next`.
    fn advance_sequences<'a>(
        &'a self,
        jobs: &'a Jobs,
        spans: &'a [KeySpan],
        position: Option<Value>,
    ) -> BoxFuture<'a, Result<Step<Value>, SystemError>>;

    /// Makes sure that [`Self::publish`] never commits, even on a former owner of the job. Returns `false` if it
    /// already has.
    fn abort(&self, first_id: u32, deadline: Duration) -> BoxFuture<'_, Result<bool, SystemError>>;
}
