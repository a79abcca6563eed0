//! The functions that read PostgreSQL's control file, its data directory and the status of its transactions (PostgreSQL
//! manual, sections 9.26 and 9.27). A value that has no counterpart in Flotilla is NULL.

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::value::{BaseType, Datum, NAME_BYTES_MAX, Type, system};

use super::super::declared::*;
use super::super::{Args, Declared, Function, RowSet};
use super::objects::{no_rows, null, record};
use super::server::{LSN, XID, XID8, no_position};
use super::{Columns, stable};

const TXID_SNAPSHOT: Declared = Declared::Exact(Type::TXID_SNAPSHOT);
const SNAPSHOT: Declared = Declared::Exact(Type::PG_SNAPSHOT);

/// The timeline of a primary server that has never been a standby.
const TIMELINE: i32 = 1;
/// PostgreSQL's default sizes of a page and of a file of the write-ahead log, in bytes. Tools divide by them.
const BLOCK_BYTES: i32 = 8192;
const SEGMENT_BYTES: u32 = 16 << 20;

const SYSTEM_COLUMNS: Columns = columns! {
    pg_control_version catalog_version_no: INT4, system_identifier: INT8, pg_control_last_modified: TIMESTAMPTZ,
};

const CHECKPOINT_COLUMNS: Columns = columns! {
    checkpoint_lsn redo_lsn: PG_LSN, redo_wal_file: TEXT, timeline_id prev_timeline_id: INT4, full_page_writes: BOOL,
    next_xid: TEXT, next_oid: OID, next_multixact_id next_multi_offset oldest_xid: XID, oldest_xid_dbid: OID,
    oldest_active_xid oldest_multi_xid: XID, oldest_multi_dbid: OID, oldest_commit_ts_xid newest_commit_ts_xid: XID,
    checkpoint_time: TIMESTAMPTZ,
};

const INIT_COLUMNS: Columns = columns! {
    max_data_alignment database_block_size blocks_per_segment wal_block_size bytes_per_wal_segment max_identifier_length
    max_index_columns max_toast_chunk_size large_object_chunk_size: INT4, float8_pass_by_value: BOOL,
    data_page_checksum_version: INT4,
};

const RECOVERY_COLUMNS: Columns = columns! {
    min_recovery_end_lsn: PG_LSN, min_recovery_end_timeline: INT4, backup_start_lsn backup_end_lsn: PG_LSN,
    end_of_backup_record_required: BOOL,
};

const FILE_STATUS_COLUMNS: Columns = columns! {
    size: INT8, access modification change creation: TIMESTAMPTZ, isdir: BOOL,
};

const OFFSET_COLUMNS: Columns = columns! { file_name: TEXT, file_offset: INT4 };

pub(in crate::functions) const FUNCTIONS: &[Function] = &[
    stable("pg_control_system", &[], RECORD, control_system).with_columns(SYSTEM_COLUMNS),
    stable("pg_control_checkpoint", &[], RECORD, control_checkpoint).with_columns(CHECKPOINT_COLUMNS),
    stable("pg_control_init", &[], RECORD, control_init).with_columns(INIT_COLUMNS),
    stable("pg_control_recovery", &[], RECORD, control_recovery).with_columns(RECOVERY_COLUMNS),
    Function::scalar("pg_walfile_name", &[LSN], TEXT, |args| Ok(file_of(&args[0])?.0)),
    Function::scalar("pg_walfile_name_offset", &[LSN], RECORD, |args| {
        Ok(record(OFFSET_COLUMNS, <[Datum; 2]>::from(file_of(&args[0])?)))
    })
    .with_columns(OFFSET_COLUMNS),
    Function::set("pg_ls_dir", &[TEXT], TEXT, list_directory).volatile(),
    Function::set("pg_ls_dir", &[TEXT, BOOL, BOOL], TEXT, list_directory).volatile(),
    stable("pg_stat_file", &[TEXT], RECORD, file_status).with_columns(FILE_STATUS_COLUMNS).volatile(),
    stable("pg_stat_file", &[TEXT, BOOL], RECORD, file_status).with_columns(FILE_STATUS_COLUMNS).volatile(),
    // Monitoring queries call these for each row of an empty list of files.
    stable("pg_read_file", &[TEXT], TEXT, read_file).volatile(),
    stable("pg_read_file", &[TEXT, INT8, INT8], TEXT, read_file).volatile(),
    stable("pg_read_file", &[TEXT, INT8, INT8, BOOL], TEXT, read_file).volatile(),
    stable("pg_read_binary_file", &[TEXT], BYTEA, read_file).volatile(),
    stable("pg_read_binary_file", &[TEXT, INT8, INT8], BYTEA, read_file).volatile(),
    stable("pg_read_binary_file", &[TEXT, INT8, INT8, BOOL], BYTEA, read_file).volatile(),
    // No node knows which transactions of the cluster are running. Applications use a snapshot to decide that they
    // have seen all rows of earlier transactions, so an estimate could make them skip some.
    stable("txid_current_snapshot", &[], TXID_SNAPSHOT, null),
    stable("txid_snapshot_xmin", &[TXID_SNAPSHOT], INT8, null),
    stable("txid_snapshot_xmax", &[TXID_SNAPSHOT], INT8, null),
    Function::set("txid_snapshot_xip", &[TXID_SNAPSHOT], INT8, no_rows).stable(),
    stable("txid_visible_in_snapshot", &[INT8, TXID_SNAPSHOT], BOOL, null),
    stable("pg_current_snapshot", &[], SNAPSHOT, null),
    stable("pg_snapshot_xmin", &[SNAPSHOT], XID8, null),
    stable("pg_snapshot_xmax", &[SNAPSHOT], XID8, null),
    Function::set("pg_snapshot_xip", &[SNAPSHOT], XID8, no_rows).stable(),
    stable("pg_visible_in_snapshot", &[XID8, SNAPSHOT], BOOL, null),
    // PostgreSQL also returns NULL for a transaction whose status it has not kept.
    stable("txid_status", &[INT8], TEXT, null),
    stable("pg_xact_status", &[XID8], TEXT, null),
    stable("pg_xact_commit_timestamp", &[XID], TIMESTAMPTZ, no_commit_times).volatile(),
    stable("pg_xact_commit_timestamp_origin", &[XID], RECORD, no_commit_times)
        .with_columns(columns! { timestamp: TIMESTAMPTZ, roident: OID })
        .volatile(),
    stable("pg_last_committed_xact", &[], RECORD, no_commit_times)
        .with_columns(columns! { xid: XID, timestamp: TIMESTAMPTZ, roident: OID })
        .volatile(),
];

