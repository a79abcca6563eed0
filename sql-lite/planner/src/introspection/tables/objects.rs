//! The tables of `pg_catalog` that describe the objects of a database: relations, types, functions and operators.

use super::no_rows;
use crate::introspection::{VirtualTable, built_in, dependencies, extensions, relations, types, user_types};

pub(super) const TABLES: &[VirtualTable] = tables! {
    PG_CATALOG:
    1259 pg_class = relations::pg_class [oid: Id, relname: Name in relnamespace] {
        oid: OID, relname: NAME, relnamespace reltype reloftype relowner relam relfilenode reltablespace: OID,
        relpages: INT4, reltuples: FLOAT4, relallvisible: INT4, reltoastrelid: OID, relhasindex relisshared: BOOL,
        relpersistence relkind: CHAR, relnatts relchecks: INT2, relhasrules relhastriggers relhassubclass relrowsecurity
        relforcerowsecurity relispopulated: BOOL, relreplident: CHAR, relispartition: BOOL, relrewrite: OID,
        relfrozenxid relminmxid: XID, relacl: [ACLITEM], reloptions: [TEXT], relpartbound: PG_NODE_TREE,
    }
    1249 pg_attribute = relations::pg_attribute [attrelid: Id] {
        attrelid: OID, attname: NAME, atttypid: OID, attstattarget: INT4, attlen attnum: INT2, attndims attcacheoff
        atttypmod: INT4, attbyval: BOOL, attalign attstorage attcompression: CHAR, attnotnull atthasdef
        atthasmissing: BOOL, attidentity attgenerated: CHAR, attisdropped attislocal: BOOL, attinhcount: INT4,
        attcollation: OID, attacl: [ACLITEM], attoptions attfdwoptions: [TEXT], attmissingval: ANYARRAY,
    }
    2604 pg_attrdef = relations::pg_attrdef [adrelid: Id] { oid adrelid: OID, adnum: INT2, adbin: PG_NODE_TREE }
    2620 pg_trigger = relations::pg_trigger [tgrelid: Id] {
        oid tgrelid tgparentid: OID, tgname: NAME, tgfoid: OID, tgtype: INT2, tgenabled: CHAR, tgisinternal: BOOL,
        tgconstrrelid tgconstrindid tgconstraint: OID, tgdeferrable tginitdeferred: BOOL, tgnargs: INT2,
        tgattr: INT2VECTOR, tgargs: BYTEA, tgqual: PG_NODE_TREE, tgoldtable tgnewtable: NAME,
    }
    2610 pg_index = relations::pg_index [indrelid: Id, indexrelid: Part] {
        indexrelid indrelid: OID, indnatts indnkeyatts: INT2, indisunique indnullsnotdistinct indisprimary
        indisexclusion indimmediate indisclustered indisvalid indcheckxmin indisready indislive indisreplident: BOOL,
        indkey: INT2VECTOR, indcollation indclass: OIDVECTOR, indoption: INT2VECTOR, indexprs indpred: PG_NODE_TREE,
    }
    2606 pg_constraint = user_types::pg_constraint as ByObject [
        conrelid: Constrained,
        oid: Part,
        confrelid: Referenced,
        conindid: UsedIndex,
        conname: ConstraintName in connamespace,
        contypid: Domain,
    ] {
        oid: OID, conname: NAME, connamespace: OID, contype: CHAR, condeferrable condeferred convalidated: BOOL,
        conrelid contypid conindid conparentid confrelid: OID, confupdtype confdeltype confmatchtype: CHAR,
        conislocal: BOOL, coninhcount: INT4, connoinherit: BOOL, conkey confkey: [INT2], conpfeqop conppeqop
        conffeqop: [OID], confdelsetcols: [INT2], conexclop: [OID], conbin: PG_NODE_TREE,
    }
    2224 pg_sequence = relations::pg_sequence [seqrelid: Id] {
        seqrelid seqtypid: OID, seqstart seqincrement seqmax seqmin seqcache: INT8, seqcycle: BOOL,
    }
    2618 pg_rewrite = dependencies::pg_rewrite [oid: Id, ev_class: Id] {
        oid: OID, rulename: NAME, ev_class: OID, ev_type ev_enabled: CHAR, is_instead: BOOL, ev_qual
        ev_action: PG_NODE_TREE,
    }
    2608 pg_depend = dependencies::pg_depend as ByObject [objid: Dependent, refobjid: DependedOn] {
        classid objid: OID, objsubid: INT4, refclassid refobjid: OID, refobjsubid: INT4, deptype: CHAR,
    }
    2609 pg_description = user_types::pg_description as ByObject [objoid: Commented] {
        objoid classoid: OID, objsubid: INT4, description: TEXT,
    }
    3394 pg_init_privs = no_rows { objoid classoid: OID, objsubid: INT4, privtype: CHAR, initprivs: [ACLITEM] }
    12033 pg_tables = relations::pg_tables [tablename: Name in schemaname] {
        schemaname tablename tableowner tablespace: NAME, hasindexes hasrules hastriggers rowsecurity: BOOL,
    }
    12028 pg_views = relations::pg_views [viewname: Name in schemaname] {
        schemaname viewname viewowner: NAME, definition: TEXT,
    }
    12043 pg_indexes = relations::pg_indexes [tablename: Name in schemaname, indexname: IndexName in schemaname] {
        schemaname tablename indexname tablespace: NAME, indexdef: TEXT,
    }
    12048 pg_sequences = relations::pg_sequences [sequencename: Name in schemaname] {
        schemaname sequencename sequenceowner: NAME, data_type: REGTYPE, start_value min_value max_value
        increment_by: INT8, cycle: BOOL, cache_size last_value: INT8,
    }
    12903 flotilla_localities = relations::flotilla_localities [relid: Id, tablename: Name in schemaname] {
        relid: OID, schemaname tablename: NAME, locality home_region: TEXT, region_column: NAME,
    }

    1247 pg_type = types::pg_type as ByType [
        oid: Type,
        typname: TypeName in typnamespace,
        typrelid: RelatedType,
        typarray: RelatedType,
        typelem: RelatedType,
    ] {
        oid: OID, typname: NAME, typnamespace typowner: OID, typlen: INT2, typbyval: BOOL, typtype typcategory: CHAR,
        typispreferred typisdefined: BOOL, typdelim: CHAR, typrelid: OID, typsubscript: REGPROC, typelem typarray: OID,
        typinput typoutput typreceive typsend typmodin typmodout typanalyze: REGPROC, typalign typstorage: CHAR,
        typnotnull: BOOL, typbasetype: OID, typtypmod typndims: INT4, typcollation: OID, typdefaultbin: PG_NODE_TREE,
        typdefault: TEXT, typacl: [ACLITEM],
    }
    3501 pg_enum = user_types::pg_enum as ByObject [enumtypid: Type] {
        oid enumtypid: OID, enumsortorder: FLOAT4, enumlabel: NAME,
    }
    3541 pg_range = types::pg_range {
        rngtypid rngsubtype rngmultitypid rngcollation rngsubopc: OID, rngcanonical rngsubdiff: REGPROC,
    }
    2605 pg_cast = built_in::pg_cast { oid castsource casttarget castfunc: OID, castcontext castmethod: CHAR }
    3456 pg_collation = extensions::pg_collation {
        oid: OID, collname: NAME, collnamespace collowner: OID, collprovider: CHAR, collisdeterministic: BOOL,
        collencoding: INT4, collcollate collctype colliculocale collversion: TEXT,
    }
    1255 pg_proc = built_in::pg_proc {
        oid: OID, proname: NAME, pronamespace proowner prolang: OID, procost prorows: FLOAT4, provariadic: OID,
        prosupport: REGPROC, prokind: CHAR, prosecdef proleakproof proisstrict proretset: BOOL, provolatile
        proparallel: CHAR, pronargs pronargdefaults: INT2, prorettype: OID, proargtypes: OIDVECTOR,
        proallargtypes: [OID], proargmodes: [CHAR], proargnames: [TEXT], proargdefaults: PG_NODE_TREE,
        protrftypes: [OID], prosrc probin: TEXT, prosqlbody: PG_NODE_TREE, proconfig: [TEXT], proacl: [ACLITEM],
    }
    2600 pg_aggregate = built_in::pg_aggregate {
        aggfnoid: REGPROC, aggkind: CHAR, aggnumdirectargs: INT2, aggtransfn aggfinalfn aggcombinefn aggserialfn
        aggdeserialfn aggmtransfn aggminvtransfn aggmfinalfn: REGPROC, aggfinalextra aggmfinalextra: BOOL,
        aggfinalmodify aggmfinalmodify: CHAR, aggsortop aggtranstype: OID, aggtransspace: INT4, aggmtranstype: OID,
        aggmtransspace: INT4, agginitval aggminitval: TEXT,
    }
    2612 pg_language = built_in::pg_language {
        oid: OID, lanname: NAME, lanowner: OID, lanispl lanpltrusted: BOOL, lanplcallfoid laninline lanvalidator: OID,
        lanacl: [ACLITEM],
    }
    2617 pg_operator = built_in::pg_operator {
        oid: OID, oprname: NAME, oprnamespace oprowner: OID, oprkind: CHAR, oprcanmerge oprcanhash: BOOL, oprleft
        oprright oprresult oprcom oprnegate: OID, oprcode oprrest oprjoin: REGPROC,
    }
    2601 pg_am = built_in::pg_am { oid: OID, amname: NAME, amhandler: REGPROC, amtype: CHAR }
    2616 pg_opclass = built_in::pg_opclass {
        oid opcmethod: OID, opcname: NAME, opcnamespace opcowner opcfamily opcintype: OID, opcdefault: BOOL,
        opckeytype: OID,
    }
    2753 pg_opfamily = built_in::pg_opfamily { oid opfmethod: OID, opfname: NAME, opfnamespace opfowner: OID }
    2602 pg_amop = built_in::pg_amop {
        oid amopfamily amoplefttype amoprighttype: OID, amopstrategy: INT2, amoppurpose: CHAR, amopopr amopmethod
        amopsortfamily: OID,
    }
    2603 pg_amproc = no_rows { oid amprocfamily amproclefttype amprocrighttype: OID, amprocnum: INT2, amproc: REGPROC }
    3079 pg_extension = extensions::pg_extension {
        oid: OID, extname: NAME, extowner extnamespace: OID, extrelocatable: BOOL, extversion: TEXT, extconfig: [OID],
        extcondition: [TEXT],
    }
    12081 pg_available_extensions = extensions::pg_available_extensions {
        name: NAME, default_version installed_version comment: TEXT,
    }
    12085 pg_available_extension_versions = extensions::pg_available_extension_versions {
        name: NAME, version: TEXT, installed superuser trusted relocatable: BOOL, schema: NAME, requires: [NAME],
        comment: TEXT,
    }
};
