//! Users and roles. They are the cluster's own, which the key-value API uses too.
//!
//! A statement becomes a list of changes, which [`auth::Statement`] permits or rejects. The checks of privileges in
//! this module only come earlier, so that nobody can have a password hashed without the right to set it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use flotilla_security::password::{Password, Verifier};
use flotilla_sql_exec::catalog::{Author, describe_role_dependents, role_dependents};
use flotilla_sql_types::error::{Result, SqlError, SqlState, error};
use flotilla_sql_types::schema::{DATABASE_OWNER_ROLE, PUBLIC_ROLE};
use flotilla_sql_types::value::{Type, from_text, parse_bool};
use flotilla_system::SystemError;
use flotilla_system::auth::{self, ADMIN, Actor, Attribute, Change, Membership};
use pg_query::NodeEnum;
use pg_query::protobuf::{
    AlterRoleStmt, CreateRoleStmt, DefElem, DropRoleStmt, GrantRoleStmt, RoleSpec, RoleSpecType, RoleStmtType,
};

use super::access::settings;
use super::editor::Editor;
use super::tree::{self, nodes, required};

/// Replaces the statement's roles with the current ones, because the node's cache may be outdated. They include the
/// transaction's own changes.
async fn read_current(editor: &mut Editor<'_>) -> Result<()> {
    let known = editor.env().roles.committed();
    let newer = auth::read_if_newer(editor.txn().router(), &known, editor.txn().deadline()).await?;
    editor.context.env.roles = editor.context.catalog.roles().apply_to(&newer.map_or(known, Arc::new))?;
    Ok(())
}

/// Returns `name` if there is such a role now.
pub(super) async fn existing(editor: &mut Editor<'_>, name: &str) -> Result<String> {
    if name == DATABASE_OWNER_ROLE {
        return Err(SqlError::unsupported(format_args!("this use of the predefined role {name}")));
    }
    read_current(editor).await?;
    let role = editor.env().roles.roles().get(name);
    let role = role.ok_or_else(|| error!(UNDEFINED_OBJECT, "role \"{name}\" does not exist"))?;
    editor.context.catalog.roles().note_named(name, role.origin);
    Ok(name.to_owned())
}

pub(super) async fn resolve(editor: &mut Editor<'_>, role: &RoleSpec) -> Result<String> {
    match role.roletype() {
        RoleSpecType::RolespecCstring => existing(editor, &role.rolename).await,
        RoleSpecType::RolespecPublic => existing(editor, PUBLIC_ROLE).await,
        RoleSpecType::RolespecSessionUser => Ok(editor.env().session_user.to_string()),
        _ => Ok(editor.env().user.to_string()),
    }
}

/// Like [`resolve`], but also accepts [`DATABASE_OWNER_ROLE`].
pub(super) async fn resolve_any(editor: &mut Editor<'_>, role: &RoleSpec) -> Result<String> {
    if role.rolename == DATABASE_OWNER_ROLE { Ok(role.rolename.clone()) } else { resolve(editor, role).await }
}

/// Resolves a role as which the user may act, such as one to which the user may give an object.
pub(super) async fn new_owner(editor: &mut Editor<'_>, role: &RoleSpec) -> Result<String> {
    let name = resolve(editor, role).await?;
    check_may_assume(editor, &name).map(|()| name)
}

pub(super) fn check_may_assume(editor: &Editor<'_>, name: &str) -> Result<()> {
    if editor.env().roles.may_assume(&editor.env().user, name) {
        return Ok(());
    }
    Err(error!(INSUFFICIENT_PRIVILEGE, "must be member of role \"{name}\""))
}

/// Fails unless the user is an administrator, or has the attribute `CREATEDB` now.
pub(super) async fn check_creates_databases(editor: &mut Editor<'_>, action: &str) -> Result<()> {
    if !editor.is_member(ADMIN) {
        read_current(editor).await?;
    }
    check_cached_creates_databases(editor, action)
}

/// Like [`check_creates_databases`], with the roles that the statement has.
pub(super) fn check_cached_creates_databases(editor: &Editor<'_>, action: &str) -> Result<()> {
    let role = editor.env().roles.roles().get(&*editor.env().user);
    if role.is_some_and(|role| role.creates_databases) { Ok(()) } else { editor.check_admin(action) }
}

