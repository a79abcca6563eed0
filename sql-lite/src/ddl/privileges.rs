//! Changes of the owners of objects.
//! `REASSIGN OWNED` and `DROP OWNED` remove all references to a role, so that it can be dropped.

use std::collections::BTreeSet;

use flotilla_sql_types::error::{Notice, Result, Severity, SqlError, error};
use flotilla_sql_types::schema::{DATABASE_OWNER_ROLE, Defaults, DefaultsKind, Descriptor, Oid, Privilege, Relation};
use flotilla_system::auth::ADMIN;
use pg_query::protobuf::{AlterOwnerStmt, DropOwnedStmt, Node, ObjectType, ReassignOwnedStmt, RoleSpec};

use super::access::default_privileges;
use super::drop::{self, Object};
use super::editor::Editor;
use super::tree::{self, nodes, required};
use super::{publication, roles, sequence, types};

/// Runs `OWNER TO` for a database, a schema, a type or a publication.
pub(super) async fn alter_owner(editor: &mut Editor<'_>, statement: &AlterOwnerStmt) -> Result<String> {
    let tag = format!("ALTER {}", tree::object_keyword(statement.object_type()));
    let name = || tree::name_parts(tree::child(&statement.object)?).map(|parts| parts.concat());
    let id = match statement.object_type() {
        ObjectType::ObjectDatabase => {
            roles::check_creates_databases(editor, "change owner of database").await?;
            editor.database(&name()?)?
        }
        ObjectType::ObjectSchema => editor.schema(&name()?)?,
        ObjectType::ObjectPublication => publication::owned(editor, &name()?)?.header.id,
        kind @ (ObjectType::ObjectType | ObjectType::ObjectDomain) => {
            types::resolve(editor, tree::child(&statement.object)?, kind)?
        }
        _ => return Err(SqlError::unsupported(tag)),
    };
    editor.check_owner(id)?;
    set_owner(editor, id, required(&statement.newowner)?).await.map(|()| tag)
}

/// Gives an object that the user owns to another role. The sequences of a table go with it.
pub(super) async fn set_owner(editor: &mut Editor<'_>, id: Oid, role: &RoleSpec) -> Result<()> {
    let is_public = matches!(editor.descriptor(id)?, Descriptor::Schema(schema) if schema.header.name == "public");
    let owner = match role.rolename.as_str() {
        // Memory is charged to owners, so this role must not become a share that all owners of databases can use.
        DATABASE_OWNER_ROLE if is_public && editor.is_member(DATABASE_OWNER_ROLE) => DATABASE_OWNER_ROLE.to_owned(),
        _ => roles::new_owner(editor, role).await?,
    };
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
    if matches!(editor.descriptor(id)?, Descriptor::Publication(it) if it.members.is_none())
        && !editor.env().roles.is_admin(&owner)
    {
        return Err(error!(INSUFFICIENT_PRIVILEGE, "the owner of a FOR ALL TABLES publication must be a superuser"));
    }
    if let Some(parent) = editor.snapshot().get(editor.descriptor(id)?.header().parent)
        && !editor.is_member(ADMIN)
    {
        editor.env().check_privilege(&owner, parent, Privilege::Create)?;
    }
    for id in sequence::owned_by(editor.snapshot(), id, None).into_iter().chain([id]) {
        editor.edit_header(id, |header| header.set_owner(&owner))?;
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
            roles::check_creates_databases(editor, "change owner of database").await?;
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
        } else if header.grants.grantees().any(|role| former.contains(role) && *role != header.owner) {
            if editor.env().owns(&editor.env().user, header) {
                let is_removed = |role: &str| former.contains(role) && role != header.owner;
                editor.edit_header(header.id, |new| new.grants.remove_grantees(&header.owner, is_removed))?;
            } else {
                let content = error!(PRIVILEGE_NOT_REVOKED, "no privileges could be revoked for \"{}\"", header.name);
                editor.result.notices.push(Notice { severity: Severity::Warning, content });
            }
        }
        editor.env().work.yield_after_batch().await;
    }
    drop_default_privileges(editor, &former);
    drop::objects(editor, owned, tree::cascades(statement.behavior())).await
}

/// Removes the default privileges in the current database that `roles` have set, and those that name them, as far as
/// the user may change those.
fn drop_default_privileges(editor: &mut Editor<'_>, roles: &BTreeSet<String>) {
    let (snapshot, database) = (editor.snapshot(), editor.env().database);
    let is_affected = |row: &&Defaults| {
        matches!(row.kind, DefaultsKind::Privileges(_))
            && snapshot.database_of(row.scope).is_some_and(|found| found.header.id == database)
            && row.header.grants.grantees().chain([&row.header.owner]).any(|role| roles.contains(role))
            && editor.is_member(&row.header.owner)
    };
    let rows: Vec<_> = Defaults::all(snapshot).filter(is_affected).cloned().collect();
    for mut row in rows {
        if roles.contains(&row.header.owner) {
            editor.remove(row.header.id);
        } else {
            row.header.grants.remove_grantees(&row.header.owner, |role| roles.contains(role));
            default_privileges::store(editor, row);
        }
    }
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
    let contents = contents.chain(snapshot.extensions(editor.env().database).map(|extension| extension.header.id));
    let contents = contents.chain(snapshot.publications(editor.env().database).map(|it| it.header.id));
    snapshot.children(Oid::NONE).chain(contents).filter_map(|id| snapshot.get(id)).cloned().collect()
}

/// Returns whether one of `roles` owns `object`. A sequence that belongs to a table is left to follow that table.
fn is_owned_by(object: &Descriptor, roles: &BTreeSet<String>) -> bool {
    let follows_table = matches!(object, Descriptor::Sequence(sequence) if sequence.owned_by.is_some());
    !follows_table && roles.contains(&object.header().owner)
}
