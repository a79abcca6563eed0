//! The OID, name, source of rows and columns of each virtual table.
//!
//! They are those of PostgreSQL 15, except for the types that Flotilla lacks: `pg_node_tree`, `aclitem`, `inet` and
//! `anyarray` are `text`, `xid` is `oid`, and the domains of `information_schema` are their base types.
//!
//! A table whose rows are about relations lists its keys in brackets, best first, as `column: Lookup`. A name is
//! followed by the columns that have its schema.

use super::keys::{Key, Lookup};
use super::{Row, Source, VirtualTable, built_in, cluster, information_schema, relations, statistics};
use crate::context::Environment;
use crate::error::Result;
use crate::schema::Oid;
use crate::value::Type;

macro_rules! tables {
    (@type [$element:ident]) => { Type::$element.array() };
    (@type $base:ident) => { Type::$base };
    (@source $rows:expr) => { Source::Whole($rows) };
    (@source $rows:expr, [$($column:ident: $lookup:ident $(in $($schema:ident)|+)?),+ $(,)?]) => {
        Source::ByRelation($rows, &[$(Key {
            column: stringify!($column),
            lookup: Lookup::$lookup,
            schema_columns: &[$($(stringify!($schema)),+)?],
        }),+])
    };
    ($schema:ident: $($id:literal $name:ident = $source:path $([$($keys:tt)+])? { $($column:ident: $ty:tt,)* })*) => {
        &[$(VirtualTable {
            id: Oid($id),
            schema: Oid::$schema,
            name: stringify!($name),
            columns: &[$((stringify!($column), tables!(@type $ty)),)*],
            source: tables!(@source $source $(, [$($keys)+])?),
        },)*]
    };
}

pub(super) fn all() -> impl Iterator<Item = &'static VirtualTable> {
    [POPULATED, EMPTY, INFORMATION_SCHEMA].into_iter().flatten()
}

fn no_rows(_: &Environment) -> Result<Vec<Row>> {
    Ok(Vec::new())
}

