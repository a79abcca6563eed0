//! How a session's settings change over time: `SET`, `SET LOCAL`, `RESET` and the startup message.

use std::sync::Arc;

use pg_query::protobuf::a_const::Val;
use pg_query::{Node, NodeEnum};

use crate::context::{MemoryBudget, Settings, TransactionModes};
use crate::error::{Result, SqlError, error};
use crate::schema::quote_identifier;
use crate::value::Datum;

/// The settings of a session at one point. Cloning is cheap, so a rollback simply restores an earlier clone.
#[derive(Clone)]
pub(super) struct SessionSettings {
    /// The values that `RESET` restores.
    initial: Arc<Settings>,
    /// The values after the transaction commits.
    lasting: Arc<Settings>,
    /// The values in effect, including those of `SET LOCAL`.
    current: Arc<Settings>,
    /// The value of `is_superuser` in all of them.
    is_admin: bool,
}

impl SessionSettings {
    /// Returns the settings of a new session. `parameters` come from the startup message.
    pub(super) fn new(user: &str, is_admin: bool, parameters: &[(String, String)]) -> Result<Self> {
        let mut settings = Settings::for_user(user, is_admin);
        let (options, named): (Vec<_>, Vec<_>) = parameters.iter().cloned().partition(|(name, _)| name == "options");
        let options = options.iter().map(|(_, text)| parse_options(text)).collect::<Result<Vec<_>>>()?;
        for (name, value) in options.into_iter().flatten().chain(named) {
            if is_transaction_mode(&name) {
                return Err(SqlError::unsupported(format_args!("setting \"{name}\" at connection start")));
            }
            check_privilege(&name, is_admin)?;
            settings.set(&name, &value)?;
        }
        let initial = Arc::new(settings);
        Ok(Self { lasting: Arc::clone(&initial), current: Arc::clone(&initial), initial, is_admin })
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
    ) -> Result<()> {
        check_privilege(name, self.is_admin)?;
        let value = value.map_or_else(|| self.initial.get(name).unwrap_or_default(), str::to_owned);
        let (mut current, before) = (Settings::clone(&self.current), self.current.modes());
        current.set_modes(before);
        current.set(name, &value)?;
        if is_started && current.modes().isolation != before.isolation {
            let message = "SET TRANSACTION ISOLATION LEVEL must be called before any query";
            return Err(error!(ACTIVE_SQL_TRANSACTION, "{message}"));
        }
        if is_started && before.is_read_only && !current.modes().is_read_only {
            return Err(error!(ACTIVE_SQL_TRANSACTION, "transaction read-write mode must be set before any query"));
        }
        // The modes have a fixed size, and `BEGIN` must work when no memory is left.
        if !is_transaction_mode(name) {
            current.charge(name, budget)?;
            // As in PostgreSQL, a custom setting remains defined after the transaction that introduced it commits.
            if !is_local || self.lasting.get(name).is_none() {
                let mut lasting = Settings::clone(&self.lasting);
                lasting.set(name, if is_local { "" } else { &value })?;
                lasting.charge(name, budget)?;
                self.lasting = Arc::new(lasting);
            }
        }
        self.current = Arc::new(current);
        Ok(())
    }

    pub(super) fn set_admin(&mut self, is_admin: bool) {
        if std::mem::replace(&mut self.is_admin, is_admin) != is_admin {
            for settings in [&mut self.initial, &mut self.lasting, &mut self.current] {
                Arc::make_mut(settings).set_admin(is_admin);
            }
        }
    }

    pub(super) fn set_modes(&mut self, modes: TransactionModes) {
        Arc::make_mut(&mut self.current).set_modes(modes);
    }

    /// Implements `RESET ALL`, which leaves the modes of the transaction alone.
    pub(super) fn reset_all(&mut self) {
        let modes = self.current.modes();
        (self.lasting, self.current) = (Arc::clone(&self.initial), Arc::clone(&self.initial));
        self.set_modes(modes);
    }

