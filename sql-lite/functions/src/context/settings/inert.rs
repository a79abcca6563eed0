//! The settings of PostgreSQL 15 that change nothing in Flotilla.
//!
//! Applications set them, and tools read them, so they are checked and shown as in PostgreSQL. A setting that would
//! change a result accepts only its default, and one on which an operator would rely causes a warning.
//!
//! A read-only setting has Flotilla's value if it has a counterpart, the
//! value that turns a feature off if Flotilla lacks that feature, and PostgreSQL's default otherwise.

use super::kind::Kind::{self, Number, Only, Real};
use super::kind::{BLOCKS, BYTES, KILOBYTES, MEGABYTES, MILLISECONDS, MINUTES, NONE, SECONDS};
use super::table::{Context, Definition, setting};

/// The name, the default as `SHOW` prints it, and the type of each setting.
type Group = &'static [(&'static str, &'static str, Kind)];

const MIN: i32 = i32::MIN;
const MAX: i32 = i32::MAX;
const SWITCH: Kind = Kind::Bool(|_, _| ());
const TEXT: Kind = Kind::Text(|_, text| Ok(text.to_owned()));
const LOG_LEVELS: &[&str] =
    &["debug5", "debug4", "debug3", "debug2", "debug1", "info", "notice", "warning", "error", "log", "fatal", "panic"];

const fn choice(values: &'static [&'static str]) -> Kind {
    Kind::Enum(values, |_, _| ())
}

pub(super) fn definitions() -> impl Iterator<Item = Definition> {
    const NO_EFFECT: &str = "Is accepted for compatibility with PostgreSQL, and has no effect.";
    const READ_ONLY: &str = "Describes the server to tools that were written for PostgreSQL.";
    let groups = [
        (PLANNER, Context::User, "Has no effect, because it belongs to PostgreSQL's planner."),
        (USER, Context::User, NO_EFFECT),
        (SUPERUSER, Context::Superuser, NO_EFFECT),
        (BACKEND, Context::Backend, NO_EFFECT),
        (SUPERUSER_BACKEND, Context::SuperuserBackend, NO_EFFECT),
        (SIGHUP, Context::Sighup, READ_ONLY),
        (POSTMASTER, Context::Postmaster, READ_ONLY),
        (INTERNAL, Context::Internal, READ_ONLY),
    ];
    groups.into_iter().flat_map(|(group, context, summary)| {
        group.iter().map(move |(name, default, kind)| Definition {
            context,
            category: "PostgreSQL Compatibility",
            ..setting(name, default, *kind, summary)
        })
    })
}

/// Returns what to do instead, if somebody who changes the setting `name` would rely on its effect. The others turn off
/// what Flotilla lacks, tune what it does not have, or request less than it does anyway.
pub(super) fn alternative(name: &str) -> Option<&'static str> {
    Some(match name {
        "enable_hashagg"
        | "enable_hashjoin"
        | "enable_indexonlyscan"
        | "enable_indexscan"
        | "enable_nestloop"
        | "enable_seqscan"
        | "enable_sort"
        | "from_collapse_limit"
        | "join_collapse_limit" => "Run ANALYZE, and check the plan with EXPLAIN ANALYZE.",
        "plan_cache_mode" => "To plan each execution again, turn flotilla.enable_plan_cache off.",
        "default_statistics_target" => "ANALYZE always takes a sample of the same size.",
        "maintenance_work_mem" => "Index builds use work_mem, and then temporary files.",
        "debug_print_parse"
        | "debug_print_plan"
        | "debug_print_rewritten"
        | "log_executor_stats"
        | "log_min_duration_sample"
        | "log_min_error_statement"
        | "log_parameter_max_length_on_error"
        | "log_parser_stats"
        | "log_planner_stats"
        | "log_statement_sample_rate"
        | "log_statement_stats"
        | "log_temp_files"
        | "log_transaction_sample_rate" => "Use log_min_duration_statement, or EXPLAIN ANALYZE.",
        "log_min_messages" => "The environment variable RUST_LOG selects what a node logs.",
        "log_connections" | "log_disconnections" => "The audit log has the logins.",
        "tcp_keepalives_count" | "tcp_keepalives_idle" | "tcp_keepalives_interval" | "tcp_user_timeout" => {
            "The server uses fixed keepalives. To end idle sessions, set idle_in_transaction_session_timeout."
        }
        "track_activities" => "Only members of a session's role and of pg_read_all_stats see its statements.",
        "ignore_checksum_failure" | "ignore_system_indexes" | "zero_damaged_pages" => {
            "Replace a node whose files are damaged, or restore a backup."
        }
        _ if name.starts_with("auto_explain.") => "Use log_min_duration_statement, and then EXPLAIN ANALYZE.",
        _ if name.starts_with("pgaudit.") => "Use the audit log, or log_statement.",
        _ => return None,
    })
}

