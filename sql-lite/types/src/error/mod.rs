//! Errors and notices, with PostgreSQL's SQLSTATE codes (PostgreSQL manual, appendix A).

mod unsupported;

use std::fmt;
use std::ops::Deref;

use flotilla_kv::{KvError, RetryReason};
use flotilla_system::SystemError;
use flotilla_types::{AbortCause, Key};

pub use self::unsupported::BuiltIn;

pub type Result<T, E = SqlError> = std::result::Result<T, E>;

/// A five-character SQLSTATE code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SqlState(&'static str);

macro_rules! sql_states {
    ($($name:ident = $code:literal,)*) => {
        impl SqlState {
            $(#[doc = concat!("SQLSTATE ", $code, ".")] pub const $name: Self = Self($code);)*

            /// Looks up a code, such as `23505`.
            pub fn from_code(code: &str) -> Option<Self> {
                [$($code),*].into_iter().find(|known| *known == code).map(Self)
            }
        }
    };
}

sql_states! {
    SUCCESSFUL_COMPLETION = "00000",
    WARNING = "01000",
    PRIVILEGE_NOT_REVOKED = "01006",
    PRIVILEGE_NOT_GRANTED = "01007",
    CONNECTION_FAILURE = "08006",
    PROTOCOL_VIOLATION = "08P01",
    FEATURE_NOT_SUPPORTED = "0A000",
    INVALID_GRANT_OPERATION = "0LP01",
    CARDINALITY_VIOLATION = "21000",
    DATA_EXCEPTION = "22000",
    STRING_DATA_LENGTH_MISMATCH = "22026",
    STRING_DATA_RIGHT_TRUNCATION = "22001",
    NUMERIC_VALUE_OUT_OF_RANGE = "22003",
    NULL_VALUE_NOT_ALLOWED = "22004",
    INVALID_DATETIME_FORMAT = "22007",
    DATETIME_FIELD_OVERFLOW = "22008",
    INVALID_TIME_ZONE_DISPLACEMENT_VALUE = "22009",
    INVALID_USE_OF_ESCAPE_CHARACTER = "2200C",
    SEQUENCE_GENERATOR_LIMIT_EXCEEDED = "2200H",
    SUBSTRING_ERROR = "22011",
    DIVISION_BY_ZERO = "22012",
    INVALID_PRECEDING_OR_FOLLOWING_SIZE = "22013",
    INVALID_ARGUMENT_FOR_NTILE = "22014",
    INTERVAL_FIELD_OVERFLOW = "22015",
    INVALID_ARGUMENT_FOR_NTH_VALUE = "22016",
    INVALID_REGULAR_EXPRESSION = "2201B",
    INVALID_ARGUMENT_FOR_LOG = "2201E",
    INVALID_ARGUMENT_FOR_POWER_FUNCTION = "2201F",
    INVALID_ARGUMENT_FOR_WIDTH_BUCKET_FUNCTION = "2201G",
    INVALID_ROW_COUNT_IN_LIMIT_CLAUSE = "2201W",
    INVALID_ROW_COUNT_IN_RESULT_OFFSET_CLAUSE = "2201X",
    CHARACTER_NOT_IN_REPERTOIRE = "22021",
    INVALID_PARAMETER_VALUE = "22023",
    INVALID_ESCAPE_SEQUENCE = "22025",
    ARRAY_SUBSCRIPT_ERROR = "2202E",
    INVALID_TEXT_REPRESENTATION = "22P02",
    INVALID_BINARY_REPRESENTATION = "22P03",
    BAD_COPY_FILE_FORMAT = "22P04",
    UNTRANSLATABLE_CHARACTER = "22P05",
    NOT_NULL_VIOLATION = "23502",
    FOREIGN_KEY_VIOLATION = "23503",
    UNIQUE_VIOLATION = "23505",
    CHECK_VIOLATION = "23514",
    ACTIVE_SQL_TRANSACTION = "25001",
    READ_ONLY_SQL_TRANSACTION = "25006",
    NO_ACTIVE_SQL_TRANSACTION = "25P01",
    IN_FAILED_SQL_TRANSACTION = "25P02",
    IDLE_IN_TRANSACTION_SESSION_TIMEOUT = "25P03",
    INVALID_SQL_STATEMENT_NAME = "26000",
    INVALID_AUTHORIZATION_SPECIFICATION = "28000",
    INVALID_PASSWORD = "28P01",
    DEPENDENT_OBJECTS_STILL_EXIST = "2BP01",
    INVALID_CURSOR_NAME = "34000",
    EXTERNAL_ROUTINE_INVOCATION_EXCEPTION = "39000",
    INVALID_SAVEPOINT_SPECIFICATION = "3B001",
    INVALID_CATALOG_NAME = "3D000",
    INVALID_SCHEMA_NAME = "3F000",
    SERIALIZATION_FAILURE = "40001",
    STATEMENT_COMPLETION_UNKNOWN = "40003",
    DEADLOCK_DETECTED = "40P01",
    INSUFFICIENT_PRIVILEGE = "42501",
    SYNTAX_ERROR = "42601",
    INVALID_NAME = "42602",
    INVALID_COLUMN_DEFINITION = "42611",
    NAME_TOO_LONG = "42622",
    DUPLICATE_COLUMN = "42701",
    AMBIGUOUS_COLUMN = "42702",
    UNDEFINED_COLUMN = "42703",
    UNDEFINED_OBJECT = "42704",
    DUPLICATE_OBJECT = "42710",
    DUPLICATE_ALIAS = "42712",
    AMBIGUOUS_FUNCTION = "42725",
    GROUPING_ERROR = "42803",
    DATATYPE_MISMATCH = "42804",
    WRONG_OBJECT_TYPE = "42809",
    INVALID_FOREIGN_KEY = "42830",
    CANNOT_COERCE = "42846",
    UNDEFINED_FUNCTION = "42883",
    GENERATED_ALWAYS = "428C9",
    RESERVED_NAME = "42939",
    UNDEFINED_TABLE = "42P01",
    UNDEFINED_PARAMETER = "42P02",
    DUPLICATE_CURSOR = "42P03",
    DUPLICATE_DATABASE = "42P04",
    DUPLICATE_PREPARED_STATEMENT = "42P05",
    DUPLICATE_SCHEMA = "42P06",
    DUPLICATE_TABLE = "42P07",
    AMBIGUOUS_PARAMETER = "42P08",
    AMBIGUOUS_ALIAS = "42P09",
    INVALID_COLUMN_REFERENCE = "42P10",
    INVALID_TABLE_DEFINITION = "42P16",
    INVALID_OBJECT_DEFINITION = "42P17",
    INDETERMINATE_DATATYPE = "42P18",
    INVALID_RECURSION = "42P19",
    WINDOWING_ERROR = "42P20",
    INSUFFICIENT_RESOURCES = "53000",
    DISK_FULL = "53100",
    OUT_OF_MEMORY = "53200",
    TOO_MANY_CONNECTIONS = "53300",
    CONFIGURATION_LIMIT_EXCEEDED = "53400",
    PROGRAM_LIMIT_EXCEEDED = "54000",
    STATEMENT_TOO_COMPLEX = "54001",
    TOO_MANY_COLUMNS = "54011",
    TOO_MANY_ARGUMENTS = "54023",
    OBJECT_NOT_IN_PREREQUISITE_STATE = "55000",
    OBJECT_IN_USE = "55006",
    CANT_CHANGE_RUNTIME_PARAM = "55P02",
    LOCK_NOT_AVAILABLE = "55P03",
    UNSAFE_NEW_ENUM_VALUE_USAGE = "55P04",
    QUERY_CANCELED = "57014",
    ADMIN_SHUTDOWN = "57P01",
    CANNOT_CONNECT_NOW = "57P03",
    IDLE_SESSION_TIMEOUT = "57P05",
    SYSTEM_ERROR = "58000",
    IO_ERROR = "58030",
    SNAPSHOT_TOO_OLD = "72000",
    INTERNAL_ERROR = "XX000",
    DATA_CORRUPTED = "XX001",
}

impl SqlState {
    /// Returns the code, such as `23505`.
    #[must_use]
    pub const fn code(self) -> &'static str {
        self.0
    }
}

