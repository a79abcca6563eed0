//! `GRANT` and `REVOKE` on objects, and changes of their owners. Only an object's owner may do either.
//! `REASSIGN OWNED` and `DROP OWNED` remove all references to a role, so that it can be dropped.

use std::collections::BTreeSet;

use flotilla_system::auth::ADMIN;
use pg_query::protobuf::{
    AlterOwnerStmt, DropOwnedStmt, GrantStmt, GrantTargetType, Node, ObjectType, ReassignOwnedStmt, RoleSpec,
    RoleSpecType,
};

use super::drop::{self, Object};
use super::editor::Editor;
use super::tree::{self, nodes, required};
use super::{roles, sequence};
use crate::error::{Notice, Result, Severity, SqlError, error};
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
        if !editor.env().owns(&editor.env().user, descriptor.header()) {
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
    give_to(editor, id, owner)
}

fn give_to(editor: &mut Editor<'_>, id: Oid, owner: String) -> Result<()> {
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

/// Runs `REASSIGN OWNED`, which applies to the objects of the current database and to all databases.
pub(super) async fn reassign_owned(editor: &mut Editor<'_>, statement: &ReassignOwnedStmt) -> Result<()> {
    let former = former_owners(editor, &statement.roles).await?;
    let owner = roles::new_owner(editor, required(&statement.newrole)?).await?;
    let mut objects = reachable(editor);
    objects.retain(|object| is_owned_by(object, &former));
    for object in objects {
        if matches!(object, Descriptor::Database(_)) {
            editor.check_admin("change the owner of a database")?;
        }
        editor.check_owner(object.header().id)?;
        give_to(editor, object.header().id, owner.clone())?;
        editor.env().work.yield_after_batch().await;
    }
    Ok(())
}

/// Runs `DROP OWNED`: drops what the roles own in the current database, and revokes their privileges on its objects and
/// on all databases, where the user may do that.
pub(super) async fn drop_owned(editor: &mut Editor<'_>, statement: &DropOwnedStmt) -> Result<()> {
    let (former, mut owned) = (former_owners(editor, &statement.roles).await?, Vec::new());
    for object in reachable(editor) {
        let header = object.header();
        if is_owned_by(&object, &former) && !matches!(object, Descriptor::Database(_)) {
            editor.check_owner(header.id)?;
            owned.push(Object::Descriptor(header.id));
        } else if header.grants.keys().any(|role| former.contains(role)) {
            if editor.env().owns(&editor.env().user, header) {
                editor.edit_header(header.id, |header| header.grants.retain(|role, _| !former.contains(role)))?;
            } else {
                let content = error!(PRIVILEGE_NOT_REVOKED, "no privileges could be revoked for \"{}\"", header.name);
                editor.result.notices.push(Notice { severity: Severity::Warning, content });
            }
        }
        editor.env().work.yield_after_batch().await;
    }
    drop::objects(editor, owned, tree::cascades(statement.behavior())).await
}

/// Resolves the roles after `OWNED BY`, whose privileges the user must have.
async fn former_owners(editor: &mut Editor<'_>, list: &[Node]) -> Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for role in nodes!(list, RoleSpec)? {
        names.insert(roles::new_owner(editor, role).await?);
    }
    if names.contains(ADMIN) {
        let message = "the objects of role admin are required by the database system";
        return Err(error!(DEPENDENT_OBJECTS_STILL_EXIST, "{message}"));
    }
    Ok(names)
}

/// Returns all databases, and the schemas and relations of the current one. A parent comes before its children.
fn reachable(editor: &Editor<'_>) -> Vec<Descriptor> {
    let snapshot = editor.snapshot();
    let schemas = snapshot.children(editor.env().database);
    let contents = schemas.flat_map(|schema| [schema].into_iter().chain(snapshot.children(schema)));
    snapshot.children(Oid::NONE).chain(contents).filter_map(|id| snapshot.get(id)).cloned().collect()
}

/// Returns whether one of `roles` owns `object`. A sequence that belongs to a table is left to follow that table.
fn is_owned_by(object: &Descriptor, roles: &BTreeSet<String>) -> bool {
    let follows_table = matches!(object, Descriptor::Sequence(sequence) if sequence.owned_by.is_some());
    !follows_table && roles.contains(&object.header().owner)
}
