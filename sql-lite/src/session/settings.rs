//! How a session's settings change over time: `SET`, `SET LOCAL`, `RESET`, and the values at its start.

use std::sync::Arc;

use flotilla_sql_functions::context::{MemoryBudget, Settings, Source, TransactionModes};
pub(super) use flotilla_sql_functions::context::{constant_text, value_text};
use flotilla_sql_types::error::{Result, SqlError, error};
use flotilla_sql_types::schema::{Defaults, DefaultsKind, Oid, Snapshot};
use flotilla_sql_types::value::{Datum, parse_bool};
use flotilla_system::auth;

use super::ConnectOptions;

/// The settings of a session at one point. Cloning is cheap, so a rollback simply restores an earlier clone.
#[derive(Clone)]
pub(super) struct SessionSettings {
    /// The values that `RESET` restores.
    initial: Arc<Settings>,
    /// The values after the transaction commits.
    lasting: Arc<Settings>,
    /// The values in effect, including those of `SET LOCAL`.
    current: Arc<Settings>,
}

impl SessionSettings {
    /// Returns the settings of a new session in `database`, and the errors of the stored values that were skipped. A
    /// stored value can become invalid, and must not keep users from connecting and correcting it.
    pub(super) fn new(
        options: &ConnectOptions,
        database: Oid,
        snapshot: &Snapshot,
        roles: &auth::Catalog,
    ) -> Result<(Self, Vec<SqlError>)> {
        let (user, mut skipped) = (&options.user, Vec::new());
        let mut settings = Settings::for_user(user);
        snapshot.database_of(database).into_iter().for_each(|database| settings.set_locale(&database.locale));
        for (name, value) in &options.server_settings {
            settings.set(name, value, Source::Server, roles)?;
        }
        let own = DefaultsKind::RoleSettings(roles.roles().get(user).map(|role| role.origin).unwrap_or_default());
        for (source, scope, kind) in [
            (Source::Global, Oid::NONE, DefaultsKind::CommonSettings),
            (Source::Database, database, DefaultsKind::CommonSettings),
            (Source::User, Oid::NONE, own),
            (Source::DatabaseUser, database, own),
        ] {
            let stored = Defaults::find(snapshot, scope, kind, user).filter(|stored| stored.kind == kind);
            for (name, value) in stored.into_iter().flat_map(|stored| &stored.settings) {
                skipped.extend(settings.set(name, value, source, roles).err());
            }
        }
        for (name, value) in startup_settings(&options.settings)? {
            Settings::check_privilege(&name, Source::Client, || roles.is_admin(user))?;
            settings.set(&name, &value, Source::Client, roles)?;
        }
        settings.follow_roles(roles);
        let initial = Arc::new(settings);
        Ok((Self { lasting: Arc::clone(&initial), current: Arc::clone(&initial), initial }, skipped))
    }

    pub(super) const fn current(&self) -> &Arc<Settings> {
        &self.current
    }

    /// Sets a value, or resets it for `None`. `is_started` says that the transaction has run a query or has a
    /// savepoint, after which it can only become read-only. The value is charged to `budget` for as long as it is in
    /// effect, or a savepoint, cursor or plan keeps it.
    pub(super) fn set(
        &mut self,
        name: &str,
        value: Option<&str>,
        is_local: bool,
        is_started: bool,
        budget: &MemoryBudget,
        roles: &auth::Catalog,
    ) -> Result<()> {
        Settings::check_privilege(name, Source::Session, || self.current.identity.is_admin(roles))?;
        let source = if value.is_some() { Source::Session } else { self.initial.source(name) };
        let resets_user = value.is_none() && name.eq_ignore_ascii_case("session_authorization");
        let value = value.map_or_else(|| self.initial.get(name).unwrap_or_default(), str::to_owned);
        let apply = |settings: &mut Settings, value: &str| -> Result<()> {
            settings.set(name, value, source, roles)?;
            if resets_user {
                // The role with which the session has started returns too.
                settings.identity.clone_from(&self.initial.identity);
                settings.follow_roles(roles);
            }
            Ok(())
        };
        let (mut current, before) = (Settings::clone(&self.current), self.current.modes());
        current.set_modes(before);
        apply(&mut current, &value)?;
        if is_started && current.modes().is_deferrable != before.is_deferrable {
            let message = "SET TRANSACTION [NOT] DEFERRABLE must be called before any query";
            return Err(error!(ACTIVE_SQL_TRANSACTION, "{message}"));
        }
        if is_started && current.modes().isolation != before.isolation {
            let message = "SET TRANSACTION ISOLATION LEVEL must be called before any query";
            return Err(error!(ACTIVE_SQL_TRANSACTION, "{message}"));
        }
        if is_started && before.is_read_only && !current.modes().is_read_only {
            return Err(error!(ACTIVE_SQL_TRANSACTION, "transaction read-write mode must be set before any query"));
        }
        // The modes have a fixed size, and `BEGIN` must work when no memory is left.
        if !Settings::is_transaction_mode(name) {
            current.charge(name, budget)?;
            if !is_local {
                let mut lasting = Settings::clone(&self.lasting);
                apply(&mut lasting, &value)?;
                lasting.charge(name, budget)?;
                self.lasting = Arc::new(lasting);
            }
        }
        self.current = Arc::new(current);
        Ok(())
    }

