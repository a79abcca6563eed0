//! The definitions of the settings that Flotilla implements.

use std::sync::LazyLock;
use std::time::Duration;

use flotilla_sql_types::error::{Result, Severity, SqlError};
use flotilla_sql_types::schema::take_identifier;
use flotilla_sql_types::value::{DateFormat, DateOrder, IntervalStyle, TimeZone};
use flotilla_types::{Fence, Isolation};

use super::kind::{BYTES, Kind, MILLISECONDS, invalid_value, unsupported_value};
use super::{Pushdown, Settings, StatementClass, TransactionModes, inert};

/// All definitions, sorted by their names in lower case.
static ALL: LazyLock<Vec<Definition>> = LazyLock::new(|| {
    let mut all: Vec<_> = DEFINITIONS.iter().copied().chain(inert::definitions()).collect();
    all.sort_by_cached_key(|definition| definition.name.to_ascii_lowercase());
    all
});

#[derive(Clone, Copy)]
pub(super) struct Definition {
    pub(super) name: &'static str,
    /// The default value, as `SHOW` prints it.
    pub(super) default: &'static str,
    pub(super) kind: Kind,
    pub(super) context: Context,
    pub(super) category: &'static str,
    pub(super) summary: &'static str,
    /// Whether a `ParameterStatus` message reports each change to the client.
    pub(super) is_reported: bool,
}

/// Who may change a setting, and when. These are the values of `pg_settings.context`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Context {
    User,
    Superuser,
    /// Any user, in the startup message.
    Backend,
    SuperuserBackend,
    /// Nobody. This and the next two differ only in their errors.
    Sighup,
    Postmaster,
    Internal,
}

impl Context {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Superuser => "superuser",
            Self::Backend => "backend",
            Self::SuperuserBackend => "superuser-backend",
            Self::Sighup => "sighup",
            Self::Postmaster => "postmaster",
            Self::Internal => "internal",
        }
    }
}

impl Definition {
    pub(super) fn all() -> &'static [Self] {
        &ALL
    }

    pub(super) fn find(name: &str) -> Option<&'static Self> {
        let lower = |name: &'static str| name.bytes().map(|byte| byte.to_ascii_lowercase());
        let position =
            ALL.binary_search_by(|it| lower(it.name).cmp(name.bytes().map(|byte| byte.to_ascii_lowercase())));
        position.ok().map(|position| &ALL[position])
    }

    const fn for_administrators(self) -> Self {
        Self { context: Context::Superuser, ..self }
    }
}

pub(super) const fn setting(
    name: &'static str,
    default: &'static str,
    kind: Kind,
    summary: &'static str,
) -> Definition {
    let context = if matches!(kind, Kind::Fixed) { Context::Internal } else { Context::User };
    Definition { name, default, kind, context, category: "Flotilla", summary, is_reported: false }
}

const fn reported(name: &'static str, default: &'static str, kind: Kind, summary: &'static str) -> Definition {
    Definition { is_reported: true, ..setting(name, default, kind, summary) }
}

/// The name of a role. `Settings::set` checks and stores it, because that needs the roles.
const ROLE: Kind = Kind::Text(|_, name| Ok(name.to_owned()));
/// What PostgreSQL shows for `seed`. The session applies a new value to its generator, and does not keep it.
const NO_VALUE: &str = "unavailable";
const LOCALE: Kind = Kind::Text(locale);
/// A switch that drivers or `pg_dump` set, for a feature that Flotilla does not have.
const NO_EFFECT: Kind = Kind::Bool(|_, _| ());
const ISOLATION_LEVELS: &[&str] = &["serializable", "repeatable read", "read committed", "read uncommitted"];
const INTERVAL_STYLES: &[&str] = &["postgres", "postgres_verbose", "sql_standard", "iso_8601"];
const COMMIT_LEVELS: &[&str] = &["local", "remote_write", "remote_apply", "on", "off"];
const MESSAGE_LEVELS: &[&str] =
    &["debug5", "debug4", "debug3", "debug2", "debug1", "debug", "log", "info", "notice", "warning", "error", "panic"];

