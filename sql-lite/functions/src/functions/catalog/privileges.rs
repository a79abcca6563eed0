//! The functions that check whether a role has a privilege (PostgreSQL manual, section 9.26).

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{
    AclKind, ColumnId, Descriptor, Header, Oid, PUBLIC_ROLE, Privilege, Privileges, Relation, split_qualified_name,
};
use flotilla_sql_types::value::{BaseType, Datum, FormatContext};
use flotilla_system::auth::{ADMIN, READ_ALL_DATA};

use super::super::declared::*;
use super::super::{Args, Function};
use super::definitions::{LANGUAGES, TABLESPACES};
use super::{find_column, oid, role_name, stable};
use crate::context::Environment;

/// The catalogs that need `pg_read_all_data`: `pg_authid`, `pg_statistic` and `pg_shadow`. PostgreSQL restricts some
/// more, which are empty here.
const RESTRICTED_CATALOGS: [Oid; 3] = [Oid(1260), Oid(2619), Oid(12_005)];

/// Declares each function with and without a role. `objects` lists the forms of the parameters that name the object.
macro_rules! overloads {
    ($($name:literal $([$($object:ident),+])+ = $body:expr,)*) => {
        &[$($(
            stable($name, &[$($object,)+ TEXT], BOOL, $body),
            stable($name, &[NAME, $($object,)+ TEXT], BOOL, $body),
            stable($name, &[OID, $($object,)+ TEXT], BOOL, $body),
        )+)*]
    };
}

pub(in crate::functions) const FUNCTIONS: &[Function] = overloads! {
    "has_table_privilege" [TEXT] [OID] = |args| on_object(args, AclKind::Table, relation),
    "has_sequence_privilege" [TEXT] [OID] = |args| on_object(args, AclKind::Sequence, sequence),
    "has_schema_privilege" [TEXT] [OID] = |args| on_object(args, AclKind::Schema, schema),
    "has_database_privilege" [TEXT] [OID] = |args| on_object(args, AclKind::Database, database),
    "has_type_privilege" [TEXT] [OID] = |args| on_object(args, AclKind::Type, user_type),
    "has_function_privilege" [TEXT] [OID] = |args| on_object(args, AclKind::Function, function),
    "has_any_column_privilege" [TEXT] [OID] = |args| on_column(args, 1),
    "has_column_privilege" [TEXT, TEXT] [TEXT, INT2] [OID, TEXT] [OID, INT2] = |args| on_column(args, 2),
    "has_language_privilege" [TEXT] [OID] = |args| on_listed(args, "language", &LANGUAGES, "usage"),
    "has_tablespace_privilege" [TEXT] [OID] = |args| on_listed(args, "tablespace", &TABLESPACES, "create"),
    "has_foreign_data_wrapper_privilege" [TEXT] [OID] = |args| on_listed(args, "foreign-data wrapper", &[], "usage"),
    "has_server_privilege" [TEXT] [OID] = |args| on_listed(args, "server", &[], "usage"),
    "has_parameter_privilege" [TEXT] = on_parameter,
    "pg_has_role" [NAME] [OID] = has_role,
};

/// Returns whether `user` may read the virtual table `id`.
pub fn may_read_catalog(user: &str, id: Oid, env: &Environment) -> bool {
    !RESTRICTED_CATALOGS.contains(&id) || env.is_member(user, READ_ALL_DATA)
}

/// Finds an object by name, or checks that an OID exists.
type Lookup = fn(&Datum, &Environment) -> Result<Option<Oid>>;

fn by_alias(kind: BaseType, object: &Datum, env: &Environment) -> Result<Option<Oid>> {
    let id = if let Datum::Text(name) = object { Oid(env.object_oid(kind, name)?) } else { oid(object)? };
    Ok(env.object_name(kind, id.0).map(|_| id))
}

fn relation(object: &Datum, env: &Environment) -> Result<Option<Oid>> {
    by_alias(BaseType::Regclass, object, env)
}

fn function(object: &Datum, env: &Environment) -> Result<Option<Oid>> {
    by_alias(BaseType::Regprocedure, object, env)
}

fn sequence(object: &Datum, env: &Environment) -> Result<Option<Oid>> {
    let Some(id) = relation(object, env)? else { return Ok(None) };
    if matches!(env.relation(id), Some(Relation::Sequence(_))) {
        return Ok(Some(id));
    }
    Err(error!(WRONG_OBJECT_TYPE, "\"{}\" is not a sequence", relation_name(id, env)?))
}

