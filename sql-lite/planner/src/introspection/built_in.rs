//! The tables of `pg_catalog` that describe built-in objects, and the properties of types that they report.
//!
//! Access methods, alignment and storage modes mean nothing in Flotilla. They have PostgreSQL's default values, so that
//! tools see no option worth reporting.

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::definitions::{BTREE, LANGUAGES, TABLESPACES};
use flotilla_sql_functions::functions::{BuiltInType, COMPARISONS, Routine, Volatility};
use flotilla_sql_types::error::Result;
use flotilla_sql_types::schema::{Oid, role_oid};
use flotilla_sql_types::value::{BaseType, CastContext, Datum, Interval, TimeZone, Type, is_noop_cast, listed_context};

use super::objects::{BUILT_IN_OWNER, vector};
use super::types::internal_function;
use super::{Row, collect_rows};

pub(super) const HEAP: u32 = 2;
pub(super) const DEFAULT_TABLESPACE: u32 = TABLESPACES[0].0;
pub(super) const DEFAULT_COLLATION: u32 = 100;
pub(super) const C_COLLATION: u32 = 950;
const ANY_ARRAY: u32 = 2277;
/// The OID of the first row in the catalogs whose OIDs nothing refers to.
const FIRST_NUMBERED_OID: u32 = 10_100;

/// The OID and name of each operator class, the OID of its type, and whether it is that type's default.
const OPERATOR_CLASSES: &[(u32, &str, u32, bool)] = &[
    (1978, "int4_ops", Type::INT4.oid(), true),
    (1979, "int2_ops", Type::INT2.oid(), true),
    (1981, "oid_ops", Type::OID.oid(), true),
    (3122, "date_ops", Type::DATE.oid(), true),
    (3123, "float8_ops", Type::FLOAT8.oid(), true),
    (3124, "int8_ops", Type::INT8.oid(), true),
    (3125, "numeric_ops", Type::NUMERIC.oid(), true),
    (3126, "text_ops", Type::TEXT.oid(), true),
    (3127, "timestamptz_ops", Type::TIMESTAMPTZ.oid(), true),
    (3128, "timestamp_ops", Type::TIMESTAMP.oid(), true),
    (4217, "text_pattern_ops", Type::TEXT.oid(), false),
    (4218, "varchar_pattern_ops", Type::TEXT.oid(), false),
    (4219, "bpchar_pattern_ops", Type::BPCHAR.oid(), false),
    (10_000, "array_ops", ANY_ARRAY, true),
    (10_069, "enum_ops", 3500, true),
    (10_003, "bool_ops", Type::BOOL.oid(), true),
    (10_004, "bpchar_ops", Type::BPCHAR.oid(), true),
    (10_006, "bytea_ops", Type::BYTEA.oid(), true),
    (10_007, "char_ops", Type::CHAR.oid(), true),
    (10_009, "cidr_ops", Type::INET.oid(), false),
    (10_012, "float4_ops", Type::FLOAT4.oid(), true),
    (10_015, "inet_ops", Type::INET.oid(), true),
    (10_022, "interval_ops", Type::INTERVAL.oid(), true),
    (10_028, "name_ops", Type::NAME.oid(), true),
    (10_038, "time_ops", Type::TIME.oid(), true),
    (10_041, "timetz_ops", Type::TIMETZ.oid(), true),
    (10_044, "varchar_ops", Type::TEXT.oid(), false),
    (10_065, "uuid_ops", Type::UUID.oid(), true),
    (10_088, "jsonb_ops", Type::JSONB.oid(), true),
];

/// Returns the OID of the operator class called `name`, or else of the default one for `ty`.
pub fn operator_class(ty: Type, name: Option<&str>) -> u32 {
    let input = match ty.base {
        _ if ty.element().is_some() => ANY_ARRAY,
        BaseType::Varchar => Type::TEXT.oid(),
        BaseType::Enum(_) => ty.base.info().oid,
        BaseType::Cidr => Type::INET.oid(),
        base if base.is_reg() => Type::OID.oid(),
        _ => ty.oid(),
    };
    let found = OPERATOR_CLASSES
        .iter()
        .find(|&&(_, class, of, is_default)| name.map_or(is_default && of == input, |name| name == class));
    found.map_or(0, |(oid, ..)| *oid)
}

pub(super) const fn collation(ty: Type) -> u32 {
    match ty.base {
        BaseType::Text | BaseType::Varchar | BaseType::Bpchar => DEFAULT_COLLATION,
        BaseType::Name => C_COLLATION,
        _ => 0,
    }
}

