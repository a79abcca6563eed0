//! Users and roles. They are the cluster's own, which the key-value API uses too.
//!
//! They are stored outside the SQL catalog, so a change takes effect at once and cannot be part of a transaction block.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_security::password::{Password, Verifier};
use flotilla_system::auth::{self, ADMIN, Actor, Change, Membership};
use flotilla_system::{SystemError, records};
use pg_query::NodeEnum;
use pg_query::protobuf::{
    AlterRoleStmt, CreateRoleStmt, DefElem, DropRoleStmt, GrantRoleStmt, RoleSpec, RoleSpecType, RoleStmtType,
};

use super::editor::Editor;
use super::tree::{self, nodes, required};
use crate::catalog::role_dependents;
use crate::error::{Result, SqlError, SqlState, error};
use crate::schema::PUBLIC_ROLE;

/// Returns `name` if there is such a role. The node's cache may be outdated, so this reads the current roles.
pub(super) async fn existing(editor: &mut Editor<'_>, name: &str) -> Result<String> {
    if let Some(roles) =
        auth::read_if_newer(editor.txn().router(), &editor.env().roles, editor.txn().deadline()).await?
    {
        editor.context.env.roles = Arc::new(roles);
    }
    let role = editor.env().roles.roles().get(name);
    let role = role.ok_or_else(|| error!(UNDEFINED_OBJECT, "role \"{name}\" does not exist"))?;
    editor.context.catalog.note_role(name, role.created);
    Ok(name.to_owned())
}

pub(super) async fn resolve(editor: &mut Editor<'_>, role: &RoleSpec) -> Result<String> {
    match role.roletype() {
        RoleSpecType::RolespecCstring => existing(editor, &role.rolename).await,
        RoleSpecType::RolespecPublic => existing(editor, PUBLIC_ROLE).await,
        _ => Ok(editor.env().user.to_string()),
    }
}

/// Resolves a role whose privileges the user has, such as one to which the user may give an object.
pub(super) async fn new_owner(editor: &mut Editor<'_>, role: &RoleSpec) -> Result<String> {
    let name = resolve(editor, role).await?;
    if editor.is_member(&name) {
        Ok(name)
    } else {
        Err(error!(INSUFFICIENT_PRIVILEGE, "must be member of role \"{name}\""))
    }
}

pub(super) async fn create(editor: &mut Editor<'_>, statement: &CreateRoleStmt) -> Result<()> {
    editor.require_own_transaction("CREATE ROLE")?;
    editor.check_admin("create role")?;
    let name = statement.role.clone();
    let mut login = statement.stmt_type() == RoleStmtType::RolestmtUser;
    let (mut password, mut member_of) = (None, BTreeSet::new());
    for option in tree::options(&statement.options)? {
        match (option.defname.as_str(), tree::child(&option.arg).ok()) {
            ("password", _) => password = verifier(editor, option)?,
            ("canlogin", _) => login = is_enabled(option)?,
            ("superuser", _) => member_of.extend(is_enabled(option)?.then(|| ADMIN.to_owned())),
            ("addroleto", Some(NodeEnum::List(roles))) => {
                for role in nodes!(roles.items, RoleSpec)? {
                    member_of.insert(resolve(editor, role).await?);
                }
            }
            _ => check_default(option)?,
        }
    }
    let change = Change::Create { name: name.clone(), login, password, member_of, if_not_exists: false };
    if existing(editor, &name).await.is_ok() {
        return Err(error!(DUPLICATE_OBJECT, "role \"{name}\" already exists"));
    }
    apply(editor, &[change]).await
}

pub(super) async fn alter(editor: &mut Editor<'_>, statement: &AlterRoleStmt) -> Result<()> {
    editor.require_own_transaction("ALTER ROLE")?;
    let name = resolve(editor, required(&statement.role)?).await?;
    let (options, mut changes) = (tree::options(&statement.options)?, Vec::new());
    // This comes first, because hashing a password is expensive.
    let sets_password = matches!(options[..], [option] if option.defname == "password" && password(option).is_some());
    if sets_password {
        let change = Change::SetPassword { user: name.clone(), password: Some(Verifier::unmatchable()) };
        editor.env().roles.check_actor(actor(editor), &change).map_err(change_error)?;
        if !editor.is_member(ADMIN) {
            (editor.services.admit_own_change)(&editor.env().user)?;
        }
    } else {
        editor.check_admin("alter role")?;
    }
    for option in options {
        match option.defname.as_str() {
            "password" => changes.push(Change::SetPassword { user: name.clone(), password: verifier(editor, option)? }),
            "superuser" => changes.push(membership(is_enabled(option)?, ADMIN, &name)),
            "canlogin" if is_enabled(option)? == can_log_in(editor, &name) => {}
            _ => check_default(option)?,
        }
    }
    apply(editor, &changes).await
}

pub(super) async fn drop(editor: &mut Editor<'_>, statement: &DropRoleStmt) -> Result<()> {
    editor.require_own_transaction("DROP ROLE")?;
    editor.check_admin("drop role")?;
    let mut names = BTreeSet::new();
    for role in nodes!(statement.roles, RoleSpec)? {
        match resolve(editor, role).await {
            Ok(name) => names.extend([name]),
            Err(error) => {
                editor.skip_or_fail(statement.missing_ok && error.state == SqlState::UNDEFINED_OBJECT, error)?
            }
        }
    }
    for name in &names {
        editor.context.catalog.lock_role(name).await?;
    }
    let change = |name: String| Change::Drop {
        login: can_log_in(editor, &name),
        name,
        if_exists: true,
        dependents: role_dependents,
    };
    let changes: Vec<_> = names.into_iter().map(change).collect();
    apply(editor, &changes).await
}

