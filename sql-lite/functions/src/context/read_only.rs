//! The setting `flotilla.read_only`. Unlike others, its value for a database also applies to the open sessions.

use flotilla_sql_types::schema::{Defaults, DefaultsKind, Oid, Snapshot};
use flotilla_sql_types::value::parse_bool;

use super::{Environment, Source};

/// The name of the setting.
pub const READ_ONLY: &str = "flotilla.read_only";

/// Returns whether the setting is on for `database`.
pub fn is_read_only(snapshot: &Snapshot, database: Oid) -> bool {
    let is_on = |(name, value): &(String, String)| name == READ_ONLY && parse_bool(value) == Some(true);
    Defaults::all(snapshot).next().is_some()
        && Defaults::find(snapshot, database, DefaultsKind::CommonSettings, "")
            .is_some_and(|row| row.settings.iter().any(is_on))
}

impl Environment {
    /// Returns whether the setting is on for this statement.
    pub fn rejects_writes(&self) -> bool {
        // A cursor can call a function long after its statement.
        let is_stored = is_read_only(self.later.as_ref().map_or(&self.snapshot, |it| &it.snapshot), self.database);
        if is_stored == self.settings.rejects_writes {
            return is_stored;
        }
        match self.settings.source(READ_ONLY) {
            Source::Client | Source::Session => self.settings.rejects_writes,
            Source::Database => is_stored,
            _ => true,
        }
    }
}
