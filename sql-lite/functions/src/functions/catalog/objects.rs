//! The functions with which tools ask for the properties of functions, indexes, relations and types, and for the
//! definitions of the objects that Flotilla lacks.

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{KeyPart, Relation, take_identifier};
use flotilla_sql_types::value::{
    BaseType, Datum, Field, FormatContext, NAME_BYTES_MAX, Type, push_value, truncate, write_binary,
};
use pg_query::protobuf::{KeywordKind, Token};

use super::super::declared::*;
use super::super::{Args, Declared, Effect, Function, RowSet};
use super::definitions::{self, BTREE, UTF8};
use super::routines::Routine;
use super::{effect, find_object, oid, stable};
use crate::context::ChargedBytes;

const CHAR: Declared = Declared::Exact(Type::CHAR);
const OIDVECTOR: Declared = Declared::Exact(Type::OIDVECTOR);

/// The subscript of a `name`, which is one of its 64 bytes. It is not among [`FUNCTIONS`], because it has no name.
pub const NAME_SUBSCRIPT: &Function = &Function::scalar("name_subscript", &[NAME, INT4], CHAR, name_byte);

pub(in crate::functions) const FUNCTIONS: &[Function] = &[
    stable("pg_get_function_arguments", &[OID], TEXT, |args| of_function(args, Routine::argument_list)),
    stable("pg_get_function_identity_arguments", &[OID], TEXT, |args| of_function(args, Routine::argument_list)),
    stable("pg_get_function_result", &[OID], TEXT, |args| of_function(args, Routine::result_name)),
    stable("pg_get_functiondef", &[OID], TEXT, function_definition),
    stable("oidvectortypes", &[OIDVECTOR], TEXT, type_list),
    stable("to_regoper", &[TEXT], Declared::Exact(Type::REGOPER), |args| find_object(BaseType::Regoper, args)),
    stable("to_regoperator", &[TEXT], Declared::Exact(Type::REGOPERATOR), |args| {
        find_object(BaseType::Regoperator, args)
    }),
    stable("to_regcollation", &[TEXT], Declared::Exact(Type::REGCOLLATION), |args| {
        find_object(BaseType::Regcollation, args)
    }),
    stable("pg_indexam_has_property", &[OID, TEXT], BOOL, method_property),
    stable("pg_index_has_property", &[REGCLASS, TEXT], BOOL, index_property),
    stable("pg_index_column_has_property", &[REGCLASS, INT4, TEXT], BOOL, index_column_property),
    stable("pg_relation_filenode", &[REGCLASS], OID, file_node),
    stable("pg_filenode_relation", &[OID, OID], REGCLASS, relation_of_file_node),
    stable("pg_get_replica_identity_index", &[REGCLASS], REGCLASS, replica_identity_index),
    stable("pg_relation_is_updatable", &[REGCLASS, BOOL], INT4, updatable_events),
    stable("pg_column_is_updatable", &[REGCLASS, INT2, BOOL], BOOL, |args| {
        Ok((args.env.relation(oid(&args[0])?).is_some_and(is_table) && args[1].as_int()? > 0).into())
    }),
    stable("row_security_active", &[OID], BOOL, |_| Ok(false.into())),
    stable("row_security_active", &[TEXT], BOOL, |args| super::relation_oid(&args[0], args.env).map(|_| false.into())),
    stable("pg_column_size", &[ANY], INT4, column_size),
    effect("pg_sequence_last_value", &[REGCLASS], INT8, Effect::SequenceLastValue),
    stable("pg_char_to_encoding", &[NAME], INT4, encoding_number),
    Function::scalar("pg_encoding_max_length", &[INT4], INT4, |args| Ok((args[0] == UTF8.into()).then_some(4).into())),
    Function::scalar("parse_ident", &[TEXT], TEXT_ARRAY, parse_identifier),
    Function::scalar("parse_ident", &[TEXT, BOOL], TEXT_ARRAY, parse_identifier),
    Function::set("pg_get_keywords", &[], RECORD, keywords).with_columns(KEYWORD_COLUMNS).stable(),
    // The views of PostgreSQL's `information_schema` use these, and clients have copied those views.
    Function::scalar("nameconcatoid", &[NAME, OID], NAME, name_with_oid),
    stable("_pg_truetypid", &[RECORD, RECORD], OID, |args| of_base_type(args, "atttypid", "typbasetype")),
    stable("_pg_truetypmod", &[RECORD, RECORD], INT4, |args| of_base_type(args, "atttypmod", "typtypmod")),
    stable("_pg_index_position", &[OID, INT2], INT4, index_position),
    stable("_pg_char_max_length", &[OID, INT4], INT4, |args| of_type(args, Type::declared_length)),
    stable("_pg_char_octet_length", &[OID, INT4], INT4, |args| of_type(args, Type::octet_length)),
    stable("_pg_numeric_precision", &[OID, INT4], INT4, |args| of_type(args, |ty| ty.numeric_format()?.0)),
    stable("_pg_numeric_precision_radix", &[OID, INT4], INT4, |args| of_type(args, |ty| Some(ty.numeric_format()?.1))),
    stable("_pg_numeric_scale", &[OID, INT4], INT4, |args| of_type(args, |ty| ty.numeric_format()?.2)),
    stable("_pg_datetime_precision", &[OID, INT4], INT4, |args| of_type(args, Type::seconds_precision)),
    stable("_pg_interval_type", &[OID, INT4], TEXT, |args| of_type(args, Type::interval_fields)),
    // No object has what these describe, so they return what PostgreSQL does for any other OID.
    stable("pg_get_function_arg_default", &[OID, INT4], TEXT, null),
    stable("pg_get_function_sqlbody", &[OID], TEXT, null),
    stable("pg_get_statisticsobjdef", &[OID], TEXT, null),
    stable("pg_get_statisticsobjdef_columns", &[OID], TEXT, null),
    stable("pg_get_statisticsobjdef_expressions", &[OID], TEXT_ARRAY, null),
    stable("pg_get_triggerdef", &[OID], TEXT, trigger_definition),
    stable("pg_get_triggerdef", &[OID, BOOL], TEXT, trigger_definition),
    stable("pg_get_partkeydef", &[OID], TEXT, null),
    stable("pg_get_partition_constraintdef", &[OID], TEXT, null),
    stable("pg_relation_filepath", &[REGCLASS], TEXT, null),
    stable("pg_collation_actual_version", &[OID], TEXT, null),
    stable("pg_database_collation_actual_version", &[OID], TEXT, null),
    stable("pg_column_compression", &[ANY], TEXT, null),
    stable("pg_conversion_is_visible", &[OID], BOOL, null),
    stable("pg_statistics_obj_is_visible", &[OID], BOOL, null),
    stable("pg_ts_config_is_visible", &[OID], BOOL, null),
    stable("pg_ts_dict_is_visible", &[OID], BOOL, null),
    stable("pg_ts_parser_is_visible", &[OID], BOOL, null),
    stable("pg_ts_template_is_visible", &[OID], BOOL, null),
    stable("pg_indexam_progress_phasename", &[OID, INT8], TEXT, null),
    Function::set("pg_extension_update_paths", &[NAME], RECORD, no_rows)
        .with_columns(columns! { source target path: TEXT })
        .stable(),
    Function::set("pg_get_catalog_foreign_keys", &[], RECORD, no_rows)
        .with_columns(columns! {
            fktable: REGCLASS, fkcols: [TEXT], pktable: REGCLASS, pkcols: [TEXT], is_array is_opt: BOOL,
        })
        .stable(),
    Function::set("ts_token_type", &[OID], RECORD, no_rows)
        .with_columns(columns! { tokid: INT4, alias description: TEXT })
        .stable(),
    Function::set("pg_mcv_list_items", &[Declared::Exact(Type::PG_MCV_LIST)], RECORD, no_rows)
        .with_columns(columns! { index: INT4, values: [TEXT], nulls: [BOOL], frequency base_frequency: FLOAT8 })
        .stable(),
    stable("pg_partition_root", &[REGCLASS], REGCLASS, null),
    Function::set("pg_partition_ancestors", &[REGCLASS], REGCLASS, no_rows)
        .with_columns(&[("relid", REGCLASS)])
        .stable(),
    Function::set("pg_partition_tree", &[REGCLASS], RECORD, no_rows)
        .with_columns(&[("relid", REGCLASS), ("parentrelid", REGCLASS), ("isleaf", BOOL), ("level", INT4)])
        .stable(),
];