/// Returns the name of a relation without quotes and without its schema.
fn relation_name(id: Oid, env: &Environment) -> Result<String> {
    Ok(split_qualified_name(&env.object_name(BaseType::Regclass, id.0).unwrap_or_default())?.pop().unwrap_or_default())
}

/// Returns the enum or domain whose privileges apply to a type, or `Oid::NONE` if everybody may use the type.
fn user_type(object: &Datum, env: &Environment) -> Result<Option<Oid>> {
    let element =
        |id: Oid| [id, Oid(id.0.wrapping_sub(1))].into_iter().find(|id| env.snapshot.user_type(*id).is_some());
    Ok(by_alias(BaseType::Regtype, object, env)?.map(|id| element(id).unwrap_or(Oid::NONE)))
}

fn schema(object: &Datum, env: &Environment) -> Result<Option<Oid>> {
    let Datum::Text(name) = object else {
        return Ok(by_alias(BaseType::Regnamespace, object, env)?.map(|id| env.snapshot.id_of_listed(env.database, id)));
    };
    env.schema_id(name).map(Some).ok_or_else(|| error!(INVALID_SCHEMA_NAME, "schema \"{name}\" does not exist"))
}

fn database(object: &Datum, env: &Environment) -> Result<Option<Oid>> {
    let exists = |id: &Oid| matches!(env.snapshot.get(*id), Some(Descriptor::Database(_)));
    let Datum::Text(name) = object else { return Ok(Some(oid(object)?).filter(exists)) };
    let id = env.snapshot.lookup(Oid::NONE, name);
    id.map(Some).ok_or_else(|| error!(INVALID_CATALOG_NAME, "database \"{name}\" does not exist"))
}

/// Returns the name of a role. An unknown OID has the privileges of everyone.
fn role<'a>(role: &'a Datum, env: &'a Environment) -> Result<&'a str> {
    match role {
        Datum::Text(name) if &**name == PUBLIC_ROLE => Ok(name),
        Datum::Text(name) if role_name(flotilla_sql_types::schema::role_oid(name), env).is_some() => Ok(name),
        Datum::Text(name) => Err(error!(UNDEFINED_OBJECT, "role \"{name}\" does not exist")),
        id => Ok(role_name(oid(id)?.0, env).unwrap_or(PUBLIC_ROLE)),
    }
}

/// The arguments of a call.
struct Question<'a, P> {
    user: &'a str,
    object: &'a [Datum],
    /// The privileges of which any one suffices, each with whether the user must be able to grant it.
    privileges: Vec<(P, bool)>,
}

impl<'a, P> Question<'a, P> {
    /// The object takes `object_values` arguments. `parse` gets the name of a privilege in lower case.
    fn new(args: Args<'a>, object_values: usize, parse: impl Fn(&str) -> Option<P>) -> Result<Self> {
        let (user, rest) = match args.values {
            [user, rest @ ..] if rest.len() > object_values => (role(user, args.env)?, rest),
            rest => (&*args.env.user, rest),
        };
        let privileges = rest[object_values].as_str()?.split(',').map(str::trim).map(|text| {
            let lower = text.to_ascii_lowercase();
            let passed_on =
                lower.strip_suffix(" with grant option").or_else(|| lower.strip_suffix(" with admin option"));
            let unknown = || error!(INVALID_PARAMETER_VALUE, "unrecognized privilege type: \"{text}\"");
            Ok((parse(passed_on.unwrap_or(&lower)).ok_or_else(unknown)?, passed_on.is_some()))
        });
        Ok(Self { user, object: &rest[..object_values], privileges: privileges.collect::<Result<_>>()? })
    }
}

fn among(known: Privileges) -> impl Fn(&str) -> Option<Privilege> {
    move |name| Privilege::parse(name).filter(|privilege| known.contains(*privilege))
}

/// Returns the header with the privileges on an object, or `None` for a built-in one.
fn header_of(id: Oid, env: &Environment) -> Option<&Header> {
    env.snapshot.get(id).map(Descriptor::header).or_else(|| Some(env.snapshot.relation(id)?.header()))
}

