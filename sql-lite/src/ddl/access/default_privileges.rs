//! `ALTER DEFAULT PRIVILEGES`.
//!
//! The list of a role for a whole database replaces the initial privileges of the role's new objects. Its list for a
//! schema is added to that. A list that changes nothing is not stored.

use std::sync::Arc;

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{Acl, AclKind, Defaults, DefaultsKind, Descriptor, Oid, Privilege};
use pg_query::NodeEnum;
use pg_query::protobuf::{AlterDefaultPrivilegesStmt, ObjectType};

use super::grant::Request;
use crate::ddl::editor::Editor;
use crate::ddl::roles;
use crate::ddl::tree::{self, nodes};

pub(in crate::ddl) async fn alter(editor: &mut Editor<'_>, statement: &AlterDefaultPrivilegesStmt) -> Result<()> {
    let (action, database) = (tree::required(&statement.action)?, editor.env().database);
    let kind = match action.objtype() {
        ObjectType::ObjectTable => AclKind::Table,
        ObjectType::ObjectSequence => AclKind::Sequence,
        ObjectType::ObjectType => AclKind::Type,
        ObjectType::ObjectSchema => AclKind::Schema,
        ObjectType::ObjectFunction => AclKind::Function,
        _ => return Err(crate::SqlError::unsupported("default privileges on this kind of object")),
    };
    let (mut owners, mut scopes) = (vec![editor.env().user.to_string()], vec![database]);
    for option in tree::options(&statement.options)? {
        let NodeEnum::List(list) = tree::child(&option.arg)? else { return Err(tree::malformed()) };
        if option.defname == "roles" {
            owners.clear();
            for role in nodes!(list.items, RoleSpec)? {
                let owner = roles::new_owner(editor, role).await?;
                // The commit checks only the inherited roles and that of `SET ROLE` for a revocation.
                if !editor.is_member(&owner) {
                    editor.check_admin("change default privileges")?;
                }
                owners.push(owner);
            }
        } else if kind == AclKind::Schema {
            let message = "cannot use IN SCHEMA clause when using GRANT/REVOKE ON SCHEMAS";
            return Err(error!(INVALID_GRANT_OPERATION, "{message}"));
        } else {
            scopes = tree::strings(&list.items).into_iter().map(|name| editor.schema(name)).collect::<Result<_>>()?;
        }
    }
    if nodes!(action.privileges, AccessPriv)?.iter().any(|privilege| !privilege.cols.is_empty()) {
        return Err(error!(INVALID_GRANT_OPERATION, "default privileges cannot be set for columns"));
    }
    tree::reject(&[(scopes.iter().any(|id| id.is_temporary()), "default privileges in a temporary schema")])?;
    let request = Request::new(editor, action).await?;
    let privileges = request.privileges(kind)?;
    for owner in &owners {
        for scope in scopes.iter().copied() {
            editor.env().check_canceled()?;
            let mut row = match Defaults::find(editor.snapshot(), scope, DefaultsKind::Privileges(kind), owner).cloned()
            {
                Some(row) => row,
                None => Defaults::new(Oid::NONE, scope, DefaultsKind::Privileges(kind), owner),
            };
            let neutral = || if scope == database { Acl::initial(kind, owner) } else { Acl::default() };
            request.apply(row.header.grants.acl.get_or_insert_with(neutral), owner, privileges);
            if row.header.id == Oid::NONE && !is_neutral(&row, database) {
                row.header.id = editor.allocate_oid().await?;
            }
            store(editor, row);
        }
    }
    if scopes.iter().any(|scope| editor.check_privilege(*scope, Privilege::Create).is_ok()) {
        editor.context.catalog.announce_change();
    }
    Ok(())
}

/// Stores a row of default privileges in the current database, or removes it if it changes nothing.
pub(in crate::ddl) fn store(editor: &mut Editor<'_>, mut row: Defaults) {
    let (DefaultsKind::Privileges(_), Some(acl)) = (row.kind, &mut row.header.grants.acl) else { return };
    sort(acl, editor);
    if !is_neutral(&row, editor.env().database) {
        editor.put(Descriptor::Defaults(Arc::new(row)));
    } else if editor.snapshot().get(row.header.id).is_some() {
        editor.remove(row.header.id);
    }
}

/// Returns whether a row of default privileges in `database` changes nothing.
fn is_neutral(row: &Defaults, database: Oid) -> bool {
    let (DefaultsKind::Privileges(kind), Some(acl)) = (row.kind, &row.header.grants.acl) else { return true };
    if row.scope == database {
        acl.is_equivalent(&Acl::initial(kind, &row.header.owner))
    } else {
        acl.items().is_empty()
    }
}

/// Orders a list as PostgreSQL orders default privileges: by the age of the grantees.
fn sort(acl: &mut Acl, editor: &Editor<'_>) {
    acl.sort_by_grantee(|name| editor.env().roles.roles().get(name).map(|role| role.origin));
}

/// Returns the `Grants::acl` of a new object.
pub(in crate::ddl) fn for_new_object(object: &Descriptor, editor: &Editor<'_>) -> Option<Acl> {
    let (kind, header) = (object.acl_kind()?, object.header());
    let stored = |scope: Oid| {
        Defaults::find(editor.snapshot(), scope, DefaultsKind::Privileges(kind), &header.owner)?
            .header
            .grants
            .acl
            .as_ref()
    };
    let initial = Acl::initial(kind, &header.owner);
    let mut acl = stored(editor.env().database).unwrap_or(&initial).clone();
    if kind != AclKind::Schema {
        stored(header.parent).into_iter().flat_map(Acl::items).for_each(|item| acl.grant(item));
    }
    if acl.is_equivalent(&initial) {
        return (!kind.public().is_empty()).then_some(initial);
    }
    sort(&mut acl, editor);
    Some(acl)
}
