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

impl FullName {
    /// Parses `[[database.]schema.]table`. Omitted parts are those of `defaults`, or else `flotilla.public`.
    pub(super) fn parse(text: &str, defaults: Option<&Self>) -> Result<Self> {
        let invalid = || error!(INVALID_NAME, "invalid table name '{text}': use the form [[database.]schema.]table");
        let parts = split_qualified_name(text).ok();
        let is_valid = |part: &String| !part.is_empty() && !part.contains('\0');
        let mut parts = parts.filter(|parts| parts.iter().all(is_valid)).ok_or_else(invalid)?;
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