/// Returns a [`SqlError`] with a formatted message: `error!(UNDEFINED_COLUMN, "column \"{name}\" does not exist")`.
#[doc(hidden)]
#[macro_export]
macro_rules! sql_error {
    ($state:ident, $($message:tt)+) => {
        $crate::error::SqlError::new($crate::error::SqlState::$state, format!($($message)+))
    };
}
#[doc(inline)]
pub use sql_error as error;

/// The failure of a statement. It is boxed, so that results stay small.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SqlError(Box<ErrorFields>);

/// The fields of PostgreSQL's `ErrorResponse` message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ErrorFields {
    /// The class of the error, on which applications act.
    pub state: SqlState,
    /// What failed, in one line.
    pub message: String,
    /// The values involved.
    pub detail: Option<String>,
    /// What to do about it.
    pub hint: Option<String>,
    /// Where it happened, such as the line of a `COPY`.
    pub context: Option<String>,
    /// The byte offset in the query text, from 0. The protocol counts characters from 1 instead.
    pub offset: Option<usize>,
    /// The schema of the table or the domain.
    pub schema: Option<String>,
    /// The table whose constraint was violated.
    pub table: Option<String>,
    /// The column whose `NOT NULL` constraint was violated.
    pub column: Option<String>,
    /// The domain whose constraint was violated.
    pub data_type: Option<String>,
    /// The violated constraint.
    pub constraint: Option<String>,
    /// The function in PostgreSQL that reports this error. It is set only where drivers act on it.
    pub routine: Option<&'static str>,
    /// The key of a conflict. It is not sent. The session turns it into a detail that names the table.
    pub conflict_key: Option<Key>,
    /// The OIDs of the relations that a statement had named when it failed to bind. They are not sent.
    pub relations: Vec<u32>,
}

