//! The built-in functions, operators and aggregates.
//!
//! Each submodule has a table of [`Function`]s, with one entry for each overload. An operator is a function whose name
//! is its symbol. [`resolve`] chooses an overload for the types of the arguments.
//!
//! The comparison operators are not in the tables. They work on any two values of one type, through `Datum`'s order.

mod aggregate;
mod array;
mod catalog;
mod datetime;
mod digest;
mod enums;
mod extension;
mod ids;
mod json;
mod limit;
mod math;
mod network;
mod ordered_set;
mod regression;
mod resolve;
mod session;
mod signature;
mod states;
mod string;
#[cfg(test)]
mod tests;
mod variadic;

use std::fmt;
use std::sync::LazyLock;

use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::{Datum, Type};

pub use self::catalog::objects::NAME_SUBSCRIPT;
pub use self::catalog::privileges::may_read_catalog;
pub use self::catalog::routines::{COMPARISONS, Routine};
pub use self::catalog::types::BuiltInType;
pub use self::catalog::{definitions, role_name};
pub use self::extension::{AVAILABLE_EXTENSIONS, AvailableExtension, PG_STAT_STATEMENTS, PLPGSQL};
pub use self::ids::{function_by_id, function_id};
pub use self::json::build::{write_string as write_json_string, write_value as write_json};
pub use self::json::record::{ARRAY_MEMBER, SCALAR_MEMBER, needs_column_definitions};
pub use self::resolve::{CallKind, Resolved, function_exists, resolve, resolve_in};
pub use self::session::NEXT_IDENTITY;
pub use self::signature::{Signature, SignatureKind, signatures};
pub use self::states::{States, states};
pub use self::string::regex::clear_pattern_cache;
pub use self::variadic::with_array_argument;
use crate::context::Environment;

/// Returns all overloads of all functions.
pub fn all() -> impl Iterator<Item = &'static Function> {
    with_variants().filter(|function| !function.is_for_ascii)
}

/// Returns the overloads and their variants for the collation "C".
fn with_variants() -> impl Iterator<Item = &'static Function> {
    [
        aggregate::FUNCTIONS,
        aggregate::BITWISE,
        aggregate::EXTREMES,
        aggregate::STATISTICS,
        array::FUNCTIONS,
        catalog::FUNCTIONS,
        catalog::acl::FUNCTIONS,
        catalog::addresses::FUNCTIONS,
        catalog::bits::FUNCTIONS,
        catalog::control::FUNCTIONS,
        catalog::objects::FUNCTIONS,
        catalog::privileges::FUNCTIONS,
        catalog::replication::FUNCTIONS,
        catalog::server::FUNCTIONS,
        catalog::server::MISSING_COUNTERS,
        catalog::views::FUNCTIONS,
        catalog::views::WHOLE_VIEWS,
        catalog::views::BACKEND_FIELDS,
        catalog::views::CONFLICT_FIELDS,
        catalog::views::DATABASE_FIELDS,
        catalog::views::WRITER_FIELDS,
        datetime::FUNCTIONS,
        enums::FUNCTIONS,
        datetime::time_with_zone::FUNCTIONS,
        extension::pg_stat_statements::FUNCTIONS,
        extension::pgcrypto::FUNCTIONS,
        extension::uuid_ossp::FUNCTIONS,
        json::FUNCTIONS,
        json::PREDICATES,
        json::build::FUNCTIONS,
        json::modify::FUNCTIONS,
        json::record::FUNCTIONS,
        math::FUNCTIONS,
        network::FUNCTIONS,
        ordered_set::FUNCTIONS,
        regression::FUNCTIONS,
        session::FUNCTIONS,
        session::ADVISORY_LOCKS,
        string::FUNCTIONS,
        string::binary::FUNCTIONS,
        string::case::FUNCTIONS,
        string::format::FUNCTIONS,
        string::hash::FUNCTIONS,
        string::like::FUNCTIONS,
        string::regexp::FUNCTIONS,
    ]
    .into_iter()
    .flatten()
}

