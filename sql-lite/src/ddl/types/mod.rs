//! Statements about enums and domains. This module has what they share: names, owners and privileges.

mod domain;
mod enums;

use std::sync::Arc;

use flotilla_sql_exec::catalog::IdUse;
use flotilla_sql_planner::introspection::{NamedType, find_relation};
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_sql_types::schema::{
    Column, Descriptor, Header, Oid, Privilege, Snapshot, TypeDefinition, UserType, ViewColumn,
};
use flotilla_sql_types::value::Type;
use pg_query::protobuf::ObjectType;
use pg_query::{Node, NodeEnum};

pub(super) use self::domain::{
    alter as alter_domain, comment_on_constraint, create as create_domain, remove_constraint, rename_constraint,
};
pub(super) use self::enums::{alter as alter_enum, create as create_enum};
use super::editor::Editor;
use super::tree;

/// Maximum memory of a type's descriptor, in bytes.
const TYPE_BYTES_MAX: usize = 8 << 20;

/// Returns the parts of a type's name, which the parser gives as a list or as a type name.
fn name_parts(node: &NodeEnum) -> Result<Vec<&str>> {
    if let NodeEnum::TypeName(name) = node { Ok(tree::strings(&name.names)) } else { tree::name_parts(node) }
}

/// Resolves the name of an enum or a domain. `kind` is `ObjectDomain` if it must be a domain.
fn by_name(editor: &Editor<'_>, parts: &[&str], kind: ObjectType) -> Result<Arc<UserType>> {
    let (env, name) = (editor.env(), parts.join("."));
    let Some(found) = NamedType::by_name(parts, env)? else {
        let built_in = if let [base] | ["pg_catalog", base] = parts { Type::from_name(base) } else { None };
        let relation = find_relation(&tree::relation_name(parts)?, env)?.and_then(|id| env.snapshot.get(id));
        return Err(match (built_in, relation) {
            (Some(ty), _) if kind == ObjectType::ObjectDomain => error!(WRONG_OBJECT_TYPE, "{ty} is not a domain"),
            (Some(ty), _) => error!(INSUFFICIENT_PRIVILEGE, "must be owner of type {ty}"),
            (_, Some(Descriptor::Table(_) | Descriptor::View(_))) => {
                error!(WRONG_OBJECT_TYPE, "{name} is a table's row type").with_hint("Use ALTER TABLE instead.")
            }
            _ => error!(UNDEFINED_OBJECT, "type \"{name}\" does not exist"),
        });
    };
    if kind == ObjectType::ObjectDomain && (found.is_array || found.descriptor.domain().is_none()) {
        return Err(error!(WRONG_OBJECT_TYPE, "{} is not a domain", found.sql_name(env)));
    }
    if found.is_array {
        return Err(error!(WRONG_OBJECT_TYPE, "cannot alter array type {}", found.sql_name(env)));
    }
    Ok(Arc::clone(found.descriptor))
}

/// Resolves the enum or the domain that a generic statement such as `GRANT` or `COMMENT` names.
pub(super) fn resolve(editor: &Editor<'_>, name: &NodeEnum, kind: ObjectType) -> Result<Oid> {
    Ok(by_name(editor, &name_parts(name)?, kind)?.header.id)
}

/// Like [`by_name`], and checks that the user owns the type.
fn resolve_owned(editor: &Editor<'_>, parts: &[&str], kind: ObjectType) -> Result<UserType> {
    let found = by_name(editor, parts, kind)?;
    editor.check_owner(found.header.id).map(|()| Arc::unwrap_or_clone(found))
}

/// Resolves a name in `DROP TYPE` or `DROP DOMAIN`, and checks that the user may drop the type.
pub(super) fn resolve_dropped(editor: &Editor<'_>, name: &NodeEnum, kind: ObjectType) -> Result<Oid> {
    let parts = name_parts(name)?;
    let has_bounds = matches!(name, NodeEnum::TypeName(name) if !name.array_bounds.is_empty());
    let required_by = |ty: &str, whole: String| {
        error!(DEPENDENT_OBJECTS_STILL_EXIST, "cannot drop type {ty} because {whole} requires it")
            .with_hint(format!("You can drop {whole} instead."))
    };
    if let Some(found) = NamedType::by_name(&parts, editor.env())?.filter(|found| found.is_array || has_bounds) {
        let element = NamedType { is_array: false, ..found }.sql_name(editor.env());
        return Err(required_by(&format!("{element}[]"), format!("type {element}")));
    }
    let found = by_name(editor, &parts, kind).map_err(|error| match error.state {
        SqlState::INSUFFICIENT_PRIVILEGE if editor.env().roles.is_admin(&editor.env().user) => {
            let name = parts.last().unwrap_or(&"");
            error!(
                DEPENDENT_OBJECTS_STILL_EXIST,
                "cannot drop type {name} because it is required by the database system"
            )
        }
        SqlState::WRONG_OBJECT_TYPE if kind == ObjectType::ObjectType => {
            required_by(&parts.join("."), format!("table {}", parts.join(".")))
        }
        _ => error,
    })?;
    editor.check_owner(found.header.parent).or_else(|_| editor.check_owner(found.header.id))?;
    Ok(found.header.id)
}