/// Runs `GRANT role TO member` or the corresponding `REVOKE`.
pub(super) async fn grant(editor: &mut Editor<'_>, statement: &GrantRoleStmt) -> Result<String> {
    let tag = if statement.is_grant { "GRANT ROLE" } else { "REVOKE ROLE" };
    editor.require_own_transaction(tag)?;
    editor.check_admin("change the members of a role")?;
    tree::reject(&[(!statement.opt.is_empty(), "a membership option"), (statement.grantor.is_some(), "GRANTED BY")])?;
    let mut changes = Vec::new();
    for role in nodes!(statement.granted_roles, AccessPriv)? {
        let role = existing(editor, &role.priv_name).await?;
        for member in nodes!(statement.grantee_roles, RoleSpec)? {
            changes.push(membership(statement.is_grant, &role, &resolve(editor, member).await?));
        }
    }
    apply(editor, &changes).await.map(|()| tag.to_owned())
}

fn membership(is_grant: bool, role: &str, member: &str) -> Change {
    let membership = Membership { role: role.to_owned(), member: member.to_owned() };
    if is_grant { Change::GrantRole(membership) } else { Change::RevokeRole(membership) }
}

fn can_log_in(editor: &Editor<'_>, name: &str) -> bool {
    editor.env().roles.roles().get(name).is_some_and(|role| role.login)
}

fn is_enabled(option: &DefElem) -> Result<bool> {
    Ok(tree::option_text(option)? == "true")
}

/// Accepts an attribute that Flotilla does not store, if it has the value that all roles have.
fn check_default(option: &DefElem) -> Result<()> {
    match (option.defname.as_str(), tree::option_text(option).unwrap_or_default().as_str()) {
        ("createdb" | "createrole" | "isreplication" | "bypassrls", "false")
        | ("inherit", "true")
        | ("connectionlimit", "-1")
        | ("validUntil", "infinity") => Ok(()),
        ("validUntil", _) => Err(SqlError::unsupported("VALID UNTIL")),
        (name, _) => Err(SqlError::unsupported(format!("role option \"{name}\""))),
    }
}

/// Returns `None` for `PASSWORD NULL` and for an empty password.
fn password(option: &DefElem) -> Option<String> {
    tree::option_text(option).ok().filter(|text| !text.is_empty())
}

fn verifier(editor: &mut Editor<'_>, option: &DefElem) -> Result<Option<Verifier>> {
    if tree::option_text(option).is_ok_and(|text| text.is_empty()) {
        editor.notice(error!(SUCCESSFUL_COMPLETION, "empty string is not a valid password, clearing password"));
    }
    let Some(text) = password(option) else { return Ok(None) };
    if editor.is_insecure {
        return Err(error!(
            OBJECT_NOT_IN_PREREQUISITE_STATE,
            "passwords require TLS, and this node runs with --insecure"
        ));
    }
    let is_md5 = text.strip_prefix("md5").is_some_and(|hash| hash.len() == 32);
    tree::reject(&[(is_md5 || text.starts_with("SCRAM-SHA-256$"), "a password that is already hashed")])?;
    let password = Password::new(text).map_err(|error| error!(INVALID_PARAMETER_VALUE, "{error}"))?;
    Ok(Some(Verifier::new(&password)))
}

fn actor<'a>(editor: &'a Editor<'_>) -> Actor<'a> {
    Actor { user: &editor.env().user, generation: editor.password_generation }
}

/// Applies all changes or none.
async fn apply(editor: &mut Editor<'_>, changes: &[Change]) -> Result<()> {
    if changes.is_empty() {
        return Ok(());
    }
    let (router, actor, mut requests) = (editor.txn().router(), actor(editor), Vec::new());
    for change in changes {
        editor.audit.add(change);
        requests.push((router.request_id().map_err(SystemError::from)?, change.clone()));
    }
    let (events, requests) = (&editor.services.events.for_user(Some(actor.user)), &requests[..]);
    let changed = records::transact(router, editor.txn().limited_deadline(), |txn| async move {
        auth::change_in(&txn, events, actor, requests).await
    });
    let (roles, _) = match changed.await.map_err(change_error) {
        Ok(changed) => changed,
        Err(error) => return Err(editor.txn().convert(error).await),
    };
    editor.context.env.roles = Arc::new(roles);
    editor.result.changed_roles = true;
    Ok(())
}

fn change_error(error: SystemError) -> SqlError {
    match error {
        SystemError::RoleExists(message) => error!(DUPLICATE_OBJECT, "{message}"),
        SystemError::RoleNotFound(message) => error!(UNDEFINED_OBJECT, "{message}"),
        SystemError::Rejected(message) => error!(INVALID_GRANT_OPERATION, "{message}"),
        SystemError::PermissionDenied(message) => error!(INSUFFICIENT_PRIVILEGE, "{message}"),
        SystemError::DropsCurrentUser => error!(OBJECT_IN_USE, "{error}"),
        SystemError::RoleInUse { role, dependents } => {
            error!(DEPENDENT_OBJECTS_STILL_EXIST, "role \"{role}\" cannot be dropped because some objects depend on it")
                .with_detail(dependents.join("\n"))
                .with_hint("Run REASSIGN OWNED and then DROP OWNED in each of their databases.")
        }
        other => other.into(),
    }
}