/// One overload of a function or operator.
pub struct Function {
    pub name: &'static str,
    pub parameters: &'static [Declared],
    /// Whether the last parameter may be repeated, or left out if it is `Declared::Any`.
    pub is_variadic: bool,
    pub result: Declared,
    /// The names and types of the result columns, for a function that has named ones, such as `jsonb_each`. If there
    /// are several, `result` is `record`, and the function returns `Datum::Record`s.
    pub columns: &'static [(&'static str, Declared)],
    /// Whether a NULL argument makes the result NULL, or a set empty, without a call. A strict aggregate skips the rows
    /// whose first argument is NULL.
    pub is_strict: bool,
    pub volatility: Volatility,
    pub body: Body,
    /// For an aggregate that can be computed in parts: an aggregate that returns its state for the rows of one part,
    /// and one that computes the result from those states.
    pub stages: Option<&'static [Self; 2]>,
    /// The extension that must be installed, and in whose schema the function is. `None` is `pg_catalog`.
    pub extension: Option<&'static str>,
    /// Whether this is the variant of another overload for the collation "C", in which only ASCII letters have a case.
    pub is_for_ascii: bool,
    /// Whether this is an aggregate that takes its last argument from `WITHIN GROUP (ORDER BY ...)`.
    pub is_ordered_set: bool,
}

/// The declared type of a parameter or a result (PostgreSQL manual, section 38.2.5).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Declared {
    Exact(Type),
    /// Any type, independently of the other arguments.
    Any,
    /// `anycompatible`: all `Element` arguments and the elements of all `Array` arguments are cast to a common type.
    Element,
    /// `anycompatiblearray`.
    Array,
    /// Like `Any`, but not an array.
    NonArray,
    /// `anyenum`: like `Element`, but the common type must be an enum.
    Enum,
}

/// When two calls with the same arguments have the same result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Volatility {
    /// Always.
    Immutable,
    /// Within one statement.
    Stable,
    /// Not necessarily ever, or the call has side effects.
    Volatile,
}

/// The arguments of one call.
#[derive(Clone, Copy)]
pub struct Args<'a> {
    pub values: &'a [Datum],
    /// The type of each value.
    pub types: &'a [Type],
    pub env: &'a Environment,
}

impl std::ops::Index<usize> for Args<'_> {
    type Output = Datum;

    fn index(&self, position: usize) -> &Datum {
        &self.values[position]
    }
}

/// The rows of a set-returning function, which are computed on demand.
pub type RowSet = Box<dyn Iterator<Item = Result<Datum>> + Send>;