/// Returns the header of a new type, and the first of `labels` consecutive OIDs for its labels.
async fn new_header(editor: &Editor<'_>, name: &[Node], labels: usize) -> Result<(Header, Oid)> {
    let name = tree::relation_name(&tree::strings(name))?;
    let schema = editor.creation_schema(&name)?;
    tree::reject(&[(schema.is_temporary(), "a temporary type")])?;
    if is_taken(editor.snapshot(), schema, &name.relname) {
        return Err(duplicate(&name.relname));
    }
    // The second id is that of the array type.
    let (catalog, txn) = (editor.context.catalog.catalog(), editor.txn());
    let id = catalog.allocate_ids_for(txn, 2 + labels as u64, IdUse::Object).await?;
    Ok((Header::new(Oid(id), schema, name.relname, &*editor.env().user), Oid(id + 2)))
}

/// Returns whether `schema` has a type called `name`. Each table and view has a row type of its own name.
fn is_taken(snapshot: &Snapshot, schema: Oid, name: &str) -> bool {
    snapshot.lookup_type(schema, name).is_some() || snapshot.has_row_type(schema, name)
}

fn duplicate(name: &str) -> SqlError {
    error!(DUPLICATE_OBJECT, "type \"{name}\" already exists")
}

/// Stores a new or changed type. Fails with SQLSTATE 54000 if it exceeds [`TYPE_BYTES_MAX`].
fn put_type(editor: &mut Editor<'_>, header: Header, definition: TypeDefinition) -> Result<()> {
    editor.put(checked_descriptor(header, definition)?);
    Ok(())
}

fn checked_descriptor(header: Header, definition: TypeDefinition) -> Result<Descriptor> {
    let descriptor = Descriptor::Type(Arc::new(UserType { header, definition }));
    if descriptor.size_bytes() > TYPE_BYTES_MAX {
        let name = &descriptor.header().name;
        return Err(error!(PROGRAM_LIMIT_EXCEEDED, "the definition of \"{name}\" exceeds {TYPE_BYTES_MAX} bytes"));
    }
    Ok(descriptor)
}

pub(super) fn rename(editor: &mut Editor<'_>, name: &NodeEnum, kind: ObjectType, new: &str) -> Result<()> {
    let Header { id, parent, .. } = resolve_owned(editor, &name_parts(name)?, kind)?.header;
    editor.check_privilege(parent, Privilege::Create)?;
    if is_taken(editor.snapshot(), parent, new) {
        return Err(duplicate(new));
    }
    editor.edit_header(id, |header| new.clone_into(&mut header.name))
}

pub(super) fn set_schema(editor: &mut Editor<'_>, name: &NodeEnum, kind: ObjectType, new: &str) -> Result<()> {
    let Header { id, parent, name, .. } = resolve_owned(editor, &name_parts(name)?, kind)?.header;
    let schema = editor.schema(new)?;
    editor.check_privilege(schema, Privilege::Create)?;
    if schema != parent && is_taken(editor.snapshot(), schema, &name) {
        return Err(error!(DUPLICATE_OBJECT, "type \"{name}\" already exists in schema \"{new}\""));
    }
    editor.edit_header(id, |header| header.parent = schema)
}

/// Checks the relations that a statement has created or changed since the catalog was `before`: none may have got the
/// name of a type, and the user needs `USAGE` on the types of new columns.
pub(super) fn check_relations(editor: &Editor<'_>, before: &Snapshot) -> Result<()> {
    for new in editor.edited.iter().filter_map(|id| editor.snapshot().relation(*id).and(editor.snapshot().get(*id))) {
        let Header { id, parent, name, .. } = new.header();
        let old = before.get(*id);
        let has_new_name = old.is_none_or(|old| old.header().parent != *parent || old.header().name != *name);
        if has_new_name && editor.snapshot().lookup_type(*parent, name).is_some() {
            return Err(duplicate(name).with_hint(
                "A relation has an associated type of the same name, so you must use a name that doesn't conflict \
                 with any existing type.",
            ));
        }
        let known = old.map(column_types).unwrap_or_default();
        for (_, used) in column_types(new).into_iter().filter(|column| !known.contains(column)) {
            editor.check_privilege(used, Privilege::Usage)?;
        }
    }
    Ok(())
}

/// Returns the number and the type of each column that has an enum or a domain.
fn column_types(relation: &Descriptor) -> Vec<(u16, Oid)> {
    match relation {
        Descriptor::Table(table) => {
            let used = |column: &Column| Some((column.id.0, column.declared().user_type()?));
            table.columns.iter().filter_map(used).collect()
        }
        Descriptor::View(view) => {
            let used = |(number, column): (u16, &ViewColumn)| Some((number, column.declared().user_type()?));
            (1..=u16::MAX).zip(&view.columns).filter_map(used).collect()
        }
        _ => Vec::new(),
    }
}
