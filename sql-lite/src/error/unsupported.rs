//! The names of PostgreSQL's built-in objects that Flotilla lacks.
//!
//! They are consulted only after a lookup has failed. A name in these lists is reported as an unsupported feature
//! (SQLSTATE 0A000), and any other name as undefined, so that a user can tell a missing feature from a typo.

use super::SqlError;

/// A kind of built-in object.
#[derive(Clone, Copy)]
pub(crate) enum BuiltIn {
    Function,
    Type,
    Catalog,
    Setting,
}

impl BuiltIn {
    /// Returns the error for a `name` that Flotilla does not have, or `None` if PostgreSQL does not have it either.
    pub(crate) fn unsupported(self, name: &str) -> Option<SqlError> {
        let (kind, patterns) = match self {
            Self::Function if name.starts_with('@') => ("operator", FUNCTIONS),
            Self::Function => ("function", FUNCTIONS),
            Self::Type => ("type", TYPES),
            Self::Catalog => ("system catalog", CATALOGS),
            Self::Setting => ("setting", SETTINGS),
        };
        let matches =
            |pattern: &str| pattern.strip_suffix('*').map_or(pattern == name, |start| name.starts_with(start));
        patterns.split(' ').any(matches).then(|| SqlError::unsupported(format_args!("the {kind} {name}")))
    }
}

const FUNCTIONS: &str = "\
    @? @@ abbrev acldefault aclexplode acosd area array_fill array_to_tsvector asind atan2d atand bit_count box \
    brin_* broadcast center circle convert corr cosd cotd covar_* crypt current_query cursor_to_xml* \
    database_to_xml* datemultirange daterange diagonal diameter digest enum_first enum_last enum_range factorial \
    family gen_salt get_bit get_current_ts_config has_column_privilege has_foreign_data_wrapper_privilege \
    has_function_privilege has_language_privilege has_parameter_privilege has_server_privilege \
    has_tablespace_privilege has_type_privilege hash* height host hostmask inet_* int4multirange int4range \
    int8multirange int8range is_normalized isclosed isempty isopen json_object json_populate_* json_strip_nulls \
    json_to_* jsonb_contain* jsonb_exists* jsonb_object jsonb_path_* jsonb_populate_* jsonb_set_lax jsonb_to_* line \
    lo_* lower_inc lower_inf lseg makeaclitem masklen mode multirange netmask network normalize npoints \
    nummultirange numnode numrange oidvectortypes parse_ident path pclose percentile_cont percentile_disc pg_* \
    phraseto_tsquery plainto_tsquery point polygon popen query_to_xml* querytree radius range_agg \
    range_intersect_agg range_merge regexp_instr regexp_substr regr_* row_security_active schema_to_xml* set_bit \
    set_masklen setseed setweight sha224 sind slope strip table_to_xml* tand timeofday to_ascii to_number to_reg* \
    to_tsquery to_tsvector trim_array ts_* tsmultirange tsquery_phrase tsrange tstzmultirange tstzrange \
    tsvector_to_array txid_* unistr upper_inc upper_inf uuid_generate_* websearch_to_tsquery width xml* xpath*";

const TYPES: &str = "\
    aclitem bit box cid cidr circle datemultirange daterange inet int4multirange int4range int8multirange int8range \
    jsonpath line lseg macaddr macaddr8 money nummultirange numrange path pg_lsn pg_snapshot point polygon refcursor \
    regcollation regconfig regdictionary regoper regoperator tid timetz tsmultirange tsquery tsrange \
    tstzmultirange tstzrange tsvector txid_snapshot varbit xid xid8 xml";

const CATALOGS: &str = "\
    pg_aggregate pg_amop pg_amproc pg_authid pg_available_extension* pg_backend_memory_contexts pg_config \
    pg_conversion pg_event_trigger pg_file_settings pg_foreign_data_wrapper pg_group pg_hba_file_rules \
    pg_ident_file_mappings pg_init_privs pg_language pg_largeobject* pg_locks pg_operator pg_opfamily \
    pg_parameter_acl pg_policies pg_prepared_xacts pg_replication_* pg_rules pg_seclabel* pg_shadow pg_shdepend \
    pg_shmem_allocations pg_shseclabel pg_stat* pg_subscription* pg_timezone_* pg_transform pg_ts_* pg_user_mapping*";

const SETTINGS: &str = "\
    archive_* array_nulls autovacuum* backslash_quote block_size checkpoint_* client_connection_check_interval \
    cluster_name commit_* config_file constraint_exclusion cpu_* cursor_tuple_fraction data_* deadlock_timeout \
    debug_* default_statistics_target default_text_search_config default_toast_compression effective_* enable_* \
    from_collapse_limit fsync full_page_writes geqo* gin_* hash_mem_multiplier hba_file hot_standby* jit_* \
    join_collapse_limit listen_addresses log_* maintenance_* max_* min_* parallel_* plan_cache_mode port \
    quote_all_identifiers random_page_cost seq_page_cost session_replication_role shared_* ssl* \
    synchronous_standby_names tcp_* temp_* timezone_abbreviations track_* transform_null_equals vacuum_* wal_* \
    xmlbinary";