/// Fails unless the user is an administrator, or has the attribute `CREATEROLE` now.
async fn check_creates_roles(editor: &mut Editor<'_>, action: &str) -> Result<()> {
    read_current(editor).await?;
    let role = editor.env().roles.roles().get(&*editor.env().user);
    if role.is_some_and(|role| role.creates_roles) { Ok(()) } else { editor.check_admin(action) }
}

/// Fails unless the user may alter and drop the role `name`.
pub(super) fn check_manages(editor: &Editor<'_>, name: &str, action: &str) -> Result<()> {
    if editor.env().roles.manages(&editor.env().user, name) { Ok(()) } else { editor.check_admin(action) }
}

/// Fails if `name` has the prefix of PostgreSQL's predefined roles.
pub(super) fn check_not_reserved(name: &str) -> Result<()> {
    if name.starts_with("pg_") { Err(error!(RESERVED_NAME, "role name \"{name}\" is reserved")) } else { Ok(()) }
}

pub(super) async fn create(editor: &mut Editor<'_>, statement: &CreateRoleStmt) -> Result<()> {
    check_creates_roles(editor, "create role").await?;
    let (name, options) = (statement.role.clone(), tree::options(&statement.options)?);
    check_not_reserved(&name)?;
    if editor.env().roles.roles().contains_key(&name) {
        return Err(error!(DUPLICATE_OBJECT, "role \"{name}\" already exists"));
    }
    let mut login = statement.stmt_type() == RoleStmtType::RolestmtUser;
    let (mut password, mut member_of, mut changes) = (None, BTreeSet::new(), Vec::new());
    let is_admin = flag(&options, "superuser")? == Some(true);
    for option in options {
        match option.defname.as_str() {
            "password" => password = verifier(editor, option)?,
            "canlogin" => login = is_enabled(option)?,
            "superuser" => member_of.extend(is_admin.then(|| ADMIN.to_owned())),
            "addroleto" => member_of.extend(listed_roles(editor, option).await?),
            kind @ ("rolemembers" | "adminmembers") => {
                for member in listed_roles(editor, option).await? {
                    changes.push(membership(true, &name, &member));
                    changes.extend((kind == "adminmembers").then(|| admin_option(true, &name, &member)));
                }
            }
            _ => changes.extend(attribute_change(editor, &name, option, is_admin)?),
        }
    }
    changes.insert(0, Change::Create { name, login, password, member_of, if_not_exists: false });
    apply(editor, changes).await
}

pub(super) async fn alter(editor: &mut Editor<'_>, statement: &AlterRoleStmt) -> Result<()> {
    let name = resolve(editor, required(&statement.role)?).await?;
    let (options, mut changes) = (tree::options(&statement.options)?, Vec::new());
    let sets_password = matches!(options[..], [option] if option.defname == "password" && password(option).is_some());
    if sets_password && name == *editor.env().user {
        let change = Change::SetPassword { user: name.clone(), password: Some(Verifier::unmatchable()) };
        if !editor.is_member(ADMIN) {
            editor.env().roles.committed().check_actor(actor(editor), &change).map_err(change_error)?;
            (editor.services.admit_own_change)(editor.env().login_user())?;
        }
    } else if !matches!(options[..], [option] if option.defname == "rolemembers") {
        check_not_reserved(&name)?;
        check_manages(editor, &name, "alter role")?;
    }
    let was_admin = editor.env().roles.is_admin(&name);
    let is_admin = flag(&options, "superuser")?.unwrap_or(was_admin);
    for option in options {
        match option.defname.as_str() {
            "password" => changes.push(Change::SetPassword { user: name.clone(), password: verifier(editor, option)? }),
            "superuser" if is_admin == was_admin => {}
            "superuser" => {
                let mut parents = editor.env().roles.roles().get(&name).into_iter().flat_map(|role| &role.member_of);
                if let Some(parent) = parents.find(|it| !is_admin && *it != ADMIN && editor.env().roles.is_admin(it)) {
                    return Err(error!(INVALID_GRANT_OPERATION, "{name} is a superuser as a member of {parent}")
                        .with_hint("Revoke that role instead."));
                }
                changes.push(membership(is_admin, ADMIN, &name));
            }
            // `ALTER GROUP ... ADD USER` and `DROP USER`.
            "rolemembers" => {
                let members = listed_roles(editor, option).await?;
                changes.extend(members.iter().map(|member| membership(statement.action > 0, &name, member)));
            }
            _ => changes.extend(attribute_change(editor, &name, option, is_admin)?),
        }
    }
    apply(editor, changes).await
}