/// Returns a row that starts with `values`, and whose other columns are NULL.
fn padded(columns: Columns, values: impl IntoIterator<Item = Datum>) -> Datum {
    record(columns, values.into_iter().chain(std::iter::repeat(Datum::Null)))
}

/// The versions are those of PostgreSQL 15, whose catalogs Flotilla has.
fn control_system(args: Args<'_>) -> Result<Datum> {
    let values = [Datum::Int(1300), Datum::Int(202_209_061), Datum::Int(args.env.session()?.system_identifier())];
    Ok(padded(SYSTEM_COLUMNS, values))
}

fn control_checkpoint(args: Args<'_>) -> Result<Datum> {
    let position = no_position(args)?;
    let (file, _) = file_of(&position)?;
    Ok(padded(CHECKPOINT_COLUMNS, [position.clone(), position, file, TIMELINE.into(), TIMELINE.into(), false.into()]))
}

fn control_init(_: Args<'_>) -> Result<Datum> {
    let sizes = [8, BLOCK_BYTES, (1 << 30) / BLOCK_BYTES, BLOCK_BYTES, SEGMENT_BYTES.cast_signed()].map(Datum::from);
    let limits = [Datum::Int(NAME_BYTES_MAX as i64 + 1), Datum::Int(32), Datum::Null, Datum::Null];
    Ok(record(INIT_COLUMNS, sizes.into_iter().chain(limits).chain([Datum::Bool(true), Datum::Int(0)])))
}

fn control_recovery(args: Args<'_>) -> Result<Datum> {
    let none = no_position(args)?;
    Ok(record(RECOVERY_COLUMNS, [none.clone(), Datum::Int(0), none.clone(), none, Datum::Bool(false)]))
}

/// Returns the name of the file that PostgreSQL would have for a position in its log, and the offset in it. A position
/// between two files counts as the end of the first.
fn file_of(position: &Datum) -> Result<(Datum, Datum)> {
    let (position, size) = (system::to_number(position.as_int()?, BaseType::PgLsn), u64::from(SEGMENT_BYTES));
    let last = position.saturating_sub(1);
    let name = format!("{TIMELINE:08X}{:08X}{:08X}", last >> 32, last as u32 / SEGMENT_BYTES);
    Ok((name.into(), Datum::Int((position % size).cast_signed())))
}

/// Fails unless `path` is in one of the directories in which PostgreSQL keeps its own files. Flotilla has none of them.
fn check_path(path: &Datum) -> Result<()> {
    let directory = path.as_str()?.trim_start_matches("./").split('/').next().unwrap_or_default();
    if directory.starts_with("pg_") || matches!(directory, "base" | "global" | "log") {
        return Ok(());
    }
    Err(no_file_access())
}

fn no_file_access() -> SqlError {
    SqlError::unsupported("access to the files of the server")
}

fn read_file(_: Args<'_>) -> Result<Datum> {
    Err(no_file_access())
}

fn list_directory(args: Args<'_>) -> Result<RowSet> {
    check_path(&args[0]).and_then(|()| no_rows(args))
}

fn file_status(args: Args<'_>) -> Result<Datum> {
    check_path(&args[0]).map(|()| padded(FILE_STATUS_COLUMNS, []))
}

fn no_commit_times(_: Args<'_>) -> Result<Datum> {
    Err(error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "could not get commit timestamp data")
        .with_hint("Flotilla does not keep the commit times of transaction ids."))
}
