//! The built-in types of PostgreSQL 15 as `pg_type` describes them, including those that Flotilla does not implement.
//!
//! Drivers look types up by name when they connect, and tools exclude them by name, so every name has to resolve.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use flotilla_sql_types::schema::Oid;
use flotilla_sql_types::value::Type;
use rustc_hash::FxHashMap;

use crate::context::Environment;

/// A built-in type other than an array.
#[derive(Clone, Copy)]
pub struct BuiltInType {
    pub oid: u32,
    /// The OID of the array type, or 0 if there is none.
    pub array_oid: u32,
    pub name: &'static str,
    /// The size of a value in PostgreSQL, in bytes. Negative if it varies.
    pub length: i16,
    /// The letters of `typtype`, `typcategory`, `typalign` and `typstorage`.
    codes: &'static str,
    /// The start of the names of the input and output functions, by which some drivers choose their decoder.
    io_prefix: &'static str,
}

/// The fields of each [`BuiltInType`], in their order.
const TYPES: &[(u32, u32, &str, i16, &str, &str)] = &[
    (16, 1000, "bool", 1, "bBcp", "bool"),
    (17, 1001, "bytea", -1, "bUix", "bytea"),
    (18, 1002, "char", 1, "bZcp", "char"),
    (19, 1003, "name", 64, "bScp", "name"),
    (20, 1016, "int8", 8, "bNdp", "int8"),
    (21, 1005, "int2", 2, "bNsp", "int2"),
    (22, 1006, "int2vector", -1, "bAip", "int2vector"),
    (23, 1007, "int4", 4, "bNip", "int4"),
    (24, 1008, "regproc", 4, "bNip", "regproc"),
    (25, 1009, "text", -1, "bSix", "text"),
    (26, 1028, "oid", 4, "bNip", "oid"),
    (27, 1010, "tid", 6, "bUsp", "tid"),
    (28, 1011, "xid", 4, "bUip", "xid"),
    (29, 1012, "cid", 4, "bUip", "cid"),
    (30, 1013, "oidvector", -1, "bAip", "oidvector"),
    (32, 0, "pg_ddl_command", 8, "pPdp", "pg_ddl_command_"),
    (114, 199, "json", -1, "bUix", "json_"),
    (142, 143, "xml", -1, "bUix", "xml_"),
    (194, 0, "pg_node_tree", -1, "bZix", "pg_node_tree_"),
    (269, 0, "table_am_handler", 4, "pPip", "table_am_handler_"),
    (325, 0, "index_am_handler", 4, "pPip", "index_am_handler_"),
    (600, 1017, "point", 16, "bGdp", "point_"),
    (601, 1018, "lseg", 32, "bGdp", "lseg_"),
    (602, 1019, "path", -1, "bGdx", "path_"),
    (603, 1020, "box", 32, "bGdp", "box_"),
    (604, 1027, "polygon", -1, "bGdx", "poly_"),
    (628, 629, "line", 24, "bGdp", "line_"),
    (650, 651, "cidr", -1, "bIim", "cidr_"),
    (700, 1021, "float4", 4, "bNip", "float4"),
    (701, 1022, "float8", 8, "bNdp", "float8"),
    (705, 0, "unknown", -2, "pXcp", "unknown"),
    (718, 719, "circle", 24, "bGdp", "circle_"),
    (774, 775, "macaddr8", 8, "bUip", "macaddr8_"),
    (790, 791, "money", 8, "bNdp", "cash_"),
    (829, 1040, "macaddr", 6, "bUip", "macaddr_"),
    (869, 1041, "inet", -1, "bIim", "inet_"),
    (1033, 1034, "aclitem", 12, "bUip", "aclitem"),
    (1042, 1014, "bpchar", -1, "bSix", "bpchar"),
    (1043, 1015, "varchar", -1, "bSix", "varchar"),
    (1082, 1182, "date", 4, "bDip", "date_"),
    (1083, 1183, "time", 8, "bDdp", "time_"),
    (1114, 1115, "timestamp", 8, "bDdp", "timestamp_"),
    (1184, 1185, "timestamptz", 8, "bDdp", "timestamptz_"),
    (1186, 1187, "interval", 16, "bTdp", "interval_"),
    (1266, 1270, "timetz", 12, "bDdp", "timetz_"),
    (1560, 1561, "bit", -1, "bVix", "bit_"),
    (1562, 1563, "varbit", -1, "bVix", "varbit_"),
    (1700, 1231, "numeric", -1, "bNim", "numeric_"),
    (1790, 2201, "refcursor", -1, "bUix", "text"),
    (2202, 2207, "regprocedure", 4, "bNip", "regprocedure"),
    (2203, 2208, "regoper", 4, "bNip", "regoper"),
    (2204, 2209, "regoperator", 4, "bNip", "regoperator"),
    (2205, 2210, "regclass", 4, "bNip", "regclass"),
    (2206, 2211, "regtype", 4, "bNip", "regtype"),
    (2249, 2287, "record", -1, "pPdx", "record_"),
    (2275, 1263, "cstring", -2, "pPcp", "cstring_"),
    (2276, 0, "any", 4, "pPip", "any_"),
    (2277, 0, "anyarray", -1, "pPdx", "anyarray_"),
    (2278, 0, "void", 4, "pPip", "void_"),
    (2279, 0, "trigger", 4, "pPip", "trigger_"),
    (2280, 0, "language_handler", 4, "pPip", "language_handler_"),
    (2281, 0, "internal", 8, "pPdp", "internal_"),
    (2283, 0, "anyelement", 4, "pPip", "anyelement_"),
    (2776, 0, "anynonarray", 4, "pPip", "anynonarray_"),
    (2950, 2951, "uuid", 16, "bUcp", "uuid_"),
    (2970, 2949, "txid_snapshot", -1, "bUdx", "txid_snapshot_"),
    (3115, 0, "fdw_handler", 4, "pPip", "fdw_handler_"),
    (3220, 3221, "pg_lsn", 8, "bUdp", "pg_lsn_"),
    (3310, 0, "tsm_handler", 4, "pPip", "tsm_handler_"),
    (3361, 0, "pg_ndistinct", -1, "bZix", "pg_ndistinct_"),
    (3402, 0, "pg_dependencies", -1, "bZix", "pg_dependencies_"),
    (3500, 0, "anyenum", 4, "pPip", "anyenum_"),
    (3614, 3643, "tsvector", -1, "bUix", "tsvector"),
    (3615, 3645, "tsquery", -1, "bUip", "tsquery"),
    (3642, 3644, "gtsvector", -1, "bUip", "gtsvector"),
    (3734, 3735, "regconfig", 4, "bNip", "regconfig"),
    (3769, 3770, "regdictionary", 4, "bNip", "regdictionary"),
    (3802, 3807, "jsonb", -1, "bUix", "jsonb_"),
    (3831, 0, "anyrange", -1, "pPdx", "anyrange_"),
    (3838, 0, "event_trigger", 4, "pPip", "event_trigger_"),
    (3904, 3905, "int4range", -1, "rRix", "range_"),
    (3906, 3907, "numrange", -1, "rRix", "range_"),
    (3908, 3909, "tsrange", -1, "rRdx", "range_"),
    (3910, 3911, "tstzrange", -1, "rRdx", "range_"),
    (3912, 3913, "daterange", -1, "rRix", "range_"),
    (3926, 3927, "int8range", -1, "rRdx", "range_"),
    (4072, 4073, "jsonpath", -1, "bUix", "jsonpath_"),
    (4089, 4090, "regnamespace", 4, "bNip", "regnamespace"),
    (4096, 4097, "regrole", 4, "bNip", "regrole"),
    (4191, 4192, "regcollation", 4, "bNip", "regcollation"),
    (4451, 6150, "int4multirange", -1, "mRix", "multirange_"),
    (4532, 6151, "nummultirange", -1, "mRix", "multirange_"),
    (4533, 6152, "tsmultirange", -1, "mRdx", "multirange_"),
    (4534, 6153, "tstzmultirange", -1, "mRdx", "multirange_"),
    (4535, 6155, "datemultirange", -1, "mRix", "multirange_"),
    (4536, 6157, "int8multirange", -1, "mRdx", "multirange_"),
    (4537, 0, "anymultirange", -1, "pPdx", "anymultirange_"),
    (4538, 0, "anycompatiblemultirange", -1, "pPdx", "anycompatiblemultirange_"),
    (4600, 0, "pg_brin_bloom_summary", -1, "bZix", "brin_bloom_summary_"),
    (4601, 0, "pg_brin_minmax_multi_summary", -1, "bZix", "brin_minmax_multi_summary_"),
    (5017, 0, "pg_mcv_list", -1, "bZix", "pg_mcv_list_"),
    (5038, 5039, "pg_snapshot", -1, "bUdx", "pg_snapshot_"),
    (5069, 271, "xid8", 8, "bUdp", "xid8"),
    (5077, 0, "anycompatible", 4, "pPip", "anycompatible_"),
    (5078, 0, "anycompatiblearray", -1, "pPdx", "anycompatiblearray_"),
    (5079, 0, "anycompatiblenonarray", 4, "pPip", "anycompatiblenonarray_"),
    (5080, 0, "anycompatiblerange", -1, "pPdx", "anycompatiblerange_"),
];