pub(super) fn null(_: Args<'_>) -> Result<Datum> {
    Ok(Datum::Null)
}

pub(super) fn no_rows(_: Args<'_>) -> Result<RowSet> {
    Ok(Box::new(std::iter::empty()))
}

/// Returns a row of a function whose result `columns` have exact types.
pub(super) fn record(columns: &[(&str, Declared)], values: impl IntoIterator<Item = Datum>) -> Datum {
    let fields = columns.iter().zip(values).filter_map(|((name, declared), value)| match declared {
        Declared::Exact(ty) => Some(Field { name: (*name).into(), ty: *ty, value }),
        _ => None,
    });
    Datum::Record(fields.collect())
}

fn name_byte(args: Args<'_>) -> Result<Datum> {
    let size = usize::from(Type::NAME.base.info().length.unsigned_abs());
    let Some(position) = usize::try_from(args[1].as_int()?).ok().filter(|it| *it < size) else {
        return Ok(Datum::Null);
    };
    // A cast rejects a byte beyond ASCII, but `pg_dump` tests the first byte of the name of every table and type.
    Ok(match args[0].as_str()?.as_bytes().get(position) {
        None => "".into(),
        Some(byte) if byte.is_ascii() => char::from(*byte).to_string().into(),
        Some(byte) => format!("\\{byte:03o}").into(),
    })
}