/// The switches and costs of PostgreSQL's planner.
const PLANNER: Group = &[
    ("constraint_exclusion", "partition", choice(&["partition", "on", "off"])),
    ("cpu_index_tuple_cost", "0.005", Real(NONE, 0.0, f64::MAX)),
    ("cpu_operator_cost", "0.0025", Real(NONE, 0.0, f64::MAX)),
    ("cpu_tuple_cost", "0.01", Real(NONE, 0.0, f64::MAX)),
    ("cursor_tuple_fraction", "0.1", Real(NONE, 0.0, 1.0)),
    ("default_statistics_target", "100", Number(NONE, 1, 10_000)),
    ("effective_cache_size", "4GB", Number(BLOCKS, 1, MAX)),
    ("enable_async_append", "on", SWITCH),
    ("enable_bitmapscan", "on", SWITCH),
    ("enable_gathermerge", "on", SWITCH),
    ("enable_hashagg", "on", SWITCH),
    ("enable_hashjoin", "on", SWITCH),
    ("enable_incremental_sort", "on", SWITCH),
    ("enable_indexonlyscan", "on", SWITCH),
    ("enable_indexscan", "on", SWITCH),
    ("enable_material", "on", SWITCH),
    ("enable_memoize", "on", SWITCH),
    ("enable_mergejoin", "on", SWITCH),
    ("enable_nestloop", "on", SWITCH),
    ("enable_parallel_append", "on", SWITCH),
    ("enable_parallel_hash", "on", SWITCH),
    ("enable_partition_pruning", "on", SWITCH),
    ("enable_partitionwise_aggregate", "off", SWITCH),
    ("enable_partitionwise_join", "off", SWITCH),
    ("enable_seqscan", "on", SWITCH),
    ("enable_sort", "on", SWITCH),
    ("enable_tidscan", "on", SWITCH),
    ("force_parallel_mode", "off", choice(&["off", "on", "regress"])),
    ("from_collapse_limit", "8", Number(NONE, 1, MAX)),
    ("geqo", "on", SWITCH),
    ("geqo_effort", "5", Number(NONE, 1, 10)),
    ("geqo_generations", "0", Number(NONE, 0, MAX)),
    ("geqo_pool_size", "0", Number(NONE, 0, MAX)),
    ("geqo_seed", "0", Real(NONE, 0.0, 1.0)),
    ("geqo_selection_bias", "2", Real(NONE, 1.5, 2.0)),
    ("geqo_threshold", "12", Number(NONE, 2, MAX)),
    ("jit_above_cost", "100000", Real(NONE, -1.0, f64::MAX)),
    ("jit_expressions", "on", SWITCH),
    ("jit_inline_above_cost", "500000", Real(NONE, -1.0, f64::MAX)),
    ("jit_optimize_above_cost", "500000", Real(NONE, -1.0, f64::MAX)),
    ("jit_tuple_deforming", "on", SWITCH),
    ("join_collapse_limit", "8", Number(NONE, 1, MAX)),
    ("max_parallel_maintenance_workers", "2", Number(NONE, 0, 1024)),
    ("max_parallel_workers", "8", Number(NONE, 0, 1024)),
    ("max_parallel_workers_per_gather", "2", Number(NONE, 0, 1024)),
    ("min_parallel_index_scan_size", "512kB", Number(BLOCKS, 0, 715_827_882)),
    ("min_parallel_table_scan_size", "8MB", Number(BLOCKS, 0, 715_827_882)),
    ("parallel_leader_participation", "on", SWITCH),
    ("parallel_setup_cost", "1000", Real(NONE, 0.0, f64::MAX)),
    ("parallel_tuple_cost", "0.1", Real(NONE, 0.0, f64::MAX)),
    ("plan_cache_mode", "auto", choice(&["auto", "force_generic_plan", "force_custom_plan"])),
    ("random_page_cost", "4", Real(NONE, 0.0, f64::MAX)),
    ("recursive_worktable_factor", "10", Real(NONE, 0.001, 1_000_000.0)),
    ("seq_page_cost", "1", Real(NONE, 0.0, f64::MAX)),
];

