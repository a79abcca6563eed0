//! The functions with which PostgreSQL defines its system views, and which tools call directly.
//!
//! Here it is the other way around: each function reads a view, and takes the columns of the same names from it.

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{Privilege, Relation};
use flotilla_sql_types::value::Datum;

use super::super::declared::*;
use super::super::{Args, Function, PG_STAT_STATEMENTS, RowSet};
use super::objects::{null, record};
use super::{Columns, oid, stable};
use crate::context::CatalogRow;

/// The work that one read of a view is charged (`Environment::add_work`).
const VIEW_STEPS: usize = 64 << 10;

/// Declares functions that return the rows of a view. One that is not a `set` returns a row of NULLs if there is none.
macro_rules! views {
    (@set $name:expr, $parameters:expr, $view:expr, $columns:ident) => {
        Function::set($name, $parameters, RECORD, |args| Ok(as_set($columns, read($view, args)?)))
    };
    (@row $name:expr, $parameters:expr, $view:expr, $columns:ident) => {
        Function::scalar($name, $parameters, RECORD, |args| {
            Ok(project($columns, &read($view, args)?.pop().unwrap_or_default()))
        })
    };
    ($($kind:ident $name:ident($($parameter:ident),*) = $view:ident { $($columns:tt)+ })*) => {
        &[$({
            const COLUMNS: Columns = columns!($($columns)+);
            let function = views!(@$kind stringify!($name), &[$($parameter),*], stringify!($view), COLUMNS);
            function.with_columns(COLUMNS).stable()
        },)*]
    };
}

