//! The functions that name an object, given its address as `pg_depend` has it: the OID of its catalog, its own OID, and
//! the number of a column or 0.

use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Oid, Relation, quote_identifier, split_qualified_name};
use flotilla_sql_types::value::{BaseType, Datum, FormatContext};

use super::super::declared::*;
use super::super::{Args, Function};
use super::definitions::{
    COLUMN_BITS, Constraint, FIRST_SYSTEM_VIEW, LANGUAGES, PG_CLASS, PG_CONSTRAINT, PG_DATABASE, PG_EXTENSION,
    PG_NAMESPACE, PG_TYPE, TABLESPACES,
};
use super::objects::record;
use super::{Columns, find_column, oid, role_name, stable};
use crate::context::Environment;

const IDENTITY_COLUMNS: Columns = columns! { type schema name identity: TEXT };
const NAME_COLUMNS: Columns = columns! { type: TEXT, object_names object_args: [TEXT] };
const ADDRESS_COLUMNS: Columns = columns! { classid objid: OID, objsubid: INT4 };

pub(in crate::functions) const FUNCTIONS: &[Function] = &[
    stable("pg_describe_object", &[OID, OID, INT4], TEXT, |args| Ok(find(args)?.map(|it| it.description).into())),
    stable("pg_identify_object", &[OID, OID, INT4], RECORD, identify).with_columns(IDENTITY_COLUMNS),
    stable("pg_identify_object_as_address", &[OID, OID, INT4], RECORD, names).with_columns(NAME_COLUMNS),
    stable("pg_get_object_address", &[TEXT, TEXT_ARRAY, TEXT_ARRAY], RECORD, address).with_columns(ADDRESS_COLUMNS),
];

struct Object {
    /// The word for its kind, such as `table column`.
    kind: String,
    schema: Option<String>,
    /// The name, if that and the schema identify the object.
    name: Option<String>,
    /// The qualified name.
    identity: String,
    /// How messages refer to it.
    description: String,
    /// The parts of `identity`, without quotes. That of a type is a single part.
    names: Vec<String>,
    /// The parameter types of a function or an operator, or the name of the constraint of a domain.
    arguments: Vec<String>,
}

impl Object {
    /// Describes an object that is in no schema.
    fn global(kind: &str, name: &str) -> Self {
        let (identity, description) = (quote_identifier(name).into_owned(), format!("{kind} {name}"));
        let (names, arguments) = (vec![name.to_owned()], Vec::new());
        Self {
            kind: kind.to_owned(),
            schema: None,
            name: Some(identity.clone()),
            identity,
            description,
            names,
            arguments,
        }
    }

    /// Describes an object that the `reg` type `alias` can name.
    fn by_alias(kind: &str, alias: BaseType, id: Oid, env: &Environment) -> Option<Self> {
        let shown = env.object_name(alias, id.0)?;
        // An array type has the OID after that of its element type.
        let user_type = || env.snapshot.user_type(id).or_else(|| env.snapshot.user_type(Oid(id.0.checked_sub(1)?)));
        let header = env.snapshot.relation(id).map(Relation::header).or_else(|| Some(&user_type()?.header));
        let schema = quote_identifier(env.schema_name(header.map_or(Oid::PG_CATALOG, |it| it.parent))?).into_owned();
        let name = shown.strip_prefix(&format!("{schema}.")).unwrap_or(&shown).to_owned();
        let (identity, description) = (format!("{schema}.{name}"), format!("{kind} {shown}"));
        let (names, arguments) = match (alias, name.strip_suffix(')').and_then(|name| name.split_once('('))) {
            (BaseType::Regtype, _) => (vec![identity.clone()], Vec::new()),
            (BaseType::Regprocedure | BaseType::Regoperator, Some((name, types))) => {
                let names = split_qualified_name(&format!("{schema}.{name}")).ok()?;
                (names, types.split_terminator(',').map(str::to_owned).collect())
            }
            _ => (split_qualified_name(&identity).ok()?, Vec::new()),
        };
        Some(Self {
            kind: kind.to_owned(),
            schema: Some(schema),
            name: Some(name),
            identity,
            description,
            names,
            arguments,
        })
    }

