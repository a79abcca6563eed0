//! The settings of a session (PostgreSQL manual, chapter 20).
//!
//! `table` defines the settings that Flotilla implements, and `inert` the rest of PostgreSQL's. [`Settings`] holds
//! their values as `SHOW` prints them and, for those that change the behaviour of a statement, as typed fields. A value
//! that would change a result in PostgreSQL, but not in Flotilla, is rejected.

mod identity;
mod inert;
mod kind;
mod syntax;
mod table;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_sql_types::error::{Result, Severity, SqlError, error};
use flotilla_sql_types::schema::Locale;
use flotilla_sql_types::value::{Datum, TextStyle, TimeZone};
use flotilla_system::auth;
use flotilla_types::{Isolation, Timestamp};
use parking_lot::Mutex;
use rpds::RedBlackTreeMapSync;

pub use self::identity::Identity;
use self::kind::Kind;
pub use self::syntax::{constant_text, value_text};
use self::table::{Context, DEFINITIONS, Definition};
use super::{MemoryBudget, Reservation};

/// Maximum number of settings that a session can change or define.
const CHANGED_MAX: usize = 1024;
/// Maximum size of a setting's name and value, in bytes.
const SETTING_BYTES_MAX: usize = 64 << 10;
/// The memory of a change apart from its value: a copy of the fields, and of a path in each map, in bytes.
const CHANGE_BYTES: usize = 2 << 10;
/// As in PostgreSQL, `SHOW ALL` and `pg_settings` leave these out.
const UNLISTED: [&str; 5] = ["default_with_oids", "is_superuser", "role", "seed", "session_authorization"];
/// Only administrators may read these.
const CONFIDENTIAL: [&str; 1] = ["data_directory"];

/// The settings of a session, which `SET` changes. A clone shares all values of variable size.
#[derive(Debug, Clone)]
pub struct Settings {
    pub identity: Identity,
    /// The value of `is_superuser`. It is updated once for each message, so no check of a privilege may rely on it.
    is_superuser: bool,
    pub time_zone: TimeZone,
    pub extra_float_digits: i32,
    pub style: TextStyle,
    /// Whether writes neither check foreign keys nor run their actions.
    pub skips_foreign_keys: bool,
    /// See `Environment::rejects_writes`.
    pub rejects_writes: bool,
    /// Schema names, unquoted. `$user` stands for the user's name.
    pub search_path: Arc<[String]>,
    pub statement_timeout: Option<Duration>,
    pub lock_timeout: Option<Duration>,
    pub idle_in_transaction_timeout: Option<Duration>,
    pub idle_session_timeout: Option<Duration>,
    /// The memory budget of a statement, in bytes.
    pub statement_memory: usize,
    /// The size at which a sort, a hash table or a list of rows moves to disk, in bytes.
    pub work_mem: usize,
    /// For tests: the number of rows at which they do so, or 0.
    pub spill_rows: usize,
    /// The disk space that the session may use for such rows, in bytes. `None` leaves only the node's quota.
    pub temp_file_limit: Option<usize>,
    /// The size of the changes that a statement collects before it starts to send them, in bytes.
    pub write_batch_size: usize,
    /// Maximum size of one response to a scan, in bytes.
    pub scan_chunk_bytes: usize,
    pub pushdown: Pushdown,
    /// Maximum number of index entries in one request of a bulk operation. Its other thresholds are multiples of this.
    pub bulk_batch_rows: usize,
    pub enable_optimizer: bool,
    pub enable_plan_cache: bool,
    /// The name of a lock and the fencing token with which it must be held when a transaction commits.
    pub fence: Option<(Arc<str>, Timestamp)>,
    /// The least important notice that the client receives, or `None` if it receives none.
    pub notice_level: Option<Severity>,
    pub log: LogSettings,
    default_modes: TransactionModes,
    /// The modes of the current transaction, if they may differ from the defaults.
    modes: Option<TransactionModes>,
    /// The values that have been set, by the names in lower case.
    changed: RedBlackTreeMapSync<String, (String, Source)>,
    /// The memory of the entries of `changed`. It is released with the last clone that has the entry.
    memory: RedBlackTreeMapSync<String, Reservation>,
    /// The first [`CHANGED_MAX`] custom names that the session has set, with their memory. All clones share them,
    /// because in PostgreSQL such a setting stays defined, and empty, after a rollback or `RESET ALL`.
    custom_names: Arc<Mutex<BTreeMap<String, Reservation>>>,
}

