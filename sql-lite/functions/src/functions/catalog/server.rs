//! The functions with which monitoring tools ask about the server, its transactions and its statistics (PostgreSQL
//! manual, sections 9.26, 9.27 and 28.2).
//!
//! A node answers like a primary server that has no standby and no write-ahead log. A counter that Flotilla does not
//! keep has the value that it has in the views.

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{Oid, Relation, Runs};
use flotilla_sql_types::value::{BaseType, Datum, Numeric, Rounding, Type, from_text, system};

use super::super::declared::*;
use super::super::{Args, Declared, Effect, Function, RowSet};
use super::definitions::TABLESPACES;
use super::objects::{no_rows, null};
use super::{effect, oid, pretty_size, stable};

pub(super) const XID: Declared = Declared::Exact(Type::XID);
pub(super) const XID8: Declared = Declared::Exact(Type::XID8);
pub(super) const LSN: Declared = PG_LSN;
const INT4_ARRAY: Declared = Declared::Exact(Type::INT4.array());
const FILE_COLUMNS: &[(&str, Declared)] = &[("name", TEXT), ("size", INT8), ("modification", TIMESTAMPTZ)];

/// The work that a visit of all sessions of the node is charged (`Environment::add_work`).
const SESSION_LIST_STEPS: usize = 64 << 10;

/// The units of sizes. Each is 1,024 times the one before.
pub(super) const SIZE_UNITS: [&str; 6] = ["bytes", "kB", "MB", "GB", "TB", "PB"];

