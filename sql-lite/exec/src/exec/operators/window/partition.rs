//! The rows of a partition, and its peer groups (PostgreSQL manual, section 4.2.8).

use std::ops::Range;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::Datum;

use crate::spill::{RowReader, RowStore};

/// The rows of one partition in their order. Rows with equal sort keys are *peers*, and form a *group*.
pub(super) struct Partition {
    pub(super) rows: RowStore,
    /// For each group, the position of its first row, and its first sort key if a frame needs that. It stays empty if
    /// no function depends on the groups.
    pub(super) groups: RowStore,
    /// The position of the current row.
    pub(super) position: usize,
    /// The number of the current row's group, and the positions of its rows.
    pub(super) group: usize,
    pub(super) peers: Range<usize>,
    reader: RowReader,
}

impl Partition {
    pub(super) fn new(width: usize, env: &Environment) -> Self {
        let (rows, groups) = (RowStore::new(width, env), RowStore::new(2, env));
        Self { rows, groups, position: 0, group: 0, peers: 0..0, reader: RowReader::default() }
    }

    pub(super) fn clear(&mut self) {
        self.rows.clear();
        self.groups.clear();
        (self.position, self.group, self.peers) = (0, 0, 0..0);
    }

    /// Makes the next row that is added the first of a group.
    pub(super) fn start_group(&mut self, key: Datum) -> Result<()> {
        self.groups.push([Datum::Int(self.rows.len() as i64), key])
    }

    /// Updates `group` and `peers`, after `position` has advanced by one row or has been reset.
    pub(super) async fn find_peers(&mut self) -> Result<()> {
        if self.position == self.peers.end {
            self.group += usize::from(self.position > 0);
            let mut reader = std::mem::take(&mut self.reader);
            self.peers = self.position..self.group_start(self.group + 1, &mut reader).await?;
            self.reader = reader;
        }
        Ok(())
    }

    /// Returns the position of the first row of a group, or the end of the partition if there is no such group.
    pub(super) async fn group_start(&self, group: usize, reader: &mut RowReader) -> Result<usize> {
        if group >= self.groups.len() {
            return Ok(self.rows.len());
        }
        Ok(self.groups.get(group, reader).await?[0].as_int()? as usize)
    }
}