pub(in crate::functions) const WHOLE_VIEWS: &[Function] = views! {
    set pg_available_extensions() = pg_available_extensions { name: NAME, default_version comment: TEXT }
    set pg_available_extension_versions() = pg_available_extension_versions {
        name: NAME, version: TEXT, superuser trusted relocatable: BOOL, schema: NAME, requires: [NAME], comment: TEXT,
    }
    set pg_config() = pg_config { name setting: TEXT }
    set pg_cursor() = pg_cursors {
        name statement: TEXT, is_holdable is_binary is_scrollable: BOOL, creation_time: TIMESTAMPTZ,
    }
    set pg_get_backend_memory_contexts() = pg_backend_memory_contexts {
        name ident parent: TEXT, level: INT4, total_bytes total_nblocks free_bytes free_chunks used_bytes: INT8,
    }
    set pg_get_replication_slots() = pg_replication_slots {
        slot_name plugin: NAME, slot_type: TEXT, datoid: OID, temporary active: BOOL, active_pid: INT4,
        xmin catalog_xmin: XID, restart_lsn confirmed_flush_lsn: PG_LSN, wal_status: TEXT, safe_wal_size: INT8,
        two_phase: BOOL,
    }
    set pg_get_shmem_allocations() = pg_shmem_allocations { name: TEXT, off size allocated_size: INT8 }
    set pg_hba_file_rules() = pg_hba_file_rules {
        line_number: INT4, type: TEXT, database user_name: [TEXT], address netmask auth_method: TEXT, options: [TEXT],
        error: TEXT,
    }
    set pg_ident_file_mappings() = pg_ident_file_mappings {
        line_number: INT4, map_name sys_name pg_username error: TEXT,
    }
    set pg_lock_status() = pg_locks {
        locktype: TEXT, database relation: OID, page: INT4, tuple: INT2, virtualxid: TEXT, transactionid: XID, classid
        objid: OID, objsubid: INT2, virtualtransaction: TEXT, pid: INT4, mode: TEXT, granted fastpath: BOOL,
        waitstart: TIMESTAMPTZ,
    }
    set pg_prepared_statement() = pg_prepared_statements {
        name statement: TEXT, prepare_time: TIMESTAMPTZ, parameter_types: [REGTYPE], from_sql: BOOL, generic_plans
        custom_plans: INT8,
    }
    set pg_prepared_xact() = pg_prepared_xacts { transaction: XID, gid: TEXT, prepared: TIMESTAMPTZ, ownerid dbid: OID }
    set pg_show_all_file_settings() = pg_file_settings {
        sourcefile: TEXT, sourceline seqno: INT4, name setting: TEXT, applied: BOOL, error: TEXT,
    }
    set pg_show_all_settings() = pg_settings {
        name setting unit category short_desc extra_desc context vartype source min_val max_val: TEXT, enumvals: [TEXT],
        boot_val reset_val sourcefile: TEXT, sourceline: INT4, pending_restart: BOOL,
    }
    set pg_show_replication_origin_status() = pg_replication_origin_status {
        local_id: OID, external_id: TEXT, remote_lsn local_lsn: PG_LSN,
    }
    row pg_stat_get_archiver() = pg_stat_archiver {
        archived_count: INT8, last_archived_wal: TEXT, last_archived_time: TIMESTAMPTZ, failed_count: INT8,
        last_failed_wal: TEXT, last_failed_time stats_reset: TIMESTAMPTZ,
    }
    set pg_stat_get_recovery_prefetch() = pg_stat_recovery_prefetch {
        stats_reset: TIMESTAMPTZ, prefetch hit skip_init skip_new skip_fpw skip_rep: INT8, wal_distance block_distance
        io_depth: INT4,
    }
    row pg_stat_get_replication_slot(TEXT) = pg_stat_replication_slots {
        slot_name: TEXT, spill_txns spill_count spill_bytes stream_txns stream_count stream_bytes total_txns
        total_bytes: INT8, stats_reset: TIMESTAMPTZ,
    }
    set pg_stat_get_slru() = pg_stat_slru {
        name: TEXT, blks_zeroed blks_hit blks_read blks_written blks_exists flushes truncates: INT8,
        stats_reset: TIMESTAMPTZ,
    }
    set pg_stat_get_subscription(OID) = pg_stat_subscription {
        subid relid: OID, pid: INT4, received_lsn: PG_LSN, last_msg_send_time last_msg_receipt_time: TIMESTAMPTZ,
        latest_end_lsn: PG_LSN, latest_end_time: TIMESTAMPTZ,
    }
    row pg_stat_get_subscription_stats(OID) = pg_stat_subscription_stats {
        subid: OID, apply_error_count sync_error_count: INT8, stats_reset: TIMESTAMPTZ,
    }
    row pg_stat_get_wal() = pg_stat_wal {
        wal_records wal_fpi: INT8, wal_bytes: NUMERIC, wal_buffers_full wal_write wal_sync: INT8, wal_write_time
        wal_sync_time: FLOAT8, stats_reset: TIMESTAMPTZ,
    }
    row pg_stat_get_wal_receiver() = pg_stat_wal_receiver {
        pid: INT4, status: TEXT, receive_start_lsn: PG_LSN, receive_start_tli: INT4, written_lsn flushed_lsn: PG_LSN,
        received_tli: INT4, last_msg_send_time last_msg_receipt_time: TIMESTAMPTZ, latest_end_lsn: PG_LSN,
        latest_end_time: TIMESTAMPTZ, slot_name sender_host: TEXT, sender_port: INT4, conninfo: TEXT,
    }
    set pg_stat_get_wal_senders() = pg_stat_replication {
        pid: INT4, state: TEXT, sent_lsn write_lsn flush_lsn replay_lsn: PG_LSN, write_lag flush_lag
        replay_lag: INTERVAL, sync_priority: INT4, sync_state: TEXT, reply_time: TIMESTAMPTZ,
    }
    set pg_timezone_abbrevs() = pg_timezone_abbrevs { abbrev: TEXT, utc_offset: INTERVAL, is_dst: BOOL }
    set pg_timezone_names() = pg_timezone_names { name abbrev: TEXT, utc_offset: INTERVAL, is_dst: BOOL }
};

