//! The tables of `pg_catalog` that have statistics about data and activity, and the progress of statements.

use super::{Columns, no_rows};
use crate::introspection::{VirtualTable, activity, cluster, statistics};

const TABLE_COUNTERS: Columns = columns! {
    relid: OID, schemaname relname: NAME, seq_scan seq_tup_read idx_scan idx_tup_fetch n_tup_ins n_tup_upd n_tup_del
    n_tup_hot_upd n_live_tup n_dead_tup n_mod_since_analyze n_ins_since_vacuum: INT8, last_vacuum last_autovacuum
    last_analyze last_autoanalyze: TIMESTAMPTZ, vacuum_count autovacuum_count analyze_count autoanalyze_count: INT8,
};

const TRANSACTION_COUNTERS: Columns = columns! {
    relid: OID, schemaname relname: NAME, seq_scan seq_tup_read idx_scan idx_tup_fetch n_tup_ins n_tup_upd n_tup_del
    n_tup_hot_upd: INT8,
};

const TABLE_BLOCKS: Columns = columns! {
    relid: OID, schemaname relname: NAME, heap_blks_read heap_blks_hit idx_blks_read idx_blks_hit toast_blks_read
    toast_blks_hit tidx_blks_read tidx_blks_hit: INT8,
};

const INDEX_COUNTERS: Columns = columns! {
    relid indexrelid: OID, schemaname relname indexrelname: NAME, idx_scan idx_tup_read idx_tup_fetch: INT8,
};

const INDEX_BLOCKS: Columns = columns! {
    relid indexrelid: OID, schemaname relname indexrelname: NAME, idx_blks_read idx_blks_hit: INT8,
};

const SEQUENCE_BLOCKS: Columns = columns! {
    relid: OID, schemaname relname: NAME, blks_read blks_hit: INT8,
};