pub(super) const fn is_by_value(ty: Type) -> bool {
    !ty.is_array && matches!(ty.base.info().length, 1 | 2 | 4 | 8)
}

/// A type that is not built in is an enum, which PostgreSQL stores like an `oid`.
fn stored_as(ty: Type) -> Option<(BuiltInType, bool)> {
    BuiltInType::by_id(ty.oid()).or_else(|| BuiltInType::by_id(Type { base: BaseType::Oid, ..ty }.oid()))
}

pub(super) fn alignment(ty: Type) -> &'static str {
    stored_as(ty).map_or("", |(ty, is_array)| ty.alignment(is_array))
}

pub(super) fn storage(ty: Type) -> &'static str {
    stored_as(ty).map_or("", |(ty, is_array)| ty.storage(is_array))
}

pub(super) fn type_name(ty: Type) -> String {
    format!("{}{}", if ty.is_array { "_" } else { "" }, ty.base.info().name)
}

/// Returns the schema of a function, or `None` if the database lacks the function.
pub(super) fn function_schema(routine: &Routine, env: &Environment) -> Option<Oid> {
    if let Some(name) = routine.function.and_then(|function| function.extension) {
        return env.extension(name).map(|extension| extension.schema);
    }
    Some(if routine.name.starts_with("_pg_") { Oid::INFORMATION_SCHEMA } else { Oid::PG_CATALOG })
}

pub(super) fn pg_proc(env: &Environment) -> Result<Vec<Row>> {
    let owner = role_oid(BUILT_IN_OWNER);
    let rows = Routine::functions().iter().filter_map(|it| Some(function_row(it, function_schema(it, env)?, owner)));
    collect_rows(rows, env)
}

fn function_row(routine: &Routine, schema: Oid, owner: u32) -> Row {
    let volatility = match routine.volatility() {
        Volatility::Immutable => "i",
        Volatility::Stable => "s",
        Volatility::Volatile => "v",
    };
    let mut row = row! {
        oid: routine.oid, proname: routine.name.as_str(), pronamespace: schema, proowner: owner,
        prolang: LANGUAGES[0].0, procost: 1.0, prorows: if routine.returns_set() { 1000.0 } else { 0.0 },
        provariadic: routine.parameters.last().copied().filter(|_| routine.is_variadic()).unwrap_or(0),
        prokind: routine.kind(), proisstrict: routine.is_strict(), proretset: routine.returns_set(),
        provolatile: volatility, proparallel: "u", pronargs: routine.parameters.len() as i64,
        prorettype: routine.result, proargtypes: vector(routine.parameters.iter().copied()),
        prosrc: routine.name.as_str(),
    };
    let arguments: Vec<_> = routine.arguments().collect();
    if arguments.iter().any(|(mode, ..)| *mode != "i") {
        let list = |field: fn(&(&str, &str, u32)) -> Datum| Datum::array(arguments.iter().map(field).collect());
        let names = arguments.iter().any(|(_, name, _)| !name.is_empty()).then(|| list(|it| it.1.into()));
        row.extend(
            row! { proargmodes: list(|it| it.0.into()), proargnames: names, proallargtypes: list(|it| it.2.into()) },
        );
    }
    row
}

/// The states of aggregates are internal, and so are the functions on them.
pub(super) fn pg_aggregate(_: &Environment) -> Result<Vec<Row>> {
    const INTERNAL: u32 = 2281;
    let rows = Routine::functions().iter().filter(|routine| routine.kind() == "a").map(|routine| {
        row! { aggfnoid: routine.oid, aggkind: "n", aggfinalmodify: "r", aggmfinalmodify: "r", aggtranstype: INTERNAL }
    });
    Ok(rows.collect())
}

pub(super) fn pg_language(_: &Environment) -> Result<Vec<Row>> {
    let owner = role_oid(BUILT_IN_OWNER);
    Ok(LANGUAGES
        .map(|(oid, name)| row! { oid: oid, lanname: name, lanowner: owner, lanpltrusted: name == "sql" })
        .into())
}

pub(super) fn pg_operator(_: &Environment) -> Result<Vec<Row>> {
    let owner = role_oid(BUILT_IN_OWNER);
    let rows = Routine::operators().iter().map(|operator| {
        let (left, right) = match operator.parameters[..] {
            [left, right] => (left, right),
            _ => (0, operator.parameters.first().copied().unwrap_or(0)),
        };
        let is_equality = operator.name == "=";
        row! {
            oid: operator.oid, oprname: operator.name.as_str(), oprnamespace: Oid::PG_CATALOG, oprowner: owner,
            oprkind: if left == 0 { "l" } else { "b" }, oprcanmerge: is_equality, oprcanhash: is_equality,
            oprleft: left, oprright: right, oprresult: operator.result,
        }
    });
    Ok(rows.collect())
}

