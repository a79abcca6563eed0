//! The tables of `pg_catalog` that are always empty, because Flotilla lacks the feature that they describe.

use super::{Columns, no_rows};
use crate::introspection::VirtualTable;

const FUNCTION_COUNTERS: Columns = columns! {
    funcid: OID, schemaname funcname: NAME, calls: INT8, total_time self_time: FLOAT8,
};

pub(super) const TABLES: &[VirtualTable] = tables! {
    PG_CATALOG:
    // Event triggers, rules, row security and security labels
    3466 pg_event_trigger = no_rows {
        oid: OID, evtname evtevent: NAME, evtowner evtfoid: OID, evtenabled: CHAR, evttags: [TEXT],
    }
    12023 pg_rules = no_rows { schemaname tablename rulename: NAME, definition: TEXT }
    3256 pg_policy = no_rows {
        oid: OID, polname: NAME, polrelid: OID, polcmd: CHAR, polpermissive: BOOL, polroles: [OID], polqual
        polwithcheck: PG_NODE_TREE,
    }
    12018 pg_policies = no_rows {
        schemaname tablename policyname: NAME, permissive: TEXT, roles: [NAME], cmd qual with_check: TEXT,
    }
    3596 pg_seclabel = no_rows { objoid classoid: OID, objsubid: INT4, provider label: TEXT }
    3592 pg_shseclabel = no_rows { objoid classoid: OID, provider label: TEXT }
    12099 pg_seclabels = no_rows {
        objoid classoid: OID, objsubid: INT4, objtype: TEXT, objnamespace: OID, objname provider label: TEXT,
    }
    6243 pg_parameter_acl = no_rows { oid: OID, parname: TEXT, paracl: [ACLITEM] }

    // Inheritance, partitions, materialized views and large objects
    2611 pg_inherits = no_rows { inhrelid inhparent: OID, inhseqno: INT4, inhdetachpending: BOOL }
    3350 pg_partitioned_table = no_rows {
        partrelid: OID, partstrat: CHAR, partnatts: INT2, partdefid: OID, partattrs: INT2VECTOR, partclass
        partcollation: OIDVECTOR, partexprs: PG_NODE_TREE,
    }
    12038 pg_matviews = no_rows {
        schemaname matviewname matviewowner tablespace: NAME, hasindexes ispopulated: BOOL, definition: TEXT,
    }
    2613 pg_largeobject = no_rows { loid: OID, pageno: INT4, data: BYTEA }
    2995 pg_largeobject_metadata = no_rows { oid lomowner: OID, lomacl: [ACLITEM] }

    // Extended statistics
    3381 pg_statistic_ext = no_rows {
        oid stxrelid: OID, stxname: NAME, stxnamespace stxowner: OID, stxstattarget: INT4, stxkeys: INT2VECTOR,
        stxkind: [CHAR], stxexprs: PG_NODE_TREE,
    }
    3429 pg_statistic_ext_data = no_rows {
        stxoid: OID, stxdinherit: BOOL, stxdndistinct: PG_NDISTINCT, stxddependencies: PG_DEPENDENCIES,
        stxdmcv: PG_MCV_LIST, stxdexpr: [RECORD],
    }
    12058 pg_stats_ext = no_rows {
        schemaname tablename statistics_schemaname statistics_name statistics_owner: NAME, attnames: [NAME],
        exprs: [TEXT], kinds: [CHAR], inherited: BOOL, n_distinct: PG_NDISTINCT, dependencies: PG_DEPENDENCIES,
        most_common_vals: [TEXT], most_common_val_nulls: [BOOL], most_common_freqs most_common_base_freqs: [FLOAT8],
    }
    12063 pg_stats_ext_exprs = no_rows {
        schemaname tablename statistics_schemaname statistics_name statistics_owner: NAME, expr: TEXT, inherited: BOOL,
        null_frac: FLOAT4, avg_width: INT4, n_distinct: FLOAT4, most_common_vals: ANYARRAY, most_common_freqs: [FLOAT4],
        histogram_bounds: ANYARRAY, correlation: FLOAT4, most_common_elems: ANYARRAY, most_common_elem_freqs
        elem_count_histogram: [FLOAT4],
    }

    // User-defined functions and conversions
    3576 pg_transform = no_rows { oid trftype trflang: OID, trffromsql trftosql: REGPROC }
    2607 pg_conversion = no_rows {
        oid: OID, conname: NAME, connamespace conowner: OID, conforencoding contoencoding: INT4, conproc: REGPROC,
        condefault: BOOL,
    }
    12275 pg_stat_user_functions = no_rows { ..FUNCTION_COUNTERS }
    12280 pg_stat_xact_user_functions = no_rows { ..FUNCTION_COUNTERS }

    // Full-text search
    3602 pg_ts_config = no_rows { oid: OID, cfgname: NAME, cfgnamespace cfgowner cfgparser: OID }
    3603 pg_ts_config_map = no_rows { mapcfg: OID, maptokentype mapseqno: INT4, mapdict: OID }
    3600 pg_ts_dict = no_rows {
        oid: OID, dictname: NAME, dictnamespace dictowner dicttemplate: OID, dictinitoption: TEXT,
    }
    3601 pg_ts_parser = no_rows {
        oid: OID, prsname: NAME, prsnamespace: OID, prsstart prstoken prsend prsheadline prslextype: REGPROC,
    }
    3764 pg_ts_template = no_rows { oid: OID, tmplname: NAME, tmplnamespace: OID, tmplinit tmpllexize: REGPROC }

    // Foreign data
    2328 pg_foreign_data_wrapper = no_rows {
        oid: OID, fdwname: NAME, fdwowner fdwhandler fdwvalidator: OID, fdwacl: [ACLITEM], fdwoptions: [TEXT],
    }
    1417 pg_foreign_server = no_rows {
        oid: OID, srvname: NAME, srvowner srvfdw: OID, srvtype srvversion: TEXT, srvacl: [ACLITEM], srvoptions: [TEXT],
    }
    3118 pg_foreign_table = no_rows { ftrelid ftserver: OID, ftoptions: [TEXT] }
    1418 pg_user_mapping = no_rows { oid umuser umserver: OID, umoptions: [TEXT] }
    12327 pg_user_mappings = no_rows { umid srvid: OID, srvname: NAME, umuser: OID, usename: NAME, umoptions: [TEXT] }

    // Streaming and logical replication, and prepared transactions
    6237 pg_publication_namespace = no_rows { oid pnpubid pnnspid: OID }
    6100 pg_subscription = no_rows {
        oid subdbid: OID, subskiplsn: PG_LSN, subname: NAME, subowner: OID, subenabled subbinary substream: BOOL,
        subtwophasestate: CHAR, subdisableonerr: BOOL, subconninfo: TEXT, subslotname: NAME, subsynccommit: TEXT,
        subpublications: [TEXT],
    }
    6102 pg_subscription_rel = no_rows { srsubid srrelid: OID, srsubstate: CHAR, srsublsn: PG_LSN }
    6000 pg_replication_origin = no_rows { roident: OID, roname: TEXT }
    12332 pg_replication_origin_status = no_rows { local_id: OID, external_id: TEXT, remote_lsn local_lsn: PG_LSN }
    12262 pg_stat_replication_slots = no_rows {
        slot_name: TEXT, spill_txns spill_count spill_bytes stream_txns stream_count stream_bytes total_txns
        total_bytes: INT8, stats_reset: TIMESTAMPTZ,
    }
    12236 pg_stat_wal_receiver = no_rows {
        pid: INT4, status: TEXT, receive_start_lsn: PG_LSN, receive_start_tli: INT4, written_lsn flushed_lsn: PG_LSN,
        received_tli: INT4, last_msg_send_time last_msg_receipt_time: TIMESTAMPTZ, latest_end_lsn: PG_LSN,
        latest_end_time: TIMESTAMPTZ, slot_name sender_host: TEXT, sender_port: INT4, conninfo: TEXT,
    }
    12244 pg_stat_subscription = no_rows {
        subid: OID, subname: NAME, pid: INT4, relid: OID, received_lsn: PG_LSN, last_msg_send_time
        last_msg_receipt_time: TIMESTAMPTZ, latest_end_lsn: PG_LSN, latest_end_time: TIMESTAMPTZ,
    }
    12336 pg_stat_subscription_stats = no_rows {
        subid: OID, subname: NAME, apply_error_count sync_error_count: INT8, stats_reset: TIMESTAMPTZ,
    }
    12090 pg_prepared_xacts = no_rows { transaction: XID, gid: TEXT, prepared: TIMESTAMPTZ, owner database: NAME }

    // PostgreSQL's files, memory and maintenance
    12130 pg_config = no_rows { name setting: TEXT }
    12110 pg_file_settings = no_rows {
        sourcefile: TEXT, sourceline seqno: INT4, name setting: TEXT, applied: BOOL, error: TEXT,
    }
    12114 pg_hba_file_rules = no_rows {
        line_number: INT4, type: TEXT, database user_name: [TEXT], address netmask auth_method: TEXT, options: [TEXT],
        error: TEXT,
    }
    12118 pg_ident_file_mappings = no_rows { line_number: INT4, map_name sys_name pg_username error: TEXT }
    12134 pg_shmem_allocations = no_rows { name: TEXT, off size allocated_size: INT8 }
    12138 pg_backend_memory_contexts = no_rows {
        name ident parent: TEXT, level: INT4, total_bytes total_nblocks free_bytes free_chunks used_bytes: INT8,
    }
    12232 pg_stat_slru = no_rows {
        name: TEXT, blks_zeroed blks_hit blks_read blks_written blks_exists flushes truncates: INT8,
        stats_reset: TIMESTAMPTZ,
    }
    12302 pg_stat_progress_vacuum = no_rows {
        pid: INT4, datid: OID, datname: NAME, relid: OID, phase: TEXT, heap_blks_total heap_blks_scanned
        heap_blks_vacuumed index_vacuum_count max_dead_tuples num_dead_tuples: INT8,
    }
    12307 pg_stat_progress_cluster = no_rows {
        pid: INT4, datid: OID, datname: NAME, relid: OID, command phase: TEXT, cluster_index_relid: OID,
        heap_tuples_scanned heap_tuples_written heap_blks_total heap_blks_scanned index_rebuild_count: INT8,
    }
    12317 pg_stat_progress_basebackup = no_rows {
        pid: INT4, phase: TEXT, backup_total backup_streamed tablespaces_total tablespaces_streamed: INT8,
    }
};
