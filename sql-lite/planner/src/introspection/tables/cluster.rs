//! The tables of `pg_catalog` that describe databases, roles, sessions and the server.

use super::Columns;
use crate::introspection::{VirtualTable, activity, built_in, cluster, replication, roles};

const USERS: Columns = columns! {
    usename: NAME, usesysid: OID, usecreatedb usesuper userepl usebypassrls: BOOL, passwd: TEXT, valuntil: TIMESTAMPTZ,
    useconfig: [TEXT],
};

pub(super) const TABLES: &[VirtualTable] = tables! {
    PG_CATALOG:
    1262 pg_database = cluster::pg_database {
        oid: OID, datname: NAME, datdba: OID, encoding: INT4, datlocprovider: CHAR, datistemplate datallowconn: BOOL,
        datconnlimit: INT4, datfrozenxid datminmxid: XID, dattablespace: OID, datcollate datctype daticulocale
        datcollversion: TEXT, datacl: [ACLITEM],
    }
    2615 pg_namespace = cluster::pg_namespace { oid: OID, nspname: NAME, nspowner: OID, nspacl: [ACLITEM] }
    2396 pg_shdescription = cluster::pg_shdescription { objoid classoid: OID, description: TEXT }
    1214 pg_shdepend = cluster::pg_shdepend {
        dbid classid objid: OID, objsubid: INT4, refclassid refobjid: OID, deptype: CHAR,
    }
    1213 pg_tablespace = built_in::pg_tablespace {
        oid: OID, spcname: NAME, spcowner: OID, spcacl: [ACLITEM], spcoptions: [TEXT],
    }
    12902 flotilla_regions = cluster::flotilla_regions {
        datname: NAME, region: TEXT, is_default_home: BOOL, survive: TEXT, confined: BOOL,
    }

    1260 pg_authid = roles::pg_authid {
        oid: OID, rolname: NAME, rolsuper rolinherit rolcreaterole rolcreatedb rolcanlogin rolreplication
        rolbypassrls: BOOL, rolconnlimit: INT4, rolpassword: TEXT, rolvaliduntil: TIMESTAMPTZ,
    }
    12000 pg_roles = roles::pg_roles {
        rolname: NAME, rolsuper rolinherit rolcreaterole rolcreatedb rolcanlogin rolreplication: BOOL,
        rolconnlimit: INT4, rolpassword: TEXT, rolvaliduntil: TIMESTAMPTZ, rolbypassrls: BOOL, rolconfig: [TEXT],
        oid: OID,
    }
    12014 pg_user = roles::pg_user { ..USERS }
    12005 pg_shadow = roles::pg_shadow { ..USERS }
    12010 pg_group = roles::pg_group { groname: NAME, grosysid: OID, grolist: [OID] }
    1261 pg_auth_members = roles::pg_auth_members { roleid member grantor: OID, admin_option: BOOL }
    826 pg_default_acl = roles::pg_default_acl {
        oid defaclrole defaclnamespace: OID, defaclobjtype: CHAR, defaclacl: [ACLITEM],
    }
    2964 pg_db_role_setting = roles::pg_db_role_setting { setdatabase setrole: OID, setconfig: [TEXT] }

    6104 pg_publication = replication::pg_publication {
        oid: OID, pubname: NAME, pubowner: OID, puballtables pubinsert pubupdate pubdelete pubtruncate pubviaroot: BOOL,
    }
    6106 pg_publication_rel = replication::pg_publication_rel {
        oid prpubid prrelid: OID, prqual: PG_NODE_TREE, prattrs: INT2VECTOR,
    }
    12068 pg_publication_tables = replication::pg_publication_tables {
        pubname schemaname tablename: NAME, attnames: [NAME], rowfilter: TEXT,
    }
    12257 pg_replication_slots = replication::pg_replication_slots {
        slot_name plugin: NAME, slot_type: TEXT, datoid: OID, database: NAME, temporary active: BOOL, active_pid: INT4,
        xmin catalog_xmin: XID, restart_lsn confirmed_flush_lsn: PG_LSN, wal_status: TEXT, safe_wal_size: INT8,
        two_phase: BOOL,
    }
    12227 pg_stat_replication = replication::pg_stat_replication {
        pid: INT4, usesysid: OID, usename: NAME, application_name: TEXT, client_addr: INET, client_hostname: TEXT,
        client_port: INT4, backend_start: TIMESTAMPTZ, backend_xmin: XID, state: TEXT, sent_lsn write_lsn flush_lsn
        replay_lsn: PG_LSN, write_lag flush_lag replay_lag: INTERVAL, sync_priority: INT4, sync_state: TEXT,
        reply_time: TIMESTAMPTZ,
    }

    12104 pg_settings = cluster::pg_settings {
        name setting unit category short_desc extra_desc context vartype source min_val max_val: TEXT, enumvals: [TEXT],
        boot_val reset_val sourcefile: TEXT, sourceline: INT4, pending_restart: BOOL,
    }
    12095 pg_prepared_statements = cluster::pg_prepared_statements {
        name statement: TEXT, prepare_time: TIMESTAMPTZ, parameter_types: [REGTYPE], from_sql: BOOL, generic_plans
        custom_plans: INT8,
    }
    12077 pg_cursors = cluster::pg_cursors {
        name statement: TEXT, is_holdable is_binary is_scrollable: BOOL, creation_time: TIMESTAMPTZ,
    }
    12073 pg_locks = activity::pg_locks {
        locktype: TEXT, database relation: OID, page: INT4, tuple: INT2, virtualxid: TEXT, transactionid: XID, classid
        objid: OID, objsubid: INT2, virtualtransaction: TEXT, pid: INT4, mode: TEXT, granted fastpath: BOOL,
        waitstart: TIMESTAMPTZ,
    }
    12126 pg_timezone_names = built_in::pg_timezone_names { name abbrev: TEXT, utc_offset: INTERVAL, is_dst: BOOL }
    12122 pg_timezone_abbrevs = built_in::pg_timezone_abbrevs { abbrev: TEXT, utc_offset: INTERVAL, is_dst: BOOL }
};