const POPULATED: &[VirtualTable] = tables! {
    PG_CATALOG:
    1259 pg_class = relations::pg_class [oid: Id, relname: Name in relnamespace] {
        oid: OID, relname: NAME, relnamespace: OID, reltype: OID, reloftype: OID, relowner: OID, relam: OID,
        relfilenode: OID, reltablespace: OID, relpages: INT4, reltuples: FLOAT4, relallvisible: INT4,
        reltoastrelid: OID, relhasindex: BOOL, relisshared: BOOL, relpersistence: CHAR, relkind: CHAR, relnatts: INT2,
        relchecks: INT2, relhasrules: BOOL, relhastriggers: BOOL, relhassubclass: BOOL, relrowsecurity: BOOL,
        relforcerowsecurity: BOOL, relispopulated: BOOL, relreplident: CHAR, relispartition: BOOL, relrewrite: OID,
        relfrozenxid: OID, relminmxid: OID, relacl: [TEXT], reloptions: [TEXT], relpartbound: TEXT,
    }
    1249 pg_attribute = relations::pg_attribute [attrelid: Id] {
        attrelid: OID, attname: NAME, atttypid: OID, attstattarget: INT4, attlen: INT2, attnum: INT2, attndims: INT4,
        attcacheoff: INT4, atttypmod: INT4, attbyval: BOOL, attalign: CHAR, attstorage: CHAR, attcompression: CHAR,
        attnotnull: BOOL, atthasdef: BOOL, atthasmissing: BOOL, attidentity: CHAR, attgenerated: CHAR,
        attisdropped: BOOL, attislocal: BOOL, attinhcount: INT4, attcollation: OID, attacl: [TEXT], attoptions: [TEXT],
        attfdwoptions: [TEXT], attmissingval: TEXT,
    }
    2604 pg_attrdef = relations::pg_attrdef [adrelid: Id] {
        oid: OID, adrelid: OID, adnum: INT2, adbin: TEXT,
    }
    2610 pg_index = relations::pg_index [indrelid: Id, indexrelid: Part] {
        indexrelid: OID, indrelid: OID, indnatts: INT2, indnkeyatts: INT2, indisunique: BOOL, indnullsnotdistinct: BOOL,
        indisprimary: BOOL, indisexclusion: BOOL, indimmediate: BOOL, indisclustered: BOOL, indisvalid: BOOL,
        indcheckxmin: BOOL, indisready: BOOL, indislive: BOOL, indisreplident: BOOL, indkey: INT2VECTOR,
        indcollation: OIDVECTOR, indclass: OIDVECTOR, indoption: INT2VECTOR, indexprs: TEXT, indpred: TEXT,
    }
    2606 pg_constraint = relations::pg_constraint [
        conrelid: Id,
        oid: Part,
        confrelid: Referenced,
        conindid: UsedIndex,
        conname: ConstraintName in connamespace,
    ] {
        oid: OID, conname: NAME, connamespace: OID, contype: CHAR, condeferrable: BOOL, condeferred: BOOL,
        convalidated: BOOL, conrelid: OID, contypid: OID, conindid: OID, conparentid: OID, confrelid: OID,
        confupdtype: CHAR, confdeltype: CHAR, confmatchtype: CHAR, conislocal: BOOL, coninhcount: INT4,
        connoinherit: BOOL, conkey: [INT2], confkey: [INT2], conpfeqop: [OID], conppeqop: [OID], conffeqop: [OID],
        confdelsetcols: [INT2], conexclop: [OID], conbin: TEXT,
    }
    2224 pg_sequence = relations::pg_sequence [seqrelid: Id] {
        seqrelid: OID, seqtypid: OID, seqstart: INT8, seqincrement: INT8, seqmax: INT8, seqmin: INT8, seqcache: INT8,
        seqcycle: BOOL,
    }
    2608 pg_depend = relations::pg_depend [objid: Id, refobjid: SequenceOwner] {
        classid: OID, objid: OID, objsubid: INT4, refclassid: OID, refobjid: OID, refobjsubid: INT4, deptype: CHAR,
    }
    2609 pg_description = relations::pg_description [objoid: Commented] {
        objoid: OID, classoid: OID, objsubid: INT4, description: TEXT,
    }
    12033 pg_tables = relations::pg_tables [tablename: Name in schemaname] {
        schemaname: NAME, tablename: NAME, tableowner: NAME, tablespace: NAME, hasindexes: BOOL, hasrules: BOOL,
        hastriggers: BOOL, rowsecurity: BOOL,
    }
    12164 pg_statio_all_tables = relations::pg_statio_all_tables [relid: Id, relname: Name in schemaname] {
        relid: OID, schemaname: NAME, relname: NAME, heap_blks_read: INT8, heap_blks_hit: INT8, idx_blks_read: INT8,
        idx_blks_hit: INT8, toast_blks_read: INT8, toast_blks_hit: INT8, tidx_blks_read: INT8, tidx_blks_hit: INT8,
    }
    12053 pg_stats = statistics::pg_stats [tablename: Name in schemaname] {
        schemaname: NAME, tablename: NAME, attname: NAME, inherited: BOOL, null_frac: FLOAT4, avg_width: INT4,
        n_distinct: FLOAT4, most_common_vals: TEXT, most_common_freqs: [FLOAT4], histogram_bounds: TEXT,
        correlation: FLOAT4, most_common_elems: TEXT, most_common_elem_freqs: [FLOAT4], elem_count_histogram: [FLOAT4],
    }
    12142 pg_stat_all_tables = statistics::pg_stat_user_tables [relid: Id, relname: Name in schemaname] {
        relid: OID, schemaname: NAME, relname: NAME, seq_scan: INT8, seq_tup_read: INT8, idx_scan: INT8,
        idx_tup_fetch: INT8, n_tup_ins: INT8, n_tup_upd: INT8, n_tup_del: INT8, n_tup_hot_upd: INT8, n_live_tup: INT8,
        n_dead_tup: INT8, n_mod_since_analyze: INT8, n_ins_since_vacuum: INT8, last_vacuum: TIMESTAMPTZ,
        last_autovacuum: TIMESTAMPTZ, last_analyze: TIMESTAMPTZ, last_autoanalyze: TIMESTAMPTZ, vacuum_count: INT8,
        autovacuum_count: INT8, analyze_count: INT8, autoanalyze_count: INT8,
    }
    12161 pg_stat_user_tables = statistics::pg_stat_user_tables [relid: Id, relname: Name in schemaname] {
        relid: OID, schemaname: NAME, relname: NAME, seq_scan: INT8, seq_tup_read: INT8, idx_scan: INT8,
        idx_tup_fetch: INT8, n_tup_ins: INT8, n_tup_upd: INT8, n_tup_del: INT8, n_tup_hot_upd: INT8, n_live_tup: INT8,
        n_dead_tup: INT8, n_mod_since_analyze: INT8, n_ins_since_vacuum: INT8, last_vacuum: TIMESTAMPTZ,
        last_autovacuum: TIMESTAMPTZ, last_analyze: TIMESTAMPTZ, last_autoanalyze: TIMESTAMPTZ, vacuum_count: INT8,
        autovacuum_count: INT8, analyze_count: INT8, autoanalyze_count: INT8,
    }
    2605 pg_cast = built_in::pg_cast {
        oid: OID, castsource: OID, casttarget: OID, castfunc: OID, castcontext: CHAR, castmethod: CHAR,
    }
    12028 pg_views = relations::pg_views [viewname: Name in schemaname] {
        schemaname: NAME, viewname: NAME, viewowner: NAME, definition: TEXT,
    }
    12043 pg_indexes = relations::pg_indexes [tablename: Name in schemaname, indexname: IndexName in schemaname] {
        schemaname: NAME, tablename: NAME, indexname: NAME, tablespace: NAME, indexdef: TEXT,
    }
    12048 pg_sequences = relations::pg_sequences [sequencename: Name in schemaname] {
        schemaname: NAME, sequencename: NAME, sequenceowner: NAME, data_type: REGTYPE, start_value: INT8,
        min_value: INT8, max_value: INT8, increment_by: INT8, cycle: BOOL, cache_size: INT8, last_value: INT8,
    }
    2615 pg_namespace = cluster::pg_namespace {
        oid: OID, nspname: NAME, nspowner: OID, nspacl: [TEXT],
    }
    1262 pg_database = cluster::pg_database {
        oid: OID, datname: NAME, datdba: OID, encoding: INT4, datlocprovider: CHAR, datistemplate: BOOL,
        datallowconn: BOOL, datconnlimit: INT4, datfrozenxid: OID, datminmxid: OID, dattablespace: OID,
        datcollate: TEXT, datctype: TEXT, daticulocale: TEXT, datcollversion: TEXT, datacl: [TEXT],
    }
    2396 pg_shdescription = cluster::pg_shdescription {
        objoid: OID, classoid: OID, description: TEXT,
    }
    12000 pg_roles = cluster::pg_roles {
        rolname: NAME, rolsuper: BOOL, rolinherit: BOOL, rolcreaterole: BOOL, rolcreatedb: BOOL, rolcanlogin: BOOL,
        rolreplication: BOOL, rolconnlimit: INT4, rolpassword: TEXT, rolvaliduntil: TIMESTAMPTZ, rolbypassrls: BOOL,
        rolconfig: [TEXT], oid: OID,
    }
    12014 pg_user = cluster::pg_user {
        usename: NAME, usesysid: OID, usecreatedb: BOOL, usesuper: BOOL, userepl: BOOL, usebypassrls: BOOL,
        passwd: TEXT, valuntil: TIMESTAMPTZ, useconfig: [TEXT],
    }
    1261 pg_auth_members = cluster::pg_auth_members {
        roleid: OID, member: OID, grantor: OID, admin_option: BOOL,
    }
    12104 pg_settings = cluster::pg_settings {
        name: TEXT, setting: TEXT, unit: TEXT, category: TEXT, short_desc: TEXT, extra_desc: TEXT, context: TEXT,
        vartype: TEXT, source: TEXT, min_val: TEXT, max_val: TEXT, enumvals: [TEXT], boot_val: TEXT, reset_val: TEXT,
        sourcefile: TEXT, sourceline: INT4, pending_restart: BOOL,
    }
    12095 pg_prepared_statements = cluster::pg_prepared_statements {
        name: TEXT, statement: TEXT, prepare_time: TIMESTAMPTZ, parameter_types: [REGTYPE], from_sql: BOOL,
        generic_plans: INT8, custom_plans: INT8,
    }
    12077 pg_cursors = cluster::pg_cursors {
        name: TEXT, statement: TEXT, is_holdable: BOOL, is_binary: BOOL, is_scrollable: BOOL,
        creation_time: TIMESTAMPTZ,
    }
    12222 pg_stat_activity = cluster::pg_stat_activity {
        datid: OID, datname: NAME, pid: INT4, leader_pid: INT4, usesysid: OID, usename: NAME, application_name: TEXT,
        client_addr: TEXT, client_hostname: TEXT, client_port: INT4, backend_start: TIMESTAMPTZ,
        xact_start: TIMESTAMPTZ, query_start: TIMESTAMPTZ, state_change: TIMESTAMPTZ, wait_event_type: TEXT,
        wait_event: TEXT, state: TEXT, backend_xid: OID, backend_xmin: OID, query_id: INT8, query: TEXT,
        backend_type: TEXT,
    }
    12900 pg_stat_statements = cluster::pg_stat_statements {
        userid: OID, dbid: OID, queryid: INT8, query: TEXT, calls: INT8, total_exec_time: FLOAT8, min_exec_time: FLOAT8,
        max_exec_time: FLOAT8, mean_exec_time: FLOAT8, rows: INT8, errors: INT8, retries: INT8, round_trips: INT8,
    }
    12901 pg_stat_progress_bulk = cluster::pg_stat_progress_bulk {
        pid: INT4, datid: OID, datname: NAME, relid: OID, index_relid: OID, command: TEXT, phase: TEXT,
        tuples_done: INT8, tuples_total: INT8, entries_done: INT8, entries_total: INT8, bytes_processed: INT8,
    }
    12902 flotilla_regions = cluster::flotilla_regions {
        datname: NAME, region: TEXT, is_default_home: BOOL, survive: TEXT, confined: BOOL,
    }
    12903 flotilla_localities = relations::flotilla_localities [relid: Id, tablename: Name in schemaname] {
        relid: OID, schemaname: NAME, tablename: NAME, locality: TEXT, home_region: TEXT, region_column: NAME,
    }
    12309 pg_stat_progress_create_index = cluster::pg_stat_progress_create_index {
        pid: INT4, datid: OID, datname: NAME, relid: OID, index_relid: OID, command: TEXT, phase: TEXT,
        lockers_total: INT8, lockers_done: INT8, current_locker_pid: INT8, blocks_total: INT8, blocks_done: INT8,
        tuples_total: INT8, tuples_done: INT8, partitions_total: INT8, partitions_done: INT8,
    }
    12319 pg_stat_progress_copy = cluster::pg_stat_progress_copy {
        pid: INT4, datid: OID, datname: NAME, relid: OID, command: TEXT, type: TEXT, bytes_processed: INT8,
        bytes_total: INT8, tuples_processed: INT8, tuples_excluded: INT8,
    }
    1247 pg_type = built_in::pg_type {
        oid: OID, typname: NAME, typnamespace: OID, typowner: OID, typlen: INT2, typbyval: BOOL, typtype: CHAR,
        typcategory: CHAR, typispreferred: BOOL, typisdefined: BOOL, typdelim: CHAR, typrelid: OID,
        typsubscript: REGPROC, typelem: OID, typarray: OID, typinput: REGPROC, typoutput: REGPROC, typreceive: REGPROC,
        typsend: REGPROC, typmodin: REGPROC, typmodout: REGPROC, typanalyze: REGPROC, typalign: CHAR, typstorage: CHAR,
        typnotnull: BOOL, typbasetype: OID, typtypmod: INT4, typndims: INT4, typcollation: OID, typdefaultbin: TEXT,
        typdefault: TEXT, typacl: [TEXT],
    }
    1255 pg_proc = built_in::pg_proc {
        oid: OID, proname: NAME, pronamespace: OID, proowner: OID, prolang: OID, procost: FLOAT4, prorows: FLOAT4,
        provariadic: OID, prosupport: REGPROC, prokind: CHAR, prosecdef: BOOL, proleakproof: BOOL, proisstrict: BOOL,
        proretset: BOOL, provolatile: CHAR, proparallel: CHAR, pronargs: INT2, pronargdefaults: INT2, prorettype: OID,
        proargtypes: OIDVECTOR, proallargtypes: [OID], proargmodes: [CHAR], proargnames: [TEXT], proargdefaults: TEXT,
        protrftypes: [OID], prosrc: TEXT, probin: TEXT, prosqlbody: TEXT, proconfig: [TEXT], proacl: [TEXT],
    }
    3456 pg_collation = built_in::pg_collation {
        oid: OID, collname: NAME, collnamespace: OID, collowner: OID, collprovider: CHAR, collisdeterministic: BOOL,
        collencoding: INT4, collcollate: TEXT, collctype: TEXT, colliculocale: TEXT, collversion: TEXT,
    }
    2601 pg_am = built_in::pg_am {
        oid: OID, amname: NAME, amhandler: REGPROC, amtype: CHAR,
    }
    2616 pg_opclass = built_in::pg_opclass {
        oid: OID, opcmethod: OID, opcname: NAME, opcnamespace: OID, opcowner: OID, opcfamily: OID, opcintype: OID,
        opcdefault: BOOL, opckeytype: OID,
    }
    1213 pg_tablespace = built_in::pg_tablespace {
        oid: OID, spcname: NAME, spcowner: OID, spcacl: [TEXT], spcoptions: [TEXT],
    }
};