/// Truncates a text that quotes a large value. Errors are logged, stored in job records and held for slow clients.
fn shortened(text: String) -> String {
    const BYTES_MAX: usize = 16 << 10;
    let end = text.ceil_char_boundary(BYTES_MAX);
    if end < text.len() { format!("{}...", &text[..end]) } else { text }
}

impl SqlError {
    /// Creates an error. As in PostgreSQL, `message` starts in lower case and has no final period.
    #[must_use]
    pub fn new(state: SqlState, message: impl Into<String>) -> Self {
        Self(Box::new(ErrorFields {
            state,
            message: shortened(message.into()),
            detail: None,
            hint: None,
            context: None,
            offset: None,
            schema: None,
            table: None,
            column: None,
            data_type: None,
            constraint: None,
            routine: None,
            conflict_key: None,
            relations: Vec::new(),
        }))
    }

    /// Returns the error for a PostgreSQL feature that Flotilla lacks. `feature` is a singular noun phrase.
    pub fn unsupported(feature: impl fmt::Display) -> Self {
        error!(FEATURE_NOT_SUPPORTED, "{feature} is not supported")
    }

    /// Returns the error for a broken invariant. The statement fails, and the session continues.
    pub fn internal(message: impl fmt::Display) -> Self {
        error!(INTERNAL_ERROR, "internal error: {message}").with_hint("This is a bug in Flotilla. Please report it.")
    }

    /// Adds a detail, which consists of complete sentences.
    #[must_use]
    pub fn with_detail(mut self, detail: impl Into<String>) -> Self {
        self.0.detail = Some(shortened(detail.into()));
        self
    }