/// The types that have no binary format, besides the pseudo-types.
const TEXT_ONLY: [&str; 2] = ["aclitem", "gtsvector"];
/// The pseudo-types that have a binary format.
const BINARY_PSEUDO_TYPES: [&str; 7] =
    ["pg_ddl_command", "unknown", "record", "cstring", "anyarray", "void", "anycompatiblearray"];

/// Each type by its OID and by that of its array type.
static BY_ID: LazyLock<FxHashMap<u32, BuiltInType>> = LazyLock::new(|| {
    BuiltInType::all().flat_map(|ty| [(ty.oid, ty), (ty.array_oid, ty)]).filter(|(oid, _)| *oid != 0).collect()
});

impl BuiltInType {
    pub fn all() -> impl Iterator<Item = Self> {
        TYPES.iter().map(|&(oid, array_oid, name, length, codes, io_prefix)| Self {
            oid,
            array_oid,
            name,
            length,
            codes,
            io_prefix,
        })
    }

    /// Returns the type with this OID or its element type, and whether it is the latter.
    pub fn by_id(oid: u32) -> Option<(Self, bool)> {
        BY_ID.get(&oid).map(|ty| (*ty, oid == ty.array_oid))
    }

    /// Like [`Self::by_id`], for a name such as `int4` or `_int4`.
    pub fn by_name(name: &str) -> Option<(Self, bool)> {
        let (name, is_array) = name.strip_prefix('_').map_or((name, false), |element| (element, true));
        Self::all().find(|ty| ty.name == name && (!is_array || ty.array_oid != 0)).map(|ty| (ty, is_array))
    }