/// The catalogs of features that Flotilla lacks. Clients join them when they describe a table.
const EMPTY: &[VirtualTable] = tables! {
    PG_CATALOG:
    3256 pg_policy = no_rows {
        oid: OID, polname: NAME, polrelid: OID, polcmd: CHAR, polpermissive: BOOL, polroles: [OID], polqual: TEXT,
        polwithcheck: TEXT,
    }
    2620 pg_trigger = no_rows {
        oid: OID, tgrelid: OID, tgparentid: OID, tgname: NAME, tgfoid: OID, tgtype: INT2, tgenabled: CHAR,
        tgisinternal: BOOL, tgconstrrelid: OID, tgconstrindid: OID, tgconstraint: OID, tgdeferrable: BOOL,
        tginitdeferred: BOOL, tgnargs: INT2, tgattr: INT2VECTOR, tgargs: BYTEA, tgqual: TEXT, tgoldtable: NAME,
        tgnewtable: NAME,
    }
    2611 pg_inherits = no_rows {
        inhrelid: OID, inhparent: OID, inhseqno: INT4, inhdetachpending: BOOL,
    }
    3381 pg_statistic_ext = no_rows {
        oid: OID, stxrelid: OID, stxname: NAME, stxnamespace: OID, stxowner: OID, stxstattarget: INT4,
        stxkeys: INT2VECTOR, stxkind: [CHAR], stxexprs: TEXT,
    }
    6104 pg_publication = no_rows {
        oid: OID, pubname: NAME, pubowner: OID, puballtables: BOOL, pubinsert: BOOL, pubupdate: BOOL, pubdelete: BOOL,
        pubtruncate: BOOL, pubviaroot: BOOL,
    }
    6106 pg_publication_rel = no_rows {
        oid: OID, prpubid: OID, prrelid: OID, prqual: TEXT, prattrs: INT2VECTOR,
    }
    6237 pg_publication_namespace = no_rows {
        oid: OID, pnpubid: OID, pnnspid: OID,
    }
    3350 pg_partitioned_table = no_rows {
        partrelid: OID, partstrat: CHAR, partnatts: INT2, partdefid: OID, partattrs: INT2VECTOR, partclass: OIDVECTOR,
        partcollation: OIDVECTOR, partexprs: TEXT,
    }
    3501 pg_enum = no_rows {
        oid: OID, enumtypid: OID, enumsortorder: FLOAT4, enumlabel: NAME,
    }
    3541 pg_range = no_rows {
        rngtypid: OID, rngsubtype: OID, rngmultitypid: OID, rngcollation: OID, rngsubopc: OID, rngcanonical: REGPROC,
        rngsubdiff: REGPROC,
    }
    3079 pg_extension = no_rows {
        oid: OID, extname: NAME, extowner: OID, extnamespace: OID, extrelocatable: BOOL, extversion: TEXT,
        extconfig: [OID], extcondition: [TEXT],
    }
    2618 pg_rewrite = no_rows {
        oid: OID, rulename: NAME, ev_class: OID, ev_type: CHAR, ev_enabled: CHAR, is_instead: BOOL, ev_qual: TEXT,
        ev_action: TEXT,
    }
    3118 pg_foreign_table = no_rows {
        ftrelid: OID, ftserver: OID, ftoptions: [TEXT],
    }
    1417 pg_foreign_server = no_rows {
        oid: OID, srvname: NAME, srvowner: OID, srvfdw: OID, srvtype: TEXT, srvversion: TEXT, srvacl: [TEXT],
        srvoptions: [TEXT],
    }
    12038 pg_matviews = no_rows {
        schemaname: NAME, matviewname: NAME, matviewowner: NAME, tablespace: NAME, hasindexes: BOOL, ispopulated: BOOL,
        definition: TEXT,
    }
    826 pg_default_acl = no_rows {
        oid: OID, defaclrole: OID, defaclnamespace: OID, defaclobjtype: CHAR, defaclacl: [TEXT],
    }
    2964 pg_db_role_setting = no_rows {
        setdatabase: OID, setrole: OID, setconfig: [TEXT],
    }
};

