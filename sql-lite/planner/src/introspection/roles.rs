//! The tables of `pg_catalog` that describe roles, and their stored settings and default privileges.
//!
//! No table shows a password verifier, not even to an administrator (docs/design/security.md).

use flotilla_sql_functions::context::Environment;
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{Acl, AclKind, DATABASE_OWNER_ROLE, Defaults, DefaultsKind, Oid, role_oid};
use flotilla_sql_types::value::Datum;
use flotilla_system::auth::{ADMIN, Role};

use super::{Row, collect_rows};

/// What PostgreSQL shows instead of any password.
const HIDDEN_PASSWORD: &str = "********";

/// Returns the rows that `row` builds for the cluster's roles, and for the pseudo role that owns the schema `public`.
fn for_roles(env: &Environment, row: impl Fn(&str, &Role) -> Option<Row>) -> Result<Vec<Row>> {
    let stored = env.roles.roles().iter().filter_map(|(name, role)| row(name, role));
    collect_rows(stored.chain(row(DATABASE_OWNER_ROLE, &Role::default())), env)
}

fn role_row(name: &str, role: &Role, env: &Environment) -> Row {
    let is_admin = env.roles.is_admin(name);
    row! {
        oid: role_oid(name), rolname: name, rolsuper: is_admin, rolinherit: !role.no_inherit,
        rolcreaterole: is_admin || role.creates_roles, rolcreatedb: is_admin || role.creates_databases,
        rolcanlogin: role.login, rolconnlimit: role.connection_limit.map_or(-1, i64::from),
        rolvaliduntil: valid_until(role), rolreplication: env.roles.may_replicate(name),
    }
}

fn valid_until(role: &Role) -> Datum {
    role.valid_until.map_or(Datum::Null, Datum::Timestamp)
}

fn settings_array(row: &Defaults) -> Datum {
    Datum::array(row.settings.iter().map(|(name, value)| format!("{name}={value}").into()).collect())
}

/// Returns the settings of a role that apply in all databases.
fn role_settings(name: &str, role: &Role, env: &Environment) -> Datum {
    let kind = DefaultsKind::RoleSettings(role.origin);
    Defaults::find(&env.snapshot, Oid::NONE, kind, name)
        .filter(|row| row.kind == kind)
        .map_or(Datum::Null, settings_array)
}

pub(super) fn pg_authid(env: &Environment) -> Result<Vec<Row>> {
    for_roles(env, |name, role| Some(role_row(name, role, env)))
}

pub(super) fn pg_roles(env: &Environment) -> Result<Vec<Row>> {
    for_roles(env, |name, role| {
        let own = row! { rolpassword: HIDDEN_PASSWORD, rolconfig: role_settings(name, role, env) };
        Some([role_row(name, role, env), own].concat())
    })
}

fn users(env: &Environment, password: Option<&str>) -> Result<Vec<Row>> {
    for_roles(env, |name, role| {
        let is_admin = env.roles.is_admin(name);
        role.login.then(|| {
            row! {
                usename: name, usesysid: role_oid(name), usecreatedb: is_admin || role.creates_databases,
                usesuper: is_admin, passwd: password, valuntil: valid_until(role),
                useconfig: role_settings(name, role, env), userepl: env.roles.may_replicate(name),
            }
        })
    })
}

pub(super) fn pg_user(env: &Environment) -> Result<Vec<Row>> {
    users(env, Some(HIDDEN_PASSWORD))
}

pub(super) fn pg_shadow(env: &Environment) -> Result<Vec<Row>> {
    users(env, None)
}

pub(super) fn pg_group(env: &Environment) -> Result<Vec<Row>> {
    for_roles(env, |name, role| {
        let members = env.roles.roles().iter().filter(|(_, member)| member.member_of.contains(name));
        let members = || Datum::array(members.map(|(member, _)| role_oid(member).into()).collect());
        (!role.login).then(|| row! { groname: name, grosysid: role_oid(name), grolist: members() })
    })
}

pub(super) fn pg_auth_members(env: &Environment) -> Result<Vec<Row>> {
    let rows = env.roles.roles().iter().flat_map(|(member, role)| {
        role.member_of.iter().map(move |name| {
            row! {
                roleid: role_oid(name), member: role_oid(member), grantor: role_oid(ADMIN),
                admin_option: role.admin_of.contains(name),
            }
        })
    });
    collect_rows(rows, env)
}

pub(super) fn pg_db_role_setting(env: &Environment) -> Result<Vec<Row>> {
    let rows = Defaults::all(&env.snapshot).filter(|row| !row.is_obsolete(&env.snapshot, &env.roles));
    let rows = rows.filter_map(|row| {
        let role = match row.kind {
            DefaultsKind::CommonSettings => 0,
            DefaultsKind::RoleSettings(_) => role_oid(&row.header.owner),
            DefaultsKind::Privileges(_) => return None,
        };
        Some(row! { setdatabase: row.scope, setrole: role, setconfig: settings_array(row) })
    });
    collect_rows(rows, env)
}

pub(super) fn pg_default_acl(env: &Environment) -> Result<Vec<Row>> {
    let rows = Defaults::all(&env.snapshot).filter_map(|row| {
        let DefaultsKind::Privileges(kind) = row.kind else { return None };
        env.snapshot.database_of(row.scope).filter(|database| database.header.id == env.database)?;
        let kind = match kind {
            AclKind::Table => "r",
            AclKind::Sequence => "S",
            AclKind::Function => "f",
            AclKind::Type => "T",
            AclKind::Schema => "n",
            AclKind::Database => return None,
        };
        Some(row! {
            oid: row.header.id, defaclrole: role_oid(&row.header.owner), defaclobjtype: kind,
            defaclnamespace: if row.scope == env.database { Oid::NONE } else { row.scope },
            defaclacl: row.header.grants.acl.as_ref().map_or(Datum::Null, Acl::to_datum),
        })
    });
    collect_rows(rows, env)
}
