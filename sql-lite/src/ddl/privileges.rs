//! `GRANT` and `REVOKE` on objects, and changes of their owners. Only an object's owner may do either.

use std::collections::BTreeSet;

use flotilla_system::auth::ADMIN;
use pg_query::protobuf::{AlterOwnerStmt, GrantStmt, GrantTargetType, ObjectType, RoleSpec, RoleSpecType};

use super::editor::Editor;
use super::tree::{self, nodes, required};
use super::{roles, sequence};
use crate::error::{Result, SqlError, error};
use crate::schema::{Descriptor, Oid, PUBLIC_ROLE, Privilege, Relation};

pub(super) async fn grant(editor: &mut Editor<'_>, statement: &GrantStmt) -> Result<String> {
    tree::reject(&[(statement.grant_option, "GRANT OPTION"), (statement.grantor.is_some(), "GRANTED BY")])?;
    let mut grantees = Vec::new();
    for role in nodes!(statement.grantees, RoleSpec)? {
        let is_public = role.roletype() == RoleSpecType::RolespecPublic;
        grantees.push(if is_public { PUBLIC_ROLE.to_owned() } else { roles::resolve(editor, role).await? });
    }
    for id in targets(editor, statement)? {
        let descriptor = editor.descriptor(id)?;
        let privileges = privileges(statement, &descriptor)?;
        if !editor.is_member(&descriptor.header().owner) {
            let (kind, name) = (descriptor.kind(), &descriptor.header().name);
            return Err(error!(INSUFFICIENT_PRIVILEGE, "permission denied for {kind} {name}"));
        }
        editor.edit_header(id, |header| {
            for grantee in grantees.iter().filter(|grantee| **grantee != header.owner) {
                let held = header.grants.entry(grantee.clone()).or_default();
                *held = if statement.is_grant { &*held | &privileges } else { &*held - &privileges };
            }
            header.grants.retain(|_, held| !held.is_empty());
        })?;
    }
    Ok(if statement.is_grant { "GRANT" } else { "REVOKE" }.to_owned())
}

/// Returns the descriptors that a statement applies to.
fn targets(editor: &Editor<'_>, statement: &GrantStmt) -> Result<Vec<Oid>> {
    let (kind, names) = (statement.objtype(), || tree::strings(&statement.objects));
    match kind {
        ObjectType::ObjectDatabase => names().into_iter().map(|name| editor.database(name)).collect(),
        ObjectType::ObjectSchema => names().into_iter().map(|name| editor.schema(name)).collect(),
        ObjectType::ObjectTable | ObjectType::ObjectSequence
            if statement.targtype() == GrantTargetType::AclTargetAllInSchema =>
        {
            let schemas = names().into_iter().map(|name| editor.schema(name)).collect::<Result<Vec<_>>>()?;
            let is_selected = |id: &Oid| match editor.snapshot().get(*id) {
                Some(Descriptor::Sequence(_)) => kind == ObjectType::ObjectSequence,
                other => other.is_some() && kind == ObjectType::ObjectTable,
            };
            Ok(schemas.into_iter().flat_map(|schema| editor.snapshot().children(schema)).filter(is_selected).collect())
        }
        ObjectType::ObjectTable | ObjectType::ObjectSequence => {
            let expected = Some(kind).filter(|kind| *kind == ObjectType::ObjectSequence);
            let resolve = |name| match editor.relation(name, expected)? {
                Relation::Index(_, index) => Err(error!(WRONG_OBJECT_TYPE, "\"{}\" is an index", index.name)),
                relation => Ok(relation.id()),
            };
            nodes!(statement.objects, RangeVar)?.into_iter().map(resolve).collect()
        }
        _ => Err(SqlError::unsupported(format!("a privilege on {}", tree::object_keyword(kind)))),
    }
}

/// Returns the privileges that a statement names, which must be possible for `object`.
fn privileges(statement: &GrantStmt, object: &Descriptor) -> Result<BTreeSet<Privilege>> {
    use Privilege::{Connect, Create, Delete, Insert, References, Select, Truncate, Update, Usage};
    // Triggers and temporary tables do not exist, so the privileges to create them need not be stored.
    let (possible, unused): (&[Privilege], &[&str]) = match object {
        Descriptor::Database(_) => (&[Create, Connect], &["temp", "temporary"]),
        Descriptor::Schema(_) => (&[Usage, Create], &[]),
        Descriptor::Sequence(_) => (&[Usage, Select, Update], &[]),
        Descriptor::Table(_) | Descriptor::View(_) => {
            (&[Insert, Select, Update, Delete, Truncate, References], &["trigger"])
        }
    };
    if statement.privileges.is_empty() {
        return Ok(possible.iter().copied().collect());
    }
    let mut privileges = BTreeSet::new();
    for privilege in nodes!(statement.privileges, AccessPriv)? {
        tree::reject(&[(!privilege.cols.is_empty(), "a privilege on columns")])?;
        let name = privilege.priv_name.to_uppercase();
        let found = possible.iter().find(|possible| tree::keywords(possible, "") == name);
        if found.is_none() && !unused.contains(&&*privilege.priv_name) {
            return Err(error!(INVALID_GRANT_OPERATION, "invalid privilege type {name} for {}", object.kind()));
        }
        privileges.extend(found);
    }
    Ok(privileges)
}

/// Runs `OWNER TO` for a database or a schema.
pub(super) async fn alter_owner(editor: &mut Editor<'_>, statement: &AlterOwnerStmt) -> Result<String> {
    let tag = format!("ALTER {}", tree::object_keyword(statement.object_type()));
    let name = || tree::name_parts(tree::child(&statement.object)?).map(|parts| parts.concat());
    let id = match statement.object_type() {
        ObjectType::ObjectDatabase => {
            editor.check_admin("change the owner of a database").and(editor.database(&name()?))?
        }
        ObjectType::ObjectSchema => editor.schema(&name()?)?,
        _ => return Err(SqlError::unsupported(tag)),
    };
    editor.check_owner(id)?;
    set_owner(editor, id, required(&statement.newowner)?).await.map(|()| tag)
}

/// Gives an object that the user owns to another role. The sequences of a table go with it.
pub(super) async fn set_owner(editor: &mut Editor<'_>, id: Oid, role: &RoleSpec) -> Result<()> {
    let owner = roles::new_owner(editor, role).await?;
    match editor.snapshot().relation(id) {
        Some(Relation::Index(_, index)) => {
            return Err(error!(WRONG_OBJECT_TYPE, "cannot change owner of index \"{}\"", index.name));
        }
        Some(Relation::Sequence(owned)) if owned.owned_by.is_some() && owned.header.owner != owner => {
            return Err(error!(FEATURE_NOT_SUPPORTED, "cannot change owner of sequence \"{}\"", owned.header.name));
        }
        _ => {}
    }
    // The new owner must have been able to create the object.
    if let Some(parent) = editor.snapshot().get(editor.descriptor(id)?.header().parent)
        && !editor.is_member(ADMIN)
    {
        editor.env().check_privilege(&owner, parent, Privilege::Create)?;
    }
    for id in sequence::owned_by(editor.snapshot(), id, None).into_iter().chain([id]) {
        editor.edit_header(id, |header| {
            header.grants.remove(&owner);
            header.owner.clone_from(&owner);
        })?;
    }
    Ok(())
}
