//! Adapts restored descriptors to the cluster: to its schemas, the names that are in use, and its roles.
//!
//! The commit of the schema change detects a concurrent change to any of these, and the restore then tries again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{
    ColumnId, DefaultsKind, Descriptor, Oid, Snapshot, Table, is_pseudo_role, quote_identifier,
};
use flotilla_system::auth::{self, ADMIN};
use flotilla_types::Timestamp;

use super::name::FullName;
use crate::ddl::names;

/// Fails if the cluster has any object besides the initial databases and schemas.
pub(super) fn check_empty(cluster: &Snapshot) -> Result<()> {
    // The stored defaults of the backup replace those of the cluster.
    let is_object = |it: &&Descriptor| it.header().id >= Oid::FIRST_USER && !matches!(it, Descriptor::Defaults(_));
    let Some(object) = cluster.descriptors().find(is_object) else {
        return Ok(());
    };
    let (kind, name) = (object.kind(), cluster.qualified_name(object.header().id));
    Err(error!(
        DUPLICATE_OBJECT,
        "the cluster already has SQL objects, such as {kind} {name}; restore into a new cluster, drop them, or restore \
         a single database or table"
    ))
}

/// Fails if the cluster has a database with the name of `database`.
pub(super) fn check_unused(cluster: &Snapshot, database: &Descriptor) -> Result<()> {
    let name = &database.header().name;
    if cluster.lookup(Oid::NONE, name).is_some() {
        let advice = "drop or rename it, or restore it under a new name with --into";
        return Err(error!(DUPLICATE_DATABASE, "database {} already exists; {advice}", quote_identifier(name)));
    }
    Ok(())
}

/// Returns the schema for a new table. Fails if the schema does not exist or the name is in use.
pub(super) fn schema_for(cluster: &Snapshot, name: &FullName) -> Result<Oid> {
    let find = |parent, kind: &str, part: &str| {
        cluster.lookup(parent, part).ok_or_else(|| {
            let problem = format!("cannot restore table {name}: {kind} {} does not exist", quote_identifier(part));
            error!(UNDEFINED_OBJECT, "{problem}; create it, or give the table a new name in another {kind}")
        })
    };
    let schema = find(find(Oid::NONE, "database", &name.database)?, "schema", &name.schema)?;
    if cluster.lookup(schema, &name.table).is_some() || cluster.lookup_type(schema, &name.table).is_some() {
        let advice = "drop or rename it, or restore the table under a new name";
        return Err(error!(DUPLICATE_TABLE, "relation {name} already exists; {advice}"));
    }
    Ok(schema)
}

/// Gives a table the name `name`, and moves its indexes and sequences to the same schema under unused names.
pub(super) fn place_table(
    descriptors: &mut [Descriptor],
    name: &FullName,
    cluster: &Snapshot,
    notes: &mut Vec<String>,
) -> Result<()> {
    let schema = schema_for(cluster, name)?;
    descriptors.iter_mut().for_each(|descriptor| descriptor.header_mut().parent = schema);
    let [Descriptor::Table(table), sequences @ ..] = descriptors else {
        return Err(SqlError::internal("the restored descriptors do not start with a table"));
    };
    let table = Arc::make_mut(table);
    table.header.name.clone_from(&name.table);
    let original = table.clone();
    let mut renamer = Renamer::new(cluster, &original, sequences, notes);
    for (position, index) in table.indexes.iter_mut().enumerate() {
        let (columns, label) = match (position, index.constraint) {
            (0, _) => (Vec::new(), "pkey"),
            (_, Some(_)) => (index.key_columns().collect(), "key"),
            (_, None) => (index.key_columns().collect(), "idx"),
        };
        renamer.rename_if_taken("index", &mut index.name, &columns, label)?;
    }
    for descriptor in sequences {
        let Descriptor::Sequence(sequence) = descriptor else { continue };
        let column = sequence.owned_by.map(|owner| owner.column);
        renamer.rename_if_taken("sequence", &mut descriptor.header_mut().name, column.as_slice(), "seq")?;
    }
    Ok(())
}

/// Generates names for the indexes and sequences of one restored table, as `CREATE TABLE` would.
struct Renamer<'a> {
    cluster: &'a Snapshot,
    table: &'a Table,
    /// The names of the table's indexes, constraints and sequences, which a generated name must avoid too.
    own_names: BTreeSet<String>,
    notes: &'a mut Vec<String>,
}

