//! The tables of `pg_catalog` that describe databases, schemas, roles and sessions.

use flotilla_system::auth::ADMIN;

use super::Row;
use super::built_in::DEFAULT_TABLESPACE;
use super::objects::{BUILT_IN_OWNER, access_list, children};
use crate::context::{Environment, SessionTable};
use crate::error::Result;
use crate::functions::definitions::{PG_DATABASE, UTF8};
use crate::schema::{Descriptor, Oid, role_oid};

/// What PostgreSQL shows instead of any password.
const HIDDEN_PASSWORD: &str = "********";

pub(super) fn pg_namespace(env: &Environment) -> Result<Vec<Row>> {
    let built_in = [Oid::PG_CATALOG, Oid::INFORMATION_SCHEMA]
        .map(|id| row! { oid: id, nspname: env.schema_name(id), nspowner: role_oid(BUILT_IN_OWNER) });
    let stored = children(env.database, env).map(Descriptor::header).map(|schema| {
        row! {
            oid: schema.id, nspname: schema.name.as_str(), nspowner: role_oid(&schema.owner),
            nspacl: access_list(schema, "UC"),
        }
    });
    Ok(built_in.into_iter().chain(stored).collect())
}

pub(super) fn pg_database(env: &Environment) -> Result<Vec<Row>> {
    let rows = children(Oid::NONE, env).map(Descriptor::header).map(|database| {
        row! {
            oid: database.id, datname: database.name.as_str(), datdba: role_oid(&database.owner), encoding: UTF8,
            datlocprovider: "c", datallowconn: true, datconnlimit: -1, dattablespace: DEFAULT_TABLESPACE,
            datcollate: "C", datctype: "C", datacl: access_list(database, "Cc"),
        }
    });
    Ok(rows.collect())
}

pub(super) fn pg_shdescription(env: &Environment) -> Result<Vec<Row>> {
    let rows = children(Oid::NONE, env).map(Descriptor::header).filter_map(|database| {
        Some(row! { objoid: database.id, classoid: PG_DATABASE, description: database.comment.as_deref()? })
    });
    Ok(rows.collect())
}

pub(super) fn pg_roles(env: &Environment) -> Result<Vec<Row>> {
    let rows = env.roles.roles().iter().map(|(name, role)| {
        let is_admin = env.is_member(name, ADMIN);
        row! {
            oid: role_oid(name), rolname: name.as_str(), rolsuper: is_admin, rolinherit: true, rolcreaterole: is_admin,
            rolcreatedb: is_admin, rolcanlogin: role.login, rolconnlimit: -1, rolpassword: HIDDEN_PASSWORD,
        }
    });
    Ok(rows.collect())
}

pub(super) fn pg_user(env: &Environment) -> Result<Vec<Row>> {
    let rows = env.roles.roles().iter().filter(|(_, role)| role.login).map(|(name, _)| {
        let is_admin = env.is_member(name, ADMIN);
        row! {
            usename: name.as_str(), usesysid: role_oid(name), usecreatedb: is_admin, usesuper: is_admin,
            passwd: HIDDEN_PASSWORD,
        }
    });
    Ok(rows.collect())
}

pub(super) fn pg_auth_members(env: &Environment) -> Result<Vec<Row>> {
    let rows = env.roles.roles().iter().flat_map(|(member, role)| {
        let row = |name: &String| row! { roleid: role_oid(name), member: role_oid(member), grantor: role_oid(ADMIN) };
        role.member_of.iter().map(row)
    });
    Ok(rows.collect())
}

/// Returns the session's rows of `table`, whose values belong to `columns`, a list separated by spaces.
fn session_rows(table: SessionTable, columns: &'static str, env: &Environment) -> Result<Vec<Row>> {
    Ok(env.session.rows(table, env).into_iter().map(|values| columns.split(' ').zip(values).collect()).collect())
}

pub(super) fn pg_settings(env: &Environment) -> Result<Vec<Row>> {
    session_rows(SessionTable::Settings, "name setting unit short_desc vartype boot_val reset_val", env)
}

pub(super) fn pg_prepared_statements(env: &Environment) -> Result<Vec<Row>> {
    session_rows(SessionTable::PreparedStatements, "name statement prepare_time parameter_types from_sql", env)
}

pub(super) fn pg_cursors(env: &Environment) -> Result<Vec<Row>> {
    session_rows(SessionTable::Cursors, "name statement is_holdable is_binary is_scrollable creation_time", env)
}

pub(super) fn pg_stat_activity(env: &Environment) -> Result<Vec<Row>> {
    let columns =
        "datid datname pid usename application_name client_addr backend_start xact_start query_start state query";
    let mut rows = session_rows(SessionTable::Activity, columns, env)?;
    for row in &mut rows {
        row.extend(row! { backend_type: "client backend" });
    }
    Ok(rows)
}

pub(super) fn pg_stat_statements(env: &Environment) -> Result<Vec<Row>> {
    let columns = "userid dbid queryid query calls total_exec_time min_exec_time max_exec_time mean_exec_time rows \
        errors retries round_trips";
    session_rows(SessionTable::StatementStatistics, columns, env)
}