/// Declares functions that return one column of a view. A parameter selects the row by the column after `by`.
macro_rules! fields {
    ($view:ident $parameters:tt by $key:literal: $($name:ident = $column:ident: $ty:ident,)*) => {
        &[$(stable(concat!("pg_stat_get_", stringify!($name)), &$parameters, $ty, |args| {
            field(stringify!($view), $key, stringify!($column), args)
        }),)*]
    };
}

/// The id of a backend is its process id.
pub(in crate::functions) const BACKEND_FIELDS: &[Function] = fields! {
    pg_stat_activity [INT4] by "pid":
    backend_activity = query: TEXT,
    backend_activity_start = query_start: TIMESTAMPTZ,
    backend_client_addr = client_addr: INET,
    backend_client_port = client_port: INT4,
    backend_dbid = datid: OID,
    backend_pid = pid: INT4,
    backend_start = backend_start: TIMESTAMPTZ,
    backend_userid = usesysid: OID,
    backend_wait_event = wait_event: TEXT,
    backend_wait_event_type = wait_event_type: TEXT,
    backend_xact_start = xact_start: TIMESTAMPTZ,
};

pub(in crate::functions) const DATABASE_FIELDS: &[Function] = fields! {
    pg_stat_database [OID] by "datid":
    db_active_time = active_time: FLOAT8,
    db_blk_read_time = blk_read_time: FLOAT8,
    db_blk_write_time = blk_write_time: FLOAT8,
    db_blocks_fetched = blks_read: INT8,
    db_blocks_hit = blks_hit: INT8,
    db_checksum_failures = checksum_failures: INT8,
    db_checksum_last_failure = checksum_last_failure: TIMESTAMPTZ,
    db_conflict_all = conflicts: INT8,
    db_deadlocks = deadlocks: INT8,
    db_idle_in_transaction_time = idle_in_transaction_time: FLOAT8,
    db_numbackends = numbackends: INT4,
    db_session_time = session_time: FLOAT8,
    db_sessions = sessions: INT8,
    db_sessions_abandoned = sessions_abandoned: INT8,
    db_sessions_fatal = sessions_fatal: INT8,
    db_sessions_killed = sessions_killed: INT8,
    db_stat_reset_time = stats_reset: TIMESTAMPTZ,
    db_temp_bytes = temp_bytes: INT8,
    db_temp_files = temp_files: INT8,
    db_tuples_deleted = tup_deleted: INT8,
    db_tuples_fetched = tup_fetched: INT8,
    db_tuples_inserted = tup_inserted: INT8,
    db_tuples_returned = tup_returned: INT8,
    db_tuples_updated = tup_updated: INT8,
    db_xact_commit = xact_commit: INT8,
    db_xact_rollback = xact_rollback: INT8,
};

pub(in crate::functions) const CONFLICT_FIELDS: &[Function] = fields! {
    pg_stat_database_conflicts [OID] by "datid":
    db_conflict_bufferpin = confl_bufferpin: INT8,
    db_conflict_lock = confl_lock: INT8,
    db_conflict_snapshot = confl_snapshot: INT8,
    db_conflict_startup_deadlock = confl_deadlock: INT8,
    db_conflict_tablespace = confl_tablespace: INT8,
};

pub(in crate::functions) const WRITER_FIELDS: &[Function] = fields! {
    pg_stat_bgwriter [] by "":
    bgwriter_buf_written_checkpoints = buffers_checkpoint: INT8,
    bgwriter_buf_written_clean = buffers_clean: INT8,
    bgwriter_maxwritten_clean = maxwritten_clean: INT8,
    bgwriter_requested_checkpoints = checkpoints_req: INT8,
    bgwriter_stat_reset_time = stats_reset: TIMESTAMPTZ,
    bgwriter_timed_checkpoints = checkpoints_timed: INT8,
    buf_alloc = buffers_alloc: INT8,
    buf_fsync_backend = buffers_backend_fsync: INT8,
    buf_written_backend = buffers_backend: INT8,
    checkpoint_sync_time = checkpoint_sync_time: FLOAT8,
    checkpoint_write_time = checkpoint_write_time: FLOAT8,
};