/// The other settings that any user may change.
const USER: Group = &[
    ("array_nulls", "on", Only),
    ("backend_flush_after", "0", Number(BLOCKS, 0, 256)),
    ("backslash_quote", "safe_encoding", Only),
    ("client_connection_check_interval", "0", Number(MILLISECONDS, 0, MAX)),
    ("commit_siblings", "5", Number(NONE, 0, 1000)),
    ("debug_pretty_print", "on", SWITCH),
    ("debug_print_parse", "off", SWITCH),
    ("debug_print_plan", "off", SWITCH),
    ("debug_print_rewritten", "off", SWITCH),
    ("default_text_search_config", "pg_catalog.simple", TEXT),
    ("default_toast_compression", "pglz", choice(&["pglz", "lz4"])),
    ("effective_io_concurrency", "1", Number(NONE, 0, 1000)),
    ("exit_on_error", "off", Only),
    ("gin_fuzzy_search_limit", "0", Number(NONE, 0, MAX)),
    ("gin_pending_list_limit", "4MB", Number(KILOBYTES, 64, MAX)),
    ("hash_mem_multiplier", "2", Real(NONE, 1.0, 1000.0)),
    ("local_preload_libraries", "", Only),
    ("log_parameter_max_length_on_error", "0", Number(BYTES, -1, 1_073_741_823)),
    ("logical_decoding_work_mem", "64MB", Number(KILOBYTES, 64, MAX)),
    ("maintenance_io_concurrency", "10", Number(NONE, 0, 1000)),
    ("maintenance_work_mem", "64MB", Number(KILOBYTES, 1024, MAX)),
    ("stats_fetch_consistency", "cache", choice(&["none", "cache", "snapshot"])),
    ("tcp_keepalives_count", "0", Number(NONE, 0, MAX)),
    ("tcp_keepalives_idle", "0", Number(SECONDS, 0, MAX)),
    ("tcp_keepalives_interval", "0", Number(SECONDS, 0, MAX)),
    ("tcp_user_timeout", "0", Number(MILLISECONDS, 0, MAX)),
    ("temp_buffers", "8MB", Number(BLOCKS, 100, 1_073_741_823)),
    ("temp_tablespaces", "", Only),
    ("timezone_abbreviations", "Default", Only),
    ("trace_notify", "off", SWITCH),
    ("trace_sort", "off", SWITCH),
    ("transform_null_equals", "off", Only),
    ("vacuum_cost_delay", "0", Real(MILLISECONDS, 0.0, 100.0)),
    ("vacuum_cost_limit", "200", Number(NONE, 1, 10_000)),
    ("vacuum_cost_page_dirty", "20", Number(NONE, 0, 10_000)),
    ("vacuum_cost_page_hit", "1", Number(NONE, 0, 10_000)),
    ("vacuum_cost_page_miss", "2", Number(NONE, 0, 10_000)),
    ("vacuum_failsafe_age", "1600000000", Number(NONE, 0, 2_100_000_000)),
    ("vacuum_freeze_min_age", "50000000", Number(NONE, 0, 1_000_000_000)),
    ("vacuum_freeze_table_age", "150000000", Number(NONE, 0, 2_000_000_000)),
    ("vacuum_multixact_failsafe_age", "1600000000", Number(NONE, 0, 2_100_000_000)),
    ("vacuum_multixact_freeze_min_age", "5000000", Number(NONE, 0, 1_000_000_000)),
    ("vacuum_multixact_freeze_table_age", "150000000", Number(NONE, 0, 2_000_000_000)),
    ("wal_sender_timeout", "1min", Number(MILLISECONDS, 0, MAX)),
    ("wal_skip_threshold", "2MB", Number(KILOBYTES, 0, MAX)),
    ("xmlbinary", "base64", choice(&["base64", "hex"])),
];