/// The settings in alphabetical order.
pub(super) static DEFINITIONS: &[Definition] = &[
    reported("application_name", "", Kind::Text(application_name), "Names the client in pg_stat_activity."),
    setting(
        "bytea_output",
        "hex",
        Kind::Enum(&["escape", "hex"], |s, format| s.style.is_bytea_escaped = format == "escape"),
        "The output format of bytea.",
    ),
    setting("check_function_bodies", "on", NO_EFFECT, "Has no effect, because functions cannot be defined."),
    reported("client_encoding", "UTF8", Kind::Text(client_encoding), "The client's character set."),
    setting(
        "client_min_messages",
        "notice",
        Kind::Enum(MESSAGE_LEVELS, message_level),
        "The least important messages that the client receives.",
    ),
    reported(
        "DateStyle",
        "ISO, MDY",
        Kind::Text(date_style),
        "The output format of dates, and the field order of input.",
    ),
    setting(
        "deadlock_timeout",
        "1s",
        Kind::Amount(MILLISECONDS, 1, i32::MAX, |s, ms| s.log.deadlock_timeout = Duration::from_millis(ms as u64)),
        "The wait from which log_lock_waits applies. Deadlocks are detected sooner.",
    )
    .for_administrators(),
    setting("default_table_access_method", "heap", Kind::Only, "The access method of new tables."),
    setting("default_tablespace", "", Kind::Only, "The tablespace of new tables."),
    setting(
        "default_transaction_deferrable",
        "off",
        Kind::Bool(|s, value| s.default_modes.is_deferrable = value),
        "Whether new transactions are deferrable.",
    ),
    setting(
        "default_transaction_isolation",
        "serializable",
        Kind::Enum(ISOLATION_LEVELS, |s, level| s.default_modes.set_isolation(level)),
        "The isolation level of new transactions.",
    ),
    reported(
        "default_transaction_read_only",
        "off",
        Kind::Bool(|s, value| s.default_modes.is_read_only = value),
        "Whether new transactions are read-only.",
    ),
    setting("default_with_oids", "off", Kind::Only, "Whether new tables have OIDs."),
    setting(
        "enable_optimizer",
        "on",
        Kind::Bool(|s, value| s.enable_optimizer = value),
        "Whether plans are optimized. Turn it off to compare results.",
    ),
    setting(
        "enable_plan_cache",
        "on",
        Kind::Bool(|s, value| s.enable_plan_cache = value),
        "Whether statements share plans. Turn it off to compare results.",
    ),
    setting("escape_string_warning", "on", NO_EFFECT, "Has no effect, because strings conform to the standard."),
    setting(
        "extra_float_digits",
        "1",
        Kind::Integer(-15, 3, |s, value| s.extra_float_digits = value),
        "The precision with which floats are shown.",
    ),
    setting(
        "flotilla.bulk_batch_rows",
        "2048",
        Kind::Integer(1, 2048, |s, rows| s.bulk_batch_rows = rows.unsigned_abs() as usize),
        "For tests: the number of entries in a batch of a load or an index build.",
    ),
    setting("flotilla.fence", "", Kind::Text(fence), "A lock that must be held at each commit, as NAME@TOKEN."),
    setting(
        "flotilla.pushdown",
        "auto",
        Kind::Enum(&["auto", "always", "off"], |s, value| {
            s.pushdown = match value {
                "always" => Pushdown::Always,
                "off" => Pushdown::Off,
                _ => Pushdown::Auto,
            };
        }),
        "When filters, aggregates and top-n sorts run on the nodes that have the rows.",
    ),
    setting(
        "flotilla.read_only",
        "off",
        Kind::Bool(|s, value| s.rejects_writes = value),
        "Rejects writes, also in a transaction that is declared READ WRITE.",
    )
    .for_administrators(),
    setting(
        "flotilla.scan_chunk_size",
        "1048576",
        Kind::Integer(1, 1 << 20, |s, bytes| s.scan_chunk_bytes = bytes.unsigned_abs() as usize),
        "For tests: the maximum size in bytes of one response to a scan.",
    ),
    setting(
        "flotilla.spill_rows",
        "0",
        Kind::Integer(0, i32::MAX, |s, rows| s.spill_rows = rows.unsigned_abs() as usize),
        "For tests: the number of rows after which an operation spills to disk, or 0.",
    ),
    setting(
        "idle_in_transaction_session_timeout",
        "0",
        Kind::Timeout(|s, value| s.idle_in_transaction_timeout = value),
        "The time after which an idle session in a transaction is closed.",
    ),
    setting(
        "idle_session_timeout",
        "0",
        Kind::Timeout(|s, value| s.idle_session_timeout = value),
        "The time after which an idle session outside a transaction is closed.",
    ),
    reported("in_hot_standby", "off", Kind::Fixed, "Whether the server is a read-only standby."),
    reported("integer_datetimes", "on", Kind::Fixed, "Whether times are stored as integers."),
    reported("IntervalStyle", "postgres", Kind::Enum(INTERVAL_STYLES, interval_style), "The format of intervals."),
    reported("is_superuser", "off", Kind::Fixed, "Whether the current role is an administrator."),
    setting("jit", "off", NO_EFFECT, "Has no effect, because statements are not compiled."),
    setting("lc_collate", "C.UTF-8", Kind::Fixed, "The locale that orders text."),
    setting("lc_ctype", "C.UTF-8", Kind::Fixed, "The locale that classifies characters."),
    setting("lc_messages", "C", Kind::Text(|_, name| Ok(name.to_owned())), "Has no effect: messages are in English.")
        .for_administrators(),
    setting("lc_monetary", "C", LOCALE, "The locale of monetary amounts."),
    setting("lc_numeric", "C", LOCALE, "The locale of numbers."),
    setting("lc_time", "C", LOCALE, "The locale of dates and times."),
    setting(
        "lock_timeout",
        "0",
        Kind::Timeout(|s, value| s.lock_timeout = value),
        "The maximum time that a statement waits for a lock.",
    ),
    setting(
        "log_duration",
        "off",
        Kind::Bool(|s, value| s.log.durations = value),
        "Whether all statements are logged.",
    )
    .for_administrators(),
    setting(
        "log_lock_waits",
        "off",
        Kind::Bool(|s, value| s.log.lock_waits = value),
        "Whether waits for locks are logged once they have lasted for deadlock_timeout.",
    )
    .for_administrators(),
    setting(
        "log_min_duration_statement",
        "-1",
        Kind::Amount(MILLISECONDS, -1, i32::MAX, |s, ms| {
            s.log.min_duration = ms.try_into().ok().map(Duration::from_millis)
        }),
        "The duration from which statements are logged. Unless it is set, log.slow_request_threshold applies.",
    )
    .for_administrators(),
    setting(
        "log_parameter_max_length",
        "0",
        Kind::Amount(BYTES, -1, (1 << 30) - 1, |s, bytes| s.log.value_bytes = bytes.try_into().unwrap_or(usize::MAX)),
        "The logged length of each parameter. With 0, statements are logged without parameters and constants.",
    )
    .for_administrators(),
    setting(
        "log_statement",
        "none",
        Kind::Enum(&["none", "ddl", "mod", "all"], log_statement),
        "The statements to log.",
    )
    .for_administrators(),
    setting("max_identifier_length", "63", Kind::Fixed, "The maximum size of a name, in bytes."),
    setting("max_index_keys", "32", Kind::Fixed, "The maximum number of keys of an index."),
    setting("password_encryption", "scram-sha-256", Kind::Only, "The algorithm that hashes passwords."),
    setting("quote_all_identifiers", "off", NO_EFFECT, "Has no effect: names are quoted only where necessary."),
    setting("role", "none", ROLE, "The role that the session has assumed."),
    setting("row_security", "on", NO_EFFECT, "Has no effect, because tables have no row security policies."),
    setting(
        "search_path",
        "\"$user\", public",
        Kind::Text(search_path),
        "The schemas in which unqualified names are looked up.",
    ),
    setting("seed", NO_VALUE, Kind::Text(|_, _| Ok(NO_VALUE.to_owned())), "Seeds random(), as setseed() does."),
    reported("server_encoding", "UTF8", Kind::Fixed, "The character set of stored text."),
    reported("server_version", "15.0", Kind::Fixed, "The PostgreSQL version that Flotilla follows."),
    setting("server_version_num", "150000", Kind::Fixed, "The same version as a number."),
    reported("session_authorization", "", ROLE, "The user of the session."),
    setting(
        "session_replication_role",
        "origin",
        Kind::Enum(&["origin", "replica", "local"], |s, role| s.skips_foreign_keys = role == "replica"),
        "The value replica turns off the checks and actions of foreign keys.",
    )
    .for_administrators(),
    reported("standard_conforming_strings", "on", Kind::Only, "Whether backslashes in strings are literal."),
    setting(
        "statement_memory",
        "64MB",
        Kind::Memory(|s, bytes| s.statement_memory = bytes),
        "The maximum memory of a statement.",
    ),
    setting(
        "statement_timeout",
        "0",
        Kind::Timeout(|s, value| s.statement_timeout = value),
        "The maximum duration of a statement.",
    ),
    setting("synchronize_seqscans", "off", NO_EFFECT, "Has no effect, because scans are independent."),
    setting(
        "synchronous_commit",
        "on",
        Kind::Enum(COMMIT_LEVELS, |_, _| ()),
        "Has no effect, because every commit waits for a quorum.",
    ),
    setting(
        "temp_file_limit",
        "-1",
        Kind::Limit(|s, bytes| s.temp_file_limit = bytes),
        "The maximum size of the session's temporary files, or -1.",
    )
    .for_administrators(),
    reported("TimeZone", "UTC", Kind::Text(time_zone), "The time zone in which timestamps are read and shown."),
    setting(
        "transaction_deferrable",
        "off",
        Kind::Bool(|s, value| s.modes.get_or_insert(s.default_modes).is_deferrable = value),
        "Whether the transaction is deferrable.",
    ),
    setting(
        "transaction_isolation",
        "serializable",
        Kind::Enum(ISOLATION_LEVELS, |s, level| s.modes.get_or_insert(s.default_modes).set_isolation(level)),
        "The isolation level of the transaction.",
    ),
    setting(
        "transaction_read_only",
        "off",
        Kind::Bool(|s, value| s.modes.get_or_insert(s.default_modes).is_read_only = value),
        "Whether the transaction is read-only.",
    ),
    setting("transaction_timeout", "0", Kind::Only, "The maximum duration of a transaction."),
    setting(
        "work_mem",
        "32MB",
        Kind::Memory(|s, bytes| s.work_mem = bytes),
        "The maximum memory of a sort or a hash table, before it spills to disk.",
    ),
    setting(
        "write_batch_size",
        "524288",
        Kind::Integer(1, 4 << 20, |s, bytes| s.write_batch_size = bytes.unsigned_abs() as usize),
        "The size in bytes of the batches in which a large statement writes its changes.",
    ),
    setting("xmloption", "content", Kind::Enum(&["content", "document"], |_, _| ()), "Has no effect without XML."),
];

