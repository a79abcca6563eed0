//! The tables of `pg_catalog` that describe built-in objects, and the properties of types that they report.
//!
//! Access methods, alignment and storage modes mean nothing in Flotilla. They have PostgreSQL's default values, so that
//! tools see no option worth reporting.

use super::Row;
use super::objects::{BUILT_IN_OWNER, vector};
use crate::context::Environment;
use crate::error::Result;
use crate::functions::{Body, Declared, Function, Volatility, functions_with_oids};
use crate::schema::{Oid, role_oid};
use crate::value::{BaseType, CastContext, Category, Type, listed_context};

pub(super) const HEAP: u32 = 2;
pub(super) const BTREE: u32 = 403;
pub(super) const DEFAULT_TABLESPACE: u32 = 1663;
const DEFAULT_COLLATION: u32 = 100;
const C_COLLATION: u32 = 950;
const POSIX_COLLATION: u32 = 951;
const ANY_ARRAY: u32 = 2277;

/// The values of `typinput`, `typoutput`, `typreceive` and `typsend` by which drivers recognize an array type.
pub(super) const ARRAY_IO_FUNCTIONS: [(u32, &str); 4] =
    [(750, "array_in"), (751, "array_out"), (2400, "array_recv"), (2401, "array_send")];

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
    (10_003, "bool_ops", Type::BOOL.oid(), true),
    (10_004, "bpchar_ops", Type::BPCHAR.oid(), true),
    (10_006, "bytea_ops", Type::BYTEA.oid(), true),
    (10_007, "char_ops", Type::CHAR.oid(), true),
    (10_012, "float4_ops", Type::FLOAT4.oid(), true),
    (10_022, "interval_ops", Type::INTERVAL.oid(), true),
    (10_028, "name_ops", Type::NAME.oid(), true),
    (10_038, "time_ops", Type::TIME.oid(), true),
    (10_065, "uuid_ops", Type::UUID.oid(), true),
    (10_088, "jsonb_ops", Type::JSONB.oid(), true),
];

/// Returns the OID of the operator class called `name`, or else of the default one for `ty`.
pub(super) fn operator_class(ty: Type, name: Option<&str>) -> u32 {
    let input = match ty.base {
        _ if ty.element().is_some() => ANY_ARRAY,
        BaseType::Varchar => Type::TEXT.oid(),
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
    !ty.is_array && matches!(ty.base.info().length, 1..=8)
}

pub(super) const fn alignment(ty: Type) -> &'static str {
    match (ty.base, ty.base.info().length) {
        (BaseType::Interval | BaseType::Record, _) | (_, 8) => "d",
        _ if ty.is_array => "i",
        (_, -1 | 4) => "i",
        (_, 2) => "s",
        _ => "c",
    }
}

pub(super) const fn storage(ty: Type) -> &'static str {
    match ty.base {
        _ if ty.is_array => "x",
        BaseType::Numeric => "m",
        BaseType::Int2Vector | BaseType::OidVector => "p",
        base if base.info().length == -1 => "x",
        _ => "p",
    }
}

const fn category_code(category: Category) -> &'static str {
    match category {
        Category::Array => "A",
        Category::Boolean => "B",
        Category::DateTime => "D",
        Category::Internal => "Z",
        Category::Numeric => "N",
        Category::Pseudo => "P",
        Category::String => "S",
        Category::Timespan => "T",
        Category::Unknown => "X",
        Category::User => "U",
    }
}

pub(super) fn type_name(ty: Type) -> String {
    format!("{}{}", if ty.is_array { "_" } else { "" }, ty.base.info().name)
}

pub(super) fn pg_type(_: &Environment) -> Result<Vec<Row>> {
    let types = BaseType::ALL.iter().flat_map(|base| [Type::new(*base), Type::new(*base).array()]);
    Ok(types.filter(|ty| ty.oid() != 0).map(type_row).collect())
}

