//! Finds enums, domains and their array types by their names and OIDs.

use std::sync::Arc;

use flotilla_sql_functions::context::Environment;
use flotilla_sql_functions::functions::BuiltInType;
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{DeclaredType, Oid, Privilege, UserType};
use flotilla_sql_types::value::{NAME_BYTES_MAX, truncate};

use super::types::TypeEntry;

/// An enum or a domain of the current database, or its array type.
#[derive(Clone, Copy)]
pub struct NamedType<'a> {
    pub descriptor: &'a Arc<UserType>,
    pub is_array: bool,
}

impl<'a> NamedType<'a> {
    pub fn by_oid(oid: u32, env: &'a Environment) -> Option<Self> {
        let find = |id: u32, is_array| Some(Self { descriptor: env.snapshot.user_type(Oid(id))?, is_array });
        let found = (oid >= Oid::FIRST_USER.0).then(|| find(oid, false).or_else(|| find(oid - 1, true)))??;
        (env.snapshot.get(found.descriptor.header.parent)?.header().parent == env.database).then_some(found)
    }

    /// Returns the type whose name in `pg_type` is `name`.
    pub(crate) fn in_schema(schema: Oid, name: &str, env: &'a Environment) -> Option<Self> {
        if let Some(descriptor) = env.snapshot.lookup_type(schema, name) {
            return Some(Self { descriptor, is_array: false });
        }
        let underscores = name.len() - name.trim_start_matches('_').len();
        let elements = (1..=underscores).filter_map(|count| env.snapshot.lookup_type(schema, &name[count..]));
        elements.map(|descriptor| Self { descriptor, is_array: true }).find(|array| array.catalog_name(env) == name)
    }

    /// Resolves a name through the search path. Returns `None` if it means a built-in type, or none.
    pub fn by_name(parts: &[&str], env: &'a Environment) -> Result<Option<Self>> {
        let (schema, name) = match *parts {
            [name] => return Ok(Self::on_search_path(name, env)),
            ["pg_catalog", name] => return Ok(name.parse().ok().and_then(|oid| Self::by_oid(oid, env))),
            [schema, name] => (schema, name),
            [database, schema, name] if database == env.database_name() => (schema, name),
            [_, _, _] => return Err(SqlError::unsupported("a reference to another database")),
            _ => {
                let name = parts.join(".");
                return Err(error!(SYNTAX_ERROR, "improper qualified name (too many dotted names): {name}"));
            }
        };
        let id = env.schema_id(schema);
        let id = id.ok_or_else(|| error!(INVALID_SCHEMA_NAME, "schema \"{schema}\" does not exist"))?;
        if let Some(descriptor) = env.snapshot.get(id) {
            env.check_privilege(&env.user, descriptor, Privilege::Usage)?;
        }
        Ok(Self::in_schema(id, name, env))
    }

    fn on_search_path(name: &str, env: &'a Environment) -> Option<Self> {
        let is_built_in = BuiltInType::by_name(name).is_some();
        if is_built_in && !env.settings.search_path.iter().any(|schema| schema == "pg_catalog") {
            return None;
        }
        let mut schemas = env.search_path().into_iter().take_while(|schema| !is_built_in || *schema != Oid::PG_CATALOG);
        schemas.find_map(|schema| Self::in_schema(schema, name, env))
    }

    pub(crate) fn oid(self) -> u32 {
        self.descriptor.header.id.0 + u32::from(self.is_array)
    }

    /// Returns the type of a column that is declared with this one.
    pub fn declared(self) -> Result<DeclaredType> {
        match self.descriptor.declared() {
            declared if !self.is_array => Ok(declared),
            declared if declared.ty.element().is_some() => Err(SqlError::unsupported("an array of arrays")),
            declared => Ok(declared.array()),
        }
    }

    /// Returns the name in `pg_type`. That of an array type begins with as many underscores as make it unique.
    pub(crate) fn catalog_name(self, env: &Environment) -> String {
        let header = &self.descriptor.header;
        if !self.is_array {
            return header.name.clone();
        }
        let exists = |name: &str| env.snapshot.lookup_type(header.parent, name).is_some();
        let name = |count| truncate(&format!("{}{}", "_".repeat(count), header.name), NAME_BYTES_MAX).to_owned();
        // The name with one underscore less may be that of another type, whose array type has this one.
        let count =
            (1..NAME_BYTES_MAX).find(|count| !exists(&name(*count)) && (*count == 1 || !exists(&name(count - 1))));
        name(count.unwrap_or(1))
    }

    /// Returns the output of `regtype`: the quoted name, with its schema where necessary.
    pub fn sql_name(self, env: &Environment) -> String {
        TypeEntry::User(self).sql_name(env)
    }
}

/// Returns a name that means the enum or domain `id` whatever the search path and the privileges are.
pub(crate) fn type_name_by_oid(id: Oid) -> String {
    format!("pg_catalog.\"{id}\"")
}
