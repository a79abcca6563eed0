//! The views of `pg_catalog` that show the sessions, their locks, and what they have done.
//!
//! In the views about databases and background processes, a counter that Flotilla does not keep is zero. PostgreSQL
//! never has NULL there, and exporters of metrics drop a row that does.

use flotilla_sql_functions::context::{Environment, SessionTable};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::Oid;
use flotilla_sql_types::value::{Datum, Numeric, Type};

use super::cluster::session_rows;
use super::{Row, VirtualTable, value_of};

/// Adds `columns` to each row.
fn with(columns: &Row, rows: Vec<Row>) -> Vec<Row> {
    rows.into_iter().map(|row| [row, columns.clone()].concat()).collect()
}

pub(super) fn pg_stat_activity(env: &Environment) -> Result<Vec<Row>> {
    let columns = "datid datname pid usesysid usename application_name backend_xid query backend_start xact_start \
        query_start state_change client_addr client_port wait_event_type wait_event state backend_type";
    session_rows(SessionTable::Activity, columns, env)
}

pub(super) fn pg_stat_ssl(env: &Environment) -> Result<Vec<Row>> {
    let mut rows = session_rows(SessionTable::Encryption, "pid ssl version cipher", env)?;
    for row in &mut rows {
        if let Datum::Text(cipher) = value_of(row, "cipher") {
            row.extend(row! { bits: if cipher.contains("AES_128") { 128 } else { 256 } });
        }
    }
    Ok(rows)
}

pub(super) fn pg_stat_gssapi(env: &Environment) -> Result<Vec<Row>> {
    session_rows(SessionTable::Encryption, "pid", env)
}

pub(super) fn pg_stat_statements(env: &Environment) -> Result<Vec<Row>> {
    let columns = "userid dbid queryid query calls total_exec_time min_exec_time max_exec_time mean_exec_time rows \
        errors retries round_trips lock_time storage_time consensus_time network_time admission_time retry_time";
    Ok(with(&row! { toplevel: true }, session_rows(SessionTable::StatementStatistics, columns, env)?))
}

/// In PostgreSQL, the query has a lock on this view, and some monitoring tools fail if they find no lock at all.
pub(super) fn pg_locks(env: &Environment) -> Result<Vec<Row>> {
    let columns = "locktype database relation classid objid objsubid page tuple transactionid virtualtransaction pid \
        mode granted waitstart";
    let mut rows = session_rows(SessionTable::Locks, columns, env)?;
    rows.push(row! {
        locktype: "relation", database: env.database, pid: env.session()?.process_id(), mode: "AccessShareLock",
        relation: VirtualTable::by_name(Oid::PG_CATALOG, "pg_locks").map(|view| view.id), granted: true, fastpath: true,
    });
    Ok(rows)
}

/// Returns a row of the view `name` in which each number is zero, and whose counting began when the node started.
fn initial_row(name: &str, env: &Environment) -> Row {
    let columns = VirtualTable::by_name(Oid::PG_CATALOG, name).map_or(&[][..], |view| view.columns);
    let values = columns.iter().filter_map(|&(column, ty)| {
        let value = match ty {
            Type::INT4 | Type::INT8 => 0.into(),
            Type::FLOAT8 => 0.0.into(),
            Type::NUMERIC => Numeric::from(0_i128).into(),
            _ if column == "stats_reset" => Datum::Timestamp(env.caller.session()?.node_start_time()),
            _ => return None,
        };
        Some((column, value))
    });
    values.collect()
}

pub(super) fn pg_stat_database(env: &Environment) -> Result<Vec<Row>> {
    let columns = "datid datname numbackends sessions xact_commit xact_rollback deadlocks tup_returned tup_inserted \
        tup_updated tup_deleted";
    let initial = initial_row("pg_stat_database", env);
    let complete = |row: Row| [initial.clone(), row! { tup_fetched: value_of(&row, "tup_returned") }, row].concat();
    Ok(session_rows(SessionTable::Databases, columns, env)?.into_iter().map(complete).collect())
}

/// These conflicts occur only on a standby server.
pub(super) fn pg_stat_database_conflicts(env: &Environment) -> Result<Vec<Row>> {
    let names = session_rows(SessionTable::Databases, "datid datname", env)?;
    Ok(with(&initial_row("pg_stat_database_conflicts", env), names))
}

pub(super) fn pg_stat_archiver(env: &Environment) -> Result<Vec<Row>> {
    Ok(vec![initial_row("pg_stat_archiver", env)])
}

pub(super) fn pg_stat_bgwriter(env: &Environment) -> Result<Vec<Row>> {
    Ok(vec![initial_row("pg_stat_bgwriter", env)])
}

pub(super) fn pg_stat_wal(env: &Environment) -> Result<Vec<Row>> {
    Ok(vec![initial_row("pg_stat_wal", env)])
}

pub(super) fn pg_stat_recovery_prefetch(env: &Environment) -> Result<Vec<Row>> {
    Ok(vec![initial_row("pg_stat_recovery_prefetch", env)])
}
