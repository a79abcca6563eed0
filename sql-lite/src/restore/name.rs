//! Fully qualified names. A restore has no session, and so neither a current database nor a search path.

use std::fmt;

use flotilla_sql_types::error::{Result, error};
use flotilla_sql_types::schema::{DEFAULT_DATABASE, Oid, Snapshot, quote_identifier, split_qualified_name};

/// The name of a table, with its database and schema.
pub(super) struct FullName {
    pub(super) database: String,
    pub(super) schema: String,
    pub(super) table: String,
}

/// Returns the unquoted parts of a name, or `None` if it is malformed.
fn split(text: &str) -> Option<Vec<String>> {
    split_qualified_name(text).ok().filter(|parts| parts.iter().all(|part| !part.is_empty() && !part.contains('\0')))
}

pub(super) fn parse_database(text: &str) -> Result<String> {
    let name = split(text).filter(|parts| parts.len() == 1).and_then(|mut parts| parts.pop());
    name.ok_or_else(|| error!(INVALID_NAME, "invalid database name '{text}': quote it as in SQL"))
}

impl FullName {
    /// Parses `[[database.]schema.]table`. Omitted parts are those of `defaults`, or else `flotilla.public`.
    pub(super) fn parse(text: &str, defaults: Option<&Self>) -> Result<Self> {
        let invalid = || error!(INVALID_NAME, "invalid table name '{text}': use the form [[database.]schema.]table");
        let mut parts = split(text).ok_or_else(invalid)?;
        let table = parts.pop().ok_or_else(invalid)?;
        let schema = parts.pop().unwrap_or_else(|| defaults.map_or("public", |name| &name.schema).to_owned());
        let database =
            parts.pop().unwrap_or_else(|| defaults.map_or(DEFAULT_DATABASE, |name| &name.database).to_owned());
        Ok(Self { database, schema, table })
    }

    /// Returns the id of the relation that has this name.
    pub(super) fn find(&self, snapshot: &Snapshot) -> Option<Oid> {
        self.parts().into_iter().try_fold(Oid::NONE, |parent, name| snapshot.lookup(parent, name))
    }

    fn parts(&self) -> [&str; 3] {
        [&self.database, &self.schema, &self.table]
    }
}

impl fmt::Display for FullName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.parts().map(quote_identifier).join("."))
    }
}