const ACTIVITY_COLUMNS: Columns = columns! {
    datid: OID, pid: INT4, usesysid: OID, application_name state query wait_event_type wait_event: TEXT, xact_start
    query_start backend_start state_change: TIMESTAMPTZ, client_addr: INET, client_hostname: TEXT, client_port: INT4,
    backend_xid backend_xmin: XID, backend_type: TEXT, ssl: BOOL, sslversion sslcipher: TEXT, sslbits: INT4,
    ssl_client_dn: TEXT, ssl_client_serial: NUMERIC, ssl_issuer_dn: TEXT, gss_auth: BOOL, gss_princ: TEXT,
    gss_enc: BOOL, leader_pid: INT4, query_id: INT8,
};

const STATEMENT_COLUMNS: Columns = columns! {
    userid dbid: OID, toplevel: BOOL, queryid: INT8, query: TEXT, plans: INT8, total_plan_time min_plan_time
    max_plan_time mean_plan_time stddev_plan_time: FLOAT8, calls: INT8, total_exec_time min_exec_time max_exec_time
    mean_exec_time stddev_exec_time: FLOAT8, rows shared_blks_hit shared_blks_read shared_blks_dirtied
    shared_blks_written local_blks_hit local_blks_read local_blks_dirtied local_blks_written temp_blks_read
    temp_blks_written: INT8, blk_read_time blk_write_time temp_blk_read_time temp_blk_write_time: FLOAT8, wal_records
    wal_fpi: INT8, wal_bytes: NUMERIC, jit_functions: INT8, jit_generation_time: FLOAT8, jit_inlining_count: INT8,
    jit_inlining_time: FLOAT8, jit_optimization_count: INT8, jit_optimization_time: FLOAT8, jit_emission_count: INT8,
    jit_emission_time: FLOAT8,
};

const SEQUENCE_COLUMNS: Columns = columns! {
    start_value minimum_value maximum_value increment: INT8, cycle_option: BOOL, cache_size: INT8, data_type: OID,
};

pub(in crate::functions) const FUNCTIONS: &[Function] = &[
    Function::set("pg_stat_get_activity", &[INT4], RECORD, activity)
        .with_columns(ACTIVITY_COLUMNS)
        .stable()
        .called_on_null(),
    Function::set("pg_stat_get_backend_idset", &[], INT4, backend_ids).stable(),
    Function::set("pg_stat_statements", &[BOOL], RECORD, statements)
        .with_columns(STATEMENT_COLUMNS)
        .volatile()
        .in_extension(PG_STAT_STATEMENTS),
    stable("current_query", &[], TEXT, current_query).volatile(),
    stable("pg_sequence_parameters", &[OID], RECORD, sequence_parameters).with_columns(SEQUENCE_COLUMNS),
    stable("pg_settings_get_flags", &[TEXT], TEXT_ARRAY, setting_flags),
    stable("pg_stat_get_function_self_time", &[OID], FLOAT8, null),
    stable("pg_stat_get_function_total_time", &[OID], FLOAT8, null),
    stable("pg_stat_get_xact_function_self_time", &[OID], FLOAT8, null),
    stable("pg_stat_get_xact_function_total_time", &[OID], FLOAT8, null),
];

/// Returns the rows of a view that is not about relations.
fn read(view: &str, args: Args<'_>) -> Result<Vec<CatalogRow>> {
    args.env.add_work(VIEW_STEPS)?;
    args.env.session()?.catalog_rows(view, &[], args.env)
}

