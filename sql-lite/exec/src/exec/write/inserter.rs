//! Inserts a stream of rows that no plan yields, for `COPY FROM` and `CREATE TABLE AS`.

use std::sync::Arc;

use flotilla_sql_planner::bind::bind_table;
use flotilla_sql_planner::plan::BoundTable;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::Table;
use flotilla_sql_types::value::Datum;

use super::statement::{Modifications, StatementWrites};
use crate::catalog::{LockMode, RowUse};
use crate::exec::ExecContext;

pub struct RowInserter {
    target: Arc<BoundTable>,
    context: ExecContext,
    writes: StatementWrites,
    /// The position in the table of each input column.
    given: Vec<usize>,
    /// The positions of the columns that get their default values.
    omitted: Vec<usize>,
    count: u64,
}

impl RowInserter {
    /// Creates an inserter for rows with values for the column positions `columns`. Other columns get their defaults.
    pub async fn new(table: Arc<Table>, columns: Vec<usize>, context: ExecContext) -> Result<Self> {
        context.catalog.use_for_statement(table.header.id, LockMode::RowExclusive).await?;
        context.catalog.prepare_use(table.header.id, RowUse::Insert).await?;
        // Once `COPY` has taken input, it cannot be repeated with the new descriptor of a parent.
        for key in &table.foreign_keys {
            context.catalog.use_relation(key.referenced_table, false).await?;
        }
        let mut target = bind_table(&table, &context.env)?;
        let is_random = |at: &usize| !columns.contains(at) && target.defaults[*at].is_random_uuid();
        target.random_columns = (0..table.columns.len()).filter(is_random).collect();
        let target = Arc::new(target);
        let is_omitted = |at: &usize| !columns.contains(at) && target.generated.iter().all(|(other, _)| other != at);
        let omitted = table.visible_columns().map(|(position, _)| position).filter(is_omitted).collect();
        Ok(Self { target, writes: StatementWrites::new(&context), context, given: columns, omitted, count: 0 })
    }

    /// Inserts a row. Rows are written in batches, so an error may concern an earlier one.
    pub async fn add(&mut self, values: Vec<Datum>) -> Result<()> {
        let target = &self.target;
        let (mut row, width) = (values, target.table.columns.len());
        if !self.given.iter().copied().eq(0..width) {
            let values = std::mem::replace(&mut row, vec![Datum::Null; width]);
            for (position, value) in self.given.iter().zip(values) {
                row[*position] = value;
            }
        }
        for position in &self.omitted {
            row[*position] = self.context.evaluate_on_row(&target.defaults[*position], &row).await?;
        }
        self.writes.insert(target, row).await?;
        self.count += 1;
        if self.writes.is_flush_due() {
            self.writes
                .flush(Modifications { may_remove: false, has_upsert: false, only_inserts: Some(target) })
                .await?;
        }
        self.context.env.work.yield_if_due().await;
        Ok(())
    }

    /// Writes the last batch, checks the foreign keys that are not deferred, and returns the number of rows.
    pub async fn finish(mut self) -> Result<u64> {
        self.writes.finish().await.map(|()| self.count)
    }
}
