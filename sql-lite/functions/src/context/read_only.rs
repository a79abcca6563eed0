//! The setting `flotilla.read_only`. Unlike others, its value for a database also applies to the open sessions.

use flotilla_sql_types::schema::{Defaults, DefaultsKind};
use flotilla_sql_types::value::parse_bool;

use super::{Environment, Source};

/// The name of the setting.
pub const READ_ONLY: &str = "flotilla.read_only";

impl Environment {
    /// Returns whether the setting is on for this statement.
    pub fn rejects_writes(&self) -> bool {
        let is_on = |(name, value): &(String, String)| name == READ_ONLY && parse_bool(value) == Some(true);
        let is_stored = Defaults::all(&self.snapshot).next().is_some()
            && Defaults::find(&self.snapshot, self.database, DefaultsKind::CommonSettings, "")
                .is_some_and(|row| row.settings.iter().any(is_on));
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
