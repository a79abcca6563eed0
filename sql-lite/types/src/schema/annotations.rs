//! The properties of relations that choose among PostgreSQL's ways of storing and replicating rows.
//!
//! Apart from logical replication, none of them has an effect. They are stored so that the catalogs report them, and a
//! schema that was restored from a dump is dumped again with them.

use serde::{Deserialize, Serialize};

/// Storage parameters such as `fillfactor`, or the options of a view, which do have an effect. They are names and
/// values, in the order in which they were set.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct StorageParameters(pub Vec<(String, String)>);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct TableAnnotations {
    pub is_unlogged: bool,
    pub parameters: StorageParameters,
    pub replica_identity: ReplicaIdentity,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaIdentity {
    #[default]
    Default,
    Full,
    Nothing,
    /// The index that has [`IndexAnnotations::is_replica_identity`], unless that was dropped.
    Index,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ColumnAnnotations {
    /// The name in the `COLLATE` clause.
    pub collation: Option<String>,
    /// The number of `SET STATISTICS`.
    pub statistics_target: Option<u16>,
    /// `pg_attribute.attstorage`, after `SET STORAGE`.
    pub storage: Option<char>,
    /// `pg_attribute.attcompression`.
    pub compression: Option<char>,
    pub parameters: StorageParameters,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct IndexAnnotations {
    pub parameters: StorageParameters,
    /// Whether `CLUSTER ON` has named the index.
    pub is_clustered: bool,
    pub is_replica_identity: bool,
    /// The comment on the primary key or unique constraint that the index implements.
    pub constraint_comment: Option<String>,
}

impl StorageParameters {
    /// Returns the parameters of the relation itself, without those for its TOAST table.
    pub fn own(&self) -> impl Iterator<Item = &(String, String)> {
        self.0.iter().filter(|(name, _)| !name.contains('.'))
    }

    /// Estimates the memory, in bytes.
    pub(super) fn size_bytes(&self) -> usize {
        self.0.iter().map(|entry| size_of_val(entry) + entry.0.len() + entry.1.len()).sum()
    }
}

/// Returns whether a field can be left out of a stored descriptor.
pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
