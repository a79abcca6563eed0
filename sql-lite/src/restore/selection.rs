//! Chooses the descriptors to restore, and removes the parts that would be wrong afterwards.
//!
//! The selected descriptors refer only to each other and to built-in objects. A reference to anything else is removed
//! and not resolved again: in the cluster, the same OID or name may belong to another object, or to other rows.
//!
//! The selection depends only on the backup and the request. Every owner of a restore job derives the same ids from it,
//! so a change in what is selected needs a new cluster version.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_backup::{SqlScope, SqlSource, TableName};
use flotilla_sql_exec::catalog::keys;
use flotilla_sql_functions::functions::definitions::foreign_key_clause;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{
    ColumnDefault, Descriptor, IndexState, Oid, Snapshot, StoredExpr, Table, TypeDefinition, UserType, quote_identifier,
};
use flotilla_sql_types::value::{BaseType, DefaultFormat};
use flotilla_types::Row;

use super::localities;
use super::name::{FullName, parse_database};
use super::requirements::Requirements;

/// Maximum number of tables that the error for an unknown table lists.
const LISTED_TABLES_MAX: usize = 10;

/// The objects of one restore, with the ids and names that they have in the backup.
#[derive(Default)]
pub(super) struct Selection {
    /// Whole databases; or each table followed by the sequences that it owns, and then the types that they use.
    pub(super) descriptors: Vec<Descriptor>,
    /// The tables that are restored without their database, in the order of `descriptors`.
    pub(super) tables: Vec<SelectedTable>,
    /// The name of the schema of each type that those tables use.
    pub(super) type_schemas: BTreeMap<Oid, String>,
    pub(super) notes: Vec<String>,
}

/// A table that is restored without its database.
pub(super) struct SelectedTable {
    pub(super) destination: FullName,
    /// The number of its descriptors, including those of its sequences.
    pub(super) descriptors: usize,
    /// Whether its rows were confined to their regions.
    pub(super) was_confined: bool,
    pub(super) requirements: Requirements,
}

impl Selection {
    /// Selects the objects. Fails if the catalog cannot be decoded, or a name is invalid or unknown.
    pub(super) fn new(source: &SqlSource) -> Result<Self> {
        let backup = decode_catalog(&source.catalog)?;
        let mut selection = match &source.scope {
            SqlScope::Tables(tables) => Self::of_tables(&backup, tables)?,
            SqlScope::Database { name, new_name } => {
                Self::of_database(&backup, name, new_name.as_ref().unwrap_or(name))?
            }
            SqlScope::Cluster | SqlScope::Standby { .. } => {
                Self { descriptors: backup.descriptors().cloned().collect(), ..Self::default() }
            }
        };
        selection.prune(&backup, matches!(source.scope, SqlScope::Standby { .. }))?;
        if source.without_localities {
            localities::remove(&mut selection.descriptors, &mut selection.notes);
        }
        Ok(selection)
    }

    /// Selects a database, which comes first and has its new name.
    fn of_database(backup: &Snapshot, name: &str, new_name: &str) -> Result<Self> {
        let name = parse_database(name)?;
        let Some(mut database) = backup.lookup(Oid::NONE, &name).and_then(|id| backup.get(id)).cloned() else {
            let others: Vec<_> =
                backup.children(Oid::NONE).take(LISTED_TABLES_MAX).map(|id| backup.qualified_name(id)).collect();
            return Err(error!(
                INVALID_CATALOG_NAME,
                "the backup has no database {} at the restore time (it has {}); if the database was dropped or \
                 renamed, use --as-of with an earlier time",
                quote_identifier(&name),
                others.join(", ")
            ));
        };
        let id = database.header().id;
        database.header_mut().name = parse_database(new_name)?;
        let is_inside = |descriptor: &&Descriptor| {
            let container =
                if let Descriptor::Defaults(row) = descriptor { row.scope } else { descriptor.header().parent };
            backup.database_of(container).is_some_and(|found| found.header.id == id)
        };
        let descriptors = [database].into_iter().chain(backup.descriptors().filter(is_inside).cloned()).collect();
        Ok(Self { descriptors, ..Self::default() })
    }