/// Truncates the name, so that the OID always fits.
fn name_with_oid(args: Args<'_>) -> Result<Datum> {
    let suffix = format!("_{}", oid(&args[1])?.0);
    Ok(format!("{}{suffix}", truncate(args[0].as_str()?, NAME_BYTES_MAX - suffix.len())).into())
}

fn of_function(args: Args<'_>, describe: fn(&Routine) -> String) -> Result<Datum> {
    Ok(Routine::function(oid(&args[0])?.0).map(describe).into())
}

fn function_definition(args: Args<'_>) -> Result<Datum> {
    match Routine::function(oid(&args[0])?.0) {
        Some(it) if it.kind() == "a" => Err(error!(WRONG_OBJECT_TYPE, "\"{}\" is an aggregate function", it.name)),
        found => Ok(found.map(Routine::definition).into()),
    }
}

fn type_list(args: Args<'_>) -> Result<Datum> {
    let name = |id: &Datum| {
        args.env.add_work(1)?;
        let unknown = if *id == Datum::Int(0) { "-" } else { "???" };
        Ok(args.env.object_name(BaseType::Regtype, oid(id)?.0).unwrap_or_else(|| unknown.to_owned()))
    };
    Ok(args[0].as_array()?.elements.iter().map(name).collect::<Result<Vec<_>>>()?.join(", ").into())
}

const fn is_table(relation: Relation<'_>) -> bool {
    matches!(relation, Relation::Table(_))
}

/// Returns the bits of `INSERT`, `UPDATE` and `DELETE` for a table. Views are not updatable.
fn updatable_events(args: Args<'_>) -> Result<Datum> {
    Ok(if args.env.relation(oid(&args[0])?).is_some_and(is_table) { 0b1_1100 } else { 0 }.into())
}

fn storage_of(relation: Relation<'_>) -> Option<u32> {
    match relation {
        Relation::Table(table) => Some(table.primary_index().storage.short()),
        Relation::Index(_, index) => Some(index.storage.short()),
        Relation::Sequence(sequence) => Some(sequence.storage.short()),
        Relation::View(_) => None,
    }
}

fn file_node(args: Args<'_>) -> Result<Datum> {
    Ok(args.env.relation(oid(&args[0])?).and_then(storage_of).into())
}

