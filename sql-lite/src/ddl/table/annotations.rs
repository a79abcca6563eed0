//! The subcommands of `ALTER TABLE` that change only annotations (`schema::annotations`), or nothing at all.

use std::sync::Arc;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_planner::introspection::check_collation;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Descriptor, Index, KeyPart, Oid, Relation, ReplicaIdentity, Sequence, Table};
use flotilla_sql_types::value::{Category, Type};
use pg_query::protobuf::{AlterTableCmd, AlterTableType, ReplicaIdentityStmt};
use pg_query::{Node, NodeEnum};

use super::column;
use super::parameters::{self, Owner};
use crate::ddl::editor::Editor;
use crate::ddl::sequence;
use crate::ddl::tree;

/// The highest statistics target, to which PostgreSQL lowers higher ones.
const STATISTICS_TARGET_MAX: u16 = 10_000;

/// Returns whether [`apply`] runs this kind of subcommand.
pub(super) const fn handles(kind: AlterTableType) -> bool {
    use AlterTableType::*;
    matches!(kind, AtSetStatistics | AtSetOptions | AtResetOptions | AtSetStorage | AtSetCompression)
        || matches!(kind, AtClusterOn | AtDropCluster | AtReplicaIdentity | AtSetLogged | AtSetUnLogged)
        || matches!(kind, AtEnableTrigUser | AtDisableTrigUser)
        || matches!(kind, AtDropOids | AtDisableRowSecurity | AtNoForceRowSecurity)
        || matches!(kind, AtSetTableSpace | AtSetAccessMethod)
}

pub(super) fn apply(editor: &mut Editor<'_>, id: Oid, command: &AlterTableCmd) -> Result<()> {
    use AlterTableType as Kind;
    let (kind, snapshot) = (command.subtype(), editor.snapshot().clone());
    match (kind, snapshot.relation(id).ok_or_else(tree::malformed)?) {
        (Kind::AtSetTableSpace, _) => tree::reject(&[(command.name != "pg_default", "a tablespace")]),
        (Kind::AtSetLogged | Kind::AtSetUnLogged, relation @ (Relation::Table(_) | Relation::Sequence(_))) => {
            if let (Kind::AtSetUnLogged, Relation::Table(table)) = (kind, relation) {
                crate::ddl::publication::check_unlisted(editor, table)?;
            }
            set_unlogged(editor, id, kind == Kind::AtSetUnLogged)
        }
        (Kind::AtSetStatistics, Relation::Index(table, index)) => {
            let (position, target) = (expression_position(index, command.num)?, statistics_target(command)?);
            editor.edit_index(table.header.id, id, |index| index.keys[position].annotations.statistics_target = target)
        }
        (_, Relation::Table(old)) => {
            let mut table = Table::clone(old);
            change_table(editor, &mut table, command)?;
            if table != **old {
                editor.put_table(table);
            }
            Ok(())
        }
        (_, relation) => {
            let (action, name) = (tree::keywords(&kind, "At"), relation.name());
            Err(error!(WRONG_OBJECT_TYPE, "ALTER action {action} cannot be performed on relation \"{name}\""))
        }
    }
}

fn change_table(editor: &Editor<'_>, table: &mut Table, command: &AlterTableCmd) -> Result<()> {
    use AlterTableType as Kind;
    match (command.subtype(), tree::child(&command.def).ok()) {
        (Kind::AtClusterOn, _) => {
            let index = named_index(editor, table, &command.name)?;
            if index.predicate.is_some() {
                return Err(error!(FEATURE_NOT_SUPPORTED, "cannot cluster on partial index \"{}\"", index.name));
            }
            let id = index.id;
            table.indexes.iter_mut().for_each(|index| index.annotations.is_clustered = index.id == id);
        }
        (Kind::AtDropCluster, _) => table.indexes.iter_mut().for_each(|index| index.annotations.is_clustered = false),
        (_, Some(NodeEnum::ReplicaIdentityStmt(identity))) => set_replica_identity(editor, table, identity)?,
        (Kind::AtSetAccessMethod, _) => tree::reject(&[(command.name != "heap", "a table access method")])?,
        (_, Some(value)) => change_column(table, command, value)?,
        (Kind::AtSetStatistics, None) => return Err(SqlError::unsupported("SET STATISTICS DEFAULT")),
        // No table has user triggers, OIDs or row security.
        _ => {}
    }
    Ok(())
}

fn change_column(table: &mut Table, command: &AlterTableCmd, value: &NodeEnum) -> Result<()> {
    let position = column::position(table, &command.name)?;
    let (ty, annotations) = (table.columns[position].ty, &mut table.columns[position].annotations);
    match (command.subtype(), value) {
        (AlterTableType::AtSetStatistics, _) => annotations.statistics_target = statistics_target(command)?,
        (AlterTableType::AtSetStorage, NodeEnum::String(name)) => annotations.storage = storage(&name.sval, ty)?,
        (_, NodeEnum::String(name)) => annotations.compression = compression(&name.sval, ty)?,
        (kind, NodeEnum::List(list)) => {
            let resets = kind == AlterTableType::AtResetOptions;
            annotations.parameters = parameters::change(Owner::Column, &annotations.parameters, &list.items, resets)?;
        }
        _ => return Err(tree::malformed()),
    }
    Ok(())
}

fn statistics_target(command: &AlterTableCmd) -> Result<Option<u16>> {
    let NodeEnum::Integer(number) = tree::child(&command.def)? else { return Err(tree::malformed()) };
    match number.ival {
        -1 => Ok(None),
        target @ ..-1 => Err(error!(INVALID_PARAMETER_VALUE, "statistics target {target} is too low")),
        target => Ok(Some(u16::try_from(target).unwrap_or(u16::MAX).min(STATISTICS_TARGET_MAX))),
    }
}

