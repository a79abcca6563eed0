//! The rows of `pg_type`, and the lookup of types by OID and by name.
//!
//! This covers every type that has a name, whether or not a value can have it. The row type of a table or view has the
//! OID of that relation, so it needs no descriptor. It has no array type.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::{BuiltInType, Routine};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{
    Acl, AclKind, Domain, Header, Oid, Privilege, quote_identifier, quote_type_name, role_oid,
};
use flotilla_sql_types::value::{Category, Datum, Type};

use super::built_in::{C_COLLATION, DEFAULT_COLLATION, operator_class};
use super::keys::all_relations;
use super::objects::{BUILT_IN_OWNER, Class};
use super::{NamedType, Row, user_types, value_of};

/// The base type of the domain `information_schema.yes_or_no`, which is `varchar(3)`.
pub(super) const YES_OR_NO: Type = Type { modifier: 7, ..Type::VARCHAR };

/// The domains of `information_schema`, with their base types. The OID of the array type is one less.
pub(super) const STANDARD_DOMAINS: &[StandardDomain] = &[
    StandardDomain { oid: 13_221, name: "cardinal_number", base: Type::INT4 },
    StandardDomain { oid: 13_224, name: "character_data", base: Type::VARCHAR },
    StandardDomain { oid: 13_226, name: "sql_identifier", base: Type::NAME },
    StandardDomain { oid: 13_232, name: "time_stamp", base: Type::TIMESTAMPTZ },
    StandardDomain { oid: 13_234, name: "yes_or_no", base: YES_OR_NO },
];

/// The system catalogs whose row types have fixed OIDs, with those OIDs.
const FIXED_ROW_TYPES: [(u32, u32); 9] = [
    (1247, 71),
    (1249, 75),
    (1255, 81),
    (1259, 83),
    (1262, 1248),
    (1260, 2842),
    (1261, 2843),
    (3592, 4066),
    (6100, 6101),
];

/// Each range type with its multirange type and the type of its bounds.
const RANGES: [(u32, u32, Type); 6] = [
    (3904, 4451, Type::INT4),
    (3906, 4532, Type::NUMERIC),
    (3908, 4533, Type::TIMESTAMP),
    (3910, 4534, Type::TIMESTAMPTZ),
    (3912, 4535, Type::DATE),
    (3926, 4536, Type::INT8),
];

/// The OIDs of the functions that statements cannot call, such as those for input and output, by their names.
static INTERNAL_FUNCTIONS: LazyLock<BTreeMap<&str, u32>> = LazyLock::new(|| {
    Routine::functions().iter().filter(|it| it.function.is_none()).map(|it| (it.name.as_str(), it.oid)).collect()
});

/// A domain of `information_schema`.
pub(super) struct StandardDomain {
    pub(super) oid: u32,
    pub(super) name: &'static str,
    pub(super) base: Type,
}

impl StandardDomain {
    pub(super) fn by_name(name: &str) -> Option<&'static Self> {
        STANDARD_DOMAINS.iter().find(|domain| domain.name == name)
    }

    /// Describes this domain like one that a user has created. A cast to it checks nothing, so it has no constraints.
    pub(super) fn definition(&self) -> (Header, Domain) {
        let mut header = Header::new(Oid(self.oid), Oid::INFORMATION_SCHEMA, self.name, BUILT_IN_OWNER);
        header.grants.acl = Some(Acl::initial(AclKind::Type, BUILT_IN_OWNER));
        let collation = (self.base.category() == Category::String).then(|| "C".to_owned());
        (header, Domain { base: self.base.into(), collation, default: None, not_null: false, checks: Vec::new() })
    }

    /// Returns the domain that a column of the type `ty` has in PostgreSQL, if it belongs to `information_schema`.
    pub(super) fn of_column(class: Class<'_>, ty: Type) -> Option<&'static Self> {
        let has_domains = class.schema() == Oid::INFORMATION_SCHEMA && class.name() != "_pg_foreign_table_columns";
        STANDARD_DOMAINS.iter().find(|domain| has_domains && domain.base == ty)
    }
}