/// The settings that only an administrator may change.
const SUPERUSER: Group = &[
    ("allow_in_place_tablespaces", "off", Only),
    ("allow_system_table_mods", "off", Only),
    ("backtrace_functions", "", TEXT),
    ("commit_delay", "0", Number(NONE, 0, 100_000)),
    ("compute_query_id", "auto", choice(&["auto", "regress", "on", "off"])),
    ("debug_discard_caches", "0", Number(NONE, 0, 0)),
    ("dynamic_library_path", "", TEXT),
    ("ignore_checksum_failure", "off", SWITCH),
    ("jit_dump_bitcode", "off", SWITCH),
    ("lo_compat_privileges", "off", SWITCH),
    ("log_error_verbosity", "default", choice(&["terse", "default", "verbose"])),
    ("log_executor_stats", "off", SWITCH),
    ("log_min_duration_sample", "-1", Number(MILLISECONDS, -1, MAX)),
    ("log_min_error_statement", "error", choice(LOG_LEVELS)),
    ("log_min_messages", "warning", choice(LOG_LEVELS)),
    ("log_parser_stats", "off", SWITCH),
    ("log_planner_stats", "off", SWITCH),
    ("log_replication_commands", "off", SWITCH),
    ("log_statement_sample_rate", "1", Real(NONE, 0.0, 1.0)),
    ("log_statement_stats", "off", SWITCH),
    ("log_temp_files", "-1", Number(KILOBYTES, -1, MAX)),
    ("log_transaction_sample_rate", "0", Real(NONE, 0.0, 1.0)),
    ("max_stack_depth", "2MB", Number(KILOBYTES, 100, MAX)),
    ("session_preload_libraries", "", Only),
    ("track_activities", "on", SWITCH),
    ("track_counts", "on", SWITCH),
    ("track_functions", "none", choice(&["none", "pl", "all"])),
    ("track_io_timing", "off", SWITCH),
    ("track_wal_io_timing", "off", SWITCH),
    ("update_process_title", "on", SWITCH),
    ("wal_compression", "off", choice(&["pglz", "lz4", "zstd", "on", "off"])),
    ("wal_consistency_checking", "", TEXT),
    ("wal_init_zero", "on", SWITCH),
    ("wal_recycle", "on", SWITCH),
    ("zero_damaged_pages", "off", SWITCH),
];

/// The settings that can be given only when connecting.
const BACKEND: Group = &[("ignore_system_indexes", "off", SWITCH), ("post_auth_delay", "0", Number(SECONDS, 0, 2147))];

/// The settings that only an administrator can give, when connecting.
const SUPERUSER_BACKEND: Group = &[
    ("jit_debugging_support", "off", SWITCH),
    ("jit_profiling_support", "off", SWITCH),
    ("log_connections", "off", SWITCH),
    ("log_disconnections", "off", SWITCH),
];