/// The settings that select the statements for the node's log.
#[derive(Debug, Clone, Copy, Default)]
pub struct LogSettings {
    /// `log_min_duration_statement`.
    pub min_duration: Option<Duration>,
    /// `log_duration`.
    pub durations: bool,
    /// The last class that `log_statement` includes.
    pub statements: Option<StatementClass>,
    pub lock_waits: bool,
    pub deadlock_timeout: Duration,
    /// `log_parameter_max_length`.
    pub value_bytes: usize,
}

/// The kinds of statement that `log_statement` tells apart.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum StatementClass {
    SchemaChange,
    Write,
    #[default]
    Other,
}

/// Where the value of a setting comes from. A later one takes precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Default,
    /// The configuration of the node.
    Server,
    /// `ALTER ROLE ALL SET`.
    Global,
    Database,
    User,
    DatabaseUser,
    /// The startup message.
    Client,
    Session,
}

impl Source {
    /// Returns the value of `pg_settings.source`.
    const fn name(self) -> &'static str {
        match self {
            Self::Default => "default",
            Self::Server => "command line",
            Self::Global => "global",
            Self::Database => "database",
            Self::User => "user",
            Self::DatabaseUser => "database user",
            Self::Client => "client",
            Self::Session => "session",
        }
    }
}

/// When the filters, computations and aggregations above a scan run on the leaseholders' nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pushdown {
    Off,
    /// If the scan is estimated to be large.
    Auto,
    /// Whenever that is possible.
    Always,
}

/// The characteristics that `SET TRANSACTION` chooses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TransactionModes {
    pub isolation: Isolation,
    /// Whether READ COMMITTED was chosen as READ UNCOMMITTED, and is shown so.
    pub is_named_uncommitted: bool,
    pub is_read_only: bool,
    pub is_deferrable: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            identity: Identity::default(),
            is_superuser: false,
            time_zone: TimeZone::utc().clone(),
            extra_float_digits: 1,
            style: TextStyle::default(),
            skips_foreign_keys: false,
            rejects_writes: false,
            search_path: Arc::new(["$user".to_owned(), "public".to_owned()]),
            statement_timeout: None,
            lock_timeout: None,
            idle_in_transaction_timeout: None,
            idle_session_timeout: None,
            statement_memory: 64 << 20,
            work_mem: 32 << 20,
            spill_rows: 0,
            temp_file_limit: None,
            write_batch_size: 512 << 10,
            scan_chunk_bytes: 1 << 20,
            pushdown: Pushdown::Auto,
            bulk_batch_rows: 2048,
            enable_optimizer: true,
            enable_plan_cache: true,
            fence: None,
            notice_level: Some(Severity::Notice),
            log: LogSettings { deadlock_timeout: Duration::from_secs(1), ..LogSettings::default() },
            default_modes: TransactionModes::default(),
            modes: None,
            changed: RedBlackTreeMapSync::default(),
            memory: RedBlackTreeMapSync::default(),
            custom_names: Arc::default(),
        }
    }
}

impl Settings {
    /// Returns the default settings for a user who has logged in.
    pub fn for_user(user: &str) -> Self {
        Self { identity: Identity::new(user), ..Self::default() }
    }

    /// Shows the locale of the session's database, which no statement can set.
    pub fn set_locale(&mut self, locale: &Locale) {
        if *locale != Locale::default() {
            for (name, value) in [("lc_collate", &locale.collate), ("lc_ctype", &locale.ctype)] {
                self.changed.insert_mut(name.to_owned(), (value.clone(), Source::Database));
            }
        }
    }

    pub const fn is_superuser(&self) -> bool {
        self.is_superuser
    }

    /// Derives `is_superuser`, which no statement can set.
    pub fn follow_roles(&mut self, roles: &auth::Catalog) {
        self.is_superuser = self.identity.is_admin(roles);
    }

    /// Returns the value of a setting as it is shown, or `None` if there is no such setting.
    pub fn get(&self, name: &str) -> Option<String> {
        if let Some(definition) = Definition::find(name) {
            return Some(self.value(definition).to_owned());
        }
        let key = name.to_ascii_lowercase();
        let value = self.changed.get(&key).map(|(value, _)| value.clone());
        value.or_else(|| self.custom_names.lock().contains_key(&key).then(String::new))
    }