pub(super) async fn drop(editor: &mut Editor<'_>, statement: &DropRoleStmt) -> Result<()> {
    check_creates_roles(editor, "drop role").await?;
    let mut names = BTreeSet::new();
    for role in nodes!(statement.roles, RoleSpec)? {
        match resolve(editor, role).await {
            Ok(name) => names.extend([name]),
            Err(error) => {
                editor.skip_or_fail(statement.missing_ok && error.state == SqlState::UNDEFINED_OBJECT, error)?
            }
        }
    }
    let in_use = [&editor.env().user, &editor.env().session_user];
    if in_use.into_iter().any(|user| names.contains(&**user) && !auth::is_builtin(user)) {
        return Err(change_error(SystemError::DropsCurrentUser));
    }
    for name in &names {
        check_manages(editor, name, "drop role")?;
        editor.context.catalog.lock_role(name).await?;
    }
    // The former holders of the locks may have given the roles an object. The roles are read after the descriptors, so
    // that the settings of a new role do not look obsolete.
    editor.context.catalog.refresh().await?;
    editor.context.env.snapshot = editor.context.catalog.snapshot();
    read_current(editor).await?;
    let change = |name: &String| Change::Drop {
        name: name.clone(),
        login: can_log_in(editor, name),
        if_exists: statement.missing_ok,
        dependents: role_dependents,
    };
    let changes = names.iter().map(change).collect();
    apply(editor, changes).await?;
    for role in names {
        let dependents = describe_role_dependents(editor.snapshot(), &role);
        if !dependents.is_empty() {
            return Err(change_error(SystemError::RoleInUse { role, dependents }));
        }
        editor.context.catalog.roles().note_dropped(&role, &editor.context.catalog.committed());
    }
    settings::remove_obsolete(editor);
    Ok(())
}

/// Runs `GRANT role TO member` or the corresponding `REVOKE`.
pub(super) async fn grant(editor: &mut Editor<'_>, statement: &GrantRoleStmt) -> Result<String> {
    let mut has_admin_option = None;
    for option in nodes!(statement.opt, DefElem)? {
        match (option.defname.to_uppercase().as_str(), parse_bool(&tree::option_text(option)?)) {
            ("ADMIN", Some(value)) => has_admin_option = Some(value),
            // Newer versions of `pg_dumpall` spell out what all memberships have here.
            ("INHERIT" | "SET", Some(true)) if statement.is_grant => {}
            (name, _) => return Err(SqlError::unsupported(format_args!("the membership option {name}"))),
        }
    }
    // PostgreSQL 15 only records the grantor, and ignores it in `REVOKE`.
    if let Some(grantor) = statement.grantor.as_ref().filter(|_| statement.is_grant)
        && resolve(editor, grantor).await? != *editor.env().user
    {
        editor.check_admin("set the grantor")?;
    }
    let mut changes = Vec::new();
    for role in nodes!(statement.granted_roles, AccessPriv)? {
        let role = existing(editor, &role.priv_name).await?;
        for member in nodes!(statement.grantee_roles, RoleSpec)? {
            let member = resolve(editor, member).await?;
            // `REVOKE ADMIN OPTION FOR` keeps the membership.
            if statement.is_grant || has_admin_option.is_none() {
                changes.push(membership(statement.is_grant, &role, &member));
            }
            changes.extend(has_admin_option.map(|value| admin_option(value, &role, &member)));
        }
    }
    apply(editor, changes).await?;
    Ok(if statement.is_grant { "GRANT ROLE" } else { "REVOKE ROLE" }.to_owned())
}

fn membership(is_grant: bool, role: &str, member: &str) -> Change {
    let membership = Membership { role: role.to_owned(), member: member.to_owned() };
    if is_grant { Change::GrantRole(membership) } else { Change::RevokeRole(membership) }
}

fn admin_option(value: bool, role: &str, member: &str) -> Change {
    Change::SetAdminOption(Membership { role: role.to_owned(), member: member.to_owned() }, value)
}

fn can_log_in(editor: &Editor<'_>, name: &str) -> bool {
    editor.env().roles.roles().get(name).is_some_and(|role| role.login)
}

fn is_enabled(option: &DefElem) -> Result<bool> {
    Ok(tree::option_text(option)? == "true")
}

/// Returns the value of the Boolean option `name`, if it is given.
fn flag(options: &[&DefElem], name: &str) -> Result<Option<bool>> {
    options.iter().find(|option| option.defname == name).map(|option| is_enabled(option)).transpose()
}