    fn of_tables(backup: &Snapshot, requests: &[TableName]) -> Result<Self> {
        let (mut selection, mut types, mut ids, mut databases) =
            (Self::default(), BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for request in requests {
            let name = FullName::parse(&request.name, None)?;
            let destination = FullName::parse(request.new_name.as_ref().unwrap_or(&request.name), Some(&name))?;
            let table =
                name.find(backup).and_then(|id| backup.table(id)).ok_or_else(|| unknown_table(backup, &name))?;
            databases.insert((name.database.clone(), destination.database.clone()));
            if !ids.insert(table.header.id) || databases.len() > 1 {
                let advice = "name each table once, and restore from one database into one database";
                return Err(error!(INVALID_NAME, "cannot restore table {name} together with the others: {advice}"));
            }
            let is_owned = |descriptor: &&Descriptor| match descriptor {
                Descriptor::Sequence(sequence) => sequence.owned_by.is_some_and(|owner| owner.table == table.header.id),
                _ => false,
            };
            let mut own = vec![Descriptor::Table(Arc::clone(table))];
            own.extend(backup.descriptors().filter(is_owned).cloned());
            let (descriptors, used) = (own.len(), backup.types_used_by(&own[0]));
            selection.descriptors.extend_from_slice(&own);
            own.extend(used.iter().filter_map(|id| backup.get(*id)).cloned());
            types.extend(used);
            let was_confined = localities::is_confined(backup, table.header.id);
            let requirements = Requirements::new(table, &own, backup);
            selection.tables.push(SelectedTable { destination, descriptors, was_confined, requirements });
        }
        for used in types.into_iter().filter_map(|id| backup.get(id)) {
            let schema = backup.get(used.header().parent).map(|schema| schema.header().name.clone());
            selection.type_schemas.insert(used.header().id, schema.unwrap_or_default());
            selection.descriptors.push(used.clone());
        }
        // The schema is not restored. `target` finds one by its name.
        selection.descriptors.iter_mut().for_each(|descriptor| descriptor.header_mut().parent = Oid::NONE);
        selection.notes = describe_dependents(backup, &ids);
        Ok(selection)
    }

    fn prune(&mut self, backup: &Snapshot, keeps_ids: bool) -> Result<()> {
        let restored = self.descriptors.iter().map(|descriptor| descriptor.header().id).collect();
        let mut pruner = Pruner { backup, restored, keeps_ids, notes: &mut self.notes };
        // Indexes come first, because the other parts of any table can refer to them.
        tables_mut(&mut self.descriptors).for_each(|table| pruner.indexes(table));
        for table in tables_mut(&mut self.descriptors) {
            pruner.columns(table)?;
            pruner.checks(table);
            pruner.foreign_keys(table)?;
        }
        for descriptor in &mut self.descriptors {
            if let Descriptor::Type(user_type) = descriptor {
                pruner.domain(Arc::make_mut(user_type));
            } else if let Descriptor::Publication(publication) = descriptor {
                let members = Arc::make_mut(publication).members.iter_mut();
                members.for_each(|members| members.retain(|table, _| backup.table(*table).is_some()));
            }
        }
        Ok(())
    }
}

fn tables_mut(descriptors: &mut [Descriptor]) -> impl Iterator<Item = &mut Table> {
    descriptors.iter_mut().filter_map(|descriptor| match descriptor {
        Descriptor::Table(table) => Some(Arc::make_mut(table)),
        _ => None,
    })
}

pub(super) fn decode_catalog(rows: &[Row]) -> Result<Snapshot> {
    // A cluster stores no descriptors before its first schema change.
    let mut snapshot = if rows.is_empty() { Snapshot::initial() } else { Snapshot::default() };
    for row in rows {
        snapshot.insert(keys::decode(&row.value)?);
    }
    Ok(snapshot)
}

fn unknown_table(backup: &Snapshot, name: &FullName) -> SqlError {
    if name.find(backup).is_some() {
        return error!(
            WRONG_OBJECT_TYPE,
            "{name} is not a table: to get a view, an index or a sequence back, create it again, or restore the table \
             that owns it or its database"
        );
    }
    let tables = backup.descriptors().filter(|descriptor| matches!(descriptor, Descriptor::Table(_)));
    let mut tables: Vec<_> = tables.map(Descriptor::header).collect();
    // A table of the same name in another schema is probably the intended one.
    tables.sort_by_key(|table| (table.name != name.table, &table.name));
    let listed: Vec<_> = tables.iter().take(LISTED_TABLES_MAX).map(|table| backup.qualified_name(table.id)).collect();
    let existing = match tables.len() {
        0 => "no tables".to_owned(),
        1..=LISTED_TABLES_MAX => listed.join(", "),
        count => format!("{} and {} more", listed.join(", "), count - LISTED_TABLES_MAX),
    };
    error!(
        UNDEFINED_TABLE,
        "the backup has no table {name} at the restore time (it has {existing}); if the table was dropped or renamed, \
         use --as-of with an earlier time"
    )
}

/// Returns a note for each foreign key of another table, view and publication that refers to one of `tables`.
fn describe_dependents(backup: &Snapshot, tables: &BTreeSet<Oid>) -> Vec<String> {
    let keys = tables
        .iter()
        .flat_map(|table| backup.foreign_keys_to(*table))
        .filter(|(child, _)| !tables.contains(&child.header.id))
        .map(|(child, key)| {
            format!("foreign key {} of table {}", quote_identifier(&key.name), backup.qualified_name(child.header.id))
        });
    let others = backup.descriptors().filter_map(|descriptor| match descriptor {
        Descriptor::View(view) if view.sources.iter().any(|source| tables.contains(&source.relation)) => {
            Some(format!("view {}", backup.qualified_name(view.header.id)))
        }
        Descriptor::Publication(it) if it.members.iter().flatten().any(|(member, _)| tables.contains(member)) => {
            Some(format!("an entry of publication {}", quote_identifier(&it.header.name)))
        }
        _ => None,
    });
    keys.chain(others).map(|dependent| format!("{dependent} referred to the table, and was not restored")).collect()
}

/// Removes the parts of tables that cannot be restored, and writes a note for each.
struct Pruner<'a> {
    backup: &'a Snapshot,
    /// The descriptors and indexes that are restored.
    restored: BTreeSet<Oid>,
    keeps_ids: bool,
    notes: &'a mut Vec<String>,
}

