//! Finds the relations whose rows in a virtual table can have a given value in a key column.
//!
//! The result may include relations that do not match, because the plan still evaluates the condition on each row.

use std::collections::BTreeSet;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::definitions::PG_NAMESPACE;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::Oid;
use flotilla_sql_types::value::{Datum, Type};

use super::dependencies::{subjects_depending_on, subjects_of_dependent};
use super::information_schema::table_of_not_null;
use super::objects::Class;
use super::types::{TypeEntry, all_types, related_types};
use super::{VirtualTable, tables};

/// The work that a lookup in one schema is charged (`Environment::add_work`).
const LOOKUP_STEPS: usize = 1 << 10;

/// A column of a virtual table by whose value the rows can be found.
pub struct Key {
    pub column: &'static str,
    pub(super) lookup: Lookup,
    /// For a name, the columns that have the name or the OID of its schema.
    pub(crate) schema_columns: &'static [&'static str],
}

/// How the value of a key column identifies the relation that a row describes. "It" below is that relation.
#[derive(Clone, Copy)]
pub(super) enum Lookup {
    /// The value is its OID.
    Id,
    /// The value is the OID of an object with a comment: the relation, or a schema, which counts as `pg_namespace`.
    Commented,
    /// Like `Id`, in a table that also has the constraints of domains, which have 0.
    Constrained,
    /// The row describes a constraint of the domain with this OID. Other constraints have 0.
    Domain,
    /// It has the index or the constraint with this OID.
    Part,
    /// It has a foreign key to the table with this OID. Other constraints have 0.
    Referenced,
    /// It has the index with this OID or name, or a foreign key to it. Other constraints have 0 or NULL.
    UsedIndex,
    /// It is, or has as a part, the object with this OID.
    Dependent,
    /// It or one of its parts depends on the object with this OID.
    DependedOn,
    /// The value is its name.
    Name,
    /// It is the table of this name, or has a foreign key to that.
    ReferencedName,
    /// It has the index of this name.
    IndexName,
    /// It has a constraint of this name.
    ConstraintName,
    /// The row describes the type with this OID.
    Type,
    /// The row describes the type of this name.
    TypeName,
    /// The row describes the array type, the element type or the row type of the object with this OID. Others have 0.
    RelatedType,
}

/// A value that all rows about one relation share, and that is known without building them.
#[derive(Clone, Copy)]
pub enum RelationProperty {
    Id,
    Name,
    SchemaId,
    SchemaName,
}

impl RelationProperty {
    /// Returns NULL if the current database has no such relation.
    pub fn of(self, relation: Oid, env: &Environment) -> Datum {
        let Some(class) = Class::by_id(relation, env) else {
            // See `Lookup::Constrained`.
            let is_type = matches!(self, Self::Id) && env.snapshot.user_type(relation).is_some();
            return if is_type { Oid::NONE.into() } else { Datum::Null };
        };
        match self {
            Self::Id => relation.into(),
            Self::Name => class.name().into(),
            Self::SchemaId => env.snapshot.listed_oid(class.schema()).into(),
            Self::SchemaName => env.schema_name(class.schema()).into(),
        }
    }
}

impl VirtualTable {
    /// Returns the property that the column at `position` shows, if any.
    pub fn property_at(&self, position: usize) -> Option<RelationProperty> {
        let (column, ty) = *self.columns.get(position)?;
        self.keys().iter().find_map(|key| match key.lookup {
            Lookup::Id | Lookup::Constrained if key.column == column => Some(RelationProperty::Id),
            Lookup::Name if key.column == column => Some(RelationProperty::Name),
            Lookup::Name if key.schema_columns.contains(&column) => {
                Some(if ty == Type::OID { RelationProperty::SchemaId } else { RelationProperty::SchemaName })
            }
            _ => None,
        })
    }
}

/// Returns the OIDs of all relations, enums and domains of the current database, and then those of the virtual tables.
pub(super) fn all_relations(env: &Environment) -> Vec<Oid> {
    let stored = env.snapshot.children(env.database).flat_map(|schema| env.snapshot.children(schema));
    stored.chain(tables::all().map(|table| table.id)).collect()
}

/// The text with which all names that match a pattern start.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct NamePrefix {
    pub(super) text: String,
    /// Whether no longer name matches.
    pub(super) is_whole: bool,
}

impl NamePrefix {
    pub fn of_like(pattern: &str) -> Self {
        let (mut text, mut characters) = (String::new(), pattern.chars());
        while let Some(character) = characters.next() {
            match character {
                '%' | '_' => return Self { text, is_whole: false },
                '\\' => text.extend(characters.next()),
                _ => text.push(character),
            }
        }
        Self { text, is_whole: true }
    }

    /// Understands the regular expressions `^text...` and, as psql writes them, `^(text...)$`.
    pub fn of_regex(pattern: &str) -> Self {
        let Some(rest) = pattern.strip_prefix('^').filter(|rest| !rest.contains('|')) else { return Self::default() };
        let group = rest.strip_prefix('(').and_then(|rest| rest.strip_suffix(")$"));
        let anchored = group.filter(|group| !group.contains(['(', ')'])).or(rest.strip_suffix('$'));
        let body = anchored.unwrap_or(rest);
        let end = body.find(|it: char| !it.is_alphanumeric() && !"_- ".contains(it)).unwrap_or(body.len());
        let mut text = body[..end].to_owned();
        // A quantifier makes the last character optional, even after a comment in parentheses.
        if body[end..].starts_with(['*', '?', '{', '(']) {
            text.pop();
        }
        Self { text, is_whole: anchored.is_some() && end == body.len() }
    }
}