async fn listed_roles(editor: &mut Editor<'_>, option: &DefElem) -> Result<Vec<String>> {
    let NodeEnum::List(list) = tree::child(&option.arg)? else { return Err(tree::malformed()) };
    let mut names = Vec::new();
    for role in nodes!(list.items, RoleSpec)? {
        names.push(resolve(editor, role).await?);
    }
    Ok(names)
}

/// Returns the change that an attribute of the role `name` needs, if any. An attribute that Flotilla does not store is
/// accepted if it is true of the role anyway. `is_admin` says whether that is an administrator after the statement.
fn attribute_change(editor: &Editor<'_>, name: &str, option: &DefElem, is_admin: bool) -> Result<Option<Change>> {
    let attribute = match option.defname.as_str() {
        "canlogin" => Attribute::Login(is_enabled(option)?),
        "inherit" => Attribute::NoInherit(!is_enabled(option)?),
        "createdb" | "createrole" if auth::is_builtin(name) && is_admin => return Ok(None),
        "createdb" => Attribute::CreatesDatabases(is_enabled(option)?),
        "createrole" => Attribute::CreatesRoles(is_enabled(option)?),
        "connectionlimit" => match tree::option_text(option)?.as_str() {
            "-1" => Attribute::ConnectionLimit(None),
            text => {
                let invalid = |_| error!(INVALID_PARAMETER_VALUE, "invalid connection limit: {text}");
                Attribute::ConnectionLimit(Some(text.parse().map_err(invalid)?))
            }
        },
        "validUntil" => {
            let until = from_text(&tree::option_text(option)?, Type::TIMESTAMPTZ, editor.env())?;
            Attribute::ValidUntil(Some(until.as_timestamp()?))
        }
        "isreplication" | "bypassrls" if is_admin && is_enabled(option)? => return Ok(None),
        "isreplication" if is_enabled(option)? => {
            flotilla_sql_replication::check_version(editor.txn().router()).map(|()| Attribute::Replicates(true))?
        }
        "isreplication" if editor.env().roles.roles().get(name).is_some_and(|role| role.replicates) => {
            Attribute::Replicates(false)
        }
        "isreplication" | "bypassrls" if !is_enabled(option)? => return Ok(None),
        other => return Err(SqlError::unsupported(format_args!("the role attribute {}", other.to_uppercase()))),
    };
    let now = UNIX_EPOCH + Duration::from_nanos(editor.txn().router().clock().physical().wall);
    Ok(Some(Change::SetAttribute { name: name.to_owned(), attribute, now }))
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
    if text.strip_prefix("md5").is_some_and(|hash| hash.len() == 32 && hash.bytes().all(|it| it.is_ascii_hexdigit())) {
        return Err(SqlError::unsupported("a password that is hashed with MD5")
            .with_hint("Send the password itself, or a SCRAM-SHA-256 verifier."));
    }
    if editor.is_insecure {
        return Err(error!(
            OBJECT_NOT_IN_PREREQUISITE_STATE,
            "passwords require TLS, and this node runs with --insecure"
        ));
    }
    let invalid = |error| error!(INVALID_PARAMETER_VALUE, "{error}");
    match Verifier::from_client(&text).map_err(invalid)? {
        Some(verifier) => Ok(Some(verifier)),
        None => Ok(Some(Verifier::new(&Password::new(text).map_err(invalid)?))),
    }
}

/// Returns the user who has logged in.
fn actor<'a>(editor: &'a Editor<'_>) -> Actor<'a> {
    let (user, roles) = (editor.env().login_user(), editor.env().roles.committed());
    Actor { user, generation: editor.password.as_ref().map(|proof| proof.generation(&roles, user)) }
}

/// Adds all changes to the transaction, or none.
async fn apply(editor: &mut Editor<'_>, changes: Vec<Change>) -> Result<()> {
    if changes.is_empty() {
        return Ok(());
    }
    read_current(editor).await?;
    changes.iter().for_each(|change| editor.audit.add(change));
    let (env, now) = (editor.env(), editor.txn().router().clock().now().map_err(flotilla_kv::KvError::from)?);
    let statement = auth::Statement::new(&env.roles, actor(editor), &env.user, changes, now);
    let (user, password) = (Arc::clone(env.login_user()), editor.password.clone());
    let author = Author { user, password, events: editor.services.events.clone() };
    let roles = editor.context.catalog.roles().add(statement, author, &env.roles).map_err(change_error)?;
    editor.context.env.roles = roles;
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