/// The index of a primary key has the storage of its table, which has the lower OID.
fn relation_of_file_node(args: Args<'_>) -> Result<Datum> {
    let (env, wanted) = (args.env, Some(oid(&args[1])?.0));
    env.add_work(env.snapshot.count() << 6)?;
    let ids = env.snapshot.children(env.database).flat_map(|schema| env.snapshot.children(schema));
    Ok(ids.filter(|id| env.relation(*id).and_then(storage_of) == wanted).min().into())
}

fn replica_identity_index(args: Args<'_>) -> Result<Datum> {
    let Some(Relation::Table(table)) = args.env.relation(oid(&args[0])?) else { return Ok(Datum::Null) };
    Ok(table.identity_index().map(|index| index.id).into())
}

/// Returns the size of a type of fixed length in PostgreSQL, or else that of the binary format and a length.
fn column_size(args: Args<'_>) -> Result<Datum> {
    let (ty, mut bytes) = (args.types[0], ChargedBytes::new(&args.env.statement_memory));
    if !ty.is_array && ty.base.info().length > 0 {
        return Ok(ty.base.info().length.into());
    }
    write_binary(&args[0], ty, &mut bytes, args.env)?;
    Ok(Datum::Int(bytes.len() as i64 + 4))
}

fn encoding_number(args: Args<'_>) -> Result<Datum> {
    let name = args[0].as_str()?.replace(['-', '_'], "").to_ascii_lowercase();
    Ok(if matches!(name.as_str(), "utf8" | "unicode") { UTF8 } else { -1 }.into())
}

/// Returns the value of the property that `name` has, in any case, or NULL if `properties` lacks it.
fn property(properties: &[(&str, bool)], name: &Datum) -> Result<Datum> {
    let name = name.as_str()?;
    Ok(properties.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| *value).into())
}

fn method_property(args: Args<'_>) -> Result<Datum> {
    let properties = [
        ("can_order", true),
        ("can_unique", true),
        ("can_multi_col", true),
        ("can_include", true),
        ("can_exclude", false),
    ];
    if args[0] == BTREE.into() { property(&properties, &args[1]) } else { Ok(Datum::Null) }
}

fn index_property(args: Args<'_>) -> Result<Datum> {
    let Some(Relation::Index(..)) = args.env.relation(oid(&args[0])?) else { return Ok(Datum::Null) };
    property(&[("clusterable", true), ("index_scan", true), ("bitmap_scan", true), ("backward_scan", true)], &args[1])
}

fn index_column_property(args: Args<'_>) -> Result<Datum> {
    let Some(Relation::Index(_, index)) = args.env.relation(oid(&args[0])?) else { return Ok(Datum::Null) };
    let position =
        usize::try_from(args[1].as_int()? - 1).ok().filter(|it| *it < index.keys.len() + index.include.len());
    let Some(position) = position else { return Ok(Datum::Null) };
    let mut properties = vec![("returnable", true), ("distance_orderable", false)];
    match index.keys.get(position) {
        None => properties.push(("orderable", false)),
        Some(key) => properties.extend([
            ("orderable", true),
            ("asc", !key.descending),
            ("desc", key.descending),
            ("nulls_first", key.nulls_first),
            ("nulls_last", !key.nulls_first),
            ("search_array", true),
            ("search_nulls", true),
        ]),
    }
    property(&properties, &args[2])
}

fn index_position(args: Args<'_>) -> Result<Datum> {
    let Some(Relation::Index(_, index)) = args.env.relation(oid(&args[0])?) else { return Ok(Datum::Null) };
    let is_wanted = |part| matches!(part, KeyPart::Column(id) if args[1] == Datum::Int(id.0.into()));
    Ok(definitions::index_parts(index).position(is_wanted).map(|position| position as i64 + 1).into())
}

/// Returns a property of the type whose OID and modifier are the arguments.
fn of_type<T: Into<Datum>>(args: Args<'_>, property: fn(Type) -> Option<T>) -> Result<Datum> {
    let modifier = args[1].as_int()? as i32;
    Ok(Type::from_oid(oid(&args[0])?.0).and_then(|ty| property(Type { modifier, ..ty })).into())
}