/// The settings that PostgreSQL reads again from its configuration file.
const SIGHUP: Group = &[
    ("archive_cleanup_command", "", TEXT),
    ("archive_command", "", TEXT),
    ("archive_library", "", TEXT),
    ("archive_timeout", "0", Number(SECONDS, MIN, MAX)),
    ("authentication_timeout", "1min", Number(SECONDS, MIN, MAX)),
    ("autovacuum", "on", SWITCH),
    ("autovacuum_analyze_scale_factor", "0.1", Real(NONE, 0.0, 100.0)),
    ("autovacuum_analyze_threshold", "50", Number(NONE, MIN, MAX)),
    ("autovacuum_naptime", "1min", Number(SECONDS, MIN, MAX)),
    ("autovacuum_vacuum_cost_delay", "2ms", Real(MILLISECONDS, -1.0, 100.0)),
    ("autovacuum_vacuum_cost_limit", "-1", Number(NONE, MIN, MAX)),
    ("autovacuum_vacuum_insert_scale_factor", "0.2", Real(NONE, 0.0, 100.0)),
    ("autovacuum_vacuum_insert_threshold", "1000", Number(NONE, MIN, MAX)),
    ("autovacuum_vacuum_scale_factor", "0.2", Real(NONE, 0.0, 100.0)),
    ("autovacuum_vacuum_threshold", "50", Number(NONE, MIN, MAX)),
    ("autovacuum_work_mem", "-1", Number(KILOBYTES, MIN, MAX)),
    ("bgwriter_delay", "200ms", Number(MILLISECONDS, MIN, MAX)),
    ("bgwriter_flush_after", "512kB", Number(BLOCKS, MIN, MAX)),
    ("bgwriter_lru_maxpages", "100", Number(NONE, MIN, MAX)),
    ("bgwriter_lru_multiplier", "2", Real(NONE, 0.0, 10.0)),
    ("checkpoint_completion_target", "0.9", Real(NONE, 0.0, 1.0)),
    ("checkpoint_flush_after", "256kB", Number(BLOCKS, MIN, MAX)),
    ("checkpoint_timeout", "5min", Number(SECONDS, MIN, MAX)),
    ("checkpoint_warning", "30s", Number(SECONDS, MIN, MAX)),
    ("db_user_namespace", "off", SWITCH),
    ("fsync", "on", SWITCH),
    ("full_page_writes", "off", SWITCH),
    ("hot_standby_feedback", "off", SWITCH),
    ("krb_caseins_users", "off", SWITCH),
    ("krb_server_keyfile", "", TEXT),
    ("log_autovacuum_min_duration", "-1", Number(MILLISECONDS, MIN, MAX)),
    ("log_checkpoints", "off", SWITCH),
    ("log_destination", "stderr", TEXT),
    ("log_directory", "", TEXT),
    ("log_file_mode", "384", Number(NONE, MIN, MAX)),
    ("log_filename", "", TEXT),
    ("log_hostname", "off", SWITCH),
    ("log_line_prefix", "", TEXT),
    ("log_recovery_conflict_waits", "off", SWITCH),
    ("log_rotation_age", "1d", Number(MINUTES, MIN, MAX)),
    ("log_rotation_size", "10MB", Number(KILOBYTES, MIN, MAX)),
    ("log_startup_progress_interval", "10s", Number(MILLISECONDS, MIN, MAX)),
    ("log_timezone", "UTC", TEXT),
    ("log_truncate_on_rotation", "off", SWITCH),
    ("max_pred_locks_per_page", "2", Number(NONE, MIN, MAX)),
    ("max_pred_locks_per_relation", "-2", Number(NONE, MIN, MAX)),
    ("max_slot_wal_keep_size", "-1", Number(MEGABYTES, MIN, MAX)),
    ("max_standby_archive_delay", "30s", Number(MILLISECONDS, MIN, MAX)),
    ("max_standby_streaming_delay", "30s", Number(MILLISECONDS, MIN, MAX)),
    ("max_sync_workers_per_subscription", "0", Number(NONE, MIN, MAX)),
    ("max_wal_size", "1GB", Number(MEGABYTES, MIN, MAX)),
    ("min_wal_size", "80MB", Number(MEGABYTES, MIN, MAX)),
    ("pre_auth_delay", "0", Number(SECONDS, MIN, MAX)),
    ("primary_conninfo", "", TEXT),
    ("primary_slot_name", "", TEXT),
    ("promote_trigger_file", "", TEXT),
    ("recovery_end_command", "", TEXT),
    ("recovery_init_sync_method", "fsync", choice(&["fsync"])),
    ("recovery_min_apply_delay", "0", Number(MILLISECONDS, MIN, MAX)),
    ("recovery_prefetch", "try", choice(&["try"])),
    ("remove_temp_files_after_crash", "on", SWITCH),
    ("restart_after_crash", "on", SWITCH),
    ("restore_command", "", TEXT),
    ("ssl", "off", SWITCH),
    ("ssl_ca_file", "", TEXT),
    ("ssl_cert_file", "", TEXT),
    ("ssl_ciphers", "", TEXT),
    ("ssl_crl_dir", "", TEXT),
    ("ssl_crl_file", "", TEXT),
    ("ssl_dh_params_file", "", TEXT),
    ("ssl_ecdh_curve", "", TEXT),
    ("ssl_key_file", "", TEXT),
    ("ssl_max_protocol_version", "", choice(&[""])),
    ("ssl_min_protocol_version", "TLSv1.3", choice(&["TLSv1.3"])),
    ("ssl_passphrase_command", "", TEXT),
    ("ssl_passphrase_command_supports_reload", "off", SWITCH),
    ("ssl_prefer_server_ciphers", "on", SWITCH),
    ("synchronous_standby_names", "", TEXT),
    ("syslog_facility", "local0", choice(&["local0"])),
    ("syslog_ident", "", TEXT),
    ("syslog_sequence_numbers", "on", SWITCH),
    ("syslog_split_messages", "on", SWITCH),
    ("trace_recovery_messages", "log", choice(&["log"])),
    ("vacuum_defer_cleanup_age", "0", Number(NONE, MIN, MAX)),
    ("wal_keep_size", "0", Number(MEGABYTES, MIN, MAX)),
    ("wal_receiver_create_temp_slot", "off", SWITCH),
    ("wal_receiver_status_interval", "10s", Number(SECONDS, MIN, MAX)),
    ("wal_receiver_timeout", "1min", Number(MILLISECONDS, MIN, MAX)),
    ("wal_retrieve_retry_interval", "5s", Number(MILLISECONDS, MIN, MAX)),
    ("wal_sync_method", "fdatasync", choice(&["fdatasync"])),
    ("wal_writer_delay", "200ms", Number(MILLISECONDS, MIN, MAX)),
    ("wal_writer_flush_after", "1MB", Number(BLOCKS, MIN, MAX)),
];

