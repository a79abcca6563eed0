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
        vec![$((stringify!($column), flotilla_sql_types::value::Datum::from($value)),)*]
    };
}

mod activity;
mod built_in;
mod cluster;
mod dependencies;
mod extensions;
mod information_schema;
mod keys;
mod names;
mod objects;
mod oid_aliases;
mod relations;
mod replication;
mod roles;
mod statistics;
mod tables;
#[cfg(test)]
mod tests;
mod type_names;
mod types;
mod user_types;

use flotilla_sql_functions::context::{CatalogRow, Environment};
use flotilla_sql_functions::functions::definitions::FIRST_SYSTEM_VIEW;
use flotilla_sql_functions::functions::may_read_catalog;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Descriptor, Oid, Relation};
use flotilla_sql_types::value::{Datum, FormatContext, Type, reserve_items};

pub use self::built_in::operator_class;
pub(crate) use self::keys::Key;
pub use self::keys::{NamePrefix, RelationProperty};
pub use self::names::{check_collation, find_relation, resolve_relation, resolve_type};
pub(crate) use self::names::{relation_of_row_type, resolve_absent_type, resolve_user_type};
use self::objects::Class;
pub(crate) use self::oid_aliases::split_signature;
pub use self::oid_aliases::{object_name, object_oid};
pub use self::type_names::NamedType;
pub(crate) use self::type_names::type_name_by_oid;

/// The values of some columns, by name. The others get [`VirtualTable::default_value`].
type Row = CatalogRow;

/// The columns that every table has in PostgreSQL, and that `*` leaves out. Their numbers are -1, -2 and so on.
const SYSTEM_COLUMNS: &[(&str, Type)] = &[
    ("ctid", Type::TID),
    ("xmin", Type::XID),
    ("cmin", Type::CID),
    ("xmax", Type::XID),
    ("cmax", Type::CID),
    ("tableoid", Type::OID),
];

/// Returns the value of `column`, or NULL if `row` has none. As when a row is completed, the last one counts.
fn value_of(row: &Row, column: &str) -> Datum {
    row.iter().rev().find(|(name, _)| *name == column).map_or(Datum::Null, |(_, value)| value.clone())
}

/// Appends `row`, and reserves the memory for building another like it. Rows repeat names, so they can be hundreds of
/// times as large as their descriptors. Every list whose length a user can influence must be built with this.
fn push_row(rows: &mut Vec<Row>, row: Row, env: &Environment) -> Result<()> {
    let bytes: usize = row.iter().map(|(_, value)| size_of::<&str>() + value.size_bytes()).sum();
    reserve_items(rows, 1, env)?;
    env.reserve_temporary(bytes).map(|()| rows.push(row))
}

fn extend_rows(rows: &mut Vec<Row>, added: impl IntoIterator<Item = Row>, env: &Environment) -> Result<()> {
    added.into_iter().try_for_each(|row| push_row(rows, row, env))
}

fn collect_rows(all: impl Iterator<Item = Row>, env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    extend_rows(&mut rows, all, env).map(|()| rows)
}

/// Implements `SessionState::catalog_rows`.
pub fn catalog_rows(name: &str, relations: &[Oid], env: &Environment) -> Result<Vec<CatalogRow>> {
    let table = VirtualTable::by_name(Oid::PG_CATALOG, name);
    let table = table.ok_or_else(|| SqlError::internal(format!("there is no virtual table {name}")))?;
    let named = |values: Vec<Datum>| table.columns.iter().map(|(column, _)| *column).zip(values).collect();
    collect_rows(table.rows(relations, env)?.into_iter().map(named), env)
}

/// How the rows of a virtual table are computed.
enum Source {
    /// All at once. Their number does not depend on that of the relations.
    Whole(fn(&Environment) -> Result<Vec<Row>>),
    /// For a few relations at a time, which the keys can find.
    ByRelation(fn(&[Class<'_>], &Environment) -> Result<Vec<Row>>, &'static [Key]),
    /// Likewise, for types. Where this module and the scan speak of relations, they then mean types.
    ByType(fn(&[Oid], &Environment) -> Result<Vec<Row>>, &'static [Key]),
    /// Likewise, for relations, enums and domains.
    ByObject(fn(&[Oid], &Environment) -> Result<Vec<Row>>, &'static [Key]),
}

/// A table of `pg_catalog` or `information_schema`.
pub struct VirtualTable {
    pub(crate) id: Oid,
    pub(crate) schema: Oid,
    pub name: &'static str,
    pub columns: &'static [(&'static str, Type)],
    source: Source,
}

impl VirtualTable {
    /// Returns the system columns, which follow `columns` in a scan. A view has none.
    pub(crate) const fn system_columns(&self) -> &'static [(&'static str, Type)] {
        if self.is_view() { &[] } else { SYSTEM_COLUMNS }
    }

    /// Returns the OIDs that a scan without a key passes to [`Self::read`].
    pub fn all_subjects(&self, env: &Environment) -> Vec<Oid> {
        if matches!(self.source, Source::ByType(..)) { types::all_types(env) } else { keys::all_relations(env) }
    }

