//! Chooses the descriptors to restore, and removes the parts that would be wrong afterwards.
//!
//! The selected descriptors refer only to each other and to built-in objects. A reference to anything else is removed
//! and not resolved again: in the cluster, the same OID or name may belong to another object, or to other rows.
//!
//! The selection depends only on the backup and the request. Every owner of a restore job derives the same ids from it,
//! so a change in what is selected needs a new cluster version.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_backup::{SqlSource, TableName};
use flotilla_sql_exec::catalog::keys;
use flotilla_sql_functions::functions::definitions::foreign_key_clause;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{
    ColumnDefault, Descriptor, IndexState, Oid, Snapshot, StoredExpr, Table, TypeDefinition, UserType, quote_identifier,
};
use flotilla_sql_types::value::{BaseType, DefaultFormat};
use flotilla_types::Row;

use super::localities;
use super::name::FullName;
use super::requirements::Requirements;

/// Maximum number of tables that the error for an unknown table lists.
const LISTED_TABLES_MAX: usize = 10;

/// The objects of one restore, with the ids and names that they have in the backup.
pub(super) struct Selection {
    /// All descriptors, or one table followed by the sequences that it owns and then by the types that it uses.
    pub(super) descriptors: Vec<Descriptor>,
    /// The name under which the one table is restored, or `None` for all databases.
    pub(super) destination: Option<FullName>,
    /// The name of the schema of each type that the one table uses.
    pub(super) type_schemas: BTreeMap<Oid, String>,
    /// Whether the rows of the one table were confined to their regions.
    pub(super) was_confined: bool,
    /// What the one table needs from its database.
    pub(super) requirements: Requirements,
    pub(super) notes: Vec<String>,
}

impl Selection {
    /// Selects the objects. Fails if the catalog cannot be decoded, or a table name is invalid or unknown.
    pub(super) fn new(source: &SqlSource) -> Result<Self> {
        let backup = decode_catalog(&source.catalog)?;
        let mut selection = match &source.table {
            Some(table) => Self::of_table(&backup, table)?,
            None => {
                let descriptors = backup.descriptors().cloned().collect();
                Self {
                    descriptors,
                    destination: None,
                    type_schemas: BTreeMap::new(),
                    was_confined: false,
                    requirements: Requirements::default(),
                    notes: Vec::new(),
                }
            }
        };
        selection.prune(&backup)?;
        if source.without_localities {
            localities::remove(&mut selection.descriptors, &mut selection.notes);
        }
        Ok(selection)
    }

    fn of_table(backup: &Snapshot, request: &TableName) -> Result<Self> {
        let name = FullName::parse(&request.name, None)?;
        let new_name = request.new_name.as_ref().map(|new| FullName::parse(new, Some(&name))).transpose()?;
        let table = name.find(backup).and_then(|id| backup.table(id)).ok_or_else(|| unknown_table(backup, &name))?;
        let is_owned = |descriptor: &&Descriptor| match descriptor {
            Descriptor::Sequence(sequence) => sequence.owned_by.is_some_and(|owner| owner.table == table.header.id),
            _ => false,
        };
        let mut descriptors = vec![Descriptor::Table(Arc::clone(table))];
        descriptors.extend(backup.descriptors().filter(is_owned).cloned());
        let mut type_schemas = BTreeMap::new();
        for used in backup.types_used_by(&descriptors[0]).into_iter().filter_map(|id| backup.get(id)) {
            let schema = backup.get(used.header().parent).map(|schema| schema.header().name.clone());
            type_schemas.insert(used.header().id, schema.unwrap_or_default());
            descriptors.push(used.clone());
        }
        // The schema is not restored. `target` finds one by its name.
        descriptors.iter_mut().for_each(|descriptor| descriptor.header_mut().parent = Oid::NONE);
        let notes = describe_dependents(backup, table.header.id);
        let was_confined = localities::is_confined(backup, table.header.id);
        let requirements = Requirements::new(table, &descriptors, backup);
        Ok(Self { descriptors, destination: new_name.or(Some(name)), type_schemas, was_confined, requirements, notes })
    }

    fn prune(&mut self, backup: &Snapshot) -> Result<()> {
        let restored = self.descriptors.iter().map(|descriptor| descriptor.header().id).collect();
        let mut pruner = Pruner { backup, restored, notes: &mut self.notes };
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

fn decode_catalog(rows: &[Row]) -> Result<Snapshot> {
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
             that owns it or the whole cluster"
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

/// Returns a note for each foreign key of another table, and each view, that refers to `table`.
fn describe_dependents(backup: &Snapshot, table: Oid) -> Vec<String> {
    let keys = backup.foreign_keys_to(table).filter(|(child, _)| child.header.id != table).map(|(child, key)| {
        format!("foreign key {} of table {}", quote_identifier(&key.name), backup.qualified_name(child.header.id))
    });
    let views = backup.descriptors().filter_map(|descriptor| match descriptor {
        Descriptor::View(view) if view.sources.iter().any(|source| source.relation == table) => {
            Some(format!("view {}", backup.qualified_name(view.header.id)))
        }
        _ => None,
    });
    keys.chain(views).map(|dependent| format!("{dependent} referred to the table, and was not restored")).collect()
}

/// Returns whether an expression has a `regclass` constant whose value the restore changes. Anything that was computed
/// or validated with the old value may then be wrong.
fn contains_oid(expr: &StoredExpr) -> bool {
    expr.relations().any(|id| id >= Oid::FIRST_USER)
}

/// Removes the parts of tables that cannot be restored, and writes a note for each.
struct Pruner<'a> {
    backup: &'a Snapshot,
    /// The descriptors and indexes that are restored.
    restored: BTreeSet<Oid>,
    notes: &'a mut Vec<String>,
}

impl Pruner<'_> {
    fn note(&mut self, kind: &str, name: &str, table: Oid, text: &str) {
        let (name, table) = (quote_identifier(name), self.backup.qualified_name(table));
        self.notes.push(format!("{kind} {name} of table {table} {text}"));
    }

    fn has_missing_relation(&self, expr: &StoredExpr) -> bool {
        expr.relations().any(|id| id >= Oid::FIRST_USER && !self.restored.contains(&id))
    }

    fn indexes(&mut self, table: &mut Table) {
        table.indexes.retain(|index| {
            let reason = match index.state {
                IndexState::DeleteOnly | IndexState::WriteOnly => "it was still being built, or was invalid",
                IndexState::Public if index.expressions().any(contains_oid) => "it depends on a relation's OID",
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
            if matches!(column.ty.base, BaseType::Regclass | BaseType::Regnamespace) {
                let text = "still holds the OIDs from before the restore: update its values";
                self.note("column", &column.name, table.header.id, text);
            }
            let text = match &column.default {
                Some(ColumnDefault::Expression(expr)) if self.has_missing_relation(expr) => {
                    let sql =
                        expr.to_sql(table, self.backup, &DefaultFormat, |_, id| self.backup.qualified_name(id))?;
                    format!("has no default because it used a relation that was not restored: DEFAULT {sql}")
                }
                Some(ColumnDefault::Generated(expr)) if contains_oid(expr) => {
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
        for check in table.checks.iter_mut().filter(|check| check.validated && contains_oid(&check.expr)) {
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
            if contains_oid(&check.expr) {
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
