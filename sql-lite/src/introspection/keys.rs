//! Finds the relations whose rows in a virtual table can have a given value in a key column.
//!
//! The result may have further relations, because the condition on the column remains in the plan.

use std::collections::BTreeSet;

use super::information_schema::table_of_not_null;
use super::{VirtualTable, tables};
use crate::context::Environment;
use crate::error::Result;
use crate::functions::definitions::PG_NAMESPACE;
use crate::schema::Oid;
use crate::value::Datum;

/// The work of a lookup in one schema.
const LOOKUP_STEPS: usize = 1 << 10;

/// A column of a virtual table by whose value the rows can be found.
pub(crate) struct Key {
    pub(crate) column: &'static str,
    pub(super) lookup: Lookup,
    /// For a name, the columns that have the name or the OID of its schema.
    pub(crate) schema_columns: &'static [&'static str],
}

/// What the value of a key says about the relation that a row is about.
#[derive(Clone, Copy)]
pub(super) enum Lookup {
    /// The value is its OID.
    Id,
    /// The value is its OID, or that of a schema if it is `pg_namespace`.
    Commented,
    /// It has the index or the constraint with this OID.
    Part,
    /// It has a foreign key to the table with this OID. Other constraints have 0.
    Referenced,
    /// It has the index with this OID, or a foreign key to it. Other constraints have 0.
    UsedIndex,
    /// It is a sequence of the table with this OID.
    SequenceOwner,
    /// The value is its name.
    Name,
    /// It is the table of this name, or has a foreign key to that.
    ReferencedName,
    /// It has the index of this name.
    IndexName,
    /// It has a constraint of this name.
    ConstraintName,
}

/// Returns the OIDs of all relations of the current database, and then those of the virtual tables.
pub(crate) fn all_relations(env: &Environment) -> Vec<Oid> {
    let stored = env.snapshot.children(env.database).flat_map(|schema| env.snapshot.children(schema));
    stored.chain(tables::all().map(|table| table.id)).collect()
}

/// Returns the only text that the regular expression `pattern` matches, if it has the form `^name$` or `^(name)$`, as
/// in the queries of psql.
pub(crate) fn matched_name(pattern: &str) -> Option<&str> {
    let inner = pattern.strip_prefix('^')?.strip_suffix('$')?;
    let name = inner.strip_prefix('(').and_then(|rest| rest.strip_suffix(')')).unwrap_or(inner);
    name.chars().all(|character| character.is_alphanumeric() || "_- ".contains(character)).then_some(name)
}

impl Key {
    /// Returns the OIDs of the relations whose rows can have one of `values`, and `schema` in a schema column. Some may
    /// not exist, or belong to another database.
    pub(crate) fn relations(&self, values: &[Datum], schema: Option<&Datum>, env: &Environment) -> Result<Vec<Oid>> {
        let schemas: Vec<Oid> = match schema {
            _ if self.schema_columns.is_empty() => Vec::new(),
            None => env.snapshot.children(env.database).chain([Oid::PG_CATALOG, Oid::INFORMATION_SCHEMA]).collect(),
            Some(Datum::Null) => Vec::new(),
            Some(Datum::Int(id)) => u32::try_from(*id).map(Oid).into_iter().collect(),
            Some(name) => env.schema_id(name.as_str()?).into_iter().collect(),
        };
        let mut found = BTreeSet::new();
        for value in values {
            env.add_work(LOOKUP_STEPS * schemas.len().max(1))?;
            match value {
                Datum::Null => {}
                Datum::Int(0) if matches!(self.lookup, Lookup::Referenced | Lookup::UsedIndex) => {
                    return Ok(all_relations(env));
                }
                Datum::Int(id) => found.extend(u32::try_from(*id).into_iter().flat_map(|id| self.by_id(Oid(id), env))),
                name => {
                    let name = name.as_str()?;
                    found.extend(schemas.iter().flat_map(|schema| self.by_name(*schema, name, env)));
                }
            }
        }
        Ok(found.into_iter().collect())
    }

    /// `id` is the value of the key, or the relation that it names.
    fn by_id(&self, id: Oid, env: &Environment) -> Vec<Oid> {
        let snapshot = &env.snapshot;
        let table_of_part = || snapshot.table_of_part(id).map(|table| table.header.id).into_iter();
        let referencing = |table| snapshot.foreign_keys_to(table).map(|(child, _)| child.header.id);
        match self.lookup {
            Lookup::Commented if env.relation(id).is_none() => vec![PG_NAMESPACE],
            Lookup::Id | Lookup::Commented | Lookup::Name | Lookup::ConstraintName => vec![id],
            Lookup::Part | Lookup::IndexName => table_of_part().collect(),
            Lookup::Referenced => referencing(id).collect(),
            Lookup::ReferencedName => referencing(id).chain([id]).collect(),
            Lookup::UsedIndex => table_of_part().flat_map(|table| referencing(table).chain([table])).collect(),
            Lookup::SequenceOwner => snapshot.dependents(id).map(|dependent| dependent.header().id).collect(),
        }
    }

    fn by_name(&self, schema: Oid, name: &str, env: &Environment) -> Vec<Oid> {
        if matches!(self.lookup, Lookup::ConstraintName) {
            let tables = env.snapshot.tables_with_constraint(schema, name).into_iter().map(|table| table.header.id);
            return tables.chain(table_of_not_null(name)).collect();
        }
        let id = VirtualTable::by_name(schema, name).map(|table| table.id);
        id.or_else(|| env.snapshot.lookup(schema, name)).map(|id| self.by_id(id, env)).unwrap_or_default()
    }
}