    /// Updates `is_superuser`, if the current role has gained or lost the role `admin`.
    pub(super) fn follow_roles(&mut self, roles: &auth::Catalog) {
        if self.current.is_superuser() != self.current.identity.is_admin(roles) {
            for settings in [&mut self.initial, &mut self.lasting, &mut self.current] {
                Arc::make_mut(settings).follow_roles(roles);
            }
        }
    }

    pub(super) fn set_modes(&mut self, modes: TransactionModes) {
        Arc::make_mut(&mut self.current).set_modes(modes);
    }

    /// Implements `RESET ALL`, which leaves the modes of the transaction and the role alone.
    pub(super) fn reset_all(&mut self, roles: &auth::Catalog) {
        let (modes, identities) = (self.current.modes(), [&self.lasting, &self.current].map(|it| it.identity.clone()));
        self.discard_all();
        for (settings, identity) in [&mut self.lasting, &mut self.current].into_iter().zip(identities) {
            if settings.identity != identity {
                let settings = Arc::make_mut(settings);
                settings.identity = identity;
                settings.follow_roles(roles);
            }
        }
        self.set_modes(modes);
    }

    /// Returns to the settings and the role with which the session has started.
    pub(super) fn discard_all(&mut self) {
        (self.lasting, self.current) = (Arc::clone(&self.initial), Arc::clone(&self.initial));
    }

    /// Ends the effect of `SET LOCAL` and `SET TRANSACTION`.
    pub(super) fn commit(&mut self) {
        self.current = Arc::clone(&self.lasting);
    }

    /// Returns the rows of `pg_settings`.
    pub(super) fn catalog_rows(&self, roles: &auth::Catalog) -> Vec<Vec<Datum>> {
        self.current.catalog_rows(&self.initial, roles)
    }
}

/// Returns the settings among the parameters of a startup message. Those in `options` come first, so the others win.
fn startup_settings(parameters: &[(String, String)]) -> Result<Vec<(String, String)>> {
    let (mut settings, mut named) = (Vec::new(), Vec::new());
    for (name, value) in parameters {
        match name.as_str() {
            "options" => settings.extend(parse_options(value)?),
            "replication" if value == "database" || parse_bool(value) == Some(false) => {}
            "replication" => {
                return Err(SqlError::unsupported("physical replication").with_hint("Use replication=database."));
            }
            _ => named.push((name.clone(), value.clone())),
        }
    }
    settings.extend(named);
    match settings.iter().find(|(name, _)| Settings::is_transaction_mode(name)) {
        Some((name, _)) => Err(SqlError::unsupported(format_args!("setting \"{name}\" at connection start"))),
        None => Ok(settings),
    }
}

/// Parses the startup parameter `options`, such as `-c search_path=a --lock-timeout=1s`.
fn parse_options(text: &str) -> Result<Vec<(String, String)>> {
    let (mut words, mut settings) = (split_words(text).into_iter(), Vec::new());
    while let Some(word) = words.next() {
        let assignment = match word.strip_prefix("-c").or_else(|| word.strip_prefix("--")) {
            Some("") => words.next(),
            attached => attached.map(str::to_owned),
        };
        let Some((name, value)) = assignment.as_deref().and_then(|assignment| assignment.split_once('=')) else {
            return Err(error!(SYNTAX_ERROR, "invalid command-line argument for server process: {word}"));
        };
        settings.push((name.replace('-', "_"), value.to_owned()));
    }
    Ok(settings)
}

/// Splits at spaces. A backslash makes the next character part of the word.
fn split_words(text: &str) -> Vec<String> {
    let (mut words, mut word, mut characters) = (Vec::new(), String::new(), text.chars());
    while let Some(character) = characters.next() {
        match character {
            '\\' => word.extend(characters.next()),
            _ if character.is_ascii_whitespace() => words.push(std::mem::take(&mut word)),
            _ => word.push(character),
        }
    }
    words.push(word);
    words.retain(|word| !word.is_empty());
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connect(options: &str) -> SessionSettings {
        let settings = vec![("options".to_owned(), options.to_owned())];
        let options = ConnectOptions { user: "u".to_owned(), settings, ..ConnectOptions::default() };
        SessionSettings::new(&options, Oid::NONE, &Snapshot::default(), &auth::Catalog::builtin()).unwrap().0
    }

    fn set(settings: &mut SessionSettings, name: &str, value: Option<&str>) {
        settings.set(name, value, false, true, &MemoryBudget::unlimited(), &auth::Catalog::builtin()).unwrap();
    }

    #[test]
    fn startup_options_become_the_values_that_reset_restores() {
        let mut settings = connect(r"-c default_transaction_isolation=read\ committed  --lock-timeout=1s -ca.b=c");
        set(&mut settings, "lock_timeout", Some("2s"));
        set(&mut settings, "lock_timeout", None);
        let values = ["transaction_isolation", "lock_timeout", "a.b"].map(|name| settings.current.get(name).unwrap());
        assert_eq!(values, ["read committed", "1s", "c"]);
        assert!(parse_options("-c").is_err());
    }

    #[test]
    fn a_new_default_applies_from_the_next_transaction() {
        let mut settings = connect("");
        set(&mut settings, "default_transaction_read_only", Some("on"));
        assert!(!settings.current.modes().is_read_only);
        settings.commit();
        assert!(settings.current.modes().is_read_only);
    }
}