    /// Describes the part of this object that has the given `kind` and `name`, such as a constraint.
    fn part(self, kind: &str, word: &str, name: &str) -> Self {
        Self {
            kind: kind.to_owned(),
            name: None,
            identity: format!("{} on {}", quote_identifier(name), self.identity),
            description: format!("{word} {name} on {}", self.description),
            names: [&self.names[..], &[name.to_owned()]].concat(),
            ..self
        }
    }
}

fn identify(args: Args<'_>) -> Result<Datum> {
    let values = find(args)?.map(|it| [it.kind.into(), it.schema.into(), it.name.into(), it.identity.into()]);
    Ok(record(IDENTITY_COLUMNS, values.unwrap_or_default()))
}

/// Returns the parts of an object's identity in the form that `pg_get_object_address` takes.
fn names(args: Args<'_>) -> Result<Datum> {
    let Some(object) = find(args)? else { return Ok(record(NAME_COLUMNS, <[Datum; 3]>::default())) };
    let list = |texts: Vec<String>| Datum::array(texts.into_iter().map(Datum::from).collect());
    Ok(record(NAME_COLUMNS, [object.kind.into(), list(object.names), list(object.arguments)]))
}

/// Finds an object by the results of `pg_identify_object_as_address`.
fn address(args: Args<'_>) -> Result<Datum> {
    let (env, kind) = (args.env, args[0].as_str()?);
    let (names, arguments) = (texts(&args[1])?, texts(&args[2])?);
    let Some((last, outer)) = names.split_last() else {
        return Err(error!(INVALID_PARAMETER_VALUE, "name list length must be at least 1"));
    };
    let path = |names: &[&str]| names.iter().map(|name| quote_identifier(name)).collect::<Vec<_>>().join(".");
    let resolve = |alias: BaseType, name: &str| env.object_oid(alias, name).map(Oid);
    let (catalog, id, column) = match kind {
        "table" | "index" | "sequence" | "view" => (PG_CLASS, Some(resolve(BaseType::Regclass, &path(&names))?), 0),
        "table column" | "view column" => {
            let id = resolve(BaseType::Regclass, &path(outer))?;
            let column = find_column(id, &Datum::from(*last), env)?;
            (PG_CLASS, column.is_some().then_some(id), column.map_or(0, |(number, _)| number))
        }
        "table constraint" => {
            let table = env.snapshot.table(resolve(BaseType::Regclass, &path(outer))?);
            let found = table.and_then(|table| Constraint::all(table).find(|it| it.name() == *last));
            (PG_CONSTRAINT, found.map(|it| it.id()), 0)
        }
        "type" => (PG_TYPE, Some(resolve(BaseType::Regtype, last)?), 0),
        "schema" => (PG_NAMESPACE, Some(resolve(BaseType::Regnamespace, &path(&names))?), 0),
        "role" => (Oid(1260), Some(resolve(BaseType::Regrole, &path(&names))?), 0),
        "collation" => (Oid(3456), Some(resolve(BaseType::Regcollation, &path(&names))?), 0),
        "function" => {
            let signature = format!("{}({})", path(&names), arguments.join(","));
            (Oid(1255), Some(resolve(BaseType::Regprocedure, &signature)?), 0)
        }
        "database" => (PG_DATABASE, env.snapshot.lookup(Oid::NONE, last), 0),
        "extension" => (PG_EXTENSION, env.extension(last).map(|extension| extension.header.id), 0),
        _ => return Err(SqlError::unsupported(format_args!("the address of an object of the type \"{kind}\""))),
    };
    let id = id.ok_or_else(|| error!(UNDEFINED_OBJECT, "{kind} \"{last}\" does not exist"))?;
    Ok(record(ADDRESS_COLUMNS, [catalog.into(), id.into(), Datum::Int(column)]))
}