/// The settings that PostgreSQL reads when it starts.
const POSTMASTER: Group = &[
    ("archive_mode", "off", choice(&["off"])),
    ("autovacuum_freeze_max_age", "200000000", Number(NONE, MIN, MAX)),
    ("autovacuum_max_workers", "3", Number(NONE, MIN, MAX)),
    ("autovacuum_multixact_freeze_max_age", "400000000", Number(NONE, MIN, MAX)),
    ("bonjour", "off", SWITCH),
    ("bonjour_name", "", TEXT),
    ("cluster_name", "", TEXT),
    ("config_file", "", TEXT),
    ("data_directory", "", TEXT),
    ("data_sync_retry", "off", SWITCH),
    ("dynamic_shared_memory_type", "posix", choice(&["posix"])),
    ("event_source", "", TEXT),
    ("external_pid_file", "", TEXT),
    ("hba_file", "", TEXT),
    ("hot_standby", "off", SWITCH),
    ("huge_page_size", "0", Number(KILOBYTES, MIN, MAX)),
    ("huge_pages", "try", choice(&["try"])),
    ("ident_file", "", TEXT),
    ("ignore_invalid_pages", "off", SWITCH),
    ("jit_provider", "", TEXT),
    ("listen_addresses", "", TEXT),
    ("logging_collector", "off", SWITCH),
    ("max_connections", "100", Number(NONE, MIN, MAX)),
    ("max_files_per_process", "1000", Number(NONE, MIN, MAX)),
    ("max_locks_per_transaction", "64", Number(NONE, MIN, MAX)),
    ("max_logical_replication_workers", "0", Number(NONE, MIN, MAX)),
    ("max_pred_locks_per_transaction", "64", Number(NONE, MIN, MAX)),
    ("max_prepared_transactions", "0", Number(NONE, MIN, MAX)),
    ("max_replication_slots", "256", Number(NONE, MIN, MAX)),
    ("max_wal_senders", "256", Number(NONE, MIN, MAX)),
    ("max_worker_processes", "8", Number(NONE, MIN, MAX)),
    ("min_dynamic_shared_memory", "0", Number(MEGABYTES, MIN, MAX)),
    ("old_snapshot_threshold", "-1", Number(MINUTES, MIN, MAX)),
    ("port", "5432", Number(NONE, MIN, MAX)),
    ("recovery_target", "", TEXT),
    ("recovery_target_action", "pause", choice(&["pause"])),
    ("recovery_target_inclusive", "on", SWITCH),
    ("recovery_target_lsn", "", TEXT),
    ("recovery_target_name", "", TEXT),
    ("recovery_target_time", "", TEXT),
    ("recovery_target_timeline", "", TEXT),
    ("recovery_target_xid", "", TEXT),
    ("shared_buffers", "0", Number(BLOCKS, MIN, MAX)),
    ("shared_memory_type", "mmap", choice(&["mmap"])),
    ("shared_preload_libraries", "pg_stat_statements", TEXT),
    ("superuser_reserved_connections", "0", Number(NONE, MIN, MAX)),
    ("track_activity_query_size", "1kB", Number(BYTES, MIN, MAX)),
    ("track_commit_timestamp", "off", SWITCH),
    ("unix_socket_directories", "", TEXT),
    ("unix_socket_group", "", TEXT),
    ("unix_socket_permissions", "511", Number(NONE, MIN, MAX)),
    ("wal_buffers", "0", Number(BLOCKS, MIN, MAX)),
    ("wal_decode_buffer_size", "512kB", Number(BYTES, MIN, MAX)),
    ("wal_level", "logical", choice(&["logical"])),
    ("wal_log_hints", "off", SWITCH),
];

/// The constants of a PostgreSQL server.
const INTERNAL: Group = &[
    ("block_size", "8192", Number(NONE, MIN, MAX)),
    ("data_checksums", "on", SWITCH),
    ("data_directory_mode", "0700", Number(NONE, MIN, MAX)),
    ("debug_assertions", "off", SWITCH),
    ("max_function_args", "100", Number(NONE, MIN, MAX)),
    ("segment_size", "1GB", Number(BLOCKS, MIN, MAX)),
    ("shared_memory_size", "0", Number(MEGABYTES, MIN, MAX)),
    ("shared_memory_size_in_huge_pages", "-1", Number(NONE, MIN, MAX)),
    ("ssl_library", "rustls", TEXT),
    ("wal_block_size", "8192", Number(NONE, MIN, MAX)),
    ("wal_segment_size", "16MB", Number(BYTES, MIN, MAX)),
];
