//! The functions that check whether a role has a privilege (PostgreSQL manual, section 9.26).

use flotilla_system::auth::ADMIN;

use super::super::declared::*;
use super::super::{Args, Function};
use super::{oid, role_name};
use crate::context::Environment;
use crate::error::{Result, error};
use crate::schema::{Descriptor, Oid, PUBLIC_ROLE, Privilege};
use crate::value::{BaseType, Datum, FormatContext};

/// Declares each function with and without a role, and with the role and the object given by name or by OID.
macro_rules! overloads {
    ($($name:literal($object:ident) = $body:expr,)*) => {
        &[$(
            Function::scalar($name, &[$object, TEXT], BOOL, $body).stable(),
            Function::scalar($name, &[OID, TEXT], BOOL, $body).stable(),
            Function::scalar($name, &[NAME, $object, TEXT], BOOL, $body).stable(),
            Function::scalar($name, &[NAME, OID, TEXT], BOOL, $body).stable(),
            Function::scalar($name, &[OID, $object, TEXT], BOOL, $body).stable(),
            Function::scalar($name, &[OID, OID, TEXT], BOOL, $body).stable(),
        )*]
    };
}

pub(in crate::functions) const FUNCTIONS: &[Function] = overloads! {
    "has_table_privilege"(TEXT) = |args| has_privilege(args, TABLE, relation),
    "has_any_column_privilege"(TEXT) = |args| has_privilege(args, TABLE, relation),
    "has_sequence_privilege"(TEXT) = |args| has_privilege(args, SEQUENCE, relation),
    "has_schema_privilege"(TEXT) = |args| has_privilege(args, SCHEMA, schema),
    "has_database_privilege"(TEXT) = |args| has_privilege(args, DATABASE, database),
    "pg_has_role"(NAME) = has_role,
};

/// The privileges of a kind of object, by name. `None` is one that cannot be granted, so only the owner has it.
type Privileges = &'static [(&'static str, Option<Privilege>)];

const TABLE: Privileges = &[
    ("select", Some(Privilege::Select)),
    ("insert", Some(Privilege::Insert)),
    ("update", Some(Privilege::Update)),
    ("delete", Some(Privilege::Delete)),
    ("truncate", Some(Privilege::Truncate)),
    ("references", Some(Privilege::References)),
    ("trigger", None),
];
const SEQUENCE: Privileges =
    &[("select", Some(Privilege::Select)), ("update", Some(Privilege::Update)), ("usage", Some(Privilege::Usage))];
const SCHEMA: Privileges = &[("create", Some(Privilege::Create)), ("usage", Some(Privilege::Usage))];
const DATABASE: Privileges =
    &[("create", Some(Privilege::Create)), ("connect", Some(Privilege::Connect)), ("temp", None), ("temporary", None)];
const ROLE: Privileges = &[("member", Some(Privilege::Usage)), ("usage", Some(Privilege::Usage))];

/// Finds an object by name, or checks that an OID exists.
type Lookup = fn(&Datum, &Environment) -> Result<Option<Oid>>;

fn relation(object: &Datum, env: &Environment) -> Result<Option<Oid>> {
    let id = super::relation_oid(object, env)?;
    Ok(env.object_name(BaseType::Regclass, id.0).map(|_| id))
}

fn schema(object: &Datum, env: &Environment) -> Result<Option<Oid>> {
    let Datum::Text(name) = object else { return Ok(Some(oid(object)?).filter(|id| env.schema_name(*id).is_some())) };
    env.schema_id(name).map(Some).ok_or_else(|| error!(INVALID_SCHEMA_NAME, "schema \"{name}\" does not exist"))
}

fn database(object: &Datum, env: &Environment) -> Result<Option<Oid>> {
    let Datum::Text(name) = object else { return Ok(Some(oid(object)?).filter(|id| env.snapshot.get(*id).is_some())) };
    let id = env.snapshot.lookup(Oid::NONE, name);
    id.map(Some).ok_or_else(|| error!(INVALID_CATALOG_NAME, "database \"{name}\" does not exist"))
}

/// Returns the name of a role. An unknown OID has the privileges of everyone.
fn role<'a>(role: &'a Datum, env: &'a Environment) -> Result<&'a str> {
    match role {
        Datum::Text(name) if &**name == PUBLIC_ROLE || env.roles.roles().contains_key(&**name) => Ok(name),
        Datum::Text(name) => Err(error!(UNDEFINED_OBJECT, "role \"{name}\" does not exist")),
        id => Ok(role_name(oid(id)?.0, env).unwrap_or(PUBLIC_ROLE)),
    }
}

/// Returns the role, the object, and the privileges of which any one suffices.
fn question(args: Args<'_>, known: Privileges) -> Result<(&str, &Datum, Vec<Option<Privilege>>)> {
    let (user, rest) = match args.values {
        [user, rest @ ..] if rest.len() == 2 => (role(user, args.env)?, rest),
        rest => (&*args.env.user, rest),
    };
    let privileges = rest[1].as_str()?.split(',').map(str::trim).map(|text| {
        let lower = text.to_ascii_lowercase();
        let delegated = lower.strip_suffix(" with grant option").or_else(|| lower.strip_suffix(" with admin option"));
        match known.iter().find(|(name, _)| *name == delegated.unwrap_or(&lower)) {
            Some((_, privilege)) => Ok(privilege.filter(|_| delegated.is_none())),
            None => Err(error!(INVALID_PARAMETER_VALUE, "unrecognized privilege type: \"{text}\"")),
        }
    });
    Ok((user, &rest[0], privileges.collect::<Result<_>>()?))
}

fn has_privilege(args: Args<'_>, known: Privileges, lookup: Lookup) -> Result<Datum> {
    let (env, (user, object, privileges)) = (args.env, question(args, known)?);
    let Some(id) = lookup(object, env)? else { return Ok(Datum::Null) };
    let header = env.snapshot.get(id).map(Descriptor::header).or_else(|| Some(env.snapshot.relation(id)?.header()));
    let holds = |privilege| match (header, privilege) {
        (Some(header), Some(privilege)) => env.has_privilege(user, header, privilege),
        (Some(header), None) => env.is_member(user, &header.owner),
        // Everyone may read the built-in objects, and nobody may change them.
        (None, privilege) => matches!(privilege, Some(Privilege::Select | Privilege::Usage)),
    };
    Ok(privileges.into_iter().any(holds).into())
}

fn has_role(args: Args<'_>) -> Result<Datum> {
    let (user, object, privileges) = question(args, ROLE)?;
    let role = Some(role(object, args.env)?).filter(|role| *role != PUBLIC_ROLE);
    let required = role.filter(|_| privileges.iter().any(Option::is_some)).unwrap_or(ADMIN);
    Ok(args.env.is_member(user, required).into())
}