pub(in crate::functions) const FUNCTIONS: &[Function] = &[
    stable("pg_postmaster_start_time", &[], TIMESTAMPTZ, start_time),
    stable("pg_conf_load_time", &[], TIMESTAMPTZ, start_time),
    stable("pg_current_logfile", &[], TEXT, null),
    stable("pg_current_logfile", &[TEXT], TEXT, null),
    stable("pg_jit_available", &[], BOOL, |_| Ok(false.into())),
    stable("pg_trigger_depth", &[], INT4, |_| Ok(0.into())),
    stable("pg_blocking_pids", &[INT4], INT4_ARRAY, blocking_sessions).volatile(),
    stable("pg_safe_snapshot_blocking_pids", &[INT4], INT4_ARRAY, |_| Ok(Datum::array(Vec::new()))),
    effect("txid_current", &[], INT8, Effect::TransactionId { assigns: true, is_xid8: false }),
    effect("txid_current_if_assigned", &[], INT8, Effect::TransactionId { assigns: false, is_xid8: false }),
    effect("pg_current_xact_id", &[], XID8, Effect::TransactionId { assigns: true, is_xid8: true }),
    effect("pg_current_xact_id_if_assigned", &[], XID8, Effect::TransactionId { assigns: false, is_xid8: true }),
    // Tools use the age to warn of a wrap-around, and to skip objects that have not changed. Zero is safe for both.
    stable("age", &[XID], INT4, |_| Ok(0.into())),
    stable("mxid_age", &[XID], INT4, |_| Ok(0.into())),
    stable("pg_last_wal_receive_lsn", &[], LSN, null),
    stable("pg_last_wal_replay_lsn", &[], LSN, null),
    stable("pg_last_xact_replay_timestamp", &[], TIMESTAMPTZ, null),
    stable("pg_is_wal_replay_paused", &[], BOOL, not_in_recovery).volatile(),
    stable("pg_get_wal_replay_pause_state", &[], TEXT, not_in_recovery).volatile(),
    stable("pg_replication_origin_oid", &[TEXT], OID, null),
    stable("pg_replication_origin_session_is_setup", &[], BOOL, |_| Ok(false.into())),
    Function::set("pg_get_wal_resource_managers", &[], RECORD, no_rows)
        .with_columns(columns! { rm_id: INT4, rm_name: TEXT, rm_builtin: BOOL })
        .stable(),
    Function::scalar("pg_wal_lsn_diff", &[LSN, LSN], NUMERIC, distance),
    Function::scalar("-", &[LSN, LSN], NUMERIC, distance),
    Function::scalar("+", &[LSN, NUMERIC], LSN, |args| advance(&args[0], &args[1], 1)),
    Function::scalar("-", &[LSN, NUMERIC], LSN, |args| advance(&args[0], &args[1], -1)),
    Function::set("pg_ls_waldir", &[], RECORD, no_rows).with_columns(FILE_COLUMNS).stable(),
    Function::set("pg_ls_archive_statusdir", &[], RECORD, no_rows).with_columns(FILE_COLUMNS).stable(),
    Function::set("pg_ls_logdir", &[], RECORD, no_rows).with_columns(FILE_COLUMNS).stable(),
    Function::set("pg_ls_tmpdir", &[], RECORD, no_rows).with_columns(FILE_COLUMNS).stable(),
    Function::set("pg_ls_tmpdir", &[OID], RECORD, no_rows).with_columns(FILE_COLUMNS).stable(),
    Function::set("pg_ls_logicalmapdir", &[], RECORD, no_rows).with_columns(FILE_COLUMNS).stable(),
    Function::set("pg_ls_logicalsnapdir", &[], RECORD, no_rows).with_columns(FILE_COLUMNS).stable(),
    Function::set("pg_ls_replslotdir", &[TEXT], RECORD, no_rows).with_columns(FILE_COLUMNS).stable(),
    Function::set("pg_tablespace_databases", &[OID], OID, tablespace_databases).stable(),
    effect("pg_tablespace_size", &[NAME], INT8, Effect::TablespaceSize),
    effect("pg_tablespace_size", &[OID], INT8, Effect::TablespaceSize),
    effect("pg_relation_size", &[REGCLASS, TEXT], INT8, Effect::RelationSize { data: true, indexes: false }),
    Function::scalar("pg_size_pretty", &[NUMERIC], TEXT, pretty_numeric_size),
    Function::scalar("pg_size_bytes", &[TEXT], INT8, size_bytes),
    // Each statement reads the current statistics, so there is no snapshot of them.
    stable("pg_stat_clear_snapshot", &[], VOID, |_| Ok("".into())),
    stable("pg_stat_force_next_flush", &[], VOID, |_| Ok("".into())),
    stable("pg_stat_get_snapshot_timestamp", &[], TIMESTAMPTZ, null),
    stable("pg_stat_get_numscans", &[OID], INT8, scans),
    stable("pg_stat_get_live_tuples", &[OID], INT8, live_rows),
    stable("pg_stat_get_mod_since_analyze", &[OID], INT8, changed_rows),
    stable("pg_stat_get_analyze_count", &[OID], INT8, |args| Ok(analyses(args)?.0.count.into())),
    stable("pg_stat_get_autoanalyze_count", &[OID], INT8, |args| Ok(analyses(args)?.1.count.into())),
    stable("pg_stat_get_last_analyze_time", &[OID], TIMESTAMPTZ, |args| Ok(analyses(args)?.0.last_time())),
    stable("pg_stat_get_last_autoanalyze_time", &[OID], TIMESTAMPTZ, |args| Ok(analyses(args)?.1.last_time())),
    stable("pg_stat_get_last_vacuum_time", &[OID], TIMESTAMPTZ, null),
    stable("pg_stat_get_last_autovacuum_time", &[OID], TIMESTAMPTZ, null),
];

macro_rules! missing_counters {
    ($($name:ident)*) => { &[$(stable(concat!("pg_stat_get_", stringify!($name)), &[OID], INT8, null),)*] };
}

pub(in crate::functions) const MISSING_COUNTERS: &[Function] = missing_counters! {
    tuples_returned tuples_fetched tuples_inserted tuples_updated tuples_deleted tuples_hot_updated dead_tuples
    ins_since_vacuum blocks_fetched blocks_hit vacuum_count autovacuum_count xact_numscans xact_tuples_returned
    xact_tuples_fetched xact_tuples_inserted xact_tuples_updated xact_tuples_deleted xact_tuples_hot_updated
    xact_blocks_fetched xact_blocks_hit function_calls xact_function_calls
};

fn start_time(args: Args<'_>) -> Result<Datum> {
    Ok(Datum::Timestamp(args.env.session()?.node_start_time()))
}

fn blocking_sessions(args: Args<'_>) -> Result<Datum> {
    args.env.add_work(SESSION_LIST_STEPS)?;
    let blockers = args.env.session()?.blocking_sessions(args[0].as_int()? as i32);
    Ok(Datum::array(blockers.into_iter().map(Datum::from).collect()))
}