/// Returns a field of a row of `pg_attribute`, or one of the row of `pg_type` that follows it if that is a domain.
fn of_base_type(args: Args<'_>, of_column: &str, of_domain: &str) -> Result<Datum> {
    let field = |position: usize, name: &str, ty: Type| -> Result<Datum> {
        let found = args[position].as_record()?.iter().find(|field| *field.name == *name && field.ty == ty);
        let wrong = || error!(DATATYPE_MISMATCH, "the arguments must be rows of pg_attribute and pg_type");
        Ok(found.ok_or_else(wrong)?.value.clone())
    };
    let ty = if of_column == "atttypid" { Type::OID } else { Type::INT4 };
    if field(1, "typtype", Type::CHAR)? == "d".into() { field(1, of_domain, ty) } else { field(0, of_column, ty) }
}

/// Unless the second argument is false, nothing may follow the last identifier.
fn parse_identifier(args: Args<'_>) -> Result<Datum> {
    let (text, is_strict) = (args[0].as_str()?, args.values.get(1).is_none_or(Datum::is_true));
    let invalid = || error!(INVALID_PARAMETER_VALUE, "string is not a valid identifier: \"{text}\"");
    let is_letter = |c: char| c.is_ascii_alphabetic() || c == '_' || !c.is_ascii();
    let (mut parts, mut rest) = (Vec::new(), text.trim_ascii_start());
    loop {
        let end = match rest.chars().next() {
            Some('"') => rest.len(),
            Some(c) if is_letter(c) => {
                rest.find(|c: char| !is_letter(c) && !c.is_ascii_digit() && c != '$').unwrap_or(rest.len())
            }
            _ => 0,
        };
        let (part, after) = take_identifier(&rest[..end], '.').filter(|(it, _)| !it.is_empty()).ok_or_else(invalid)?;
        rest = rest[end - after.len()..].trim_ascii_start();
        push_value(&mut parts, Datum::from(part), args.env)?;
        flotilla_sql_types::value::check_value_size(parts.len() * size_of::<Datum>())?;
        match rest.strip_prefix('.') {
            Some(next) => rest = next.trim_ascii_start(),
            None if rest.is_empty() || !is_strict => return Ok(Datum::array(parts)),
            None => return Err(invalid()),
        }
    }
}

const KEYWORD_COLUMNS: &[(&str, Declared)] =
    &[("word", TEXT), ("catcode", CHAR), ("barelabel", BOOL), ("catdesc", TEXT), ("baredesc", TEXT)];

/// Lists the keywords of the parser. Each has a token that is named after it, and that the scanner classifies.
fn keywords(_: Args<'_>) -> Result<RowSet> {
    const TOKEN_NUMBER_MAX: i32 = 1000;
    let rows = (0..TOKEN_NUMBER_MAX).filter_map(|number| {
        let token = Token::try_from(number).ok()?;
        let word = token.as_str_name().trim_end_matches("_P").to_ascii_lowercase();
        let scanned = pg_query::scan(&word).ok()?.tokens.into_iter().find(|it| it.token == number)?;
        let (code, category) = match scanned.keyword_kind() {
            KeywordKind::NoKeyword => return None,
            KeywordKind::UnreservedKeyword => ("U", "unreserved"),
            KeywordKind::ColNameKeyword => ("C", "unreserved (cannot be function or type name)"),
            KeywordKind::TypeFuncNameKeyword => ("T", "reserved (can be function or type name)"),
            KeywordKind::ReservedKeyword => ("R", "reserved"),
        };
        // `ISNULL` and `NOTNULL` would be parsed as operators.
        let is_operator = matches!(token, Token::Isnull | Token::Notnull);
        let is_label = !is_operator && pg_query::parse(&format!("SELECT 1 {word}, 2"), 0).is_ok();
        let label = if is_label { "can be bare label" } else { "requires AS" };
        Some(Ok(record(KEYWORD_COLUMNS, [word.into(), code.into(), is_label.into(), category.into(), label.into()])))
    });
    Ok(Box::new(rows))
}

fn trigger_definition(args: Args<'_>) -> Result<Datum> {
    Ok(definitions::trigger(oid(&args[0])?, args.env).into())
}