    /// Adds a hint, which consists of complete sentences.
    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.0.hint = Some(hint.into());
        self
    }

    /// Points the error at the `location` of a parse tree node, unless it has a position or `location` is negative.
    /// As in PostgreSQL, a cancellation or termination gets no position, because no part of the statement caused it.
    pub fn at(mut self, location: i32) -> Self {
        if ![SqlState::QUERY_CANCELED, SqlState::ADMIN_SHUTDOWN].contains(&self.state) {
            self.0.offset = self.0.offset.or(usize::try_from(location).ok());
        }
        self
    }

    /// Converts the error of an auxiliary transaction of a statement. Even if the outcome of that is unknown, the
    /// statement has certainly failed, so the client must not get SQLSTATE 40003.
    pub fn of_auxiliary_transaction(self) -> Self {
        if self.state != SqlState::STATEMENT_COMPLETION_UNKNOWN {
            return self;
        }
        error!(SYSTEM_ERROR, "could not complete an auxiliary transaction: {}", self.message)
    }

    /// Replaces a message that can quote the values of rows, for a reader who may not see them. The messages of
    /// violated constraints, exceeded limits, cancellations and denials only name objects. The SQLSTATE stays.
    pub fn without_values(self) -> Self {
        let class = &self.state.code()[..2];
        if matches!(class, "23" | "53" | "54" | "57") || self.state == SqlState::INSUFFICIENT_PRIVILEGE {
            return self;
        }
        Self::new(self.state, "an error occurred whose message is withheld, because it can contain values of rows")
    }

    /// Changes any of the fields.
    pub fn with(mut self, change: impl FnOnce(&mut ErrorFields)) -> Self {
        change(&mut self.0);
        self
    }

    /// Returns whether the statement has failed to bind in a way that a change of its relations could resolve.
    pub fn may_need_schema_change(&self) -> bool {
        let is_invalid = self.state.code().starts_with("42") && self.state != SqlState::INSUFFICIENT_PRIVILEGE;
        is_invalid && !self.relations.is_empty()
    }

    /// Returns whether a job should repeat an idempotent step later. That holds for the SQLSTATE classes 40
    /// (transaction rollback), 53 (insufficient resources), 55 (such as a lock that is not available), 58 (system
    /// error, such as an unavailable range) and 72 (snapshot too old).
    pub fn is_transient(&self) -> bool {
        matches!(&self.state.code()[..2], "40" | "53" | "55" | "58" | "72")
    }

    /// Returns whether the transaction had no effect and may succeed if it is run again.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self.state, SqlState::SERIALIZATION_FAILURE | SqlState::DEADLOCK_DETECTED)
    }
}

impl Deref for SqlError {
    type Target = ErrorFields;

    fn deref(&self) -> &ErrorFields {
        &self.0
    }
}

impl fmt::Display for SqlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (SQLSTATE {})", self.message, self.state.code())
    }
}

impl std::error::Error for SqlError {}

const RETRY_HINT: &str = "The transaction might succeed if retried.";

/// Returns the error for a transaction that must be retried. The message of the KV layer is left out, because its
/// encoded keys mean nothing to an application, and can contain values that the user may not read.
fn retry_error(reason: RetryReason, key: Option<Key>) -> SqlError {
    let (cause, key) = match reason {
        RetryReason::WriteTooOld | RetryReason::Uncertain => ("concurrent update", key),
        RetryReason::RefreshFailed => ("read/write dependencies among transactions", key),
        RetryReason::Pushed => ("concurrent reads or a missed commit deadline", key),
        RetryReason::ResponseLost => ("a lost response from another node", None),
        RetryReason::LocksLost => ("a lock that was lost when a node failed or stalled", None),
        RetryReason::Interrupted => {
            let message = "the transaction cannot continue, because a statement was interrupted while it locked rows";
            return error!(SERIALIZATION_FAILURE, "{message}").with_hint("Roll back the whole transaction.");
        }
    };
    error!(SERIALIZATION_FAILURE, "could not serialize access due to {cause}")
        .with_hint(RETRY_HINT)
        .with(|fields| fields.conflict_key = key)
}

const GC_TTL_HINT: &str = "Read at a later time, or start a new transaction. To keep old versions longer, raise the \
                           setting gc.ttl, or the gc_ttl of the table's placement policy.";

