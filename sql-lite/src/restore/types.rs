//! Decides which enums and domains a table uses that is restored without its database.
//!
//! The table takes the cluster's type if that gives its rows the same meaning, so that it can be compared with other
//! tables and copied into them. Any other type is restored too, under a new name if its own is in use.

use std::collections::BTreeMap;

use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{Check, Descriptor, Label, Oid, Snapshot, TypeDefinition, UserType, quote_identifier};
use flotilla_sql_types::value::{NAME_BYTES_MAX, truncate};

use super::ids::replace_ids;
use super::name::FullName;

/// The types of a table in the backup, and what becomes of them.
pub(super) struct TableTypes {
    /// The schema in the cluster for each type, by its id in the backup.
    schemas: BTreeMap<Oid, Oid>,
    /// The cluster's type for each one that is not restored, and its extension for each one of the backup.
    pub(super) reused: BTreeMap<Oid, Oid>,
}

impl TableTypes {
    /// Looks for the types among `descriptors`, which have their ids from the backup, in the database of `destination`.
    /// `schema_names` has the schema of each. In the cluster's own backup, equal ids mean the same object.
    pub(super) fn new(
        descriptors: &[Descriptor],
        schema_names: &BTreeMap<Oid, String>,
        extensions: &BTreeMap<Oid, Oid>,
        destination: &FullName,
        is_own_backup: bool,
        cluster: &Snapshot,
    ) -> Result<Self> {
        let table_schema = super::target::schema_for(cluster, destination)?;
        let database = cluster.database_of(table_schema).map_or(Oid::NONE, |database| database.header.id);
        let schema = |name: &str| cluster.lookup(database, name).unwrap_or(table_schema);
        let schemas: BTreeMap<Oid, Oid> = schema_names.iter().map(|(id, name)| (*id, schema(name))).collect();
        let mut pairs: Vec<(&Descriptor, &UserType)> = Vec::new();
        for descriptor in descriptors {
            let header = descriptor.header();
            let Some(schema) = schemas.get(&header.id) else { continue };
            let is_in_database = cluster.database_of(header.id).is_some_and(|found| found.header.id == database);
            let same = cluster.user_type(header.id).filter(|_| is_own_backup && is_in_database);
            pairs.extend(same.or(cluster.lookup_type(*schema, &header.name)).map(|found| (descriptor, &**found)));
        }
        // A domain cannot be reused without the types that it refers to.
        loop {
            let mut reused = extensions.clone();
            reused.extend(pairs.iter().map(|(old, new)| (old.header().id, new.header.id)));
            pairs.retain(|(old, new)| can_replace(old, new, &reused, is_own_backup));
            if pairs.len() + extensions.len() == reused.len() {
                return Ok(Self { schemas, reused });
            }
        }
    }

    /// Removes the types that are reused from `descriptors`, which still have their ids from the backup, and gives the
    /// others unused names. Returns the schema of each of those, in their order.
    pub(super) fn choose_names(
        &self,
        descriptors: &mut Vec<Descriptor>,
        table_names: &[&str],
        cluster: &Snapshot,
        notes: &mut Vec<String>,
    ) -> Vec<Oid> {
        descriptors.retain(|descriptor| !self.reused.contains_key(&descriptor.header().id));
        let mut chosen: Vec<(Oid, String)> = Vec::new();
        for header in descriptors.iter_mut().map(Descriptor::header_mut) {
            let Some(&schema) = self.schemas.get(&header.id) else { continue };
            let is_taken = |name: &str| {
                table_names.contains(&name)
                    || cluster.lookup_type(schema, name).is_some()
                    || cluster.has_row_type(schema, name)
                    || chosen.iter().any(|(other_schema, other)| *other_schema == schema && other == name)
            };
            let (mut name, mut attempt) = (header.name.clone(), 0);
            while is_taken(&name) {
                attempt += 1;
                let suffix = format!("_restored{attempt}");
                name = format!("{}{suffix}", truncate(&header.name, NAME_BYTES_MAX - suffix.len()));
            }
            let (old, new) = (quote_identifier(&header.name), quote_identifier(&name));
            notes.push(match attempt {
                0 => format!("type {old} was restored with the table, because it did not exist"),
                _ => format!("type {old} was restored as {new} because its name is in use for another definition"),
            });
            header.name.clone_from(&name);
            chosen.push((schema, name));
        }
        chosen.into_iter().map(|(schema, _)| schema).collect()
    }
}

/// Returns whether each value of the type `old` in the backup is a valid value of `new` with the same meaning.
fn can_replace(old: &Descriptor, new: &UserType, reused: &BTreeMap<Oid, Oid>, is_own_backup: bool) -> bool {
    let is_same_type = is_own_backup && old.header().id == new.header.id;
    let mut old = old.clone();
    replace_ids(&mut old, &mut |id| match reused.get(&id) {
        Some(new) => *new,
        None if id < Oid::FIRST_USER => id,
        None => Oid::NONE,
    });
    let Descriptor::Type(old) = old else { return false };
    match (&old.definition, &new.definition) {
        (TypeDefinition::Enum(old), TypeDefinition::Enum(new)) => old.iter().all(|label| {
            let found = new.binary_search_by(|other: &Label| other.key.cmp(&label.key));
            found.is_ok_and(|position| is_same_type || new[position].name == label.name)
        }),
        (TypeDefinition::Domain(old), TypeDefinition::Domain(new)) => {
            let holds = |check: &Check| old.checks.iter().any(|known| known.validated && known.expr == check.expr);
            old.base == new.base
                && (old.not_null || !new.not_null)
                && new.checks.iter().filter(|check| check.validated).all(holds)
        }
        _ => false,
    }
}
