//! The tables of `pg_catalog` that describe databases, schemas, roles and sessions.

use std::collections::BTreeSet;

use flotilla_sql_functions::context::{Environment, Phase, SessionTable};
use flotilla_sql_functions::functions::definitions::{PG_CLASS, PG_DATABASE, PG_NAMESPACE, PG_TYPE, UTF8};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{AclKind, Descriptor, Oid, TEMPLATE_DATABASE, role_oid};
use flotilla_sql_types::value::Datum;
use flotilla_system::auth::{ADMIN, ROOT, is_predefined};

use super::built_in::DEFAULT_TABLESPACE;
use super::objects::{BUILT_IN_OWNER, access_list, children};
use super::{Row, collect_rows, extend_rows, push_row};

pub(super) fn pg_namespace(env: &Environment) -> Result<Vec<Row>> {
    let built_in = [Oid::PG_CATALOG, Oid::INFORMATION_SCHEMA]
        .map(|id| row! { oid: id, nspname: env.schema_name(id), nspowner: role_oid(BUILT_IN_OWNER) });
    let stored = children(env.database, env).map(Descriptor::header).map(|schema| {
        row! {
            oid: schema.id, nspname: schema.name.as_str(), nspowner: role_oid(&schema.owner),
            nspacl: access_list(schema, AclKind::Schema),
        }
    });
    collect_rows(built_in.into_iter().chain(stored), env)
}

pub(super) fn pg_database(env: &Environment) -> Result<Vec<Row>> {
    let rows = children(Oid::NONE, env).map(Descriptor::header).map(|database| {
        let locale = env.snapshot.database_of(database.id).map(|it| it.locale.clone()).unwrap_or_default();
        row! {
            oid: database.id, datname: database.name.as_str(), datdba: role_oid(&database.owner), encoding: UTF8,
            datlocprovider: "c", datallowconn: true, datconnlimit: -1, dattablespace: DEFAULT_TABLESPACE,
            datcollate: locale.collate, datctype: locale.ctype, datacl: access_list(database, AclKind::Database),
            datistemplate: database.name == TEMPLATE_DATABASE,
        }
    });
    collect_rows(rows, env)
}

/// Returns the regions of all databases. PostgreSQL has no such view.
pub(super) fn flotilla_regions(env: &Environment) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for database in children(Oid::NONE, env).map(Descriptor::header) {
        let Some(regions) = env.snapshot.regions_of(database.id) else { continue };
        let added = regions.names.iter().map(|name| {
            row! {
                datname: database.name.as_str(), region: name.as_str(), is_default_home: name == regions.default_home(),
                survive: regions.survive.name(), confined: regions.is_confined,
            }
        });
        extend_rows(&mut rows, added, env)?;
    }
    Ok(rows)
}

/// Lists the owner of each object of the cluster, and the other roles in its privileges. As in PostgreSQL, nothing
/// depends on the roles that cannot be dropped.
pub(super) fn pg_shdepend(env: &Environment) -> Result<Vec<Row>> {
    const PG_AUTHID: u32 = 1260;
    let is_droppable =
        |role: &str| env.roles.roles().contains_key(role) && ![ADMIN, ROOT].contains(&role) && !is_predefined(role);
    let mut rows = Vec::new();
    for descriptor in env.snapshot.descriptors() {
        env.add_work(1 << 8)?;
        let header = descriptor.header();
        let catalog = match descriptor {
            Descriptor::Database(_) => PG_DATABASE,
            Descriptor::Schema(_) => PG_NAMESPACE,
            Descriptor::Table(_) | Descriptor::View(_) | Descriptor::Sequence(_) => PG_CLASS,
            Descriptor::Type(_) => PG_TYPE,
            _ => continue,
        };
        let database = env.snapshot.database_of(header.id).filter(|_| catalog != PG_DATABASE).map(|it| it.header.id);
        let of_columns = header.grants.columns.iter().map(|(column, acl)| (column.0, acl));
        let lists = header.grants.acl.iter().map(|acl| (0, acl)).chain(of_columns);
        let grantees = lists.flat_map(|(column, acl)| acl.items().iter().map(move |item| (column, &item.grantee, "a")));
        let roles = grantees.filter(|(_, role, _)| **role != header.owner).chain([(0, &header.owner, "o")]);
        for (column, role, kind) in roles.filter(|(_, role, _)| is_droppable(role)).collect::<BTreeSet<_>>() {
            let row = row! {
                dbid: database.unwrap_or(Oid::NONE), classid: catalog, objid: header.id, objsubid: i32::from(column),
                refclassid: PG_AUTHID, refobjid: role_oid(role), deptype: kind,
            };
            push_row(&mut rows, row, env)?;
        }
    }
    Ok(rows)
}

pub(super) fn pg_shdescription(env: &Environment) -> Result<Vec<Row>> {
    let rows = children(Oid::NONE, env).map(Descriptor::header).filter_map(|database| {
        Some(row! { objoid: database.id, classoid: PG_DATABASE, description: database.comment.as_deref()? })
    });
    collect_rows(rows, env)
}

/// Returns the session's rows of `table`, whose values belong to `columns`, a list separated by spaces.
pub(super) fn session_rows(table: SessionTable, columns: &'static str, env: &Environment) -> Result<Vec<Row>> {
    let rows = env.session()?.rows(table, env).into_iter().map(|values| columns.split(' ').zip(values).collect());
    collect_rows(rows, env)
}

pub(super) fn pg_settings(env: &Environment) -> Result<Vec<Row>> {
    let columns =
        "name setting unit category short_desc context vartype source min_val max_val enumvals boot_val reset_val";
    session_rows(SessionTable::Settings, columns, env)
}

pub(super) fn pg_prepared_statements(env: &Environment) -> Result<Vec<Row>> {
    session_rows(SessionTable::PreparedStatements, "name statement prepare_time parameter_types from_sql", env)
}

pub(super) fn pg_cursors(env: &Environment) -> Result<Vec<Row>> {
    session_rows(SessionTable::Cursors, "name statement is_holdable is_binary is_scrollable creation_time", env)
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

pub(super) fn pg_stat_progress_analyze(env: &Environment) -> Result<Vec<Row>> {
    let mut rows = progress_of("ANALYZE", env, |_| row! { phase: "acquiring sample rows" })?;
    rows.iter_mut().for_each(|row| row.retain(|(column, _)| *column != "command"));
    Ok(rows)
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