pub(super) const TABLES: &[VirtualTable] = tables! {
    PG_CATALOG:
    2619 pg_statistic = statistics::pg_statistic [starelid: Id] {
        starelid: OID, staattnum: INT2, stainherit: BOOL, stanullfrac: FLOAT4, stawidth: INT4, stadistinct: FLOAT4,
        stakind1 stakind2 stakind3 stakind4 stakind5: INT2, staop1 staop2 staop3 staop4 staop5 stacoll1 stacoll2
        stacoll3 stacoll4 stacoll5: OID, stanumbers1 stanumbers2 stanumbers3 stanumbers4 stanumbers5: [FLOAT4],
        stavalues1 stavalues2 stavalues3 stavalues4 stavalues5: ANYARRAY,
    }
    12053 pg_stats = statistics::pg_stats [tablename: Name in schemaname] {
        schemaname tablename attname: NAME, inherited: BOOL, null_frac: FLOAT4, avg_width: INT4, n_distinct: FLOAT4,
        most_common_vals: ANYARRAY, most_common_freqs: [FLOAT4], histogram_bounds: ANYARRAY, correlation: FLOAT4,
        most_common_elems: ANYARRAY, most_common_elem_freqs elem_count_histogram: [FLOAT4],
    }
    12142 pg_stat_all_tables = statistics::all_tables [relid: Id, relname: Name in schemaname] { ..TABLE_COUNTERS }
    12152 pg_stat_sys_tables = statistics::system_table_names [
        relid: Id,
        relname: Name in schemaname,
    ] { ..TABLE_COUNTERS }
    12161 pg_stat_user_tables = statistics::pg_stat_user_tables [
        relid: Id,
        relname: Name in schemaname,
    ] { ..TABLE_COUNTERS }
    12147 pg_stat_xact_all_tables = statistics::all_table_names [
        relid: Id,
        relname: Name in schemaname,
    ] { ..TRANSACTION_COUNTERS }
    12157 pg_stat_xact_sys_tables = statistics::system_table_names [
        relid: Id,
        relname: Name in schemaname,
    ] { ..TRANSACTION_COUNTERS }
    12166 pg_stat_xact_user_tables = statistics::user_table_names [
        relid: Id,
        relname: Name in schemaname,
    ] { ..TRANSACTION_COUNTERS }
    12170 pg_statio_all_tables = statistics::all_table_names [relid: Id, relname: Name in schemaname] { ..TABLE_BLOCKS }
    12175 pg_statio_sys_tables = statistics::system_table_names [
        relid: Id,
        relname: Name in schemaname,
    ] { ..TABLE_BLOCKS }
    12179 pg_statio_user_tables = statistics::user_table_names [
        relid: Id,
        relname: Name in schemaname,
    ] { ..TABLE_BLOCKS }
    12183 pg_stat_all_indexes = statistics::pg_stat_user_indexes [
        relid: Id,
        indexrelid: Part,
        relname: Name in schemaname,
        indexrelname: IndexName in schemaname,
    ] { ..INDEX_COUNTERS }
    12192 pg_stat_user_indexes = statistics::pg_stat_user_indexes [
        relid: Id,
        indexrelid: Part,
        relname: Name in schemaname,
        indexrelname: IndexName in schemaname,
    ] { ..INDEX_COUNTERS }
    12188 pg_stat_sys_indexes = no_rows { ..INDEX_COUNTERS }
    12196 pg_statio_all_indexes = statistics::index_names [
        relid: Id,
        indexrelid: Part,
        relname: Name in schemaname,
        indexrelname: IndexName in schemaname,
    ] { ..INDEX_BLOCKS }
    12205 pg_statio_user_indexes = statistics::index_names [
        relid: Id,
        indexrelid: Part,
        relname: Name in schemaname,
        indexrelname: IndexName in schemaname,
    ] { ..INDEX_BLOCKS }
    12201 pg_statio_sys_indexes = no_rows { ..INDEX_BLOCKS }
    12209 pg_statio_all_sequences = statistics::sequence_names [
        relid: Id,
        relname: Name in schemaname,
    ] { ..SEQUENCE_BLOCKS }
    12218 pg_statio_user_sequences = statistics::sequence_names [
        relid: Id,
        relname: Name in schemaname,
    ] { ..SEQUENCE_BLOCKS }
    12214 pg_statio_sys_sequences = no_rows { ..SEQUENCE_BLOCKS }

    12222 pg_stat_activity = activity::pg_stat_activity {
        datid: OID, datname: NAME, pid leader_pid: INT4, usesysid: OID, usename: NAME, application_name: TEXT,
        client_addr: INET, client_hostname: TEXT, client_port: INT4, backend_start xact_start query_start
        state_change: TIMESTAMPTZ, wait_event_type wait_event state: TEXT, backend_xid backend_xmin: XID,
        query_id: INT8, query backend_type: TEXT,
    }
    12249 pg_stat_ssl = activity::pg_stat_ssl {
        pid: INT4, ssl: BOOL, version cipher: TEXT, bits: INT4, client_dn: TEXT, client_serial: NUMERIC,
        issuer_dn: TEXT,
    }
    12253 pg_stat_gssapi = activity::pg_stat_gssapi {
        pid: INT4, gss_authenticated: BOOL, principal: TEXT, encrypted: BOOL,
    }
    12266 pg_stat_database = activity::pg_stat_database {
        datid: OID, datname: NAME, numbackends: INT4, xact_commit xact_rollback blks_read blks_hit tup_returned
        tup_fetched tup_inserted tup_updated tup_deleted conflicts temp_files temp_bytes deadlocks
        checksum_failures: INT8, checksum_last_failure: TIMESTAMPTZ, blk_read_time blk_write_time session_time
        active_time idle_in_transaction_time: FLOAT8, sessions sessions_abandoned sessions_fatal sessions_killed: INT8,
        stats_reset: TIMESTAMPTZ,
    }
    12271 pg_stat_database_conflicts = activity::pg_stat_database_conflicts {
        datid: OID, datname: NAME, confl_tablespace confl_lock confl_snapshot confl_bufferpin confl_deadlock: INT8,
    }
    12900 pg_stat_statements = activity::pg_stat_statements {
        userid dbid: OID, toplevel: BOOL, queryid: INT8, query: TEXT, plans: INT8, total_plan_time min_plan_time
        max_plan_time mean_plan_time stddev_plan_time: FLOAT8, calls: INT8, total_exec_time min_exec_time max_exec_time
        mean_exec_time stddev_exec_time: FLOAT8, rows shared_blks_hit shared_blks_read shared_blks_dirtied
        shared_blks_written local_blks_hit local_blks_read local_blks_dirtied local_blks_written temp_blks_read
        temp_blks_written: INT8, blk_read_time blk_write_time temp_blk_read_time temp_blk_write_time: FLOAT8,
        wal_records wal_fpi: INT8, wal_bytes: NUMERIC, jit_functions: INT8, jit_generation_time: FLOAT8,
        jit_inlining_count: INT8, jit_inlining_time: FLOAT8, jit_optimization_count: INT8,
        jit_optimization_time: FLOAT8, jit_emission_count: INT8, jit_emission_time: FLOAT8,
        errors retries round_trips: INT8, lock_time storage_time consensus_time network_time admission_time
        retry_time: FLOAT8,
    }
    // These have exactly one row in PostgreSQL, on which monitoring tools rely.
    12285 pg_stat_archiver = activity::pg_stat_archiver {
        archived_count: INT8, last_archived_wal: TEXT, last_archived_time: TIMESTAMPTZ, failed_count: INT8,
        last_failed_wal: TEXT, last_failed_time stats_reset: TIMESTAMPTZ,
    }
    12289 pg_stat_bgwriter = activity::pg_stat_bgwriter {
        checkpoints_timed checkpoints_req: INT8, checkpoint_write_time checkpoint_sync_time: FLOAT8, buffers_checkpoint
        buffers_clean maxwritten_clean buffers_backend buffers_backend_fsync buffers_alloc: INT8,
        stats_reset: TIMESTAMPTZ,
    }
    12293 pg_stat_wal = activity::pg_stat_wal {
        wal_records wal_fpi: INT8, wal_bytes: NUMERIC, wal_buffers_full wal_write wal_sync: INT8, wal_write_time
        wal_sync_time: FLOAT8, stats_reset: TIMESTAMPTZ,
    }
    12240 pg_stat_recovery_prefetch = activity::pg_stat_recovery_prefetch {
        stats_reset: TIMESTAMPTZ, prefetch hit skip_init skip_new skip_fpw skip_rep: INT8, wal_distance block_distance
        io_depth: INT4,
    }

    12901 pg_stat_progress_bulk = cluster::pg_stat_progress_bulk {
        pid: INT4, datid: OID, datname: NAME, relid index_relid: OID, command phase: TEXT, tuples_done tuples_total
        entries_done entries_total bytes_processed: INT8,
    }
    12312 pg_stat_progress_create_index = cluster::pg_stat_progress_create_index {
        pid: INT4, datid: OID, datname: NAME, relid index_relid: OID, command phase: TEXT, lockers_total lockers_done
        current_locker_pid blocks_total blocks_done tuples_total tuples_done partitions_total partitions_done: INT8,
    }
    12322 pg_stat_progress_copy = cluster::pg_stat_progress_copy {
        pid: INT4, datid: OID, datname: NAME, relid: OID, command type: TEXT, bytes_processed bytes_total
        tuples_processed tuples_excluded: INT8,
    }
    12297 pg_stat_progress_analyze = cluster::pg_stat_progress_analyze {
        pid: INT4, datid: OID, datname: NAME, relid: OID, phase: TEXT, sample_blks_total sample_blks_scanned
        ext_stats_total ext_stats_computed child_tables_total child_tables_done: INT8, current_child_table_relid: OID,
    }
};
