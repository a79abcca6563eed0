//! STUB
#![allow(unused_variables, unused_imports)]
use super::ExecContext;
use crate::error::Result;
use crate::plan::BoundTable;
use crate::schema::{ForeignKey, Oid, Table};
use crate::value::{Datum, Type};
use flotilla_types::Key;
use pg_query::protobuf::CopyStmt;
use std::sync::Arc;

/// The foreign key checks that a transaction has deferred, and the modes of `SET CONSTRAINTS`. Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct DeferredChecks {}
#[derive(Clone)]
pub(crate) struct DeferredSavepoint {}
impl DeferredChecks {
    /// Implements `SET CONSTRAINTS` for the given foreign keys, or for all. Runs the checks that become immediate.
    pub(crate) async fn set_mode(
        &self,
        constraints: Option<&[Oid]>,
        deferred: bool,
        context: &ExecContext,
    ) -> Result<()> {
        todo!()
    }
    pub(crate) fn is_empty(&self) -> bool {
        todo!()
    }
    /// Runs all pending checks, before the commit.
    pub(crate) async fn check_all(&self, context: &ExecContext) -> Result<()> {
        todo!()
    }
    pub(crate) fn savepoint(&self) -> DeferredSavepoint {
        todo!()
    }
    pub(crate) fn rollback_to(&self, savepoint: &DeferredSavepoint) {
        todo!()
    }
}

/// Checks the NOT NULL and CHECK constraints of a complete row.
pub(crate) fn check_row(target: &BoundTable, row: &[Datum], context: &ExecContext) -> Result<()> {
    todo!()
}
/// Returns the entry of `row` in the index at `position`, or `None` if a partial index excludes the row.
pub(crate) fn index_entry(
    target: &BoundTable,
    position: usize,
    row: &[Datum],
    env: &crate::context::Environment,
) -> Result<Option<(Key, bytes::Bytes)>> {
    todo!()
}
/// Returns the error (23505) for `row` being a duplicate in the index at `position`.
pub(crate) fn unique_violation(
    target: &BoundTable,
    position: usize,
    row: &[Datum],
    env: &crate::context::Environment,
) -> crate::error::SqlError {
    todo!()
}
/// Checks that complete rows of `table` satisfy a foreign key now, even if it is deferred.
pub(crate) async fn check_references(
    table: &Arc<Table>,
    key: &ForeignKey,
    rows: &[Vec<Datum>],
    context: &ExecContext,
) -> Result<()> {
    todo!()
}

/// Fills indexes whose storage ids nothing else uses yet, in small transactions of its own, so that the size limits of
/// one transaction do not apply. The caller has called `reserve_storage` for them.
pub(crate) struct BulkLoader {}
impl BulkLoader {
    /// `indexes` are positions in the table's `indexes`.
    pub(crate) fn new(target: Arc<BoundTable>, indexes: Vec<usize>, context: ExecContext) -> Self {
        todo!()
    }
    /// Adds the entries of a complete row. Checks only uniqueness.
    pub(crate) async fn add(&mut self, row: Vec<Datum>) -> Result<()> {
        todo!()
    }
    /// Writes the rest, and moves the timestamps of the context's transaction above all entries.
    pub(crate) async fn finish(self) -> Result<()> {
        todo!()
    }
}

/// Inserts a stream of rows, for `COPY FROM` and `CREATE TABLE AS`.
pub(crate) struct RowInserter {}
impl RowInserter {
    /// `columns` are the positions for which rows have values. The others get their defaults. With `bulk`, all indexes
    /// of the table are empty and reserved, and a [`BulkLoader`] fills them.
    pub(crate) async fn new(table: Arc<Table>, columns: Vec<usize>, bulk: bool, context: ExecContext) -> Result<Self> {
        todo!()
    }
    pub(crate) async fn add(&mut self, values: Vec<Datum>) -> Result<()> {
        todo!()
    }
    /// Writes the rest, checks the foreign keys, and returns the number of rows.
    pub(crate) async fn finish(self) -> Result<u64> {
        todo!()
    }
}

/// The changes that one statement makes. They are written by [`StatementWrites::finish`].
pub(crate) struct StatementWrites {}
impl StatementWrites {
    pub(crate) fn new(context: &ExecContext) -> Self {
        todo!()
    }
    /// Fills in the row id and the generated columns, checks NOT NULL and CHECK, and returns the final row.
    pub(crate) async fn insert(&mut self, target: &Arc<BoundTable>, row: Vec<Datum>) -> Result<Vec<Datum>> {
        todo!()
    }
    /// Returns the locked row that `row` conflicts with in one of the `arbiters`, which are positions of indexes.
    pub(crate) async fn find_conflict(
        &mut self,
        target: &Arc<BoundTable>,
        arbiters: &[usize],
        row: &[Datum],
        for_update: bool,
    ) -> Result<Option<Vec<Datum>>> {
        todo!()
    }
    /// Reads in one batch what `find_conflict` needs for `rows`.
    pub(crate) async fn prefetch_conflicts(
        &mut self,
        target: &Arc<BoundTable>,
        arbiters: &[usize],
        rows: &[Vec<Datum>],
    ) -> Result<()> {
        todo!()
    }
    /// Returns the final row, or `None` if the statement has already changed `old`, which the caller has locked.
    pub(crate) fn update(
        &mut self,
        target: &Arc<BoundTable>,
        old: Vec<Datum>,
        new: Vec<Datum>,
    ) -> Result<Option<Vec<Datum>>> {
        todo!()
    }
    /// Returns false if the statement has already changed `old`, which the caller has locked.
    pub(crate) fn delete(&mut self, target: &Arc<BoundTable>, old: Vec<Datum>) -> Result<bool> {
        todo!()
    }
    pub(crate) async fn finish(self) -> Result<()> {
        todo!()
    }
}