    pub fn kind(self) -> &'static str {
        &self.codes[..1]
    }

    pub fn category(self) -> &'static str {
        &self.codes[1..2]
    }

    pub fn alignment(self, is_array: bool) -> &'static str {
        Some(&self.codes[2..3]).filter(|code| !is_array || *code == "d").unwrap_or("i")
    }

    pub fn storage(self, is_array: bool) -> &'static str {
        if is_array { "x" } else { &self.codes[3..] }
    }

    /// Returns the name in messages and definitions, such as `integer`.
    pub fn sql_name(self) -> &'static str {
        match self.name {
            "any" => "\"any\"",
            "varbit" => "bit varying",
            name => Type::from_name(name).map_or(name, |ty| ty.base.info().sql_name),
        }
    }

    /// Returns the names of the functions in `typinput`, `typoutput`, `typreceive` and `typsend`. The last two are
    /// missing if the type has no binary format.
    pub fn io_functions(self) -> impl Iterator<Item = String> {
        let is_text_only =
            if self.kind() == "p" { !BINARY_PSEUDO_TYPES.contains(&self.name) } else { TEXT_ONLY.contains(&self.name) };
        let suffixes = ["in", "out", "recv", "send"].into_iter().take(if is_text_only { 2 } else { 4 });
        suffixes.map(move |suffix| format!("{}{suffix}", self.io_prefix))
    }
}

/// Returns the SQL name of the built-in type or array type with this OID.
pub(crate) fn built_in_type_name(oid: u32) -> Option<String> {
    BuiltInType::by_id(oid).map(|(ty, is_array)| format!("{}{}", ty.sql_name(), if is_array { "[]" } else { "" }))
}

impl Environment {
    /// Returns whether the search path has a schema before `pg_catalog`.
    pub(super) fn may_hide_types(&self) -> bool {
        self.settings.search_path.iter().skip(1).any(|schema| schema == "pg_catalog")
    }

    /// Adds the schema to each built-in type in `sql` that the search path hides. `sql` must have no string constants
    /// and no names that users have chosen.
    pub fn qualify_types(&self, sql: String) -> String {
        /// The grammar adds the schema to these.
        const KEYWORDS: [&str; 5] = ["bit", "interval", "numeric", "time", "timestamp"];
        if !self.may_hide_types() {
            return sql;
        }
        let earlier: BTreeSet<Oid> = self.search_path().into_iter().take_while(|id| *id != Oid::PG_CATALOG).collect();
        let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"_.\"\\".contains(c);
        let words = sql.split_inclusive(is_separator).flat_map(|word| {
            let name = word.trim_end_matches(is_separator).trim_matches('"');
            let has_name =
                |id: &Oid| self.snapshot.lookup_type(*id, name).is_some() || self.snapshot.lookup(*id, name).is_some();
            let is_name = BuiltInType::by_name(name).is_some() && !KEYWORDS.contains(&name);
            [if is_name && earlier.iter().any(has_name) { "pg_catalog." } else { "" }, word]
        });
        words.collect()
    }
}

#[cfg(test)]
mod tests {
    use flotilla_sql_types::value::BaseType;

    use super::*;

    #[test]
    fn the_types_of_expressions_are_listed() {
        let absent = BuiltInType::all().filter_map(|ty| Type::absent_from_name(ty.name)).map(|ty| ty.base);
        for info in BaseType::ALL.iter().copied().chain(absent).map(BaseType::info) {
            let (listed, _) = BuiltInType::by_id(info.oid).unwrap();
            assert_eq!((listed.name, listed.array_oid, listed.length), (info.name, info.array_oid, info.length));
        }
    }
}