/// Returns `0/0`, which in PostgreSQL stands for no position in the log.
pub(super) fn no_position(_: Args<'_>) -> Result<Datum> {
    Ok(system::from_number(0, BaseType::PgLsn))
}

fn not_in_recovery(_: Args<'_>) -> Result<Datum> {
    Err(error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "recovery is not in progress")
        .with_hint("Recovery control functions can only be executed during recovery."))
}

fn distance(args: Args<'_>) -> Result<Datum> {
    let position = |value: &Datum| value.as_int().map(|it| i128::from(system::to_number(it, BaseType::PgLsn)));
    Ok(Numeric::from(position(&args[0])? - position(&args[1])?).into())
}

/// Moves a position in the log by `sign * bytes`.
fn advance(position: &Datum, bytes: &Datum, sign: i128) -> Result<Datum> {
    let start = i128::from(system::to_number(position.as_int()?, BaseType::PgLsn));
    let end = bytes.as_numeric()?.to_int(BaseType::Int8).ok().map(|bytes| start + sign * i128::from(bytes));
    let end = end.and_then(|end| u64::try_from(end).ok());
    Ok(system::from_number(end.ok_or_else(|| error!(INVALID_PARAMETER_VALUE, "pg_lsn out of range"))?, BaseType::PgLsn))
}

fn tablespace_databases(args: Args<'_>) -> Result<RowSet> {
    let is_default = args[0] == TABLESPACES[0].0.into();
    let databases: Vec<_> = args.env.snapshot.children(Oid::NONE).filter(|_| is_default).collect();
    Ok(Box::new(databases.into_iter().map(|id| Ok(id.into()))))
}

/// A size below the first threshold keeps its fraction.
fn pretty_numeric_size(args: Args<'_>) -> Result<Datum> {
    let (size, largest) = (args[0].as_numeric()?, SIZE_UNITS.len() - 1);
    if size.abs() < Numeric::from(10_i128 << 10) {
        return Ok(format!("{size} bytes").into());
    }
    Ok(match size.round(0, Rounding::TowardZero)?.to_int(BaseType::Int8) {
        Ok(bytes) => pretty_size(bytes),
        Err(_) => {
            let halves = size.div_trunc(&Numeric::from(1_i128 << (10 * largest - 1)))?;
            format!("{} {}", halves.add(&halves.signum())?.div_trunc(&Numeric::from(2_i128))?, SIZE_UNITS[largest])
        }
    }
    .into())
}

fn size_bytes(args: Args<'_>) -> Result<Datum> {
    let text = args[0].as_str()?;
    let invalid = || error!(INVALID_PARAMETER_VALUE, "invalid size: \"{text}\"");
    let number = text.trim_ascii_end().trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = match text[number.len()..].trim_ascii_end() {
        "" => 0,
        unit => SIZE_UNITS.iter().position(|known| known.eq_ignore_ascii_case(unit)).ok_or_else(invalid)?,
    };
    let number =
        from_text(number, Type::NUMERIC, args.env).ok().filter(|_| number.contains(|c: char| c.is_ascii_digit()));
    let bytes = number.ok_or_else(invalid)?.as_numeric()?.mul(&Numeric::from(1_i128 << (10 * unit)))?;
    bytes.to_int(BaseType::Int8).map(Datum::Int)
}

fn live_rows(args: Args<'_>) -> Result<Datum> {
    let Some(Relation::Table(table)) = args.env.relation(oid(&args[0])?) else { return Ok(0.into()) };
    Ok(args.env.statistics.of(table).map_or(0, |statistics| statistics.rows as i64).into())
}

fn scans(args: Args<'_>) -> Result<Datum> {
    Ok(args.env.session()?.scan_count(oid(&args[0])?).map(|count| count.scans.cast_signed()).into())
}

fn changed_rows(args: Args<'_>) -> Result<Datum> {
    let relation = args.env.relation(oid(&args[0])?);
    let session = args.env.session()?;
    Ok(relation.map_or(0, |relation| session.changed_rows(relation.id()).cast_signed()).into())
}

/// Returns the manual and the automatic runs of `ANALYZE` on a table.
fn analyses(args: Args<'_>) -> Result<(Runs, Runs)> {
    let last = args.env.relation(oid(&args[0])?).and_then(|relation| args.env.statistics.get(relation.id()));
    Ok(last.map(|last| (last.manual_runs, last.automatic_runs)).unwrap_or_default())
}