    /// Ends the effect of `SET LOCAL` and `SET TRANSACTION`.
    pub(super) fn commit(&mut self) {
        self.current = Arc::clone(&self.lasting);
    }

    /// Returns the rows of `pg_settings`.
    pub(super) fn catalog_rows(&self) -> Vec<Vec<Datum>> {
        self.current.catalog_rows(&self.initial)
    }
}

/// Fails unless the user may change the setting `name`. As in PostgreSQL, `temp_file_limit` is for administrators.
fn check_privilege(name: &str, is_admin: bool) -> Result<()> {
    if !is_admin && name.eq_ignore_ascii_case("temp_file_limit") {
        return Err(error!(INSUFFICIENT_PRIVILEGE, "permission denied to set parameter \"temp_file_limit\""));
    }
    Ok(())
}

fn is_transaction_mode(name: &str) -> bool {
    ["transaction_isolation", "transaction_read_only"].iter().any(|mode| mode.eq_ignore_ascii_case(name))
}

/// Returns the text of a constant in a `SET` statement or an option list.
pub(super) fn constant_text(node: &Node) -> Result<String> {
    let text = match &node.node {
        Some(NodeEnum::AConst(constant)) => match &constant.val {
            Some(Val::Sval(value)) => Some(value.sval.clone()),
            Some(Val::Ival(value)) => Some(value.ival.to_string()),
            Some(Val::Fval(value)) => Some(value.fval.clone()),
            Some(Val::Boolval(value)) => Some(value.boolval.to_string()),
            Some(Val::Bsval(_)) | None => None,
        },
        Some(NodeEnum::String(value)) => Some(value.sval.clone()),
        Some(NodeEnum::Integer(value)) => Some(value.ival.to_string()),
        Some(NodeEnum::Boolean(value)) => Some(value.boolval.to_string()),
        _ => None,
    };
    text.ok_or_else(|| SqlError::unsupported("a value other than a string, a number or a Boolean"))
}

/// Joins the arguments of `SET name = ...` into the text of the value.
pub(super) fn value_text(name: &str, args: &[Node]) -> Result<String> {
    let text = |arg: &Node| match &arg.node {
        // The grammar allows a cast only in `SET TIME ZONE INTERVAL '...'`.
        Some(NodeEnum::TypeCast(cast)) => {
            Ok(format!("interval '{}'", constant_text(cast.arg.as_deref().unwrap_or(arg))?))
        }
        _ => constant_text(arg),
    };
    let values = args.iter().map(text).collect::<Result<Vec<_>>>()?;
    match Settings::canonical_name(name) {
        "search_path" => Ok(values.iter().map(|value| quote_identifier(value)).collect::<Vec<_>>().join(", ")),
        name if name == "DateStyle" || values.len() == 1 => Ok(values.join(", ")),
        _ => Err(error!(INVALID_PARAMETER_VALUE, "SET {name} takes only one argument")),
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

    #[test]
    fn startup_options_become_the_values_that_reset_restores() {
        let options = r"-c default_transaction_isolation=read\ committed  --lock-timeout=1s -ca.b=c";
        let mut settings = SessionSettings::new("u", false, &[("options".into(), options.into())]).unwrap();
        settings.set("lock_timeout", Some("2s"), false, false, &MemoryBudget::unlimited()).unwrap();
        settings.set("lock_timeout", None, false, false, &MemoryBudget::unlimited()).unwrap();
        let values = ["transaction_isolation", "lock_timeout", "a.b"].map(|name| settings.current.get(name).unwrap());
        assert_eq!(values, ["read committed", "1s", "c"]);
        assert!(parse_options("-c").is_err());
    }

    #[test]
    fn a_new_default_applies_from_the_next_transaction() {
        let mut settings = SessionSettings::new("u", false, &[]).unwrap();
        settings.set("default_transaction_read_only", Some("on"), false, true, &MemoryBudget::unlimited()).unwrap();
        assert!(!settings.current.modes().is_read_only);
        settings.commit();
        assert!(settings.current.modes().is_read_only);
    }
}
