//! The functions that name an object, given its address as `pg_depend` has it: the OID of its catalog, its own OID, and
//! the number of a column or 0.

use super::super::declared::*;
use super::super::{Args, Declared, Function};
use super::definitions::{
    self, COLUMN_BITS, Constraint, FIRST_SYSTEM_VIEW, LANGUAGES, PG_CLASS, PG_CONSTRAINT, PG_DATABASE, PG_EXTENSION,
    PG_NAMESPACE, PG_TYPE, TABLESPACES,
};
use super::objects::record;
use super::{oid, role_name, stable};
use crate::context::Environment;
use crate::error::Result;
use crate::schema::{Oid, Relation, quote_identifier};
use crate::value::{BaseType, Datum, FormatContext};

const IDENTITY_COLUMNS: &[(&str, Declared)] = &[("type", TEXT), ("schema", TEXT), ("name", TEXT), ("identity", TEXT)];

pub(in crate::functions) const FUNCTIONS: &[Function] = &[
    stable("pg_describe_object", &[OID, OID, INT4], TEXT, |args| Ok(find(args)?.map(|it| it.description).into())),
    stable("pg_identify_object", &[OID, OID, INT4], RECORD, identify).with_columns(IDENTITY_COLUMNS),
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
}

impl Object {
    /// Describes an object that is in no schema.
    fn global(kind: &str, name: &str) -> Self {
        let (identity, description) = (quote_identifier(name).into_owned(), format!("{kind} {name}"));
        Self { kind: kind.to_owned(), schema: None, name: Some(identity.clone()), identity, description }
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
        Some(Self { kind: kind.to_owned(), schema: Some(schema), name: Some(name), identity, description })
    }

    /// Describes the part of this object that has the given `kind` and `name`, such as a constraint.
    fn part(self, kind: &str, word: &str, name: &str) -> Self {
        Self {
            kind: kind.to_owned(),
            name: None,
            identity: format!("{} on {}", quote_identifier(name), self.identity),
            description: format!("{word} {name} on {}", self.description),
            ..self
        }
    }
}

fn identify(args: Args<'_>) -> Result<Datum> {
    let values = find(args)?.map(|it| [it.kind.into(), it.schema.into(), it.name.into(), it.identity.into()]);
    Ok(record(IDENTITY_COLUMNS, values.unwrap_or_default()))
}

fn find(args: Args<'_>) -> Result<Option<Object>> {
    let (env, id) = (args.env, oid(&args[1])?);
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
    let (_, name) =
        definitions::column_names(env.relation(id)?).into_iter().find(|(it, _)| i64::from(it.0) == column)?;
    Some(Object {
        kind: format!("{kind} column"),
        identity: format!("{}.{}", whole.identity, quote_identifier(name)),
        description: format!("column {name} of {}", whole.description),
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
    let part = Object::by_alias("type", BaseType::Regtype, domain.header.id, env)?.part("domain constraint", "", name);
    Some(Object { description: format!("constraint {name}"), ..part })
}
