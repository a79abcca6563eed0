//! The virtual tables of `pg_catalog` and `information_schema`, and the resolution of object names.
//!
//! A virtual table stores nothing. Each scan computes its rows from the statement's snapshot of the descriptors, so it
//! shows the schema changes of its own transaction, and only `pg_sequences` costs round trips. `tables` declares the
//! columns, and the other modules have one function for each table, which builds rows by column name.

/// Builds a [`Row`] from `column: value` pairs.
macro_rules! row {
    ($($column:ident: $value:expr),* $(,)?) => {
        vec![$((stringify!($column), $crate::value::Datum::from($value)),)*]
    };
}

mod built_in;
mod cluster;
mod information_schema;
mod names;
mod objects;
mod oid_aliases;
mod relations;
mod sizes;
mod statistics;
mod tables;
#[cfg(test)]
mod tests;

pub(crate) use self::names::{check_collation, find_relation, resolve_relation, resolve_type};
pub(crate) use self::oid_aliases::{object_name, object_oid};
pub(crate) use self::sizes::{database_size, relation_size};
use crate::context::{Environment, Reservation, Transaction};
use crate::error::{Result, SqlError};
use crate::schema::Oid;
use crate::value::{Datum, Type};

/// The values of some columns, by name. The others get [`VirtualTable::default_value`].
type Row = Vec<(&'static str, Datum)>;

/// Adds a row of a table that has one for each column of each relation, and is thus many times larger than the catalog.
fn push_charged(rows: &mut Vec<Row>, row: Row, memory: &mut Reservation, env: &Environment) -> Result<()> {
    let bytes = row.iter().map(|(_, value)| size_of::<&str>() + value.size_bytes()).sum();
    memory.grow(bytes)?;
    rows.push(row);
    env.add_work(bytes)
}

/// A table of `pg_catalog` or `information_schema`.
pub(crate) struct VirtualTable {
    pub(crate) id: Oid,
    pub(crate) schema: Oid,
    pub(crate) name: &'static str,
    pub(crate) columns: &'static [(&'static str, Type)],
    source: fn(&Environment) -> Result<Vec<Row>>,
}

impl VirtualTable {
    pub(crate) fn by_id(id: Oid) -> Option<&'static Self> {
        tables::all().find(|table| table.id == id)
    }

    pub(crate) fn by_name(schema: Oid, name: &str) -> Option<&'static Self> {
        tables::all().find(|table| table.schema == schema && table.name == name)
    }

    /// Returns all rows, with one value for each column.
    pub(crate) async fn read(&self, env: &Environment, txn: &Transaction) -> Result<Vec<Vec<Datum>>> {
        if self.name.starts_with("pg_stat_progress_") {
            env.session.fetch_progress().await;
        }
        let mut rows = self.rows(env)?;
        if self.name == "pg_sequences" {
            let position = self.position("last_value")?;
            for (row, value) in rows.iter_mut().zip(relations::last_values(env, txn).await?) {
                row[position] = value;
            }
        }
        Ok(rows)
    }

    /// Computes all rows from the descriptors and the session.
    fn rows(&self, env: &Environment) -> Result<Vec<Vec<Datum>>> {
        let defaults: Vec<_> = self.columns.iter().map(|(_, ty)| self.default_value(*ty)).collect();
        let complete = |row: Row| {
            let mut values = defaults.clone();
            for (name, value) in row {
                values[self.position(name)?] = value;
            }
            Ok(values)
        };
        (self.source)(env)?.into_iter().map(complete).collect()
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