impl<'a> Renamer<'a> {
    fn new(cluster: &'a Snapshot, table: &'a Table, sequences: &[Descriptor], notes: &'a mut Vec<String>) -> Self {
        let mut own_names: BTreeSet<_> = names::constraints(table).map(|(_, name)| name.to_owned()).collect();
        own_names.extend(table.indexes.iter().map(|index| index.name.clone()));
        own_names.extend(sequences.iter().map(|sequence| sequence.header().name.clone()));
        Self { cluster, table, own_names, notes }
    }

    fn is_taken(&self, name: &str) -> bool {
        name == self.table.header.name || self.cluster.lookup(self.table.header.parent, name).is_some()
    }

    fn rename_if_taken(&mut self, kind: &str, name: &mut String, columns: &[ColumnId], label: &str) -> Result<()> {
        if !self.is_taken(name) {
            return Ok(());
        }
        let columns = columns.iter().map(|id| Ok(&*self.table.column(*id)?.name)).collect::<Result<Vec<_>>>()?;
        let is_taken = |name: &str| self.is_taken(name) || self.own_names.contains(name);
        let old = std::mem::replace(name, names::first_unused(self.table, &columns, label, is_taken));
        self.own_names.insert(name.clone());
        let (old, new) = (quote_identifier(&old), quote_identifier(name));
        self.notes.push(format!("{kind} {old} was restored as {new} because its name is in use"));
        Ok(())
    }
}

/// Gives the stored settings of one of `backup_origins`, the roles of another cluster, to the role of that name here.
pub(super) fn match_role_by_name(
    descriptor: &mut Descriptor,
    backup_origins: &BTreeMap<String, Timestamp>,
    roles: &auth::Catalog,
) {
    if let Descriptor::Defaults(defaults) = descriptor
        && let Some(origin) = backup_origins.get(&defaults.header.owner)
        && defaults.kind == DefaultsKind::RoleSettings(*origin)
        && let Some(role) = roles.roles().get(&defaults.header.owner)
    {
        Arc::make_mut(defaults).kind = DefaultsKind::RoleSettings(role.origin);
    }
}

/// Removes an object's references to roles that do not exist. A role that is created later under such a name would
/// otherwise inherit the privileges. If the descriptor is from the time `as_of` in this cluster, that includes the
/// roles whose names have been reused since. Returns false if the descriptor itself must go with its role.
pub(super) fn remove_missing_roles(
    descriptor: &mut Descriptor,
    roles: &auth::Catalog,
    as_of: Option<Timestamp>,
    notes: &mut Vec<String>,
) -> bool {
    let is_same = |role: &auth::Role| as_of.is_none_or(|at| role.created <= at);
    let exists = |role: &str| is_pseudo_role(role) || roles.roles().get(role).is_some_and(is_same);
    let fate =
        |role: &str| if roles.roles().contains_key(role) { "was dropped and created again" } else { "does not exist" };
    if matches!(descriptor, Descriptor::Defaults(_)) && !exists(&descriptor.header().owner) {
        let owner = &descriptor.header().owner;
        notes.push(format!("stored defaults of role {owner} were left out because the role {}", fate(owner)));
        return false;
    }
    let (kind, is_view) = (descriptor.kind(), matches!(descriptor, Descriptor::View(_)));
    let header = descriptor.header_mut();
    let object = format!("{kind} {}", quote_identifier(&header.name));
    if !exists(&header.owner) {
        let owner = header.owner.clone();
        header.set_owner(ADMIN);
        notes.push(format!("{object} is owned by {ADMIN} because role {owner} {}", fate(&owner)));
        // A view reads with its owner's privileges, so its grantees would gain those of an administrator.
        if is_view && std::mem::take(&mut header.grants).grantees().any(|role| role != ADMIN) {
            notes.push(format!("all grants on {object} were left out because its owner has changed"));
        }
    }
    for role in header.grants.grantees().filter(|role| !exists(role)).collect::<BTreeSet<_>>() {
        notes.push(format!("the grants on {object} to role {role} were left out because the role {}", fate(role)));
    }
    header.grants.remove_grantees(&header.owner, |role| !exists(role));
    true
}