    /// Like [`Self::get`], for `SHOW` and `current_setting`. Fails with SQLSTATE 42501 if the setting is confidential.
    pub fn show(&self, name: &str, roles: &auth::Catalog) -> Result<Option<String>> {
        Self::check_readable(name, |role| self.identity.is_member(role, roles))?;
        Ok(self.get(name))
    }

    /// Fails with SQLSTATE 42501 if the setting is confidential and the reader lacks `pg_read_all_settings`.
    pub(crate) fn check_readable(name: &str, is_member: impl Fn(&str) -> bool) -> Result<()> {
        if CONFIDENTIAL.contains(&Self::canonical_name(name)) && !is_member(auth::READ_ALL_SETTINGS) {
            let needed = "must be superuser or have privileges of pg_read_all_settings";
            return Err(error!(INSUFFICIENT_PRIVILEGE, "{needed} to examine \"{name}\""));
        }
        Ok(())
    }

    /// Fails with SQLSTATE 42501 if the client has set `session_replication_role`, and has lost the right to do so.
    pub fn check_replication_role(&self, roles: &auth::Catalog) -> Result<()> {
        let is_from_client = matches!(self.source("session_replication_role"), Source::Client | Source::Session);
        if is_from_client && self.identity.login().is_some_and(|login| !roles.may_assume(login, auth::ADMIN)) {
            let message = "permission denied to write with session_replication_role set to replica";
            return Err(error!(INSUFFICIENT_PRIVILEGE, "{message}"));
        }
        Ok(())
    }

    fn value(&self, definition: &Definition) -> &str {
        match definition.name {
            "transaction_isolation" => self.modes().isolation_name(),
            "transaction_read_only" => kind::on_off(self.modes().is_read_only),
            "transaction_deferrable" => kind::on_off(self.modes().is_deferrable),
            "is_superuser" => kind::on_off(self.is_superuser),
            "role" => self.identity.role().map_or(definition.default, |name| &**name),
            "session_authorization" => self.identity.session_user().map_or(definition.default, |name| &**name),
            name => {
                self.changed.get(&name.to_ascii_lowercase()).map_or(definition.default, |(value, _)| value.as_str())
            }
        }
    }

    pub fn source(&self, name: &str) -> Source {
        self.changed.get(&name.to_ascii_lowercase()).map_or(Source::Default, |(_, source)| *source)
    }

    /// Returns a warning if the setting `name` has a value whose effect somebody would expect in vain.
    pub fn ignored_warning(&self, name: &str) -> Option<SqlError> {
        let name = name.to_ascii_lowercase();
        let (hint, (value, _)) = (inert::alternative(&name)?, self.changed.get(&name)?);
        let is_changed = Definition::find(&name).map_or("", |definition| definition.default) != value;
        is_changed.then(|| error!(WARNING, "parameter \"{name}\" has no effect in Flotilla").with_hint(hint))
    }

    /// Returns [`Self::ignored_warning`] for the settings of the startup message.
    pub fn startup_warnings(&self) -> impl Iterator<Item = SqlError> {
        let given = self.changed.iter().filter(|(_, (_, source))| *source == Source::Client);
        given.filter_map(|(name, _)| self.ignored_warning(name))
    }

    /// Fails unless a client may change the setting `name` through `source`.
    pub fn check_privilege(name: &str, source: Source, is_admin: impl Fn() -> bool) -> Result<()> {
        let Some(&Definition { name, context, .. }) = Definition::find(name) else { return Ok(()) };
        let problem = match context {
            Context::Internal => "cannot be changed",
            Context::Postmaster => "cannot be changed without restarting the server",
            Context::Sighup => "cannot be changed now",
            Context::Superuser | Context::SuperuserBackend if !is_admin() => {
                return Err(error!(INSUFFICIENT_PRIVILEGE, "permission denied to set parameter \"{name}\""));
            }
            Context::Backend | Context::SuperuserBackend if source != Source::Client => {
                "cannot be set after connection start"
            }
            _ => return Ok(()),
        };
        Err(error!(CANT_CHANGE_RUNTIME_PARAM, "parameter \"{name}\" {problem}"))
    }

