//! Reads the tables of `pg_catalog` and `information_schema`, and the states of sequences.

use std::borrow::Cow;
use std::collections::BTreeSet;

use flotilla_sql_functions::context::{Environment, Reservation};
use flotilla_sql_planner::introspection::{NamePrefix, RelationProperty, VirtualTable};
use flotilla_sql_planner::plan::{Expr, KeyTest, Var, VirtualKey};
use flotilla_sql_types::error::{Result, SqlError};
use flotilla_sql_types::schema::{Descriptor, Oid};
use flotilla_sql_types::value::Datum;

use super::{BoxedOperator, Demand, Operator, Rows, Runtime};
use crate::catalog::sequence_state;
use crate::exec::catalog_reads::read_table;

/// The size up to which a scan caches its rows for the next rescan, in bytes.
const KEPT_BYTES_MAX: usize = 4 << 20;

/// Returns the operator for a `Plan::VirtualScan`.
pub(super) fn build<'p>(
    table: Oid,
    columns: &'p [(usize, Var)],
    keys: &'p [VirtualKey],
    filter: Option<&'p Expr>,
    runtime: &Runtime<'p>,
) -> BoxedOperator<'p> {
    match VirtualTable::by_id(table).filter(|table| !table.keys().is_empty()) {
        Some(table) => Box::new(RelationScan {
            table,
            columns,
            keys,
            filter,
            env: None,
            properties: columns.iter().filter_map(|(at, var)| Some((table.property_at(*at)?, *var))).collect(),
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
            let (last_value, is_called) = sequence_state(txn, sequence).await?;
            vec![vec![last_value.into(), Datum::Int(0), is_called.into()]]
        } else {
            let unknown = || SqlError::internal(format!("there is no virtual table {}", self.table));
            let listing_env = runtime.context.listing_env().await?;
            let env = listing_env.as_ref().unwrap_or(env);
            read_table(VirtualTable::by_id(self.table).ok_or_else(unknown)?, &[], env, txn).await?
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
            runtime.set(*var, runtime.virtual_tables[&self.table].get(self.position)[*column].clone())?;
        }
        self.position += 1;
        Ok(true)
    }
}

/// Reads a table whose rows are about relations, and builds the rows of one relation at a time.
///
/// A join or a subquery often rescans the same relations many times. From the second time on, their rows are cached.
struct RelationScan<'p> {
    table: &'static VirtualTable,
    columns: &'p [(usize, Var)],
    keys: &'p [VirtualKey],
    filter: Option<&'p Expr>,
    /// The environment in which the rows are built, from the first scan on.
    env: Option<Cow<'p, Environment>>,
    /// The variables that `filter` may use.
    properties: Vec<(RelationProperty, Var)>,
    /// The relations that the latest scan visits. `memory` accounts for this list.
    relations: Vec<Oid>,
    memory: Reservation,
    /// Whether `relations` has been determined since the last `open`.
    is_started: bool,
    /// Whether the previous scan visited the same relations.
    is_repeated: bool,
    /// The number of `relations` whose rows have been built or skipped.
    read: usize,
    /// The most recently built rows, reduced to `columns`.
    rows: Rows,
    /// Whether no row has been removed from `rows`.
    has_all_rows: bool,
    /// The index in `rows` of the next row to return.
    position: usize,
}

impl<'p> RelationScan<'p> {
    fn env<'a>(&'a self, runtime: &Runtime<'p>) -> &'a Environment {
        self.env.as_deref().unwrap_or(runtime.env())
    }

    async fn start(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        if self.env.is_none() {
            self.env = Some(runtime.context.listing_env().await?.map_or(Cow::Borrowed(runtime.env()), Cow::Owned));
        }
        let relations = if self.keys.is_empty() {
            self.relations.is_empty().then(|| self.table.all_subjects(self.env(runtime)))
        } else {
            let (keys, mut found, mut seen) = (self.keys, Vec::new(), BTreeSet::new());
            for key in keys {
                let relations = self.find(key, runtime).await?;
                found.extend(relations.into_iter().filter(|relation| seen.insert(*relation)));
            }
            Some(found)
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
        let value = runtime.eval(&key.value).await?;
        let schema = match &key.schema {
            Some(schema) => Some(runtime.eval(schema).await?),
            None => None,
        };
        let (column, schema, env) = (&self.table.keys()[key.position], schema.as_ref(), self.env(runtime));
        match (key.test, &value) {
            (KeyTest::AnyOf, Datum::Array(array)) => column.relations(&array.elements, schema, env),
            (KeyTest::Like, Datum::Text(pattern)) => column.relations_with(&NamePrefix::of_like(pattern), schema, env),
            (KeyTest::Matches, Datum::Text(pattern)) => {
                column.relations_with(&NamePrefix::of_regex(pattern), schema, env)
            }
            _ => column.relations(std::slice::from_ref(&value), schema, env),
        }
    }

    /// Returns whether the rows about `relation` may satisfy the filter.
    async fn passes_filter(&mut self, relation: Oid, runtime: &mut Runtime<'p>) -> bool {
        if self.filter.is_none() {
            return true;
        }
        for (property, var) in &self.properties {
            let value = property.of(relation, self.env(runtime));
            runtime.put(*var, value);
        }
        runtime.tick().await;
        // The relation may have no rows, or another condition may keep this one from failing. If not, the filter above
        // the scan reports the error.
        runtime.holds(self.filter).await.unwrap_or(true)
    }

    /// Builds the rows of the next relations.
    async fn read_more(&mut self, runtime: &mut Runtime<'p>) -> Result<()> {
        if self.position > 0 && (!self.is_repeated || self.rows.bytes() > KEPT_BYTES_MAX) {
            (self.position, self.has_all_rows) = (0, false);
            self.rows.clear();
        }
        let mut batch = Vec::new();
        while batch.len() < self.table.batch_size() && self.read < self.relations.len() {
            let relation = self.relations[self.read];
            self.read += 1;
            if self.passes_filter(relation, runtime).await {
                batch.push(relation);
            }
        }
        let built = read_table(self.table, &batch, self.env(runtime), runtime.context.txn()).await?;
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
            runtime.set(*var, value.clone())?;
        }
        self.position += 1;
        Ok(true)
    }
}