fn type_row(ty: Type) -> Row {
    let info = ty.base.info();
    let is_pseudo = matches!(info.category, Category::Pseudo | Category::Unknown);
    let mut row = row! {
        oid: ty.oid(), typname: type_name(ty), typnamespace: Oid::PG_CATALOG, typowner: role_oid(BUILT_IN_OWNER),
        typtype: if is_pseudo { "p" } else { "b" }, typcategory: category_code(ty.category()),
        typispreferred: ty.is_preferred(), typisdefined: true, typdelim: ",", typbyval: is_by_value(ty),
        typelem: ty.element().map_or(0, Type::oid), typalign: alignment(ty), typstorage: storage(ty), typtypmod: -1,
        typcollation: collation(ty),
    };
    let [input, output, receive, send] = ARRAY_IO_FUNCTIONS.map(|(oid, _)| oid);
    row.extend(if ty.is_array {
        row! { typlen: -1, typinput: input, typoutput: output, typreceive: receive, typsend: send }
    } else {
        row! { typlen: info.length, typarray: info.array_oid }
    });
    row
}

pub(super) fn pg_proc(_: &Environment) -> Result<Vec<Row>> {
    let owner = role_oid(BUILT_IN_OWNER);
    Ok(functions_with_oids().map(|(oid, function)| function_row(oid, function, owner)).collect())
}

pub(super) fn pg_cast(_: &Environment) -> Result<Vec<Row>> {
    let pairs = BaseType::ALL.iter().flat_map(|from| BaseType::ALL.iter().map(move |to| (*from, *to)));
    let rows = pairs.filter(|(from, to)| from != to).filter_map(|(from, to)| {
        let context = match listed_context(from, to)? {
            CastContext::Implicit => "i",
            CastContext::Assignment => "a",
            CastContext::Explicit => "e",
        };
        Some(row! { castsource: from.info().oid, casttarget: to.info().oid, castcontext: context, })
    });
    Ok(rows.collect())
}

fn function_row(oid: u32, function: &Function, owner: u32) -> Row {
    let kind = match function.body {
        Body::Aggregate(_) => "a",
        Body::Window(_) => "w",
        Body::Scalar(_) | Body::Set(_) | Body::Effect(_) => "f",
    };
    let volatility = match function.volatility {
        Volatility::Immutable => "i",
        Volatility::Stable => "s",
        Volatility::Volatile => "v",
    };
    row! {
        oid: oid, proname: function.name, pronamespace: Oid::PG_CATALOG, proowner: owner, prokind: kind,
        proisstrict: function.is_strict, proretset: matches!(function.body, Body::Set(_)), provolatile: volatility,
        proparallel: "u", pronargs: function.parameters.len() as i64, prorettype: declared_oid(function.result),
        proargtypes: vector(function.parameters.iter().copied().map(declared_oid)), prosrc: function.name,
    }
}

const fn declared_oid(declared: Declared) -> u32 {
    match declared {
        Declared::Exact(ty) => ty.oid(),
        Declared::Any => 2276,
        Declared::NonArray => 2776,
        Declared::Element => 5077,
        Declared::Array => 5078,
    }
}

pub(super) fn pg_collation(_: &Environment) -> Result<Vec<Row>> {
    let rows = [(DEFAULT_COLLATION, "default"), (C_COLLATION, "C"), (POSIX_COLLATION, "POSIX")].map(|(oid, name)| {
        let locale = (oid != DEFAULT_COLLATION).then_some(name);
        row! {
            oid: oid, collname: name, collnamespace: Oid::PG_CATALOG, collowner: role_oid(BUILT_IN_OWNER),
            collprovider: if locale.is_some() { "c" } else { "d" }, collisdeterministic: true, collencoding: -1,
            collcollate: locale, collctype: locale,
        }
    });
    Ok(rows.into())
}

pub(super) fn pg_am(_: &Environment) -> Result<Vec<Row>> {
    Ok(vec![row! { oid: HEAP, amname: "heap", amtype: "t" }, row! { oid: BTREE, amname: "btree", amtype: "i" }])
}

pub(super) fn pg_opclass(_: &Environment) -> Result<Vec<Row>> {
    let rows = OPERATOR_CLASSES.iter().map(|&(oid, name, input, is_default)| {
        row! {
            oid: oid, opcmethod: BTREE, opcname: name, opcnamespace: Oid::PG_CATALOG,
            opcowner: role_oid(BUILT_IN_OWNER), opcintype: input, opcdefault: is_default,
        }
    });
    Ok(rows.collect())
}

pub(super) fn pg_tablespace(_: &Environment) -> Result<Vec<Row>> {
    Ok(vec![row! { oid: DEFAULT_TABLESPACE, spcname: "pg_default", spcowner: role_oid(BUILT_IN_OWNER) }])
}
