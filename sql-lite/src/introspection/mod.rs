//! The virtual tables of `pg_catalog` and `information_schema`, and the resolution of object names.
//!
//! A virtual table stores nothing. Each scan computes its rows from the statement's snapshot of the descriptors, so it
//! shows the schema changes of its own transaction, and only `pg_sequences` costs round trips. `tables` declares the
//! columns, and the other modules have one function for each table, which builds rows by column name.
//!
//! The tables that describe relations are computed for one relation at a time, so a scan of them needs little memory.
//! They also have `keys`, which act as their indexes.

/// Builds a [`Row`] from `column: value` pairs.
macro_rules! row {
    ($($column:ident: $value:expr),* $(,)?) => {
        vec![$((stringify!($column), $crate::value::Datum::from($value)),)*]
    };
}

mod built_in;
mod cluster;
mod information_schema;
mod keys;
mod names;
mod objects;
mod oid_aliases;
mod relations;
mod sizes;
mod statistics;
mod tables;
#[cfg(test)]
mod tests;

pub(crate) use self::keys::{Key, NamePrefix, RelationProperty, all_relations};
pub(crate) use self::names::{check_collation, find_relation, resolve_relation, resolve_type};
use self::objects::Class;
pub(crate) use self::oid_aliases::{object_name, object_oid};
pub(crate) use self::sizes::{database_size, relation_size};
use crate::context::{Environment, Transaction};
use crate::error::{Result, SqlError};
use crate::schema::Oid;
use crate::value::{Datum, Type};

/// The values of some columns, by name. The others get [`VirtualTable::default_value`].
type Row = Vec<(&'static str, Datum)>;

/// How the rows of a virtual table are computed.
enum Source {
    /// All at once. Their number does not depend on that of the relations.
    Whole(fn(&Environment) -> Result<Vec<Row>>),
    /// For a few relations at a time, which the keys can find.
    ByRelation(fn(&[Class<'_>], &Environment) -> Result<Vec<Row>>, &'static [Key]),
}

/// A table of `pg_catalog` or `information_schema`.
pub(crate) struct VirtualTable {
    pub(crate) id: Oid,
    pub(crate) schema: Oid,
    pub(crate) name: &'static str,
    pub(crate) columns: &'static [(&'static str, Type)],
    source: Source,
}

impl VirtualTable {
    pub(crate) fn by_id(id: Oid) -> Option<&'static Self> {
        tables::all().find(|table| table.id == id)
    }

    pub(crate) fn by_name(schema: Oid, name: &str) -> Option<&'static Self> {
        tables::all().find(|table| table.schema == schema && table.name == name)
    }

    /// Returns the keys, best first. Exactly the tables whose rows are about relations have some.
    pub(crate) const fn keys(&self) -> &'static [Key] {
        match self.source {
            Source::Whole(_) => &[],
            Source::ByRelation(_, keys) => keys,
        }
    }

    /// Returns the number of relations to pass to [`Self::read`] at a time. One can have thousands of rows, but the
    /// reads of sequences should share their round trips.
    pub(crate) fn batch_size(&self) -> usize {
        if self.name == "pg_sequences" { 256 } else { 1 }
    }

    /// Returns the rows about `relations`, or all rows if the table has no keys. Each has one value for each column.
    pub(crate) async fn read(
        &self,
        relations: &[Oid],
        env: &Environment,
        txn: &Transaction,
    ) -> Result<Vec<Vec<Datum>>> {
        if self.name.starts_with("pg_stat_progress_") {
            env.session.fetch_progress().await;
        }
        let classes: Vec<_> = relations.iter().filter_map(|id| Class::by_id(*id, env)).collect();
        let mut rows = self.rows(&classes, env)?;
        if self.name == "pg_sequences" {
            let position = self.position("last_value")?;
            for (row, value) in rows.iter_mut().zip(relations::last_values(&classes, env, txn).await?) {
                row[position] = value;
            }
        }
        Ok(rows)
    }

    /// Computes the rows from the descriptors and the session.
    fn rows(&self, classes: &[Class<'_>], env: &Environment) -> Result<Vec<Vec<Datum>>> {
        let rows = match self.source {
            Source::Whole(rows) => rows(env)?,
            Source::ByRelation(rows, _) => rows(classes, env)?,
        };
        let defaults: Vec<_> = self.columns.iter().map(|(_, ty)| self.default_value(*ty)).collect();
        let complete = |row: Row| {
            let mut values = defaults.clone();
            for (name, value) in row {
                values[self.position(name)?] = value;
            }
            Ok(values)
        };
        rows.into_iter().map(complete).collect()
    }

    fn position(&self, name: &str) -> Result<usize> {
        let position = self.columns.iter().position(|(column, _)| *column == name);
        position.ok_or_else(|| SqlError::internal(format!("{} has no column {name}", self.name)))
    }

    /// Returns whether this is a view in PostgreSQL, where views have higher OIDs than the system catalogs.
    const fn is_view(&self) -> bool {
        self.id.0 >= 12_000
    }

    /// Returns the value of a column that does not apply. The fixed-size columns of system catalogs are never NULL.
    fn default_value(&self, ty: Type) -> Datum {
        match ty {
            Type::BOOL => false.into(),
            _ if self.is_view() => Datum::Null,
            Type::INT2 | Type::INT4 | Type::OID | Type::REGPROC => 0.into(),
            Type::FLOAT4 => 0.0.into(),
            Type::CHAR => "".into(),
            _ => Datum::Null,
        }
    }
}
