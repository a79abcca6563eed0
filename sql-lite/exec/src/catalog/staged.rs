//! The rows that a transaction has loaded for an existing table, in storage that no descriptor refers to yet.

use std::sync::Arc;

use flotilla_sql_types::schema::Table;
use flotilla_types::Timestamp;

/// A load that becomes visible to others when its transaction switches the table to it (`exec::write::bulk::table`).
#[derive(Clone)]
pub(crate) struct StagedLoad {
    /// The table's descriptor at the time of the load.
    pub(crate) original: Arc<Table>,
    /// The same with the storage that holds the rows.
    pub(crate) loaded: Arc<Table>,
    /// A timestamp at or above those of all entries.
    pub(crate) written_at: Timestamp,
}

impl StagedLoad {
    /// Returns `current`, which is the original descriptor or a later version, with the storage that holds the rows.
    pub(crate) fn apply_to(&self, current: &Table) -> Table {
        let mut table = current.clone();
        for index in &mut table.indexes {
            index.storage = self.loaded.index(index.id).map_or(index.storage, |loaded| loaded.storage);
        }
        table
    }
}