impl TransactionModes {
    fn set_isolation(&mut self, level: &str) {
        self.is_named_uncommitted = level == "read uncommitted";
        self.isolation = match level {
            "serializable" => Isolation::Serializable,
            "repeatable read" => Isolation::Snapshot,
            _ => Isolation::ReadCommitted,
        };
    }

    pub(super) const fn isolation_name(self) -> &'static str {
        match self.isolation {
            Isolation::Serializable => "serializable",
            Isolation::Snapshot => "repeatable read",
            Isolation::ReadCommitted if self.is_named_uncommitted => "read uncommitted",
            Isolation::ReadCommitted => "read committed",
        }
    }
}

fn log_statement(settings: &mut Settings, value: &str) {
    settings.log.statements = match value {
        "ddl" => Some(StatementClass::SchemaChange),
        "mod" => Some(StatementClass::Write),
        "all" => Some(StatementClass::Other),
        _ => None,
    };
}

fn message_level(settings: &mut Settings, level: &str) {
    settings.notice_level = match level {
        "error" | "panic" => None,
        "warning" => Some(Severity::Warning),
        _ => Some(Severity::Notice),
    };
}

/// Keeps at most 63 printable ASCII characters, because the name appears in other users' output.
fn application_name(_: &mut Settings, text: &str) -> Result<String> {
    Ok(text.bytes().take(63).map(|byte| if (b' '..=b'~').contains(&byte) { char::from(byte) } else { '?' }).collect())
}