impl Key {
    /// Returns the OIDs of the relations whose rows can have one of `values`, and `schema` in a schema column. Some may
    /// not exist, or belong to another database.
    pub fn relations(&self, values: &[Datum], schema: Option<&Datum>, env: &Environment) -> Result<Vec<Oid>> {
        let schemas = self.schemas(schema, env)?;
        let mut found = BTreeSet::new();
        for value in values {
            env.add_work(LOOKUP_STEPS * schemas.len().max(1))?;
            match value {
                Datum::Null => {}
                Datum::Int(0)
                    if matches!(
                        self.lookup,
                        Lookup::Referenced | Lookup::UsedIndex | Lookup::Constrained | Lookup::Domain
                    ) =>
                {
                    return Ok(all_relations(env));
                }
                Datum::Int(0) if matches!(self.lookup, Lookup::RelatedType) => return Ok(all_types(env)),
                Datum::Int(id) => found.extend(u32::try_from(*id).into_iter().flat_map(|id| self.by_id(Oid(id), env))),
                name => {
                    let name = name.as_str()?;
                    found.extend(schemas.iter().flat_map(|schema| self.by_name(*schema, name, env)));
                }
            }
        }
        Ok(found.into_iter().collect())
    }

    /// Like [`Self::relations`], for the names that start with `prefix`. The result may have duplicates.
    pub fn relations_with(&self, prefix: &NamePrefix, schema: Option<&Datum>, env: &Environment) -> Result<Vec<Oid>> {
        if prefix.is_whole {
            return self.relations(&[Datum::from(prefix.text.as_str())], schema, env);
        }
        if matches!(self.lookup, Lookup::ConstraintName) {
            return Ok(all_relations(env));
        }
        if matches!(self.lookup, Lookup::TypeName) {
            return Ok(all_types(env));
        }
        let (schemas, text) = (self.schemas(schema, env)?, prefix.text.as_str());
        let stored = schemas.iter().flat_map(|schema| env.snapshot.children_with_prefix(*schema, text));
        let built_in = tables::all().filter(|table| table.name.starts_with(text) && schemas.contains(&table.schema));
        let named = stored.chain(built_in.map(|table| table.id));
        let found: Vec<Oid> = named.flat_map(|id| self.by_id(id, env)).collect();
        env.add_work(LOOKUP_STEPS * schemas.len() + found.len())?;
        Ok(found)
    }

    /// Returns the schemas in which to look for a name, given the value of a schema column.
    fn schemas(&self, schema: Option<&Datum>, env: &Environment) -> Result<Vec<Oid>> {
        Ok(match schema {
            _ if self.schema_columns.is_empty() => Vec::new(),
            None => env.snapshot.children(env.database).chain([Oid::PG_CATALOG, Oid::INFORMATION_SCHEMA]).collect(),
            Some(Datum::Null) => Vec::new(),
            Some(Datum::Int(id)) => {
                u32::try_from(*id).map(|id| env.snapshot.id_of_listed(env.database, Oid(id))).into_iter().collect()
            }
            Some(name) => env.schema_id(name.as_str()?).into_iter().collect(),
        })
    }

    /// Returns the relations for `id`, which is the value of the key or, for a name, the OID that it resolves to.
    fn by_id(&self, id: Oid, env: &Environment) -> Vec<Oid> {
        let snapshot = &env.snapshot;
        let table_of_part = || snapshot.table_of_part(id).map(|table| table.header.id).into_iter();
        let domain_of_part = snapshot.domain_of_constraint(id).map(|domain| domain.header.id);
        let referencing = |table| snapshot.foreign_keys_to(table).map(|(child, _)| child.header.id);
        match self.lookup {
            Lookup::Commented | Lookup::Part if domain_of_part.is_some() => domain_of_part.into_iter().collect(),
            Lookup::Commented if snapshot.user_type(id).is_some() => vec![id],
            Lookup::Constrained | Lookup::Domain => vec![id],
            Lookup::Commented if env.relation(id).is_none() && snapshot.table_of_part(id).is_some() => {
                table_of_part().collect()
            }
            Lookup::Commented if env.relation(id).is_none() => vec![PG_NAMESPACE],
            Lookup::Id
            | Lookup::Commented
            | Lookup::Name
            | Lookup::ConstraintName
            | Lookup::Type
            | Lookup::TypeName => vec![id],
            Lookup::RelatedType => related_types(id, env),
            Lookup::Part | Lookup::IndexName => table_of_part().collect(),
            Lookup::Referenced => referencing(id).collect(),
            Lookup::ReferencedName => referencing(id).chain([id]).collect(),
            Lookup::UsedIndex => table_of_part().flat_map(|table| referencing(table).chain([table])).collect(),
            Lookup::Dependent => subjects_of_dependent(id, env),
            Lookup::DependedOn => subjects_depending_on(snapshot.id_of_listed(env.database, id), env),
        }
    }

    fn by_name(&self, schema: Oid, name: &str, env: &Environment) -> Vec<Oid> {
        if matches!(self.lookup, Lookup::ConstraintName) {
            let tables = env.snapshot.objects_with_constraint(schema, name).into_iter();
            return tables.chain(table_of_not_null(name)).collect();
        }
        if matches!(self.lookup, Lookup::TypeName) {
            return TypeEntry::by_name(schema, name, env).map(TypeEntry::id).into_iter().collect();
        }
        let id = VirtualTable::by_name(schema, name).map(|table| table.id);
        id.or_else(|| env.snapshot.lookup(schema, name)).map(|id| self.by_id(id, env)).unwrap_or_default()
    }
}