/// Returns NULL if the row has no such column.
pub(super) fn value_of(row: &CatalogRow, column: &str) -> Datum {
    row.iter().find(|(name, _)| *name == column).map_or(Datum::Null, |(_, value)| value.clone())
}

fn project(columns: Columns, row: &CatalogRow) -> Datum {
    record(columns, columns.iter().map(|(name, _)| value_of(row, name)))
}

fn as_set(columns: Columns, rows: Vec<CatalogRow>) -> RowSet {
    Box::new(rows.into_iter().map(move |row| Ok(project(columns, &row))))
}

/// Returns `column` of the row whose `key` is the argument, or of the only row if there is no argument.
fn field(view: &str, key: &str, column: &str, args: Args<'_>) -> Result<Datum> {
    let is_wanted = |row: &&CatalogRow| args.values.first().is_none_or(|wanted| value_of(row, key) == *wanted);
    Ok(read(view, args)?.iter().find(is_wanted).map_or(Datum::Null, |row| value_of(row, column)))
}

fn current_query(args: Args<'_>) -> Result<Datum> {
    Ok(args.env.session()?.current_query().into())
}

fn backend_ids(args: Args<'_>) -> Result<RowSet> {
    Ok(Box::new(read("pg_stat_activity", args)?.into_iter().map(|row| Ok(value_of(&row, "pid")))))
}

/// Returns the session with a process id, or all for NULL or -1.
fn activity(args: Args<'_>) -> Result<RowSet> {
    const TLS_COLUMNS: [(&str, &str); 4] =
        [("ssl", "ssl"), ("sslversion", "version"), ("sslcipher", "cipher"), ("sslbits", "bits")];
    let (mut rows, connections) = (read("pg_stat_activity", args)?, read("pg_stat_ssl", args)?);
    rows.retain(|row| matches!(args[0], Datum::Null | Datum::Int(-1)) || value_of(row, "pid") == args[0]);
    // Both views are sorted by process id.
    for row in &mut rows {
        let pid = value_of(row, "pid");
        if let Ok(position) = connections.binary_search_by(|connection| value_of(connection, "pid").cmp(&pid)) {
            row.extend(TLS_COLUMNS.map(|(own, of_view)| (own, value_of(&connections[position], of_view))));
        }
        row.extend([("gss_auth", Datum::Bool(false)), ("gss_enc", Datum::Bool(false))]);
    }
    Ok(as_set(ACTIVITY_COLUMNS, rows))
}

/// The argument says whether the rows have the texts of the statements.
fn statements(args: Args<'_>) -> Result<RowSet> {
    let mut rows = read("pg_stat_statements", args)?;
    if !args[0].is_true() {
        rows.iter_mut().for_each(|row| row.retain(|(column, _)| *column != "query"));
    }
    Ok(as_set(STATEMENT_COLUMNS, rows))
}

/// No setting has a flag.
fn setting_flags(args: Args<'_>) -> Result<Datum> {
    let name = field("pg_settings", "name", "name", args)?;
    Ok(if name.is_null() { name } else { Datum::array(Vec::new()) })
}

fn sequence_parameters(args: Args<'_>) -> Result<Datum> {
    let (env, id) = (args.env, oid(&args[0])?);
    let Some(Relation::Sequence(it)) = env.relation(id) else {
        return Err(error!(WRONG_OBJECT_TYPE, "relation with OID {id} is not a sequence"));
    };
    let privileges = [Privilege::Select, Privilege::Update, Privilege::Usage];
    if !privileges.into_iter().any(|privilege| env.has_privilege(&env.user, &it.header, privilege)) {
        return Err(error!(INSUFFICIENT_PRIVILEGE, "permission denied for sequence {}", it.header.name));
    }
    let numbers = [it.start, it.min, it.max, it.increment].map(Datum::from);
    Ok(record(SEQUENCE_COLUMNS, numbers.into_iter().chain([it.cycle.into(), it.cache.into(), it.ty.oid().into()])))
}