    /// Returns the keys, best first. Exactly the tables whose rows are about relations have some.
    pub const fn keys(&self) -> &'static [Key] {
        match self.source {
            Source::Whole(_) => &[],
            Source::ByRelation(_, keys) | Source::ByType(_, keys) | Source::ByObject(_, keys) => keys,
        }
    }

    /// Returns the number of relations to pass to [`Self::read`] at a time. One can have thousands of rows, but the
    /// reads of sequences should share their round trips.
    pub fn batch_size(&self) -> usize {
        if self.name == "pg_sequences" { 256 } else { 1 }
    }

    /// Returns the rows about `relations`, or all rows if the table has no keys. Each has one value for each column,
    /// including the system columns. Fails with SQLSTATE 42501 if the table is only for administrators. The
    /// executor adds the `last_value` of `pg_sequences`.
    pub fn read(&self, relations: &[Oid], env: &Environment) -> Result<Vec<Vec<Datum>>> {
        if !may_read_catalog(&env.user, self.id, env) {
            let kind = if self.is_view() { "view" } else { "table" };
            return Err(error!(INSUFFICIENT_PRIVILEGE, "permission denied for {kind} {}", self.name));
        }
        let mut rows = self.rows(relations, env)?;
        if !self.is_view() {
            self.add_system_columns(&mut rows, relations.first().copied(), env);
        }
        Ok(rows)
    }

    /// Appends the values of [`SYSTEM_COLUMNS`] to rows about the object `subject`, or to all rows of the table.
    ///
    /// Tools compare `xmin` to find the objects that have changed, so it is the version of the descriptor.
    fn add_system_columns(&self, rows: &mut [Vec<Datum>], subject: Option<Oid>, env: &Environment) {
        let header_of = |id| env.relation(id).map(Relation::header).or(env.snapshot.get(id).map(Descriptor::header));
        let header = subject.and_then(header_of);
        let version = header.map_or(0, |header| header.version as u32).wrapping_add(1);
        for (number, row) in (1..).zip(rows) {
            let position = (i64::from(subject.map_or(0, |id| id.0)) << 16) + number;
            row.extend([position.into(), version.into(), 0.into(), 0.into(), 0.into(), self.id.into()]);
        }
    }

    /// Computes the rows from the descriptors and the session.
    fn rows(&self, relations: &[Oid], env: &Environment) -> Result<Vec<Vec<Datum>>> {
        let rows = match self.source {
            Source::Whole(rows) => rows(env)?,
            Source::ByRelation(rows, _) => rows(&Class::all_of(relations, env), env)?,
            Source::ByType(rows, _) | Source::ByObject(rows, _) => rows(relations, env)?,
        };
        let defaults: Vec<_> = self.columns.iter().map(|(_, ty)| self.default_value(*ty)).collect();
        let of_schemas: Vec<_> = (0..self.columns.len()).filter(|at| self.can_identify_schema(*at)).collect();
        let width = self.columns.len() + self.system_columns().len();
        let complete = |row: Row| {
            env.reserve_temporary(width * size_of::<Datum>())?;
            let mut values: Vec<Datum> = Vec::with_capacity(width);
            values.extend_from_slice(&defaults);
            for (name, value) in row {
                values[self.position(name)?] = value;
            }
            for position in &of_schemas {
                if let Datum::Int(id) = values[*position] {
                    values[*position] = env.snapshot.listed_oid(Oid(id as u32)).into();
                }
            }
            Ok(values)
        };
        rows.into_iter().map(complete).collect()
    }

    /// Returns whether the column at `position` can have the OID of a schema.
    fn can_identify_schema(&self, position: usize) -> bool {
        let (column, ty) = self.columns[position];
        let is_address = matches!(
            (self.name, column),
            ("pg_namespace", "oid")
                | ("pg_description", "objoid")
                | ("pg_depend", "refobjid")
                | ("pg_shdepend", "objid")
        );
        ty == Type::OID && (is_address || column.ends_with("namespace"))
    }

    pub fn position(&self, name: &str) -> Result<usize> {
        let position = self.columns.iter().position(|(column, _)| *column == name);
        position.ok_or_else(|| SqlError::internal(format!("{} has no column {name}", self.name)))
    }

    /// Returns whether this is a view in PostgreSQL, where views have higher OIDs than the system catalogs. The
    /// exceptions are the tables `sql_*` of `information_schema`.
    const fn is_view(&self) -> bool {
        self.id.0 >= FIRST_SYSTEM_VIEW.0 && !matches!(self.name.as_bytes(), [b's', b'q', b'l', b'_', ..])
    }

    /// Returns the value of a column that does not apply. The fixed-size columns of system catalogs are never NULL.
    fn default_value(&self, ty: Type) -> Datum {
        match ty {
            Type::BOOL => false.into(),
            _ if self.is_view() || self.schema != Oid::PG_CATALOG => Datum::Null,
            Type::INT2 | Type::INT4 | Type::OID | Type::REGPROC | Type::XID => 0.into(),
            Type::FLOAT4 => 0.0.into(),
            Type::CHAR => "".into(),
            _ => Datum::Null,
        }
    }
}
