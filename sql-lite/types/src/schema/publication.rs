//! The descriptor of a publication, and what tables record for logical replication.

use std::collections::BTreeMap;
use std::ops::BitOrAssign;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Header, Index, Oid, ReplicaIdentity, Snapshot, Table};

/// The tables whose changes a replication stream can request. Its parent is its database. Needs cluster version 16.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Publication {
    pub header: Header,
    pub actions: Actions,
    /// The listed tables, each with the OID of its row in `pg_publication_rel`, or `None` for `FOR ALL TABLES`.
    /// Dropping a table does not change its publications, so some may no longer exist.
    pub members: Option<BTreeMap<Oid, Oid>>,
}

/// The kinds of change that are published.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Actions {
    pub insert: bool,
    pub update: bool,
    pub delete: bool,
    pub truncate: bool,
}

impl Actions {
    pub const ALL: Self = Self { insert: true, update: true, delete: true, truncate: true };
}

impl BitOrAssign for Actions {
    fn bitor_assign(&mut self, other: Self) {
        self.insert |= other.insert;
        self.update |= other.update;
        self.delete |= other.delete;
        self.truncate |= other.truncate;
    }
}

/// Counts the schema changes of a table whose effect on its rows cannot be told from its other fields. They are counted
/// from cluster version 16 on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowHistory {
    pub truncations: u64,
    /// The changes of a column's type that have given a row another value.
    pub conversions: u64,
    /// The added columns whose default, such as `now()`, would give a subscriber another value.
    #[serde(default)]
    pub computed_defaults: u64,
}

impl Publication {
    /// Returns whether the publication has `table`, which must be in the same database.
    pub fn contains(&self, table: &Table) -> bool {
        table.is_publishable() && self.members.as_ref().is_none_or(|members| members.contains_key(&table.header.id))
    }

    /// Returns the tables that the publication has in `snapshot`.
    pub fn tables<'a>(&self, snapshot: &'a Snapshot) -> Vec<&'a Arc<Table>> {
        let ids: Vec<Oid> = match &self.members {
            Some(members) => members.keys().copied().collect(),
            None => snapshot.children(self.header.parent).flat_map(|schema| snapshot.children(schema)).collect(),
        };
        ids.into_iter().filter_map(|id| snapshot.table(id)).filter(|table| table.is_publishable()).collect()
    }
}

impl Table {
    /// Returns whether the table is neither temporary nor `UNLOGGED`.
    pub const fn is_publishable(&self) -> bool {
        !self.header.id.is_temporary() && !self.annotations.is_unlogged
    }

    /// Returns the index whose columns identify a row for a subscriber, if there is one.
    pub fn identity_index(&self) -> Option<&Index> {
        match self.annotations.replica_identity {
            ReplicaIdentity::Default => self.has_primary_key().then_some(self.primary_index()),
            ReplicaIdentity::Index => self.visible_indexes().find(|index| index.annotations.is_replica_identity),
            ReplicaIdentity::Full | ReplicaIdentity::Nothing => None,
        }
    }
}