impl Pruner<'_> {
    fn note(&mut self, kind: &str, name: &str, table: Oid, text: &str) {
        let (name, table) = (quote_identifier(name), self.backup.qualified_name(table));
        self.notes.push(format!("{kind} {name} of table {table} {text}"));
    }

    /// Returns whether an expression has a `regclass` constant whose value the restore changes. Anything that was
    /// computed or validated with the old value may then be wrong.
    fn contains_oid(&self, expr: &StoredExpr) -> bool {
        !self.keeps_ids && expr.relations().any(|id| id >= Oid::FIRST_USER)
    }

    fn has_missing_relation(&self, expr: &StoredExpr) -> bool {
        expr.relations().any(|id| id >= Oid::FIRST_USER && !self.restored.contains(&id))
    }

    fn indexes(&mut self, table: &mut Table) {
        table.indexes.retain(|index| {
            let reason = match index.state {
                IndexState::DeleteOnly | IndexState::WriteOnly => "it was still being built, or was invalid",
                IndexState::Public if index.expressions().any(|expr| self.contains_oid(expr)) => {
                    "it depends on a relation's OID"
                }
                IndexState::Public => return true,
            };
            self.note(
                "index",
                &index.name,
                table.header.id,
                &format!("was left out because {reason}: create it again"),
            );
            false
        });
        self.restored.extend(table.indexes.iter().map(|index| index.id));
    }

    fn columns(&mut self, table: &mut Table) -> Result<()> {
        for position in 0..table.columns.len() {
            let column = &table.columns[position];
            if !self.keeps_ids && matches!(column.ty.base, BaseType::Regclass | BaseType::Regnamespace) {
                let text = "still holds the OIDs from before the restore: update its values";
                self.note("column", &column.name, table.header.id, text);
            }
            let text = match &column.default {
                Some(ColumnDefault::Expression(expr)) if self.has_missing_relation(expr) => {
                    let sql =
                        expr.to_sql(table, self.backup, &DefaultFormat, |_, id| self.backup.qualified_name(id))?;
                    format!("has no default because it used a relation that was not restored: DEFAULT {sql}")
                }
                Some(ColumnDefault::Generated(expr)) if self.contains_oid(expr) => {
                    "is no longer generated because it depends on a relation's OID".to_owned()
                }
                _ => continue,
            };
            self.note("column", &column.name, table.header.id, &text);
            table.columns[position].default = None;
        }
        Ok(())
    }

    fn checks(&mut self, table: &mut Table) {
        for check in table.checks.extract_if(.., |check| self.has_missing_relation(&check.expr)).collect::<Vec<_>>() {
            let text = "was left out because it uses a relation that was not restored";
            self.note("constraint", &check.name, table.header.id, text);
        }
        for check in &mut table.checks {
            if !check.validated || !self.contains_oid(&check.expr) {
                continue;
            }
            check.validated = false;
            let text = "is NOT VALID because it depends on a relation's OID: use VALIDATE CONSTRAINT";
            self.note("constraint", &check.name, table.header.id, text);
        }
    }

    fn domain(&mut self, UserType { header, definition }: &mut UserType) {
        let TypeDefinition::Domain(domain) = definition else { return };
        let name = self.backup.qualified_name(header.id);
        if domain.default.take_if(|expr| self.has_missing_relation(expr)).is_some() {
            self.notes.push(format!("domain {name} has no default because it used a relation that was not restored"));
        }
        domain.checks.retain_mut(|check| {
            let is_kept = !self.has_missing_relation(&check.expr);
            if self.contains_oid(&check.expr) || !is_kept {
                let (constraint, fate) =
                    (quote_identifier(&check.name), if is_kept { "is NOT VALID" } else { "was left out" });
                self.notes.push(format!("constraint {constraint} of domain {name} {fate}: it uses a relation's OID"));
                check.validated = false;
            }
            is_kept
        });
    }

    fn foreign_keys(&mut self, table: &mut Table) -> Result<()> {
        let removed = table.foreign_keys.extract_if(.., |key| !self.restored.contains(&key.referenced_index));
        for key in removed.collect::<Vec<_>>() {
            let missing = || error!(DATA_CORRUPTED, "foreign key {} in the backup refers to a missing table", key.name);
            let referenced = self.backup.table(key.referenced_table).ok_or_else(missing)?;
            let clause =
                foreign_key_clause(table, &key, referenced, &self.backup.qualified_name(key.referenced_table))?;
            let text = format!("was left out: use ALTER TABLE with ADD FOREIGN KEY {clause}");
            self.note("foreign key", &key.name, table.header.id, &text);
        }
        Ok(())
    }
}