fn texts(array: &Datum) -> Result<Vec<&str>> {
    let elements = &array.as_array()?.elements;
    if elements.iter().any(Datum::is_null) {
        return Err(error!(INVALID_PARAMETER_VALUE, "name or argument lists may not contain nulls"));
    }
    elements.iter().map(Datum::as_str).collect()
}

fn find(args: Args<'_>) -> Result<Option<Object>> {
    let (env, id) = (args.env, args.env.snapshot.id_of_listed(args.env.database, oid(&args[1])?));
    let listed =
        |kind: &str, known: &[(u32, &str)]| Some(Object::global(kind, known.iter().find(|it| it.0 == id.0)?.1));
    let stored =
        |kind: &str| Some(Object::global(kind, &env.snapshot.get(id).filter(|it| it.kind() == kind)?.header().name));
    Ok(match oid(&args[0])? {
        PG_CLASS => relation(id, args[2].as_int()?, env),
        PG_NAMESPACE => env
            .object_name(BaseType::Regnamespace, id.0)
            .and(env.schema_name(id))
            .map(|it| Object::global("schema", it)),
        PG_DATABASE => stored("database"),
        PG_EXTENSION => {
            stored("extension").filter(|_| env.snapshot.database_of(id).is_none_or(|it| it.header.id == env.database))
        }
        PG_TYPE => Object::by_alias("type", BaseType::Regtype, id, env),
        PG_CONSTRAINT => constraint(id, env),
        Oid(1213) => listed("tablespace", &TABLESPACES),
        Oid(1255) => Object::by_alias("function", BaseType::Regprocedure, id, env),
        Oid(1260) => role_name(id.0, env).map(|name| Object::global("role", name)),
        Oid(2604) => default_value(id, env),
        Oid(2612) => listed("language", &LANGUAGES),
        Oid(2617) => Object::by_alias("operator", BaseType::Regoperator, id, env),
        Oid(2618) => relation(id, 0, env).filter(|it| it.kind == "view").map(|it| it.part("rule", "rule", "_RETURN")),
        Oid(3456) => Object::by_alias("collation", BaseType::Regcollation, id, env),
        _ => None,
    })
}

/// Describes a relation, or its column with the number `column` unless that is 0.
fn relation(id: Oid, column: i64, env: &Environment) -> Option<Object> {
    let kind = match env.relation(id) {
        Some(Relation::Index(..)) => "index",
        Some(Relation::Sequence(_)) => "sequence",
        Some(Relation::View(_)) => "view",
        None if id >= FIRST_SYSTEM_VIEW => "view",
        Some(Relation::Table(_)) | None => "table",
    };
    let whole = Object::by_alias(kind, BaseType::Regclass, id, env)?;
    if column == 0 {
        return Some(whole);
    }
    let (_, name) = find_column(id, &Datum::Int(column), env).ok()??;
    Some(Object {
        kind: format!("{kind} column"),
        identity: format!("{}.{}", whole.identity, quote_identifier(&name)),
        description: format!("column {name} of {}", whole.description),
        names: [&whole.names[..], &[name]].concat(),
        ..whole
    })
}

fn default_value(id: Oid, env: &Environment) -> Option<Object> {
    let column = relation(Oid(id.0 >> COLUMN_BITS), (id.0 % (1 << COLUMN_BITS)).into(), env)?;
    Some(Object {
        kind: "default value".to_owned(),
        name: None,
        identity: format!("for {}", column.identity),
        description: format!("default value for {}", column.description),
        ..column
    })
}

fn constraint(id: Oid, env: &Environment) -> Option<Object> {
    if let Some(table) = env.snapshot.table_of_part(id) {
        let name = Constraint::all(table).find(|constraint| constraint.id() == id)?.name();
        return Some(relation(table.header.id, 0, env)?.part("table constraint", "constraint", name));
    }
    let domain = env.snapshot.domain_of_constraint(id)?;
    let name = &domain.domain()?.checks.iter().find(|check| check.id == id)?.name;
    let mut part =
        Object::by_alias("type", BaseType::Regtype, domain.header.id, env)?.part("domain constraint", "", name);
    part.arguments.extend(part.names.pop());
    Some(Object { description: format!("constraint {name}"), ..part })
}