fn client_encoding(_: &mut Settings, text: &str) -> Result<String> {
    let name: String = text.chars().filter(char::is_ascii_alphanumeric).collect();
    match name.to_ascii_lowercase().as_str() {
        "utf8" | "unicode" => Ok("UTF8".to_owned()),
        // This encoding disables conversion.
        "sqlascii" => Ok("SQL_ASCII".to_owned()),
        _ => Err(unsupported_value("client_encoding", text)),
    }
}

/// Parses a format, a field order, or both. What is not given stays as it is.
fn date_style(settings: &mut Settings, text: &str) -> Result<String> {
    let (mut formats, mut orders, mut has_default) = (Vec::new(), Vec::new(), false);
    let invalid = |detail: String| invalid_value("DateStyle", text).with_detail(detail);
    for word in text.split(',').filter(|_| !text.is_empty()).map(|word| word.trim().trim_matches('"')) {
        match word.to_ascii_lowercase().as_str() {
            "iso" => formats.push(DateFormat::Iso),
            "sql" => formats.push(DateFormat::Sql),
            "german" => formats.push(DateFormat::German),
            word if word.starts_with("postgres") => formats.push(DateFormat::Postgres),
            "ymd" => orders.push(DateOrder::Ymd),
            word if word == "dmy" || word.starts_with("euro") => orders.push(DateOrder::Dmy),
            word if word == "mdy" || word == "us" || word.starts_with("noneuro") => orders.push(DateOrder::Mdy),
            "default" => has_default = true,
            word => return Err(invalid(format!("Unrecognized key word: \"{word}\"."))),
        }
    }
    formats.dedup();
    orders.dedup();
    if formats.len() > 1 || orders.len() > 1 {
        return Err(invalid("Conflicting \"datestyle\" specifications.".to_owned()));
    }
    let style = &mut settings.style;
    if has_default {
        (style.date_format, style.date_order) = Default::default();
    }
    if formats == [DateFormat::German] {
        style.date_order = DateOrder::Dmy;
    }
    style.date_format = formats.pop().unwrap_or(style.date_format);
    style.date_order = orders.pop().unwrap_or(style.date_order);
    let format = ["ISO", "SQL", "Postgres", "German"][style.date_format as usize];
    Ok(format!("{format}, {}", ["MDY", "DMY", "YMD"][style.date_order as usize]))
}