/// Returns the position of the key that has the column number `number`, and must be an expression.
fn expression_position(index: &Index, number: i32) -> Result<usize> {
    let name = &index.name;
    match (1..).zip(&index.keys).position(|(other, _)| other == number) {
        Some(position) if matches!(index.keys[position].part, KeyPart::Expression(..)) => Ok(position),
        Some(_) => Err(error!(FEATURE_NOT_SUPPORTED, "cannot alter statistics on non-expression column of \"{name}\"")),
        None => Err(error!(UNDEFINED_COLUMN, "column number {number} of relation \"{name}\" does not exist")),
    }
}

fn has_variable_length(ty: Type) -> bool {
    ty.is_array || ty.base.info().length == -1
}

/// Returns the code of a storage mode, or `None` for the default one.
fn storage(name: &str, ty: Type) -> Result<Option<char>> {
    let code = match name.to_ascii_lowercase().as_str() {
        "default" => return Ok(None),
        "plain" => return Ok(Some('p')),
        "external" => 'e',
        "extended" => 'x',
        "main" => 'm',
        _ => return Err(error!(INVALID_PARAMETER_VALUE, "invalid storage type \"{name}\"")),
    };
    if !has_variable_length(ty) {
        return Err(error!(FEATURE_NOT_SUPPORTED, "column data type {ty} can only have storage PLAIN"));
    }
    Ok(Some(code))
}

/// Returns the code of a compression method, or `None` for the default one, whose name may be empty.
pub(super) fn compression(name: &str, ty: Type) -> Result<Option<char>> {
    match name {
        "" | "default" => Ok(None),
        _ if !has_variable_length(ty) => {
            Err(error!(FEATURE_NOT_SUPPORTED, "column data type {ty} does not support compression"))
        }
        "pglz" | "lz4" => Ok(name.chars().next()),
        _ => Err(error!(INVALID_PARAMETER_VALUE, "invalid compression method \"{name}\"")),
    }
}

/// Checks a `COLLATE` clause for a value of type `ty`, and returns the collation's name. An empty list gives `None`.
pub(super) fn collation(name: &[Node], ty: Type, env: &Environment) -> Result<Option<String>> {
    check_collation(name, env)?;
    if !name.is_empty() && ty.element().unwrap_or(ty).category() != Category::String {
        return Err(error!(DATATYPE_MISMATCH, "collations are not supported by type {}", ty.without_modifier()));
    }
    Ok(tree::strings(name).pop().map(str::to_owned))
}

fn named_index<'a>(editor: &Editor<'_>, table: &'a Table, name: &str) -> Result<&'a Index> {
    let subject = &table.header.name;
    table.visible_indexes().find(|index| index.name == name).ok_or_else(|| {
        match editor.snapshot().lookup(table.header.parent, name) {
            Some(_) => error!(WRONG_OBJECT_TYPE, "\"{name}\" is not an index for table \"{subject}\""),
            None => error!(UNDEFINED_OBJECT, "index \"{name}\" for table \"{subject}\" does not exist"),
        }
    })
}

fn set_replica_identity(editor: &Editor<'_>, table: &mut Table, identity: &ReplicaIdentityStmt) -> Result<()> {
    let (kind, id) = match identity.identity_type.as_str() {
        "f" => (ReplicaIdentity::Full, None),
        "n" => (ReplicaIdentity::Nothing, None),
        "i" => {
            let index = named_index(editor, table, &identity.name)?;
            let is_nullable = |id| table.column(id).is_ok_and(|column| !column.not_null);
            if !index.unique || index.expressions().next().is_some() || index.key_columns().any(is_nullable) {
                return Err(error!(WRONG_OBJECT_TYPE, "cannot use index \"{}\" as replica identity", index.name)
                    .with_detail("The index must be unique and not partial, and its keys must be NOT NULL columns."));
            }
            (ReplicaIdentity::Index, Some(index.id))
        }
        _ => (ReplicaIdentity::Default, None),
    };
    table.annotations.replica_identity = kind;
    table.indexes.iter_mut().for_each(|index| index.annotations.is_replica_identity = Some(index.id) == id);
    Ok(())
}

/// Marks a sequence, or a table with its sequences.
fn set_unlogged(editor: &mut Editor<'_>, id: Oid, is_unlogged: bool) -> Result<()> {
    let snapshot = editor.snapshot().clone();
    if let Some(table) = snapshot.table(id) {
        // PostgreSQL lets no logged table refer to an unlogged one, and would reject the dump.
        let others: Vec<_> = match is_unlogged {
            true => snapshot.foreign_keys_to(id).map(|(child, _)| child).collect(),
            false => table.foreign_keys.iter().filter_map(|key| snapshot.table(key.referenced_table)).collect(),
        };
        if let Some(other) = others.iter().find(|it| it.header.id != id && it.annotations.is_unlogged != is_unlogged) {
            let (new, old) = if is_unlogged { ("unlogged", "logged") } else { ("logged", "unlogged") };
            let (name, other) = (&table.header.name, &other.header.name);
            let message = format!("could not change table \"{name}\" to {new} because it references {old} table");
            return Err(error!(INVALID_TABLE_DEFINITION, "{message} \"{other}\""));
        }
        editor.edit_table(id, |table| table.annotations.is_unlogged = is_unlogged)?;
    }
    for id in sequence::owned_by(&snapshot, id, None).into_iter().chain([id]) {
        if let Some(Descriptor::Sequence(old)) = snapshot.get(id) {
            editor.put(Descriptor::Sequence(Arc::new(Sequence { is_unlogged, ..Sequence::clone(old) })));
        }
    }
    Ok(())
}
