//! The extensions that `CREATE EXTENSION` accepts (docs/reference/sql-extensions.md).
//!
//! Their functions are built in like all others. The binder finds them only in a database in which their extension is
//! installed, and only in its schema.

pub(super) mod pg_stat_statements;
pub(super) mod pgcrypto;
pub(super) mod uuid_ossp;

use std::sync::Arc;

use flotilla_sql_types::schema::{Extension, quote_identifier};

use super::Function;
use crate::context::Environment;

/// The extension that every PostgreSQL database has. Flotilla has no procedural language, and does not install it.
pub const PLPGSQL: &str = "plpgsql";
/// The extension that has the view of the same name.
pub const PG_STAT_STATEMENTS: &str = "pg_stat_statements";

/// A row of `pg_available_extensions`, with PostgreSQL 15's values.
pub struct AvailableExtension {
    pub name: &'static str,
    pub version: &'static str,
    /// Whether a user with the privilege `CREATE` on the database may install it, and not only an administrator.
    pub is_trusted: bool,
    pub comment: &'static str,
}

pub const AVAILABLE_EXTENSIONS: &[AvailableExtension] = &[
    AvailableExtension {
        name: PG_STAT_STATEMENTS,
        version: "1.10",
        is_trusted: false,
        comment: "track planning and execution statistics of all SQL statements executed",
    },
    AvailableExtension { name: pgcrypto::NAME, version: "1.3", is_trusted: true, comment: "cryptographic functions" },
    AvailableExtension {
        name: uuid_ossp::NAME,
        version: "1.1",
        is_trusted: true,
        comment: "generate universally unique identifiers (UUIDs)",
    },
];

impl AvailableExtension {
    pub fn named(name: &str) -> Option<&'static Self> {
        AVAILABLE_EXTENSIONS.iter().find(|extension| extension.name == name)
    }
}

impl Environment {
    /// Returns the extension that has `function`, if it belongs to one and that is installed.
    pub fn extension_of(&self, function: &Function) -> Option<&Arc<Extension>> {
        self.extension(function.extension?)
    }

    /// Returns the name of `function`, with its schema if it would not be found without.
    pub fn function_name(&self, function: &Function) -> String {
        let name = quote_identifier(function.name);
        let is_hidden = || super::all().any(|other| other.name == function.name && other.extension.is_none());
        match self.extension_of(function).filter(|extension| !self.is_in_search_path(extension) || is_hidden()) {
            Some(it) => format!("{}.{name}", quote_identifier(self.snapshot.schema_of_extension(it.header.id))),
            None => name.into_owned(),
        }
    }
}
