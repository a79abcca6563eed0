//! The functions that build and take apart the access control lists and the lists of options in the catalogs.

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Acl, AclItem, AclKind, PUBLIC_ROLE, Privilege, Privileges, role_oid};
use flotilla_sql_types::value::{Datum, Field, Type};

use super::{oid, role_name, stable};
use crate::context::Environment;
use crate::functions::declared::*;
use crate::functions::{Args, Declared, Function, RowSet};

const ACLITEM: Declared = Declared::Exact(Type::ACLITEM);
const ACL: Declared = Declared::Exact(Type::ACLITEM.array());
const ITEM_COLUMNS: &[(&str, Declared)] =
    &[("grantor", OID), ("grantee", OID), ("privilege_type", TEXT), ("is_grantable", BOOL)];
const OPTION_COLUMNS: &[(&str, Declared)] = &[("option_name", TEXT), ("option_value", TEXT)];

pub(in crate::functions) const FUNCTIONS: &[Function] = &[
    stable("acldefault", &[Declared::Exact(Type::CHAR), OID], ACL, default_list),
    stable("makeaclitem", &[OID, OID, TEXT, BOOL], ACLITEM, make_item),
    Function::set("aclexplode", &[ACL], RECORD, explode).with_columns(ITEM_COLUMNS).stable(),
    Function::set("pg_options_to_table", &[TEXT_ARRAY], RECORD, options).with_columns(OPTION_COLUMNS).stable(),
];

fn record<const N: usize>(columns: &[(&str, Declared)], values: [Datum; N]) -> Datum {
    let fields = columns.iter().zip(values).filter_map(|(&(name, declared), value)| match declared {
        Declared::Exact(ty) => Some(Field { name: name.into(), ty, value }),
        _ => None,
    });
    Datum::Record(fields.collect())
}

/// Returns the name of a role in an item. As in PostgreSQL, one that does not exist is shown as its OID.
fn role(id: &Datum, env: &Environment) -> Result<String> {
    Ok(match oid(id)?.0 {
        0 => PUBLIC_ROLE.to_owned(),
        id => role_name(id, env).map_or_else(|| id.to_string(), str::to_owned),
    })
}

fn default_list(args: Args<'_>) -> Result<Datum> {
    let owner = role(&args[1], args.env)?;
    let kind = match args[0].as_str()? {
        "r" => AclKind::Table,
        "s" => AclKind::Sequence,
        "f" => AclKind::Function,
        "T" | "l" => AclKind::Type,
        "n" => AclKind::Schema,
        "d" => AclKind::Database,
        "c" => return Ok(Datum::array(Vec::new())),
        // Flotilla has no objects of the other kinds, and no privileges for some of them.
        code => {
            let letters = match code {
                "F" | "S" => "U",
                "L" => "rw",
                "t" => "C",
                "p" => "sA",
                _ => return Err(error!(INVALID_PARAMETER_VALUE, "unrecognized object type abbreviation: {code}")),
            };
            let item = AclItem::new(&owner, &owner, Privileges::NONE).to_string();
            return Ok(Datum::array(vec![item.replacen("=/", &format!("={letters}/"), 1).into()]));
        }
    };
    Ok(Acl::initial(kind, &owner).to_datum())
}

fn make_item(args: Args<'_>) -> Result<Datum> {
    let name = args[2].as_str()?;
    let unknown = || error!(INVALID_PARAMETER_VALUE, "unrecognized privilege type: \"{name}\"");
    let privileges = Privileges::of(&[Privilege::parse(name).ok_or_else(unknown)?]);
    let item = AclItem::new(&role(&args[0], args.env)?, &role(&args[1], args.env)?, privileges);
    let grantable = if args[3].is_true() { privileges } else { Privileges::NONE };
    Ok(AclItem { grantable, ..item }.to_string().into())
}

/// Returns the role at the start of the text of an item, and the rest. An empty name stands for `PUBLIC`.
fn take_role(text: &str) -> Option<(u32, &str)> {
    let (name, rest) = match text.strip_prefix('"') {
        Some(quoted) => quoted.split_once('"')?,
        None => text.split_at(text.find('=').unwrap_or(text.len())),
    };
    Some((if name.is_empty() { 0 } else { role_oid(name) }, rest))
}

/// Returns the rows of `aclexplode` for one item.
fn item_rows(text: &str) -> Option<Vec<Datum>> {
    let (grantee, rest) = take_role(text)?;
    let (letters, rest) = rest.strip_prefix('=')?.split_once('/')?;
    let grantor = take_role(rest)?.0;
    let row = |privilege: Privilege| {
        let is_grantable = letters.split_once(privilege.letter())?.1.starts_with('*');
        Some(record(ITEM_COLUMNS, [grantor.into(), grantee.into(), privilege.name().into(), is_grantable.into()]))
    };
    Some(Privileges::ALL.iter().filter_map(row).collect())
}

fn explode(args: Args<'_>) -> Result<RowSet> {
    let items = args[0].as_array()?.elements.clone();
    let rows_of = |item: Datum| -> Result<Vec<Datum>> {
        if item.is_null() {
            return Err(error!(NULL_VALUE_NOT_ALLOWED, "ACL arrays must not contain null values"));
        }
        let text = item.as_str()?;
        item_rows(text).ok_or_else(|| invalid_item(text))
    };
    Ok(Box::new(items.into_iter().flat_map(move |item| match rows_of(item) {
        Ok(rows) => rows.into_iter().map(Ok).collect(),
        Err(error) => vec![Err(error)],
    })))
}

fn invalid_item(text: &str) -> SqlError {
    error!(INVALID_TEXT_REPRESENTATION, "invalid input syntax for type aclitem: \"{text}\"")
}

fn options(args: Args<'_>) -> Result<RowSet> {
    let row = |option: Datum| {
        let text = option.as_str()?;
        let (name, value) = text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value)));
        Ok(record(OPTION_COLUMNS, [name.into(), value.into()]))
    };
    Ok(Box::new(args[0].as_array()?.elements.clone().into_iter().filter(|option| !option.is_null()).map(row)))
}