pub(super) fn pg_cast(_: &Environment) -> Result<Vec<Row>> {
    let pairs = BaseType::ALL.iter().flat_map(|from| BaseType::ALL.iter().map(move |to| (*from, *to)));
    let casts =
        pairs.filter(|(from, to)| from != to).filter_map(|(from, to)| Some((from, to, listed_context(from, to)?)));
    let rows = (FIRST_NUMBERED_OID..).zip(casts).map(|(oid, (from, to, context))| {
        let context = match context {
            CastContext::Implicit => "i",
            CastContext::Assignment => "a",
            CastContext::Explicit => "e",
        };
        let (from, to) = (Type::new(from), Type::new(to));
        let is_binary = is_noop_cast(from, to) && from.base.info().length == to.base.info().length;
        row! {
            oid: oid, castsource: from.oid(), casttarget: to.oid(), castcontext: context,
            castmethod: if is_binary { "b" } else { "f" },
        }
    });
    Ok(rows.collect())
}

pub(super) fn pg_am(_: &Environment) -> Result<Vec<Row>> {
    Ok(vec![
        row! { oid: HEAP, amname: "heap", amhandler: internal_function("heap_tableam_handler"), amtype: "t" },
        row! { oid: BTREE, amname: "btree", amhandler: internal_function("bthandler"), amtype: "i" },
    ])
}

pub(super) fn pg_opclass(_: &Environment) -> Result<Vec<Row>> {
    let rows = OPERATOR_CLASSES.iter().map(|&(oid, name, input, is_default)| {
        row! {
            oid: oid, opcmethod: BTREE, opcname: name, opcnamespace: Oid::PG_CATALOG,
            opcowner: role_oid(BUILT_IN_OWNER), opcfamily: oid, opcintype: input, opcdefault: is_default,
        }
    });
    Ok(rows.collect())
}

/// Each operator class is a family of its own.
pub(super) fn pg_opfamily(_: &Environment) -> Result<Vec<Row>> {
    let owner = role_oid(BUILT_IN_OWNER);
    let rows = OPERATOR_CLASSES.iter().map(|&(oid, name, ..)| {
        row! { oid: oid, opfmethod: BTREE, opfname: name, opfnamespace: Oid::PG_CATALOG, opfowner: owner }
    });
    Ok(rows.collect())
}

pub(super) fn pg_amop(_: &Environment) -> Result<Vec<Row>> {
    let strategies = || (1..=5).zip(COMPARISONS);
    let members = OPERATOR_CLASSES.iter().flat_map(|class| strategies().map(move |strategy| (class, strategy)));
    let rows = (FIRST_NUMBERED_OID..).zip(members).map(|(oid, (&(family, _, ty, _), (strategy, name)))| {
        row! {
            oid: oid, amopfamily: family, amoplefttype: ty, amoprighttype: ty, amopstrategy: strategy, amoppurpose: "s",
            amopopr: Routine::operator_oid(name, ty), amopmethod: BTREE,
        }
    });
    Ok(rows.collect())
}

pub(super) fn pg_tablespace(_: &Environment) -> Result<Vec<Row>> {
    Ok(TABLESPACES.map(|(oid, name)| row! { oid: oid, spcname: name, spcowner: role_oid(BUILT_IN_OWNER) }).into())
}

fn offset_of(zone: &TimeZone, at: i64) -> Datum {
    Datum::Interval(Interval { months: 0, days: 0, micros: zone.offset(at) * 1_000_000 })
}

pub(super) fn pg_timezone_names(env: &Environment) -> Result<Vec<Row>> {
    /// The work of loading the rules of a zone.
    const ZONE_STEPS: usize = 16 << 10;
    let now = env.transaction_time;
    let rows = TimeZone::all().map(|zone| {
        env.add_work(ZONE_STEPS)?;
        Ok(row! {
            name: zone.name(), abbrev: zone.abbreviation(now), utc_offset: offset_of(&zone, now),
            is_dst: zone.is_daylight_saving(now),
        })
    });
    rows.collect()
}

pub(super) fn pg_timezone_abbrevs(env: &Environment) -> Result<Vec<Row>> {
    let rows = TimeZone::abbreviations().map(|(zone, is_dst)| {
        row! { abbrev: zone.name(), utc_offset: offset_of(&zone, env.transaction_time), is_dst: is_dst }
    });
    Ok(rows.collect())
}