    /// Returns whether `name` is a setting of the current transaction instead of the session.
    pub fn is_transaction_mode(name: &str) -> bool {
        let modes = ["transaction_isolation", "transaction_read_only", "transaction_deferrable"];
        modes.iter().any(|mode| mode.eq_ignore_ascii_case(name))
    }

    /// Returns whether `name` is a setting that Flotilla defines, and not a custom one.
    pub fn is_defined(name: &str) -> bool {
        Definition::find(name).is_some()
    }

    /// Changes a setting. A name with a dot defines a custom setting. Nothing changes if this fails. The caller checks
    /// the privilege to change the setting, but not that to assume a role.
    pub fn set(&mut self, name: &str, value: &str, source: Source, roles: &auth::Catalog) -> Result<()> {
        let key = name.to_ascii_lowercase();
        if name.len() + value.len() > SETTING_BYTES_MAX {
            return Err(error!(PROGRAM_LIMIT_EXCEEDED, "a setting cannot be longer than {SETTING_BYTES_MAX} bytes"));
        }
        match key.as_str() {
            "role" => self.identity.set_role(value, roles).map(|()| self.follow_roles(roles))?,
            "session_authorization" => {
                self.identity.set_session_user(value, roles).map(|()| self.follow_roles(roles))?;
            }
            _ => {}
        }
        let shown = match Definition::find(name) {
            Some(definition) => definition.apply(self, value)?,
            None if !name.contains('.') => return Err(unknown_setting(name)),
            // As a custom setting, a misspelled `flotilla.fence` would silently protect nothing.
            None if key.starts_with("flotilla.") => return Err(unknown_setting(name)),
            None if self.changed.size() >= CHANGED_MAX && !self.changed.contains_key(&key) => {
                return Err(error!(PROGRAM_LIMIT_EXCEEDED, "a session cannot have more than {CHANGED_MAX} settings"));
            }
            None => value.to_owned(),
        };
        self.changed.insert_mut(key, (shown, source));
        Ok(())
    }

    /// Charges the current value of a setting to `budget`, for as long as these settings or a clone have that value.
    /// The name of a custom setting stays defined and charged until the session ends.
    pub fn charge(&mut self, name: &str, budget: &MemoryBudget) -> Result<()> {
        let key = name.to_ascii_lowercase();
        let names = if key == "search_path" { self.search_path.len() } else { 0 };
        // Both maps have the name, and a typed field may have a copy of the value.
        let value_bytes = self.changed.get(&key).map_or(0, |(value, _)| value.len());
        let bytes = 2 * (key.len() + value_bytes + names * size_of::<String>());
        let memory = budget.reserve_bytes(CHANGE_BYTES + bytes)?;
        if !Self::is_defined(name) {
            let mut known = self.custom_names.lock();
            if known.len() < CHANGED_MAX && !known.contains_key(&key) {
                known.insert(key.clone(), budget.reserve_bytes(key.len() + 2 * size_of::<(String, Reservation)>())?);
            }
        }
        self.memory.insert_mut(key, memory);
        Ok(())
    }

    /// Returns the modes of the current transaction.
    pub fn modes(&self) -> TransactionModes {
        self.modes.unwrap_or(self.default_modes)
    }

    /// Fixes the modes of the current transaction, so that a change of the defaults no longer affects them.
    pub const fn set_modes(&mut self, modes: TransactionModes) {
        self.modes = Some(modes);
    }

    /// Returns the name of a setting as PostgreSQL spells it, such as `TimeZone`.
    pub fn canonical_name(name: &str) -> &str {
        Definition::find(name).map_or(name, |definition| definition.name)
    }

    /// Returns the names and values of the settings whose changes the protocol reports to the client.
    pub fn reported(&self) -> impl Iterator<Item = (&'static str, &str)> {
        DEFINITIONS.iter().filter(|setting| setting.is_reported).map(|setting| (setting.name, self.value(setting)))
    }