const INFORMATION_SCHEMA: &[VirtualTable] = tables! {
    INFORMATION_SCHEMA:
    13382 schemata = information_schema::schemata {
        catalog_name: NAME, schema_name: NAME, schema_owner: NAME, default_character_set_catalog: NAME,
        default_character_set_schema: NAME, default_character_set_name: NAME, sql_path: VARCHAR,
    }
    13425 tables = information_schema::tables [table_name: Name in table_schema] {
        table_catalog: NAME, table_schema: NAME, table_name: NAME, table_type: VARCHAR,
        self_referencing_column_name: NAME, reference_generation: VARCHAR, user_defined_type_catalog: NAME,
        user_defined_type_schema: NAME, user_defined_type_name: NAME, is_insertable_into: VARCHAR, is_typed: VARCHAR,
        commit_action: VARCHAR,
    }
    13295 columns = information_schema::columns [table_name: Name in table_schema] {
        table_catalog: NAME, table_schema: NAME, table_name: NAME, column_name: NAME, ordinal_position: INT4,
        column_default: VARCHAR, is_nullable: VARCHAR, data_type: VARCHAR, character_maximum_length: INT4,
        character_octet_length: INT4, numeric_precision: INT4, numeric_precision_radix: INT4, numeric_scale: INT4,
        datetime_precision: INT4, interval_type: VARCHAR, interval_precision: INT4, character_set_catalog: NAME,
        character_set_schema: NAME, character_set_name: NAME, collation_catalog: NAME, collation_schema: NAME,
        collation_name: NAME, domain_catalog: NAME, domain_schema: NAME, domain_name: NAME, udt_catalog: NAME,
        udt_schema: NAME, udt_name: NAME, scope_catalog: NAME, scope_schema: NAME, scope_name: NAME,
        maximum_cardinality: INT4, dtd_identifier: NAME, is_self_referencing: VARCHAR, is_identity: VARCHAR,
        identity_generation: VARCHAR, identity_start: VARCHAR, identity_increment: VARCHAR, identity_maximum: VARCHAR,
        identity_minimum: VARCHAR, identity_cycle: VARCHAR, is_generated: VARCHAR, generation_expression: VARCHAR,
        is_updatable: VARCHAR,
    }
    13483 views = information_schema::views [table_name: Name in table_schema] {
        table_catalog: NAME, table_schema: NAME, table_name: NAME, view_definition: VARCHAR, check_option: VARCHAR,
        is_updatable: VARCHAR, is_insertable_into: VARCHAR, is_trigger_updatable: VARCHAR,
        is_trigger_deletable: VARCHAR, is_trigger_insertable_into: VARCHAR,
    }
    13386 sequences = information_schema::sequences [sequence_name: Name in sequence_schema] {
        sequence_catalog: NAME, sequence_schema: NAME, sequence_name: NAME, data_type: VARCHAR, numeric_precision: INT4,
        numeric_precision_radix: INT4, numeric_scale: INT4, start_value: VARCHAR, minimum_value: VARCHAR,
        maximum_value: VARCHAR, increment: VARCHAR, cycle_option: VARCHAR,
    }
    13411 table_constraints = information_schema::table_constraints [
        table_name: Name in table_schema | constraint_schema,
        constraint_name: ConstraintName in table_schema | constraint_schema,
    ] {
        constraint_catalog: NAME, constraint_schema: NAME, constraint_name: NAME, table_catalog: NAME,
        table_schema: NAME, table_name: NAME, constraint_type: VARCHAR, is_deferrable: VARCHAR,
        initially_deferred: VARCHAR, enforced: VARCHAR, nulls_distinct: VARCHAR,
    }
    13329 key_column_usage = information_schema::key_column_usage [
        table_name: Name in table_schema | constraint_schema,
        constraint_name: ConstraintName in table_schema | constraint_schema,
    ] {
        constraint_catalog: NAME, constraint_schema: NAME, constraint_name: NAME, table_catalog: NAME,
        table_schema: NAME, table_name: NAME, column_name: NAME, ordinal_position: INT4,
        position_in_unique_constraint: INT4,
    }
    13339 referential_constraints = information_schema::referential_constraints [
        constraint_name: ConstraintName in constraint_schema,
        unique_constraint_name: UsedIndex in unique_constraint_schema,
    ] {
        constraint_catalog: NAME, constraint_schema: NAME, constraint_name: NAME, unique_constraint_catalog: NAME,
        unique_constraint_schema: NAME, unique_constraint_name: NAME, match_option: VARCHAR, update_rule: VARCHAR,
        delete_rule: VARCHAR,
    }
    13300 constraint_column_usage = information_schema::constraint_column_usage [
        constraint_name: ConstraintName in constraint_schema,
        table_name: ReferencedName in table_schema,
    ] {
        table_catalog: NAME, table_schema: NAME, table_name: NAME, column_name: NAME, constraint_catalog: NAME,
        constraint_schema: NAME, constraint_name: NAME,
    }
};