impl From<KvError> for SqlError {
    fn from(error: KvError) -> Self {
        let state = match &error {
            KvError::RetryTxn { reason, key, .. } => return retry_error(*reason, key.clone()),
            KvError::Deadlock(_) | KvError::TxnAborted { cause: Some(AbortCause::Deadlock), .. } => {
                return error!(DEADLOCK_DETECTED, "deadlock detected")
                    .with_detail("The transaction waited for a lock whose holder, in turn, waited for it.")
                    .with_hint(RETRY_HINT);
            }
            KvError::TxnAborted { .. } => {
                return error!(SERIALIZATION_FAILURE, "could not serialize access: {error}").with_hint(RETRY_HINT);
            }
            KvError::Ambiguous { .. } | KvError::CommitUnknown { .. } | KvError::AlreadyCommitted { .. } => {
                return error!(STATEMENT_COMPLETION_UNKNOWN, "{error}")
                    .with_hint("Check whether the changes were made before you repeat them.");
            }
            KvError::Locked(by) => {
                return error!(LOCK_NOT_AVAILABLE, "could not obtain lock held by transaction {}", by.holder)
                    .with(|fields| fields.conflict_key = Some(by.key.clone()));
            }
            KvError::KeyExists { key } => {
                return error!(UNIQUE_VIOLATION, "duplicate key value violates a unique constraint")
                    .with(|fields| fields.conflict_key = Some(key.clone()));
            }
            KvError::Fenced(_) => {
                return error!(OBJECT_NOT_IN_PREREQUISITE_STATE, "FENCED: {error}")
                    .with_hint("Set flotilla.fence to a new token, or reset it.");
            }
            KvError::Overloaded { .. } | KvError::NotReady { .. } => SqlState::INSUFFICIENT_RESOURCES,
            KvError::OutOfMemory { .. } => SqlState::OUT_OF_MEMORY,
            KvError::DiskFull { .. } => SqlState::DISK_FULL,
            KvError::FutureTimestamp { .. } => SqlState::INVALID_PARAMETER_VALUE,
            KvError::BelowGcThreshold { .. } => {
                return error!(SNAPSHOT_TOO_OLD, "snapshot too old: the data of that time has been garbage collected")
                    .with_detail(error.to_string())
                    .with_hint(GC_TTL_HINT);
            }
            KvError::HistoryReset { .. } | KvError::TxnTooOld { .. } => SqlState::SNAPSHOT_TOO_OLD,
            KvError::TxnTooLarge { .. } | KvError::ResultTooLarge { .. } => SqlState::PROGRAM_LIMIT_EXCEEDED,
            KvError::TxnFailed => SqlState::IN_FAILED_SQL_TRANSACTION,
            KvError::Diverged { .. } | KvError::DataLoss { .. } => SqlState::DATA_CORRUPTED,
            KvError::ReadOnly { .. } => SqlState::READ_ONLY_SQL_TRANSACTION,
            KvError::Offline { .. } => SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE,
            KvError::Unavailable { .. } | KvError::DeadlineExceeded { .. } | KvError::Clock(_) => {
                SqlState::SYSTEM_ERROR
            }
            KvError::Invalid { .. }
            | KvError::CrossesRanges { .. }
            | KvError::GenerationMismatch { .. }
            | KvError::TooManyProtections { .. }
            | KvError::NoSuchProtection { .. }
            | KvError::NoSuchRange { .. } => return Self::internal(error),
        };
        Self::new(state, error.to_string())
    }
}

impl From<SystemError> for SqlError {
    fn from(error: SystemError) -> Self {
        let state = match error {
            SystemError::Kv(error) => return error.into(),
            SystemError::Corrupt { .. } => SqlState::DATA_CORRUPTED,
            SystemError::Invalid(_) => SqlState::INVALID_PARAMETER_VALUE,
            _ => SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE,
        };
        Self::new(state, error.to_string())
    }
}

/// The importance of a [`Notice`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Information, such as that `IF EXISTS` skipped an object.
    Notice,
    /// A likely mistake, such as `COMMIT` outside a transaction.
    Warning,
}

/// A message to the client that does not fail the statement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notice {
    /// The importance.
    pub severity: Severity,
    /// The code and text, which have the same fields as an error.
    pub content: SqlError,
}

#[cfg(test)]
mod tests {
    use flotilla_types::Timestamp;

    use super::*;

    #[test]
    fn a_read_of_collected_data_says_what_to_do() {
        let (timestamp, threshold) = (Timestamp::from_wall(1), Timestamp::from_wall(2));
        let error = SqlError::from(KvError::BelowGcThreshold { timestamp, threshold });
        assert_eq!((error.state.code(), error.hint.as_deref()), ("72000", Some(GC_TTL_HINT)));
    }
}