    fn listed(&self, roles: &auth::Catalog) -> impl Iterator<Item = &'static Definition> + use<> {
        let reads_all = self.identity.is_member(auth::READ_ALL_SETTINGS, roles);
        let is_listed = move |name| !UNLISTED.contains(&name) && (reads_all || !CONFIDENTIAL.contains(&name));
        Definition::all().iter().filter(move |setting| is_listed(setting.name))
    }

    /// Returns the rows of `SHOW ALL`.
    pub fn show_all(&self, roles: &auth::Catalog) -> Vec<Vec<Datum>> {
        let row = |setting: &Definition| vec![setting.name.into(), self.value(setting).into(), setting.summary.into()];
        self.listed(roles).map(row).collect()
    }

    /// Returns the rows of `pg_settings`. `initial` has the values that `RESET` restores.
    pub fn catalog_rows(&self, initial: &Self, roles: &auth::Catalog) -> Vec<Vec<Datum>> {
        let row = |setting: &Definition| {
            let (kind, (min, max)) = (&setting.kind, setting.kind.bounds().unzip());
            let choices = match kind {
                Kind::Enum(values, _) => Datum::array(values.iter().map(|value| (*value).into()).collect()),
                _ => Datum::Null,
            };
            vec![
                setting.name.into(),
                kind.in_base_unit(self.value(setting)).into(),
                kind.unit_name().into(),
                setting.category.into(),
                setting.summary.into(),
                setting.context.name().into(),
                setting.type_name().into(),
                self.source(setting.name).name().into(),
                min.into(),
                max.into(),
                choices,
                kind.in_base_unit(setting.default).into(),
                kind.in_base_unit(initial.value(setting)).into(),
            ]
        };
        self.listed(roles).map(row).collect()
    }
}

/// Returns the error for a name that is not a setting.
pub fn unknown_setting(name: &str) -> SqlError {
    error!(UNDEFINED_OBJECT, "unrecognized configuration parameter \"{name}\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(name: &str, value: &str) -> String {
        let mut settings = Settings::default();
        let result = settings.set(name, value, Source::Session, &auth::Catalog::builtin());
        result.map_or_else(|error| error.state.code().to_owned(), |()| settings.get(name).unwrap())
    }

    #[test]
    fn defaults_of_the_table_and_of_the_fields_agree() {
        let mut settings = Settings::default();
        // As in PostgreSQL, this read-only number is shown in octal.
        let settable = Definition::all().iter().filter(|setting| setting.name != "data_directory_mode");
        for setting in settable.filter(|setting| !matches!(setting.kind, Kind::Fixed)) {
            assert_eq!(setting.apply(&mut settings, setting.default).unwrap(), setting.default, "{}", setting.name);
        }
        assert_eq!(settings.modes.take(), Some(TransactionModes::default()));
        assert_eq!(format!("{settings:?}"), format!("{:?}", Settings::default()));
        assert!(DEFINITIONS.is_sorted_by_key(|setting| setting.name.to_ascii_lowercase()));
        assert!(Definition::all().windows(2).all(|pair| pair[0].name != pair[1].name));
    }

    #[test]
    fn values_are_checked_and_shown_as_in_postgres() {
        for (name, value, expected) in [
            ("statement_timeout", "60000", "1min"),
            ("statement_timeout", "1.5 s", "1500ms"),
            ("statement_timeout", "-1", "22023"),
            ("statement_timeout", "1e300d", "22023"),
            ("statement_memory", "2048", "2MB"),
            ("enable_optimizer", "f", "off"),
            ("client_encoding", "'utf-8'", "UTF8"),
            ("client_encoding", "latin1", "0A000"),
            ("datestyle", "iso", "ISO, MDY"),
            ("search_path", "a,\"b", "22023"),
            ("server_version", "9", "55P02"),
            ("App.User", "x", "x"),
            ("flotilla.fence", "a@b@5.000000000,1", "a@b@5.000000000,1"),
            ("flotilla.fence", "deploy", "22023"),
            ("flotilla.fences", "", "42704"),
            ("temp_buffers", "100", "800kB"),
            ("jit_above_cost", "1234567", "1.23457e+06"),
            ("array_nulls", "off", "0A000"),
            ("work_mem", "63", "22023"),
            ("temp_file_limit", "-1", "-1"),
            ("temp_file_limit", "0", "0"),
            ("temp_file_limit", "1024", "1MB"),
            ("nothing", "x", "42704"),
        ] {
            assert_eq!(shown(name, value), expected, "{name} = {value}");
        }
        let mut settings = Settings::default();
        settings.set("search_path", " Ab ,\"C,\"\"d\"", Source::Session, &auth::Catalog::builtin()).unwrap();
        assert_eq!(*settings.search_path, ["ab", "C,\"d"]);
    }
}