fn holds(user: &str, id: Oid, (privilege, grants): (Privilege, bool), env: &Environment) -> bool {
    match header_of(id, env) {
        Some(header) if grants => env.has_grant_option(user, header, privilege),
        Some(header) => env.has_privilege(user, header, privilege),
        // Everyone may use the built-in objects, and nobody may change them.
        None => {
            matches!(privilege, Privilege::Select | Privilege::Usage | Privilege::Execute)
                && may_read_catalog(user, id, env)
                && (!grants || env.is_member(user, ADMIN))
        }
    }
}

fn on_object(args: Args<'_>, kind: AclKind, lookup: Lookup) -> Result<Datum> {
    let Question { user, object, privileges } = Question::new(args, 1, among(kind.all()))?;
    let id = lookup(&object[0], args.env)?;
    Ok(id.map(|id| privileges.into_iter().any(|wanted| holds(user, id, wanted, args.env))).into())
}

/// Checks one column of a relation if the object takes two arguments, and otherwise whether any column qualifies.
fn on_column(args: Args<'_>, object_values: usize) -> Result<Datum> {
    let env = args.env;
    let Question { user, object, privileges } = Question::new(args, object_values, among(Privileges::of_columns()))?;
    let Some(id) = relation(&object[0], env)? else { return Ok(Datum::Null) };
    let column = match object.get(1) {
        None => None,
        Some(column) => match (find_column(id, column, env)?, column) {
            // The system columns have only the privileges of their relation.
            (Some((number, _)), _) => Some(ColumnId(u16::try_from(number).unwrap_or(0))),
            (None, Datum::Text(name)) => {
                let relation = relation_name(id, env)?;
                return Err(error!(UNDEFINED_COLUMN, "column \"{name}\" of relation \"{relation}\" does not exist"));
            }
            (None, _) => return Ok(Datum::Null),
        },
    };
    let on_columns = |(privilege, grants): (Privilege, bool)| {
        let lists = header_of(id, env).into_iter().flat_map(|header| &header.grants.columns);
        let mut items = lists.filter(|(it, _)| column.is_none_or(|id| id == **it)).flat_map(|(_, acl)| acl.items());
        items.any(|item| {
            if grants { item.grantable } else { item.privileges }.contains(privilege)
                && env.is_member(user, &item.grantee)
        })
    };
    Ok(privileges.into_iter().any(|wanted| holds(user, id, wanted, env) || on_columns(wanted)).into())
}

/// Checks an object of a `kind` that cannot be created, of which `known` lists all. Everybody may use a language.
fn on_listed(args: Args<'_>, kind: &str, known: &[(u32, &str)], privilege: &str) -> Result<Datum> {
    let Question { user, object, privileges } = Question::new(args, 1, |name| (name == privilege).then_some(()))?;
    let found = known.iter().find(|(id, name)| [Datum::from(*id), Datum::from(*name)].contains(&object[0]));
    if let (None, Datum::Text(name)) = (found, &object[0]) {
        return Err(missing(kind, name));
    }
    let is_open = privilege == "usage" && privileges.iter().any(|((), grants)| !grants);
    Ok(found.map(|_| is_open || args.env.is_member(user, ADMIN)).into())
}

fn missing(kind: &str, name: &str) -> SqlError {
    error!(UNDEFINED_OBJECT, "{kind} \"{name}\" does not exist")
}

/// Privileges on settings cannot be granted, so only administrators have them.
fn on_parameter(args: Args<'_>) -> Result<Datum> {
    let question = Question::new(args, 1, |name| matches!(name, "set" | "alter system").then_some(()))?;
    Ok(args.env.is_member(question.user, ADMIN).into())
}

fn has_role(args: Args<'_>) -> Result<Datum> {
    let parse = |name: &str| matches!(name, "member" | "usage").then(|| name == "usage");
    let (env, Question { user, object, privileges }) = (args.env, Question::new(args, 1, parse)?);
    let role = role(&object[0], env)?;
    if let (PUBLIC_ROLE, Datum::Text(name)) = (role, &object[0]) {
        return Err(missing("role", name));
    }
    let holds = |(inherits, grants): (bool, bool)| {
        if grants || role == PUBLIC_ROLE {
            return env.roles.administers(user, role);
        }
        env.is_member(user, role) || (!inherits && env.roles.may_assume(user, role))
    };
    Ok(privileges.into_iter().any(holds).into())
}