/// A row of `pg_type`. The flag says that it is the array type.
#[derive(Clone, Copy)]
pub(super) enum TypeEntry<'a> {
    BuiltIn(BuiltInType, bool),
    Standard(&'static StandardDomain, bool),
    User(NamedType<'a>),
    /// The row type of a table or view.
    Row(Class<'a>),
}

/// Returns `pg_class.reltype`, which is 0 for an index or a sequence.
pub(super) fn row_type(class: Class<'_>) -> u32 {
    let id = if matches!(class.kind(), "r" | "v") { class.id().0 } else { 0 };
    FIXED_ROW_TYPES.iter().find(|(table, _)| *table == id).map_or(id, |(_, ty)| *ty)
}

/// Returns the OIDs of all types of the current database, and some of other objects.
pub(super) fn all_types(env: &Environment) -> Vec<Oid> {
    let built_in = BuiltInType::all().flat_map(|ty| [ty.oid, ty.array_oid]);
    let standard = STANDARD_DOMAINS.iter().flat_map(|domain| [domain.oid, domain.oid - 1]);
    let of_relations = all_relations(env).into_iter().filter_map(|id| Class::by_id(id, env)).map(row_type);
    let of_users = user_types::all(env).flat_map(|found| [found.header.id.0, found.array_id().0]);
    built_in.chain(standard).chain(of_relations).chain(of_users).filter(|oid| *oid != 0).map(Oid).collect()
}

/// Returns the types that may have `id` as their `typelem`, `typarray` or `typrelid`.
pub(super) fn related_types(id: Oid, env: &Environment) -> Vec<Oid> {
    let subscripted = BuiltInType::all().filter(|ty| subscripted_element(*ty) == id.0).map(|ty| ty.oid);
    // The array type of a domain or an enum has a neighbouring OID.
    let others = match BuiltInType::by_id(id.0) {
        Some((ty, _)) => [ty.oid, ty.array_oid],
        None => [id.0.wrapping_sub(1), id.0.wrapping_add(1)],
    };
    subscripted.chain(others).chain(Class::by_id(id, env).map(row_type)).map(Oid).collect()
}

impl<'a> TypeEntry<'a> {
    pub(super) fn by_id(id: Oid, env: &'a Environment) -> Option<Self> {
        if let Some((ty, is_array)) = BuiltInType::by_id(id.0) {
            return Some(Self::BuiltIn(ty, is_array));
        }
        if let Some(domain) = STANDARD_DOMAINS.iter().find(|domain| [domain.oid, domain.oid - 1].contains(&id.0)) {
            return Some(Self::Standard(domain, id.0 != domain.oid));
        }
        if let Some(found) = NamedType::by_oid(id.0, env) {
            return Some(Self::User(found));
        }
        let relation = FIXED_ROW_TYPES.iter().find(|(_, ty)| *ty == id.0).map_or(id, |(table, _)| Oid(*table));
        Class::by_id(relation, env).filter(|class| row_type(*class) == id.0).map(Self::Row)
    }

    /// Looks up a value of `pg_type.typname`.
    pub(super) fn by_name(schema: Oid, name: &str, env: &'a Environment) -> Option<Self> {
        let found = match schema {
            Oid::PG_CATALOG => BuiltInType::by_name(name).map(|(ty, is_array)| Self::BuiltIn(ty, is_array)),
            Oid::INFORMATION_SCHEMA => StandardDomain::by_name(name.strip_prefix('_').unwrap_or(name))
                .map(|domain| Self::Standard(domain, name.starts_with('_'))),
            _ => None,
        };
        let of_relation = || Class::by_name(schema, name, env).filter(|class| row_type(*class) != 0).map(Self::Row);
        found.or_else(of_relation).or_else(|| NamedType::in_schema(schema, name, env).map(Self::User))
    }

    /// Looks up a name with or without its schema. Finds nothing in a schema that the user may not use.
    pub(super) fn by_path(path: &[&str], env: &'a Environment) -> Option<Self> {
        let [schema, name] = path else { return Self::in_search_path(path.first().filter(|_| path.len() == 1)?, env) };
        let schema = env.schema_id(schema)?;
        let header = env.snapshot.get(schema).map(|schema| schema.header());
        let may_use = header.is_none_or(|header| env.has_privilege(&env.user, header, Privilege::Usage));
        Self::by_name(schema, name, env).filter(|_| may_use)
    }

    fn in_search_path(name: &str, env: &'a Environment) -> Option<Self> {
        env.relation_search_path().into_iter().find_map(|schema| Self::by_name(schema, name, env))
    }

    pub(super) fn id(self) -> Oid {
        Oid(match self {
            Self::BuiltIn(ty, false) => ty.oid,
            Self::BuiltIn(ty, true) => ty.array_oid,
            Self::Standard(domain, is_array) => domain.oid - u32::from(is_array),
            Self::User(found) => found.oid(),
            Self::Row(class) => row_type(class),
        })
    }

    /// Returns the array type of this type, which is itself if it is an array.
    pub(super) fn array(self) -> Option<Self> {
        match self {
            Self::BuiltIn(ty, _) => (ty.array_oid != 0).then_some(Self::BuiltIn(ty, true)),
            Self::Standard(domain, _) => Some(Self::Standard(domain, true)),
            Self::User(found) => Some(Self::User(NamedType { is_array: true, ..found })),
            Self::Row(_) => None,
        }
    }

    /// Returns the output of `regtype`, which has the schema unless the search path leads to this type.
    pub(super) fn sql_name(self, env: &Environment) -> String {
        let (schema, name, is_array) = match self {
            Self::BuiltIn(ty, is_array) => {
                return env.qualify_types(format!("{}{}", ty.sql_name(), if is_array { "[]" } else { "" }));
            }
            Self::Standard(domain, is_array) => (Oid::INFORMATION_SCHEMA, domain.name, is_array),
            Self::User(NamedType { descriptor, is_array }) => {
                (descriptor.header.parent, descriptor.header.name.as_str(), is_array)
            }
            Self::Row(class) => (class.schema(), class.name(), false),
        };
        let id = |entry: Option<TypeEntry<'_>>| entry.map(TypeEntry::id);
        let is_visible = id(TypeEntry::in_search_path(name, env)) == id(TypeEntry::by_name(schema, name, env));
        let brackets = if is_array { "[]" } else { "" };
        match env.schema_name(schema).filter(|_| !is_visible) {
            Some(schema) => format!("{}.{}{brackets}", quote_type_name(schema), quote_identifier(name)),
            None => format!("{}{brackets}", quote_type_name(name)),
        }
    }

    fn row(self, env: &Environment) -> Result<Row> {
        let mut row = row! {
            oid: self.id(), typowner: role_oid(BUILT_IN_OWNER), typisdefined: true, typdelim: ",", typtypmod: -1,
        };
        row.extend(match self {
            Self::BuiltIn(ty, is_array) => built_in_row(ty, is_array),
            Self::Standard(domain, is_array) => standard_row(domain, is_array),
            Self::User(found) => user_types::type_row(found, env)?,
            Self::Row(class) => {
                let properties = row! {
                    typname: class.name(), typnamespace: class.schema(), typowner: role_oid(class.owner()), typlen: -1,
                    typtype: "c", typcategory: "C", typrelid: class.id(), typalign: "d", typstorage: "x",
                };
                [properties, io_functions(["record_in", "record_out", "record_recv", "record_send"])].concat()
            }
        });
        let handler = match (value_of(&row, "typelem"), value_of(&row, "typlen")) {
            (Datum::Null | Datum::Int(0), _) => "",
            (_, Datum::Int(-1)) => "array_subscript_handler",
            _ => "raw_array_subscript_handler",
        };
        row.extend(row! { typsubscript: internal_function(handler) });
        Ok(row)
    }
}

/// Returns the OID of a function that statements cannot call, or 0 if there is none of this name.
pub(super) fn internal_function(name: &str) -> u32 {
    INTERNAL_FUNCTIONS.get(name).copied().unwrap_or(0)
}

/// Returns `typinput`, `typoutput`, `typreceive` and `typsend`, or the first of them, given the names of the functions.
pub(super) fn io_functions(names: impl IntoIterator<Item = impl AsRef<str>>) -> Row {
    let oids = names.into_iter().map(|name| internal_function(name.as_ref()).into());
    ["typinput", "typoutput", "typreceive", "typsend"].into_iter().zip(oids).collect()
}

/// Returns the `typelem` of a type that is no array but has subscripts, and otherwise 0.
fn subscripted_element(ty: BuiltInType) -> u32 {
    const POINT: u32 = 600;
    match ty.name {
        "name" => Type::CHAR.oid(),
        "int2vector" => Type::INT2.oid(),
        "oidvector" => Type::OID.oid(),
        "point" | "line" => Type::FLOAT8.oid(),
        "lseg" | "box" => POINT,
        _ => 0,
    }
}

pub(super) fn built_in_row(ty: BuiltInType, is_array: bool) -> Row {
    const PREFERRED: [&str; 8] = ["bool", "text", "oid", "float8", "inet", "timestamptz", "interval", "varbit"];
    let collation = match ty.category() {
        _ if ty.name == "name" => C_COLLATION,
        "S" | "Z" if ty.length < 0 => DEFAULT_COLLATION,
        _ => 0,
    };
    let mut row = row! {
        typnamespace: Oid::PG_CATALOG, typalign: ty.alignment(is_array), typstorage: ty.storage(is_array),
        typcollation: collation, typdelim: if ty.name == "box" { ";" } else { "," },
    };
    if is_array {
        let is_pseudo = ty.oid == Type::RECORD.oid();
        row.extend(io_functions(["array_in", "array_out", "array_recv", "array_send"]));
        row.extend(row! {
            typname: format!("_{}", ty.name), typlen: -1, typtype: if is_pseudo { "p" } else { "b" },
            typcategory: if is_pseudo { "P" } else { "A" }, typelem: ty.oid,
        });
    } else {
        row.extend(io_functions(ty.io_functions()));
        row.extend(row! {
            typname: ty.name, typlen: ty.length, typtype: ty.kind(), typcategory: ty.category(), typarray: ty.array_oid,
            typbyval: matches!(ty.length, 1 | 2 | 4 | 8) && ty.name != "macaddr8", typelem: subscripted_element(ty),
            typispreferred: PREFERRED.contains(&ty.name),
        });
    }
    row
}

/// Returns the row of the base type, followed by the columns in which the domain differs.
fn standard_row(domain: &StandardDomain, is_array: bool) -> Row {
    let base = BuiltInType::by_id(domain.base.oid()).map(|(ty, _)| ty);
    let mut row = base.map(|ty| built_in_row(ty, is_array)).unwrap_or_default();
    let is_text = base.is_some_and(|ty| ty.category() == "S");
    row.extend(row! { typnamespace: Oid::INFORMATION_SCHEMA, typcollation: if is_text { C_COLLATION } else { 0 } });
    if is_array {
        row.extend(row! { typname: format!("_{}", domain.name), typelem: domain.oid });
    } else {
        row.extend(io_functions(["domain_in", "", "domain_recv"]).into_iter().step_by(2));
        row.extend(row! {
            typname: domain.name, typtype: "d", typarray: domain.oid - 1, typelem: 0, typispreferred: false,
            typbasetype: domain.base.oid(), typtypmod: domain.base.modifier,
        });
    }
    row
}

pub(super) fn pg_type(types: &[Oid], env: &Environment) -> Result<Vec<Row>> {
    types.iter().filter_map(|id| TypeEntry::by_id(*id, env)).map(|entry| entry.row(env)).collect()
}

/// Drivers expect a row for each range type in `pg_type`.
pub(super) fn pg_range(_: &Environment) -> Result<Vec<Row>> {
    let rows = RANGES.map(|(range, multirange, bound)| {
        let class = operator_class(bound, None);
        row! { rngtypid: range, rngmultitypid: multirange, rngsubtype: bound.oid(), rngsubopc: class }
    });
    Ok(rows.into())
}
