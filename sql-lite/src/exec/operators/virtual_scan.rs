//! Reads the tables of `pg_catalog` and `information_schema`, and the states of sequences.

use super::{BoxedOperator, Demand, Operator, Rows, Runtime};
use crate::catalog::sequence_state;
use crate::context::Reservation;
use crate::error::{Result, SqlError};
use crate::introspection::{VirtualTable, all_relations, matched_name};
use crate::plan::{KeyTest, Var, VirtualKey};
use crate::schema::{Descriptor, Oid};
use crate::value::Datum;

/// The size up to which a scan that is started again keeps all of its rows, in bytes.
const KEPT_BYTES_MAX: usize = 4 << 20;

/// Returns the operator for a `Plan::VirtualScan`.
pub(super) fn build<'p>(
    table: Oid,
    columns: &'p [(usize, Var)],
    key: Option<&'p VirtualKey>,
    runtime: &Runtime<'p>,
) -> BoxedOperator<'p> {
    match VirtualTable::by_id(table).filter(|table| !table.keys().is_empty()) {
        Some(table) => Box::new(RelationScan {
            table,
            columns,
            key,
            relations: Vec::new(),
            memory: runtime.memory().reserve(),
            is_started: false,
            is_repeated: false,
            read: 0,
            rows: Rows::new(columns.len(), runtime.memory()),
            has_all_rows: true,
            position: 0,
        }),
        None => Box::new(WholeScan { table, columns, position: 0 }),
    }
}

/// Reads a table without keys, or the state of a sequence. The rows are computed once for each statement.
struct WholeScan<'p> {
    table: Oid,
    columns: &'p [(usize, Var)],
    position: usize,
}

impl<'p> WholeScan<'p> {
    async fn compute(&mut self, runtime: &mut Runtime<'p>) -> Result<Rows> {
        let (env, txn) = (runtime.env(), runtime.context.txn());
        let computed = if let Some(Descriptor::Sequence(sequence)) = env.snapshot.get(self.table) {
            let (last_value, is_called) = sequence_state(txn.router(), sequence, txn.deadline()).await?;
            vec![vec![last_value.into(), Datum::Int(0), is_called.into()]]
        } else {
            let unknown = || SqlError::internal(format!("there is no virtual table {}", self.table));
            VirtualTable::by_id(self.table).ok_or_else(unknown)?.read(&[], env, txn).await?
        };
        let mut rows = Rows::new(computed.first().map_or(0, Vec::len), runtime.memory());
        computed.into_iter().try_for_each(|row| rows.push(row))?;
        Ok(rows)
    }
}

impl<'p> Operator<'p> for WholeScan<'p> {
    fn open(&mut self, _: &mut Runtime<'p>, _: Demand) {
        self.position = 0;
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if !runtime.virtual_tables.contains_key(&self.table) {
            let rows = Box::pin(self.compute(runtime)).await?;
            runtime.virtual_tables.insert(self.table, rows);
        }
        if self.position >= runtime.virtual_tables[&self.table].len() {
            return Ok(false);
        }
        for (column, var) in self.columns {
            runtime.set(*var, runtime.virtual_tables[&self.table].get(self.position)[*column].clone());
        }
        self.position += 1;
        Ok(true)
    }
}

/// Reads a table whose rows are about relations, and builds the rows of one relation at a time.
///
/// A join or a subquery often starts the scan many times for the same relations. It then keeps their rows.
struct RelationScan<'p> {
    table: &'static VirtualTable,
    columns: &'p [(usize, Var)],
    key: Option<&'p VirtualKey>,
    /// The relations of the last start, and the memory of this list.
    relations: Vec<Oid>,
    memory: Reservation,
    /// Whether `relations` belongs to the current start.
    is_started: bool,
    /// Whether the start before that had the same relations.
    is_repeated: bool,
    /// The number of `relations` whose rows have been built.
    read: usize,
    /// The values of `columns` in the last of those rows.
    rows: Rows,
    /// Whether no row has been removed from `rows`.
    has_all_rows: bool,
    /// The next of `rows`.
    position: usize,
}

impl<'p> RelationScan<'p> {
    async fn start(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        let relations = match self.key {
            Some(key) => Some(self.find(key, runtime).await?),
            None => self.relations.is_empty().then(|| all_relations(runtime.env())),
        };
        let changed = relations.filter(|relations| *relations != self.relations);
        (self.is_started, self.is_repeated, self.position) = (true, changed.is_none(), 0);
        if changed.is_some() || !self.has_all_rows {
            (self.read, self.has_all_rows) = (0, true);
            self.rows.clear();
        }
        if let Some(relations) = changed {
            self.memory.resize(size_of_val(&relations[..]))?;
            self.relations = relations;
        }
        Ok(())
    }

    async fn find(&mut self, key: &'p VirtualKey, runtime: &mut Runtime<'p>) -> Result<Vec<Oid>> {
        let (env, value) = (runtime.env(), runtime.eval(&key.value).await?);
        let schema = match &key.schema {
            Some(schema) => Some(runtime.eval(schema).await?),
            None => None,
        };
        let find = |values: &[Datum]| self.table.keys()[key.position].relations(values, schema.as_ref(), env);
        match (key.test, &value) {
            (KeyTest::AnyOf, Datum::Array(array)) => find(&array.elements),
            (KeyTest::Matches, Datum::Text(pattern)) => match matched_name(pattern) {
                Some(name) => find(&[name.into()]),
                None => Ok(all_relations(env)),
            },
            _ => find(std::slice::from_ref(&value)),
        }
    }

    /// Builds the rows of the next relations.
    async fn read_more(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        if self.position > 0 && (!self.is_repeated || self.rows.bytes() > KEPT_BYTES_MAX) {
            (self.position, self.has_all_rows) = (0, false);
            self.rows.clear();
        }
        let end = self.relations.len().min(self.read + self.table.batch_size());
        let built = self.table.read(&self.relations[self.read..end], runtime.env(), runtime.context.txn()).await?;
        self.read = end;
        runtime.context.catalog.catalog().count_built_rows(built.len());
        for row in built {
            runtime.env().work.add(row.iter().map(Datum::size_bytes).sum());
            self.rows.push(self.columns.iter().map(|(column, _)| row[*column].clone()))?;
        }
        runtime.tick().await;
        Ok(())
    }
}

impl<'p> Operator<'p> for RelationScan<'p> {
    fn open(&mut self, _: &mut Runtime<'p>, _: Demand) {
        self.is_started = false;
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        if !self.is_started {
            Box::pin(self.start(runtime)).await?;
        }
        while self.position >= self.rows.len() {
            if self.read >= self.relations.len() {
                return Ok(false);
            }
            Box::pin(self.read_more(runtime)).await?;
        }
        for ((_, var), value) in self.columns.iter().zip(self.rows.get(self.position)) {
            runtime.set(*var, value.clone());
        }
        self.position += 1;
        Ok(true)
    }
}
