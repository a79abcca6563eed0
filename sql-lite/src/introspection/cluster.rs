//! The tables of `pg_catalog` that describe databases, schemas, roles and sessions.

use flotilla_system::auth::ADMIN;

use super::Row;
use super::built_in::DEFAULT_TABLESPACE;
use super::objects::{BUILT_IN_OWNER, access_list, children};
use crate::context::{Environment, Phase, SessionTable};
use crate::error::Result;
use crate::functions::definitions::{PG_DATABASE, UTF8};
use crate::schema::{Descriptor, Oid, role_oid};
use crate::value::Datum;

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

/// Returns the regions of all databases. PostgreSQL has no such view.
pub(super) fn flotilla_regions(env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for database in children(Oid::NONE, env).map(Descriptor::header) {
        let Some(regions) = env.snapshot.regions_of(database.id) else { continue };
        rows.extend(regions.names.iter().map(|name| {
            row! {
                datname: database.name.as_str(), region: name.as_str(), is_default_home: name == regions.default_home(),
                survive: regions.survive.name(), confined: regions.is_confined,
            }
        }));
    }
    Ok(rows)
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

/// Returns the progress of all statements that work on a whole table. PostgreSQL has no such view.
pub(super) fn pg_stat_progress_bulk(env: &Environment) -> Result<Vec<Row>> {
    let columns = "pid datid datname relid index_relid command phase tuples_done tuples_total entries_done \
        entries_total bytes_processed";
    session_rows(SessionTable::Progress, columns, env)
}

/// Computes the columns of one progress view, given a function that returns a column of [`pg_stat_progress_bulk`].
type ProgressColumns = fn(&dyn Fn(&str) -> Datum) -> Row;

/// Returns the rows of [`pg_stat_progress_bulk`] whose command starts with `command`. Each is reduced to the columns
/// that all progress views share, and those that `convert` computes.
fn progress_of(command: &str, env: &Environment, convert: ProgressColumns) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for all in pg_stat_progress_bulk(env)? {
        let get = |name: &str| all.iter().find(|(column, _)| *column == name).map_or(Datum::Null, |it| it.1.clone());
        if get("command").as_str()?.starts_with(command) {
            let shared = ["pid", "datid", "datname", "relid", "command"].map(|name| (name, get(name)));
            rows.push(shared.into_iter().chain(convert(&get)).collect());
        }
    }
    Ok(rows)
}

pub(super) fn pg_stat_progress_copy(env: &Environment) -> Result<Vec<Row>> {
    progress_of("COPY", env, |get| {
        row! {
            type: "PIPE", bytes_processed: get("bytes_processed"), bytes_total: 0,
            tuples_processed: get("tuples_done"), tuples_excluded: 0,
        }
    })
}

pub(super) fn pg_stat_progress_create_index(env: &Environment) -> Result<Vec<Row>> {
    progress_of("CREATE INDEX", env, |get| {
        let is_in = |phase: Phase| get("phase") == Datum::from(phase.name());
        let (phase, done, total) = if is_in(Phase::WaitingForWriters) {
            ("waiting for writers before build", "tuples_done", "tuples_total")
        } else if is_in(Phase::Reading) {
            ("building index: scanning table", "tuples_done", "tuples_total")
        } else {
            ("building index: loading tuples in tree", "entries_done", "entries_total")
        };
        row! {
            index_relid: get("index_relid"), phase: phase, lockers_total: 0, lockers_done: 0, current_locker_pid: 0,
            blocks_total: 0, blocks_done: 0, tuples_total: get(total), tuples_done: get(done), partitions_total: 0,
            partitions_done: 0,
        }
    })
}