/// Accepts the locales that write numbers and the names of days and months as the locale `C` does.
fn locale(_: &mut Settings, text: &str) -> Result<String> {
    match text.split('.').next().unwrap_or_default() {
        "" | "C" | "POSIX" | "en_US" | "en_GB" => Ok(text.to_owned()),
        _ => Err(SqlError::unsupported(format_args!("the locale \"{text}\""))),
    }
}

fn fence(settings: &mut Settings, text: &str) -> Result<String> {
    let hint = "Use NAME@TOKEN, such as deploy@1790000000.000000000,0.";
    let parsed = (!text.is_empty()).then(|| Fence::parse(text)).transpose();
    let parsed = parsed.map_err(|_| invalid_value("flotilla.fence", text).with_hint(hint))?;
    settings.fence = parsed.map(|(name, token)| (name.into(), token));
    Ok(text.to_owned())
}

fn time_zone(settings: &mut Settings, text: &str) -> Result<String> {
    settings.time_zone = TimeZone::parse(text)?;
    Ok(settings.time_zone.name().to_owned())
}

fn search_path(settings: &mut Settings, text: &str) -> Result<String> {
    let invalid = || invalid_value("search_path", text).with_detail("List syntax is invalid.");
    let (mut names, mut rest) = (Vec::new(), text.trim_ascii());
    while !rest.is_empty() {
        let list = if names.is_empty() { rest } else { rest.strip_prefix(',').ok_or_else(invalid)? };
        let (name, after) = take_identifier(list.trim_ascii_start(), ',').ok_or_else(invalid)?;
        names.push(name);
        rest = after.trim_ascii_start();
    }
    settings.search_path = names.into();
    Ok(text.to_owned())
}

fn interval_style(settings: &mut Settings, style: &str) {
    settings.style.interval = match style {
        "postgres_verbose" => IntervalStyle::PostgresVerbose,
        "sql_standard" => IntervalStyle::SqlStandard,
        "iso_8601" => IntervalStyle::Iso8601,
        _ => IntervalStyle::Postgres,
    };
}