/// The implementation of a function.
#[derive(Clone, Copy)]
pub enum Body {
    Scalar(fn(Args<'_>) -> Result<Datum>),
    Set(fn(Args<'_>) -> Result<RowSet>),
    /// Creates an empty list for the states of the groups.
    Aggregate(fn() -> Box<dyn States>),
    /// The window operator computes the function.
    Window(WindowFunction),
    /// The session executes the function, because it waits or changes the session.
    Effect(Effect),
}

/// The state of an aggregate for one group.
pub trait Accumulator: Send {
    /// Adds the arguments of one row.
    fn add(&mut self, args: Args<'_>) -> Result<()>;
    /// Says, before the first row of an ordered-set aggregate, that `count` more rows will be added.
    fn expect_rows(&mut self, _count: u64) {}
    /// Says, before the first row, that [`Self::remove`] will be called, for which a state may have to keep more.
    fn expect_removals(&mut self) {}
    /// Undoes the oldest `add` that has not been undone, for a window frame that moves. Returns false if the result
    /// would not be exact, after which the state must be discarded.
    fn remove(&mut self, _: Args<'_>) -> Result<bool> {
        Ok(false)
    }
    /// Returns the result for the rows so far. More rows may be added afterwards, as in a growing window frame.
    fn result(&self, env: &Environment) -> Result<Datum>;
    /// Estimates the memory of the state, in bytes. Takes constant time.
    fn size_bytes(&self) -> usize;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WindowFunction {
    RowNumber,
    Rank,
    DenseRank,
    PercentRank,
    CumeDist,
    Ntile,
    Lag,
    Lead,
    FirstValue,
    LastValue,
    NthValue,
}

/// A function that the session executes. The arguments and results are those of PostgreSQL's function.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    NextVal,
    /// `nextval` for an identity column, which needs no privilege on the sequence.
    NextIdentity,
    CurrVal,
    LastVal,
    SetVal,
    /// `pg_advisory_lock` and its variants. The key is one `bigint` or two `integer`s.
    AdvisoryLock {
        shared: bool,
        transactional: bool,
        wait: bool,
    },
    AdvisoryUnlock {
        shared: bool,
    },
    AdvisoryUnlockAll,
    Sleep,
    SetConfig,
    Notify,
    CancelBackend,
    TerminateBackend,
    /// `pg_relation_size` and its variants, which count the relation's own `data`, its secondary `indexes`, or both.
    RelationSize {
        data: bool,
        indexes: bool,
    },
    DatabaseSize,
    TablespaceSize,
    SequenceLastValue,
    /// `txid_current` and its variants. Unless one `assigns` an id, it returns NULL before the first write.
    TransactionId {
        assigns: bool,
        is_xid8: bool,
    },
    ExportSnapshot,
    /// `pg_create_logical_replication_slot`.
    CreateSlot,
    DropSlot,
    AdvanceSlot,
    /// `pg_current_wal_lsn` and its variants.
    CurrentLsn,
}

impl Effect {
    /// Returns whether a statement may be impossible to repeat after it has had this effect.
    pub const fn prevents_retry(self) -> bool {
        matches!(
            self,
            Self::AdvisoryLock { transactional: false, .. }
                | Self::AdvisoryUnlock { .. }
                | Self::CancelBackend
                | Self::TerminateBackend
                | Self::CreateSlot
                | Self::DropSlot
                | Self::AdvanceSlot
        )
    }
}

impl Function {
    /// Returns an immutable, strict function. The methods below change the defaults.
    const fn new(name: &'static str, parameters: &'static [Declared], result: Declared, body: Body) -> Self {
        Self {
            name,
            parameters,
            is_variadic: false,
            result,
            columns: &[],
            is_strict: true,
            volatility: Volatility::Immutable,
            body,
            stages: None,
            extension: None,
            is_for_ascii: false,
            is_ordered_set: false,
        }
    }

    const fn scalar(
        name: &'static str,
        parameters: &'static [Declared],
        result: Declared,
        body: fn(Args<'_>) -> Result<Datum>,
    ) -> Self {
        Self::new(name, parameters, result, Body::Scalar(body))
    }

    const fn set(
        name: &'static str,
        parameters: &'static [Declared],
        result: Declared,
        body: fn(Args<'_>) -> Result<RowSet>,
    ) -> Self {
        Self::new(name, parameters, result, Body::Set(body))
    }

    const fn stable(self) -> Self {
        Self { volatility: Volatility::Stable, ..self }
    }

    const fn volatile(self) -> Self {
        Self { volatility: Volatility::Volatile, ..self }
    }

    const fn called_on_null(self) -> Self {
        Self { is_strict: false, ..self }
    }

    const fn in_extension(self, name: &'static str) -> Self {
        Self { extension: Some(name), ..self }
    }

    const fn for_ascii(self) -> Self {
        Self { is_for_ascii: true, ..self }
    }

    const fn ordered_set(self) -> Self {
        Self { is_ordered_set: true, ..self }
    }

    /// Returns the variant for the collation "C", if the result depends on the case or the class of characters.
    pub fn ascii_variant(&self) -> Option<&'static Self> {
        static VARIANTS: LazyLock<Vec<&Function>> =
            LazyLock::new(|| with_variants().filter(|function| function.is_for_ascii).collect());
        VARIANTS.iter().copied().find(|variant| variant.name == self.name && variant.parameters == self.parameters)
    }

    const fn variadic(self) -> Self {
        Self { is_variadic: true, ..self }
    }

    const fn with_columns(self, columns: &'static [(&'static str, Declared)]) -> Self {
        Self { columns, ..self }
    }

    pub fn is_operator(&self) -> bool {
        !self.name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
    }
}

impl PartialEq for Function {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
            && self.parameters == other.parameters
            && (self.extension, self.is_for_ascii) == (other.extension, other.is_for_ascii)
    }
}

impl fmt::Debug for Function {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// Short names for the declared types, for the tables of functions.
mod declared {
    pub(super) use super::Declared::{
        Any as ANY, Array as ARRAY, Element as ELEMENT, Enum as ENUM, NonArray as NON_ARRAY,
    };
    use super::{Declared, Type};

    macro_rules! exact {
        ($($name:ident)*) => { $(pub(super) const $name: Declared = Declared::Exact(Type::$name);)* };
    }

    exact! {
        BOOL INT2 INT4 INT8 FLOAT4 FLOAT8 NUMERIC TEXT BPCHAR NAME BYTEA DATE TIME TIMESTAMP TIMESTAMPTZ INTERVAL UUID
        TIMETZ INET CIDR JSON JSONB OID REGCLASS REGTYPE RECORD VOID PG_LSN
    }

    pub(super) const TEXT_ARRAY: Declared = Declared::Exact(Type::TEXT.array());
}
